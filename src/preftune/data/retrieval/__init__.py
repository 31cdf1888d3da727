"""Retrieval-augmented generation (RAG): the passages that match a question are put into the system turn.

Training, evaluation and serving all get their context here. The turn records its passages and their sources as data,
and its original text, so that a prompt keeps its identity when the documents change.
"""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from preftune.data.formats.files import BUNDLED_PREFIX, find_bundled_sample
from preftune.data.formats.identity import record_id, without_retrieved_context
from preftune.data.formats.turns import as_turns
from preftune.data.records import PASSAGES, RETRIEVAL_KEY, Example, Message
from preftune.data.retrieval.chunking import Passage, estimate_tokens
from preftune.data.retrieval.embeddings import Embedder, get_embedding_model, open_embedder
from preftune.data.retrieval.loading import PARSER_REVISION, LoadedDocument, load_documents
from preftune.data.retrieval.search import SEARCH_REVISION, HybridIndex, build_queries
from preftune.errors import UserError
from preftune.language import t
from preftune.text import count_words, is_chinese, read_text

TOP_K = 4
"""Maximum passages per question."""
MAX_CONTEXT_TOKENS = 640
"""The token budget of a question's passages, with their heading paths."""
MIN_RELATIVE_SCORE = 0.4
"""Passages that score no more than this share of the best score are left out."""
MAX_WORDS_WITHOUT_SEARCH = 90
"""Documents with at most this many words in total are put into every prompt, without a search."""
FALLBACK_REPLY_FILE = "not-known.txt"
"""The file with the fallback reply, which the assistant gives if the documents have no answer."""
METHOD_HASH_KEY = "facts.retrieval"
"""The name of the retrieval method's hash among a run's inputs. Runs of releases until c55b97f5 have none."""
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


