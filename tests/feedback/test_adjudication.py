"""Annotators contradict each other, an adjudicator decides, and the verdict wins where it is asked for."""

from __future__ import annotations

from pathlib import Path

import pytest
from sqlalchemy import Engine, update

from preftune.errors import UserError
from preftune.feedback import queue
from preftune.feedback.database import get_secret_key, open_database
from preftune.feedback.export import Aggregate, build_training_records
from preftune.feedback.new_items import add_items, add_task
from preftune.feedback.queue import disagree, warm_disagreement_cache
from preftune.feedback.report import build_project_report
from preftune.feedback.schema import items
from preftune.feedback.stored_items import list_annotated_items
from preftune.feedback.work import VERDICT, assign_next_dispute, assign_next_item, submit_annotation, undo_last_action
from tests.feedback.projects import pairs, people

SECRET = b"any"


def vote(engine: Engine, person: int, better: int) -> None:
    """Judge all that is there: the response of this number is better."""
    while (item := assign_next_item(engine, person, get_secret_key(engine))) is not None:
        submit_annotation(
            engine, person, item.assignment, {"choice": "ab"[item.shown.index(better)]}, f"{person}-{item.assignment}"
        )


def outcomes(engine: Engine, aggregate: Aggregate) -> list[float]:
    return [record.comparisons[0].outcome for record in build_training_records(engine, None, aggregate)[0]]


def test_the_verdict_wins_where_annotators_disagree(tmp_path: Path) -> None:
    engine = open_database(str(tmp_path))
    task = add_task(engine, "pairs", "pair", overlap=3)
    add_items(engine, task, pairs(1))
    *annotators, judge_one, judge_two = people(engine, 5)
    for person, better in zip(annotators, (0, 0, 1), strict=True):
        assert assign_next_dispute(engine, judge_one, SECRET) == (None, 0), "not before the item is finished"
        vote(engine, person, better)
    assert assign_next_dispute(engine, annotators[0], SECRET) == (None, 0), "nobody decides on their own judgement"
    item, waiting = assign_next_dispute(engine, judge_one, SECRET)
    assert item is not None and waiting == 1
    assert assign_next_dispute(engine, judge_two, SECRET) == (None, 0), "it is with another adjudicator"
    choice = "ab"[item.shown.index(1)]
    assert submit_annotation(engine, judge_one, item.assignment, {"choice": choice}, "verdict") == VERDICT
    assert outcomes(engine, "majority") == [1.0] and outcomes(engine, "adjudicated") == [0.0]
    found = build_project_report(engine)
    assert (
        found.judgements == 3
        and found.disputes is not None
        and (found.disputes.decided, found.disputes.waiting) == (1, 0)
    )
    assert undo_last_action(engine, judge_one)
    assert outcomes(engine, "adjudicated") == [1.0]
    again, _ = assign_next_dispute(engine, judge_one, SECRET)
    assert again is not None and again.assignment == item.assignment


def test_an_item_has_one_verdict(tmp_path: Path) -> None:
    """The first adjudicator left it open, and another has decided in the meantime."""
    engine = open_database(str(tmp_path))
    add_items(engine, add_task(engine, "pairs", "pair", overlap=2), pairs(1))
    *annotators, slow, quick = people(engine, 4)
    for person, better in zip(annotators, (0, 1), strict=True):
        vote(engine, person, better)
    left, _ = assign_next_dispute(engine, slow, SECRET, now=0.0)
    item, _ = assign_next_dispute(engine, quick, SECRET)
    submit_annotation(engine, quick, item.assignment, {"choice": "ab"[item.shown.index(1)]}, "quick")
    with pytest.raises(UserError, match="in the meantime"):
        submit_annotation(engine, slow, left.assignment, {"choice": "ab"[left.shown.index(0)]}, "slow")
    assert outcomes(engine, "adjudicated") == [0.0]
    submit_annotation(engine, quick, item.assignment, {"choice": "ab"[item.shown.index(0)]}, "changed")
    assert outcomes(engine, "adjudicated") == [1.0]


def test_a_changed_or_withdrawn_judgement_ends_a_dispute(tmp_path: Path) -> None:
    """What was compared before is compared again."""
    engine = open_database(str(tmp_path))
    task = add_task(engine, "pairs", "pair", overlap=2)
    add_items(engine, task, pairs(2))
    one, other, adjudicator = people(engine, 3)
    vote(engine, one, better=0)
    vote(engine, other, better=1)
    assert assign_next_dispute(engine, adjudicator, SECRET)[1] == 2
    last = list_annotated_items(engine, other)[0][0]
    submit_annotation(engine, other, last.id, {"choice": "ab"[last.shown.index(0)]}, "changed")
    assert assign_next_dispute(engine, adjudicator, SECRET)[1] == 1
    with engine.begin() as connection:
        connection.execute(update(items).values(removed=1.0))
    assert assign_next_dispute(engine, adjudicator, SECRET) == (None, 0)


@pytest.mark.parametrize(
    ("kind", "values", "expected"),
    [
        ("pair", [{"winner": 0}, {"winner": None}], False),
        ("pair", [{"winner": 0}, {"winner": 1}], True),
        ("rank", [{"ranks": [1, 2, 3]}, {"ranks": [1, 3, 2]}], True),
        ("rate", [{"scores": [{"helpful": 4}]}, {"scores": [{"helpful": 3}]}], False),
        ("rate", [{"scores": [{"helpful": 4}]}, {"scores": [{"helpful": 2}]}], True),
        ("steps", [{"labels": [1, -1]}, {"labels": [1, 1]}], True),
        ("spans", [{"spans": []}, {"spans": [{}, {}, {}]}], False),
    ],
)
def test_what_counts_as_a_contradiction(kind: str, values: list[dict[str, object]], expected: bool) -> None:
    assert disagree(kind, values) == expected


def test_all_votes_are_compared_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    engine, compared = open_database(str(tmp_path)), list[str]()
    add_items(engine, add_task(engine, "pairs", "pair", overlap=2), pairs(3))
    for better, person in enumerate(people(engine, 2)):
        vote(engine, person, better)
    monkeypatch.setattr(queue, "disagree", lambda kind, values: compared.append(kind) or disagree(kind, values))
    for _ in range(2):
        warm_disagreement_cache(engine)
        assert compared == ["pair"] * 3
