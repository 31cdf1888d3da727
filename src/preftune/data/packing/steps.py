"""Steps of a solution and segments of a text: where they end, in characters and in tokens."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Literal

import numpy as np

from preftune.data.packing.thoughts import first_tag
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example, Response, StepLabel
from preftune.errors import UserError
from preftune.language import t

Per = Literal["sentence", "line", "clause"]
_SEGMENT_END = {"sentence": r"[.!?]+(?=\s|$)|\n+", "clause": r"[,;:.!?]+(?=\s|$)|\n+", "line": r"\n+"}


def segment_ends(text: str, per: str) -> list[int]:
    """End of each segment in characters, exclusive. Each holds more than white space, and the last one ends with the text."""
    places = [match.end() for match in re.finditer(_SEGMENT_END[per], text)]
    if not places or places[-1] < len(text):
        places.append(len(text))
    ends, start = [], 0
    for place in places:
        if text[start:place].strip():
            ends.append(place)
            start = place
    if ends and not text[start:].strip():
        ends[-1] = len(text)
    return ends


def step_ends(response: Response, where: str = "") -> list[int]:
    """End of each labelled step in the response's text, in characters. Raises UserError if the text does not have them in this order."""
    ends, at = [], 0
    for number, step in enumerate(response.steps, start=1):
        start = response.text.find(step.text, at)
        if start < 0:
            raise UserError(
                t("step {number} is not in the response's text after the steps before it", number), where=where
            )
        at = start + len(step.text)
        ends.append(at)
    return ends


def last_tokens(
    ids: Sequence[int], decode: Callable[[Sequence[int]], str], text: str, ends: Sequence[int]
) -> list[int]:
    """Index of the token that completes each piece of `text` ending at `ends` (characters); -1 for one that the tokens do not reach.

    White space is not counted, since a tokenizer may add or remove it at the start. There the tokens may also have another tag of a thought
    than the text, where the prompt has opened one.
    """
    visible = lambda part: len("".join(part.split()))
    more = visible(first_tag(decode(ids))) - visible(first_tag(text))
    tokens, low = [], 0
    for end in ends:
        wanted, high = visible(text[:end]) + more, len(ids)
        if visible(decode(ids)) < wanted:
            tokens.append(-1)
            continue
        while low < high:  # the smallest number of tokens whose text has these characters
            middle = (low + high) // 2
            low, high = (low, middle) if visible(decode(ids[:middle])) >= wanted else (middle + 1, high)
        tokens.append(low - 1)
    return tokens


def step_labels(
    example: Example, ids: Sequence[np.ndarray], decode: Callable[[Sequence[int]], str]
) -> tuple[np.ndarray, ...]:
    """`TokenizedRecord.step_labels` of a record, from the token ids of its responses. Steps that were cut off are left out."""
    marked = []
    for response, own in zip(example.responses, ids, strict=True):
        values = np.full(len(own), np.nan)
        for step, at in zip(
            response.steps,
            last_tokens(own.tolist(), decode, response.text, step_ends(response, example.where)),
            strict=True,
        ):
            if at >= 0 and step.label is not None:
                values[at] = step.label
        marked.append(values)
    return tuple(marked)


def at_ends(
    record: TokenizedRecord, example: Example, decode: Callable[[Sequence[int]], str], per: str
) -> TokenizedRecord:
    """The record with a loss mask that is True on the last token of every segment of its responses."""
    masks = []
    for ids, response in zip(record.responses, example.responses, strict=True):
        mask = np.zeros(len(ids), dtype=bool)
        reached = [
            at for at in last_tokens(ids.tolist(), decode, response.text, segment_ends(response.text, per)) if at >= 0
        ]
        mask[reached or [len(ids) - 1]] = True
        masks.append(mask)
    return replace(record, loss_mask=tuple(masks))


def steps_of_spans(response: Response, kinds: Sequence[str], per: str) -> Response:
    """The response with its segments as steps: wrong where a span of one of these kinds overlaps the segment, right elsewhere."""
    ends = segment_ends(response.text, per)
    errors = [span for span in response.spans if span.attribute in kinds and span.value > 0]
    steps = [
        StepLabel(
            response.text[start:end].strip(),
            -1.0 if any(span.start < end and start < span.end for span in errors) else 1.0,
        )
        for start, end in zip([0, *ends], ends, strict=False)
    ]
    return replace(response, steps=tuple(steps))
