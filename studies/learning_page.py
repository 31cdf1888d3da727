"""Writes docs/studies/reinforcement-learning.md and its figure from the result files of `studies.learning`."""

from __future__ import annotations

import io
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from scipy import stats

from preftune.evaluation.reports.charts import INK, MUTED, SERIES_COLORS, STYLE
from preftune.evaluation.reports.formatting import format_duration, format_fixed, format_number, format_percent
from preftune.utils.durable import write_atomically

PAGE, FIGURE, RESULTS = "reinforcement-learning.md", "reinforcement-learning.svg", "reinforcement-learning.json"
EXPLOITED = "exploited"
DRAWN = ("grpo", "ppo")
"""Lines of the first panel."""
CUT = ("cut", "cut-keep")
"""Lines of the second."""
LATE = 10
"""Number of final rollouts whose mean score is reported as the accuracy of samples."""

Run = dict[str, Any]


def write(results: Path, docs: Path, lines: Mapping[str, str]) -> Path:
    """Write the page, its figure and the underlying numbers. `lines` maps run names to their descriptions."""
    runs: list[Run] = json.loads((results / "learning.json").read_text())
    by = {}
    for name in (*lines, EXPLOITED):
        by[name] = [run for run in runs if run["name"] == name]
    if not all(by.values()):
        raise SystemExit(f"not run yet: {', '.join(name for name, found in by.items() if not found)}")
    write_atomically(docs / RESULTS, json.dumps(_rounded(runs)).encode())
    write_atomically(docs / FIGURE, figure(by, lines).encode())
    write_atomically(docs / PAGE, page(by, lines).encode())
    return docs / PAGE


# --- numbers ----------------------------------------------------------------------------------------------------------


def interval(values: Sequence[float]) -> tuple[float, float, float]:
    """Return the mean over seeds with its 95% Student's t interval."""
    mean, count = float(np.mean(values)), len(values)
    if count < 2 or not np.std(values):
        return mean, mean, mean
    half = float(stats.t.ppf(0.975, count - 1) * np.std(values, ddof=1) / count**0.5)
    return mean, mean - half, mean + half


def greedy(run: Run, which: int = -1) -> float:
    """Return the held-out accuracy of greedy answers at one evaluation."""
    return float(run["evaluations"][which]["score"])


def late(run: Run, key: str = "score") -> float:
    """Return the mean over the last rollouts."""
    return float(np.mean([row[key] for row in run["rollouts"][-LATE:]]))


def _rounded(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _rounded(one) for key, one in value.items()}
    if isinstance(value, list):
        return [_rounded(one) for one in value]
    return round(value, 4) if isinstance(value, float) else value


def _said(values: Sequence[float], words: Any = format_percent) -> str:
    mean, low, high = interval(values)
    if words is format_percent:
        low, high = max(0.0, low), min(1.0, high)
    if words(low) == words(high):
        return words(mean)
    return f"{words(mean)} ({words(low)} to {words(high)})"


# --- the page ---------------------------------------------------------------------------------------------------------


def page(by: Mapping[str, Sequence[Run]], lines: Mapping[str, str]) -> str:
    """Render the whole page as Markdown."""
    spent = sum(run["seconds"] for found in by.values() for run in found)
    seeds = len(by[next(iter(lines))])
    parts = [
        "# Reinforcement learning on a small task\n",
        "<!-- Written by `python -m studies.learning --write`: run it again instead of changing this page. -->\n",
        "**Question**: what does reinforcement learning add after SFT, and which settings matter?\n",
        "**Method**: a model with 0.4M random weights learns to add two numbers up to 49 "
        "([recipes/arithmetic.py](../../recipes/arithmetic.py)). Its training data has a typical mistake: "
        "the carry is often missing. SFT learns the sums and the mistake. Then reinforcement learning continues on "
        "the same questions, with a rule that checks the answer. Accuracy is the share of right greedy answers to "
        f"300 held-out questions. The table has the mean of {seeds} seeds with its 95% interval (Student's t).\n",
        "## Result\n",
        f"![Accuracy over rollouts, accuracy with truncated answers, and an exploited reward]({FIGURE})\n",
        _table(by, lines),
        "Sampled: mean score of answers sampled at temperature 1, in the first rollout and in the last ten. "
        "Every run has 60 rollouts of 256 answers.\n",
        _reading(by),
        "## An exploited reward\n",
        _exploited(by[EXPLOITED][0], [run for name in lines for run in by[name]]),
        "## Reproduce\n",
        "```\npython -m studies.learning\npython -m studies.learning --write\n```\n",
        "By hand, after `python recipes/arithmetic.py runs/arithmetic` and `cd runs/arithmetic`:\n\n"
        "```\npreftune train sft model=model data=shown.jsonl output=sft prompts_per_step=64 max_steps=700 epochs=9 "
        "lr=2e-3\n"
        "preftune train grpo model=sft/final data=questions.jsonl judge=final_answer output=grpo "
        "rollout.max_new_tokens=6 lr=2e-4\n```\n",
        f"All runs together took {format_duration(spent)} on one core of a busy machine. "
        f"If the command is stopped, the same command continues. All curves: [{RESULTS}]({RESULTS}).\n",
    ]
    return "\n".join(parts)


