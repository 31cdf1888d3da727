"""Text degeneration metrics: n-gram repetition, distinct-n diversity, and collapse to the same opening."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence

from preftune.judges.completion import without_thoughts
from preftune.language import t

FEWEST = 4
"""Fewer responses than this with the same first word are no evidence of collapse."""
REPEATED = 0.5
"""A response with a higher repetition rate counts as degenerate."""
BROKEN = 0.1, 3
"""The fraction and the number of degenerate responses that must both be reached for a warning."""
ALIKE = 0.5
"""The fraction of responses with the same first word that triggers a warning."""
_WORD = re.compile(r"[\u3400-\u9fff]|\w+")


def words(text: str) -> list[str]:
    """Split a text into words. Each Chinese character is one word."""
    return _WORD.findall(text)


def repetition(text: str, size: int = 4) -> float:
    """Return the fraction of word n-grams (n = `size`) that already occurred earlier in the text.

    Short texts use a smaller n; otherwise one word repeated three times would have no repetition.
    """
    ngrams = _grams(text, min(size, max(1, len(words(text)) // 2)))
    return 1 - len(set(ngrams)) / len(ngrams) if ngrams else 0.0


def diversity(texts: Sequence[str], size: int = 2) -> float:
    """Return the fraction of distinct word n-grams across `texts` (arXiv:1510.03055), or NaN if there are none."""
    ngrams = [ngram for text in texts for ngram in _grams(text, size)]
    if not ngrams:
        return float("nan")
    return len(set(ngrams)) / len(ngrams)


def opening(texts: Sequence[str]) -> tuple[str, int]:
    """Return the most common first word of `texts` and its count, or ("", 0) if there is none."""
    tokenized = (words(without_thoughts(text)) for text in texts)
    counts = Counter(tokens[0].casefold() for tokens in tokenized if tokens)
    return max(counts.items(), key=lambda item: item[1], default=("", 0))


def broken(texts: Sequence[str]) -> int:
    """Count the responses that are empty or repetitive. Returns 0 below `DEGENERATE_WARNING_THRESHOLD`."""
    share, fewest = BROKEN
    count = sum(not text or repetition(text) > REPEATED for text in map(without_thoughts, texts))
    return count if count >= max(fewest, share * len(texts)) else 0


def misleading(before: Sequence[str], after: Sequence[str]) -> str:
    """Return a warning if the new responses are degenerate or begin alike and the old ones did not, otherwise "".

    An overoptimized model may say nothing, or "Yes" to everything, and both metrics and annotators may reward that.
    """
    count = broken(after)
    if count > 2 * broken(before):
        return t("{n} of {all} new answers are empty or repeat themselves.", n=count, all=len(after))
    word, count = opening(after)
    earlier = sum(words(without_thoughts(text).casefold())[:1] == [word] for text in before)
    if count < max(FEWEST, ALIKE * len(after)) or 2 * earlier > count:
        return ""
    text = (
        "{n} of {all} new answers begin with “{word}” ({before} of the old ones). "
        "Read some: do they answer their questions?"
    )
    return t(text, n=count, all=len(after), word=word, before=earlier)


def _grams(text: str, size: int) -> list[tuple[str, ...]]:
    tokens = words(text.casefold())
    return list(zip(*(tokens[start:] for start in range(size)), strict=False))
