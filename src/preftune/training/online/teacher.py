"""Teachers: models that read a rollout's responses behind a prompt of their own, and say what they would have written."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor

from preftune.data.packing.batch import Batch
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example, Message
from preftune.errors import UserError
from preftune.language import t
from preftune.methods.distillation import BETTER, SYSTEM, TeacherConfig
from preftune.models import load
from preftune.models.comparison import Predictions, picked, top_tokens
from preftune.models.open import open_policy
from preftune.runs.distributed import Processes
from preftune.sampling.agreement import PROBE
from preftune.sampling.service import Service
from preftune.text import read_text
from preftune.training.learner import Interrupted
from preftune.training.online.learner import OnlineLearner
from preftune.training.reference import LiveReference, MovingReference
from preftune.training.sharding import open_everywhere

NOTES = {
    "comment": "A reader said of an earlier answer: {comment}",
    "correction": "This answer was corrected by a person: {correction}",
    "reference_answer": "The right answer is: {reference_answer}",
    BETTER: "This is a good answer: {better_answer}",
}
"""How the teacher reads what it sees; another column stands there with its name."""
OTHER_VOCABULARY = "the teacher has another vocabulary than the student, so their tokens cannot be compared"
PRESUMED = re.compile(
    r"\b(as|like) you (said|say|asked|mentioned|noted|pointed out|commented|corrected|suggested)\b"
    r"|\byour (earlier |previous |last )?(comment|correction|feedback|note|remark|instructions?|guidelines?)\b"
    r"|\b(the|a|this|that) (comment|correction|feedback|note|reader|guidelines?|reference answer|earlier answer)\b"
    r"|你(的|刚才的)?(评论|意见|反馈|纠正|更正|备注)|正如你(所|刚才)?(说|提到|指出)|参考答案|(该|这条|上述)(评论|意见|反馈|准则)",
    re.IGNORECASE,
)
"""Phrases of a model that presumes its reader to know what only the teacher saw."""


@dataclass(frozen=True)
class Sight:
    """What the teacher reads and the student does not."""

    config: TeacherConfig
    guideline: str | None

    @classmethod
    def of(cls, config: TeacherConfig) -> Sight:
        """What the settings say. The guideline is the text itself, or that of the file which it names."""
        text = config.system
        is_file = text is not None and text.endswith((".txt", ".md")) and "\n" not in text
        return cls(config, read_text(Path(text)).strip() if text is not None and is_file else text)

    @property
    def has_system_turn(self) -> bool:
        """Whether the teacher reads a system turn of its own."""
        return bool(self.guideline) or SYSTEM in self.config.sees

    def left_to_student(self, example: Example) -> Example:
        """The record without its system turns, if only the teacher reads them; they are then in its `meta`."""
        if SYSTEM not in self.config.sees or isinstance(example.prompt, str):
            return example
        if not (texts := [turn.content for turn in example.prompt if turn.role == "system"]):
            return example
        turns = tuple(turn for turn in example.prompt if turn.role != "system")
        return replace(example, prompt=turns, meta={**example.meta, SYSTEM: "\n\n".join(texts)})

    def note(self, example: Example, better: str | None = None) -> str | None:
        """What stands behind the question; None where the record has nothing of it."""
        values = {name: value for name in self.config.notes if (value := seen(example, name, better))}
        if not values:
            return None
        if self.config.note is not None:
            return _filled(self.config.note, values) if len(values) == len(self.config.notes) else None
        return "\n".join(_filled(NOTES.get(name, f"{name}: {{{name}}}"), values) for name in values)

    def prompt(
        self, example: Example, tokenizer: ChatTokenizer, better: str | None = None
    ) -> str | Sequence[Message] | None:
        """The prompt as the teacher reads it; None where there is nothing that it could see."""
        note, guideline = (
            self.note(example, better),
            self.guideline or (seen(example, SYSTEM) if SYSTEM in self.config.sees else None),
        )
        if (self.config.sees or self.guideline) and not (note or guideline):
            return None
        turns = tokenizer.as_turns(example.prompt)
        if isinstance(turns, str):
            return "\n\n".join(filter(None, (guideline, note, turns)))
        made = list(turns)
        if note:
            last = max((n for n, turn in enumerate(made) if turn.role == "user"), default=len(made) - 1)
            made[last] = replace(made[last], content=f"{made[last].content}\n\n{note}")
        if guideline:
            before = made.pop(0).content if made[0].role == "system" else ""
            made.insert(0, Message("system", "\n\n".join(filter(None, (guideline, before)))))
        return tuple(made)

    def read(self, example: Example, teacher: Teacher, longest: int, better: str | None = None) -> np.ndarray | str:
        """The tokens that the teacher reads before responses of up to `longest` tokens, or why it can't teach this record."""
        prompt = self.prompt(example, teacher.tokenizer, better)
        if prompt is None:
            return t("they have no {columns}", " or ".join(self.config.sees))
        ids = np.asarray(teacher.tokenizer.encode_prompt(prompt, example.tools), dtype=np.int64)
        return (
            ids
            if len(ids) + longest <= teacher.window
            else "with what the teacher sees they are longer than it can read"
        )


def seen(example: Example, name: str, better: str | None = None) -> str | None:
    """The record's text of this name."""
    if name == BETTER:
        return better
    value = example.reference_answer if name == "reference_answer" else example.meta.get(name)
    if isinstance(value, list | tuple):
        value = "\n".join(map(str, value))
    return str(value).strip() or None if value is not None else None


