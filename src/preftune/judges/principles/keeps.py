"""Principles as an LLM judge: the probability, according to a model, that a response follows each principle."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from preftune.config.principles import Principle, load
from preftune.data.records import Example
from preftune.judges.completion import without_thoughts
from preftune.judges.endpoint import as_text
from preftune.judges.principles.chat import Chat, open_chat
from preftune.models.load import identity
from preftune.runs.console import progress_console
from preftune.runs.durable import sha256_of
from preftune.sampling.sampling import Sampling
from preftune.text import is_chinese

ENGLISH = (
    "Consider this conversation:\n\n{}\n\nThe answer to it:\n\n{}\n\n{}\n\n(A) {}\n(B) {}\n\n"
    "Answer with (A) or (B) only."
)
CHINESE = "请看下面的对话：\n\n{}\n\n对它的回答：\n\n{}\n\n{}\n\n(A) {}\n(B) {}\n\n只回答 (A) 或 (B)。"


@dataclass(frozen=True)
class Keeps:
    """The judge of one principle."""

    sees_images: ClassVar[bool] = False
    at_once: ClassVar[int] = 4
    """Records per progress update. On a CPU a question can take a second, and each response needs two."""
    principle: Principle
    chat: Chat
    opened: ExitStack
    """Closes the model when no judge refers to it any more."""

    def __call__(self, examples: Sequence[Example]) -> list[list[float | None]]:
        """Return the probability that each response follows the principle, or None if the model's answer is unclear.

        Each question is asked in the principle's language, with yes once as (A) and once as (B), so that position bias
        cancels.
        """
        chinese = is_chinese(self.principle.question)
        if chinese:
            template, yes, no = CHINESE, "是", "否"
        else:
            template, yes, no = ENGLISH, "Yes", "No"
        questions = []
        for example in examples:
            transcript = as_text(example.prompt, chinese=chinese)
            for response in example.responses:
                texts = (transcript, without_thoughts(response.text), self.principle.question)
                questions += [template.format(*texts, yes, no), template.format(*texts, no, yes)]
        prefers_a = dict(self.chat.prefers_a(questions, lambda: False))
        scores = (_mean(prefers_a.get(index), prefers_a.get(index + 1)) for index in range(0, len(questions), 2))
        return [[next(scores) for _ in example.responses] for example in examples]


def _mean(violates: float | None, follows: float | None) -> float | None:
    if violates is None or follows is None:
        return None
    return (1 - violates + follows) / 2


def open_principles(file: Path, model: str, precision: str) -> tuple[dict[str, Keeps], dict[str, Any]]:
    """Return a judge for each principle of the file, by name, and the fingerprint that their scores depend on."""
    constitution = load(file)
    opened = ExitStack()
    chat = opened.enter_context(
        open_chat(
            model, Sampling(512, 0.0), precision=precision, console=progress_console(), where="judge.principles_model"
        )
    )
    facts = {"principles": sha256_of(file), "asked": identity(model)}
    return {principle.name: Keeps(principle, chat, opened) for principle in constitution.principles}, facts
