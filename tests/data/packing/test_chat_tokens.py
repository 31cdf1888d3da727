"""Records to token records: BOS and EOS exactly where they belong, prompts as at inference, every record counted."""

from __future__ import annotations

import json
import logging
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from transformers import AutoTokenizer

from preftune.data import formats
from preftune.data.formats import strict_pairs
from preftune.data.packing.batch import collate
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.reduction import by_prompt, by_response, by_token
from preftune.data.packing.tokenized_record import build_annotation_fields
from preftune.data.reasons import REASONS
from preftune.data.records import Comparison, Example, Message, Response
from preftune.errors import UserError
from preftune.models.load import load_tokenizer, locate_model
from preftune.training.check import render_prompt, render_record
from tests import tiny

BOS, END = 1, 2
TALK = (Message("user", "What is the sea?"), Message("assistant", "Water."), Message("user", "And the sky?"))
TALK_TEXT = "<|user|>What is the sea?<|end|>\n<|assistant|>Water.<|end|>\n<|user|>And the sky?<|end|>\n<|assistant|>"
WITH_BOS = "{{ bos_token }}" + tiny.TEMPLATE
THINKING = (
    "{% for m in messages %}{{ '<|' + m['role'] + '|>' + (m['content'].split('</think>')[-1] | trim) + '<|end|>' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|assistant|>' }}{% endif %}"
)
NO_SYSTEM = (
    "{% if messages[0]['role'] == 'system' %}{{ raise_exception('System role not supported') }}{% endif %}"
    + tiny.TEMPLATE
)


def chat(**options) -> ChatTokenizer:
    return ChatTokenizer(tiny.tokenizer(**options))


def record(*texts: str, prompt=TALK, where: str = "", **fields) -> Example:
    return Example(prompt, tuple(Response(t, rank=i + 1, **fields) for i, t in enumerate(texts)), id="x", where=where)


def only(tokenizer: ChatTokenizer, example: Example, max_length: int | None = None):
    result = tokenizer.tokenize([example], max_length)
    assert not result.dropped, result.dropped
    return result.tokenized[0]


# ---------------------------------------------------------------- BOS


@pytest.mark.parametrize(
    "template", [tiny.TEMPLATE, WITH_BOS, "{{ bos_token }}" + WITH_BOS], ids=["no bos text", "bos text", "twice"]
)
@pytest.mark.parametrize("auto", [False, True], ids=["tokenizer adds none", "tokenizer adds one"])
def test_at_most_one_bos_at_position_0(template: str, auto: bool) -> None:
    tokenizer = chat(template=template, bos=auto)
    tokenized_record = only(tokenizer, record("Blue.", "Grey."))
    wanted = auto or template != tiny.TEMPLATE
    plain = tiny.tokenizer()
    for response, text in zip(tokenized_record.responses, ("Blue.", "Grey."), strict=True):
        ids = [*tokenized_record.prompt, *response]
        assert ids.count(BOS) == wanted and (ids[0] == BOS) == wanted
        assert (
            ids[wanted:] == plain(TALK_TEXT + text + "<|end|>", add_special_tokens=False).input_ids
        )  # the one-shot ids
    assert tokenized_record.prompt.tolist() == tokenizer.encode_prompt(TALK)


@pytest.mark.parametrize(("prompt", "ids"), [("<s>ab", [BOS, "a", "b"]), ("ab", ["a", "b"]), ("", [BOS])])
@pytest.mark.parametrize("auto", [False, True])
def test_plain_prompts(prompt: str, ids: list, auto: bool) -> None:
    tokenizer = chat(bos=auto, template=None)
    wanted = [tokenizer.tokenizer.convert_tokens_to_ids(i) if isinstance(i, str) else i for i in ids]
    if auto and wanted[0] != BOS:
        wanted = [BOS, *wanted]
    assert only(tokenizer, record("c", prompt=prompt)).prompt.tolist() == wanted