class Retriever:
    """A retriever over a folder of documents, or one document. Edits take effect from the next question on.

    `embedding_model` is a Hub name or a folder, None for BM25 alone, or "auto" for `$PREFTUNE_EMBEDDING_MODEL` and
    otherwise the default model.
    """

    def __init__(self, path: Path, *, embedding_model: str | None = "auto") -> None:
        self.path = path
        self.embedding_model = get_embedding_model() if embedding_model == "auto" else embedding_model
        self.are_few = False
        """Whether the documents are short enough to go into every prompt."""
        self._states: list[tuple[Path, int, int]] = []
        self._documents: dict[tuple[Path, int, int], LoadedDocument] = {}
        self._all: list[Passage] = []
        self._indexed: tuple[list[Passage], HybridIndex] | None = None
        self._lock = threading.RLock()
        self._index_lock = threading.Lock()  # separate, so that the documents can be listed while they are indexed
        self.passages()

    @property
    def notices(self) -> list[str]:
        """Messages about documents that were not read or read in part, and about a fallback to BM25."""
        return [*self._describe_documents(), *self.describe_fallback()]

    def describe_fallback(self) -> list[str]:
        """Return a notice if the embedding model is unavailable."""
        if not isinstance(self._embedder, UserError):
            return []
        text = "Retrieval uses keywords only (BM25), so it misses questions in other words. {error}"
        return [t(text, self._embedder.message)]

    def _describe_documents(self) -> list[str]:
        notices = []
        for (file, _, _), document in self._documents.items():
            if document.error:
                notices.append(t("Not read: {error}", document.error.message))
            notices += [t("{where}: {what}", str(file), notice) for notice in document.notices]
        return notices

    @property
    def _embedder(self) -> Embedder | UserError | None:
        if self.embedding_model is None or self.are_few:
            return None
        return open_embedder(self.embedding_model)

    def passages(self) -> list[Passage]:
        """Return all passages, reloading documents that changed. Raises `UserError` if there are none."""
        with self._lock:
            states = []
            for file in self._files():
                with suppress(FileNotFoundError):  # deleted since it was listed
                    status = file.stat()
                    states.append((file, status.st_mtime_ns, status.st_size))
            if states != self._states:
                self._reload(states)
            if self._all:
                return self._all
            for document in self._documents.values():
                if document.error and self.path.is_file():
                    raise document.error
            fix = " ".join(self._describe_documents()) or "Give a folder with documents, or one of them."
            raise UserError("there are no facts here", where=str(self.path), fix=fix)

    def _reload(self, states: list[tuple[Path, int, int]]) -> None:
        changed = [state for state in states if state not in self._documents]
        known = self._documents | dict(zip(changed, self._load([file for file, _, _ in changed]), strict=True))
        self._documents = {state: known[state] for state in states}
        self._all = [passage for document in self._documents.values() for passage in document.passages]
        self._states = states
        self.are_few = sum(count_words(str(passage)) for passage in self._all) <= MAX_WORDS_WITHOUT_SEARCH

    def _load(self, files: Sequence[Path]) -> list[LoadedDocument]:
        return load_documents(files)

    def _files(self) -> list[Path]:
        if not self.path.exists():
            raise UserError(
                "no such file or directory", where=str(self.path), fix="Give a folder with documents, or one of them."
            )
        if self.path.is_file():
            return [self.path]
        return list_document_files(self.path)

    def build_index(self) -> tuple[list[Passage], HybridIndex]:
        """Return the current passages and their index. Call it early to spare the first question the wait."""
        with self._index_lock:
            passages = self.passages()
            if self._indexed is None or self._indexed[0] is not passages:
                embedder = self._embedder if isinstance(self._embedder, Embedder) else None
                self._indexed = (passages, HybridIndex(list(map(str, passages)), embedder))
            return self._indexed

    def about(self, question: str, without: Sequence[Passage] = (), previous: str = "") -> list[Passage]:
        """Retrieve the best passages for a question in document order, or all if there are few. Skips `without`.

        `previous` is the question before, which a follow-up such as "And how long does it take?" needs.
        """
        passages = self.passages()
        if self.are_few:
            return [passage for passage in passages if passage not in without]
        passages, index = self.build_index()
        scores = index.scores(question, previous)
        if without:
            scores[[position for position, passage in enumerate(passages) if passage in without]] = 0
        return [passages[position] for position in sorted(_select_passages(passages, scores))]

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
        question, previous = _get_last_questions(turns)
        if found is None:
            found = self.about(question, previous=previous)
        return (self.system_turn(question, found, before), *turns)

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

    def add_context_to_records(self, examples: Sequence[Example]) -> tuple[Example, ...]:
        """Add context to a dataset. Its questions are embedded in batches and cached, with a progress meter."""
        if examples and isinstance(self._embedder, Embedder):
            conversations = [_get_last_questions(as_turns(example.prompt)) for example in examples]
            queries = [query for questions in conversations for query in build_queries(*questions)]
            self._embedder.embed_questions(queries, store=True)
        return tuple(map(self.add_context_to_record, examples))

    def fingerprint(self, name: str) -> dict[str, str]:
        """Return the hashes that must match when a run is resumed: of the documents `name`, and of the method."""
        model = self.embedding_model if isinstance(self._embedder, Embedder) else None
        return {name: self.sha256, METHOD_HASH_KEY: hash_method(model)}

    @property
    def sha256(self) -> str:
        """A hash of all passages and the fallback reply."""
        return hashlib.sha256("\n\n".join([self.not_known(), *map(str, self.passages())]).encode()).hexdigest()


def _select_passages(passages: Sequence[Passage], scores: np.ndarray) -> list[int]:
    """Return the positions of the best distinct passages within the token budget. The best one always fits."""
    threshold = MIN_RELATIVE_SCORE * scores.max()
    selected: dict[str, int] = {}
    tokens = 0
    for position in np.argsort(-scores, kind="stable"):
        if len(selected) == TOP_K or scores[position] <= threshold:
            break
        text = str(passages[position])
        if text in selected:
            continue
        tokens += estimate_tokens(text)
        if selected and tokens > MAX_CONTEXT_TOKENS:
            break
        selected[text] = int(position)
    return list(selected.values())


def _get_last_questions(turns: Sequence[Message]) -> tuple[str, str]:
    """Return the last user message and the one before it, empty if there is none."""
    questions = ["", "", *(turn.content for turn in turns if turn.role == "user")]
    return questions[-1], questions[-2]


def hash_method(embedding_model: str | None) -> str:
    """Return the hash of the retrieval method with this embedding model, or with BM25 alone."""
    return hashlib.sha256(f"{PARSER_REVISION} {SEARCH_REVISION} {embedding_model}".encode()).hexdigest()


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
    return Retriever(locate_documents(path))


def locate_documents(path: str | Path) -> Path:
    """Return the folder or file that a `facts` argument names."""
    if str(path).startswith(BUNDLED_PREFIX):
        return find_bundled_sample(str(path)).with_suffix("")
    return Path(path).expanduser()
