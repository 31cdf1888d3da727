"""The expected end of a project, against numbers worked by hand and projects that were simulated to their end."""

from __future__ import annotations

import time
from pathlib import Path

import numpy as np
import pytest
from sqlalchemy import select, update

from preftune.feedback import people
from preftune.feedback.database import open_database
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.progress import (
    AnnotationPace,
    _mean_duration,
    compute_pace,
    estimate_completion,
    estimate_seconds_left,
    get_task_progress,
)
from preftune.feedback.queue import get_annotator_progress
from preftune.feedback.schema import assignments, items, persons
from preftune.feedback.work import assign_next_item, submit_annotation


def test_an_even_pace_has_an_exact_end() -> None:
    end = estimate_completion([50, 50, 50, 50], 200)
    assert end is not None and (end.soonest, end.latest) == (4, 4)


def test_the_end_by_hand() -> None:
    """Days of 10, 20 and 30: the mean is 20, the variance 100, t(0.9, 2) = 1.885618. With 100 left:
    (400 - 118.519) d^2 - (4000 + 355.556) d + 10000 = 0."""
    end = estimate_completion([10, 20, 30], 100)
    assert end is not None and [end.soonest, end.latest] == pytest.approx(
        sorted(np.roots([281.4815, -4355.5556, 10000])), rel=1e-5
    )


def test_four_of_five_projects_end_as_foretold() -> None:
    rng = np.random.default_rng(0)
    days = rng.negative_binomial(6, 6 / 106, (2000, 200))
    held = []
    for one in days:
        end = estimate_completion(one[:10].tolist(), 800)
        took = 1 + int(np.argmax(one[10:].cumsum() >= 800))
        held.append(end.soonest <= took and (end.latest is None or took - 1 <= end.latest))
    assert 0.78 <= np.mean(held) <= 0.9  # days are whole, so a little more than 0.8


@pytest.mark.parametrize("recent", [[], [40, 50], [0, 0, 0, 0]])
def test_no_end_is_made_up(recent: list[int]) -> None:
    assert estimate_completion(recent, 100) is None


def test_the_time_left_counts_each_task_at_its_own_pace() -> None:
    """A task that is new takes as long as the others on average."""
    found = AnnotationPace([], [], [], {1: 10.0, 2: 90.0})
    assert (
        estimate_seconds_left(found, {1: 0, 2: 20, 3: 2}) == 20 * 90 + 2 * 50
        and estimate_seconds_left(AnnotationPace([], [], [], {}), {1: 5}) == 0
    )


def test_long_questions_count_with_their_time_and_breaks_do_not() -> None:
    """The mean of exp(N(3, 0.8)) is exp(3 + 0.8^2 / 2), 38% above its median; one page in a hundred stood open for an hour."""
    times = np.random.default_rng(0).lognormal(3, 0.8, 2000)
    assert _mean_duration(times.tolist()) == pytest.approx(np.exp(3.32), rel=0.05)
    times[::100] = 3600
    assert _mean_duration(times.tolist()) == pytest.approx(np.exp(3.32), rel=0.1)


def test_deleted_items_and_imported_judgements_are_no_progress(tmp_path: Path) -> None:
    """Three items are judged by one person, two days ago; one is deleted, the judgement of another was imported."""
    engine = open_database(str(tmp_path))
    task = add_task(engine, "pairs", "pair")
    add_items(engine, task, [Item(f"question {n}", [("a", "x"), ("b", "y")]) for n in range(4)])
    people.invite_person(engine, "Kim", "annotator")
    with engine.connect() as connection:
        kim = connection.scalars(select(persons.c.id)).one()
    for n in range(3):
        work = assign_next_item(engine, kim, b"")
        submit_annotation(engine, kim, work.assignment, {"choice": "a"}, f"key {n}" if n else "imported-1", 10.0)
    now = time.time()
    with engine.begin() as connection:
        connection.execute(update(assignments).values(expires=now - 2.5 * 86400))
        connection.execute(update(items).where(items.c.id == 2).values(removed=now))
    found = compute_pace(engine, now)
    assert sum(count for _, count in found.days) == 1 and list(found.recent) == [0, 0] and found.seconds == {task: 10}
    assert [(one.name, one.judged, one.week) for one in found.people] == [("Kim", 1, 1)]
    assert [(one.items, one.done) for one in get_task_progress(engine)] == [(3, 2)]
    assert get_annotator_progress(engine, kim).left == 1
    engine.dispose()
