"""A run of DPO, SFT or any other method on given records, from top to bottom: read and tokenise, step, evaluate, save.

`set_up` reads the data and opens the models. `Loop.run` takes one step after the other from `RecordSteps`, and writes checkpoints.
`Learner.step` computes the method's loss, its gradient, and the new weights.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console

from preftune.config.run import RunConfig
from preftune.data import formats
from preftune.data.lineage import judgements_of
from preftune.data.packing.images import files_hash
from preftune.data.packing.order import Cursor, steps, steps_per_epoch
from preftune.language import t
from preftune.methods import Method
from preftune.models.policy import RewardModel
from preftune.models.save import save_model
from preftune.models.values import fit_normaliser
from preftune.runs.directory import FINAL, HELD_OUT_FILE
from preftune.runs.distributed import Processes
from preftune.runs.durable import explained, replace_file
from preftune.runs.job import Job
from preftune.runs.progress import meter
from preftune.training.cached import cache_features, cache_reference
from preftune.training.check import Line, as_read, checks, fast_check, require_metric
from preftune.training.figures import describe_second_half_with_advice, second_half_gain
from preftune.training.learner import Step, Stepper
from preftune.training.loop import Loop
from preftune.training.prepared import PreparedRun
from preftune.training.responses import ShownResponses
from preftune.training.setup import Setup, other_inputs, set_up
from preftune.training.sharding import in_one_piece, is_sharded

LOST = 0.02
"""Where more of the data is too long for `max_length`, a line of its own says so."""


class RecordRun(PreparedRun):
    """Training on given records."""

    can_grow = counts_tokens = True

    def __init__(self, method: Method, config: RunConfig, world: Processes) -> None:
        self.setup = setup = set_up(method, config, world)
        self.notices, self.model_hash = setup.notices, setup.model_hash
        self.example = as_read(setup.tokenizer, setup.train.tokenized[0])
        self.hashes = {**setup.train.hashes, **(setup.held_out.hashes if setup.held_out else {}), **other_inputs(config)}
        self.hashes |= files_hash(record.images for data in filter(None, (setup.train, setup.held_out)) for record in data.tokenized)
        self.read_as = {**setup.train.read_as, **(setup.held_out.read_as if setup.held_out else {})}
        self.judgements, self.learns_from = judgements_of(setup.train.examples), setup.learns_from
        if (config.best_metric or config.early_stopping) and setup.held_out and not config.callbacks:  # these may add metrics
            few = sorted(setup.held_out.tokenized, key=lambda record: record.tokens)[: max(4, setup.loss.min_prompts_per_step)]
            require_metric(config, [*setup.learner.evaluate(few), "accuracy_low", "accuracy_high", "records"])

    def check(self) -> Iterator[Line]:
        """All checks, on all records."""
        return checks(self.setup, everything=True)

    def train(self, job: Job) -> None:
        """The training loop, after the quick checks of a run that begins."""
        setup, say = self.setup, partial(job.console.print, soft_wrap=True)
        say(setup.train.sentence())
        for line in too_long(setup.train, setup.config.max_length):
            say(line, style="yellow")
        if setup.held_out:
            say(t("Held out: {what}", setup.held_out.sentence()))
        if setup.config.cache_reference:
            cache_reference(setup, job.output / "cache", job.console)
        if setup.config.frozen:
            cache_features(setup, job.output / "cache", job.console)
        held_out, held_out_records = (setup.held_out.examples, setup.held_out.tokenized) if setup.held_out else ((), ())
        prompts = {example.id: formats.prompt_key(example) for example in held_out}
        save = partial(save_final, setup, job.console)
        responses = ShownResponses(job, setup.learner.model, setup.tokenizer, held_out, setup.train.examples)
        compares = setup.loss.best_metric[0] == "accuracy" and not setup.config.frozen  # a head alone learns little in one epoch
        steps = RecordSteps(job, setup.learner, setup.train.tokenized, held_out_records, prompts, save, compares=compares)
        loop = Loop(job, setup.learner, steps, on_evaluation=responses.write)
        if not loop.restore():
            fast_check(setup)
            responses.write("before")
        say(_summary(setup, loop.total))
        loop.run()
        if progress := describe_second_half_with_advice(steps.gain):
            say(progress)
        responses.write("after")
        say(t("Done: {output}/final is a plain Hugging Face model.", setup.config.output))


class RecordSteps:
    """Steps on records, in an order that is shuffled anew in every epoch."""

    early_stop = None
    rollback_before = None

    def __init__(
        self,
        job: Job,
        learner: Stepper,
        records: Sequence[Any],
        held_out: Sequence[Any],
        prompts: Mapping[str, str],
        save_model: Callable[[Path], None],
        *,
        compares: bool = False,
    ) -> None:
        """`prompts` names the prompt of each record in `held_out`, by the record's id.

        Where a method `compares` responses, evaluations after half of the first epoch and at its end say whether it still improves.
        """
        self.job, self.learner, self.config = job, learner, job.config
        self.records, self.held_out, self.prompts, self.save_model = records, held_out, prompts, save_model
        self.cursor = Cursor()
        total = steps_per_epoch(len(records), self.config.prompts_per_step) * self.config.epochs
        self.total = min(total, self.config.max_steps or total)
        epoch = min(total // self.config.epochs, self.total)
        self.halves: tuple[int, ...] = (epoch // 2, epoch) if compares and held_out and epoch > 1 else ()
        self.evaluated = -1
        """The step of the newest evaluation."""
        self.at_half: Mapping[str, float] = {}
        """What the model had right of each held-out record halfway through the first epoch."""
        self.gain: Mapping[str, float] = {}
        """What the second half of that epoch added."""

    def steps(self, done: int) -> Iterator[tuple[int, Step]]:
        """The steps after the first `done`; one with a non-finite loss counts too, and its records are not repeated."""
        records, config = self.records, self.config
        batches = steps(len(records), config.prompts_per_step, config.epochs, config.seed, self.cursor)
        for index, (chosen, cursor) in zip(range(done, self.total), batches, strict=False):
            if index in self.halves and index != self.evaluated:
                self.evaluate(index)
            step = self.learner.step([records[i] for i in chosen], index, lambda: self.job.should_stop("step"))
            self.cursor = cursor
            yield index + 1, step

    def evaluate(self, done: int) -> dict[str, float | None]:
        """The method's loss and metrics on the held-out records."""
        if not self.held_out:
            return {}
        with meter(self.job.console, t("evaluation at step {step}", done), len(self.held_out)) as shown:
            self.learner.right = {} if done in self.halves else None
            metrics = self.learner.evaluate(self.held_out, shown.at, lambda: self.job.should_stop("evaluation"))
        self.evaluated = done
        if (right := self.learner.right) and done == self.halves[0]:
            self.at_half, self.gain = right, {}
        elif right:
            self.gain = second_half_gain(self.at_half, right, self.prompts)
        if self.job.world.first and (shares := self.learner.loss_shares):
            by_prompt: dict[str, float] = {}
            for record, share in shares.items():
                by_prompt[self.prompts[record]] = by_prompt.get(self.prompts[record], 0.0) + share
            replace_file(self.job.output / HELD_OUT_FILE, json.dumps({"step": done, "loss_shares": by_prompt}).encode())
        return {**metrics, **self._accuracy_interval(metrics), **self.gain, "records": len(self.held_out)}

    def _accuracy_interval(self, metrics: Mapping[str, float]) -> dict[str, float]:
        """Wilson's 95% interval of the accuracy, over as many independent values as there are different prompts.

        It is rather too wide where a prompt has several pairs, since their mean varies less than one pair.
        """
        if not math.isfinite(metrics.get("accuracy", math.nan)):
            return {}
        from preftune.statistics import proportion_ci  # slow to import, and many runs need it only at their end

        prompts = min(round(metrics["compared"]), len(set(self.prompts.values())))
        interval = proportion_ci(min(metrics["accuracy"], 1.0) * prompts, prompts)  # a sum of shares can exceed 1 by rounding
        return {"accuracy_low": interval.low, "accuracy_high": interval.high}

    def state(self) -> dict[str, Any]:
        """How far the records are read."""
        return {**asdict(self.cursor), "at_half": self.at_half, "gain": self.gain}

    def restore(self, state: dict[str, Any]) -> None:
        """Go back to where `state` was."""
        self.at_half, self.gain = state.get("at_half", {}), state.get("gain", {})  # earlier releases had neither
        self.cursor = Cursor(**{name: state[name] for name in asdict(self.cursor)})


