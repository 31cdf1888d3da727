"""What people read after everything that can happen to a judgement, in small tables worked by hand."""

from __future__ import annotations

import time
from typing import Any

import pytest
from sqlalchemy import Engine, select, update

from preftune.feedback.annotation_rows import Annotation, load_valid_annotations, summarize_annotations_by_task
from preftune.feedback.export import build_training_records
from preftune.feedback.imports import import_annotations
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.people import set_account_disabled
from preftune.feedback.progress import compute_pace, get_task_progress
from preftune.feedback.report import build_project_report
from preftune.feedback.schema import assignments, judgements
from preftune.feedback.stored_items import request_more_annotations, set_item_removed
from preftune.feedback.work import assign_next_dispute, assign_next_item, skip_item, submit_annotation, undo_last_action
from tests.feedback.projects import pairs, people

RIGHT = {"winner": 0, "both_bad": False, "strength": None}


def vote(engine: Engine, person: int, better: int | None, task: int | None = None) -> int:
    """Judge the next item: the response of this number is better, None is a tie."""
    work = assign_next_item(engine, person, b"any", task)
    choice = "tie" if better is None else "ab"[work.shown.index(better)]
    submit_annotation(
        engine, person, work.assignment, {"choice": choice}, f"{person}-{work.assignment}-{time.monotonic()}", 10.0
    )
    return work.assignment


def test_everything_at_once(engine: Engine) -> None:
    """Three people judge four pairs of the models one and two.

    |        | Ann | Bo  | Cy   | what happens afterwards                     |
    | pair 0 | one | one | two  |                                             |
    | pair 1 | one | tie | skip |                                             |
    | pair 2 | one | two | two  | it is deleted                               |
    | pair 3 | two | one | one  | Cy is withdrawn, and so on pair 0           |
    """
    task = add_task(engine, "pairs", "pair", overlap=3)
    add_items(engine, task, pairs(4))
    ann, bo, cy = people(engine, 3)
    for person, said in ((ann, (0, 0, 0, 1)), (bo, (0, None, 1, 0)), (cy, (1, "skip", 1, 0))):
        for better in said:
            if better == "skip":
                work = assign_next_item(engine, person, b"any")
                skip_item(engine, person, work.assignment, "")
            else:
                vote(engine, person, better)  # type: ignore[arg-type]
    (before,) = build_project_report(engine).duels
    assert (before.first, before.won, before.tied, before.lost) == ("model-one", 6, 1, 4)
    assert before.rate == pytest.approx((2 / 3 + 1.5 / 2 + 1 / 3 + 2 / 3) / 4), (
        "each question counts as much as another"
    )
    set_item_removed(engine, load_valid_annotations(engine)[0][2].item_id, True, None)
    set_account_disabled(engine, cy, True, None)

    found = build_project_report(engine)
    assert found.judgements == 6 and found.unused == {"the item was deleted": 3, "the annotator was withdrawn": 2}
    (duel,), (agreed,) = found.duels, found.agreements
    assert (duel.first, duel.won, duel.tied, duel.lost, duel.rate) == ("model-one", 4, 1, 1, 0.75)
    assert (agreed.items, agreed.raw) == (3, pytest.approx(1 / 3))
    assert [(one.name, one.judgements) for one in found.annotators] == [("person 0", 3), ("person 1", 3)]
    (progress,) = get_task_progress(engine)
    assert (progress.done, progress.needed) == (6, 9)
    outcomes = lambda way: [
        [one.outcome for one in record.comparisons] for record in build_training_records(engine, None, way)[0]
    ]
    assert outcomes("soft") == [[1, 1], [1, 0.5], [0, 1]] and outcomes("majority") == [[1], [1]]


def test_an_answer_that_was_taken_back_is_one_judgement_and_not_two(engine: Engine) -> None:
    add_items(engine, add_task(engine, "pairs", "pair"), pairs(2))
    (person,) = people(engine, 1)
    vote(engine, person, 0)
    assert undo_last_action(engine, person) and load_valid_annotations(engine)[1] == {"taken back": 1}
    vote(engine, person, 0)
    assert load_valid_annotations(engine)[1] == {"replaced by a newer one": 1}


def test_an_undone_change_brings_everything_back_that_was_said(engine: Engine) -> None:
    add_items(engine, add_task(engine, "pairs", "pair", options={"comments": True}), pairs(1))
    (person,) = people(engine, 1)
    assignment = vote(engine, person, 0)
    submit_annotation(engine, person, assignment, {"choice": "a", "comment": "first"}, "said", 10.0)
    submit_annotation(engine, person, assignment, {"choice": "tie", "comment": "second"}, "changed", 99.0)
    undo_last_action(engine, person)
    with engine.connect() as connection:
        _, first, _, last = connection.execute(select(judgements).order_by(judgements.c.id)).all()
    assert (last.value, last.seconds, last.comment, last.guideline) == (
        first.value,
        10.0,
        "first",
        first.guideline,
    ) and first.guideline


def test_a_withdrawn_annotator_s_kept_judgements_count_nowhere(engine: Engine) -> None:
    """Also not in how often a model wins, nor in the pace. A second opinion that was asked for, and differs, is a dispute."""
    add_items(engine, add_task(engine, "pairs", "pair"), pairs(1))
    ann, bo, adjudicator = people(engine, 3)
    first = vote(engine, ann, 0)
    request_more_annotations(engine, load_valid_annotations(engine)[0][0].item_id, None)
    vote(engine, bo, 1)
    assert [(one.won, one.lost) for one in build_project_report(engine).duels] == [(1, 1)]
    assert (
        assign_next_dispute(engine, adjudicator, b"any")[1] == 1 and undo_last_action(engine, ann).assignment == first
    )
    vote(engine, ann, 0)
    set_account_disabled(engine, ann, True, None)
    assert [(one.first, one.won, one.lost) for one in build_project_report(engine).duels] == [("model-two", 1, 0)]
    assert [one.name for one in compute_pace(engine).people] == ["person 1"]


