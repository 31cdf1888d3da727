"""Rollouts: their scored responses, the records that their steps train on, and the folders `rollouts/R/` that keep both.

`samples.jsonl` and `scores*.jsonl` are written as responses and scores come, then `rollout.safetensors`, on which the steps train (it has
log-probabilities of weights that are gone after the first step). `shown.json` has some responses to read. So an interrupted run continues.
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
from preftune.judges.functions import DIALOGUE
from preftune.runs.distributed import Processes
from preftune.runs.durable import explained, failpoint, replace_file
from preftune.training.environments.conversations import transcript

FILE = "rollout.safetensors"
EARLIER_FILE = "experience.safetensors"
"""Its name in release a55290e, which also had other names for what is in it."""
SHOWN = "shown.json"
_EARLIER = {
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
class Judged:
    """One prompt's responses with their scores, as text (`example`) and as tokens (`record`).

    The record's `scores` [N] are NaN where the judge could not score; `ratings` has those of its parts. `token_values` has the sampler's
    log-probabilities, and `segment_rewards`, NaN on tokens that end no segment.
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
    """What a rollout's steps train on, and its metrics."""

    records: list[TokenizedRecord]
    metrics: dict[str, float]
    prompts_taken: int
    """Prompts that were sampled for it, including those that were replaced."""

    def save(self, path: Path) -> None:
        """Write it to `path`, completely or not at all."""
        flat = lambda parts: torch.from_numpy(np.concatenate([np.asarray(p) for p in parts]))
        responses = [r for t in self.records for r in t.responses]
        tensors = {
            "prompt_lengths": torch.tensor([len(t.prompt) for t in self.records]),
            "prompts": flat([t.prompt for t in self.records]),
            "counts": torch.tensor([len(t.responses) for t in self.records]),
            "response_lengths": torch.tensor([len(r) for r in responses]),
            "responses": flat(responses),
            **(
                {"loss_mask": flat([mask for t in self.records for mask in t.loss_mask or ()])}
                if self.records[0].loss_mask
                else {}
            ),
            "finished": torch.tensor([f for t in self.records for f in t.finished]),
            "scores": flat([t.scores for t in self.records]),
            "weights": flat([np.ones(len(t.responses)) if t.weights is None else t.weights for t in self.records]),
            **_taught(self.records),
            **{
                f"tokens/{name}": flat([v for t in self.records for v in t.token_values[name]])
                for name in self.records[0].token_values
            },
        }
        facts = {
            "names": [[t.id, t.where] for t in self.records],
            "metrics": self.metrics,
            "prompts_taken": self.prompts_taken,
        }
        with explained("saving a rollout", path):
            replace_file(path, save(tensors, {"facts": json.dumps(facts)}))

    @classmethod
    def load(cls, path: Path) -> Rollout:
        """What `save` wrote."""
        with explained("reading a rollout", path), safe_open(path, "pt") as file:
            facts = {_EARLIER.get(name, name): fact for name, fact in json.loads(file.metadata()["facts"]).items()}
            arrays = {_EARLIER.get(name, name): file.get_tensor(name).numpy() for name in file.keys()}  # noqa: SIM118  (no mapping)
        counts, lengths = arrays["counts"], arrays["response_lengths"]
        prompts = split(arrays["prompts"], arrays["prompt_lengths"])
        responses, owners = split(arrays["responses"], lengths), split(np.arange(len(lengths)), counts)
        masks = split(arrays["loss_mask"], lengths) if "loss_mask" in arrays else None
        taught = (
            split(arrays["teacher_prompts"], arrays["teacher_lengths"])
            if "teacher_prompts" in arrays
            else [None] * len(prompts)
        )
        written = lengths if masks is None else [int(mask.sum()) for mask in masks]
        tokens = {
            name.removeprefix("tokens/"): split(values, written)
            for name, values in arrays.items()
            if name.startswith("tokens/")
        }
        records = []
        for prompt, own, seen, (name, where) in zip(prompts, owners, taught, facts["names"], strict=True):
            record = TokenizedRecord(
                name,
                where,
                prompt,
                tuple(responses[r] for r in own),
                tuple(arrays["finished"][own].tolist()),
                arrays["scores"][own],
                np.zeros((len(own), len(own))),
                weights=arrays["weights"][own],
                loss_mask=None if masks is None else tuple(masks[r] for r in own),
                token_values={key: tuple(values[r] for r in own) for key, values in tokens.items()},
                teacher_prompt=seen,
            )
            records.append(record)
        return cls(records, facts["metrics"], facts["prompts_taken"])


def _taught(records: Sequence[TokenizedRecord]) -> dict[str, Tensor]:
    """What the teacher reads before the responses, where that is something else than the student."""
    if all(record.teacher_prompt is None for record in records):
        return {}
    prompts = [record.prompt if record.teacher_prompt is None else record.teacher_prompt for record in records]
    return {
        "teacher_prompts": torch.from_numpy(np.concatenate(prompts)),
        "teacher_lengths": torch.tensor([len(p) for p in prompts]),
    }


