"""Importer for Open WebUI's exports of chats and of feedback.

An entry of the feedback export has a snapshot of the chat that was taken before its thumb was saved, so the thumb comes
from the entry's `data`. Thumbs inside snapshots may have been changed or deleted since, and are ignored.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from preftune.data.formats.open_webui import find_chat, is_export
from preftune.feedback.importers.chat_tree import ChatMessage, ChatTree, join_comment

Row = Mapping[str, Any]
NAME = "Open WebUI"
SOURCE = "open-webui"
NO_SNAPSHOT = "the feedback has no copy of its chat"
_DETAILS_BLOCK = re.compile(r'<details\s+type="(\w+)".*?</details>\s*', re.DOTALL)
"""How reasoning and tool calls are written into a message's `content`."""


def is_row(row: Row) -> bool:
    """Return whether a row is a chat or a feedback entry of Open WebUI."""
    return is_export(row) or _is_feedback(row)


def _is_feedback(row: Row) -> bool:
    return row.get("type") == "rating" and isinstance(row.get("data"), Mapping) and "user_id" in row


def read(rows: Sequence[Row]) -> Iterator[ChatTree | str]:
    """Yield each chat once, with the messages of all its snapshots and the newest thumb of each answer."""
    chats: dict[Any, ChatTree] = {}
    thumbs: dict[tuple[Any, str], Row] = {}
    for number, row in enumerate(sorted(rows, key=lambda row: row.get("updated_at") or 0)):
        is_feedback = row.get("type") == "rating"
        if "history" not in find_chat(row):
            yield NO_SNAPSHOT
            continue
        chat = _parse_chat(row, is_feedback)
        key = chat.id or number
        if is_feedback:
            rated = str(row["meta"]["message_id"])
            thumbs[key, rated] = row["data"]
            if rated not in chat.messages:
                yield NO_SNAPSHOT
        if key in chats:
            chat = replace(chat, messages={**chats[key].messages, **chat.messages})
        chats[key] = chat
    for key, chat in chats.items():
        messages = {
            name: _with_thumb(message, thumbs[key, name]) if (key, name) in thumbs else message
            for name, message in chat.messages.items()
        }
        yield replace(chat, messages=messages)


def _parse_chat(row: Row, is_feedback: bool) -> ChatTree:
    chat = find_chat(row)
    messages = {}
    for key, node in chat["history"]["messages"].items():
        message = _parse_message(key, node)
        messages[key] = message if is_feedback else _with_thumb(message, node.get("annotation") or {})
    chat_id = row["meta"].get("chat_id") if is_feedback else row.get("id")
    system = (chat.get("params") or {}).get("system") or ""
    user = str(row["user_id"]) if row.get("user_id") else None
    return ChatTree(SOURCE, str(chat_id or ""), user, system, messages, chat["history"].get("currentId"))


def _parse_message(key: str, node: Row) -> ChatMessage:
    output = [item for item in node.get("output") or () if isinstance(item, Mapping)]
    content = str(node.get("content") or _join_output(output))
    parts = {*_DETAILS_BLOCK.findall(content), *(item.get("type") for item in output)}
    original = node.get("originalContent")
    return ChatMessage(
        key,
        node.get("parentId"),
        str(node.get("role")),
        _DETAILS_BLOCK.sub("", content),
        time=float(node["timestamp"]) if node.get("timestamp") else None,
        model=str(node.get("selectedModelId") or node.get("model") or ""),
        slot=node.get("modelIdx", node.get("model")),
        text_only=not (node.get("files") or node.get("sources")) and parts <= {"reasoning", "message"},
        failed=bool(node.get("error")),
        finished=node.get("done") is not False,
        original=_DETAILS_BLOCK.sub("", original) if original else None,
    )


def _join_output(output: Sequence[Row]) -> str:
    """Return the text of `output`, where newer versions keep an answer as items of OpenAI's Responses API."""
    texts = []
    for item in output:
        if item.get("type") == "message":
            texts.append("".join(part.get("text") or "" for part in item.get("content") or ()))
    return "\n".join(filter(str.strip, texts))


def _with_thumb(message: ChatMessage, annotation: Row) -> ChatMessage:
    rating = {"1": 1, "-1": -1}.get(str(annotation.get("rating")))
    return replace(message, rating=rating, comment=join_comment(annotation.get("reason"), annotation.get("comment")))
