"""Grammars for structured outputs, against the turns that real chat templates render."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
import torch

from preftune.data.packing.calls import ParsedToolCall
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Example, Message, Response
from preftune.errors import UserError
from preftune.sampling.constrained import GrammarCompiler, GrammarMask
from preftune.sampling.grammar import OutputConstraint
from preftune.sampling.prompted_tools import describe_tools_in_prompt
from preftune.sampling.request_logits import apply_penalties
from tests import tiny
from tools.template_sweep import build_tokenizer

pytest.importorskip("trl")

QUESTION = (Message("user", "Weather?"),)
CITY = {
    "type": "object",
    "properties": {"city": {"enum": ["Oslo", "Łódź"]}},
    "required": ["city"],
    "additionalProperties": False,
}
WEATHER = {"name": "weather", "description": "The weather.", "parameters": CITY, "strict": True}
TOOLS = ({"type": "function", "function": WEATHER},)
FAMILIES = [
    "qwen2_5",
    "qwen3",
    "qwen3_5_think",
    "llama3_1",
    "gptoss",
    "gemma4_v5",
    "glm5",
    "lfm2_2_5",
    "mistral_large_4",
]


def render_turn(chat: ChatTokenizer, response: Response, tools: tuple = ()) -> tuple[list[int], list[int]]:
    record = chat.encode(Example(QUESTION, (response,), tools=tools), None)
    assert not isinstance(record, str), record
    return record.prompt.tolist(), record.responses[0].tolist()


def allows(chat: ChatTokenizer, mask: GrammarMask, ids: Sequence[int]) -> bool:
    logits = torch.zeros(len(chat.tokenizer))
    return all(mask(ids[:count], logits)[token] == 0 for count, token in enumerate(ids))


def call_weather(city: str) -> Response:
    call = {"id": "preftune0", "type": "function", "function": {"name": "weather", "arguments": {"city": city}}}
    return Response("", extra={"tool_calls": [call]})


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("reasoning", ["", "<think>\nIt is {cold}.\n</think>\n\n"])
def test_an_answer_must_follow_the_schema_and_reasoning_is_free(family: str, reasoning: str) -> None:
    if reasoning and family in ("qwen2_5", "llama3_1"):
        pytest.skip("these models do not reason")
    chat = build_tokenizer(family)
    compiler = GrammarCompiler(chat)
    for answer, is_valid in (('{"city": "Łódź"}', True), ('{"city": "Rome"}', False), ("Oslo", False)):
        prompt, ids = render_turn(chat, Response(reasoning + answer))
        assert allows(chat, compiler.compile(OutputConstraint(CITY, True), prompt), ids) == is_valid


@pytest.mark.parametrize("family", ["qwen2_5", "qwen3", "llama3_1", "gptoss", "mistral_large_4"])
@pytest.mark.parametrize("must_call", [False, True])
def test_a_models_own_calls_pass_only_with_valid_arguments(family: str, must_call: bool) -> None:
    chat = build_tokenizer(family)
    compiler = GrammarCompiler(chat)
    constraint = OutputConstraint(functions=[WEATHER], must_call=must_call)
    for response, is_valid in ((call_weather("Rome"), False), (Response("Sunny."), not must_call)):
        prompt, ids = render_turn(chat, response, TOOLS)
        assert allows(chat, compiler.compile(constraint, prompt), ids) == is_valid
    prompt, ids = render_turn(chat, call_weather("Oslo"), TOOLS)
    mask = compiler.compile(constraint, prompt)
    assert allows(chat, mask, ids)
    assert mask.split_calls(chat, ids)[1] == [ParsedToolCall("weather", {"city": "Oslo"})]


@pytest.mark.parametrize("family", FAMILIES)
def test_random_logits_give_a_valid_call(family: str) -> None:
    chat = build_tokenizer(family)
    prompt = chat.encode_prompt(QUESTION, TOOLS)
    mask = GrammarCompiler(chat).compile(OutputConstraint(functions=[WEATHER], must_call=True), prompt)
    generator = torch.Generator().manual_seed(0)
    ids: list[int] = []
    while not ids or ids[-1] not in chat.turn_ends:
        logits = torch.rand(len(chat.tokenizer), generator=generator)
        logits[[*chat.tokenizer.get_added_vocab().values()]] += 1  # so that reasoning ends
        ids.append(int(mask(ids, logits).argmax()))
        assert len(ids) < 2000
    calls = mask.split_calls(chat, ids)[1]
    assert calls and not mask.failure
    assert all(call.name == "weather" and call.arguments["city"] in ("Oslo", "Łódź") for call in calls)


def test_only_a_strict_schema_is_refused_for_a_keyword_that_cannot_be_enforced() -> None:
    compiler = GrammarCompiler(ChatTokenizer(tiny.tokenizer()))
    schema = {"type": "array", "uniqueItems": True}
    compiler.compile(OutputConstraint(schema), [1])
    with pytest.raises(UserError, match=r"response_format: .*uniqueItems"):
        compiler.compile(OutputConstraint(schema, is_strict=True), [1])


def test_a_template_without_tools_gets_them_as_text() -> None:
    result = Message("tool", "18", {"tool_call_id": "preftune0", "name": "weather"})
    turns = [
        Message("system", "Be brief."),
        *QUESTION,
        Message("assistant", "", call_weather("Oslo").extra),
        result,
        result,
    ]
    system, _, call, results = describe_tools_in_prompt(turns, TOOLS)
    assert system.content.startswith("Be brief.") and "The weather." in system.content
    assert call == Message("assistant", '<tool_call>\n{"name": "weather", "arguments": {"city": "Oslo"}}\n</tool_call>')
    assert (results.role, results.content.count("<tool_response>\n18\n")) == ("user", 2)


def test_penalties_follow_the_formula_of_openais_api_reference() -> None:
    # mu[j] - c[j] * alpha_frequency - float(c[j] > 0) * alpha_presence
    penalised = apply_penalties([2, 0, 2, 2], torch.ones(4), frequency=0.5, presence=0.25)
    assert penalised.tolist() == [0.25, 1.0, -0.75, 1.0]
    assert apply_penalties([], torch.ones(2), frequency=2, presence=2).tolist() == [1.0, 1.0]
