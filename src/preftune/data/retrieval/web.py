"""HTML, Markdown and plain text. They become XHTML, which anydoc parses into the same model as office files."""

from __future__ import annotations

import codecs
import io
import re
import zipfile
from contextlib import suppress
from pathlib import Path
from typing import Any

import lxml.html
from lxml import etree
from markdown_it import MarkdownIt

from preftune.data.retrieval.blocks import Block, ParsedDocument, to_subscript, to_superscript
from preftune.data.retrieval.office import parse_bytes
from preftune.errors import UserError
from preftune.language import t
from preftune.text import ENCODINGS, detect_file_encoding

_INVISIBLE = "//script | //nav | //noscript | //template | //svg | //iframe | //*[@hidden] | //*[@role='navigation']"
_CONTAINER_TAGS = (
    *("div", "section", "article", "main", "aside", "header", "footer", "figure", "figcaption", "address", "center"),
    *("dl", "dt", "dd", "details", "summary", "form", "fieldset", "legend", "option"),
)
"""Elements that browsers put on their own line. anydoc does so only if they contain other blocks."""
_BLOCK_TAGS = (*_CONTAINER_TAGS, "p", "table", "ul", "ol", "pre", "blockquote", "h1", "h2", "h3", "h4", "h5", "h6")
_TABLE_PARTS = ("caption", "colgroup", "col", "thead", "tbody", "tfoot", "tr", "td", "th")
_KEPT_ATTRIBUTES = ("class", "style", "rowspan", "colspan", "start", "type")
_CONTROL_CHARACTERS = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")
_DECLARED_CHARSET = re.compile(rb"<meta[^>]+charset=[\"']?([\w-]+)", re.IGNORECASE)
_FRONT_MATTER = re.compile(r"\A---\n(.*?)\n---\n", re.DOTALL)
_EPUB_PARTS = {
    "mimetype": "application/epub+zip",
    "META-INF/container.xml": '<container xmlns="urn:oasis:names:tc:opendocument:xmlns:container">'
    '<rootfiles><rootfile full-path="package.opf"/></rootfiles></container>',
    "package.opf": '<package xmlns="http://www.idpf.org/2007/opf"><manifest>'
    '<item id="page" href="page.xhtml" media-type="application/xhtml+xml"/></manifest>'
    '<spine><itemref idref="page"/></spine></package>',
}
"""anydoc reads XHTML only as a chapter of an EPUB book."""


def parse_html(path: Path) -> ParsedDocument:
    """Parse a web page. Nothing that it links to is loaded."""
    content = path.read_bytes()
    if declared := _DECLARED_CHARSET.search(content[:4096]):
        with suppress(LookupError, UnicodeDecodeError):
            # A page that is valid UTF-8 was converted, whatever it declares.
            if not detect_file_encoding(io.BytesIO(content)).startswith("utf"):
                return ParsedDocument(_parse_markup(codecs.decode(content, declared[1].decode())))
    text, notices = _decode_text(path)
    return ParsedDocument(_parse_markup(text), notices)


def parse_markdown(path: Path) -> ParsedDocument:
    """Parse CommonMark with GitHub's tables and strikethrough."""
    text, notices = _decode_text(path)
    text = _FRONT_MATTER.sub(lambda match: f"```\n{match[1]}\n```\n", text)
    renderer = MarkdownIt("commonmark").enable(["table", "strikethrough"])
    return ParsedDocument(_parse_markup(renderer.render(text)), notices)


def parse_plain_text(path: Path) -> ParsedDocument:
    """Parse text with Markdown's headings, lists and tables, but without inline markup."""
    text, notices = _decode_text(path)
    options = {"html": False, "breaks": path.suffix.lower() in (".yml", ".yaml")}
    renderer = MarkdownIt("commonmark", options).enable("table").disable(["emphasis", "escape", "reference", "link"])
    return ParsedDocument(_parse_markup(renderer.render(text)), notices)


