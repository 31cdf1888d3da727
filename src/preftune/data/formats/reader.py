"""Read any source in any format as one `Dataset`. Every row becomes a record or is dropped for a named reason."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, Literal, get_args

from preftune.config.choices import OnError
from preftune.data.dataset import SKIP, Account, Dataset, Dropped, ReadAs, joined, may_drop
from preftune.data.formats.dialogues import joined_turns
from preftune.data.formats.file_rows import SourceRow
from preftune.data.formats.files import DataSource, sha256, sources
from preftune.data.formats.grouping import find_best_responses, group_ranked_rows, is_outscored
from preftune.data.formats.identity import about_rankings, prompt_key, ranked_together, record_id, records_hash
from preftune.data.formats.legacy import LEGACY_REVISION, REVISION
from preftune.data.formats.recognise import OnlyPrompts, Reading, described_columns, named, reading
from preftune.data.formats.table import Format
from preftune.data.formats.turns import LATER, images_in
from preftune.data.formats.unread_labels import add_late_labels, find_unread_labels, report_unread_labels
from preftune.data.images import IMAGES
from preftune.data.reasons import REASONS, RowError, advice, meaning
from preftune.data.records import Example
from preftune.data.tables.columns import Columns
from preftune.data.tables.models import by_file
from preftune.data.tables.names import counted
from preftune.data.tables.questions import questions
from preftune.data.tables.reading import is_response
from preftune.data.tables.values import is_missing
from preftune.errors import UserError
from preftune.language import listed, t

# --- what became of the columns ----------------------------------------------------------------------------------------------------------

_ROWS = 20
_Record = Callable[[Any], list[Example | Dropped]]


def about_turns(examples: Sequence[Example]) -> list[str]:
    """Lines about turns that are read but not learned."""
    later = sum(any(LATER in response.meta for response in example.responses) for example in examples)
    marked = sum(turn.extra.get("weight") == 0 for example in examples if not isinstance(example.prompt, str) for turn in example.prompt)
    lines = [t("Turns after the last response are left out, in {n:,} of {all:,} records.", later, len(examples))] if later else []
    return lines + ([t("Assistant turns that are marked as not to be learned: {n:,}.", marked)] if marked else [])


class SampledRows:
    """Rows of a file in which every column has a value at least once, if it has any."""

    def __init__(self, rows: Iterable[Any] = ()) -> None:
        self.rows: list[Mapping[str, Any]] = []
        self._filled: set[str] = set()
        for row in rows:
            self.add(row)

    def add(self, row: Any) -> None:
        """Keep the row if it is one of the first, or the first with a value in some column."""
        if not isinstance(row, Mapping) or (len(self.rows) >= _ROWS and self._filled.issuperset(row)):
            return
        new = {name for name, value in row.items() if name not in self._filled and not _is_empty(value)}
        if new or len(self.rows) < _ROWS:
            self.rows.append(row)
            self._filled |= new

    @property
    def columns(self) -> list[str]:
        """All columns that have a value somewhere, in the order of the file."""
        return [name for name in dict.fromkeys(name for row in self.rows for name in row) if name in self._filled]


def account(how: Reading, rows: SampledRows, *, responses: bool = True) -> Account:
    """Try which columns matter: a column is used if a record changes without it."""
    record = partial(how.records, responses=responses)
    used, unused = dict[str, str](), list[str]()
    for name in rows.columns:
        with_value = [row for row in rows.rows if not _is_empty(row.get(name))][:3]
        if any(_differs(record, row, {key: value for key, value in row.items() if key != name}) for row in with_value):
            used[name] = how.field_of(name, with_value[0])
            unused += (f"{key} of {name}" for key in _unused_keys(record, name, with_value))
        elif name != "meta" and not any(_is_repeated(row[name], record(row)[-1]) for row in with_value):
            unused.append(name)
    unsure = unused or any(field.startswith("winner.") for field in used.values())  # columns that may be of several people
    asked = questions({field: column for column, field in used.items()}, unused, rows.rows) if unsure else ()
    return Account(used, tuple(unused), tuple(asked))


def _differs(record: _Record, row: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    return [*map(_content, record(row))] != [*map(_content, record(other))]


def _content(outcome: Example | Dropped) -> Example | None:
    return None if isinstance(outcome, Dropped) else replace(outcome, meta={}, where="")


def _is_repeated(value: Any, example: Example | Dropped) -> bool:
    """Whether the record has this text anyway, as a prompt that stands beside conversations. Of several responses it may name the best."""
    if isinstance(example, Dropped) or not isinstance(value, str):
        return False
    prompt = [example.prompt] if isinstance(example.prompt, str) else [turn.content for turn in example.prompt]
    texts = (*prompt, *(response.text for response in example.responses if len(example.responses) == 1))
    return value.strip() in map(str.strip, texts)


def _unused_keys(record: _Record, name: str, rows: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """The keys of turns that change nothing, such as a time."""
    turns = [turn for row in rows if isinstance(row[name], list) for turn in row[name] if isinstance(turn, Mapping)]
    for key in dict.fromkeys(key for turn in turns for key, value in turn.items() if not _is_empty(value)):
        without = ({**row, name: [_less(turn, key) for turn in row[name]]} for row in rows if isinstance(row[name], list))
        if not any(_differs(record, row, less) for row, less in zip(rows, without)):
            yield str(key)


def _less(turn: Any, key: str) -> Any:
    return {name: value for name, value in turn.items() if name != key} if isinstance(turn, Mapping) else turn


def _is_empty(value: Any) -> bool:
    return is_missing(value) or value in ([], {})


def twice(columns: Account) -> str | None:
    """The name of two columns, if either may be meant. Ratings of several responses may have the same name."""
    unclear = [*columns.unused, *(column for column, field in columns.used.items() if is_response(field))]
    return next((name for name, number in map(counted, unclear) if number > 1 and name in columns.used), None)


# --- files to records --------------------------------------------------------------------------------------------------------------------

_ROWS_TO_RECOGNISE = 20
_ROWS_TO_NAME = 5


def read(
    source: str | Path | DataSource | Sequence[str | Path | DataSource],
    *,
    format: str = "auto",
    on_error: OnError = "auto",
    limit: int | None = None,
    columns: Columns | None = None,
    prompts: bool = False,
    every_row: bool = False,
    images: bool | Literal["named"] = False,
    read_as: Mapping[str, ReadAs] | None = None,
    facts: str | Path | None = None,
    revision: int = REVISION,
) -> Dataset:
    """Read preference data, demonstrations or scored responses; or with `prompts` the prompts alone, each one once.

    With `every_row`, rows with the same prompt are prompts of their own, unless they have several responses: their other columns differ.

    `source` is a file, a directory, a list of these, a Hub data set ("owner/name", "owner/name:split") or "sample:hh_pairs".
    `format` is a key of `preftune.data.formats.FORMATS`; "auto" recognises it for each file. At most `limit` rows are read.
    `columns` names the columns of the file: {"prompt": "question"} reads the prompt from `question`.
    Prompts with images are left out unless `images` says that they are seen; with "named" their files need not be there.
    `read_as` says how files were read before (`Dataset.read_as`): they are read so again.
    `revision` is that of the readers, for runs that were started before `read_as` was stored.
    `facts` are documents: what they say about a question stands in the system turn of its record.
    Raises UserError if a source cannot be read, for more unusable rows than `on_error` allows, and if no row is usable.
    """
    if on_error not in get_args(OnError):
        raise UserError(t("on_error is {on_error!r}", on_error), fix=t("Known: {names}", ", ".join(get_args(OnError))))
    chosen = None if format == "auto" else named(format, prompts=prompts)
    read_as = read_as or {}
    revision = min([revision, *(known["reading"].get("revision", LEGACY_REVISION) for known in read_as.values())])
    is_legacy = revision == LEGACY_REVISION
    files, parts = sources(source, merge_splits=is_legacy), list[tuple[str, Dataset]]()
    for file in files:
        left = None if limit is None else max(0, limit - sum(part.rows for _, part in parts))
        part = _read_file(file, chosen, left, columns, prompts, images, read_as.get(file.name), revision) if left != 0 else None
        if part is not None:
            parts.append((file.name, part))
    if not parts:
        notices = [line for file in files for line in file.notices()]  # a filter may hide all
        raise UserError("there are no rows", where=", ".join(file.name for file in files[:3]), fix=" ".join(notices) or "Check the file")
    given = [source] if isinstance(source, str | Path | DataSource) else source
    name = ", ".join(part.name if isinstance(part, DataSource) else str(part) for part in given)
    dataset = replace(joined([part for _, part in parts]), hashes={name: sha256(files)})
    _require_usable(dataset, on_error)
    dataset = _prompts(dataset, every_row, is_legacy) if prompts else _related(dataset, parts, is_legacy)
    return with_facts(dataset, facts) if facts else dataset


read_prompts = partial(read, prompts=True)
"""Read prompts without responses."""


def _read_file(
    file: DataSource,
    chosen: Format | None,
    limit: int | None,
    columns: Columns | None,
    prompts: bool,
    images: bool | Literal["named"],
    before: ReadAs | None,
    revision: int,
) -> Dataset | None:
    """The records of one file, with an account of its columns; None if it is empty. `before` is how it was read earlier."""
    join = chosen is None if before is None else before["reading"]["joined"]
    rows, about_rows = joined_turns(file.rows(), columns or {}) if join else (file.rows(), [])
    rows = islice(rows, limit)
    first = list(islice(rows, _ROWS_TO_RECOGNISE))
    if not first:
        return None
    try:
        how = Reading.from_json(before["reading"]) if before else _reading(first, file.name, chosen, columns, prompts)
    except UserError as error:
        if chosen or columns or not (columns := described_columns(file.name)):
            error.fix = listed([error.fix, *file.notices()], " ")  # what is not read may be what is missing
            raise
        how = _reading(first, file.name, None, columns, prompts)
    how = replace(how, revision=revision)
    parsed = _parse_rows(chain(first, rows), how, file.name, prompts, images)
    if before is None and not how.is_legacy and all(len(example.responses) == 1 for example in parsed.examples):

        def reread() -> Iterator[SourceRow]:
            return islice(joined_turns(file.rows(), columns or {})[0] if join else file.rows(), limit)

        early_columns = SampledRows(row for _, row in first).columns
        late_columns = [name for name in parsed.sample.columns if name not in early_columns]
        if (completed := add_late_labels(how, late_columns, reread)) is not None:
            how, parsed = completed, _parse_rows(reread(), completed, file.name, prompts, images)
    examples, dropped, sample = parsed.examples, parsed.dropped, parsed.sample
    joins = lambda column: any(repr(column) in line for line in about_rows)  # what joined the rows changes no record any more
    columns_used = account(how, sample, responses=not prompts).reading(joins)
    if name := twice(columns_used):
        raise UserError(t("two columns are called {name!r}", name), where=file.name, fix="Give each column a name of its own")
    if not prompts:
        columns_used = report_unread_labels(columns_used, how, sample.rows, parsed.unread_labels)
    if parsed.split_rows:
        text = "Conversations with rated answers: {n:,}. Each of their answers is a record of its own, and is counted as a row."
        columns_used += Account(questions=(t(text, parsed.split_rows),))
    about_texts = "" if chosen or how.format.prompts or not columns_used.unused else "Each text is learned as it is, without a prompt."
    notices = Account(questions=(*file.notices(), *about_rows, *filter(None, (how.judgements.about, how.about, about_texts))))
    known: ReadAs = {"reading": how.as_json() | {"joined": bool(about_rows)}, "records": records_hash(examples)}
    return Dataset(tuple(examples), how.format.name, tuple(dropped), read_as={file.name: known}, account=columns_used + notices)


@dataclass
class _ParsedRows:
    """The records of a file, the number of rows that gave several, and the number of rows with each label that was not read."""

    examples: list[Example] = field(default_factory=list)
    dropped: list[Dropped] = field(default_factory=list)
    sample: SampledRows = field(default_factory=SampledRows)
    split_rows: int = 0
    unread_labels: Counter[str] = field(default_factory=Counter)


def _parse_rows(rows: Iterable[SourceRow], how: Reading, name: str, prompts: bool, images: bool | Literal["named"]) -> _ParsedRows:
    parsed = _ParsedRows()
    for where, row in rows:
        outcomes = how.records(row, where, responses=not prompts)
        for outcome in outcomes:
            if images != "named" and isinstance(outcome, Example) and images_in(outcome.prompt):
                outcome = located(outcome, Path(name).expanduser().parent) if images else Dropped(where, "has_images")
            if isinstance(outcome, Example):
                parsed.examples.append(outcome)
            else:
                parsed.dropped.append(outcome)
        parsed.split_rows += len(outcomes) > 1
        if not prompts and isinstance(outcomes[-1], Example):
            parsed.unread_labels.update(find_unread_labels(how, row))
        parsed.sample.add(row)
    return parsed


def located(example: Example, folder: Path) -> Example | Dropped:
    """The record with its image files as they are found: beside the table, or else from the working directory."""
    assert not isinstance(example.prompt, str)
    place = lambda turn: {**turn.extra, IMAGES: [_found(image, folder) for image in turn.extra[IMAGES]]}
    try:
        turns = tuple(replace(turn, extra=place(turn)) if turn.extra.get(IMAGES) else turn for turn in example.prompt)
    except RowError as error:
        return Dropped(example.where, error.reason, error.detail)
    return replace(example, prompt=turns)


def _found(image: str, folder: Path) -> str:
    if image.startswith("data:"):
        return image
    file = Path(image).expanduser()
    try:
        return str(next(path for path in (folder / file, file) if path.is_file()))
    except (StopIteration, OSError, ValueError):
        raise RowError("bad_image", f"there is no file {image[:200]}") from None


def _reading(first: Sequence[SourceRow], name: str, chosen: Format | None, columns: Columns | None, prompts: bool) -> Reading:
    """How to read a file that begins with these rows."""
    if isinstance(first[0].row, Example):
        return Reading(named("preftune"))
    sound = [row.row for row in first if not isinstance(row.row, RowError)]
    if not sound and chosen is None:
        error = first[0].row
        raise UserError(t("none of the first rows can be read: {error}", error), where=first[0].where, fix=advice(error.reason))
    return reading(sound, name, chosen=chosen, columns=columns, prompts=prompts)


def _related(dataset: Dataset, files: Sequence[tuple[str, Dataset]], is_legacy: bool) -> Dataset:
    """The records with what their neighbours say of them: the model that wrote a file, and one ranking from rows with a rank each."""
    examples, notices = list(dataset.examples), list[str]()
    if len(files) > 1:
        examples = by_file([(name, part.examples) for name, part in files])
    rankings = ranked_together(examples) if is_legacy else group_ranked_rows(examples)
    if rankings is not None:
        notices.append(about_rankings(len(examples), len(rankings)))
        examples = rankings
    notices += about_turns(examples)
    return replace(dataset, examples=tuple(examples), account=dataset.account + Account(questions=tuple(notices)))


def with_facts(dataset: Dataset, facts: str | Path) -> Dataset:
    """The records with what a team's documents say about each question."""
    from preftune.data.facts import open_facts

    known = open_facts(facts)
    told = tuple(map(known.told, dataset.examples))
    account = dataset.account + Account(questions=tuple(known.notices))
    return replace(dataset, examples=told, hashes={**dataset.hashes, str(facts): known.sha256}, account=account)


