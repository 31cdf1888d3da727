"""Entry points of training: prepare a run of any method, then check or train it."""

from __future__ import annotations

import inspect
import os
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from pkgutil import resolve_name
from typing import Any, ClassVar

import torch
from rich.console import Console
from rich.text import Text

from preftune.config.choices import CUSTOM_FUNCTION_SETTINGS, is_code_reference
from preftune.config.file import Section
from preftune.config.rollout import EngineName
from preftune.config.run import RunConfig
from preftune.data.held_out import TrainingPrompts, choose_split_rule, copy_trained_on
from preftune.data.records import Example
from preftune.distributed.world import Processes
from preftune.language import plural, t
from preftune.methods import find_configured_method, find_method
from preftune.methods.method import Method
from preftune.runs.callbacks import Callbacks
from preftune.runs.custom_code import hash_source_file
from preftune.runs.directory import FINAL
from preftune.runs.job import Job
from preftune.runs.resume import ResumeState, restore_original_settings, warn_of_corrected_rewards
from preftune.training.check import CheckResult, print_check_result
from preftune.training.engine_choice import is_engine_auto, with_engine
from preftune.training.model_defaults import apply_model_defaults
from preftune.training.plan import require_models_fit, resolve_engine
from preftune.utils.device import precision_notices


class PreparedRun(ABC):
    """A run whose config, data and judges are validated. Each kind of training subclasses it; see `Method.prepare`."""

    can_grow: ClassVar[bool] = False
    """Whether a run may be resumed with more `epochs` or `max_steps`."""
    notices: Sequence[str] = ()
    """Notices to print for the user."""
    example: Text | None = None
    """A record or a prompt as the model reads it."""
    hashes: Mapping[str, str]
    """SHA-256 of every input but the model to train, by name."""
    read_as: Mapping[str, Any] = {}
    """How each file was read, with a hash of its records."""
    counts_tokens: ClassVar[bool] = False
    """Whether the run verifies its records on resume by comparing token counts."""
    judgements: Mapping[str, str] | None = None
    """The human annotations in the data, by feedback project."""
    model_hash: str
    learns_from: Sequence[Example] = ()
    """The training records before tokenization."""
    training_prompts: TrainingPrompts | None = None
    """The keys of their prompts, if they are already known."""

    @abstractmethod
    def check(self) -> Iterator[CheckResult]:
        """Yield the results of the preflight checks, in dependency order."""

    @abstractmethod
    def train(self, job: Job) -> None:
        """Train to the end, resuming the run in the job's folder if there is one. Raises Stopped after a signal."""


def prepare_run(name: str, config: RunConfig, world: Processes, resume: ResumeState | None = None) -> PreparedRun:
    """Read the data and load what the run needs. Raises UserError for every error detectable before training."""
    method = find_configured_method(name, lambda key: getattr(config, key, None))
    kind = resolve_name(method.prepare) if isinstance(method.prepare, str) else method.prepare
    run: PreparedRun
    if resume is not None and "resume" in inspect.signature(kind).parameters:
        run = kind(method, config, world, resume=resume)
    else:  # a custom run needs to accept only these three arguments
        run = kind(method, config, world)
    return run


def train_run(name: str, config: RunConfig, console: Console) -> None:
    """Train to the end, or raise Stopped after a signal. Repeating the call resumes the run."""
    with Job(config, console) as job:
        resume = job.resume_state
        # Entering the job uses only settings that may change on resume, so the others can be restored under its lock.
        config = restore_original_settings(apply_model_defaults(config), job.console, resume)
        config = _plan_run(config, resume, job.world, job.console)
        job.config = config
        warn_of_corrected_rewards(job.console, resume)
        run = prepare_run(name, config, job.world, resume)
        _print_notices(name, config, run, job.world, job.console)
        split_rule = choose_split_rule(config, resume)
        if job.begin(
            name,
            {**run.hashes, **hash_custom_code(name, config)},
            run.model_hash,
            run.judgements,
            read_as=run.read_as,
            counts_tokens=run.counts_tokens,
            can_grow=run.can_grow,
            split=split_rule,
        ):
            if job.world.first and run.learns_from:
                prompts = run.training_prompts or TrainingPrompts.of(run.learns_from)
                prompts.add_start(config.model, split_rule).write(job.output)
            run.train(job)
            if job.world.first and (job.output / FINAL).is_dir():
                copy_trained_on(job.output, job.output / FINAL)


