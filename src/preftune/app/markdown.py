"""Render untrusted Markdown as sanitized HTML that cannot run scripts or load external resources.

Annotators judge what they see, so no character may be lost. Backslashes and list numbers are kept as written, and text
that Markdown would drop is shown.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from html import escape
from typing import Any
from urllib.parse import quote

import nh3
from markdown_it import MarkdownIt
from markdown_it.rules_block import StateBlock
from markdown_it.rules_block.table import getLine, table
from markdown_it.rules_inline import StateInline
from markdown_it.rules_inline.emphasis import tokenize
from markdown_it.token import Token
from markupsafe import Markup

from preftune.app.formulas import latex_to_mathml
from preftune.data.tables.values import PROJECT_IMAGE, is_project_image
from preftune.feedback.new_items import NO_ANSWER
from preftune.judges.completion import find_answer_start
from preftune.language import t

_ALLOWED_TAGS = {
    "p",
    "br",
    "hr",
    "strong",
    "em",
    "s",
    "code",
    "pre",
    "blockquote",
    "ul",
    "ol",
    "li",
    "h1",
    "h2",
    "h3",
    "h4",
    "h5",
    "h6",
    "table",
    "thead",
    "tbody",
    "tr",
    "th",
    "td",
    "a",
    "span",
    "img",
}
_ALLOWED_ATTRIBUTES = {
    "a": {"href", "title", "class"},
    "img": {"src", "alt"},
    "li": {"value"},
    "ul": {"class"},
    "span": {"class"},
}
_ENVIRONMENTS = (
    r"(?:align|aligned|array|cases|equation|gather|gathered|matrix|[bpvBV]matrix|multline|smallmatrix|split)\*?"
)
_VERBATIM = re.compile(
    rf"""
      \\\( (?:[^\\`]|\\[^()`])*+ \\\)                                            # \( ... \)
    | \\\[ (?:[^\\`]|\\[^][`])*+ \\\]                                            # \[ ... \]
    | \\begin\{{({_ENVIRONMENTS})\}} (?:[^\\`]|\\(?!(?:begin|end)\{{\1\}})[^`])*+ \\end\{{\1\}}
    | \$\$ (?:[^$\\`]|\\[^`])++ \$\$
    | \$(?![\s$]) (?:[^$\\`\n]|\\[^`\n]|\n(?!\s*\n))++ (?<!\s)\$(?!\d)           # $ ... $, but not "$5 or $6"
    | \\[!-/:-@[-_{{-~]?                                                          # Markdown would drop the backslash
    """,
    re.VERBOSE,
)


_BARE_IMAGE_NAME = re.compile(rf"(?<!\()(?:{PROJECT_IMAGE.pattern})")
_CODE_OR_TAG = re.compile(r"""(<code>.*?</code>|<(?:"[^"]*"|[^">])*>)""", re.DOTALL)


def render_markdown(text: str) -> Markup:
    """Render Markdown as safe HTML, with formulas as MathML or as source, and the project's images inline.

    The reasoning of a reasoning model is collapsed, because annotators judge the final answer.
    """
    answer_start = find_answer_start(text)
    if answer_start:
        reasoning = text[:answer_start].strip()
        answer = text[answer_start:].strip()
        folded = Markup('<details class="hint"><summary>{}</summary><pre>{}</pre></details>')
        return folded.format(t("What the model thinks first"), reasoning) + render_markdown(answer or NO_ANSWER)
    if text == NO_ANSWER:
        text = t(text)
    text = _BARE_IMAGE_NAME.sub(r"![](\g<0>)", text)

    # Hide formulas and backslashes from the parser behind placeholders made of an unused private-use character.
    sign = next(sign for sign in map(chr, range(0xE000, 0xF900)) if sign not in text and quote(sign) not in text)
    verbatim: list[str] = []

    def to_placeholder(match: re.Match[str]) -> str:
        verbatim.append(match[0])
        return f"{sign}{len(verbatim) - 1}{sign}"

    rendered = _parser.render(_VERBATIM.sub(to_placeholder, text))
    clean = nh3.clean(rendered, tags=_ALLOWED_TAGS, attributes=_ALLOWED_ATTRIBUTES, url_schemes={"http", "https"})

    # Restore them: quoted in URLs, rendered in running text (even parts), and escaped in code and tags (odd parts).
    with_urls = re.sub(
        f"{quote(sign)}(\\d+){quote(sign)}", lambda match: quote(verbatim[int(match[1])], safe="/$*"), clean
    )
    placeholder = re.compile(f"{sign}(\\d+){sign}")
    parts = _CODE_OR_TAG.split(with_urls)
    parts[::2] = [placeholder.sub(lambda match: _render_formula(verbatim[int(match[1])]), part) for part in parts[::2]]
    parts[1::2] = [placeholder.sub(lambda match: escape(verbatim[int(match[1])]), part) for part in parts[1::2]]
    return Markup("".join(parts))


def render_formulas(text: str) -> Markup:
    """Escape plain text and render only its formulas."""
    parts: list[str] = []
    end = 0
    for match in _VERBATIM.finditer(text):
        parts += [escape(text[end : match.start()]), _render_formula(match[0])]
        end = match.end()
    return Markup("".join(parts) + escape(text[end:]))


def _render_formula(text: str) -> str:
    if len(text) <= 2:
        return escape(text, quote=False)
    return latex_to_mathml(text) or f'<span class="formula">{escape(text, quote=False)}</span>'


def _parse_emphasis(state: StateInline, silent: bool) -> bool:
    """Parse emphasis as in CommonMark, except that `_` is literal.

    Emphasis also cannot open after a letter, digit or closing bracket: 5*4*3 and (a)*(b)*(c) are products.
    """
    start = state.pos
    before = len(state.delimiters)
    if state.src[start] != "*" or not tokenize(state, silent):
        return False
    if start and re.match(r"[0-9A-Za-z)\]}]", state.src[start - 1]):
        for delimiter in state.delimiters[before:]:
            delimiter.open = False
    return True


def _parse_table(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """Parse a GitHub-style table, unless a row has more cells than the header, because those would be dropped."""

    def count_separators(line: int) -> int:
        return re.sub(r"^\||\|$", "", getLine(state, line).strip()).count("|")

    if start + 2 < end and re.fullmatch(r"[-:|\s]+", getLine(state, start + 1)):
        for line in range(start + 2, end):
            if state.isEmpty(line):
                break
            if count_separators(line) > count_separators(start):
                return False
    return table(state, start, end, silent)


def _render_code_block(_: Any, tokens: Sequence[Token], index: int, *__: Any) -> str:
    """Render a fenced code block, with its info string (usually the language) above it."""
    info = tokens[index].info.strip()
    label = f'<span class="hint">{escape(info)}</span>\n' if info else ""
    return f"<pre>{label}<code>{escape(tokens[index].content)}</code></pre>\n"


def _render_image(_: Any, tokens: Sequence[Token], index: int, *__: Any) -> str:
    """Render a project image inline. External images become links, so that pages load nothing from other sites."""
    token = tokens[index]
    address = str(token.attrs["src"])
    title = str(token.attrs.get("title", ""))
    if is_project_image(address):
        alt_text = escape(token.content) or t("Picture")
        return f'<a class="picture" href="/{address}"><img src="/{address}" alt="{alt_text}"></a>'
    if address.startswith(("http://", "https://")) and token.content.strip():
        return f'<a class="image" href="{escape(address)}" title="{escape(title)}">{escape(token.content)}</a>'
    title = f' "{token.attrs["title"]}"' if "title" in token.attrs else ""
    return escape(f"![{token.content}]({token.attrs['src']}{title})")


def _render_bullet_list(_: Any, tokens: Sequence[Token], index: int, *__: Any) -> str:
    """Open a bullet list that keeps its markers, because a line of a calculation may start with + or -."""
    name = {"+": "plus", "-": "minus"}.get(tokens[index].markup)
    if name:
        return f'<ul class="{name}">\n'
    return "<ul>\n"


def _render_list_item(_: Any, tokens: Sequence[Token], index: int, *__: Any) -> str:
    number = tokens[index].info
    if number:
        return f'<li value="{number}">'
    return "<li>"


_parser = MarkdownIt("commonmark", {"html": False, "breaks": True}).enable(["table", "strikethrough"])
_parser.disable(["entity", "lheading", "reference"])
_parser.inline.ruler.at("emphasis", _parse_emphasis)
_parser.block.ruler.at("table", _parse_table, {"alt": ["paragraph", "reference"]})
for _name, _rule in (
    ("fence", _render_code_block),
    ("image", _render_image),
    ("bullet_list_open", _render_bullet_list),
    ("list_item_open", _render_list_item),
):
    _parser.add_render_rule(_name, _rule)
