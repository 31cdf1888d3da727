"""A file of principles as a judge: how surely a response keeps each of them, by a model that is asked."""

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

ENGLISH = "Consider this conversation:\n\n{}\n\nThe answer to it:\n\n{}\n\n{}\n\n(A) {}\n(B) {}\n\nAnswer with (A) or (B) only."
CHINESE = "请看下面的对话：\n\n{}\n\n对它的回答：\n\n{}\n\n{}\n\n(A) {}\n(B) {}\n\n只回答 (A) 或 (B)。"


@dataclass(frozen=True)
class Keeps:
    """The judge of one principle."""

    sees_images: ClassVar[bool] = False
    at_once: ClassVar[int] = 4
    """Records between two signs of progress: on a CPU a question can take a second, and each response gets two."""
    principle: Principle
    chat: Chat
    opened: ExitStack
    """Closes the model when nobody judges with it any more."""

    def __call__(self, examples: Sequence[Example]) -> list[list[float | None]]:
        """The probability that each response keeps the principle; None where the model gives no clear answer.

        Each question is asked with yes as (A) and as (B), so a preference for the first letter cancels. It is in the principle's language.
        """
        chinese = is_chinese(self.principle.question)
        template, yes, no = (CHINESE, "是", "否") if chinese else (ENGLISH, "Yes", "No")
        responses = [(example, response) for example in examples for response in example.responses]
        questions = [
            template.format(
                as_text(example.prompt, chinese=chinese),
                without_thoughts(response.text),
                self.principle.question,
                *answers,
            )
            for example, response in responses
            for answers in ((yes, no), (no, yes))
        ]
        said = dict(self.chat.prefers_a(questions, lambda: False))
        scores = iter([_mean(said.get(2 * n), said.get(2 * n + 1)) for n in range(len(responses))])
        return [[next(scores) for _ in example.responses] for example in examples]


def _mean(breaks: float | None, keeps: float | None) -> float | None:
    return None if breaks is None or keeps is None else (1 - breaks + keeps) / 2


def open_principles(file: Path, model: str, precision: str) -> tuple[dict[str, Keeps], dict[str, Any]]:
    """A judge for each principle of the file, by its name, and what their scores depend on."""
    written, opened = load(file), ExitStack()
    chat = opened.enter_context(
        open_chat(
            model, Sampling(512, 0.0), precision=precision, console=progress_console(), where="judge.principles_model"
        )
    )
    facts = {"principles": sha256_of(file), "asked": identity(model)}
    return {one.name: Keeps(one, chat, opened) for one in written.principles}, facts
