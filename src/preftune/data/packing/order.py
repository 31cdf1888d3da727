"""Deterministic, resumable shuffling: the order depends only on seed and epoch, and a cursor can be checkpointed."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np


def epoch_permutation(count: int, seed: int, epoch: int) -> np.ndarray:
    """Return the [count] order of records in this epoch. It is the same on every machine."""
    return np.random.Generator(np.random.PCG64(np.random.SeedSequence([seed, epoch]))).permutation(count)


@dataclass(frozen=True)
class DataCursor:
    """How far the data has been read: `taken` records of `epoch`."""

    epoch: int = 0
    taken: int = 0


def iterate_step_indices(
    count: int, prompts_per_step: int, epochs: int, seed: int, start: DataCursor | None = None
) -> Iterator[tuple[np.ndarray, DataCursor]]:
    """Yield each step's record indices and the cursor after it.

    The last step of an epoch may be smaller. No record is skipped or repeated.
    """
    cursor = start or DataCursor()
    for epoch in range(cursor.epoch, epochs):
        order = epoch_permutation(count, seed, epoch)
        taken = cursor.taken if epoch == cursor.epoch else 0
        while taken < count:
            chosen = order[taken : taken + prompts_per_step]
            taken += len(chosen)
            if taken < count:
                yield chosen, DataCursor(epoch, taken)
            else:
                yield chosen, DataCursor(epoch + 1, 0)


def steps_per_epoch(count: int, prompts_per_step: int) -> int:
    """Return the number of optimizer steps in one pass over the data."""
    return -(-count // prompts_per_step)
