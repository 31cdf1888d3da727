"""A common interface for batched chat with a local model or one behind an OpenAI-compatible API."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

import numpy as np
from rich.console import Console

from preftune.config.judge import EndpointConfig
from preftune.data.images import to_openai_content
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example, Message, Response
from preftune.errors import UserError
from preftune.judges.client import ChatClient, FailFastGuard, IndexedResults, parse_endpoint_url
from preftune.judges.completion import CUT, EMPTY, Reply, strip_reasoning
from preftune.language import t
from preftune.models.policy import LanguageModel
from preftune.models.values import compute_response_values
from preftune.sampling.next_token import Sampler
from preftune.sampling.responder import GenerationBackend
from preftune.sampling.sampling import SamplingParams
from preftune.utils.device import compute_dtype, find_device

Conversation = Sequence[Message]
Stop = Callable[[], bool]


class ChatModel(Protocol):
    """A model that continues conversations, and chooses between (A) and (B)."""

    def replies(self, conversations: Sequence[Conversation], seed: int, should_stop: Stop) -> IndexedResults[Reply]:
        """Yield (index, answer) for each conversation in order of completion. Reasoning is removed."""
        ...

    def prefers_a(self, questions: Sequence[str], should_stop: Stop) -> Iterator[tuple[int, float | None]]:
        """Yield (index, probability of (A) rather than (B)) for each question, with None if the answer is neither."""
        ...


class LocalChatModel:
    """A model on this machine."""

    def __init__(
        self,
        open_sampler: Callable[[], tuple[Sampler, ChatTokenizer]],
        policy: Callable[[], LanguageModel],
        sampling: SamplingParams,
    ) -> None:
        self._open = open_sampler
        self._policy = policy
        self.sampling = sampling

    def replies(self, conversations: Sequence[Conversation], seed: int, should_stop: Stop) -> IndexedResults[Reply]:
        sampler, tokenizer = self._open()
        prompts = [tokenizer.encode_prompt(turns) for turns in conversations]
        for sample in sampler.generate(prompts, 1, self.sampling, seed, should_stop=should_stop):
            text = strip_reasoning(tokenizer.decode_response(prompts[sample.prompt], sample.ids, sample.text_end))
            if sample.finish == "length":
                yield sample.prompt, Reply(text, CUT)
            else:
                yield sample.prompt, Reply(text, "" if text else EMPTY)

    def prefers_a(self, questions: Sequence[str], should_stop: Stop) -> Iterator[tuple[int, float | None]]:
        """Compute the probability from the log-probabilities of both answers (arXiv:2212.08073, section 4.1)."""
        policy = self._policy()
        _, tokenizer = self._open()
        for start in range(0, len(questions), 16):
            if should_stop():
                return
            part = [_tokenize_choices(tokenizer, question) for question in questions[start : start + 16]]
            for offset, (a, b) in enumerate(compute_response_values(policy, part)):
                yield start + offset, float(1 / (1 + np.exp(b - a)))


def _tokenize_choices(tokenizer: ChatTokenizer, question: str) -> TokenizedRecord:
    """Tokenize a question with the answers (A) and (B), without end-of-turn tokens."""
    answers = tuple(Response(f"({letter})", finished=False) for letter in "AB")
    record = tokenizer.encode(Example((Message("user", question),), answers), None)
    assert isinstance(record, TokenizedRecord)
    return record


class RemoteChatModel:
    """A model behind an OpenAI-compatible API."""

    def __init__(self, config: EndpointConfig) -> None:
        self.client = ChatClient(config)
        # No token limit, because a model may reason at length before it names a letter.
        self._chooser = ChatClient(config.model_copy(update={"max_tokens": None}))
        self.trial = FailFastGuard[Reply](lambda reply: _parse_choice(reply) is not None, self._unclear, TRIAL_CHOICES)
        """Stops the work if the first answers name neither (A) nor (B)."""

    def replies(self, conversations: Sequence[Conversation], seed: int, should_stop: Stop) -> IndexedResults[Reply]:
        return self.client.replies([to_api_messages(turns) for turns in conversations], should_stop)

    def prefers_a(self, questions: Sequence[str], should_stop: Stop) -> Iterator[tuple[int, float | None]]:
        """Parse 1 or 0 from the text, since few APIs give log-probabilities. Fails if the first answers are unclear."""
        turns = [[{"role": "user", "content": question}] for question in questions]
        for index, reply in self.trial(self._chooser.replies(turns, should_stop)):
            letter = _parse_choice(reply)
            yield index, None if letter is None else float(letter == "A")

    def _unclear(self, last: Reply, count: int) -> UserError:
        if last.text:
            shown = t("the last one is {text!r}", last.text[:120])
        else:
            shown = t("the last one was {why}", t(last.why))
        what = t("none of the model's first {n} answers chooses (A) or (B); {shown}", count, shown)
        return UserError(what, where=self.client.shown, fix="Change the question, or choose another model.")


def to_api_messages(conversation: Conversation) -> list[dict[str, Any]]:
    """Convert turns to the API's format: tool arguments are JSON text, and each result names the call it answers."""
    turns: list[dict[str, Any]] = []
    unanswered: list[str] = []
    for turn in conversation:
        message: dict[str, Any] = {"role": turn.role, "content": to_openai_content(turn)}
        if calls := turn.extra.get("tool_calls"):
            named = [{"id": f"call_{len(turns)}_{n}", "type": "function", **call} for n, call in enumerate(calls)]
            message |= {
                "content": turn.content or None,
                "tool_calls": [{**call, "function": _serialize_arguments(call["function"])} for call in named],
            }
            unanswered = [call["id"] for call in named]
        elif turn.role == "tool":
            call_id = turn.extra.get("tool_call_id")
            if unanswered and call_id not in unanswered:
                call_id = unanswered[0]
            unanswered = [other for other in unanswered if other != call_id]
            message["tool_call_id"] = call_id
            if turn.extra.get("name"):
                message["name"] = turn.extra["name"]
        turns.append(message)
    return turns


