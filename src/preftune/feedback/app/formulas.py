"""Formulas in LaTeX as MathML, which browsers draw by themselves.

People judge what they see, so a formula is drawn only where every letter and number of it is in the drawing. Others stay as written.
"""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from functools import lru_cache
from html import escape, unescape
from typing import Any

_CHILDREN = {"mfrac": 2, "msub": 2, "msup": 2, "msubsup": 3, "munder": 2, "mover": 2, "munderover": 3, "mroot": 2}
_TAGS = {
    *_CHILDREN,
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
_ATTRIBUTES = {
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
_NO_LETTERS = re.compile(r"\\(?:begin|end)\{\w+\*?\}(?:\{[lcr|\s]+\})?|\\\\\[[^]]*\]|\\[A-Za-z]+")
"""Environments with their columns, the height of a line, and commands: they are not in the drawing themselves."""
_PROSE = re.compile(r"[^\W\d_]{3,}[,;.]?\s+[^\W\d_]{2,}|\d\s+[^\W\d_]{3,}")
"""Words between two prices: "$20, she paid 30$" is no formula."""


@lru_cache(maxsize=4096)
def drawn(text: str) -> str | None:
    """A formula with its delimiters as MathML; None where it cannot be drawn whole."""
    match = _DELIMITERS.fullmatch(text)
    if match is None:
        return None
    formula = next(part for part in match.groups() if part is not None)
    words = re.sub(r"\\(?:text\w*|mathrm|operatorname\*?|mbox)\s*\{[^{}]*\}", "", formula)
    if re.search(r"(?<!\\)%", formula) or (match[4] is not None and _PROSE.search(_NO_LETTERS.sub(" ", words))):
        return None
    try:
        from latex2mathml.converter import convert_to_element
    except ImportError:  # installed before formulas were drawn
        return None
    plain = re.sub(r"\\\\\s*\[[^]]*\]", r"\\\\", _ALIGNED.sub(r"\\\1{align*}", formula))
    try:
        content = "".join(map(_written, convert_to_element(plain)))
    except (
        Exception
    ):  # whatever a model wrote: it has an error of its own for each mistake, and others for mistakes that it misses
        return None
    missing = _letters(_NO_LETTERS.sub(" ", formula)) - _letters(unescape(re.sub("<[^>]*>", "", content)))
    if missing:
        return None
    display = "inline" if match[1] is not None or match[4] is not None else "block"
    return f'<math display="{display}" title="{escape(text)}">{content}</math>'


def _written(element: Any) -> str:
    """An element with what is known to be harmless. Raises ValueError for everything else, and for what LaTeX would refuse."""
    text, tag = unescape(element.text or ""), element.tag
    known = (
        tag in _TAGS and len(element) == _CHILDREN.get(tag, len(element)) and element.get("notation", "box") == "box"
    )
    if not known or text.startswith("\\") or text == "&" or "linebreak" in element.attrib:
        raise ValueError(tag)
    attributes = "".join(f' {name}="{escape(value)}"' for name, value in element.attrib.items() if name in _ATTRIBUTES)
    width = element.get("width", "") if tag == "mspace" else ""
    attributes += f' width="{width}"' if re.fullmatch(r"[\d.]{1,5}em", width) else ""
    return f"<{tag}{attributes}>{escape(text)}{''.join(map(_written, element))}</{tag}>"


def _letters(text: str) -> Counter[str]:
    """Letters and digits; a script or blackboard letter is the plain one."""
    return Counter(letter for letter in unicodedata.normalize("NFKC", text) if letter.isalnum())
