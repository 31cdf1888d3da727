"""Markdown of models and people as HTML that can neither run nor load anything, and that shows every character that was written.

People judge what they see. So backslashes and numbers of lists stay as they are, and what Markdown would leave out is shown.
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

from preftune.data.tables.values import PICTURE, is_picture
from preftune.feedback.app.formulas import drawn
from preftune.feedback.new_items import NO_ANSWER
from preftune.judges.completion import end_of_thoughts
from preftune.language import t

_TAGS = {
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
_ATTRIBUTES = {
    "a": {"href", "title", "class"},
    "img": {"src", "alt"},
    "li": {"value"},
    "ul": {"class"},
    "span": {"class"},
}
_ENVIRONMENTS = (
    r"(?:align|aligned|array|cases|equation|gather|gathered|matrix|[bpvBV]matrix|multline|smallmatrix|split)\*?"
)
_AS_WRITTEN = re.compile(
    rf"""
      \\\( (?:[^\\`]|\\[^()`])*+ \\\)                                            # \( ... \)
    | \\\[ (?:[^\\`]|\\[^][`])*+ \\\]                                            # \[ ... \]
    | \\begin\{{({_ENVIRONMENTS})\}} (?:[^\\`]|\\(?!(?:begin|end)\{{\1\}})[^`])*+ \\end\{{\1\}}
    | \$\$ (?:[^$\\`]|\\[^`])++ \$\$
    | \$(?![\s$]) (?:[^$\\`\n]|\\[^`\n]|\n(?!\s*\n))++ (?<!\s)\$(?!\d)           # $ ... $, but not "$5 or $6"
    | \\[!-/:-@[-_{{-~]?                                                          # Markdown would leave the backslash out
    """,
    re.VERBOSE,
)


_NAMED = re.compile(rf"(?<!\()(?:{PICTURE.pattern})")
_CODE_OR_TAG = re.compile(r"""(<code>.*?</code>|<(?:"[^"]*"|[^">])*>)""", re.DOTALL)


def markdown(text: str) -> Markup:
    """Text as HTML. Formulas are drawn, or shown as they were written. The name of a picture of the project is shown as the picture.

    What a reasoning model thinks before it answers is folded: people judge the answer.
    """
    if start := end_of_thoughts(text):
        thoughts, answer = text[:start].strip(), text[start:].strip()
        folded = Markup('<details class="hint"><summary>{}</summary><pre>{}</pre></details>')
        return folded.format(t("What the model thinks first"), thoughts) + markdown(answer or NO_ANSWER)
    text = t(text) if text == NO_ANSWER else text
    text = _NAMED.sub(r"![](\g<0>)", text)
    sign = next(sign for sign in map(chr, range(0xE000, 0xF900)) if sign not in text and quote(sign) not in text)
    kept: list[str] = []

    def keep(match: re.Match[str]) -> str:
        kept.append(match[0])
        return f"{sign}{len(kept) - 1}{sign}"

    rendered = _markdown.render(_AS_WRITTEN.sub(keep, text))
    clean = nh3.clean(rendered, tags=_TAGS, attributes=_ATTRIBUTES, url_schemes={"http", "https"})
    in_address = re.sub(
        f"{quote(sign)}(\\d+){quote(sign)}", lambda match: quote(kept[int(match[1])], safe="/$*"), clean
    )
    mark = re.compile(f"{sign}(\\d+){sign}")
    parts = _CODE_OR_TAG.split(in_address)
    parts[::2] = [mark.sub(lambda match: _formula(kept[int(match[1])]), part) for part in parts[::2]]
    parts[1::2] = [mark.sub(lambda match: escape(kept[int(match[1])]), part) for part in parts[1::2]]
    return Markup("".join(parts))


def formulas(text: str) -> Markup:
    """Text as it is, with its formulas drawn."""
    parts, end = list[str](), 0
    for match in _AS_WRITTEN.finditer(text):
        parts += [escape(text[end : match.start()]), _formula(match[0])]
        end = match.end()
    return Markup("".join(parts) + escape(text[end:]))


def _formula(text: str) -> str:
    if len(text) <= 2:
        return escape(text, quote=False)
    return drawn(text) or f'<span class="formula">{escape(text, quote=False)}</span>'


def _emphasis(state: StateInline, silent: bool) -> bool:
    """As in CommonMark, but `_` is a letter, and nothing begins behind one or a bracket: 5*4*3 and (a)*(b)*(c) are products."""
    start, before = state.pos, len(state.delimiters)
    if state.src[start] != "*" or not tokenize(state, silent):
        return False
    if start and re.match(r"[0-9A-Za-z)\]}]", state.src[start - 1]):
        for delimiter in state.delimiters[before:]:
            delimiter.open = False
    return True


def _table(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """As on GitHub, but a row with more cells than the header makes it no table: the last ones would be left out."""
    cells = lambda line: re.sub(r"^\||\|$", "", getLine(state, line).strip()).count("|")
    if start + 2 < end and re.fullmatch(r"[-:|\s]+", getLine(state, start + 1)):
        for line in range(start + 2, end):
            if state.isEmpty(line):
                break
            if cells(line) > cells(start):
                return False
    return table(state, start, end, silent)


def _code(_: Any, tokens: Sequence[Token], at: int, *__: Any) -> str:
    """A block of code under what stands beside its fence: the language, or more."""
    info = tokens[at].info.strip()
    label = f'<span class="hint">{escape(info)}</span>\n' if info else ""
    return f"<pre>{label}<code>{escape(tokens[at].content)}</code></pre>\n"


def _image(_: Any, tokens: Sequence[Token], at: int, *__: Any) -> str:
    """A picture of the project. Others are links with the alternative text: pages load nothing from elsewhere."""
    address, title = str(tokens[at].attrs["src"]), str(tokens[at].attrs.get("title", ""))
    if is_picture(address):
        about = escape(tokens[at].content) or t("Picture")
        return f'<a class="picture" href="/{address}"><img src="/{address}" alt="{about}"></a>'
    if address.startswith(("http://", "https://")) and tokens[at].content.strip():
        return f'<a class="image" href="{escape(address)}" title="{escape(title)}">{escape(tokens[at].content)}</a>'
    title = f' "{tokens[at].attrs["title"]}"' if "title" in tokens[at].attrs else ""
    return escape(f"![{tokens[at].content}]({tokens[at].attrs['src']}{title})")


def _list(_: Any, tokens: Sequence[Token], at: int, *__: Any) -> str:
    """A list whose marks are those of the text: a line of a sum may begin with + or -."""
    name = {"+": "plus", "-": "minus"}.get(tokens[at].markup)
    return f'<ul class="{name}">\n' if name else "<ul>\n"


def _entry(_: Any, tokens: Sequence[Token], at: int, *__: Any) -> str:
    return f'<li value="{tokens[at].info}">' if tokens[at].info else "<li>"


_markdown = MarkdownIt("commonmark", {"html": False, "breaks": True}).enable(["table", "strikethrough"])
_markdown.disable(["entity", "lheading", "reference"])
_markdown.inline.ruler.at("emphasis", _emphasis)
_markdown.block.ruler.at("table", _table, {"alt": ["paragraph", "reference"]})
for _name, _rule in (("fence", _code), ("image", _image), ("bullet_list_open", _list), ("list_item_open", _entry)):
    _markdown.add_render_rule(_name, _rule)
