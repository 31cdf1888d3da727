"""Convert LaTeX formulas to MathML, which browsers render natively.

Annotators judge what they see, so a formula is rendered only if the result contains all of its letters and digits.
Any other formula is shown as source.
"""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from functools import lru_cache
from html import escape, unescape
from typing import Any

_CHILD_COUNTS = {"mfrac": 2, "msub": 2, "msup": 2, "msubsup": 3, "munder": 2, "mover": 2, "munderover": 3, "mroot": 2}
_ALLOWED_TAGS = {
    *_CHILD_COUNTS,
    "mrow",
    "mi",
    "mn",
    "mo",
    "mtext",
    "mspace",
    "msqrt",
    "mtable",
    "mtr",
    "mtd",
    "mstyle",
    "menclose",
    "mpadded",
}
_ALLOWED_ATTRIBUTES = {
    "stretchy",
    "fence",
    "form",
    "columnalign",
    "displaystyle",
    "scriptlevel",
    "minsize",
    "maxsize",
    "mathvariant",
    "accent",
}
_DELIMITERS = re.compile(r"\\\((.*)\\\)|\\\[(.*)\\\]|\$\$(.*)\$\$|\$(.*)\$|(\\begin.*)", re.DOTALL)
_ALIGNED = re.compile(r"\\(begin|end)\{(?:aligned|align|split|gathered|gather|equation)\*?\}")
_LATEX_MARKUP = re.compile(r"\\(?:begin|end)\{\w+\*?\}(?:\{[lcr|\s]+\})?|\\\\\[[^]]*\]|\\[A-Za-z]+")
"""Environments with their column specifications, line spacing and commands. Their letters are not rendered."""
_PROSE = re.compile(r"[^\W\d_]{3,}[,;.]?\s+[^\W\d_]{2,}|\d\s+[^\W\d_]{3,}")
"""Words between two prices: "$20, she paid 30$" is not a formula."""


@lru_cache(maxsize=4096)
def latex_to_mathml(text: str) -> str | None:
    """Convert a formula, including its delimiters, to MathML. Returns None if anything would be lost."""
    match = _DELIMITERS.fullmatch(text)
    if match is None:
        return None
    formula = next(part for part in match.groups() if part is not None)
    words = re.sub(r"\\(?:text\w*|mathrm|operatorname\*?|mbox)\s*\{[^{}]*\}", "", formula)
    in_single_dollars = match[4] is not None
    if re.search(r"(?<!\\)%", formula) or (in_single_dollars and _PROSE.search(_LATEX_MARKUP.sub(" ", words))):
        return None
    try:
        from latex2mathml.converter import convert_to_element
    except ImportError:  # older installations lack this dependency
        return None
    plain = re.sub(r"\\\\\s*\[[^]]*\]", r"\\\\", _ALIGNED.sub(r"\\\1{align*}", formula))
    try:
        content = "".join(map(_serialize_element, convert_to_element(plain)))
    except Exception:  # the input is arbitrary model output, and the converter raises many kinds of errors
        return None
    missing = _count_alphanumerics(_LATEX_MARKUP.sub(" ", formula)) - _count_alphanumerics(
        unescape(re.sub("<[^>]*>", "", content))
    )
    if missing:
        return None
    is_inline = match[1] is not None or in_single_dollars
    display = "inline" if is_inline else "block"
    return f'<math display="{display}" title="{escape(text)}">{content}</math>'


def _serialize_element(element: Any) -> str:
    """Serialize an element with allowlisted tags and attributes. Raises ValueError for other tags and invalid LaTeX."""
    text = unescape(element.text or "")
    tag = element.tag
    is_allowed = (
        tag in _ALLOWED_TAGS
        and len(element) == _CHILD_COUNTS.get(tag, len(element))
        and element.get("notation", "box") == "box"
    )
    if not is_allowed or text.startswith("\\") or text == "&" or "linebreak" in element.attrib:
        raise ValueError(tag)
    attributes = "".join(
        f' {name}="{escape(value)}"' for name, value in element.attrib.items() if name in _ALLOWED_ATTRIBUTES
    )
    width = element.get("width", "")
    if tag == "mspace" and re.fullmatch(r"[\d.]{1,5}em", width):
        attributes += f' width="{width}"'
    return f"<{tag}{attributes}>{escape(text)}{''.join(map(_serialize_element, element))}</{tag}>"


def _count_alphanumerics(text: str) -> Counter[str]:
    """Count letters and digits, treating script and blackboard letters as plain ones."""
    return Counter(letter for letter in unicodedata.normalize("NFKC", text) if letter.isalnum())
