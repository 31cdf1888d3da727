"""Diagnosis of a run with several objectives: each one is diagnosed alone, and the worst outcome is the run's."""

from __future__ import annotations

from dataclasses import replace

from preftune.config.objectives import extract_objective_metrics, list_logged_objectives
from preftune.language import listed, t
from preftune.training.diagnosis.evidence import Row, RunEvidence, get_values
from preftune.training.diagnosis.online import diagnose_online
from preftune.training.diagnosis.result import Advice, Diagnosis, Outcome

_SHARED_METRICS = ("step", "kind", "lr", "grad_norm", "kl_response", "alarm", "prompts_drawn")
_WORST_FIRST = (Outcome.GOT_WORSE, Outcome.ALARM, Outcome.OVERFITTED, Outcome.NO_SIGNAL, Outcome.FLAT_REWARD)


def diagnose_objectives(run: RunEvidence) -> Diagnosis:
    """Diagnose every objective. The run learned only if all of them did."""
    by_name = {name: _diagnose_objective(run, name) for name in list_logged_objectives(run.train)}
    worst = min(by_name.values(), key=_rank_outcome)
    findings = [
        t("{objective} ({outcome:a}): {finding}", name, diagnosis.headline, diagnosis.finding)
        for name, diagnosis in sorted(by_name.items(), key=lambda item: _rank_outcome(item[1]))
    ]
    advice = worst.advice
    others_learned = any(diagnosis.outcome is Outcome.LEARNED for diagnosis in by_name.values())
    if others_learned and worst.outcome in (Outcome.GOT_WORSE, Outcome.FLAT_REWARD):  # so the learning rate works
        advice = Advice(
            t("Give the first of these a larger share, and check whether the judges contradict each other.")
        )
    return Diagnosis(worst.outcome, listed(findings, "; "), advice)


def _diagnose_objective(run: RunEvidence, name: str) -> Diagnosis:
    def isolate(row: Row) -> Row:
        return {key: row[key] for key in _SHARED_METRICS if key in row} | extract_objective_metrics(row, name)

    train = list(map(isolate, run.train))
    if not any(get_values(train, "prompts")):
        return Diagnosis(Outcome.TOO_FEW_STEPS, t("no prompt was trained on"), run.advise_more_steps())
    evaluations = [isolate(row) for row in run.evaluations if extract_objective_metrics(row, name)]
    repeats = max(get_values(train, "passes")) > 1
    config = {**run.config, "epochs": 2 if repeats else 1}
    diagnosis = diagnose_online(replace(run, train=train, evaluations=evaluations, config=config))
    if diagnosis.outcome is Outcome.OVERFITTED and not run.repeats_data:
        return replace(diagnosis, advice=Advice(t("Give it more prompts, or a smaller share.")))
    return diagnosis


def _rank_outcome(diagnosis: Diagnosis) -> int:
    if diagnosis.outcome in _WORST_FIRST:
        return _WORST_FIRST.index(diagnosis.outcome)
    return len(_WORST_FIRST) + (diagnosis.outcome is Outcome.LEARNED)
