"""Whatever people do, in any order: what counts is what a list on paper says."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, field

import pytest
from sqlalchemy import Engine, func, select

from preftune.errors import UserError
from preftune.feedback.annotation_rows import load_valid_annotations
from preftune.feedback.new_items import add_items, add_task
from preftune.feedback.people import set_account_disabled
from preftune.feedback.schema import assignments, items
from preftune.feedback.stored_items import request_more_annotations, set_item_removed
from preftune.feedback.tasks import extend_task
from preftune.feedback.work import assign_next_item, skip_item, submit_annotation, undo_last_action
from tests.feedback.projects import pairs, people


@dataclass
class Paper:
    """What an annotator did and did not take back: the item, and the number of the better response, None for a skip."""

    done: list[tuple[int, int | None]] = field(default_factory=list)
    disabled: bool = False

    def said(self) -> dict[int, int]:
        """The newest judgement of each item."""
        return {item: better for item, better in self.done if better is not None}


@pytest.mark.long
@pytest.mark.parametrize(
    ("engine", "seed"),
    [("sqlite", 0), ("sqlite", 1), ("sqlite", 2), ("postgresql", 0)],
    indirect=["engine"],
    ids=lambda value: f"{value}",
)
def test_what_counts_after_two_hundred_steps(engine: Engine, seed: int) -> None:
    chance = random.Random(seed)
    task = add_task(engine, "pairs", "pair", overlap=2)
    add_items(engine, task, pairs(8))
    with engine.connect() as connection:
        all_items = list(connection.scalars(select(items.c.id).order_by(items.c.id)))
    papers = {person: Paper() for person in people(engine, 5)}
    removed: set[int] = set()
    steps = ["judge"] * 8 + ["change", "skip", "undo", "undo", "withdraw", "delete", "ask more", "overlap"]
    for number in range(200):
        step, (person, paper), item = (
            chance.choice(steps),
            chance.choice(list(papers.items())),
            chance.choice(all_items),
        )
        if step == "withdraw":
            paper.disabled = not paper.disabled
            set_account_disabled(engine, person, paper.disabled, None)
        elif step == "delete":
            set_item_removed(engine, item, item not in removed, None)
            removed ^= {item}
        elif step == "ask more":
            request_more_annotations(engine, item, None)
        elif step == "overlap":
            extend_task(engine, "pairs", "pair", [], overlap=chance.randint(1, 4))
        elif paper.disabled:
            continue
        elif step == "undo":
            try:
                assert (undo_last_action(engine, person) is not None) == bool(paper.done)
                paper.done = paper.done[:-1]
            except UserError:  # others have judged in the meantime what this annotator skipped
                assert paper.done[-1][1] is None
        elif step == "change" and paper.said():
            item = chance.choice(list(paper.said()))
            with engine.connect() as connection:
                mine = select(assignments).where(assignments.c.item == item, assignments.c.person == person)
                row = connection.execute(mine).one()
            better = 1 - paper.said()[item]
            submit_annotation(engine, person, row.id, {"choice": "ab"[row.shown.index(better)]}, f"{number}")
            paper.done.append((item, better))
        elif work := assign_next_item(engine, person, b"any"):
            with engine.connect() as connection:
                item = connection.scalars(select(assignments.c.item).where(assignments.c.id == work.assignment)).one()
            assert item not in removed and item not in paper.said()
            better = None if step == "skip" else chance.randint(0, 1)
            if better is None:
                skip_item(engine, person, work.assignment, "unclear")
            else:
                submit_annotation(
                    engine, person, work.assignment, {"choice": "ab"[work.shown.index(better)]}, f"{number}"
                )
            paper.done.append((item, better))

    with engine.connect() as connection:
        late = set(
            connection.execute(
                select(assignments.c.person, assignments.c.item).where(assignments.c.state == "late")
            ).all()
        )
        places = dict(connection.execute(select(items.c.id, items.c.done)).all())
        done = (
            select(assignments.c.item, func.count()).where(assignments.c.state == "done").group_by(assignments.c.item)
        )
        assert Counter(places) == Counter(dict(connection.execute(done).all()))
    expected = {
        (f"person {number}", item): better
        for number, (person, paper) in enumerate(papers.items())
        for item, better in paper.said().items()
        if not paper.disabled and item not in removed and (person, item) not in late
    }
    assert {
        (one.annotator, one.item_id): one.value["winner"] for one in load_valid_annotations(engine)[0]
    } == expected and expected
