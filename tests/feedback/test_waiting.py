"""What annotators are given: nothing that was removed, only their own tasks, what they put off at the end, and one item in advance."""

from __future__ import annotations

import numpy as np
import pytest
from sqlalchemy import Engine, insert, select, update

from preftune.feedback.annotation_rows import load_valid_annotations
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.person_tasks import (
    QUIZ_SIZE,
    admit_annotator,
    fails_screening,
    list_stopped_annotators,
    needs_more_gold_items,
)
from preftune.feedback.queue import get_annotator_progress
from preftune.feedback.schema import assignments, items, judgements, person_tasks, tasks
from preftune.feedback.stored_items import PAGE_SIZE, list_annotated_items
from preftune.feedback.work import (
    LEASE_SECONDS,
    PREFETCH_LEASE_SECONDS,
    AssignedItem,
    assign_next_item,
    postpone_item,
    skip_item,
    submit_and_assign_next,
    submit_annotation,
)
from tests.feedback.projects import pairs, people

SECRET = b"any"


def given(engine: Engine, person: int) -> list[str]:
    """The prompts of everything that somebody is given, each of which they judge."""
    prompts = []
    while (item := assign_next_item(engine, person, SECRET)) is not None:
        prompts.append(item.prompt)
        submit_annotation(engine, person, item.assignment, {"choice": "a"}, f"{person}-{item.assignment}")
    return prompts


def item_after(engine: Engine, person: int, shown: int, now: float | None = None) -> AssignedItem:
    item = assign_next_item(engine, person, SECRET, after=shown, now=now)
    assert item is not None
    return item


@pytest.mark.parametrize("informative", [False, True])
def test_what_was_removed_is_not_given_out(engine: Engine, informative: bool) -> None:
    kept, gone = (add_task(engine, name, "pair", options={"informative": informative}) for name in ("kept", "gone"))
    for task in (kept, gone):
        add_items(engine, task, pairs(3))
    (person,) = people(engine, 1)
    opened = assign_next_item(engine, person, SECRET)
    with engine.begin() as connection:
        connection.execute(
            update(items).where(items.c.id == select(assignments.c.item).scalar_subquery()).values(removed=1.0)
        )
        connection.execute(update(tasks).where(tasks.c.id == gone).values(removed=1.0))
    assert get_annotator_progress(engine, person).left == 2
    assert {opened.prompt, *given(engine, person)} == {f"question {n}" for n in range(3)} and get_annotator_progress(
        engine, person
    ).done == 2


@pytest.mark.parametrize("informative", [False, True])
def test_nobody_chooses_between_equal_answers_that_an_older_version_let_in(engine: Engine, informative: bool) -> None:
    task = add_task(engine, "pairs", "pair", overlap=2, options={"informative": informative})
    add_items(engine, task, [Item("equal", [("same", "x"), ("same ", "y")]), *pairs(2)])
    one, two = people(engine, 2)
    assert sorted(given(engine, one)) == sorted(given(engine, two)) == ["question 0", "question 1"]
    assert get_annotator_progress(engine, one).left == 0, "nothing seems to wait"


def test_pairs_in_a_random_order_are_each_given_once(engine: Engine) -> None:
    """`--informative`: each record has the chance with which it was drawn, and from how many."""
    add_items(engine, add_task(engine, "pairs", "pair", options={"informative": True}), pairs(40))
    (person,) = people(engine, 1)
    order = given(engine, person)
    assert len(order) == len(set(order)) == 40 and order != [f"question {n}" for n in range(40)]
    drawn = [one.item.meta for one in load_valid_annotations(engine)[0]]
    assert [(one["pool"], one["chance"]) for one in drawn] == [(n, 1 / n) for n in range(40, 0, -1)]


