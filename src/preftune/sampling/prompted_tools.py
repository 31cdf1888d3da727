"""Instructions in the prompt for what a chat template cannot express: tools, their calls, and an answer's schema."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace

from preftune.data.packing.template import Tools
from preftune.data.records import Message
from preftune.sampling.grammar import HERMES_CALLS, Schema

_TOOLS_PROMPT = (
    "You can call these tools:\n<tools>\n{tools}\n</tools>\n\n"
    "To call one, reply in this format. Its result will follow in <tool_response>.\n{example}"
)
_SCHEMA_PROMPT = "Answer with JSON that follows this schema: {schema}"
_TOOL_FIELDS = ("tool_calls", "tool_call_id", "name")


def describe_tools_in_prompt(turns: Sequence[Message], tools: Tools) -> list[Message]:
    """Return a conversation with the tools in its system turn, and with calls and results as text (Hermes format)."""
    written: list[Message] = []
    previous_role = ""
    for turn in turns:
        plain = _write_as_text(turn)
        if turn.role == previous_role == "tool":  # many templates require alternating roles
            plain = replace(plain, content=f"{written.pop().content}\n{plain.content}")
        written.append(plain)
        previous_role = turn.role
    if not tools:
        return written
    listed = "\n".join(json.dumps(tool["function"], ensure_ascii=False) for tool in tools)
    instructions = _TOOLS_PROMPT.format(tools=listed, example=_format_call("NAME", '{"ARGUMENT": "VALUE"}'))
    if written[0].role != "system":
        return [Message("system", instructions), *written]
    return [replace(written[0], content=f"{written[0].content}\n\n{instructions}"), *written[1:]]


def describe_schema_in_prompt(turns: Sequence[Message], schema: Schema) -> list[Message]:
    """Append the schema to the last user turn. The grammar enforces its form, but the model must read its meaning."""
    written = list(turns)
    questions = [index for index, turn in enumerate(turns) if turn.role == "user"]
    if questions:
        question = turns[questions[-1]]
        instructions = _SCHEMA_PROMPT.format(schema=json.dumps(schema, ensure_ascii=False))
        written[questions[-1]] = replace(question, content=f"{question.content}\n\n{instructions}")
    return written


def _write_as_text(turn: Message) -> Message:
    extra = {name: value for name, value in turn.extra.items() if name not in _TOOL_FIELDS}
    if turn.role == "tool":
        return Message("user", f"<tool_response>\n{turn.content}\n</tool_response>", extra)
    if "tool_calls" not in turn.extra:
        return turn
    functions = [call["function"] for call in turn.extra["tool_calls"]]
    calls = [_format_call(call["name"], json.dumps(call["arguments"], ensure_ascii=False)) for call in functions]
    return Message(turn.role, "\n".join(filter(None, [turn.content, *calls])), extra)


def _format_call(name: str, arguments: str) -> str:
    return HERMES_CALLS.opening + HERMES_CALLS.format_head(name) + arguments + HERMES_CALLS.closing
