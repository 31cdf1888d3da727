"""Records to token ids.

- A sequence has at most one BOS token, at its start.
- A prompt has the same ids in training and at inference: those of the chat template.
- A response does not go through the chat template, which may rewrite it (strip spaces or thinking). Its own text follows the prompt,
  then the end-of-turn token if the response is finished. Only tool calls and separate reasoning are written by the template.
  A thought that the prompt opens is not opened again (see `thoughts`).
- Only the template writes control tokens. In the text of a message or a response they are ordinary text (see `control`).
- A prompt that is a plain string becomes one user turn of the chat template. It stays as it is if it is formatted already, or with
  `data.template: none`. Then control tokens in it are control tokens.
- A model without a chat template gets one when it is trained (`learn_template`), and keeps it: so all programs ask it as it learned.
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
from preftune.data.dataset import SKIP, Dataset, Dropped, may_drop
from preftune.data.formats.turns import images_in
from preftune.data.images import BrokenImage
from preftune.data.packing import thoughts
from preftune.data.packing.control import ControlTokens
from preftune.data.packing.images import ImageReader, PromptImages, PromptTokens
from preftune.data.packing.steps import step_labels
from preftune.data.packing.template import ENDING, PLAIN, TEXT, Refused, Template, Tools, writes_parts_alone
from preftune.data.packing.tokenized_record import TokenizedRecord, join_turns, judgements, without_equal
from preftune.data.reasons import REFUSED, meaning
from preftune.data.records import Example, Message, Response
from preftune.data.tables.values import PICTURE_FILE
from preftune.errors import UserError
from preftune.language import listed, t
from preftune.runs.card import is_ours
from preftune.runs.manifest import read_manifest
from preftune.text import whole_letters

log = logging.getLogger(__name__)

_QUESTION, _ANSWER = "preftune0question", "preftune0answer"
_FORMATTED = re.compile(r"\bassistant:\s*\Z|(?:\A|\n)### response:\s*\Z", re.IGNORECASE)
_HTML = {"<s>", "</s>"}  # control tokens of some models, but also ordinary HTML
PLACES = 5
"""How many refused records are named with the turn that the template refuses."""
PROMPT_END = 16
"""Tokens of a prompt that decide how the text behind it begins."""
_SETTING = "plain_prompts"  # in tokenizer_config.json, so that a trained model reads prompts as in its training


@dataclass
class TokenizedCounts:
    """Of the responses of several records."""

    truncated: int = 0
    """How many were cut to `max_length`."""
    separate: int = 0
    """How many were tokenised apart from their prompts, because together the prompts' last tokens would change."""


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
        """`embeddings` is how many tokens the model knows; a tokenizer may have more. `open_images` gives what reads images, if it does."""
        self.tokenizer, self.embeddings, self._open_images = tokenizer, embeddings, open_images
        if plain_prompts == "none":
            self.keep_plain_prompts()
        if template is not None:
            tokenizer.chat_template = template
        self.bos_id: int | None = tokenizer.bos_token_id
        self._adds_bos = self.bos_id is not None and tokenizer("a").input_ids[:1] == [self.bos_id]
        added = dict(tokenizer.added_tokens_decoder)
        ids_of = lambda text: [index for index in tokenizer(text, add_special_tokens=False).input_ids if index in added]
        around = self._read_template()
        before, between, after = map(ids_of, around[:3])
        special = {index for index, token in added.items() if token.special} | set(
            tokenizer.all_special_ids
        ) & added.keys()
        self.turn_end = self._turn_end([index for index in after if index in special])
        self.turn_ends = frozenset(
            {self.turn_end, *eos_ids} | ({tokenizer.eos_token_id} if tokenizer.eos_token_id is not None else set())
        )
        # Some models don't mark the tokens that open a turn as special. After them may come <think>, which responses contain too.
        self.special = frozenset(special)
        control = special | {*before, *between[:1]} | self.turn_ends & added.keys()
        control -= {index for index in control if thoughts.is_tag(added[index].content)}
        self._control = ControlTokens(tokenizer, (added[index].content for index in control))
        self.template = Template(tokenizer, self._control.hide)
        if system == "join":
            self.join_system()
        self._ends = [added[index].content for index in self.turn_ends & added.keys()]
        self.template_tokens = {added[index].content for index in control & {*before, *between}} - _HTML
        ends = "|".join(re.escape(added[index].content) for index in self.turn_ends & control)
        self._last_ends = re.compile(rf"(?:(?:{ends})\s*)+\Z")
        self._next_turn = re.compile(rf"(?:{ends})\s*(?:{'|'.join(map(re.escape, self._control.tokens))})")

    @cached_property
    def images(self) -> ImageReader | None:
        """What reads images for this model; None for a model of text alone."""
        return self._open_images()

    def _read_template(self) -> tuple[str, str, str, str]:
        """Find out how the chat template, which may be new, writes a question and an answer; returns `_around_turns`."""
        own = self.tokenizer.chat_template
        self.has_template = bool(own) and not str(own).endswith(TEXT)
        around = self._around_turns()
        self._cue, self._lead = around[1].strip(), around[3]
        return around

    def _around_turns(self) -> tuple[str, str, str, str]:
        """What the template writes before a question, between it and its answer, and after the answer; and the space before an answer."""
        said = lambda text: [{"type": "text", "text": text}] if writes_parts_alone(self.tokenizer) else text
        question, answer = {"role": "user", "content": said(_QUESTION)}, {"role": "assistant", "content": said(_ANSWER)}
        options = {"chat_template": None if self.tokenizer.chat_template else PLAIN, "tokenize": False}
        try:
            text = self.tokenizer.apply_chat_template([question, answer], **options)
            asked = self.tokenizer.apply_chat_template([question], add_generation_prompt=True, **options)
        except Exception as error:
            what = t("the chat template failed on a plain user/assistant exchange: {error}", error)
            raise UserError(what, where="chat_template") from error
        before, _, rest = text.partition(_QUESTION)
        between, answered, after = rest.partition(_ANSWER)
        space = between.removeprefix(asked.partition(_QUESTION)[2])
        return before, between, after if answered else "", space if answered and space.isspace() else ""

    def _turn_end(self, written: Sequence[int]) -> int:
        """The first special token that the template writes after an assistant turn, else EOS."""
        if written:
            return written[0]
        if self.tokenizer.eos_token_id is None:
            what = "the tokenizer has no EOS token and its chat template ends an assistant turn with none, so a response could never end"
            raise UserError(what, where="model", fix="Set `eos_token` in the model's tokenizer_config.json.")
        return int(self.tokenizer.eos_token_id)

    def formatted(self, prompt: str) -> bool:
        """Whether a plain string is a formatted prompt: it has control tokens of the chat template, or ends with "Assistant:"."""
        cue = bool(self._cue) and prompt.rstrip().endswith(self._cue)
        return cue or any(token in prompt for token in self.template_tokens) or bool(_FORMATTED.search(prompt))

    def as_turns(self, prompt: str | Sequence[Message]) -> str | Sequence[Message]:
        """The prompt as the model reads it: a plain string that needs the chat template as one user turn, any other prompt unchanged."""
        if not isinstance(prompt, str) or not self.has_template or self.keeps_plain_prompts:
            return prompt
        return (Message("user", prompt),) if prompt.strip() and not self.formatted(prompt) else prompt

    def about_prompts(self, examples: Sequence[Example]) -> list[str]:
        """Lines about what a chat template does with plain prompts and system turns, or none."""
        if not self.has_template:
            return []
        system = sum(
            not isinstance(e.prompt, str) and any(turn.role == "system" for turn in e.prompt) for e in examples
        )
        lines = []
        if (
            system
            and not self.template.takes_system
            and self.takes(Example((Message("system", "Hi"), Message("user", "Hi")), ()))
        ):
            text = "The chat template leaves out the system turns of {n:,} records: --system join puts their text into the first user turn."
            lines += [t(text, system)]
        texts = [example.prompt for example in examples if isinstance(example.prompt, str) and example.prompt]
        if not texts:
            return lines
        kept = sum(isinstance(self.as_turns(text), str) for text in texts)
        if self.keeps_plain_prompts:
            return [
                *lines,
                t("{n:,} prompts are plain text and are used without the chat template (data.template: none).", kept),
            ]
        turns = (
            "{n:,} plain prompts become user turns of the chat template; data.template=none keeps the text as it is."
        )
        same = '{n:,} prompts are formatted already (control tokens, or "Assistant:" at the end) and stay as they are.'
        return [*lines, listed([t(turns, len(texts) - kept)] * (kept < len(texts)) + [t(same, kept)] * (kept > 0), " ")]

    @property
    def keeps_plain_prompts(self) -> bool:
        """Whether prompts that are plain text are read as they stand. The saved model remembers it."""
        return bool(self.tokenizer.init_kwargs.get(_SETTING) == "none")

    def keep_plain_prompts(self) -> None:
        """Read them so from now on."""
        self.tokenizer.init_kwargs[_SETTING] = "none"

    def learn_template(self, examples: Sequence[Example]) -> list[str]:
        """Give a model without chat template the one in which it learns these records; returns a line about it, or none.

        The saved model keeps it, so that every program asks it as it learned. Plain prompts are questions if their responses are texts of
        their own. If the responses go on in the text of the prompts, the model learns that.
        """
        if self.has_template:
            return []
        texts = [example for example in examples if isinstance(example.prompt, str)]
        if texts and self._go_on(texts):
            self.keep_plain_prompts()
        goes_on = self.keeps_plain_prompts and len(texts) == len(examples)
        self.tokenizer.chat_template = ("{{ bos_token }}" if self._adds_bos else "") + (TEXT if goes_on else PLAIN)
        self._read_template()
        if goes_on:
            return [
                t(
                    "The model has no chat template. It learns to go on with the text of a prompt, and keeps that as its template."
                )
            ]
        text = (
            "The model has no chat template. It learns conversations as `Human: ... Assistant: ...`, and keeps that as its template: "
            "chat_template=FILE.jinja sets another one."
        )
        return [t(text)]

    def _go_on(self, examples: Sequence[Example]) -> bool:
        """Whether most responses go on in the text of their prompts, with a space or a colon between them. Without responses: yes."""
        pairs = [
            (str(example.prompt), response.text)
            for example in examples
            if example.prompt
            for response in example.responses
        ]
        one_text = [
            before[-1] in " \n\t:\uff1a" or after[:1].isspace() or self.formatted(before) for before, after in pairs
        ]
        return 2 * sum(one_text) >= len(pairs)

    def _render(self, prompt: str | Sequence[Message], tools: Tools) -> str:
        """The text of the prompt up to where its response begins, with control tokens of messages hidden and one token for each image."""
        if images_in(prompt) and self.images is None:
            raise Refused("there are images, and this model reads text alone", "Use a vision-language model.")
        return prompt if isinstance(prompt, str) else self.template.prompt(prompt, tools)

    def _with_bos(self, ids: list[int]) -> list[int]:
        """One BOS at the start if the tokenizer or the template writes any. An empty prompt gets BOS, else the end-of-turn token."""
        start = self.turn_end if self.bos_id is None else self.bos_id
        rest = ids
        while rest[:1] == [start]:
            rest = rest[1:]
        return [start, *rest] if self._adds_bos or len(rest) < len(ids) or not ids else rest

    def end_with_answer(self, tokenizer: Any) -> None:
        """Let the chat template of `tokenizer`, a copy of this one, write all tokens of a conversation up to the end of its last answer.

        Other programs add no BOS token to what a template writes, and read the score of a reward model at its last token.
        """
        if not tokenizer.chat_template:
            tokenizer.chat_template, tokenizer.init_kwargs[_SETTING] = PLAIN, "none"
        after = self._around_turns()[2]
        question = self.template.content(Message("user", _QUESTION))
        written = tokenizer.apply_chat_template([{"role": "user", "content": question}], tokenize=False)
        end = str(tokenizer.convert_ids_to_tokens(self.turn_end))
        bos = "{{ bos_token }}" * (self._adds_bos and not written.startswith(tokenizer.bos_token))
        if after == end and not bos:
            return
        word = json.dumps(end, ensure_ascii=False)
        answered = f"whole.rpartition({word})[0] ~ {word}" if end in after else f"whole ~ {word}"
        around = lambda template: ENDING.format(template=bos + template.removesuffix("\n"), answered=answered)
        own = tokenizer.chat_template
        tokenizer.chat_template = (
            {name: around(text) for name, text in own.items()} if isinstance(own, dict) else around(own)
        )

    def _with_images(self, text: str, prompt: str | Sequence[Message]) -> tuple[str, PromptImages | None]:
        """The rendered text of a prompt with all tokens of its images, and these. Raises UserError for an image that cannot be read."""
        if isinstance(prompt, str) or not (files := images_in(prompt)):
            return text, None
        assert self.images is not None
        return self.images.expanded(text, files), PromptImages(self.images, text, files, tuple(prompt))

    def encode_prompt(self, prompt: str | Sequence[Message], tools: Tools = ()) -> PromptTokens:
        """Token ids of the prompt, as sampling and training use them. Raises UserError if the chat template refuses it."""
        try:
            text, images = self._with_images(self._render(self.as_turns(prompt), tools), prompt)
        except Refused as refused:
            raise self.template.error(refused) from None
        return PromptTokens(self.encode_text(text), images)

    def encode_text(self, text: str) -> list[int]:
        """Token ids of a text that the model goes on with as it stands, without a chat template."""
        return self._known(self._with_bos(self._control.encode(text)))

    def encode_between(self, turns: Sequence[Message]) -> list[int]:
        """Token ids from behind the end-of-turn token of a sampled answer to where the next one begins, with these turns between them.

        So a conversation goes on without a change to what was sampled, also where the template would rewrite it (drop thoughts, trim text).
        """
        try:
            return self._known(self._control.encode(self.template.after_answer(turns, self._ends)))
        except Refused as refused:
            raise UserError(refused.why, where="chat_template", fix=refused.fix) from None

    def join_system(self) -> None:
        """Read a system turn as the start of the first user turn, if the chat template takes none."""
        if self.has_template and not self.template.takes_system:
            self.template.join_system()

    def takes(self, example: Example) -> bool:
        """Whether the chat template can write the record's prompt."""
        try:
            self._render(self.as_turns(example.prompt), example.tools)
        except Refused:
            return False
        return True

    def readable(self, examples: Sequence[Example], on_error: OnError = "auto") -> tuple[list[Example], list[str]]:
        """The records whose prompts the chat template can write, and a line about the others.

        Raises UserError if there are more of these than `on_error` allows.
        """
        kept, refused = list[Example](), list[Example]()
        for example in examples:
            (kept if self.takes(example) else refused).append(example)
        if not refused:
            return kept, []
        self._require_few(refused, len(examples), on_error)
        places = ", ".join(map(self._place, refused[:3])) + (" ..." if len(refused) > 3 else "")
        return kept, [
            t(
                "{n:,} of {all:,} prompts are left out: {why} ({places}).",
                len(refused),
                len(examples),
                meaning(REFUSED),
                places,
            )
        ]

    def _refusal(self, example: Example) -> Refused:
        """Why the chat template refuses a record that it does refuse."""
        for turn in split_turns(example):
            try:
                self._texts(turn)
            except Refused as refused:
                return refused
        raise AssertionError(f"{example.where}: the template refuses no turn of this record")

    def _place(self, example: Example) -> str:
        """Where a refused record is, with the turn."""
        refused = self._refusal(example)
        at = self.template.refused_turn(refused)
        return f"{example.where or example.id}" + (
            "" if at is None else t(" turn {at} ({role})", at + 1, refused.turns[at].role)
        )

    def _require_few(self, refused: Sequence[Example], total: int, on_error: OnError) -> None:
        """Raise UserError if more records are refused than `on_error` allows, or all."""
        if may_drop(len(refused), total, on_error):
            return
        error = self.template.error(self._refusal(refused[0]))
        share = t("{n:,} of {total:,} records: ", len(refused), total) if total > 1 else ""
        skip = t(" Or {skip}.", SKIP) if len(refused) < total else ""
        raise UserError(share + error.what, where=refused[0].where, fix=error.fix + skip)

    def encode(
        self, example: Example, max_length: int | None, counts: TokenizedCounts | None = None
    ) -> TokenizedRecord | str:
        """The record with its tokens, or the reason why it has none (a key of `REASONS`). `counts` counts its truncated responses.

        Truncation keeps the start; a truncated response gets no end-of-turn token.
        """
        counts = counts or TokenizedCounts()
        example = replace(example, responses=tuple(map(self.template.spoken, example.responses)))
        try:
            text, bodies = self._texts(example)
            text, images = self._with_images(text, example.prompt)
        except Refused:
            return REFUSED
        except BrokenImage:
            return "bad_image"
        except UserError as error:
            raise UserError(error.what, where=example.where, fix=error.fix) from None
        alone = self._control.encode(text)
        prompt = self._with_bos(alone)
        limit = None if max_length is None else max_length - len(prompt)
        if limit is not None and limit <= 0:
            return "prompt_too_long"
        responses, finished = [], []
        for response, body in zip(example.responses, bodies, strict=True):
            if body is None:
                return "text_after_turn_end"
            ids = self._continuation(text, alone, body, counts)
            ended = self.template.writes(response) and ids[-1] in self.special
            if response.finished and not ended:
                ids = [*ids, self.turn_end]
            fits = limit is None or len(ids) <= limit
            counts.truncated += not fits
            responses.append(np.asarray(self._known(ids[:limit]), dtype=np.int64))
            finished.append(response.finished and fits)
        if any(len(r) == 0 for r in responses):
            return "no_response_tokens"
        return TokenizedRecord(
            id=example.id,
            where=example.where,
            prompt=np.asarray(self._known(prompt), dtype=np.int64),
            responses=tuple(responses),
            finished=tuple(finished),
            step_labels=step_labels(example, responses, self.decode)
            if any(r.steps for r in example.responses)
            else None,
            images=images,
            **judgements(example),
        )

    def _known(self, ids: list[int]) -> list[int]:
        """The ids. Raises UserError for one that the model has no embedding for."""
        if self.embeddings is not None and ids and max(ids) >= self.embeddings:
            token = self.tokenizer.convert_ids_to_tokens(max(ids))
            what = "the tokenizer has {n:,} tokens and the model embeddings for {embeddings:,}, without {token!r}"
            fix = "Save the model after `model.resize_token_embeddings(len(tokenizer))`, or use the tokenizer that it was trained with."
            raise UserError(t(what, len(self.tokenizer), self.embeddings, token), where="model", fix=fix)
        return ids

    def _texts(self, example: Example) -> tuple[str, list[str | None]]:
        """The text of the prompt, and what follows it for each response; None if there is another turn in a response."""
        turns = self.as_turns(example.prompt)
        text = self._render(turns, example.tools)
        thinks = any(thoughts.thinks(r.text) or self.template.writes(r) for r in example.responses)
        if thinks and not isinstance(turns, str) and thoughts.ends_with_thought(text):
            text = self.template.prompt(turns, example.tools, thinking=True)
        return text, [self._body(example, turns, text, response) for response in example.responses]

    def _body(self, example: Example, turns: str | Sequence[Message], text: str, response: Response) -> str | None:
        """What follows `text`, the rendered prompt, for this response; None if there is another turn in it."""
        if self.template.writes(response):
            return self.template.response(text, turns, example.tools, response)
        said = self.without_end(response.text)
        if self._next_turn.search(said):
            return None
        if not isinstance(turns, str):
            said = (
                said.removeprefix(" ") if isinstance(example.prompt, str) else said
            )  # after plain text a response begins with a space
            said = self._lead + thoughts.behind(text, said, finished=response.finished)
        return self._control.hide(said)

    def sampled_text(self, prompt: str | Sequence[Message], ids: Sequence[int], end: int | None = None) -> str:
        """What a model wrote, up to the place `end`. Where it goes on in a plain text, the space before its first word stays."""
        text = whole_letters(self.decode(ids))
        if not prompt or not isinstance(self.as_turns(prompt), str):
            return text[:end].strip()
        before = self.encode_text(str(prompt))[-PROMPT_END:]
        whole = whole_letters(self.decode([*before, *ids]))[
            len(self.decode(before)) :
        ]  # alone, some tokenizers drop the first space
        return whole[: None if end is None else end + len(whole) - len(text)].rstrip()

    def without_end(self, text: str) -> str:
        """The text of a response without end-of-turn tokens written at its end, which some data sets have."""
        return self._last_ends.sub("", text)

    def text_of(self, example: Example, response: Response) -> str:
        """The text that is trained for this response, without its end-of-turn token and spaces around it."""
        spoken = self.template.spoken(response)
        body = self._texts(replace(example, responses=(spoken,)))[1][0] or ""
        if not self.template.writes(spoken):
            return self._control.show(body).strip()
        ids = self._control.encode(body)
        return self.decode(ids[:-1] if ids[-1] in self.special else ids, special=True).strip()

    def _continuation(self, text: str, alone: list[int], body: str, counts: TokenizedCounts) -> list[int]:
        """Token ids of `body` after `text`, whose own ids are `alone`.

        Together they may give other ids at the end of `text`, which at inference is fixed before the response begins. Then `body` is
        tokenised separately.
        """
        together = self._control.encode(text + body)
        if together[: len(alone)] == alone:
            return together[len(alone) :]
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
        """The records with their tokens; those that give none are dropped with the reason.

        `keep` returns the part of a record that is used, or why none is. With `every_turn` the assistant turns of prompts are trained on
        too, and a text without a prompt as a whole. Raises UserError if the chat template refuses more records than `on_error` allows.
        """
        data = data if isinstance(data, Dataset) else Dataset(tuple(data), "records")
        counts, kept, dropped, refused = TokenizedCounts(), list[Example](), list[Dropped](), list[Example]()
        tokenized = list[TokenizedRecord]()
        for example in data.examples:
            if every_turn and not example.prompt:
                records = self._pieces(example, max_length, keep)
            else:
                records = self._tokenized(split_turns(example) if every_turn else [example], max_length, keep, counts)
            if records == REFUSED:
                refused.append(example)
            elif isinstance(records, str):
                dropped.append(Dropped(example.where or example.id, records))
            else:
                tokenized += records
                kept.append(example)
        if refused:
            self._require_few(refused, len(data.examples), on_error)
            dropped += [
                Dropped(self._place(example) if n < PLACES else example.where, REFUSED)
                for n, example in enumerate(refused)
            ]
        if counts.separate:
            warning = "%d responses were tokenised apart from their prompts, because together the prompts' last tokens would change"
            log.warning(warning, counts.separate)
        whole = replace(data, examples=tuple(kept), dropped=(*data.dropped, *dropped))
        return replace(whole, tokenized=tokenized, truncated=counts.truncated)

    def _tokenized(
        self,
        turns: Sequence[Example],
        max_length: int | None,
        keep: Callable[[TokenizedRecord], TokenizedRecord | str],
        counts: TokenizedCounts,
    ) -> list[TokenizedRecord] | str:
        """One record with its tokens, given as a record for each turn, or why it is dropped.

        Turns beyond `max_length` are cut off like tokens. Any other fault in a turn drops the whole record.
        """
        if _of_pictures(turns[-1]):
            return "has_images"
        tokenized, beyond = [], 0
        for turn in turns:
            record = self.encode(turn, max_length, counts)
            if isinstance(record, TokenizedRecord):
                told = without_equal(record)
                kept = keep(told)
                record = "equal_responses" if isinstance(kept, str) and told is not record else kept
            if isinstance(record, TokenizedRecord):
                tokenized.append(record)
            elif record == "prompt_too_long":
                beyond += 1
            else:
                return record
        if not tokenized:
            return "prompt_too_long"
        counts.truncated += beyond
        return join_turns(tokenized)

    def _pieces(
        self, example: Example, max_length: int | None, keep: Callable[[TokenizedRecord], TokenizedRecord | str]
    ) -> list[TokenizedRecord] | str:
        """The pieces of a text without a prompt with their tokens, or why it is dropped. Its loss is that of plain language modelling.

        The first token is not predicted, unless the tokenizer writes BOS before it. A long text is divided, and each piece begins with the
        last token of the one before.
        """
        record = self.encode(example, None)
        record = record if isinstance(record, str) else keep(record)
        if isinstance(record, str):
            return record
        ids = np.concatenate([record.prompt, *record.responses])[not self._adds_bos :]
        size = max_length or len(ids)
        if min(size, len(ids)) < 2:
            return "no_response_tokens"
        starts = range(0, len(ids) - 1, size - 1)
        cut = lambda at: replace(
            record, prompt=ids[at : at + 1], responses=(ids[at + 1 : at + size],), finished=(at == starts[-1],)
        )
        return [cut(at) for at in starts]

    def decode(self, ids: Sequence[int], *, special: bool = False) -> str:
        """Text of these ids, without special tokens unless asked."""
        return self.tokenizer.decode(list(ids), skip_special_tokens=not special)


