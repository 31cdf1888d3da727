"""A method with a loss of the user's own in the place of its formula."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import fields, replace
from functools import partial
from types import CodeType
from typing import TYPE_CHECKING, Any

from preftune.errors import UserError
from preftune.language import t
from preftune.methods.method import Method
from preftune.methods.own_functions import with_settings
from preftune.methods.record_loss import LossFunction, Outputs, RecordLoss

if TYPE_CHECKING:
    from torch import Tensor

    from preftune.data.packing.batch import Batch
    from preftune.data.packing.tokenized_record import TokenizedRecord
    from preftune.losses.metrics import Metrics

PAIR = ("chosen", "rejected")
MARGIN = "margin"
"""The column that says by how much a response is better: each pair of a record has its own."""
WHOLE = ("outputs", "batch", "settings")
REPLACED = ("function", "formula", "with_formula", "first_loss", "advise")
"""Parts of a `RecordLoss` that a loss of the user's own replaces."""


def with_loss(method: Method, word: str) -> Method:
    """The method with the loss that the word names. Parameters of the function that have a default are settings of the method, too.

    Before the run it says which settings have no effect with that. Raises UserError where the function does not fit to the method.
    """
    function, method = with_settings(method, word)
    assert method.loss is not None
    parameters, select = inspect.signature(function).parameters, method.loss.select_responses
    if tuple(parameters)[:2] == PAIR:
        columns = [name for name in parameters if name not in (*PAIR, *method.options.model_fields)]
        loss = _of_pairs(method, method.loss, function, columns, word)
        known = ", ".join(method.options.model_fields)
        why = f"{word} takes {{!r}}: there is no number in a column of this name, and no such setting ({known})"
        select = _with_columns(select, columns, why)
        unread = _read_by(method.loss.formula) - {*parameters}
    elif len(needed := [one for one in parameters.values() if one.default is one.empty]) == len(WHOLE):
        loss = _of_batch(
            method.loss, function, [name for name in parameters if name not in (one.name for one in needed)]
        )
        kept = [getattr(method.loss, part.name) for part in fields(RecordLoss) if part.name not in REPLACED]
        unread = _read_by(method.loss.function) - _read_by(function, type(function).__call__, method.reference, *kept)
    else:
        what = t(
            "a loss takes ({of_pairs}) with settings and columns by name, or ({of_batch})",
            ", ".join(PAIR),
            ", ".join(WHOLE),
        )
        raise UserError(t("{what}; this function takes ({parameters})", what, ", ".join(parameters)), where=word)

    def advise(records: object, settings: Any) -> str | None:
        names = ", ".join(f"`method.{name}`" for name in sorted(unread & settings.model_fields_set))
        line = (
            "{names}: no effect on the loss, because {word} takes the place of what reads this, and does not read it."
        )
        return t(line, names, word) if names else None

    own = replace(
        method.loss, function=loss, select_responses=select, first_loss=lambda records, settings: None, advise=advise
    )
    return replace(method, loss=own)


def _of_pairs(
    method: Method, loss: RecordLoss, function: Callable[..., Any], columns: Sequence[str], word: str
) -> LossFunction:
    with_formula = loss.with_formula
    if with_formula is None:
        raise UserError(
            t("{title} compares no pairs", method.title),
            where=word,
            fix=t("Write the loss as f({parameters}).", ", ".join(WHOLE)),
        )
    names = [name for name in inspect.signature(function).parameters if name not in (*PAIR, *columns)]

    def own(outputs: Outputs, batch: Batch, settings: Any) -> tuple[Tensor, Metrics]:
        named = {name: getattr(settings, name) for name in names} | {name: _column(batch, name) for name in columns}
        return with_formula(lambda chosen, rejected, _: function(chosen, rejected, **named))(outputs, batch, settings)

    return own


def _column(batch: Batch, name: str) -> Tensor:
    """The column's numbers, in a shape that fits to the pairs [G, N, N]; zeros for records that are only made to measure a step."""
    if name == MARGIN:
        return batch.preference * 0 if batch.margin is None else batch.margin
    return batch.numbers[name][:, None, None] if name in batch.numbers else batch.preference * 0


Select = Callable[["TokenizedRecord", Any], "TokenizedRecord | str"]


def _with_columns(select: Select, columns: Sequence[str], reason: str) -> Select:
    """The same selection of records that have a number in each of the columns; the reason names the one that is missing."""

    def selected(record: TokenizedRecord, settings: Any) -> TokenizedRecord | str:
        known = {name: _number(record.meta.get(name)) for name in columns if name != MARGIN}
        numbers = {name: number for name, number in known.items() if number is not None}
        lacking = [name for name in known if name not in numbers]
        if MARGIN in columns and record.margin is None:
            lacking.append(MARGIN)
        if lacking:
            return reason.format(lacking[0])
        chosen = select(record, settings)
        return chosen if isinstance(chosen, str) else replace(chosen, numbers=numbers)

    return selected if columns else select


def _number(value: Any) -> float | None:
    try:
        return number if math.isfinite(number := float(value)) else None
    except (TypeError, ValueError):
        return None


def _of_batch(loss: RecordLoss, function: Callable[..., Any], names: Sequence[str]) -> LossFunction:
    def own(outputs: Outputs, batch: Batch, settings: Any) -> tuple[Tensor, Metrics]:
        """The function's loss, with the method's metrics and those that the function returns beside the loss."""
        import torch

        result = function(outputs, batch, settings, **{name: getattr(settings, name) for name in names})
        value, metrics = result if isinstance(result, tuple) else (result, {})
        with torch.no_grad():
            return value, loss.function(outputs, batch, settings)[1] | metrics

    return own


def _read_by(*code: Any) -> set[str]:
    """The names of all attributes that functions read, and the functions that they use."""
    waiting, seen, names = [*code], list[Any](), set[str]()
    while waiting:
        thing = waiting.pop()
        if isinstance(thing, partial):
            waiting += [thing.func, *thing.args]
        elif inspect.isfunction(thing) and thing not in seen:
            seen.append(thing)
            used = {
                name
                for part in _parts(thing.__code__)
                for name in (*part.co_names, *part.co_consts)
                if isinstance(name, str)
            }
            waiting += [thing.__globals__.get(name) for name in used] + [
                cell.cell_contents for cell in thing.__closure__ or ()
            ]
            names |= used
    return names


def _parts(code: CodeType) -> Iterator[CodeType]:
    """The code of a function and of the functions inside it."""
    yield code
    for part in code.co_consts:
        if inspect.iscode(part):
            yield from _parts(part)