def _filled(sentence: str, values: Mapping[str, str]) -> str:
    """The sentence with its names replaced, in one pass: a text may hold braces itself."""
    return re.sub(r"\{(\w+)\}", lambda match: values.get(match[1], match[0]), sentence)


# --- the models -----------------------------------------------------------------------------------------------------------------


@dataclass
class LocalTeacher:
    """A model on this machine. Its weights are there after `open`."""

    source: load.ModelSource | None
    """None: the run's reference model."""
    tokenizer: ChatTokenizer
    window: float
    """Tokens that it can read."""
    swapped: tuple[int, int] | None
    """The student's and the teacher's end of a turn, where they differ."""
    should_stop: Callable[[], bool] = field(default=lambda: False)
    reference: LiveReference | MovingReference = field(init=False)
    learner: OnlineLearner = field(init=False)

    def open(self, learner: OnlineLearner, compute: torch.dtype) -> None:
        """Load it, to teach what this learner trains."""
        reference, source = learner.reference, self.source
        if source is not None:
            frozen = lambda device: open_policy(source, compute=compute, device=device, frozen=True)
            reference = LiveReference(open_everywhere(frozen, learner.world, "none"))
        assert isinstance(reference, LiveReference | MovingReference)
        self.reference, self.learner = reference, learner

    def predictions(self, batch: Batch) -> Predictions:
        """What it would have written in the place of each token."""
        return self.reference.apply(lambda model, batch: Predictions.of(model, batch, self.swapped), batch.for_teacher)

    def top(self, records: Sequence[TokenizedRecord], k: int, temperature: float) -> list[TokenizedRecord]:
        """The records with `teacher_logprobs` of their tokens; with `k` also `teacher_ids` and `teacher_top` of the k likeliest ones."""
        vocabulary = self.learner.actor.hf.get_output_embeddings().weight.shape[0]

        def measure(batch: Batch) -> dict[str, Tensor]:
            predicted = self.predictions(batch)
            told = {"teacher_logprobs": picked(predicted, batch.targets, vocabulary)}
            if not k:
                return told
            top = top_tokens(predicted, k, vocabulary)
            return {**told, "teacher_ids": top.ids, "teacher_top": top.logprobs}

        return self.learner.measured(
            records, [range(len(records))], measure, temperature=temperature, should_stop=self.should_stop
        )


@dataclass
class ServedTeacher:
    """A vLLM server that runs already. It reads the student's tokens."""

    tokenizer: ChatTokenizer
    service: Service
    world: Processes
    should_stop: Callable[[], bool] = field(default=lambda: False)

    @property
    def window(self) -> int:
        """Tokens that it can read; one more is written behind them."""
        return self.service.window - 1

    def require_same_tokens(self) -> None:
        """Raise UserError unless the server answers and reads a text as the student does."""
        self.service.ready()
        ours, theirs = self.tokenizer.encode_text(PROBE), self.service.tokens_of(PROBE)
        if ours[-len(theirs) :] != theirs:
            raise UserError(
                OTHER_VOCABULARY, where=self.service.where, fix="Serve a model of the same family as the student."
            )
        exchange = [{"role": "user", "content": PROBE}, {"role": "assistant", "content": PROBE}]
        if self.tokenizer.has_template and self.tokenizer.turn_end not in self.service.tokens_of(exchange):
            what = "the teacher ends its turns with another token than the student, so it would find the end of every answer unlikely"
            raise UserError(
                what,
                where=self.service.where,
                fix="Serve a model with the student's chat template, or load it: teacher.model=PATH",
            )

    def require_top(self, k: int) -> None:
        """Raise UserError unless the server tells the `k` likeliest tokens: vLLM tells 20 if nobody says more."""
        first, second, *_ = self.tokenizer.encode_text(PROBE)
        try:
            self.service.top([first], [second], k)
        except UserError as error:
            what = t("the teacher does not tell its {k} likeliest tokens: {why}", k, error.what)
            raise UserError(what, where="method.top_k", fix=t("Serve it with --max-logprobs {k}.", k)) from None

    def top(self, records: Sequence[TokenizedRecord], k: int, temperature: float) -> list[TokenizedRecord]:
        """As `LocalTeacher.top`."""
        return self.world.spread(records, lambda part: self._asked(part, k))

    def _asked(self, records: Sequence[TokenizedRecord], k: int) -> list[TokenizedRecord]:
        prompts = [record.prompt if record.teacher_prompt is None else record.teacher_prompt for record in records]
        jobs = [
            (prompt.tolist(), ids.tolist())
            for prompt, record in zip(prompts, records, strict=True)
            for ids in record.responses
        ]
        answers = []
        with ThreadPoolExecutor(self.service.config.parallel, thread_name_prefix="teacher") as threads:
            for answer in threads.map(
                lambda job: None if self.should_stop() else self.service.top(job[0], job[1], k), jobs
            ):
                if answer is None:
                    raise Interrupted
                answers.append(answer)
        told, number = [], 0
        for record in records:
            mine = answers[number : number + len(record.responses)]
            number += len(record.responses)
            masks: Sequence[Any] = record.loss_mask or [slice(None)] * len(mine)
            names = ("teacher_logprobs", "teacher_ids", "teacher_top") if k else ("teacher_logprobs",)
            values = {
                name: tuple(one[n][mask] for one, mask in zip(mine, masks, strict=True)) for n, name in enumerate(names)
            }
            told.append(replace(record, token_values={**record.token_values, **values}))
        return told


Teacher: TypeAlias = LocalTeacher | ServedTeacher
