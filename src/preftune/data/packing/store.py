"""Records in one flat buffer, usually a memory-mapped file. They become Python objects only when they are accessed."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar, overload

import numpy as np

from preftune.data.packing.images import PromptImages
from preftune.data.packing.serialization import deserialize
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example

T = TypeVar("T")


class StoredSequence(Sequence[T]):
    """A read-only sequence of serialized values. `spans` is [N, 2]: the start and end of each in `buffer`."""

    def __init__(self, buffer: memoryview, spans: np.ndarray) -> None:
        self._buffer = buffer
        self._spans = spans

    def __len__(self) -> int:
        return len(self._spans)

    @overload
    def __getitem__(self, index: int) -> T: ...
    @overload
    def __getitem__(self, index: slice) -> list[T]: ...
    def __getitem__(self, index: int | slice) -> Any:
        if isinstance(index, slice):
            return [self._load(span) for span in self._spans[index]]
        return self._load(self._spans[index])

    def __iter__(self) -> Iterator[T]:
        return map(self._load, self._spans)

    def _load(self, span: np.ndarray) -> Any:
        start, end = span.tolist()
        return deserialize(self._buffer[start:end])


@dataclass(frozen=True)
class RecordSizes:
    """[N] arrays with the sizes of tokenized records."""

    tokens: np.ndarray
    loss_tokens: np.ndarray
    responses: np.ndarray
    positions: np.ndarray
    """Length of the prompt plus the longest response."""


class StoredRecords(StoredSequence[TokenizedRecord]):
    """Tokenized records without images, and the statistics that would otherwise take a pass over all of them."""

    def __init__(self, buffer: memoryview, table: dict[str, np.ndarray]) -> None:
        """`table` is that of `tokenize_to_store`."""
        super().__init__(buffer, table["record_spans"])
        self.sizes = RecordSizes(*table["sizes"].T)
        self.prompt_ids = table["prompt_ids"]
        self.response_ids = table["response_ids"]
        self.example_indices = table["example_indices"]
        """[N] index of each record's example among all that were read, including dropped ones."""
        self.examples = StoredSequence[Example](buffer, table["example_spans"])


def tabulate_sizes(records: Iterable[TokenizedRecord]) -> np.ndarray:
    """Return the [N, 4] values of `RecordSizes`."""
    rows = []
    for record in records:
        positions = len(record.prompt) + max(map(len, record.responses), default=0)
        rows.append((record.tokens, record.response_tokens, len(record.responses), positions))
    return np.array(rows, dtype=np.int64).reshape(-1, 4)


def measure_records(records: Sequence[TokenizedRecord]) -> RecordSizes:
    """Return the sizes of the records."""
    if isinstance(records, StoredRecords):
        return records.sizes
    return RecordSizes(*tabulate_sizes(records).T)


def collect_token_ids(records: Sequence[TokenizedRecord]) -> tuple[set[int], set[int]]:
    """Return the token ids that occur in the prompts, and those that occur in the responses."""
    if isinstance(records, StoredRecords):
        return set(records.prompt_ids.tolist()), set(records.response_ids.tolist())
    in_prompts: set[int] = set()
    in_responses: set[int] = set()
    for record in records:
        in_prompts.update(record.prompt.tolist())
        for ids in record.responses:
            in_responses.update(ids.tolist())
    return in_prompts, in_responses


def list_record_images(records: Sequence[TokenizedRecord]) -> list[PromptImages]:
    """Return the images of the records that have any."""
    if isinstance(records, StoredRecords):
        return []
    return [record.images for record in records if record.images is not None]
