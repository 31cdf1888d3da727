"""Pick the line of the retrieved passages that annotators most likely need to check the answers."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from markupsafe import Markup

from preftune.app.markdown import render_markdown
from preftune.app.passages import find_copied_phrases, passages_in_prompt
from preftune.text import FUNCTION_WORDS

MAX_PREVIEW_LENGTH = 240
"""In characters."""
_LINE_END = re.compile(r"\n+|(?<=[.!?])\s+|(?<=[。！？])")
_WORD = re.compile(r"[\u3040-\u30ff\u3400-\u9fff]|[^\W\u3040-\u30ff\u3400-\u9fff]+")


def preview_evidence(prompt: Any, answers: Sequence[str]) -> Markup:
    """Return the line that shares most words with the question and the answers, with copied phrases marked."""
    retrieved = passages_in_prompt(prompt)
    if retrieved is None or not retrieved.passages:
        return Markup()
    questions = [turn["content"] for turn in prompt if turn["role"] == "user"]
    wanted = _content_words(" ".join([*questions[-1:], *answers]))
    lines = [line for passage in retrieved.passages for line in _LINE_END.split(passage)]
    best = max(lines, key=lambda line: len(wanted & _content_words(line)))
    text = Markup(render_markdown(best)).striptags()
    if len(text) > MAX_PREVIEW_LENGTH:
        text = text[:MAX_PREVIEW_LENGTH] + "…"
    sentences = [sentence for answer in answers for sentence in _LINE_END.split(answer)]
    phrases = {phrase for sentence in sentences for phrase in find_copied_phrases(sentence, prompt)}
    return _mark_phrases(text, phrases)


def _content_words(text: str) -> set[str]:
    return set(_WORD.findall(text.lower())).difference(FUNCTION_WORDS)


def _mark_phrases(text: str, phrases: set[str]) -> Markup:
    if not phrases:
        return Markup.escape(text)
    longest_first = sorted(phrases, key=len, reverse=True)
    pattern = "|".join(r"\W*".join(map(re.escape, phrase.split())) for phrase in longest_first)
    parts = re.split(f"(?<![a-z0-9])({pattern})(?![a-z0-9])", text, flags=re.IGNORECASE)
    marked = [Markup("<mark>{}</mark>").format(part) if index % 2 else part for index, part in enumerate(parts)]
    return Markup().join(marked)
