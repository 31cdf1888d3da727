"""Turn content in the dialects of other tools: text, reasoning, tool calls (function calling), results and schemas.

Rows of OpenAI, Anthropic, Gemini, TRL, ShareGPT, ms-swift, LLaMA-Factory and torchtune are converted to the form that
chat templates expect.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, TypeGuard

from preftune.data.images import IMAGES, MARK, image_in, is_image
from preftune.data.reasons import RowError
from preftune.data.records import Message, Response
from preftune.data.tables.values import structure

TEXTS = ("content", "value", "text", "message", "parts", "utterance", "body")
"""Fields with the text of a turn, or with its parts."""
_IN_PARTS = ("text", "value", "content", "thinking", "reasoning")


@dataclass(slots=True)
class Said:
    """The text of a turn, its reasoning, tool calls, tool results as (text, extra), and images.

    An image is None if it is in a separate column.
    """

    text: str = ""
    reasoning: str = ""
    calls: list[Mapping[str, Any]] = field(default_factory=list)
    results: list[tuple[str, dict[str, Any]]] = field(default_factory=list)
    images: list[str | None] = field(default_factory=list)


def said(turn: Mapping[str, Any], role: str) -> Said:
    """Parse the content of a turn. Raises RowError for parts that are neither text nor images."""
    content = next((turn[name] for name in TEXTS if turn.get(name) is not None), None)
    if isinstance(content, str):
        return Said(content)
    if content is None:
        return Said()
    if role == "tool" and not _is_text(content):
        return Said(json.dumps(content, ensure_ascii=False))
    if not isinstance(content, list | Mapping):
        raise RowError("wrong_type", f"the content of a turn is a {type(content).__name__}, not text")
    parsed = Said()
    for part in _listed(content):
        _add(parsed, part)
    return parsed


def text_in(value: Any) -> str:
    """Return the text of a field such as `system`, which may have parts. Raises RowError for other values."""
    return said({"content": value}, "system").text


def _listed(content: Any) -> list[Any]:
    """Return the parts of a content that is a list of parts, a single part, or `{"parts": [...]}`."""
    if isinstance(content, Mapping):
        content = content.get("parts", content)
    return content if isinstance(content, list) else [content]


def _is_text(content: Any) -> bool:
    """Return whether the parts of a content are texts. The result of a tool may be other data."""
    return all(
        isinstance(part, str) or (isinstance(part, Mapping) and part.get("type") == "text") for part in _listed(content)
    )


def _add(content: Said, part: Any) -> None:
    """Add one part of a turn to `content`."""
    if isinstance(part, str):
        content.text += part
        return
    if not isinstance(part, Mapping):
        raise RowError("not_text", f"a part of a turn is a {type(part).__name__}")
    if is_image(part):
        content.text += MARK
        content.images.append(image_in(part))
        return
    kind = part.get("type") or next((name for name in _GEMINI if part.get(name)), "text")
    text = next((part[name] for name in _IN_PARTS if isinstance(part.get(name), str)), None)
    if kind in ("tool_use", "tool_call"):
        if text:  # LLaMA-Factory writes JSON text
            content.calls.append(json.loads(text))
        else:  # Anthropic
            content.calls.append({"id": part.get("id"), "name": part.get("name"), "arguments": part.get("input")})
    elif kind == "tool_result":
        result = said({"content": part.get("content") or ""}, "tool").text
        extra = {"tool_call_id": part["tool_use_id"]} if part.get("tool_use_id") else {}
        content.results.append((result, extra))
    elif kind in _GEMINI:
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


_GEMINI = ("functionCall", "function_call", "functionResponse", "function_response")

CALLS = ("function_call", "tool_call")
"""Roles of ShareGPT and ms-swift whose text is a call."""
_FOR_TEMPLATES = ("tool_calls", "reasoning_content", "thinking")
_OF_RESULTS = ("tool_call_id", "name")
TURN_FIELDS = (*_FOR_TEMPLATES, "function_call")
"""Fields of a turn that are read here."""


def turn_extra(turn: Mapping[str, Any], role: str, said: Said) -> dict[str, Any]:
    """Return the fields of a turn that a chat template needs besides its text: tool calls, reasoning and call ids.

    A call is `{"type": "function", "function": {"name": ..., "arguments": {...}}}`, whatever form it has in the row.
    """
    names = _OF_RESULTS if role == "tool" else _FOR_TEMPLATES
    extra = {name: turn[name] for name in names if turn.get(name) not in (None, "", [])}
    if said.reasoning:
        extra["reasoning_content"] = said.reasoning
    if said.images:
        extra[IMAGES] = said.images
    calls = extra.get("tool_calls") or turn.get("function_call") or said.calls
    if isinstance(calls, Mapping):
        calls = [calls]
    if _all_named(calls):
        extra["tool_calls"] = [_call(call) for call in calls]
    elif "tool_calls" in extra or said.calls:
        raise RowError("not_text", "a tool call has no function name")
    return extra


def calls_in(text: str) -> list[Mapping[str, Any]]:
    """Return the calls that are written in the text of a turn; none if it is other text."""
    calls = structure(text)
    if isinstance(calls, Mapping):
        calls = [calls]
    return calls if _all_named(calls) else []


def tools_of(row: Mapping[str, Any]) -> tuple[dict[str, Any], ...]:
    """Return the tool schemas in `tools` or `functions`, as a list or as text; none if it holds other data."""
    tools = _parsed(row.get("tools") or row.get("functions"))
    if isinstance(tools, list):
        tools = [_parsed(tool) for tool in tools]
        if all(isinstance(tool, Mapping) and "functionDeclarations" in tool for tool in tools):  # Gemini
            tools = [function for tool in tools for function in tool["functionDeclarations"]]
    if not _all_named(tools):
        return ()
    return tuple(map(_tool, tools))


def _tool(tool: Mapping[str, Any]) -> dict[str, Any]:
    if "function" in tool:
        return dict(tool)
    renames = {"input_schema": "parameters"}  # Anthropic's name
    function = {renames.get(name, name): value for name, value in tool.items() if name != "type"}
    return {"type": "function", "function": function}


def readable(turn: Message | Response) -> str:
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
        and all(isinstance(f, Mapping) and _function(f).get("name") for f in functions)
    )


def _function(value: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the name with the arguments or parameters, which OpenAI nests one level deeper."""
    inner = value.get("function", value)
    return inner if isinstance(inner, Mapping) else {}


def _call(call: Mapping[str, Any]) -> dict[str, Any]:
    function = {name: value for name, value in _function(call).items() if name not in ("id", "type")}
    arguments = _parsed(function.get("arguments"))
    if isinstance(arguments, Mapping):
        function["arguments"] = dict(arguments)  # templates write them as JSON, so text would be written twice
    call_id = {"id": call["id"]} if call.get("id") else {}
    return {**call_id, "type": "function", "function": function}


def _parsed(value: Any) -> Any:
    """Parse a text that is a list or a mapping. Other values are unchanged."""
    if not isinstance(value, str):
        return value
    parsed = structure(value)
    return value if parsed is None else parsed
