"""Importers for published datasets with custom annotation formats: MQM translation errors and Fine-Grained RLHF."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations
from typing import Any

from preftune.data.dataset import ColumnUsage
from preftune.data.formats.files import SourceRow
from preftune.data.formats.recognise import DATA_SET, detect_annotation_tool
from preftune.feedback.annotation_rows import UNKNOWN_ANNOTATOR, Annotation
from preftune.feedback.importers.answers import ImporterResult, ImportOutcome, make_pair_value
from preftune.feedback.importers.settings import ToolSettings
from preftune.feedback.new_items import Item

Row = Mapping[str, Any]
NAME = DATA_SET
MQM_POINTS = {"major": 5.0, "minor": 1.0}
"""MQM error weights (Freitag et al., 2021). A non-translation weighs 25, and a minor punctuation error 0.1."""
_MQM_COLUMNS = ("source", "target", "system", "rater", "category", "severity", "doc", "globalSegId")
_FINE_GRAINED_COLUMNS = ("question", *(f"prediction {n}" for n in range(1, 5)), "feedback", "preference", "annotator")


def read(rows: Sequence[SourceRow], settings: ToolSettings) -> ImporterResult:
    """Read the annotations in the rows."""
    known = [row.row for row in rows if isinstance(row.row, Mapping) and detect_annotation_tool(row.row) == NAME]
    reader, used = (_read_mqm, _MQM_COLUMNS) if "severity" in known[0] else (_read_fine_grained, _FINE_GRAINED_COLUMNS)
    columns = list(dict.fromkeys(name for row in known for name in row))
    present = {name: name for name in columns if name in used}
    return ImporterResult(
        list(reader(known)), ColumnUsage(present, tuple(name for name in columns if name not in used))
    )


def _read_mqm(rows: Sequence[Row]) -> Iterator[ImportOutcome]:
    """Read MQM error spans, one error per row. An omission becomes an empty span at the end of the translation."""
    by_rater: dict[tuple[str, ...], list[Row]] = defaultdict(list)
    for row in rows:
        if row["severity"] == "HOTW-test":
            yield "checks of the rater's attention"
        else:
            by_rater[tuple(str(row.get(name, "")) for name in ("system", "doc", "globalSegId", "rater"))].append(row)
    for (system, doc, segment, rater), errors in by_rater.items():
        source = _strip_span_tags(errors[0]["source"])
        target = _strip_span_tags(errors[0]["target"])
        item = Item(source, [(target, system)], {"doc": doc, "segment": segment})
        spans = [_convert_mqm_error(row, len(target)) for row in errors if row["severity"].lower() in MQM_POINTS]
        yield Annotation("spans", item, rater, {"spans": spans})


def _strip_span_tags(text: str) -> str:
    return re.sub("</?v>", "", text).strip()


def _convert_mqm_error(row: Row, length: int) -> dict[str, Any]:
    before, marked, rest = row["target"].partition("<v>")
    start = end = length
    if marked:
        start = len(before)
        end = start + len(rest.partition("</v>")[0])
    weight = MQM_POINTS[row["severity"].lower()]
    category = row["category"]
    if category.startswith("Non-translation"):
        weight = 25.0
    elif weight == 1 and category == "Fluency/Punctuation":
        weight = 0.1
    return {"start": min(start, length), "end": min(end, length), "category": category, "weight": weight}


def _read_fine_grained(rows: Sequence[Row]) -> Iterator[ImportOutcome]:
    """Read Fine-Grained RLHF: error spans in the first of four predictions, and preferences for all six pairs."""
    for row in rows:
        texts = [row[f"prediction {n}"] for n in range(1, 5)]
        annotator = str(row.get("annotator") or UNKNOWN_ANNOTATOR)
        for (i, j), choice in zip(combinations(range(4), 2), row["preference"], strict=True):
            item = Item(row["question"], [(texts[i], None), (texts[j], None)])
            yield Annotation("pair", item, annotator, make_pair_value({1: 0, 2: 1}.get(choice)))
        spans = [
            {"start": error["start"], "end": error["end"], "category": error["error type"]}
            for error in row["feedback"]["errors"]
        ]
        yield Annotation("spans", Item(row["question"], [(texts[0], None)]), annotator, {"spans": spans})
