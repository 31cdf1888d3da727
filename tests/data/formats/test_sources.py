"""Records that are in no file come as they are."""

from __future__ import annotations

import hashlib
import json
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from preftune.data.formats import read, read_prompts, write
from preftune.data.formats.files import SOURCES
from preftune.data.formats.identity import record_id
from preftune.data.records import Comparison, Example, Message, Response

RECORDS = [
    Example(
        (Message("user", "Sea?"),),
        (Response("Blue.", meta={"model": "a"}), Response("Wet.")),
        "one",
        (Comparison(0, 1),),
        where="item 1",
    ),
    Example("\n\nHuman: as it was judged", (Response("Yes."),), where="item 2"),
]


def on_shelf(place: str) -> list[Example]:
    return [replace(one, source=place) for one in RECORDS]


@pytest.fixture(autouse=True)
def shelf(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(SOURCES, "shelf", f"{__name__}:on_shelf")


def test_records_are_read_unchanged_but_for_their_place() -> None:
    found = read("shelf:top")
    first, second = (replace(one, source="top", where=f"shelf:top:{one.where}") for one in RECORDS)
    assert found.examples == (first, replace(second, id=record_id(second))) and found.format == "preftune"
    assert read_prompts("shelf:top").examples[0].prompt == RECORDS[0].prompt


def test_they_mix_with_files_and_their_hash_is_that_of_the_file_they_would_be(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write([replace(one, source="top") for one in RECORDS[:1]], tmp_path / "rows.jsonl")
    found = read(["shelf:top", tmp_path / "rows.jsonl"], limit=3)
    assert len(found.examples) == 3 and found.examples[0] == replace(found.examples[2], where=found.examples[0].where)
    rows = [
        json.dumps(json.loads(line), sort_keys=True) + "\n"
        for line in (tmp_path / "rows.jsonl").read_text().splitlines()
    ]
    monkeypatch.setattr(sys.modules[__name__], "RECORDS", RECORDS[:1])
    assert (
        read("shelf:top").sha256
        == hashlib.sha256("".join(rows).encode() + f"|{len(''.join(rows))}|".encode()).hexdigest()
    )
