"""Read single fields of a row, and build a checked record from them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any

from preftune.data.formats.tools import text_in, tools_of
from preftune.data.formats.turns import Prompt, as_turns, in_turn, messages, prompt_of, text_of
from preftune.data.reasons import RowError
from preftune.data.records import Comparison, Example, Message, Response
from preftune.data.tables.models import by_model, with_models
from preftune.data.tables.names import column_names, plain_name
from preftune.data.tables.values import cardinal, is_missing, label, name_in, number_or_none, score

Row = Mapping[str, Any]
_SYSTEM = ("system", "system_prompt")


def need(row: Row, *names: str) -> list[Any]:
    """The values of these fields. Raises RowError if one is missing; null is a value."""
    missing = [name for name in names if name not in row]
    if missing:
        raise RowError("missing_field", ", ".join(missing))
    return [row[name] for name in names]


def need_list(value: Any, field: str) -> list[Any]:
    """The value, if it is a list."""
    if not isinstance(value, list):
        raise RowError("wrong_type", f"{field} is a {type(value).__name__}, not a list")
    return value


ALPACA_PROMPT = ("instruction", "input")


def alpaca_prompt(row: Row) -> tuple[Message, ...]:
    """Alpaca's prompt: `instruction` and `input` as one user turn."""
    instruction = text_of(*need(row, "instruction"), field="instruction")
    more = text_of(row.get("input"), field="input")
    user = f"{instruction}\n{more}" if instruction and more else instruction or more
    if not user.strip():
        raise RowError("empty_prompt")
    return (Message("user", user),)


def prompt_in(row: Row, column: str | None = None) -> tuple[Prompt, tuple[str, ...]]:
    """The prompt, and the columns that belong to it. It is in this column, or in the first one that is called so."""
    column = column or next((name for name in column_names("prompt") if name in row), None)
    if column is None:
        raise RowError("missing_field", "a prompt")
    return (alpaca_prompt(row), ALPACA_PROMPT) if column == "instruction" else (prompt_of(row[column]), (column,))


def example(row: Row, prompt: Prompt, responses: Sequence[Response], used: Sequence[str], **fields: Any) -> Example:
    """A record. Fields that the format did not use may hold its system turn, earlier turns or tools; the others go to `meta`."""
    responses = with_models(row, responses)
    may_be_context = (
        (*_SYSTEM, "history") if isinstance(row.get("history"), list) else _SYSTEM
    )  # a `history` in words says something else
    context = {name: row[name] for name in may_be_context if name in row and name not in used}
    prompt = _in_context(context, prompt) if context else prompt
    tools = tools_of(row) if "tools" in row or "functions" in row else ()
    used = (*used, *(context if prompt else ()), *(("tools", "functions") if tools else ()))
    meta = {name: value for name, value in row.items() if name not in used and value is not None} | dict(
        fields.pop("meta", {})
    )
    for name in ("source", "annotator"):
        if isinstance(meta.get(name), str):
            fields.setdefault(name, name_in(meta.pop(name)))
    if "reference_answer" not in fields and isinstance(meta.get("reference_answer"), str | int | float):
        fields["reference_answer"] = str(meta.pop("reference_answer"))
    return Example(prompt=prompt, responses=tuple(responses), tools=tools, meta=meta, **fields)


def _in_context(row: Mapping[str, Any], prompt: Prompt) -> Prompt:
    """The prompt after the row's system text and earlier turns, unless it has them. Plain text with either becomes a user turn."""
    system = text_in(row.get("system") or row.get("system_prompt"))
    history = row.get("history")
    earlier = _earlier_turns(history) if isinstance(history, list) else ()
    if not prompt or not (system.strip() or earlier):
        return prompt
    turns = as_turns(prompt)
    if earlier and turns[: len(earlier)] != earlier:
        opening = 1 if turns[0].role == "system" else 0
        turns = (*turns[:opening], *earlier, *turns[opening:])
    return (Message("system", system), *turns) if system.strip() and turns[0].role != "system" else turns


def _earlier_turns(history: list[Any]) -> tuple[Message, ...]:
    """The turns of a `history`: messages, pairs of a question and its answer, or texts of the user and the assistant in turn."""
    if all(isinstance(turn, Mapping) for turn in history):
        return messages(history)
    texts = history if all(isinstance(text, str) for text in history) else []
    if not texts and all(isinstance(pair, list | tuple) and len(pair) == 2 for pair in history):
        texts = [text_of(text, field="history") for pair in history for text in pair]
    if not texts or len(texts) % 2:
        raise RowError("turns_mismatch", "history has neither messages nor pairs of user and assistant text")
    return in_turn(texts)


