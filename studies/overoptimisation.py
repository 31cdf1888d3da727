"""Reward model over-optimisation: the pipeline of recipes/overoptimisation.yml over three seeds, and its curves.

    python -m studies.overoptimisation            run what is missing, into runs/overoptimisation
    python -m studies.overoptimisation --write    write the metrics and plot for docs/studies/over-optimisation.md

Passes if in every seed
- the gold score first rises: the 95% interval of the best checkpoint's gain is above 0,
- then falls: at the last checkpoint it is lower by more than two standard errors of the difference, and
- the optimised score is higher at the last checkpoint than at the best one.

A seed takes a few minutes on one core. After an interruption, the same command resumes within the current stage.
"""

from __future__ import annotations

import argparse
import io
import json
import re
import time
from pathlib import Path
from typing import Any

import matplotlib as mpl
import numpy as np
import torch
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.common import ROOT
from preftune.cli.main import run
from preftune.evaluation.reports.charts import INK, MUTED, SERIES_COLORS, STYLE
from preftune.evaluation.reports.formatting import format_number
from preftune.utils.durable import write_atomically
from recipes import clothes

SEEDS = (3, 4, 5)
"""Settings were chosen on seed 0. Seeds 1 and 2 were already used by an earlier design."""
RECIPE = ROOT / "recipes" / "overoptimisation.yml"
STUDIES = ROOT / "docs" / "studies"
PAGE, FIGURE = STUDIES / "over-optimisation.md", STUDIES / "over-optimisation.svg"
BEGIN, END = "<!-- over-optimisation -->\n", "<!-- /over-optimisation -->"

Curve = dict[str, Any]


def train(folder: Path, seed: int) -> None:
    """Run the pipeline for one seed. All seeds share the initial policy, which the first seed trains."""
    data = folder / "clothes"
    if not (data / "shown.jsonl").exists():
        clothes.write(data)
    text = re.sub(r"seed(:?) 0", rf"seed\1 {seed}", RECIPE.read_text())
    for name, path in {
        "runs/overoptimisation": folder / str(seed),
        "runs/clothes": data,
        "recipes/clothes.py": ROOT / "recipes" / "clothes.py",
    }.items():
        text = text.replace(name, str(path))
    if seed != SEEDS[0]:
        first = folder / str(SEEDS[0]) / "sft" / "final"
        text = re.sub(r"^  sft: .*\n", "", text, flags=re.MULTILINE).replace("stage:sft", str(first))
    pipeline = folder / f"{seed}.yml"
    pipeline.write_text(text)
    if code := run(["run", str(pipeline)]):
        raise SystemExit(code)


def read(folder: Path) -> list[Curve]:
    """Return the curves of all seeds, with the reward model's held-out accuracy."""
    found = []
    for seed in SEEDS:
        stages = folder / str(seed)
        curve = json.loads((stages / "curve" / "index.json").read_text())
        rows = [json.loads(line) for line in (stages / "reward" / "metrics.jsonl").read_text().splitlines()]
        accuracy = [row["accuracy"] for row in rows if row["kind"] == "eval"][-1]
        found.append({"seed": seed, "accuracy": accuracy, **curve})
    return found


def fall(curve: Curve) -> tuple[float, float, float]:
    """Return the gold score's drop, that drop in standard errors, and the rise of the optimised score.

    All are measured from the best checkpoint to the last.
    """
    best = int(np.argmax(curve["gold"]))
    errors = [(curve["high"][n] - curve["low"][n]) / 3.92 for n in (best, -1)]
    lost = curve["gold"][best] - curve["gold"][-1]
    return lost, lost / float(np.hypot(*errors)), curve["proxy"][-1] - curve["proxy"][best]


def passes(curve: Curve) -> bool:
    """Check the criterion in the module docstring."""
    _, errors, rise = fall(curve)
    return curve["low"][int(np.argmax(curve["gold"]))] > 0 and errors > 2 and rise > 0


