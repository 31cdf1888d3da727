"""Tokenization of a large data set in parts, on all cores, into a flat buffer (see `store`)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np

from preftune.config.choices import OnError
from preftune.data.dataset import Dataset
from preftune.data.packing.serialization import deserialize, serialize
from preftune.data.packing.store import StoredRecords, StoredSequence, collect_token_ids, tabulate_sizes
from preftune.data.packing.tokenization import RecordEncoder, TokenizedCounts, list_dropped_rows
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example
from preftune.data.token_cache import EntryWriter
from preftune.utils.workers import map_in_workers

WARM_UP_RECORDS = 16
"""Records that are tokenized before any fork, so that workers inherit the compiled chat template and its probes."""
MAX_PART_RECORDS = 2000

TokenizeExample = Callable[[Example, TokenizedCounts], list[TokenizedRecord] | str]
"""Returns the tokenized records of an example, or the reason to drop it."""


def tokenize_to_store(
    chat: RecordEncoder,
    data: Dataset,
    tokenize: TokenizeExample,
    on_error: OnError,
    writer: EntryWriter,
    workers: int,
    on_done: Callable[[int], None],
) -> dict[str, Any]:
    """Write the examples and their tokenized records to `writer`, and return the index for `open_stored_dataset`.

    Raises UserError like `tokenize_records`, and UnsupportedValueError for a record that cannot be stored.
    """
    examples = data.examples
    first, *others = _split_into_parts(len(examples), workers)
    parts: list[dict[str, Any]] = []

    def append(result: bytes, indices: range) -> None:
        part = deserialize(result)
        part["example_spans"] += writer.size
        part["record_spans"] += writer.size
        writer.write(part.pop("content").data)
        parts.append(part)
        on_done(indices.stop)

    tokenize_part = partial(_tokenize_part, examples, tokenize)
    append(tokenize_part(first), first)
    with closing(map_in_workers(tokenize_part, others, workers)) as results:
        for indices, result in zip(others, results, strict=True):
            append(result, indices)

    table = {}
    for name in ("example_spans", "record_spans", "sizes", "example_indices", "prompt_ids", "response_ids"):
        table[name] = np.concatenate([part[name] for part in parts])
    for name in ("prompt_ids", "response_ids"):
        table[name] = np.unique(table[name])
    reasons = [(examples[index], reason) for part in parts for index, reason in part["reasons"]]
    dropped = list_dropped_rows(chat, reasons, len(examples), on_error)
    truncated = sum(part["truncated"] for part in parts)
    return {
        "dataset": replace(data, examples=(), dropped=(*data.dropped, *dropped), truncated=truncated),
        "table": table,
        "separate": sum(part["separate"] for part in parts),
    }


def open_stored_dataset(buffer: memoryview, index: dict[str, Any]) -> Dataset:
    """Return the data set that `tokenize_to_store` wrote to `buffer`."""
    table = index["table"]
    kept_spans = table["example_spans"][np.unique(table["example_indices"])]
    dataset: Dataset = index["dataset"]
    # Training only reads these two fields, so sequences can stand in for the tuple and the list.
    stored: dict[str, Any] = {"examples": StoredSequence(buffer, kept_spans), "tokenized": StoredRecords(buffer, table)}
    return replace(dataset, **stored)


def _split_into_parts(count: int, workers: int) -> list[range]:
    size = min(MAX_PART_RECORDS, count // (4 * workers) + 1)
    edges = [0, *range(WARM_UP_RECORDS, count, size), count]
    return [range(start, end) for start, end in pairwise(edges)]


def _tokenize_part(examples: Sequence[Example], tokenize: TokenizeExample, indices: range) -> bytes:
    counts = TokenizedCounts()
    records: list[TokenizedRecord] = []
    example_indices = []
    reasons = []
    for index in indices:
        outcome = tokenize(examples[index], counts)
        if isinstance(outcome, str):
            reasons.append((index, outcome))
        else:
            records += outcome
            example_indices += [index] * len(outcome)
    content = bytearray()
    example_spans = _append_serialized((examples[index] for index in indices), content)
    record_spans = _append_serialized(records, content)
    prompt_ids, response_ids = collect_token_ids(records)
    part = {
        "content": np.frombuffer(content, np.uint8),
        "example_spans": example_spans,
        "record_spans": record_spans,
        "sizes": tabulate_sizes(records),
        "example_indices": np.array(example_indices, dtype=np.int64),
        "prompt_ids": np.array(sorted(prompt_ids), dtype=np.int32),
        "response_ids": np.array(sorted(response_ids), dtype=np.int32),
        "reasons": reasons,
        "truncated": int(counts.truncated),
        "separate": counts.separate,
    }
    return serialize(part)


def _append_serialized(values: Iterable[Any], content: bytearray) -> np.ndarray:
    """Append the values to `content`, and return their [N, 2] spans."""
    spans = []
    for value in values:
        start = len(content)
        content += serialize(value)
        spans.append((start, len(content)))
    return np.array(spans, dtype=np.int64).reshape(-1, 2)
