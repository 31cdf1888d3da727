"""Mask the personal data in an end user's conversation before it is exported, annotated or trained on.

The log keeps the original text, for administrators. The team's own contact details are not masked in answers, or a
model would learn to say `[PHONE]`: they are the values in retrieved passages, and those that a reviewer wrote.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import replace
from typing import Any

from sqlalchemy import Connection, select

from preftune.data.records import RETRIEVAL_KEY
from preftune.feedback.exchanges import Exchange
from preftune.feedback.new_items import Item
from preftune.feedback.personal_data import find_personal_data, mask_text
from preftune.feedback.schema import exchanges

Turns = Sequence[Mapping[str, Any]]


def load_team_values(connection: Connection) -> frozenset[str]:
    """Return the keys of the contact details that reviewers wrote into corrections, and not from the chat."""
    keys: set[str] = set()
    texts = (exchanges.c.messages, exchanges.c.answer, exchanges.c.comment, exchanges.c.correction)
    is_corrected = (exchanges.c.updated > 0, exchanges.c.review == "corrected")  # only the first has an index
    query = select(exchanges.c.reviewed_answer, *texts).where(*is_corrected)
    for row in connection.execute(query):
        written = _find_keys([row.reviewed_answer])
        if written:
            keys |= written - _find_keys([*(turn["content"] for turn in row.messages), *row[2:]])
    return frozenset(keys)


def mask_exchange(exchange: Exchange, team_values: Set[str] = frozenset()) -> Exchange:
    """Return the exchange with its personal data masked. `team_values` is the result of `load_team_values`."""
    public = team_values | _find_passage_values(exchange.messages)
    return replace(
        exchange,
        messages=mask_turns(exchange.messages, public),
        answer=mask_text(exchange.answer, public),
        comment=exchange.comment and mask_text(exchange.comment, public),
        correction=exchange.correction and mask_text(exchange.correction, public),
        reviewed_answer=exchange.reviewed_answer and mask_text(exchange.reviewed_answer, public),
    )


def mask_item(item: Item, team_values: Set[str] = frozenset()) -> Item:
    """Return an annotation item that was made from a conversation, with its personal data masked."""
    if isinstance(item.prompt, str):
        public = team_values
        prompt: Any = mask_text(item.prompt)
    else:
        public = team_values | _find_passage_values(item.prompt)
        prompt = mask_turns(item.prompt, public)
    return item._replace(prompt=prompt, responses=[(mask_text(text, public), model) for text, model in item.responses])


def mask_annotation_value(value: Mapping[str, Any], item: Item, team_values: Set[str]) -> dict[str, Any]:
    """Mask what an annotator's answer copied from the unmasked `item`. What they added is the team's own text."""
    masked = dict(value)
    for name in ("text", "correction"):
        if value.get(name):
            masked[name] = mask_copied_values(value[name], item, team_values)
    return masked


def mask_copied_values(text: str, item: Item, team_values: Set[str]) -> str:
    """Mask the personal data in an annotator's text that `mask_item` masks in `item`."""
    written = _find_keys([text])
    if not written:
        return text
    hidden = _find_keys(_list_texts(item)) - _find_keys(_list_texts(mask_item(item, team_values)))
    return mask_text(text, written - hidden)


def _list_texts(item: Item) -> list[str]:
    prompt = [item.prompt] if isinstance(item.prompt, str) else [turn["content"] for turn in item.prompt]
    return [*prompt, *(text for text, _ in item.responses)]


def mask_turns(turns: Turns, public: Set[str] = frozenset()) -> list[dict[str, Any]]:
    """Mask a stored prompt. A user's turn is masked in full, so that it has only one masked form."""
    masked = []
    for turn in turns:
        kept = frozenset() if turn["role"] == "user" else public
        new = {**turn, "content": mask_text(turn["content"], kept)}
        if RETRIEVAL_KEY in turn:  # it has a copy of the system prompt
            context = turn[RETRIEVAL_KEY]
            new[RETRIEVAL_KEY] = {**context, "before": mask_text(context.get("before", ""), kept)}
        masked.append(new)
    return masked


def _find_passage_values(turns: Turns) -> set[str]:
    if not turns or RETRIEVAL_KEY not in turns[0]:
        return set()
    system_prompt = turns[0][RETRIEVAL_KEY].get("before", "")
    return _find_keys([turns[0]["content"].removeprefix(system_prompt)])


def _find_keys(texts: Iterable[str | None]) -> set[str]:
    return {value.key for text in texts if text for value in find_personal_data(text)}