def learned_text(model: Path, has_template: bool) -> bool:
    """Whether the model in this folder, which a release until 82972ff has trained, learned prompts that are plain text as they stand.

    Release a55290e never used the chat template for them, and wrote that down nowhere. Its data tell, or if they are gone, its habit.
    Later ones did so where a model has no template, and left it without one.
    """
    try:
        run = read_manifest(model.parent)
    except UserError:  # a file of another program
        return False
    data = {} if run is None or run.rules > 1 else run.config.get("data", {})
    if not data or "template" in data:
        return not has_template and (bool(data) or is_ours(model))
    from preftune.data import formats  # only for these few models

    try:
        examples = formats.read(data["path"], format=data["format"], on_error="skip", limit=20).examples
    except UserError:
        return True
    return any(isinstance(example.prompt, str) for example in examples)


def split_turns(example: Example) -> list[Example]:
    """A record for each assistant turn of the conversation, the response last, each with everything before it as its prompt.

    Assistant turns of the prompt are finished and unjudged. One at the very start, without text, or with OpenAI's `weight: 0` is left out.
    """
    if isinstance(example.prompt, str):
        return [example]
    history = [
        (k, Response(turn.content, extra=turn.extra))
        for k, turn in enumerate(example.prompt)
        if k and _is_trained(turn)
    ]
    return [
        *(
            replace(example, prompt=example.prompt[:k], responses=(response,), comparisons=())
            for k, response in history
        ),
        example,
    ]


def _is_trained(turn: Message) -> bool:
    return (
        turn.role == "assistant"
        and bool(turn.content.strip() or "tool_calls" in turn.extra)
        and turn.extra.get("weight") != 0
    )


def _of_pictures(example: Example) -> bool:
    """Whether the responses are only the names of image files, which the prompt does not speak of."""
    texts = [response.text.strip() for response in example.responses]
    prompt = example.prompt if isinstance(example.prompt, str) else " ".join(turn.content for turn in example.prompt)
    return bool(texts) and all(PICTURE_FILE.fullmatch(text) and text.rpartition("/")[2] not in prompt for text in texts)
