"""The command `preftune methods`: the table of training methods, for the terminal and for the docs."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import groupby
from operator import itemgetter
from typing import Annotated

import typer

from preftune import methods as known
from preftune.cli.common.commands import command
from preftune.language import t

_ARXIV = re.compile(r"\d{4}\.\d{4,5}")


def render_methods_table() -> str:
    """Return all methods as a Markdown table."""
    lines = ["| method | name | data: each record needs | paper | what it does |", "| --- | --- | --- | --- | --- |"]
    for name, title, needs, paper, summary in iter_method_rows():
        lines.append(
            f"| `{name}` | {escape_table_cell(title)} | {escape_table_cell(needs)} | "
            f"{format_paper_link(paper) or '-'} | {escape_table_cell(summary)} |"
        )
    return "\n".join(lines) + "\n"


def iter_method_rows() -> Iterator[tuple[str, str, str, str, str]]:
    """Yield each method's name, title, data requirement, paper and summary."""
    known.register_installed_methods()
    for name, method in known.METHODS.items():
        yield name, method.title, method.needs, method.paper, method.summary


def format_paper_link(paper: str) -> str:
    """Return an arXiv id as a Markdown link, and any other citation unchanged."""
    if _ARXIV.fullmatch(paper):
        return f"[{paper}](https://arxiv.org/abs/{paper})"
    return paper


def escape_table_cell(text: str) -> str:
    """Escape text for a cell of a Markdown table."""
    return text.replace("|", "\\|")


@command("preftune methods")
def methods(markdown: Annotated[bool, typer.Option("--markdown", help="Print the table as Markdown.")] = False) -> None:
    """List the training methods with the data that they need."""
    from preftune.cli.common.console import print_result

    if markdown:
        print_result(render_methods_table())
        return
    from rich.table import Table

    from preftune.cli.common.console import results_console

    console = results_console(highlight=False)
    for needs, rows in groupby(iter_method_rows(), key=itemgetter(2)):
        table = Table.grid(padding=(0, 2, 0, 0))
        table.add_column(style="bold", min_width=max(map(len, known.METHODS)))
        table.add_column(overflow="fold")
        for name, title, _, paper, summary in rows:
            table.add_row(name, t("{title}: {summary}{paper}", t(title), t(summary), paper and f" ({paper})"))
        console.print(t("Each record needs {needs}:", t(needs)), style="cyan", markup=False)
        console.print(table, "")
