"""docs/reference/formats.md and the code say the same: every format by its example row, every reason by its meaning."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from preftune.data.dataset import DroppedRow
from preftune.data.formats import FORMATS, REASONS, TARGETS
from preftune.data.formats.recognise import detect_format
from preftune.data.reasons import TEMPLATE_REFUSED
from preftune.data.records import Example

PAGE = (Path(__file__).resolve().parents[3] / "docs" / "reference" / "formats.md").read_text(encoding="utf-8")
EXAMPLES = dict(re.findall(r"^\| `([\w-]+)` \|[^|]*\| `(\{.*\})` \|$", PAGE, flags=re.MULTILINE))


def test_every_format_is_in_the_table_in_its_order() -> None:
    assert list(EXAMPLES) == list(FORMATS)
    for name, one in FORMATS.items():
        assert f"| `{name}` | {one.about} |" in PAGE


@pytest.mark.parametrize("name", FORMATS)
def test_the_example_of_each_format_is_recognised_and_read(name: str) -> None:
    row = json.loads(EXAMPLES[name])
    assert detect_format([row], "docs").name == name
    found = FORMATS[name].record(row, "docs:1")
    assert isinstance(found, Example), found


def broken(value: Any) -> Iterator[Any]:
    """The value with each part of it replaced by something else, or left out."""
    yield from (None, 1, "", "x", [], {}, [None], ["x"], [{}])
    if isinstance(value, dict):
        for name, inner in value.items():
            yield {other: part for other, part in value.items() if other != name}
            yield from ({**value, name: one} for one in broken(inner))
    elif isinstance(value, list):
        for number, inner in enumerate(value):
            yield from ([*value[:number], one, *value[number + 1 :]] for one in broken(inner))


@pytest.mark.parametrize("name", FORMATS)
def test_a_row_unlike_the_others_is_dropped_for_a_reason(name: str) -> None:
    outcomes = [FORMATS[name].record(row, "docs:1") for row in broken(json.loads(EXAMPLES[name]))]
    assert {one.reason for one in outcomes if isinstance(one, DroppedRow)} <= REASONS.keys()
    assert len(outcomes) > 8 and any(isinstance(one, DroppedRow) for one in outcomes)


def test_every_reason_is_explained() -> None:
    rows = re.findall(r"^\| `(\w+)` \| (.*) \| (.*) \|$", PAGE, flags=re.MULTILINE)
    listed = {name: (meaning, fix) for name, meaning, fix in rows if name in REASONS}
    assert listed == {name: (reason.meaning, reason.fix) for name, reason in REASONS.items()}


def test_every_target_is_named() -> None:
    section = PAGE[PAGE.index("## Writing") :]
    assert all(f"`{name}`" in section for name in TARGETS)


def test_every_reason_is_used_somewhere() -> None:
    source = "".join(
        path.read_text() for path in Path(__file__).resolve().parents[3].joinpath("src/preftune").rglob("*.py")
    )
    assert [name for name in REASONS if source.count(f'"{name}"') < 2 and name != TEMPLATE_REFUSED] == []
