"""Judgements in tables and in every other format that `formats` reads: one row is one item that somebody judged.

Of the result files of Mechanical Turk and Toloka only accepted work counts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from preftune.data.dataset import Account, Dropped, ReadAs
from preftune.data.formats.dialogues import joined_turns
from preftune.data.formats.files import SourceRow
from preftune.data.formats.identity import about_rankings, ranked_together
from preftune.data.formats.reader import SampledRows, account
from preftune.data.formats.recognise import Reading, reading
from preftune.data.formats.several import published_columns
from preftune.data.reasons import RowError, meaning
from preftune.data.records import Example
from preftune.data.tables.columns import Columns
from preftune.data.tables.models import model_of
from preftune.data.tables.names import plain_name
from preftune.data.tables.people import ABOUT_PEOPLE, AboutPeople, about_people, people_in
from preftune.data.tables.questions import Note
from preftune.data.tables.reading import as_votes, questions_in
from preftune.data.tables.values import structure
from preftune.data.tables.verdicts import is_both_bad, is_skip
from preftune.errors import UserError
from preftune.feedback.importers.answers import SKIPPED, Outcome, Told, pair, unclear
from preftune.feedback.judgements import UNKNOWN, Judgement
from preftune.feedback.new_items import Item, digest
from preftune.feedback.pictures import shown
from preftune.language import t

_ROWS = 20
_STATUS = ("AssignmentStatus", "ASSIGNMENT:status")
_ANSWERS = "Answer.taskAnswers"
"""What the templates with `<crowd-form>` write: `[{"better": {"a": true, "b": false}}]`."""
REJECTED = "work that the requester rejected"
BY_YES_OR_NO = "judged by yes or no alone"
_NOBODY = Note(
    "Nothing says who judged, so several judgements of an item count as those of different people. "
    "If a column has their names, add --columns '{annotator: COLUMN}'.",
    {"annotator": "COLUMN"},
)


class _Row(NamedTuple):
    """What one row says: a record with its annotator, and how it was judged."""

    example: Example
    both_bad: bool
    seconds: float | None
    time: float | None


def read_table(rows: Sequence[SourceRow], where: str, columns: Columns, read_as: ReadAs | None = None) -> Told:
    """The judgements in the rows of one file, and what its columns became. Answers of a conversation follow its earlier turns.

    `columns` are names that the user gave, as for `formats.read`, and `read_as` says how it has read the file. Raises UserError for a
    verdict that names no response.
    """
    accepted, rejected = _accepted(rows)
    how = Reading.from_json(read_as["reading"]) if read_as and accepted == rows else None
    joined, about = joined_turns(iter(accepted), columns, every=True)
    told = _read(list(joined), where, columns, how)
    told.outcomes.extend([REJECTED] * rejected)
    return told._replace(notes=(*about, *told.notes))


def _read(rows: Sequence[SourceRow], where: str, columns: Columns, how: Reading | None = None) -> Told:
    sound = [row.row for row in rows if isinstance(row.row, Mapping)]
    if not sound:
        return Told([meaning(row.row.reason) for row in rows], Account())
    if asked := questions_in(sound[0]):
        chosen = [
            SourceRow(place, vote) for place, row in rows if isinstance(row, Mapping) for vote in as_votes(row, asked)
        ]
        told, (prompt, responses) = _read(chosen, where, {}), next(iter(asked.values()))
        note = "{n} columns have a question with its responses; in the first one {prompt!r} with {responses}."
        return told._replace(notes=(t(note, len(asked), prompt, ", ".join(map(repr, responses))), *told.notes))
    if how is None:
        is_read = lambda field, column: field not in ABOUT_PEOPLE or (field == "annotator" and column in sound[0])
        named = {field: column for field, column in columns.items() if is_read(field, column)}
        how = reading(sound[:_ROWS], where, chosen=None, columns=named, prompts=False)
    people, sure = (
        people_in(sound[:_ROWS], {**how.columns, **columns})
        if not published_columns(frozenset(sound[0]))
        else ({}, False)
    )
    if people and sure and not _is_judged(how, sound, people):
        others = {field: name for field, name in columns.items() if field != "annotator"}
        return _read([vote for row in rows for vote in _one_person_a_row(row, people)], where, others)
    sample = SampledRows(sound)
    used = account(how, sample)
    about = about_people(sound, [name for name, field in used.used.items() if field not in ABOUT_PEOPLE], columns)
    read = [_row(how, row, place, about) for place, row in rows]
    judged, notes = _together([row for row in read if isinstance(row, _Row)])
    notes += (how.judgements.about,) if how.judgements.about else ()
    outcomes: list[Outcome] = [reason for reason in read if isinstance(reason, str)]
    for row in judged:
        judgements = list(of_example(row.example, row.both_bad))
        nothing = BY_YES_OR_NO if any(r.label is not None for r in row.example.responses) else "nobody has judged it"
        outcomes += [judgement._replace(seconds=row.seconds, time=row.time) for judgement in judgements] or [nothing]
    roles = {name: field for field, name in about.columns.items()}
    unused = tuple(name for name in used.unused if name not in roles)
    questions = tuple(line for line in used.questions if getattr(line, "column", None) not in roles)
    if any(isinstance(outcome, Judgement) and outcome.annotator == UNKNOWN for outcome in outcomes):
        notes += (_NOBODY,)
    return Told(_as_people(outcomes), Account({**used.used, **roles}, unused, questions), notes)


def _is_judged(how: Reading, rows: Sequence[Mapping[str, Any]], people: Mapping[str, Mapping[str, str]]) -> bool:
    """Whether something else says how good the responses are."""
    own = {column for fields in people.values() for column in fields.values()}
    others = ({name: value for name, value in row.items() if name not in own} for row in rows[:_ROWS])
    return any(next(of_example(record), None) for row in others if isinstance(record := how.record(row), Example))


def _one_person_a_row(row: SourceRow, people: Mapping[str, Mapping[str, str]]) -> Iterator[SourceRow]:
    """The row once for each annotator, with what this one said."""
    if not isinstance(row.row, Mapping):
        yield row
        return
    own = {column for fields in people.values() for column in fields.values()}
    others = {name: value for name, value in row.row.items() if name not in own}
    for name, fields in people.items():
        yield SourceRow(
            row.where, {**others, "annotator": name, **{field: row.row.get(column) for field, column in fields.items()}}
        )


def _row(how: Reading, row: Any, where: str, about: AboutPeople) -> _Row | str:
    """What one row says, or the reason why it says nothing."""
    named = how.row(row)
    if isinstance(named, RowError):
        return meaning(named.reason)
    verdicts = _verdicts(named)
    if verdicts and all(is_skip(value) for value in verdicts.values()):
        return SKIPPED
    example = how.format.record(named, where)
    on_screen = next((name for name, value in verdicts.items() if _is_side(named, value)), None)
    if on_screen or (isinstance(example, Dropped) and example.reason in ("unclear_verdict", "bad_verdict")):
        name = on_screen or next(iter(verdicts), "verdict")
        raise unclear(plain_name(how.columns.get(name, name)), verdicts.get(name), where)
    if isinstance(example, Dropped):
        return meaning(example.reason)
    who, seconds, time = about.read(row)
    if who is None and "annotator" in about.columns and next(of_example(example), None):
        raise UserError("the annotator has no name", where=where, fix="Give each annotator a name or a number.")
    named_example = replace(example, annotator=who or example.annotator or UNKNOWN)
    return _Row(named_example, any(map(is_both_bad, verdicts.values())), seconds, time)


def _together(rows: list[_Row]) -> tuple[list[_Row], tuple[str, ...]]:
    """The rows; those of a table with one ranked response in a row as one for each ranking."""
    rankings = ranked_together([row.example for row in rows])
    if rankings is None:
        return rows, ()
    return [_Row(ranking, False, None, None) for ranking in rankings], (about_rankings(len(rows), len(rankings)),)


def _verdicts(row: Mapping[str, Any]) -> dict[str, Any]:
    """The fields that say which response is better, if the row has some."""
    return {name: value for name, value in row.items() if name == "winner" or name.startswith("winner.")}


def _is_side(row: Mapping[str, Any], value: Any) -> bool:
    """Whether a verdict is a side of the screen, beside responses that have letters or numbers: they may have been shuffled."""
    return plain_name(str(value)) in ("left", "right") and "response_left" not in row


def of_example(example: Example, both_bad: bool = False) -> Iterator[Judgement]:
    """The judgements in a record: comparisons, else ranks, else scores."""
    prompt = shown(example)
    annotator = example.annotator or UNKNOWN
    responses = [(response.text, model_of(response)) for response in example.responses]
    for comparison in example.comparisons:
        winner = None if comparison.outcome == 0.5 else int(comparison.outcome < 0.5)
        item = Item(prompt, [responses[comparison.first], responses[comparison.second]])
        yield Judgement(
            "pair",
            item,
            comparison.annotator or annotator,
            pair(winner, comparison.strength, both_bad and winner is None),
        )
    ranks, scores = (
        [response.rank for response in example.responses],
        [response.score for response in example.responses],
    )
    if example.comparisons or not responses:
        return
    if len(responses) == 2 and None not in ranks:
        winner = None if ranks[0] == ranks[1] else int(ranks[1] < ranks[0])  # type: ignore[operator]
        yield Judgement("pair", Item(prompt, responses), annotator, pair(winner))
    elif len(responses) > 2 and None not in ranks:
        levels = sorted(set(ranks))  # type: ignore[type-var]
        yield Judgement(
            "rank", Item(prompt, responses), annotator, {"ranks": [1 + levels.index(rank) for rank in ranks]}
        )
    elif None not in scores:
        named = [dict(score) if isinstance(score, Mapping) else {"score": score} for score in scores]
        yield Judgement("rate", Item(prompt, responses), annotator, {"scores": named})
    elif len(labels := [response.label for response in example.responses]) == 2 and None not in labels:
        winner = None if labels[0] == labels[1] else labels.index(True)
        yield Judgement("pair", Item(prompt, responses), annotator, pair(winner, both_bad=not any(labels)))


def _as_people(outcomes: list[Outcome]) -> list[Outcome]:
    """The same with a name for each judgement of an item that nobody signed: they are of different people, as far as anybody knows."""
    votes = Counter[tuple[str, str]]()
    named: list[Outcome] = []
    for outcome in outcomes:
        if isinstance(outcome, Judgement) and outcome.annotator == UNKNOWN:
            key = outcome.kind, digest(outcome.item)
            votes[key] += 1
            outcome = outcome if votes[key] == 1 else outcome._replace(annotator=f"{UNKNOWN} {votes[key]}")
        named.append(outcome)
    return named


def _accepted(rows: Sequence[SourceRow]) -> tuple[list[SourceRow], int]:
    """The rows of work that was not rejected, with a column for each answer, and the number of the others."""
    kept = [source for source in rows if not _is_rejected(source.row)]
    return [SourceRow(where, _with_answers(row)) for where, row in kept], len(rows) - len(kept)


def _is_rejected(row: Any) -> bool:
    return isinstance(row, Mapping) and any(str(row.get(name)).strip().lower() == "rejected" for name in _STATUS)


def _with_answers(row: Any) -> Any:
    """The row with the answers of a form in columns of their own. Of several marks the one that is true was chosen."""
    if not isinstance(row, Mapping) or not isinstance(said := structure(str(row.get(_ANSWERS, ""))), list):
        return row
    answers = {
        question: _chosen(answer) for form in said if isinstance(form, Mapping) for question, answer in form.items()
    }
    return {name: value for name, value in row.items() if name != _ANSWERS} | answers


def _chosen(answer: Any) -> Any:
    if not isinstance(answer, Mapping):
        return answer
    marked = [name for name, mark in answer.items() if mark is True]
    return (
        ", ".join(map(str, marked))
        if all(isinstance(mark, bool) for mark in answer.values())
        else next(iter(answer.values()), None)
    )