def test_no_special_token_inside_a_response() -> None:
    tokenizer = chat(bos=True)
    special = set(tokenizer.tokenizer.all_special_ids)
    tokenized_record = only(tokenizer, record("First.\nSecond: the thing.", "  spaced  "))
    for response in tokenized_record.responses:
        assert [t for t in response.tolist() if t in special] == [END] and response[-1] == END


# ---------------------------------------------------------------- EOS


def test_one_eos_on_a_finished_response_and_none_on_a_cut_one() -> None:
    tokenizer = chat()
    finished = only(tokenizer, record("Blue.", "")).responses
    assert [r.tolist().count(END) for r in finished] == [1, 1] and finished[1].tolist() == [END]
    cut = only(tokenizer, record("Blue.", finished=False))
    assert END not in cut.responses[0] and cut.finished == (False,)


def test_truncation_takes_the_eos_and_says_so() -> None:
    tokenizer = chat()
    whole = only(tokenizer, record("Blue as can be.", "No."))
    longest = len(whole.prompt) + len(whole.responses[0])
    assert only(tokenizer, record("Blue as can be.", "No."), longest).finished == (True, True)
    result = tokenizer.tokenize([record("Blue as can be.", "No.")], longest - 1)
    (tokenized_record,) = result.tokenized
    assert tokenized_record.finished == (False, True) and result.truncated == 1
    assert (
        tokenized_record.responses[0].tolist() == whole.responses[0].tolist()[:-1]
        and END not in tokenized_record.responses[0]
    )
    assert tokenized_record.responses[1].tolist() == whole.responses[1].tolist()


@pytest.mark.parametrize("text", ["Blue.<|end|>", "Blue.<|end|>\n", "Blue.<|end|><|end|>"])
def test_a_response_that_brings_its_own_eos_gets_no_second(text: str) -> None:
    tokenizer = chat()
    assert only(tokenizer, record(text)).responses[0].tolist() == only(tokenizer, record("Blue.")).responses[0].tolist()


def test_text_after_an_eos_is_dropped_and_counted() -> None:
    result = chat().tokenize([record("Blue.<|end|><|user|>And now?", where="f:7")], None)
    assert result.dropped_by_reason() == {"text_after_turn_end": 1} and result.places("text_after_turn_end") == ["f:7"]


@pytest.mark.parametrize("reduction", [by_token, by_response, by_prompt])
def test_eos_carries_loss_when_pad_is_eos(reduction) -> None:
    tokenized = {pad: only(chat(pad=pad), record("Blue.", "Grey, and wet.")) for pad in ("<|end|>", "<unk>")}
    batches = {pad: collate([tokenized_record], reduction=reduction) for pad, tokenized_record in tokenized.items()}
    for batch in batches.values():
        ends = batch.targets == END
        assert ends.sum() == 2 and (batch.token_weight[ends] > 0).all()
        assert batch.length.sum() == len(batch.targets)
    assert batches["<|end|>"].input_ids.tolist() == batches["<unk>"].input_ids.tolist()
    assert batches["<|end|>"].token_weight.tolist() == batches["<unk>"].token_weight.tolist()


def test_turn_end_is_the_templates_own_else_eos() -> None:
    closing = tiny.TEMPLATE.replace("<|end|>", "<|tool|>")
    tokenizer = ChatTokenizer(tiny.tokenizer(template=closing), eos_ids=[0])
    assert tokenizer.turn_end == tiny.SPECIAL.index("<|tool|>")
    assert tokenizer.turn_ends == {0, END, tokenizer.turn_end}
    open_ended = "{% for m in messages %}{{ '<|' + m['role'] + '|>' + m['content'] }}{% endfor %}"
    silent = "{% for m in messages %}{% if m['role'] == 'user' %}{{ '<|user|>' + m['content'] }}{% endif %}{% endfor %}"
    assert {chat(template=t).turn_end for t in (None, tiny.TEMPLATE, open_ended, silent)} == {END}
    endless = tiny.tokenizer(template=None)
    endless.eos_token = None
    with pytest.raises(UserError, match="no EOS token"):
        ChatTokenizer(endless)


# ---------------------------------------------------------------- the window


