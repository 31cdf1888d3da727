"""Data from anywhere: files, lists of dicts, pandas frames, `datasets`, and records that another function returned."""

from __future__ import annotations

import html
import json
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any, overload

from preftune.data import formats
from preftune.data.formats.file_rows import SourceRow, as_row
from preftune.data.formats.files import DataSource
from preftune.data.formats.own import own_row
from preftune.data.images import portable
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.language import t

Data = str | Path | Iterable[Any]
"""A file, a folder, a Hub id or a list of them; or rows: a list of dicts, a pandas frame, a `datasets.Dataset`, or `Records`."""

_SHOWN = 5
_LONGEST = 300


@dataclass(frozen=True, repr=False)
class Records(Sequence[Example]):
    """Prompts with their responses. It works like a list of `Example`, and every function takes it as data."""

    examples: tuple[Example, ...]
    format: str = "preftune"
    """The format that the rows had."""
    dropped: tuple[formats.Dropped, ...] = ()
    """Rows that could not be used, each with its place and the reason."""
    columns: tuple[str, ...] = ()
    """What became of the columns, in words."""

    def __len__(self) -> int:
        return len(self.examples)

    @overload
    def __getitem__(self, index: int) -> Example: ...
    @overload
    def __getitem__(self, index: slice) -> Records: ...
    def __getitem__(self, index: int | slice) -> Example | Records:
        return Records(self.examples[index], self.format) if isinstance(index, slice) else self.examples[index]

    def rows(self) -> list[dict[str, Any]]:
        """One dict for each response, for `pandas.DataFrame`: its prompt, text, score, rank and label."""
        return [
            {"prompt": _text(example.prompt), "response": r.text, "score": r.score, "rank": r.rank, "label": r.label}
            for example in self.examples
            for r in example.responses
        ]

    def save(self, path: str | Path, format: str = "preftune", *, unpaired: bool = False) -> Path:
        """Write the records to a .jsonl or .json file, also with .gz. `format` is one of those of `preftune data convert --to`.

        `unpaired` writes single responses with their labels instead of pairs. Warns about what the format cannot hold.
        """
        written = formats.write(self.examples, path, format, unpaired=unpaired)
        for line in (*written.losses(), *written.notices):
            warnings.warn(line.strip(), stacklevel=2)
        return Path(written.path)

    def __repr__(self) -> str:
        dropped = f", {len(self.dropped)} rows dropped" if self.dropped else ""
        return f"<{len(self)} records with {sum(len(example.responses) for example in self.examples)} responses{dropped}>"

    def _repr_html_(self) -> str:
        rows = "".join(
            f"<tr><td{_STYLE}>{_cut(_text(example.prompt))}</td><td{_STYLE}>{'<hr>'.join(map(_judged, example.responses))}</td></tr>"
            for example in self.examples[:_SHOWN]
        )
        return f"<p>{html.escape(repr(self)[1:-1])}</p><table><tr><th>prompt</th><th>responses</th></tr>{rows}</table>"


_STYLE = ' style="text-align: left; vertical-align: top; white-space: pre-wrap"'


def _judged(response: Any) -> str:
    known = [f"{name} {getattr(response, name)}" for name in ("rank", "score", "label") if getattr(response, name) is not None]
    return (f"<b>{html.escape(', '.join(known))}</b> " if known else "") + _cut(response.text)


def _cut(text: str) -> str:
    return html.escape(text if len(text) <= _LONGEST else f"{text[:_LONGEST]} ...")


def _text(prompt: Any) -> str:
    return prompt if isinstance(prompt, str) else "\n".join(f"{turn.role}: {turn.content}" for turn in prompt)


def read(
    data: Data,
    *,
    prompts: bool = False,
    format: str = "auto",
    columns: formats.Columns | None = None,
    on_error: formats.OnError = "auto",
    limit: int | None = None,
    facts: str | Path | None = None,
) -> Records:
    """Read records in any known format, as `preftune train` does.

    `columns` names the columns if they are unknown: `{"prompt": "question", "chosen": "good"}`. `prompts=True` reads only the prompts, each
    one once. At most `limit` rows are read. `on_error` says what happens to rows that cannot be used: "auto" drops them if they are at most
    1%, "stop" allows none, "skip" drops all. `facts` is a folder with documents, or one of them: what they say about a question stands
    before it, in the system turn. Raises UserError with the place and the reason.
    """
    reading: dict[str, Any] = {"format": format, "columns": columns, "on_error": on_error, "limit": limit, "facts": facts}
    records = dataset(data, prompts=prompts, images=True, **reading)
    for question in records.account.questions:
        warnings.warn(question, stacklevel=2)
    return Records(records.examples, records.format, records.dropped, tuple(records.account.lines()))


def dataset(data: Data, *, prompts: bool = False, **options: Any) -> formats.Dataset:
    """The data set of any data; `options` as for `formats.read`."""
    rows = rows_of(data)
    source: Any = paths_of(data) if rows is None else _source(rows)
    return formats.read(source, prompts=prompts, **options)


def paths_of(data: Data) -> list[str]:
    """Data on disk or on the Hub as a list of names."""
    return [str(data)] if isinstance(data, str | Path) else [str(path) for path in data]


def rows_of(data: Data) -> list[Any] | None:
    """The rows of data in memory, as JSON data; None if `data` names files or data sets. Raises UserError for anything else."""
    if isinstance(data, str | Path):
        return None
    if isinstance(data, Mapping):
        splits = ", ".join(map(str, islice(data, 5)))
        raise UserError(
            t("data is a mapping with {splits}, not rows", splits), where="data", fix="Choose a split, or give a list of dicts."
        )
    for method, arguments in (("to_dicts", ()), ("to_pylist", ()), ("to_dict", ("records",))):  # polars, pyarrow, pandas
        if hasattr(data, method) and (method != "to_dict" or hasattr(data, "iloc")):
            data = getattr(data, method)(*arguments)
            break
    if not isinstance(data, Iterable):
        raise UserError(
            t("data is a {kind}", type(data).__name__), where="data", fix="Give a file, a list of dicts, a pandas frame or a data set."
        )
    rows = list(data)
    if rows and all(isinstance(row, str | Path) for row in rows):
        return None
    return [_plain(own_row(row) if isinstance(row, Example) else row) for row in rows]


def lines_of(rows: Iterable[Any]) -> Iterator[bytes]:
    """The rows as JSON lines."""
    return (json.dumps(row, ensure_ascii=False, default=str).encode("utf-8", "replace") + b"\n" for row in rows)


def _source(rows: list[Any]) -> DataSource:
    """Rows in memory as `formats.read` takes them; a message names the row by its number, from 1."""
    return DataSource("data", lambda: (SourceRow(f"row {n}", as_row(row)) for n, row in enumerate(rows, 1)), lambda: lines_of(rows))


def _plain(value: Any) -> Any:
    """A value from pandas, NumPy or `datasets` as JSON data. What is missing becomes None, a date text, an image a `data:` address."""
    if (image := portable(value)) is not None:
        return image
    if isinstance(value, Mapping):
        return {str(name): _plain(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if isinstance(value, float):
        return None if value != value else value
    if value is None or isinstance(value, str | int):
        return value
    if hasattr(value, "tolist"):
        return _plain(value.tolist())
    return None if type(value).__name__ in ("NAType", "NaTType") else str(value)
