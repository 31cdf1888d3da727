"""Tool calls in the dialects of OpenAI, TRL, ShareGPT and Parquet: one form for chat templates."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from preftune.data.formats import read, write
from preftune.data.formats.tools import render_turn_text
from preftune.errors import UserError

ARGUMENTS = {"city": "Paris"}
CALL = {"type": "function", "function": {"name": "weather", "arguments": ARGUMENTS}}
TOOL = {"name": "weather", "description": "", "parameters": {"type": "object", "properties": {}}}
TOOLS = ({"type": "function", "function": TOOL},)
ASK, RESULT, ANSWER = (
    {"role": "user", "content": "Warm?"},
    {"role": "tool", "content": "17 C"},
    {"role": "assistant", "content": "Yes."},
)


def turn(**more: Any) -> dict[str, Any]:
    return {"role": "assistant", "content": None, **more}


ROWS = {
    "OpenAI": {
        "messages": [
            ASK,
            turn(
                tool_calls=[{"type": "function", "function": {"name": "weather", "arguments": json.dumps(ARGUMENTS)}}]
            ),
            RESULT,
            ANSWER,
        ],
        "tools": list(TOOLS),
    },
    "OpenAI before tools": {
        "messages": [
            ASK,
            turn(function_call={"name": "weather", "arguments": json.dumps(ARGUMENTS)}),
            {**RESULT, "role": "function"},
            ANSWER,
        ],
        "functions": [TOOL],
    },
    "TRL": {"prompt": [ASK, turn(tool_calls=[CALL]), RESULT], "completion": [ANSWER], "tools": json.dumps(TOOLS)},
    "ShareGPT": {
        "conversations": [
            {"from": "human", "value": "Warm?"},
            {"from": "function_call", "value": json.dumps({"name": "weather", "arguments": ARGUMENTS})},
            {"from": "observation", "value": "17 C"},
            {"from": "gpt", "value": "Yes."},
        ],
        "tools": json.dumps([TOOL]),
    },
    "ms-swift": {
        "messages": [
            ASK,
            {"role": "tool_call", "content": json.dumps({"name": "weather", "arguments": ARGUMENTS})},
            {"role": "tool_response", "content": "17 C"},
            ANSWER,
        ],
        "tools": [json.dumps(TOOLS[0])],
    },
    "LLaMA-Factory 1": {
        "messages": [
            ASK,
            turn(content=[{"type": "tool_call", "value": json.dumps({"name": "weather", "arguments": ARGUMENTS})}]),
            RESULT,
            ANSWER,
        ],
        "tools": repr(list(TOOLS)),
    },
    "Anthropic": {
        "messages": [
            ASK,
            turn(content=[{"type": "tool_use", "name": "weather", "input": ARGUMENTS}]),
            {"role": "user", "content": [{"type": "tool_result", "content": [{"type": "text", "text": "17 C"}]}]},
            ANSWER,
        ],
        "tools": [{"name": "weather", "description": "", "input_schema": TOOL["parameters"]}],
    },
}


@pytest.mark.parametrize("name", ROWS)
def test_every_dialect_gives_the_same_record(name: str, tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text(json.dumps(ROWS[name]))
    (example,) = read(path).examples
    assert [(one.role, one.content, dict(one.extra)) for one in example.prompt] == [
        ("user", "Warm?", {}),
        ("assistant", "", {"tool_calls": [CALL]}),
        ("tool", "17 C", {}),
    ]
    assert example.responses[0].text == "Yes." and example.tools == TOOLS and not example.meta
    assert (
        render_turn_text(example.prompt[1]) == json.dumps(CALL["function"])
        and render_turn_text(example.responses[0]) == "Yes."
    )
    for target in ("preftune", "trl"):
        write([example], tmp_path / "b.jsonl", target)
        (back,) = read(tmp_path / "b.jsonl").examples
        assert (back.prompt, back.tools, back.id) == (example.prompt, example.tools, example.id)


def test_parts_of_anthropic_and_gemini(tmp_path: Path) -> None:
    path = tmp_path / "a.json"
    thought = [{"type": "thinking", "thinking": "Look.", "signature": "x"}, {"type": "text", "text": "One moment."}]
    result = [{"type": "tool_result", "tool_use_id": "t1", "content": "17 C"}, {"type": "text", "text": "So?"}]
    used = [*thought, {"type": "tool_use", "id": "t1", "name": "weather", "input": ARGUMENTS}]
    path.write_text(json.dumps([{"messages": [ASK, turn(content=used), {"role": "user", "content": result}, ANSWER]}]))
    _, call, answer, question = read(path).examples[0].prompt
    assert (call.content, call.extra) == (
        "One moment.",
        {"reasoning_content": "Look.", "tool_calls": [{"id": "t1", **CALL}]},
    )
    assert (answer.role, answer.content, answer.extra) == (
        "tool",
        "17 C",
        {"tool_call_id": "t1"},
    ) and question.content == "So?"

    called = [{"text": "Look.", "thought": True}, {"functionCall": {"name": "weather", "args": ARGUMENTS}}]
    answered = [{"functionResponse": {"name": "weather", "response": {"warm": 17}}}]
    contents = [("user", [{"text": "Warm?"}]), ("model", called), ("user", answered), ("model", [{"text": "Yes."}])]
    tools = [{"functionDeclarations": [TOOL]}]
    path.write_text(
        json.dumps([{"contents": [{"role": role, "parts": parts} for role, parts in contents], "tools": tools}])
    )
    example = read(path).examples[0]
    assert [(one.role, one.content, dict(one.extra)) for one in example.prompt] == [
        ("user", "Warm?", {}),
        ("assistant", "", {"reasoning_content": "Look.", "tool_calls": [CALL]}),
        ("tool", '{"warm": 17}', {"name": "weather"}),
    ]
    assert example.tools == TOOLS


def test_calls_that_follow_each_other_are_one_turn(tmp_path: Path) -> None:
    """As templates write parallel calls: the model ends its turn after the last one."""
    path = tmp_path / "a.json"
    calls = [
        {"role": "tool_call", "content": json.dumps({"name": "weather", "arguments": {"city": city}})}
        for city in ("Paris", "Rome")
    ]
    path.write_text(json.dumps([{"messages": [ASK, turn(content="One moment."), *calls, RESULT, RESULT, ANSWER]}]))
    _, call, *results = read(path).examples[0].prompt
    assert call.content == "One moment." and len(results) == 2
    assert [one["function"]["arguments"]["city"] for one in call.extra["tool_calls"]] == ["Paris", "Rome"]


@pytest.mark.parametrize("content", [[{"type": "redacted_thinking", "data": "x"}], [{"inlineData": {"data": "x"}}]])
def test_parts_that_are_no_text_are_refused_with_the_reason(tmp_path: Path, content: Any) -> None:
    path = tmp_path / "a.json"
    path.write_text(json.dumps([{"messages": [{"role": "user", "content": content}, ANSWER]}]))
    with pytest.raises(UserError, match="not_text"):
        read(path)


def test_a_turn_in_an_unknown_dialect_is_refused(tmp_path: Path) -> None:
    """ChatGLM3 writes the result of a tool into a field of its own."""
    path = tmp_path / "a.json"
    path.write_text(
        json.dumps([{"messages": [ASK, {"role": "tool", "parameters": {}, "observation": "17 C"}, ANSWER]}])
    )
    with pytest.raises(UserError, match="a turn has no content; it has role, parameters, observation"):
        read(path)


def test_parquet_fills_arguments_of_other_functions_with_null(tmp_path: Path) -> None:
    import pyarrow
    import pyarrow.parquet

    calls = [
        {"function": {"name": "weather", "arguments": ARGUMENTS}},
        {"function": {"name": "time", "arguments": {"zone": "CET"}}},
    ]
    rows = [{"messages": [ASK, turn(tool_calls=[call])]} for call in calls]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), tmp_path / "a.parquet")
    found = [
        one.responses[0].extra["tool_calls"][0]["function"]["arguments"]
        for one in read(tmp_path / "a.parquet").examples
    ]
    assert found == [ARGUMENTS, {"zone": "CET"}]


def test_a_call_is_part_of_the_identity_of_a_record(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    calls = [{"function": {"name": name, "arguments": {}}} for name in ("a", "b")]
    path.write_text("".join(json.dumps({"messages": [ASK, turn(tool_calls=[call])]}) + "\n" for call in calls))
    assert len({example.id for example in read(path).examples}) == 2
