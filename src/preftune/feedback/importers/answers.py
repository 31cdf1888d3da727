"""Answers of annotators in terms of the tool that they used, as judgements of Preftune's own kinds."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from preftune.data.dataset import Account, Dropped
from preftune.data.formats.reader import SampledRows, account
from preftune.data.formats.recognise import Reading, reading
from preftune.data.formats.turns import response_of
from preftune.data.reasons import RowError
from preftune.data.tables.models import is_model
from preftune.data.tables.names import column_names, plain_name, read_name
from preftune.data.tables.reading import side_by_side
from preftune.data.tables.values import is_missing
from preftune.data.tables.verdicts import best, is_both_bad, is_skip
from preftune.errors import UserError
from preftune.feedback.judgements import Judgement
from preftune.feedback.new_items import Item
from preftune.language import t

Outcome = Judgement | str
"""A judgement, or the reason why an answer is none."""
SKIPPED = "skipped"
OTHER = "answers to other questions"
_SIDES = {"left", "right"}
_MARK = re.compile(r"(\d+|(?<![^\W\d_])[a-h]|left|right)$", re.IGNORECASE)


def mark(name: str) -> str:
    """What tells the names of several responses apart: `1` of `txt-1`, `b` of `answer_b`."""
    found = _MARK.search(name)
    return found[1].lower() if found else ""


@contextmanager
def as_exported(tool: str, where: str) -> Iterator[None]:
    """Refuse in one line what the tool itself does not write: somebody has changed the export, or it is of another version."""
    try:
        yield
    except UserError as error:
        raise Unclear(error.what, where=error.where, fix=error.fix) from None
    except (AttributeError, IndexError, KeyError, TypeError, ValueError) as error:
        what = t(
            "something is missing or changed in this export of {tool} ({kind}: {error})",
            tool,
            type(error).__name__,
            error,
        )
        raise UserError(what, where=where, fix="Export it again, and import the file as it is.") from error


class Told(NamedTuple):
    """What is in the files of a tool: all answers, what the columns became, and what else the user should know."""

    outcomes: list[Outcome]
    account: Account
    notes: tuple[str, ...] = ()


class Content(NamedTuple):
    """What was judged: a prompt and its responses, and how the tool's answers call them."""

    prompt: Any
    names: tuple[str, ...]
    texts: tuple[str, ...]
    models: tuple[str | None, ...]

    def which(self, said: Any) -> int | None:
        """The number of the response that an answer names, by column, letter, number, model or text; None for a tie. Raises RowError."""
        if (plain := plain_name(str(said))) in (columns := [plain_name(name) for name in self.names]):
            return columns.index(plain)
        known, _ = side_by_side(self.names)
        names = tuple(known) if tuple(known.values()) == self.names else tuple(map(plain_name, self.names))
        return best(said, names, self.texts, self.models)

    def about(self, name: str) -> int | None:
        """The number of the response that an object or a question of this name is about, such as `txt-2` or `quality_b`."""
        if len(self.names) == 1:
            return 0
        if (plain := plain_name(name)) in (columns := [plain_name(column) for column in self.names]):
            return columns.index(plain)
        try:
            return self.which(sign) if (sign := mark(name)) else None
        except RowError:
            return None

    def attribute(self, question: str) -> str:
        """What a rating is about: `quality` of `quality_b`, where each response has a question of its own."""
        return (_MARK.sub("", question).rstrip(" _-") if len(self.texts) > 1 else question) or "rating"

    def item(self, *numbers: int) -> Item:
        """All responses, or those with these numbers, as an item."""
        return Item(self.prompt, [(self.texts[n], self.models[n]) for n in numbers or range(len(self.texts))])


