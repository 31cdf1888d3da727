"""What a person reads while a run is under way: of every step and evaluation, the figures that matter for the method."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from preftune.language import listed, plural, t

Figures = Mapping[str, float | None]
HARDLY = 0.02
"""A gain in accuracy that is too small to matter."""

_number = lambda value: f"{value:z.3f}"
_SHOWN: dict[str, tuple[str, Callable[[float], str]]] = {
    "score": ("score", _number),
    "gold": ("gold score", _number),
    "accuracy": ("accuracy", lambda value: f"{value:.1%}"),
    "margin": ("margin", _number),
    "equal_scores": ("equal scores for", lambda value: t("{share:.0%} of the prompts", value)),
    "teacher_gap": ("distance from the teacher", _number),
    "kl_response": ("KL", _number),
    "response_tokens": ("response tokens", lambda value: f"{value:.0f}"),
    "loss": ("loss", lambda value: f"{value:z.4f}"),
}
"""Metrics in the order in which they are shown, each with its name and how its value is written."""


def progress_note(step: Figures, held_out: Figures) -> str:
    """The figures beside the progress of the steps, from the newest step (or rollout) and the newest evaluation.

    In reinforcement learning the loss says nothing about progress: there it is score and KL. Methods that compare responses show the
    held-out accuracy and margin once they are known.
    """
    if "prompts_drawn" in step:
        return _words(step, "score", *(["equal_scores"] if step.get("equal_scores") else []), "teacher_gap", "kl_response")
    if "accuracy" in held_out:
        return listed([t("held-out {figures}", _words(held_out, "accuracy", "margin")), _words(step, "loss")])
    return _words(step, "accuracy", "margin", "loss")


def evaluation_line(step: int, metrics: Figures) -> str:
    """One line about an evaluation after `step` steps, with the 95% intervals that it has."""
    online = "score" in metrics
    words = _words(metrics, *(name for name in _SHOWN if name != "loss" or not online), intervals=True)
    if online and _known(metrics, "score") is None:
        words = listed(filter(None, (t("no response could be scored"), words)))
    return t("Held out, after step {step}: {figures} ({records:.0f} records)", step, words, metrics.get("records") or 0)


def about_hint(first: Figures) -> tuple[bool, str]:
    """Whether a teacher is seen to be better for what it reads, and a line about it, from the metrics of the first rollout."""
    gain, low, high, pairs = (first.get(f"hint_gain{end}") for end in ("", "_low", "_high", "_pairs"))
    if gain is None or low is None or high is None:
        return False, t("Whether what the teacher reads makes it better is not known: the data has too few pairs of answers to try it on.")
    figures = t("{gain:+.1f} nats, 95% interval {low:+.1f} to {high:+.1f}, {pairs:.0f} pairs", gain, low, high, pairs)
    if low > 0:
        return True, t("What the teacher reads moves it towards the better answers in the data ({figures}).", figures)
    line = t("What the teacher reads does not clearly move it towards the better answers in the data ({figures}).", figures)
    return False, line + t(
        " It may teach nothing good. Give it example answers, take a larger model as the teacher, or train on the preferences."
    )


def hint_warning(rows: Iterable[Mapping[str, Any]]) -> str:
    """The line of `about_hint` for a run whose teacher is not seen to be better, from its metrics; empty for all others."""
    better, line = about_hint(first := next((row for row in rows if "hint_gain" in row), {}))
    return line if first and not better else ""


def second_half_gain(half: Mapping[str, float], whole: Mapping[str, float], prompts: Mapping[str, str]) -> dict[str, float]:
    """Return how much the held-out accuracy rose in the second half of the first epoch, with its 95% interval.

    From what a model had right of each record after half of its first pass over the data and at its end; `prompts` names their prompts.
    The model has then had both more data and more steps, so this does not measure the value of data. The `data_gain` keys keep their
    names because stored runs have them.
    """
    from preftune.statistics import paired_difference_ci  # slow to import, and many runs need it only at their end

    ids = sorted(half.keys() & whole.keys())
    gain = paired_difference_ci([whole[one] for one in ids], [half[one] for one in ids], [prompts[one] for one in ids])
    if gain.clusters < 2:
        return {}
    least = 3 / gain.clusters  # where none of n prompts changed, up to 3 / n of others may
    return {
        "half_accuracy": sum(half[one] for one in ids) / len(ids),
        "whole_accuracy": sum(whole[one] for one in ids) / len(ids),
        "data_gain": gain.value,
        "data_gain_low": max(min(gain.low, gain.value - least), -1.0),
        "data_gain_high": min(max(gain.high, gain.value + least), 1.0),
        "data_gain_prompts": gain.clusters,
    }


def describe_second_half(metrics: Figures) -> str:
    """Say whether the model was still improving in the second half of its first epoch; empty if the run has not measured it."""
    known = [_known(metrics, name) for name in ("half_accuracy", "whole_accuracy", "data_gain", "data_gain_low", "data_gain_high")]
    percents = [100 * share for share in known if share is not None]
    if len(percents) < len(known):
        return ""
    *_, low, high = percents
    if high < 100 * HARDLY:
        conclusion = t("It had almost stopped improving.")
    elif low > 0:
        conclusion = t("It was still improving. That does not show that it needs more data: training for longer may do as much.")
    else:  # figures that show nothing would only confuse
        return plural(
            "One question is too few to say whether the model was still improving.",
            "{n} questions are too few to say whether the model was still improving.",
            n=int(metrics["data_gain_prompts"] or 0),
        )
    measured = t(
        "Halfway through its first pass over the data the model was right on {half:.0f}% of the pairs that it had not seen, "
        "and at the end of that pass on {whole:.0f}%: {gain:+.0f} points (95% interval {low:+.0f} to {high:+.0f}).",
        *percents,
    )
    return listed((measured, conclusion), " ")


def describe_second_half_with_advice(metrics: Figures) -> str:
    """Return `describe_second_half`, and for a model that was still improving, the settings that test the value of more data."""
    description = describe_second_half(metrics)
    low, high = _known(metrics, "data_gain_low"), _known(metrics, "data_gain_high")
    if not description or low is None or high is None or low <= 0 or high < HARDLY:
        return description
    advice = t("To test that, sweep data.limit over half and all of the records, with the same eval_data and the same number of steps.")
    return listed((description, advice), " ")


def _words(metrics: Figures, *names: str, intervals: bool = False) -> str:
    words = []
    for name in names:
        if (value := _known(metrics, name)) is not None:
            title, write = _SHOWN[name]
            low, high = _known(metrics, f"{name}_low"), _known(metrics, f"{name}_high")
            between = t(" ({low} to {high})", write(low), write(high)) if intervals and low is not None and high is not None else ""
            words.append(t("{title} {value}{between}", t(title), write(value), between))
    return listed(words)


def _known(metrics: Figures, name: str) -> float | None:
    value = metrics.get(name)
    return value if value is not None and math.isfinite(value) else None
