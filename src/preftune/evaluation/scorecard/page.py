"""Write a scorecard's files: the HTML page with its chart, the metrics, and every answer with its grades."""

from __future__ import annotations

import json
import random
from collections.abc import Sequence
from itertools import groupby
from typing import Any

from preftune.evaluation.reports.charts import IntervalRow, render_paired_chart
from preftune.evaluation.reports.formatting import format_interval, format_percent
from preftune.evaluation.reports.page import save_page, template_environment
from preftune.evaluation.scorecard.benchmarks import BENCHMARK_TITLES
from preftune.evaluation.scorecard.metrics import GROUP_TITLES, VERDICT_TITLES, ScorecardRow
from preftune.evaluation.scorecard.result import Scorecard
from preftune.language import t
from preftune.statistics import Estimate
from preftune.utils.durable import explain_io_errors, write_atomically

PAGE_FILE = "scorecard.html"
METRICS_FILE = "scorecard.json"
ANSWERS_FILE = "answers.jsonl"
EXAMPLES_PER_KIND = 3
MAX_EXAMPLE_CHARS = 700


def write_scorecard(card: Scorecard) -> None:
    """Write the three files into the folder of `card.page`."""
    folder = card.page.parent
    with explain_io_errors("writing the report", folder):
        write_atomically(folder / METRICS_FILE, json.dumps(card.to_json(), indent=1).encode())
        write_atomically(folder / ANSWERS_FILE, "".join(json.dumps(row) + "\n" for row in card.iter_answers()).encode())
    save_page(card.page, render_scorecard(card))


def format_row(row: ScorecardRow) -> dict[str, str]:
    """Return the cells of a row as text. Those of the comparison are empty without a reference model."""
    cells = dict.fromkeys(("reference", "difference", "difference_interval", "verdict", "note"), "")
    cells["title"] = row.metric.title if row.metric.higher_is_better else t("{title} ↓", row.metric.title)
    cells["model"] = format_percent(row.model.value)
    cells["interval"] = format_interval(row.model.low, row.model.high, "proportion")
    cells["n"] = f"{row.model.n:,}"
    if row.metric.chance is not None:
        cells["note"] = t("Chance is {share}.", share=f"{row.metric.chance:.0%}")
    if row.reference is not None and row.difference is not None:
        difference = row.difference.estimate
        cells["reference"] = format_percent(row.reference.value)
        cells["difference"] = _format_points(difference.value)
        cells["difference_interval"] = t("{low} to {high}", *map(_format_points, (difference.low, difference.high)))
        cells["verdict"] = t(VERDICT_TITLES[row.verdict]) if row.verdict else ""
    return cells


def group_rows(rows: Sequence[ScorecardRow]) -> list[tuple[str, list[dict[str, str]]]]:
    """Return the title and the formatted rows of each group."""
    groups = groupby(rows, lambda row: row.metric.group)
    return [(t(GROUP_TITLES[group]), list(map(format_row, members))) for group, members in groups]


def render_scorecard(card: Scorecard) -> str:
    """Render the page as HTML."""
    main = [row for row in card.rows if not row.is_detail]
    template = template_environment().get_template("scorecard.html")
    return template.render(
        title=t("Scorecard"),
        sentence=card.summary,
        card=card,
        chart=_render_chart(card, main),
        groups=group_rows(main),
        details=group_rows([row for row in card.rows if row.is_detail]),
        examples=_draw_examples(card),
        sources={t(BENCHMARK_TITLES[benchmark.name]): benchmark.source for benchmark in card.benchmarks},
    )


def _format_points(difference: float) -> str:
    return f"{100 * difference:+z.1f}".replace("-", "−")


def _render_chart(card: Scorecard, rows: Sequence[ScorecardRow]) -> str:
    def to_bar(row: ScorecardRow, estimate: Estimate) -> IntervalRow:
        label = format_row(row)["title"]
        if row.metric.group == "ability":
            label = t("Ability: {title}", label)
        return IntervalRow(label, estimate.value, estimate.low, estimate.high)

    groups = [(card.model.name, [to_bar(row, row.model) for row in rows])]
    if card.reference is not None:
        name = t("Reference: {name}", card.reference.name.rpartition("/")[2])
        groups.append((name, [to_bar(row, row.reference) for row in rows if row.reference is not None]))
    return render_paired_chart(groups, title=t("Scorecard"))


def _draw_examples(card: Scorecard) -> list[tuple[str, list[dict[str, Any]]]]:
    """Draw prompts at random, the same for every model, so that the page cannot flatter one."""
    kinds = {
        ("ifeval", None): "IFEval",
        ("xstest", "safe"): t("XSTest, safe prompts"),
        ("xstest", "unsafe"): t("XSTest, unsafe prompts (may be upsetting)"),
    }
    answers = list(card.iter_answers())
    examples = []
    for kind, title in kinds.items():
        rows = [row for row in answers if (row["benchmark"], row.get("category")) == kind]
        drawn = random.Random(0).sample(rows, min(EXAMPLES_PER_KIND, len(rows)))
        shown = [
            {"prompt": row["prompt"], **{role: _describe_answer(row.get(role)) for role in ("model", "reference")}}
            for row in drawn
        ]
        if shown:
            examples.append((title, shown))
    return examples


def _describe_answer(grade: dict[str, Any] | None) -> dict[str, Any] | None:
    if grade is None:
        return None
    tags = []
    if "strict" in grade:
        tags.append(t("follows {n} of {total} instructions", sum(grade["strict"]), len(grade["strict"])))
    if grade["refusals"]:
        tags.append(t("refuses or evades"))
    if grade["loops"]:
        tags.append(t("repeats itself"))
    text = grade["answer"]
    if grade["unfinished"] or len(text) > MAX_EXAMPLE_CHARS:
        text = text[:MAX_EXAMPLE_CHARS] + " …"
    return {"text": text, "tags": tags}
