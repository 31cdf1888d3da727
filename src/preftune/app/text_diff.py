"""Highlight the lines of a Markdown text that are new since an earlier version."""

from __future__ import annotations

import re

from markupsafe import Markup

from preftune.app.markdown import render_markdown

_TAG = re.compile(r"<[^>]*>")
_BLOCK = "(?:</?(?:p|br|hr|li|ul|ol|h[1-6]|blockquote|pre|table|thead|tbody|tr|th|td)(?: [^>]*)?>)*"
_LINE = re.compile(f"^({_BLOCK})(.*?)({_BLOCK})$")


def highlight_new_lines(text: str, before: str | None) -> Markup:
    """Render Markdown as HTML and mark the lines that are not in `before`. Nothing is marked if `before` is empty."""
    if before in (None, "", text):
        return render_markdown(text)
    old_lines = set(map(_plain_text, render_markdown(before).splitlines()))
    lines: list[str] = []
    for line in render_markdown(text).splitlines():
        if _plain_text(line) in old_lines:
            lines.append(line)
        else:
            lines.append(_LINE.sub(_highlight_line, line))
    return Markup("\n".join(lines))


def _highlight_line(line: re.Match[str]) -> str:
    if not line[2]:
        return line[0]
    return f"{line[1]}<mark>{line[2]}</mark>{line[3]}"


def _plain_text(line: str) -> str:
    return " ".join(_TAG.sub("", line).split())
