"""Finds the tool calls in what a model wrote."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from preftune.data.packing.template import Refused, Template, Tools
from preftune.data.records import Message, Response
from preftune.errors import UserError

_FUNCTION = re.compile(r"(?:<tool_call>\s*)?<function=([^>\s]+)>(.*?)</function>", re.DOTALL)
_PARAMETER = re.compile(r"<parameter=([^>\s]+)>\n?(.*?)\n?</parameter>", re.DOTALL)
_BEGINS = re.compile(r"\s*[<\[{]")
_OPENING = re.compile(r"(?:<tool_call>|<\|python_tag\|>|\[TOOL_CALLS\])?\s*\[?\s*\Z")
_JSON = json.JSONDecoder()


@dataclass(frozen=True)
class Call:
    """A call of the tool `name`."""

    name: str
    arguments: dict[str, Any]


def calls_in(text: str, tools: Tools = ()) -> tuple[str, list[Call]]:
    """The text before the first tool call, and all calls; thoughts are left out.

    Two forms are read: JSON with `name` and `arguments` (Qwen, SmolLM3, Mistral) or `parameters` (Llama), and `<function=name>` with
    `<parameter=name>` (Qwen3-Coder, Qwen3.5), whose values get the types that `tools` say.
    """
    said = text.rpartition("</think>")[2]
    if matches := list(_FUNCTION.finditer(said)):
        calls = [Call(match[1], _typed(_PARAMETER.findall(match[2]), match[1], tools)) for match in matches]
        return said[: matches[0].start()].strip(), calls
    calls = []
    first = at = 0
    while (at := said.find("{", at)) >= 0:
        call, end = _json_call(said, at)
        if call is not None:
            first = first if calls else at
            calls.append(call)
        at = end
    return (_OPENING.sub("", said[:first]) if calls else said).strip(), calls


def before_calls(text: str) -> str:
    """The part of an unfinished text that is surely no call: the text before whatever may begin one."""
    return _BEGINS.split(text, maxsplit=1)[0].rstrip()


def require_readable_calls(template: Template, tools: Tools) -> None:
    """Raise UserError unless the chat template shows tools, and has calls in a form that `calls_in` reads."""
    question, call = [Message("user", "Hi")], Call("preftune0call", {"preftune0name": "preftune0value"})
    asked = {"type": "function", "function": {"name": call.name, "arguments": call.arguments}, "id": "preftune0"}
    try:
        written = template.response(
            template.prompt(question, tools), question, tools, Response("", extra={"tool_calls": [asked]})
        )
    except Refused as refused:
        fix = "Use a model that was trained with tools."
        raise UserError("the model's chat template has no tools", where="tools", fix=fix) from refused
    if calls_in(written, tools)[1] != [call]:
        raise UserError("this model writes tool calls in a form that is not known here", where="tools")


def _json_call(text: str, at: int) -> tuple[Call | None, int]:
    """The call whose JSON begins here, if one does, and where to look for the next."""
    try:
        value, end = _JSON.raw_decode(text, at)
    except (ValueError, RecursionError):
        return None, at + 1
    arguments = value.get("arguments", value.get("parameters"))
    if isinstance(arguments, str):
        arguments = _or_text(arguments)
    if not isinstance(value.get("name"), str) or not isinstance(arguments, dict):
        return None, at + 1
    return Call(value["name"], arguments), end


def _typed(pairs: Sequence[tuple[str, str]], name: str, tools: Tools) -> dict[str, Any]:
    """Arguments given as text, as the tool takes them: everything but texts is JSON."""
    functions = [tool.get("function", tool) for tool in tools]
    known: dict[str, Any] = next(
        (one.get("parameters", {}).get("properties", {}) for one in functions if one.get("name") == name), {}
    )
    return {key: value if known.get(key, {}).get("type") == "string" else _or_text(value) for key, value in pairs}


def _or_text(value: str) -> Any:
    """The JSON value, or the text itself if it is none."""
    try:
        return json.loads(value)
    except (ValueError, RecursionError):
        return value
