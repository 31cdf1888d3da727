"""Training curves: charts of a run's metrics. Known metrics come first, with an explanation, then all others."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from preftune.config.objectives import extract_objective_metrics, format_objective_metric, list_logged_objectives
from preftune.evaluation.reports.charts import MAX_MARKED_POINTS, Series, render_line_chart
from preftune.evaluation.reports.formatting import format_metric_title
from preftune.language import t

MetricsRow = Mapping[str, Any]

UNCHARTED_KEYS = {
    "step",
    "kind",
    "nonfinite",
    "alarm",
    "records",
    "compared",
    "half_accuracy",
    "whole_accuracy",
    "score",
    "score_low",
    "score_high",
    "score_sampled",
    "score_selected",
    "hint_gain",
    "hint_gain_low",
    "hint_gain_high",
    "hint_gain_pairs",
    "data_gain",
    "data_gain_low",
    "data_gain_high",
    "data_gain_prompts",
}
"""Keys that get no separate chart."""
POLICY_METRICS = ("entropy", "step_kl", "ratio", "importance", "sampler_gap")
"""The metrics of online methods that need the policy's forward pass over skipped responses too."""
REFERENCE_METRICS = ("kl", "kl_response", "kl_response_k3", "reference_perplexity")
"""The metrics of online methods that need the reference model."""


@dataclass(frozen=True, slots=True)
class CurveSpec:
    """The specification of a chart of one or more metrics. Charts that are not `main` are collapsed at first.

    Values are divided by `scale`. `names` labels the lines of several metrics, and `train` the values of training rows.
    The metrics with the suffixes in `band` are the edges of a band around the line.
    """

    metrics: tuple[str, ...]
    title: str
    explain: str = ""
    unit: str = ""
    scale: float = 1.0
    main: bool = False
    names: tuple[str, ...] = ()
    train: str = "training"
    band: tuple[str, str] = ("_low", "_high")


@dataclass(frozen=True, slots=True)
class CurveChart:
    """A rendered chart."""

    title: str
    explain: str
    svg: str
    main: bool


COMMON_CURVES = (
    CurveSpec(
        ("loss",), "Loss", "Training lowers it. If the held-out loss rises, the model is overfitting.", main=True
    ),
    CurveSpec(
        ("perplexity",),
        "Perplexity",
        "How unlikely the model finds the responses in the data. Lower is better.",
        main=True,
    ),
    CurveSpec(
        ("accuracy",),
        "Accuracy",
        "Share of pairs that the model orders as people did. Guessing gives 50%.",
        "%",
        0.01,
        main=True,
    ),
    CurveSpec(("margin",), "Margin", "Reward of the chosen response minus reward of the rejected one.", main=True),
    CurveSpec(
        ("chosen_reward", "rejected_reward"),
        "Chosen and rejected reward",
        "The gap should grow. In DPO both often fall; a large fall of the chosen reward is a warning.",
        main=True,
    ),
    CurveSpec(
        ("kl",),
        "KTO's reference point",
        "A KL estimate from mismatched prompts and responses, clamped at 0. It is often 0, even if the model changes.",
        "nats",
    ),
    CurveSpec(("lr",), "Learning rate"),
    CurveSpec(("grad_norm",), "Gradient norm", "Before clipping. A spike often comes from an unusual record."),
    CurveSpec(("seconds",), "Time per step", "", "seconds"),
    CurveSpec(("tokens",), "Tokens per step", "", "tokens"),
    CurveSpec(("peak_memory",), "Peak memory", "", "GB", 1e9),
)

