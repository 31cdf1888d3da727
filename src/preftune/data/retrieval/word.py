"""What anydoc does not read from a Word file: superscripts, hidden text, and page headers and footers."""

from __future__ import annotations

import io
import re
import zipfile
from typing import Any

from lxml import etree

from preftune.data.retrieval.blocks import to_subscript, to_superscript
from preftune.errors import UserError
from preftune.language import t

_MAX_XML_BYTES = 200 * 2**20
_TEXT_PART = re.compile(r"word/(?:document\d*|footnotes|endnotes)\.xml")
_MARGIN_PART = re.compile(r"word/(?:header|footer)\d*\.xml")
_OFF = ("0", "false", "off")


def prepare_word_file(content: bytes) -> tuple[bytes, list[str]]:
    """Return a .docx file with plain-text superscripts and without hidden text, and its header and footer lines."""
    output = io.BytesIO()
    margins: list[str] = []
    with zipfile.ZipFile(io.BytesIO(content)) as source, zipfile.ZipFile(output, "w") as target:
        parts = [part for part in source.infolist() if part.filename.endswith((".xml", ".rels"))]
        if sum(part.file_size for part in parts) > _MAX_XML_BYTES:
            what = t("the unpacked document is larger than {n} MB", _MAX_XML_BYTES >> 20)
            raise UserError(what, fix="Split it into smaller files.")
        for part in parts:
            xml = source.read(part)
            if _TEXT_PART.fullmatch(part.filename):
                xml = etree.tostring(_parse_part(xml), encoding="utf-8")
            elif _MARGIN_PART.fullmatch(part.filename):
                margins += _read_lines(_parse_part(xml))
            target.writestr(part.filename, xml)
    return output.getvalue(), list(dict.fromkeys(margins))


def _parse_part(xml: bytes) -> Any:
    root = etree.fromstring(xml, etree.XMLParser(resolve_entities=False))
    for hyphen in root.iter("{*}noBreakHyphen"):  # anydoc drops it, so that 9-17 becomes 917
        hyphen.tag = hyphen.tag.replace("noBreakHyphen", "t")
        hyphen.text = "-"
    for run in root.iter("{*}r"):
        is_removed = _get_property(run, "vanish") not in _OFF or _get_property(run, "dstrike") not in _OFF
        alignment = _get_property(run, "vertAlign")
        for text in run.iterfind("{*}t"):
            if is_removed:
                text.text = ""
            elif alignment == "superscript":
                text.text = to_superscript(text.text or "")
            elif alignment == "subscript":
                text.text = to_subscript(text.text or "")
    return root


def _get_property(run: Any, name: str) -> str:
    element = run.find(f"{{*}}rPr/{{*}}{name}")
    if element is None:
        return "off"
    return next((value for key, value in element.items() if key.endswith("}val")), "on")


def _read_lines(root: Any) -> list[str]:
    """Return the paragraphs of a header or footer, except bare page numbers."""
    lines = []
    for paragraph in root.iter("{*}p"):
        if paragraph.find(".//{*}p") is not None:  # a text box, whose paragraphs follow
            continue
        line = "".join(element.text or " " for element in paragraph.iter("{*}t", "{*}tab", "{*}br")).strip()
        if line and not re.fullmatch(r"\W*\d{1,3}\W*", line):
            lines.append(line)
    return lines
