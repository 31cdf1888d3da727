"""`Dataset`: the records read from a source, with the reason for every dropped row."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from typing import TYPE_CHECKING, Any, TypedDict

from preftune.config.choices import OnError
from preftune.data.reasons import describe_reason
from preftune.data.records import Example
from preftune.language import listed, t

if TYPE_CHECKING:
    from preftune.data.packing.tokenized_record import TokenizedRecord

_MAX_COLUMNS_LISTED = 8
_MAX_LOCATIONS_LISTED = 3
_MAX_AUTO_DROP_SHARE = 0.01


@dataclass(frozen=True, slots=True)
class DroppedRow:
    """A row that cannot be used: its file:line, the reason (a key of REASONS) and details."""

    where: str
    reason: str
    detail: str = ""

    def __str__(self) -> str:
        if self.detail:
            return f"{self.where} {self.reason} ({self.detail})"
        return f"{self.where} {self.reason}"


@dataclass(frozen=True, slots=True)
class ColumnUsage:
    """Column usage of a file. `used` is {column: field}; `questions` hint at unused columns that seem to matter."""

    used: Mapping[str, str] = field(default_factory=dict)
    unused: tuple[str, ...] = ()
    questions: tuple[str, ...] = ()

    def __str__(self) -> str:
        renamed = [column if column == name else f"{name} <- {column}" for column, name in self.used.items()]
        text = t("Columns: {names}", _format_column_names(renamed))
        if self.unused:
            text += t("; not used: {names}", _format_column_names(self.unused))
        return text

    def lines(self) -> list[str]:
        """Return one line about the columns, if any are used, and one line per hint."""
        if self.used:
            return [str(self), *self.questions]
        return list(self.questions)

    def reading(self, reads: Callable[[str], bool]) -> ColumnUsage:
        """Return the column usage of a run that also reads, unchanged, the columns for which `reads` is true."""
        also_used = {name: name for name in self.unused if reads(name)}
        unused = tuple(name for name in self.unused if name not in also_used)
        questions = tuple(hint for hint in self.questions if getattr(hint, "column", None) not in also_used)
        return ColumnUsage({**self.used, **also_used}, unused, questions)

    def __add__(self, other: ColumnUsage) -> ColumnUsage:
        """Merge the column usage of two files."""
        used = {**self.used, **other.used}
        unused = tuple(name for name in dict.fromkeys((*self.unused, *other.unused)) if name not in used)
        return ColumnUsage(used, unused, tuple(dict.fromkeys((*self.questions, *other.questions))))


def _format_column_names(names: Sequence[str]) -> str:
    text = ", ".join(names[:_MAX_COLUMNS_LISTED])
    if len(names) > _MAX_COLUMNS_LISTED:
        text += t(" and {n:,} more", len(names) - _MAX_COLUMNS_LISTED)
    return text


class ReadAs(TypedDict):
    """How a file was read, as JSON, so that a resumed run reads it the same way, even in a later release."""

    reading: dict[str, Any]
    records: str


@dataclass(frozen=True, slots=True)
class Dataset:
    """Records from a source, raw or tokenized. Every row is in either `examples` or `dropped`."""

    examples: tuple[Example, ...]
    format: str
    dropped: tuple[DroppedRow, ...] = ()
    hashes: dict[str, str] = field(default_factory=dict)
    """SHA-256 of the data by path; each covers the bytes of all its files in order."""
    account: ColumnUsage = field(default_factory=ColumnUsage)
    """Which columns were used, and for what."""
    tokenized: list[TokenizedRecord] = field(default_factory=list)
    """One per example, or several if every turn of a conversation is trained on."""
    truncated: int = 0
    """Number of responses truncated to `max_length`."""
    read_as: Mapping[str, ReadAs] = field(default_factory=dict)
    """How each file was read, and a hash of its records."""

    @property
    def rows(self) -> int:
        """Number of rows, kept or dropped."""
        return len(self.examples) + len(self.dropped)

    @property
    def sha256(self) -> str:
        """The hash of the data, or the comma-separated hashes of paths that were read separately."""
        return ", ".join(self.hashes.values())

    def without(self, reasons: Sequence[str | None]) -> Dataset:
        """Drop the records whose entry in `reasons` is not None. Requires one tokenized record per example."""
        kept = [reason is None for reason in reasons]
        dropped = [
            DroppedRow(example.where, reason)
            for example, reason in zip(self.examples, reasons, strict=True)
            if reason is not None
        ]
        examples = compress(self.examples, kept)
        tokenized = compress(self.tokenized, kept)
        return replace(self, examples=tuple(examples), tokenized=list(tokenized), dropped=(*self.dropped, *dropped))

    def dropped_by_reason(self) -> dict[str, int]:
        """Count the dropped rows by reason, most frequent first."""
        return dict(Counter(row.reason for row in self.dropped).most_common())

    def places(self, reason: str) -> list[str]:
        """Return the locations of the rows dropped for this reason."""
        return [row.where for row in self.dropped if row.reason == reason]

    def losses(self) -> list[str]:
        """Return one line per drop reason: the count, its meaning, the fix and the first locations."""
        lines = []
        for reason, count in self.dropped_by_reason().items():
            places = ", ".join(self.places(reason)[:_MAX_LOCATIONS_LISTED])
            lines.append(t("{n:,} dropped, {reason} ({places})", count, describe_reason(reason), places))
        return lines

    def count_tokens(self) -> int:
        """Count the tokens of all tokenized records."""
        if sizes := getattr(self.tokenized, "sizes", None):  # `StoredRecords`, whose module imports this one
            return int(sizes.tokens.sum())
        return sum(record.tokens for record in self.tokenized)

    def sentence(self) -> str:
        """Summarise what was kept, dropped and truncated."""
        parts = tokens = ""
        if len(self.tokenized) > len(self.examples):
            parts = t(" in {n} parts", len(self.tokenized))
        if self.tokenized:
            tokens = t(" ({n:,} tokens)", self.count_tokens())
        text = "{rows} records read as {format}: {n} kept{parts}{tokens}"
        clauses = [t(text, self.rows, self.format, len(self.examples), parts, tokens), *self.losses()]
        if self.truncated:
            clauses.append(t("{n:,} responses cut to max_length", self.truncated))
        return listed(clauses, "; ")


def concatenate_datasets(datasets: Sequence[Dataset]) -> Dataset:
    """Concatenate untokenized datasets."""
    return Dataset(
        examples=tuple(example for dataset in datasets for example in dataset.examples),
        format=", ".join(dict.fromkeys(dataset.format for dataset in datasets)),
        dropped=tuple(row for dataset in datasets for row in dataset.dropped),
        hashes={path: digest for dataset in datasets for path, digest in dataset.hashes.items()},
        read_as={name: read_as for dataset in datasets for name, read_as in dataset.read_as.items()},
        account=sum((dataset.account for dataset in datasets), ColumnUsage()),
    )


SKIP_HINT = t("add --on-error skip to leave these out")
"""The hint for continuing without the unusable rows."""


def may_drop_rows(count: int, total: int, on_error: OnError) -> bool:
    """Return whether `on_error` allows dropping `count` of `total` rows. At least one row must remain."""
    allowed = {"auto": _MAX_AUTO_DROP_SHARE * total, "stop": 0, "skip": total}
    return count < total and count <= allowed[on_error]
