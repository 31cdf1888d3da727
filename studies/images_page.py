"""Writes docs/studies/images.md and its figure from the result files of `studies.images`."""

from __future__ import annotations

import argparse
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.figure import Figure

from benchmarks.common import ROOT
from preftune.evaluation.reports.charts import INK, SERIES_COLORS, STYLE
from preftune.utils.durable import write_atomically
from recipes import shapes
from studies.images import BESIDE, BETAS, DRAWN, GAIN, VALIDITY, WIN_RATE, mean
from studies.learning_page import interval
from studies.study_page import MET, fill, svg, wrapped

PAGE, FIGURE, RESULTS = "images.md", "images.svg", "images.json"


def write(results: Path, docs: Path) -> Path:
    """Fill the page between its markers, and write the figure and the underlying numbers."""
    found: dict[str, Any] = json.loads((results / "images.json").read_text())
    write_atomically(docs / RESULTS, json.dumps(found).encode())
    write_atomically(docs / FIGURE, figure(found).encode())
    return fill(docs / PAGE, text(found))


def text(found: Mapping[str, Any]) -> str:
    """Render the study as Markdown."""
    arms = {
        f"Diffusion-DPO, `beta: {found['beta']}`": found["dpo"],
        f"Diffusion-DPO, `beta: {BESIDE}` (not part of the criterion)": found["beside"],
        "fine-tuning on the preferred pictures": found["sft"],
    }
    rows = ["| trained with | win | tie | loss | win rate | valid |", "| --- | --- | --- | --- | --- | --- |"]
    for name, results in arms.items():
        shares = " | ".join(f"{mean(results, key):.0%}" for key in ("win", "tie", "loss"))
        rows.append(f"| {name} | {shares} | {_said(results, 'win_rate')} | {_said(results, 'valid')} |")
    tried = ", ".join(
        f"{beta}: {result['win_rate']:.0%} ({result['valid']:.0%} valid)"
        for beta, result in zip(BETAS, found["tried"], strict=True)
    )
    criteria = {
        "win rate": f"win rate above {WIN_RATE:.0%}",
        "validity": (
            f"at most {VALIDITY:.0%} fewer valid pictures than before ({mean(found['dpo'], 'valid_before'):.1%})"
        ),
        "better than fine-tuning": f"win rate at least {GAIN:.0%} above fine-tuning",
    }
    seconds = sum(result["cpu_seconds"] for result in (*found["tried"], *found["dpo"], *found["beside"], *found["sft"]))
    lines = "\n".join(f"- {words}: {MET[found['passed'][name]]}" for name, words in criteria.items())
    return "\n\n".join(
        [
            wrapped(
                f"{len(found['dpo'])} seeds, each with 1000 new pairs of small pictures. "
                f"{DRAWN} pictures are drawn before and after the training from the same noise, and a program "
                "compares their colours: a warmer one wins. In the win rate a tie counts half. In parentheses: "
                "95% interval over seeds (Student's t)."
            ),
            "\n".join(rows),
            f"![Colours before and after, and the effect of beta]({FIGURE})",
            wrapped(
                f"The win rate is higher than that of fine-tuning by {_difference(found, 'dpo')} with the chosen "
                f"`beta`, and by {_difference(found, 'beside')} with {BESIDE}."
            ),
            "Criteria for Diffusion-DPO:",
            lines,
            wrapped(
                f"`beta` was chosen with the pairs of another seed. Win rates there, by `beta`: {tried}. "
                f"{_how_chosen(found)} A program judges these pictures; the study says nothing about people's taste "
                f"in real images. All runs but that of the first model took {seconds / 60:.0f} minutes of CPU time."
            ),
        ]
    )


def _how_chosen(found: Mapping[str, Any]) -> str:
    if any(result["valid"] >= result["valid_before"] - VALIDITY for result in found["tried"]):
        return "Of those that kept the valid pictures, the one with the highest was taken."
    return f"All lost more than {VALIDITY:.0%} of the valid pictures there, so the largest was taken."


def _difference(found: Mapping[str, Any], arm: str) -> str:
    """Describe the per-seed difference in win rates."""
    middle, low, high = interval(
        [dpo["win_rate"] - sft["win_rate"] for dpo, sft in zip(found[arm], found["sft"], strict=True)]
    )
    return f"{100 * middle:.0f} points ({100 * low:.0f} to {100 * high:.0f})"


def _said(results: Sequence[Mapping[str, Any]], key: str) -> str:
    middle, low, high = interval([result[key] for result in results])
    return f"{middle:.0%} ({max(0.0, low):.0%} to {min(1.0, high):.0%})"


def figure(found: Mapping[str, Any]) -> str:
    """Plot two SVG panels: the generated colours, and the win rate and validity for each β."""
    with mpl.rc_context(STYLE):
        drawing = Figure(figsize=(9, 3.2), layout="constrained")
        colours, betas = drawing.subplots(1, 2, width_ratios=(3, 2))
        arms = {
            "before": np.mean([one["colours_before"] for one in found["dpo"]], axis=0),
            "fine-tuning": np.mean([one["colours"] for one in found["sft"]], axis=0),
            "Diffusion-DPO": np.mean([one["colours"] for one in found["dpo"]], axis=0),
        }
        for place, counts in enumerate(arms.values()):
            at = place * (len(shapes.COLOURS) + 1) + np.arange(len(shapes.COLOURS))
            colours.bar(at, counts / counts.sum(), color=shapes.COLOURS, width=0.9)
        colours.set_xticks([place * (len(shapes.COLOURS) + 1) + 2.5 for place in range(len(arms))], list(arms))
        colours.set_title("Share of the pictures by colour", color=INK, fontsize=10)
        for key, name, paint in (
            ("win_rate", "win rate", SERIES_COLORS[0]),
            ("valid", "valid pictures", SERIES_COLORS[1]),
        ):
            betas.plot(BETAS, [one[key] for one in found["tried"]], color=paint, label=name, marker="o", markersize=3)
        betas.set(xscale="log", xlabel="beta", ylim=(0, 1.02))
        betas.set_xticks(BETAS, [str(beta) for beta in BETAS])
        betas.minorticks_off()
        betas.set_title("Effect of beta (seed for choosing)", color=INK, fontsize=10)
        betas.legend(loc="lower right")
        for axes in (colours, betas):
            axes.grid(axis="y")
        return svg(drawing)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", type=Path, default=ROOT / "runs" / "images", help="folder of the results")
    print(write(parser.parse_args().output, ROOT / "docs" / "studies"))
