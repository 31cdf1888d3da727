"""Find the rows in a JSON document: a list, columns, a list nested among metadata, or logs of API requests."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from preftune.data.formats.recognise import is_known_column
from preftune.data.tables.names import column_names
from preftune.data.tables.values import are_turns
from preftune.errors import UserError
from preftune.language import t

_ROW_LIST_KEYS = ("data", "examples", "rows", "records", "results", "instances", "train")
"""Common keys of the list of rows."""
_SPLITS = {"train", "training", "validation", "valid", "val", "dev", "test"}
_API_LOG_KEYS = (("request", "response"), ("request_body", "response_body"))
_REQUEST_FIELDS = ("system", "tools", "model")


def extract_json_rows(document: Mapping[str, Any], name: str) -> list[Any]:
    """Return the rows of a JSON object, or the object itself as the only row.

    Raises UserError if it has several splits.
    """
    splits = [key for key, value in document.items() if key in _SPLITS and _are_rows(value)]
    if len(splits) > 1:
        what = t("the file has several splits: {splits}", ", ".join(splits))
        raise UserError(what, where=name, fix="Save each of them as a file of its own")
    columns = document.get("columns")
    data = document.get("data")
    if (
        isinstance(columns, list)
        and isinstance(data, list)
        and all(isinstance(row, list) and len(row) == len(columns) for row in data)
    ):
        return [dict(zip(map(str, columns), row, strict=True)) for row in data]  # pandas and Weights & Biases
    for key in _ROW_LIST_KEYS:
        if _are_rows(document.get(key)):
            return [_unwrap_viewer_row(row) for row in document[key]]
    return (
        _rows_by_index(document)
        or _rows_by_column(document)
        or _rows_by_key(document)
        or _rows_of_only_list(document)
        or [document]
    )


def _unwrap_viewer_row(row: Any) -> Any:
    """Return the row inside an entry of the Hugging Face dataset viewer; other rows are unchanged."""
    if isinstance(row, Mapping) and {"row_idx", "row"} <= row.keys():
        return row["row"]
    return row


def _is_object_list(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and all(isinstance(item, Mapping) for item in value)


def _are_rows(value: Any) -> bool:
    return isinstance(value, list) and not any(isinstance(row, str) for row in value)


def _rows_by_index(document: Mapping[str, Any]) -> list[Any]:
    """Return rows indexed by pandas: `{"prompt": {"0": "Hi", "1": ...}}` or `{"0": {"prompt": "Hi"}, "1": ...}`."""
    values = list(document.values())
    if not values or not all(isinstance(value, Mapping) and value for value in values):
        return []
    if all(map(str.isdigit, document)):
        return values
    numbers = values[0].keys()
    if not all(map(str.isdigit, numbers)) or any(value.keys() != numbers for value in values):
        return []
    return [{name: column[number] for name, column in document.items()} for number in numbers]


def _rows_of_only_list(document: Mapping[str, Any]) -> list[Any]:
    """Return the rows in a document's only list, whatever its key: `{"faqs": [{"question": ...}], "version": 1}`."""
    lists = {name: rows for name, rows in document.items() if _is_object_list(rows)}
    if len(lists) != 1 or any(is_known_column(name) for name in document if name not in lists):
        return []
    rows: list[Any] = next(iter(lists.values()))
    if not are_turns(rows) and any(map(is_known_column, rows[0])):
        return rows
    return []


def _rows_by_key(document: Mapping[str, Any]) -> list[Any]:
    """Return rows keyed by a name (`{"q1": {"prompt": "Hi"}, "q2": ...}`) or by their question (`{"Who?": "Me."}`)."""
    values = list(document.values())
    if len(values) < 2:
        return []
    if all(isinstance(value, str) and key.rstrip().endswith(("?", "？")) for key, value in document.items()):
        return [{"question": question, "answer": answer} for question, answer in document.items()]
    have_same_keys = all(isinstance(value, Mapping) and value.keys() == values[0].keys() for value in values)
    if have_same_keys and any(map(is_known_column, values[0])) and not any(map(is_known_column, document)):
        return values
    return []


def _rows_by_column(document: Mapping[str, Any]) -> list[Any]:
    """Return rows stored column by column: `{"prompt": ["Hi", ...], "response": ["Hello!", ...]}`."""
    prompts = next((document[name] for name in column_names("prompt") if name in document), None)
    if not isinstance(prompts, list) or {type(prompt) for prompt in prompts} not in ({str}, {list}):
        return []
    if any(not isinstance(value, list) or len(value) != len(prompts) for value in document.values()):
        return []
    return [dict(zip(document, row, strict=True)) for row in zip(*document.values(), strict=True)]


def api_log_to_conversation(row: Mapping[str, Any]) -> Mapping[str, Any]:
    """Merge a logged API request and its reply into one conversation. Other rows are unchanged."""
    if "messages" in row:
        return row
    for request_key, response_key in _API_LOG_KEYS:
        if request_key not in row:
            continue
        request = _http_body(row[request_key])
        if not isinstance(request.get("messages"), list):
            continue
        message = _find_reply_message(_http_body(row.get(response_key)))
        if message:
            others = {name: value for name, value in row.items() if name not in (request_key, response_key)}
            settings = {name: request[name] for name in _REQUEST_FIELDS if name in request}
            return {**others, **settings, "messages": [*request["messages"], message]}
    return row


def _http_body(part: Any) -> Mapping[str, Any]:
    """Return the body of a logged request or response, without its headers."""
    if not isinstance(part, Mapping):
        return {}
    body = part.get("body", part)
    return body if isinstance(body, Mapping) else {}


def _find_reply_message(reply: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the message in an API reply: OpenAI's only choice, Ollama's `message`, or the reply (Anthropic)."""
    choices = reply.get("choices")
    if isinstance(choices, list) and len(choices) == 1 and isinstance(choices[0], Mapping):
        reply = choices[0]
    message = reply.get("message", reply)
    if not isinstance(message, Mapping) or "role" not in message:
        return None
    names = ("role", "content", "tool_calls", "reasoning_content")
    return {name: message[name] for name in names if message.get(name)}