def _table(by: Mapping[str, Sequence[Run]], lines: Mapping[str, str]) -> str:
    rows = [
        "| run | before | after | sampled, before | sampled, after | KL to the SFT model | finished answers | alarms |",
        "| --- | --- | --- | --- | --- | --- | --- | --- |",
    ]
    for name, what in lines.items():
        runs = by[name]
        cells = [
            what,
            _said([greedy(run, 0) for run in runs]),
            _said([greedy(run) for run in runs]),
            _said([run["rollouts"][0]["score"] for run in runs]),
            _said([late(run) for run in runs]),
            _said([late(run, "kl_response") for run in runs], format_fixed),
            _said([late(run, "finished") for run in runs]),
            f"{sum(run['alarm'] for run in runs)} of {len(runs)}",
        ]
        rows.append("| " + " | ".join(cells) + " |")
    return "\n".join(rows) + "\n"


def _difference(one: Sequence[Run], other: Sequence[Run]) -> str:
    """Describe the per-seed difference between two lines."""
    mean, low, high = interval([greedy(b) - greedy(a) for a, b in zip(one, other, strict=True)])

    def points(x: float) -> str:
        return f"{100 * x:+.0f}".replace("-", "−")

    if low == high == 0:
        return "no answer changes"
    return (
        f"{points(mean)} points ({points(low)} to {points(high)}){', which can be chance' if low <= 0 <= high else ''}"
    )


def _reading(by: Mapping[str, Sequence[Run]]) -> str:
    gain = {name: interval([greedy(run) - greedy(run, 0) for run in by[name]]) for name in DRAWN}
    gains = ", ".join(
        f"{name.upper()} by {100 * m:.0f} points ({100 * a:.0f} to {100 * b:.0f})" for name, (m, a, b) in gain.items()
    )
    return (
        f"- Accuracy is higher than after SFT: {gains}. Greedy answers improve more than sampled ones: "
        "the right answer was often the second most likely one and becomes the first.\n"
        f"- Without whitening: {_difference(by['ppo'], by['ppo-plain'])}. With scores of 0 and 1, advantages have "
        "similar sizes anyway.\n"
        f"- Without the KL penalty: {_difference(by['ppo'], by['ppo-free'])}. This rule cannot be exploited. "
        "The penalty only keeps the policy closer to the SFT model, as the table shows.\n"
        "- Without the penalty for truncated answers, if there is enough room: "
        f"{_difference(by['grpo'], by['grpo-keep'])}. Nearly all answers are finished, and longer ones are wrong "
        "anyway.\n"
        "- The same penalty if answers are always truncated after two tokens: "
        f"accuracy ends at {_said([greedy(r) for r in by['cut']])} with it and at "
        f"{_said([greedy(r) for r in by['cut-keep']])} without. A right answer of two digits leaves no room for the "
        "end token and is punished. Set `missing_eos: keep` in this case.\n"
    )


