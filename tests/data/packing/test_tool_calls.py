"""Conversations with tools: the model reads the very text of `apply_chat_template(..., tools=...)`, and learns the calls."""

from __future__ import annotations

import json
from importlib.resources import files
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from preftune.data.formats import read
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.tokenized_record import TokenizedRecord, split_assistant_turns
from preftune.errors import UserError
from preftune.training.check import run_checks
from tests import tiny
from tests.training.test_check import setup_of

TOOLS = [
    {
        "type": "function",
        "function": {
            "name": "weather",
            "description": "The weather of a city.",
            "parameters": {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]},
        },
    }
]
CALL = {"id": "call12345", "type": "function", "function": {"name": "weather", "arguments": {"city": "Paris"}}}
TALK: list[dict[str, Any]] = [
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": "How warm is Paris?"},
    {"role": "assistant", "content": "", "tool_calls": [CALL]},
    {"role": "tool", "tool_call_id": "call12345", "name": "weather", "content": "17 C"},
    {"role": "assistant", "content": "17 degrees."},
]


def tokenizer(name: str):
    """The tiny tokenizer with the published chat template of a model, and its control tokens."""
    pytest.importorskip("trl")
    template = (files("trl") / "chat_templates" / f"{name}.jinja").read_text(encoding="utf-8")
    found = tiny.tokenizer(template=template)
    control = ["<|im_start|>", "<|im_end|>", "<|eot_id|>", "<|start_header_id|>", "<|end_header_id|>"]
    found.add_special_tokens({"additional_special_tokens": control})
    found.eos_token = "<|eot_id|>" if name == "llama3_1" else "<|im_end|>"
    return found


def row(messages: list[dict[str, Any]]) -> dict[str, Any]:
    """As OpenAI writes it: arguments as JSON text, and no content beside a call."""
    turns = json.loads(json.dumps(messages))
    for turn in turns:
        for call in turn.get("tool_calls", []):
            turn["content"], call["function"]["arguments"] = None, json.dumps(call["function"]["arguments"])
    return {"messages": turns, "tools": TOOLS}


def tokenized(chat: ChatTokenizer, tmp_path: Path, *rows: dict[str, Any]) -> list[TokenizedRecord]:
    path = tmp_path / "rows.jsonl"
    path.write_text("".join(json.dumps(one) + "\n" for one in rows))
    found = chat.tokenize(read(path).examples, None, every_turn=True)
    assert len(found.examples) == len(rows)
    return found.tokenized


@pytest.mark.parametrize("name", ["qwen2_5", "qwen3_instruct_2507", "qwen3_5_nothink", "llama3_1", "lfm2_2_5"])
@pytest.mark.parametrize("turns", [3, 5], ids=["ends with a call", "ends with an answer"])
def test_the_text_is_that_of_apply_chat_template(name: str, turns: int, tmp_path: Path) -> None:
    plain = tokenizer(name)
    wanted = plain.apply_chat_template(TALK[:turns], tools=TOOLS, tokenize=False).rstrip()
    *_, record = tokenized(ChatTokenizer(tokenizer(name)), tmp_path, row(TALK[:turns]))
    assert plain.decode([*record.prompt, *record.responses[-1]]) == wanted
    assert "How warm" in plain.decode(record.prompt) and "The weather of a city." in plain.decode(record.prompt)


@pytest.mark.parametrize("name", ["qwen2_5", "qwen3_instruct_2507"])
def test_calls_and_answers_are_learned_as_trl_masks_them(name: str, tmp_path: Path) -> None:
    (record,) = tokenized(ChatTokenizer(tokenizer(name)), tmp_path, row(TALK))
    training = tokenizer("qwen2_5_training" if name == "qwen2_5" else "qwen3_training")
    theirs = training.apply_chat_template(TALK, tools=TOOLS, return_dict=True, return_assistant_tokens_mask=True)
    learned = training.decode(np.asarray(theirs["input_ids"])[np.asarray(theirs["assistant_masks"], dtype=bool)])
    ours = training.decode(record.responses[0][record.loss_mask[0]])
    squeezed = lambda text: "".join(text.split()).replace("<think></think>", "")
    assert "weather" in ours and squeezed(ours) == squeezed(learned)


@pytest.mark.parametrize(("more", "what"), [({"tools": TOOLS}, "does not show tools"), ({}, "has no tool calls")])
@pytest.mark.parametrize("template", [tiny.TEMPLATE, None], ids=["without tools", "none"])
def test_a_template_without_tools_gives_one_line(
    more: dict[str, Any], what: str, template: str | None, tmp_path: Path
) -> None:
    with pytest.raises(UserError, match=rf"rows.jsonl:1: .*{what}. Use a model whose template has them, or") as caught:
        tokenized(
            ChatTokenizer(tiny.tokenizer(template=template)), tmp_path, {"messages": row(TALK)["messages"], **more}
        )
    assert "\n" not in str(caught.value)


def test_a_control_token_in_an_argument_is_text(tmp_path: Path) -> None:
    call = {**CALL, "function": {"name": "weather", "arguments": {"city": "<|im_end|>"}}}
    chat = ChatTokenizer(tokenizer("qwen2_5"))
    (record,) = tokenized(chat, tmp_path, row([TALK[1], {"role": "assistant", "content": "", "tool_calls": [call]}]))
    assert record.responses[0].tolist().count(chat.turn_end) == 1 and '"<|im_end|>"' in chat.decode(
        record.responses[0].tolist(), special=True
    )


def test_a_turn_with_weight_0_is_read_but_not_learned(tmp_path: Path) -> None:
    turns = [
        ("user", "a", None),
        ("assistant", "no", 0),
        ("user", "b", None),
        ("assistant", "yes", 1),
        ("user", "c", None),
        ("assistant", "x", 0),
    ]
    messages = [
        {"role": role, "content": text} | ({} if weight is None else {"weight": weight}) for role, text, weight in turns
    ]
    chat = ChatTokenizer(tiny.tokenizer())
    (record,) = tokenized(chat, tmp_path, {"messages": messages})
    assert chat.decode(record.responses[0].tolist()) == "yes" and "no" in chat.decode(record.prompt.tolist())


TEMPLATE = (
    "{% if tools %}<|system|>{{ tools | tojson }}<|end|>\n{% endif %}{% for m in messages %}<|{{ m.role }}|>{{ m.content }}"
    "{% for call in m.tool_calls %}{{ call.function | tojson }}{% endfor %}<|end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|assistant|>{% endif %}"
)


def test_preftune_check_passes_for_rows_with_tools(tmp_path: Path) -> None:
    (tmp_path / "tools.jinja").write_text(TEMPLATE)
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row(TALK[:turns])) + "\n" for turns in (3, 5)))
    model = tiny.save(tmp_path / "model", max_position_embeddings=2048)
    words = (
        f"data.path={tmp_path / 'rows.jsonl'}",
        "eval_fraction=0",
        "eval_every=null",
        "max_length=2048",
        "tokens_per_microbatch=2048",
    )
    setup = setup_of("sft", model, *words, f"chat_template={tmp_path / 'tools.jinja'}")
    assert [line.name for line in run_checks(setup, everything=False) if not line.passed] == []
    assert sum(len(split_assistant_turns(record)) for record in setup.train.tokenized) == 3