def test_a_prompt_that_fills_the_window_is_dropped_and_counted() -> None:
    tokenizer = chat()
    size = len(tokenizer.encode_prompt(TALK))
    for room, kept in ((size - 3, 0), (size, 0), (size + 1, 1)):
        result = tokenizer.tokenize([record("Blue.", "Grey.", where="pairs.jsonl:3")], room)
        assert len(result.tokenized) == kept and len(result.dropped) == 1 - kept
        if not kept:
            assert result.dropped_by_reason() == {"prompt_too_long": 1}
            assert result.places("prompt_too_long") == ["pairs.jsonl:3"]
        for tokenized_record in result.tokenized:
            assert tokenized_record.prompt.tolist() == tokenizer.encode_prompt(TALK) and [
                len(r) for r in tokenized_record.responses
            ] == [
                1,
                1,
            ]


def test_a_response_without_tokens_is_dropped_with_its_place() -> None:
    examples = [
        record("", where="pairs.jsonl:1", finished=False),
        record("a", "", where="pairs.jsonl:2", finished=False),
        record("a"),
    ]
    result = chat().tokenize(examples, None)
    assert len(result.tokenized) == 1 and result.dropped_by_reason() == {"no_response_tokens": 2}
    assert result.places("no_response_tokens") == ["pairs.jsonl:1", "pairs.jsonl:2"]
    assert result.dropped_by_reason().keys() <= REASONS.keys()


# ---------------------------------------------------------------- the boundary


def test_a_token_across_the_boundary_leaves_the_prompt_as_at_inference(caplog) -> None:
    tokenizer = chat(template=None)
    joined = tokenizer.tokenizer("Q: the").input_ids
    assert joined[: len(tokenizer.encode_prompt("Q:"))] != tokenizer.encode_prompt("Q:")  # ': ' is one token
    examples = [record(" then", " if", prompt="Q:"), record("No.", prompt="Q."), record(" th", prompt="A:")]
    with caplog.at_level(logging.WARNING):
        result = tokenizer.tokenize(examples, None)
    assert len(caplog.records) == 1 and "3 responses" in caplog.text
    tokenized_record = result.tokenized[0]
    assert tokenized_record.prompt.tolist() == tokenizer.encode_prompt("Q:")
    assert [tokenizer.decode(r) for r in tokenized_record.responses] == [" then", " if"]
    assert (
        collate([tokenized_record]).targets[0] == tokenized_record.responses[0][0]
    )  # loss begins at the response's first character


TEXT = st.text(st.sampled_from("the in: an.\n\u00e9\u2028 "), max_size=12)


@given(TEXT, st.lists(TEXT, min_size=1, max_size=3), st.booleans())
def test_prompt_and_response_decode_back(prompt: str, texts: list[str], bos: bool) -> None:
    tokenizer = CHATS[bos]
    tokenized_record = only(tokenizer, record(*texts, prompt=prompt))
    assert tokenized_record.prompt.tolist() == tokenizer.encode_prompt(prompt)
    for text, response in zip(texts, tokenized_record.responses, strict=True):
        assert tokenizer.decode([*tokenized_record.prompt, *response]) == prompt + text


CHATS = [chat(template=None, bos=False), chat(template=None, bos=True)]


