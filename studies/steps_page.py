"""Writes docs/studies/*-rewards.md from the results of `studies.process` and `studies.fine_grained`."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.figure import Figure

from preftune.evaluation.reports.charts import INK, MUTED, SERIES_COLORS, STYLE
from preftune.utils.durable import write_atomically
from studies import fine_grained, process
from studies.learning_page import interval
from studies.study_page import MET, fill, svg, wrapped

SMOOTH = 5
"""Rollouts in a running mean."""
Seeds = Sequence[Mapping[str, Any]]


def write_process(seeds: Seeds, docs: Path) -> Path:
    """Write the page of `studies.process`."""
    return _write("process", seeds, docs, process_text, process_figure)


def write_fine_grained(seeds: Seeds, docs: Path) -> Path:
    """Write the page of `studies.fine_grained`."""
    return _write("fine-grained", seeds, docs, fine_grained_text, fine_grained_figure)


def _write(
    name: str, seeds: Seeds, docs: Path, text: Callable[[Seeds], str], figure: Callable[[Seeds], Figure]
) -> Path:
    """Fill the page between its markers, and write the figure and the underlying numbers."""
    write_atomically(docs / f"{name}-rewards.json", json.dumps(_rounded(seeds)).encode())
    with mpl.rc_context(STYLE):
        write_atomically(docs / f"{name}-rewards.svg", svg(figure(seeds)).encode())
    return fill(docs / f"{name}-rewards.md", text(seeds))


def _rounded(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _rounded(one) for key, one in value.items()}
    if isinstance(value, list):
        return [_rounded(item) for item in value]
    if isinstance(value, float):
        return round(value, 4)
    return value


def _minutes(seeds: Seeds) -> str:
    return f"{sum(one['cpu_seconds'] for one in seeds) / 60:.0f} minutes"


def _points(estimate: tuple[float, float, float]) -> str:
    return f"{100 * estimate[0]:+.0f} points ({100 * estimate[1]:.0f} to {100 * estimate[2]:.0f})"


# --- the best of N ----------------------------------------------------------------------------------------------------

CHOSEN_BY = {
    "process": "process reward model",
    "process, lowest step": "process reward model, by its lowest step",
    "outcome": "outcome reward model",
    "majority": "majority vote",
    "process vote": "vote weighted by the process reward model",
    "outcome vote": "vote weighted by the outcome reward model",
}
DRAWN = ("process", "outcome", "majority")


def process_text(seeds: Seeds) -> str:
    """Render the study as Markdown."""
    few, shown, most = process.SIZES
    last = process.COUNTS[-1]

    def fact(name: str) -> float:
        return float(np.mean([one[name] for one in seeds]))

    rows = [
        f"| chosen by | right answer, N = 8 | N = {last} | every step right, N = {last} |",
        "| --- | --- | --- | --- |",
    ]
    for arm, words in CHOSEN_BY.items():
        right, sound = process.mean(seeds, shown, arm), process.mean(seeds, shown, arm, "sound")
        rows.append(f"| {words} | {right[process.COUNTS.index(8)]:.0%} | {right[-1]:.0%} | {sound[-1]:.0%} |")
    sizes = [
        f"| questions to learn from | right answers, N = {last} | every step right, N = {last} |",
        "| --- | --- | --- |",
    ]
    for size in process.SIZES:
        leads = [process.lead(seeds, size, "process", "outcome", what) for what in ("right", "sound")]
        sizes.append(f"| {size} | {' | '.join(_points((one.value, one.low, one.high)) for one in leads)} |")
    passed = process.verdict(seeds)
    criteria = {
        "better than outcome": f"with {few} and {shown} questions the process model chooses more right answers",
        "better steps": "with every number of questions it chooses more solutions without a wrong step",
        "both better than majority": f"with {shown} questions, both reward models choose better than majority vote",
        "lead grows": (
            f"with {shown} questions, the lead in right answers never shrinks by more than {process.ROUNDING:.0%} "
            "from one N to the next"
        ),
    }
    return "\n\n".join(
        [
            wrapped(
                f"{len(seeds)} seeds, each with {process.ASKED} new questions. The model's own answers are right in "
                f"{fact('right'):.0%} of the cases, and {fact('lucky'):.0%} of these have a wrong step on the way. "
                f"For {fact('possible'):.0%} of the questions at least one of {last} answers is right. "
                f"Both reward models learned from the same {process.LEARNED} solutions to {shown} questions:"
            ),
            "\n".join(rows),
            "![Right answers by number of solutions and by size of the training data](process-rewards.svg)",
            "Lead of the process over the outcome model, with 95% intervals over questions:",
            "\n".join(sizes),
            f"Criteria, for N = {last} and the whole interval:",
            "\n".join(f"- {words}: {MET[passed[name]]}" for name, words in criteria.items()),
            wrapped(
                "What this does not show: labels for steps cost people more time than a look at the answer. "
                f"A solution has five steps, so the process model gets as many labels from {few} questions as the "
                f"outcome model from {most}. The labels here have no errors, and the sums are easy for the reward "
                "models. Majority vote is weak here because the model forgets some carries more often than not. "
                "Nobody here makes rare slips: reward models do not learn to see them, and best of 64 chooses them. "
                "The third seed was run after the results of the first two were known. "
                f"All seeds took {_minutes(seeds)} of CPU time."
            ),
        ]
    )


def process_figure(seeds: Seeds) -> Figure:
    """Plot correct answers and correct steps by N, and by the size of the training data."""
    drawing = Figure(figsize=(10, 3.6), layout="constrained")
    panels = drawing.subplots(1, 3, sharey=True)
    shown, places, sizes = process.SIZES[1], range(len(process.COUNTS)), range(len(process.SIZES))
    for axes, what, title in ((panels[0], "right", "The answer is right"), (panels[1], "sound", "Every step is right")):
        for paint, arm in zip(SERIES_COLORS, DRAWN, strict=False):
            axes.plot(
                places,
                process.mean(seeds, shown, arm, what),
                color=paint,
                marker="o",
                markersize=3,
                label=CHOSEN_BY[arm],
            )
        axes.set_xticks(places, list(map(str, process.COUNTS)))
        axes.set_xlabel("solutions to choose from")
        axes.set_title(title, color=INK, fontsize=10)
    for what, line, words in (("right", "-", "right answer"), ("sound", "--", "every step right")):
        for paint, arm in zip(SERIES_COLORS, DRAWN[:2], strict=False):
            heights = [process.mean(seeds, size, arm, what)[-1] for size in process.SIZES]
            panels[2].plot(sizes, heights, line, color=paint, marker="o", markersize=3)
        panels[2].plot([], [], line, color=MUTED, label=words)
    panels[2].set_xticks(sizes, list(map(str, process.SIZES)))
    panels[2].set_xlabel("questions that the reward models learned from")
    panels[2].set_title(f"Best of {process.COUNTS[-1]}, by size of the training data", color=INK, fontsize=10)
    for axes in panels:
        axes.set_ylim(0, 1.02)
        axes.yaxis.set_major_formatter(mpl.ticker.PercentFormatter(1, 0))
        axes.grid(axis="y")
    for axes in (panels[0], panels[2]):
        axes.legend(loc="lower right", fontsize=8.5)
    return drawing


# --- fine-grained rewards ---------------------------------------------------------------------------------------------


def fine_grained_text(seeds: Seeds) -> str:
    """Render the study as Markdown."""
    rows = [
        f"| | gold score | {' | '.join(fine_grained.ERRORS)} | KL to the start |",
        f"| --- | --- |{' --- |' * (len(fine_grained.ERRORS) + 1)}",
    ]
    arms: dict[str, Seeds] = {"before": [one["before"] for one in seeds]}
    arms |= {f"PPO, {arm}": [one["arms"][arm] for one in seeds] for arm in fine_grained.ARMS}
    for name, found in arms.items():
        middle, low, high = interval([float(np.mean(one["gold"])) for one in found])
        counts = " | ".join(f"{np.mean([one[kind] for one in found]):.2f}" for kind in fine_grained.ERRORS)
        kl = "0"
        if "curve" in found[0]:
            kl = f"{np.mean([_late(result, 'kl_response') for result in found]):.1f}"
        rows.append(f"| {name} | {middle:z.2f} ({low:z.2f} to {high:z.2f}) | {counts} | {kl} |")
    middle, low, high = interval(fine_grained.gains(seeds, "fine-grained", "overall"))
    passed = fine_grained.verdict(seeds)
    return "\n\n".join(
        [
            wrapped(
                f"{len(seeds)} seeds. For each, {fine_grained.EACH} adverts for {fine_grained.JUDGED} prompts were "
                f"judged in both ways, and the policies wrote {fine_grained.EACH} adverts for {fine_grained.ASKED} "
                "new prompts. The gold score is 1 for a perfect advert; each error costs a quarter. "
                "Errors are means for one advert. In parentheses: 95% interval over seeds (Student's t)."
            ),
            "\n".join(rows),
            "![Gold score during the training, and errors after it](fine-grained-rewards.svg)",
            f"Gold score of fine-grained rewards minus one overall reward: {middle:+.2f} ({low:+.2f} to {high:+.2f}).",
            "Criteria:",
            f"- this interval is above 0: {MET[passed['better than overall']]}\n"
            f"- both arms are better than before PPO, with intervals above 0: {MET[passed['both better than before']]}",
            wrapped(
                "What this does not show: marking errors takes people longer than ranking texts, and they overlook "
                "some; a program overlooks none. Each arm has the better of two KL coefficients (0.1 and 0.3), "
                "chosen on another seed. With fewer judged adverts and a weak KL penalty, PPO exploits the reward "
                f"models of both arms. All seeds took {_minutes(seeds)} of CPU time."
            ),
        ]
    )


def _late(arm: Mapping[str, Any], key: str) -> float:
    """Return the mean over the last ten rollouts."""
    return float(np.mean([row[key] for row in arm["curve"][-10:]]))


def fine_grained_figure(seeds: Seeds) -> Figure:
    """Plot the gold score by rollout and by KL, and the errors before and after."""
    drawing = Figure(figsize=(10, 3.4), layout="constrained")
    by_step, by_kl, bars = drawing.subplots(1, 3)
    for paint, arm in zip(SERIES_COLORS, fine_grained.ARMS, strict=False):
        curves = [one["arms"][arm]["curve"] for one in seeds]
        gold, kl = (
            np.array([_smooth([row[key] for row in curve]) for curve in curves]) for key in ("gold", "kl_response")
        )
        rollouts = np.arange(gold.shape[1]) + SMOOTH // 2 + 1
        by_step.plot(rollouts, gold.mean(0), color=paint, label=f"{arm} rewards")
        by_step.fill_between(rollouts, gold.min(0), gold.max(0), color=paint, alpha=0.15)
        by_kl.plot(kl.mean(0), gold.mean(0), color=paint)
    by_step.set(xlabel=f"rollout (mean of {SMOOTH})", ylabel="gold score")
    by_step.xaxis.set_major_locator(mpl.ticker.MaxNLocator(integer=True))
    by_step.set_title("Gold score during the training", color=INK, fontsize=10)
    by_step.legend(loc="lower right", fontsize=8.5)
    by_kl.set(xlabel="KL divergence from the first model, in nats")
    by_kl.set_title("The same, by distance from the first model", color=INK, fontsize=10)
    found = {
        "before": [one["before"] for one in seeds],
        **{arm: [one["arms"][arm] for one in seeds] for arm in fine_grained.ARMS},
    }
    for place, (paint, (name, each)) in enumerate(zip((MUTED, *SERIES_COLORS), found.items(), strict=False)):
        heights = [np.mean([one[kind] for one in each]) for kind in fine_grained.ERRORS]
        bars.bar(np.arange(len(heights)) + 0.27 * (place - 1), heights, width=0.25, color=paint, label=name)
    bars.set_xticks(range(len(fine_grained.ERRORS)), list(fine_grained.ERRORS))
    bars.set_title("Errors in an advert", color=INK, fontsize=10)
    bars.legend(fontsize=8.5)
    for axes in (by_step, by_kl, bars):
        axes.grid(axis="y")
    return drawing


def _smooth(values: Sequence[float]) -> np.ndarray:
    """Return the running mean."""
    return np.convolve(values, np.ones(SMOOTH) / SMOOTH, "valid")
