"""Responses of several turns: what the model wrote, with the answers of tools and an environment between.

A conversation grows by token ids. What was sampled is never written or tokenised again, so its log-probabilities stay those of sampling.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from preftune.data.formats.turns import as_turns
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.images import PromptTokens, images_of
from preftune.data.records import Example
from preftune.language import t
from preftune.runs.durable import failpoint
from preftune.sampling.draw import Sampler
from preftune.sampling.samples import Dialogue, Finish, Numbers, Prompts, Sample, numbers_of
from preftune.sampling.sampling import Sampling
from preftune.training.environments.environment import Environment, Session

AT_ONCE = 16
"""Environments and tools that work at the same time."""


class Conversation:
    """One response to a prompt, turn by turn."""

    def __init__(self, prompt: int, number: int, session: Session, start: Sequence[int]) -> None:
        self.prompt, self.number, self.session = prompt, number, session
        self.start, self.images = list(start), images_of(start)
        self.ids: list[int] = []
        self.samples: list[Sample] = []
        self.turns: list[list[int]] = []
        self.rewards: list[float | None] = []
        self.finish: Finish | None = None
        self.opening = ""

    @property
    def context(self) -> PromptTokens:
        """All tokens so far, with the images of the prompt."""
        return PromptTokens((*self.start, *self.ids), self.images)

    def begin(self, tokenizer: ChatTokenizer, longest: float) -> None:
        """Begin the environment's part. What it says is added to the prompt's last message, if that fits into `longest` tokens."""
        if text := self.session.begin():
            example = self.session.example
            turns = as_turns(example.prompt)
            last = replace(turns[-1], content=turns[-1].content + text)
            begun = replace(example, prompt=(*turns[:-1], last))
            start = tokenizer.encode_prompt(begun.prompt, begun.tools)
            if len(start) > longest:
                self.session.lost = t(
                    "with what `reset` of the environment returned, the prompt has {n} tokens", len(start)
                )
            else:
                self.session.example, self.start, self.images, self.opening = begun, list(start), images_of(start), text

    def hear(self, sample: Sample, tokenizer: ChatTokenizer, longest: float) -> None:
        """Add a turn of the model and the answer to it. The conversation ends where no further turn fits into `longest` tokens."""
        self.turns.append([len(self.ids), len(self.ids) + len(sample.ids)])
        self.ids += sample.ids
        self.samples.append(sample)
        reply = self.session.answer(tokenizer.decode(sample.ids)[: sample.text_end].strip())
        self.rewards.append(reply.reward)
        imagines = self.images is not None and bool(
            (self.images.reader.token_ids == sample.ids[-1]).any()
        )  # an image that nobody can read
        if sample.finish == "length" or reply.over or imagines:
            self.finish = sample.finish if not self.session.lost else "length"
            return
        between = [] if sample.ids[-1] in tokenizer.turn_ends else [tokenizer.turn_end]
        between += tokenizer.encode_between(reply.messages)
        no_more_turns = len(self.turns) == self.session.environment.limits.turns or self.session.seconds_left <= 0
        if no_more_turns or len(self.context) + len(between) > longest:
            self.finish = "length"
        else:
            self.ids += between

    def sample(self) -> Sample:
        """The whole response, once it has ended."""
        assert self.finish is not None
        last, state = self.session.end()
        rewards = [reward for reward in (*self.rewards, last) if reward is not None]
        total = sum(rewards) if rewards and not self.session.lost else None
        messages, lists = json.loads(json.dumps([self.session.messages, self.session.lists], default=str))
        counts = self.session.calls, self.session.failures
        dialogue = Dialogue(self.start, self.turns, self.rewards, total, messages, state, *counts, self.opening, lists)
        logp, drawn = (np.concatenate([getattr(s, name) for s in self.samples]) for name in ("logp", "drawn_logp"))
        return Sample(self.prompt, self.number, tuple(self.ids), self.finish, logp, drawn, None, dialogue)


@dataclass(frozen=True)
class Conversations:
    """Samples as `engine` does, but conversations: `examples` are the records of the prompts.

    All of them take a turn together, and their environments answer while others are still being sampled.
    """

    engine: Sampler
    tokenizer: ChatTokenizer
    environment: Environment
    examples: Sequence[Example]
    max_length: float = math.inf
    """Most tokens of a conversation."""
    together: int | None = None
    """How many conversations go on at the same time; None: all."""

    @property
    def window(self) -> int | None:
        """That of the model."""
        return self.engine.window

    def generate(
        self,
        prompts: Prompts,
        n: Numbers,
        sampling: Sampling,
        seed: int = 0,
        *,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> Iterator[Sample]:
        """See `Sampler`."""
        waiting = deque((i, number) for i, numbers in enumerate(numbers_of(prompts, n)) for number in numbers)
        talking: list[Conversation] = []
        longest = lambda: min(self.max_length, self.window or math.inf) - sampling.max_new_tokens
        with ThreadPoolExecutor(AT_ONCE) as pool:
            while waiting or talking:
                room = (self.together or len(waiting)) - len(talking)
                new = [waiting.popleft() for _ in range(min(room, len(waiting)))]
                begun = [pool.submit(self._begin, i, number, prompts[i], seed, longest()) for i, number in new]
                talking += [future.result() for future in begun]
                answered: list[Future[None]] = []
                for one, sample in self._next_turns(talking, sampling, seed, should_stop):
                    answered.append(pool.submit(one.hear, sample, self.tokenizer, longest()))
                for future in answered:
                    future.result()
                if len(answered) < len(talking) or should_stop():
                    return
                failpoint("rollout.turn")
                yield from pool.map(Conversation.sample, [one for one in talking if one.finish is not None])
                talking = [one for one in talking if one.finish is None]

    def _begin(self, prompt: int, number: int, start: Sequence[int], seed: int, longest: float) -> Conversation:
        own_seed = int(np.random.SeedSequence([seed, self._draw(prompt, number)]).generate_state(1)[0])
        conversation = Conversation(prompt, number, Session(self.environment, self.examples[prompt], own_seed), start)
        conversation.begin(self.tokenizer, longest)
        return conversation

    def _draw(self, prompt: int, number: int) -> int:
        """What a conversation's random numbers depend on: its record, also where another one has the same prompt, and its number."""
        record = hashlib.blake2b(self.examples[prompt].id.encode(), digest_size=3).digest()
        return (int.from_bytes(record, "little") << 32) + number

    def _next_turns(
        self, talking: Sequence[Conversation], sampling: Sampling, seed: int, should_stop: Callable[[], bool]
    ) -> Iterator[tuple[Conversation, Sample]]:
        """The model's next turn in each conversation. Those that are still equal are read once."""
        groups: dict[tuple[int, ...], dict[int, Conversation]] = {}
        for one in talking:
            groups.setdefault((one.prompt, *one.context), {})[self._draw(one.prompt, one.number)] = one
        same = list(groups.values())
        contexts = [next(iter(each.values())).context for each in same]
        for sample in self.engine.generate(
            contexts, [list(each) for each in same], sampling, seed, should_stop=should_stop
        ):
            yield same[sample.prompt][sample.number], sample


def transcript(messages: Sequence[Mapping[str, Any]]) -> str:
    """A conversation to read."""
    lines = []
    for turn in messages:
        calls = [
            f"{one['function']['name']}({json.dumps(one['function']['arguments'])})"
            for one in turn.get("tool_calls", ())
        ]
        lines.append(f"[{turn['role']}] {' '.join(filter(None, [turn['content'], *calls]))}")
    return "\n".join(lines)
