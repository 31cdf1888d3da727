"""Tokenization of whole datasets: conversations split by turn, plain texts in chunks, and rejected records."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from itertools import chain
from typing import Protocol

import numpy as np

from preftune.config.choices import OnError
from preftune.data.dataset import SKIP_HINT, Dataset, DroppedRow, may_drop_rows
from preftune.data.packing.template import ChatTemplate, ChatTemplateError
from preftune.data.packing.tokenized_record import TokenizedRecord, join_turns, tie_identical_responses
from preftune.data.packing.trajectories import has_trajectories, split_into_steps
from preftune.data.reasons import TEMPLATE_REFUSED, get_reason_meaning
from preftune.data.records import Example, Message, Response
from preftune.data.tables.values import IMAGE_FILE_NAME
from preftune.errors import UserError
from preftune.language import t
from preftune.utils.console import progress_console
from preftune.utils.progress import meter

log = logging.getLogger(__name__)

MAX_DETAILED_REJECTIONS = 5
"""Number of rejected records that are reported with the offending turn."""
MIN_RECORDS_WITH_PROGRESS = 2000


@dataclass
class TokenizedCounts:
    """Counts collected while tokenizing responses."""

    truncated: int = 0
    """Responses truncated to `max_length`."""
    separate: int = 0
    """Responses tokenized separately, because joint tokenization would change the prompt's last tokens."""


class RecordEncoder(Protocol):
    """The part of `ChatTokenizer` that this module uses."""

    template: ChatTemplate
    adds_bos: bool

    def takes(self, example: Example) -> bool: ...
    def render_record(self, example: Example) -> object: ...
    def encode(
        self, example: Example, max_length: int | None, counts: TokenizedCounts | None = None
    ) -> TokenizedRecord | str: ...


def tokenize_records(
    chat: RecordEncoder,
    data: Dataset | Iterable[Example],
    max_length: int | None,
    keep: Callable[[TokenizedRecord], TokenizedRecord | str],
    every_turn: bool,
    on_error: OnError,
) -> Dataset:
    """Tokenize records, and drop with a reason those that cannot be tokenized. See `ChatTokenizer.tokenize`."""
    if not isinstance(data, Dataset):
        data = Dataset(tuple(data), "records")
    counts = TokenizedCounts()
    kept: list[Example] = []
    reasons: list[tuple[Example, str]] = []
    tokenized: list[TokenizedRecord] = []
    total = len(data.examples)
    is_long = total >= MIN_RECORDS_WITH_PROGRESS and os.environ.get("RANK", "0") == "0"
    with meter(progress_console(), t("records tokenized"), total) if is_long else nullcontext() as progress:
        for done, example in enumerate(data.examples, 1):
            outcome = tokenize_example(chat, example, max_length, keep, every_turn, counts)
            if isinstance(outcome, str):
                reasons.append((example, outcome))
            else:
                tokenized += outcome
                kept.append(example)
            if progress is not None:
                progress.at(done)
    dropped = list_dropped_rows(chat, reasons, total, on_error)
    warn_of_separate_responses(counts.separate)
    return replace(
        data,
        examples=tuple(kept),
        dropped=(*data.dropped, *dropped),
        tokenized=tokenized,
        truncated=counts.truncated,
    )


def tokenize_example(
    chat: RecordEncoder,
    example: Example,
    max_length: int | None,
    keep: Callable[[TokenizedRecord], TokenizedRecord | str],
    every_turn: bool,
    counts: TokenizedCounts,
) -> list[TokenizedRecord] | str:
    """Return the tokenized records of one example, or the reason to drop it."""
    if every_turn and not example.prompt:
        return _tokenize_plain_text(chat, example, max_length, keep)
    turns = split_turns(example) if every_turn else [example]
    return _tokenize_conversation(chat, turns, max_length, keep, counts)


