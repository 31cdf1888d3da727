"""The records that a method can use, found without PyTorch, which takes seconds to load."""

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
from preftune.data.formats.identity import about_joined, together
from preftune.data.held_out import describe_leaks, read_splits
from preftune.data.packing.tokenized_record import TokenizedRecord, judgements
from preftune.data.reasons import advice, meaning
from preftune.data.records import Example
from preftune.data.tables.questions import Unused
from preftune.errors import UserError
from preftune.language import t
from preftune.methods import Method, RecordLoss

_FIRST_ROWS = 100
_LARGEST = 100 << 20
"""Bytes of a file that is read before the run to see whether it can be used."""


def require_usable(method: Method, config: RunConfig) -> None:
    """Raise UserError if a method that learns from given records can use none of them, or if they cannot be read.

    The first rows show it. Only if something is wrong with these are all read, as the run itself does. Large files and those of the Hub
    are left to the run.
    """
    if method.prepare != Method.prepare or config.loss is not None:
        return
    files = [Path(path).expanduser() for path in config.data.path]
    if not all(file.is_file() and file.stat().st_size <= _LARGEST for file in files):
        return
    data = config.data.model_copy(update={"limit": min(config.data.limit or _FIRST_ROWS, _FIRST_ROWS), "on_error": "skip", "weights": None})
    try:
        read_records(method, config.model_copy(update={"data": data, "eval_data": None, "eval_fraction": 0.0}))
    except UserError:
        read_records(method, config)


def read_records(method: Method, config: RunConfig) -> tuple[Dataset, Dataset | None, list[str]]:
    """The records to train on and the held-out ones, as the method reads them, and lines for the user.

    Raises UserError where the method can use none of them.
    """
    assert method.loss is not None
    loss, options, splits = method.loss, config.method, read_splits(config, images=True)
    train, held_out, notices = splits.train, splits.held_out, [*splits.notices, *describe_leaks(splits, config.model)]
    loss.check_records(train.examples, options)
    if loss.calibrate is not None:
        change = loss.calibrate(train.examples, options)
        train = replace(train, examples=tuple(map(change, train.examples)))
        held_out = held_out and replace(held_out, examples=tuple(map(change, held_out.examples)))
    if (compared := side_by_side(loss, options, train)) is not None:
        notices.append(about_joined(train.examples, compared.examples))
        train, held_out = compared, held_out and (side_by_side(loss, options, held_out) or held_out)
    unused = next((line for line in train.account.questions if isinstance(line, Unused)), "")
    require(method, options, train.examples, ", ".join(config.data.path), unused)
    return train, held_out, notices


def require(method: Method, options: Any, examples: Sequence[Example], name: str, unused: str = "") -> None:
    """Raise UserError if no record has what the method needs. `unused` says of a column how it could be used."""
    assert method.loss is not None
    if any(not isinstance(method.loss.select_responses(_untokenised(e), options), str) for e in examples):
        return
    first = _untokenised(examples[0])
    reason = method.loss.select_responses(first, options)
    others = [other.name for other in methods.METHODS.values() if _takes(other, first)]
    named = ", ".join(others[:5]) + (t(" and {n:,} more", len(others) - 5) if len(others) > 5 else "")
    what = t("no record has what {title:a} needs, {needs}: {reason}", t(method.title), t(method.needs), meaning(str(reason)))
    instead = t(", or choose a method that takes these: {names}.", named) if others else t(", or see `preftune methods`.")
    fix = (t("{unused} Or else: ", unused) if unused else "") + advice(str(reason)) + instead
    raise UserError(what, where=first.where or name, fix=fix)


def _takes(method: Method, record: TokenizedRecord) -> bool:
    """Whether the method, with its defaults, can train on this record."""
    try:
        return method.loss is not None and not isinstance(method.loss.select_responses(record, method.options()), str)
    except (UserError, ValidationError):  # a score that it cannot use, or options that must be given
        return False


def _untokenised(example: Example) -> TokenizedRecord:
    """The record with as many tokens as it has labelled steps, or one, in each response."""
    steps = [np.array([np.nan if step.label is None else step.label for step in r.steps] or [np.nan]) for r in example.responses]
    tokens = tuple(np.zeros(len(labels), dtype=np.int64) for labels in steps)
    labels = tuple(steps) if any(r.steps for r in example.responses) else None
    prompt = np.zeros(1, dtype=np.int64)
    return TokenizedRecord(example.id, example.where, prompt, tokens, (True,) * len(tokens), step_labels=labels, **judgements(example))


def side_by_side(loss: RecordLoss, options: Any, read: Dataset) -> Dataset | None:
    """Rated responses in rows of their own, as one record for each prompt, where the loss can use only these."""
    if any(not isinstance(loss.select_responses(_untokenised(one), options), str) for one in read.examples):
        return None
    examples = together(read.examples)
    if examples is None or all(isinstance(loss.select_responses(_untokenised(one), options), str) for one in examples):
        return None
    return replace(read, examples=tuple(examples))
