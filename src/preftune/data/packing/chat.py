"""Tokenization of records with the model's chat template.

- A sequence has at most one BOS token, at its start.
- A prompt has the same ids in training and at inference: those of the chat template.
- A response does not go through the chat template, which may rewrite it (strip spaces or reasoning). Its text follows
  the prompt verbatim, then the end-of-turn token if it is finished. Only tool calls and separate reasoning are
  rendered by the template. A reasoning block that the prompt opens is not opened again (see `reasoning`).
- Only the template writes control tokens. In a message or a response they are ordinary text (see `control`).
- A plain string prompt becomes one user turn of the chat template. It is used verbatim if it is already formatted, or
  with `data.template: none`. Control tokens in it then count as control tokens.
- A model without a chat template gets one when it is trained (`learn_template`) and is saved with it, so that every
  program prompts it as in training.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

import numpy as np

from preftune.config.choices import OnError, SystemTurns
from preftune.data.dataset import SKIP_HINT, Dataset, DroppedRow, may_drop_rows
from preftune.data.formats.turns import list_prompt_images
from preftune.data.images import BrokenImageError
from preftune.data.packing import reasoning
from preftune.data.packing.control import ControlTokens
from preftune.data.packing.images import ImageReader, PromptImages, PromptTokens
from preftune.data.packing.steps import align_step_labels
from preftune.data.packing.template import (
    COMPLETION_TEMPLATE,
    END_AT_ANSWER_WRAPPER,
    PLAIN_CHAT_TEMPLATE,
    ChatTemplate,
    ChatTemplateError,
    Tools,
    requires_content_parts,
)
from preftune.data.packing.tokenized_record import (
    TokenizedRecord,
    build_annotation_fields,
    join_turns,
    tie_identical_responses,
)
from preftune.data.reasons import TEMPLATE_REFUSED, get_reason_meaning
from preftune.data.records import Example, Message, Response
from preftune.data.tables.values import IMAGE_FILE_NAME
from preftune.errors import UserError
from preftune.language import listed, t
from preftune.runs.manifest import read_manifest
from preftune.runs.model_card import is_trained_by_preftune
from preftune.text import strip_partial_character

log = logging.getLogger(__name__)

_PROBE_QUESTION, _PROBE_ANSWER = "preftune0question", "preftune0answer"
_FORMATTED_PROMPT_END = re.compile(r"\bassistant:\s*\Z|(?:\A|\n)### response:\s*\Z", re.IGNORECASE)
_HTML_LIKE_TOKENS = {"<s>", "</s>"}  # control tokens of some models, but also ordinary HTML
MAX_DETAILED_REJECTIONS = 5
"""Number of rejected records that are reported with the offending turn."""
DECODE_CONTEXT_TOKENS = 16
"""Number of trailing prompt tokens that are decoded with a continuation, to keep its leading space."""
_PLAIN_PROMPTS_KEY = (
    "plain_prompts"  # in tokenizer_config.json, so that a trained model reads prompts as in its training
)


@dataclass
class TokenizedCounts:
    """Counts collected while tokenizing responses."""

    truncated: int = 0
    """Responses truncated to `max_length`."""
    separate: int = 0
    """Responses tokenized separately, because joint tokenization would change the prompt's last tokens."""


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
        self._adds_bos = self.bos_id is not None and tokenizer("a").input_ids[:1] == [self.bos_id]
        added = dict(tokenizer.added_tokens_decoder)

        def added_token_ids(text: str) -> list[int]:
            return [index for index in tokenizer(text, add_special_tokens=False).input_ids if index in added]

        before, between, after = map(added_token_ids, self._read_template()[:3])
        special = {index for index, token in added.items() if token.special}
        special |= set(tokenizer.all_special_ids) & added.keys()
        self.special = frozenset(special)
        self.turn_end = self._turn_end([index for index in after if index in special])
        tokenizer_eos = {tokenizer.eos_token_id} - {None}
        self.turn_ends = frozenset({self.turn_end, *eos_ids} | tokenizer_eos)
        # Some models don't mark the tokens that open a turn as special. Only the first token of the generation prompt
        # is taken, because <think> may follow, and responses contain that too.
        control = special | {*before, *between[:1]} | (self.turn_ends & added.keys())
        control -= {index for index in control if reasoning.is_reasoning_tag(added[index].content)}
        self._control = ControlTokens(tokenizer, (added[index].content for index in control))
        self.template = ChatTemplate(tokenizer, self._control.hide)
        if system == "join":
            self.join_system()
        self._ends = [added[index].content for index in self.turn_ends & added.keys()]
        self.template_tokens = {added[index].content for index in control & {*before, *between}} - _HTML_LIKE_TOKENS
        ends = "|".join(re.escape(added[index].content) for index in self.turn_ends & control)
        self._last_ends = re.compile(rf"(?:(?:{ends})\s*)+\Z")
        self._next_turn = re.compile(rf"(?:{ends})\s*(?:{'|'.join(map(re.escape, self._control.tokens))})")

    @cached_property
    def images(self) -> ImageReader | None:
        """The image processor, or None for a text-only model."""
        return self._open_images()

    def _read_template(self) -> tuple[str, str, str, str]:
        """Probe the current chat template, and return the text that it writes around a question and an answer."""
        template = self.tokenizer.chat_template
        self.has_template = bool(template) and not str(template).endswith(COMPLETION_TEMPLATE)
        around = self._probe_turn_delimiters()
        self._cue = around[1].strip()
        self._lead = around[3]
        return around

    def _probe_turn_delimiters(self) -> tuple[str, str, str, str]:
        """Return the template's text before a question, between it and the answer, and after the answer.

        The fourth item is the white space that the template puts between the generation prompt and the answer.
        """
        question: dict[str, Any] = {"role": "user", "content": _PROBE_QUESTION}
        answer: dict[str, Any] = {"role": "assistant", "content": _PROBE_ANSWER}
        if requires_content_parts(self.tokenizer):
            question["content"] = [{"type": "text", "text": _PROBE_QUESTION}]
            answer["content"] = [{"type": "text", "text": _PROBE_ANSWER}]
        options = {"chat_template": None if self.tokenizer.chat_template else PLAIN_CHAT_TEMPLATE, "tokenize": False}
        try:
            text = self.tokenizer.apply_chat_template([question, answer], **options)
            prompt = self.tokenizer.apply_chat_template([question], add_generation_prompt=True, **options)
        except Exception as error:
            what = t("the chat template failed on a plain user/assistant exchange: {error}", error)
            raise UserError(what, where="chat_template") from error
        before, _, rest = text.partition(_PROBE_QUESTION)
        between, answered, after = rest.partition(_PROBE_ANSWER)
        if not answered:
            return before, between, "", ""
        space = between.removeprefix(prompt.partition(_PROBE_QUESTION)[2])
        return before, between, after, space if space.isspace() else ""

    def _turn_end(self, written: Sequence[int]) -> int:
        """Return the first special token that the template writes after an assistant turn, or else EOS."""
        if written:
            return written[0]
        if self.tokenizer.eos_token_id is None:
            what = (
                "the tokenizer has no EOS token and its chat template ends an assistant turn with none, "
                "so a response could never end"
            )
            raise UserError(what, where="model", fix="Set `eos_token` in the model's tokenizer_config.json.")
        return int(self.tokenizer.eos_token_id)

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
        if not self.has_template:
            return []
        with_system = sum(map(_has_system_turn, examples))
        probe = Example((Message("system", "Hi"), Message("user", "Hi")), ())
        lines = []
        if with_system and not self.template.takes_system and self.takes(probe):
            text = (
                "The chat template leaves out the system turns of {n:,} records: "
                "--system join puts their text into the first user turn."
            )
            lines.append(t(text, with_system))
        texts = [example.prompt for example in examples if isinstance(example.prompt, str) and example.prompt]
        if not texts:
            return lines
        kept = sum(isinstance(self.as_turns(text), str) for text in texts)
        if self.keeps_plain_prompts:
            text = "{n:,} prompts are plain text and are used without the chat template (data.template: none)."
            return [*lines, t(text, kept)]
        sentences = []
        if kept < len(texts):
            text = (
                "{n:,} plain prompts become user turns of the chat template; "
                "data.template=none keeps the text as it is."
            )
            sentences.append(t(text, len(texts) - kept))
        if kept > 0:
            text = (
                '{n:,} prompts are formatted already (control tokens, or "Assistant:" at the end) and stay as they are.'
            )
            sentences.append(t(text, kept))
        return [*lines, listed(sentences, " ")]

    @property
    def keeps_plain_prompts(self) -> bool:
        """Whether plain-text prompts are used verbatim. The setting is saved with the model."""
        return bool(self.tokenizer.init_kwargs.get(_PLAIN_PROMPTS_KEY) == "none")

    def keep_plain_prompts(self) -> None:
        """Use plain-text prompts verbatim from now on."""
        self.tokenizer.init_kwargs[_PLAIN_PROMPTS_KEY] = "none"

    def learn_template(self, examples: Sequence[Example]) -> list[str]:
        """Give a model without a chat template one that suits these records, and return a notice about it.

        The template is saved with the model, so that every program prompts it as in training. Plain prompts count as
        questions if their responses are separate texts. If the responses continue them, the model learns completion.
        """
        if self.has_template:
            return []
        texts = [example for example in examples if isinstance(example.prompt, str)]
        if texts and self._responses_continue_prompts(texts):
            self.keep_plain_prompts()
        is_completion = self.keeps_plain_prompts and len(texts) == len(examples)
        bos = "{{ bos_token }}" if self._adds_bos else ""
        self.tokenizer.chat_template = bos + (COMPLETION_TEMPLATE if is_completion else PLAIN_CHAT_TEMPLATE)
        self._read_template()
        if is_completion:
            text = (
                "The model has no chat template. It learns to go on with the text of a prompt, "
                "and keeps that as its template."
            )
            return [t(text)]
        text = (
            "The model has no chat template. It learns conversations as `Human: ... Assistant: ...`, "
            "and keeps that as its template: chat_template=FILE.jinja sets another one."
        )
        return [t(text)]

    def _responses_continue_prompts(self, examples: Sequence[Example]) -> bool:
        """Return whether most responses continue their prompt's text after a space or colon. True without responses."""
        total = continuing = 0
        for example in examples:
            if not example.prompt:
                continue
            prompt = str(example.prompt)
            for response in example.responses:
                total += 1
                if prompt[-1] in " \n\t:\uff1a" or response.text[:1].isspace() or self.formatted(prompt):
                    continuing += 1
        return 2 * continuing >= total

    def _render(self, prompt: str | Sequence[Message], tools: Tools) -> str:
        """Render the prompt up to its response, with control tokens in messages escaped and one token per image."""
        if list_prompt_images(prompt) and self.images is None:
            raise ChatTemplateError("there are images, and this model reads text alone", "Use a vision-language model.")
        if isinstance(prompt, str):
            return prompt
        return self.template.prompt(prompt, tools)

    def _with_bos(self, ids: list[int]) -> list[int]:
        """Keep exactly one leading BOS if the tokenizer or template adds any. An empty prompt gets BOS or turn end."""
        start = self.turn_end if self.bos_id is None else self.bos_id
        rest = ids
        while rest[:1] == [start]:
            rest = rest[1:]
        if self._adds_bos or len(rest) < len(ids) or not ids:
            return [start, *rest]
        return rest

    def patch_template_for_scoring(self, tokenizer: Any) -> None:
        """Patch the chat template of `tokenizer`, a copy of this one, to render from BOS to the last end-of-turn token.

        Other programs add no BOS to a template's output, and read a reward model's score at the last token.
        """
        if not tokenizer.chat_template:
            tokenizer.chat_template = PLAIN_CHAT_TEMPLATE
            tokenizer.init_kwargs[_PLAIN_PROMPTS_KEY] = "none"
        after = self._probe_turn_delimiters()[2]
        question = self.template.content(Message("user", _PROBE_QUESTION))
        written = tokenizer.apply_chat_template([{"role": "user", "content": question}], tokenize=False)
        end = str(tokenizer.convert_ids_to_tokens(self.turn_end))
        bos = ""
        if self._adds_bos and not written.startswith(tokenizer.bos_token):
            bos = "{{ bos_token }}"
        if after == end and not bos:
            return
        word = json.dumps(end, ensure_ascii=False)
        if end in after:
            answered = f"whole.rpartition({word})[0] ~ {word}"
        else:
            answered = f"whole ~ {word}"

        def wrap(template: str) -> str:
            return END_AT_ANSWER_WRAPPER.format(template=bos + template.removesuffix("\n"), answered=answered)

        current = tokenizer.chat_template
        if isinstance(current, dict):
            tokenizer.chat_template = {name: wrap(text) for name, text in current.items()}
        else:
            tokenizer.chat_template = wrap(current)

    def _expand_images(self, text: str, prompt: str | Sequence[Message]) -> tuple[str, PromptImages | None]:
        """Expand the image tokens of a rendered prompt, and also return its images. Raises `UserError` if broken."""
        files = list_prompt_images(prompt)
        if isinstance(prompt, str) or not files:
            return text, None
        assert self.images is not None
        return self.images.expanded(text, files), PromptImages(self.images, text, files, tuple(prompt))

    def encode_prompt(self, prompt: str | Sequence[Message], tools: Tools = ()) -> PromptTokens:
        """Tokenize a prompt for sampling and training. Raises `UserError` if the chat template rejects it."""
        try:
            text, images = self._expand_images(self._render(self.as_turns(prompt), tools), prompt)
        except ChatTemplateError as refused:
            raise self.template.error(refused) from None
        return PromptTokens(self.encode_text(text), images)

    def encode_text(self, text: str) -> list[int]:
        """Tokenize a text for the model to continue, without a chat template."""
        return self._check_vocabulary(self._with_bos(self._control.encode(text)))

    def encode_between(self, turns: Sequence[Message]) -> list[int]:
        """Tokenize the turns between a sampled answer's end-of-turn token and the start of the next answer.

        This extends a conversation without changing sampled tokens, even if the template would rewrite earlier answers
        (drop reasoning, trim text).
        """
        try:
            return self._check_vocabulary(self._control.encode(self.template.after_answer(turns, self._ends)))
        except ChatTemplateError as refused:
            raise UserError(refused.why, where="chat_template", fix=refused.fix) from None

    def join_system(self) -> None:
        """Merge a system turn into the first user turn, if the chat template does not support system turns."""
        if self.has_template and not self.template.takes_system:
            self.template.join_system()

    def takes(self, example: Example) -> bool:
        """Return whether the chat template can render the record's prompt."""
        try:
            self._render(self.as_turns(example.prompt), example.tools)
        except ChatTemplateError:
            return False
        return True

    def readable(self, examples: Sequence[Example], on_error: OnError = "auto") -> tuple[list[Example], list[str]]:
        """Return the records whose prompts the chat template can render, and a notice about the others.

        Raises `UserError` if more are rejected than `on_error` allows.
        """
        kept: list[Example] = []
        refused: list[Example] = []
        for example in examples:
            if self.takes(example):
                kept.append(example)
            else:
                refused.append(example)
        if not refused:
            return kept, []
        self._check_rejection_limit(refused, len(examples), on_error)
        places = ", ".join(map(self._locate_rejection, refused[:3]))
        if len(refused) > 3:
            places += " ..."
        text = "{n:,} of {all:,} prompts are left out: {why} ({places})."
        return kept, [t(text, len(refused), len(examples), get_reason_meaning(TEMPLATE_REFUSED), places)]

    def _refusal(self, example: Example) -> ChatTemplateError:
        """Return the template's error for a record that it is known to reject."""
        for turn in split_turns(example):
            try:
                self._render_record(turn)
            except ChatTemplateError as refused:
                return refused
        raise AssertionError(f"{example.where}: the template refuses no turn of this record")

    def _locate_rejection(self, example: Example) -> str:
        """Return the location of a rejected record, with the offending turn."""
        refused = self._refusal(example)
        index = self.template.find_rejected_turn(refused)
        place = example.where or example.id
        if index is None:
            return place
        return place + t(" turn {at} ({role})", index + 1, refused.turns[index].role)

    def _check_rejection_limit(self, refused: Sequence[Example], total: int, on_error: OnError) -> None:
        """Raise `UserError` if all records are rejected, or more than `on_error` allows."""
        if may_drop_rows(len(refused), total, on_error):
            return
        error = self.template.error(self._refusal(refused[0]))
        share = t("{n:,} of {total:,} records: ", len(refused), total) if total > 1 else ""
        skip = t(" Or {skip}.", SKIP_HINT) if len(refused) < total else ""
        raise UserError(share + error.what, where=refused[0].where, fix=error.fix + skip)

    def encode(
        self, example: Example, max_length: int | None, counts: TokenizedCounts | None = None
    ) -> TokenizedRecord | str:
        """Tokenize a record, or return why that fails (a key of `REASONS`). `counts` is updated in place.

        Truncation keeps the start; a truncated response gets no end-of-turn token.
        """
        counts = counts or TokenizedCounts()
        example = replace(example, responses=tuple(map(self.template.spoken, example.responses)))
        try:
            text, bodies = self._render_record(example)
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
            ids = self._encode_continuation(text, prompt_ids, body, counts)
            ended = self.template.writes(response) and ids[-1] in self.special
            if response.finished and not ended:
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

    def _render_record(self, example: Example) -> tuple[str, list[str | None]]:
        """Return the rendered prompt and each response's continuation (None if the response holds another turn)."""
        turns = self.as_turns(example.prompt)
        text = self._render(turns, example.tools)
        has_reasoning = any(
            reasoning.starts_with_reasoning(response.text) or self.template.writes(response)
            for response in example.responses
        )
        if has_reasoning and not isinstance(turns, str) and reasoning.ends_with_closed_reasoning(text):
            text = self.template.prompt(turns, example.tools, thinking=True)
        return text, [self._render_response(example, turns, text, response) for response in example.responses]

    def _render_response(
        self, example: Example, turns: str | Sequence[Message], text: str, response: Response
    ) -> str | None:
        """Return what follows the rendered prompt `text` for this response, or None if it holds another turn."""
        if self.template.writes(response):
            return self.template.response(text, turns, example.tools, response)
        body = self.strip_turn_end(response.text)
        if self._next_turn.search(body):
            return None
        if not isinstance(turns, str):
            if isinstance(example.prompt, str):
                body = body.removeprefix(" ")  # responses to plain text begin with a space
            body = self._lead + reasoning.align_reasoning_tags(text, body, finished=response.finished)
        return self._control.hide(body)

    def decode_sample(self, prompt: str | Sequence[Message], ids: Sequence[int], end: int | None = None) -> str:
        """Decode sampled ids up to the character `end`. A continuation of plain text keeps its leading space."""
        text = strip_partial_character(self.decode(ids))
        if not prompt or not isinstance(self.as_turns(prompt), str):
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
        spoken = self.template.spoken(response)
        body = self._render_record(replace(example, responses=(spoken,)))[1][0] or ""
        if not self.template.writes(spoken):
            return self._control.show(body).strip()
        ids = self._control.encode(body)
        if ids[-1] in self.special:
            ids = ids[:-1]
        return self.decode(ids, special=True).strip()

    def _encode_continuation(self, text: str, text_ids: list[int], body: str, counts: TokenizedCounts) -> list[int]:
        """Tokenize `body` as the continuation of `text`.

        Joint tokenization may change the last ids of `text`, which at inference are fixed before the response begins.
        In that case `body` is tokenized separately.
        """
        together = self._control.encode(text + body)
        if together[: len(text_ids)] == text_ids:
            return together[len(text_ids) :]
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
        if not isinstance(data, Dataset):
            data = Dataset(tuple(data), "records")
        counts = TokenizedCounts()
        kept: list[Example] = []
        dropped: list[DroppedRow] = []
        refused: list[Example] = []
        tokenized: list[TokenizedRecord] = []
        for example in data.examples:
            if every_turn and not example.prompt:
                records = self._tokenize_plain_text(example, max_length, keep)
            else:
                records = self._tokenize_conversation(
                    split_turns(example) if every_turn else [example], max_length, keep, counts
                )
            if records == TEMPLATE_REFUSED:
                refused.append(example)
            elif isinstance(records, str):
                dropped.append(DroppedRow(example.where or example.id, records))
            else:
                tokenized += records
                kept.append(example)
        if refused:
            self._check_rejection_limit(refused, len(data.examples), on_error)
            for index, example in enumerate(refused):
                place = self._locate_rejection(example) if index < MAX_DETAILED_REJECTIONS else example.where
                dropped.append(DroppedRow(place, TEMPLATE_REFUSED))
        if counts.separate:
            log.warning(
                "%d responses were tokenised apart from their prompts, "
                "because together the prompts' last tokens would change",
                counts.separate,
            )
        return replace(
            data,
            examples=tuple(kept),
            dropped=(*data.dropped, *dropped),
            tokenized=tokenized,
            truncated=counts.truncated,
        )

    def _tokenize_conversation(
        self,
        turns: Sequence[Example],
        max_length: int | None,
        keep: Callable[[TokenizedRecord], TokenizedRecord | str],
        counts: TokenizedCounts,
    ) -> list[TokenizedRecord] | str:
        """Tokenize one conversation, given as one record per turn, or return the reason to drop it.

        Turns beyond `max_length` are truncated like tokens. Any other fault in a turn drops the whole conversation.
        """
        if _responses_are_image_files(turns[-1]):
            return "has_images"
        tokenized = []
        turns_too_long = 0
        for turn in turns:
            record = self.encode(turn, max_length, counts)
            if isinstance(record, TokenizedRecord):
                tied = tie_identical_responses(record)
                has_duplicates = tied is not record
                record = keep(tied)
                if isinstance(record, str) and has_duplicates:
                    record = "equal_responses"
            if isinstance(record, TokenizedRecord):
                tokenized.append(record)
            elif record == "prompt_too_long":
                turns_too_long += 1
            else:
                return record
        if not tokenized:
            return "prompt_too_long"
        counts.truncated += turns_too_long
        return join_turns(tokenized)

    def _tokenize_plain_text(
        self, example: Example, max_length: int | None, keep: Callable[[TokenizedRecord], TokenizedRecord | str]
    ) -> list[TokenizedRecord] | str:
        """Tokenize a text without a prompt for plain language modelling, or return the reason to drop it.

        The first token is not predicted unless the tokenizer adds BOS before it. A long text is split into chunks, each
        of which begins with the last token of the previous one.
        """
        record = self.encode(example, None)
        if not isinstance(record, str):
            record = keep(record)
        if isinstance(record, str):
            return record
        ids = np.concatenate([record.prompt, *record.responses])
        if not self._adds_bos:
            ids = ids[1:]  # the token that an empty prompt is given
        size = max_length or len(ids)
        if min(size, len(ids)) < 2:
            return "no_response_tokens"
        starts = range(0, len(ids) - 1, size - 1)
        chunks = []
        for start in starts:
            prompt = ids[start : start + 1]
            response = ids[start + 1 : start + size]
            chunks.append(replace(record, prompt=prompt, responses=(response,), finished=(start == starts[-1],)))
        return chunks

    def decode(self, ids: Sequence[int], *, special: bool = False) -> str:
        """Decode ids, skipping special tokens unless `special` is set."""
        return self.tokenizer.decode(list(ids), skip_special_tokens=not special)


