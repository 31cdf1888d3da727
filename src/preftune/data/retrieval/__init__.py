"""Retrieval-augmented generation (RAG): the passages that match a question are put into the system turn.

Training, evaluation and serving all get their context here. The turn records its passages and their sources as data,
and its original text, so that a prompt keeps its identity when the documents change.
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

from preftune.data.formats.files import BUNDLED_PREFIX, find_bundled_sample
from preftune.data.formats.identity import record_id, without_retrieved_context
from preftune.data.formats.turns import as_turns
from preftune.data.records import PASSAGES, RETRIEVAL_KEY, Example, Message
from preftune.data.retrieval.documents import Passage, read_passages_cached
from preftune.data.retrieval.search import BM25Index
from preftune.errors import UserError
from preftune.language import t
from preftune.text import count_words, is_chinese, read_text

TOP_K = 4
"""Maximum passages per question. For 90 questions about two companies, the right one was always among them."""
MIN_RELATIVE_SCORE = 0.4
"""Passages that score no more than this share of the best score are left out."""
MAX_WORDS_WITHOUT_SEARCH = 90
"""Documents with at most this many words in total are put into every prompt, without a search."""
FALLBACK_REPLY_FILE = "not-known.txt"
"""The file with the fallback reply, which the assistant gives if the documents have no answer."""
_DEFAULT_FALLBACK_REPLY = {False: "I don't know that. I'll ask a colleague.", True: "这个我不清楚，我去问一下同事。"}
_CONTEXT_TEMPLATES = {
    False: 'We answer questions about anything else like this: "{not_known}"\n\nThese are the facts:\n\n{facts}\n\n'
    "Answer the question with them, briefly and in its language.",
    True: "与以下资料无关的问题，我们这样回答：“{not_known}”\n\n"
    "以下是资料：\n\n{facts}\n\n请根据这些资料简短地回答问题。",
}
"""Context templates, keyed by whether the question is Chinese.

