"""Runs Preftune's learners and methods on the studies' task in memory. A run takes about a second."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import load_model, save_model

from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.distributed.world import Processes
from preftune.methods import METHODS
from preftune.methods.advantages import RolloutTensors
from preftune.models.policy import LanguageModel, RewardModel
from preftune.models.values import compute_response_values
from preftune.training.learner import Learner, LearningRateSchedule
from preftune.training.online.learner import ActorCritic, OnlineLearner, PretrainingMix
from preftune.training.online.monitor import compute_rollout_metrics
from preftune.training.online.rollout import build_token_mask, pad_token_values, with_token_values
from preftune.training.optimizer import make_optimizer
from preftune.training.reference import LiveReference
from recipes import arithmetic
from studies.task import LONGEST, WORDS, Floats, by_people, drawn, log_probabilities

WORLD = Processes(torch.device("cpu"))
BUDGET = 1_000_000
"""Micro-batch size in tokens, large enough that every step is one forward pass."""


def untrained(width: int = 32) -> LanguageModel:
    """Return a small Llama with random weights."""
    return LanguageModel(arithmetic.model(0, width, 1, tokens=len(WORDS), positions=16).eval())


def writer(folder: Path, width: int = 32) -> LanguageModel:
    """Return the SFT model of the simulated demonstrations. It is trained once, and all studies start from it."""
    file, model = folder / f"writer-{width}.safetensors", untrained(width)
    if file.exists():
        load_model(model, file)
        return model
    model = train("sft", model, by_people(np.random.default_rng(0), 8000), steps=80, lr=1e-2, per_step=100)
    folder.mkdir(parents=True, exist_ok=True)
    save_model(model, str(file))
    return model


def train(
    name: str,
    start: LanguageModel,
    records: Sequence[TokenizedRecord],
    *,
    steps: int,
    lr: float,
    per_step: int = 32,
    seed: int = 0,
    **settings: Any,
) -> Any:
    """Train a copy of `start` as a policy or reward model with an offline method. `start` is also the reference."""
    method = METHODS[name]
    options, loss = method.options(**settings), method.loss
    assert loss is not None
    torch.manual_seed(seed)
    hf = copy.deepcopy(start.hf)
    learner = Learner(loss, options, RewardModel(hf) if loss.model == "reward" else LanguageModel(hf), WORLD, BUDGET)
    _prepare(learner, LearningRateSchedule(lr, steps))
    kept = [
        one
        for one in (loss.select_responses(record, options) for record in records)
        if isinstance(one, TokenizedRecord)
    ]
    if method.reference(options):
        learner.reference = LiveReference(start)  # for losses that use responses outside the records
        kept = [
            replace(one, reference_logprobs=logps)
            for one, logps in zip(kept, compute_response_values(start, kept, BUDGET), strict=True)
        ]
    random = np.random.default_rng(seed)
    order = itertools.chain.from_iterable(random.permutation(len(kept)) for _ in itertools.count())
    for step in range(steps):
        learner.step([kept[at] for at in itertools.islice(order, per_step)], step)
    return learner.model.eval()


def _prepare(learner: Learner, schedule: LearningRateSchedule) -> None:
    learner.optimizer = make_optimizer(
        learner.parameters, weight_decay=0.0, betas=(0.9, 0.999), eps=1e-8, lr_scale=learner.lr_scale
    )
    learner.schedule = schedule


def reinforce(
    name: str,
    start: LanguageModel,
    scores: Floats,
    *,
    steps: int,
    lr: float,
    prompts: int = 32,
    each: int = 4,
    seed: int = 0,
    critic_lr: float = 5e-3,
    pretraining: PretrainingMix | None = None,
    look: Callable[[int, Floats], None] = lambda step, policy: None,
    **settings: Any,
) -> tuple[LanguageModel, list[dict[str, float]]]:
    """Train a copy of the model with an online method. Return it with each rollout's metrics, as in `metrics.jsonl`.

    `scores` holds the judge's score for every advert. Each rollout makes one step, and `look` receives the policy's
    log-probabilities before it.
    """
    method = METHODS[name]
    options: Any = method.options(**settings)
    gradient = method.policy_gradient
    assert gradient is not None
    torch.manual_seed(seed)
    policy, critic = LanguageModel(copy.deepcopy(start.hf)), None
    if gradient.critic:
        critic = RewardModel(copy.deepcopy(start.hf))
        torch.nn.init.zeros_(critic.head.weight)
    learner = OnlineLearner(
        gradient.loss(options, LONGEST),
        options,
        ActorCritic(policy, critic),
        WORLD,
        BUDGET,
        critic_lr_scale=critic_lr / lr,
        pretraining=pretraining,
        coefficients={"kl": options.kl, "value": 1.0},
    )
    _prepare(learner, LearningRateSchedule(lr, steps, shape="constant"))
    reference, random, shown = LiveReference(start), np.random.default_rng(seed), []

    def of_tokens(batch: Any) -> dict[str, Any]:
        out = learner.actor.outputs(batch)
        values = {} if out.values is None else {"values": out.values}
        return {"old_logprobs": out.token_logprobs, "reference_logprobs": reference(batch), **values}

    for step in range(steps):
        policy.eval()
        now = log_probabilities(policy)
        look(step, now)
        records = drawn(now, prompts, each, random, scores)
        records = learner.measured(records, [range(prompts)], of_tokens, temperature=1.0)
        mask = build_token_mask(records)
        rollout = RolloutTensors(
            scores=torch.tensor(np.stack([one.scores for one in records])),
            weights=torch.ones(prompts, each),
            mask=mask,
            dense_rewards=torch.zeros(mask.shape, dtype=torch.double),
            segment_ends=torch.zeros_like(mask),
            old_logprobs=pad_token_values(records, "old_logprobs"),
            reference_logprobs=pad_token_values(records, "reference_logprobs"),
            values=None if critic is None else pad_token_values(records, "values"),
        )
        advantages, returns = gradient.advantages(rollout, options, options.kl)
        shown.append(compute_rollout_metrics(records, rollout, returns, compare_sampler=False))
        learner.step(with_token_values(records, advantages=advantages, returns=returns), step)
    return policy.eval(), shown