def save_final(setup: Setup, console: Console, output: Path) -> None:
    """Write the model, after a reward model's scores are put on the scale that `method.normalise` asks for."""
    model, config = setup.learner.model, setup.config
    scale = getattr(config.method, "normalise", "none")
    if isinstance(model, RewardModel) and scale != "none":
        tokenized, name = (setup.held_out.tokenized, "held-out records") if setup.held_out else (setup.train.tokenized, "training records")
        fit_normaliser(model, tokenized, scale, budget=config.tokens_per_microbatch, name=name)
        scoring = model.scoring
        line = "Scores of {data} had mean {mean:.4f} and deviation {std:.4f}: they now have 0 and 1."
        console.print(t(line, scoring.fitted_on, scoring.mean, scoring.std), soft_wrap=True)
    whole = in_one_piece(model)
    if whole is None:
        return
    if isinstance(model, RewardModel) and isinstance(whole, RewardModel):
        whole.scoring = model.scoring
    with explained("writing the final model", output / FINAL):
        save_model(whole, setup.tokenizer, output / FINAL)


def too_long(data: formats.Dataset, max_length: int) -> Iterator[str]:
    """A line where more than `LOST` of the records or responses are not learned whole, because they are too long."""
    dropped = data.dropped_by_reason().get("prompt_too_long", 0)
    if dropped > LOST * data.rows:
        text = "{n} of {all} records are not trained on: their prompts alone fill max_length={most}. Raise it."
        yield t(text, dropped, data.rows, max_length)
    responses = sum(len(one.responses) for one in data.tokenized)
    if data.truncated > LOST * responses:
        text = "{n} of {all} responses are learned without their end: they are longer than max_length={most} allows. Raise it."
        yield t(text, data.truncated, responses, max_length)


def _summary(setup: Setup, total: int) -> str:
    """What is about to happen."""
    config, tokenized = setup.config, setup.train.tokenized
    processes = t(" over {n} processes", setup.world.size) if setup.world.size > 1 else ""
    processes += t(", each with a part of the model") if is_sharded(setup.learner.model) else ""
    weights = sum(p.numel() for p in setup.learner.parameters.values())
    return t(
        "{title} of {model}: {steps} steps of {prompts} prompts{processes}, at most {most} tokens through the model at once, on {records} "
        "records ({tokens:,} tokens, {learned:,} of them in responses); {weights:.1f}M weights train, {type} on {device}.",
        t(setup.method.title), setup.source.name, total, config.prompts_per_step, processes, config.tokens_per_microbatch, len(tokenized),
        sum(one.tokens for one in tokenized), sum(one.response_tokens for one in tokenized), weights / 1e6,
        str(setup.compute).removeprefix("torch."), setup.world.device.type,
    )  # fmt: skip
