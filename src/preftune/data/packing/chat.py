"""Tokenization of records with the model's chat template.

- A sequence has at most one BOS token, at its start.
- A prompt has the same ids in training and at inference: those of the chat template.
- A response is what the chat template renders for the finished conversation, up to its end-of-turn token (see
  `rendering`). An unfinished response ends where it was cut.
- `chat_template_kwargs` of the run and of a record apply to training and inference alike (see `template_kwargs`).
- Generated tokens are decoded to one text format, whatever the model's own (see `parsing`).
- Only the template writes control tokens. In a message or a response they are ordinary text (see `control`).
  Special tokens of the user's own stay single tokens (see `content_tokens`).
- A plain string prompt becomes one user turn of the chat template. It is used verbatim if it is already formatted, or
  with `data.template: none`. Control tokens in it then count as control tokens.
- A model without a chat template gets one when it is trained (`learn_template`) and is saved with it, so that every
  program prompts it as in training.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any, Literal

import numpy as np

from preftune.config.choices import OnError, SystemTurns
from preftune.data.dataset import Dataset
from preftune.data.formats.turns import list_prompt_images
from preftune.data.images import BrokenImageError
from preftune.data.packing import content_tokens, legacy, notices, reasoning, template_kwargs, tokenization
from preftune.data.packing.control import ControlTokens
from preftune.data.packing.decoding import TurnDecoder
from preftune.data.packing.delimiters import find_turn_end, patch_template_for_scoring, probe_turn_delimiters
from preftune.data.packing.images import ImageReader, PromptImages, PromptTokens
from preftune.data.packing.legacy import was_trained_on_plain_prompts as was_trained_on_plain_prompts
from preftune.data.packing.rendering import RenderedResponse, ResponseRenderer, remove_reasoning
from preftune.data.packing.steps import align_step_labels
from preftune.data.packing.template import (
    COMPLETION_TEMPLATE,
    PLAIN_CHAT_TEMPLATE,
    ChatTemplate,
    ChatTemplateError,
    Tools,
)
from preftune.data.packing.template_kwargs import TemplateKwargs
from preftune.data.packing.tokenization import MAX_DETAILED_REJECTIONS as MAX_DETAILED_REJECTIONS
from preftune.data.packing.tokenization import TokenizedCounts as TokenizedCounts
from preftune.data.packing.tokenization import split_turns as split_turns
from preftune.data.packing.tokenized_record import (
    TokenizedRecord,
    build_annotation_fields,
)
from preftune.data.packing.trajectories import encode_trajectories, has_trajectories
from preftune.data.reasons import TEMPLATE_REFUSED
from preftune.data.records import Example, Message, Response
from preftune.errors import UserError
from preftune.language import t
from preftune.text import strip_partial_character

_FORMATTED_PROMPT_END = re.compile(r"\bassistant:\s*\Z|(?:\A|\n)### response:\s*\Z", re.IGNORECASE)
_HTML_LIKE_TOKENS = {"<s>", "</s>"}  # control tokens of some models, but also ordinary HTML
DECODE_CONTEXT_TOKENS = 16
"""Number of trailing prompt tokens that are decoded with a continuation, to keep its leading space."""
_PLAIN_PROMPTS_KEY = "plain_prompts"
"""A key of tokenizer_config.json, so that a trained model reads prompts as in its training."""

ResponseFormat = Literal["template", "verbatim"]


class ChatTokenizer:
    """A model's tokenizer and chat template.

    `turn_end` is the token written after a finished response; `turn_ends` are all tokens at which sampling stops.
    """

    def __init__(
        self,
        tokenizer: Any,
        *,
        eos_ids: Iterable[int] = (),
        template: str | None = None,
        plain_prompts: Literal["auto", "none"] = "auto",
        system: SystemTurns = "keep",
        embeddings: int | None = None,
        open_images: Callable[[], ImageReader | None] = lambda: None,
    ) -> None:
        """Probe the chat template for its control tokens.

        `embeddings` is the model's vocabulary size, which may be smaller than the tokenizer's. `open_images` lazily
        loads the image processor, and returns None for a text-only model.
        """
        self.tokenizer = tokenizer
        self.embeddings = embeddings
        self._open_images = open_images
        if plain_prompts == "none":
            self.keep_plain_prompts()
        if template is not None:
            tokenizer.chat_template = template
        self.bos_id: int | None = tokenizer.bos_token_id
        self.adds_bos = self.bos_id is not None and tokenizer("a").input_ids[:1] == [self.bos_id]
        self._eos_ids = frozenset({*eos_ids, tokenizer.eos_token_id} - {None})
        self.response_format: ResponseFormat = "template"
        self.for_reward_model = False
        """Whether trajectories are rendered as finished conversations, rather than turn by turn as generated."""
        self._read_control_tokens()
        if template is not None and self.template.default_kwargs:  # the model was trained with them
            self._set_default_kwargs(self.template.default_kwargs)
        if system == "join":
            self.join_system()

    def _read_control_tokens(self) -> None:
        tokenizer = self.tokenizer
        added = dict(tokenizer.added_tokens_decoder)

        def added_token_ids(text: str) -> list[int]:
            return [index for index in tokenizer(text, add_special_tokens=False).input_ids if index in added]

        before, between, after = map(added_token_ids, self._read_template()[:3])
        special = {index for index, token in added.items() if token.special}
        special |= set(tokenizer.all_special_ids) & added.keys()
        declared = self._eos_ids if self.response_format == "template" else ()
        self.turn_end = find_turn_end(tokenizer, [index for index in after if index in special], declared)
        self.turn_ends = self._eos_ids | {self.turn_end}
        self._in_structure = {*before, *between, *after, *self.turn_ends}
        # The chat template may have been replaced since the content tokens were saved.
        self.content_tokens = frozenset(filter(self._may_be_content, content_tokens.get_content_tokens(tokenizer)))
        special -= set(tokenizer.convert_tokens_to_ids(list(self.content_tokens)))
        self.special = frozenset(special)
        # Some models don't mark the tokens that open a turn as special. Only the first token of the generation prompt
        # is taken, because <think> may follow, and responses contain that too.
        control = special | {*before, *between[:1]} | (self.turn_ends & added.keys())
        control -= {index for index in control if reasoning.is_reasoning_tag(added[index].content)}
        self._control_ids = {index: added[index].content for index in control}
        self._control = ControlTokens(tokenizer, self._control_ids.values())
        self._open_template()
        self._ends = [added[index].content for index in self.turn_ends & added.keys()]
        self.template_tokens = {added[index].content for index in control & {*before, *between}} - _HTML_LIKE_TOKENS
        ends = "|".join(re.escape(added[index].content) for index in self.turn_ends & control)
        self._last_ends = re.compile(rf"(?:(?:{ends})\s*)+\Z")
        self._next_turn = re.compile(rf"(?:{ends})\s*(?:{'|'.join(map(re.escape, self._control.tokens))})")

    def _may_be_content(self, token: str) -> bool:
        """Return whether a special token in a message could not be taken for a part of the conversation's structure."""
        if self.tokenizer.convert_tokens_to_ids(token) in self._in_structure:
            return False
        return not content_tokens.is_structural(self.tokenizer, token)

    def learn_content_tokens(self, examples: Sequence[Example]) -> list[str]:
        """Keep the user's own special tokens in these training records as single tokens, and return notices."""
        in_prompts: set[str] = set()
        in_responses: set[str] = set()
        for example in examples:
            for text in content_tokens.iter_prompt_texts(example):
                in_prompts.update(self._control.find(text))
            for text in content_tokens.iter_response_texts(example):
                in_responses.update(self._control.find(self.strip_turn_end(text)))
        found = in_prompts | in_responses
        learned = {token for token in found if self._may_be_content(token) and token not in self.template.call_turn}
        if learned:
            content_tokens.add_content_tokens(self.tokenizer, learned)
            self._read_control_tokens()
        return notices.describe_special_tokens(learned, in_responses - learned)

    def _open_template(self) -> None:
        """Wrap the current chat template, and forget what was derived from an earlier one."""
        turn_end = str(self.tokenizer.convert_ids_to_tokens(self.turn_end))
        self.template = ChatTemplate(self.tokenizer, self._control.hide, turn_end)
        for name in ("_renderer", "_decoder"):
            vars(self).pop(name, None)

    def use_response_format(self, response_format: ResponseFormat) -> None:
        """Render responses with the chat template, or append their text to the prompt as earlier releases did."""
        if response_format != self.response_format:
            self.response_format = response_format
            self._read_control_tokens()

    def use_template_kwargs(self, kwargs: TemplateKwargs | None) -> None:
        """Make these variables defaults of the chat template, which are saved with the model.

        Raises `UserError` for one that the template does not read.
        """
        if kwargs:
            template_kwargs.require_used_kwargs(kwargs, self.template.variables)
            self._set_default_kwargs({**self.template.default_kwargs, **kwargs})

    def adopt_format_of(self, other: ChatTokenizer) -> None:
        """Take over the content tokens and template defaults of a tokenizer with the same vocabulary."""
        if other.content_tokens:
            content_tokens.add_content_tokens(self.tokenizer, other.content_tokens)
            self._read_control_tokens()
        if other.template.default_kwargs:
            self._set_default_kwargs(self.template.default_kwargs | other.template.default_kwargs)

    def _set_default_kwargs(self, defaults: TemplateKwargs) -> None:
        used = {key: value for key, value in defaults.items() if key in self.template.variables}
        template_kwargs.set_default_kwargs(self.tokenizer, used)
        self._read_control_tokens()

    def read_thinking_switch(self, example: Example) -> bool | None:
        """Return whether `chat_template_kwargs` turn thinking on or off for this record; None if they do neither."""
        return self._renderer.read_thinking_switch(example.chat_template_kwargs)

    @cached_property
    def _renderer(self) -> ResponseRenderer:
        return ResponseRenderer(self.template, self._control.encode)

    @cached_property
    def _decoder(self) -> TurnDecoder:
        return TurnDecoder(self.template.parser, self._control, self._control_ids, self.special, self.turn_ends)

    @cached_property
    def images(self) -> ImageReader | None:
        """The image processor, or None for a text-only model."""
        return self._open_images()

    def _read_template(self) -> tuple[str, str, str, str]:
        """Probe the current chat template, and return the text that it writes around a question and an answer."""
        template = self.tokenizer.chat_template
        self.has_template = bool(template) and not str(template).endswith(COMPLETION_TEMPLATE)
        around = probe_turn_delimiters(self.tokenizer)
        self._cue = around[1].strip()
        self.answer_lead = around[3]
        return around

    def formatted(self, prompt: str) -> bool:
        """Return whether a string is already formatted: it has template control tokens or ends with "Assistant:"."""
        if self._cue and prompt.rstrip().endswith(self._cue):
            return True
        return any(token in prompt for token in self.template_tokens) or bool(_FORMATTED_PROMPT_END.search(prompt))

    def as_turns(self, prompt: str | Sequence[Message]) -> str | Sequence[Message]:
        """Wrap a plain string that needs the chat template in a user turn. Return any other prompt unchanged."""
        if not isinstance(prompt, str) or not self.has_template or self.keeps_plain_prompts:
            return prompt
        if prompt.strip() and not self.formatted(prompt):
            return (Message("user", prompt),)
        return prompt

    def describe_prompt_handling(self, examples: Sequence[Example]) -> list[str]:
        """Return notices about how the chat template treats these records' plain prompts and system turns."""
        return notices.describe_prompt_handling(self, examples)

    @property
    def trains_non_thinking_mode(self) -> bool:
        """Whether responses without reasoning follow another generation prompt than the default one."""
        return self.response_format == "template" and bool(self._renderer.answer_options())

    @property
    def keeps_plain_prompts(self) -> bool:
        """Whether plain-text prompts are used verbatim. The setting is saved with the model."""
        return bool(self.tokenizer.init_kwargs.get(_PLAIN_PROMPTS_KEY) == "none")

    def keep_plain_prompts(self) -> None:
        """Use plain-text prompts verbatim from now on."""
        self.tokenizer.init_kwargs[_PLAIN_PROMPTS_KEY] = "none"

    def learn_template(self, examples: Sequence[Example]) -> list[str]:
        """Adapt the chat template to these training records, and return notices about it.

        The template is saved with the model, so that every program prompts it as in training.
        """
        if self.has_template:
            return self._adopt_shared_kwargs(examples)
        return self._create_template(examples)

    def _adopt_shared_kwargs(self, examples: Sequence[Example]) -> list[str]:
        """Make the `chat_template_kwargs` that all records share defaults of the template."""
        shared = template_kwargs.find_shared_kwargs([example.chat_template_kwargs for example in examples])
        shared = self.template.select_kwargs(shared)
        # An escaped control token is meaningful only in this process, so a value that has one is not saved.
        shared = {key: value for key, value in shared.items() if value == examples[0].chat_template_kwargs[key]}
        if shared:
            self._set_default_kwargs(self.template.default_kwargs | shared)
        return notices.describe_default_kwargs(self.template)

    def _create_template(self, examples: Sequence[Example]) -> list[str]:
        """Give a model without a chat template one that suits these records.

        Plain prompts count as questions if their responses are separate texts. If the responses continue them, the
        model learns completion.
        """
        texts = [example for example in examples if isinstance(example.prompt, str)]
        if texts and notices.responses_continue_prompts(self, texts):
            self.keep_plain_prompts()
        is_completion = self.keeps_plain_prompts and len(texts) == len(examples)
        bos = "{{ bos_token }}" if self.adds_bos else ""
        self.tokenizer.chat_template = bos + (COMPLETION_TEMPLATE if is_completion else PLAIN_CHAT_TEMPLATE)
        self._read_template()
        self._open_template()
        if is_completion:
            text = (
                "The model has no chat template. It is trained for text completion, "
                "and saved with that as its template."
            )
            return [t(text)]
        text = (
            "The model has no chat template. It is trained on `Human: ... Assistant: ...`, "
            "and saved with that as its template; chat_template=FILE.jinja sets another one."
        )
        return [t(text)]

    def render_prompt(self, prompt: str | Sequence[Message], tools: Tools, **options: Any) -> str:
        """Render the prompt up to its response, with control tokens in messages escaped and one token per image."""
        if list_prompt_images(prompt) and self.images is None:
            raise ChatTemplateError("there are images, and this model reads text alone", "Use a vision-language model.")
        if isinstance(prompt, str):
            return prompt
        return self.template.prompt(self._adapt_history(prompt), tools, **options)

    def _adapt_history(self, turns: Sequence[Message]) -> Sequence[Message]:
        return self._renderer.adapt_history(turns) if self.response_format == "template" else turns

    def _with_bos(self, ids: list[int]) -> list[int]:
        """Keep exactly one leading BOS if the tokenizer or template adds any. An empty prompt gets BOS or turn end."""
        start = self.turn_end if self.bos_id is None else self.bos_id
        rest = ids
        while rest[:1] == [start]:
            rest = rest[1:]
        if self.adds_bos or len(rest) < len(ids) or not ids:
            return [start, *rest]
        return rest

    def patch_template_for_scoring(self, tokenizer: Any) -> None:
        """Patch the chat template of `tokenizer`, a copy of this one, to render from BOS to the last end-of-turn token.

        Other programs add no BOS to a template's output, and read a reward model's score at the last token.
        """
        if not tokenizer.chat_template:
            tokenizer.chat_template = PLAIN_CHAT_TEMPLATE
            tokenizer.init_kwargs[_PLAIN_PROMPTS_KEY] = "none"
        patch_template_for_scoring(tokenizer, self.template, self.adds_bos)

    def _expand_images(self, text: str, prompt: str | Sequence[Message]) -> tuple[str, PromptImages | None]:
        """Expand the image tokens of a rendered prompt, and also return its images. Raises `UserError` if broken."""
        files = list_prompt_images(prompt)
        if isinstance(prompt, str) or not files:
            return text, None
        assert self.images is not None
        return self.images.expanded(text, files), PromptImages(self.images, text, files, tuple(prompt))

    def encode_record_prompt(self, example: Example) -> PromptTokens:
        """Tokenize a record's prompt with its tools and `chat_template_kwargs`. See `encode_prompt`."""
        return self.encode_prompt(example.prompt, example.tools, example.chat_template_kwargs)

    def encode_prompt(
        self, prompt: str | Sequence[Message], tools: Tools = (), chat_template_kwargs: TemplateKwargs | None = None
    ) -> PromptTokens:
        """Tokenize a prompt for sampling and training. Raises `UserError` if the chat template rejects it."""
        options = self.template.select_kwargs(chat_template_kwargs)
        try:
            text, images = self._expand_images(self.render_prompt(self.as_turns(prompt), tools, **options), prompt)
        except ChatTemplateError as refused:
            raise self.template.error(refused) from None
        return PromptTokens(self.encode_text(text), images)

    def encode_text(self, text: str) -> list[int]:
        """Tokenize a text for the model to continue, without a chat template."""
        return self._check_vocabulary(self._with_bos(self._control.encode(text)))

    def encode_between(self, turns: Sequence[Message], chat_template_kwargs: TemplateKwargs | None = None) -> list[int]:
        """Tokenize the turns between a sampled answer's end-of-turn token and the start of the next answer.

        This extends a conversation without changing sampled tokens, even if the template would rewrite earlier answers
        (drop reasoning, trim text).
        """
        options = self.template.select_kwargs(chat_template_kwargs)
        try:
            text = self.template.after_answer(turns, self._ends, **options)
            return self._check_vocabulary(self._control.encode(text))
        except ChatTemplateError as refused:
            raise UserError(refused.why, where="chat_template", fix=refused.fix) from None

    def join_system(self) -> None:
        """Merge a system turn into the first user turn, if the chat template does not support system turns."""
        if self.has_template and not self.template.takes_system:
            self.template.join_system()

    def takes(self, example: Example) -> bool:
        """Return whether the chat template can render the record's prompt."""
        options = self.template.select_kwargs(example.chat_template_kwargs)
        try:
            self.render_prompt(self.as_turns(example.prompt), example.tools, **options)
        except ChatTemplateError:
            return False
        return True

    def readable(self, examples: Sequence[Example], on_error: OnError = "auto") -> tuple[list[Example], list[str]]:
        """Return the records whose prompts the chat template can render, and a notice about the others.

        Raises `UserError` if more are rejected than `on_error` allows.
        """
        return tokenization.select_renderable(self, examples, on_error)

    def encode(
        self, example: Example, max_length: int | None, counts: TokenizedCounts | None = None
    ) -> TokenizedRecord | str:
        """Tokenize a record, or return why that fails (a key of `REASONS`). `counts` is updated in place.

        Truncation keeps the start; a truncated response gets no end-of-turn token.
        """
        counts = counts or TokenizedCounts()
        if has_trajectories(example):
            return encode_trajectories(self, example, max_length, counts)
        try:
            text, bodies = self.render_record(example)
            text, images = self._expand_images(text, example.prompt)
        except ChatTemplateError:
            return TEMPLATE_REFUSED
        except BrokenImageError:
            return "bad_image"
        except UserError as error:
            raise UserError(error.what, where=example.where, fix=error.fix) from None
        prompt_ids = self._control.encode(text)
        prompt = self._with_bos(prompt_ids)
        limit = None if max_length is None else max_length - len(prompt)
        if limit is not None and limit <= 0:
            return "prompt_too_long"
        responses, finished = [], []
        for response, body in zip(example.responses, bodies, strict=True):
            if body is None:
                return "text_after_turn_end"
            ids = self._encode_continuation(text, prompt_ids, body.text, counts)
            if response.finished and not self._is_closed(body, ids):
                ids = [*ids, self.turn_end]
            fits = limit is None or len(ids) <= limit
            counts.truncated += int(not fits)
            responses.append(np.asarray(self._check_vocabulary(ids[:limit]), dtype=np.int64))
            finished.append(response.finished and fits)
        if any(len(tokens) == 0 for tokens in responses):
            return "no_response_tokens"
        has_steps = any(response.steps for response in example.responses)
        return TokenizedRecord(
            id=example.id,
            where=example.where,
            prompt=np.asarray(self._check_vocabulary(prompt), dtype=np.int64),
            responses=tuple(responses),
            finished=tuple(finished),
            step_labels=align_step_labels(example, responses, self.decode) if has_steps else None,
            images=images,
            **build_annotation_fields(example),
        )

    def _check_vocabulary(self, ids: list[int]) -> list[int]:
        """Return the ids unchanged. Raises `UserError` for an id outside the model's embedding table."""
        if self.embeddings is not None and ids and max(ids) >= self.embeddings:
            token = self.tokenizer.convert_ids_to_tokens(max(ids))
            what = "the tokenizer has {n:,} tokens and the model embeddings for {embeddings:,}, without {token!r}"
            fix = (
                "Save the model after `model.resize_token_embeddings(len(tokenizer))`, "
                "or use the tokenizer that it was trained with."
            )
            raise UserError(t(what, len(self.tokenizer), self.embeddings, token), where="model", fix=fix)
        return ids

    def _is_closed(self, body: RenderedResponse, ids: Sequence[int]) -> bool:
        return body.may_be_closed and bool(ids) and ids[-1] in self.special

    def render_record(self, example: Example) -> tuple[str, list[RenderedResponse | None]]:
        """Return the rendered prompt and each response's continuation (None if the response holds another turn).

        Raises `ChatTemplateError`.
        """
        turns = self.as_turns(example.prompt)
        if isinstance(turns, str) or self.response_format == "verbatim":
            return legacy.render_verbatim(self, example, turns)
        options = self._renderer.choose_options(example.responses, example.chat_template_kwargs)
        if self.read_thinking_switch(example) is False:
            example = replace(example, responses=tuple(map(remove_reasoning, example.responses)))
        prompt = self.render_prompt(turns, example.tools, **options)
        history = self._adapt_history(turns)
        bodies: list[RenderedResponse | None] = []
        for response in example.responses:
            text = self.clean_response(example, turns, response)
            if text is None:
                bodies.append(None)
                continue
            body = self._renderer.render(prompt, history, example.tools, replace(response, text=text), options)
            if body is not None and body.deviation is None and self._control.has_hidden(body.conversation):
                body = replace(body, deviation="control_text")
            bodies.append(body or legacy.append_verbatim(self, example, turns, prompt, self.template.spoken(response)))
        return prompt, bodies

    def clean_response(self, example: Example, turns: str | Sequence[Message], response: Response) -> str | None:
        """Return the response's text without a trailing end-of-turn token, or None if it holds another turn."""
        text = self.strip_turn_end(response.text)
        if self._next_turn.search(text):
            return None
        if isinstance(example.prompt, str) and not isinstance(turns, str):
            return text.removeprefix(" ")  # responses to plain text begin with a space
        return text

    def encode_conversation(self, body: RenderedResponse) -> list[int]:
        """Tokenize the chat template's rendering of the finished conversation in one piece."""
        return self._with_bos(self._control.encode(body.conversation))

    def decode_response(
        self,
        prompt: Sequence[int],
        ids: Sequence[int],
        end: int | None = None,
        *,
        tools: Tools = (),
        partial: bool = False,
    ) -> str:
        """Decode an assistant turn generated after `prompt` to `<think>` reasoning, the answer and JSON tool calls.

        `end` is `Sample.text_end`. With `partial`, more tokens will follow, and the result is a prefix of later ones.
        """
        tail = self.decode(prompt[-4 * DECODE_CONTEXT_TOKENS :], special=True)
        return self._decode_turn(tail, ids, end, tools, partial)

    def _decode_turn(self, prompt: str, ids: Sequence[int], end: int | None, tools: Tools, partial: bool) -> str:
        if self.response_format == "verbatim":
            return strip_partial_character(self.decode(ids))[:end].strip()
        return self._decoder.decode(prompt, ids, end, tools, partial)

    def decode_record_sample(self, example: Example, ids: Sequence[int], end: int | None = None) -> str:
        """Decode ids that were sampled after `encode_record_prompt`. See `decode_sample`."""
        return self.decode_sample(example.prompt, ids, end, example.tools, example.chat_template_kwargs)

    def decode_sample(
        self,
        prompt: str | Sequence[Message],
        ids: Sequence[int],
        end: int | None = None,
        tools: Tools = (),
        chat_template_kwargs: TemplateKwargs | None = None,
    ) -> str:
        """Decode sampled ids like `decode_response`. A continuation of plain text keeps its leading space."""
        turns = self.as_turns(prompt)
        if prompt and not isinstance(turns, str):
            try:
                rendered = self.template.prompt(turns, **self.template.select_kwargs(chat_template_kwargs))
            except ChatTemplateError:
                rendered = ""
            return self._decode_turn(rendered[-200:], ids, end, tools, False)
        text = strip_partial_character(self.decode(ids))
        if not prompt:
            return text[:end].strip()
        # Some tokenizers drop the leading space unless the ids are decoded in context.
        context = self.encode_text(str(prompt))[-DECODE_CONTEXT_TOKENS:]
        in_context = strip_partial_character(self.decode([*context, *ids]))
        continuation = in_context[len(self.decode(context)) :]
        if end is not None:
            end += len(continuation) - len(text)
        return continuation[:end].rstrip()

    def strip_turn_end(self, text: str) -> str:
        """Remove trailing end-of-turn tokens, which some datasets have in the text of a response."""
        return self._last_ends.sub("", text)

    def text_of(self, example: Example, response: Response) -> str:
        """Return the text that is trained on for this response, stripped and without its end-of-turn token."""
        if response not in example.responses:
            example = replace(example, responses=(response,))
        return self.list_trained_texts(example)[example.responses.index(response)]

    def list_trained_texts(self, example: Example) -> list[str]:
        """Return `text_of` for each response of the record."""
        texts = []
        for body in self.render_record(example)[1]:
            body = body or RenderedResponse("")
            text = body.text.removesuffix(self.template.turn_end) if body.may_be_closed else body.text
            if self._control.hide(text) != text:  # decoders may put spaces around the template's control tokens
                ids = self._control.encode(body.text)
                text = self.decode(ids[:-1] if self._is_closed(body, ids) else ids, special=True)
            texts.append(self._control.show(text).strip())
        return texts

    def _encode_continuation(self, text: str, text_ids: list[int], body: str, counts: TokenizedCounts) -> list[int]:
        """Tokenize `body` as the continuation of `text`.

        Joint tokenization may change the last ids of `text`, which at inference are fixed before the response begins.
        In that case `body` is tokenized separately.
        """
        ids = self._control.encode_continuation(text, text_ids, body)
        if ids is not None:
            return ids
        counts.separate += 1
        return self._control.encode(body)

    def tokenize(
        self,
        data: Dataset | Iterable[Example],
        max_length: int | None,
        *,
        keep: Callable[[TokenizedRecord], TokenizedRecord | str] = lambda record: record,
        every_turn: bool = False,
        on_error: OnError = "auto",
    ) -> Dataset:
        """Tokenize records, and drop with a reason those that cannot be tokenized.

        `keep` returns the usable part of a record, or the reason to drop it. With `every_turn`, the assistant turns of
        prompts are trained on too, and so is a whole text without a prompt. Raises `UserError` if the chat template
        rejects more records than `on_error` allows.
        """
        return tokenization.tokenize_records(self, data, max_length, keep, every_turn, on_error)

    def decode(self, ids: Sequence[int], *, special: bool = False) -> str:
        """Decode ids, skipping special tokens other than content tokens unless `special` is set."""
        if self.content_tokens and not special:
            return self.decode([index for index in ids if index not in self.special], special=True)
        return self.tokenizer.decode(list(ids), skip_special_tokens=not special)
