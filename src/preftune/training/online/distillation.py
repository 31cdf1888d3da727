"""Distillation in the loop of all online methods: a rollout's responses are read by a teacher before its steps, or in them."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Any

import numpy as np
import torch

from preftune.config.run import DataConfig
from preftune.data.formats import strict_pairs
from preftune.data.formats.identity import digest, prompt_key
from preftune.data.held_out import read
from preftune.data.packing.batch import Batch
from preftune.data.packing.images import PromptTokens, images_of
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.language import t
from preftune.methods import Method
from preftune.methods.distillation import BETTER, DistillationConfig
from preftune.methods.responses import keep_best
from preftune.models import load
from preftune.models.comparison import TopTokens
from preftune.models.policy import LanguageModel
from preftune.runs.distributed import Processes
from preftune.runs.job import Job
from preftune.sampling.agreement import response_logps
from preftune.sampling.samples import Sample
from preftune.sampling.service import Service
from preftune.statistics import paired_difference_ci
from preftune.training.figures import about_hint
from preftune.training.online.learner import Teaching
from preftune.training.online.prepare import OnlineRun
from preftune.training.online.rollout import Rollout, written
from preftune.training.online.sampler import RolloutRequest, RolloutSampler
from preftune.training.online.steps import OnlineSteps
from preftune.training.online.teacher import (
    OTHER_VOCABULARY,
    PRESUMED,
    LocalTeacher,
    ServedTeacher,
    Sight,
    Teacher,
    seen,
)
from preftune.training.setup import window_of
from preftune.training.sharding import is_sharded

ITSELF = ""
"""The name of a teacher that is the only one."""


class DistillationRun(OnlineRun):
    """Prompts, teachers and settings are checked before the models are loaded."""

    config: DistillationConfig

    def __init__(self, method: Method, config: DistillationConfig, world: Processes) -> None:
        require_teacher(config)
        super().__init__(method, config, world)
        if is_sharded(self.learner.actor):
            fix = "Set shard=none, or train LoRA adapters."
            what = "distillation reads the whole output layer of the model, and here each process holds a part of it"
            raise UserError(what, where="shard", fix=fix)
        hashes = {"teacher.system": digest(self.sight.guideline)} if config.teacher.system else {}
        for teacher in self.teachers.values():
            if isinstance(teacher, LocalTeacher):
                teacher.open(self.learner, self.compute)
                hashes |= {f"teacher {teacher.source.name}": load.fingerprint(teacher.source)} if teacher.source else {}
        self.hashes = {**self.hashes, **hashes}

    def choose_prompts(self) -> list[str]:
        """Find the teachers, and keep the prompts for which they have something to see. Raises UserError for another vocabulary."""
        config, teacher = self.config, self.config.teacher
        self.sight = Sight.of(teacher)
        names: dict[str, str | None] = {**teacher.models} or {ITSELF: teacher.model}
        self.teachers = {name: self._find(model) for name, model in names.items()}
        for one in self.teachers.values() if self.sight.has_system_turn else ():
            one.tokenizer.join_system()
        self.prompts, self.held_out = (
            list(map(self.sight.left_to_student, each)) for each in (self.prompts, self.held_out)
        )
        if config.reads_responses:
            self.prompts = [replace(example, id=f"{example.id}-{n}") for n, example in enumerate(self.prompts)]
        usable, reasons = list[Example](), dict[str, list[str]]()
        for example in self.prompts:
            if why := self._unusable(example):
                reasons.setdefault(why, []).append(example.where)
            else:
                usable.append(example)
        line = "{n:,} of {all:,} prompts are left out: {why}: {places}."
        places = lambda where: ", ".join(where[:3]) + " ..." * (len(where) > 3)
        lines = [t(line, len(where), len(self.prompts), t(why), places(where)) for why, where in reasons.items()]
        if not usable:
            raise UserError(
                lines[0],
                where="teacher.sees",
                fix="Name columns that the data has: preftune data show FILE prints them.",
            )
        self.prompts = usable
        self._require_same_images()
        return lines

    def _require_same_images(self) -> None:
        """Raise UserError for a teacher that reads the images of the prompts otherwise than the student."""
        encoded = (self.tokenizer.encode_prompt(example.prompt, example.tools) for example in self.prompts)
        first = next(filter(None, map(images_of, encoded)), None)
        if first is None:
            return
        ours = first.tensors()
        for teacher in self.teachers.values():
            if isinstance(teacher, ServedTeacher):
                what = "a teacher at an address reads no images here"
                raise UserError(what, where="teacher.model", fix="Load it: teacher.model=PATH")
            reader = teacher.tokenizer.images
            theirs = replace(first, reader=reader).tensors() if reader else {}
            if ours.keys() != theirs.keys() or not all(torch.equal(ours[name], theirs[name]) for name in ours):
                what, where = (
                    "the teacher reads images otherwise than the student",
                    teacher.source.name if teacher.source else "teacher",
                )
                raise UserError(what, where=where, fix="Take a teacher of the same family.")

    def _find(self, model: str | None) -> Teacher:
        """A teacher, whose weights are not loaded yet. Raises UserError for one with another vocabulary."""
        if model is not None and "://" in model:
            service = Service(self.config.teacher.server(model), model, "", "", 0, lambda line: None)
            served = ServedTeacher(self.tokenizer, service, self.world)
            served.require_same_tokens()
            if self.config.method.compare == "top":
                served.require_top(self.config.method.top_k)
            return served
        source, tokenizer = None, self.tokenizer
        if model is not None:
            source = load.locate(model)
            if not load.same_tokens(source, self.tokenizer):
                fix = "Take a teacher of the same family, or train on its answers: preftune sample, then preftune train sft."
                raise UserError(OTHER_VOCABULARY, where=source.name, fix=fix)
            tokenizer = load.load_tokenizer(source)
        ends = self.tokenizer.turn_end, tokenizer.turn_end
        window = window_of(source or self.source, self.config.rollout.engine)
        return LocalTeacher(source, tokenizer, window, None if ends[0] == ends[1] else ends)

    def _unusable(self, example: Example) -> str:
        """Why a prompt is left out; empty if it is not."""
        config, teacher = self.config, self.config.teacher
        if config.reads_responses and not example.responses:
            return "they have no response"
        mine = self.teachers.get(self.teacher_of(example))
        if mine is None:
            return t("`{column}` names no teacher of `teacher.models`", teacher.column)
        if BETTER in teacher.sees:  # known later
            return ""
        ids = self.sight.read(example, mine, config.rollout.max_new_tokens)
        return ids if isinstance(ids, str) else ""

    def teacher_of(self, example: Example) -> str:
        """The name of the record's teacher."""
        return (seen(example, self.config.teacher.column) or "") if self.config.teacher.models else ITSELF

    def steps(self, job: Job) -> DistillationSteps:
        """Where the training loop takes its steps from."""
        return DistillationSteps(
            job,
            self.config,
            self.policy_gradient,
            self.learner,
            self.tokenizer,
            self.judges,
            self.prompts,
            self.held_out,
            self.environment,
            GivenResponses if self.config.reads_responses else RolloutSampler,
            run=self,
        )


