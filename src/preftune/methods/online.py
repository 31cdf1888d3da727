"""Online RL methods and their settings: PPO, REINFORCE, REINFORCE++, GRPO, GSPO, CISPO, RLOO and ReMax.

The policy samples responses, a judge scores them, and the policy is trained on them.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated, Any, Literal

from pydantic import Field, model_validator

import preftune.methods.advantages as advantages
from preftune.config.file import Section, refuse
from preftune.config.online import OnlineConfig
from preftune.config.run import Positive, Share, Text
from preftune.data.packing.reduction import by_response
from preftune.language import t
from preftune.methods.method import Method
from preftune.methods.policy_gradient import (
    PolicyGradient,
    cispo_token_loss,
    clip,
    make_sequence_clip_loss,
    ppo_token_loss,
    reinforce_token_loss,
)
from preftune.methods.record_loss import always, never

KLCoefficient = Annotated[
    float, Field(ge=0, description="KL coefficient: weight of the KL divergence from the reference model; 0 = none")
]
Whiten = Annotated[
    bool, Field(description="scale advantages to mean 0 and standard deviation 1 over the tokens of a rollout")
]
Gamma = Annotated[float, Field(gt=0, le=1, description="discount factor per token")]


class OnlineSettings(Section):
    """Settings of every online method."""

    kl: KLCoefficient = 0.05
    kl_target: float | None = Field(
        None,
        gt=0,
        description=(
            "adaptive KL controller (1909.08593): change `kl` so that the KL per response, in nats, stays near this"
        ),
    )
    kl_horizon: Positive = Field(
        10000, description="responses over which the adaptive KL controller reacts: larger is slower"
    )
    entropy: float = Field(0.0, ge=0, description="weight of the entropy bonus")
    missing_eos: Literal["keep", "subtract", "replace", "mask"] = Field(
        "subtract",
        description=(
            "score of a response that was cut off at `max_new_tokens`: keep it, subtract `missing_eos_penalty`, "
            "replace it by minus the penalty, or mask the response out of the loss"
        ),
    )
    missing_eos_penalty: float = Field(1.0, ge=0, description="the penalty for `missing_eos`")
    overlong: Positive | None = Field(
        None,
        description=(
            "length penalty (DAPO, 2503.14476): it grows from 0 to 1 over this many last tokens before `max_new_tokens`"
        ),
    )
    reward_clip: float | None = Field(None, gt=0, description="clip scores to the range from minus this to this")
    normalise: Literal["none", "running"] = Field(
        "none",
        description="running = scale scores to mean 0 and standard deviation 1 over all scores of the run so far",
    )
    passes: Positive = Field(1, description="times that each rollout is used for training (PPO epochs)")
    target_kl: float | None = Field(
        None,
        gt=0,
        description=(
            "skip the rest of a rollout's steps once the approximate KL from the policy that sampled it is above this"
        ),
    )
    old_logprobs: Literal["auto", "recomputed", "rollout"] = Field(
        "auto",
        description=(
            "old log-probabilities in the policy ratio: recomputed by the training model, or those of the sampler "
            "(rollout); auto = recomputed, without an extra pass where a rollout makes only one step"
        ),
    )
    importance_cap: float | None = Field(
        None,
        gt=0,
        description=(
            "correct for differences between sampler and training model: weigh each token by its probability ratio, at "
            "most this"
        ),
    )

    @model_validator(mode="after")
    def _check_kl_and_penalty(self) -> OnlineSettings:
        refuse(
            self.kl_target is not None and self.kl == 0,
            "method.kl_target",
            "`kl_target` adapts `kl`, which must not start at 0",
        )
        refuse(
            self.kl_target is None and self.changed("kl_horizon"),
            "method.kl_horizon",
            "`kl_horizon` has no effect without `kl_target`",
        )
        refuse(self.kl == 0 and self.changed("kl_loss"), "method.kl_loss", "`kl_loss` has no effect with `kl: 0`")
        why = t("`missing_eos_penalty` has no effect with `missing_eos: {value}`", self.missing_eos)
        refuse(
            self.missing_eos in ("keep", "mask") and self.changed("missing_eos_penalty"),
            "method.missing_eos_penalty",
            why,
        )
        return self


class ClipSettings(OnlineSettings):
    """Settings of methods that clip the policy ratio."""

    clip: float = Field(0.2, gt=0, description="PPO clip range: the policy ratio is clipped to 1 - clip ... 1 + clip")
    clip_high: float | None = Field(None, gt=0, description="upper clip range, where it differs from `clip`")
    dual_clip: float | None = Field(
        None,
        gt=1,
        description="dual clip (1912.09729): upper bound of the ratio where the advantage is negative; null = off",
    )


class WhitenSettings(ClipSettings):
    """Settings of REINFORCE++, and those it shares with PPO."""

    whiten: Whiten = True
    gamma: Gamma = 1.0


class PPOSettings(WhitenSettings):
    """Settings of PPO."""

    objective: Literal["clip", "penalty"] = Field(
        "clip",
        description=(
            "how the policy is kept close to the one that sampled: clip the ratio, or add a KL penalty to the loss"
        ),
    )
    penalty: float = Field(1.0, gt=0, description="with `objective: penalty`: initial coefficient of the penalty")
    penalty_target: float = Field(
        0.01,
        gt=0,
        description=(
            "with `objective: penalty`: target KL of an update; the coefficient is doubled above it and halved below"
        ),
    )
    lam: Share = Field(0.95, description="GAE lambda: lower relies more on the critic, higher on the rewards")
    k_step: Positive | None = Field(None, description="use k-step returns instead of GAE, with this k")
    whiten_rewards: bool = Field(
        False, description="scale token rewards to standard deviation 1 before advantages are computed"
    )
    value_clip: float | None = Field(
        0.2, gt=0, description="clip range of the critic's values around their old ones; null = off"
    )
    value_weight: float | None = Field(
        None, gt=0, description="weight of the value loss; null = 1 for a separate critic, 0.1 for `critic: shared`"
    )
    critic: Text = Field(
        "auto",
        description=(
            "initial critic (value model): a model, policy = a copy of the policy, shared = a value head on the policy "
            "itself; auto = the reward model in `judge` if it has the policy's tokenizer, else policy"
        ),
    )
    critic_lr: Annotated[float, Field(gt=0)] | None = Field(
        None, description="peak learning rate of the critic; null = 9 times `lr`"
    )
    critic_warmup: Annotated[int, Field(ge=0)] = Field(0, description="first steps in which only the critic is trained")

    @model_validator(mode="after")
    def _check_objective_and_critic(self) -> PPOSettings:
        if self.objective == "clip":
            unused: tuple[str, ...] = ("penalty", "penalty_target")
        else:
            unused = ("clip", "clip_high", "dual_clip")
        name = next(filter(self.changed, unused), None)
        refuse(name, f"method.{name}", t("`{name}` has no effect with `objective: {objective}`", name, self.objective))
        refuse(self.k_step is not None and self.changed("lam"), "method.lam", "`lam` has no effect with `k_step`")
        why = "`critic_lr` has no effect with `critic: shared`, which trains with the policy"
        refuse(self.critic == "shared" and self.critic_lr is not None, "method.critic_lr", why)
        return self


class ReinforceSettings(OnlineSettings):
    """Settings of REINFORCE, which has no policy ratio to clip."""

    whiten: Whiten = False
    gamma: Gamma = 1.0


class BaselineSettings(ClipSettings):
    """Settings of REINFORCE++ with baseline."""

    kl_loss: Literal["k2", "k3", "reward"] = Field(
        "k2", description="where the KL term goes: into the loss, with this estimator (k2 or k3), or into the reward"
    )


class GroupSettings(ClipSettings):
    """Settings of GRPO and its variants."""

    kl: KLCoefficient = 0.0
    kl_loss: Literal["k2", "k3", "k3_is"] = Field(
        "k3",
        description=(
            "KL estimator in the loss: k3 as in the paper, k2 with the exact gradient, k3_is with importance weights "
            "as in TRL"
        ),
    )
    scale: Literal["group", "batch", "none"] = Field(
        "group",
        description=(
            "standard deviation that advantages are divided by: of the prompt's group, of the whole rollout, or none"
        ),
    )
    loss_average: Literal["token", "response", "budget"] = Field(
        "token",
        description=(
            "how token losses are averaged: over all tokens (DAPO), per response first (GRPO paper), or divided by "
            "`max_new_tokens` (Dr. GRPO)"
        ),
    )
    redraw: Annotated[int, Field(ge=0)] = Field(
        0,
        description=(
            "dynamic sampling (DAPO): replace prompts whose responses all have the same score, up to this many times; "
            "0 = off"
        ),
    )


class GSPOSettings(GroupSettings):
    """Settings of GSPO, whose ratio is that of a whole response."""

    clip: float = Field(3e-4, gt=0, description="clip range of the ratio of whole responses")
    clip_high: float | None = Field(4e-4, gt=0, description="upper clip range; null = `clip`")
    loss_average: Literal["token", "response", "budget"] = Field(
        "response",
        description="how losses are averaged: over all tokens, per response first, or divided by `max_new_tokens`",
    )


class CISPOSettings(GroupSettings):
    """Settings of CISPO."""

    clip: float = Field(1.0, gt=0, description="lower clip range of the importance weight; 1 = no lower bound")
    clip_high: float | None = Field(4.0, gt=0, description="upper clip range of the importance weight; null = `clip`")

    @model_validator(mode="after")
    def _check_dual_clip(self) -> CISPOSettings:
        refuse(
            self.dual_clip is not None,
            "method.dual_clip",
            "`dual_clip` has no effect here: weights are clipped whatever the advantage",
        )
        return self


online_method = partial(
    Method,
    needs="a prompt; a judge scores the policy's responses",
    reference=always,
    prepare="preftune.training.online.prepare:OnlineRun",
    config_base=OnlineConfig,
)
"""Create a `Method` with a `policy_gradient`."""


def _online_defaults(n: int, **overrides: Any) -> dict[str, Any]:
    """Return the defaults that all online methods share, with `n` responses per prompt."""
    return {"lr": 1e-6, "schedule": "constant", "warmup": 0.0, "rollout": {"n": n}, **overrides}


ROWS = (
    online_method(
        name="ppo",
        title="PPO",
        paper="1707.06347",
        summary="trains on its own responses with a clipped policy gradient and a critic (value model)",
        when=(
            "Use it with a reward model or judge, where single tokens should get credit. It has the most settings; "
            "`grpo` and `rloo` are simpler."
        ),
        options=PPOSettings,
        defaults=_online_defaults(1, rollout={"n": 1, "prompts": 64}),
        aliases=("rlhf", "actor_critic"),
        policy_gradient=PolicyGradient(
            advantages=advantages.compute_ppo_advantages, token_loss=ppo_token_loss, critic=True
        ),
    ),
    online_method(
        name="reinforce",
        title="REINFORCE",
        summary="the plain policy gradient: raises the log-probability of each token by the reward that follows it",
        when="Use it as the simplest baseline, or for teaching. Its gradient is noisy.",
        options=ReinforceSettings,
        defaults=_online_defaults(1),
        aliases=("policy_gradient", "vpg"),
        policy_gradient=PolicyGradient(
            advantages=advantages.compute_reinforce_advantages, token_loss=reinforce_token_loss
        ),
    ),
    online_method(
        name="reinforce++",
        title="REINFORCE++",
        paper="2501.03262",
        summary="REINFORCE with PPO's clipping and advantages normalised over the whole rollout, without a critic",
        when="Use it where you sample one response per prompt and a critic is too expensive.",
        options=WhitenSettings,
        defaults=_online_defaults(1, prompts_per_step=64),
        aliases=("reinforce_plus_plus", "reinforcepp"),
        policy_gradient=PolicyGradient(advantages=advantages.compute_reinforce_advantages, token_loss=clip),
    ),
    online_method(
        name="reinforce++_baseline",
        title="REINFORCE++ with baseline",
        paper="2501.03262",
        summary="scores minus their group's mean, normalised over the whole rollout, with PPO's clipping",
        when=(
            "Use it like `grpo`. It divides by the standard deviation of the whole rollout, so very easy and very hard "
            "prompts don't get large advantages."
        ),
        options=BaselineSettings,
        defaults=_online_defaults(4),
        aliases=("reinforce_plus_plus_baseline", "reinforce_baseline"),
        policy_gradient=PolicyGradient(
            advantages=advantages.compute_group_baseline_advantages,
            token_loss=clip,
            group=True,
            kl_in_reward=lambda settings: settings.kl_loss == "reward",
        ),
    ),
    online_method(
        name="grpo",
        title="GRPO",
        paper="2402.03300",
        summary="compares several responses to a prompt with each other, so it needs no critic",
        when=(
            "Use it with rules that can check an answer (mathematics, formats). The defaults average losses as DAPO "
            "does (2503.14476); `method.loss_average: response` is the GRPO paper, `budget` with `scale: none` is Dr. "
            "GRPO."
        ),
        options=GroupSettings,
        defaults=_online_defaults(8),
        aliases=("dapo", "dr_grpo", "group_relative"),
        policy_gradient=PolicyGradient(
            advantages=advantages.compute_grpo_advantages, token_loss=clip, group=True, kl_in_reward=never
        ),
    ),
    online_method(
        name="gspo",
        title="GSPO",
        paper="2507.18071",
        summary="GRPO with the probability ratio of whole responses instead of tokens",
        when="Use it for mixture-of-experts policies and long responses, where ratios of single tokens are noisy.",
        options=GSPOSettings,
        defaults=_online_defaults(8),
        policy_gradient=PolicyGradient(
            advantages=advantages.compute_grpo_advantages,
            token_loss=make_sequence_clip_loss(mean=True),
            group=True,
            kl_in_reward=never,
        ),
    ),
    online_method(
        name="cispo",
        title="CISPO",
        paper="2506.13585",
        summary="GRPO with clipped importance weights, so that every token keeps its gradient",
        when="Use it where a rollout makes several steps, and PPO's clipping would drop rare but decisive tokens.",
        options=CISPOSettings,
        defaults=_online_defaults(8),
        policy_gradient=PolicyGradient(
            advantages=advantages.compute_grpo_advantages, token_loss=cispo_token_loss, group=True, kl_in_reward=never
        ),
    ),
    online_method(
        name="rloo",
        title="RLOO",
        paper="2402.14740",
        summary="REINFORCE on whole responses, with the mean score of the other responses as the baseline",
        when="Use it with a reward model that scores whole responses: unbiased, no critic, few settings.",
        options=ClipSettings,
        defaults=_online_defaults(4),
        aliases=("leave_one_out",),
        policy_gradient=PolicyGradient(
            advantages=advantages.compute_rloo_advantages,
            token_loss=make_sequence_clip_loss(mean=False),
            reduction=by_response,
            group=True,
        ),
    ),
    online_method(
        name="remax",
        title="ReMax",
        paper="2310.10505",
        summary="REINFORCE with the score of the greedy response as the baseline",
        when="Use it where only one response per prompt can be sampled and scored beside a baseline.",
        options=OnlineSettings,
        defaults=_online_defaults(1),
        policy_gradient=PolicyGradient(
            advantages=advantages.compute_remax_advantages, token_loss=reinforce_token_loss, greedy=True
        ),
    ),
)
