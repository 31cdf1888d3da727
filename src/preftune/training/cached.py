"""Precomputed outputs of frozen models (reference log-probabilities, features), cached in the run's folder."""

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
from preftune.data.packing.batch import Batch, collate, plan_rank_microbatches
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.distributed.world import Processes
from preftune.models import load
from preftune.models.policy import RewardModel
from preftune.training.setup import OfflineSetup
from preftune.utils.durable import explain_io_errors, write_atomically
from preftune.utils.progress import meter

UNLIMITED_TOKENS = 2**62
"""Micro-batch token budget when no language model runs in the step."""


def cache_reference_logprobs(setup: OfflineSetup, folder: Path, console: Console) -> None:
    """Precompute the reference log-probabilities of all records, and free the reference model.

    Records are packed differently than in training, so the values equal those of a live reference up to rounding.
    """
    learner = setup.learner
    config = setup.config
    reference = learner.reference
    assert reference is not None
    model = load.hash_model_files(load.locate_model(config.reference)) if config.reference else setup.model_hash

    def logprobs(batch: Batch) -> Tensor:
        token_logprobs = reference(batch.to(setup.world.device)).cpu()
        return batch.per_response(token_logprobs)[batch.present]

    def sizes(record: TokenizedRecord) -> list[int]:
        return [1] * len(record.responses)

    def attach(record: TokenizedRecord, rows: Sequence[np.ndarray]) -> TokenizedRecord:
        return replace(record, reference_logprobs=np.concatenate(rows))

    _attach_cached(setup, folder, console, ("reference", "reference log-probs"), model, logprobs, sizes, attach)
    learner.reference = None


def cache_features(setup: OfflineSetup, folder: Path, console: Console) -> None:
    """Precompute the hidden states that a frozen model's score head reads, so that a step is a linear model's."""
    learner = setup.learner
    every_token = setup.loss.token_scores
    model = learner.model
    assert isinstance(model, RewardModel)

    def features(batch: Batch) -> Tensor:
        batch = batch.to(setup.world.device)
        return model.states(batch).index_select(0, batch.place if every_token else batch.last).cpu()

    def sizes(record: TokenizedRecord) -> list[int]:
        if every_token:
            return [record.loss_tokens(n) for n in range(len(record.responses))]
        return [1] * len(record.responses)

    def attach(record: TokenizedRecord, rows: Sequence[np.ndarray]) -> TokenizedRecord:
        return replace(record, features=tuple(rows))

    _attach_cached(setup, folder, console, ("features", "features"), setup.model_hash, features, sizes, attach)
    learner.tokens_per_microbatch = UNLIMITED_TOKENS


def _attach_cached(
    setup: OfflineSetup,
    folder: Path,
    console: Console,
    names: tuple[str, str],
    model: str,
    compute: Callable[[Batch], Tensor],
    sizes: Callable[[TokenizedRecord], Sequence[int]],
    attach: Callable[[TokenizedRecord, Sequence[np.ndarray]], TokenizedRecord],
) -> None:
    """Attach the cached output of `compute` to every record. `sizes` gives the number of rows of each response.

    `names` holds the prefix of the file name and the label of the progress bar.
    """
    setup.learner.model.eval()
    world = setup.world
    file_name, label = names

    def with_cached_rows(data: Dataset) -> Dataset:
        records = data.tokenized
        file = folder / f"{file_name}-{compute_cache_key(records, model, setup.compute)}.safetensors"
        response_sizes = [sizes(record) for record in records]
        record_sizes = list(map(sum, response_sizes))
        if world.share(not file.exists()):
            with meter(console, label, len(records)) as progress_bar:
                for done in _compute_and_write(
                    records, record_sizes, compute, file, setup.config.tokens_per_microbatch, world
                ):
                    progress_bar.at(done * world.batches[0])
        (rows,) = world.share([tensor.numpy() for tensor in load_file(file).values()] if world.first else None)
        if len(rows) != sum(record_sizes):
            raise ValueError(f"{file} has {len(rows)} rows for {sum(record_sizes)} places")
        ends = np.cumsum([size for per_response in response_sizes for size in per_response])
        parts = iter(np.split(rows, ends[:-1]))
        tokenized = []
        for record, per_response in zip(records, response_sizes, strict=True):
            tokenized.append(attach(record, [next(parts) for _ in per_response]))
        return replace(data, tokenized=tokenized)

    setup.train = with_cached_rows(setup.train)
    if setup.held_out:
        setup.held_out = with_cached_rows(setup.held_out)


@torch.no_grad()
def _compute_and_write(
    records: Sequence[TokenizedRecord],
    sizes: Sequence[int],
    compute: Callable[[Batch], Tensor],
    file: Path,
    budget: int,
    world: Processes,
) -> Iterator[int]:
    """Compute the rows of all records and write them to `file`, yielding how many records this process has done."""
    values: dict[int, Any] = {}
    for part, _ in plan_rank_microbatches(records, budget, *world.batches):
        rows = compute(replace(collate([records[i] for i in part]), sequence=world.sequence))
        values |= zip(part, rows.split([sizes[i] for i in part]), strict=True)
        yield len(values)
    for others in world.gather(values):
        values = others | values
    if world.first:
        with explain_io_errors("writing what is computed once", file):
            file.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(file, save({"rows": torch.cat([values[i] for i in range(len(records))])}))


def compute_cache_key(records: Sequence[TokenizedRecord], model: str, precision: torch.dtype) -> str:
    """Hash the tokens, the model and the precision into the name of a cache file."""
    digest = hashlib.sha256(f"{model} {precision}".encode())
    for record in records:
        for ids in (record.prompt, *record.responses):
            digest.update(len(ids).to_bytes(8, "little") + ids.tobytes())
        if record.images:
            digest.update("".join(record.images.files).encode())
    return digest.hexdigest()[:24]
