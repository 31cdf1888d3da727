"""What the team knows about a question, for people who judge its answers, and which words an answer took from it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from preftune.data.facts import passages_in
from preftune.data.records import FACTS, Message
from preftune.text import FUNCTION_WORDS, length

LONG = 90
"""Words of passages that are folded first."""
_LINKS = frozenset(("and", "or", "but", "not", "und", "oder", "aber", "nicht", "et", "ou", "y", "和", "或"))
_IDEOGRAPHS = r"\u3040-\u30ff\u3400-\u9fff"
_WORD = re.compile(rf"[{_IDEOGRAPHS}]|[^\W{_IDEOGRAPHS}]+(?:[.,'’-][^\W{_IDEOGRAPHS}]+)*")


@dataclass(frozen=True)
class Told:
    """The passages that stood before a question, and the names of their documents. Without any the documents say nothing about it."""

    passages: Sequence[str]
    sources: Sequence[str]

    @property
    def is_long(self) -> bool:
        """Whether they would push the answers away."""
        return sum(map(length, self.passages)) > LONG


def told(prompt: Any) -> Told | None:
    """What the model was told; None where the question has no facts."""
    turn = next((turn for turn in prompt if FACTS in turn), None) if isinstance(prompt, list) else None
    return None if turn is None else Told(passages_in(Message("system", turn["content"])), turn[FACTS]["sources"])


def taken(answer: str, prompt: Any) -> list[str]:
    """The longest runs of words that an answer has in common with what the model was told, and that say more than the question."""
    known = told(prompt)
    if known is None:
        return []
    there = [f" {' '.join(_words(passage))} " for passage in known.passages]
    asked = (
        {word for turn in prompt if turn["role"] == "user" for word in _words(turn["content"])}
        | FUNCTION_WORDS
        | _LINKS
    )
    words, found, at = _words(answer), dict[str, None](), 0
    while at < len(words):
        end = at
        while end < len(words) and any(f" {' '.join(words[at : end + 1])} " in text for text in there):
            end += 1
        new = [n for n in range(at, end) if words[n] not in asked]
        if len(new) > 1 or any(len(words[n]) > 4 or words[n][0].isdigit() for n in new):  # one short word says nothing
            found[" ".join(words[new[0] : new[-1] + 1])] = None
        at = max(end, at + 1)
    return list(found)


def _words(text: str) -> list[str]:
    return _WORD.findall(text.lower())
