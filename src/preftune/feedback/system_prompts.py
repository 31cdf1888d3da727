"""Apply a deployed model's system prompt to a request, and to a logged prompt in a comparison."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import dropwhile
from typing import Any

from preftune.data.formats.identity import record_id
from preftune.data.formats.turns import as_turns
from preftune.data.records import RETRIEVAL_KEY, Example, Message

SYSTEM_ROLES = ("system", "developer")


def apply_system_prompt(turns: Sequence[Mapping[str, Any]], system_prompt: str) -> list[Any]:
    """Return a request's turns with `system_prompt` in place of their leading system turns. Empty changes nothing.

    Call this before retrieved context is added.
    """
    if not system_prompt:
        return list(turns)
    conversation = dropwhile(lambda turn: turn.get("role") in SYSTEM_ROLES, turns)
    return [{"role": "system", "content": system_prompt}, *conversation]


def get_system_prompt(example: Example) -> str:
    """Return a record's system prompt without the retrieved passages, or an empty string."""
    turns = as_turns(example.prompt)
    if not turns or turns[0].role != "system":
        return ""
    if RETRIEVAL_KEY in turns[0].extra:
        return str(turns[0].extra[RETRIEVAL_KEY]["before"])
    return turns[0].content


def replace_system_prompt(example: Example, system_prompt: str) -> Example:
    """Return the record with another system prompt, or with none. Retrieved passages stay."""
    turns = as_turns(example.prompt)
    conversation = tuple(dropwhile(lambda turn: turn.role in SYSTEM_ROLES, turns))
    content = system_prompt
    extra = {}
    if turns and RETRIEVAL_KEY in turns[0].extra:
        context = turns[0].content.removeprefix(get_system_prompt(example)).lstrip("\n")
        content = "\n\n".join(filter(None, [system_prompt, context]))
        extra = {RETRIEVAL_KEY: {**turns[0].extra[RETRIEVAL_KEY], "before": system_prompt}}
    system_turns = (Message("system", content, extra),) if content or extra else ()
    changed = replace(example, prompt=(*system_turns, *conversation))
    return replace(changed, id=record_id(changed))