IN_WORDS = ("comment", "correction")
"""Columns with what people said of a row in words."""


def _prompts(dataset: Dataset, every_row: bool, is_legacy: bool) -> Dataset:
    """Each prompt once, or with `every_row` each row without several responses, or with a comment of its own. None has responses.

    The only response of a row becomes its `reference_answer`, if it has none and the response is not labelled false. Of scored rows with
    the same prompt, the response with the highest score does.
    """
    best = {} if is_legacy else find_best_responses(dataset.examples)
    unique: dict[str, Example] = {}
    names = dict.fromkeys(name for example in dataset.examples for name in example.meta)  # a reward function gets every column
    for number, example in enumerate(dataset.examples):
        answer = example.reference_answer
        if answer is None and len(example.responses) == 1 and example.responses[0].label is not False:
            source = best[prompt_key(example)] if is_outscored(example, best) else example
            answer = source.responses[0].text
        meta = {**names, **example.meta}
        bare = replace(example, responses=(), comparisons=(), annotator=None, reference_answer=answer, meta=meta)
        name = record_id(bare)
        if every_row and name in unique and (len(example.responses) < 2 or any(example.meta.get(words) for words in IN_WORDS)):
            name = f"{name}-{number}"
        unique.setdefault(name, replace(bare, id=name))
    return replace(dataset, examples=tuple(unique.values()))


