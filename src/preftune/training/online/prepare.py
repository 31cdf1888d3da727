"""Setup of an online run. Prompts and judges are loaded before the models, so that errors surface early."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch

from preftune.config.judge import JudgeConfig
from preftune.config.objectives import MAIN_OBJECTIVE
from preftune.config.online import OnlineConfig
from preftune.config.rollout import EngineName
from preftune.data.formats.legacy import predates_tool_use
from preftune.data.held_out import read_data_section, read_splits
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.images import PromptImages, get_prompt_images, hash_image_files
from preftune.data.records import Example, Response
from preftune.distributed.world import Processes
from preftune.errors import UserError
from preftune.judges.behavior import describe_refusal_detector
from preftune.judges.functions import DIALOGUE, TOKEN_IDS, find_column_names
from preftune.judges.judge import LoadedJudge, call_judge, check_records, open_judge
from preftune.judges.rules import is_rule
from preftune.language import listed, t
from preftune.methods import SFT, Method, PolicyGradient
from preftune.models import load
from preftune.models.open import open_policy, open_reward_model
from preftune.models.scoring import read_scoring
from preftune.models.vision import verify_image_packing
from preftune.runs.job import Job
from preftune.runs.resume import ResumeState
from preftune.sampling.samples import Sample
from preftune.training.activation_offload import enable_activation_offload, require_offload_device
from preftune.training.check import CheckResult, render_prompt, require_metric
from preftune.training.data_validation import require_usable_record
from preftune.training.environments.conversations import Conversation
from preftune.training.environments.environment import ConversationLimits, Environment, EnvironmentSession
from preftune.training.fsdp import load_distributed_model
from preftune.training.loop import TrainingLoop
from preftune.training.memory import lora_replica_fits
from preftune.training.online import judge_audit, monitor
from preftune.training.online.evaluate import list_evaluation_metrics
from preftune.training.online.judge import JudgeSet
from preftune.training.online.learner import ActorCritic, OnlineLearner, PretrainingMix
from preftune.training.online.objective_order import describe_objectives
from preftune.training.online.objectives import (
    Objective,
    add_objective_to_ids,
    isolate_objective,
    read_objective_prompts,
)
from preftune.training.online.phase import initial_coefficients
from preftune.training.online.steps import CRITIC_FOLDER, OnlineSteps
from preftune.training.prepared import PreparedRun
from preftune.training.reference import RunningAverage, make_reference
from preftune.training.responses import ExampleResponseLogger
from preftune.training.setup import (
    drop_prompts_longer_than,
    get_context_window,
    hash_reference_and_template,
    load_training_tokenizer,
    locate_model_and_tokenizer,
    reject_sequence_parallel_images,
    select_usable_prompts,
    tokenize_for_loss,
)
from preftune.training.verifier_check import check_verifiers, is_read_by_judge
from preftune.utils.device import compute_dtype, seed_everything


class OnlineRun(PreparedRun):
    """A reinforcement learning run. Prompts, judges and settings are validated before the models are loaded."""

    can_grow = True

    def __init__(
        self, method: Method, config: OnlineConfig, world: Processes, resume: ResumeState | None = None
    ) -> None:
        assert method.policy_gradient is not None
        self.method = method
        self.policy_gradient = method.policy_gradient
        self.config = config
        self.world = world
        validate_online_settings(method, config)
        require_offload_device(config, world.device)
        resume = resume or ResumeState.read(config)
        # vLLM reads images only in prompts, not in the later turns of a conversation.
        images = not (config.environment or config.tools) or config.rollout.engine is not EngineName.vllm
        splits = read_splits(
            config,
            prompts=not config.reads_responses,
            every_row=config.every_row,
            images=images,
            reads=partial(is_read_by_judge, config),
            resume=resume,
        )
        self.learns_from = splits.train.examples
        self.source, self.tokenizer = locate_model_and_tokenizer(config, resume)
        critic = None
        critic_notices: list[str] = []
        if self.policy_gradient.critic:
            critic, critic_notices = find_critic(config, self.source, self.tokenizer)
        hashes = splits.hashes | hash_reference_and_template(config)
        self.read_as = splits.read_as
        if critic is not None and critic is not self.source:
            hashes[f"critic {critic.name}"] = load.hash_model_files(critic)
        prompts, held_out, notices = select_usable_prompts(splits, self.tokenizer, config)
        if not config.callbacks:  # callbacks may add metrics
            require_metric(config, list_evaluation_metrics(config))
        self.environment = open_environment(config)
        if self.environment is not None:
            self.environment.require_readable_calls(self.tokenizer.template)
            prompts = self.environment.with_tools(prompts)
            held_out = self.environment.with_tools(held_out)
        window = get_context_window(self.source, config.rollout.engine)
        self.prompts, too_long = drop_overlong_prompts(prompts, self.tokenizer, config, window)
        self.held_out, held_out_too_long = drop_overlong_prompts(held_out, self.tokenizer, config, window)
        self.compute = compute_dtype(config.precision, world.device)
        notices += [*too_long, *held_out_too_long, *self.choose_prompts(), *critic_notices]
        main_prompts = [*self.prompts, *self.held_out]
        longest_prompt = config.max_length - config.rollout.max_new_tokens
        trial = make_trial_example(self.prompts[0], self.tokenizer, self.environment, longest_prompt)
        self.judges = open_judges(
            config, self.compute, world.device, trial, main_prompts, legacy=predates_tool_use(resume.manifest)
        )
        self.verifiers = check_verifiers(config, self.prompts, self.held_out, world, resume)
        self.prompts = self.verifiers.keep_passed(self.prompts)
        self.held_out = self.verifiers.keep_passed(self.held_out)
        notices += self.verifiers.notices
        notices += self._add_objectives(hashes, window, resume, images=images)
        pretraining = None
        if config.pretraining:
            pretraining, pretraining_hashes = read_pretraining(config, self.source, self.tokenizer, resume)
            hashes |= pretraining_hashes
        all_prompts = [*self.prompts, *self.held_out] if config.objectives else main_prompts
        prompt_images = [get_prompt_images(self.tokenizer.encode_record_prompt(example)) for example in all_prompts]
        reject_sequence_parallel_images(config, prompt_images)
        self.learner = make_learner(
            self.policy_gradient, config, world, self.source, critic, pretraining, self.compute, prompt_images
        )
        backbone = self.learner.actor.backbone
        if pretraining:
            for record in pretraining.records:
                backbone.require_positions(len(record.prompt) + max(map(len, record.responses)), record.where)
        self.notices = [*notices, *list_judge_notices(config, self.judges), *backbone.notices]
        self.example = render_prompt(self.tokenizer, self.prompts[0])
        hashes |= hash_image_files(prompt_images) | self.judges.inputs
        if self.environment:
            hashes |= self.environment.code
        self.hashes = hashes
        self.model_hash = load.hash_model_files(self.source)

    def _add_objectives(self, hashes: dict[str, str], window: float, resume: ResumeState, *, images: bool) -> list[str]:
        """Add the further objectives' prompts and judges, and their files to `hashes`. Return notices."""
        config = self.config
        if not config.objectives:
            return []
        main_share = 1 - sum(objective.share for objective in config.objectives.values())
        main_ids = frozenset(example.id for example in (*self.prompts, *self.held_out))
        self.judges.objectives.append(Objective(MAIN_OBJECTIVE, config, self.judges.judge, main_ids, main_share))
        all_notices = []
        for name, settings in sorted(config.objectives.items()):  # their order in a config must not matter
            own = isolate_objective(config, name)
            splits, prompts, held_out, notices = read_objective_prompts(own, self.tokenizer, resume, images=images)
            hashes |= splits.hashes
            self.read_as = {**splits.read_as, **self.read_as}
            self.learns_from = (*self.learns_from, *splits.train.examples)
            if self.environment is not None:
                prompts = self.environment.with_tools(prompts)
                held_out = self.environment.with_tools(held_out)
            prompts, too_long = drop_overlong_prompts(add_objective_to_ids(prompts, name), self.tokenizer, own, window)
            held_out, held_out_too_long = drop_overlong_prompts(
                add_objective_to_ids(held_out, name), self.tokenizer, own, window
            )
            longest_prompt = config.max_length - config.rollout.max_new_tokens
            trial = make_trial_example(prompts[0], self.tokenizer, self.environment, longest_prompt)
            judge = open_judges(own, self.compute, self.world.device, trial, [*prompts, *held_out]).judge
            if self.judges.gold is not None:
                check_records(self.judges.gold.judge, [*prompts, *held_out])
                call_judge(self.judges.gold.judge, [trial])
            verifiers = check_verifiers(own, prompts, held_out, self.world, resume)
            self.verifiers.merge(verifiers)
            self.prompts += verifiers.keep_passed(prompts)
            self.held_out += verifiers.keep_passed(held_out)
            ids = frozenset(example.id for example in (*prompts, *held_out))
            self.judges.objectives.append(Objective(name, own, judge, ids, settings.share, settings.expects_refusals))
            notices += [*too_long, *held_out_too_long, *verifiers.notices, *judge_audit.list_audit_notices(own, judge)]
            all_notices += [t("{objective}: {reason}", name, notice) for notice in notices]
        return [*all_notices, describe_objectives(self.prompts, self.judges.objectives)]

    def choose_prompts(self) -> list[str]:
        """Drop the prompts that the method cannot use, before a model is loaded, and return notices about them."""
        return []

    def check(self) -> Iterator[CheckResult]:
        """Yield the results of the validation during setup."""
        yield CheckResult(
            "prompts", True, t("{n} to train on, {held_out} held out", len(self.prompts), len(self.held_out))
        )
        yield CheckResult("judges", True, "each answers for a response to the first prompt")
        yield from self.verifiers.list_results()
        for objective in self.judges.list_objectives(self.config, self.prompts):
            if judge_audit.should_audit(objective.config):
                result = judge_audit.check_judge(
                    objective.config,
                    objective.judge,
                    self.learner.actor,
                    self.tokenizer,
                    objective.select(self.prompts),
                    expects_refusals=objective.expects_refusals,
                )
                if self.config.objectives:
                    result = replace(result, detail=t("{objective}: {reason}", objective.name, result.detail))
                yield result
        yield CheckResult(
            "packed = padded",
            True,
            listed(self.learner.actor.backbone.notices, " ") or "hidden states of both layouts agree",
        )

    def train(self, job: Job) -> None:
        """Run the training loop on rollouts."""
        say = partial(job.console.print, soft_wrap=True)
        self.verifiers.save(job)
        with self.steps(job) as steps:
            responses = ExampleResponseLogger(
                job, self.learner.actor, self.tokenizer, self.held_out, self.prompts, self.environment
            )
            loop = TrainingLoop(job, self.learner, steps, on_evaluation=responses.write)
            if not loop.restore():
                responses.write("before")
            say(self._summary(steps.total))
            loop.run()
            responses.write("after")
        critic = ""
        if self.learner.actor.has_values:
            critic = t(", {output}/{critic} its critic", self.config.output, CRITIC_FOLDER)
        say(t("Done: {output}/final is a plain Hugging Face model{critic}.", self.config.output, critic))

    def steps(self, job: Job) -> OnlineSteps:
        """Create the step source for the training loop."""
        return OnlineSteps(
            job,
            self.config,
            self.policy_gradient,
            self.learner,
            self.tokenizer,
            self.judges,
            self.prompts,
            self.held_out,
            self.environment,
        )

    def _summary(self, steps: int) -> str:
        """Return the summary that is printed before training."""
        config = self.config
        rollout = config.rollout
        weights = sum(p.numel() for p in self.learner.parameters.values()) / 1e6
        critic = ""
        if self.learner.actor.has_values:
            critic = t(" with its critic")
        return t(
            "{title} of {model}: {steps} steps of {prompts} prompts, {responses} responses to each, "
            "sampled {rollout} prompts at a time at temperature {temperature:g}; {all} prompts, {held_out} held out; "
            "{weights:.1f}M weights train{critic}, {type} on {device}.",
            t(self.method.title),
            self.source.name,
            steps,
            config.prompts_per_step,
            rollout.n,
            config.prompts_per_rollout,
            rollout.temperature,
            len(self.prompts),
            len(self.held_out),
            weights,
            critic,
            str(self.compute).removeprefix("torch."),
            self.world.device.type,
        )


