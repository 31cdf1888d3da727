"""Tables in which several rows are one record: the turns of a conversation, or the responses below the prompt that they share."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from itertools import chain, islice, pairwise
from typing import Any, NamedTuple

from preftune.data.formats.file_rows import SourceRow
from preftune.data.formats.transcripts import ROLES, is_speaker, is_text, role_in
from preftune.data.reasons import RowError
from preftune.data.tables.columns import Columns, Table, as_option
from preftune.data.tables.dates import Dates, UnclearTime, dates_in, order_of
from preftune.data.tables.judgements import of_one
from preftune.data.tables.names import column_names, plain_name, read_name
from preftune.data.tables.questions import Note
from preftune.data.tables.reading import read_table
from preftune.data.tables.values import is_missing, number_or_none
from preftune.errors import UserError
from preftune.language import t

_ROWS = 50
"""So many show whether prompts are left out on purpose."""
_OFTEN = 0.2
"""The share of rows without a prompt from which on this is meant. In other tables somebody forgot it."""
_LONGEST = 1000
"""Questions. More with the same number are no conversation, but those of a day or a project."""
_IN_TREES = {"message_id", "parent_id", "text", "role"}
"""Columns of Open Assistant's messages (`OpenAssistant/oasst1`)."""
_JUDGED = ("score", "label", "rank")
_NUMBER_BEHIND = re.compile("_(?:id|number)$")
_NUMBER_OF_TURN = re.compile(rf"(?:{'|'.join(column_names('turn_of'))})?_?(?:{'|'.join(column_names('turn_number'))})")
"""What the column with the number of a turn is called."""


def joined_turns(
    rows: Iterator[SourceRow], columns: Columns, *, every: bool = False
) -> tuple[Iterator[SourceRow], list[str]]:
    """The rows, with those of one record as one row, and lines that say so. Other rows are unchanged.

    A conversation ends with each answer that is judged, and with `every` answer. `columns` are those that the user named.
    """
    begin = list(islice(rows, _ROWS))
    rows, first = chain(begin, rows), next((row for _, row in begin if isinstance(row, Mapping)), None)
    if (asked := _with_prompts_above(begin, columns)) is not None:
        return _filled(rows, asked), [t("Where {column!r} is empty, the one above counts.", asked)]
    if first is None or "prompt" in columns:  # then each row stands for itself
        return rows, []
    if first.keys() >= _IN_TREES:
        return _trees(rows), ["Each row is a message. A first one and the ranked replies to it are a record."]
    if (places := _places_in(first)) is None:
        return rows, []
    if message := _message(first):
        speaker, text = message
        table = list(rows)
        judgements = _judgements(
            [row for _, row in table if isinstance(row, Mapping) and _is_answer(row, speaker)], columns
        )
        about = "Each row is a turn ({speaker}: {text}). Those with the same {conversation!r} are one conversation."
        conversations, about_order = _in_order(table, places, sure=True)
        lines = [t(about, speaker, text, places.conversation), *about_order]
        return _of_turns(
            conversations, {places.time, places.number, speaker, text}, speaker, text, judgements, every=every
        ), lines
    if (spoken := _user_and_assistant([row for _, row in begin if isinstance(row, Mapping)], columns)) is None:
        return rows, []
    table = list(rows)
    if not _go_on(table, places, spoken):
        return iter(table), []
    judged = every or bool(_judgements([row for _, row in table if isinstance(row, Mapping)], columns))
    alone = dict(zip(("prompt", "completion"), spoken, strict=True))
    about = "Rows with the same {conversation!r} are one conversation. If each stands for itself, add {option}."
    conversations, about_order = _in_order(table, places, sure=False)
    lines = [Note(t(about, places.conversation, as_option(alone)), alone), *about_order]
    return _of_exchanges(conversations, places, spoken, judged=judged), lines


def _judgements(answers: Sequence[Mapping[str, Any]], columns: Columns) -> set[str]:
    """The columns that judge the answers."""
    return {column for field, column in columns.items() if field in _JUDGED} | {
        *of_one(Table(answers, {})).columns.values()
    }


# --- prompts that are written once, above the rows of their further responses --------------------------------------------------


def _with_prompts_above(rows: Sequence[SourceRow], columns: Columns) -> str | None:
    """The column with such prompts. Only ranks show that responses belong together: an empty prompt may be meant, for free writing."""
    table = [row for _, row in rows if isinstance(row, Mapping)]
    named = (
        [columns["prompt"]]
        if "prompt" in columns
        else [name for name in chain(*table[:1]) if read_name(name).role == "prompt"]
    )
    if (
        len(named) != 1
        or not table[0].get(named[0])
        or sum(_continues(row, named[0]) for row in table) < _OFTEN * len(table)
    ):
        return None
    return named[0] if "rank" in {*columns, *of_one(Table(table, {})).columns} else None


