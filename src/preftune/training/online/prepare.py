"""Reads and opens what an online run needs: prompts and judges first, then the models. So mistakes show before the first step."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch

from preftune.config.judge import JudgeConfig
from preftune.config.online import OnlineConfig
from preftune.config.rollout import EngineName
from preftune.data.held_out import read, read_splits
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.images import PromptImages, files_hash, images_of
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.judges.functions import DIALOGUE, TOKEN_IDS, columns_of
from preftune.judges.judge import ask, check_records, open_judge
from preftune.judges.rules import is_rule
from preftune.language import listed, t
from preftune.methods import SFT, Method, PolicyGradient
from preftune.models import load
from preftune.models.open import open_policy, open_reward_model
from preftune.models.scoring import scoring_of
from preftune.models.vision import prove_images
from preftune.runs.device import compute_dtype, seed_everything
from preftune.runs.distributed import Processes
from preftune.runs.job import Job
from preftune.sampling.samples import Sample
from preftune.training.check import Line, prompt_as_read, require_metric
from preftune.training.environments.conversations import Conversation
from preftune.training.environments.environment import Environment, Limits, Session
from preftune.training.loop import Loop
from preftune.training.memory import adapter_fits
from preftune.training.online.evaluate import metrics_of
from preftune.training.online.judge import Judges
from preftune.training.online.learner import ActorCritic, OnlineLearner, Pretraining
from preftune.training.online.phase import initial_coefficients
from preftune.training.online.steps import CRITIC, OnlineSteps
from preftune.training.prepared import PreparedRun
from preftune.training.reference import RunningAverage, make_reference
from preftune.training.responses import ShownResponses
from preftune.training.setup import find_model, other_inputs, require_whole_images, tokenise, training_tokenizer, usable_prompts, window_of
from preftune.training.sharding import open_everywhere
from preftune.training.usable import require

EQUAL_SCORES = (
    "in every rollout all responses to a prompt had the same score, so none was better than the others. "
    "Look at the judge's scores, take easier or harder prompts, or raise rollout.n or rollout.temperature."
)


class OnlineRun(PreparedRun):
    """Reinforcement learning. Prompts, judges and settings are checked before the models are loaded."""

    can_grow = True

    def __init__(self, method: Method, config: OnlineConfig, world: Processes) -> None:
        assert method.policy_gradient is not None
        self.method, self.policy_gradient, self.config, self.world = method, method.policy_gradient, config, world
        require_settings(method, config)
        images = not (config.environment or config.tools) or config.rollout.engine is not EngineName.vllm  # that reads prompts alone
        splits = read_splits(config, prompts=not config.reads_responses, every_row=config.every_row, images=images, reads=config.reads)
        self.learns_from = splits.train.examples
        self.source, self.tokenizer = find_model(config)
        critic, about_critic = find_critic(config, self.source, self.tokenizer) if self.policy_gradient.critic else (None, [])
        hashes, self.read_as = splits.hashes | other_inputs(config), splits.read_as
        if critic is not None and critic is not self.source:
            hashes[f"critic {critic.name}"] = load.fingerprint(critic)
        prompts, held_out, notices = usable_prompts(splits, self.tokenizer, config)
        if not config.callbacks:  # these may add metrics
            require_metric(config, metrics_of(config))
        self.environment = open_environment(config)
        if self.environment is not None:
            self.environment.require_readable_calls(self.tokenizer.template)
            prompts, held_out = map(self.environment.with_tools, (prompts, held_out))
        window = window_of(self.source, config.rollout.engine)
        self.prompts, too_long = fitting(prompts, self.tokenizer, config, window)
        self.held_out, held_out_too_long = fitting(held_out, self.tokenizer, config, window) if held_out else ([], [])
        self.compute = compute_dtype(config.precision, world.device)
        about_prompts = self.choose_prompts()
        tried = answered(self.prompts[0], self.tokenizer, self.environment, config.max_length - config.rollout.max_new_tokens)
        self.judges = open_judges(config, self.compute, world.device, tried, [*self.prompts, *self.held_out])
        pretraining, text_hashes = read_pretraining(config, self.source, self.tokenizer) if config.pretraining else (None, {})
        seen = [images_of(self.tokenizer.encode_prompt(example.prompt, example.tools)) for example in (*self.prompts, *self.held_out)]
        require_whole_images(config, seen)
        self.learner = make_learner(self.policy_gradient, config, world, self.source, critic, pretraining, self.compute, seen)
        for record in pretraining.records if pretraining else ():
            self.learner.actor.backbone.require_positions(len(record.prompt) + max(map(len, record.responses)), record.where)
        about_judges = [notice for judge in self.judges.everyone for notice in judge.notices]
        about_model = self.learner.actor.backbone.notices
        self.notices = [*notices, *too_long, *held_out_too_long, *about_prompts, *about_critic, *about_judges, *about_model]
        self.example = prompt_as_read(self.tokenizer, self.prompts[0])
        self.hashes, self.model_hash = (
            hashes | text_hashes | files_hash(seen) | self.judges.inputs | (self.environment.code if self.environment else {}),
            load.fingerprint(self.source),
        )

    def choose_prompts(self) -> list[str]:
        """Leave out prompts that the method cannot use, before a model is loaded; returns lines about them."""
        return []

    def check(self) -> Iterator[Line]:
        """What was checked before."""
        yield Line("prompts", True, t("{n} to train on, {held_out} held out", len(self.prompts), len(self.held_out)))
        yield Line("judges", True, "each answers for a response to the first prompt")
        yield Line("packed = padded", True, listed(self.learner.actor.backbone.notices, " ") or "hidden states of both layouts agree")

    def train(self, job: Job) -> None:
        """The training loop on rollouts."""
        say = partial(job.console.print, soft_wrap=True)
        with self.steps(job) as steps:
            responses = ShownResponses(job, self.learner.actor, self.tokenizer, self.held_out, self.prompts, self.environment)
            loop = Loop(job, self.learner, steps, on_evaluation=responses.write)
            if not loop.restore():
                responses.write("before")
            say(self._summary(steps.total))
            loop.run()
            responses.write("after")
            if not steps.phase.scores_differed:
                start = t("The judge taught nothing" if steps.phase.moved else "No weight changed")
                say(t("[bold yellow]{start}: {why}[/bold yellow]", start, t(EQUAL_SCORES)))
        critic = t(", {output}/{critic} its critic", self.config.output, CRITIC) if self.learner.actor.has_values else ""
        say(t("Done: {output}/final is a plain Hugging Face model{critic}.", self.config.output, critic))

    def steps(self, job: Job) -> OnlineSteps:
        """Where the training loop takes its steps from."""
        return OnlineSteps(
            job, self.config, self.policy_gradient, self.learner, self.tokenizer, self.judges, self.prompts, self.held_out,
            self.environment,
        )  # fmt: skip

    def _summary(self, steps: int) -> str:
        """What is about to happen."""
        config, rollout = self.config, self.config.rollout
        weights = sum(p.numel() for p in self.learner.parameters.values()) / 1e6
        critic = t(" with its critic") if self.learner.actor.has_values else ""
        return t(
            "{title} of {model}: {steps} steps of {prompts} prompts, {responses} responses to each, sampled {rollout} prompts at a time at "
            "temperature {temperature:g}; {all} prompts, {held_out} held out; {weights:.1f}M weights train{critic}, {type} on {device}.",
            t(self.method.title), self.source.name, steps, config.prompts_per_step, rollout.n, config.prompts_per_rollout,
            rollout.temperature, len(self.prompts), len(self.held_out), weights, critic, str(self.compute).removeprefix("torch."),
            self.world.device.type,
        )  # fmt: skip


def require_settings(method: Method, config: OnlineConfig) -> None:
    """Raise UserError if the method cannot work with these settings."""
    assert method.policy_gradient is not None
    if method.policy_gradient.group and config.rollout.n < 2:
        raise UserError(
            t("{title} compares the responses to a prompt with each other, and {n} is too few", t(method.title), config.rollout.n),
            where="rollout.n",
            fix="Set it to 2 or more.",
        )
    if method.policy_gradient.greedy and (config.normalise_parts or config.constraint):
        key = "normalise_parts" if config.normalise_parts else "constraint"
        what = t("{title} compares with the score of another response, on another scale", t(method.title))
        raise UserError(what, where=key, fix="Leave it out.")


def open_environment(config: OnlineConfig) -> Environment | None:
    """The tools and the environment of a config. Raises UserError if nothing gives a reward."""
    limits = Limits(config.max_turns, config.tool_timeout, config.conversation_timeout or math.inf)
    environment = Environment.open(config.environment, config.tools, limits)
    if environment is not None and config.judge.use == "environment" and not environment.rewards:
        fix = "Give it `get_reward()`, let its `step` return rewards, or set `judge`."
        raise UserError("the environment gives no reward", where=config.environment or "judge", fix=fix)
    return environment


def fitting(prompts: list[Example], tokenizer: ChatTokenizer, config: OnlineConfig, window: float) -> tuple[list[Example], list[str]]:
    """The prompts that fit into `max_length` with a whole response, and leave some of the model's `window` for one.

    The second value is a notice about the others. Raises UserError if none fits.
    """
    longest = config.max_length - config.rollout.max_new_tokens
    why = t("with {n} new tokens they are longer than max_length ({most})", config.rollout.max_new_tokens, config.max_length)
    fix = "Raise it, or lower rollout.max_new_tokens."
    if longest >= window:
        longest, why, fix = int(window) - 1, t("they fill the {window} tokens that the model can read", window), "Take shorter prompts."
    short = [example for example in prompts if len(tokenizer.encode_prompt(example.prompt, example.tools)) <= longest]
    if len(short) == len(prompts):
        return prompts, []
    kept = {id(example) for example in short}
    where = [example.where for example in prompts if id(example) not in kept]
    places = ", ".join(where[:3]) + (" ..." if len(where) > 3 else "")
    what = t("{n} of {all} prompts are left out: {why}: {places}", len(where), len(prompts), why, places)
    if not short:
        raise UserError(what, where="max_length", fix=fix)
    return short, [what + "."]


def open_judges(config: OnlineConfig, compute: torch.dtype, device: torch.device, answered: Example, prompts: Sequence[Example]) -> Judges:
    """The judges; each has checked all `prompts`, and has scored the `answered` prompt once."""
    sizes = {"max_length": config.max_length, "tokens_per_microbatch": config.tokens_per_microbatch}
    opened = lambda one: open_judge(one, compute=compute, device=device, **sizes, any_length=True)
    weights = config.judge.weights if config.constraint is None else {**config.judge.weights, config.constraint.part: 0.0}
    judge = opened(config.judge.model_copy(update={"weights": weights}))  # the cost isn't part of the score in the metrics
    part = lambda dense: JudgeConfig.model_validate({"use": dense.use, "options": dense.options, "endpoint": dense.endpoint})
    judges = Judges(judge, {name: opened(part(one)) for name, one in config.dense.items()}, opened(config.gold) if config.gold else None)
    columns = columns_of(prompts)
    for function in judges.functions:
        function.columns |= columns
    for one in judges.everyone:
        check_records(one.judge, prompts)
        ask(one.judge, [answered])
    return judges


def answered(prompt: Example, tokenizer: ChatTokenizer, environment: Environment | None, longest: int) -> Example:
    """The prompt with a response to try the judges on, and the environment. Raises UserError if that takes too long or says too much."""
    response = Response("I do not know.")
    record = tokenizer.encode(replace(prompt, responses=(response,)), None)
    assert not isinstance(record, str)
    ids = record.responses[0].tolist()
    meta: dict[str, Any] = {TOKEN_IDS: ids}
    if environment is not None:
        conversation = Conversation(0, 0, Session(environment, prompt, 0), record.prompt.tolist())
        conversation.begin(tokenizer, longest)
        nothing = np.zeros(len(ids))
        conversation.hear(Sample(0, 0, tuple(ids), "stop", nothing, nothing), tokenizer, longest=0)
        if why := conversation.session.lost:
            raise UserError(why, where=prompt.where, fix="Let it do less, or raise `tool_timeout` or `max_length`.")
        meta[DIALOGUE] = vars(conversation.sample().dialogue)
    return replace(prompt, responses=(replace(response, meta=meta),))


def read_pretraining(config: OnlineConfig, source: load.ModelSource, tokenizer: ChatTokenizer) -> tuple[Pretraining, dict[str, str]]:
    """The records for the supervised loss, and the hashes of their files. They are read as the prompts are, or as their section says."""
    assert config.pretraining is not None
    own = {name: getattr(config.pretraining.data, name) for name in ("template", "system") if config.pretraining.data.changed(name)}
    if own:
        tokenizer = training_tokenizer(source, config.model_copy(update={"data": config.data.model_copy(update=own)}))
    data = read(config.pretraining.data)
    assert SFT.loss is not None
    require(SFT, SFT.options(), data.examples, "pretraining.data")
    texts = tokenise(data, tokenizer, SFT.loss, SFT.options(), config.max_length, on_error=config.pretraining.data.on_error)
    return Pretraining(texts.tokenized, config.pretraining.weight, config.pretraining.prompts_per_step, config.seed), texts.hashes


def make_learner(
    policy_gradient: PolicyGradient,
    config: OnlineConfig,
    world: Processes,
    source: load.ModelSource,
    critic_source: load.ModelSource | None,
    pretraining: Pretraining | None,
    compute: torch.dtype,
    images: Sequence[PromptImages | None] = (),
) -> OnlineLearner:
    """What trains the policy, with its critic and its reference model. A separate critic starts from `critic_source`.

    `images` are those of the prompts.
    """
    options = config.method
    seed_everything(config.seed)
    shared = policy_gradient.critic and options.critic == "shared"

    def open_actor(device: torch.device) -> ActorCritic:
        opening: dict[str, Any] = {"compute": compute, "device": device, "lora": config.lora}
        opening["recompute_activations"] = config.gradient_checkpointing
        policy = open_policy(source, **opening)
        critic = open_reward_model(critic_source, new_head="zero", **opening) if critic_source else None
        for model in filter(None, (policy, critic)):
            prove_images(model.backbone, images)
        if critic is not None and critic.head.out_features > 1:
            raise UserError(
                "a critic has one value, and this reward model has several heads", where="method.critic", fix="Set it to policy."
            )
        return ActorCritic(policy, critic, shared=shared)

    actor = open_everywhere(open_actor, world, config.shard, lambda: adapter_fits(config, compute, world.device))
    learner = OnlineLearner(
        policy_gradient.loss(options, config.rollout.max_new_tokens),
        options,
        actor,
        world,
        config.tokens_per_microbatch,
        clip_norm=config.clip_norm,
        sync_each_microbatch=config.sync_each_microbatch,
        temperature=config.rollout.temperature,
        pretraining=pretraining,
        coefficients=initial_coefficients(config, shared),
    )
    if policy_gradient.critic:
        learner.critic_warmup = options.critic_warmup
        learner.critic_lr_scale = (options.critic_lr / config.lr) if options.critic_lr else 9.0
    if config.average is not None:
        learner.average = RunningAverage(
            {name: p for name, p in learner.parameters.items() if name.startswith("backbone.")}, config.average
        )
    if config.has_reference:
        own = {name: p for name, p in learner.parameters.items() if name.startswith("backbone.")}
        learner.reference = make_reference(config, actor, own, world)
    return learner


def find_critic(config: OnlineConfig, policy: load.ModelSource, tokenizer: ChatTokenizer) -> tuple[load.ModelSource | None, list[str]]:
    """The model that a separate critic starts from, and a notice if that isn't the reward model in `judge`."""
    wanted, judge = config.method.critic, config.judge
    if wanted == "shared":
        return None, []
    if wanted not in ("auto", "policy"):
        source = load.locate(wanted)
        if not load.same_tokens(source, tokenizer):
            raise UserError("the critic must read the policy's tokens, and this model has another tokenizer", where="method.critic")
        return source, []
    if wanted == "policy" or judge.use is None or is_rule(judge.use):
        return policy, []
    source = load.locate(judge.use)
    if load.reads_both_ways(source):
        return policy, [t("The critic starts as a copy of the policy: {judge} reads texts in both directions.", judge.use)]
    heads = load.read_config(source.plain).num_labels if source.base is None else 1
    why = "{judge} has another tokenizer" if not load.same_tokens(source, tokenizer) else "{judge} has several heads" if heads > 1 else ""
    if not why and source.base is None and scoring_of(load.read_config(source.plain), heads).steps:
        why = "{judge} scores steps, not what is still to come"
    return (policy, [t("The critic starts as a copy of the policy: {why}.", t(why, judge.use))]) if why else (source, [])
