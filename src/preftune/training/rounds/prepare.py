"""Setup of an iterated run: prompts, judge and settings are validated before the first round."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch

from preftune.data.formats.legacy import predates_tool_use
from preftune.data.held_out import read_splits
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Example, Response
from preftune.distributed.world import Processes
from preftune.errors import UserError
from preftune.judges.judge import LoadedJudge, call_judge, check_records, get_judge_input_hashes, open_judge
from preftune.language import listed, t
from preftune.methods import Method
from preftune.methods.rounds import RoundsConfig
from preftune.models import load
from preftune.models.open import open_policy
from preftune.runs.directory import CHANGE_FILE, FINAL
from preftune.runs.job import Job
from preftune.runs.model_card import write_model_card
from preftune.runs.resume import ResumeState
from preftune.training.check import CheckResult, render_prompt
from preftune.training.prepared import PreparedRun
from preftune.training.rounds.rounds import RoundsLoop, make_round_config
from preftune.training.setup import (
    drop_prompts_longer_than,
    get_context_window,
    hash_reference_and_template,
    locate_model_and_tokenizer,
    select_usable_prompts,
)
from preftune.training.verifier_check import check_verifiers, is_read_by_judge
from preftune.utils.device import compute_dtype


class RoundsRun(PreparedRun):
    """An iterated run. Prompts, judge and settings are validated before the first round."""

    def __init__(
        self, method: Method, config: RoundsConfig, world: Processes, resume: ResumeState | None = None
    ) -> None:
        resume = resume or ResumeState.read(config)
        self.method = method
        self.config = config
        self.device = world.device
        splits = read_splits(
            config, prompts=True, every_row=config.every_row, reads=partial(is_read_by_judge, config), resume=resume
        )
        make_round_config(config, config.model, Path("selected.jsonl"), Path(config.output))
        self.source, self.tokenizer = locate_model_and_tokenizer(config, resume)
        self.prompts, self.held_out, notices = select_usable_prompts(splits, self.tokenizer, config)
        if self.tokenizer.keeps_plain_prompts and not resume.has_legacy_rules:
            # Make it explicit: a round could not always infer it from the selected responses alone.
            data = config.data.model_copy(update={"template": "none"})
            self.config = config = config.model_copy(update={"data": data})
        window = get_context_window(self.source, config.rollout.engine)
        self.prompts, too_long = drop_prompts_without_room(self.prompts, self.tokenizer, config.max_length, window)
        self.held_out, held_out_too_long = drop_prompts_without_room(
            self.held_out, self.tokenizer, config.max_length, window
        )
        self.compute = compute_dtype(config.precision, world.device)
        self.judge = open_and_test_judge(
            config,
            self.compute,
            world.device,
            [*self.prompts, *self.held_out],
            legacy=predates_tool_use(resume.manifest),
        )
        self.verifiers = check_verifiers(config, self.prompts, self.held_out, world, resume)
        self.prompts = self.verifiers.keep_passed(self.prompts)
        self.held_out = self.verifiers.keep_passed(self.held_out)
        self.notices = [*notices, *too_long, *held_out_too_long, *self.judge.notices, *self.verifiers.notices]
        self.example = render_prompt(self.tokenizer, self.prompts[0])
        self.learns_from = splits.train.examples
        self.hashes = (
            splits.hashes | hash_reference_and_template(config) | get_judge_input_hashes(self.judge.facts, "judge")
        )
        self.read_as = splits.read_as
        self.model_hash = load.hash_model_files(self.source)

    def check(self) -> Iterator[CheckResult]:
        """Yield the results of the validation so far, and check that the model loads."""
        yield CheckResult(
            "prompts", True, t("{n} to train on, {held_out} held out", len(self.prompts), len(self.held_out))
        )
        yield CheckResult("judge", True, "answers for a response to the first prompt")
        yield from self.verifiers.list_results()
        policy = open_policy(self.source, compute=self.compute, device=self.device, frozen=True)
        yield CheckResult(
            "packed = padded", True, listed(policy.backbone.notices, " ") or "hidden states of both layouts agree"
        )

    def train(self, job: Job) -> None:
        """Run all rounds. The model of the last one is the final model."""
        config = self.config
        say = partial(job.console.print, soft_wrap=True)
        line = "{title} of {model}: {rounds} rounds on {n} prompts, {held_out} held out, {type} on {device}."
        counts = (len(self.prompts), len(self.held_out))
        dtype = str(self.compute).removeprefix("torch.")
        say(t(line, t(self.method.title), self.source.name, config.rounds, *counts, dtype, self.device.type))
        self.verifiers.save(job)
        job.stop.patient = True
        rounds = RoundsLoop(job, config, self.prompts, self.held_out, self.judge, self.compute)
        try:
            gain = rounds.run()
        finally:
            rounds.close()
        last = rounds.folder("rounds", config.rounds) / "train" / FINAL
        if job.world.first and last.is_dir():
            final = job.output / FINAL
            shutil.rmtree(final, ignore_errors=True)
            if config.keep_models:
                shutil.copytree(last, final)
            else:
                last.replace(final)
        if job.directory is not None:
            write_model_card(job.directory)
        if gain:
            rounds.write(job.output / CHANGE_FILE, gain)
            line = (
                "Held-out score from start to end: {change:+.3f} ({low:+.3f} to {high:+.3f}), {n} prompts, "
                "95% interval."
            )
            say(t(line, gain["change"], gain["low"], gain["high"], gain["prompts"]))
        say(t("Done: {output}/final is a plain Hugging Face model.", config.output))


def drop_prompts_without_room(
    prompts: list[Example], tokenizer: ChatTokenizer, max_length: int, window: float
) -> tuple[list[Example], list[str]]:
    """Return the prompts that leave room for a response, and a notice about the rest. Raises UserError if none does."""
    reason = t("the prompt alone fills max_length ({max_length})", max_length)
    if window <= max_length:
        reason = t("they fill the {window} tokens that the model can read", window)
    kept, message = drop_prompts_longer_than(prompts, tokenizer, min(max_length, window) - 1, reason)
    if message is None:
        return prompts, []
    if not kept:
        require_room_for_response(prompts, tokenizer, max_length, window)
    return kept, [message + "."]


def require_room_for_response(
    prompts: Sequence[Example], tokenizer: ChatTokenizer, max_length: int, window: float
) -> None:
    """Raise UserError if a prompt leaves no room for a response, in `max_length` or in the model's `window`."""
    for example in prompts:
        tokens = len(tokenizer.encode_record_prompt(example))
        if tokens >= window:
            what = t("the prompt alone fills the {window} tokens that the model can read", window)
            raise UserError(what, where=example.where, fix="Shorten it, or leave it out.")
        if tokens >= max_length:
            what = t("the prompt alone fills max_length ({max_length})", max_length)
            raise UserError(what, where=example.where, fix="Raise it, or leave the prompt out.")


def open_and_test_judge(
    config: RoundsConfig,
    compute: torch.dtype,
    device: torch.device,
    prompts: Sequence[Example],
    *,
    legacy: bool = False,
) -> LoadedJudge:
    """Open the judge, have it validate all `prompts`, and score a trial response to the first."""
    sizes = {"max_length": config.max_length, "tokens_per_microbatch": config.tokens_per_microbatch}
    judge = open_judge(config.judge, compute=compute, device=device, **sizes, any_length=True, legacy=legacy)
    check_records(judge.judge, prompts)
    call_judge(judge.judge, [replace(prompts[0], responses=(Response("I do not know."),))])
    return judge
