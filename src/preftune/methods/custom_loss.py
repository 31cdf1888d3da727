"""Custom losses: replace a method's pairwise formula, or its whole batch loss, with a user's function."""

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
from preftune.methods.custom_functions import load_function_and_add_settings
from preftune.methods.method import Method
from preftune.methods.record_loss import LossFunction, Outputs, RecordLoss

if TYPE_CHECKING:
    from torch import Tensor

    from preftune.data.packing.batch import Batch
    from preftune.data.packing.tokenized_record import TokenizedRecord
    from preftune.losses.metrics import Metrics

PAIR_LOSS_PARAMETERS = ("chosen", "rejected")
MARGIN_COLUMN = "margin"
"""The column with the strength of a preference. Unlike other columns, it has one value per pair."""
BATCH_LOSS_PARAMETERS = ("outputs", "batch", "settings")
REPLACED_LOSS_FIELDS = ("function", "formula", "with_formula", "first_loss", "advise")
"""Fields of `RecordLoss` that a custom loss replaces."""


def with_custom_loss(method: Method, word: str) -> Method:
    """Return the method with the custom loss that `word` (`file.py:function`) names.

    Parameters of the function that have a default become settings of the method. Before the run, the method reports the
    settings that no longer have an effect.
    Raises UserError if the function doesn't fit the method.
    """
    function, method = load_function_and_add_settings(method, word)
    assert method.loss is not None
    parameters = inspect.signature(function).parameters
    required = [name for name, parameter in parameters.items() if parameter.default is parameter.empty]
    select = method.loss.select_responses
    if tuple(parameters)[:2] == PAIR_LOSS_PARAMETERS:
        columns = [name for name in parameters if name not in (*PAIR_LOSS_PARAMETERS, *method.options.model_fields)]
        loss = _wrap_pair_loss(method, method.loss, function, columns, word)
        known = ", ".join(method.options.model_fields)
        why = f"{word} takes {{!r}}: there is no number in a column of this name, and no such setting ({known})"
        select = _require_numeric_columns(select, columns, why)
        unread = _find_attributes_read(method.loss.formula) - {*parameters}
    elif len(required) == len(BATCH_LOSS_PARAMETERS):
        optional = [name for name in parameters if name not in required]
        loss = _wrap_batch_loss(method.loss, function, optional)
        kept = [
            getattr(method.loss, field.name) for field in fields(RecordLoss) if field.name not in REPLACED_LOSS_FIELDS
        ]
        unread = _find_attributes_read(method.loss.function) - _find_attributes_read(
            function, type(function).__call__, method.reference, *kept
        )
    else:
        what = t(
            "a loss takes ({of_pairs}) with settings and columns by name, or ({of_batch})",
            ", ".join(PAIR_LOSS_PARAMETERS),
            ", ".join(BATCH_LOSS_PARAMETERS),
        )
        raise UserError(t("{what}; this function takes ({parameters})", what, ", ".join(parameters)), where=word)

    def advise(records: object, settings: Any) -> str | None:
        names = ", ".join(f"`method.{name}`" for name in sorted(unread & settings.model_fields_set))
        if not names:
            return None
        line = (
            "{names}: no effect on the loss, because {word} takes the place of what reads this, and does not read it."
        )
        return t(line, names, word)

    custom = replace(
        method.loss, function=loss, select_responses=select, first_loss=lambda records, settings: None, advise=advise
    )
    return replace(method, loss=custom)


def _wrap_pair_loss(
    method: Method, loss: RecordLoss, function: Callable[..., Any], columns: Sequence[str], spec: str
) -> LossFunction:
    """Return the method's batch loss with `function` as the loss of a pair."""
    with_formula = loss.with_formula
    if with_formula is None:
        raise UserError(
            t("{title} compares no pairs", method.title),
            where=spec,
            fix=t("Write the loss as f({parameters}).", ", ".join(BATCH_LOSS_PARAMETERS)),
        )
    names = [name for name in inspect.signature(function).parameters if name not in (*PAIR_LOSS_PARAMETERS, *columns)]

    def custom_loss(outputs: Outputs, batch: Batch, settings: Any) -> tuple[Tensor, Metrics]:
        arguments = {name: getattr(settings, name) for name in names}
        arguments |= {name: _get_column_values(batch, name) for name in columns}

        def formula(chosen: Tensor, rejected: Tensor, _: Any) -> Tensor:
            return function(chosen, rejected, **arguments)

        return with_formula(formula)(outputs, batch, settings)

    return custom_loss


def _get_column_values(batch: Batch, name: str) -> Tensor:
    """Return the column's values, broadcastable to the [G, N, N] pairs.

    Dummy records, which are only created to measure a step, get zeros.
    """
    if name == MARGIN_COLUMN:
        if batch.margin is not None:
            return batch.margin
    elif name in batch.numbers:
        return batch.numbers[name][:, None, None]
    return batch.preference * 0


ResponseSelector = Callable[["TokenizedRecord", Any], "TokenizedRecord | str"]


def _require_numeric_columns(select: ResponseSelector, columns: Sequence[str], reason: str) -> ResponseSelector:
    """Wrap `select` to skip records without a number in each of the columns; `reason` names the missing column."""
    if not columns:
        return select

    def select_with_columns(record: TokenizedRecord, settings: Any) -> TokenizedRecord | str:
        parsed = {name: _parse_finite_float(record.meta.get(name)) for name in columns if name != MARGIN_COLUMN}
        numbers = {name: number for name, number in parsed.items() if number is not None}
        missing = [name for name in parsed if name not in numbers]
        if MARGIN_COLUMN in columns and record.margin is None:
            missing.append(MARGIN_COLUMN)
        if missing:
            return reason.format(missing[0])
        selected = select(record, settings)
        if isinstance(selected, str):
            return selected
        return replace(selected, numbers=numbers)

    return select_with_columns


def _parse_finite_float(value: Any) -> float | None:
    try:
        number = float(value)
    except (TypeError, ValueError):
        return None
    return number if math.isfinite(number) else None


def _wrap_batch_loss(loss: RecordLoss, function: Callable[..., Any], names: Sequence[str]) -> LossFunction:
    """Return `function` as a batch loss that reports the method's metrics and any that the function returns."""

    def custom_loss(outputs: Outputs, batch: Batch, settings: Any) -> tuple[Tensor, Metrics]:
        import torch

        result = function(outputs, batch, settings, **{name: getattr(settings, name) for name in names})
        if not isinstance(result, tuple):
            result = (result, {})
        value, metrics = result
        with torch.no_grad():
            return value, loss.function(outputs, batch, settings)[1] | metrics

    return custom_loss


def _find_attributes_read(*functions: Any) -> set[str]:
    """Return the names of all attributes that these functions read, directly or through the functions they use."""
    pending = [*functions]
    visited: list[Any] = []
    names: set[str] = set()
    while pending:
        function = pending.pop()
        if isinstance(function, partial):
            pending += [function.func, *function.args]
        elif inspect.isfunction(function) and function not in visited:
            visited.append(function)
            used: set[str] = set()
            for code in _iter_code_objects(function.__code__):
                used.update(name for name in (*code.co_names, *code.co_consts) if isinstance(name, str))
            pending += [function.__globals__.get(name) for name in used]
            pending += [cell.cell_contents for cell in function.__closure__ or ()]
            names |= used
    return names


def _iter_code_objects(code: CodeType) -> Iterator[CodeType]:
    """Yield the code object of a function and those of the functions nested in it."""
    yield code
    for constant in code.co_consts:
        if inspect.iscode(constant):
            yield from _iter_code_objects(constant)