def _plan_run(
    config: RunConfig, resume: ResumeState, world: Processes, console: Console, *, refuses: bool = True
) -> RunConfig:
    """Return the config with the engine that all processes use. Raises UserError if the run cannot fit the GPU."""

    def plan() -> tuple[EngineName | None, str]:
        with torch.random.fork_rng(devices=[]):  # building models without data draws random numbers
            resolved, line = resolve_engine(config, resume)
            if refuses:
                require_models_fit(resolved)
        return (resolved.rollout.engine if is_engine_auto(config) else None), line  # type: ignore[attr-defined]

    engine, line = world.broadcast_result(plan)
    if line:
        console.print(line, soft_wrap=True, markup=False, highlight=False)
    return config if engine is None else with_engine(config, engine)


def hash_custom_code(name: str, config: RunConfig) -> dict[str, str]:
    """Return the hashes of the files with a custom method or custom functions, which must not change on resume."""
    specs = (name, *(getattr(config, key, None) for key in CUSTOM_FUNCTION_SETTINGS))
    return {spec: hash_source_file(spec) for spec in specs if spec and is_code_reference(spec)}


def check_run(name: str, config: RunConfig, console: Console) -> bool:
    """Run `preftune check`: print the result of every preflight check, and return whether all passed."""
    alone = "WORLD_SIZE" not in os.environ  # then only what a single process can do is checked
    world = Processes.join(config.device, 1 if alone else config.sequence_parallel)
    if config.threads:
        torch.set_num_threads(config.threads)
    Callbacks(config.callbacks)
    config = _plan_run(config, ResumeState.read(config), world, console, refuses=config.shard != "full" or not alone)
    run = prepare_run(name, config, world)
    _print_notices(name, config, run, world, console)
    passed = True
    for line in run.check():
        print_check_result(line, console)
        passed &= line.passed
    return passed


def _print_notices(name: str, config: RunConfig, run: PreparedRun, world: Processes, console: Console) -> None:
    for notice in (
        *describe_ignored_settings(find_method(name), config),
        *precision_notices(config.precision, world.device),
        *run.notices,
    ):
        console.print(notice, style="yellow", soft_wrap=True, markup=False)
    if run.example is not None:
        console.print(run.example, soft_wrap=True)


def describe_ignored_settings(method: Method, config: RunConfig) -> list[str]:
    """Return a warning for each group of settings that has no effect in this run."""
    lines = []
    for section, prefix, names, why in _list_ignored_settings(method, config):
        changed = [f"`{prefix}{name}`" for name in names if section.changed(name)]
        if not changed:
            continue
        joined = ", ".join(changed)
        line = plural("{names} has no effect {why}.", "{names} have no effect {why}.", joined, t(why), n=len(changed))
        lines.append(line)
    return lines


def _list_ignored_settings(method: Method, config: RunConfig) -> Iterator[tuple[Section, str, Sequence[str], str]]:
    """Yield (config section, key prefix, setting names, reason) for the settings that this run ignores."""
    evaluates = config.eval_data is not None or config.eval_fraction > 0
    if not config.report_to:
        yield config, "", ("run_name", "project"), "without `report_to`"
    if config.eval_data is not None:
        yield config, "", ("eval_fraction",), "with `eval_data`, whose records are the held-out ones"
    if not evaluates:
        yield config, "", ("eval_limit",), "without `eval_data` or `eval_fraction`"
    if method.loss is not None and method.loss.model == "reward":
        names = [name for name in ("show_responses", "ability_test", "safety_test") if getattr(config, name)]
        yield config, "", names, "here: a reward model writes no responses"
    rollout: Any = getattr(config, "rollout", None)
    judge: Any = getattr(config, "judge", None)
    if rollout is not None and not evaluates:
        yield rollout, "rollout.", ("eval_n", "eval_temperature"), "without `eval_data` or `eval_fraction`"
    if judge is not None and judge.safety is None:
        yield judge, "judge.", ("safety_threshold",), "without `judge.safety`"
    one_step = rollout is not None and rollout.prompts in (None, config.prompts_per_step)
    if (
        method.policy_gradient is not None
        and one_step
        and config.method.passes == 1
        and config.method.old_logprobs != "rollout"
    ):
        why = (
            "where a rollout makes only one step: the policy is still the one that sampled, so there is nothing to clip"
        )
        yield config.method, "method.", ("clip", "clip_high", "dual_clip"), why
