"""What do the document parsers lose?

`python -m studies.parsing FOLDER` compares each file's passages with its raw text, as a second library extracts it
without any layout analysis. It prints the share of distinct words and numbers that are kept, and some that are not.
Misplaced text does not show in these shares: `--show` prints the passages for reading.
"""

from __future__ import annotations

import argparse
import re
import unicodedata
import zipfile
from collections.abc import Callable
from pathlib import Path

import lxml.html
import pdfplumber
import python_calamine
from lxml import etree

from preftune.data.retrieval import legacy
from preftune.data.retrieval.chunking import Passage
from preftune.data.retrieval.documents import read_passages


def extract_raw_text(path: Path) -> str:
    if path.suffix == ".pdf":
        with pdfplumber.open(path) as document:
            return "\n".join(page.extract_text(x_tolerance_ratio=0.15) for page in document.pages)
    if path.suffix in (".xlsx", ".xls"):
        book = python_calamine.load_workbook(path)
        rows = [row for name in book.sheet_names for row in book.get_sheet_by_name(name).to_python()]
        return " ".join(cell for row in rows for cell in row if isinstance(cell, str))  # numbers have formats
    if path.suffix == ".html":
        page = lxml.html.fromstring(path.read_bytes())
        return " ".join(page.xpath("//body//text()[not(ancestor::script or ancestor::style or ancestor::nav)]"))
    if path.suffix in (".docx", ".pptx"):
        with zipfile.ZipFile(path) as archive:
            names = filter(
                re.compile(r"word/(document|foot|head|end)\w*\.xml|ppt/slides/\w+\.xml").match, archive.namelist()
            )
            paragraphs = [found for name in names for found in etree.fromstring(archive.read(name)).iter("{*}p")]
        return " ".join("".join(run.text or " " for run in line.iter("{*}t", "{*}tab", "{*}br")) for line in paragraphs)
    return path.read_text()


def find_words(text: str) -> set[str]:
    return set(
        re.findall(r"[\u3040-\u9fff]|[^\W\d_\u3040-\u9fff]+|\d+", unicodedata.normalize("NFKC", text).casefold())
    )


def describe_loss(read: Callable[[Path], list[Passage]], path: Path, expected: set[str]) -> str:
    try:
        lost = sorted(expected - find_words(" ".join(map(str, read(path)))))
    except Exception as error:  # the earlier parsers raise errors of any kind
        return f"not read ({str(error).removeprefix(str(path))[:70]})"
    return f"{1 - len(lost) / max(1, len(expected)):.1%} {lost[:: max(1, len(lost) // 6)][:6]}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument(
        "--show", type=int, default=0, metavar="N", help="print N passages from the middle of each file"
    )
    arguments = parser.parse_args()
    for path in sorted(arguments.folder.iterdir()):
        expected = find_words(extract_raw_text(path))
        now = describe_loss(read_passages, path, expected)
        before = describe_loss(legacy.read_passages, path, expected)
        print(
            f"== {path.name}: {len(expected)} words; kept {now}; earlier parsers {before.partition(' [')[0]}",
            flush=True,
        )
        if arguments.show and not now.startswith("not read"):
            passages = read_passages(path)
            print(*passages[(len(passages) - 1) // 2 :][: arguments.show], sep="\n")


if __name__ == "__main__":
    main()
