"""The rollout buffer: scored responses, the records that steps train on, and the folders `rollouts/R/` that store both.

`samples.jsonl` and `scores*.jsonl` are written incrementally. `rollout.safetensors` follows, with what the steps train
on, including log-probabilities under weights that are gone after the first step. So an interrupted run can resume.
`shown.json` holds example responses.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors import safe_open
from safetensors.torch import save
from torch import Tensor

from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example
from preftune.distributed.world import Processes
from preftune.judges.functions import DIALOGUE
from preftune.training.environments.conversations import format_transcript
from preftune.utils.durable import explain_io_errors, failpoint, write_atomically

ROLLOUT_FILE = "rollout.safetensors"
COMPLETED_FILE = "completed.safetensors"
"""The rollout again, with the old log-probabilities that its first step computed, if further steps follow."""
LEGACY_ROLLOUT_FILE = "experience.safetensors"
"""The file's name in release a55290e, which also used other keys."""
EXAMPLES_FILE = "shown.json"
_LEGACY_KEYS = {
    "figures": "metrics",
    "taken": "prompts_taken",
    "told/old": "tokens/old_logprobs",
    "told/drawn": "tokens/sampler_logprobs",
    "told/reference": "tokens/reference_logprobs",
    "told/value": "tokens/values",
    "told/advantage": "tokens/advantages",
    "told/return": "tokens/returns",
}


@dataclass(frozen=True)
class ScoredGroup:
    """A group: one prompt's responses with their scores, as text (`example`) and as tokens (`record`).

    The record's `scores` [N] are NaN where the judge could not score, and `ratings` holds the scores of its parts.
    `token_values` holds the sampler's log-probabilities and `segment_rewards`, NaN on tokens that end no segment.
    """

    example: Example
    record: TokenizedRecord

    @property
    def differs(self) -> bool:
        """Whether at least two responses have different scores."""
        known = self.record.scores[~np.isnan(self.record.scores)]
        return len(known) > 0 and known.max() > known.min()


@dataclass(frozen=True)
class Rollout:
    """The records that a rollout's steps train on, and its metrics."""

    records: list[TokenizedRecord]
    metrics: dict[str, float]
    prompts_taken: int
    """Number of prompts that were sampled for it, including those that dynamic sampling replaced."""

    def save(self, path: Path) -> None:
        """Write the rollout to `path` atomically."""
        records = self.records
        responses = [response for record in records for response in record.responses]
        weights = [np.ones(len(record.responses)) if record.weights is None else record.weights for record in records]
        tensors = {
            "prompt_lengths": torch.tensor([len(record.prompt) for record in records]),
            "prompts": _concatenate(record.prompt for record in records),
            "counts": torch.tensor([len(record.responses) for record in records]),
            "response_lengths": torch.tensor([len(response) for response in responses]),
            "responses": _concatenate(responses),
            "finished": torch.tensor([finished for record in records for finished in record.finished]),
            "scores": _concatenate(record.scores for record in records),
            "weights": _concatenate(weights),
            **_teacher_prompt_tensors(records),
        }
        if records[0].loss_mask:
            tensors["loss_mask"] = _concatenate(mask for record in records for mask in record.loss_mask or ())
        for name in records[0].token_values:
            tensors[f"tokens/{name}"] = _concatenate(
                values for record in records for values in record.token_values[name]
            )
        metadata = {
            "names": [[record.id, record.where] for record in records],
            "metrics": self.metrics,
            "prompts_taken": self.prompts_taken,
        }
        with explain_io_errors("saving a rollout", path):
            write_atomically(path, save(tensors, {"facts": json.dumps(metadata)}))

    @classmethod
    def load(cls, path: Path) -> Rollout:
        """Read a rollout that `save` wrote."""
        with explain_io_errors("reading a rollout", path), safe_open(path, "pt") as file:
            metadata = {
                _LEGACY_KEYS.get(name, name): value for name, value in json.loads(file.metadata()["facts"]).items()
            }
            keys = file.keys()
            arrays = {_LEGACY_KEYS.get(name, name): file.get_tensor(name).numpy() for name in keys}
        lengths = arrays["response_lengths"]
        prompts = split_by_lengths(arrays["prompts"], arrays["prompt_lengths"])
        responses = split_by_lengths(arrays["responses"], lengths)
        groups = split_by_lengths(np.arange(len(lengths)), arrays["counts"])
        masks = None
        loss_lengths = lengths
        if "loss_mask" in arrays:
            masks = split_by_lengths(arrays["loss_mask"], lengths)
            loss_lengths = [int(mask.sum()) for mask in masks]
        teacher_prompts: Sequence[np.ndarray | None] = [None] * len(prompts)
        if "teacher_prompts" in arrays:
            teacher_prompts = split_by_lengths(arrays["teacher_prompts"], arrays["teacher_lengths"])
        tokens = {
            name.removeprefix("tokens/"): split_by_lengths(values, loss_lengths)
            for name, values in arrays.items()
            if name.startswith("tokens/")
        }
        records = []
        for prompt, rows, teacher_prompt, (name, where) in zip(
            prompts, groups, teacher_prompts, metadata["names"], strict=True
        ):
            record = TokenizedRecord(
                name,
                where,
                prompt,
                _select_rows(responses, rows),
                tuple(arrays["finished"][rows].tolist()),
                arrays["scores"][rows],
                np.zeros((len(rows), len(rows))),
                weights=arrays["weights"][rows],
                loss_mask=None if masks is None else _select_rows(masks, rows),
                token_values={key: _select_rows(values, rows) for key, values in tokens.items()},
                teacher_prompt=teacher_prompt,
            )
            records.append(record)
        return cls(records, metadata["metrics"], metadata["prompts_taken"])


