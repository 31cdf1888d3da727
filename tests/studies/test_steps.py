"""The studies of process and fine-grained rewards: the programs that judge, and the choice among solutions. No training here."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import numpy as np
import pytest

from preftune.data.records import Example, Message, Response
from preftune.judges import selection
from recipes import adverts, chains
from studies import fine_grained, process, steps_page

QUESTION = chains.read("17+5-8+6")


@pytest.mark.parametrize(
    ("solution", "right"),
    [
        ("17+5=22\n22-8=14\n14+6=20\n#### 20", [1, 1, 1, 1]),
        ("17+5=12\n12-8=14\n14+6=20\n#### 20", [0, 0, 1, 1]),  # two mistakes cancel each other
        ("17+5=22\n22-8=14\n14+6=20\n#### 21", [1, 1, 1, 0]),
        ("17+5=22\n21-8=13\n13+6=19\n#### 19", [1, 0, 0, 0]),  # after a line that does not follow, nothing does
        ("17+5=22\n#### 22", [1, 0]),
        ("17+5=22\n22-8=14\n14+6=20\n#### 20\n#### 20", [1, 1, 1, 1, 0]),
    ],
)
def test_the_steps_of_a_solution(solution: str, right: list[int]) -> None:
    assert chains.check(QUESTION, solution) == [bool(one) for one in right]
    assert chains.is_sound(QUESTION, solution) == (right == [1, 1, 1, 1])


def test_demonstrators_err_as_often_as_stated() -> None:
    chance = random.Random(1)
    questions = [chains.draw(chance) for _ in range(4000)]
    assert all(chains.read(chains.written(one)) == one and 10 <= chains.answer(one) <= 29 for one in questions)
    carries = [(one, chains.shown(one, chance)) for one in questions]
    crossed = [
        text.split("\n")[0]
        for (first, ((sign, digit), *_)), text in carries
        if sign == "+" and first % 10 + digit >= 10
    ]
    forgot = np.mean([int(line.split("=")[1]) < int(line.split("+")[0]) for line in crossed])
    assert forgot == pytest.approx(chains.FORGETS["+"], abs=0.05)


def test_the_errors_of_an_advert() -> None:
    text = "the colour is red, our shop is new. the fit is slim, the colour is blue."
    found = adverts.judge("blue, silk, slim, summer", text)
    assert [(text[start:end], kind) for start, end, kind in found.spans] == [
        ("the colour is red", "wrong"),
        ("our shop is new", "irrelevant"),
        ("the colour is blue", "repeated"),
    ]
    assert found.missing == 3 and found.gold == 1 - 6 / 4
    perfect = "the fit is slim. the colour is blue, the fabric is silk. it is made for summer."
    assert adverts.judge("blue, silk, slim, summer", perfect).gold == 1
    assert adverts.gold(
        [[{"role": "user", "content": "blue, silk"}]], [[{"role": "assistant", "content": "nice!"}]]
    ) == [1 - 3 / 4]


def solutions(seed: int) -> Example:
    """Sixty-four answers with scores, some without a clear answer."""
    random = np.random.default_rng(seed)
    texts = ["hm" if random.random() < 0.1 else f"#### {random.integers(5)}" for _ in range(process.LARGEST)]
    scores = random.random(len(texts)).round(2).tolist()
    scored = tuple(
        Response(text, score, meta={"number": n}) for n, (text, score) in enumerate(zip(texts, scores, strict=True))
    )
    return Example((Message("user", "1+2"),), scored, id=str(seed), where=str(seed))


@pytest.mark.parametrize("seed", range(5))
def test_the_study_chooses_as_the_command_does(seed: int) -> None:
    """With all solutions, each arm takes the one that `preftune select` keeps."""
    record = solutions(seed)
    every = np.arange(process.LARGEST)[None]
    scores, answers = (
        np.array([one.score for one in record.responses]),
        process.cluster_equal_answers([one.text for one in record.responses]),
    )
    kept = lambda selected: selected.examples[0].responses[0].meta["number"]
    assert process.best(scores, every)[0] == kept(selection.select_responses([record], selection.choose_best))
    assert process.vote(answers, np.ones(len(answers)), every)[0] == kept(selection.select_by_majority_vote([record]))
    assert process.vote(answers, scores, every)[0] == kept(selection.select_by_majority_vote([record], weighted=True))


def test_choosing_from_a_subset_by_hand() -> None:
    subsets = np.array([[0, 1], [0, 3], [1, 2]])
    assert process.best(np.array([0.2, 0.9, 0.9, 0.1]), subsets).tolist() == [1, 0, 1]
    answers = [0, None, 2, 2]
    assert process.vote(answers, np.array([0.5, 0.9, 0.2, 0.4]), np.array([[0, 2, 3], [1, 2, 3]])).tolist() == [3, 3]
    assert process.vote(answers, np.ones(4), np.array([[0, 2, 3]])).tolist() == [2]


def test_marks_and_scores_of_the_same_adverts() -> None:
    record = Example(
        (Message("user", "blue, silk, slim, summer"),), (Response("the colour is red."), Response("the fit is slim."))
    )
    marked, ranked = fine_grained.marked(record), fine_grained.scored([record], lambda one: one.gold)
    assert [[span.attribute for span in one.spans] for one in marked.responses] == [["wrong"], []]
    assert [one.score for one in ranked[0].responses] == [1 - 5 / 4, 1 - 3 / 4]
    found = fine_grained.errors([record])
    assert found["gold"] == [-0.0] and found["missing"] == 3.5 and found["wrong"] == 0.5


def seeds_of_process(lead: float) -> list[dict[str, Any]]:
    """Results in which the process model is better by `lead` at the largest N."""
    grown = np.linspace(0, 1, len(process.COUNTS))
    rates = {arm: 0.4 + (0.1 if arm == "majority" else 0.4 + lead * (arm == "process")) * grown for arm in process.ARMS}
    each = {arm: (np.arange(200) < 200 * rate[-1]).astype(float).tolist() for arm, rate in rates.items()}
    size = {
        "right": {arm: rate.tolist() for arm, rate in rates.items()},
        "sound": {arm: rate.tolist() for arm, rate in rates.items()},
    }
    facts = {"right": 0.4, "lucky": 0.2, "possible": 1.0, "cpu_seconds": 60.0}
    return [
        {
            "seed": seed,
            **facts,
            "sizes": {str(n): {**size, "each": {"right": each, "sound": each}} for n in process.SIZES},
        }
        for seed in process.SEEDS
    ]


def seeds_of_fine_grained(lead: float) -> list[dict[str, Any]]:
    """Results in which fine-grained rewards are better by about `lead`."""
    errors = dict.fromkeys(fine_grained.ERRORS, 0.5)
    curve = [{"gold": n / 40, "kl_response": n / 4, "response_tokens": 9} for n in range(40)]
    arm = lambda gold: {"gold": [gold] * 5, **errors, "curve": curve}
    return [
        {"seed": seed, "before": {"gold": [0.0] * 5, **errors}, "cpu_seconds": 60.0}
        | {"arms": {"fine-grained": arm(0.5 + lead + (seed - np.mean(fine_grained.SEEDS)) / 100), "overall": arm(0.5)}}
        for seed in fine_grained.SEEDS
    ]


@pytest.mark.long
@pytest.mark.parametrize("lead", [0.15, 0.0])
def test_the_page_says_what_the_results_say(lead: float, tmp_path: Path) -> None:
    """Also when nothing was found."""
    studies = (
        ("process", process, seeds_of_process(lead), steps_page.write_process),
        ("fine-grained", fine_grained, seeds_of_fine_grained(lead), steps_page.write_fine_grained),
    )
    for name, study, seeds, write in studies:
        page = tmp_path / f"{name}-rewards.md"
        page.write_text("<!-- study -->\n<!-- /study -->\n")
        assert write(seeds, tmp_path) == page
        text = page.read_text()
        assert "{" not in text, "a value is missing in the text"
        assert ("**not met**" in text) is (lead == 0) and max(map(len, text.splitlines())) < 250
        assert next(iter(study.verdict(seeds).values())) is (lead > 0)
        assert ElementTree.parse(tmp_path / f"{name}-rewards.svg").getroot().tag.endswith("svg")