def describe_guessed_encoding(path: Path) -> list[str]:
    """Return a notice if a text file is not Unicode, because its encoding is then a guess."""
    with path.open("rb") as file:
        encoding = detect_file_encoding(file)
    if encoding.startswith("utf"):
        return []
    return [t("it is read as {encoding} text. If the letters are wrong, save it as UTF-8.", t(ENCODINGS[encoding]))]


def _decode_text(path: Path) -> tuple[str, list[str]]:
    content = path.read_bytes()
    try:
        text = content.decode(detect_file_encoding(io.BytesIO(content)))
    except UnicodeDecodeError:
        raise UserError("this file is not text in a known encoding", fix="Save the file as UTF-8.") from None
    return text.replace("\r\n", "\n"), describe_guessed_encoding(path)


def _parse_markup(markup: str) -> list[Block]:
    markup = _CONTROL_CHARACTERS.sub(" ", markup)
    if not markup.strip():
        return []
    parser = lxml.html.HTMLParser(encoding="utf-8", remove_comments=True, remove_pis=True, huge_tree=True)
    page = lxml.html.document_fromstring(markup.encode(), parser)
    if any("depth" in error.message for error in parser.error_log):  # libxml2 drops the rest of the page
        raise UserError("this page is too deeply nested", fix="Save it as PDF or as text.")
    for element in page.xpath(_INVISIBLE):
        if element.getparent() is not None:
            element.drop_tree()
    _move_strays_out_of_tables(page)
    for element in list(page.iter()):
        _normalize_element(element)
    etree.strip_tags(page, "font")  # old pages never close it, which nests it hundreds deep
    book = io.BytesIO()
    with zipfile.ZipFile(book, "w") as archive:
        for name, part in _EPUB_PARTS.items():
            archive.writestr(name, part)
        archive.writestr("page.xhtml", etree.tostring(page, encoding="utf-8"))
    return parse_bytes(book.getvalue(), "epub")


def _move_strays_out_of_tables(page: Any) -> None:
    """Move elements that are in a table but in no cell before it, as browsers do. anydoc would drop them."""
    for parent in list(page.iter("table", "thead", "tbody", "tfoot", "tr")):
        table = parent if parent.tag == "table" else next(parent.iterancestors("table"), parent)
        for stray in [child for child in parent if child.tag not in _TABLE_PARTS]:
            if stray.tag != "table" and any(child.tag in _TABLE_PARTS for child in stray):
                stray.drop_tag()  # such as a form around some rows
            else:
                table.addprevious(stray)


def _normalize_element(element: Any) -> None:
    """Rewrite an element as valid XHTML, with what a browser shows for it as text."""
    if element.tag in _CONTAINER_TAGS:
        has_blocks = next(element.iterdescendants(*_BLOCK_TAGS), None) is not None
        element.tag = "div" if has_blocks else "p"
    elif element.tag == "th":  # headers are recognized by their bold text
        bold = element.makeelement("b")
        bold.text = element.text
        bold.extend(element)
        element.text = None
        element.append(bold)
    elif not element.tag.isalnum():  # such as Word's `o:p`
        element.tag = "span"
    elif element.tag in ("sup", "sub"):
        convert = to_superscript if element.tag == "sup" else to_subscript
        text = convert(element.text_content())
        element.clear(keep_tail=True)
        element.text = text
    elif element.tag == "input" and element.get("type") in ("checkbox", "radio"):
        element.tag = "span"
        element.text = "☑ " if "checked" in element.attrib else "☐ "
    if _touches_next_number(element):
        element.tail = " "
    kept = {name: value for name, value in element.items() if name in _KEPT_ATTRIBUTES}
    element.attrib.clear()
    element.attrib.update(kept)


def _touches_next_number(element: Any) -> bool:
    """Return whether two numbers in adjacent spans would merge. Style sheets usually set them apart."""
    following = element.getnext()
    if element.tag != "span" or element.tail or following is None or following.tag != "span":
        return False
    return (element.text or "")[-1:].isdecimal() and (following.text or "")[:1].isdecimal()
