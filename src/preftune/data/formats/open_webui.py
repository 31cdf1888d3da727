"""Open WebUI's exports of chats and of feedback.

A chat is a tree: `history.messages` maps ids to messages with a `parentId`, and `history.currentId` ends the branch
that the user saw last. Regenerated answers, and those of several models, are siblings. A thumb is
`annotation.rating`, 1 or -1.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from preftune.data.formats.fields import Row, build_example
from preftune.data.formats.turns import message_to_response, parse_messages, split_prompt_and_response
from preftune.data.reasons import RowError
from preftune.data.records import Example, Message, Response
from preftune.data.tables.models import with_model_name
from preftune.data.tables.values import is_missing, number_or_none, parse_label

Node = Mapping[str, Any]
_USED_COLUMNS = ("chat", "history", "messages", "models", "params", "snapshot", "data", "meta")
_HIGHEST_NEGATIVE_SCORE = 5
"""After a thumb the user may give 1 to 5 points (down) or 6 to 10 (up)."""


def is_export(row: Row) -> bool:
    """Return whether the row is a chat with its tree of messages, or an entry of the feedback export."""
    history = find_chat(row).get("history")
    return _is_feedback(row) or (isinstance(history, Mapping) and isinstance(history.get("messages"), Mapping))


def _is_feedback(row: Row) -> bool:
    return row.get("type") == "rating" and "snapshot" in row and isinstance(row.get("data"), Mapping)


def find_chat(row: Row) -> Node:
    """Return the object with `history`: the row itself in old exports, else under `chat` or `snapshot.chat.chat`."""
    chat = row
    if isinstance(row.get("snapshot"), Mapping):
        chat = row["snapshot"]
    while isinstance(chat.get("chat"), Mapping):
        chat = chat["chat"]
    return chat


def parse_last(row: Row) -> Example:
    """Return the last record of a row."""
    return parse_all(row)[-1]


def parse_all(row: Row) -> list[Example]:
    """Return the records of a row: one for an unrated chat, and one per answered question for a rated chat."""
    chat = find_chat(row)
    if "history" not in chat:
        raise RowError("missing_field", "history")
    nodes = chat["history"]["messages"]
    if _is_feedback(row):
        return [_parse_feedback(row, chat)]
    current = _trace_branch(nodes, chat["history"].get("currentId") or next(reversed(list(nodes)), None))
    answers = {key: node for key, node in nodes.items() if node.get("role") == "assistant" and not _has_failed(node)}
    if not any(map(_is_rated, answers.values())):
        prompt, response = split_prompt_and_response(_build_turns(chat, current, learn_answers=True))
        last_answer = next(answers[key] for key in reversed(current) if key in answers)
        return [build_example(row, prompt, [_build_response(last_answer, None, response)], _USED_COLUMNS)]
    by_question: dict[Any, list[Node]] = {}
    for key, node in answers.items():
        if _is_rated(node) or key in current:
            by_question.setdefault(node.get("parentId"), []).append(node)
    return [
        _build_record(row, chat, question, [_build_response(node, node.get("annotation")) for node in siblings])
        for question, siblings in by_question.items()
    ]


def _parse_feedback(row: Row, chat: Node) -> Example:
    """Parse one rated answer. Its thumb is in `data`: the snapshot of the chat was taken before the thumb was saved."""
    if is_missing(row["data"].get("rating")):
        raise RowError("not_judged", "data.rating is empty")
    node = chat["history"]["messages"][row["meta"]["message_id"]]
    return _build_record(row, chat, node.get("parentId"), [_build_response(node, row["data"])])


def _build_record(row: Row, chat: Node, question: Any, responses: Sequence[Response]) -> Example:
    """Build the record of one question. Earlier answers are context only: each has a separate record."""
    branch = _trace_branch(chat["history"]["messages"], question)
    return build_example(row, _build_turns(chat, branch, learn_answers=False), responses, _USED_COLUMNS)


def _trace_branch(nodes: Mapping[str, Node], last: Any) -> list[str]:
    """Return the ids of the messages from the root to `last`."""
    keys: list[str] = []
    while last in nodes and last not in keys:
        keys.append(last)
        last = nodes[last].get("parentId")
    return keys[::-1]


def _build_turns(chat: Node, branch: Sequence[str], *, learn_answers: bool) -> tuple[Message, ...]:
    system = (chat.get("params") or {}).get("system")
    turns: list[dict[str, Any]] = []
    if system:
        turns.append({"role": "system", "content": system})
    for key in branch:
        node = chat["history"]["messages"][key]
        turn = {"role": node.get("role"), "content": node.get("content")}
        if node.get("role") == "assistant" and (not learn_answers or _has_failed(node)):
            turn["weight"] = 0
        turns.append(turn)
    return parse_messages(turns)


def _is_rated(node: Node) -> bool:
    return bool((node.get("annotation") or {}).get("rating"))


def _has_failed(node: Node) -> bool:
    """Return whether the request failed or gave no text. A rated answer counts all the same."""
    return bool(node.get("error") or not node.get("content")) and not _is_rated(node)


def _build_response(node: Node, annotation: Node | None, parsed: Response | None = None) -> Response:
    """Build a response with its thumb as the label and its points as the score."""
    parsed = parsed or message_to_response(parse_messages([{"role": "assistant", "content": node.get("content")}])[0])
    annotation = annotation or {}
    thumb = parse_label(annotation["rating"]) if annotation.get("rating") else None
    score = number_or_none((annotation.get("details") or {}).get("rating"))
    if score is not None and (score > _HIGHEST_NEGATIVE_SCORE) != thumb:
        score = None  # left over from before the user changed the thumb
    comments = {name: annotation[name] for name in ("reason", "comment") if annotation.get(name)}
    finished = node.get("done") is not False
    response = Response(parsed.text, score=score, label=thumb, finished=finished, meta={**parsed.meta, **comments})
    return with_model_name(response, node.get("selectedModelId") or node.get("model"))
