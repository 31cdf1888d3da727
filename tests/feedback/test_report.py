"""Figures of the report: each counts what its name says, and no interval claims more than the judgements know."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from sqlalchemy import Engine

from preftune.evaluation.ratings import fit_bradley_terry
from preftune.feedback.annotation_rows import Annotation
from preftune.feedback.database import open_database
from preftune.feedback.models import extract_model_comparisons
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.person_tasks import list_stopped_annotators
from preftune.feedback.report import AnnotatorAgreement, ProjectReport, build_project_report, build_report_from_votes
from preftune.feedback.work import assign_next_item, submit_annotation
from tests.feedback.projects import pairs, people
from tests.feedback.test_export import items, on, said, vote

SIDES = ((0, 1), (1, 0))


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    found = open_database(str(tmp_path / "project"))
    yield found
    found.dispose()


def flags(found: ProjectReport) -> dict[str, tuple[str, ...]]:
    return {one.name: one.flags for one in found.annotators if one.flags}


def rankings(rng: np.random.Generator, count: int) -> AnnotatorAgreement:
    """Agreement of three people who rank five answers; every second question, by chance, is a matter of taste alone."""
    found = []
    for n in range(count):
        quality = rng.normal(0, rng.choice([0.0, 3.0]), 5)
        for name in "ABC":
            order = np.argsort(np.argsort(-quality - rng.normal(0, 1, 5)))
            found.append(said(n, name, "rank", {"ranks": (order + 1).tolist()}, ()))
    nameless = {n: Item(f"question {n}", [("", None)] * 5) for n in range(count)}
    (agreement,) = build_report_from_votes(on(found, nameless), Counter()).agreements
    return agreement


def test_the_interval_of_alpha_is_as_wide_as_alpha_varies_though_one_ranking_compares_ten_pairs() -> None:
    rng = np.random.default_rng(0)
    found = [rankings(rng, 30) for _ in range(25)]
    varies = 2 * 1.96 * np.std([one.alpha for one in found])
    assert 0.8 < np.mean([one.high - one.low for one in found]) / varies < 1.4


@pytest.mark.parametrize("winners", [["00"], ["01"], ["00", "11", "00"]])
def test_a_few_questions_that_are_all_alike_give_alpha_no_interval(winners: list[str]) -> None:
    found = [
        vote(n, name, int(winner)) for n, both in enumerate(winners) for name, winner in zip("AB", both, strict=True)
    ]
    (agreement,) = build_report_from_votes(on(found, items(len(winners), "x", "y")), Counter()).agreements
    assert agreement.has_alpha and np.isnan([agreement.low, agreement.high]).all()


def test_ratings_cover_the_truth_where_each_question_compares_three_models_in_pairs() -> None:
    """The models are equally good, but each question suits some of them; an item is a pair of answers to it."""
    rng, covered = np.random.default_rng(1), []
    both = [(0, 1), (0, 2), (1, 2)]
    given = {
        n: Item(f"question {n // 3}", [(text, f"m{m}") for text, m in zip("ab", both[n % 3], strict=True)])
        for n in range(180)
    }
    for _ in range(150):
        suits = rng.normal(0, 3, (60, 3))
        won = [
            rng.random() < 1 / (1 + np.exp(suits[n // 3, b] - suits[n // 3, a]))
            for n in given
            for a, b in [both[n % 3]]
        ]
        found = extract_model_comparisons(on([vote(n, str(n), int(not first)) for n, first in enumerate(won)], given))
        covered += [
            one.low <= 1000 <= one.high
            for one in fit_bradley_terry([replace(one, effects={}) for one in found]).ratings
        ]
    assert 0.92 <= np.mean(covered) <= 0.98


@pytest.mark.parametrize("count", [1, 2, 3, 5, 12, 30])
def test_effects_of_length_and_side_stay_within_reason(count: int) -> None:
    """`x` always wins, with answers that are a little longer: this does not explain it."""
    item = Item("p", [("one two three", "x"), ("one two thre", "y")])
    ladder = build_report_from_votes(
        [vote(n, "A", 0, SIDES[n % 2])._replace(item=item) for n in range(count)], Counter()
    ).ladder
    assert ladder is not None and all(abs(effect.value) < 3 for effect in ladder.effects)
    points = {one.model: one.points for one in ladder.ratings}
    assert points["x"] > points["y"] + 50


def test_a_ranking_or_a_solution_with_many_steps_is_one_judgement() -> None:
    ranked = build_report_from_votes(
        on([said(0, "A", "rank", {"ranks": [1, 2, 3]}, (0, 1, 2))], items(1, "x", "y", "z")), Counter()
    )
    assert ranked.ladder is not None and [one.judgements for one in ranked.ladder.ratings] == [1, 1, 1]
    checked = build_report_from_votes(
        on([said(0, name, "steps", {"labels": [1, 1, -1]}, (0,)) for name in "AB"], items(1, "x")), Counter()
    )
    assert [(one.value, one.judgements) for one in checked.means] == [(pytest.approx(2 / 3), 2)]


def test_how_often_somebody_votes_with_the_others() -> None:
    """A agrees with B in three of four items; nobody judged what C did."""
    found = [vote(n, "A", 0) for n in range(4)] + [vote(n, "B", int(n == 3)) for n in range(4)] + [vote(4, "C", 0)]
    report = build_report_from_votes(on(found, items(5, "x", "y")), Counter())
    assert {one.name: one.with_others for one in report.annotators} == {"A": 0.75, "B": 0.75, "C": None}


def test_nobody_rarely_agrees_with_the_others_before_ten_votes_can_be_compared() -> None:
    alone = [vote(n, "A", 0) for n in range(12)]
    against = lambda count: [vote(n, name, 1) for n in range(count) for name in "BC"]
    assert flags(build_report_from_votes(on(alone + against(3), items(12, "x", "y")), Counter())) == {}
    assert flags(build_report_from_votes(on(alone + against(12), items(12, "x", "y")), Counter())) == {
        "A": ("rarely agrees with the others",)
    }


def test_one_ranking_of_many_answers_is_one_vote_with_or_against_the_others() -> None:
    """Its ten pairs are no ten judgements."""
    against = [
        said(0, name, "rank", {"ranks": ranks}, ())
        for name, ranks in (("A", [5, 4, 3, 2, 1]), ("B", [1, 2, 3, 4, 5]), ("C", [1, 2, 3, 4, 5]))
    ]
    found = build_report_from_votes(on(against, items(1, *"vwxyz")), Counter())
    assert flags(found) == {} and {one.name: one.with_others for one in found.annotators} == {
        "A": 0.0,
        "B": None,
        "C": None,
    }
    assert {one.name: one.reliability for one in found.annotators}["A"] == pytest.approx(0.25), "2 * (0 + 3.75) / 6 - 1"


@pytest.mark.parametrize(("by_b", "share"), [(0, None), (1, 0.9), (5, None)])
def test_who_made_most_of_the_judgements_is_named(by_b: int, share: float | None) -> None:
    found = [vote(n, "A", 0) for n in range(9)] + [vote(n, "B", 0) for n in range(by_b)]
    assert build_report_from_votes(on(found, items(9, "x", "y")), Counter()).mostly_by == (share and ("A", share))


def test_who_has_the_quick_task_is_not_much_faster_than_the_others() -> None:
    def timed(task: str, name: str, seconds: float) -> list[Annotation]:
        return [vote(n, name, 0, SIDES[n % 2])._replace(task=task, seconds=seconds) for n in range(4)]

    found = [
        *timed("pairs", "A", 10),
        *timed("pairs", "B", 12),
        *timed("texts", "C", 90),
        *timed("texts", "D", 80),
        *timed("texts", "E", 95),
    ]
    assert flags(build_report_from_votes(on(found, items(4, "x", "y")), Counter())) == {}
    hasty = [*found, *timed("texts", "F", 10)]
    assert flags(build_report_from_votes(on(hasty, items(4, "x", "y")), Counter())) == {
        "F": ("much faster than the others",)
    }


def test_a_tie_among_the_test_items_tests_nobody_and_lets_nobody_through(engine: Engine) -> None:
    """One wrong answer is no verdict yet. Who fails all items that test is stopped, and flagged in the report."""
    gold: list[dict[str, Any]] = [{"winner": 0, "both_bad": False}] * 3 + [{"winner": None, "both_bad": False}]
    task = add_task(engine, "pairs", "pair")
    add_items(
        engine,
        task,
        [
            one._replace(prompt=f"test {n}", gold=right)
            for n, (one, right) in enumerate(zip(pairs(4), gold, strict=True))
        ],
    )
    add_items(engine, task, pairs(2))
    (person,) = people(engine, 1)
    judged = 0
    while work := assign_next_item(engine, person, b""):
        submit_annotation(engine, person, work.assignment, {"choice": "ab"[work.shown.index(1)]}, str(work.assignment))
        judged += 1
        if judged == 1:
            assert list_stopped_annotators(engine) == [] and flags(build_project_report(engine)) == {}
    assert judged == 3 and [one.agreement for one in list_stopped_annotators(engine)] == [0]
    assert [one.reliability for one in build_project_report(engine).annotators] == [0.5], (
        "test items say nothing of the weight of votes"
    )
    assert flags(build_project_report(engine)) == {"person 0": ("often differs from the researcher",)}
