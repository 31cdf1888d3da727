"""Shared importer code: convert the answers in an annotation tool's export to Preftune annotations."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from preftune.data.dataset import ColumnUsage, DroppedRow
from preftune.data.formats.reader import SampledRows, audit_columns
from preftune.data.formats.recognise import Reading, detect_reading
from preftune.data.formats.turns import parse_response
from preftune.data.reasons import RowError
from preftune.data.tables.models import is_model_column
from preftune.data.tables.names import column_names, normalise_name, parse_column_name
from preftune.data.tables.reading import find_side_by_side_columns
from preftune.data.tables.values import is_missing
from preftune.data.tables.verdicts import is_both_bad, is_skip, parse_winner
from preftune.errors import UserError
from preftune.feedback.annotation_rows import Annotation
from preftune.feedback.new_items import Item
from preftune.language import t

ImportOutcome = Annotation | str
"""An annotation, or the reason why an answer was dropped."""
SKIPPED = "skipped"
OTHER_QUESTION = "answers to other questions"
_SIDES = {"left", "right"}
_RESPONSE_SUFFIX = re.compile(r"(\d+|(?<![^\W\d_])[a-h]|left|right)$", re.IGNORECASE)


def get_response_suffix(name: str) -> str:
    """Return the suffix that distinguishes the names of responses: `1` for `txt-1`, `b` for `answer_b`."""
    match = _RESPONSE_SUFFIX.search(name)
    return match[1].lower() if match else ""


@contextmanager
def report_malformed_export(tool: str, where: str) -> Iterator[None]:
    """Turn errors from a malformed export (edited, or from another version of the tool) into a one-line UserError."""
    try:
        yield
    except UserError as error:
        raise AmbiguousAnnotationError(error.what, where=error.where, fix=error.fix) from None
    except (AttributeError, IndexError, KeyError, TypeError, ValueError) as error:
        what = t(
            "something is missing or changed in this export of {tool} ({kind}: {error})",
            tool,
            type(error).__name__,
            error,
        )
        raise UserError(what, where=where, fix="Export it again, and import the file as it is.") from error


class ImporterResult(NamedTuple):
    """What an importer read: all outcomes, the column mapping, and notes for the user."""

    outcomes: list[ImportOutcome]
    account: ColumnUsage
    notes: tuple[str, ...] = ()


class AnnotatedContent(NamedTuple):
    """An annotated prompt with its responses, and the names by which the tool's answers refer to them."""

    prompt: Any
    names: tuple[str, ...]
    texts: tuple[str, ...]
    models: tuple[str | None, ...]

    def which(self, said: Any) -> int | None:
        """Return the number of the response that an answer names by column, letter, number, model or text.

        Return None for a tie. Raises RowError if it names none.
        """
        column = self._find_column(str(said))
        if column is not None:
            return column
        known, _ = find_side_by_side_columns(self.names)
        names = tuple(known) if tuple(known.values()) == self.names else tuple(map(normalise_name, self.names))
        return parse_winner(said, names, self.texts, self.models)

    def about(self, name: str) -> int | None:
        """Return the number of the response that an object or question, such as `txt-2` or `quality_b`, refers to."""
        if len(self.names) == 1:
            return 0
        column = self._find_column(name)
        if column is not None:
            return column
        suffix = get_response_suffix(name)
        if not suffix:
            return None
        try:
            return self.which(suffix)
        except RowError:
            return None

    def _find_column(self, name: str) -> int | None:
        wanted = normalise_name(name)
        return next((number for number, column in enumerate(self.names) if normalise_name(column) == wanted), None)

    def attribute(self, question: str) -> str:
        """Return the attribute that a question rates: `quality` for `quality_b` if there are several responses."""
        if len(self.texts) > 1:
            question = _RESPONSE_SUFFIX.sub("", question).rstrip(" _-")
        return question or "rating"

    def item(self, *numbers: int) -> Item:
        """Build an item from the responses with these numbers, or from all responses."""
        return Item(self.prompt, [(self.texts[n], self.models[n]) for n in numbers or range(len(self.texts))])


