"""Chat templates as models have them: some refuse turns, some open a thought, some models have none."""

from __future__ import annotations

import re
from dataclasses import replace
from importlib.resources import files
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from transformers import AutoTokenizer

from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.reasons import TEMPLATE_REFUSED
from preftune.data.records import Example, Message, Response, StepLabel
from preftune.errors import UserError
from preftune.exporting.ollama import infer_turn_frames
from tests import tiny

STRICT = (  # as Gemma 2
    "{% if messages[0].role == 'system' %}{{ raise_exception('System role not supported') }}{% endif %}{% for m in messages %}"
    "{% if (m.role == 'user') != (loop.index0 % 2 == 0) %}{{ raise_exception('Conversation roles must alternate') }}{% endif %}{% endfor %}"
) + tiny.TEMPLATE
FORGETS = (
    "{% for m in messages if m.role != 'system' %}" + tiny.TEMPLATE.partition("%}")[2]
)  # leaves system turns out without a word
CONTROL = (
    "<|im_start|>",
    "<|im_end|>",
    "<｜User｜>",
    "<｜Assistant｜>",
    "<｜end▁of▁sentence｜>",
    "<start_of_turn>",
    "<end_of_turn>",
)
ANSWERS = {
    "whole": Response("<think>\nTwo and two.\n</think>\n\nFour."),
    "without its first tag": Response("Two and two.\n</think>\n\nFour."),
    "in a field": Response("Four.", extra={"reasoning_content": "Two and two."}),
}


def published(name: str) -> ChatTokenizer:
    """The tiny tokenizer with a published chat template and its control tokens."""
    pytest.importorskip("trl")
    tokenizer = tiny.tokenizer(template=(files("trl") / "chat_templates" / f"{name}.jinja").read_text(encoding="utf-8"))
    tokenizer.add_special_tokens({"additional_special_tokens": [*tiny.SPECIAL[3:], *CONTROL]})
    tokenizer.add_tokens(["<think>", "</think>"])
    return ChatTokenizer(tokenizer)


def talk(*roles: str, where: str = "rows.jsonl:1") -> Example:
    return Example(
        tuple(Message(role, f"{role} {n}") for n, role in enumerate(roles)), (Response("Yes."),), where=where
    )


def read(chat: ChatTokenizer, example: Example) -> str:
    record = chat.encode(example, None)
    assert not isinstance(record, str), record
    return chat.decode(np.concatenate([record.prompt, record.responses[0]]), special=True)


# ---------------------------------------------------------------- refused turns


def test_a_refused_row_is_dropped_and_counted_with_its_turn() -> None:
    rows = [talk("user", where=f"rows.jsonl:{n}") for n in range(1, 300)]
    rows += [talk("user", "assistant", "user", "user", where="rows.jsonl:300")]
    found = ChatTokenizer(tiny.tokenizer(template=STRICT)).tokenize(rows, None)
    assert len(found.examples) == 299 and found.dropped_by_reason() == {TEMPLATE_REFUSED: 1}
    assert found.places(TEMPLATE_REFUSED) == ["rows.jsonl:300 turn 4 (user)"]


@pytest.mark.parametrize("every_turn", [False, True])
def test_more_refused_rows_than_on_error_allows_give_one_line(every_turn: bool) -> None:
    chat, rows = (
        ChatTokenizer(tiny.tokenizer(template=STRICT)),
        [talk("user"), talk("user", "user", where="rows.jsonl:2")],
    )
    line = r"^rows.jsonl:2: 1 of 2 records: the chat template refuses turn 2 \(user\): Conversation roles must alternate. .*--on-error skip"
    for on_error in ("auto", "stop"):
        with pytest.raises(UserError, match=line):
            chat.tokenize(rows, None, every_turn=every_turn, on_error=on_error)
    assert len(chat.tokenize(rows, None, every_turn=every_turn, on_error="skip").examples) == 1
    with pytest.raises(UserError, match=line):
        chat.readable(rows)
    kept, (notice,) = chat.readable(rows, "skip")
    assert kept == rows[:1] and "1 of 2 prompts are left out" in notice and "rows.jsonl:2 turn 2 (user)" in notice


def test_a_system_turn_is_joined_to_the_first_user_turn_and_the_saved_template_does_it_too(tmp_path) -> None:
    row = talk("system", "user", "assistant", "user")
    with pytest.raises(UserError, match=r"refuses turn 1 \(system\): System role not supported. Add --system join"):
        ChatTokenizer(tiny.tokenizer(template=STRICT)).tokenize([row], None)
    for template in (STRICT, FORGETS):
        chat = ChatTokenizer(tiny.tokenizer(template=template), system="join")
        wanted = "<|user|>system 0\n\nuser 1<|end|>\n<|assistant|>assistant 2<|end|>\n<|user|>user 3<|end|>\n<|assistant|>Yes.<|end|>"
        assert read(chat, row) == wanted
        chat.tokenizer.save_pretrained(tmp_path)
        again = AutoTokenizer.from_pretrained(tmp_path)
        messages = [{"role": turn.role, "content": turn.content} for turn in row.prompt]
        assert again.apply_chat_template(messages, tokenize=False, add_generation_prompt=True) == wanted.removesuffix(
            "Yes.<|end|>"
        )
        assert read(ChatTokenizer(again, system="join"), row) == wanted
    plain = ChatTokenizer(tiny.tokenizer(), system="join")  # takes system turns itself
    assert plain.tokenizer.chat_template == tiny.TEMPLATE


