"""Variants of a question stay on one side of a split, and the near-duplicates that remain are found."""

from __future__ import annotations

import random
import unicodedata
from collections.abc import Callable

import pytest

from preftune.data import formats, near_duplicates
from preftune.data.held_out import describe_near_duplicates, split_examples, split_with_seed
from preftune.data.near_duplicates import find_near_duplicates
from preftune.data.prompt_groups import first_question
from preftune.data.records import Example, Message

INSTRUCTION = (
    "You will read customer messages for a bicycle shop. Answer each one briefly, politely and without jargon."
)


def chat(*user_turns: str, system: str = "", image: str = "") -> Example:
    turns = [Message("system", system)] if system else []
    for text in user_turns:
        turns += [Message("user", text, {"images": [image]} if image else {}), Message("assistant", "OK.")]
    return Example(tuple(turns[:-1]), ())


def question(number: int) -> str:
    return f"Où est le café no. {number}, s'il vous plaît?"


VARIANTS: dict[str, Callable[[str], Example]] = {
    "case": lambda text: chat(text.upper()),
    "punctuation": lambda text: chat(text.replace("?", "").replace(",", "").replace("'", "’")),
    "white space": lambda text: chat(text.replace(" ", " \n\u00a0")),
    "unicode form": lambda text: chat(unicodedata.normalize("NFD", text)),
    "system turn": lambda text: chat(text, system="Be brief."),
    "follow-up": lambda text: chat(text, "And how do I get there?"),
    "greeting": lambda text: chat("Hi there!", text),
    "chinese greeting": lambda text: chat("你好！", text),
}


@pytest.mark.parametrize("name", VARIANTS)
def test_a_variant_is_on_the_side_of_its_original(name: str) -> None:
    originals = [Example(question(n), ()) for n in range(100)]
    variants = [VARIANTS[name](question(n)) for n in range(100)]
    for _, held_out in (split_examples(originals + variants, 0.3), split_with_seed(originals + variants, 0.3, 5)):
        assert [one in held_out for one in originals] == [one in held_out for one in variants]
        assert 40 <= len(held_out) <= 80


def test_chinese_punctuation_and_full_width_letters_do_not_matter() -> None:
    assert first_question(chat("请问，“ＧＰＵ”是什么？")).key == first_question(chat("请问 gpu 是什么")).key


def test_prompts_that_differ_in_symbols_numbers_or_images_are_different_questions() -> None:
    texts = ["2+3", "2-3", "2*3", "2/3", "23", "2.3", "-23", "(1+2)*3", "1+2*3", "Learn C", "Learn C++", "Learn C#"]
    texts += ["a < b", "a > b", "👍", "👎", "???", "...", "( [", "[ (", "मिल", "माल"]
    examples = [*map(chat, texts), *(chat("Describe it", "More", image=name) for name in ("a.png", "b.png"))]
    assert len({first_question(example).key for example in examples}) == len(examples)


def test_keys_do_not_change_between_releases() -> None:
    """Stored runs and projects hold out by them."""
    assert (
        first_question(chat("Hello", "What's 1,5 (or so) - in E-mail?", system="Be brief.")).key == "32b0de94a9b2180f"
    )


OPENINGS: dict[str, Callable[[int], Example]] = {
    "greeting": lambda n: chat("Hi", question(n)),
    "instruction": lambda n: chat(INSTRUCTION, question(n)),
    "two fixed turns": lambda n: chat(INSTRUCTION, "Are you ready to begin?", question(n)),
    "content in the system turn": lambda n: chat("Summarise the text above.", system=question(n)),
    "one text, many images": lambda n: chat("What is in this picture?", image=f"{n}.png"),
}


@pytest.mark.parametrize("name", OPENINGS)
@pytest.mark.parametrize("others", [0, 1500])
def test_a_common_opening_is_spread_over_both_sides(name: str, others: int) -> None:
    opened = [OPENINGS[name](n) for n in range(500)]
    rest = [Example(f"Another question, number {n}", ()) for n in range(others)]
    held_out = set(map(id, split_examples(opened + rest, 0.2)[1]))
    assert sum(id(one) in held_out for one in opened) / 500 == pytest.approx(0.2, abs=0.06)

    smaller = opened[:100] + rest[:300]
    random.Random(0).shuffle(smaller)
    assert set(map(id, split_examples(smaller, 0.2)[1])) == held_out & set(map(id, smaller)), (
        "order and growth move no record"
    )
    assert set(map(id, split_examples(opened + rest, 0.1)[1])) < held_out


def test_variants_after_a_common_opening_stay_together_and_the_opening_is_reported() -> None:
    examples = [chat(INSTRUCTION, change(question(n))) for n in range(50) for change in (str.lower, str.upper)]
    train, held_out = split_examples(examples, 0.3)
    assert not {one.question.lower() for one in train} & {one.question.lower() for one in held_out}
    (line,) = describe_near_duplicates(train, held_out)
    assert line.startswith(f"{len(held_out)} of {len(held_out)} held-out prompts checked share a common first turn")


def test_a_frequent_question_with_few_variants_is_not_a_common_opening() -> None:
    examples = [chat(question(n), system=f"You are persona {persona}.") for n in range(8) for persona in range(5)]
    train, held_out = split_examples(examples, 0.4)
    assert not {one.question for one in train} & {one.question for one in held_out}


def test_data_with_one_question_is_still_split() -> None:
    assert all(split_examples([chat("Why?"), chat("why")], 0.5))


def test_a_seeded_split_of_data_without_variants_is_that_of_earlier_releases() -> None:
    examples = formats.read("sample:support").examples
    assert split_with_seed(examples, 0.3, 4) == formats.split_by_prompt(examples, 0.3, 4)


def test_near_duplicates_are_found_in_english_and_chinese() -> None:
    train = [*formats.read("sample:support").examples, *formats.read("sample:support-zh").examples]
    twins = [chat("How does a catalytic converter in a car work?"), chat("请解释一下汽车的三元催化器是怎样工作的")]
    held_out = [chat("How does a catalytic converter work?"), chat("解释一下汽车的三元催化器是怎样工作的呢")]
    unrelated = [chat("How does a heat pump work?"), chat("请解释一下热泵的原理"), chat("👍")]
    found = find_near_duplicates(train + twins, unrelated + held_out)
    assert found.checked == 5
    assert {(one.question, twin.question) for one, twin in found.pairs} == {
        (a.question, b.question) for a, b in zip(held_out, twins)
    }


def test_a_shared_template_or_the_same_words_about_another_image_are_no_near_duplicates() -> None:
    templated = [chat(f"{INSTRUCTION} Message: item{n} arrived late") for n in range(60)]
    pictured = [chat("What is in this picture?", image=f"{n}.png") for n in range(60)]
    for examples in (templated, pictured):
        assert not find_near_duplicates(examples[:50], examples[50:]).pairs


def test_prompts_without_words_are_compared_by_their_keys() -> None:
    assert len(find_near_duplicates([chat("👍"), chat("🙂")], [chat("👍!"), chat("👎")]).pairs) == 1


def test_only_a_sample_of_many_held_out_records_is_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(near_duplicates, "MAX_CHECKED", 30)
    examples = [chat(question(n)) for n in range(120)]
    found = find_near_duplicates(examples[60:], examples)
    assert (found.checked, len(found.pairs)) == (30, 15)
