"""The search for near-duplicates finds the same training record however the corpus is cut into chunks."""

from __future__ import annotations

import pytest

from preftune.data import near_duplicates
from preftune.data.records import Example


@pytest.mark.parametrize("size", [1, 7, 1000])
def test_the_closest_record_is_found_in_any_chunk(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(near_duplicates, "_CORPUS_CHUNK_SIZE", size)
    train = [Example(" ".join(f"word{n}x{k}" for k in range(12)), ()) for n in range(30)]
    held_out = [Example(f"{train[n].prompt} please", ()) for n in (3, 29)]
    report = near_duplicates.find_near_duplicates(train, [*held_out, Example("Something else entirely", ())])
    assert report.pairs == [(held_out[0], train[3]), (held_out[1], train[29])]
