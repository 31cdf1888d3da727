"""An MkDocs hook for the pages in docs/: renders formulas, and points links to other files at the repository."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from latex2mathml.converter import convert

DOCS = Path(__file__).parents[1] / "docs"
_CODE = re.compile(r"(^```.*?^```|`[^`\n]+`)", re.DOTALL | re.MULTILINE)
_FORMULA = re.compile(r"\$\$(?P<block>.+?)\$\$|(?<![\w$])\$(?P<inline>[^$\n]+)\$(?!\w)")


def on_page_markdown(markdown: str, page: Any, config: Any, **others: Any) -> str:
    """Transform a page's Markdown. MkDocs calls this for each page."""
    folder = (DOCS / page.file.src_uri).parent

    def link(match: re.Match[str]) -> str:
        target = (folder / match[1]).resolve()
        if target.is_relative_to(DOCS) or not target.exists():
            return match[0]
        return f"]({config['repo_url']}/blob/main/{target.relative_to(DOCS.parent).as_posix()}{match[2] or ''})"

    parts = _CODE.split(markdown)  # every second part is code
    parts[::2] = [re.sub(r"\]\((\.\./[^)#\s]+)(#[^)\s]*)?\)", link, _FORMULA.sub(_drawn, part)) for part in parts[::2]]
    return "".join(parts)


def _drawn(formula: re.Match[str]) -> str:
    drawing: str = convert(formula["block"] or formula["inline"], display="block" if formula["block"] else "inline")
    return drawing