@pytest.mark.parametrize("turns", [1, 2, 3])
@pytest.mark.parametrize("sort", [[1, 0], [0, 1]])
def test_tokens_of_a_paddlenlp_row_decode_to_its_dialogue(tmp_path: Path, turns: int, sort: list[int]) -> None:
    """PaddleNLP's reader is off by one in its history, so that the last user turn stands there twice; each turn stands once here."""
    asked, told = [f"Question {n}?" for n in range(turns)], [f"Answer {n}." for n in range(turns)]
    row = {"src": asked, "tgt": told[:-1], "response": ["This.", "That."], "sort": sort}
    file = tmp_path / "rows.jsonl"
    file.write_text(
        json.dumps(row) + "\n" + json.dumps(row | {"src": asked[0], "tgt": ""} if turns == 1 else row) + "\n"
    )
    sft = tmp_path / "sft.jsonl"
    sft.write_text(json.dumps({"src": asked, "tgt": told}) + "\n")
    tokenizer = chat()
    spoken = [f"<|user|>{a}<|end|>\n<|assistant|>{b}" for a, b in zip(asked, [*told[:-1], ""], strict=True)]
    history = "<|end|>\n".join(spoken)
    for example in formats.read(file).examples:
        tokenized_record = only(tokenizer, example)
        whole = [
            tokenizer.decode([*tokenized_record.prompt, *response], special=True)
            for response in tokenized_record.responses
        ]
        better, worse = ("This.", "That.") if sort == [1, 0] else ("That.", "This.")
        assert (
            whole == [f"{history}{better}<|end|>", f"{history}{worse}<|end|>"]
            and tokenized_record.scores[0] > tokenized_record.scores[1]
        )
    (example,) = formats.read(sft).examples
    tokenized_record = only(tokenizer, example)
    assert (
        tokenizer.decode([*tokenized_record.prompt, *tokenized_record.responses[0]], special=True)
        == f"{history}{told[-1]}<|end|>"
    )


# ---------------------------------------------------------------- templates that rewrite


@pytest.mark.parametrize(
    "text", ["<think>a + b</think>  The sum. ", "\n\n plain \n", "<think></think>", "trailing spaces   "]
)
def test_a_response_survives_verbatim(text: str) -> None:
    tokenizer = chat(template=THINKING)
    tokenizer.use_response_format("verbatim")
    assert text not in tokenizer.tokenizer.apply_chat_template([{"role": "assistant", "content": text}], tokenize=False)
    tokenized_record = only(tokenizer, record(text))
    assert tokenizer.decode(tokenized_record.responses[0]) == text
    assert tokenizer.decode(tokenized_record.responses[0], special=True) == text + "<|end|>"
    assert tokenized_record.prompt.tolist() == tokenizer.encode_prompt(TALK)


@given(st.lists(st.tuples(TEXT, st.lists(TEXT, min_size=1, max_size=3), st.booleans()), max_size=6), st.integers(1, 40))
def test_rows_in_are_rows_kept_and_dropped(rows, max_length: int) -> None:
    examples = [
        record(*texts, prompt=prompt, finished=finished, where=f"f:{i}")
        for i, (prompt, texts, finished) in enumerate(rows)
    ]
    result = CHATS[0].tokenize(examples, max_length)
    assert (
        len(result.tokenized) + len(result.dropped) == len(examples)
        and result.dropped_by_reason().keys() <= REASONS.keys()
    )
    for tokenized_record in result.tokenized:
        assert all(0 < len(r) <= max_length - len(tokenized_record.prompt) for r in tokenized_record.responses)


def test_a_template_that_refuses_a_role_names_the_record() -> None:
    tokenizer = chat(template=NO_SYSTEM)
    example = record("Blue.", prompt=(Message("system", "Be brief."), Message("user", "Sky?")), where="pairs.jsonl:12")
    with pytest.raises(UserError) as caught:
        tokenizer.tokenize([record("Blue."), example], None)
    line = str(caught.value)
    assert line.startswith("pairs.jsonl:12: ") and "System role not supported" in line and "\n" not in line


def test_a_template_that_cannot_be_used_is_said_at_once() -> None:
    with pytest.raises(UserError, match=r"chat_template: .*no user here"):
        chat(template="{{ raise_exception('no user here') }}")


def test_without_a_template_roles_are_written_out() -> None:
    tokenizer = chat(template=None)
    tokenized_record = only(tokenizer, record("Blue."))
    text = "\n\nHuman: What is the sea?\n\nAssistant: Water.\n\nHuman: And the sky?\n\nAssistant:"
    assert (
        tokenizer.decode(tokenized_record.prompt) == text
        and tokenizer.decode(tokenized_record.responses[0]) == " Blue."
    )


# ---------------------------------------------------------------- who is preferred


def judged(*responses: Response, comparisons: tuple[Comparison, ...] = ()) -> Example:
    return Example("p", responses, comparisons=comparisons)