def _require_usable(dataset: Dataset, on_error: OnError) -> None:
    """Raise UserError for more unusable rows than `on_error` allows: with the first ones, the number by reason, and how to fix them."""
    if unclear := tuple(row for row in dataset.dropped if REASONS[row.reason].stops):
        dataset = replace(dataset, dropped=unclear)
    elif may_drop(len(dataset.dropped), dataset.rows, on_error):
        return
    counts, first = dataset.dropped_by_reason(), dataset.dropped[0]
    what = meaning(first.reason) + (f" ({first.detail})" if first.detail else "")
    reasons = listed((t("{n:,} {reason}: {places}", n, reason, _places(dataset.places(reason))) for reason, n in counts.items()), "; ")
    unusable = t("{n:,} of {all:,} rows ({format}) cannot be used: {reasons}", len(dataset.dropped), dataset.rows, dataset.format, reasons)
    fixes = listed((t(REASONS[reason].fix) for reason in counts), "; ")
    skip = t(", or {skip}", SKIP) if dataset.examples and not unclear else ""
    kind = OnlyPrompts if not dataset.examples and counts.keys() == {"no_response"} else UserError
    raise kind(t("{what}. {unusable}", what, unusable), where=first.where, fix=t("To fix this: {fixes}{skip}", fixes, skip))


def _places(places: Sequence[str]) -> str:
    """The first places; rows of the file that is named already have their lines alone."""
    file = places[0].rpartition(":")[0] + ":"
    named = [places[0], *(place.removeprefix(file) for place in places[1:_ROWS_TO_NAME])]
    return ", ".join(named) + (t(" and {n:,} more", len(places) - _ROWS_TO_NAME) if len(places) > _ROWS_TO_NAME else "")