def validate_online_settings(method: Method, config: OnlineConfig) -> None:
    """Raise UserError if the method cannot work with these settings."""
    assert method.policy_gradient is not None
    if method.policy_gradient.group and config.rollout.n < 2:
        raise UserError(
            t(
                "{title} compares the responses to a prompt with each other, and {n} is too few",
                t(method.title),
                config.rollout.n,
            ),
            where="rollout.n",
            fix="Set it to 2 or more.",
        )
    if method.policy_gradient.greedy and (config.normalise_parts or config.constraint):
        key = "normalise_parts" if config.normalise_parts else "constraint"
        what = t("{title} compares with the score of another response, on another scale", t(method.title))
        raise UserError(what, where=key, fix="Leave it out.")


def open_environment(config: OnlineConfig) -> Environment | None:
    """Open the config's tools and environment. Raises UserError if nothing provides a reward."""
    limits = ConversationLimits(config.max_turns, config.tool_timeout, config.conversation_timeout or math.inf)
    environment = Environment.open(config.environment, config.tools, limits)
    if environment is not None and config.judge.use == "environment" and not environment.rewards:
        fix = "Give it `get_reward()`, let its `step` return rewards, or set `judge`."
        raise UserError("the environment gives no reward", where=config.environment or "judge", fix=fix)
    return environment


