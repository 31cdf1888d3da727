"""Responses are trained as the chat template renders them, and generated turns are split by the same template."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from preftune.data.packing.calls import ParsedToolCall, parse_tool_calls, require_parsable_tool_calls
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.comparison import compare_with_template
from preftune.data.packing.legacy import was_trained_on_verbatim_responses
from preftune.data.packing.reasoning import split_reasoning
from preftune.data.records import Example, Message, Response, StepLabel
from preftune.errors import UserError
from preftune.runs.manifest import RunManifest, RunSession
from tests import tiny
from tools.template_sweep import TOOLS, build_tokenizer, check_template, sweep_templates

pytest.importorskip("trl")

QUESTION = (Message("user", "2 + 2?"),)
THINKS = Response("Four.", extra={"reasoning_content": "Two and two."})


def trained(chat: ChatTokenizer, *responses: Response, prompt=QUESTION, tools=()) -> list[str]:
    """The prompt, then each response."""
    record = chat.encode(Example(prompt, responses, tools=tools), None)
    assert not isinstance(record, str), record
    return [chat.decode(ids, special=True) for ids in (record.prompt, *record.responses)]


def generate(chat: ChatTokenizer, text: str, end: int | None = None) -> str:
    return chat.decode_sample(QUESTION, chat.tokenizer.encode(text, add_special_tokens=False), end, TOOLS)


@pytest.mark.parametrize(
    "name",
    ["qwen3_5_think", "gptoss", "gemma4_v5", "glm5", "lfm2_2_5", "mistral_large_4", "deepseekv4_1_flash", "inkling"],
)
def test_current_families_have_exact_tokens_and_are_split(name: str) -> None:
    result = check_template(name)
    assert (result.answer, result.reasoning, result.tool_calls) == ("works",) * 3


@pytest.mark.long
def test_no_template_of_trl_is_silently_wrong() -> None:
    from tools.template_sweep import find_templates

    results = sweep_templates([name for name in find_templates() if not name.endswith("_training")])
    assert len(results) > 100 and [result for result in results if result.outcome != "works"] == []


@pytest.mark.parametrize(
    ("name", "response", "expected"),
    [
        ("gptoss", Response("Four."), "<|channel|>final<|message|>Four.<|return|>"),
        ("gptoss", Response("Fo ", finished=False), "<|channel|>final<|message|>Fo "),
        ("gptoss", Response("<think>\nTwo and", finished=False), "<|channel|>analysis<|message|>Two and"),
        ("gptoss", Response("A<|return|>B"), "<|channel|>final<|message|>A<|return|>B<|return|>"),
        ("cohere2", Response("Four."), "Four.<|END_RESPONSE|><|END_OF_TURN_TOKEN|>"),
        ("phi4_mini", Response("Four."), "Four.<|end|>"),
        ("gemma3", Response(" Four.\n"), "Four.<end_of_turn>"),
        ("gemma4", THINKS, "<|channel>thought\nTwo and two.\n<channel|>Four.<turn|>"),
        ("qwen3", Response("Four."), "<think>\n\n</think>\n\nFour.<|im_end|>"),
        ("qwen3", Response("Write </think> last."), "<think>\n\n</think>\n\nWrite </think> last.<|im_end|>"),
        ("qwen2_5", Response("<reasoning>a</reasoning>b"), "<reasoning>a</reasoning>b<|im_end|>"),
    ],
)
def test_the_trained_text(name: str, response: Response, expected: str) -> None:
    assert trained(build_tokenizer(name), response)[1] == expected


def test_a_pair_with_and_without_reasoning_shares_the_thinking_prompt() -> None:
    chat = build_tokenizer("glm5")
    prompt, with_reasoning, without = trained(chat, THINKS, Response("Five."))
    assert prompt.endswith("<think>")
    assert (with_reasoning, without) == ("Two and two.</think>Four.<eos>", "</think>Five.<eos>")
    (notice,) = chat.describe_prompt_handling([Example(QUESTION, (Response("Five."),)), Example(QUESTION, (THINKS,))])
    assert notice.startswith("1 records have no reasoning")


def test_sampled_reasoning_in_the_history_is_left_to_the_template() -> None:
    history = (*QUESTION, Message("assistant", "<think>\nHm.\n</think>\n\nFour."), Message("user", "Sure?"))
    prompt = trained(build_tokenizer("gptoss"), Response("Yes."), prompt=history)[0]
    assert "<|channel|>final<|message|>Four.<|end|>" in prompt and "Hm." not in prompt


def test_calls_that_the_template_would_drop_are_refused() -> None:
    calls = [{"type": "function", "function": {"name": name, "arguments": {}}} for name in "ab"]
    example = Example(QUESTION, (Response("", extra={"tool_calls": calls}),), tools=TOOLS)
    with pytest.raises(UserError, match="renders only the first"):
        build_tokenizer("gptoss").tokenize([example], None)


def test_verbatim_keeps_the_tokens_and_texts_of_earlier_releases() -> None:
    chat = build_tokenizer("gptoss")
    chat.use_response_format("verbatim")
    assert trained(chat, Response("Four. "))[1] == "Four. <|return|>"
    assert generate(chat, "<|channel|>final<|message|>Four.<|return|>") == "finalFour."
    chat = build_tokenizer("cohere2")
    chat.use_response_format("verbatim")
    assert trained(chat, Response("Four."))[1] == "Four.<|END_RESPONSE|>"


@pytest.mark.parametrize(("config", "expected"), [({}, True), ({"response_format": "template"}, False), (None, False)])
def test_a_model_is_known_to_be_trained_verbatim_by_its_run(config, expected: bool, tmp_path: Path) -> None:
    if config is not None:
        manifest = RunManifest.begin("reward", config, data={}, session=RunSession.begin([], 1))
        (tmp_path / "run.json").write_text(manifest.model_dump_json())
    assert was_trained_on_verbatim_responses(tmp_path / "final") == expected


def test_the_comparison_notices_an_answer_without_its_channel() -> None:
    chat, old = build_tokenizer("gptoss"), build_tokenizer("gptoss")
    old.use_response_format("verbatim")
    example = Example(QUESTION, (Response("Four."), Response("Five.")))
    assert compare_with_template(chat, [example], [chat.encode(example, None)]) == ["equal"] * 2
    assert compare_with_template(chat, [example], [old.encode(example, None)]) == ["different"] * 2
    chat, example = build_tokenizer("deepseek_r1_distill"), replace(example, responses=(THINKS,))
    assert compare_with_template(chat, [example], [chat.encode(example, None)]) == ["omitted_text"]


@pytest.mark.parametrize("name", ["gptoss", "qwen3", "gemma4", "glm5"])
@pytest.mark.parametrize("text", ["t\nOne.\nTwo.", "<think>\nt\nOne.\n</think>\n\nTwo."])
@pytest.mark.parametrize("dropped", [0, 3])
def test_step_labels_skip_the_markup(name: str, text: str, dropped: int) -> None:
    chat, steps = build_tokenizer(name), ["t", "One.", "Two."]
    labelled = ["\nt" if text[0] == "<" else "t", *steps[1:]]
    example = Example(QUESTION, (Response(text, steps=tuple(StepLabel(step, 1.0) for step in labelled)),))
    record = chat.encode(example, chat.encode(example, None).tokens - dropped)
    ends = np.flatnonzero(~np.isnan(record.step_labels[0]))
    assert len(ends) == (2 if dropped else 3)
    whole = chat.decode(record.responses[0])
    for end, step in zip(ends, steps, strict=False):
        before = chat.decode(record.responses[0][: end + 1])
        assert before.endswith(step) and (step != "t" or whole[len(before) :].startswith("\nOne."))


# ---------------------------------------------------------------- generated turns

ANALYSIS = "<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant"


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("gptoss", ANALYSIS + "<|channel|>final<|message|>Four.<|return|>", ("Hm.", "Four.")),
        ("gptoss", "<|channel|>analysis<|message|>Two and", ("Two and", "")),
        ("gemma4", "<|channel>thought\nHm.\n<channel|>Four.<turn|>", ("Hm.", "Four.")),
        ("mistral_large_4", "[THINK]Hm.[/THINK]Four.<eos>", ("Hm.", "Four.")),
        ("deepseek_r1_distill", "Two and", ("Two and", "")),
    ],
)
def test_reasoning_is_split_from_the_answer(name: str, text: str, expected: tuple[str, str]) -> None:
    assert split_reasoning(generate(build_tokenizer(name), text)) == expected


def test_a_stop_string_cuts_the_answer() -> None:
    text = ANALYSIS + "<|channel|>final<|message|>Four. STOP"
    assert generate(build_tokenizer("gptoss"), text, len("analysisHm.assistantfinalFour. ")).endswith("\n\nFour.")


def test_a_spelled_out_control_token_is_text() -> None:
    chat = build_tokenizer("gemma4")
    ids = [token for character in "Say <|channel>thought" for token in chat.tokenizer.encode(character)]
    assert chat.decode_sample(QUESTION, ids) == "Say <|channel>thought"


def test_a_sampled_call_is_read_and_trained_again_in_the_model_s_format() -> None:
    chat = build_tokenizer("gptoss")
    call = '<|channel|>commentary to=functions.get_weather json<|message|>{"city": "Oslo"}<|call|>'
    text = generate(chat, ANALYSIS + call)
    assert parse_tool_calls(text, TOOLS) == ("", [ParsedToolCall("get_weather", {"city": "Oslo"})])
    again = ' to=functions.get_weather<|channel|>commentary json<|message|>{"city": "Oslo"}<|call|>'
    assert trained(chat, Response(text), tools=TOOLS)[1] == ANALYSIS + again


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("gemma4", "<|tool_call>call:get_weather{city:}<tool_call|><|tool_response>"),
        ("laguna_v3", "<tool_call>get_weather<arg_key>city</arg_key><arg_value>Os"),
    ],
    ids=["malformed", "truncated"],
)
def test_a_broken_call_is_no_call(name: str, text: str) -> None:
    assert parse_tool_calls(generate(build_tokenizer(name), text), TOOLS)[1] == []


UNKNOWN_CALLS = (
    "{{ tools | tojson if tools }}{% for m in messages %}<|{{ m.role }}|>{{ m.content }}{% for call in m.tool_calls %}"
    "RUN {{ call.function.name }} WITH {{ call.function.arguments | tojson }};{% endfor %}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}<|assistant|>{% endif %}"
)


def test_the_tokenizer_s_own_response_template_reads_an_unknown_format() -> None:
    tokenizer = tiny.tokenizer(template=UNKNOWN_CALLS)
    with pytest.raises(UserError, match="tool calls is not supported"):
        require_parsable_tool_calls(ChatTokenizer(tokenizer).template, TOOLS)
    call = {"open_pattern": r"RUN (?P<name>\w+) WITH ", "close": ";", "repeats": True, "content": "json"}
    call["transform"] = {"type": "function", "function": {"name": "{name}", "arguments": "{content}"}}
    fields = {"tool_calls": call, "content": {"close": "<|end|>"}}
    tokenizer.response_template = {"start_anchor": "<|assistant|>", "fields": fields}
    chat = ChatTokenizer(tokenizer)
    require_parsable_tool_calls(chat.template, TOOLS)
    text = generate(chat, f"Wait. RUN get_weather WITH {json.dumps({'days': 2})};<|end|>")
    assert parse_tool_calls(text) == ("Wait.", [ParsedToolCall("get_weather", {"days": 2})])
