"""One type from the files to the run: the numbers add up, and words say what was dropped and why."""

from __future__ import annotations

from preftune.data.dataset import ColumnUsage, Dataset, DroppedRow, concatenate_datasets
from preftune.data.records import Example, Response

RECORD = Example("Sea?", (Response("Blue."),))


def test_every_row_is_kept_or_dropped_and_the_sentence_says_why() -> None:
    dropped = (
        DroppedRow("a.csv:2", "empty_response"),
        DroppedRow("a.csv:5", "too short for this loss"),
        DroppedRow("a.csv:7", "empty_response"),
    )
    data = Dataset((RECORD, RECORD), "trl", dropped, truncated=1)
    assert data.rows == 5 and data.dropped_by_reason() == {"empty_response": 2, "too short for this loss": 1}
    assert data.sentence() == (
        "5 records read as trl: 2 kept; "
        "2 dropped, empty_response: a response is empty; add the response, or remove the row (a.csv:2, a.csv:7); "
        "1 dropped, too short for this loss (a.csv:5); 1 responses cut to max_length"
    )


def test_data_sets_are_joined_with_all_that_is_known_of_them() -> None:
    first = Dataset(
        (RECORD,), "trl", (DroppedRow("a:1", "bad_score"),), {"a": "1"}, ColumnUsage({"q": "prompt"}, ("date",))
    )
    second = Dataset((RECORD, RECORD), "hh", (), {"b": "2"}, ColumnUsage({"date": "date"}))
    both = concatenate_datasets([first, second])
    assert (both.rows, len(both.examples), both.format, both.sha256) == (4, 3, "trl, hh", "1, 2")
    assert both.dropped == first.dropped and str(both.account) == "Columns: prompt <- q, date"