class ToolAnswer(NamedTuple):
    """What one annotator answered to one question."""

    where: str
    question: str
    content: Content
    annotator: str
    said: Any
    seconds: float | None = None
    time: float | None = None

    def judged(self, kind: str, value: Mapping[str, Any], *numbers: int) -> Judgement:
        """The answer as a judgement of the responses with these numbers, or of all."""
        return Judgement(
            kind, self.content.item(*numbers), self.annotator, value, self.seconds, self.time, self.question
        )

    def ranked(self, ranks: Sequence[float]) -> Judgement:
        """A ranking of all responses, 1 is the best; of two responses it is a pair."""
        if len(ranks) == 2:
            return self.judged("pair", pair(None if ranks[0] == ranks[1] else int(ranks[1] < ranks[0])))
        return self.judged("rank", {"ranks": [1 + sorted(set(ranks)).index(rank) for rank in ranks]})

    def in_order(self, levels: Sequence[Sequence[str]]) -> Outcome:
        """A ranking that lists the responses from the best to the worst; those on one level are equally good."""
        try:
            ranks = {self.content.which(name): float(place) for place, names in enumerate(levels) for name in names}
        except RowError:
            return OTHER
        count = len(self.content.texts)
        if ranks.keys() != set(range(count)) or count < 2:
            return "rankings without all responses"
        return self.ranked([ranks[number] for number in range(count)])

    def rated(self, points: Mapping[tuple[int, str], float]) -> Outcome:
        """Points for responses, by their number and the attribute."""
        numbers = sorted({number for number, _ in points})
        attributes = list(dict.fromkeys(name for _, name in points))
        if len(points) < len(numbers) * len(attributes):
            return "ratings of some responses only"
        return self.judged(
            "rate", {"scores": [{name: points[number, name] for name in attributes} for number in numbers]}, *numbers
        )


class Unclear(UserError):
    """There are judgements, and it is not clear what they say."""


def unclear(question: str, said: Any, where: str) -> Unclear:
    """The error for a verdict that names no response."""
    fix = "Write a, b, tie or both_bad; nothing where nobody judged."
    return Unclear(t("the {question} is {said!r}", question, str(said)[:60]), where=where, fix=fix)


def pair(winner: int | None, strength: float | None = None, both_bad: bool = False) -> dict[str, Any]:
    """The value of a judgement of two responses."""
    return {"winner": winner, "both_bad": both_bad, "strength": strength}


def in_words(answers: Iterable[ToolAnswer], *, compare: bool = False) -> Iterator[Outcome]:
    """Answers that are words: `Response A`, `tie`. Unless all `compare`, a question none of whose answers names a response is another one.

    Raises UserError for a word that says neither in answers to a question which is about the responses.
    """
    by_question: dict[str, list[ToolAnswer]] = defaultdict(list)
    for answer in answers:
        by_question[answer.question].append(answer)
    for said in by_question.values():
        values = [_verdict(answer) for answer in said]
        if not compare and not any(isinstance(value, Mapping) and value["winner"] is not None for value in values):
            yield from (SKIPPED if is_missing(answer.said) else OTHER for answer in said)
            continue
        for answer, value in zip(said, values, strict=True):
            if value is None:
                raise unclear(answer.question, answer.said, answer.where)
            yield value if isinstance(value, str) else answer.judged("pair", value)


def _verdict(answer: ToolAnswer) -> dict[str, Any] | str | None:
    """The value of a pair, the reason why there is none, or None where the word is about something else."""
    if is_skip(answer.said):
        return SKIPPED
    on_screen = plain_name(str(answer.said)) in _SIDES and not any(
        plain_name(name).endswith(tuple(_SIDES)) for name in answer.content.names
    )
    if len(answer.content.texts) != 2 or on_screen:  # sides may have been shuffled
        return None
    try:
        return pair(answer.content.which(answer.said), both_bad=is_both_bad(answer.said))
    except RowError:
        return None


# --- what was judged: the prompt, responses and models in a row of a tool ----------------------------------------------------------------

Row = Mapping[str, Any]


