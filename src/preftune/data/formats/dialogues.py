"""Join table rows that form one record: the turns of a multi-turn conversation, or responses that share a prompt."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from itertools import chain, islice, pairwise
from typing import Any, NamedTuple

from preftune.data.formats.file_rows import SourceRow
from preftune.data.formats.transcripts import ROLES, is_message_column, is_speaker_column, parse_role_cell
from preftune.data.reasons import RowError
from preftune.data.tables.columns import Columns, Table, format_columns_option
from preftune.data.tables.dates import DateFormat, UnclearTime, argsort_times, detect_date_format
from preftune.data.tables.judgements import find_response_annotations
from preftune.data.tables.names import column_names, normalise_name, parse_column_name
from preftune.data.tables.questions import Note
from preftune.data.tables.reading import read_table
from preftune.data.tables.values import is_missing, number_or_none
from preftune.errors import UserError
from preftune.language import t

_SAMPLE_ROWS = 50
"""The number of rows inspected to decide whether prompts are omitted on purpose."""
_MIN_EMPTY_PROMPT_SHARE = 0.2
"""If at least this share of rows has no prompt, it is omitted on purpose and not by mistake."""
_MAX_QUESTIONS = 1000
"""More questions than this with the same id are not a conversation, but those of a day or a project."""
_OASST_COLUMNS = {"message_id", "parent_id", "text", "role"}
"""Columns of Open Assistant's messages (`OpenAssistant/oasst1`)."""
_ANNOTATION_FIELDS = ("score", "label", "rank")
_ID_SUFFIX = re.compile("_(?:id|number)$")
_NUMBER_OF_TURN = re.compile(rf"(?:{'|'.join(column_names('turn_of'))})?_?(?:{'|'.join(column_names('turn_number'))})")
"""Names of the column with the turn number."""


def join_related_rows(
    rows: Iterator[SourceRow], columns: Columns, *, every: bool = False
) -> tuple[Iterator[SourceRow], list[str]]:
    """Join the rows that form one record, and return the rows with notices about the joining. Other rows are unchanged.

    Each annotated answer ends a record; with `every`, each answer does. `columns` is the user's column mapping.
    """
    first_rows = list(islice(rows, _SAMPLE_ROWS))
    rows = chain(first_rows, rows)
    sample = _readable_rows(first_rows)
    prompt_column = _find_fill_down_column(sample, columns)
    if prompt_column is not None:
        return _fill_down(rows, prompt_column), [t("Where {column!r} is empty, the one above counts.", prompt_column)]
    if not sample or "prompt" in columns:  # then each row is a separate record
        return rows, []
    if sample[0].keys() >= _OASST_COLUMNS:
        return _build_oasst_trees(rows), [
            "Each row is a message. A first one and the ranked replies to it are a record."
        ]
    places = _find_conversation_columns(sample[0])
    if places is None:
        return rows, []
    if message := _find_message_columns(sample[0]):
        speaker, text = message
        table = list(rows)
        answers = [row for row in _readable_rows(table) if _is_answer(row, speaker)]
        annotations = _find_annotation_columns(answers, columns)
        about = "Each row is a turn ({speaker}: {text}). Those with the same {conversation!r} are one conversation."
        conversations, order_notices = _sort_conversations(table, places, strict=True)
        lines = [t(about, speaker, text, places.conversation), *order_notices]
        used = {places.time, places.number, speaker, text}
        return _join_turn_rows(conversations, used, speaker, text, annotations, every=every), lines
    exchange_columns = _find_exchange_columns(sample, columns)
    if exchange_columns is None:
        return rows, []
    table = list(rows)
    if not _has_follow_up_questions(table, places, exchange_columns):
        return iter(table), []
    per_answer = every or bool(_find_annotation_columns(_readable_rows(table), columns))
    unjoined = dict(zip(("prompt", "completion"), exchange_columns, strict=True))
    about = "Rows with the same {conversation!r} are one conversation. If each stands for itself, add {option}."
    conversations, order_notices = _sort_conversations(table, places, strict=False)
    lines = [Note(t(about, places.conversation, format_columns_option(unjoined)), unjoined), *order_notices]
    return _join_exchange_rows(conversations, places, exchange_columns, per_answer=per_answer), lines


def _readable_rows(rows: Iterable[SourceRow]) -> list[Mapping[str, Any]]:
    return [row for _, row in rows if isinstance(row, Mapping)]


def _find_annotation_columns(answers: Sequence[Mapping[str, Any]], columns: Columns) -> set[str]:
    """Return the columns with scores, labels or ranks of the answers."""
    named = {column for field, column in columns.items() if field in _ANNOTATION_FIELDS}
    return named | {*find_response_annotations(Table(answers, {})).columns.values()}


# --- prompts that are written once, above the rows of their further responses -----------------------------------------


