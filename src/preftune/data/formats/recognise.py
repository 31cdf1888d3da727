"""How to read the rows of a file: their format, and what its columns are."""

from __future__ import annotations

import difflib
import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from typing import Any

from preftune.data.dataset import Dropped
from preftune.data.formats import legacy, several
from preftune.data.formats.table import FIELDS, FORMATS, PROMPT_FORMATS, Format
from preftune.data.formats.transcripts import columns_of_message, conversation_in
from preftune.data.reasons import RowError
from preftune.data.records import Example
from preftune.data.tables.columns import PROMPTS, Columns, Table, as_option, as_typed, renamed, value_at
from preftune.data.tables.judgements import Judgements, of_each, of_one
from preftune.data.tables.names import column_names, plain_name, read_name
from preftune.data.tables.reading import TableReading, looks_like_a_row, proposals, questions_in, read_table
from preftune.data.tables.values import Scale, are_turns, is_missing, is_truth, structure
from preftune.errors import UserError
from preftune.language import listed, t

# --- columns by the names that published data have ---------------------------------------------------------------------------------------

_ASKED = ("prompt", "question", "instruction", "input", "query", "problem", "context")
_PAIRS = (
    ("chosen", "rejected"), ("chosen_response", "rejected_response"), ("response_chosen", "response_rejected"),
    ("response", "rejected_response"), ("human_edited_response", "model_response"), ("pos_resp", "neg_resp"),
    ("best_answer", "incorrect_answers"),
)  # fmt: skip
LAYOUTS: tuple[Columns, ...] = (
    *({"prompt": asked, "chosen": good, "rejected": bad} for good, bad in _PAIRS for asked in _ASKED),
    {"conversations": "trajectory", "chosen": "chosen", "rejected": "rejected"},  # UltraInteract
    {"prompt": "input.messages", "chosen": "preferred_output", "rejected": "non_preferred_output"},  # OpenAI
    *(
        {"query": asked, "responses": said, "scores": scores}
        for asked in _ASKED
        for said in ("responses", "generations", "completions", "candidates", "samples", "outputs", "answers")
        for scores in ("scores", "ratings", "rating", "rewards")
    ),
    *({"chosen": f"chosen_{name}", "rejected": f"rejected_{name}"} for name in ("messages", "conversations")),  # LLaMA-Factory, torchtune
    {"prompt": "question", "chosen": "response_j", "rejected": "response_k"},  # Stack Exchange
    {"instruction": "instruction", "input": "context", "output": "response"},  # Dolly
    *({"instruction": "instruction", "output": name} for name in ("response", "generation")),
    {"question": "prompt", "answer": "answer"},
    *({"question": asked, "answer": "solution", "reference_answer": "answer"} for asked in ("question", "problem")),  # LIMO, OpenR1
    {"question": "problem", "answer": "solution"},
    {"question": "problem", "answer": "answer"},
    *({"prompt": name, "completion": "response"} for name in ("prompt", "question", "query")),
    *({"prompt": name, "completion": "output"} for name in ("prompt", "input")),
    *({"messages": name} for name in ("conversation", "items", "transcript", "dialogue", "dialog", "data", "chat")),
    *({"messages": name} for name in ("chat_messages", "chat.messages")),  # exported from Claude and Open WebUI
    {"prompt": "input", "completion": "target"},
    {"prompt": "inputs", "completion": "targets"},
    {"prompt": "input_text", "completion": "target_text"},  # for T5
    {"prompt": "context", "completion": "response"},
    {"prompt": "input", "completion": "ideal"},  # OpenAI's evals
)
"""Columns of published data, the first that fits is used. What people call the columns of tables is in `tables/vocabulary.toml`."""

_PROMPT_LAYOUTS: tuple[Columns, ...] = (
    *({"prompt": name} for name in ("problem", "query", "input", "context_messages", "turns.0")),
    {"messages": "body.messages"},  # OpenAI's batches
)