def test_a_template_that_leaves_system_turns_out_is_named() -> None:
    rows = [talk("system", "user"), talk("user")]
    (notice,) = ChatTokenizer(tiny.tokenizer(template=FORGETS)).describe_prompt_handling(rows)
    assert "leaves out the system turns of 1 records" in notice and "--system join" in notice
    assert not ChatTokenizer(tiny.tokenizer()).describe_prompt_handling(rows)


# ---------------------------------------------------------------- thoughts


@pytest.mark.parametrize("answer", ANSWERS.values(), ids=ANSWERS)
@pytest.mark.parametrize(
    "name",
    [
        "deepseek_r1_distill",
        "qwen3_5_think",
        "qwen3_5_nothink",
        "nemotron_3_nano",
        "qwen3",
        "qwen2_5",
        "gemma",
        "llama3",
    ],
)
def test_a_thought_is_learned_once_and_whole(name: str, answer: Response) -> None:
    chat = published(name)
    row = Example((Message("user", "2 + 2?"),), (answer,))
    text = read(chat, row)
    assert text.count("<think>") == text.count("</think>") == 1
    assert re.search(r"<think>\nTwo and two\.\n</think>\n+Four\.", text)
    record = chat.encode(row, None)
    assert "Two and two." in chat.decode(record.responses[0]) and chat.text_of(row, answer) in text


def test_an_answer_without_thought_closes_the_one_that_the_prompt_opens() -> None:
    chat = published("deepseek_r1_distill")
    row = Example((Message("user", "2 + 2?"),), (Response("Four."), Response("Two and", finished=False)))
    record = chat.encode(row, None)
    assert chat.decode(record.responses[0], special=True) == "\n</think>\n\nFour.<｜end▁of▁sentence｜>"
    assert chat.decode(record.responses[1], special=True) == "Two and"  # cut in its thought


# ---------------------------------------------------------------- no template


@pytest.mark.parametrize("bos", [False, True])
def test_a_model_without_template_keeps_the_one_that_it_learned(bos: bool, tmp_path) -> None:
    rows = [talk("system", "user", "assistant", "user"), Example("Once upon", (Response(" a time"),))]
    chat = ChatTokenizer(tiny.tokenizer(template=None, bos=bos))
    before = [read(chat, row) for row in rows]
    assert before[0].endswith(
        "\n\nSystem: system 0\n\nHuman: user 1\n\nAssistant: assistant 2\n\nHuman: user 3\n\nAssistant: Yes.<|end|>"
    )
    assert "chat_template=" in chat.learn_template(rows)[0]
    assert [read(chat, row) for row in rows] == before
    chat.tokenizer.save_pretrained(tmp_path)
    again = AutoTokenizer.from_pretrained(tmp_path)
    assert [read(ChatTokenizer(again), row) for row in rows] == before
    ids = again.apply_chat_template([{"role": "user", "content": "Hi"}], add_generation_prompt=True, return_dict=False)
    assert ids == ChatTokenizer(again).encode_prompt((Message("user", "Hi"),))


QUESTIONS = [
    Example("Name a fruit.", (Response("A plum."),)),
    Example("And a tree?", (Response("An elm."), Response("No."))),
]
BEGINNINGS = [Example("Once upon a", (Response(" time."),)), Example("2 + 2 =", (Response(" 4"),))]
TALKS = [Example((Message("user", "Name a fruit."),), (Response("A plum."),))]


