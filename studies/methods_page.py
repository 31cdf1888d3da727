"""Writes docs/studies/methods-compared.md and its chart from the result files of `python -m studies.methods`."""

from __future__ import annotations

import io
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import matplotlib as mpl
from matplotlib.figure import Figure

from benchmarks.common import ON_RECORDS
from preftune.evaluation.reports.charts import INK, MUTED, SERIES_COLORS, STYLE
from preftune.evaluation.reports.formatting import DASH, format_duration, format_number, format_percent
from preftune.utils.durable import write_atomically

PAGE, CHART = "methods-compared.md", "methods-compared.svg"

Row = dict[str, Any]


def write(results: Path, docs: Path) -> Path:
    """Write the page and its chart from the folder of results. The page lists any missing rows."""
    setup = json.loads((results / "setup.json").read_text())
    files = {name: results / "results" / f"{name}.json" for name in ON_RECORDS}
    rows = [json.loads(file.read_text()) for file in files.values() if file.exists()]
    trained = [row for row in rows if row["data"] is not None]
    if not trained:
        raise SystemExit(f"{results} holds no result of a trained method yet")
    missing = [name for name, file in files.items() if not file.exists()]
    write_atomically(docs / CHART, chart(trained).encode())
    write_atomically(docs / PAGE, page(setup, rows, missing).encode())
    return docs / PAGE


def page(setup: Row, rows: Sequence[Row], missing: Sequence[str]) -> str:
    """Render the whole page as Markdown."""
    trained = [row for row in rows if row["data"] is not None]
    parts = [
        "# Methods compared\n",
        "<!-- Written by `python -m studies.methods --write`: run it again instead of changing this page. -->\n",
        "**Question**: how do the methods behave with the same data and training?\n",
        f"**Method**: {setup['model']} after {setup['steps']} steps of SFT, then {setup['steps']} steps of "
        f"{setup['prompts_per_step']} prompts with the method's default settings on the same pairs of "
        f"`{setup['data']}` (at most {setup['records']} pairs of up to {setup['max_length']} tokens), all weights, "
        "one seed. This is too small for a ranking: see [how to read it](#how-to-read-it).\n",
        "## Result\n",
        f"![Pair accuracy and KL of every method]({CHART})\n",
        table(trained),
        _columns(setup),
        "## How to read it\n",
        reading(trained),
        _left_out(rows, missing),
        "## Reproduce\n",
        f"```\npython -m studies.methods {_options(setup)}\npython -m studies.methods --write\n```\n",
        "If the first command is stopped, the same command continues. One row by hand:\n\n"
        "```\npreftune train sft model=smollm2 data=pairs.jsonl output=runs/start\n"
        "preftune train METHOD model=runs/start/final data=pairs.jsonl output=runs/mine\n"
        "preftune evaluate runs/mine/final held-out.jsonl --reference runs/start/final\n```\n",
    ]
    return "\n".join(part for part in parts if part)


def _options(setup: Row) -> str:
    """Return the command's arguments that repeat the run."""
    names = ("steps", "records", "held_out", "max_length", "written", "new_tokens")
    return " ".join(f"--{name.replace('_', '-')} {setup[name]}" for name in names if name in setup)


def table(rows: Sequence[Row]) -> str:
    """Format one row per method, with the numbers of the chart."""
    lines = [
        "| | method | learns from | learning rate | pair accuracy | KL, response | KL, token | length | training | "
        "last loss |",
        "| --- | --- | --- | --- | --- | --- | --- | --- | --- | --- |",
    ]
    for index, row in enumerate(rows, 1):
        kl, token, length = (row.get(key) for key in ("kl", "kl_per_token", "length"))
        cells = [
            str(index),
            f"`{row['name']}`",
            row["data"],
            f"{row['lr']:g}",
            _with_interval(row["accuracy"], format_percent),
            _with_interval(kl, format_number) if kl else DASH,
            format_number(token["value"], 3) if token else DASH,
            format_number(length["value"], 3) if length else DASH,
            format_duration(row["seconds"]),
            format_number(row["final_loss"]),
        ]
        lines.append("| " + " | ".join(cells) + " |")
    return "\n".join(lines) + "\n"


def _with_interval(one: Row, words: Any) -> str:
    interval = f" ({words(one['low'])} to {words(one['high'])})" if one["low"] is not None else ""
    return words(one["value"]) + interval