The fallback reply comes first. If it follows the passages, small models give it even when these hold the answer.
"""
_NO_CONTEXT_TEMPLATES = {
    False: 'You know nothing about this. Say: "{not_known}"',
    True: "你没有这方面的资料。请说：“{not_known}”",
}
_LEGACY_DELIMITERS = (
    ('"\n\nThese are the facts:\n\n', "\n\nAnswer the question with them, briefly and in its language."),
    ("”\n\n以下是资料：\n\n", "\n\n请根据这些资料简短地回答问题。"),
)
"""The text around the passages in records that do not store them as data. Do not update it with the templates."""


class ContextTurn(dict[str, Any]):
    """A system turn as JSON for a model. Its retrieval data is an attribute, so that it is never sent along."""

    def __init__(self, message: Message) -> None:
        super().__init__(role=message.role, content=message.content)
        self.message = message


@dataclass
class Retriever:
    """A retriever over a folder of documents, or one document. Edits take effect from the next question on."""

    path: Path
    notices: list[str] = field(default_factory=list)
    """Messages about the documents that could not be read."""
    are_few: bool = False
    """Whether the documents are short enough to go into every prompt."""

    def __post_init__(self) -> None:
        self._states: list[tuple[Path, int, int]] = []
        self._lock = threading.RLock()
        self.passages()

    def passages(self) -> list[Passage]:
        """Return all passages, reloading documents that changed. Raises `UserError` if there are none."""
        with self._lock:
            states = [(file, file.stat().st_mtime_ns, file.stat().st_size) for file in self._files()]
            if states != self._states or not states:
                self.notices = []
                passages = [passage for state in states for passage in self._passages(state)]
                if not passages:
                    fix = " ".join(self.notices) or "Give a folder with documents, or one of them."
                    raise UserError("there are no facts here", where=str(self.path), fix=fix)
                self._index = BM25Index(list(map(str, passages)))
                self._all = passages
                self._states = states
                self.are_few = sum(count_words(str(passage)) for passage in passages) <= MAX_WORDS_WITHOUT_SEARCH
            return self._all

    def _files(self) -> list[Path]:
        if not self.path.exists():
            raise UserError(
                "no such file or directory", where=str(self.path), fix="Give a folder with documents, or one of them."
            )
        if self.path.is_file():
            return [self.path]
        return list_document_files(self.path)

    def _passages(self, state: tuple[Path, int, int]) -> list[Passage]:
        loaded = read_passages_cached(*state)
        if not isinstance(loaded, UserError):
            return loaded
        if self.path.is_file():
            raise loaded
        self.notices.append(t("Not read: {error}", loaded))
        return []

    def about(self, question: str, without: Sequence[Passage] = ()) -> list[Passage]:
        """Retrieve the best passages for a question in document order, or all if there are few. Skips `without`."""
        with self._lock:  # a document may be replaced concurrently
            passages = self.passages()
            scores = self._index.scores(question)
        if self.are_few:
            return [passage for passage in passages if passage not in without]
        if without:
            scores[[index for index, passage in enumerate(passages) if passage in without]] = 0
        top = sorted(np.argsort(-scores, kind="stable")[:TOP_K])
        threshold = MIN_RELATIVE_SCORE * scores.max()
        return [passages[index] for index in top if scores[index] > threshold]

    def not_known(self, question: str = "") -> str:
        """Return the fallback reply: the custom one if set, otherwise the default in the language of the question."""
        file = self.path / FALLBACK_REPLY_FILE
        custom = read_text(file).strip() if file.is_file() else ""
        return custom or _DEFAULT_FALLBACK_REPLY[is_chinese(question)]

    def system_turn(self, question: str, found: Sequence[Passage], before: str = "") -> Message:
        """Build a system turn with the passages `found`, appended to the original system text `before`."""
        templates = _CONTEXT_TEMPLATES if found else _NO_CONTEXT_TEMPLATES
        texts = [str(passage) for passage in found]
        content = templates[is_chinese(question)].format(facts="\n\n".join(texts), not_known=self.not_known(question))
        if before:
            content = f"{before}\n\n{content}"
        sources = list(dict.fromkeys(passage.source for passage in found))
        return Message("system", content, {RETRIEVAL_KEY: {"before": before, "sources": sources, PASSAGES: texts}})

    def add_context(self, turns: Sequence[Message], found: Sequence[Passage] | None = None) -> tuple[Message, ...]:
        """Add context for the last question, replacing any earlier context. `found` overrides the retrieval."""
        turns = without_retrieved_context(turns)
        before = ""
        if turns and turns[0].role == "system":
            before = turns[0].content
            turns = turns[1:]
        questions = [turn.content for turn in turns if turn.role == "user"] or [""]
        if found is None:
            # A follow-up such as "And how long does it take?" needs the previous question. The last one counts twice.
            found = self.about(" ".join([questions[-1], *questions[-2:]]))
        return (self.system_turn(questions[-1], found, before), *turns)

    def add_context_to_json(self, turns: Sequence[Mapping[str, Any]]) -> tuple[list[dict[str, Any]], list[str]]:
        """Add context to turns given as JSON, and also return the names of the source documents."""
        first, *rest = self.add_context([Message(turn["role"], turn["content"], {**turn}) for turn in turns])
        return [ContextTurn(first), *(dict(turn.extra) for turn in rest)], get_context_sources(first)

    def whole(self) -> str:
        """Return a system prompt with all passages, for programs that do no retrieval."""
        passages = self.passages()
        return self.system_turn(" ".join(map(str, passages)), passages).content

    def add_context_to_record(self, example: Example) -> Example:
        """Return the record with context for its question, and a new id."""
        example = replace(example, prompt=self.add_context(as_turns(example.prompt)))
        return replace(example, id=record_id(example))

    @property
    def sha256(self) -> str:
        """A hash of all passages and the fallback reply."""
        return hashlib.sha256("\n\n".join([self.not_known(), *map(str, self.passages())]).encode()).hexdigest()


def list_document_files(folder: Path) -> list[Path]:
    """List the documents in a folder, readable or not."""
    return [
        file
        for file in sorted(folder.rglob("*"))
        if file.is_file() and file.name[0] not in ".~" and file.name != FALLBACK_REPLY_FILE
    ]


def get_context_sources(turn: Message) -> list[str]:
    """Return the names of the documents that a system turn's context is from."""
    return list(turn.extra.get(RETRIEVAL_KEY, {}).get("sources", ()))


def get_context_passages(turn: Message) -> list[str]:
    """Return the texts of the retrieved passages in a system turn."""
    context = turn.extra.get(RETRIEVAL_KEY)
    if isinstance(context, Mapping) and PASSAGES in context:
        return list(context[PASSAGES])
    # Records stored by earlier releases have the passages only in the text.
    for start, end in _LEGACY_DELIMITERS:
        if start in turn.content and end in turn.content:
            return turn.content.partition(start)[2].rpartition(end)[0].split("\n\n")
    return []


def message_with_context(turn: Mapping[str, Any]) -> Message:
    """Convert a JSON turn, stored or prepared for a model, to a `Message` that keeps its retrieval data."""
    if isinstance(turn, ContextTurn):
        return turn.message
    extra = {RETRIEVAL_KEY: turn[RETRIEVAL_KEY]} if RETRIEVAL_KEY in turn else {}
    return Message(turn["role"], turn["content"], extra)


@cache
def open_retriever(path: str | Path) -> Retriever:
    """Open a folder, a file or a bundled sample (`sample:coffee`). Raises `UserError` if it has no passages."""
    if str(path).startswith(BUNDLED_PREFIX):
        return Retriever(find_bundled_sample(str(path)).with_suffix(""))
    return Retriever(Path(path).expanduser())