def test_who_has_tasks_of_their_own_is_given_only_these(engine: Engine) -> None:
    one, two = (add_task(engine, name, "pair", overlap=2) for name in ("one", "two"))
    for task in (one, two):
        add_items(engine, task, [item._replace(prompt=f"{task}") for item in pairs(2)])
    kim, lee = people(engine, 2)
    with engine.begin() as connection:
        connection.execute(insert(person_tasks).values(person=kim, task=two))
    assert get_annotator_progress(engine, kim).left == 2 and get_annotator_progress(engine, lee).left == 4
    assert given(engine, kim) == [str(two)] * 2 and set(given(engine, lee)) == {str(one), str(two)}


def test_what_somebody_put_off_comes_again_at_the_end(engine: Engine) -> None:
    add_items(engine, add_task(engine, "pairs", "pair"), pairs(3))
    (person,) = people(engine, 1)
    first = assign_next_item(engine, person, SECRET)
    postpone_item(engine, person, first.assignment)
    assert get_annotator_progress(engine, person).left == 3
    assert given(engine, person) == ["question 1", "question 2", "question 0"]


def test_others_may_judge_what_somebody_put_off(engine: Engine) -> None:
    add_items(engine, add_task(engine, "pairs", "pair"), pairs(1))
    one, other = people(engine, 2)
    first = assign_next_item(engine, one, SECRET)
    postpone_item(engine, one, first.assignment)
    assert given(engine, other) == ["question 0"] and assign_next_item(engine, one, SECRET) is None


def test_nobody_comes_past_the_test_items_by_skipping_them(engine: Engine) -> None:
    task = add_task(engine, "pairs", "pair")
    add_items(engine, task, [Item(f"test {n}", [("good", None), ("bad", None)], {}, {"winner": 0}) for n in range(2)])
    add_items(engine, task, pairs(1))
    (person,) = people(engine, 1)
    met = []
    for _ in range(5):
        item = assign_next_item(engine, person, SECRET)
        met.append((item.prompt, item.skipped))
        skip_item(engine, person, item.assignment, "too hard")
    assert met == [("test 0", False), ("test 1", False), ("test 0", True), ("test 1", True), ("test 0", True)]
    for _ in range(2):
        item = assign_next_item(engine, person, SECRET)
        assert item is not None and item.skipped
        submit_annotation(engine, person, item.assignment, {"choice": "ab"[item.texts.index("good")]}, item.prompt)
    assert given(engine, person) == ["question 0"]


def test_an_item_loaded_in_advance_is_soon_free_again(engine: Engine) -> None:
    add_items(engine, add_task(engine, "pairs", "pair"), pairs(3))
    one, other = people(engine, 2)
    first = assign_next_item(engine, one, SECRET, now=0.0)
    ahead = item_after(engine, one, first.assignment, now=1.0)
    assert ahead.prompt == "question 1" and item_after(engine, one, first.assignment, now=2.0) == ahead
    third = assign_next_item(engine, other, SECRET, now=3.0)
    assert third is not None and third.prompt == "question 2"
    assert assign_next_item(engine, one, SECRET, now=4.0) == first, "a page that is loaded again shows the same item"
    assert item_after(engine, other, third.assignment, now=PREFETCH_LEASE_SECONDS + 5).assignment != ahead.assignment
    assert assign_next_item(engine, one, SECRET, now=LEASE_SECONDS + 3.0) == first, "who looks at an item keeps it"


def test_a_judgement_and_the_item_after_the_next_are_one_step(engine: Engine) -> None:
    add_items(engine, add_task(engine, "pairs", "pair"), pairs(3))
    (person,) = people(engine, 1)
    first = assign_next_item(engine, person, SECRET)
    second = item_after(engine, person, first.assignment)
    state, third = submit_and_assign_next(
        engine, person, SECRET, first.assignment, {"choice": "a"}, "1", None, second.assignment
    )
    assert state == "done" and third is not None and third.prompt == "question 2"
    state, nothing = submit_and_assign_next(
        engine, person, SECRET, second.assignment, {"choice": "a"}, "2", None, third.assignment
    )
    assert state == "done" and nothing is None
    assert assign_next_item(engine, person, SECRET) == third