def _columns(setup: Row) -> str:
    return (
        "- Pair accuracy, on held-out prompts: the preferred response has the higher score (reward models), or its "
        "log-probability rose more than the other's since SFT (policies). A tie counts one half. "
        "The 95% interval is from a bootstrap over prompts.\n"
        "- KL to the SFT model in nats, per response and per token, on the policy's own responses to "
        f"{setup['written']} held-out prompts at temperature 1, at most {setup['new_tokens']} tokens.\n"
        "- Length: tokens of greedy responses, with the same limit. Training: time of all steps, CPU threads: "
        f"{setup['threads']}.\n"
        "- The last loss has another scale for each method and cannot be compared.\n"
    )


def reading(rows: Sequence[Row]) -> str:
    """Describe which conclusions the numbers support, and which they do not."""
    best = max(rows, key=lambda row: row["accuracy"]["value"])
    floor = best["accuracy"]["low"]
    near = []
    if floor is not None:
        other_rows = [row for row in rows if row is not best]
        near = [row for row in other_rows if (row["accuracy"]["high"] or 0) >= floor]
    sure = [row for row in rows if row["accuracy"]["low"] is not None and row["accuracy"]["low"] > 0.5]
    longer = rows[0]["length_accuracy"]
    lines = [
        f"- {len(sure)} of {len(rows)} methods have an accuracy above 50% with their whole interval"
        f"{': ' + ', '.join(_name(row) for row in sure) if sure else ''}. Always taking the longer response reaches "
        f"{_with_interval(longer, format_percent)}.",
        f"- {_name(best)} has the highest accuracy, {format_percent(best['accuracy']['value'])}. "
        f"The intervals of {len(near)} others overlap with its interval, so these cannot be ranked.",
    ]
    rows_with_kl = [row for row in rows if row.get("kl")]
    moved = sorted(rows_with_kl, key=lambda row: -row["kl"]["value"])
    if moved:
        far, close = moved[0], moved[-1]
        lines.append(
            f"- {_name(far)} changed the model most ({format_number(far['kl']['value'])} nats per response), "
            f"{_name(close)} "
            f"least ({format_number(close['kl']['value'])}). "
            "With a high KL, the model can lose abilities that it had before."
        )
    lines += [
        "- One seed, few steps, a small model, and one learning rate for all reward models and one for all policies. "
        "A method that needs another learning rate, more steps or other data looks worse here than it is. "
        "Methods for rankings or ratings get only pairs.",
        "- This does not say whose responses people prefer. Accuracy is measured on given responses, not on the "
        "model's own.",
    ]
    return "\n".join(lines) + "\n"


def _name(row: Row) -> str:
    return f"`{row['name']}`"


def _left_out(rows: Sequence[Row], missing: Sequence[str]) -> str:
    needs = [row for row in rows if row["data"] is None]
    lines = [
        f"- `{row['name']}` was not trained: pairs cannot give it {ON_RECORDS[row['name']].needs}." for row in needs
    ]
    if missing:
        lines.append(f"- Not run yet: {', '.join(f'`{name}`' for name in missing)}.")
    return "\n".join(lines) + "\n" if lines else ""


def chart(rows: Sequence[Row]) -> str:
    """Plot each method's accuracy and KL. Reward models have no KL."""
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(9, 1 + 0.23 * len(rows)), layout="constrained")
        figure.patch.set_facecolor("white")
        accuracy, kl = figure.subplots(1, 2, sharey=True)
        for axes, key in ((accuracy, "accuracy"), (kl, "kl")):
            for place, row in enumerate(rows):
                if one := row.get(key):
                    colour = SERIES_COLORS[0] if row.get("kl") else SERIES_COLORS[1]
                    if one["low"] is not None:
                        axes.plot([one["low"], one["high"]], [place, place], color=colour, linewidth=1.2, alpha=0.6)
                    axes.plot(one["value"], place, "o", color=colour, markersize=5)
            axes.grid(axis="x")
        accuracy.set_yticks(range(len(rows)), [row["name"] for row in rows], color=INK, fontsize=8.5)
        accuracy.invert_yaxis()
        accuracy.axvline(0.5, color=MUTED, linestyle="--", linewidth=0.8)
        accuracy.xaxis.set_major_formatter(lambda x, _: f"{x:.0%}")
        accuracy.set_title("Pair accuracy on held-out prompts", color=INK, fontsize=10)
        kl.set_xlim(left=0)
        kl.set_title("KL to the SFT model, nats per response", color=INK, fontsize=10)
        file = io.StringIO()
        figure.savefig(file, format="svg", metadata=dict.fromkeys(("Date", "Creator")))
    return "\n".join(line.rstrip() for line in file.getvalue().splitlines()) + "\n"
