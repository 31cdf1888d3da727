"""Items reach exactly as many annotators as they should, whatever happens at the same time."""

from __future__ import annotations

import threading
from collections import Counter, defaultdict

import pytest
from sqlalchemy import Engine, func, select

from preftune.errors import UserError
from preftune.feedback.annotation_rows import load_valid_annotations
from preftune.feedback.database import get_secret_key
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.person_tasks import QUIZ_SIZE
from preftune.feedback.report import build_project_report
from preftune.feedback.schema import assignments, items, judgements
from preftune.feedback.work import (
    LEASE_SECONDS,
    assign_next_item,
    reopen_assignment,
    skip_item,
    submit_annotation,
    undo_last_action,
)
from tests.feedback.projects import pairs, people

GOLD = QUIZ_SIZE + 2


@pytest.mark.long
def test_exactly_k_annotators_judge_each_item_however_many_work_at_once(engine: Engine) -> None:
    """32 annotators at once; some leave items open, some skip."""
    overlap, count = 3, 30
    task = add_task(engine, "pairs", "pair", overlap=overlap)
    assert add_items(engine, task, pairs(count)) == (count, 0)
    secret, troubles = get_secret_key(engine), []

    def work(person: int) -> None:
        try:
            number = 0
            while (one := assign_next_item(engine, person, secret)) is not None:
                number += 1
                if (person + number) % 11 == 0:
                    skip_item(engine, person, one.assignment, "not my field")
                else:
                    submit_annotation(engine, person, one.assignment, {"choice": "a"}, f"{person}-{one.assignment}")
        except Exception as error:
            troubles.append(error)

    annotators = people(engine, 32)
    threads = [threading.Thread(target=work, args=(person,)) for person in annotators]
    for one in threads:
        one.start()
    for one in threads:
        one.join()
    for person in annotators:  # what somebody skipped after the others had left
        work(person)
    assert troubles == []
    with engine.connect() as connection:
        done = connection.execute(
            select(assignments.c.item, assignments.c.person).where(assignments.c.state == "done")
        ).all()
        assert Counter(Counter(row.item for row in done).values()) == {overlap: count}
        assert len(set(done)) == len(done) == connection.scalar(select(func.count()).select_from(judgements))
        assert set(connection.scalars(select(items.c.done))) == {overlap}


@pytest.mark.long
def test_sides_are_balanced_for_each_item(engine: Engine) -> None:
    task = add_task(engine, "pairs", "pair", overlap=4)
    add_items(engine, task, pairs(20))
    first: dict[str, list[str]] = defaultdict(list)
    for person in people(engine, 4):
        while (one := assign_next_item(engine, person, get_secret_key(engine))) is not None:
            first[one.prompt].append(one.texts[0].rpartition(" ")[2])
            submit_annotation(engine, person, one.assignment, {"choice": "tie"}, f"{person}-{one.assignment}")
    assert all(Counter(sides) == {"one": 2, "two": 2} for sides in first.values())
    assert len({tuple(sides) for sides in first.values()}) == 2  # which comes first differs from item to item


def test_a_reservation_ends_and_a_late_judgement_is_kept_but_not_counted(engine: Engine) -> None:
    task = add_task(engine, "pairs", "pair", overlap=1)
    add_items(engine, task, pairs(1))
    slow, quick = people(engine, 2)
    secret = get_secret_key(engine)
    one = assign_next_item(engine, slow, secret, now=0.0)
    assert one is not None and assign_next_item(engine, quick, secret, now=1.0) is None
    other = assign_next_item(engine, quick, secret, now=LEASE_SECONDS + 1)
    assert submit_annotation(engine, quick, other.assignment, {"choice": "b"}, "quick", now=LEASE_SECONDS + 2) == "done"
    assert submit_annotation(engine, slow, one.assignment, {"choice": "a"}, "slow", now=LEASE_SECONDS + 3) == "late"
    assert undo_last_action(engine, slow, now=LEASE_SECONDS + 4)
    assert submit_annotation(engine, slow, one.assignment, {"choice": "a"}, "again", now=LEASE_SECONDS + 5) == "late"
    with engine.connect() as connection:
        assert connection.scalar(select(items.c.done)) == 1


