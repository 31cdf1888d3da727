"""Several models' responses to the same prompts, in one file that is readable during and after generation."""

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

FILE = "side_by_side.json"
FOLDER = "answers"
"""The subfolder of a comparison that has one file of responses per model."""
MOST_WORDS = 1500
"""Longer texts are shown without highlights, because the diff takes too long."""
LEAST_IN_COMMON = 0.25
"""Less similar texts are shown without highlights, because nearly everything would be highlighted."""
_WORD = re.compile(r"[\u3400-\u9fff]|[^\W\u3400-\u9fff]+\s*|\s+|[^\w\s]\s*")
_ANSWERS = re.compile(r"(.+)-[0-9a-f]{8}\.jsonl(?:\.partial)?")


@dataclass(frozen=True, slots=True)
class Given:
    """One model's response."""

    text: str
    cut: bool
    """Whether it was truncated at the length limit."""

    @property
    def answer(self) -> str:
        """The text without reasoning."""
        return without_thoughts(self.text)


@dataclass(frozen=True, slots=True)
class Asked:
    """A question with each model's response, or None where it has not been generated yet."""

    id: str
    prompt: Any
    """A text, or turns with `role` and `content`."""
    answers: tuple[Given | None, ...]

    @property
    def question(self) -> str:
        """The text of the last turn."""
        if isinstance(self.prompt, str):
            return self.prompt
        return str(self.prompt[-1]["content"])


@dataclass(frozen=True)
class SideBySide:
    """All questions and responses. `facts` is the metadata that the command stored with them."""

    models: tuple[str, ...]
    asked: tuple[Asked, ...]
    finished: bool
    facts: Mapping[str, Any]

    @property
    def written(self) -> int:
        """The number of responses generated so far."""
        return sum(answer is not None for row in self.asked for answer in row.answers)


def write(folder: Path, models: Sequence[str], records: Sequence[Example], *, finished: bool, **facts: Any) -> None:
    """Store the questions before generation starts or, with `finished`, the records with each model's response."""
    rows = []
    for record in records:
        answers = []
        if finished:
            answers = [{"text": response.text, "cut": not response.finished} for response in record.responses]
        rows.append({"id": record.id, "prompt": _prompt(record), "answers": answers})
    _store(folder, {"models": list(models), "finished": finished, "facts": facts, "asked": rows})


def _prompt(record: Example) -> Any:
    """Return the prompt as JSON. A system turn with retrieved passages also keeps their sources."""
    if isinstance(record.prompt, str):
        return record.prompt
    turns = []
    for turn in record.prompt:
        stored: dict[str, Any] = {"role": turn.role, "content": turn.content}
        if FACTS in turn.extra:
            stored[FACTS] = turn.extra[FACTS]
        turns.append(stored)
    return turns


def write_again(folder: Path, found: SideBySide) -> None:
    """Write the result of `read_side_by_side` into another folder."""
    _store(folder, asdict(found))


def _store(folder: Path, content: Mapping[str, Any]) -> None:
    with explained("writing the answers", folder):
        folder.mkdir(parents=True, exist_ok=True)
        replace_file(folder / FILE, json.dumps({"format": 1, **content}, ensure_ascii=False).encode("utf-8", "replace"))


def read(folder: Path) -> SideBySide | None:
    """Read the responses generated so far, or return None if generation has not started."""
    file = folder / FILE
    if not file.is_file():
        return None
    content = json.loads(file.read_bytes())
    models = tuple(content["models"])
    finished = bool(content["finished"])
    partial = {}
    if not finished:
        partial = {name: dict(_so_far(folder / FOLDER, name)) for name in models}
    rows = []
    for row in content["asked"]:
        answers: tuple[Given | None, ...]
        if finished:
            answers = tuple(Given(**answer) for answer in row["answers"])
        else:
            answers = tuple(partial[name].get(row["id"]) for name in models)
        rows.append(Asked(row["id"], row["prompt"], answers))
    return SideBySide(models, tuple(rows), finished, content["facts"])


def _so_far(folder: Path, model: str) -> Iterator[tuple[str, Given]]:
    """Yield the id of each question and its first response, from the file that the model is writing to."""
    name = model.replace("/", "-")
    files = []
    for path in folder.glob("*.jsonl*"):
        match = _ANSWERS.fullmatch(path.name)
        if match and match[1] == name:
            files.append(path)
    if not files:
        return
    newest = max(files, key=lambda file: file.stat().st_mtime)
    for line in newest.read_bytes().splitlines():
        try:
            row = json.loads(line)
        except ValueError:  # the last line is still being written
            continue
        if "responses" in row:
            yield row["id"], Given(row["responses"][0]["text"], not row["responses"][0].get("finished", True))
        elif row.get("number") == 0:
            yield row["prompt"], Given(row["text"], row.get("finish") == "length" or "cut" in row.get("why", ""))


def marked(first: str, second: str) -> tuple[Markup, Markup]:
    """Return both texts as HTML, with `<mark>` around the words that differ."""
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
    if differs and words:
        return Markup("<mark>{}</mark>{}").format(words, text[len(words) :])
    return escape(text)
