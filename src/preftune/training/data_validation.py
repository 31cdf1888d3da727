"""Reads and validates the records of an offline method, without PyTorch, which takes seconds to import."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import ValidationError

from preftune import methods
from preftune.config.run import RunConfig
from preftune.data.dataset import Dataset
from preftune.data.formats.identity import describe_merge, merge_records_by_prompt
from preftune.data.held_out import describe_leaks, read_splits
from preftune.data.packing.tokenized_record import TokenizedRecord, build_annotation_fields
from preftune.data.reasons import get_reason_fix, get_reason_meaning
from preftune.data.records import Example
from preftune.data.tables.questions import Unused
from preftune.errors import UserError
from preftune.language import t
from preftune.methods import Method, RecordLoss
from preftune.runs.resume import ResumeState

_PREVIEW_ROWS = 100
_MAX_PREVIEW_BYTES = 100 << 20
"""Size in bytes of the largest file that is validated before the run starts."""


def validate_data_early(method: Method, config: RunConfig) -> None:
    """Raise UserError if an offline method can use none of the records, or if they cannot be read.

    Only the first rows are read, unless they fail: then all are read, as in the run itself. Large files and Hub
    datasets are left to the run.
    """
    if method.prepare != Method.prepare or config.loss is not None:
        return
    files = [Path(path).expanduser() for path in config.data.path]
    if not all(file.is_file() and file.stat().st_size <= _MAX_PREVIEW_BYTES for file in files):
        return
    data = config.data.model_copy(
        update={"limit": min(config.data.limit or _PREVIEW_ROWS, _PREVIEW_ROWS), "on_error": "skip", "weights": None}
    )
    try:
        read_method_records(method, config.model_copy(update={"data": data, "eval_data": None, "eval_fraction": 0.0}))
    except UserError:
        read_method_records(method, config)


def read_method_records(
    method: Method, config: RunConfig, resume: ResumeState | None = None
) -> tuple[Dataset, Dataset | None, list[str]]:
    """Return the training records and the held-out records as the method reads them, and notices for the user.

    Raises UserError if the method can use none of them.
    """
    assert method.loss is not None
    loss = method.loss
    options = config.method
    splits = read_splits(config, images=True, resume=resume)
    train = splits.train
    held_out = splits.held_out
    notices = [*splits.notices, *describe_leaks(splits, config.model)]
    loss.check_records(train.examples, options)
    if loss.calibrate is not None:
        change = loss.calibrate(train.examples, options)
        train = replace(train, examples=tuple(map(change, train.examples)))
        if held_out:
            held_out = replace(held_out, examples=tuple(map(change, held_out.examples)))
    grouped = group_rated_responses(loss, options, train)
    if grouped is not None:
        notices.append(describe_merge(train.examples, grouped.examples))
        train = grouped
        if held_out:
            held_out = group_rated_responses(loss, options, held_out) or held_out
    unused = next((line for line in train.account.questions if isinstance(line, Unused)), "")
    require_usable_record(method, options, train.examples, ", ".join(config.data.path), unused)
    return train, held_out, notices


def require_usable_record(
    method: Method, options: Any, examples: Sequence[Example], name: str, unused: str = ""
) -> None:
    """Raise UserError if no record has what the method needs. `unused` is a hint about an unused column."""
    assert method.loss is not None
    if _any_usable(method.loss, options, examples):
        return
    first = _placeholder_record(examples[0])
    reason = method.loss.select_responses(first, options)
    others = [other.name for other in methods.METHODS.values() if _accepts_record(other, first)]
    named = ", ".join(others[:5])
    if len(others) > 5:
        named += t(" and {n:,} more", len(others) - 5)
    what = t(
        "no record has what {title:a} needs, {needs}: {reason}",
        t(method.title),
        t(method.needs),
        get_reason_meaning(str(reason)),
    )
    if others:
        instead = t(", or choose a method that takes these: {names}.", named)
    else:
        instead = t(", or see `preftune methods`.")
    hint = t("{unused} Or else: ", unused) if unused else ""
    fix = hint + get_reason_fix(str(reason)) + instead
    raise UserError(what, where=first.where or name, fix=fix)


def _any_usable(loss: RecordLoss, options: Any, examples: Sequence[Example]) -> bool:
    return any(
        not isinstance(loss.select_responses(_placeholder_record(example), options), str) for example in examples
    )


def _accepts_record(method: Method, record: TokenizedRecord) -> bool:
    """Return whether the method can train on this record with its default options."""
    try:
        return method.loss is not None and not isinstance(method.loss.select_responses(record, method.options()), str)
    except (UserError, ValidationError):  # a score that it cannot use, or options that must be given
        return False


def _placeholder_record(example: Example) -> TokenizedRecord:
    """Return a record with placeholder tokens: one per labelled step of each response, and at least one."""
    steps = []
    for response in example.responses:
        step_labels = [np.nan if step.label is None else step.label for step in response.steps]
        steps.append(np.array(step_labels or [np.nan]))
    tokens = tuple(np.zeros(len(labels), dtype=np.int64) for labels in steps)
    labels = None
    if any(r.steps for r in example.responses):
        labels = tuple(steps)
    prompt = np.zeros(1, dtype=np.int64)
    return TokenizedRecord(
        example.id,
        example.where,
        prompt,
        tokens,
        (True,) * len(tokens),
        step_labels=labels,
        **build_annotation_fields(example),
    )


def group_rated_responses(loss: RecordLoss, options: Any, read: Dataset) -> Dataset | None:
    """Merge rows of single rated responses into one record per prompt, if only that makes them usable; else None."""
    if _any_usable(loss, options, read.examples):
        return None
    examples = merge_records_by_prompt(read.examples)
    if examples is None or not _any_usable(loss, options, examples):
        return None
    return replace(read, examples=tuple(examples))
