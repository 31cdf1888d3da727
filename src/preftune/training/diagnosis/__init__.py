"""The diagnosis of a finished run: did it learn, and if not, which setting should change? Does not import torch.

The rules depend on which metrics a run logged, never on its method's name, so they also cover custom methods and runs
of earlier releases. `offline` has the rules for losses, and `online` those for rewards.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from rich.console import Console

from preftune.config.objectives import list_logged_objectives
from preftune.language import t
from preftune.runs.directory import CHANGE_FILE
from preftune.runs.manifest import read_manifest
from preftune.runs.metrics import METRICS_FILE, read_metrics
from preftune.training.auto_lr import estimate_auto_lr
from preftune.training.diagnosis.evidence import Row, RunEvidence, get_values
from preftune.training.diagnosis.objectives import diagnose_objectives
from preftune.training.diagnosis.offline import diagnose_offline
from preftune.training.diagnosis.online import diagnose_equal_scores, diagnose_online
from preftune.training.diagnosis.result import Advice, Diagnosis, Outcome
from preftune.training.metrics import describe_second_half_with_advice

__all__ = ["Diagnosis", "Outcome", "diagnose_metrics", "diagnose_run", "print_diagnosis"]


def diagnose_run(folder: Path, rows: Sequence[Row] | None = None) -> Diagnosis | None:
    """Diagnose the final model of a run. Return None if the run is unfinished or took no steps of its own.

    `rows` are its metrics, if the caller has already read them.
    """
    manifest = read_manifest(folder)
    if manifest is None or manifest.status != "finished" or not (folder / METRICS_FILE).exists():
        return None
    if rows is None:
        rows = read_metrics(folder / METRICS_FILE)
    if not any(row["kind"] == "train" for row in rows):
        return None
    score_change = None
    if (folder / CHANGE_FILE).exists():
        score_change = json.loads((folder / CHANGE_FILE).read_text())
    auto_lr = estimate_auto_lr(folder, manifest, max(row["step"] for row in rows))
    return diagnose_metrics(manifest.rows_until_final(rows), manifest.config, score_change, auto_lr=auto_lr)


def diagnose_metrics(
    rows: Sequence[Row],
    config: Mapping[str, Any],
    score_change: Mapping[str, float] | None = None,
    *,
    auto_lr: float | None = None,
) -> Diagnosis:
    """Diagnose a run from its metrics up to the final model, and its settings.

    `score_change` is the paired change in the held-out score, for runs that store one. `auto_lr` is the rate that
    `lr=auto` would have chosen.
    """
    run = replace(RunEvidence.from_rows(rows, config, score_change), auto_lr=auto_lr)
    if not run.train:
        finding = t("the final model is the starting model, because no later one was better")
        return Diagnosis(Outcome.HARDLY_MOVED, finding, run.advise_lower_lr())
    gradient_norms = get_values(run.train, "grad_norm")
    if gradient_norms and not any(gradient_norms):
        return diagnose_equal_scores(run) or _diagnose_zero_gradient()
    if list_logged_objectives(run.train):
        return diagnose_objectives(run)
    if run.samples_responses:
        return diagnose_online(run)
    return diagnose_offline(run)


def print_diagnosis(folder: Path, console: Console) -> None:
    """Print the diagnosis of a finished run. Unless it is a problem, first say if the model was still improving."""
    diagnosis = diagnose_run(folder)
    if diagnosis is None:
        return
    style = "bold yellow"
    if not diagnosis.is_problem:
        style = "bold"
        evaluations = [row for row in read_metrics(folder / METRICS_FILE) if row["kind"] == "eval"]
        if evaluations and (second_half := describe_second_half_with_advice(evaluations[-1])):
            console.print(second_half, soft_wrap=True)
    console.print(diagnosis.line, style=style, soft_wrap=True, markup=False, highlight=False)


def _diagnose_zero_gradient() -> Diagnosis:
    advice = Advice(t("Run `preftune check`, and read the warnings of this run."))
    return Diagnosis(Outcome.NO_GRADIENT, t("the gradient was zero in every step"), advice)