def drop_overlong_prompts(
    prompts: list[Example], tokenizer: ChatTokenizer, config: OnlineConfig, window: float
) -> tuple[list[Example], list[str]]:
    """Keep the prompts that fit `max_length` with a full response and leave room for one in the model's `window`.

    Returns them, and a notice about the dropped ones. Raises UserError if there are prompts and none fits.
    """
    longest = config.max_length - config.rollout.max_new_tokens
    why = t(
        "with {n} new tokens they are longer than max_length ({most})", config.rollout.max_new_tokens, config.max_length
    )
    fix = "Raise it, or lower rollout.max_new_tokens."
    if longest >= window:
        longest = int(window) - 1
        why = t("they fill the {window} tokens that the model can read", window)
        fix = "Take shorter prompts."
    kept, message = drop_prompts_longer_than(prompts, tokenizer, longest, why)
    if message is None:
        return prompts, []
    if not kept:
        raise UserError(message, where="max_length", fix=fix)
    return kept, [message + "."]


def open_judges(
    config: OnlineConfig,
    compute: torch.dtype,
    device: torch.device,
    answered: Example,
    prompts: Sequence[Example],
    *,
    legacy: bool = False,
) -> JudgeSet:
    """Open the judges. Each validates all `prompts` and scores the `answered` prompt as a trial."""
    sizes = {"max_length": config.max_length, "tokens_per_microbatch": config.tokens_per_microbatch}

    def open_configured(judge_config: JudgeConfig) -> LoadedJudge:
        return open_judge(judge_config, compute=compute, device=device, **sizes, any_length=True, legacy=legacy)

    weights = config.judge.weights
    if config.constraint is not None:  # the cost is not part of the score in the metrics
        weights = {**weights, config.constraint.part: 0.0}
    judge = open_configured(config.judge.model_copy(update={"weights": weights}))
    dense_judges = {}
    for name, dense in config.dense.items():
        settings = {"use": dense.use, "options": dense.options, "endpoint": dense.endpoint}
        dense_judges[name] = open_configured(JudgeConfig.model_validate(settings))
    gold = open_configured(config.gold) if config.gold else None
    judges = JudgeSet(judge, dense_judges, gold, legacy)
    columns = find_column_names(prompts)
    for function in judges.functions:
        function.columns |= columns
    for opened in judges.everyone:
        check_records(opened.judge, prompts)
        call_judge(opened.judge, [answered])
    return judges