def list_dropped_rows(
    chat: RecordEncoder, reasons: Sequence[tuple[Example, str]], total: int, on_error: OnError
) -> list[DroppedRow]:
    """Return a row for each dropped example. Raises `UserError` if the template rejects more than `on_error` allows."""
    dropped = []
    refused = []
    for example, reason in reasons:
        if reason == TEMPLATE_REFUSED:
            refused.append(example)
        else:
            dropped.append(DroppedRow(example.where or example.id, reason))
    if refused:
        _check_rejection_limit(chat, refused, total, on_error)
    for index, example in enumerate(refused):
        place = _locate_rejection(chat, example) if index < MAX_DETAILED_REJECTIONS else example.where
        dropped.append(DroppedRow(place, TEMPLATE_REFUSED))
    return dropped


def warn_of_separate_responses(count: int) -> None:
    """Log `TokenizedCounts.separate`, unless it is 0."""
    if count:
        log.warning(
            "%d responses were tokenized separately from their prompts, "
            "because joint tokenization would change the prompts' last tokens",
            count,
        )


def _tokenize_conversation(
    chat: RecordEncoder,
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
        record = chat.encode(turn, max_length, counts)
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
    chat: RecordEncoder,
    example: Example,
    max_length: int | None,
    keep: Callable[[TokenizedRecord], TokenizedRecord | str],
) -> list[TokenizedRecord] | str:
    """Tokenize a text without a prompt for plain language modelling, or return the reason to drop it.

    The first token is not predicted unless the tokenizer adds BOS before it. A long text is split into chunks, each
    of which begins with the last token of the previous one.
    """
    record = chat.encode(example, None)
    if not isinstance(record, str):
        record = keep(record)
    if isinstance(record, str):
        return record
    ids = np.concatenate([record.prompt, *record.responses])
    if not chat.adds_bos:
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


def select_renderable(
    chat: RecordEncoder, examples: Sequence[Example], on_error: OnError
) -> tuple[list[Example], list[str]]:
    """Return the records whose prompts the chat template can render, and a notice about the others."""
    kept: list[Example] = []
    refused: list[Example] = []
    for example in examples:
        if chat.takes(example):
            kept.append(example)
        else:
            refused.append(example)
    if not refused:
        return kept, []
    _check_rejection_limit(chat, refused, len(examples), on_error)
    places = ", ".join(_locate_rejection(chat, example) for example in refused[:3])
    if len(refused) > 3:
        places += " ..."
    text = "{n:,} of {all:,} prompts are left out: {why} ({places})."
    return kept, [t(text, len(refused), len(examples), get_reason_meaning(TEMPLATE_REFUSED), places)]


def _refusal(chat: RecordEncoder, example: Example) -> ChatTemplateError:
    """Return the template's error for a record that it is known to reject."""
    turns = split_turns(example)
    if has_trajectories(example):
        turns[-1:] = chain.from_iterable(split_into_steps(example))
    for turn in turns:
        try:
            chat.render_record(turn)
        except ChatTemplateError as refused:
            return refused
    raise AssertionError(f"{example.where}: the template refuses no turn of this record")


def _locate_rejection(chat: RecordEncoder, example: Example) -> str:
    """Return the location of a rejected record, with the offending turn."""
    refused = _refusal(chat, example)
    index = chat.template.find_rejected_turn(refused)
    place = example.where or example.id
    if index is None:
        return place
    return place + t(" turn {at} ({role})", index + 1, refused.turns[index].role)


def _check_rejection_limit(chat: RecordEncoder, refused: Sequence[Example], total: int, on_error: OnError) -> None:
    """Raise `UserError` if all records are rejected, or more than `on_error` allows."""
    if may_drop_rows(len(refused), total, on_error):
        return
    error = chat.template.error(_refusal(chat, refused[0]))
    share = t("{n:,} of {total:,} records: ", len(refused), total) if total > 1 else ""
    skip = t(" Or {skip}.", SKIP_HINT) if len(refused) < total else ""
    raise UserError(share + error.what, where=refused[0].where, fix=error.fix + skip)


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
