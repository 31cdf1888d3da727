"""Console output of training and evaluation metrics, selected by what matters for the method."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from preftune.language import listed, plural, t

MetricValues = Mapping[str, float | None]
NEGLIGIBLE_GAIN = 0.02
"""A gain in accuracy that is too small to matter."""


def _format_number(value: float) -> str:
    return f"{value:z.3f}"


_DISPLAYED_METRICS: dict[str, tuple[str, Callable[[float], str]]] = {
    "score": ("score", _format_number),
    "gold": ("gold score", _format_number),
    "accuracy": ("accuracy", lambda value: f"{value:.1%}"),
    "margin": ("margin", _format_number),
    "equal_scores": ("equal scores for", lambda value: t("{share:.0%} of the prompts", value)),
    "teacher_gap": ("distance from the teacher", _format_number),
    "kl_response": ("KL", _format_number),
    "response_tokens": ("response tokens", lambda value: f"{value:.0f}"),
    "loss": ("loss", lambda value: f"{value:z.4f}"),
}
"""Label and formatter of each displayed metric, in display order."""


def format_progress(step: MetricValues, held_out: MetricValues) -> str:
    """Format the metrics next to the progress bar, from the latest step (or rollout) and the latest evaluation.

    In reinforcement learning the loss does not indicate progress, so score and KL are shown. Preference methods show
    held-out accuracy and margin once they are known.
    """
    if "prompts_drawn" in step:
        equal_scores = ["equal_scores"] if step.get("equal_scores") else []
        kl = _format_metrics(step, "kl_response")
        if kl and "metric_sample" in step:
            kl = t("{figure} (estimated)", kl)
        return listed(filter(None, (_format_metrics(step, "score", *equal_scores, "teacher_gap"), kl)))
    if "accuracy" in held_out:
        return listed(
            [t("held-out {figures}", _format_metrics(held_out, "accuracy", "margin")), _format_metrics(step, "loss")]
        )
    return _format_metrics(step, "accuracy", "margin", "loss")


def format_evaluation(step: int, metrics: MetricValues) -> str:
    """Format an evaluation after `step` steps as one line, with 95% confidence intervals where available."""
    online = "score" in metrics
    names = [name for name in _DISPLAYED_METRICS if name != "loss" or not online]
    text = _format_metrics(metrics, *names, intervals=True)
    if online and _get_finite(metrics, "score") is None:
        text = listed(filter(None, (t("no response could be scored"), text)))
    return t("Held out, after step {step}: {figures} ({records:.0f} records)", step, text, metrics.get("records") or 0)


def describe_hint_gain(first: MetricValues) -> tuple[bool, str]:
    """Return whether the teacher's hint measurably helps, and a message, from the metrics of the first rollout."""
    gain, low, high, pairs = (first.get(f"hint_gain{end}") for end in ("", "_low", "_high", "_pairs"))
    if gain is None or low is None or high is None:
        return False, t(
            "Whether what the teacher reads makes it better is not known: "
            "the data has too few pairs of answers to try it on."
        )
    result = t("{gain:+.1f} nats, 95% interval {low:+.1f} to {high:+.1f}, {pairs:.0f} pairs", gain, low, high, pairs)
    if low > 0:
        return True, t("What the teacher reads moves it towards the better answers in the data ({figures}).", result)
    line = t(
        "What the teacher reads does not clearly move it towards the better answers in the data ({figures}).", result
    )
    return False, line + t(
        " It may teach nothing good. Give it example answers, take a larger model as the teacher, "
        "or train on the preferences."
    )


def warn_if_hint_useless(rows: Iterable[Mapping[str, Any]]) -> str:
    """Return the message of `describe_hint_gain` if a run's metric rows show no clear gain, else an empty string."""
    first = next((row for row in rows if "hint_gain" in row), {})
    helps, line = describe_hint_gain(first)
    return line if first and not helps else ""


