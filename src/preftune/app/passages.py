"""Show annotators the passages retrieved for a question, and find the phrases that an answer copied from them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from preftune.data.records import RETRIEVAL_KEY
from preftune.data.retrieval import get_context_passages, message_with_context
from preftune.text import FUNCTION_WORDS, count_words

COLLAPSE_ABOVE_WORDS = 90
"""Passages with more words than this in total are collapsed at first."""
_CONJUNCTIONS = frozenset(("and", "or", "but", "not", "und", "oder", "aber", "nicht", "et", "ou", "y", "和", "或"))
_IDEOGRAPHS = r"\u3040-\u30ff\u3400-\u9fff"
_WORD = re.compile(rf"[{_IDEOGRAPHS}]|[^\W{_IDEOGRAPHS}]+(?:[.,'’-][^\W{_IDEOGRAPHS}]+)*")


@dataclass(frozen=True)
class ShownPassages:
    """The passages retrieved for a question and their documents' names. Empty if no document was relevant."""

    passages: Sequence[str]
    sources: Sequence[str]

    @property
    def is_long(self) -> bool:
        """Whether the passages would push the answers out of view."""
        return sum(map(count_words, self.passages)) > COLLAPSE_ABOVE_WORDS


def passages_in_prompt(prompt: Any) -> ShownPassages | None:
    """Return the retrieved passages in a stored prompt, or None if it was built without retrieval."""
    if not isinstance(prompt, list):
        return None
    for turn in prompt:
        if RETRIEVAL_KEY in turn:
            return ShownPassages(get_context_passages(message_with_context(turn)), turn[RETRIEVAL_KEY]["sources"])
    return None


def find_copied_phrases(answer: str, prompt: Any) -> list[str]:
    """Return the longest word sequences that an answer shares with the passages and that add to the question."""
    retrieved = passages_in_prompt(prompt)
    if retrieved is None:
        return []
    passages = [f" {' '.join(_split_words(passage))} " for passage in retrieved.passages]
    uninformative = {*FUNCTION_WORDS, *_CONJUNCTIONS}
    for turn in prompt:
        if turn["role"] == "user":
            uninformative.update(_split_words(turn["content"]))
    words = _split_words(answer)
    phrases = []
    start = 0
    while start < len(words):
        end = start
        while end < len(words) and any(f" {' '.join(words[start : end + 1])} " in text for text in passages):
            end += 1
        informative = [index for index in range(start, end) if words[index] not in uninformative]
        # A single short word is no evidence of copying.
        if len(informative) > 1 or any(len(words[index]) > 4 or words[index][0].isdigit() for index in informative):
            phrases.append(" ".join(words[informative[0] : informative[-1] + 1]))
        start = max(end, start + 1)
    return list(dict.fromkeys(phrases))


def _split_words(text: str) -> list[str]:
    return _WORD.findall(text.lower())
