"""Highlight the lines of a Markdown text that are new since an earlier version."""

from __future__ import annotations

import re

from markupsafe import Markup

from preftune.feedback.app.markdown import markdown

_TAG = re.compile(r"<[^>]*>")
_BLOCK = "(?:</?(?:p|br|hr|li|ul|ol|h[1-6]|blockquote|pre|table|thead|tbody|tr|th|td)(?: [^>]*)?>)*"
_LINE = re.compile(f"^({_BLOCK})(.*?)({_BLOCK})$")


def changed(text: str, before: str | None) -> Markup:
    """Render Markdown as HTML and mark the lines that are not in `before`. Nothing is marked if `before` is empty."""
    if before in (None, "", text):
        return markdown(text)
    old_lines = set(map(_words, markdown(before).splitlines()))
    lines = []
    for line in markdown(text).splitlines():
        if _words(line) in old_lines:
            lines.append(line)
        else:
            lines.append(_LINE.sub(_mark, line))
    return Markup("\n".join(lines))


def _mark(line: re.Match[str]) -> str:
    if not line[2]:
        return line[0]
    return f"{line[1]}<mark>{line[2]}</mark>{line[3]}"


def _words(line: str) -> str:
    return " ".join(_TAG.sub("", line).split())
