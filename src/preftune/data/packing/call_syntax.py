"""Syntaxes of tool calls that are not JSON objects with a name, as fields of a transformers `response_template`.

A model's syntax is the one that reads back the call which its chat template renders. Tokenizers that have their own
`response_template` need none of these.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

_NAME = r"(?P<name>[\w.\-]+)"
_VERBATIM = {"name": "text", "args": {"strip": False}}


@dataclass(frozen=True)
class CallSyntax:
    """The `tool_calls` field of a response template, and patterns of the markup around calls, which is discarded."""

    field: dict[str, Any]
    wrappers: tuple[str, ...] = ()


def _call_field(
    opening: str, closing: str, content: str, name: str = "{name}", arguments: str = "{content}", **options: Any
) -> dict[str, Any]:
    transform = {"type": "function", "function": {"name": name, "arguments": arguments}}
    patterns = {"open_pattern": opening, "close_pattern": closing}
    return {**patterns, "repeats": True, "content": content, "transform": transform, **options}


def _tag_field(opening: str, closing: str, argument: str) -> dict[str, Any]:
    options = {"tag_pattern": argument, "value_parser": _VERBATIM}
    return _call_field(opening, closing, "xml-inline", content_args=options)


CALL_SYNTAXES = (
    # gpt-oss. The model names the recipient before or after the channel.
    CallSyntax(
        _call_field(rf"(?:<\|channel\|>\w+ +)?to=functions\.{_NAME}[^\n]{{0,60}}?<\|message\|>", r"<\|call\|>", "json"),
        (r"<\|channel\|>commentary<\|message\|>",),
    ),
    # Mistral
    CallSyntax(_call_field(rf"\[TOOL_CALLS\]{_NAME}(?:\[CALL_ID\]\w+)?\[ARGS\]", r"(?=\[TOOL_CALLS\])", "json")),
    # Gemma 4
    CallSyntax(
        _call_field(
            rf"<\|tool_call>call:{_NAME}(?=\{{)",
            r"<tool_call\|>",
            "json",
            content_args={"unquoted_keys": True, "string_delims": [['<|"|>', '<|"|>']]},
        ),
        (r"<\|tool_response>",),
    ),
    # GLM, Laguna
    CallSyntax(
        _tag_field(
            rf"<tool_call>{_NAME}\s*(?=<)",
            "</tool_call>",
            r"<arg_key>(?P<key>[^<]+)</arg_key>\s*<arg_value>(?P<value>.*?)</arg_value>",
        )
    ),
    # DeepSeek V4, Muse
    CallSyntax(
        _tag_field(
            rf'<[^<>\s]* ?invoke name="{_NAME}">',
            r"</[^<>\s]* ?invoke>",
            r'<[^<>]*parameter name="(?P<key>[^"]+)"[^<>]*>(?P<value>.*?)</[^<>]*parameter>',
        ),
        (r"</?[^<>\s]* ?calls>", r"to=[\w.\-]+<\|message\|>"),
    ),
    # LFM2
    CallSyntax(
        _call_field(
            r"<\|tool_call_start\|>",
            r"<\|tool_call_end\|>",
            "python-call-list",
            arguments="{arguments}",
            transform_each=True,
        )
    ),
    # Olmo 3: one Python call per line, which `parsing` joins into a list.
    CallSyntax({"open": "<function_calls>", "close": "</function_calls>", "repeats": True, "content": "text"}),
    # Inkling
    CallSyntax(
        _call_field(
            r"[\w.\-]+<\|content_invoke_tool_json\|>", r"<\|end_message\|>", "json", "{content.name}", "{content.args}"
        )
    ),
)
