"""Iterative rejection sampling methods: Best-of-N, RAFT and RSO.

Each round samples responses, scores them, selects some, and trains on those with another method.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Sequence
from functools import partial
from typing import Any, ClassVar, Literal

from pydantic import Field, model_validator

from preftune.config.file import Section, refuse
from preftune.config.rollout import RolloutConfig, SamplingRunConfig
from preftune.config.run import Positive
from preftune.data.records import Example, Response
from preftune.judges.selection import (
    SelectionResult,
    build_preference_pairs,
    drop_unfinished,
    make_rso_chooser,
    make_top_k_chooser,
    select_by_raft,
    select_responses,
)
from preftune.language import t
from preftune.methods.method import Method
from preftune.methods.record_loss import always

RAW_SCORE_KEY = "judged"
"""Key in a response's `meta` of the judge's raw score, if `score` includes a KL penalty."""


def get_raw_score(response: Response) -> float:
    """Return the judge's raw score of a response, without any KL penalty; NaN if it could not be scored."""
    score = response.meta.get(RAW_SCORE_KEY, response.score)
    return math.nan if score is None else float(score)


class RoundOptions(Section):
    """Settings of an iterative method: what each round selects, and which method trains on it."""

    @property
    def penalty(self) -> float:
        """Coefficient of the KL penalty that is subtracted from scores before selection."""
        return 0.0

    @abstractmethod
    def select(self, examples: Sequence[Example], seed: int) -> SelectionResult:
        """Select training records from scored ones."""

    @abstractmethod
    def get_training_method(self) -> tuple[str, dict[str, Any]]:
        """Return the name and settings of the method that trains on the selected records."""


class BestOfNOptions(RoundOptions):
    """Settings of Best-of-N."""

    k: Positive = Field(1, description="how many of the best responses to each prompt to train on")
    at_least: float | None = Field(None, description="lowest score to train on; null = any")
    only_finished: bool = Field(True, description="ignore responses that were cut off at `max_new_tokens`")
    objective: dict[str, Any] = Field(
        {}, description="settings of the method that trains on the selected responses (`sft`)"
    )

    def select(self, examples: Sequence[Example], seed: int) -> SelectionResult:
        """Select the `k` best responses to each prompt."""
        if self.only_finished:
            examples = drop_unfinished(examples)
        selected = select_responses(examples, self._select_above_minimum)
        return selected.among(select_responses(selected.examples, make_top_k_chooser(self.k)))

    def _select_above_minimum(self, example: Example, scores: object) -> Sequence[int]:
        """Return the indices of the responses whose raw score is `at_least` or higher."""
        if self.at_least is None:
            return list(range(len(example.responses)))
        return [index for index, response in enumerate(example.responses) if get_raw_score(response) >= self.at_least]

    def get_training_method(self) -> tuple[str, dict[str, Any]]:
        """Return supervised fine-tuning and its settings."""
        return "sft", {"responses": "all", "turns": "last", **self.objective}


class RaftOptions(BestOfNOptions):
    """Settings of RAFT."""

    ranking: Literal["local", "global"] = Field(
        "local",
        description=(
            "local = the `k` best responses to each prompt, global = the best `share` of all responses of the round"
        ),
    )
    share: float = Field(0.2, gt=0, le=1, description="with `ranking: global`: share of the responses to train on")
    kl: float = Field(0.0, ge=0, description="KL penalty: rank responses by score - kl * log(policy / reference)")

    @property
    def penalty(self) -> float:
        """The setting `kl`."""
        return self.kl

    def select(self, examples: Sequence[Example], seed: int) -> SelectionResult:
        """Select the best responses to each prompt (local ranking), or of the whole round (global ranking)."""
        if self.ranking == "local":
            return super().select(examples, seed)
        if self.only_finished:
            examples = drop_unfinished(examples)
        selected = select_by_raft(examples, self.share)
        return selected.among(select_responses(selected.examples, self._select_above_minimum))

    @model_validator(mode="after")
    def _check(self) -> RaftOptions:
        refuse(
            self.ranking == "local" and self.changed("share"),
            "method.share",
            "`share` has no effect with `ranking: local`",
        )
        refuse(self.ranking == "global" and self.changed("k"), "method.k", "`k` has no effect with `ranking: global`")
        return self