class ToolAnswer(NamedTuple):
    """One annotator's answer to one question."""

    where: str
    question: str
    content: AnnotatedContent
    annotator: str
    said: Any
    seconds: float | None = None
    time: float | None = None

    def judged(self, kind: str, value: Mapping[str, Any], *numbers: int) -> Annotation:
        """Build an annotation of the responses with these numbers, or of all responses."""
        return Annotation(
            kind, self.content.item(*numbers), self.annotator, value, self.seconds, self.time, self.question
        )

    def ranked(self, ranks: Sequence[float]) -> Annotation:
        """Build a ranking of all responses, where 1 is the best. A ranking of two responses becomes a pair."""
        if len(ranks) == 2:
            return self.judged("pair", make_pair_value(None if ranks[0] == ranks[1] else int(ranks[1] < ranks[0])))
        return self.judged("rank", {"ranks": [1 + sorted(set(ranks)).index(rank) for rank in ranks]})

    def in_order(self, levels: Sequence[Sequence[str]]) -> ImportOutcome:
        """Build a ranking from response names listed from best to worst. Names on the same level are tied."""
        try:
            ranks = {self.content.which(name): float(place) for place, names in enumerate(levels) for name in names}
        except RowError:
            return OTHER_QUESTION
        count = len(self.content.texts)
        if ranks.keys() != set(range(count)) or count < 2:
            return "rankings without all responses"
        return self.ranked([ranks[number] for number in range(count)])

    def rated(self, points: Mapping[tuple[int, str], float]) -> ImportOutcome:
        """Build a rating from scores that are keyed by response number and attribute."""
        numbers = sorted({number for number, _ in points})
        attributes = list(dict.fromkeys(name for _, name in points))
        if len(points) < len(numbers) * len(attributes):
            return "ratings of some responses only"
        scores = []
        for number in numbers:
            scores.append({name: points[number, name] for name in attributes})
        return self.judged("rate", {"scores": scores}, *numbers)


class AmbiguousAnnotationError(UserError):
    """The data contains annotations, but their meaning is ambiguous."""


def make_ambiguous_verdict_error(question: str, said: Any, where: str) -> AmbiguousAnnotationError:
    """Build the error for a verdict that names no response."""
    fix = "Write a, b, tie or both_bad; nothing where nobody judged."
    return AmbiguousAnnotationError(t("the {question} is {said!r}", question, str(said)[:60]), where=where, fix=fix)


def make_pair_value(winner: int | None, strength: float | None = None, both_bad: bool = False) -> dict[str, Any]:
    """Build the value of a pairwise annotation."""
    return {"winner": winner, "both_bad": both_bad, "strength": strength}


def parse_word_answers(answers: Iterable[ToolAnswer], *, compare: bool = False) -> Iterator[ImportOutcome]:
    """Parse answers that are words, such as `Response A` or `tie`.

    Unless `compare` is set, a question is treated as unrelated if none of its answers names a response.

    Raises UserError if an answer to a question about the responses is neither a response nor a tie.
    """
    by_question: dict[str, list[ToolAnswer]] = defaultdict(list)
    for answer in answers:
        by_question[answer.question].append(answer)
    for group in by_question.values():
        values = [_parse_verdict(answer) for answer in group]
        has_winner = any(isinstance(value, Mapping) and value["winner"] is not None for value in values)
        if not compare and not has_winner:
            yield from (SKIPPED if is_missing(answer.said) else OTHER_QUESTION for answer in group)
            continue
        for answer, value in zip(group, values, strict=True):
            if value is None:
                raise make_ambiguous_verdict_error(answer.question, answer.said, answer.where)
            yield value if isinstance(value, str) else answer.judged("pair", value)


def _parse_verdict(answer: ToolAnswer) -> dict[str, Any] | str | None:
    """Return a pair's value, the reason why there is none, or None if the answer is about something else."""
    if is_skip(answer.said):
        return SKIPPED
    names_screen_side = normalise_name(str(answer.said)) in _SIDES and not any(
        normalise_name(name).endswith(tuple(_SIDES)) for name in answer.content.names
    )
    if len(answer.content.texts) != 2 or names_screen_side:  # the sides may have been shuffled
        return None
    try:
        return make_pair_value(answer.content.which(answer.said), both_bad=is_both_bad(answer.said))
    except RowError:
        return None


# --- The annotated content: prompt, responses and models in a row of an export ---

Row = Mapping[str, Any]


