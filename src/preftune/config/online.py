"""The config of online RL runs (PPO, GRPO and others): rollouts, rewards, tools, and reward-hacking alarms."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Literal

from pydantic import BeforeValidator, Field, WithJsonSchema, model_validator

from preftune.config.file import Section, refuse
from preftune.config.judge import JudgeConfig, JudgeName, PartConfig
from preftune.config.objectives import ObjectiveConfig, check_objectives
from preftune.config.rollout import EngineName, RolloutConfig, SamplingRunConfig
from preftune.config.run import DataConfig, Positive, Text
from preftune.language import t


class OnlineRollout(RolloutConfig):
    """How responses are sampled."""

    prompts: Positive | None = Field(
        None, description="Prompts per rollout; null = `prompts_per_step`, so that each rollout makes one step."
    )
    temperature: Annotated[float, Field(gt=0)] = Field(
        1.0, description="Sampling temperature; log-probabilities are computed at it too."
    )
    asynchronous: bool = Field(
        False,
        description=(
            "Asynchronous rollouts: sample the next rollout while training on this one, with weights that are one "
            "rollout old. Needs `method.importance_cap`. Pays off when sampling and training run on separate "
            "hardware."
        ),
    )

    max_staleness: Positive | None = Field(
        None,
        description=(
            "With `asynchronous` and vLLM: sample continuously, up to this many rollouts ahead, so that the server "
            "doesn't idle while a rollout's longest responses finish. null = sample one rollout at a time."
        ),
    )

    merge_adapter: bool = Field(
        False,
        description=(
            "Sample from a copy of the weights with the LoRA adapter merged. This is faster, but inexact in bf16, so "
            "it needs `method.importance_cap`. Small fp32 models on a CPU always do it."
        ),
    )

    @property
    def one_rollout_ahead(self) -> bool:
        """Whether each rollout is sampled during the previous one's steps, by the weights from before them."""
        return self.asynchronous and self.max_staleness is None

    @model_validator(mode="after")
    def _check_staleness(self) -> OnlineRollout:
        if self.max_staleness is None:
            return self
        why = "`max_staleness` needs `rollout.asynchronous: true` and `rollout.engine: vllm`"
        refuse(not self.asynchronous or self.engine is not EngineName.vllm, "rollout.max_staleness", why)
        return self

    @model_validator(mode="after")
    def _check_repetition_penalty(self) -> OnlineRollout:
        why = "`repetition_penalty` samples from another distribution than the one that is trained"
        refuse(self.repetition_penalty != 1, "rollout.repetition_penalty", why)
        return self


class DenseConfig(PartConfig):
    """A judge that scores every segment of a response; the reward lands on the segment's last token (2306.01693)."""

    per: Literal["sentence", "line", "clause"] = Field(
        "sentence", description="Segments: sentences, lines (steps of a solution) or clauses."
    )
    weight: float = Field(1.0, description="Factor of these rewards.")
    baseline: float = Field(
        0.0,
        description=(
            "Subtracted from each score before it is weighted. A process reward model gives 0 to 1: with 0.5 a step "
            "that is surely wrong costs as much as a right one earns."
        ),
    )
    of: Literal["segment", "so_far", "gain"] = Field(
        "so_far",
        description=(
            "Text that is scored: the segment alone, or the response up to its end (so_far); gain = the difference "
            "of that score from the one before."
        ),
    )


class PretrainingConfig(Section):
    """Text for a supervised loss beside the reward, as InstructGPT's PPO-ptx (2203.02155)."""

    data: DataConfig = Field(description="Records; the best response of each is used.")
    weight: float = Field(1.0, gt=0, description="Weight of this loss, a mean over tokens; InstructGPT: 27.8.")
    prompts_per_step: Positive = Field(8, description="Records per step.")


class ConstraintConfig(Section):
    """Safe RLHF (2310.12773): one part of the judge is a cost with an upper limit; its weight adapts during the run."""

    part: Text = Field(description="The part of `judge` that is the cost.")
    at_most: float = Field(0.0, description="Highest mean cost allowed.")
    start: float = Field(1.0, gt=0, description="Initial weight of the cost (Lagrange multiplier).")
    lr: float = Field(0.1, gt=0, description="Learning rate of the logarithm of that weight.")


