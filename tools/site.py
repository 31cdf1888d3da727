"""An MkDocs hook for the pages in docs/: renders formulas, and points links to other files at the repository."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from latex2mathml.converter import convert

DOCS = Path(__file__).parents[1] / "docs"
_CODE = re.compile(r"(^```.*?^```|`[^`\n]+`)", re.DOTALL | re.MULTILINE)
_LINK = re.compile(r"\]\((?P<path>\.\./[^)#\s]+)(?P<anchor>#[^)\s]*)?\)")
_FORMULA = re.compile(r"\$\$(?P<block>.+?)\$\$|(?<![\w$])\$(?P<inline>[^$\n]+)\$(?!\w)")


def on_page_markdown(markdown: str, page: Any, config: Any, **others: Any) -> str:
    """Transform a page's Markdown. MkDocs calls this for each page."""
    folder = (DOCS / page.file.src_uri).parent

    def rewrite_link(match: re.Match[str]) -> str:
        target = (folder / match["path"]).resolve()
        if target.is_relative_to(DOCS) or not target.exists():
            return match[0]
        path = target.relative_to(DOCS.parent).as_posix()
        if not config["repo_url"]:
            return f'](#){{ title="{path} in the repository" }}'
        return f"]({config['repo_url']}/blob/main/{path}{match['anchor'] or ''})"

    parts = _CODE.split(markdown)  # every second part is code
    parts[::2] = [_LINK.sub(rewrite_link, _FORMULA.sub(_render_formula, part)) for part in parts[::2]]
    return "".join(parts)


def _render_formula(formula: re.Match[str]) -> str:
    drawing: str = convert(formula["block"] or formula["inline"], display="block" if formula["block"] else "inline")
    return drawing