def _continues(row: Mapping[str, Any], column: str) -> bool:
    return row.get(column) == "" and not all(map(is_missing, row.values()))


def _filled(rows: Iterator[SourceRow], column: str) -> Iterator[SourceRow]:
    above = ""
    for where, row in rows:
        if isinstance(row, Mapping):
            above = row.get(column) or above
            row = {**row, column: above} if _continues(row, column) else row
        yield SourceRow(where, row)


# --- the rows of a conversation and their order ---------------------------------------------------------------------------------


class _Places(NamedTuple):
    """The columns that say to which conversation a row belongs, and where it stands in it."""

    conversation: str
    time: str | None
    number: str | None


def _places_in(row: Mapping[str, Any]) -> _Places | None:
    """These columns of a table; None if it has no conversations."""
    names = {column: plain_name(column) for column in row}
    conversation = next(
        (column for column, name in names.items() if _NUMBER_BEHIND.sub("", name) in column_names("conversation")), None
    )
    if conversation is None or not isinstance(row[conversation], str | int | float):
        return None
    time = next(
        (column for column, name in names.items() if name.rpartition("_")[2] in column_names("time_of_turn")), None
    )
    numbered = (
        column for column, name in names.items() if name in column_names("turn") or _NUMBER_OF_TURN.fullmatch(name)
    )
    return _Places(
        conversation, time, next((column for column in numbered if number_or_none(row[column]) is not None), None)
    )


def _conversations(rows: Iterable[SourceRow], places: _Places) -> Iterator[list[SourceRow]]:
    """The rows of each conversation, in the order of the file. Rows that cannot be read come first, each alone."""
    together: dict[str, list[SourceRow]] = {}
    for source in rows:
        if not isinstance(source.row, Mapping):
            yield [source]
        elif is_missing(source.row.get(places.conversation)):
            yield [SourceRow(source.where, RowError("missing_field", places.conversation))]
        else:
            together.setdefault(str(source.row[places.conversation]), []).append(source)
    yield from together.values()


def _in_order(rows: Sequence[SourceRow], places: _Places, *, sure: bool) -> tuple[list[list[SourceRow]], list[str]]:
    """The conversations with their rows by their numbers or times, if they have any.

    Where the times are unclear the order of the file counts, and a line says so. If it must be `sure`, dates with two meanings are refused.
    """
    dates = dates_in(row.get(places.time) for _, row in rows if isinstance(row, Mapping)) if places.time else Dates()
    ordered, lines = list[list[SourceRow]](), list[str]()
    for turns in _conversations(rows, places):
        try:
            ordered.append([turns[n] for n in _order(turns, places, dates)])
        except UnclearTime as error:
            if error.two_ways and sure:
                what = t("the dates can be read in two ways, such as {date!r}", error.text)
                raise UserError(what, where=turns[0].where, fix="Write them as 2024-12-31") from None
            ordered.append(turns)
            text = "The times in {column!r} are unclear, such as {time!r}, so the order of the file counts."
            lines.append(t(text, places.time, error.text))
    return ordered, lines[:1]


def _order(turns: Sequence[SourceRow], places: _Places, dates: Dates) -> Sequence[int]:
    """The places of the rows of a conversation in their order."""
    numbers = [number_or_none(turn.row.get(places.number)) for turn in turns] if places.number else [None]
    if None not in numbers and len(set(numbers)) == len(turns):
        return sorted(range(len(turns)), key=numbers.__getitem__)  # type: ignore[arg-type]  # there is no None
    times = [turn.row.get(places.time) for turn in turns] if places.time and len(turns) > 1 else []
    return range(len(turns)) if all(map(is_missing, times)) else order_of(times, dates)


# --- one turn in a row, as chat programs export them ----------------------------------------------------------------------------


def _trees(rows: Iterable[SourceRow]) -> Iterator[SourceRow]:
    """The first messages with their replies, as Open Assistant's trees have them."""
    openings, replies = list[SourceRow](), dict[Any, list[Any]]()
    for source in rows:
        if not isinstance(source.row, Mapping):
            yield source
        elif is_missing(source.row.get("parent_id")):
            openings.append(source)
        else:
            replies.setdefault(source.row["parent_id"], []).append(source.row)
    for where, row in openings:
        yield SourceRow(where, {"prompt": {**row, "replies": replies.get(row.get("message_id"), [])}})