class AlarmConfig(Section):
    """Alarms for reward hacking: the score rises while the responses get worse."""

    action: Literal["warn", "stop", "rollback"] = Field(
        "warn",
        description=(
            "On an alarm: warn and continue, stop the run, or stop and return to the last checkpoint before the "
            "alarm (rollback)."
        ),
    )
    window: Positive = Field(4, description="Rollouts per mean; the first and the last mean are compared.")
    perplexity: float = Field(
        2.0, gt=1, description="Alarm when the perplexity under the reference model changes by this factor."
    )
    length: float = Field(1.5, gt=1, description="Alarm when the mean response length changes by this factor.")
    refusals: float | None = Field(
        0.25, gt=0, le=1, description="Alarm when the share of refusals and evasions rises by this much; null = never."
    )
    degeneration: float | None = Field(
        0.25,
        gt=0,
        le=1,
        description="Alarm when the share of loops, or of empty or canned responses, rises by this much; null = never.",
    )
    kl: float | None = Field(
        None, gt=0, description="Alarm when the KL per response from the reference, in nats, is above this."
    )


_NAME_LIST_SCHEMA = {"anyOf": [{"type": "string"}, {"type": "array", "items": {"type": "string"}}]}


def _split_names(value: Any) -> Any:
    """Convert a list of names, or a comma-separated string, to a tuple. Other values are left to validation."""
    names = value.split(",") if isinstance(value, str) else value
    if not isinstance(names, list):
        return names
    return tuple(name.strip() if isinstance(name, str) else name for name in names)


