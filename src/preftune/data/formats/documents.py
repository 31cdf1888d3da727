"""Rows in JSON as programs write them: as a list, by column, inside of other facts, or as the log of a request to an API."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from preftune.data.formats.recognise import is_known
from preftune.data.tables.names import column_names
from preftune.data.tables.values import are_turns
from preftune.errors import UserError
from preftune.language import t

_ROWS = ("data", "examples", "rows", "records", "results", "instances", "train")
"""What programs call the list of rows."""
_SPLITS = {"train", "training", "validation", "valid", "val", "dev", "test"}
_LOGS = (("request", "response"), ("request_body", "response_body"))
_OF_REQUESTS = ("system", "tools", "model")


def rows_in(document: Mapping[str, Any], name: str) -> list[Any]:
    """The rows of a document that is an object: itself if it holds no others. Raises UserError, with `name`, for several splits."""
    splits = [key for key, value in document.items() if key in _SPLITS and _are_rows(value)]
    if len(splits) > 1:
        what = t("the file has several splits: {splits}", ", ".join(splits))
        raise UserError(what, where=name, fix="Save each of them as a file of its own")
    columns, data = document.get("columns"), document.get("data")
    if (
        isinstance(columns, list)
        and isinstance(data, list)
        and all(isinstance(row, list) and len(row) == len(columns) for row in data)
    ):
        return [dict(zip(map(str, columns), row, strict=True)) for row in data]  # pandas and Weights & Biases
    if (rows := next((document[key] for key in _ROWS if _are_rows(document.get(key))), None)) is not None:
        of_viewer = lambda row: isinstance(row, Mapping) and {"row_idx", "row"} <= row.keys()  # of Hugging Face
        return [row["row"] if of_viewer(row) else row for row in rows]
    return _by_number(document) or _by_column(document) or _by_name(document) or _only_list(document) or [document]


def _are_rows(value: Any) -> bool:
    return isinstance(value, list) and not any(isinstance(row, str) for row in value)


def _by_number(document: Mapping[str, Any]) -> list[Any]:
    """The rows where pandas numbered them: `{"prompt": {"0": "Hi", "1": ...}}`, or `{"0": {"prompt": "Hi"}, "1": ...}`."""
    values = list(document.values())
    if not values or not all(isinstance(value, Mapping) and value for value in values):
        return []
    if all(map(str.isdigit, document)):
        return values
    numbers = values[0].keys()
    if not all(map(str.isdigit, numbers)) or any(value.keys() != numbers for value in values):
        return []
    return [{name: column[number] for name, column in document.items()} for number in numbers]


def _only_list(document: Mapping[str, Any]) -> list[Any]:
    """The rows in the only list of a document, whatever it is called: `{"faqs": [{"question": ...}, ...], "version": 1}`."""
    are_objects = lambda rows: isinstance(rows, list) and bool(rows) and all(isinstance(row, Mapping) for row in rows)
    lists = {name: rows for name, rows in document.items() if are_objects(rows)}
    if len(lists) != 1 or any(is_known(name) for name in document if name not in lists):
        return []
    rows: list[Any] = next(iter(lists.values()))
    return rows if not are_turns(rows) and any(map(is_known, rows[0])) else []


def _by_name(document: Mapping[str, Any]) -> list[Any]:
    """The rows where each has a name, `{"q1": {"prompt": "Hi", ...}, "q2": ...}`, and questions with their answers, `{"Who?": "Me."}`."""
    values = list(document.values())
    if len(values) > 1 and all(
        isinstance(said, str) and asked.rstrip().endswith(("?", "？")) for asked, said in document.items()
    ):
        return [{"question": question, "answer": answer} for question, answer in document.items()]
    alike = len(values) > 1 and all(isinstance(value, Mapping) and value.keys() == values[0].keys() for value in values)
    return values if alike and any(map(is_known, values[0])) and not any(map(is_known, document)) else []


def _by_column(document: Mapping[str, Any]) -> list[Any]:
    """The rows where each column is a list: `{"prompt": ["Hi", ...], "response": ["Hello!", ...]}`."""
    prompts = next((document[name] for name in column_names("prompt") if name in document), None)
    kinds = {type(prompt) for prompt in prompts} if isinstance(prompts, list) else set()
    if kinds not in ({str}, {list}) or any(
        not isinstance(value, list) or len(value) != len(prompts or ()) for value in document.values()
    ):
        return []
    return [dict(zip(document, row, strict=True)) for row in zip(*document.values(), strict=True)]


def as_conversation(row: Mapping[str, Any]) -> Mapping[str, Any]:
    """The messages of a request and its answer as one conversation. Other rows are unchanged."""
    for asked, said in () if "messages" in row else _LOGS:
        if asked not in row:
            continue
        request, answer = _body(row[asked]), _body(row.get(said))
        if isinstance(request.get("messages"), list) and (message := _message(answer)):
            others = {name: value for name, value in row.items() if name not in (asked, said)}
            about = {name: request[name] for name in _OF_REQUESTS if name in request}
            return {**others, **about, "messages": [*request["messages"], message]}
    return row


def _body(part: Any) -> Mapping[str, Any]:
    """What was sent, without its headers."""
    part = part.get("body", part) if isinstance(part, Mapping) else None
    return part if isinstance(part, Mapping) else {}


def _message(answer: Mapping[str, Any]) -> dict[str, Any] | None:
    """The message in an answer: OpenAI's only choice, Ollama's `message`, or the answer itself, as Anthropic sends it."""
    choices = answer.get("choices")
    only = choices[0] if isinstance(choices, list) and len(choices) == 1 and isinstance(choices[0], Mapping) else answer
    message = only.get("message", only)
    known = ("role", "content", "tool_calls", "reasoning_content")
    return (
        {name: message[name] for name in known if message.get(name)}
        if isinstance(message, Mapping) and "role" in message
        else None
    )