def test_scores_and_preference_of_every_kind_of_judgement() -> None:
    nan = np.nan
    R = lambda **fields: Response("r", **fields)
    cases = [
        (judged(R(rank=2), R(rank=1), R(rank=2)), [-2, -1, -2], [[0, 0, 0], [1, 0, 1], [0, 0, 0]]),
        (judged(R(rank=2, score=9.0), R(rank=1, score=0.0)), [-2, -1], [[0, 0], [1, 0]]),
        (judged(R(score=0.5), R(score=2.5), R()), [0.5, 2.5, nan], [[0, 0, 0], [1, 0, 0], [0, 0, 0]]),
        (judged(R(score={"overall": 1.0}), R(score={"overall": 0.0})), [1, 0], [[0, 1], [0, 0]]),
        (judged(R(score={"help": 1.0}), R(score={"help": 0.0})), [nan, nan], [[0, 0], [0, 0]]),
        (judged(R(label=True), R(label=False)), [1, 0], [[0, 1], [0, 0]]),
        (judged(R(rank=1, score=1.0), R(score=2.0)), [1, 2], [[0, 0], [1, 0]]),
        (judged(R(), R()), [nan, nan], [[0, 0], [0, 0]]),
        (judged(R(score=3.0)), [3], [[0]]),
    ]
    for example, scores, preference in cases:
        got = build_annotation_fields(example)
        np.testing.assert_array_equal(got["scores"], scores)
        np.testing.assert_array_equal(got["preference"], preference)


def test_ratings_labels_and_margins_of_responses_are_kept_beside_the_order() -> None:
    nan = np.nan
    responses = (
        Response("a", score={"help": 1.0, "safe": 0.5}, label=True),
        Response("b", score=2.0),
        Response("c", label=False),
    )
    said = (
        Comparison(0, 1, 1.0, 3.0),
        Comparison(1, 0, 0.0, 1.0),
        Comparison(1, 2, 0.0, 2.0),
        Comparison(0, 2, 0.5, 9.0),
    )
    found = build_annotation_fields(judged(*responses, comparisons=said))
    assert set(found["ratings"]) == {"help", "safe", "score"}
    for name, values in {"help": [1.0, nan, nan], "safe": [0.5, nan, nan], "score": [nan, 2.0, nan]}.items():
        np.testing.assert_array_equal(found["ratings"][name], values)
    np.testing.assert_array_equal(found["labels"], [1, nan, 0])
    np.testing.assert_array_equal(found["margin"], [[0, 2, 0], [0, 0, 0], [0, 2, 0]])
    bare = build_annotation_fields(judged(Response("a"), Response("b")))
    assert bare["labels"] is None and bare["margin"] is None and bare["ratings"] == {}


def test_comparisons_stay_probabilities_and_give_a_best_response() -> None:
    said = (
        Comparison(0, 1, 1.0),
        Comparison(1, 0, 1.0),
        Comparison(1, 0, 1.0),
        Comparison(2, 0, 0.5),
        Comparison(1, 2, 0.75),
    )
    said_of = build_annotation_fields(judged(*[Response("r")] * 4, comparisons=said))
    scores, preference = said_of["scores"], said_of["preference"]
    np.testing.assert_allclose(preference, [[0, 1 / 3, 0, 0], [2 / 3, 0, 0.75, 0], [0, 0.25, 0, 0], [0, 0, 0, 0]])
    np.testing.assert_allclose(scores, [(1 / 3 + 0.5) / 2, (2 / 3 + 0.75) / 2, (0.5 + 0.25) / 2, np.nan])


@given(
    st.lists(
        st.tuples(st.none() | st.integers(1, 3), st.none() | st.integers(-1, 1), st.none() | st.booleans()),
        min_size=1,
        max_size=5,
    )
)
def test_the_matrix_and_the_pairs_state_one_order(fields) -> None:
    example = judged(*[Response("r", rank=rank, score=score, label=label) for rank, score, label in fields])
    found = build_annotation_fields(example)
    scores, preference = found["scores"], found["preference"]
    assert sorted(strict_pairs(example)) == [(int(i), int(j)) for i, j in np.argwhere(preference > 0.5)]
    with np.errstate(invalid="ignore"):
        np.testing.assert_array_equal(preference, scores[:, None] > scores[None, :])


