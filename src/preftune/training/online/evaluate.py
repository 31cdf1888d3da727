"""Evaluation of an online policy on held-out prompts: scores with confidence intervals, lengths and KL."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import numpy as np
import torch

from preftune.config.objectives import MAIN_OBJECTIVE, format_objective_metric
from preftune.config.online import OnlineConfig
from preftune.data.packing.batch import Batch
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example
from preftune.judges.judge import call_judge
from preftune.sampling.samples import samples_to_record
from preftune.statistics import clustered_mean_ci
from preftune.training.online import monitor
from preftune.training.online.judge import RolloutScorer
from preftune.training.online.learner import OnlineLearner
from preftune.training.online.rollout import build_token_mask, pad_token_values
from preftune.training.online.sampler import RolloutSampler


def list_evaluation_metrics(config: OnlineConfig) -> list[str]:
    """Return the names of the metrics that an evaluation produces."""
    names = ["score", "score_low", "score_high", "unscorable"]
    if config.objectives:
        own = [*names, "records"]
        names += [format_objective_metric(name, key) for name in (MAIN_OBJECTIVE, *config.objectives) for key in own]
    if config.gold:
        names += ["gold", "gold_low", "gold_high", "unscorable_gold"]
    dummy = torch.ones(1, 1)
    names += monitor.compute_length_metrics([1], [True])
    names += monitor.compute_kl_metrics(dummy, dummy if config.measures_reference else None, dummy)
    names += ["repetition", "records"]
    if hasattr(config, "teacher"):
        names.append("teacher_gap")
    return names


def evaluate_policy(
    learner: OnlineLearner,
    sampler: RolloutSampler,
    scorer: RolloutScorer,
    held_out: Sequence[Example],
    step: int,
    should_stop: Callable[[], bool],
    more: Callable[[Sequence[TokenizedRecord]], dict[str, float]] = lambda records: {},
) -> dict[str, float]:
    """Compute metrics on held-out prompts after `step` steps.

    `more` computes further metrics from the responses and the policy's log-probabilities. The result has no score if no
    response could be scored. Raises Interrupted.
    """
    rollout = sampler.config.rollout
    tokenizer = sampler.tokenizer
    sampling = replace(sampler.sampling, temperature=rollout.eval_temperature)
    encoded = [tokenizer.encode_record_prompt(example) for example in held_out]
    samples = sampler.answer(held_out, encoded, rollout.eval_n, sampling, step, should_stop)
    examples = [scorer.record(example, responses) for example, responses in zip(held_out, samples, strict=True)]
    metrics: dict[str, float] = {}
    scores: list[np.ndarray] = []
    for objective in scorer.judges.list_objectives(sampler.config, examples):
        own_scores = learner.world.spread(objective.select(examples), partial(call_judge, objective.judge.judge))
        scores += own_scores
        if sampler.config.objectives:
            own = _summarize_scores(own_scores) | {"records": len(own_scores)}
            metrics |= {format_objective_metric(objective.name, name): value for name, value in own.items()}
    metrics |= _summarize_scores(scores)
    if scorer.judges.gold is not None:
        gold = learner.world.spread(examples, partial(call_judge, scorer.judges.gold.judge))
        metrics |= _summarize_scores(gold, "gold", "_gold")
    flat = [sample for responses in samples for sample in responses]
    metrics |= monitor.compute_length_metrics(
        [len(sample.written) for sample in flat], [sample.finish == "stop" for sample in flat]
    )
    metrics["repetition"] = monitor.compute_repetition_rate([sample.written for sample in flat])
    records = [
        samples_to_record(ids, responses, name=example.id)
        for example, ids, responses in zip(held_out, encoded, samples, strict=True)
    ]
    policy = learner.actor.eval()
    reference = None
    if sampler.config.measures_reference:
        reference = learner.reference

    def measure(batch: Batch) -> dict[str, torch.Tensor]:
        logprobs = {"policy": policy(batch)}
        if reference is not None:
            logprobs["reference"] = reference(batch)
        return logprobs

    records = learner.measured(records, [range(len(records))], measure, temperature=1.0)
    reference_logprobs = None
    if reference is not None:
        reference_logprobs = pad_token_values(records, "reference")
    metrics |= monitor.compute_kl_metrics(
        pad_token_values(records, "policy"), reference_logprobs, build_token_mask(records)
    )
    return metrics | more(records)


def _summarize_scores(scores: Sequence[np.ndarray], name: str = "score", suffix: str = "") -> dict[str, float]:
    """Return the mean over prompts with its interval, and the share of responses without a score."""
    known = [group[~np.isnan(group)] for group in scores]
    mean = clustered_mean_ci([float(np.mean(group)) for group in known if len(group)])
    metrics = {name: mean.value, f"{name}_low": mean.low, f"{name}_high": mean.high} if mean.n else {}
    return metrics | {f"unscorable{suffix}": 1 - sum(map(len, known)) / sum(map(len, scores))}
