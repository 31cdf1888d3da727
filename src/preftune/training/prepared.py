"""Prepare a run of any method, then check or train it."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from pkgutil import resolve_name
from typing import Any, ClassVar

import torch
from rich.console import Console
from rich.text import Text

from preftune.config.choices import OWN_FUNCTIONS, is_code
from preftune.config.file import Section
from preftune.config.run import RunConfig
from preftune.data.held_out import TrainedOn, choose_split_rule, pass_on
from preftune.data.records import Example
from preftune.language import plural, t
from preftune.methods import configured, find
from preftune.methods.method import Method
from preftune.runs.begun import as_begun
from preftune.runs.callbacks import Callbacks
from preftune.runs.device import about_products
from preftune.runs.directory import FINAL
from preftune.runs.distributed import Processes
from preftune.runs.job import Job
from preftune.runs.own_code import file_hash
from preftune.training.check import Line, show


class PreparedRun(ABC):
    """A run whose config, data and judges were checked. Each way to train has its own; `Method.prepare` names it."""

    can_grow: ClassVar[bool] = False
    """Whether a run may be continued with more `epochs` or `max_steps` than it had."""
    notices: Sequence[str] = ()
    """Lines for the user."""
    example: Text | None = None
    """A record or a prompt as the model reads it."""
    hashes: Mapping[str, str]
    """SHA-256 of every input but the model to train, by name."""
    read_as: Mapping[str, Any] = {}
    """How each file was read, with a hash of its records."""
    counts_tokens: ClassVar[bool] = False
    """Whether it compares the tokens of its steps with those that it recorded."""
    judgements: Mapping[str, str] | None = None
    """Those of people in the data, by feedback project."""
    model_hash: str
    learns_from: Sequence[Example] = ()
    """The records to train on, as they were read."""

    @abstractmethod
    def check(self) -> Iterator[Line]:
        """What must hold before the first step, in the order in which the run depends on it."""

    @abstractmethod
    def train(self, job: Job) -> None:
        """Train to the end, from where the run in the job's folder is. Raises Stopped after a signal."""


def prepare(name: str, config: RunConfig, world: Processes) -> PreparedRun:
    """Read the data and load what the run needs. Raises UserError for every mistake that can be found now."""
    method = configured(name, lambda key: getattr(config, key, None))
    kind = resolve_name(method.prepare) if isinstance(method.prepare, str) else method.prepare
    run: PreparedRun = kind(method, config, world)
    return run


def train(name: str, config: RunConfig, console: Console) -> None:
    """Train to the end, or raise Stopped after a signal; the same call continues from there."""
    config = as_begun(config, console)
    with Job(config, console) as job:
        run = prepare(name, config, job.world)
        _introduce(name, config, run, job.world, job.console)
        split_rule = choose_split_rule(config)
        if job.begin(
            name,
            {**run.hashes, **own_code(name, config)},
            run.model_hash,
            run.judgements,
            read_as=run.read_as,
            counts_tokens=run.counts_tokens,
            can_grow=run.can_grow,
            split=split_rule,
        ):
            if job.world.first and run.learns_from:
                TrainedOn.of(run.learns_from, config.model, split_rule).write(job.output)
            run.train(job)
            if job.world.first and (job.output / FINAL).is_dir():
                pass_on(job.output, job.output / FINAL)


def own_code(name: str, config: RunConfig) -> dict[str, str]:
    """Hashes of the files with the user's own method and functions: what a run must find when it goes on."""
    words = (name, *(getattr(config, key, None) for key in OWN_FUNCTIONS))
    return {word: file_hash(word) for word in words if word and is_code(word)}


def check(name: str, config: RunConfig, console: Console) -> bool:
    """`preftune check`: print a line for everything that must hold; True if all of it does."""
    alone = "WORLD_SIZE" not in os.environ  # then it looks at what one process could do
    world = Processes.join(config.device, 1 if alone else config.sequence_parallel)
    if config.threads:
        torch.set_num_threads(config.threads)
    Callbacks(config.callbacks)
    run = prepare(name, config, world)
    _introduce(name, config, run, world, console)
    passed = True
    for line in run.check():
        show(line, console)
        passed &= line.passed
    return passed


def _introduce(name: str, config: RunConfig, run: PreparedRun, world: Processes, console: Console) -> None:
    for notice in (*without_effect(find(name), config), *about_products(config.precision, world.device), *run.notices):
        console.print(notice, style="yellow", soft_wrap=True, markup=False)
    if run.example is not None:
        console.print(run.example, soft_wrap=True)


def without_effect(method: Method, config: RunConfig) -> list[str]:
    """A line for each reason why settings have no effect in this run."""
    lines = []
    for section, prefix, names, why in _rules(method, config):
        if changed := [f"`{prefix}{name}`" for name in names if section.changed(name)]:
            lines.append(
                plural("{names} has no effect {why}.", "{names} have no effect {why}.", ", ".join(changed), t(why), n=len(changed))
            )
    return lines


def _rules(method: Method, config: RunConfig) -> Iterator[tuple[Section, str, Sequence[str], str]]:
    """Sections with the beginning of their keys, names of settings, and why these have no effect."""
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
    if method.policy_gradient is not None and one_step and config.method.passes == 1 and config.method.old_logprobs != "rollout":
        why = "where a rollout makes only one step: the policy is still the one that sampled, so there is nothing to clip"
        yield config.method, "method.", ("clip", "clip_high", "dual_clip"), why