def was_trained_on_plain_prompts(model: Path, has_template: bool) -> bool:
    """Return whether a model trained by a release up to 82972ff was trained on plain-text prompts verbatim.

    Release a55290e never applied the chat template to them and did not record that, so the run's data decides, and the
    answer is True if the data is gone. Later releases did so only for a model without a template, and gave it none.
    """
    try:
        run = read_manifest(model.parent)
    except UserError:  # a file of another program
        return False
    data = {} if run is None or run.rules > 1 else run.config.get("data", {})
    if not data or "template" in data:
        return not has_template and (bool(data) or is_trained_by_preftune(model))
    from preftune.data import formats  # only for these few models

    try:
        examples = formats.read(data["path"], format=data["format"], on_error="skip", limit=20).examples
    except UserError:
        return True
    return any(isinstance(example.prompt, str) for example in examples)


def split_turns(example: Example) -> list[Example]:
    """Split a conversation into one record per assistant turn, each with all that precedes it as its prompt.

    The original response comes last. Assistant turns of the prompt count as finished and unannotated. One is skipped if
    it opens the conversation, has no text, or has OpenAI's `weight: 0`.
    """
    if isinstance(example.prompt, str):
        return [example]
    records = []
    for index, turn in enumerate(example.prompt):
        if index and _is_trainable_turn(turn):
            response = Response(turn.content, extra=turn.extra)
            records.append(replace(example, prompt=example.prompt[:index], responses=(response,), comparisons=()))
    return [*records, example]


def _has_system_turn(example: Example) -> bool:
    return not isinstance(example.prompt, str) and any(turn.role == "system" for turn in example.prompt)


def _is_trainable_turn(turn: Message) -> bool:
    return (
        turn.role == "assistant"
        and bool(turn.content.strip() or "tool_calls" in turn.extra)
        and turn.extra.get("weight") != 0
    )


def _responses_are_image_files(example: Example) -> bool:
    """Return whether the responses are only image file names that the prompt does not mention."""
    texts = [response.text.strip() for response in example.responses]
    if isinstance(example.prompt, str):
        prompt = example.prompt
    else:
        prompt = " ".join(turn.content for turn in example.prompt)
    return bool(texts) and all(
        IMAGE_FILE_NAME.fullmatch(text) and text.rpartition("/")[2] not in prompt for text in texts
    )