_ANSWERS = ("reference_answer", "ground_truth", "expected_answer", "solution")
_BESIDE = (
    "score", "rating", "reward", "rank", "label", "annotator", "strength", "seconds", "images", "tools", "history", "system",
    "system_prompt",
)  # fmt: skip
_OF_LAYOUTS = (column.partition(".")[0] for known in (*LAYOUTS, *_PROMPT_LAYOUTS) for column in known.values())
_SPELLINGS = {plain_name(name): name for name in reversed([*FIELDS, *_OF_LAYOUTS, *_BESIDE, *_ANSWERS, "winner"])}
"""Names of columns that formats know, by their plain spelling."""


def is_known(name: str) -> bool:
    """Whether a format knows a column of this name, in any spelling."""
    if plain_name(name) in _SPELLINGS:
        return True
    said = read_name(name)
    return bool(said.side) and said.role in ("response", "text", "model", "score", "rank", "votes", "label")


@lru_cache
def _spelled(names: tuple[str, ...]) -> tuple[str, ...] | None:
    """The names as the formats spell them: `Prompt ` is `prompt`. None if they are so already."""
    taken, spelled = set(names), []
    for name in names:
        usual = _SPELLINGS.get(plain_name(name), name)
        spelled.append(usual if name != usual and usual not in taken else name)
        taken.add(spelled[-1])
    return None if tuple(spelled) == names else tuple(spelled)


def spelled(row: Any) -> Any:
    """The row with the names of its columns as the formats spell them."""
    if not isinstance(row, Mapping):
        return row
    names = _spelled(tuple(row))
    return row if names is None else dict(zip(names, row.values(), strict=True))


def layout(rows: Sequence[Any], *, prompts: bool) -> Columns | None:
    """The known layout that more than half of the rows have."""
    known = LAYOUTS + (_PROMPT_LAYOUTS if prompts else ())
    votes = Counter(next((n for n, columns in enumerate(known) if _fits(row, columns)), -1) for row in rows)
    best, count = votes.most_common(1)[0]
    return known[best] if best >= 0 and 2 * count > len(rows) else None


def _fits(row: Any, columns: Columns) -> bool:
    try:
        values = [value_at(row, column) for column in columns.values()]
        responses = {"response", "completion", "answer", "output"} & row.keys() - {*columns.values()}
        if "rejected" in columns and responses and all(is_missing(value) or is_truth(value) for value in values[1:]):
            return False  # they say what people thought of the response
        if "messages" in columns and not isinstance(values[0], list) and not conversation_in(str(values[0])):
            return False
        return all(isinstance(value, str | list | int | float | None) or "role" in value for value in values)
    except KeyError:
        return False


_LISTS = {
    "responses", "completions", "answers", "outputs", "generations", "candidates", "samples", "choices", "history", "loss_mask", "scores",
    "ratings", "rewards", "ranks", "labels", "conversation", "conversations", "messages",
}  # fmt: skip
"""Columns that hold lists by their names."""


def lists_in(rows: Sequence[Any]) -> frozenset[str]:
    """The columns with texts that are lists or conversations: CSV files hold them as a program prints them, `[{'role': 'user', ...}]`."""
    texts = ((name, value) for row in rows if isinstance(row, Mapping) for name, value in row.items() if isinstance(value, str))
    return frozenset(name for name, text in texts if as_list(name, text) is not text)


def as_list(name: str, text: str) -> Any:
    """The list that a text writes. Answers that are JSON stay text: only conversations, and columns of lists by their name, are meant."""
    value = structure(text)
    value = [value] if isinstance(value, Mapping) and {"role", "content"} <= value.keys() else value  # an answer as an API sends it
    return value if are_turns(value) or (isinstance(value, list) and value and plain_name(name).rpartition("_")[2] in _LISTS) else text