def compute_second_half_gain(
    half: Mapping[str, float], whole: Mapping[str, float], prompts: Mapping[str, str]
) -> dict[str, float]:
    """Return how much the held-out accuracy rose in the second half of the first epoch, with its 95% interval.

    `half` and `whole` hold each record's accuracy at the middle and the end of the epoch; `prompts` maps records to
    prompts. The model has then had both more data and more steps, so this does not measure the value of data. The
    `data_gain` keys keep their names because stored runs have them.
    """
    from preftune.statistics import paired_difference_ci  # slow to import, and many runs need it only at their end

    ids = sorted(half.keys() & whole.keys())
    before = [half[record] for record in ids]
    after = [whole[record] for record in ids]
    gain = paired_difference_ci(after, before, [prompts[record] for record in ids])
    if gain.clusters < 2:
        return {}
    min_margin = 3 / gain.clusters  # rule of three: if none of n prompts changed, up to 3 / n of others may
    return {
        "half_accuracy": sum(before) / len(ids),
        "whole_accuracy": sum(after) / len(ids),
        "data_gain": gain.value,
        "data_gain_low": max(min(gain.low, gain.value - min_margin), -1.0),
        "data_gain_high": min(max(gain.high, gain.value + min_margin), 1.0),
        "data_gain_prompts": gain.clusters,
    }


def describe_second_half(metrics: MetricValues) -> str:
    """Describe whether the model was still improving in the second half of its first epoch; empty if not measured."""
    known = [
        _get_finite(metrics, name)
        for name in ("half_accuracy", "whole_accuracy", "data_gain", "data_gain_low", "data_gain_high")
    ]
    percents = [100 * share for share in known if share is not None]
    if len(percents) < len(known):
        return ""
    *_, low, high = percents
    if high < 100 * NEGLIGIBLE_GAIN:
        conclusion = t("It had almost stopped improving.")
    elif low > 0:
        conclusion = t(
            "It was still improving. That does not show that it needs more data: training for longer may do as much."
        )
    else:  # inconclusive numbers would only confuse
        return plural(
            "One question is too few to say whether the model was still improving.",
            "{n} questions are too few to say whether the model was still improving.",
            n=int(metrics["data_gain_prompts"] or 0),
        )
    measured = t(
        "Halfway through its first pass over the data the model was right on {half:.0f}% of the pairs that it had not "
        "seen, and at the end of that pass on {whole:.0f}%: "
        "{gain:+.0f} points (95% interval {low:+.0f} to {high:+.0f}).",
        *percents,
    )
    return listed((measured, conclusion), " ")


def describe_second_half_with_advice(metrics: MetricValues) -> str:
    """Return `describe_second_half` and, if the model was still improving, how to test the value of more data."""
    description = describe_second_half(metrics)
    low = _get_finite(metrics, "data_gain_low")
    high = _get_finite(metrics, "data_gain_high")
    if not description or low is None or high is None or low <= 0 or high < NEGLIGIBLE_GAIN:
        return description
    advice = t(
        "To test that, sweep data.limit over half and all of the records, "
        "with the same eval_data and the same number of steps."
    )
    return listed((description, advice), " ")


def _format_metrics(metrics: MetricValues, *names: str, intervals: bool = False) -> str:
    parts = []
    for name in names:
        value = _get_finite(metrics, name)
        if value is None:
            continue
        title, format_value = _DISPLAYED_METRICS[name]
        low = _get_finite(metrics, f"{name}_low")
        high = _get_finite(metrics, f"{name}_high")
        interval = ""
        if intervals and low is not None and high is not None:
            interval = t(" ({low} to {high})", format_value(low), format_value(high))
        parts.append(t("{title} {value}{between}", t(title), format_value(value), interval))
    return listed(parts)


def _get_finite(metrics: MetricValues, name: str) -> float | None:
    value = metrics.get(name)
    if value is not None and math.isfinite(value):
        return value
    return None