def single(
    row: Row, prompt: Prompt, response: Response, used: Sequence[str], labels: Sequence[str] = (), **fields: Any
) -> Example:
    """A record with one response, its `score`, its `rank`, and its label from one of the columns `labels`."""
    value = next(
        (row[name] for name in labels if not is_missing(row.get(name)) and not isinstance(row[name], dict | list)), None
    )
    said = label(value) if value is not None else row["label"] if isinstance(row.get("label"), bool) else None
    rank, known = number_or_none(row.get("rank")), row.get("score")
    scores = known if isinstance(known, Mapping) else number_or_none(known)
    judged = replace(response, label=said, score=scores, rank=None if rank is None else int(rank))
    return example(
        row, prompt, [judged], (*used, *labels, "rank"), **fields
    )  # reward functions may ask for the other columns


def judged(responses: Sequence[Response], *, scores: Any = None, ranks: Any = None, best: int = 1) -> list[Response]:
    """The responses with the scores and the ranks that are in lists of a row; `best` is the rank of the best one."""
    for name, values in (("scores", scores), ("ranks", ranks)):
        if values is not None and len(need_list(values, name)) != len(responses):
            raise RowError("scores_mismatch", f"{len(responses)} responses and {len(values)} {name}")
    unknown = [None] * len(responses)
    places = [score(cardinal(rank)) for rank in (unknown if ranks is None else ranks)]
    judgements = zip(responses, unknown if scores is None else scores, places, strict=True)
    points = lambda value: value if isinstance(value, Mapping) else score(value)
    return [
        replace(r, score=points(value), rank=None if place is None else int(place) + 1 - best)
        for r, value, place in judgements
    ]


def ranking(
    row: Row,
    prompt: Prompt,
    chosen: Sequence[Response],
    rejected: Sequence[Response],
    used: Sequence[str],
    *,
    meta: Mapping[str, Any] | None = None,
) -> Example:
    """A record of chosen responses with rank 1 and rejected ones with rank 2, with their scores and TRL's `margin`."""
    if any((good.text, good.extra) == (bad.text, bad.extra) and not blank(good) for good in chosen for bad in rejected):
        raise RowError("identical_responses")
    scores = pair_columns(tuple(row), _SCORES) or ("score_chosen", "score_rejected")
    responses = [replace(response, rank=1, score=value) for response, value in _scored(chosen, row.get(scores[0]))]
    responses += [replace(response, rank=2, score=value) for response, value in _scored(rejected, row.get(scores[1]))]
    if models := pair_columns(tuple(row), _MODELS):
        responses = [by_model(response, row[models[0 if response.rank == 1 else 1]]) for response in responses]
    strength = score(row.get("margin"))
    pairs = [(better, worse) for better in range(len(chosen)) for worse in range(len(chosen), len(responses))]
    comparisons = () if strength is None else tuple(Comparison(*pair, 1.0, strength=strength) for pair in pairs)
    return example(row, prompt, responses, (*used, *scores, "margin"), comparisons=comparisons, meta=meta or {})


_SCORES = ("score_{}", "{}_score", "{}_rating", "rating_{}", "{}_avg_rating", "{}_reward")
_MODELS = ("{}_model", "model_{}", "{}_model_name", "{}_generator", "{}_policy")
"""What Argilla, OpenRLHF, NeMo and others call the columns about the chosen and the rejected responses."""


@lru_cache
def pair_columns(names: tuple[str, ...], spellings: tuple[str, ...]) -> tuple[str, str] | None:
    """The two columns, about the chosen and the rejected responses, that are spelled in one of these ways."""
    plain = {plain_name(name): name for name in reversed(names)}
    both = ((plain.get(spelling.format("chosen")), plain.get(spelling.format("rejected"))) for spelling in spellings)
    return next(((chosen, rejected) for chosen, rejected in both if chosen and rejected), None)


def _scored(responses: Sequence[Response], known: Any) -> list[tuple[Response, float | None]]:
    """The responses with their scores: a number for the only one, or a list."""
    known = None if isinstance(known, Mapping) else known
    scores = known if isinstance(known, list) else [known] * len(responses)
    if len(scores) != len(responses) or (known is not None and not isinstance(known, list) and len(responses) > 1):
        raise RowError("scores_mismatch", f"{len(responses)} responses and the scores {known!r}")
    return [(response, score(value)) for response, value in zip(responses, scores, strict=True)]


def checked(record: Example, responses: bool = True, *, prompt: bool = True) -> Example:
    """The record, if it follows the rules for all formats. Only what it must have is checked: `prompt`, `responses`. Raises RowError."""
    asked = record.prompt
    if prompt and not (asked.strip() if isinstance(asked, str) else any(turn.content.strip() for turn in asked)):
        raise RowError("empty_prompt")
    if not responses:
        return record
    if not record.responses:
        raise RowError("no_response")
    for index, response in enumerate(record.responses):
        if blank(response) and "finish" not in response.meta:  # sampled: the model ended its turn at once
            raise RowError("empty_response", f"response {index + 1} of {len(record.responses)}")
    return record


def blank(response: Response) -> bool:
    """Whether the response has neither text nor a tool call."""
    return not response.text.strip() and "tool_calls" not in response.extra
