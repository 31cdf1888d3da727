"""What a run in rounds reads and tries before the first one, so that mistakes show early."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch

from preftune.data.held_out import read_splits
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.judges.judge import Opened, ask, check_records, inputs, open_judge
from preftune.language import listed, t
from preftune.methods import Method
from preftune.methods.rounds import RoundsConfig
from preftune.models import load
from preftune.models.open import open_policy
from preftune.runs.card import write_card
from preftune.runs.device import compute_dtype
from preftune.runs.directory import CHANGE_FILE, FINAL
from preftune.runs.distributed import Processes
from preftune.runs.job import Job
from preftune.runs.manifest import read_manifest
from preftune.training.check import Line, prompt_as_read
from preftune.training.prepared import PreparedRun
from preftune.training.rounds.rounds import Rounds, training_config
from preftune.training.setup import find_model, other_inputs, usable_prompts, window_of


class RoundsRun(PreparedRun):
    """Training in rounds. Prompts, judge and settings are tried before the first one."""

    def __init__(self, method: Method, config: RoundsConfig, world: Processes) -> None:
        self.method, self.config, self.device = method, config, world.device
        splits = read_splits(config, prompts=True, every_row=config.every_row, reads=config.reads)
        training_config(config, config.model, Path("selected.jsonl"), Path(config.output))
        self.source, self.tokenizer = find_model(config)
        self.prompts, self.held_out, notices = usable_prompts(splits, self.tokenizer, config)
        begun = None if config.restart else read_manifest(Path(config.output))
        if self.tokenizer.keeps_plain_prompts and not (
            begun and begun.rules == 1
        ):  # also where the selected responses alone would not say so
            self.config = config = config.model_copy(update={"data": config.data.model_copy(update={"template": "none"})})
        require_room([*self.prompts, *self.held_out], self.tokenizer, config.max_length, window_of(self.source, config.rollout.engine))
        self.compute = compute_dtype(config.precision, world.device)
        self.judge = working_judge(config, self.compute, world.device, [*self.prompts, *self.held_out])
        self.notices = [*notices, *self.judge.notices]
        self.example = prompt_as_read(self.tokenizer, self.prompts[0])
        self.learns_from = splits.train.examples
        self.hashes = splits.hashes | other_inputs(config) | inputs(self.judge.facts, "judge")
        self.read_as = splits.read_as
        self.model_hash = load.fingerprint(self.source)

    def check(self) -> Iterator[Line]:
        """What was tried before, and that the model can be loaded."""
        yield Line("prompts", True, t("{n} to train on, {held_out} held out", len(self.prompts), len(self.held_out)))
        yield Line("judge", True, "answers for a response to the first prompt")
        policy = open_policy(self.source, compute=self.compute, device=self.device)
        yield Line("packed = padded", True, listed(policy.backbone.notices, " ") or "hidden states of both layouts agree")

    def train(self, job: Job) -> None:
        """All rounds; the model of the last one is the final model."""
        config, say = self.config, partial(job.console.print, soft_wrap=True)
        line = "{title} of {model}: {rounds} rounds on {n} prompts, {held_out} held out, {type} on {device}."
        prompts, compute = (len(self.prompts), len(self.held_out)), str(self.compute).removeprefix("torch.")
        say(t(line, t(self.method.title), self.source.name, config.rounds, *prompts, compute, self.device.type))
        job.stop.patient = True
        rounds = Rounds(job, config, self.prompts, self.held_out, self.judge, self.compute)
        try:
            gain = rounds.run()
        finally:
            rounds.close()
        last = rounds.folder("rounds", config.rounds) / "train" / FINAL
        if job.world.first and last.is_dir():
            final = job.output / FINAL
            shutil.rmtree(final, ignore_errors=True)
            shutil.copytree(last, final) if config.keep_models else last.replace(final)
        if job.directory is not None:
            write_card(job.directory)
        if gain:
            rounds.write(job.output / CHANGE_FILE, gain)
            line = "Held-out score from start to end: {change:+.3f} ({low:+.3f} to {high:+.3f}), {n} prompts, 95% interval."
            say(t(line, gain["change"], gain["low"], gain["high"], gain["prompts"]))
        say(t("Done: {output}/final is a plain Hugging Face model.", config.output))


def require_room(prompts: Sequence[Example], tokenizer: ChatTokenizer, max_length: int, window: float) -> None:
    """Raise UserError if a prompt leaves no room for a response, in `max_length` or in the model's `window`."""
    for example in prompts:
        tokens = len(tokenizer.encode_prompt(example.prompt, example.tools))
        if tokens >= window:
            what = t("the prompt alone fills the {window} tokens that the model can read", window)
            raise UserError(what, where=example.where, fix="Shorten it, or leave it out.")
        if tokens >= max_length:
            what = t("the prompt alone fills max_length ({max_length})", max_length)
            raise UserError(what, where=example.where, fix="Raise it, or leave the prompt out.")


def working_judge(config: RoundsConfig, compute: torch.dtype, device: torch.device, prompts: Sequence[Example]) -> Opened:
    """The judge, which has checked all `prompts` and scored a response to the first."""
    sizes = {"max_length": config.max_length, "tokens_per_microbatch": config.tokens_per_microbatch}
    judge = open_judge(config.judge, compute=compute, device=device, **sizes, any_length=True)
    check_records(judge.judge, prompts)
    ask(judge.judge, [replace(prompts[0], responses=(Response("I do not know."),))])
    return judge