def test_what_a_model_wrote_behind_plain_text_is_learned_as_it_was_written() -> None:
    """Without the space the text would be `The riverwas low.`"""
    plain = chat(template=None)
    prompt, ids = "The river", plain.tokenizer.encode(" was low.", add_special_tokens=False)
    text = plain.decode_sample(prompt, ids)
    assert text == " was low." and plain.decode_sample(prompt, ids, 4) == " was"
    learned = only(plain, Example(prompt, (Response(text, finished=False),), id="x"))
    assert plain.decode([*learned.prompt, *learned.responses[0]]) == "The river was low."
    assert chat().decode_sample(TALK, ids) == "was low."
    cut = chat().encode_text("首都")[:-1]
    assert chat().decode_sample(TALK, cut) == "首" and plain.decode_sample(prompt, cut) == "首", (
        "no half character where it was cut"
    )


# ---------------------------------------------------------------- a real tokenizer on real records


def test_real_pairs_through_a_real_tokenizer(smollm2: Path) -> None:
    """SmolLM2: BOS is the id that opens every turn, pad is EOS, the template adds a system turn of its own."""
    chat = load_tokenizer(locate_model(str(smollm2)))
    examples = list(formats.read("sample:hh_pairs").examples)
    result = chat.tokenize(examples, None)
    assert len(result.tokenized) == len(examples) == 200 and not result.dropped
    start, end = (chat.tokenizer.convert_tokens_to_ids(f"<|im_{side}|>") for side in ("start", "end"))
    assert chat.turn_end == end and chat.turn_ends == {end}
    for example, tokenized_record in zip(examples, result.tokenized, strict=True):
        turns = [{"role": m.role, "content": m.content} for m in example.prompt]
        prompt = chat.tokenizer.apply_chat_template(turns, tokenize=False, add_generation_prompt=True)
        assert [*tokenized_record.prompt[:1]] == [start] and tokenized_record.prompt.tolist().count(
            end
        ) == prompt.count("<|im_end|>")
        for response, ids in zip(example.responses, tokenized_record.responses, strict=True):
            assert ids.tolist().count(end) == 1 and ids[-1] == end and start not in ids
            whole = chat.decode([*tokenized_record.prompt, *ids], special=True)
            assert whole == prompt + response.text + "<|im_end|>"
            said = [*turns, {"role": "assistant", "content": response.text}]
            assert whole + "\n" == chat.tokenizer.apply_chat_template(said, tokenize=False)


@pytest.mark.parametrize(
    ("prompt", "texts", "left_out"),
    [
        ("a red cat", ["img/1.png", "img/2.JPG"], True),
        ("a red cat", ["https://example.org/a/cat.webp"], True),
        ("a red cat", ["img/1.png", "Here it is: img/2.png"], False),
        ("Which file is newer, a.png or b.png?", ["a.png", "b.png"], False),
        ("What shall I call it?", ["cat.txt"], False),
    ],
)
def test_names_of_image_files_are_no_answers(prompt: str, texts: list[str], left_out: bool) -> None:
    example = Example(prompt, tuple(map(Response, texts)))
    found = chat().tokenize([example, record("Hello!")], None, on_error="skip")
    assert [dropped.reason for dropped in found.dropped] == ["has_images"] * left_out


# ---- prompts that are plain strings: a model with a chat template reads them as user turns, as `apply_chat_template` writes them


LLAMA2 = (
    "{% for m in messages %}{% if m['role'] == 'user' %}{{ '<s>[INST] ' + m['content'] + ' [/INST]' }}"
    "{% else %}{{ ' ' + m['content'] + ' </s>' }}{% endif %}{% endfor %}"
)


def tokenized_record(tokenizer: ChatTokenizer, prompt, *texts: str):
    result = tokenizer.tokenize([Example(prompt, tuple(map(Response, texts)))], None)
    assert not result.dropped
    return result.tokenized[0]