class Contents:
    """Reads what was judged, and remembers what each column was. All rows are of one tool's project."""

    def __init__(self, rows: Sequence[Row], columns: Mapping[str, str], responses: Sequence[str] = ()) -> None:
        """`columns` are those that the user named. `responses` are known from the tool's settings; one of them may hold a list."""
        self._rows = rows
        self._columns = {field: column for field, column in columns.items() if not _is_response(field)}
        self._responses = tuple(column for field, column in columns.items() if _is_response(field)) or tuple(responses)
        self._prompts: Reading | None = None
        self._used: dict[str, str] = {}

    def of(self, row: Row, where: str) -> Content:
        """What the row has; an empty prompt where only this row has none. Raises UserError where no column is the prompt."""
        names, texts, models = self._found(row)
        return Content(self._prompt(row, where), names, texts, models)

    def account(self) -> Account:
        """What the columns of the rows became."""
        used = dict(self._used)
        if (how := self._prompts) is not None:
            sample = SampledRows(map(self._bare, self._rows))
            used = {**account(how, sample, responses=False).used, **used}
        unused = [name for name in dict.fromkeys(name for row in self._rows for name in row) if name not in used]
        return Account(used, tuple(unused))

    def _found(self, row: Row) -> tuple[tuple[str, ...], tuple[str, ...], tuple[str | None, ...]]:
        """The names, texts and models of the responses."""
        plain = {plain_name(name): name for name in reversed(list(row))}
        lists = self._responses[:1] or [plain.get(name, "") for name in column_names("responses")]
        if (column := next((name for name in lists if _is_list(row.get(name))), None)) is not None:
            self._used[column] = "responses"
            return _listed(row[column])
        responses, models = side_by_side(tuple(row))
        if names := tuple(name for name in self._responses if name in row) or tuple(responses.values()):
            of = {column: models.get(side) for side, column in responses.items()}
            return self._read(row, names, [of.get(name) for name in names])
        single = next(
            (plain[name] for name in column_names("response") if isinstance(row.get(plain.get(name, "")), str)), None
        )
        model = next((plain[name] for name in column_names("model") if name in plain), None)
        return self._read(row, (single,), (model,)) if single else ((), (), ())

    def _read(self, row: Row, names: Sequence[str], models: Sequence[str | None]) -> Any:
        self._used |= dict.fromkeys(names, "response") | {model: "model" for model in models if model}
        named = (
            row[model] if model else name if is_model(name) else None for name, model in zip(names, models, strict=True)
        )
        said = tuple(None if is_missing(model) else str(model).strip() for model in named)
        return tuple(names), tuple(_response(row[name]) for name in names), said

    def _prompt(self, row: Row, where: str) -> Any:
        """The prompt, read as in any other data."""
        if self._prompts is None:
            first = [self._bare(row) for row in self._rows[:20]]
            try:
                self._prompts = reading(first, where, chosen=None, columns=self._columns or None, prompts=True)
            except UserError as error:
                fix = "Say which one it is: --columns '{prompt: COLUMN}'"
                raise (
                    error
                    if self._columns
                    else UserError(t("no prompt among the columns {row}", ", ".join(row)), where=where, fix=fix)
                ) from None
        record = self._prompts.record(self._bare(row), responses=False)
        return "" if isinstance(record, Dropped) else record.plain_prompt

    def _bare(self, row: Row) -> Row:
        """The row without its responses and their models."""
        return {
            name: value
            for name, value in row.items()
            if name not in self._used and not _is_response(name) and plain_name(name) not in column_names("response")
        }


def _is_response(name: str) -> bool:
    """Whether a column of this name holds one of several responses."""
    said = read_name(name)
    return bool(said.side) and said.role in ("response", "text")


def _response(value: Any) -> str:
    """The text of a response; an empty one where it has none."""
    try:
        return response_of(str(value) if isinstance(value, int | float) else value).text
    except RowError:
        return ""


def _is_list(value: Any) -> bool:
    return (
        isinstance(value, list)
        and bool(value)
        and all(isinstance(item, str) or _text(item) is not None for item in value)
    )


def _text(item: Any) -> str | None:
    """The text of a response that is an object, as in a list of search results."""
    if isinstance(item, str):
        return item
    if not isinstance(item, Mapping):
        return None
    return next(
        (
            item[name]
            for name in ("text", "body", "response", "content", "html", "action", "title")
            if isinstance(item.get(name), str)
        ),
        None,
    )


def _listed(items: Sequence[Any]) -> Any:
    objects = [item if isinstance(item, Mapping) else {} for item in items]
    names = tuple(str(item.get("id", number)) for number, item in enumerate(objects, 1))
    models = tuple(str(item["model"]) if item.get("model") else None for item in objects)
    return names, tuple(_text(item) or "" for item in items), models
