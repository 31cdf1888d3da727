"""Importer for LibreChat: the JSON export of a conversation, or the `messages` collection from `mongoexport`.

Messages point to their `parentMessageId`. A recursive export also nests them as `children`. A thumb is
`feedback.rating`, `thumbsUp` or `thumbsDown`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any

from preftune.feedback.importers.chat_tree import ChatMessage, ChatTree, join_comment

Row = Mapping[str, Any]
NAME = "LibreChat"
SOURCE = "librechat"
_RATINGS = {"thumbsUp": 1, "thumbsDown": -1}


def is_row(row: Row) -> bool:
    """Return whether a row is a conversation or a message of LibreChat."""
    return _is_message(row) or ("conversationId" in row and any(map(_is_message, _list_children(row))))


def _is_message(row: Any) -> bool:
    return isinstance(row, Mapping) and "messageId" in row and isinstance(row.get("isCreatedByUser"), bool)


def _list_children(row: Row) -> list[Any]:
    children = row.get("children") or row.get("messagesTree") or row.get("messages")
    return children if isinstance(children, list) else []


def read(rows: Sequence[Row]) -> Iterator[ChatTree | str]:
    """Yield each conversation with all the branches that were exported."""
    nodes: dict[str, list[Row]] = defaultdict(list)
    options: dict[str, Row] = {}
    for row in rows:
        chat_id = str(row.get("conversationId") or "")
        options[chat_id] = row.get("options") or options.get(chat_id, {})
        pending = [row]  # not recursive: a nested export is as deep as the conversation is long
        while pending:
            node = pending.pop()
            if _is_message(node):
                nodes[chat_id].append(node)
            pending += reversed(_list_children(node))
    for chat_id, chat_nodes in nodes.items():
        settings = options[chat_id]
        messages = {node["messageId"]: _parse_message(node, settings.get("model")) for node in chat_nodes}
        user = next((str(node["user"]) for node in chat_nodes if node.get("user")), None)
        yield ChatTree(SOURCE, chat_id, user, settings.get("promptPrefix") or "", messages)


def _parse_message(node: Row, default_model: str | None) -> ChatMessage:
    parts = [part for part in node.get("content") or () if isinstance(part, Mapping)]
    texts = [_unwrap(part.get("text"), "value") or "" for part in parts if part.get("type") == "text"]
    kinds = {part.get("type") for part in parts}
    feedback = node.get("feedback") or {}
    return ChatMessage(
        node["messageId"],
        node.get("parentMessageId"),
        "user" if node["isCreatedByUser"] else "assistant",
        "\n".join(texts) or node.get("text") or "",
        time=_parse_time(node.get("createdAt")),
        model=str(node.get("model") or default_model or node.get("sender") or ""),
        text_only=not node.get("files") and kinds <= {"text", "think", "error"},
        failed=bool(node.get("error")) or "error" in kinds,
        finished=not node.get("unfinished") and node.get("finish_reason") != "length",
        rating=_RATINGS.get(str(feedback.get("rating"))),
        comment=join_comment(_unwrap(feedback.get("tag"), "key"), feedback.get("text")),
    )


def _unwrap(value: Any, key: str) -> Any:
    """Return a value that is stored either plainly or under `key` in an object."""
    return value.get(key) if isinstance(value, Mapping) else value


def _parse_time(value: Any) -> float | None:
    text = _unwrap(value, "$date")
    return datetime.fromisoformat(text).timestamp() if isinstance(text, str) else None
