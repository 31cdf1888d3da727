"""What a team knows. The passages of its documents that fit a question stand in the system turn: everybody who asks a model gets them here.

The turn remembers its sources and how it was before. So a question stays the same one when the documents change.
"""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from preftune.data.facts.documents import Passage, as_now
from preftune.data.facts.search import Index
from preftune.data.formats.files import BUNDLED, bundled
from preftune.data.formats.identity import record_id, without_facts
from preftune.data.formats.turns import as_turns
from preftune.data.records import FACTS, Example, Message
from preftune.errors import UserError
from preftune.language import t
from preftune.text import is_chinese, length, read_text

MOST = 4
"""Passages that stand before a question. For 90 questions to two companies the right one was among them each time."""
FITS = 0.4
"""A passage that fits a question less than so much of the best one is left out."""
FEW = 90
"""Words. Facts that have no more stand before each question, without a search."""
NOT_KNOWN = "not-known.txt"
"""The file of a folder with what the assistant says where the facts have no answer."""
_SENTENCE = {False: "I don't know that. I'll ask a colleague.", True: "这个我不清楚，我去问一下同事。"}
_TOLD = {
    False: 'We answer questions about anything else like this: "{not_known}"\n\nThese are the facts:\n\n{facts}\n\n'
    "Answer the question with them, briefly and in its language.",
    True: "与以下资料无关的问题，我们这样回答：“{not_known}”\n\n以下是资料：\n\n{facts}\n\n请根据这些资料简短地回答问题。",
}
"""Behind the facts the sentence for all else is too near: small models then say it also where the facts have an answer."""
_NOTHING = {False: 'You know nothing about this. Say: "{not_known}"', True: "你没有这方面的资料。请说：“{not_known}”"}


@dataclass
class Facts:
    """The documents in a folder, or one document. What changed in them holds from the next question on."""

    path: Path
    notices: list[str] = field(default_factory=list)
    """Documents that are not read, and why."""
    are_few: bool = False
    """Whether all of them stand before each question."""

    def __post_init__(self) -> None:
        self._states: list[tuple[Path, int, int]] = []
        self._lock = threading.RLock()
        self.passages()

    def passages(self) -> list[Passage]:
        """All passages, as the documents are now. Raises UserError if there are none."""
        with self._lock:
            states = [(file, file.stat().st_mtime_ns, file.stat().st_size) for file in self._files()]
            if states != self._states or not states:
                self.notices = []
                found = [passage for state in states for passage in self._passages(state)]
                if not found:
                    fix = " ".join(self.notices) or "Give a folder with documents, or one of them."
                    raise UserError("there are no facts here", where=str(self.path), fix=fix)
                self._all, self._index, self._states = found, Index(list(map(str, found))), states
                self.are_few = sum(length(str(passage)) for passage in found) <= FEW
            return self._all

    def _files(self) -> list[Path]:
        if not self.path.exists():
            raise UserError(
                "no such file or directory", where=str(self.path), fix="Give a folder with documents, or one of them."
            )
        if self.path.is_file():
            return [self.path]
        return files_in(self.path)

    def _passages(self, state: tuple[Path, int, int]) -> list[Passage]:
        found = as_now(*state)
        if not isinstance(found, UserError):
            return found
        if self.path.is_file():
            raise found
        self.notices.append(t("Not read: {error}", found))
        return []

    def about(self, question: str, without: Sequence[Passage] = ()) -> list[Passage]:
        """The passages that fit a question best, in the order of the documents; all where there are few. Some may be left out."""
        with self._lock:  # somebody may replace a document meanwhile
            every, fits = self.passages(), self._index.scores(question)
        fits[[at for at, one in enumerate(every) if one in without] if without else []] = 0
        best = range(len(every)) if self.are_few else sorted(np.argsort(-fits, kind="stable")[:MOST])
        return [every[at] for at in best if fits[at] > FITS * fits.max() or (self.are_few and every[at] not in without)]

    def not_known(self, question: str = "") -> str:
        """What the assistant says where the facts have no answer: the team's own sentence, or ours in the language of the question."""
        own = self.path / NOT_KNOWN
        return (read_text(own).strip() if own.is_file() else "") or _SENTENCE[is_chinese(question)]

    def system_turn(self, question: str, found: Sequence[Passage], before: str = "") -> Message:
        """The system turn with these passages, behind the text that it had `before`."""
        chinese = is_chinese(question)
        told = (_TOLD if found else _NOTHING)[chinese].format(
            facts="\n\n".join(map(str, found)), not_known=self.not_known(question)
        )
        sources = list(dict.fromkeys(passage.source for passage in found))
        return Message(
            "system", f"{before}\n\n{told}" if before else told, {FACTS: {"before": before, "sources": sources}}
        )

    def tell(self, turns: Sequence[Message], found: Sequence[Passage] | None = None) -> tuple[Message, ...]:
        """The conversation with the facts for its last question, instead of those that it had. `found` are other passages to tell."""
        turns = without_facts(turns)
        before, turns = (turns[0].content, turns[1:]) if turns and turns[0].role == "system" else ("", turns)
        asked = [turn.content for turn in turns if turn.role == "user"] or [""]
        question = " ".join([asked[-1], *asked[-2:]])  # "And how long does it take?" is about what was asked before
        return (self.system_turn(asked[-1], self.about(question) if found is None else found, before), *turns)

    def tell_plain(self, turns: Sequence[Mapping[str, Any]]) -> tuple[list[dict[str, Any]], list[str]]:
        """The same for turns as JSON, and the documents that the facts are from."""
        first, *rest = self.tell([Message(turn["role"], turn["content"], {**turn}) for turn in turns])
        return [{"role": first.role, "content": first.content}, *(dict(turn.extra) for turn in rest)], sources(first)

    def whole(self) -> str:
        """The text of a system turn with all facts, for programs that search nothing."""
        every = self.passages()
        return self.system_turn(" ".join(map(str, every)), every).content

    def told(self, example: Example) -> Example:
        """The record with the facts for its question."""
        example = replace(example, prompt=self.tell(as_turns(example.prompt)))
        return replace(example, id=record_id(example))

    @property
    def sha256(self) -> str:
        """A hash of all that they say."""
        return hashlib.sha256("\n\n".join([self.not_known(), *map(str, self.passages())]).encode()).hexdigest()


def files_in(folder: Path) -> list[Path]:
    """The documents in a folder, read or not."""
    return [
        file
        for file in sorted(folder.rglob("*"))
        if file.is_file() and file.name[0] not in ".~" and file.name != NOT_KNOWN
    ]


def sources(turn: Message) -> list[str]:
    """The documents that the facts in a system turn are from."""
    return list(turn.extra.get(FACTS, {}).get("sources", ()))


def passages_in(turn: Message) -> list[str]:
    """The passages that a system turn tells, as texts."""
    for told in _TOLD.values():
        start, end = told.partition("{not_known}")[2].split("{facts}")
        if start in turn.content and end in turn.content:
            return turn.content.partition(start)[2].rpartition(end)[0].split("\n\n")
    return []


@cache
def open_facts(path: str | Path) -> Facts:
    """The facts in a folder or a file, or those of a bundled sample: `sample:coffee`. Raises UserError if there are none."""
    return Facts(bundled(str(path)).with_suffix("") if str(path).startswith(BUNDLED) else Path(path).expanduser())
