"""Tool calls are found in the forms that models write."""

from __future__ import annotations

from pathlib import Path

import pytest
import trl

from preftune.data.packing.calls import ParsedToolCall, parse_tool_calls, require_parsable_tool_calls
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Message
from preftune.errors import UserError
from tests import tiny

TOOLS = [
    {
        "type": "function",
        "function": {"name": "f", "parameters": {"properties": {"a": {"type": "integer"}, "b": {"type": "string"}}}},
    }
]
THOUGHT = '<think>{"name": "f", "arguments": {}}</think> No.'
CALL = ParsedToolCall("f", {"a": 3, "b": "4"})


@pytest.mark.parametrize(
    "text",
    [
        '<tool_call>\n{"name": "f", "arguments": {"a": 3, "b": "4"}}\n</tool_call>',
        '{"name": "f", "parameters": {"a": 3, "b": "4"}}',
        '<|python_tag|>{"type": "function", "name": "f", "parameters": {"a": 3, "b": "4"}}',
        '[TOOL_CALLS] [{"name": "f", "arguments": {"a": 3, "b": "4"}, "id": "123456789"}]',
        '{"type": "function", "function": {"name": "f", "arguments": "{\\"a\\": 3, \\"b\\": \\"4\\"}"}}',
        "<tool_call>\n<function=f>\n<parameter=a>\n3\n</parameter>\n<parameter=b>\n4\n</parameter>\n</function>\n</tool_call>",
    ],
    ids=["qwen", "llama", "llama with a tag", "mistral", "openai", "qwen3.5"],
)
def test_a_call_is_read_in_each_form(text: str) -> None:
    content, calls = parse_tool_calls(f"<think>\nShall I?</think>\nLet me see. {text}", TOOLS)
    assert calls == [CALL]
    assert content in ("Let me see.", 'Let me see. {"type": "function", "function":')


def test_several_calls_are_read_in_order() -> None:
    text = "".join(f'<tool_call>{{"name": "f", "arguments": {{"a": {n}}}}}</tool_call>' for n in range(3))
    assert [call.arguments for call in parse_tool_calls(text)[1]] == [{"a": 0}, {"a": 1}, {"a": 2}]


@pytest.mark.parametrize(
    "text",
    [
        "The set {1, 2}.",
        '{"name": "f"}',
        '{"name": "f", "arguments": ',
        '{"a":' * 5000,
        '<think>{"name": "f", "arguments": {}}</think> No.',
    ],
)
def test_anything_else_is_no_call(text: str) -> None:
    assert parse_tool_calls(text)[1] == []


@pytest.mark.parametrize(
    ("family", "problem"),
    [
        *[(family, "") for family in ("qwen2_5", "qwen3", "qwen3_5_think", "llama3_1", "nemotron_3_nano")],
        ("llama3", "has no tools"),
        ("gemma4", ""),
    ],
)
def test_a_model_whose_calls_cannot_be_read_is_refused(family: str, problem: str) -> None:
    """The chat templates are those that TRL has of the families."""
    templates = Path(pytest.importorskip("trl").__file__).parent / "chat_templates"
    template = ChatTokenizer(tiny.tokenizer(template=(templates / f"{family}.jinja").read_text())).template
    if not problem:
        return require_parsable_tool_calls(template, TOOLS)
    with pytest.raises(UserError, match=problem):
        require_parsable_tool_calls(template, TOOLS)


# ---- what stands between two answers of a conversation is what each chat template writes there


TEMPLATES = Path(trl.__file__).parent / "chat_templates"
RESULT = Message("tool", "42", {"name": "add", "tool_call_id": "call00000"})
BETWEEN = {
    "qwen3": "\n<|im_start|>user\n<tool_response>\n42\n</tool_response><|im_end|>\n<|im_start|>assistant\n",
    "llama3_1": '<|start_header_id|>ipython<|end_header_id|>\n\n"42"<|eot_id|><|start_header_id|>assistant<|end_header_id|>\n\n',
    "gemma3": "\n<start_of_turn>user\n42<end_of_turn>\n<start_of_turn>model\n",
    "gemma4": 'response:add{value:<|"|>42<|"|>}<tool_response|>',
    "gptoss": '<|start|>functions.add to=assistant<|channel|>commentary<|message|>"42"<|end|><|start|>assistant',
    "glm4moe": "\n<tool_response>\n42\n</tool_response><|assistant|>",
}
"""By template, read off a whole conversation that it writes."""
ENDS = ("<|im_end|>", "<|eot_id|>", "<end_of_turn>", "<|tool_response>", "<|call|>", "<|observation|>")


@pytest.mark.parametrize("name", BETWEEN)
def test_the_result_of_a_tool_is_written_as_the_model_knows_it(name: str) -> None:
    inner = tiny.tokenizer(template=(TEMPLATES / f"{name}.jinja").read_text(encoding="utf-8"))
    inner.add_special_tokens({"additional_special_tokens": list(ENDS)})
    tokenizer = ChatTokenizer(inner, eos_ids=inner.convert_tokens_to_ids(list(ENDS)))
    assert inner.decode(tokenizer.encode_between([RESULT])) == BETWEEN[name]
