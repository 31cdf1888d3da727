"""What frozen models compute of the records: once, before the first step, and kept in the run's folder."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from rich.console import Console
from safetensors.torch import load_file, save
from torch import Tensor

from preftune.data.dataset import Dataset
from preftune.data.packing.batch import Batch, collate, process_microbatches
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.models import load
from preftune.models.policy import RewardModel
from preftune.runs.distributed import Processes
from preftune.runs.durable import explained, replace_file
from preftune.runs.progress import meter
from preftune.training.setup import Setup

UNLIMITED = 2**62
"""Tokens of a micro-batch that no model reads."""


def cache_reference(setup: Setup, folder: Path, console: Console) -> None:
    """The reference's log-probabilities of all records; the reference model is freed.

    Records are packed otherwise than in training, so the values equal those of a live reference up to rounding.
    """
    learner, config, reference = setup.learner, setup.config, setup.learner.reference
    assert reference is not None
    model = load.fingerprint(load.locate(config.reference)) if config.reference else setup.model_hash
    logprobs = lambda batch: batch.per_response(reference(batch.to(setup.world.device)).cpu())[batch.present]
    each_response = lambda record: [1] * len(record.responses)
    put = lambda record, rows: replace(record, reference_logprobs=np.concatenate(rows))
    _cache(setup, folder, console, ("reference", "reference log-probs"), model, logprobs, each_response, put)
    learner.reference = None


def cache_features(setup: Setup, folder: Path, console: Console) -> None:
    """What the score head of a frozen language model reads of all records, so that a step is as fast as that of a linear model."""
    learner, every_token = setup.learner, setup.loss.token_scores
    model = learner.model
    assert isinstance(model, RewardModel)

    def features(batch: Batch) -> Tensor:
        near = batch.to(setup.world.device)
        return model.states(near).index_select(0, near.place if every_token else near.last).cpu()

    sizes = lambda record: [record.loss_tokens(n) if every_token else 1 for n in range(len(record.responses))]
    put = lambda record, rows: replace(record, features=tuple(rows))
    _cache(setup, folder, console, ("features", "features"), setup.model_hash, features, sizes, put)
    learner.tokens_per_microbatch = UNLIMITED


def _cache(
    setup: Setup,
    folder: Path,
    console: Console,
    names: tuple[str, str],
    model: str,
    compute: Callable[[Batch], Tensor],
    sizes: Callable[[TokenizedRecord], Sequence[int]],
    put: Callable[[TokenizedRecord, Sequence[np.ndarray]], TokenizedRecord],
) -> None:
    """Give every record what `compute` finds: rows for all its responses, of which each has as many as `sizes` says.

    `names` are those of the file and of the work.
    """
    setup.learner.model.eval()
    world, (file_name, work) = setup.world, names

    def known(data: Dataset) -> Dataset:
        records = data.tokenized
        file = folder / f"{file_name}-{cache_key(records, model, setup.compute)}.safetensors"
        each = [sizes(record) for record in records]
        if world.share(not file.exists()):
            with meter(console, work, len(records)) as shown:
                for done in _write(
                    records, list(map(sum, each)), compute, file, setup.config.tokens_per_microbatch, world
                ):
                    shown.at(done * world.batches[0])
        (rows,) = world.share([one.numpy() for one in load_file(file).values()] if world.first else None)
        if len(rows) != sum(map(sum, each)):
            raise ValueError(f"{file} has {len(rows)} rows for {sum(map(sum, each))} places")
        parts = iter(np.split(rows, np.cumsum([size for own in each for size in own])[:-1]))
        return replace(
            data, tokenized=[put(record, [next(parts) for _ in own]) for record, own in zip(records, each, strict=True)]
        )

    setup.train, setup.held_out = known(setup.train), setup.held_out and known(setup.held_out)


@torch.no_grad()
def _write(
    records: Sequence[TokenizedRecord],
    sizes: Sequence[int],
    compute: Callable[[Batch], Tensor],
    file: Path,
    budget: int,
    world: Processes,
) -> Iterator[int]:
    """Write what is computed of all records to `file`; yields how many records this process has done."""
    values: dict[int, Any] = {}
    for part, _ in process_microbatches(records, budget, *world.batches):
        rows = compute(replace(collate([records[i] for i in part]), sequence=world.sequence))
        values |= zip(part, rows.split([sizes[i] for i in part]), strict=True)
        yield len(values)
    for others in world.gather(values):
        values = others | values
    if world.first:
        with explained("writing what is computed once", file):
            file.parent.mkdir(parents=True, exist_ok=True)
            replace_file(file, save({"rows": torch.cat([values[i] for i in range(len(records))])}))


def cache_key(records: Sequence[TokenizedRecord], model: str, precision: torch.dtype) -> str:
    """A hash of the tokens, the model and the precision, which names the cache file."""
    digest = hashlib.sha256(f"{model} {precision}".encode())
    for record in records:
        for ids in (record.prompt, *record.responses):
            digest.update(len(ids).to_bytes(8, "little") + ids.tobytes())
        digest.update("".join(record.images.files).encode() if record.images else b"")
    return digest.hexdigest()[:24]