def _concatenate(parts: Iterable[Any]) -> Tensor:
    return torch.from_numpy(np.concatenate([np.asarray(part) for part in parts]))


def _select_rows(arrays: Sequence[np.ndarray], rows: Iterable[int]) -> tuple[np.ndarray, ...]:
    return tuple(arrays[row] for row in rows)


def _teacher_prompt_tensors(records: Sequence[TokenizedRecord]) -> dict[str, Tensor]:
    """Return the tensors that store the teacher's prompts, if any differs from the student's."""
    if all(record.teacher_prompt is None for record in records):
        return {}
    prompts = [record.prompt if record.teacher_prompt is None else record.teacher_prompt for record in records]
    return {
        "teacher_prompts": torch.from_numpy(np.concatenate(prompts)),
        "teacher_lengths": torch.tensor([len(prompt) for prompt in prompts]),
    }


@dataclass(frozen=True)
class RolloutFiles:
    """The rollout folders below `root`, numbered from 1. Only rank 0 writes."""

    root: Path
    world: Processes

    def folder(self, number: int, attempt: int = 0) -> Path:
        """Return the folder of rollout `number`. Each resampling `attempt` has a subfolder."""
        if attempt:
            return self.root / str(number) / str(attempt)
        return self.root / str(number)

    def has(self, number: int) -> bool:
        """Return whether the rollout is on disk."""
        return bool(
            self.world.share(any((self.folder(number) / name).exists() for name in (ROLLOUT_FILE, LEGACY_ROLLOUT_FILE)))
        )

    def load_or_make(self, number: int, make: Callable[[], Rollout]) -> Rollout:
        """Load the rollout from disk, or else create it with `make` and save it."""
        folder = self.folder(number)
        path = folder / (LEGACY_ROLLOUT_FILE if (folder / LEGACY_ROLLOUT_FILE).exists() else ROLLOUT_FILE)
        if self.has(number):
            rollout = Rollout.load(path) if self.world.first else None
        else:
            rollout = make()
            if self.world.first:
                rollout.save(path)
            failpoint("rollout.kept")
        shared: Rollout = self.world.share(rollout)
        return shared

    def save_completed(self, number: int, rollout: Rollout) -> None:
        """Save the rollout as its first step left it. A run that repeats that step still finds the original."""
        if self.world.first:
            rollout.save(self.folder(number) / COMPLETED_FILE)

    def load_completed(self, number: int) -> Rollout | None:
        """Load what `save_completed` saved, if anything."""
        path = self.folder(number) / COMPLETED_FILE
        rollout: Rollout | None = self.world.share(Rollout.load(path) if self.world.first and path.exists() else None)
        return rollout

    def show(self, number: int, judged: Sequence[ScoredGroup], every: int | None) -> None:
        """Save example responses of one in `every` rollouts."""
        if not self.world.first or every is None or (number - 1) % every:
            return
        rows = []
        for group in judged:
            example = group.example
            record = group.record
            for response, ids, finished in zip(example.responses, record.responses, record.finished, strict=True):
                text = response.text
                if DIALOGUE in response.meta:
                    text = format_transcript(response.meta[DIALOGUE]["messages"])
                row = {"prompt": example.plain_prompt, "response": text, "score": response.score, "tokens": len(ids)}
                rows.append({**row, "finish": "stop" if finished else "length"})
        write_atomically(
            self.folder(number) / EXAMPLES_FILE,
            json.dumps(_choose_examples(rows, number), ensure_ascii=False, indent=1).encode(),
        )

    def tidy(self, needed: Collection[int]) -> None:
        """Delete rollouts that are older than the latest `needed` one and not needed, except their `shown.json`."""
        for folder in self._folders():
            if int(folder.name) < max(needed) and int(folder.name) not in needed:
                for inside in folder.iterdir():
                    if inside.is_dir():
                        shutil.rmtree(inside)
                    elif inside.name != EXAMPLES_FILE:
                        inside.unlink()
                if not any(folder.iterdir()):
                    folder.rmdir()

    def delete_after(self, number: int, *, asynchronous: bool, ahead: int = 1) -> None:
        """Delete what weights newer than those of rollout `number` produced, since no checkpoint has those weights.

        The `asynchronous` samples of the next `ahead` rollouts and their scores are kept: they are off-policy anyway.
        """
        for folder in self._folders():
            if asynchronous and number < int(folder.name) <= number + ahead:
                for inside in folder.iterdir():
                    if inside.is_dir():
                        shutil.rmtree(inside)
                    elif not inside.name.startswith(("samples", "scores")):
                        inside.unlink()
            elif int(folder.name) > number:
                shutil.rmtree(folder)

    def _folders(self) -> list[Path]:
        if not self.world.first:
            return []
        return [folder for folder in self.root.glob("*") if folder.name.isdigit()]


