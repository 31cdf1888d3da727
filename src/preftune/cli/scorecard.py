"""The command `preftune scorecard`: public benchmarks for a model, beside a reference model."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from preftune.api.scorecard import scorecard
from preftune.cli.common import options
from preftune.cli.common.commands import command
from preftune.config.missing import check_paths_exist
from preftune.language import t, use_language

if TYPE_CHECKING:
    from rich.table import Table

    from preftune.evaluation.scorecard.result import Scorecard


@command(
    "preftune scorecard runs/grpo/final --reference smollm2",
    "preftune scorecard smollm2 --benchmarks ifeval --ifeval input_data.jsonl --limit 100",
)
@options.add_options_from(scorecard, without=["tokenizer"])
def scorecard_command(
    model: options.Model,
    output: Annotated[Path, typer.Option(help="Folder for the page, the metrics and the graded answers.")],
    benchmarks: Annotated[str, typer.Option(help="The benchmarks to run, separated by commas.")],
    **given: Any,
) -> None:
    """Score a model as helpful, harmless and honest on public benchmarks. A stopped command continues."""
    check_paths_exist(model=[name for name in (model, given["reference"]) if name])
    from preftune.cli.common.console import results_console

    card = scorecard(model, output=output, benchmarks=benchmarks, **given)
    console = results_console(highlight=False)
    with use_language():
        console.print(card.summary, style="bold", soft_wrap=True, markup=False)
        console.print(build_scorecard_table(card))
        console.print(t("Written to {output}", card.page), soft_wrap=True, markup=False)


def build_scorecard_table(card: Scorecard) -> Table:
    """Return the main rows as a table. The page and the JSON file also have the details."""
    from rich import box
    from rich.table import Table
    from rich.text import Text

    from preftune.evaluation.scorecard.page import group_rows

    interval = t("{level:g}% interval", 100 * card.settings["level"])
    columns = {"model": t("model"), "interval": interval, "n": "n"}
    if card.reference is not None:
        columns = {"reference": t("reference"), "model": t("model"), "difference": t("difference")}
        columns |= {"difference_interval": interval}
    table = Table(box=box.SIMPLE, caption=t("↓: lower is better."), caption_justify="left", pad_edge=False)
    table.add_column(t("metric"), overflow="fold")
    for title in columns.values():
        table.add_column(title, justify="right", no_wrap=True)
    for group, rows in group_rows([row for row in card.rows if not row.is_detail]):
        table.add_row(Text(group, style="bold"))
        for cells in rows:
            table.add_row(Text(f" {cells['title']}"), *(cells[name] for name in columns))
    return table
