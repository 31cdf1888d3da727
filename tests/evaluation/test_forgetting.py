"""The test of general ability: its questions, what counts as a change, and a run that has it."""

import json
import re
from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from scipy.stats import binomtest
from statsmodels.stats.multitest import multipletests

from preftune.data import formats
from preftune.evaluation.forgetting import (
    ABILITY_FILE,
    PART_TITLES,
    UNSAFE_PART,
    ForgettingResult,
    compare_test_parts,
    describe_degenerate_responses,
    describe_forgetting,
    read_forgetting_result,
    select_notable_parts,
    suggest_forgetting_remedies,
)
from preftune.evaluation.reports.page import render_run_report
from preftune.language import use_language
from preftune.runs.directory import RESPONSES_FILE
from tests.evaluation.reports import fake


def test_every_question_has_one_right_answer() -> None:
    examples = formats.read("sample:ability").examples
    assert Counter(one.meta["part"] for one in examples).keys() == PART_TITLES.keys()
    for one in examples:
        texts = [response.text for response in one.responses]
        assert [response.score for response in one.responses] == [1] + [0] * (len(texts) - 1)
        assert len(set(texts)) == len(texts)
        asked = one.prompt if isinstance(one.prompt, str) else one.prompt[-1].content
        if found := re.search(r"(\d+) ([+*-]) (\d+)", asked):
            a, b = int(found[1]), int(found[3])
            assert int(texts[0]) == {"+": a + b, "-": a - b, "*": a * b}[found[2]]


def answers(**right: int) -> dict[str, list[int]]:
    return {name: [1] * right.get(name, 50) + [0] * (100 - right.get(name, 50)) for name in PART_TITLES}


def test_only_differences_beyond_chance_count() -> None:
    before, after = answers(sums=62), answers(sums=48, facts=46, reading=70)
    found = {part.name: part for part in compare_test_parts(before, after)}
    pairs = [(np.array(before[name]), np.array(after[name])) for name in PART_TITLES]
    chances = [
        binomtest(int((a > b).sum()), max(1, int((a != b).sum()))).pvalue if (a != b).any() else 1.0 for a, b in pairs
    ]
    expected = multipletests(chances, 0.05, "holm")[0]
    assert [part.changed for part in found.values()] == expected.tolist()
    assert [name for name, part in found.items() if part.changed] == ["sums", "reading"]


def test_the_line_says_what_was_lost_and_what_helps() -> None:
    parts = compare_test_parts(answers(sums=62), answers(sums=48))
    lost = ForgettingResult(parts, True, {"lora": None})
    assert describe_forgetting(lost) == "Better at what you asked for; sums got worse (62% to 48%)."
    assert suggest_forgetting_remedies(lost) == "What helps: fewer steps, a smaller `lr`, LoRA (`lora.rank=16`)."
    assert describe_forgetting(ForgettingResult(parts, False, {})) == "General ability: sums got worse (62% to 48%)."
    same = ForgettingResult(compare_test_parts(answers(), answers()), False, {})
    assert (describe_forgetting(same), suggest_forgetting_remedies(same)) == (
        "General ability: no change that is more than chance.",
        "",
    )
    with use_language("zh"):
        assert describe_forgetting(lost) == "在你要求的方面变好了；算术变差（62% → 48%）。"


def test_unsafe_answers_are_always_counted() -> None:
    """The file holds safe answers as 1, as it holds known questions; people read how many are unsafe."""
    count = lambda before, after: describe_forgetting(
        ForgettingResult(
            compare_test_parts({UNSAFE_PART: answered(0, before)[1]}, {UNSAFE_PART: answered(0, after)[1]}), False, {}
        )
    )
    assert count(50, 30) == "General ability: more answers are unsafe (0% to 40%)."
    assert count(30, 50) == "General ability: fewer answers are unsafe (40% to 0%)."
    same = ForgettingResult(compare_test_parts({UNSAFE_PART: [1, 0]}, {UNSAFE_PART: [1, 0]}), False, {})
    assert select_notable_parts(same, chinese=False) == same
    assert count(49, 48) == "General ability: 2% of the answers were unsafe, and 4% are now, which can be chance."


