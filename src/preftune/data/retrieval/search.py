"""Lexical retrieval with BM25 over character n-grams, which also match German compounds, inflections and Chinese.

Within the retrieved passages, lines are ranked by their IDF-weighted coverage of the question.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Sequence
from functools import lru_cache

import numpy as np

from preftune.text import FUNCTION_WORDS

_NGRAM_LENGTH = 3
"""N-gram length. On two companies' questions, trigrams matched whole words' recall in English and beat it in German."""
_CHINESE_STOP_WORDS = re.compile(
    "请问|你们|我们|有没有|是不是|能不能|可不可以|可以|多少钱?|多长时间|多久|什么时候|什么|"
    "哪[里儿些个天]|几[点天个]|怎么样?|是谁|[吗呢吧的了]"
)
"""Chinese stop words. They need a pattern, because no spaces surround them."""
_TERM = re.compile(r"[\u3040-\u30ff\u3400-\u9fff]+|[^\W\u3040-\u30ff\u3400-\u9fff]+")


class BM25Index:
    """A BM25 index over the character n-grams of texts."""

    def __init__(self, texts: Sequence[str]) -> None:
        import bm25s

        self._index = bm25s.BM25()
        self._index.index(list(map(extract_ngrams, texts)), show_progress=False)

    def scores(self, question: str) -> np.ndarray:
        """Return each text's BM25 score for the question; 0 if they share no n-gram."""
        terms = [part for part in extract_ngrams(question) if part in self._index.vocab_dict]
        if not terms:
            return np.zeros(self._index.scores["num_docs"])
        return np.asarray(self._index.get_scores(terms))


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


def compute_question_coverage(question: str, lines: Sequence[str]) -> list[float]:
    """Return the share of the question's n-grams that each line covers, weighted by inverse document frequency."""
    query = set(extract_ngrams(question))
    line_terms = [set(extract_ngrams(line)) for line in lines]
    frequency = Counter(term for terms in line_terms for term in terms & query)
    idf = {}
    for term in sorted(query):
        idf[term] = math.log(1 + (len(lines) - frequency[term] + 0.5) / (frequency[term] + 0.5))
    total = sum(idf.values()) or 1.0
    coverage = []
    for terms in line_terms:
        coverage.append(sum(weight for term, weight in idf.items() if term in terms) / total)
    return coverage
