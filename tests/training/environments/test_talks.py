"""Sampled conversations become records that any method can learn from."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
from rich.console import Console

from preftune.data import formats
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Example, Message
from preftune.sampling.next_token import sample_to_file
from preftune.sampling.samples import PromptIds, ResponseRequest, Sample, resolve_response_indices
from preftune.sampling.sampling import SamplingParams
from preftune.training.environments.conversations import ConversationSampler, format_transcript
from preftune.training.environments.environment import ConversationLimits, Environment
from preftune.training.environments.tools import calculator
from preftune.utils.signals import GracefulStop
from tests import tiny

TEMPLATE = (
    "{% for t in tools or [] %}{{ t.function.name }}{% endfor %}{% for m in messages %}{{ '<|user|>' ~ m.role ~ m.content }}"
    "{% for c in m.tool_calls or [] %}{{ c.function | tojson }}{% endfor %}{{ '<|end|>' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|assistant|>' }}{% endif %}"
)
CALL = '{"name": "calculator", "arguments": {"expression": "2 * 3"}}'


class Scripted:
    """The first response answers at once, the second after it has used the calculator, the third never stops to use it."""

    window = None

    def __init__(self, tokenizer: ChatTokenizer) -> None:
        self.tokenizer = tokenizer

    def generate(
        self, prompts: PromptIds, n: ResponseRequest, sampling: SamplingParams, seed: int = 0, **_: Any
    ) -> Iterator[Sample]:
        for i, numbers in enumerate(resolve_response_indices(prompts, n)):
            for number in numbers:
                which = number % 2**32
                calls = which == 2 or (which == 1 and "tool6" not in self.tokenizer.decode(prompts[i]))
                text = f"Let me see. {CALL}" if calls else "6"
                ids = (*self.tokenizer.tokenizer.encode(text, add_special_tokens=False), self.tokenizer.turn_end)
                yield Sample(i, number, ids, "stop", np.zeros(len(ids)), np.zeros(len(ids)))


def test_tool_calls_and_their_results_are_turns_of_the_record(tmp_path: Path) -> None:
    tokenizer, environment = (
        ChatTokenizer(tiny.tokenizer(template=TEMPLATE)),
        Environment(None, {"calculator": calculator}, ConversationLimits(turns=3)),
    )
    asked = environment.with_tools(
        [Example((Message("user", "2 * 3?"),), (), id="a", where="f:1", reference_answer="6")]
    )
    sampler = ConversationSampler(Scripted(tokenizer), tokenizer, environment, asked)
    with GracefulStop() as stop:
        made = sample_to_file(
            tmp_path / "out.jsonl", asked, 3, SamplingParams(99), 0,
            facts={}, source="m", open_sampler=lambda: (sampler, tokenizer), console=Console(quiet=True), stop=stop,
        )  # fmt: skip
    read = formats.read(tmp_path / "out.jsonl").examples
    assert [example.prompt for example in read] == [example.prompt for example in made] and all(
        example.tools for example in read
    )
    at_once, after, never = read
    assert [turn.role for turn in after.prompt] == ["user", "assistant", "tool"] and after.prompt[2].content == "6"
    assert (
        after.prompt[1].content == "Let me see."
        and after.prompt[1].extra["tool_calls"][0]["function"]["name"] == "calculator"
    )
    assert [example.responses[0].text for example in read] == ["6", "6", "Let me see."]
    assert len(at_once.prompt) == 1 and len(never.prompt) == 5
    assert not never.responses[0].finished and never.responses[0].extra["tool_calls"], (
        "the turns were used up in the middle"
    )
    assert isinstance(tokenizer.encode(after, None).responses[0], np.ndarray)  # type: ignore[union-attr]


def test_a_conversation_is_written_with_its_calls() -> None:
    call = {"function": {"name": "price", "arguments": {"of": "tea"}}}
    turns = [
        {"role": "user", "content": "Tea?"},
        {"role": "assistant", "content": None, "tool_calls": [call]},
        {"role": "tool", "content": "3"},
    ]
    assert format_transcript(turns) == '[user] Tea?\n[assistant] price({"of": "tea"})\n[tool] 3'
