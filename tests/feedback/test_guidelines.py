"""A guideline that changes: who judged by the one before reads the new lines, and their earlier votes can be left out."""

from __future__ import annotations

import csv
from pathlib import Path

from preftune.app.compare import comparison_task_name
from preftune.app.text_diff import highlight_new_lines
from preftune.feedback.database import open_database
from preftune.feedback.export import OUTDATED_REASON, build_training_records, write_annotation_table
from preftune.feedback.guidelines import get_last_used_guideline
from preftune.feedback.new_items import add_items, add_task
from preftune.feedback.tasks import extend_task
from preftune.feedback.work import AssignedItem, assign_next_item, submit_annotation
from tests.feedback.projects import pairs, people

OLD, NEW = "Be *short*.\n\n- Say our prices.", "Be *short*.\n\n- **No** promises.\n- Say our prices."


def test_votes_of_before_a_change_can_be_left_out(tmp_path: Path) -> None:
    engine = open_database(str(tmp_path))
    (person,) = people(engine, 1)
    task = add_task(engine, "data", "pair", guideline=OLD)
    add_items(engine, task, pairs(3))

    def judged(of: int = task, seen: str = "") -> AssignedItem:
        item = assign_next_item(engine, person, b"any", of)
        assert item is not None
        submit_annotation(
            engine,
            person,
            item.assignment,
            {"choice": "a", "guideline": seen or str(item.version)},
            str(item.assignment),
        )
        return item

    first = judged()
    extend_task(engine, "data", "pair", [], guideline=NEW)
    assert get_last_used_guideline(engine, person, judged(seen=str(first.version)).version) == OLD, (
        "their page was open when it changed"
    )
    assert get_last_used_guideline(engine, person, judged().version) == NEW
    blind = add_task(engine, comparison_task_name("week one"), "pair")
    add_items(engine, blind, pairs(1))
    assert judged(blind).guideline == NEW
    for own_answers, left in ((False, 1), (True, 2)):
        made, unused = build_training_records(engine, own_answers=own_answers, newest_guideline=True)
        assert (len(made), unused[OUTDATED_REASON]) == (left, 2)
    assert write_annotation_table(engine, str(tmp_path / "votes.csv")) == 4
    assert [row["guideline"] for row in csv.DictReader((tmp_path / "votes.csv").open())] == [
        "earlier",
        "earlier",
        "",
        "",
    ]


def test_new_lines_are_marked() -> None:
    assert highlight_new_lines(NEW, OLD).count(
        "<mark>"
    ) == 1 and "<li><mark><strong>No</strong> promises.</mark></li>" in highlight_new_lines(NEW, OLD)
    assert "<mark>" not in highlight_new_lines(NEW, None) + highlight_new_lines(NEW, NEW)
    assert "\n<mark>new</mark>\n" in highlight_new_lines("```\na\nnew\nb\n```", "```\na\nb\n```"), (
        "a line without a tag of its own"
    )
