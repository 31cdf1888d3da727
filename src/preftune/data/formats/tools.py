"""What a turn says, in the dialects of other tools: text, reasoning, calls of tools and their results; and descriptions of tools.

Read from rows of OpenAI, Anthropic, Gemini, TRL, ShareGPT, ms-swift, LLaMA-Factory and torchtune, as chat templates read it.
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
    """The text of a turn, its reasoning, its calls of tools, results of tools as (text, extra), and its images; None stands in a column."""

    text: str = ""
    reasoning: str = ""
    calls: list[Mapping[str, Any]] = field(default_factory=list)
    results: list[tuple[str, dict[str, Any]]] = field(default_factory=list)
    images: list[str | None] = field(default_factory=list)


def said(turn: Mapping[str, Any], role: str) -> Said:
    """What the turn says. Raises RowError for parts that are neither text nor images."""
    content = next((turn[name] for name in TEXTS if turn.get(name) is not None), None)
    if isinstance(content, str):
        return Said(content)
    if content is None:
        return Said()
    if role == "tool" and not _is_text(content):
        return Said(json.dumps(content, ensure_ascii=False))
    if not isinstance(content, list | Mapping):
        raise RowError("wrong_type", f"the content of a turn is a {type(content).__name__}, not text")
    whole = Said()
    for part in _listed(content):
        _add(whole, part)
    return whole


def text_in(value: Any) -> str:
    """The text of a field such as `system`, which may have parts. Raises RowError for other values."""
    return said({"content": value}, "system").text


def _listed(content: Any) -> list[Any]:
    """The parts of a content: a list of them, one of them, or `{"parts": [...]}`."""
    if isinstance(content, Mapping):
        content = content.get("parts", content)
    return content if isinstance(content, list) else [content]


def _is_text(content: Any) -> bool:
    """Whether the parts of a content are texts. The result of a tool may be other data."""
    return all(
        isinstance(part, str) or (isinstance(part, Mapping) and part.get("type") == "text") for part in _listed(content)
    )


def _add(whole: Said, part: Any) -> None:
    if isinstance(part, str):
        whole.text += part
        return
    if not isinstance(part, Mapping):
        raise RowError("not_text", f"a part of a turn is a {type(part).__name__}")
    if is_image(part):
        whole.text += MARK
        whole.images.append(image_in(part))
        return
    kind = part.get("type") or next((name for name in _GEMINI if part.get(name)), "text")
    text = next((part[name] for name in _IN_PARTS if isinstance(part.get(name), str)), None)
    if kind in ("tool_use", "tool_call"):  # of Anthropic, and of LLaMA-Factory as JSON text
        whole.calls.append(
            json.loads(text)
            if text
            else {"id": part.get("id"), "name": part.get("name"), "arguments": part.get("input")}
        )
    elif kind == "tool_result":
        result = said({"content": part.get("content") or ""}, "tool").text
        whole.results.append((result, {"tool_call_id": part["tool_use_id"]} if part.get("tool_use_id") else {}))
    elif kind in _GEMINI:
        called = part[kind]
        if "esponse" in kind:
            whole.results.append((json.dumps(called.get("response"), ensure_ascii=False), {"name": called.get("name")}))
        else:
            whole.calls.append({"name": called.get("name"), "arguments": called.get("args") or {}})
    elif text is not None and (kind in ("thinking", "reasoning") or part.get("thought")):
        whole.reasoning += text
    elif text is not None and kind in ("text", "input_text", "output_text"):
        whole.text += text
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
    """What a turn has beside its text for a chat template: tool calls, reasoning, and which call a result answers.

    A call is `{"type": "function", "function": {"name": ..., "arguments": {...}}}`, whatever form it has in the row.
    """
    extra = {
        name: turn[name]
        for name in (_OF_RESULTS if role == "tool" else _FOR_TEMPLATES)
        if turn.get(name) not in (None, "", [])
    }
    if said.reasoning:
        extra["reasoning_content"] = said.reasoning
    if said.images:
        extra[IMAGES] = said.images
    calls = extra.get("tool_calls") or turn.get("function_call") or said.calls
    calls = [calls] if isinstance(calls, Mapping) else calls
    if _all_named(calls):
        extra["tool_calls"] = [_call(call) for call in calls]
    elif "tool_calls" in extra or said.calls:
        raise RowError("not_text", "a tool call has no function name")
    return extra


def calls_in(text: str) -> list[Mapping[str, Any]]:
    """The calls that are written in the text of a turn; none if it is other text."""
    calls = structure(text)
    calls = [calls] if isinstance(calls, Mapping) else calls
    return calls if _all_named(calls) else []


def tools_of(row: Mapping[str, Any]) -> tuple[dict[str, Any], ...]:
    """The tools that a row describes in `tools` or `functions`, as a list or as text; none if the column holds something else."""
    tools = _parsed(row.get("tools") or row.get("functions"))
    if isinstance(tools, list):
        tools = [_parsed(tool) for tool in tools]
        if all(isinstance(tool, Mapping) and "functionDeclarations" in tool for tool in tools):  # Gemini
            tools = [function for tool in tools for function in tool["functionDeclarations"]]
    return tuple(map(_tool, tools)) if _all_named(tools) else ()


def _tool(tool: Mapping[str, Any]) -> dict[str, Any]:
    if "function" in tool:
        return dict(tool)
    ours = {"input_schema": "parameters"}  # Anthropic's name
    return {
        "type": "function",
        "function": {ours.get(name, name): value for name, value in tool.items() if name != "type"},
    }


def readable(turn: Message | Response) -> str:
    """The text of a turn, and its tool calls as JSON, for people and judges."""
    text = turn.content if isinstance(turn, Message) else turn.text
    calls = [json.dumps(call["function"], ensure_ascii=False) for call in turn.extra.get("tool_calls", ())]
    return "\n".join([text, *calls] if text else calls)


def without_nulls(value: Any) -> Any:
    """The value without nulls in its mappings: in Parquet files all calls have the arguments of all functions, null where there is none."""
    if isinstance(value, Mapping):
        return {name: without_nulls(inner) for name, inner in value.items() if inner is not None}
    return [without_nulls(inner) for inner in value] if isinstance(value, list) else value


def _all_named(functions: Any) -> TypeGuard[list[Mapping[str, Any]]]:
    """Whether this is a list of calls or descriptions of functions."""
    return (
        isinstance(functions, list)
        and bool(functions)
        and all(isinstance(f, Mapping) and _function(f).get("name") for f in functions)
    )


def _function(value: Mapping[str, Any]) -> Mapping[str, Any]:
    """Name and arguments, or name and parameters: OpenAI has them one level deeper."""
    inner = value.get("function", value)
    return inner if isinstance(inner, Mapping) else {}


def _call(call: Mapping[str, Any]) -> dict[str, Any]:
    function = {name: value for name, value in _function(call).items() if name not in ("id", "type")}
    arguments = _parsed(function.get("arguments"))
    if isinstance(arguments, Mapping):
        function["arguments"] = dict(arguments)  # templates write them as JSON, so text would be written twice
    return {**({"id": call["id"]} if call.get("id") else {}), "type": "function", "function": function}


def _parsed(value: Any) -> Any:
    """The list or mapping that a text is; any other value unchanged."""
    parsed = structure(value) if isinstance(value, str) else None
    return value if parsed is None else parsed
