"""Data sets with judgements of a kind of their own: errors marked in translations (MQM), and Fine-grained RLHF."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations
from typing import Any

from preftune.data.dataset import Account
from preftune.data.formats.files import SourceRow
from preftune.data.formats.recognise import DATA_SET, tool_of
from preftune.feedback.importers.answers import Outcome, Told, pair
from preftune.feedback.importers.settings import Settings
from preftune.feedback.judgements import UNKNOWN, Judgement
from preftune.feedback.new_items import Item

Row = Mapping[str, Any]
NAME = DATA_SET
MQM_POINTS = {"major": 5.0, "minor": 1.0}
"""Weights of errors in MQM (Freitag et al., 2021). A target that is no translation at all weighs 25, wrong punctuation 0.1."""
_MQM = ("source", "target", "system", "rater", "category", "severity", "doc", "globalSegId")
_FINE_GRAINED = ("question", *(f"prediction {n}" for n in range(1, 5)), "feedback", "preference", "annotator")


def read(rows: Sequence[SourceRow], settings: Settings) -> Told:
    """The judgements in the rows."""
    known = [row.row for row in rows if isinstance(row.row, Mapping) and tool_of(row.row) == NAME]
    reader, used = (_mqm, _MQM) if "severity" in known[0] else (_fine_grained, _FINE_GRAINED)
    columns = list(dict.fromkeys(name for row in known for name in row))
    there = {name: name for name in columns if name in used}
    return Told(list(reader(known)), Account(there, tuple(name for name in columns if name not in used)))


def _mqm(rows: Sequence[Row]) -> Iterator[Outcome]:
    """Translations with marked errors (MQM), one error a row; what is missing in the translation is marked at its end."""
    by_rater: dict[tuple[str, ...], list[Row]] = defaultdict(list)
    for row in rows:
        if row["severity"] == "HOTW-test":
            yield "checks of the rater's attention"
        else:
            by_rater[tuple(str(row.get(name, "")) for name in ("system", "doc", "globalSegId", "rater"))].append(row)
    for (system, doc, segment, rater), errors in by_rater.items():
        plain = lambda name, row=errors[0]: re.sub("</?v>", "", row[name]).strip()
        item = Item(plain("source"), [(plain("target"), system)], {"doc": doc, "segment": segment})
        spans = [_error(row, len(item.responses[0][0])) for row in errors if row["severity"].lower() in MQM_POINTS]
        yield Judgement("spans", item, rater, {"spans": spans})


def _error(row: Row, length: int) -> dict[str, Any]:
    before, marked, rest = row["target"].partition("<v>")
    start, end = (len(before), len(before) + len(rest.partition("</v>")[0])) if marked else (length, length)
    points = MQM_POINTS[row["severity"].lower()]
    category = row["category"]
    weight = (
        25.0
        if category.startswith("Non-translation")
        else 0.1
        if points == 1 and category == "Fluency/Punctuation"
        else points
    )
    return {"start": min(start, length), "end": min(end, length), "category": category, "weight": weight}


def _fine_grained(rows: Sequence[Row]) -> Iterator[Outcome]:
    """Fine-grained RLHF: errors marked in the first of four predictions, and all six pairs of them compared."""
    for row in rows:
        texts, annotator = [row[f"prediction {n}"] for n in range(1, 5)], str(row.get("annotator") or UNKNOWN)
        for (i, j), choice in zip(combinations(range(4), 2), row["preference"], strict=True):
            item = Item(row["question"], [(texts[i], None), (texts[j], None)])
            yield Judgement("pair", item, annotator, pair({1: 0, 2: 1}.get(choice)))
        spans = [
            {"start": error["start"], "end": error["end"], "category": error["error type"]}
            for error in row["feedback"]["errors"]
        ]
        yield Judgement("spans", Item(row["question"], [(texts[0], None)]), annotator, {"spans": spans})