def _find_fill_down_column(table: Sequence[Mapping[str, Any]], columns: Columns) -> str | None:
    """Return the prompt column if its empty cells repeat the prompt above.

    Only ranks show that responses belong together: otherwise an empty prompt may be intended, for free writing.
    """
    if "prompt" in columns:
        candidates = [columns["prompt"]]
    else:
        candidates = [name for name in chain(*table[:1]) if parse_column_name(name).role == "prompt"]
    if len(candidates) != 1:
        return None
    column = candidates[0]
    if not table[0].get(column) or sum(
        _continues_prompt_above(row, column) for row in table
    ) < _MIN_EMPTY_PROMPT_SHARE * len(table):
        return None
    has_ranks = "rank" in {*columns, *find_response_annotations(Table(table, {})).columns}
    return column if has_ranks else None


def _continues_prompt_above(row: Mapping[str, Any], column: str) -> bool:
    return row.get(column) == "" and not all(map(is_missing, row.values()))


def _fill_down(rows: Iterator[SourceRow], column: str) -> Iterator[SourceRow]:
    above = ""
    for where, row in rows:
        if isinstance(row, Mapping):
            above = row.get(column) or above
            if _continues_prompt_above(row, column):
                row = {**row, column: above}
        yield SourceRow(where, row)


# --- the rows of a conversation and their order -----------------------------------------------------------------------


class _ConversationColumns(NamedTuple):
    """The columns with a row's conversation id and its position in the conversation."""

    conversation: str
    time: str | None
    number: str | None


def _find_conversation_columns(row: Mapping[str, Any]) -> _ConversationColumns | None:
    """Return the conversation columns of a table; None if it has no conversations."""
    names = {column: normalise_name(column) for column in row}
    conversation = next(
        (column for column, name in names.items() if _ID_SUFFIX.sub("", name) in column_names("conversation")), None
    )
    if conversation is None or not isinstance(row[conversation], str | int | float):
        return None
    time = next(
        (column for column, name in names.items() if name.rpartition("_")[2] in column_names("time_of_turn")), None
    )
    numbered = (
        column for column, name in names.items() if name in column_names("turn") or _NUMBER_OF_TURN.fullmatch(name)
    )
    number = next((column for column in numbered if number_or_none(row[column]) is not None), None)
    return _ConversationColumns(conversation, time, number)


def _group_by_conversation(rows: Iterable[SourceRow], places: _ConversationColumns) -> Iterator[list[SourceRow]]:
    """Yield the rows of each conversation in file order. Unreadable rows come first, one at a time."""
    together: dict[str, list[SourceRow]] = {}
    for source in rows:
        if not isinstance(source.row, Mapping):
            yield [source]
        elif is_missing(source.row.get(places.conversation)):
            yield [SourceRow(source.where, RowError("missing_field", places.conversation))]
        else:
            together.setdefault(str(source.row[places.conversation]), []).append(source)
    yield from together.values()


def _sort_conversations(
    rows: Sequence[SourceRow], places: _ConversationColumns, *, strict: bool
) -> tuple[list[list[SourceRow]], list[str]]:
    """Return the conversations, each sorted by turn number or time if it has any, and notices.

    Where times are unclear the file order is kept, with a notice. With `strict`, ambiguous dates raise UserError.
    """
    dates = DateFormat()
    if places.time:
        dates = detect_date_format(row.get(places.time) for _, row in rows if isinstance(row, Mapping))
    ordered: list[list[SourceRow]] = []
    lines: list[str] = []
    for turns in _group_by_conversation(rows, places):
        try:
            ordered.append([turns[index] for index in _order_turns(turns, places, dates)])
        except UnclearTime as error:
            if error.two_ways and strict:
                what = t("the dates can be read in two ways, such as {date!r}", error.text)
                raise UserError(what, where=turns[0].where, fix="Write them as 2024-12-31") from None
            ordered.append(turns)
            text = "The times in {column!r} are unclear, such as {time!r}, so the order of the file counts."
            lines.append(t(text, places.time, error.text))
    return ordered, lines[:1]


def _order_turns(turns: Sequence[SourceRow], places: _ConversationColumns, dates: DateFormat) -> Sequence[int]:
    """Return the indices of a conversation's rows in chronological order."""
    if places.number:
        numbers = [number_or_none(turn.row.get(places.number)) for turn in turns]
        if None not in numbers and len(set(numbers)) == len(turns):
            return sorted(range(len(turns)), key=numbers.__getitem__)  # type: ignore[arg-type]  # there is no None
    if places.time and len(turns) > 1:
        times = [turn.row.get(places.time) for turn in turns]
        if not all(map(is_missing, times)):
            return argsort_times(times, dates)
    return range(len(turns))


# --- one turn in a row, as chat programs export them ------------------------------------------------------------------


def _build_oasst_trees(rows: Iterable[SourceRow]) -> Iterator[SourceRow]:
    """Yield each first message with its replies, in the shape of Open Assistant's trees."""
    openings: list[SourceRow] = []
    replies: dict[Any, list[Any]] = {}
    for source in rows:
        if not isinstance(source.row, Mapping):
            yield source
        elif is_missing(source.row.get("parent_id")):
            openings.append(source)
        else:
            replies.setdefault(source.row["parent_id"], []).append(source.row)
    for where, row in openings:
        yield SourceRow(where, {"prompt": {**row, "replies": replies.get(row.get("message_id"), [])}})