@dataclass(frozen=True)
class RolloutFiles:
    """The rollouts below `root`, by their number from 1 on. Only the first process writes."""

    root: Path
    world: Processes

    def folder(self, number: int, attempt: int = 0) -> Path:
        """Where rollout `number` keeps its samples; those that replace others have folders of their own."""
        return self.root / str(number) / str(attempt) if attempt else self.root / str(number)

    def has(self, number: int) -> bool:
        """Whether the rollout is on disk."""
        return bool(self.world.share(any((self.folder(number) / name).exists() for name in (FILE, EARLIER_FILE))))

    def load_or_make(self, number: int, make: Callable[[], Rollout]) -> Rollout:
        """The rollout on disk; else what `make` returns, which is kept there."""
        folder = self.folder(number)
        path = folder / (EARLIER_FILE if (folder / EARLIER_FILE).exists() else FILE)
        if self.has(number):
            rollout = Rollout.load(path) if self.world.first else None
        else:
            rollout = make()
            if self.world.first:
                rollout.save(path)
            failpoint("rollout.kept")
        shared: Rollout = self.world.share(rollout)
        return shared

    def show(self, number: int, judged: Sequence[Judged], every: int | None) -> None:
        """Save some responses of every so many rollouts, for people to read."""
        if not self.world.first or every is None or (number - 1) % every:
            return
        rows = []
        for responses in judged:
            example, record = responses.example, responses.record
            for response, ids, finished in zip(example.responses, record.responses, record.finished, strict=True):
                text = transcript(response.meta[DIALOGUE]["messages"]) if DIALOGUE in response.meta else response.text
                row = {"prompt": example.plain_prompt, "response": text, "score": response.score, "tokens": len(ids)}
                rows.append({**row, "finish": "stop" if finished else "length"})
        replace_file(
            self.folder(number) / SHOWN, json.dumps(_to_read(rows, number), ensure_ascii=False, indent=1).encode()
        )

    def tidy(self, needed: Collection[int]) -> None:
        """Remove the files of rollouts before the newest of the `needed` ones, but not those of needed ones and not `shown.json`."""
        for folder in self._folders():
            if int(folder.name) < max(needed) and int(folder.name) not in needed:
                for inside in folder.iterdir():
                    if inside.is_dir():
                        shutil.rmtree(inside)
                    elif inside.name != SHOWN:
                        inside.unlink()
                if not any(folder.iterdir()):
                    folder.rmdir()

    def drop_after(self, number: int, *, asynchronous: bool) -> None:
        """Remove what later weights than those of rollout `number` made: they are in no checkpoint.

        Of the next rollout `asynchronous` samples stay, which are older, and their scores.
        """
        for folder in self._folders():
            if int(folder.name) == number + 1 and asynchronous:
                for inside in folder.iterdir():
                    if inside.is_dir():
                        shutil.rmtree(inside)
                    elif not inside.name.startswith(("samples", "scores")):
                        inside.unlink()
            elif int(folder.name) > number:
                shutil.rmtree(folder)

    def _folders(self) -> list[Path]:
        return [folder for folder in self.root.glob("*") if folder.name.isdigit()] if self.world.first else []


def _to_read(rows: Sequence[dict[str, Any]], seed: int) -> list[dict[str, Any]]:
    """The worst, the best and three random ones of scored responses, each with `which` it is."""
    order = sorted((row for row in rows if row["score"] is not None), key=lambda row: row["score"])
    chosen = [("worst", order[0]), ("best", order[-1])] if order else []
    random = np.random.default_rng(seed).permutation(len(rows))[:3]
    return [{"which": name, **row} for name, row in (*chosen, *(("random", rows[i]) for i in random))]


# --- numbers of tokens ---------------------------------------------------------------------------------------------------------


def split(values: np.ndarray, lengths: Iterable[int]) -> list[np.ndarray]:
    """Consecutive parts of these lengths."""
    return np.split(values, np.cumsum(list(lengths))[:-1])


def written(records: Sequence[TokenizedRecord]) -> list[np.ndarray]:
    """The token ids that the model wrote in each response."""
    masks = [mask for record in records for mask in record.loss_mask or [slice(None)] * len(record.responses)]
    return [
        response[mask]
        for mask, response in zip(masks, (r for record in records for r in record.responses), strict=True)
    ]


def longest_turns(record: TokenizedRecord) -> list[int]:
    """Tokens of each response's longest turn. `max_new_tokens` is the limit of a turn, not of a conversation."""
    masks = record.loss_mask or [np.ones(len(response), dtype=bool) for response in record.responses]
    edges = [np.flatnonzero(np.diff(mask.astype(int), prepend=0, append=0)) for mask in masks]
    return [int((each[1::2] - each[::2]).max(initial=0)) for each in edges]


def padded(records: Sequence[TokenizedRecord], name: str) -> Tensor:
    """[R, T] float64: the numbers of this name of all responses' tokens, 0 after the last token."""
    rows = [
        torch.from_numpy(np.asarray(values, dtype=np.float64))
        for record in records
        for values in record.token_values[name]
    ]
    return torch.nn.utils.rnn.pad_sequence(rows, batch_first=True)


def token_mask(records: Sequence[TokenizedRecord]) -> Tensor:
    """[R, T] True for tokens that the model wrote, False for padding."""
    lengths = torch.tensor([record.loss_tokens(n) for record in records for n in range(len(record.responses))])
    return torch.arange(int(lengths.max())) < lengths.unsqueeze(1)


def with_token_values(
    records: Sequence[TokenizedRecord], drop: Collection[str] = (), **values: Tensor | None
) -> list[TokenizedRecord]:
    """The records with more numbers per token, from [R, T] tensors by name (None is skipped), and without those in `drop`."""
    arrays = {name: tensor.double().numpy() for name, tensor in values.items() if tensor is not None}
    changed, row = [], 0
    for record in records:
        token_values = {name: numbers for name, numbers in record.token_values.items() if name not in drop}
        for name, array in arrays.items():
            token_values[name] = tuple(array[row + n, : record.loss_tokens(n)] for n in range(len(record.responses)))
        changed.append(replace(record, token_values=token_values))
        row += len(record.responses)
    return changed