def _message(row: Mapping[str, Any]) -> tuple[str, str] | None:
    """The columns with the role and the text of a turn; None for other tables, such as trees of replies, and for speakers with names."""
    text = next((name for name in row if is_text(name)), None)
    speaker = next((name for name in row if is_speaker(name) and role_in(row[name]) in ROLES), None)
    return None if speaker is None or text is None or "parent_id" in row else (speaker, text)


def _is_answer(row: Mapping[str, Any], speaker: str) -> bool:
    return ROLES.get(role_in(row.get(speaker))) == "assistant"


def _of_turns(
    conversations: Iterable[list[SourceRow]],
    used: Set[str | None],
    speaker: str,
    text: str,
    judgements: Set[str],
    *,
    every: bool,
) -> Iterator[SourceRow]:
    """Each conversation, and each part of one up to an answer with `judgements` of its own, without the `used` columns."""
    for turns in conversations:
        if not isinstance(turns[0].row, Mapping):
            yield from turns
            continue
        answers = [number for number, turn in enumerate(turns) if _is_answer(turn.row, speaker)]
        judged = [
            n for n in answers[:-1] if every or not all(is_missing(turns[n].row.get(name)) for name in judgements)
        ]
        for before, end in pairwise((-1, *judged, len(turns) - 1)):
            learned = {n for n in answers if n <= before}  # each answer is learned once
            messages = [
                {
                    "role": role_in(turn.row.get(speaker)),
                    "content": turn.row.get(text),
                    **({"weight": 0} if n in learned else {}),
                }
                for n, turn in enumerate(turns[: end + 1])
            ]
            about = {
                name: value
                for name, value in turns[0].row.items()
                if name not in used and (not learned or name not in judgements)
            }
            last = max((n for n in answers if n <= end), default=end + 1)
            for turn in turns[last : end + 1]:  # what is said of the last answer, such as a rating
                about |= {name: value for name, value in turn.row.items() if name not in used and not is_missing(value)}
            yield SourceRow(turns[0].where, {**about, "messages": messages})


# --- a question and its answer in each row: `conversation_id, user, assistant` --------------------------------------------------


def _user_and_assistant(rows: Sequence[Mapping[str, Any]], columns: Columns) -> tuple[str, str] | None:
    """The columns with what the user and the assistant said, if the rows have no earlier turns yet."""
    if {"user", "assistant"} <= columns.keys():
        return columns["user"], columns["assistant"]
    table = read_table(rows, {})
    asked, said = table.columns.get("prompt"), table.columns.get("completion")
    spoken = asked and said and read_name(asked).says("user") and read_name(said).says("assistant")
    return (asked, said) if asked and said and spoken and "history" not in rows[0] else None


def _go_on(rows: Sequence[SourceRow], places: _Places, spoken: tuple[str, str]) -> bool:
    """Whether questions follow each other in a conversation, and not each row is one of its own."""
    numbered = [row for _, row in rows if isinstance(row, Mapping) and not is_missing(row.get(places.conversation))]
    questions = Counter(
        number for number, _ in {(str(row[places.conversation]), str(row.get(spoken[0]))) for row in numbered}
    )
    return 1 < max(questions.values(), default=0) <= _LONGEST


def _of_exchanges(
    conversations: Iterable[list[SourceRow]], places: _Places, columns: tuple[str, str], *, judged: bool
) -> Iterator[SourceRow]:
    """One row for each conversation, or for each answer if they are `judged`, with the earlier turns as `history`."""
    learned = {"weight": 0} if judged else {}  # a judged answer is learned in its own record alone
    for turns in conversations:
        if not isinstance(turns[0].row, Mapping):
            yield from turns
            continue
        said = [tuple(str(turn.row.get(column) or "") for column in columns) for turn in turns]
        exchanges = list(dict.fromkeys(said))
        if len(exchanges) == 1 or any(
            one[0] == other[0] for one, other in pairwise(exchanges)
        ):  # which answer did it go on with?
            yield from turns
            continue
        answered = [number for number, (_, answer) in enumerate(said) if answer]
        for number in range(len(turns)) if judged else answered[-1:] or [0]:
            earlier = exchanges[: exchanges.index(said[number])]
            spoken = [turn for exchange in earlier for turn in zip(("user", "assistant"), exchange, strict=True)]
            history = [{"role": role, "content": text, **learned} for role, text in spoken if text]
            row = {name: value for name, value in turns[number].row.items() if name != places.number}
            yield SourceRow(turns[number].where, {**row, "history": history} if history else row)