@pytest.mark.parametrize("answer", ["Blue.", " Blue."], ids=["bare", "with TRL's leading space"])
def test_a_plain_prompt_gives_the_tokens_of_apply_chat_template(answer: str) -> None:
    tokenizer = ChatTokenizer(tiny.tokenizer())
    question = {"role": "user", "content": "Which colour has the sky?"}
    found = tokenized_record(tokenizer, question["content"], answer)
    text = tiny.tokenizer().apply_chat_template([question, {"role": "assistant", "content": "Blue."}], tokenize=False)
    whole = tiny.tokenizer()(text.removesuffix("\n"), add_special_tokens=False).input_ids
    assert [*found.prompt, *found.responses[0]] == whole
    assert found.prompt.tolist() == tokenizer.encode_prompt(question["content"])  # what sampling uses


@pytest.mark.parametrize(
    "text",
    ["<|user|>Hi<|end|>\n<|assistant|>", "Human: Hi\nAssistant:", "Hi\n\n### Response:\n", "USER: Hi ASSISTANT: "],
)
def test_a_formatted_prompt_stays_as_it_is(text: str) -> None:
    tokenizer = ChatTokenizer(tiny.tokenizer())
    assert tokenizer.encode_prompt(text) == tiny.tokenizer()(text, add_special_tokens=False).input_ids
    assert "1 prompts are formatted already" in tokenizer.describe_prompt_handling([Example(text, ())])[0]


def test_html_is_not_a_formatted_prompt_and_a_formatted_one_without_control_tokens_is() -> None:
    tokenizer = ChatTokenizer(tiny.tokenizer(template=LLAMA2))
    assert not tokenizer.formatted("What does <s>old</s> mean in HTML?") and tokenizer.formatted(
        "<s>[INST] Hi [/INST] "
    )


def test_template_none_keeps_the_text_and_the_saved_model_remembers_it(tmp_path) -> None:
    tokenizer = ChatTokenizer(tiny.tokenizer(), plain_prompts="none")
    wanted = tiny.tokenizer()("Hi", add_special_tokens=False).input_ids
    assert tokenizer.encode_prompt("Hi") == wanted
    tokenizer.tokenizer.save_pretrained(tmp_path)
    again = ChatTokenizer(AutoTokenizer.from_pretrained(tmp_path))
    assert again.encode_prompt("Hi") == wanted  # a judge and `evaluate` read the same file in the same way
    assert again.encode_prompt((Message("user", "Hi"),)) != wanted
    assert "without the chat template" in again.describe_prompt_handling([Example("Hi", ())])[0]


def test_a_model_without_template_reads_plain_text() -> None:
    tokenizer = ChatTokenizer(tiny.tokenizer(template=None))
    found = tokenized_record(tokenizer, "The sky is", " blue.")
    text = tiny.tokenizer()("The sky is blue.<|end|>").input_ids
    assert np.concatenate(
        [found.prompt, found.responses[0]]
    ).tolist() == text and not tokenizer.describe_prompt_handling([Example("Hi", ())])


def test_a_record_is_shown_as_the_model_reads_it() -> None:
    tokenizer = ChatTokenizer(tiny.tokenizer())
    turns = (Message("user", "Hi"), Message("assistant", "Yo"), Message("user", "Who?"))
    record = Example(turns, (Response("Me"),), where="a.jsonl:1")
    (found,) = tokenizer.tokenize([record], None, every_turn=True).tokenized
    shown = render_record(tokenizer, found).plain.split("\n  ")[1]
    assert shown == "<|user|>Hi<|end|>\\n<|assistant|>«Yo<|end|>»\\n<|user|>Who?<|end|>\\n<|assistant|>«Me<|end|>»"
    long = render_record(tokenizer, tokenized_record(tokenizer, "Hi" * 1000, "a", "b")).plain
    assert " ... " in long and len(long) < 600 and long.endswith("«a<|end|>»\n  «b<|end|>»")
    assert "<|user|>Hi<|end|>\\n<|assistant|>" in render_prompt(tokenizer, Example("Hi", ())).plain
