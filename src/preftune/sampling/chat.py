"""Interactive chat: generate a reply, and stream its text while it is generated."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from preftune.data.packing.calls import ParsedToolCall, require_parsable_tool_calls
from preftune.data.packing.chat import DECODE_CONTEXT_TOKENS, ChatTokenizer
from preftune.data.packing.template import Tools
from preftune.data.packing.template_kwargs import TemplateKwargs, require_used_kwargs
from preftune.data.records import Message
from preftune.errors import UserError
from preftune.language import t
from preftune.models.load import load_tokenizer, locate_model
from preftune.models.open import open_policy
from preftune.models.policy import LanguageModel
from preftune.sampling.constrained import GrammarMask
from preftune.sampling.request_logits import RequestEngine, ResponseProcessor
from preftune.sampling.samples import Sample
from preftune.sampling.sampling import SamplingParams, find_stop_string
from preftune.text import strip_partial_character
from preftune.utils.device import compute_dtype, find_device

IDLE_SECONDS = 300.0
"""Seconds without a request after which a model is unloaded, and after which `chat_process.py` exits."""
UNLIMITED_TOKENS = 2**20
"""`max_new_tokens` of an answer that may fill the model's context."""


@dataclass(frozen=True)
class ChatReply:
    """The model's reply. `cut` is True if it was truncated before the model finished."""

    text: str
    cut: bool
    prompt_tokens: int
    tokens: int
    calls: list[ParsedToolCall] | None = None
    """The tool calls of a constrained reply, which are not in `text`. Other replies have theirs in the text."""


class ReplyStream:
    """Turns the tokens that `engine` samples for `prompt_ids` into text, and passes it to `write` in pieces.

    The prompt is a conversation, or a text to continue. A reply to a conversation has the format of
    `ChatTokenizer.decode_response`. `compile_grammar` maps the prompt's ids to a mask for constrained decoding.
    """

    def __init__(
        self,
        policy: LanguageModel,
        tokenizer: ChatTokenizer,
        prompt: Sequence[Message] | str,
        sampling: SamplingParams,
        write: Callable[[str], None],
        *,
        tools: Tools = (),
        chat_template_kwargs: TemplateKwargs | None = None,
        penalties: ResponseProcessor | None = None,
        compile_grammar: Callable[[Sequence[int]], GrammarMask] | None = None,
    ) -> None:
        self.prompt_ids = _encode_prompt(tokenizer, prompt, tools, chat_template_kwargs)
        self.sampling = sampling
        rope_limit = policy.backbone.same_rope_up_to or 0
        if sampling.max_new_tokens == UNLIMITED_TOKENS and len(self.prompt_ids) < rope_limit:
            # A longer reply would switch the RoPE frequencies, and so change how the prompt is encoded.
            self.sampling = replace(sampling, max_new_tokens=rope_limit - len(self.prompt_ids))
        self._grammar = compile_grammar(self.prompt_ids) if compile_grammar else None
        processors = [processor for processor in (penalties, self._grammar) if processor is not None]
        self.engine = RequestEngine(
            policy, tokenizer.turn_ends, self._decode, on_token=self._add_token, processors=processors
        )
        self._tokenizer = tokenizer
        self._write = write
        self._continues = isinstance(prompt, str)
        self._tail = self.prompt_ids[-DECODE_CONTEXT_TOKENS:]
        self._tail_text = tokenizer.decode(self._tail)
        self._tools = tools
        self._ids: list[int] = []
        self._written = ""

    def finish(self, sample: Sample | None) -> ChatReply:
        """Write the rest of the text, and return the reply. `sample` is None if generation was cancelled.

        Raises UserError if a constrained reply could not follow its grammar.
        """
        if sample is None:
            return ChatReply(self._written, True, len(self.prompt_ids), len(self._ids))
        ids, calls = sample.ids, None
        if self._grammar is not None:
            if self._grammar.failure:
                raise UserError(t("the schema cannot be enforced: {reason}", self._grammar.failure))
            text_tokens, calls = self._grammar.split_calls(self._tokenizer, ids)
            ids = ids[:text_tokens]
        if self._continues:
            text = strip_partial_character(self._decode(ids)[: sample.text_end])
        else:
            text = self._tokenizer.decode_response(self.prompt_ids, ids, sample.text_end, tools=self._tools)
        self._write_up_to(text)
        return ChatReply(text, sample.finish == "length", len(self.prompt_ids), len(sample.ids), calls)

    def _decode(self, ids: Sequence[int]) -> str:
        if not self._continues:
            return self._tokenizer.decode(ids)
        # Some tokenizers drop a leading space if the continuation is decoded alone.
        return self._tokenizer.decode([*self._tail, *ids])[len(self._tail_text) :]

    def _add_token(self, prompt: int, number: int, token: int) -> None:
        self._ids.append(token)
        text = self._decode(self._ids)
        end = find_stop_string(text, self.sampling.stop)
        if end is None:
            longest_stop = max(map(len, self.sampling.stop), default=1)
            end = len(text) - longest_stop + 1  # hold back what may be the start of a stop string
        end = max(0, end)
        if self._continues:
            text = text[:end]
        else:
            text = self._tokenizer.decode_response(self.prompt_ids, self._ids, end, tools=self._tools, partial=True)
        # The next token may complete a character or remove trailing whitespace.
        self._write_up_to(text.rstrip("\N{REPLACEMENT CHARACTER} \n"))

    def _write_up_to(self, text: str) -> None:
        if text.startswith(self._written):
            self._write(text[len(self._written) :])
            self._written = text


def stream_reply(
    policy: LanguageModel,
    tokenizer: ChatTokenizer,
    prompt: Sequence[Message] | str,
    sampling: SamplingParams,
    seed: int,
    write: Callable[[str], None],
    *,
    tools: Tools = (),
    number: int = 0,
    should_stop: Callable[[], bool] = lambda: False,
) -> ChatReply:
    """Generate a reply to a conversation, or the continuation of a text, and stream it to `write` in pieces.

    Each `number` gives an independent sample.
    """
    reply = ReplyStream(policy, tokenizer, prompt, sampling, write, tools=tools)
    samples = [*reply.engine.generate([reply.prompt_ids], [[number]], reply.sampling, seed, should_stop=should_stop)]
    return reply.finish(samples[0] if samples else None)


def _encode_prompt(
    tokenizer: ChatTokenizer, prompt: Sequence[Message] | str, tools: Tools, kwargs: TemplateKwargs | None
) -> Sequence[int]:
    if tools:
        require_parsable_tool_calls(tokenizer.template, tools)
    if isinstance(prompt, str):
        return tokenizer.encode_text(prompt)
    if kwargs:
        require_used_kwargs(kwargs, tokenizer.template.variables)
    return tokenizer.encode_prompt(tuple(prompt), tools, kwargs)


def load_chat_model(
    model: str, chat_template_kwargs: TemplateKwargs | None = None
) -> tuple[LanguageModel, ChatTokenizer]:
    """Load a chat model and its tokenizer.

    If the chat template has no system role, the system prompt is prepended to the first user message.
    """
    source = locate_model(model)
    device = find_device()
    tokenizer = load_tokenizer(source)
    tokenizer.join_system()
    tokenizer.use_template_kwargs(chat_template_kwargs)
    return open_policy(source, compute=compute_dtype("auto", device), device=device, frozen=True), tokenizer
