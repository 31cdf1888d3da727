"""Rows as the docs of other trainers show them: which turns are learned, earlier turns, tools, and several rejected responses."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from preftune.data.formats import REASONS, read, read_prompts, strict_pairs, write
from preftune.data.formats.reader import describe_untrained_turns
from preftune.data.formats.turns import read_loss_weight
from preftune.data.packing.chat import split_turns
from preftune.data.reasons import RowError
from preftune.data.records import Example
from preftune.errors import UserError

TALK = [("user", "6 times 7?"), ("assistant", "41."), ("user", "Sure?"), ("assistant", "42.")]
OPENAI = [{"role": role, "content": text} for role, text in TALK]
SHAREGPT = [{"from": {"user": "human", "assistant": "gpt"}[role], "value": text} for role, text in TALK]


def one(folder: Path, row: dict[str, Any]) -> Example | str:
    """The record of a row, or the reason why there is none."""
    path = folder / "row.jsonl"
    path.write_text(json.dumps(row) + "\n", encoding="utf-8")
    try:
        return read(path).examples[0]
    except UserError as error:
        return next(reason for reason in REASONS if f": 1 {reason}: " in str(error))


def learned(example: Example) -> list[str]:
    """The texts that SFT learns with its default `turns: all`."""
    return [part.responses[0].text for part in split_turns(example)]


def turns(example: Example) -> list[tuple[str, str]]:
    assert not isinstance(example.prompt, str)
    return [(turn.role, turn.content) for turn in example.prompt]


def marked(turns: list[dict], name: str, *values: Any) -> list[dict]:
    """The turns with a mark at each of them; none where the value is ..."""
    return [turn if value is ... else {**turn, name: value} for turn, value in zip(turns, values, strict=True)]


# ---------------------------------------------------------------- turns that are not learned


@pytest.mark.parametrize(("ends", "learned"), [((1, 4), True), ((1, 3), False), ((0, 4), True)])
def test_ranges_of_characters_cover_a_turn_whole_or_are_refused(ends: tuple[int, int], learned: bool) -> None:
    first, second = ends  # the last character of each range is in it
    ranges = [
        {"begin_offset": 0, "end_offset": first, "train": True},
        {"begin_offset": first + 1, "end_offset": second, "train": True},
    ]
    if learned:
        assert read_loss_weight({"train_detail": ranges}, "assistant", "Hello") == {}
    else:
        with pytest.raises(RowError, match="marks a part of a turn"):
            read_loss_weight({"train_detail": ranges}, "assistant", "Hello")


RANGES = [{"begin_offset": 0, "end_offset": 1, "train": False}, {"begin_offset": 2, "end_offset": 2, "train": False}]
MARKED: dict[str, dict[str, Any]] = {
    "OpenAI": {"messages": marked(OPENAI, "weight", ..., 0, ..., 1)},
    "ms-swift": {"messages": marked(OPENAI, "loss", ..., False, ..., True)},
    "null is no mark": {"messages": marked(OPENAI, "loss", None, False, None, None)},
    "LLaMA-Factory, a list": {"conversations": SHAREGPT, "loss_mask": [0, 0, 0, 1]},
    "LLaMA-Factory, a list beside a system turn": {
        "conversations": [{"from": "system", "value": "s"}, *SHAREGPT],
        "loss_mask": [0, 0, 0, 1],
    },
    "LLaMA-Factory 1": {
        "messages": [
            {"role": role, "content": [{"type": "text", "value": text}], "loss_weight": float(text == "42.")}
            for role, text in TALK
        ]
    },
    "axolotl": {"conversations": marked(SHAREGPT, "train", False, False, False, True)},
    "axolotl, ranges of characters": {"conversations": marked(SHAREGPT, "train_detail", ..., RANGES, ..., ...)},
    "verl": {"messages": marked(OPENAI, "loss_mask", 0, 0, 0, 1)},
    "torchtune": {"messages": marked(OPENAI, "masked", True, True, True, False)},
    "XTuner": {
        "conversation": [
            {"input": "6 times 7?", "output": "41.", "output_with_loss": False},
            {"input": "Sure?", "output": "42."},
        ]
    },
    "PaddleNLP": {"src": ["6 times 7?", "Sure?"], "tgt": ["41.", "42."], "label": [0, 1]},
}


@pytest.mark.parametrize("name", MARKED)
def test_a_turn_marked_as_not_to_be_learned_is_read_but_not_learned(tmp_path: Path, name: str) -> None:
    example = one(tmp_path, MARKED[name])
    assert isinstance(example, Example)
    assert turns(example)[-3:] == TALK[:3] and learned(example) == ["42."]
    assert example.prompt[-2].extra == {"weight": 0}, "the same mark whatever the trainer calls it"
    assert not example.meta and describe_untrained_turns([example]) == [
        "Assistant turns that are marked as not to be learned: 1."
    ]


@pytest.mark.parametrize("target", ["preftune", "trl", "sharegpt"])
def test_a_mark_is_written_and_read_again(tmp_path: Path, target: str) -> None:
    example = one(tmp_path, MARKED["ms-swift"])
    assert isinstance(example, Example) and write([example], tmp_path / "a.jsonl", target).lost == {}
    assert read(tmp_path / "a.jsonl").examples[0].prompt == example.prompt


def test_the_response_is_the_last_turn_that_is_learned(tmp_path: Path) -> None:
    example = one(tmp_path, {"messages": marked(OPENAI, "loss", ..., True, ..., False)})
    assert isinstance(example, Example) and learned(example) == ["41."] and turns(example) == TALK[:1]
    assert example.responses[0].meta == {"later_turns": OPENAI[2:]}, "what is left out is not lost"
    unmarked = one(tmp_path, {"messages": OPENAI})
    assert isinstance(unmarked, Example) and learned(unmarked) == ["41.", "42."]


PART = [{"begin_offset": 0, "end_offset": 1, "train": True}, {"begin_offset": 2, "end_offset": 2, "train": False}]
NOT_THE_FIRST = [{"begin_offset": 1, "end_offset": 2, "train": True}]


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        ({"messages": marked(OPENAI, "loss", True, ..., ..., ...)}, "loss_mark"),
        ({"messages": [{"role": "system", "content": "s", "train": True}, *OPENAI]}, "loss_mark"),
        ({"messages": marked(OPENAI, "weight", ..., 0.5, ..., ...)}, "loss_mark"),
        ({"messages": marked(OPENAI, "loss_mask", ..., [0, 1, 1], ..., ...)}, "loss_mark"),
        ({"conversations": marked(SHAREGPT, "train_detail", ..., PART, ..., ...)}, "loss_mark"),
        ({"conversations": marked(SHAREGPT, "train_detail", ..., PART[:1], ..., ...)}, "loss_mark"),
        ({"conversations": marked(SHAREGPT, "train_detail", ..., NOT_THE_FIRST, ..., ...)}, "loss_mark"),
        ({"conversations": SHAREGPT, "loss_mask": [0, 1]}, "loss_mark"),
        ({"messages": OPENAI, "train_on_inputs": True}, "loss_mark"),
        ({"messages": marked(OPENAI, "loss", ..., False, ..., False)}, "no_response"),
        ({"prompt": OPENAI[:1], "completion": marked(OPENAI[1:2], "loss", False)}, "no_response"),
        ({"chosen": marked(OPENAI[:2], "loss", ..., False), "rejected": [OPENAI[0], OPENAI[3]]}, "no_response"),
        ({"messages": marked(OPENAI, "role", ..., "robot", ..., ...)}, "unknown_role"),
    ],
)
def test_marks_that_cannot_be_followed_are_refused(tmp_path: Path, row: dict, reason: str) -> None:
    assert one(tmp_path, row) == reason


# ---------------------------------------------------------------- earlier and later turns

ASK = {"role": "user", "content": "Sure?"}
ANSWER = {"role": "assistant", "content": "42."}
HISTORIES: dict[str, Any] = {
    "pairs": [["6 times 7?", "41."]],
    "texts in turn": ["6 times 7?", "41."],
    "messages": OPENAI[:2],
    "ShareGPT": SHAREGPT[:2],
    "a turn for both": [{"human": "6 times 7?", "assistant": "41."}],
}
WITH_HISTORY: dict[str, dict[str, Any]] = {
    "Alpaca": {"instruction": "Sure?", "input": "", "output": "42."},
    "ms-swift": {"query": "Sure?", "response": "42."},
    "TRL": {"prompt": "Sure?", "completion": "42."},
    "TRL, messages": {"prompt": [ASK], "completion": [ANSWER]},
    "TRL, pairs": {"prompt": "Sure?", "chosen": "42.", "rejected": "No."},
    "Alpaca, pairs": {"instruction": "Sure?", "input": "", "chosen": "42.", "rejected": "No."},
    "DPO-En-Zh": {"question": "Sure?", "response_chosen": "42.", "response_rejected": "No."},
    "scores": {"query": "Sure?", "responses": ["42.", "No."], "scores": [1, 0]},
    "a verdict": {"prompt": "Sure?", "response_a": "42.", "response_b": "No.", "winner": "a"},
    "question and answer": {"question": "Sure?", "answer": "42."},
}


@pytest.mark.parametrize("history", HISTORIES)
@pytest.mark.parametrize("name", WITH_HISTORY)
def test_earlier_turns_come_before_the_prompt_in_every_format(tmp_path: Path, name: str, history: str) -> None:
    example = one(tmp_path, WITH_HISTORY[name] | {"history": HISTORIES[history], "system": "Count."})
    assert isinstance(example, Example)
    assert (
        turns(example) == [("system", "Count."), *TALK[:3]] and example.responses[0].text == "42." and not example.meta
    )


def test_a_history_that_is_no_conversation(tmp_path: Path) -> None:
    assert one(tmp_path, {"prompt": "p", "completion": "c", "history": ["a", "b", "c"]}) == "turns_mismatch"
    text = one(tmp_path, {"prompt": "p", "completion": "c", "history": "none"})
    assert isinstance(text, Example) and text.prompt == "p" and text.meta == {"history": "none"}


LATER: dict[str, dict[str, Any]] = {
    "messages": {"messages": OPENAI[:3]},
    "ShareGPT": {"conversations": SHAREGPT[:3]},
    "one text": {"text": "### Human: 6 times 7?### Assistant: 41.### Human: Sure?"},
    "TRL, pairs": {"chosen": OPENAI[:3], "rejected": [OPENAI[0], {"role": "assistant", "content": "4."}, OPENAI[2]]},
    "HH": {
        "chosen": "\n\nHuman: 6 times 7?\n\nAssistant: 41.\n\nHuman: Sure?",
        "rejected": "\n\nHuman: 6 times 7?\n\nAssistant: 4.\n\nHuman: Sure?",
    },
}


@pytest.mark.parametrize("name", LATER)
def test_turns_after_the_last_response_are_left_out_and_counted_in_every_format(tmp_path: Path, name: str) -> None:
    example = one(tmp_path, LATER[name])
    assert isinstance(example, Example) and turns(example) == TALK[:1] and example.responses[0].text == "41."
    assert example.responses[0].meta["later_turns"] == [ASK]
    assert describe_untrained_turns([example]) == ["Turns after the last response are left out, in 1 of 1 records."]


@pytest.mark.parametrize(("field", "talk"), [("messages", OPENAI), ("conversations", SHAREGPT)])
def test_for_online_methods_a_last_question_belongs_to_the_prompt(tmp_path: Path, field: str, talk: list[dict]) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text("".join(json.dumps({field: part}) + "\n" for part in (talk[:3], talk, talk)), encoding="utf-8")
    (example,) = read_prompts(path).examples
    assert turns(example) == TALK[:3], "whether it was answered or not"


# ---------------------------------------------------------------- one text

ALPACA = "Below is an instruction that describes a task, paired with an input that provides further context. "
ALPACA += "Write a response that appropriately completes the request.\n\n"
TEXTS = {
    "Alpaca": f"{ALPACA}### Instruction:\nTranslate.\n\n### Input:\ncat\n\n### Response:\nchat</s>",
    "Alpaca without its opening": "### Instruction:\nTranslate.\n### Input:\ncat\n### Response:\nchat",
    "questions": "### Question: Translate.\ncat\n ### Answer: chat",
    "Vicuna": "USER: Translate.\ncat ASSISTANT: chat</s>",
    "Zephyr": "<|user|>\nTranslate.\ncat</s>\n<|assistant|>\nchat</s>\n",
    "Phi-2": "Instruct: Translate.\ncat\nOutput: chat",
    "DeepSeek": "<｜begin▁of▁sentence｜><｜User｜>Translate.\ncat<｜Assistant｜>chat<｜end▁of▁sentence｜>",
    "labels": "Question: Translate.\ncat\nAnswer: chat",
}


@pytest.mark.parametrize("name", TEXTS)
def test_prompt_and_response_in_one_text(tmp_path: Path, name: str) -> None:
    example = one(tmp_path, {"text": TEXTS[name]})
    assert isinstance(example, Example)
    assert (turns(example), example.responses[0].text) == ([("user", "Translate.\ncat")], "chat")


def test_another_opening_is_a_system_turn_and_a_response_may_have_headings(tmp_path: Path) -> None:
    text = "Be brief.\n\n### Instruction:\nAdd a test.\n\n### Response:\n### Input: 1\n### Output: 2"
    example = one(tmp_path, {"text": text})
    assert isinstance(example, Example) and turns(example) == [("system", "Be brief."), ("user", "Add a test.")]
    assert example.responses[0].text == "### Input: 1\n### Output: 2"


def test_long_white_space_and_many_end_tokens_take_no_time(tmp_path: Path) -> None:
    """A pattern that tries each space again would take minutes."""
    for text in (
        " " * 300_000 + "x",
        "\n" * 300_000 + "x",
        "</s> " * 60_000 + "x",
        "### Instruction:" + " " * 300_000 + "### Response: a",
    ):
        assert isinstance(one(tmp_path, {"text": text}), Example | str)


@pytest.mark.parametrize(
    "text", ["A page.\n\nQuestion: why?\nAnswer: so.", "### Input: 1", "The USER: a role.", "Human: all too human"]
)
def test_other_texts_are_learned_whole(tmp_path: Path, text: str) -> None:
    example = one(tmp_path, {"text": text})
    assert isinstance(example, Example) and (example.prompt, example.responses[0].text) == ("", text)


# ---------------------------------------------------------------- one chosen, several rejected

HI, HELLO, GO, NO = (
    {"role": role, "content": text} for role, text in zip(["user", *["assistant"] * 3], ("Hi", "Hello!", "Go.", "No."))
)
SEVERAL: dict[str, dict[str, Any]] = {
    "texts": {"prompt": "Hi", "chosen": "Hello!", "rejected": ["Go.", "No."]},
    "Alpaca": {"instruction": "Hi", "input": "", "chosen": "Hello!", "rejected": ["Go.", "No."]},
    "RewardBench 2": {
        "id": "1",
        "prompt": "Hi",
        "chosen": ["Hello!"],
        "rejected": ["Go.", "No."],
        "num_correct": 1,
        "subset": "Focus",
    },
    "conversations": {"chosen": [HI, HELLO], "rejected": [[HI, GO], [HI, NO]]},
    "responses as lists": {"prompt": [HI], "chosen": [HELLO], "rejected": [[GO], [NO]]},
    "ms-swift": {"messages": [HI, HELLO], "rejected_response": ["Go.", "No."]},
    "NeMo RL": {
        "context": [HI],
        "completions": [{"rank": rank, "completion": [one]} for rank, one in ((1, GO), (0, HELLO), (1, NO))],
    },
    "distilabel": {"messages": [HI], "generations": ["Go.", "Hello!", "No."], "ratings": [1, 5, 1]},
    "columns": {"prompt": "Hi", "chosen": "Hello!", "rejected_1": "Go.", "rejected_2": "No.", "rejected_3": None},
    "columns of questions": {"question": "Hi", "chosen": "Hello!", "rejected1": "Go.", "rejected2": "No."},
    "PaddleNLP": {"src": ["Hi"], "tgt": [], "response": ["Go.", "Hello!", "No."], "sort": [1, 3, 1]},
}


@pytest.mark.parametrize("name", SEVERAL)
def test_the_chosen_response_is_above_all_others(tmp_path: Path, name: str) -> None:
    example = one(tmp_path, SEVERAL[name])
    assert isinstance(example, Example) and (example.prompt == "Hi" or turns(example) == [("user", "Hi")])
    texts = [response.text for response in example.responses]
    assert sorted((texts[better], texts[worse]) for better, worse in strict_pairs(example)) == [
        ("Hello!", "Go."),
        ("Hello!", "No."),
    ]


@pytest.mark.parametrize("names", ["score_{}", "{}_score", "{}-rating", "rating_{}", "{}_reward"])
def test_pairs_keep_their_scores_whatever_the_columns_are_called(tmp_path: Path, names: str) -> None:
    scores = {names.format("chosen"): 4.5, names.format("rejected"): 2}
    example = one(tmp_path, {"prompt": "Hi", "chosen": "Hello!", "rejected": "Go.", **scores})
    assert (
        isinstance(example, Example)
        and [response.score for response in example.responses] == [4.5, 2.0]
        and not example.meta
    )


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        ({"prompt": "Hi", "chosen": "Hello!", "rejected": ["Go.", "Hello!"]}, "identical_responses"),
        ({"prompt": "Hi", "chosen": "Hello!", "rejected": []}, "empty_response"),
        ({"messages": [HI, NO], "chosen": HELLO, "rejected": GO}, "turns_mismatch"),
        ({"messages": [HI], "rejected_response": "Go."}, "no_response"),
        ({"messages": [HI, HELLO], "rejected_response": "Hello!"}, "identical_responses"),
    ],
)
def test_pairs_that_cannot_be_used(tmp_path: Path, row: dict, reason: str) -> None:
    assert one(tmp_path, row) == reason


@pytest.mark.parametrize(("sort", "label"), [(1, True), (0, False), (-1, False)])
def test_paddlenlp_rows_for_kto_have_one_response_and_its_label(tmp_path: Path, sort: int, label: bool) -> None:
    example = one(tmp_path, {"src": ["Hi"], "tgt": [], "response": ["Hello!"], "sort": [sort]})
    assert isinstance(example, Example) and [response.label for response in example.responses] == [label]


def test_turns_of_chat_programs_say_who_speaks_in_other_words(tmp_path: Path) -> None:
    turns = [{"sender": "Customer", "text": "Hi"}, {"sender": "Agent", "text": "Hello!", "seen": True}]
    found = one(tmp_path, {"messages": turns})
    assert isinstance(found, Example) and found.responses[0].text == "Hello!"
    assert found.meta == {"turn_fields": [{"turn": 1, "seen": True}]}
