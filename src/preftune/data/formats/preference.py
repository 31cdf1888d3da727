"""Preference formats (DPO, reward modeling): chosen and rejected pairs, or one chosen and several rejected."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from preftune.data.formats.fields import Row, need, need_list, prompt_in, ranking
from preftune.data.formats.turns import (
    Prompt,
    as_turns,
    last_turns,
    messages,
    prompt_of,
    response_of,
    turn_fields,
    without_response,
)
from preftune.data.reasons import RowError
from preftune.data.records import Example, Message

_PAIR = ("chosen", "rejected")


def trl_preference(row: Row) -> Example:
    """Parse TRL's `prompt`, `chosen` and `rejected`, as strings or lists of messages.

    Messages may include the prompt.
    """
    prompt = prompt_of(row["prompt"]) if "prompt" in row else ()
    return _preferred(row, prompt, ("prompt", *_PAIR), *need(row, *_PAIR))


def chat_preference(row: Row) -> Example:
    """Parse ShareGPT and axolotl pairs: `conversations` or `messages`, and responses as turns or strings."""
    field = "conversations" if "conversations" in row else "messages"
    turns, chosen, rejected = need(row, field, *_PAIR)
    prompt = messages(turns)
    replies = [*_alternatives(chosen), *_alternatives(rejected)]
    if _alone(replies):
        prompt = without_response(prompt, (response_of(reply) for reply in replies))
    return _preferred(row, prompt, (field, *_PAIR), chosen, rejected)


def is_swift(row: Row) -> bool:
    """Return whether the row has ms-swift's rejected response."""
    return any(row.get(name) for name in ("rejected_response", "rejected_messages"))


def swift_preference(row: Row) -> Example:
    """Parse an ms-swift pair.

    `messages` end with the chosen response; the other is `rejected_response` or ends `rejected_messages`.
    """
    turns = need_list(row["messages"], "messages")
    rejected = row.get("rejected_response") or row.get("rejected_messages")
    used = ("messages", "rejected_response", "rejected_messages")
    if not _alone(_alternatives(rejected)):
        return _preferred(row, (), used, turns, rejected)
    prompt, chosen = last_turns([messages(turns)])
    responses = [response_of(reply) for reply in _alternatives(rejected)]
    return ranking(row, prompt, chosen, responses, used, meta=turn_fields(turns))


def are_conversations(row: Row) -> bool:
    """Return whether `chosen` and `rejected` are conversations; `rejected` may have several. Nulls are ignored."""
    conversations = []
    for name in _PAIR:
        if row[name] is not None:
            conversations += _alternatives(row[name])
    return bool(conversations) and all(map(_is_turn_list, conversations))


def _is_turn_list(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(turn, Mapping | None) for turn in value)


def alpaca_preference(row: Row) -> Example:
    """Parse Alpaca with `chosen` and `rejected` instead of `output`."""
    prompt, used = prompt_in(row, "instruction")
    return _preferred(row, prompt, (*used, *_PAIR), *need(row, *_PAIR))


def _preferred(row: Row, prompt: Prompt, used: Sequence[str], chosen: Any, rejected: Any) -> Example:
    """Build a record from one or several chosen and rejected responses, or from conversations that end with them."""
    better = _alternatives(chosen)
    worse = _alternatives(rejected)
    if not better or not worse or [] in (*better, *worse):
        raise RowError("empty_response", "a list of responses or turns is empty")
    if _alone([*better, *worse]):
        if not prompt:
            raise RowError("empty_prompt")
        chosen = [response_of(reply, row.get("prompt")) for reply in better]
        rejected = [response_of(reply, row.get("prompt")) for reply in worse]
        return ranking(row, prompt, chosen, rejected, used)
    opening, responses = last_turns([messages(reply) for reply in (*better, *worse)])
    turns = as_turns(prompt)
    first_conversation = (*opening, Message("assistant", responses[0].text, responses[0].extra))
    if all(turn in first_conversation for turn in turns):  # ultrafeedback_binarized gives the prompt twice
        prompt = opening
    elif all(turn in turns for turn in opening):
        prompt = turns
    else:
        prompt = turns + opening
    return ranking(row, prompt, responses[: len(better)], responses[len(better) :], used, meta=turn_fields(better[0]))


def _alternatives(value: Any) -> list[Any]:
    """Return the responses of a field: several if it is a list of texts or of conversations, else one."""
    if isinstance(value, list) and all(isinstance(item, str | list) for item in value):
        return value
    return [value]


def _alone(responses: list[Any]) -> bool:
    """Return whether these are responses without their prompts."""
    return not any(isinstance(response, list) and len(response) > 1 for response in responses)
