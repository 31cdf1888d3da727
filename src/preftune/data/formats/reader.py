"""Dataset loading: read any source in any format. Every row becomes a record or is dropped for a named reason."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, Literal, get_args

from preftune.config.choices import OnError
from preftune.data.dataset import (
    SKIP_HINT,
    ColumnUsage,
    Dataset,
    DroppedRow,
    ReadAs,
    concatenate_datasets,
    may_drop_rows,
)
from preftune.data.formats.dialogues import join_related_rows
from preftune.data.formats.file_rows import SourceRow
from preftune.data.formats.files import DataSource, hash_sources, resolve_sources, restore_legacy_sources
from preftune.data.formats.grouping import find_best_responses, group_ranked_rows, is_outscored
from preftune.data.formats.identity import describe_rankings, hash_records, merge_ranked_rows, prompt_key, record_id
from preftune.data.formats.legacy import LEGACY_REVISION, REVISION
from preftune.data.formats.recognise import OnlyPrompts, Reading, detect_reading, get_format, read_llamafactory_columns
from preftune.data.formats.table import Format
from preftune.data.formats.trajectories import is_trajectory
from preftune.data.formats.turns import LATER_TURNS_KEY, as_turns, list_prompt_images
from preftune.data.formats.unread_labels import add_late_labels, find_unread_labels, report_unread_labels
from preftune.data.images import IMAGES
from preftune.data.reasons import REASONS, RowError, get_reason_fix, get_reason_meaning
from preftune.data.records import Example
from preftune.data.tables.answer_lists import describe_answer_lists
from preftune.data.tables.columns import Columns
from preftune.data.tables.models import name_models_after_files
from preftune.data.tables.names import split_duplicate_suffix
from preftune.data.tables.questions import ask_about_unused_columns
from preftune.data.tables.reading import is_response_field
from preftune.data.tables.values import is_missing
from preftune.errors import UserError
from preftune.language import listed, t

# --- which columns are used -------------------------------------------------------------------------------------------

_SAMPLE_ROWS = 20
_RowParser = Callable[[Any], list[Example | DroppedRow]]


def describe_untrained_turns(examples: Sequence[Example]) -> list[str]:
    """Return notices about turns that are read but not trained on."""
    later = sum(any(LATER_TURNS_KEY in response.meta for response in example.responses) for example in examples)
    marked = 0
    for example in examples:
        if not isinstance(example.prompt, str):
            marked += sum(turn.extra.get("weight") == 0 for turn in example.prompt)
    trajectories = sum(is_trajectory(response) for example in examples for response in example.responses)
    lines = []
    if trajectories:
        text = "Responses of several turns (trajectories): {n:,}. Tool results and user turns in them are not learned."
        lines.append(t(text, trajectories))
    if later:
        lines.append(
            t("Turns after the last response are left out, in {n:,} of {all:,} records.", later, len(examples))
        )
    if marked:
        lines.append(t("Assistant turns that are marked as not to be learned: {n:,}.", marked))
    return lines


class SampledRows:
    """A sample of a file's rows that has a value for every non-empty column."""

    def __init__(self, rows: Iterable[Any] = ()) -> None:
        self.rows: list[Mapping[str, Any]] = []
        self._filled: set[str] = set()
        for row in rows:
            self.add(row)

    def add(self, row: Any) -> None:
        """Keep the row if it is one of the first, or the first with a value in some column."""
        if not isinstance(row, Mapping) or (len(self.rows) >= _SAMPLE_ROWS and self._filled.issuperset(row)):
            return
        new = {name for name, value in row.items() if name not in self._filled and not _is_empty(value)}
        if new or len(self.rows) < _SAMPLE_ROWS:
            self.rows.append(row)
            self._filled |= new

    @property
    def columns(self) -> list[str]:
        """All columns that have a value somewhere, in the order of the file."""
        names = dict.fromkeys(chain.from_iterable(self.rows))
        return [name for name in names if name in self._filled]


