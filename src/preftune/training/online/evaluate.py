"""How the policy answers held-out prompts: scores with a confidence interval over prompts, lengths, and KL."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import numpy as np
import torch

from preftune.config.online import OnlineConfig
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example
from preftune.judges.judge import ask
from preftune.sampling.samples import as_tree
from preftune.statistics import clustered_mean_ci
from preftune.training.online import monitor
from preftune.training.online.judge import Scorer
from preftune.training.online.learner import OnlineLearner
from preftune.training.online.rollout import padded, token_mask
from preftune.training.online.sampler import RolloutSampler


def metrics_of(config: OnlineConfig) -> list[str]:
    """The names of what an evaluation gives."""
    one = torch.ones(1, 1)
    of_judges = [f"score{end}" for end in ("", "_low", "_high")] + ["unscorable"]
    of_judges += [f"gold{end}" for end in ("", "_low", "_high")] + ["unscorable_gold"] if config.gold else []
    of_responses = [
        *monitor.lengths_of([1], [True]),
        *monitor.distances(one, one if config.measures_reference else None, one),
    ]
    return [
        *of_judges,
        *of_responses,
        "repetition",
        "records",
        *(["teacher_gap"] if hasattr(config, "teacher") else []),
    ]


def evaluate(
    learner: OnlineLearner,
    sampler: RolloutSampler,
    scorer: Scorer,
    held_out: Sequence[Example],
    step: int,
    should_stop: Callable[[], bool],
    more: Callable[[Sequence[TokenizedRecord]], dict[str, float]] = lambda records: {},
) -> dict[str, float]:
    """Metrics on held-out prompts after `step` steps, with those that `more` makes of the responses and the policy's log-probabilities.

    There is no score if no response could be scored. Raises Interrupted.
    """
    rollout, tokenizer = sampler.config.rollout, sampler.tokenizer
    sampling = replace(sampler.sampling, temperature=rollout.eval_temperature)
    encoded = [tokenizer.encode_prompt(example.prompt, example.tools) for example in held_out]
    samples = sampler.answer(held_out, encoded, rollout.eval_n, sampling, step, should_stop)
    examples = [scorer.record(example, responses) for example, responses in zip(held_out, samples, strict=True)]
    metrics: dict[str, float] = {}
    for name, suffix, judge in (("score", "", scorer.judges.judge), ("gold", "_gold", scorer.judges.gold)):
        if judge is not None:
            scores = learner.world.spread(examples, partial(ask, judge.judge))
            known = [each[~np.isnan(each)] for each in scores]
            mean = clustered_mean_ci([float(np.mean(each)) for each in known if len(each)])
            metrics |= {name: mean.value, f"{name}_low": mean.low, f"{name}_high": mean.high} if mean.n else {}
            metrics[f"unscorable{suffix}"] = 1 - sum(map(len, known)) / sum(map(len, scores))
    flat = [sample for responses in samples for sample in responses]
    metrics |= monitor.lengths_of(
        [len(sample.written) for sample in flat], [sample.finish == "stop" for sample in flat]
    )
    metrics["repetition"] = monitor.repetition([sample.written for sample in flat])
    records = [
        as_tree(ids, responses, name=one.id) for one, ids, responses in zip(held_out, encoded, samples, strict=True)
    ]
    policy, reference = learner.actor.eval(), learner.reference if sampler.config.measures_reference else None
    measure = lambda batch: (
        {"policy": policy(batch)} | ({"reference": reference(batch)} if reference is not None else {})
    )
    records = learner.measured(records, [range(len(records))], measure, temperature=1.0)
    reference_logprobs = padded(records, "reference") if reference is not None else None
    return (
        metrics | monitor.distances(padded(records, "policy"), reference_logprobs, token_mask(records)) | more(records)
    )