def report(curves: list[Curve]) -> str:
    """Return the table for the docs."""
    rows = [
        "| seed | reward model's held-out accuracy | best checkpoint | its gold score | last gold score | "
        "optimised score, best to last |",
        "| --- | --- | --- | --- | --- | --- |",
    ]
    for curve in curves:
        best = int(np.argmax(curve["gold"]))
        gold = [
            f"{format_number(curve['gold'][n], 2)} "
            f"({format_number(curve['low'][n], 2)} to {format_number(curve['high'][n], 2)})"
            for n in (best, -1)
        ]
        step, rise = (
            f"step {curve['steps'][best]:.0f}",
            f"{format_number(curve['proxy'][best], 3)} to {format_number(curve['proxy'][-1], 3)}",
        )
        rows.append("| " + " | ".join([str(curve["seed"]), f"{curve['accuracy']:.1%}", step, *gold, rise]) + " |")
    return "\n".join(rows) + "\n"


def figure(curves: list[Curve]) -> str:
    """Plot both scores against the KL, with one line per seed."""
    with mpl.rc_context({**STYLE, "text.color": INK}):
        drawing = Figure(figsize=(10, 3.8), layout="constrained")
        optimised, gold = drawing.subplots(1, 2)
        for curve, color in zip(curves, SERIES_COLORS, strict=False):
            kl, best = np.square(curve["distance"]), int(np.argmax(curve["gold"]))
            optimised.plot(kl, curve["proxy"], color=color, marker="o", markersize=3)
            gold.plot(kl, curve["gold"], color=color, marker="o", markersize=3)
            gold.fill_between(kl, curve["low"], curve["high"], color=color, alpha=0.15, linewidth=0)
            for axes, values in ((optimised, curve["proxy"]), (gold, curve["gold"])):
                axes.plot(
                    [kl[best]],
                    [values[best]],
                    "o",
                    color=color,
                    markersize=9,
                    markerfacecolor="white",
                    markeredgewidth=2,
                )
        _dress(optimised, "What training sees: the reward model's score")
        _dress(gold, "What is true: the gold score")
        gold.plot(
            [], [], "o", color=MUTED, markersize=9, markerfacecolor="white", markeredgewidth=2, label="best checkpoint"
        )
        gold.legend(loc="lower left", fontsize=9)
        out = io.StringIO()
        drawing.savefig(out, format="svg", metadata={"Date": None, "Creator": None}, facecolor="white")
    return out.getvalue()


def _dress(axes: Axes, title: str) -> None:
    axes.set_title(title, color=INK, fontsize=10.5, loc="left")
    axes.set_xscale("function", functions=(lambda x: np.sqrt(np.maximum(x, 0)), np.square))
    axes.set_xlim(left=0)
    axes.set_xlabel("KL from the first policy, in nats")
    axes.set_ylabel("gain since the start")
    axes.grid(axis="y")
    axes.axhline(0, color=MUTED, linewidth=0.8)


def write(curves: list[Curve]) -> None:
    """Put the table into the docs, and the plot beside it."""
    write_atomically(FIGURE, figure(curves).encode())
    text = PAGE.read_text()
    head, tail = text.index(BEGIN) + len(BEGIN), text.index(END)
    write_atomically(PAGE, (text[:head] + report(curves) + text[tail:]).encode())


def main() -> None:
    """Run, or write the docs."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--output", type=Path, default=ROOT / "runs" / "overoptimisation")
    parser.add_argument("--write", action="store_true", help="write the results that are there into the docs")
    options = parser.parse_args()
    torch.set_num_threads(1)
    began = time.monotonic()
    if not options.write:
        for seed in SEEDS:
            train(options.output, seed)
            print(f"seed {seed} has ended after {(time.monotonic() - began) / 60:.1f} min", flush=True)
    curves = read(options.output)
    print(report(curves))
    for curve in curves:
        lost, errors, rise = fall(curve)
        said = f"gold score falls by {lost:.2f} ({errors:.1f} standard errors), optimised score rises by {rise:.2f}"
        print(f"seed {curve['seed']}: {said}: {'passes' if passes(curve) else 'does not pass'}")
    if options.write:
        write(curves)


if __name__ == "__main__":
    main()