def test_a_lead_lets_somebody_go_on_who_failed_the_test_items(engine: Engine) -> None:
    task = add_task(engine, "pairs", "pair")
    right = {"winner": 0, "both_bad": False, "strength": None}
    add_items(engine, task, [one._replace(prompt=f"gold {n}", gold=right) for n, one in enumerate(pairs(QUIZ_SIZE))])
    add_items(engine, task, pairs(2))
    (person,) = people(engine, 1)
    while (item := assign_next_item(engine, person, SECRET)) is not None:
        choice = "b" if item.texts[0].endswith("one") else "a"
        submit_annotation(engine, person, item.assignment, {"choice": choice}, f"{item.assignment}")
    assert get_annotator_progress(engine, person).failed
    ((found,)) = list_stopped_annotators(engine)
    assert (found.person, found.name, found.task, found.task_name, found.agreement) == (
        person,
        "person 0",
        task,
        "pairs",
        0.0,
    )
    admit_annotator(engine, person, task)
    admit_annotator(engine, person, task)
    assert list_stopped_annotators(engine) == [] and not get_annotator_progress(engine, person).failed
    assert given(engine, person) == ["question 0", "question 1"]


@pytest.mark.parametrize(
    ("agreement", "size", "least", "most"), [(0.8, 10, 0.0, 0.16), (0.8, 40, 0.0, 0.1), (0.5, 10, 0.8, 1.0)]
)
def test_screening_stops_who_guesses_and_hardly_anybody_good(
    agreement: float, size: int, least: float, most: float
) -> None:
    """Who agrees with the researcher on 80% would fail in one of three cases if 8 of 10 were needed."""
    rng, stopped_people = np.random.default_rng(size), 0
    for _ in range(1000):
        said = (rng.random(size) < agreement).astype(float).tolist()
        judged = next(n for n in range(size + 1) if not needs_more_gold_items(said[:n], size))
        stopped_people += fails_screening(said[:judged], size)
    assert least <= stopped_people / 1000 <= most


def test_thousands_of_gold_items_say_who_passes() -> None:
    assert not fails_screening([1.0] * 2000, 5000) and fails_screening([1.0, 0.0] * 1000, 5000)


def test_comments_are_kept_where_the_task_wants_them(engine: Engine) -> None:
    add_items(engine, add_task(engine, "pairs", "pair", options={"comments": True}), pairs(1))
    add_items(engine, add_task(engine, "silent", "pair"), pairs(1))
    (person,) = people(engine, 1)
    for wanted in ("Both are short.", None):
        item = assign_next_item(engine, person, SECRET)
        submit_annotation(
            engine, person, item.assignment, {"choice": "a", "comment": " Both are short. "}, f"{item.assignment}"
        )
        with engine.connect() as connection:
            assert connection.scalar(select(judgements.c.comment).order_by(judgements.c.id.desc())) == wanted


def test_all_judgements_of_somebody_are_found(engine: Engine) -> None:
    add_items(engine, add_task(engine, "pairs", "pair"), pairs(PAGE_SIZE + 1))
    chat = Item([{"role": "user", "content": '"so" 100% 的答案'}], [("a", None), ("b", None)])
    add_items(engine, add_task(engine, "chat", "pair"), [chat])
    (person,) = people(engine, 1)
    given(engine, person)
    counts = {
        "": PAGE_SIZE + 2,
        "QUESTION 50": 1,
        "答案": 1,
        '"so"': 1,
        "100%": 1,
        "%": 1,
        "of two": PAGE_SIZE + 1,
        "nowhere": 0,
    }
    for search, count in counts.items():
        pages = [list_annotated_items(engine, person, search, page) for page in (1, 2)]
        assert [(len(rows), all_rows) for rows, all_rows in pages] == [
            (min(count, PAGE_SIZE), count),
            (max(0, count - PAGE_SIZE), count),
        ], search