def _find_message_columns(row: Mapping[str, Any]) -> tuple[str, str] | None:
    """Return the role and text columns of a turn; None for other tables, such as reply trees or named speakers."""
    text = next((name for name in row if is_message_column(name)), None)
    speaker = next((name for name in row if is_speaker_column(name) and parse_role_cell(row[name]) in ROLES), None)
    if speaker is None or text is None or "parent_id" in row:
        return None
    return speaker, text


def _is_answer(row: Mapping[str, Any], speaker: str) -> bool:
    return ROLES.get(parse_role_cell(row.get(speaker))) == "assistant"


def _join_turn_rows(
    conversations: Iterable[list[SourceRow]],
    used: Set[str | None],
    speaker: str,
    text: str,
    annotations: Set[str],
    *,
    every: bool,
) -> Iterator[SourceRow]:
    """Yield a `messages` row for each conversation, and for each prefix that ends with an annotated answer.

    `annotations` are the columns with scores, labels or ranks. The `used` columns are dropped.
    """
    for turns in conversations:
        if not isinstance(turns[0].row, Mapping):
            yield from turns
            continue
        answers = [index for index, turn in enumerate(turns) if _is_answer(turn.row, speaker)]
        ends = [index for index in answers[:-1] if every or _has_any_value(turns[index].row, annotations)]
        for previous_end, end in pairwise((-1, *ends, len(turns) - 1)):
            learned = {index for index in answers if index <= previous_end}  # each answer is trained on once
            messages = []
            for index, turn in enumerate(turns[: end + 1]):
                message = {"role": parse_role_cell(turn.row.get(speaker)), "content": turn.row.get(text)}
                if index in learned:
                    message["weight"] = 0
                messages.append(message)
            others = {
                name: value
                for name, value in turns[0].row.items()
                if name not in used and (not learned or name not in annotations)
            }
            last_answer = max((index for index in answers if index <= end), default=end + 1)
            for turn in turns[last_answer : end + 1]:  # annotations of the last answer, such as a rating
                others |= {
                    name: value for name, value in turn.row.items() if name not in used and not is_missing(value)
                }
            yield SourceRow(turns[0].where, {**others, "messages": messages})


def _has_any_value(row: Mapping[str, Any], columns: Iterable[str]) -> bool:
    return not all(is_missing(row.get(column)) for column in columns)


# --- a question and its answer in each row: `conversation_id, user, assistant` ----------------------------------------


def _find_exchange_columns(rows: Sequence[Mapping[str, Any]], columns: Columns) -> tuple[str, str] | None:
    """Return the columns with the user's and the assistant's text, unless the rows already have a `history`."""
    if {"user", "assistant"} <= columns.keys():
        return columns["user"], columns["assistant"]
    table = read_table(rows, {})
    question = table.columns.get("prompt")
    answer = table.columns.get("completion")
    if not question or not answer:
        return None
    if (
        parse_column_name(question).has_meaning("user")
        and parse_column_name(answer).has_meaning("assistant")
        and "history" not in rows[0]
    ):
        return question, answer
    return None


def _has_follow_up_questions(rows: Sequence[SourceRow], places: _ConversationColumns, columns: tuple[str, str]) -> bool:
    """Return whether some conversation has several different questions."""
    with_id = [row for row in _readable_rows(rows) if not is_missing(row.get(places.conversation))]
    questions = {(str(row[places.conversation]), str(row.get(columns[0]))) for row in with_id}
    counts = Counter(conversation for conversation, _ in questions)
    return 1 < max(counts.values(), default=0) <= _MAX_QUESTIONS


def _join_exchange_rows(
    conversations: Iterable[list[SourceRow]],
    places: _ConversationColumns,
    columns: tuple[str, str],
    *,
    per_answer: bool,
) -> Iterator[SourceRow]:
    """Yield one row per conversation, or one `per_answer`, with the earlier turns as `history`."""
    marks = {"weight": 0} if per_answer else {}  # each answer is trained on only in the record that it ends
    for turns in conversations:
        if not isinstance(turns[0].row, Mapping):
            yield from turns
            continue
        texts = [_cell_texts(turn.row, columns) for turn in turns]
        exchanges = list(dict.fromkeys(texts))
        # If a question has several answers, it is unknown which one the conversation continued from.
        if len(exchanges) == 1 or any(first[0] == second[0] for first, second in pairwise(exchanges)):
            yield from turns
            continue
        if per_answer:
            ends = list(range(len(turns)))
        else:
            answered = [index for index, (_, answer) in enumerate(texts) if answer]
            ends = answered[-1:] or [0]
        for end in ends:
            earlier = exchanges[: exchanges.index(texts[end])]
            spoken = [turn for exchange in earlier for turn in zip(("user", "assistant"), exchange, strict=True)]
            history = [{"role": role, "content": text, **marks} for role, text in spoken if text]
            row = {name: value for name, value in turns[end].row.items() if name != places.number}
            if history:
                row["history"] = history
            yield SourceRow(turns[end].where, row)


def _cell_texts(row: Mapping[str, Any], columns: Iterable[str]) -> tuple[str, ...]:
    return tuple(str(row.get(column) or "") for column in columns)