class RSORoundOptions(RoundOptions):
    """Settings of RSO: what statistical rejection sampling accepts, and how it forms pairs."""

    count: Positive = Field(8, description="responses to accept per prompt")
    beta: float = Field(
        0.5, ge=0, description="temperature of the acceptance, exp(score / beta): 0 = only the highest scores"
    )
    how: Literal["first_round", "tournament", "all", "best_worst"] = Field(
        "first_round",
        description=(
            "pairs of accepted responses: random pairs (first_round), a tournament, all pairs, or best and worst"
        ),
    )
    loss: Literal["rso_hinge_norm", "rso_sigmoid_norm", "dpo", "ipo"] = Field(
        "rso_hinge_norm", description="method that trains on the pairs"
    )
    only_finished: bool = Field(True, description="ignore responses that were cut off at `max_new_tokens`")
    objective: dict[str, Any] = Field({}, description="settings of the method in `loss`")

    def select(self, examples: Sequence[Example], seed: int) -> SelectionResult:
        """Select pairs of accepted responses."""
        if self.only_finished:
            examples = drop_unfinished(examples)
        accepted = select_responses(examples, make_rso_chooser(self.count, self.beta, seed))
        return accepted.among(build_preference_pairs(accepted.examples, self.how, seed))

    def get_training_method(self) -> tuple[str, dict[str, Any]]:
        """Return the method in `loss` and its settings."""
        return self.loss, self.objective


class RoundsConfig(SamplingRunConfig):
    """Config of a run in rounds."""

    title: ClassVar[str] = "Methods in rounds"
    rounds: Positive = Field(3, description="Rounds of sampling, scoring, selecting and training.")
    pool: Literal["last", "all"] = Field(
        "last", description="Select from the responses of this round (last), or of all rounds so far."
    )
    start: Literal["last", "first"] = Field(
        "last", description="Start each round from the last round's model, or from the first model again."
    )
    keep_models: bool = Field(False, description="Keep the model of every round, not only the newest.")
    rollout: RolloutConfig = Field(RolloutConfig.model_validate({}), description="How responses are sampled.")

    @model_validator(mode="after")
    def _check_rounds(self) -> RoundsConfig:
        for name in ("eval_every", "early_stopping", "best_metric", "reference_sync"):
            refuse(
                getattr(self, name) is not None,
                name,
                t("`{name}` has no effect here: a run in rounds is evaluated after each round", name),
            )
        weights = self.rollout.vllm.weights
        why = t("`weights: {weights}` has no effect here: each round's model is in a folder", weights)
        refuse(weights in ("nccl", "ipc"), "rollout.vllm.weights", why)
        temperature = self.rollout.temperature
        if isinstance(temperature, tuple):
            why = t("`temperature` has {n} values for {rounds} rounds", len(temperature), self.rounds)
            refuse(len(temperature) != self.rounds, "rollout.temperature", why)
        return self


rounds_method = partial(
    Method,
    needs="a prompt; a judge scores the model's responses",
    prepare="preftune.training.rounds.prepare:RoundsRun",
    config_base=RoundsConfig,
)
"""Create a `Method` whose `options` are `RoundOptions`."""

ROWS = (
    rounds_method(
        name="bon",
        title="Best-of-N, distilled",
        paper="2009.01325",
        summary="samples N responses to each prompt and fine-tunes on the best",
        when=(
            "Use it to train the gain of Best-of-N sampling into the weights. With several rounds, `pool: all` and "
            "`start: first` it is Llama 2's rejection sampling (2307.09288). The policy can exploit errors of the "
            "judge, as in reinforcement learning."
        ),
        options=BestOfNOptions,
        defaults={"rounds": 1, "pool": "all", "start": "first", "lr": 2e-5},
        aliases=("best_of_n", "rejection_sampling", "rejection"),
    ),
    rounds_method(
        name="raft",
        title="RAFT",
        paper="2304.06767",
        summary="rounds of sampling K responses to each prompt and fine-tuning on the best ones",
        when=(
            "Use it where you have a judge and reinforcement learning is too complex: stable, with few settings. It "
            "cannot learn what the model never samples."
        ),
        options=RaftOptions,
        defaults={"lr": 2e-5},
        aliases=("reward_ranked_finetuning",),
        reference=lambda settings: settings.kl > 0,
    ),
    rounds_method(
        name="rso",
        title="RSO",
        paper="2309.06657",
        summary="samples candidates, accepts some by statistical rejection sampling, and trains on pairs of them",
        when="Use it for preference learning on pairs that are close to the best policy's own distribution.",
        options=RSORoundOptions,
        reference=always,
        defaults={"rounds": 1, "start": "first", "lr": 1e-6, "rollout": {"n": 64, "temperature": 0.7, "top_k": 40}},
        aliases=("statistical_rejection_sampling", "statistical_rejection", "online_dpo", "iterative_dpo"),
    ),
)