def require_teacher(config: DistillationConfig) -> None:
    """Raise UserError where nobody could teach anything."""
    teacher = config.teacher
    if config.teaches_itself and not (teacher.sees or teacher.system) and config.reference in (None, config.model):
        fix = "Set teacher.model, or what the model itself may read: teacher.system, teacher.sees."
        raise UserError("the teacher would be the student itself, and teach nothing", where="teacher", fix=fix)
    if config.judged and config.rollout.n < 2:
        what = "the judge's scores of the responses to a prompt are compared with each other, and one is too few"
        raise UserError(what, where="rollout.n", fix="Set it to 2 or more.")


@dataclass
class DistillationSteps(OnlineSteps):
    """The steps of a run with a teacher."""

    config: DistillationConfig
    run: DistillationRun = field(kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        self.examples = {example.id: example for example in (*self.held_out, *self.prompts)}
        for teacher in self.run.teachers.values():
            teacher.should_stop = self.sampler.should_stop
        if self.config.method.compare != "token":
            self.learner.teaching = self._teaching

    def make_rollout(self) -> Rollout:
        """As of every online method. Without a judge there are no scores to report."""
        sees = self.config.teacher.sees
        reads = sees or self.config.teacher.system
        gain = self.hint_gain() if reads and BETTER not in sees and self.phase.rollout == 1 else {}
        rollout = super().make_rollout()
        if reads:
            texts = [self.tokenizer.decode(ids.tolist()) for ids in written(rollout.records)]
            rollout.metrics.update(gain, presumes=float(np.mean([PRESUMED.search(text) is not None for text in texts])))
        return replace(rollout, metrics=self._without_scores(rollout.metrics))

    def hint_gain(self) -> dict[str, float]:
        """By how many nats what the teacher reads moves it from the worse to the better answers in the data; says so to the user.

        A teacher that is no better for it has nothing to teach. Answers that stand in what it reads are left out: they show nothing.
        """
        examples, records = list[Example](), list[TokenizedRecord]()
        for number, example in enumerate(judged(self.config.data)):
            example = replace(self.run.sight.left_to_student(example), id=f"tried-{number}")
            record, note = self.tokenizer.encode(example, self.config.max_length), self.run.sight.note(example) or ""
            if isinstance(record, str) or any(response.text.strip() in note for response in example.responses):
                continue
            self.examples[example.id] = example
            if (shown := self._shown(record)) is not None and shown.teacher_prompt is not None:
                examples.append(example)
                records.append(shown)
            if len(records) == MOST:
                break
        metrics = dict[str, float]()
        if len(records) >= FEWEST:
            with_hint, without = (
                [first.sum() - second.sum() for first, second in map(_told, self._asked(some, 0, temperature=1.0))]
                for some in (records, [replace(record, teacher_prompt=None) for record in records])
            )
            gain = paired_difference_ci(with_hint, without, list(map(prompt_key, examples)))
            metrics = {
                "hint_gain": gain.value,
                "hint_gain_low": gain.low,
                "hint_gain_high": gain.high,
                "hint_gain_pairs": float(gain.n),
            }
        better, line = about_hint(metrics)
        self.job.console.print(
            line, style="" if better or not metrics else "bold yellow", soft_wrap=True, markup=False, highlight=False
        )
        return metrics

    def evaluate(self, done: int) -> dict[str, float | None]:
        """As of every online method."""
        return self._without_scores(super().evaluate(done))

    def _without_scores(self, metrics: Mapping[str, Any]) -> dict[str, Any]:
        scores = ("score", "score_std", "score_min", "score_max", "score_low", "score_high", "equal_scores")
        return {name: value for name, value in metrics.items() if self.config.judged or name not in scores}

    def more_metrics(self, records: Sequence[TokenizedRecord]) -> dict[str, float]:
        """How much less likely the teacher finds the responses to held-out prompts than the student does, in nats a token."""
        if BETTER in self.config.teacher.sees:
            return {}
        records = [record for record in map(self._shown, records) if record is not None]
        if not records:
            return {}
        read = self._asked(records, 0, temperature=1.0)
        gaps = [
            own - told
            for record in read
            for own, told in zip(record.token_values["policy"], record.token_values["teacher_logprobs"], strict=True)
        ]
        return {"teacher_gap": float(np.concatenate(gaps).mean())}

    # --- what the teacher reads and says -----------------------------------------------------------------------------------------

    def _shown(self, record: TokenizedRecord) -> TokenizedRecord | None:
        """The record with what its teacher reads; None where it has nothing to see."""
        example, better = self.examples[record.id], None
        if BETTER in self.config.teacher.sees:
            if not np.nanmax(record.scores, initial=-math.inf) > np.nanmin(record.scores, initial=math.inf):
                return None
            better = self.tokenizer.decode(record.responses[int(np.nanargmax(record.scores))].tolist()).strip()
        teacher = self.run.teachers.get(self.run.teacher_of(example))
        ids = "" if teacher is None else self.run.sight.read(example, teacher, max(map(len, record.responses)), better)
        if isinstance(ids, str):
            return None
        return record if np.array_equal(ids, record.prompt) else replace(record, teacher_prompt=ids)

    def _asked(
        self, records: Sequence[TokenizedRecord], k: int, temperature: float | None = None
    ) -> list[TokenizedRecord]:
        """The records with what their teachers say of each token; they are compared at the sampling temperature."""
        temperature = temperature or self.learner.temperature
        name_of = lambda at: self.run.teacher_of(self.examples[records[at].id])
        told: dict[int, TokenizedRecord] = {}
        for name, places in groupby(sorted(range(len(records)), key=name_of), key=name_of):
            mine = list(places)
            told.update(
                zip(mine, self.run.teachers[name].top([records[at] for at in mine], k, temperature), strict=True)
            )
        return [told[at] for at in range(len(records))]

    def _with_logprobs(self, records: Sequence[TokenizedRecord]) -> list[TokenizedRecord]:
        """The records with what the teacher reads, or what it says of them; `taught` is 0 where it is not heard."""
        settings, known = self.config.method, super()._with_logprobs(records)
        shown = [self._shown(record) for record in known]
        taught = [self._heard(record, one is not None) for record, one in zip(known, shown, strict=True)]
        records = [record if one is None else one for record, one in zip(known, shown, strict=True)]
        if settings.compare != "vocabulary" or settings.hint_limit is not None:
            records = self._asked(records, settings.top_k if settings.compare == "top" else 0)
        if settings.hint_limit is not None:
            plain = self._asked([replace(record, teacher_prompt=None) for record in records], 0)
            taught = [
                tuple(
                    one * (np.abs(a - b) <= settings.hint_limit)
                    for one, a, b in zip(each, _told(record), _told(other), strict=True)
                )
                for each, record, other in zip(taught, records, plain, strict=True)
            ]
        if settings.compare != "vocabulary":  # the steps ask no more
            records = [replace(record, teacher_prompt=None) for record in records]
        if all(one.all() for each in taught for one in each):
            return records
        return [
            replace(record, token_values={**record.token_values, "taught": one})
            for record, one in zip(records, taught, strict=True)
        ]

    def _heard(self, record: TokenizedRecord, sees: bool) -> tuple[np.ndarray, ...]:
        """1 on the tokens of the responses on which the teacher is heard: not if it sees nothing, nor on the answer that it was shown."""
        shown = int(np.nanargmax(record.scores)) if sees and BETTER in self.config.teacher.sees else None
        return tuple(np.full(record.loss_tokens(n), float(sees and n != shown)) for n in range(len(record.responses)))

    def _teaching(self, batch: Batch) -> Teaching:
        """What the teacher predicts for a micro-batch: as it was recorded, or over the whole vocabulary."""
        mix = self.config.method.mix
        if self.config.method.compare == "top":
            return Teaching(TopTokens(batch.token_values["teacher_ids"].long(), batch.token_values["teacher_top"]), mix)
        teacher = self.run.teachers[ITSELF]
        assert isinstance(teacher, LocalTeacher)
        return Teaching(teacher.predictions(batch), mix)


def _told(record: TokenizedRecord) -> tuple[np.ndarray, ...]:
    return record.token_values["teacher_logprobs"]


@dataclass
class GivenResponses(RolloutSampler):
    """Takes the best response of each record in the place of a sampled one."""

    def _sample(
        self, request: RolloutRequest, policy: LanguageModel | None, *, background: bool = False
    ) -> list[list[Sample]]:
        assert policy is not None
        prompts, responses, finished = [], [], []
        for at in request.prompts:
            example = self.examples[at]
            limit = len(self.encoded[at]) + self.config.rollout.max_new_tokens
            record = self.tokenizer.encode(example, limit)
            best = record if isinstance(record, str) else keep_best(record, None)
            if isinstance(best, str):
                raise UserError(t("the responses of this record cannot be used: {reason}", best), where=example.where)
            prompts.append(PromptTokens(best.prompt.tolist(), best.images))
            responses.append(best.responses[0].tolist())
            finished.append(best.finished[0])
        logps = response_logps(policy, prompts, responses)
        ended = ["stop" if one else "length" for one in finished]
        return [[Sample(n, 0, tuple(r), ended[n], logps[n], logps[n])] for n, r in enumerate(responses)]  # type: ignore[arg-type]


FEWEST, MOST = 8, 32
"""Pairs that say something, and those that are enough."""
ROWS = 1000
"""Rows of the data in which they are looked for."""


def judged(data: DataConfig) -> Iterator[Example]:
    """Records of the data with two answers, of which people or models found the first one better."""
    limit = ROWS if data.limit is None else min(data.limit, ROWS)
    try:
        examples = read(data.model_copy(update={"limit": limit, "weights": None})).examples
    except UserError:  # it has prompts alone
        return
    for example in examples:
        if pairs := strict_pairs(example):
            two = tuple(replace(example.responses[at], score=None, rank=None, label=None) for at in pairs[0])
            yield replace(example, responses=two, comparisons=())
