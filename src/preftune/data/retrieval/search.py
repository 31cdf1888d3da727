"""Hybrid search: embeddings match meaning, and BM25 matches names, codes and misspelled words.

BM25 runs over character n-grams, which also handle compounds, inflections and Chinese without a stemmer.
"""

from __future__ import annotations

import hashlib
import re
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np

from preftune.data.retrieval.embeddings import Embedder
from preftune.home import cache_home
from preftune.text import FUNCTION_WORDS

SEARCH_REVISION = 1
"""Raise it when a question gets different passages. It invalidates cached indexes."""
BM25_WEIGHT = 0.2
"""The share of BM25 in a hybrid score, chosen on FeedbackQA's training and validation questions."""
CONVERSATION_WEIGHT = 0.95
"""A match with the last two questions together counts this much, relative to a match with the last one."""
_MIN_TEXTS_TO_CACHE = 1000
_MAX_CACHED_INDEXES = 8
_NGRAM_LENGTH = 3
"""N-gram length. On two companies' questions, trigrams matched whole words' recall in English and beat it in German."""
_CHINESE_STOP_WORDS = re.compile(
    "请问|你们|我们|有没有|是不是|能不能|可不可以|可以|多少钱?|多长时间|多久|什么时候|什么|"
    "哪[里儿些个天]|几[点天个]|怎么样?|是谁|[吗呢吧的了]"
)
"""Chinese stop words. They need a pattern, because no spaces surround them."""
_TERM = re.compile(r"[\u3040-\u30ff\u3400-\u9fff]+|[^\W\u3040-\u30ff\u3400-\u9fff]+")


class HybridIndex:
    """An index that combines BM25 with cosine similarity, or uses BM25 alone if there is no embedder."""

    def __init__(self, texts: Sequence[str], embedder: Embedder | None) -> None:
        self._bm25 = BM25Index(texts)
        self._embedder = embedder
        self._vectors = embedder.embed_passages(texts) if embedder else None

    def scores(self, question: str, previous: str = "") -> np.ndarray:
        """Return each text's score from 0 to 1. `previous` is the question before, which a follow-up refers to."""
        if self._embedder is None:
            # A follow-up's own words match only by chance, so one query has both questions. The last counts twice.
            return self._score_query(" ".join([question, previous, question]))
        alone, *in_conversation = map(self._score_query, build_queries(question, previous))
        if not in_conversation:
            return alone
        # The maximum keeps the best passages of both readings: a follow-up, and a change of topic.
        return np.maximum(alone, CONVERSATION_WEIGHT * in_conversation[0])

    def _score_query(self, query: str) -> np.ndarray:
        lexical = self._bm25.scores(query)
        lexical = lexical / (lexical.max() or 1.0)
        if self._embedder is None or self._vectors is None:
            return lexical
        similarity = self._vectors @ self._embedder.embed_questions([query])[0]
        semantic = (similarity - similarity.min()) / (np.ptp(similarity) or 1.0)
        return BM25_WEIGHT * lexical + (1 - BM25_WEIGHT) * semantic


def build_queries(question: str, previous: str) -> list[str]:
    """Return the question and, in a conversation, the question with the one before it."""
    if not previous:
        return [question]
    return [question, f"{previous} {question}"]


class BM25Index:
    """A BM25 index over the character n-grams of texts. Large ones are cached on disk."""

    def __init__(self, texts: Sequence[str]) -> None:
        import bm25s

        folder = _get_cache_folder(texts, bm25s.__version__)
        with suppress(OSError, ValueError, EOFError):
            self._index = bm25s.BM25.load(folder, allow_pickle=False)
            return
        self._index = bm25s.BM25()
        terms = list(map(extract_ngrams, texts))
        if not any(terms):  # bm25s needs a vocabulary, and these texts are all stop words
            terms[0] = ["<>"]
        self._index.index(terms, show_progress=False)
        if len(texts) >= _MIN_TEXTS_TO_CACHE:
            with suppress(OSError):
                _store_index(self._index, folder)

    def scores(self, question: str) -> np.ndarray:
        """Return each text's BM25 score for the question; 0 if they share no n-gram."""
        terms = [part for part in extract_ngrams(question) if part in self._index.vocab_dict]
        if not terms:
            return np.zeros(self._index.scores["num_docs"])
        return np.asarray(self._index.get_scores(terms))


def _get_cache_folder(texts: Sequence[str], version: str) -> Path:
    key = "\0".join([str(SEARCH_REVISION), version, *texts])
    return cache_home() / "retrieval" / "bm25" / hashlib.sha256(key.encode()).hexdigest()


def _store_index(index: Any, folder: Path) -> None:
    """Save an index atomically, and delete the oldest ones: every edit of a document makes a new one."""
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent) as temporary:
        index.save(Path(temporary, "index"), allow_pickle=False, show_progress=False)
        Path(temporary, "index").rename(folder)
    newest_first = sorted(folder.parent.iterdir(), key=lambda path: -path.stat().st_mtime)
    for old in newest_first[_MAX_CACHED_INDEXES:]:
        shutil.rmtree(old)


def extract_ngrams(text: str) -> list[str]:
    """Return the character n-grams of the content words; bigrams for Chinese and Japanese."""
    words = _TERM.findall(_CHINESE_STOP_WORDS.sub(" ", text.casefold()))
    return [part for word in words for part in _word_ngrams(word)]


@lru_cache(maxsize=1 << 17)
def _word_ngrams(word: str) -> tuple[str, ...]:
    if word in FUNCTION_WORDS:
        return ()
    if word[0] >= "\u3040":
        size = 2
    else:
        size = _NGRAM_LENGTH
        word = f"<{word}>"
    return tuple(word[start : start + size] for start in range(max(1, len(word) - size + 1)))
