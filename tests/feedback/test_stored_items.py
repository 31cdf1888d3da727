"""Finding items, deleting them, and asking more people."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy import Engine, select, update

from preftune.feedback import people, stored_items
from preftune.feedback.annotation_rows import load_valid_annotations
from preftune.feedback.database import open_database
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.progress import get_task_progress
from preftune.feedback.report import build_project_report
from preftune.feedback.schema import assignments, items, persons, tasks
from preftune.feedback.work import assign_next_item, skip_item, submit_annotation

CHOICES = {"Kim": "aaaa", "Lee": "ab"}


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    """Five pairs for two people each: Kim judged four, Lee agrees on the first, contradicts on the second and skips the third."""
    engine = open_database(str(tmp_path))
    prompts = ["一个问题", "100% sure", "100 per cent", [{"role": "user", "content": "What is\nthis?"}], "last"]
    rows = [Item(prompt, [(f"first {n}", "x"), (f"second_{n}", "y")]) for n, prompt in enumerate(prompts)]
    add_items(engine, add_task(engine, "pairs", "pair", overlap=2), rows)
    for name, choices in CHOICES.items():
        for choice in choices:
            vote(engine, name, choice)
    work = assign_next_item(engine, person(engine, "Lee"), b"")
    skip_item(engine, person(engine, "Lee"), work.assignment, "unclear")
    yield engine
    engine.dispose()


def person(engine: Engine, name: str) -> int:
    with engine.connect() as connection:
        known = connection.scalar(select(persons.c.id).where(persons.c.name == name))
    if known is None:
        people.invite_person(engine, name, "annotator")
        return person(engine, name)
    return int(known)


def assignment(engine: Engine, name: str, item: int) -> int:
    who = person(engine, name)
    with engine.connect() as connection:
        return connection.scalars(
            select(assignments.c.id).where(assignments.c.item == item, assignments.c.person == who)
        ).one()


def vote(engine: Engine, name: str, choice: str) -> bool:
    """Judge the next item; `a` is the first response, wherever it stands. False where there is none."""
    work = assign_next_item(engine, person(engine, name), b"")
    if work is None:
        return False
    place = work.shown.index("ab".index(choice))
    submit_annotation(
        engine, person(engine, name), work.assignment, {"choice": "ab"[place]}, f"{name} {work.assignment}", 10
    )
    return True


def ids(found: tuple[int, list[stored_items.ItemSummary]]) -> list[int]:
    assert found[0] == len(found[1])
    return [one.id for one in found[1]]


def test_items_are_found_by_words_state_and_person(engine: Engine) -> None:
    by_words = {"问题": [1], "100%": [2], "WHAT IS\nthis": [4], "second_2": [3], "second%2": [], "nothing": []}
    assert {text: ids(stored_items.search_items(engine, text)) for text in by_words} == by_words
    disputed = build_project_report(engine).disputes
    by_state = {
        "open": [5],
        "partly judged": [3, 4],
        "done": [1, 2],
        "disputed": [2],
        "skipped": [3],
        "deleted": [],
        "": [1, 2, 3, 4, 5],
    }
    assert {
        state: ids(stored_items.search_items(engine, state=state, disputed=disputed.items)) for state in by_state
    } == by_state
    assert [ids(stored_items.search_items(engine, person=person(engine, name))) for name in CHOICES] == [
        [1, 2, 3, 4],
        [1, 2, 3],
    ]


def test_one_item_has_every_vote_with_its_earlier_versions(engine: Engine) -> None:
    mine = assignment(engine, "Kim", 3)
    submit_annotation(engine, person(engine, "Kim"), mine, {"choice": "tie"}, "changed")
    found = stored_items.load_item_details(engine, 3)
    assert (found.texts, found.models) == (["first 2", "second_2"], ["x", "y"])
    kim, lee = found.votes
    assert [one.value and one.value["winner"] for one in kim.versions] == [None, 0] and kim.state == "done"
    assert (lee.state, lee.reason, lee.versions) == ("skipped", "unclear", [])


def test_a_deleted_item_counts_nowhere_until_it_is_taken_back(engine: Engine) -> None:
    before = load_valid_annotations(engine)
    stored_items.set_item_removed(engine, 2, True, None)
    assert (
        len(load_valid_annotations(engine)[0]) == len(before[0]) - 2
        and load_valid_annotations(engine)[1]["the item was deleted"] == 2
    )
    after = build_project_report(engine)
    assert after.disputes is not None and after.disputes.waiting == 0 and after.judgements == 4
    assert [(one.items, one.done) for one in get_task_progress(engine)] == [(4, 4)] and ids(
        stored_items.search_items(engine, state="deleted")
    ) == [2]
    stored_items.set_item_removed(engine, 2, False, None)
    assert load_valid_annotations(engine) == before


def test_of_items_that_are_added_again_those_deleted_alone_stay_so(engine: Engine) -> None:
    stored_items.set_item_removed(engine, 2, True, None)
    rows = [
        Item(prompt, [(f"first {n}", "x"), (f"second_{n}", "y")])
        for n, prompt in ((1, "100% sure"), (4, "last"), (9, "new"))
    ]
    with engine.begin() as connection:
        task = connection.scalars(select(tasks.c.id)).one()
        connection.execute(
            update(items).where(items.c.id.in_((3, 5))).values(removed=1.0)
        )  # a whole upload was taken back
    assert add_items(engine, task, rows) == (2, 1), "one is new, one is back, and one stays deleted"
    assert ids(stored_items.search_items(engine, state="deleted")) == [2, 3]


def test_more_people_are_asked_and_all_votes_count(engine: Engine) -> None:
    """Those who judged it are not asked again, and a change of theirs takes nobody's place."""
    stored_items.request_more_annotations(engine, 1, None)
    assert len(load_valid_annotations(engine)[0]) == 6
    kims = assignment(engine, "Kim", 1)
    submit_annotation(engine, person(engine, "Kim"), kims, {"choice": "tie"}, "changed")
    for name in ("Ann", "Bo", "Cid"):
        while vote(engine, name, "a"):
            pass
    judged = [one.annotator for one in load_valid_annotations(engine)[0] if one.item_id == 1]
    assert sorted(judged) == ["Ann", "Bo", "Kim", "Lee"]
    people.set_account_disabled(engine, person(engine, "Lee"), True, None)
    assert len([one for one in load_valid_annotations(engine)[0] if one.item_id == 1]) == 3
