"""Answers of several models to the same questions, in one file: readable while the models write them, and for any page afterwards."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from difflib import SequenceMatcher
from pathlib import Path
from typing import Any

from markupsafe import Markup, escape

from preftune.data.records import FACTS, Example
from preftune.judges.completion import without_thoughts
from preftune.runs.durable import explained, replace_file

FILE, FOLDER = "side_by_side.json", "answers"
"""In the folder of a comparison: this file, and a folder with a file of answers for each model."""
MOST_WORDS = 1500
"""Longer texts are shown without marks: comparing them takes too long."""
LEAST_IN_COMMON = 0.25
"""Texts that share less than this are shown without marks, since nearly everything would be marked."""
_WORD = re.compile(r"[\u3400-\u9fff]|[^\W\u3400-\u9fff]+\s*|\s+|[^\w\s]\s*")
_ANSWERS = re.compile(r"(.+)-[0-9a-f]{8}\.jsonl(?:\.partial)?")


@dataclass(frozen=True, slots=True)
class Given:
    """One answer."""

    text: str
    cut: bool
    """Whether it ended at the longest length that was allowed."""

    @property
    def answer(self) -> str:
        """The text without what a reasoning model thinks first."""
        return without_thoughts(self.text)


@dataclass(frozen=True, slots=True)
class Asked:
    """A question with the answer of each model, None where it is not written yet."""

    id: str
    prompt: Any
    """A text, or turns with `role` and `content`."""
    answers: tuple[Given | None, ...]

    @property
    def question(self) -> str:
        """What the models answered: the last turn."""
        return self.prompt if isinstance(self.prompt, str) else str(self.prompt[-1]["content"])


@dataclass(frozen=True)
class SideBySide:
    """All questions and answers. `facts` are what the command noted about them."""

    models: tuple[str, ...]
    asked: tuple[Asked, ...]
    finished: bool
    facts: Mapping[str, Any]

    @property
    def written(self) -> int:
        """How many answers there are."""
        return sum(one is not None for asked in self.asked for one in asked.answers)


def write(folder: Path, models: Sequence[str], records: Sequence[Example], *, finished: bool, **facts: Any) -> None:
    """Note the questions before the models answer, and with `finished` the records with an answer of each model."""
    rows = [
        {
            "id": record.id,
            "prompt": _prompt(record),
            "answers": [{"text": one.text, "cut": not one.finished} for one in record.responses] if finished else [],
        }
        for record in records
    ]
    _store(folder, {"models": list(models), "finished": finished, "facts": facts, "asked": rows})


def _prompt(record: Example) -> Any:
    """The prompt as JSON. A system turn with facts also says where these are from."""
    if isinstance(record.prompt, str):
        return record.prompt
    told = lambda turn: {FACTS: turn.extra[FACTS]} if FACTS in turn.extra else {}
    return [{"role": turn.role, "content": turn.content, **told(turn)} for turn in record.prompt]


def write_again(folder: Path, found: SideBySide) -> None:
    """Write into another folder what `read` gave."""
    _store(folder, asdict(found))


def _store(folder: Path, content: Mapping[str, Any]) -> None:
    with explained("writing the answers", folder):
        folder.mkdir(parents=True, exist_ok=True)
        replace_file(folder / FILE, json.dumps({"format": 1, **content}, ensure_ascii=False).encode("utf-8", "replace"))


def read(folder: Path) -> SideBySide | None:
    """What there is so far; None before the models were asked."""
    file = folder / FILE
    if not file.is_file():
        return None
    content = json.loads(file.read_bytes())
    models = tuple(content["models"])
    if content["finished"]:
        asked = tuple(
            Asked(row["id"], row["prompt"], tuple(Given(**one) for one in row["answers"])) for row in content["asked"]
        )
        return SideBySide(models, asked, True, content["facts"])
    written = {name: dict(_so_far(folder / FOLDER, name)) for name in models}
    asked = tuple(
        Asked(row["id"], row["prompt"], tuple(written[name].get(row["id"]) for name in models))
        for row in content["asked"]
    )
    return SideBySide(models, asked, False, content["facts"])


def _so_far(folder: Path, model: str) -> Iterator[tuple[str, Given]]:
    """The first answer to each question, by its id, from the file that the model's answers are written to."""
    name = model.replace("/", "-")
    files = [file for file in folder.glob("*.jsonl*") if (match := _ANSWERS.fullmatch(file.name)) and match[1] == name]
    for line in max(files, key=lambda file: file.stat().st_mtime).read_bytes().splitlines() if files else ():
        try:
            row = json.loads(line)
        except ValueError:  # the last line is still being written
            continue
        if "responses" in row:
            yield row["id"], Given(row["responses"][0]["text"], not row["responses"][0].get("finished", True))
        elif row.get("number") == 0:
            yield row["prompt"], Given(row["text"], row.get("finish") == "length" or "cut" in row.get("why", ""))


def marked(first: str, second: str) -> tuple[Markup, Markup]:
    """Both texts as HTML, with `<mark>` around what differs."""
    a, b = _WORD.findall(first), _WORD.findall(second)
    matcher = SequenceMatcher(None, [word.strip() for word in a], [word.strip() for word in b], autojunk=False)
    if (
        max(len(a), len(b)) > MOST_WORDS
        or first == second
        or matcher.quick_ratio() < LEAST_IN_COMMON
        or matcher.ratio() < LEAST_IN_COMMON
    ):
        return escape(first), escape(second)
    left, right = Markup(), Markup()
    for kind, i, i_end, j, j_end in matcher.get_opcodes():
        left += _part("".join(a[i:i_end]), kind != "equal")
        right += _part("".join(b[j:j_end]), kind != "equal")
    return left, right


def _part(text: str, differs: bool) -> Markup:
    words = text.rstrip()
    return Markup("<mark>{}</mark>{}").format(words, text[len(words) :]) if differs and words else escape(text)