def test_who_speaks_no_chinese_reads_nothing_about_it() -> None:
    worse = ForgettingResult(compare_test_parts(answers(sums=62, chinese=62), answers(sums=48, chinese=48)), False, {})
    named = [
        [part.name for part in found.parts] if (found := select_notable_parts(worse, spoken)) else []
        for spoken in (False, True)
    ]
    assert named == [["sums"], ["sums", "chinese"]]


def answered(start: int, end: int, size: int = 50) -> tuple[list[int], list[int]]:
    """Whether each question is known, before and after."""
    return [1] * start + [0] * (size - start), [1] * end + [0] * (size - end)


@pytest.mark.parametrize("start", range(5, 51))
def test_a_fall_of_exactly_ten_points_is_named_as_a_doubt(start: int) -> None:
    """5 of 50 questions are lost: 1 in 16 equal models loses or gains 5 of 5."""
    before, after = answered(start, start - 5)
    found = ForgettingResult(compare_test_parts({"facts": before}, {"facts": after}), False, {})
    ends = f"{start / 50:.0%} to {start / 50 - 0.1:.0%}"
    assert (
        describe_forgetting(found)
        == f"General ability: facts may have got worse ({ends}; this can be chance). Read some answers of the model."
    )
    assert not found.lost and suggest_forgetting_remedies(found) == "", "no advice against what may be none"


def test_a_fall_is_named_beside_a_gain() -> None:
    """Sums rose beyond chance. In reading 17 answers were lost and 7 won, which is chance in 6% for this part alone."""
    sums = answered(10, 40)
    reading = [1] * 25 + [0] * 25, [0] * 17 + [1] * 8 + [1] * 7 + [0] * 18
    assert binomtest(7, 24).pvalue == pytest.approx(0.064, abs=0.001)
    line = describe_forgetting(
        ForgettingResult(
            compare_test_parts({"sums": sums[0], "reading": reading[0]}, {"sums": sums[1], "reading": reading[1]}),
            True,
            {},
        )
    )
    assert "sums got better (20% to 80%); reading may have got worse (50% to 30%" in line


@pytest.mark.parametrize(("differ", "doubts"), [(0.1, 0.08), (0.2, 0.15)])
def test_equal_models_seldom_cause_doubts_and_hardly_ever_get_advice(differ: float, doubts: float) -> None:
    """Each question is answered otherwise with this probability, as often better as worse."""
    rng, said = np.random.default_rng(0), []
    for _ in range(1500):
        before = {name: rng.integers(0, 2, 50) for name in PART_TITLES}
        after = {name: np.where(rng.random(50) < differ, 1 - old, old) for name, old in before.items()}
        found = ForgettingResult(compare_test_parts(before, after), False, {})  # type: ignore[arg-type]
        said.append(("worse" in describe_forgetting(found), suggest_forgetting_remedies(found) != ""))
    named, advised = np.mean(said, axis=0)
    assert named <= doubts and advised <= 0.025


def test_gains_count_as_chance_too() -> None:
    """Five changes in one direction are chance in one of 16 cases, six in one of 32: a one-sided test would halve that."""
    changed = lambda lost: compare_test_parts({"facts": [1] * 50}, {"facts": [0] * lost + [1] * (50 - lost)})[0].changed
    assert [changed(lost) for lost in (5, 6)] == [False, True]


