"""A guideline that changes: who judged by the one before reads the new lines, and their earlier votes can be left out."""

from __future__ import annotations

import csv
from pathlib import Path

from preftune.feedback.app.changed import changed
from preftune.feedback.app.compare import task_name
from preftune.feedback.database import open_database
from preftune.feedback.export import OUTDATED, records_of, write_judgements
from preftune.feedback.guidelines import read_last
from preftune.feedback.new_items import add_items, add_task
from preftune.feedback.tasks import extend
from preftune.feedback.work import Work, judge, next_work
from tests.feedback.projects import pairs, people

OLD, NEW = "Be *short*.\n\n- Say our prices.", "Be *short*.\n\n- **No** promises.\n- Say our prices."


def test_votes_of_before_a_change_can_be_left_out(tmp_path: Path) -> None:
    engine = open_database(str(tmp_path))
    (person,) = people(engine, 1)
    task = add_task(engine, "data", "pair", guideline=OLD)
    add_items(engine, task, pairs(3))

    def judged(of: int = task, seen: str = "") -> Work:
        item = next_work(engine, person, b"any", of)
        assert item is not None
        judge(
            engine,
            person,
            item.assignment,
            {"choice": "a", "guideline": seen or str(item.version)},
            str(item.assignment),
        )
        return item

    first = judged()
    extend(engine, "data", "pair", [], guideline=NEW)
    assert read_last(engine, person, judged(seen=str(first.version)).version) == OLD, (
        "their page was open when it changed"
    )
    assert read_last(engine, person, judged().version) == NEW
    blind = add_task(engine, task_name("week one"), "pair")
    add_items(engine, blind, pairs(1))
    assert judged(blind).guideline == NEW
    for own_answers, left in ((False, 1), (True, 2)):
        made, unused = records_of(engine, own_answers=own_answers, newest_guideline=True)
        assert (len(made), unused[OUTDATED]) == (left, 2)
    assert write_judgements(engine, str(tmp_path / "votes.csv")) == 4
    assert [row["guideline"] for row in csv.DictReader((tmp_path / "votes.csv").open())] == [
        "earlier",
        "earlier",
        "",
        "",
    ]


def test_new_lines_are_marked() -> None:
    assert changed(NEW, OLD).count("<mark>") == 1 and "<li><mark><strong>No</strong> promises.</mark></li>" in changed(
        NEW, OLD
    )
    assert "<mark>" not in changed(NEW, None) + changed(NEW, NEW)
    assert "\n<mark>new</mark>\n" in changed("```\na\nnew\nb\n```", "```\na\nb\n```"), "a line without a tag of its own"