def _serialize_arguments(function: Mapping[str, Any]) -> dict[str, Any]:
    arguments = function.get("arguments", {})
    if not isinstance(arguments, str):
        arguments = json.dumps(arguments, ensure_ascii=False)
    return {**function, "arguments": arguments}


TRIAL_CHOICES = 20
"""If none of this many first answers is clear, the work stops rather than pay for more."""
_CHOICE_PATTERNS = tuple(
    re.compile(form)
    for form in (
        r"(?:\A|\w\w.*\n)\W*([ABab])\W*\Z",  # the letter alone, also on the last line below an explanation
        r"\(([AB])\)",
        r"(?i:answer|choice|choose|option|response|prefer|答案|选择|选)\W*(?:(?i:is)\W+)?([AB])\b",
        r"\A\W*([AB])(?:[).:,]|\s+(?i:is)\b)",
    )
)


def parse_chosen_letter(reply: str) -> str | None:
    """Parse A or B from a model's reply. Returns None if it names neither, or both in the same form."""
    plain = re.sub(r"[*_`\"']+", "", reply)
    for form in _CHOICE_PATTERNS:
        if letters := {letter.upper() for letter in form.findall(plain)}:
            return letters.pop() if len(letters) == 1 else None
    return None


def _parse_choice(reply: Reply) -> str | None:
    return None if reply.why else parse_chosen_letter(reply.text)


@contextmanager
def open_chat(
    model: str, sampling: SamplingParams, *, precision: str, console: Console, where: str = "--model"
) -> Iterator[ChatModel]:
    """Open a local model, or the API model `https://HOST/v1#MODEL`. `where` is the option that errors name."""
    if "://" in model:
        config = parse_endpoint_url(model, where, temperature=sampling.temperature, max_tokens=sampling.max_new_tokens)
        yield RemoteChatModel(config)
        return
    device = find_device()
    with GenerationBackend(
        model, compute=compute_dtype(precision, device), device=device, cache_gb=2.0, console=console
    ) as responder:
        yield LocalChatModel(responder.open, lambda: responder.policy, sampling)