def audit_columns(how: Reading, rows: SampledRows, *, responses: bool = True) -> ColumnUsage:
    """Find the used and unused columns by ablation: a column is used if a record changes without it."""
    parse = partial(how.records, responses=responses)
    used: dict[str, str] = {}
    unused: list[str] = []
    for name in rows.columns:
        with_value = [row for row in rows.rows if not _is_empty(row.get(name))][:3]
        if any(_records_differ(parse, row, _without_key(row, name)) for row in with_value):
            used[name] = how.field_of(name, with_value[0])
            unused += (f"{key} of {name}" for key in _find_unused_turn_keys(parse, name, with_value))
        elif name != "meta" and not any(_is_repeated(row[name], parse(row)[-1]) for row in with_value):
            unused.append(name)
    may_have_annotator_columns = any(field.startswith("winner.") for field in used.values())
    notices: Iterable[str] = ()
    if unused or may_have_annotator_columns:
        notices = ask_about_unused_columns({field: column for column, field in used.items()}, unused, rows.rows)
    return ColumnUsage(used, tuple(unused), tuple(notices))


def _records_differ(parse: _RowParser, row: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    return [*map(_comparable_content, parse(row))] != [*map(_comparable_content, parse(other))]


def _comparable_content(outcome: Example | DroppedRow) -> Example | None:
    if isinstance(outcome, DroppedRow):
        return None
    return replace(outcome, meta={}, where="")


def _is_repeated(value: Any, example: Example | DroppedRow) -> bool:
    """Return whether the record already has this text, such as a `prompt` column next to whole conversations.

    A copy of one of several responses does not count: it may name the best one.
    """
    if isinstance(example, DroppedRow) or not isinstance(value, str):
        return False
    texts = [turn.content for turn in as_turns(example.prompt)]
    if len(example.responses) == 1:
        texts.append(example.responses[0].text)
    return value.strip() in map(str.strip, texts)


def _find_unused_turn_keys(parse: _RowParser, name: str, rows: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield the keys of the turns in column `name` that change no record, such as a timestamp."""
    with_lists = [row for row in rows if isinstance(row[name], list)]
    keys: dict[Any, None] = {}
    for turn in chain.from_iterable(row[name] for row in with_lists):
        if isinstance(turn, Mapping):
            keys |= dict.fromkeys(key for key, value in turn.items() if not _is_empty(value))
    for key in keys:
        ablated = ({**row, name: [_without_key(turn, key) for turn in row[name]]} for row in with_lists)
        if not any(_records_differ(parse, row, other) for row, other in zip(rows, ablated)):
            yield str(key)


def _without_key(fields: Any, key: str) -> Any:
    if not isinstance(fields, Mapping):
        return fields
    return {name: value for name, value in fields.items() if name != key}


def _is_empty(value: Any) -> bool:
    return is_missing(value) or value in ([], {})


def find_duplicate_column(columns: ColumnUsage) -> str | None:
    """Return a name that two columns share, if either may be meant. Ratings of several responses may share a name."""
    unclear = [*columns.unused, *(column for column, field in columns.used.items() if is_response_field(field))]
    return next(
        (name for name, number in map(split_duplicate_suffix, unclear) if number > 1 and name in columns.used), None
    )


# --- files to records -------------------------------------------------------------------------------------------------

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
    recorded_hashes: Mapping[str, str] | None = None,
) -> Dataset:
    """Read preference data, demonstrations or scored responses; or with `prompts` only the unique prompts.

    With `every_row`, rows with the same prompt stay separate prompts, because their other columns differ, unless they
    have several responses.

    `source` is a file, a directory, a list of these, a Hub dataset ("owner/name[:split]") or "sample:hh_pairs".
    `format` is a key of `preftune.data.formats.FORMATS`; "auto" detects it per file. At most `limit` rows are read.
    `columns` maps fields to the file's columns: {"prompt": "question"} reads the prompt from `question`.
    Prompts with images are dropped unless `images` is set; with "named" the image files need not exist.
    `read_as` (`Dataset.read_as`) makes files be read the same way as before.
    `revision` is that of the readers, for runs that were started before `read_as` was stored.
    `facts` are documents for retrieval (RAG): the passages for each question are added to its system turn.
    `recorded_hashes` are those of a resumed run's inputs, which select the masking and retrieval that it began with.
    Raises UserError if a source cannot be read, if more rows are unusable than `on_error` allows, or if none is usable.
    """
    if on_error not in get_args(OnError):
        raise UserError(t("on_error is {on_error!r}", on_error), fix=t("Known: {names}", ", ".join(get_args(OnError))))
    chosen = None
    if format != "auto":
        chosen = get_format(format, prompts=prompts)
    read_as = read_as or {}
    stored_revisions = [stored["reading"].get("revision", LEGACY_REVISION) for stored in read_as.values()]
    revision = min([revision, *stored_revisions])
    is_legacy = revision == LEGACY_REVISION
    files = resolve_sources(source, merge_splits=is_legacy)
    given = [source] if isinstance(source, str | Path | DataSource) else source
    name = ", ".join(part.name if isinstance(part, DataSource) else str(part) for part in given)
    if recorded_hashes and name in recorded_hashes:
        files = restore_legacy_sources(files, recorded_hashes[name])
    parts: list[tuple[str, Dataset]] = []
    for file in files:
        remaining = None
        if limit is not None:
            remaining = limit - sum(part.rows for _, part in parts)
            if remaining <= 0:
                break
        part = _read_file(file, chosen, remaining, columns, prompts, images, read_as.get(file.name), revision)
        if part is not None:
            parts.append((file.name, part))
    if not parts:
        notices = [line for file in files for line in file.notices()]  # a filter may hide all
        raise UserError(
            "there are no rows",
            where=", ".join(file.name for file in files[:3]),
            fix=" ".join(notices) or "Check the file",
        )
    dataset = replace(concatenate_datasets([part for _, part in parts]), hashes={name: hash_sources(files)})
    _require_usable(dataset, on_error)
    if prompts:
        dataset = _to_unique_prompts(dataset, every_row, is_legacy)
    else:
        dataset = _relate_records(dataset, parts, is_legacy)
    if facts:
        dataset = add_retrieved_context(dataset, facts, recorded_hashes)
    return dataset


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
    """Read one file, with an account of its columns; return None if it is empty.

    `before` is how it was read earlier.
    """
    join = chosen is None
    if before is not None:
        join = before["reading"]["joined"]
    rows, join_notices = _open_rows(file, columns, join, limit)
    first = list(islice(rows, _ROWS_TO_RECOGNISE))
    if not first:
        return None
    try:
        if before:
            how = Reading.from_json(before["reading"])
        else:
            how = _choose_reading(first, file.name, chosen, columns, prompts, revision)
    except UserError as error:
        can_retry = not chosen and not columns
        if can_retry:
            columns = read_llamafactory_columns(file.name)
        if not can_retry or not columns:
            error.fix = listed([error.fix, *file.notices()], " ")  # what is not read may be what is missing
            raise
        how = _choose_reading(first, file.name, None, columns, prompts, revision)
    how = replace(how, revision=revision)
    parsed = _parse_rows(chain(first, rows), how, file.name, prompts, images)
    if before is None and not how.is_legacy and all(len(example.responses) == 1 for example in parsed.examples):

        def reread() -> Iterator[SourceRow]:
            return _open_rows(file, columns, join, limit)[0]

        early_columns = SampledRows(row for _, row in first).columns
        late_columns = [name for name in parsed.sample.columns if name not in early_columns]
        completed = add_late_labels(how, late_columns, reread)
        if completed is not None:
            how = completed
            parsed = _parse_rows(reread(), how, file.name, prompts, images)
    columns_used = _account_for_columns(how, parsed, join_notices, file.name, prompts)
    about_texts = ""
    if not chosen and not how.format.prompts and columns_used.unused:
        about_texts = "Each text is learned as it is, without a prompt."
    reading_notices = filter(None, (how.judgements.about, how.about, about_texts))
    notices = ColumnUsage(questions=(*file.notices(), *join_notices, *reading_notices))
    stored: ReadAs = {
        "reading": how.as_json() | {"joined": bool(join_notices)},
        "records": hash_records(parsed.examples),
    }
    return Dataset(
        tuple(parsed.examples),
        how.format.name,
        tuple(parsed.dropped),
        read_as={file.name: stored},
        account=columns_used + notices,
    )


def _open_rows(
    file: DataSource, columns: Columns | None, join: bool, limit: int | None
) -> tuple[Iterator[SourceRow], list[str]]:
    """Return at most `limit` rows of a file and notices. With `join`, rows that form one record are joined first."""
    rows = file.rows()
    notices: list[str] = []
    if join:
        rows, notices = join_related_rows(rows, columns or {})
    return islice(rows, limit), notices


def _account_for_columns(
    how: Reading, parsed: _ParsedRows, join_notices: Sequence[str], where: str, prompts: bool
) -> ColumnUsage:
    """Return the used and unused columns of a parsed file, with notices. Raises UserError for duplicate names."""

    def joins_rows(column: str) -> bool:  # such a column is used, although it no longer changes any record
        return any(repr(column) in line for line in join_notices)

    columns_used = audit_columns(how, parsed.sample, responses=not prompts).reading(joins_rows)
    if name := find_duplicate_column(columns_used):
        raise UserError(
            t("two columns are called {name!r}", name), where=where, fix="Give each column a name of its own"
        )
    if not prompts:
        columns_used = report_unread_labels(columns_used, how, parsed.sample.rows, parsed.unread_labels)
        columns_used += ColumnUsage(questions=tuple(describe_answer_lists(columns_used.used, parsed.sample.rows)))
    if parsed.split_rows:
        text = (
            "Conversations with rated answers: {n:,}. "
            "Each of their answers is a record of its own, and is counted as a row."
        )
        columns_used += ColumnUsage(questions=(t(text, parsed.split_rows),))
    return columns_used


@dataclass
class _ParsedRows:
    """The records of a file, the number of rows that gave several records, and row counts per unread label."""

    examples: list[Example] = field(default_factory=list)
    dropped: list[DroppedRow] = field(default_factory=list)
    sample: SampledRows = field(default_factory=SampledRows)
    split_rows: int = 0
    unread_labels: Counter[str] = field(default_factory=Counter)


def _parse_rows(
    rows: Iterable[SourceRow], how: Reading, name: str, prompts: bool, images: bool | Literal["named"]
) -> _ParsedRows:
    parsed = _ParsedRows()
    for where, row in rows:
        outcomes = how.records(row, where, responses=not prompts)
        for outcome in outcomes:
            if images != "named" and isinstance(outcome, Example) and list_prompt_images(outcome.prompt):
                if images:
                    outcome = resolve_image_paths(outcome, Path(name).expanduser().parent)
                else:
                    outcome = DroppedRow(where, "has_images")
            if isinstance(outcome, Example):
                parsed.examples.append(outcome)
            else:
                parsed.dropped.append(outcome)
        if len(outcomes) > 1:
            parsed.split_rows += 1
        if not prompts and isinstance(outcomes[-1], Example):
            parsed.unread_labels.update(find_unread_labels(how, row))
        parsed.sample.add(row)
    return parsed


def resolve_image_paths(example: Example, folder: Path) -> Example | DroppedRow:
    """Resolve the record's image paths against the table's `folder`, or else the working directory."""
    assert not isinstance(example.prompt, str)
    turns = []
    for turn in example.prompt:
        if turn.extra.get(IMAGES):
            try:
                paths = [_find_image_file(image, folder) for image in turn.extra[IMAGES]]
            except RowError as error:
                return DroppedRow(example.where, error.reason, error.detail)
            turn = replace(turn, extra={**turn.extra, IMAGES: paths})
        turns.append(turn)
    return replace(example, prompt=tuple(turns))


def _find_image_file(image: str, folder: Path) -> str:
    if image.startswith("data:"):
        return image
    file = Path(image).expanduser()
    try:
        return str(next(path for path in (folder / file, file) if path.is_file()))
    except (StopIteration, OSError, ValueError):
        raise RowError("bad_image", f"there is no file {image[:200]}") from None


def _choose_reading(
    first: Sequence[SourceRow], name: str, chosen: Format | None, columns: Columns | None, prompts: bool, revision: int
) -> Reading:
    """Decide how to read a file that begins with these rows."""
    if isinstance(first[0].row, Example):
        return Reading(get_format("preftune"))
    readable_rows = [row.row for row in first if not isinstance(row.row, RowError)]
    if not readable_rows and chosen is None:
        error = first[0].row
        raise UserError(
            t("none of the first rows can be read: {error}", error),
            where=first[0].where,
            fix=get_reason_fix(error.reason),
        )
    return detect_reading(readable_rows, name, chosen=chosen, columns=columns, prompts=prompts, revision=revision)


def _relate_records(dataset: Dataset, files: Sequence[tuple[str, Dataset]], is_legacy: bool) -> Dataset:
    """Add what follows from several rows: the model that wrote each file, and rankings from rows with one rank each."""
    examples = list(dataset.examples)
    notices: list[str] = []
    if len(files) > 1:
        examples = name_models_after_files([(name, part.examples) for name, part in files])
    if is_legacy:
        rankings = merge_ranked_rows(examples)
    else:
        rankings = group_ranked_rows(examples)
    if rankings is not None:
        notices.append(describe_rankings(len(examples), len(rankings)))
        examples = rankings
    notices += describe_untrained_turns(examples)
    return replace(dataset, examples=tuple(examples), account=dataset.account + ColumnUsage(questions=tuple(notices)))


def add_retrieved_context(
    dataset: Dataset, facts: str | Path, recorded_hashes: Mapping[str, str] | None = None
) -> Dataset:
    """Add the passages retrieved from the documents `facts` to each record's prompt (RAG)."""
    from preftune.data.retrieval.resuming import open_run_retriever

    documents = open_run_retriever(facts, recorded_hashes or {})
    examples = documents.add_context_to_records(dataset.examples)
    account = dataset.account + ColumnUsage(questions=tuple(documents.notices))
    hashes = {**dataset.hashes, **documents.fingerprint(str(facts))}
    return replace(dataset, examples=examples, hashes=hashes, account=account)


TEXT_FEEDBACK_COLUMNS = ("comment", "correction")
"""Columns with natural-language feedback."""


def _to_unique_prompts(dataset: Dataset, every_row: bool, is_legacy: bool) -> Dataset:
    """Return the unique prompts, without responses. `every_row` keeps repeats with a comment or at most one response.

    A row's only response becomes its `reference_answer`, if it has none and the response is not labelled false. Among
    scored rows with the same prompt, the response with the highest score is used.
    """
    best = {} if is_legacy else find_best_responses(dataset.examples)
    unique: dict[str, Example] = {}
    # A reward function gets every column.
    names = dict.fromkeys(name for example in dataset.examples for name in example.meta)
    for number, example in enumerate(dataset.examples):
        answer = example.reference_answer
        if answer is None and len(example.responses) == 1 and example.responses[0].label is not False:
            source = example
            if is_outscored(example, best):
                source = best[prompt_key(example)]
            answer = source.responses[0].text
        meta = {**names, **example.meta}
        bare = replace(example, responses=(), comparisons=(), annotator=None, reference_answer=answer, meta=meta)
        name = record_id(bare)
        if (
            every_row
            and name in unique
            and (len(example.responses) < 2 or any(example.meta.get(words) for words in TEXT_FEEDBACK_COLUMNS))
        ):
            name = f"{name}-{number}"
        unique.setdefault(name, replace(bare, id=name))
    return replace(dataset, examples=tuple(unique.values()))


def _require_usable(dataset: Dataset, on_error: OnError) -> None:
    """Raise UserError if more rows are unusable than `on_error` allows, with examples, counts by reason and fixes."""
    unclear = tuple(row for row in dataset.dropped if REASONS[row.reason].stops)
    if unclear:
        dataset = replace(dataset, dropped=unclear)
    elif may_drop_rows(len(dataset.dropped), dataset.rows, on_error):
        return
    counts = dataset.dropped_by_reason()
    first = dataset.dropped[0]
    what = get_reason_meaning(first.reason) + (f" ({first.detail})" if first.detail else "")
    reasons = listed(
        (
            t("{n:,} {reason}: {places}", n, reason, _format_locations(dataset.places(reason)))
            for reason, n in counts.items()
        ),
        "; ",
    )
    unusable = t(
        "{n:,} of {all:,} rows ({format}) cannot be used: {reasons}",
        len(dataset.dropped),
        dataset.rows,
        dataset.format,
        reasons,
    )
    fixes = listed((t(REASONS[reason].fix) for reason in counts), "; ")
    skip = ""
    if dataset.examples and not unclear:
        skip = t(", or {skip}", SKIP_HINT)
    has_only_prompts = not dataset.examples and counts.keys() == {"no_response"}
    kind = OnlyPrompts if has_only_prompts else UserError
    raise kind(
        t("{what}. {unusable}", what, unusable), where=first.where, fix=t("To fix this: {fixes}{skip}", fixes, skip)
    )


def _format_locations(places: Sequence[str]) -> str:
    """Join the first locations, without repeating the file of the first one."""
    file = places[0].rpartition(":")[0] + ":"
    shown = [places[0], *(place.removeprefix(file) for place in places[1:_ROWS_TO_NAME])]
    text = ", ".join(shown)
    if len(places) > _ROWS_TO_NAME:
        return text + t(" and {n:,} more", len(places) - _ROWS_TO_NAME)
    return text
