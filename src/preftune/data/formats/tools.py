"""Turn content in the dialects of other tools: text, reasoning, tool calls (function calling), results and schemas.

Rows of OpenAI, Anthropic, Gemini, TRL, ShareGPT, ms-swift, LLaMA-Factory and torchtune are converted to the form that
chat templates expect.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, TypeGuard

from preftune.data.images import IMAGE_PLACEHOLDER, IMAGES, get_part_image, is_image_part
from preftune.data.reasons import RowError
from preftune.data.records import Message, Response
from preftune.data.tables.values import parse_structured_text

TEXT_FIELDS = ("content", "value", "text", "message", "parts", "utterance", "body")
"""Fields with the text of a turn, or with its parts."""
_PART_TEXT_FIELDS = ("text", "value", "content", "thinking", "reasoning")


@dataclass(slots=True)
class TurnContent:
    """The text of a turn, its reasoning, tool calls, tool results as (text, extra), and images.

    An image is None if it is in a separate column.
    """

    text: str = ""
    reasoning: str = ""
    calls: list[Mapping[str, Any]] = field(default_factory=list)
    results: list[tuple[str, dict[str, Any]]] = field(default_factory=list)
    images: list[str | None] = field(default_factory=list)


def parse_turn_content(turn: Mapping[str, Any], role: str) -> TurnContent:
    """Parse the content of a turn. Raises RowError for parts that are neither text nor images."""
    content = next((turn[name] for name in TEXT_FIELDS if turn.get(name) is not None), None)
    if isinstance(content, str):
        return TurnContent(content)
    if content is None:
        return TurnContent()
    if role == "tool" and not _is_text(content):
        return TurnContent(json.dumps(content, ensure_ascii=False))
    if not isinstance(content, list | Mapping):
        raise RowError("wrong_type", f"the content of a turn is a {type(content).__name__}, not text")
    parsed = TurnContent()
    for part in _list_parts(content):
        _add_part(parsed, part)
    return parsed


def extract_text(value: Any) -> str:
    """Return the text of a field such as `system`, which may have parts. Raises RowError for other values."""
    return parse_turn_content({"content": value}, "system").text


def _list_parts(content: Any) -> list[Any]:
    """Return the parts of a content that is a list of parts, a single part, or `{"parts": [...]}`."""
    if isinstance(content, Mapping):
        content = content.get("parts", content)
    return content if isinstance(content, list) else [content]


def _is_text(content: Any) -> bool:
    """Return whether the parts of a content are texts. The result of a tool may be other data."""
    return all(
        isinstance(part, str) or (isinstance(part, Mapping) and part.get("type") == "text")
        for part in _list_parts(content)
    )


def _add_part(content: TurnContent, part: Any) -> None:
    """Add one part of a turn to `content`."""
    if isinstance(part, str):
        content.text += part
        return
    if not isinstance(part, Mapping):
        raise RowError("not_text", f"a part of a turn is a {type(part).__name__}")
    if is_image_part(part):
        content.text += IMAGE_PLACEHOLDER
        content.images.append(get_part_image(part))
        return
    kind = part.get("type") or next((name for name in _GEMINI_PART_TYPES if part.get(name)), "text")
    text = next((part[name] for name in _PART_TEXT_FIELDS if isinstance(part.get(name), str)), None)
    if kind in ("tool_use", "tool_call"):
        if text:  # LLaMA-Factory writes JSON text
            content.calls.append(json.loads(text))
        else:  # Anthropic
            content.calls.append({"id": part.get("id"), "name": part.get("name"), "arguments": part.get("input")})
    elif kind == "tool_result":
        result = parse_turn_content({"content": part.get("content") or ""}, "tool").text
        extra = {"tool_call_id": part["tool_use_id"]} if part.get("tool_use_id") else {}
        content.results.append((result, extra))
    elif kind in _GEMINI_PART_TYPES:
        function = part[kind]
        if "esponse" in kind:
            result = json.dumps(function.get("response"), ensure_ascii=False)
            content.results.append((result, {"name": function.get("name")}))
        else:
            content.calls.append({"name": function.get("name"), "arguments": function.get("args") or {}})
    elif text is not None and (kind in ("thinking", "reasoning") or part.get("thought")):
        content.reasoning += text
    elif text is not None and kind in ("text", "input_text", "output_text"):
        content.text += text
    else:
        raise RowError("not_text", f"a turn has a part of the type {kind}")


_GEMINI_PART_TYPES = ("functionCall", "function_call", "functionResponse", "function_response")

TOOL_CALL_ROLES = ("function_call", "tool_call")
"""Roles of ShareGPT and ms-swift whose text is a call."""
_TEMPLATE_FIELDS = ("tool_calls", "reasoning_content", "thinking")
_TOOL_RESULT_FIELDS = ("tool_call_id", "name")
TURN_FIELDS = (*_TEMPLATE_FIELDS, "function_call")
"""Fields of a turn that are read here."""


def build_turn_extra(turn: Mapping[str, Any], role: str, said: TurnContent) -> dict[str, Any]:
    """Return the fields of a turn that a chat template needs besides its text: tool calls, reasoning and call ids.

    A call is `{"type": "function", "function": {"name": ..., "arguments": {...}}}`, whatever form it has in the row.
    """
    names = _TOOL_RESULT_FIELDS if role == "tool" else _TEMPLATE_FIELDS
    extra = {name: turn[name] for name in names if turn.get(name) not in (None, "", [])}
    if said.reasoning:
        extra["reasoning_content"] = said.reasoning
    if said.images:
        extra[IMAGES] = said.images
    calls = extra.get("tool_calls") or turn.get("function_call") or said.calls
    if isinstance(calls, Mapping):
        calls = [calls]
    if _all_named(calls):
        extra["tool_calls"] = [_normalise_call(call) for call in calls]
    elif "tool_calls" in extra or said.calls:
        raise RowError("not_text", "a tool call has no function name")
    return extra


def parse_tool_calls(text: str) -> list[Mapping[str, Any]]:
    """Return the calls that are written in the text of a turn; none if it is other text."""
    calls = parse_structured_text(text)
    if isinstance(calls, Mapping):
        calls = [calls]
    return calls if _all_named(calls) else []


def read_tool_schemas(row: Mapping[str, Any]) -> tuple[dict[str, Any], ...]:
    """Return the tool schemas in `tools` or `functions`, as a list or as text; none if it holds other data."""
    tools = _parse_if_structured(row.get("tools") or row.get("functions"))
    if isinstance(tools, list):
        tools = [_parse_if_structured(tool) for tool in tools]
        if all(isinstance(tool, Mapping) and "functionDeclarations" in tool for tool in tools):  # Gemini
            tools = [function for tool in tools for function in tool["functionDeclarations"]]
    if not _all_named(tools):
        return ()
    return tuple(map(_normalise_tool, tools))


def _normalise_tool(tool: Mapping[str, Any]) -> dict[str, Any]:
    if "function" in tool:
        return dict(tool)
    renames = {"input_schema": "parameters"}  # Anthropic's name
    function = {renames.get(name, name): value for name, value in tool.items() if name != "type"}
    return {"type": "function", "function": function}


def render_turn_text(turn: Message | Response) -> str:
    """Return the text of a turn, and its tool calls as JSON, for people and judges."""
    text = turn.content if isinstance(turn, Message) else turn.text
    calls = [json.dumps(call["function"], ensure_ascii=False) for call in turn.extra.get("tool_calls", ())]
    return "\n".join([text, *calls] if text else calls)


def without_nulls(value: Any) -> Any:
    """Remove nulls from nested mappings. In Parquet, every call has the arguments of all functions, mostly null."""
    if isinstance(value, Mapping):
        return {name: without_nulls(inner) for name, inner in value.items() if inner is not None}
    if isinstance(value, list):
        return [without_nulls(inner) for inner in value]
    return value


def _all_named(functions: Any) -> TypeGuard[list[Mapping[str, Any]]]:
    """Return whether this is a list of calls or descriptions of functions."""
    return (
        isinstance(functions, list)
        and bool(functions)
        and all(isinstance(f, Mapping) and _unwrap_function(f).get("name") for f in functions)
    )


def _unwrap_function(value: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the name with the arguments or parameters, which OpenAI nests one level deeper."""
    inner = value.get("function", value)
    return inner if isinstance(inner, Mapping) else {}


def _normalise_call(call: Mapping[str, Any]) -> dict[str, Any]:
    function = {name: value for name, value in _unwrap_function(call).items() if name not in ("id", "type")}
    arguments = _parse_if_structured(function.get("arguments"))
    if isinstance(arguments, Mapping):
        function["arguments"] = dict(arguments)  # templates write them as JSON, so text would be written twice
    call_id = {"id": call["id"]} if call.get("id") else {}
    return {**call_id, "type": "function", "function": function}


def _parse_if_structured(value: Any) -> Any:
    """Parse a text that is a list or a mapping. Other values are unchanged."""
    if not isinstance(value, str):
        return value
    parsed = parse_structured_text(value)
    return value if parsed is None else parsed