def _choose_examples(rows: Sequence[dict[str, Any]], seed: int) -> list[dict[str, Any]]:
    """Return the worst, the best and three random responses, each labelled by `which`."""
    scored = [row for row in rows if row["score"] is not None]
    order = sorted(scored, key=lambda row: row["score"])
    chosen = [("worst", order[0]), ("best", order[-1])] if order else []
    chosen += [("random", rows[i]) for i in np.random.default_rng(seed).permutation(len(rows))[:3]]
    return [{"which": name, **row} for name, row in chosen]


# --- per-token values ---


def split_by_lengths(values: np.ndarray, lengths: Iterable[int]) -> list[np.ndarray]:
    """Split `values` into consecutive parts of these lengths."""
    return np.split(values, np.cumsum(list(lengths))[:-1])


def get_generated_tokens(records: Sequence[TokenizedRecord]) -> list[np.ndarray]:
    """Return the token ids that the model generated in each response, without those of tools and the environment."""
    generated = []
    for record in records:
        masks: Sequence[Any] = record.loss_mask or [slice(None)] * len(record.responses)
        generated += [response[mask] for response, mask in zip(record.responses, masks, strict=True)]
    return generated


def get_longest_turn_lengths(record: TokenizedRecord) -> list[int]:
    """Return the length of each response's longest turn. `max_new_tokens` limits a turn, not a conversation."""
    masks = record.loss_mask or [np.ones(len(response), dtype=bool) for response in record.responses]
    edges = [np.flatnonzero(np.diff(mask.astype(int), prepend=0, append=0)) for mask in masks]
    return [int((bounds[1::2] - bounds[::2]).max(initial=0)) for bounds in edges]


def pad_token_values(records: Sequence[TokenizedRecord], name: str) -> Tensor:
    """Return the per-token values `name` of all responses as a zero-padded [R, T] float64 tensor."""
    rows = [
        torch.from_numpy(np.asarray(values, dtype=np.float64))
        for record in records
        for values in record.token_values[name]
    ]
    return torch.nn.utils.rnn.pad_sequence(rows, batch_first=True)


def build_token_mask(records: Sequence[TokenizedRecord]) -> Tensor:
    """Return an [R, T] mask that is True for generated tokens and False for padding."""
    lengths = torch.tensor([record.loss_tokens(n) for record in records for n in range(len(record.responses))])
    return torch.arange(int(lengths.max())) < lengths.unsqueeze(1)


def with_token_values(
    records: Sequence[TokenizedRecord], drop: Collection[str] = (), **values: Tensor | None
) -> list[TokenizedRecord]:
    """Add per-token values from named [R, T] tensors (None is skipped) to the records, and remove those in `drop`."""
    arrays = {name: tensor.double().numpy() for name, tensor in values.items() if tensor is not None}
    changed = []
    row = 0
    for record in records:
        token_values = {name: numbers for name, numbers in record.token_values.items() if name not in drop}
        for name, array in arrays.items():
            token_values[name] = tuple(array[row + n, : record.loss_tokens(n)] for n in range(len(record.responses)))
        changed.append(replace(record, token_values=token_values))
        row += len(record.responses)
    return changed