def list_judge_notices(config: OnlineConfig, judges: JudgeSet) -> list[str]:
    """Return the judges' own notices, and those about the checks that watch them."""
    notices = [notice for judge in judges.everyone for notice in judge.notices]
    notices += judge_audit.list_audit_notices(config, judges.judge)
    if monitor.needs_refusal_embeddings(config) and (weaker_detector := describe_refusal_detector()):
        notices.append(weaker_detector)
    return notices


def make_trial_example(
    prompt: Example, tokenizer: ChatTokenizer, environment: Environment | None, longest: int
) -> Example:
    """Return the prompt with a trial response for the judges, after passing it through the environment.

    Raises UserError if the environment times out or makes the prompt too long.
    """
    response = Response("I do not know.")
    record = tokenizer.encode(replace(prompt, responses=(response,)), None)
    assert not isinstance(record, str)
    ids = record.responses[0].tolist()
    meta: dict[str, Any] = {TOKEN_IDS: ids}
    if environment is not None:
        conversation = Conversation(0, 0, EnvironmentSession(environment, prompt, 0), record.prompt.tolist())
        conversation.begin(tokenizer, longest)
        logprobs = np.zeros(len(ids))
        conversation.add_turn(Sample(0, 0, tuple(ids), "stop", logprobs, logprobs), tokenizer, longest=0)
        if why := conversation.session.lost:
            raise UserError(why, where=prompt.where, fix="Let it do less, or raise `tool_timeout` or `max_length`.")
        meta[DIALOGUE] = vars(conversation.sample().dialogue)
    return replace(prompt, responses=(replace(response, meta=meta),))