@pytest.mark.parametrize("bos", [False, True])
@pytest.mark.parametrize(
    ("rows", "plain_prompts", "wanted"),
    [
        (QUESTIONS, "auto", "\n\nHuman: Name a fruit.\n\nAssistant: A plum.<|end|>"),
        (TALKS, "auto", "\n\nHuman: Name a fruit.\n\nAssistant: A plum.<|end|>"),
        (BEGINNINGS, "auto", "Once upon a time.<|end|>"),
        (QUESTIONS, "none", "Name a fruit.A plum.<|end|>"),
        (
            [replace(one, responses=()) for one in QUESTIONS],
            "auto",
            "Name a fruit.A plum.<|end|>",
        ),  # nothing says that these are questions
    ],
)
def test_all_programs_ask_a_base_model_as_it_learned(
    bos: bool, rows: list[Example], plain_prompts: Any, wanted: str, tmp_path: Path
) -> None:
    """What is trained, what the saved model's own template writes, what chat and sampling read, and what Ollama writes."""
    chat = ChatTokenizer(tiny.tokenizer(template=None, bos=bos), plain_prompts=plain_prompts)
    assert "no chat template" in chat.learn_template(rows)[0]
    row = rows[0] if rows[0].responses else replace(rows[0], responses=QUESTIONS[0].responses)
    learned = chat.encode(row, None)
    assert read(chat, row).removeprefix("<s>") == wanted and not isinstance(learned, str)
    chat.tokenizer.save_pretrained(tmp_path)
    again = AutoTokenizer.from_pretrained(tmp_path)
    question = row.prompt if isinstance(row.prompt, str) else row.prompt[0].content
    asked = again.apply_chat_template(
        [{"role": "user", "content": question}], add_generation_prompt=True, return_dict=False
    )
    loaded = ChatTokenizer(again)
    prompts = [loaded.encode_prompt(one) for one in (row.prompt, (Message("user", question),), question)]
    assert [list(one) for one in prompts] == [asked] * 3 == [learned.prompt.tolist()] * 3
    frames = infer_turn_frames(loaded)
    assert frames is not None and wanted.startswith(frames.write([("user", question)]))


def test_a_model_that_learned_to_go_on_with_texts_can_learn_to_talk() -> None:
    chat = ChatTokenizer(tiny.tokenizer(template=None))
    chat.learn_template(BEGINNINGS)
    assert (
        chat.learn_template([talk("user")])
        and read(chat, talk("user")) == "\n\nHuman: user 0\n\nAssistant: Yes.<|end|>"
    )


def test_a_token_without_embedding_gives_one_line_where_it_is_used() -> None:
    tokenizer = tiny.tokenizer()
    tokenizer.add_tokens(["quokka"])
    chat = ChatTokenizer(tokenizer, embeddings=len(tokenizer) - 1)
    assert len(chat.tokenize([talk("user")], None).examples) == 1
    for row in (Example("A quokka?", (Response("Yes."),)), Example("Who?", (Response("A quokka."),))):
        with pytest.raises(UserError, match=r"^model: .*without 'quokka'. Save the model after"):
            chat.tokenize([row], None)


# ---------------------------------------------------------------- equal responses


def test_a_pair_that_is_equal_after_the_cut_is_dropped_and_counted() -> None:
    from preftune.methods import METHODS

    chat = ChatTokenizer(tiny.tokenizer())
    pair = lambda one, other: Example("Q", (Response(one, rank=1), Response(other, rank=2)), where=one[-1])
    rows = [pair("long " * 9 + "a", "long " * 9 + "b"), pair("a", "b")]
    for name in ("dpo", "reward", "kto", "pro", "rrhf"):
        row = METHODS[name]
        keep = lambda record, row=row: row.loss.select_responses(record, row.options())
        found = chat.tokenize(rows, 30, keep=keep)
        assert len(found.examples) == 1 and found.dropped_by_reason() == {"equal_responses": 1}, name
        assert len(chat.tokenize(rows, 80, keep=keep).examples) == 2
    sft = METHODS["sft"]
    assert (
        len(chat.tokenize(rows, 30, keep=lambda record: sft.loss.select_responses(record, sft.options())).examples) == 2
    )  # its text can still be learned
    three = Example("Q", (Response("c", rank=1), *(replace(r, rank=r.rank + 1) for r in rows[0].responses)))
    (record,) = chat.tokenize(
        [three], 30, keep=lambda record: METHODS["dpo"].loss.select_responses(record, METHODS["dpo"].options())
    ).tokenized
    assert record.preference.tolist() == [[0, 1, 1], [0, 0, 0], [0, 0, 0]]


# ---- labels of steps stand on the steps' last tokens, whatever the chat template does with thoughts


OPENS = tiny.TEMPLATE.replace("<|assistant|>' }}{% endif %}", "<|assistant|><think>\n' }}{% endif %}")
STEPS = ("One.", "Two.", "Three.")


@pytest.mark.parametrize("template", [tiny.TEMPLATE, OPENS], ids=["plain", "the prompt opens a thought"])
@pytest.mark.parametrize("thought", ["", "<think>\nHm.\n</think>\n\n"], ids=["no thought", "a thought"])
def test_a_label_stands_where_its_step_ends(template: str, thought: str) -> None:
    tokenizer = ChatTokenizer(tiny.tokenizer(template=template))
    response = Response(thought + "\n".join(STEPS), steps=tuple(StepLabel(step, 1.0) for step in STEPS))
    record = tokenizer.encode(Example((Message("user", "Hi"),), (response,)), None)
    assert isinstance(record, TokenizedRecord) and record.step_labels is not None
    ends = np.flatnonzero(~np.isnan(record.step_labels[0]))
    before = [tokenizer.decode(record.responses[0][: end + 1].tolist()).rstrip() for end in ends]
    assert len(before) == len(STEPS) and all(text.endswith(step) for text, step in zip(before, STEPS, strict=True))