_rollout_curve = partial(CurveSpec, train="sampled")
ONLINE_CURVES = (
    _rollout_curve(
        ("score",),
        "Score",
        "The judge's score of the sampled responses, and of held-out prompts with a 95% interval.",
        main=True,
    ),
    _rollout_curve(
        ("gold",),
        "Score of the second judge",
        "The model does not learn from this judge. "
        "If this score falls while the first one rises, the model exploits the first judge.",
        main=True,
    ),
    _rollout_curve(
        ("teacher_gap",),
        "Distance from the teacher",
        "How much less likely the teacher finds the responses than the model does, per token. It should fall.",
        "nats",
        main=True,
    ),
    _rollout_curve(
        ("kl_response",),
        "KL to the reference, per response",
        "How far the model has moved from the reference model.",
        "nats",
        main=True,
    ),
    _rollout_curve(
        ("reference_perplexity",),
        "Perplexity under the reference model",
        "A sudden rise means unusual text or nonsense; a fall to 1 means that the responses are all the same.",
        main=True,
    ),
    _rollout_curve(
        ("response_tokens",),
        "Response length",
        "Mean; the band covers 80% of the sampled responses. "
        "If it grows with the score, the judge may just prefer long responses.",
        "tokens",
        band=("_p10", "_p90"),
        main=True,
    ),
    _rollout_curve(
        ("entropy",),
        "Entropy per token",
        "Near 0 the model no longer explores: its responses are almost always the same.",
        "nats",
        main=True,
    ),
    _rollout_curve(
        ("clip_fraction",),
        "Clip fraction",
        "Share of tokens at the clip range. Above 0.3 the learning rate is too high.",
        main=True,
    ),
    _rollout_curve(
        ("explained_variance",),
        "Explained variance",
        "How well the critic predicts the returns: 1 is perfect, 0 is useless.",
        main=True,
    ),
    _rollout_curve(
        ("finished",),
        "Finished responses",
        "Share of responses that ended by themselves. The others were cut off.",
        main=True,
    ),
    _rollout_curve(
        ("repetition",), "Repetition", "Share of four-token phrases that occur earlier in the same response.", main=True
    ),
    CurveSpec(("loss",), "Loss", "In reinforcement learning its value does not show progress."),
    _rollout_curve(
        ("skipped_responses",), "Responses without a gradient", "They are left out of the forward and backward pass."
    ),
    _rollout_curve(("metric_sample",), "Responses behind the estimated metrics"),
    CurveSpec(("kl",), "KL to the reference, per token", "", "nats"),
    _rollout_curve(("kl_response_k3",), "KL per response, k3 estimate", "", "nats"),
    _rollout_curve(("policy_perplexity",), "Perplexity under the policy"),
    _rollout_curve(("response_tokens_p50",), "Median length", "", "tokens"),
    CurveSpec(("score_min", "score_max"), "Lowest and highest score", names=("lowest", "highest")),
    _rollout_curve(
        ("unscorable",),
        "Responses without a score",
        "The judge could not score them; the model does not learn from them.",
    ),
    _rollout_curve(("refusals",), "Responses that refuse or evade", "Of up to 32 responses per rollout."),
    _rollout_curve(("looping_responses",), "Responses that loop", "Of up to 32 responses per rollout."),
    _rollout_curve(("no_answer",), "Responses without a final answer", "The verifier found none, so they score 0."),
    _rollout_curve(("no_program",), "Responses without a program", "The verifier found none, so they score 0."),
    CurveSpec(
        ("seconds_sampling", "seconds_judging", "seconds_looking"),
        "Time per rollout",
        "",
        "seconds",
        names=("sampling", "judging", "log-probabilities"),
    ),
)
"""The first charts of an online run."""


def render_metric_charts(rows: Sequence[MetricsRow], run: str) -> list[CurveChart]:
    """Render the charts of a run's metrics. `run` is its name, used in the descriptions for screen readers."""
    online = ONLINE_CURVES if is_online(rows) else ()
    covered = {metric for curve in online for metric in curve.metrics}
    curves = [
        *_list_objective_curves(rows),
        *online,
        *(curve for curve in COMMON_CURVES if not covered & set(curve.metrics)),
    ]
    known = set(UNCHARTED_KEYS)
    for curve in curves:
        known.update(metric + suffix for metric in curve.metrics for suffix in ("", *curve.band))
    others = dict.fromkeys(name for row in rows for name in row if name not in known)
    curves += [CurveSpec((name,), format_metric_title(name)) for name in others]
    charts = [] if online else _round_charts(rows, run)
    for curve in curves:
        if lines := list(_curve_series(curve, rows)):
            charts.append(
                CurveChart(t(curve.title), _explain_curve(curve, rows), _render_curve(curve, lines, run), curve.main)
            )
    return charts


def _explain_curve(curve: CurveSpec, rows: Sequence[MetricsRow]) -> str:
    """Return a chart's explanation, which says if its values are estimates."""
    sampled_rows = [row for row in rows if "metric_sample" in row]
    if curve.metrics[0] in POLICY_METRICS:  # the update's own pass gives them for the responses that are not skipped
        is_estimate = any(row.get("skipped_responses") for row in sampled_rows)
    else:
        is_estimate = bool(sampled_rows) and curve.metrics[0] in REFERENCE_METRICS
    if not is_estimate:
        return t(curve.explain)
    return f"{t(curve.explain)} {t('Estimated from a sample of the responses.')}".strip()