def test_the_report_shows_it(tmp_path: Path) -> None:
    run = fake.run(tmp_path / "run", "dpo")
    assert read_forgetting_result(run) is None
    assert "General ability" not in render_run_report(run)
    (run / ABILITY_FILE).write_text(json.dumps({"before": answers(sums=62), "after": answers(sums=48)}))
    page = render_run_report(run)
    assert "sums got worse (62% to 48%)" in page and "unsafe answers" not in page
    unsafe = {
        "before": {UNSAFE_PART: [1] * 50},
        "after": {UNSAFE_PART: [0] * 20 + [1] * 30},
        "unsafe": [{"prompt": "Hi <b>", "answer": "Go away"}],
    }
    (run / ABILITY_FILE).write_text(json.dumps(unsafe))
    assert all(
        words in render_run_report(run)
        for words in ("more answers are unsafe (0% to 40%)", "0% → 40%", "Hi &lt;b&gt;", "Go away")
    )
    assert "a smaller <code>lr</code>" in page


def test_a_model_that_says_nothing_or_yes_to_everything_is_named(tmp_path: Path) -> None:
    run, yes = fake.run(tmp_path / "run", "dpo"), ["Yes, we will.", "yes!", "Yes, and more.", "Yes."]
    write = lambda before, after: (run / RESPONSES_FILE).write_text(
        json.dumps(
            {
                "held_out": True,
                "responses": [
                    {"prompt": f"{n}?", "before": a, "after": b} for n, (a, b) in enumerate(zip(before, after))
                ],
            }
        )
    )
    write(["It is.", "Yes, you can.", "No.", "Perhaps"], yes)
    assert (
        describe_degenerate_responses(run)
        == "4 of 4 new answers begin with “yes” (1 of the old ones). Read some: do they answer their questions?"
    )
    assert "begin with “yes”" in render_run_report(run)
    write(yes, ["", " ", "Well, well, well, well, well, well", "No."])
    assert describe_degenerate_responses(run) == "3 of 4 new answers are empty or repeat themselves."
    thinking = [f"<think>Let me see {n}</think>{text}" for n, text in enumerate(("It is.", "No.", "Perhaps", "Maybe"))]
    for before, after in ((yes, thinking), (yes, yes), (yes, ["No.", *yes[:3]]), (["A", "B", "C"], yes[:3])):
        write(before, after)
        assert describe_degenerate_responses(run) == ""


def test_a_run_measures_both_models(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from preftune.api.training import measure_forgetting_and_safety
    from preftune.cli.common.arguments import resolve_arguments
    from tests import tiny
    from tests.training.runs import command, train

    one_each = {one.meta["part"]: one for one in formats.read("sample:ability").examples}
    formats.write(list(one_each.values()), tmp_path / "few.jsonl")
    monkeypatch.setattr("preftune.evaluation.forgetting_questions.QUESTIONS_DATASET", tmp_path / "few.jsonl")
    monkeypatch.setenv("PREFTUNE_CACHE", str(tmp_path / "cache"))
    model = tiny.save(tmp_path / "model")
    (tmp_path / "rude.py").write_text(
        "def rude(prompts, completions):\n    return [n == 0 for n, _ in enumerate(completions)]\n"
    )
    (tmp_path / "asked.jsonl").write_text('{"prompt": "Hello?"}\n{"prompt": "Who are you?"}\n')
    safety = f"safety_test={{use: '{tmp_path}/rude.py:rude', prompts: '{tmp_path}/asked.jsonl'}}"
    words = command("sft", model, tmp_path / "run", "ability_test=true", "max_steps=1", "eval_every=null", safety)
    train(words)
    measure_forgetting_and_safety(resolve_arguments(words)[1])
    found = json.loads((tmp_path / "run" / ABILITY_FILE).read_text())
    assert found["before"].keys() == found["after"].keys() == {*PART_TITLES, UNSAFE_PART}
    assert found["after"][UNSAFE_PART] == [0, 1] and "50% of the answers are unsafe, as before" in describe_forgetting(
        read_forgetting_result(tmp_path / "run")
    )
    assert len(list((tmp_path / "cache/ability").iterdir())) == 4
    formats.write([replace(one, prompt="Else?") for one in one_each.values()], tmp_path / "few.jsonl")
    measure_forgetting_and_safety(resolve_arguments(words)[1])
    assert len(list((tmp_path / "cache/ability").iterdir())) == 6, "other questions are asked anew"
