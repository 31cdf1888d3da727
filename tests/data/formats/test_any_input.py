"""Whatever a file holds, reading it gives records or one clear line: random tables, rows and bytes."""

from __future__ import annotations

import csv
import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from preftune.data.formats import REASONS, read, read_prompts
from preftune.data.formats import file_rows as limits
from preftune.data.formats.table import FORMATS
from preftune.errors import UserError

texts = st.text(st.characters(codec="utf-8", exclude_characters="\x00\r\x1f"), min_size=1, max_size=12).filter(
    lambda text: text.strip()
)
names = st.sampled_from(
    sorted(
        {name for form in FORMATS.values() for name in form.fields}
        | {"rating", "rank", "winner", "response_a", "label", "x"}
    )
)
values: Any = st.recursive(
    st.none() | st.booleans() | st.integers(-3, 3) | st.floats() | st.text(max_size=6),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(names | st.sampled_from(["role", "content", "from", "value"]), inner, max_size=3)
    ),
    max_leaves=8,
)
in_one_folder = settings(
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow], deadline=None
)


@pytest.fixture
def file(tmp_path: Path):
    def write(name: str, content: bytes) -> Path:
        path = tmp_path / name
        path.write_bytes(content)
        return path

    return write


def outcome(path: Path) -> str:
    """How reading ends; anything but records and a UserError is a traceback."""
    for reader in (read, read_prompts):
        try:
            found = reader(path, on_error="skip")
            assert {row.reason for row in found.dropped} <= REASONS.keys()
            return "read"
        except UserError as error:
            assert "\n" not in str(error)
    return "refused"


@pytest.mark.long
@in_one_folder
@given(
    rows=st.lists(
        st.tuples(texts, texts, texts).filter(lambda row: row[1].strip() != row[2].strip()), min_size=1, max_size=5
    ),
    mark=st.sampled_from(",;\t"),
)
@example(rows=[("0\t", "1\n", "0\t")], mark="\t")
def test_a_table_written_by_a_spreadsheet_is_read_as_it_was(file, rows: list[tuple[str, str, str]], mark: str) -> None:
    path = file("table.csv", b"")
    with path.open("w", encoding="utf-8", newline="") as out:
        csv.writer(out, delimiter=mark, quoting=csv.QUOTE_ALL).writerows([("prompt", "chosen", "rejected"), *rows])
    found = read(path, on_error="stop", format="trl-preference")
    assert [(one.prompt, *(response.text for response in one.responses)) for one in found.examples] == rows


@in_one_folder
@given(rows=st.lists(st.dictionaries(names, values, max_size=5), min_size=1, max_size=4))
def test_rows_of_any_shape_are_records_or_one_line(file, rows: list[dict[str, Any]]) -> None:
    content = "".join(json.dumps(row) + "\n" for row in rows).encode()
    assert outcome(file("rows.jsonl", content)) in ("read", "refused")


@in_one_folder
@given(
    content=st.binary(max_size=60) | st.text('prompt,chosen;"\n\t[]{}: 1a', max_size=60).map(str.encode),
    ending=st.sampled_from(["csv", "tsv", "json", "jsonl", "txt", "xlsx", "parquet", "arrow", "jsonl.gz", "ods"]),
)
@example(content=b"\x00\n;", ending="csv")
def test_bytes_of_any_kind_are_records_or_one_line(file, content: bytes, ending: str) -> None:
    assert outcome(file(f"any.{ending}", content)) in ("read", "refused")


def test_past_the_limits_a_row_is_refused_at_once(file, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LARGEST_ROW", 1000)
    monkeypatch.setattr(limits, "LARGEST_WHOLE", 2000)
    good = b'{"prompt": "p", "completion": "c"}\n'
    deep = b'{"prompt": "p", "completion": "c", "x": ' + b"[" * 200 + b"]" * 200 + b"}\n"
    found = read(file("deep.jsonl", good + deep), on_error="skip")
    assert found.dropped_by_reason() == {"too_large": 1}
    with pytest.raises(UserError, match=r"long.jsonl:2: the line is longer than"):
        read(file("long.jsonl", good + b"x" * 2000))
    with pytest.raises(UserError, match=r"whole.csv: the file is larger than .*JSON lines or Parquet"):
        read(file("whole.csv", b"prompt,completion\n" + b"a,b\n" * 1000))