def _list_objective_curves(rows: Sequence[MetricsRow]) -> list[CurveSpec]:
    """Return a chart of each objective's score, and for each of their other metrics a chart with a line for each."""
    names = list_logged_objectives(rows)
    explain = t("Its judge's score of the sampled responses, and of held-out prompts with a 95% interval.")
    curves = []
    for name in names:
        title = t("Score of the objective {name}", name)
        curves.append(_rollout_curve((format_objective_metric(name, "score"),), title, explain, main=True))
    titles = {curve.metrics[0]: curve.title for curve in ONLINE_CURVES}
    logged = dict.fromkeys(key for row in rows for name in names for key in extract_objective_metrics(row, name))
    for metric in logged:
        if metric not in ("score", "score_low", "score_high"):
            title = t("{metric}, by objective", t(titles.get(metric) or format_metric_title(metric)))
            metrics = tuple(format_objective_metric(name, metric) for name in names)
            curves.append(_rollout_curve(metrics, title, names=tuple(names), main=metric == "refusals"))
    return curves


def is_smoothed(rows: Sequence[MetricsRow]) -> bool:
    """Return whether there are enough steps for the curves to show a moving average."""
    return sum(row["kind"] == "train" for row in rows) > MAX_MARKED_POINTS


def is_online(rows: Sequence[MetricsRow]) -> bool:
    """Return whether the rows are from online reinforcement learning."""
    return any("prompts_drawn" in row for row in rows)


def metric_points(rows: Sequence[MetricsRow], metric: str, kind: str = "train") -> list[tuple[int, float | None]]:
    """Return (step, value) for each row of `kind` with this metric. Non-finite values are None; empty if all are."""
    points = [
        (row["step"], row[metric]) for row in rows if row["kind"] == kind and metric in row and _is_number(row[metric])
    ]
    if all(value is None for _, value in points):
        return []
    return points


def _round_charts(rows: Sequence[MetricsRow], run: str) -> list[CurveChart]:
    """Render the score charts of a run that trains in rounds."""
    evaluated = [row for row in rows if row["kind"] == "eval" and "score_low" in row]
    trained = [row for row in rows if row["kind"] == "train" and "score_selected" in row]

    def line(name: str, selected: Sequence[MetricsRow], *keys: str) -> Series:
        columns = [[row[key] for row in selected] for key in ("step", *keys)]
        return Series(name, *columns)

    charts = []
    if evaluated:
        explain = "The judge's score on held-out prompts, with a 95% interval. Round 0 is the starting model."
        charts.append(("Held-out score", explain, [line(t("held out"), evaluated, "score", "score_low", "score_high")]))
    if trained:
        explain = "The judge's mean score of all sampled responses, and of those selected for training."
        lines = [line(t("sampled"), trained, "score_sampled"), line(t("selected"), trained, "score_selected")]
        charts.append(("Score per round", explain, lines))
    rendered = []
    for title, explain, lines in charts:
        svg = render_line_chart(lines, title=_chart_title(title, run), x_label=t("round"), y_label=t("score"))
        rendered.append(CurveChart(t(title), t(explain), svg, True))
    return rendered


def _curve_series(curve: CurveSpec, rows: Sequence[MetricsRow]) -> Iterator[Series]:
    """Yield a training line and a held-out line for each of the curve's metrics, where there are values."""

    def scaled(values: Iterable[float | None]) -> list[float | None]:
        return [None if value is None else value / curve.scale for value in values]

    for index, metric in enumerate(curve.metrics):
        for kind, split_name in (("train", curve.train), ("eval", "held out")):
            points = sorted(metric_points(rows, metric, kind), key=lambda point: point[0])
            if not points:
                continue
            steps, values = zip(*points)
            name = t(split_name)
            if len(curve.metrics) > 1:
                metric_name = t(curve.names[index] if curve.names else metric.partition("_")[0])
                name = t("{what}, {when}", what=metric_name, when=name)
            band_rows = [row for row in rows if row["kind"] == kind and metric + curve.band[0] in row]
            low, high = (dict(metric_points(band_rows, metric + suffix, kind)) for suffix in curve.band)
            if low and high:
                yield Series(name, steps, scaled(values), scaled(map(low.get, steps)), scaled(map(high.get, steps)))
            else:
                yield Series(name, steps, scaled(values))


def _render_curve(curve: CurveSpec, lines: Sequence[Series], run: str) -> str:
    """Render a curve, on a log scale if all values are positive and the largest exceeds 100 times the median."""
    values = [y for line in lines for y in line.y if y is not None]
    log_y = min(values) > 0 and max(values) > 100 * sorted(values)[len(values) // 2]
    return render_line_chart(lines, title=_chart_title(curve.title, run), y_label=t(curve.unit), log_y=log_y)


def _chart_title(title: str, run: str) -> str:
    return t("{what} of {run}", what=t(title), run=run)


def _is_number(value: object) -> bool:
    return value is None or (isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value))