def test_undo_and_edits_keep_the_history(engine: Engine) -> None:
    task = add_task(engine, "pairs", "pair")
    add_items(engine, task, pairs(1))
    (person,) = people(engine, 1)
    one = assign_next_item(engine, person, get_secret_key(engine))
    winner = lambda text: 0 if text.endswith("one") else 1
    for key in ("k1", "k1"):  # the second is the same request, sent again
        submit_annotation(engine, person, one.assignment, {"choice": "a", "strength": "3"}, key)
    assert undo_last_action(engine, person)
    back = assign_next_item(engine, person, get_secret_key(engine))
    assert (
        back is not None
        and back.assignment == one.assignment
        and back.value == {"winner": winner(one.texts[0]), "both_bad": False, "strength": 3}
    )
    submit_annotation(engine, person, one.assignment, {"choice": "b"}, "k2")
    submit_annotation(engine, person, one.assignment, {"choice": "both_bad"}, "k3")
    assert reopen_assignment(engine, person, one.assignment).value == {
        "winner": None,
        "both_bad": True,
        "strength": None,
    }
    with engine.connect() as connection:
        values = list(connection.scalars(select(judgements.c.value).order_by(judgements.c.id)))
    assert [value and value["winner"] for value in values] == [winner(one.texts[0]), None, winner(one.texts[1]), None]


def test_who_looks_again_finds_the_own_comment(engine: Engine) -> None:
    add_items(engine, add_task(engine, "pairs", "pair", options={"comments": True}), pairs(1))
    (person,) = people(engine, 1)
    one = assign_next_item(engine, person, b"any")
    for key, comment in (("k1", "Both are rude."), ("k2", "Both are rude, and wrong.")):
        submit_annotation(engine, person, one.assignment, {"choice": "both_bad", "comment": comment}, key)
        assert reopen_assignment(engine, person, one.assignment).comment == comment


def test_nobody_judges_for_another(engine: Engine) -> None:
    task = add_task(engine, "pairs", "pair")
    add_items(engine, task, pairs(1))
    one_person, other = people(engine, 2)
    one = assign_next_item(engine, one_person, get_secret_key(engine))
    with pytest.raises(UserError, match="no such question"):
        submit_annotation(engine, other, one.assignment, {"choice": "a"}, "stolen")


def test_items_are_added_once_and_wrong_ones_not_at_all(engine: Engine) -> None:
    task = add_task(engine, "pairs", "pair")
    assert add_items(engine, task, pairs(3)) == (3, 0)
    assert add_items(engine, task, pairs(5)) == (2, 3)
    with pytest.raises(UserError, match=r"record 2: .*takes 2 responses, not 1"):
        add_items(engine, task, [*pairs(9)[8:], Item("question", [("one", None)])])
    with engine.connect() as connection:
        assert connection.scalar(select(func.count()).select_from(items)) == 5


def test_annotators_begin_with_gold_items_and_go_on_only_if_they_agree(engine: Engine) -> None:
    """InstructGPT's screening: one annotator says what the researcher says, the other the opposite."""
    task = add_task(engine, "pairs", "pair")
    right = {"winner": 0, "both_bad": False, "strength": None}
    add_items(engine, task, [one._replace(prompt=f"gold {n}", gold=right) for n, one in enumerate(pairs(GOLD))])
    add_items(engine, task, pairs(30))
    good, bad = people(engine, 2)
    seen: dict[int, list[str]] = defaultdict(list)
    for person in (bad, good):
        while (one := assign_next_item(engine, person, get_secret_key(engine))) is not None:
            seen[person].append(one.prompt)
            choice = "a" if one.texts[0].endswith("one") == (person == good) else "b"
            submit_annotation(engine, person, one.assignment, {"choice": choice}, f"{person}-{one.assignment}")
    is_gold = [prompt.startswith("gold") for prompt in seen[good]]
    assert all(is_gold[:QUIZ_SIZE]) and sum(is_gold[QUIZ_SIZE:]) == 2 and len(is_gold) == QUIZ_SIZE + 30 + 2
    assert len(seen[bad]) == QUIZ_SIZE and all(prompt.startswith("gold") for prompt in seen[bad])
    said = {one.name: one for one in build_project_report(engine).annotators}
    assert (said["person 0"].researcher, said["person 1"].researcher) == (1.0, 0.0)
    assert said["person 1"].flags == ("often differs from the researcher",)
    found, unused = load_valid_annotations(engine)
    assert len(found) == 30 and unused == {"gold items check annotators only": QUIZ_SIZE + 2 + QUIZ_SIZE}


def test_who_looks_at_an_item_again_has_it_for_another_full_time(engine: Engine) -> None:
    add_items(engine, add_task(engine, "pairs", "pair"), pairs(1))
    slow, quick = people(engine, 2)
    secret = get_secret_key(engine)
    first = assign_next_item(engine, slow, secret, now=0.0)
    assert assign_next_item(engine, slow, secret, now=LEASE_SECONDS - 1) == first
    assert assign_next_item(engine, quick, secret, now=2 * LEASE_SECONDS - 2) is None
    assert assign_next_item(engine, quick, secret, now=2 * LEASE_SECONDS) is not None