class ContentReader:
    """Reads the annotated content from the rows of one project, and records what each column was used for."""

    def __init__(self, rows: Sequence[Row], columns: Mapping[str, str], responses: Sequence[str] = ()) -> None:
        """`columns` is the user's mapping. `responses` are columns from the tool's settings; one may hold a list."""
        self._rows = rows
        self._columns = {field: column for field, column in columns.items() if not _is_response_column(field)}
        self._responses = tuple(column for field, column in columns.items() if _is_response_column(field)) or tuple(
            responses
        )
        self._prompts: Reading | None = None
        self._used: dict[str, str] = {}

    def of(self, row: Row, where: str) -> AnnotatedContent:
        """Read a row. The prompt is empty if just this row lacks one. Raises UserError if no column is the prompt."""
        names, texts, models = self._find_responses(row)
        return AnnotatedContent(self._read_prompt(row, where), names, texts, models)

    def account(self) -> ColumnUsage:
        """Return which columns were used for what, and which were ignored."""
        used = dict(self._used)
        if self._prompts is not None:
            sample = SampledRows(map(self._drop_responses, self._rows))
            used = {**audit_columns(self._prompts, sample, responses=False).used, **used}
        all_columns = dict.fromkeys(name for row in self._rows for name in row)
        return ColumnUsage(used, tuple(name for name in all_columns if name not in used))

    def _find_responses(self, row: Row) -> tuple[tuple[str, ...], tuple[str, ...], tuple[str | None, ...]]:
        """Return the names, texts and models of a row's responses."""
        by_plain_name = {normalise_name(name): name for name in reversed(list(row))}
        list_columns = self._responses[:1] or [by_plain_name.get(name, "") for name in column_names("responses")]
        for column in list_columns:
            if _is_response_list(row.get(column)):
                self._used[column] = "responses"
                return _read_response_list(row[column])
        responses, models = find_side_by_side_columns(tuple(row))
        names = tuple(name for name in self._responses if name in row) or tuple(responses.values())
        if names:
            model_columns = {column: models.get(side) for side, column in responses.items()}
            return self._read_columns(row, names, [model_columns.get(name) for name in names])
        candidates = [by_plain_name[name] for name in column_names("response") if name in by_plain_name]
        single = next((column for column in candidates if isinstance(row[column], str)), None)
        if not single:
            return (), (), ()
        model = next((by_plain_name[name] for name in column_names("model") if name in by_plain_name), None)
        return self._read_columns(row, (single,), (model,))

    def _read_columns(self, row: Row, names: Sequence[str], model_columns: Sequence[str | None]) -> Any:
        self._used |= dict.fromkeys(names, "response") | {column: "model" for column in model_columns if column}
        models = []
        for name, column in zip(names, model_columns, strict=True):
            model = None
            if column:
                model = row[column]
            elif is_model_column(name):
                model = name
            models.append(None if is_missing(model) else str(model).strip())
        return tuple(names), tuple(_get_response_text(row[name]) for name in names), tuple(models)

    def _read_prompt(self, row: Row, where: str) -> Any:
        """Read the prompt with the same format detection as for any other data."""
        if self._prompts is None:
            first = [self._drop_responses(row) for row in self._rows[:20]]
            try:
                self._prompts = detect_reading(first, where, chosen=None, columns=self._columns or None, prompts=True)
            except UserError as error:
                if self._columns:
                    raise error from None
                fix = "Say which one it is: --columns '{prompt: COLUMN}'"
                raise UserError(t("no prompt among the columns {row}", ", ".join(row)), where=where, fix=fix) from None
        record = self._prompts.record(self._drop_responses(row), responses=False)
        return "" if isinstance(record, DroppedRow) else record.plain_prompt

    def _drop_responses(self, row: Row) -> Row:
        """Return the row without its response and model columns."""
        return {
            name: value
            for name, value in row.items()
            if name not in self._used
            and not _is_response_column(name)
            and normalise_name(name) not in column_names("response")
        }


def _is_response_column(name: str) -> bool:
    """Return whether a column with this name holds one of several responses."""
    parsed = parse_column_name(name)
    return bool(parsed.side) and parsed.role in ("response", "text")


def _get_response_text(value: Any) -> str:
    """Return the text of a response cell, or an empty string if it has none."""
    if isinstance(value, int | float):
        value = str(value)
    try:
        return parse_response(value).text
    except RowError:
        return ""


def _is_response_list(value: Any) -> bool:
    if not isinstance(value, list) or not value:
        return False
    return all(_get_entry_text(item) is not None for item in value)


def _get_entry_text(item: Any) -> str | None:
    """Return the text of a list entry, which may be an object as in a list of search results."""
    if isinstance(item, str):
        return item
    if isinstance(item, Mapping):
        for key in ("text", "body", "response", "content", "html", "action", "title"):
            if isinstance(item.get(key), str):
                return item[key]
    return None


def _read_response_list(items: Sequence[Any]) -> Any:
    """Return the names, texts and models of a list of responses."""
    objects = [item if isinstance(item, Mapping) else {} for item in items]
    names = tuple(str(item.get("id", number)) for number, item in enumerate(objects, 1))
    models = tuple(str(item["model"]) if item.get("model") else None for item in objects)
    return names, tuple(_get_entry_text(item) or "" for item in items), models
