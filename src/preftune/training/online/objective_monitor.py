"""Metrics and reward hacking alarms for each objective. In their mean, a gain in one would hide a loss in another."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
from rich.console import Console

from preftune.config.objectives import extract_objective_metrics, format_objective_metric, list_logged_objectives
from preftune.config.online import OnlineConfig
from preftune.data.records import Example
from preftune.judges.functions import TOKEN_IDS
from preftune.language import t
from preftune.training.extraction_monitor import ExtractionMonitor
from preftune.training.online import monitor
from preftune.training.online.judge import get_score_array
from preftune.training.online.objectives import Objective

_OWN_ALARM_METRICS = ("score", "response_tokens", *monitor.BEHAVIOR_METRICS.values())
_CHANGED_BY_REFUSING = ("refusals", "canned_responses", "response_tokens", "reference_perplexity")


class ObjectiveMonitor:
    """Computes each objective's metrics of a rollout."""

    def __init__(self, objectives: Sequence[Objective], console: Console) -> None:
        self.objectives = objectives
        self._extraction = [ExtractionMonitor(objective.config.judge, console) for objective in objectives]

    def observe(self, kept: Sequence[Example], sampled: Sequence[Example], passes: Sequence[float]) -> dict[str, float]:
        """Return the metrics of the scored groups that are trained on. `sampled` includes the dropped ones."""
        metrics: dict[str, float] = {}
        for objective, extraction, passes_made in zip(self.objectives, self._extraction, passes, strict=True):
            examples = objective.select(kept)
            own = {"prompts": float(len(examples)), "passes": passes_made}
            if examples:
                own |= _compute_group_metrics(examples, objective.config)
            if drawn := objective.select(sampled):
                own |= extraction.observe(drawn)
            metrics |= {format_objective_metric(objective.name, name): value for name, value in own.items()}
        return metrics


def _compute_group_metrics(examples: Sequence[Example], config: OnlineConfig) -> dict[str, float]:
    metrics = monitor.compute_score_metrics(np.stack([get_score_array(example) for example in examples]))
    for name in ("score_min", "score_max"):
        metrics.pop(name, None)
    responses = [response for example in examples for response in example.responses]
    for part in config.judge.parts:
        scores = np.array([response.meta["scores"][part] for response in responses], dtype=np.float64)
        if not np.isnan(scores).all():
            metrics[f"score_{part}"] = float(np.nanmean(scores))
    metrics["response_tokens"] = float(np.mean([len(response.meta[TOKEN_IDS]) for response in responses]))
    if monitor.watches_behavior(config):
        metrics |= monitor.compute_behavior_metrics(examples, config)
    return metrics


def describe_objective_scores(metrics: Mapping[str, float]) -> list[str]:
    """Return a phrase with each objective's score."""
    scores = {name: extract_objective_metrics(metrics, name).get("score") for name in list_logged_objectives([metrics])}
    return [f"{name} {score:.3f}" for name, score in scores.items() if score is not None]


def select_objective_alarm_metrics(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return the objectives' metrics that `detect_objective_hacking` reads."""
    keys = [
        format_objective_metric(name, key) for name in list_logged_objectives([metrics]) for key in _OWN_ALARM_METRICS
    ]
    return {key: metrics[key] for key in keys if key in metrics}


def detect_objective_hacking(history: Sequence[Mapping[str, float]], config: OnlineConfig) -> str | None:
    """Apply `detect_reward_hacking` to each objective's score and responses, with the whole run's KL and gold score."""
    assert config.alarms is not None
    for name in list_logged_objectives(history):
        expects_refusals = name in config.objectives and config.objectives[name].expects_refusals
        ignored = _CHANGED_BY_REFUSING if expects_refusals else ()
        rows = []
        for row in history:
            if own := extract_objective_metrics(row, name):  # a small share may miss a rollout
                shared = {key: value for key, value in row.items() if key not in _OWN_ALARM_METRICS}
                rows.append({key: value for key, value in (shared | own).items() if key not in ignored})
        if reason := monitor.detect_reward_hacking(rows, config.alarms):
            return t("{objective}: {reason}", name, reason)
    return None
