"""What the engine gives: responses with their log-probabilities, and responses under way."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

import numpy as np

from preftune.data.packing.images import images_of
from preftune.data.packing.tokenized_record import TokenizedRecord

Finish = Literal["stop", "length"]
Prompts = Sequence[Sequence[int]]
"""The token ids of each prompt."""
Numbers = int | Sequence[Sequence[int]]
"""How many responses to each prompt, or the numbers of those that are wanted of each."""


def numbers_of(prompts: Prompts, n: Numbers) -> list[list[int]]:
    """The numbers of the responses that are wanted to each prompt."""
    return [list(range(n)) for _ in prompts] if isinstance(n, int) else [list(numbers) for numbers in n]


@dataclass(frozen=True)
class Dialogue:
    """What a response of several turns has beside its tokens. All of it is plain data, as JSON gives it back."""

    start: list[int]
    """Token ids of the prompt as this conversation began."""
    turns: list[list[int]]
    """Where each turn of the model begins and ends in the response's ids; what is between them was written by others."""
    rewards: list[float | None]
    """The environment's reward for each of these turns."""
    reward: float | None
    """Their sum and the reward at the end; None if there is neither."""
    messages: list[dict[str, Any]]
    """What was said after the prompt."""
    state: dict[str, Any]
    """The environment's attributes at the end."""
    calls: int
    """How many tools were called."""
    failures: int
    """How many of these calls failed."""
    opening: str = ""
    """What the environment added to the prompt's last message."""
    lists: dict[str, list[Any]] = field(default_factory=dict)
    """Results of tools that are lists, by the id of the call. `messages` has them as text."""

    @property
    def last(self) -> int:
        """Where in `messages` the model's last turn is."""
        return max(n for n, turn in enumerate(self.messages) if turn["role"] == "assistant")


@dataclass(frozen=True)
class Sample:
    """One response: `ids` end with the token that ends a turn where it was reached."""

    prompt: int
    """Index of its prompt among those asked for."""
    number: int
    """Which of the prompt's N responses it is."""
    ids: tuple[int, ...]
    finish: Finish
    """stop: the model ended its turn, or a stop text appeared; length: it was cut."""
    logp: np.ndarray
    """[T] log-probability of each token at temperature 1."""
    drawn_logp: np.ndarray
    """[T] log-probability under the distribution it was drawn from (temperature, truncation, penalty)."""
    text_end: int | None = None
    """Characters of the decoded text before the stop text that ended it."""
    dialogue: Dialogue | None = None
    """For several turns: then `ids` also has what stood between them, but `logp` and `drawn_logp` have the model's own tokens alone."""

    @property
    def own(self) -> np.ndarray:
        """[len(ids)] True for the tokens that the model wrote."""
        mask = np.full(len(self.ids), self.dialogue is None)
        for start, end in self.dialogue.turns if self.dialogue else ():
            mask[start:end] = True
        return mask

    @property
    def written(self) -> tuple[int, ...]:
        """The tokens that the model wrote."""
        return self.ids if self.dialogue is None else tuple(np.asarray(self.ids)[self.own].tolist())


@dataclass
class Row:
    """A response under way."""

    prompt: int
    number: int
    uniform: np.ndarray
    """[T] one number for each token it may have."""
    ids: list[int] = field(default_factory=list)
    logp: list[float] = field(default_factory=list)
    drawn: list[float] = field(default_factory=list)
    finish: Finish | None = None
    text_end: int | None = None

    def sample(self) -> Sample:
        """The response once it has ended."""
        assert self.finish is not None
        return Sample(
            self.prompt,
            self.number,
            tuple(self.ids),
            self.finish,
            np.array(self.logp),
            np.array(self.drawn),
            self.text_end,
        )


def as_tree(prompt: Sequence[int], samples: Sequence[Sample], *, name: str = "", where: str = "") -> TokenizedRecord:
    """A prompt's responses as a tokenised record, nothing said of them yet.

    Conversations may begin with different prompts, where an environment added something: what they share is the record's prompt. Tokens
    that the model did not write are outside the loss.
    """
    count, shared, mask, images = len(samples), len(prompt), None, images_of(prompt)
    ids = [np.asarray(s.ids, dtype=np.int64) for s in samples]
    if any(s.dialogue for s in samples):
        starts = [np.asarray(s.dialogue.start if s.dialogue else prompt, dtype=np.int64) for s in samples]
        shared = min(map(len, starts))
        for start in starts:
            differs = np.flatnonzero(start[:shared] != starts[0][:shared])
            shared = int(differs[0]) if len(differs) else shared
        prompt = starts[0][:shared].tolist()
        ids = [np.concatenate([start[shared:], own]) for start, own in zip(starts, ids, strict=True)]
        mask = tuple(np.pad(s.own, (len(start) - shared, 0)) for start, s in zip(starts, samples, strict=True))
    return TokenizedRecord(
        id=name,
        where=where,
        prompt=np.asarray(prompt, dtype=np.int64),
        responses=tuple(ids),
        finished=tuple(s.finish == "stop" for s in samples),
        scores=np.full(count, np.nan),
        preference=np.zeros((count, count)),
        loss_mask=mask,
        images=images,
    )
