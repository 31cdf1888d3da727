"""Constrained decoding with llguidance: before each token, those that would leave the grammar are masked."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from preftune.data.packing.calls import ParsedToolCall
from preftune.data.packing.chat import DECODE_CONTEXT_TOKENS, ChatTokenizer
from preftune.errors import UserError
from preftune.language import t
from preftune.sampling.grammar import (
    HERMES_CALLS,
    CallFormat,
    GrammarBuilder,
    OutputConstraint,
    find_reasoning_delimiters,
)

if TYPE_CHECKING:
    from llguidance import LLMatcher


@dataclass
class GrammarMask:
    """The logits processor of one constrained response."""

    matcher: LLMatcher
    call_format: CallFormat
    function_names: Sequence[str]
    failure: str = ""
    """Why the grammar could not be followed. The response then ends, and must not be sent."""
    _consumed: int = 0

    def __call__(self, response: Sequence[int], logits: Tensor) -> Tensor:
        """Mask the [V] logits of the token after `response`."""
        if len(response) > self._consumed:
            self.matcher.consume_tokens(list(response[self._consumed :]))
            self._consumed = len(response)
        bitmask = np.frombuffer(self.matcher.compute_bitmask(), dtype=np.uint8)
        # After an error only the end of the turn is allowed. Raising here would end the batch's other responses.
        self.failure = self.matcher.get_error().partition("\n")[0]
        allowed = np.unpackbits(bitmask, count=len(logits), bitorder="little")
        return logits.masked_fill(torch.from_numpy(allowed == 0).to(logits.device), -torch.inf)

    def split_calls(self, tokenizer: ChatTokenizer, ids: Sequence[int]) -> tuple[int, list[ParsedToolCall]]:
        """Return the number of tokens before the first tool call of a response, and its complete calls."""
        if not self.function_names:
            return len(ids), []

        def decode(count: int) -> str:
            return tokenizer.decode(ids[:count], special=True)

        start, calls = self.call_format.find_calls(decode(len(ids)), self.function_names)
        return bisect_right(range(1, len(ids) + 1), start, key=lambda count: len(decode(count))), calls


class GrammarCompiler:
    """Compiles constraints for one tokenizer. Creating it takes about a second, so keep it with the model."""

    def __init__(self, tokenizer: ChatTokenizer) -> None:
        try:
            from llguidance.hf import from_tokenizer
        except ImportError:
            what = t("this command needs {packages}", "llguidance")
            raise UserError(what, fix="Run: pip install 'preftune[app]'") from None
        self._tokenizer = tokenizer
        ends = [tokenizer.turn_end, *(tokenizer.turn_ends - {tokenizer.turn_end})]
        self._vocabulary = from_tokenizer(tokenizer.tokenizer, eos_token=ends)
        added = tokenizer.tokenizer.get_added_vocab()
        self._special_tokens = {
            text: index for text, index in added.items() if self._vocabulary.is_special_token(index)
        }

    def compile(self, constraint: OutputConstraint, prompt: Sequence[int]) -> GrammarMask:
        """Return the mask for one response to `prompt`. Raises UserError for a schema that cannot be enforced."""
        from llguidance import LLMatcher

        template = self._tokenizer.template
        calls = CallFormat.of(template) if has_native_tools(self._tokenizer) else HERMES_CALLS
        if constraint.functions and not calls.opening and not constraint.must_call and constraint.answer is None:
            raise UserError(
                "the start of this model's tool calls cannot be told from text",
                where="tools",
                fix="Leave `strict` out, or set `tool_choice` to required.",
            )
        prompt_end = self._tokenizer.decode(prompt[-4 * DECODE_CONTEXT_TOKENS :], special=True)
        reasoning = find_reasoning_delimiters(template.format, prompt_end)
        grammar = GrammarBuilder(self._special_tokens).build(constraint, template.format, calls, reasoning)
        matcher = LLMatcher(self._vocabulary, grammar, log_level=0)
        if matcher.is_error():
            reason = matcher.get_error().partition("\n")[0].rpartition("JSON schema: ")[2]
            where = "tools" if constraint.answer is None else "response_format"
            raise UserError(t("the schema cannot be enforced: {reason}", reason), where=where)
        return GrammarMask(matcher, calls, [function["name"] for function in constraint.functions])


def has_native_tools(tokenizer: ChatTokenizer) -> bool:
    """Return whether the chat template renders tools and their calls."""
    return tokenizer.template.shows_tools and bool(tokenizer.template.call_turn)