def require(columns: Columns, rows: Sequence[Any], where: str) -> None:
    """Raises UserError for an unknown field, and for a column that no row has."""
    for name, column in columns.items():
        if not is_known(name):
            near = difflib.get_close_matches(name, _SPELLINGS.values(), n=1)
            guess = t("Did you mean {near}? ", near[0]) if near else ""
            what, fix = t("{field!r} is no field of a known format", name), guess + t("Known: {names}", ", ".join(FIELDS))
            raise UserError(what, where="--columns", fix=fix)
        if all(isinstance(renamed(row, {name: column}), RowError) for row in rows):
            names = ", ".join(dict.fromkeys(name for row in rows if isinstance(row, Mapping) for name in row))
            fix = t("Correct --columns; the columns are: {names}", names)
            raise UserError(t("there is no column {column!r} for {field}", column, name), where=where, fix=fix)


OF_LLAMAFACTORY = {"prompt": "instruction", "query": "input", "response": "output", "messages": "conversations"}
"""LLaMA-Factory's names of columns: the field that our reader knows."""


def described_columns(file: str) -> Columns:
    """The columns by the fields of our formats; none if nothing describes them."""
    path = Path(file)
    try:
        entries = json.loads((path.parent / "dataset_info.json").read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {}
    for entry in entries.values() if isinstance(entries, Mapping) else ():
        if isinstance(entry, Mapping) and entry.get("file_name") == path.name and isinstance(entry.get("columns"), Mapping):
            return {OF_LLAMAFACTORY.get(field, field): str(column) for field, column in entry["columns"].items() if column}
    return {}


# --- the format of a file ----------------------------------------------------------------------------------------------------------------

_IMPORT = "Run `preftune feedback import FILE`, then use data=feedback:./feedback"
DATA_SET = "this data set"
_OF_TOOLS = {
    "Potato": ({"instance_id_to_label_to_value"},),
    "Label Studio": ({"data", "annotations"}, {"data", "completions"}, {"annotator", "annotation_id", "lead_time"}),
    "Argilla": ({"fields", "responses"}, {"_server_id"}),
    DATA_SET: ({"source", "target", "system", "rater", "category", "severity"}, {"question", "prediction 1", "feedback", "preference"}),
}
"""Columns of exports with what annotators said; the last ones are those of MQM and of Fine-grained RLHF."""


def tool_of(row: Mapping[str, Any]) -> str:
    """The tool whose export this row is from; empty for other rows."""
    if tool := next((tool for tool, exports in _OF_TOOLS.items() if any(columns <= row.keys() for columns in exports)), ""):
        return tool
    return "Argilla" if any(name.endswith(".responses.users") or is_of_argilla_1(value) for name, value in row.items()) else ""


def is_of_argilla_1(value: Any) -> bool:
    """Whether a column has the answers to a question as Argilla 1 wrote them."""
    said = isinstance(value, list) and value
    return bool(said) and all(isinstance(answer, Mapping) and {"user_id", "value", "status"} <= answer.keys() for answer in value)


class OnlyPrompts(UserError):
    """The rows have no responses; `read_prompts` reads them."""


@dataclass(frozen=True, slots=True)
class Reading:
    """How the rows of a file become rows of a format.

    `columns` are renamed to the fields of the format; with `given` no other column is one of these fields. Texts in the columns `lists` are
    lists, and `judgements` are the columns with what people said of the row's only response.
    """

    format: Format
    columns: Columns = field(default_factory=dict)
    given: bool = False
    lists: frozenset[str] = frozenset()
    judgements: Judgements = field(default_factory=Judgements)
    models: Mapping[str, str] = field(default_factory=dict)
    """The models that columns with responses are called after: {"model_a": "gpt-4"}."""
    about: str = ""
    """What the user should know."""
    revision: int = legacy.REVISION
    """The revision of the readers that is used; a resumed run keeps the one that it was started with."""

    def as_json(self) -> dict[str, Any]:
        """All that `from_json` needs to read the same file in the same way."""
        scales = {field: list(scale) for field, scale in self.judgements.scales.items()}
        return {
            "format": self.format.name, "columns": dict(self.columns), "given": self.given, "lists": sorted(self.lists),
            "judgements": dict(self.judgements.columns), "scales": scales, "models": dict(self.models), "revision": self.revision,
        }  # fmt: skip

    @classmethod
    def from_json(cls, known: Mapping[str, Any]) -> Reading:
        """A reading that was stored."""
        judgements = Judgements(known["judgements"], {field: Scale(*scale) for field, scale in known["scales"].items()})
        form = (FORMATS | PROMPT_FORMATS)[known["format"]]
        revision = known.get("revision", legacy.LEGACY_REVISION)
        return cls(form, known["columns"], known["given"], frozenset(known["lists"]), judgements, known["models"], revision=revision)

    @property
    def is_legacy(self) -> bool:
        """Whether rows are read as by an earlier release."""
        return self.revision == legacy.LEGACY_REVISION

    def row(self, row: Any) -> Any:
        """The row as the format expects it."""
        if isinstance(row, Mapping) and not _SEEN.isdisjoint(row) and (seen := [name for name in row if name in _SEEN and row[name]]):
            return RowError("has_video", ", ".join(seen))
        row = _parsed(row, self.lists)
        judged = self.judgements.columns
        if self.is_legacy:
            row = legacy.flip_negative_labels(row, [judged[name] for name in ("label", "bad") if name in judged])
            return legacy.restore_row(self._renamed(self.judgements.added_to(row)), self.format)
        row = self._renamed(self.judgements.added_to(_with_nested(row, judged.values())))
        if self.format.name == "two-responses" and isinstance(row, Mapping):
            return several.without_response_metadata(row)
        return row

    def _renamed(self, row: Any) -> Any:
        if self.given:
            row = renamed(row, self.columns, given=True)
            row = {**self.models, **row} if self.models and isinstance(row, Mapping) else row
        row = _parsed(spelled(row), self.lists)
        return renamed(row, self.columns) if self.columns and not self.given else row

    def record(self, row: Any, where: str = "", *, responses: bool = True) -> Example | Dropped:
        """The record of a row, or the reason why there is none; the last one of several."""
        return self.records(row, where, responses=responses)[-1]

    def records(self, row: Any, where: str = "", *, responses: bool = True) -> list[Example | Dropped]:
        """All records of a row, or the reasons why there are none."""
        if self.is_legacy:
            return [legacy.restore_record(self.format.record(self.row(row), where, responses=responses), self.format)]
        return self.format.records(self.row(row), where, responses=responses)

    def field_of(self, column: str, row: Mapping[str, Any]) -> str:
        """What a column of this row is called in the format."""
        name = column if self.given else dict(zip(row, spelled(row), strict=True))[column]
        fields = (*self.judgements.names.items(), *self.columns.items())
        named = {of if of in row else of.partition(".")[0]: field for field, of in fields}
        return named.get(column) or named.get(name, name)


_ORDINARY = frozenset({
    "hh", "question-answer", "alpaca", "alpaca-preference", "trl-completion", "trl-preference", "trl-unpaired", "advertisegen",
    "plain-text", "prompts", "prompts-question", "prompts-alpaca",
})  # fmt: skip
"""Formats whose columns have ordinary names: a table can have these and others that count too."""
_SPOKEN = {"user": "prompt", "assistant": "completion"}
_SEEN = frozenset({"video", "videos", "audio", "audios"})
"""Columns with what no model here sees or hears."""


def reading(rows: Sequence[Any], where: str, *, chosen: Format | None, columns: Columns | None, prompts: bool) -> Reading:
    """How to read a file that begins with these rows: in a published format that has all of their texts, else as a table.

    `columns` are those that the user named: they stay what they are. Raises UserError where it is not clear what the columns are.
    """
    typed, given, verdict = [row for row in rows if isinstance(row, Mapping)], bool(columns), (columns or {}).get("winner", "")
    if columns:
        columns = {_SPOKEN.get(field, field): column for field, column in as_typed(columns, rows).items()}
        require(columns, rows, where)
        judged = [column for field, column in columns.items() if field in ("label", "score", "rank")]
        typed = [_with_nested(row, judged) for row in typed]
        rows = _sound(renamed(_with_nested(row, judged), columns, given=True) for row in rows)
    rows = [spelled(row) for row in rows]
    lists = lists_in([*typed, *rows])
    rows = [_parsed(row, lists) for row in rows]
    renames: Columns = {}
    published = None if chosen else next(filter(None, _formats_of(rows, prompts)), None)
    if not chosen and not given and not published and (renames := layout(rows, prompts=prompts) or {}):
        rows = _sound(renamed(row, renames) for row in rows)
        published = next(filter(None, _formats_of(rows, prompts)), None)
    table = replace(read_table(typed, columns or {}), verdict=verdict)
    if not chosen and table.is_complete(prompts=prompts) and not _has_all(published, typed, table, columns or renames, prompts=prompts):
        return _by_columns(table, typed, lists)
    form = chosen or recognise(rows, where, prompts=prompts, typed=typed)
    if chosen and form.name == table.format and not any(map(form.recognise, rows)):
        return _by_columns(table, typed, lists, form)
    judgements = of_one(Table(typed, columns or {})) if _of_single_responses(form, rows) else Judgements()
    return Reading(form, _without(columns or renames, judgements), given, lists, judgements)


def _without(columns: Columns, judgements: Judgements) -> Columns:
    """The columns that are read as they are: judgements become numbers and labels first."""
    return {field: column for field, column in columns.items() if field not in judgements.columns}


def _has_all(form: Format | None, typed: Sequence[Any], table: TableReading, columns: Columns, *, prompts: bool) -> bool:
    """Whether a published format reads the prompt and every response that the table has. `columns` are those that were renamed for it."""
    if form is not None and form.name == "two-responses" and "winner" in columns:
        return False  # the user names another verdict than the published one
    is_flat = not any(isinstance(value, list | Mapping) for row in typed for value in row.values())
    if form is None or form.name not in _ORDINARY or not (is_flat or form.name == "plain-text"):
        return form is not None
    known = {columns.get(field, field) for field in (*form.fields, "input")}
    names = dict(zip(typed[0], spelled(typed[0]), strict=True))
    needed = [column for field, column in table.columns.items() if field in PROMPTS] if prompts else table.texts
    return all(column in known or names.get(column) in known for column in needed)


def _by_columns(table: TableReading, rows: Sequence[Any], lists: frozenset[str], form: Format | None = None) -> Reading:
    """The reading of a table whose columns have fields."""
    form = form or (FORMATS | PROMPT_FORMATS)[table.format]
    judgements = (of_one if table.format in ("trl-completion", "alpaca") else of_each)(Table(rows, table.columns))
    return Reading(form, _without(table.columns, judgements), True, lists, judgements, table.in_names, table.about)


def _with_nested(row: Any, columns: Iterable[str]) -> Any:
    """The row with a column for each nested field among `columns`, such as `feedback.rating`; None where the row does not have it."""
    if not isinstance(row, Mapping):
        return row
    nested: dict[str, Any] = {column: None for column in columns if "." in column and column not in row}
    for column in nested:
        with suppress(KeyError):
            nested[column] = value_at(row, column)
    return {**row, **nested} if nested else row


def _parsed(row: Any, lists: frozenset[str]) -> Any:
    """The row with lists where a text in one of these columns writes one."""
    if not lists or not isinstance(row, Mapping):
        return row
    return {**row, **{name: as_list(name, row[name]) for name in lists if isinstance(row.get(name), str)}}


def _of_single_responses(form: Format, rows: Sequence[Any]) -> bool:
    """Whether the rows hold one response each, so that a rating or a label is one of this response."""
    records = map(form.record, rows)
    first = next((record for record in records if isinstance(record, Example)), None)
    return first is not None and len(first.responses) == 1 and not first.responses[0].steps


def _sound(rows: Iterable[Any]) -> list[Any]:
    return [row for row in rows if not isinstance(row, RowError)]


def _formats_of(rows: Sequence[Any], prompts: bool) -> Iterator[Format | None]:
    """The published format of each row."""
    known = formats(prompts=prompts).values()
    return (next((form for form in known if form.recognise(row)), None) for row in rows)


def formats(*, prompts: bool) -> dict[str, Format]:
    """All formats, in the order in which they are tried."""
    return {**PROMPT_FORMATS, **FORMATS} if prompts else FORMATS


def named(name: str, *, prompts: bool = False) -> Format:
    """The format of this name. Raises UserError with the nearest names."""
    known = formats(prompts=prompts)
    if name in known:
        return known[name]
    near = difflib.get_close_matches(name, known, n=3, cutoff=0.4)
    guess = t("Did you mean {near}? ", listed(near, " or ")) if near else ""
    raise UserError(t("unknown format {name!r}", name), fix=guess + t("Known: auto, {names}", ", ".join(known)))


def recognise(rows: Sequence[Any], where: str, *, prompts: bool = False, typed: Sequence[Any] | None = None) -> Format:
    """The format of more than half of these rows. Raises UserError if there is none; `typed` are the rows with their own names."""
    votes = Counter(form.name if form else "" for form in _formats_of(rows, prompts))
    name, count = votes.most_common(1)[0]
    if name and 2 * count > len(rows):
        return formats(prompts=prompts)[name]
    if seen := ", ".join(f"{name} ({count})" for name, count in votes.items() if name):
        what = t("the first {n} rows have no common format: {formats}, unknown ({unknown})", len(rows), seen, votes[""])
        raise UserError(what, where=where, fix="Split the file by format, or set data.format")
    own = [row for row in typed or rows if isinstance(row, Mapping) and row]
    if any(tool_of(row) not in ("", DATA_SET) for row in own):
        raise UserError("these are votes from Argilla, Label Studio or Potato", where=where, fix=_IMPORT)
    if own and questions_in(own[0]):
        what = "each column is a question with its responses, and each row what a person chose"
        raise UserError(what, where=where, fix=_IMPORT)
    if not own:
        raise UserError("no row is a JSON object with fields", where=where, fix='Write each row as {"field": value, ...}')
    first, names = own[0], list(dict.fromkeys(name for row in own for name in row))
    learn_text = t(". To learn the text as it is, set data.format=plain-text") if isinstance(spelled(first).get("text"), str) else ""
    if message := columns_of_message(first):
        speaker, text = message
        what = t("each row is a message of somebody ({speaker!r}: {text!r}), and not a prompt with its response", speaker, text)
        fix = "If it is a chat, write user or assistant in {column!r}, and the same number in `conversation` for all messages of one"
        fix = t(fix, speaker)
        raise UserError(what, where=where, fix=fix + learn_text)
    if any(form.recognise(row) for form in PROMPT_FORMATS.values() for row in rows[:1]) or layout(rows, prompts=True):
        fix = t("Use them with an online method such as grpo. If a column holds responses, name it, e.g. {columns}", proposals(own))
        if len(names) == 1:
            fix += t(". To learn the text itself, as in continued pretraining: {columns}", as_option({"text": names[0]}))
        raise OnlyPrompts("the rows are prompts without responses", where=where, fix=fix)
    if plain_name(names[0]) in column_names("form"):
        fix = t("Write what was judged in rows: prompt, response_a, response_b, annotator and winner")
        raise UserError(t("these are the answers to a form, with the columns {names}", ", ".join(names)), where=where, fix=fix + learn_text)
    fix = t("Say what they are, e.g. {columns}", proposals(own))
    if looks_like_a_row(names):
        fix = t("If this is the first record, write a row with names above it, such as prompt,response. {fix}", fix)
    raise UserError(t("unknown format with the columns {names}", ", ".join(names)), where=where, fix=fix + learn_text)