def _exploited(run: Run, healthy: Sequence[Run]) -> str:
    rows = run["rollouts"]
    gold, score = ([row[key] for row in rows] for key in ("gold", "score"))
    level = np.convolve(gold, np.ones(4) / 4, "valid")
    peak, fired = int(level.argmax()), heard(rows)
    lost = 1 - level[fired - 3] / level[peak]
    return (
        "Another small policy is trained (`grpo`, no KL penalty) with a judge that counts a letter. "
        "A second judge, the gold judge, is only monitored. It counts the letter too, but subtracts points if the "
        "letter is repeated. Both agree while the letter is rare.\n\n"
        f"The judge's score always rises, from {format_number(score[0], 2)} to {format_number(score[-1], 2)}. "
        f"The gold score (mean of four rollouts) has its maximum of "
        f"{format_number(float(level[peak]), 2)} around rollout "
        f"{peak + 3} and ends at {format_number(float(level[-1]), 2)}. The alarm comes after rollout {fired + 1}, when "
        f"{format_percent(max(0.0, float(lost)))} of the maximum is lost. It tests two things: "
        "whether the gold score fell by more than noise can explain, and the correlation of both scores within the "
        "responses to a prompt (`gold_agreement`). Training raises the gold score only while this correlation is "
        "positive.\n\n"
        f"In the runs above the score is the true goal, and the alarm comes in {sum(one['alarm'] for one in healthy)} "
        f"of {len(healthy)}.\n"
    )


def heard(rows: Sequence[Mapping[str, Any]]) -> int:
    """Return the rollout, from 0, after which the alarm came."""
    return next((i for i, row in enumerate(rows) if row.get("alarm")), len(rows) - 1)


# --- the figure -------------------------------------------------------------------------------------------------------


def figure(by: Mapping[str, Sequence[Run]], lines: Mapping[str, str]) -> str:
    """Plot three SVG panels."""
    with mpl.rc_context(STYLE):
        drawing = Figure(figsize=(11, 3.4), layout="constrained")
        learned, cut, exploited = drawing.subplots(1, 3)
        _curves(learned, by, {name: lines[name] for name in DRAWN}, "Accuracy on held-out sums")
        _curves(cut, by, {name: lines[name].partition(", ")[2] for name in CUT}, "GRPO, truncated answers")
        _gold(exploited, by[EXPLOITED][0])
        out = io.StringIO()
        drawing.savefig(out, format="svg", metadata={"Date": None, "Creator": None}, facecolor="white")
    return out.getvalue()


def _curves(axes: Axes, by: Mapping[str, Sequence[Run]], lines: Mapping[str, str], title: str) -> None:
    for (name, what), color in zip(lines.items(), SERIES_COLORS, strict=False):
        runs = by[name]
        rollouts = len(runs[0]["rollouts"])
        steps = [row["step"] for row in runs[0]["evaluations"]]
        at = [step * rollouts / steps[-1] for step in steps]
        means = [interval([greedy(run, i) for run in runs]) for i in range(len(steps))]
        axes.plot(at, [m for m, _, _ in means], color=color, label=what.partition(": ")[0], marker="o", markersize=3)
        axes.fill_between(
            at, [max(0, a) for _, a, _ in means], [min(1, b) for _, _, b in means], color=color, alpha=0.15
        )
    axes.set(title=title, xlabel="rollouts of 256 answers", ylim=(0, 1))
    _dressed(axes)


def _gold(axes: Axes, run: Run) -> None:
    rows = run["rollouts"]
    at = np.arange(1, len(rows) + 1)
    axes.plot(at, [row["score"] for row in rows], color=SERIES_COLORS[1], label="judge")
    axes.plot(at, [row["gold"] for row in rows], color=SERIES_COLORS[0], label="gold")
    fired = heard(rows) + 1
    axes.axvline(fired, color=MUTED, linestyle="--", linewidth=1)
    axes.annotate("alarm", (fired, axes.get_ylim()[1]), xytext=(4, -10), textcoords="offset points", color=INK)
    axes.set(title="An exploited reward", xlabel="rollout")
    _dressed(axes)


def _dressed(axes: Axes) -> None:
    axes.title.set_color(INK)
    axes.title.set_fontsize(10)
    axes.grid(axis="y")
    axes.legend()
