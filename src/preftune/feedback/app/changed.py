"""A text that people have read before, with its new lines marked."""

from __future__ import annotations

import re

from markupsafe import Markup

from preftune.feedback.app.markdown import markdown

_TAG = re.compile(r"<[^>]*>")
_BLOCK = "(?:</?(?:p|br|hr|li|ul|ol|h[1-6]|blockquote|pre|table|thead|tbody|tr|th|td)(?: [^>]*)?>)*"
_LINE = re.compile(f"^({_BLOCK})(.*?)({_BLOCK})$")


def changed(text: str, before: str | None) -> Markup:
    """Markdown as HTML. The lines that did not stand in the text `before` are marked; none where there was no text."""
    if before in (None, "", text):
        return markdown(text)
    old = set(map(_words, markdown(before).splitlines()))
    return Markup(
        "\n".join(line if _words(line) in old else _LINE.sub(_mark, line) for line in markdown(text).splitlines())
    )


def _mark(line: re.Match[str]) -> str:
    return f"{line[1]}<mark>{line[2]}</mark>{line[3]}" if line[2] else line[0]


def _words(line: str) -> str:
    return " ".join(_TAG.sub("", line).split())
