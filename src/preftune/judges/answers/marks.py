r"""Find the part of a response that is marked as its final answer: `\boxed{}`, `####` or "the answer is"."""

from __future__ import annotations

import re
from dataclasses import dataclass

from preftune.data.formats.single_response import extract_boxed

_BOX = "\\boxed{"
_MARKS = (
    # Above other text, a line that begins with a word or a numbered point is a heading.
    r"(?<!#)####(?=[^\n]*+\s*+\Z|[^\w\n]*+(?:frac\{|[a-h][^\w\n]*+\n|\d++(?:[.,/]\d++)*+(?:[^\w\n]*+\n|(?![a-z.:)]))))",
    r"\b(?:answer|antwort|réponse|respuesta)(?:\s+(?:is|ist|est|es)\b|\**\s*[:=])(?:[\s:]|\*\*(?=[\s:]))*"
    r"|答案(?:是|为|\s*[:=])[\s:]*",
)
_MARK_PATTERNS = tuple(re.compile(mark, re.IGNORECASE) for mark in _MARKS)
_BETWEEN_BOXES = re.compile(
    r"(?:[\s$,;和或、]|\\[()\[\]]|\\q?quad|\\text\{|\}|\b(?:and|or|maybe|und|oder)\b|[a-z](?:_\d)? ?=)*+"
)
_MAX_BOXES = 20


@dataclass(frozen=True)
class Span:
    """A part of a response, with the text on either side."""

    before: str
    text: str
    after: str
    is_boxed: bool = False


def find_marked(text: str) -> Span | None:
    r"""Return the last `\boxed{}`, else the line after the last "####" or "answer is", else None."""
    if _BOX in text:
        return _find_boxes(text)
    for pattern in _MARK_PATTERNS:
        if marks := list(pattern.finditer(text)):
            end = marks[-1].end()
            line, newline, rest = text[end:].strip().partition("\n")
            return Span(text[:end], line, newline + rest)
    return None


def _find_boxes(text: str) -> Span:
    r"""Return the last box. Adjacent boxes are one list: `\boxed{2} and \boxed{3}` is `2, 3`."""
    last = _find_last_box(text)
    contents = [last.text]
    before = last.before
    while _BOX in before and len(contents) < _MAX_BOXES:
        previous = _find_last_box(before)
        if not previous.text or "\n\n" in previous.after or not _BETWEEN_BOXES.fullmatch(previous.after):
            break
        contents.insert(0, previous.text)
        before = previous.before
    return Span(before, ", ".join(dict.fromkeys(contents)), last.after, is_boxed=True)


def _find_last_box(text: str) -> Span:
    start = text.rfind(_BOX)
    content = extract_boxed(text) or ""
    content_end = text.index(content, start + len(_BOX)) + len(content)
    return Span(text[:start], content, text[content_end:].partition("}")[2], is_boxed=True)
