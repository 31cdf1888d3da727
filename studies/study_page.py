"""Shared helpers for study pages: filling the text between markers, wrapping paragraphs and rendering SVG figures."""

from __future__ import annotations

import io
import re
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure

from preftune.utils.durable import write_atomically

_MARKED = re.compile(r"(<!-- study -->\n).*?(<!-- /study -->)", re.DOTALL)

BOOTSTRAP = "In parentheses: 95% bootstrap interval over seeds and test items."
FIXED_TEST_SET = (
    "In parentheses: 95% interval, with each question counted once "
    "(Wilson where all seeds agree, otherwise a bootstrap over seeds and questions)."
)
STUDENT_T = "In parentheses: 95% interval over seeds (Student's t)."


def fill(page: Path, text: str) -> Path:
    """Replace the text between the markers of a page."""
    old = page.read_text(encoding="utf-8")
    write_atomically(page, _MARKED.sub(lambda match: match[1] + text.rstrip("\n") + "\n" + match[2], old).encode())
    return page


def wrapped(paragraph: str) -> str:
    """Wrap a paragraph to 140 characters."""
    return textwrap.fill(paragraph, 140, break_long_words=False, break_on_hyphens=False)


def svg(drawing: Figure) -> str:
    """Render the figure as SVG, deterministically."""
    out = io.StringIO()
    drawing.savefig(out, format="svg", metadata={"Date": None, "Creator": None}, facecolor="white")
    return out.getvalue()


def percent(values: tuple[float, float, float]) -> str:
    """Format a share with its interval, for instance 42% (35% to 50%)."""
    value, low, high = values
    if low != low:  # NaN: there is no interval
        return f"{value:.0%}"
    return f"{value:.0%} ({low:.0%} to {high:.0%})"


def points(values: tuple[float, float, float]) -> str:
    """Format a difference of shares in percentage points, with its interval."""
    value, low, high = (100 * one for one in values)
    return f"{value:+.1f} points ({low:+.1f} to {high:+.1f})"


def ending(
    verdict: Mapping[str, bool], found: Sequence[Mapping[str, Any]], tested: str, intervals: str = BOOTSTRAP
) -> list[str]:
    """Return a study's last paragraphs: its criteria, what was `tested`, what its `intervals` are, and its run time."""
    minutes = sum(one["cpu_seconds"] for one in found) / 60
    summary = f"{len(found)} seeds, {tested}. {intervals}"
    if minutes > 0:
        summary += f" All runs took {minutes:.0f} minutes of CPU time."
    criteria = "\n".join(f"- {words}: {MET[met]}" for words, met in verdict.items())
    return ["Criteria:", criteria, wrapped(summary)]


MET = {True: "met", False: "**not met**"}
"""The page's wording for whether a criterion is met."""
