"""Records as a line of text each, so that a table of tests says what is read."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from preftune.data.formats import read
from preftune.data.records import Comparison, Example, Response


def shown(example: Example) -> str:
    """`Hi / Sure?: Hello! =5 #1 @gpt + | Go. (a>b) by Ann`: turns, responses with score, rank, model and label, comparisons."""
    turns = [example.prompt] if isinstance(example.prompt, str) else [turn.content for turn in example.prompt]
    compared = f" ({', '.join(map(_comparison, example.comparisons))})" if example.comparisons else ""
    by = f" by {example.annotator}" if example.annotator else ""
    return f"{' / '.join(turns)}: {' | '.join(map(_response, example.responses))}{compared}{by}"


def _response(one: Response) -> str:
    marks = {"=": None if one.score is None else _number(one.score), "#": one.rank, "@": one.meta.get("model")}
    label = {None: [], True: ["+"], False: ["-"]}[one.label]
    return " ".join([one.text, *(f"{sign}{value}" for sign, value in marks.items() if value is not None), *label])


def _number(score: Any) -> str:
    return (
        ",".join(f"{name}:{value:g}" for name, value in score.items()) if isinstance(score, Mapping) else f"{score:g}"
    )


def _comparison(one: Comparison) -> str:
    sides = "abcd"[one.first], "abcd"[one.second]
    said = {1.0: ">".join(sides), 0.0: ">".join(sides[::-1]), 0.5: "=".join(sides)}.get(
        one.outcome, f"{'>'.join(sides)} {one.outcome:g}"
    )
    return f"{one.annotator}: {said}" if one.annotator else said


def records(folder: Path, content: str | list[Any] | dict[str, Any], **options: Any) -> list[str]:
    """What is read of a table, or of rows in JSON."""
    path = folder / ("table.csv" if isinstance(content, str) else "rows.json")
    path.write_bytes((content if isinstance(content, str) else json.dumps(content)).encode())
    return [shown(example) for example in read(path, **options).examples]