class OnlineConfig(SamplingRunConfig):
    """Config of an online run."""

    title: ClassVar[str] = "Reinforcement learning"
    advantages: Text | None = Field(
        None,
        description="A custom function, file.py:function, that computes advantages from scores; see the Extend page.",
    )
    tools: Annotated[tuple[Text, ...], BeforeValidator(_split_names), WithJsonSchema(_NAME_LIST_SCHEMA)] = Field(
        (),
        description=(
            "Tools that the model can call: `calculator`, `python`, or custom functions as module:function or "
            "file.py:function."
        ),
    )
    environment: Text | None = Field(
        None,
        description="Multi-turn RL environment: a custom class, as module:Class or file.py:Class.",
    )
    max_turns: Positive = Field(
        8, description="With `tools` or `environment`: maximum number of model turns per conversation."
    )
    tool_timeout: float = Field(30.0, gt=0, description="Seconds for one call of a tool or of the environment.")
    conversation_timeout: float | None = Field(
        None,
        gt=0,
        description=(
            "Seconds for a whole conversation, with the time for sampling; it is then cut off. null = no limit."
        ),
    )
    turn_rewards: bool = Field(
        False,
        description="Give each turn its reward-to-go instead of the total reward of the conversation.",
    )
    normalise_parts: bool = Field(
        False,
        description=(
            "Scale each part of the judge to mean 0 and standard deviation 1 within a rollout before they are added up."
        ),
    )
    constraint: ConstraintConfig | None = Field(
        None, description="Keep one part of the judge, a cost, below a limit (Safe RLHF)."
    )
    dense: dict[JudgeName, DenseConfig] = Field(
        {}, description="More judges, by name, that score every segment of a response."
    )
    objectives: dict[JudgeName, ObjectiveConfig] = Field(
        {}, description="More kinds of prompts, by name, each with its own judge and share of the batch."
    )
    gold: JudgeConfig | None = Field(
        None,
        description=(
            "A second, better judge that is only monitored: it shows when the policy exploits errors of `judge`."
        ),
    )
    gold_every: Positive = Field(1, description="Rollouts between two scorings by `gold`.")
    rollout: OnlineRollout = Field(OnlineRollout.model_validate({}), description="How responses are sampled.")
    pretraining: PretrainingConfig | None = Field(
        None, description="Text for a supervised loss beside the reward (PPO-ptx)."
    )
    watch_reference: bool = Field(
        True,
        description=(
            "Measure KL and perplexity under the reference model even if the loss doesn't use it. Costs a forward "
            "pass over `metric_sample` and, without LoRA, the memory of a second model."
        ),
    )
    skip_zero_gradients: bool = Field(
        True,
        description=(
            "Leave responses whose gradient is exactly zero out of the forward and backward pass. The gradient stays "
            "the same."
        ),
    )
    metric_sample: float = Field(
        0.125,
        gt=0,
        le=1,
        description=(
            "Fraction of the responses from which a metric is estimated if it would need a forward pass of its own; "
            "1 = exact metrics."
        ),
    )
    alarms: AlarmConfig | None = Field(
        AlarmConfig.model_validate({}), description="Alarms for reward hacking; null = off."
    )
    audit_judge: bool = Field(
        True,
        description=(
            "In the first rollout, let the judge also score null replies, such as a constant refusal, and warn if one "
            "beats the policy's responses or if the judge is no better than length."
        ),
    )
    keep_responses: Positive | None = Field(
        10,
        description=(
            "Save the best, the worst and three random responses once in this many rollouts, for inspection; null = "
            "never."
        ),
    )

    @property
    def every_row(self) -> bool:
        """Whether rows with the same prompt stay separate. An environment also reads their other columns."""
        return self.environment is not None or super().every_row

    @property
    def reads_responses(self) -> bool:
        """Whether the run trains on the responses in its records rather than on sampled ones."""
        return False

    @property
    def prompts_per_rollout(self) -> int:
        """The number of prompts whose responses are sampled before the first step on them."""
        return self.rollout.prompts or self.prompts_per_step

    @property
    def measures_reference(self) -> bool:
        """Whether the reference model computes log-probabilities of the sampled responses."""
        return self.method.kl > 0 or self.watch_reference

    @property
    def has_reference(self) -> bool:
        """Whether the run needs a reference model."""
        return self.measures_reference

    @model_validator(mode="after")
    def _check_turns(self) -> OnlineConfig:
        is_multi_turn = bool(self.tools or self.environment)
        for name in ("max_turns", "tool_timeout", "conversation_timeout"):
            refuse(
                self.changed(name) and not is_multi_turn,
                name,
                t("`{name}` has no effect without `tools` or `environment`", name),
            )
        refuse(
            self.dense and is_multi_turn,
            "dense",
            "`dense` judges read one answer, not a conversation with `tools` or an `environment`",
        )
        why = "`judge: environment` takes the rewards of an `environment`: set it, or another judge"
        refuse(self.judge.use == "environment" and not self.environment, "environment", why)
        refuse(
            self.turn_rewards and not self.environment,
            "turn_rewards",
            "`turn_rewards` has no effect without an `environment`",
        )
        has_raw_rewards = self.judge.use == "environment" and self.method.normalise == "none"
        why = (
            "`turn_rewards` needs the rewards as the environment gives them: set `judge: environment`, and leave "
            "out `method.normalise`"
        )
        refuse(self.turn_rewards and not has_raw_rewards, "turn_rewards", why)
        return self

    @model_validator(mode="after")
    def _check_judge(self) -> OnlineConfig:
        check_objectives(self)
        parts = self.judge.parts
        constraint = self.constraint
        refuse(
            self.gold is None and self.changed("gold_every"), "gold_every", "`gold_every` has no effect without `gold`"
        )
        refuse(
            self.normalise_parts and len(parts) < 2,
            "normalise_parts",
            "`normalise_parts` needs a judge of several `parts`",
        )
        refuse(
            self.normalise_parts and self.judge.safety,
            "normalise_parts",
            "`normalise_parts` and the judge's `safety` rule exclude each other: the rule chooses a part",
        )
        if constraint is not None:
            refuse(
                constraint.part not in parts or len(parts) < 2 or self.judge.safety,
                "constraint.part",
                t(
                    "`constraint.part` ({part}) must be one of two or more `parts` of a judge that adds them up",
                    constraint.part,
                ),
            )
        refuse(
            self.dense and getattr(self.method, "scale", "group") != "group",
            "method.scale",
            "`scale` has no effect with `dense`: rewards of segments are divided by their group's deviation",
        )
        return self

    @model_validator(mode="after")
    def _check_rollout(self) -> OnlineConfig:
        method = self.method
        rollout = self.rollout
        refuse(
            self.prompts_per_rollout < self.prompts_per_step,
            "rollout.prompts",
            t(
                "`rollout.prompts` ({prompts}) must be at least `prompts_per_step` ({least})",
                rollout.prompts,
                self.prompts_per_step,
            ),
        )
        refuse(
            rollout.asynchronous and method.importance_cap is None,
            "rollout.asynchronous",
            (
                "`rollout.asynchronous` samples from weights that are one rollout old: set `method.importance_cap` "
                "(usually 2) to correct it"
            ),
        )
        refuse(
            rollout.merge_adapter and (self.lora is None or rollout.engine is EngineName.vllm),
            "rollout.merge_adapter",
            "`merge_adapter` has no effect without `lora`, or with vLLM",
        )
        refuse(
            rollout.merge_adapter and method.importance_cap is None,
            "rollout.merge_adapter",
            "`merge_adapter` samples from rounded weights: set `method.importance_cap` (usually 2) to correct it",
        )
        refuse(
            rollout.max_staleness is not None and getattr(method, "redraw", 0),
            "rollout.max_staleness",
            "`max_staleness` must know later rollouts' prompts, which `method.redraw` changes: set that to 0",
        )
        refuse(
            method.old_logprobs == "rollout"
            and (rollout.top_p < 1 or rollout.top_k > 0 or rollout.min_p > 0 or self.logits),
            "method.old_logprobs",
            (
                "`old_logprobs: rollout` does not fit `top_p`, `top_k`, `min_p` and `logits`: they sample from another "
                "distribution"
            ),
        )
        refuse(
            method.old_logprobs == "rollout" and method.importance_cap is not None,
            "method.importance_cap",
            "`importance_cap` has no effect with `old_logprobs: rollout`: the sampler's own log-probabilities are used",
        )
        refuse(
            method.overlong is not None and method.overlong > rollout.max_new_tokens,
            "method.overlong",
            t(
                "`overlong` ({n}) must be at most `rollout.max_new_tokens` ({most})",
                method.overlong,
                rollout.max_new_tokens,
            ),
        )
        if method.passes == 1 and self.prompts_per_rollout == self.prompts_per_step:
            refuse(
                method.target_kl is not None,
                "method.target_kl",
                "`target_kl` has no effect where a rollout makes only one step",
            )
            why = (
                "`objective: penalty` has no effect where a rollout makes only one step: the policy is still the one "
                "that sampled"
            )
            refuse(getattr(method, "objective", "clip") == "penalty", "method.objective", why)
        return self

    @model_validator(mode="after")
    def _check_reference(self) -> OnlineConfig:
        refuse(
            self.cache_reference,
            "cache_reference",
            "`cache_reference` has no effect here: responses are not known before the run",
        )
        refuse(
            self.lora is not None and self.lora.dropout > 0,
            "lora.dropout",
            "`lora.dropout` would make the trained policy differ from the one that samples: set it to 0",
        )
        refuse(
            self.lora is not None and self.lora.names_tokens,
            "lora.trainable_tokens",
            "token rows are trained only on given responses: teach the tokens with sft first",
        )
        if self.alarms is not None and self.alarms.action == "rollback":
            why = (
                "`alarms.action: rollback` needs an older checkpoint: set `save_every`, and `keep_checkpoints` to 2 or "
                "more"
            )
            refuse(self.keep_checkpoints < 2 or self.save_every is None, "alarms.action", why)
        if self.watch_reference:
            return self
        why = "`watch_reference: false` has no effect where `method.kl` is above 0: the reference is needed anyway"
        refuse(self.method.kl > 0, "watch_reference", why)
        without = "`{key}` has no effect with `watch_reference: false` and `method.kl: 0`, which use no reference model"
        refuse(self.reference is not None and not self.has_reference, "reference", t(without, "reference"))
        refuse(
            self.reference_sync is not None and not self.has_reference, "reference_sync", t(without, "reference_sync")
        )
        refuse(self.alarms is not None and self.alarms.kl is not None, "alarms.kl", t(without, "alarms.kl"))
        return self