def read_pretraining(
    config: OnlineConfig, source: load.ModelSource, tokenizer: ChatTokenizer, resume: ResumeState | None = None
) -> tuple[PretrainingMix, dict[str, str]]:
    """Return the PPO-ptx records and their files' hashes. They are rendered like the prompts unless configured."""
    section = config.pretraining
    assert section is not None
    overrides = {name: getattr(section.data, name) for name in ("template", "system") if section.data.changed(name)}
    if overrides:
        overridden = config.model_copy(update={"data": config.data.model_copy(update=overrides)})
        tokenizer = load_training_tokenizer(source, overridden, resume)
    manifest = resume.manifest if resume else None
    data = read_data_section(section.data, recorded_hashes=manifest.data if manifest else None)
    assert SFT.loss is not None
    require_usable_record(SFT, SFT.options(), data.examples, "pretraining.data")
    texts = tokenize_for_loss(
        data, tokenizer, SFT.loss, SFT.options(), config.max_length, on_error=section.data.on_error
    )
    return PretrainingMix(texts.tokenized, section.weight, section.prompts_per_step, config.seed), texts.hashes


def make_learner(
    policy_gradient: PolicyGradient,
    config: OnlineConfig,
    world: Processes,
    source: load.ModelSource,
    critic_source: load.ModelSource | None,
    pretraining: PretrainingMix | None,
    compute: torch.dtype,
    images: Sequence[PromptImages | None] = (),
) -> OnlineLearner:
    """Load the policy, the critic and the reference model, and create their learner.

    A separate critic starts from `critic_source`. `images` are those of the prompts.
    """
    options = config.method
    seed_everything(config.seed)
    shared = policy_gradient.critic and options.critic == "shared"

    def open_actor(device: torch.device) -> ActorCritic:
        opening: dict[str, Any] = {"compute": compute, "device": device, "lora": config.lora}
        opening["recompute_activations"] = config.gradient_checkpointing
        policy = open_policy(source, **opening)
        critic = None
        if critic_source:
            critic = open_reward_model(critic_source, new_head="zero", **opening)
        for model in filter(None, (policy, critic)):
            verify_image_packing(model.backbone, images)
        if critic is not None and critic.head.out_features > 1:
            raise UserError(
                "a critic has one value, and this reward model has several heads",
                where="method.critic",
                fix="Set it to policy.",
            )
        return ActorCritic(policy, critic, shared=shared)

    actor = load_distributed_model(
        open_actor, world, config.shard, lambda: lora_replica_fits(config, compute, world.device)
    )
    if config.offloads_activations:
        enable_activation_offload(actor)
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
    learner.balance_experts(config.router_aux_loss_coef)
    if policy_gradient.critic:
        learner.critic_warmup = options.critic_warmup
        learner.critic_lr_scale = 9.0
        if options.critic_lr and config.lr != "auto":
            learner.critic_lr_scale = options.critic_lr / config.lr
    policy_parameters = {name: p for name, p in learner.parameters.items() if name.startswith("backbone.")}
    if config.average is not None:
        learner.average = RunningAverage(policy_parameters, config.average)
    if config.has_reference:
        learner.reference = make_reference(config, actor, policy_parameters, world)
    return learner


def find_critic(
    config: OnlineConfig, policy: load.ModelSource, tokenizer: ChatTokenizer
) -> tuple[load.ModelSource | None, list[str]]:
    """Return the model that a separate critic starts from, and a notice if that is not the judge's reward model."""
    wanted = config.method.critic
    judge = config.judge
    if wanted == "shared":
        return None, []
    if wanted not in ("auto", "policy"):
        source = load.locate_model(wanted)
        if not load.has_same_token_ids(source, tokenizer):
            raise UserError(
                "the critic must read the policy's tokens, and this model has another tokenizer", where="method.critic"
            )
        return source, []
    if wanted == "policy" or judge.use is None or is_rule(judge.use):
        return policy, []
    source = load.locate_model(judge.use)
    if load.is_bidirectional_encoder(source):
        return policy, [
            t("The critic starts as a copy of the policy: {judge} reads texts in both directions.", judge.use)
        ]
    heads = 1
    if source.base is None:
        heads = load.read_config(source.plain).num_labels
    if not load.has_same_token_ids(source, tokenizer):
        why = "{judge} has another tokenizer"
    elif heads > 1:
        why = "{judge} has several heads"
    elif source.base is None and read_scoring(load.read_config(source.plain), heads).steps:
        why = "{judge} scores steps, not what is still to come"
    else:
        return source, []
    return policy, [t("The critic starts as a copy of the policy: {why}.", t(why, judge.use))]