def test_a_task_s_report_has_its_own_annotators(engine: Engine) -> None:
    """Ann judged a test item of one task, Bo an item of another."""
    tested, other = (add_task(engine, name, "pair") for name in ("tested", "other"))
    add_items(engine, tested, [pairs(1)[0]._replace(gold=RIGHT)])
    ann, bo = people(engine, 2)
    vote(engine, ann, 0)
    add_items(engine, other, pairs(1))
    vote(engine, bo, 0, other)
    assert [one.name for one in build_project_report(engine, "other").annotators] == ["person 1"]
    assert [(one.name, one.researcher) for one in build_project_report(engine, "tested").annotators] == [
        ("person 0", 1)
    ]
    set_account_disabled(engine, ann, True, None)
    assert [one.name for one in build_project_report(engine).annotators] == ["person 1"]


def test_points_of_different_scales_have_no_mean(engine: Engine) -> None:
    """4 of 5 points are good, 4 of 10 are not."""
    for name, scale in (("stars", 5), ("points", 10)):
        task = add_task(engine, name, "rate", options={"scale": scale, "attributes": ["good"]})
        add_items(engine, task, [Item(name, [("answer", "ours")])])
    (person,) = people(engine, 1)
    while (work := assign_next_item(engine, person, b"any")) is not None:
        submit_annotation(engine, person, work.assignment, {"good_0": "4"}, str(work.assignment))
    assert {(one.attribute, one.value, one.judgements) for one in build_project_report(engine).means} == {
        ("good (1-5)", 4, 1),
        ("good (1-10)", 4, 1),
    }
    assert [one.attribute for one in build_project_report(engine, "stars").means] == ["good"]


def test_test_items_bring_no_project_nearer_to_its_end(engine: Engine) -> None:
    """Two test items and one other, judged two and a half days ago."""
    task = add_task(engine, "pairs", "pair")
    add_items(
        engine, task, [*(one._replace(prompt=f"gold {n}", gold=RIGHT) for n, one in enumerate(pairs(2))), *pairs(3)]
    )
    (person,) = people(engine, 1)
    for _ in range(3):
        vote(engine, person, 0)
    now = time.time()
    with engine.begin() as connection:
        connection.execute(update(assignments).values(expires=now - 1.5 * 86400))
    vote(engine, person, 0)
    found = compute_pace(engine, time.time())
    assert (found.people[0].judged, list(found.recent)) == (4, [1])


@pytest.mark.parametrize(
    ("kind", "said", "expected"),
    [
        ("rate", [{"scores": [{"good": 4, "kind": 2}]}, {"scores": [{"good": 4}]}], {"good": 4, "kind": 2}),
        ("steps", [{"labels": [1, 1]}, {"labels": [1, -1]}], [1, 1]),
        ("steps", [{"labels": [-1, None]}, {"labels": [1, -1]}, {"labels": [-1, None]}], [-1, -1]),
        ("steps", [{"labels": [None, None]}, {"labels": [None, None]}], None),
    ],
)
def test_annotators_who_answer_in_part_or_contradict_each_other_become_one_record(
    engine: Engine, kind: str, said: list[dict[str, Any]], expected: Any
) -> None:
    item = Item("question", [("one\ntwo", None)], {"cut": [0]})
    import_annotations(engine, "imported", [Annotation(kind, item, f"{n}", value) for n, value in enumerate(said)])
    records, unused = build_training_records(engine)
    assert bool(unused) == (expected is None) and len(records) == (expected is not None)
    for response in (record.responses[0] for record in records):
        assert (response.score if kind == "rate" else [step.label for step in response.steps]) == expected
        assert not response.finished, "it ended at the longest length that the model was allowed"


def test_a_tie_agrees_half_with_a_researcher_who_prefers_one_answer(engine: Engine) -> None:
    add_items(engine, add_task(engine, "pairs", "pair"), [one._replace(gold=RIGHT) for one in pairs(4)])
    (ann,) = people(engine, 1)
    for better in (0, 0, None, 1):
        vote(engine, ann, better)
    (row,) = build_project_report(engine).annotators
    assert row.researcher == (1 + 1 + 0.5 + 0) / 4


def test_a_model_names_only_those_from_whom_it_learned(engine: Engine) -> None:
    for name in ("first", "second"):
        add_items(engine, add_task(engine, name, "pair"), pairs(2))
    ann, bo = people(engine, 2)
    first, second = (task.id for task in get_task_progress(engine))
    for person, task in ((ann, first), (bo, first), (bo, second), (bo, second)):
        vote(engine, person, 0, task)
    ids = [one.id for one in load_valid_annotations(engine)[0]]
    named = lambda ids: [(one.task, one.judgements, one.people) for one in summarize_annotations_by_task(engine, ids)]
    assert named({*ids}) == [("first", 2, ("person 0", "person 1")), ("second", 2, ("person 1",))]
    assert named({ids[0], ids[3]}) == [("first", 1, ("person 0",)), ("second", 1, ("person 1",))]
