"""Records on their way from files to a run, and a reason for each row that was left out."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from typing import TYPE_CHECKING, Any, TypedDict

from preftune.config.choices import OnError
from preftune.data.reasons import in_words
from preftune.data.records import Example
from preftune.language import listed, t

if TYPE_CHECKING:
    from preftune.data.packing.tokenized_record import TokenizedRecord

_COLUMNS_NAMED = 8
_PLACES_NAMED = 3
_FEW = 0.01


@dataclass(frozen=True, slots=True)
class Dropped:
    """A row that cannot be used: its file:line, the reason (a key of REASONS) and details."""

    where: str
    reason: str
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.where} {self.reason}{f' ({self.detail})' if self.detail else ''}"


@dataclass(frozen=True, slots=True)
class Account:
    """The columns of a file: `used` has {column: field}, `questions` say how to use what is left out and seems to matter."""

    used: Mapping[str, str] = field(default_factory=dict)
    unused: tuple[str, ...] = ()
    questions: tuple[str, ...] = ()

    def __str__(self) -> str:
        renamed = [column if column == name else f"{name} <- {column}" for column, name in self.used.items()]
        return t("Columns: {names}", _some(renamed)) + (
            t("; not used: {names}", _some(self.unused)) if self.unused else ""
        )

    def lines(self) -> list[str]:
        """One line about the columns if there are any, and one for each question."""
        return [*([str(self)] if self.used else []), *self.questions]

    def reading(self, reads: Callable[[str], bool]) -> Account:
        """The account of a run that reads these columns as they are."""
        more = {name: name for name in self.unused if reads(name)}
        unused = tuple(name for name in self.unused if name not in more)
        return Account(
            {**self.used, **more},
            unused,
            tuple(one for one in self.questions if getattr(one, "column", None) not in more),
        )

    def __add__(self, other: Account) -> Account:
        """The account of several files."""
        used = {**self.used, **other.used}
        unused = tuple(name for name in dict.fromkeys((*self.unused, *other.unused)) if name not in used)
        return Account(used, unused, tuple(dict.fromkeys((*self.questions, *other.questions))))


def _some(names: Sequence[str]) -> str:
    more = len(names) - _COLUMNS_NAMED
    return ", ".join(names[:_COLUMNS_NAMED]) + (t(" and {n:,} more", more) if more > 0 else "")


class ReadAs(TypedDict):
    """How a file was read, as JSON: a run that goes on reads it so again, also in a later release."""

    reading: dict[str, Any]
    records: str


@dataclass(frozen=True, slots=True)
class Dataset:
    """Records from a source: as they were read, or with their tokens. Every row is in `examples` or in `dropped`."""

    examples: tuple[Example, ...]
    format: str
    dropped: tuple[Dropped, ...] = ()
    hashes: dict[str, str] = field(default_factory=dict)
    """SHA-256 of the data by path; each covers the bytes of all its files in order."""
    account: Account = field(default_factory=Account)
    """What became of the columns."""
    tokenized: list[TokenizedRecord] = field(default_factory=list)
    """The records for a model: one for each of `examples`, or more where every turn of a conversation is trained on."""
    truncated: int = 0
    """Responses that were cut to `max_length`."""
    read_as: Mapping[str, ReadAs] = field(default_factory=dict)
    """How each file was read, and a hash of its records."""

    @property
    def rows(self) -> int:
        """All rows, used or not."""
        return len(self.examples) + len(self.dropped)

    @property
    def sha256(self) -> str:
        """The hash of the data; those of several paths, if these were read one by one."""
        return ", ".join(self.hashes.values())

    def without(self, reasons: Sequence[str | None]) -> Dataset:
        """The data without the records that have a reason: `reasons` has one for each, or None. Each record has its tokens in one part."""
        kept = [reason is None for reason in reasons]
        dropped = [
            Dropped(example.where, reason)
            for example, reason in zip(self.examples, reasons, strict=True)
            if reason is not None
        ]
        examples, tokenized = compress(self.examples, kept), compress(self.tokenized, kept)
        return replace(self, examples=tuple(examples), tokenized=list(tokenized), dropped=(*self.dropped, *dropped))

    def dropped_by_reason(self) -> dict[str, int]:
        """Number of dropped rows for each reason, the most frequent first."""
        return dict(Counter(row.reason for row in self.dropped).most_common())

    def places(self, reason: str) -> list[str]:
        """Where the rows are that were dropped for this reason."""
        return [row.where for row in self.dropped if row.reason == reason]

    def losses(self) -> list[str]:
        """For each reason how many rows were dropped, what it means, how to fix it, and where the first ones are."""
        return [
            t(
                "{n:,} dropped, {reason} ({places})",
                count,
                in_words(reason),
                ", ".join(self.places(reason)[:_PLACES_NAMED]),
            )
            for reason, count in self.dropped_by_reason().items()
        ]

    def sentence(self) -> str:
        """What was kept and what was dropped, as text."""
        parts = t(" in {n} parts", len(self.tokenized)) if len(self.tokenized) > len(self.examples) else ""
        tokens = t(" ({n:,} tokens)", sum(record.tokens for record in self.tokenized)) if self.tokenized else ""
        cut = [t("{n:,} responses cut to max_length", self.truncated)] if self.truncated else []
        text = "{rows} records read as {format}: {n} kept{parts}{tokens}"
        return listed([t(text, self.rows, self.format, len(self.examples), parts, tokens), *self.losses(), *cut], "; ")


def joined(datasets: Sequence[Dataset]) -> Dataset:
    """Several data sets as one."""
    return Dataset(
        examples=tuple(example for dataset in datasets for example in dataset.examples),
        format=", ".join(dict.fromkeys(dataset.format for dataset in datasets)),
        dropped=tuple(row for dataset in datasets for row in dataset.dropped),
        hashes={path: digest for dataset in datasets for path, digest in dataset.hashes.items()},
        read_as={name: read_as for dataset in datasets for name, read_as in dataset.read_as.items()},
        account=sum((dataset.account for dataset in datasets), Account()),
    )


SKIP = t("add --on-error skip to leave these out")
"""How to go on without the rows that cannot be used."""


def may_drop(count: int, total: int, on_error: OnError) -> bool:
    """Whether so many of the rows may be left out. Some must remain."""
    return count < total and count <= {"auto": _FEW * total, "stop": 0, "skip": total}[on_error]
