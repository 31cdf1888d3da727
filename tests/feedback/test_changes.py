"""What people change afterwards: annotators who are withdrawn, judgements that are undone, settings of a task."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from alembic import command
from alembic.config import Config
from sqlalchemy import Engine, func, select, update

import preftune.feedback
from preftune.cli.main import run
from preftune.errors import UserError
from preftune.feedback.annotation_rows import Annotation, load_valid_annotations
from preftune.feedback.database import open_database, open_existing_database
from preftune.feedback.imports import import_annotations
from preftune.feedback.new_items import add_items, add_task
from preftune.feedback.people import set_account_disabled
from preftune.feedback.progress import get_task_progress
from preftune.feedback.queue import get_annotator_progress
from preftune.feedback.report import build_project_report
from preftune.feedback.schema import assignments, guidelines, items, judgements, persons, tasks
from preftune.feedback.work import (
    LEASE_SECONDS,
    VERDICT,
    AssignedItem,
    assign_next_dispute,
    assign_next_item,
    reopen_assignment,
    skip_item,
    submit_annotation,
    undo_last_action,
)
from tests.feedback.projects import pairs, people

SECRET = b"any"


def judge_all(engine: Engine, person: int, choice: str = "a") -> list[AssignedItem]:
    """Judge everything that somebody is given."""
    done = []
    while (item := assign_next_item(engine, person, SECRET)) is not None:
        submit_annotation(engine, person, item.assignment, {"choice": choice}, f"{person}-{item.assignment}")
        done.append(item)
    return done


def said(engine: Engine) -> dict[int, str]:
    """What counts, by assignment, in the words of the page."""
    newest = {one.id: one for one in load_valid_annotations(engine)[0]}
    with engine.connect() as connection:
        rows = connection.execute(
            select(judgements.c.id, judgements.c.assignment).where(judgements.c.id.in_(newest))
        ).all()
    choice = lambda one: "ab"[one.shown.index(one.value["winner"])] if one.value["winner"] is not None else "tie"
    return {row.assignment: choice(newest[row.id]) for row in rows}


def test_items_of_a_withdrawn_annotator_are_open_again_at_once(engine: Engine) -> None:
    add_items(engine, add_task(engine, "pairs", "pair", overlap=2), pairs(3))
    kim, lee, ada = people(engine, 3)
    assert (len(judge_all(engine, kim)), len(judge_all(engine, lee)), len(judge_all(engine, ada))) == (3, 3, 0)

    set_account_disabled(engine, kim, True, None)
    (progress,) = get_task_progress(engine)
    assert (progress.done, progress.needed, build_project_report(engine).judgements) == (3, 6, 3)
    assert assign_next_item(engine, lee, SECRET) is None, "nobody judges an item twice"
    assert get_annotator_progress(engine, ada).left == 3 and len(judge_all(engine, ada)) == 3
    assert get_task_progress(engine)[0].done == build_project_report(engine).judgements == 6

    set_account_disabled(engine, kim, False, None)
    assert build_project_report(engine).judgements == 9, "what somebody judged is not lost while they were away"
    assert get_task_progress(engine)[0].done == 6 and assign_next_item(engine, kim, SECRET) is None
    for _ in range(2):
        set_account_disabled(engine, ada, True, None)
    assert get_task_progress(engine)[0].done == build_project_report(engine).judgements == 6


def test_what_a_withdrawn_annotator_had_opened_is_free_at_once(engine: Engine) -> None:
    add_items(engine, add_task(engine, "pairs", "pair"), pairs(1))
    kim, lee = people(engine, 2)
    item = assign_next_item(engine, kim, SECRET)
    assert item is not None and assign_next_item(engine, lee, SECRET) is None
    set_account_disabled(engine, kim, True, None)
    with pytest.raises(UserError):  # a request that was on its way
        submit_annotation(engine, kim, item.assignment, {"choice": "a"}, "kim")
    assert len(judge_all(engine, lee)) == 1


def test_a_late_judgement_counts_when_a_place_becomes_free(engine: Engine) -> None:
    task = add_task(engine, "pairs", "pair")
    add_items(engine, task, pairs(2))
    slow, quick, third = people(engine, 3)
    first = assign_next_item(engine, slow, SECRET, now=0.0)
    opened = assign_next_item(engine, quick, SECRET, now=LEASE_SECONDS + 1)
    assert opened is not None and opened.prompt == first.prompt
    assert submit_annotation(engine, slow, first.assignment, {"choice": "a"}, "slow", now=LEASE_SECONDS + 2) == "late"
    skip_item(engine, quick, opened.assignment, "not my field")
    assert said(engine) == {first.assignment: "a"}

    (second,) = judge_all(engine, quick)
    with engine.begin() as connection:
        connection.execute(update(assignments).where(assignments.c.id == second.assignment).values(state="late"))
        of_item = select(assignments.c.item).where(assignments.c.id == second.assignment).scalar_subquery()
        connection.execute(update(items).where(items.c.id == of_item).values(done=0))
    assert assign_next_item(engine, third, SECRET) is None, "nobody is asked for a judgement that is there"
    assert get_task_progress(engine)[0].done == build_project_report(engine).judgements == 2


def test_undo_takes_back_the_last_thing_done(engine: Engine) -> None:
    """Judge three items, change the first, skip a fourth; then undo everything, step by step."""
    add_items(engine, add_task(engine, "pairs", "pair"), pairs(4))
    (person,) = people(engine, 1)
    given = []
    for n in range(3):
        item = assign_next_item(engine, person, SECRET)
        submit_annotation(engine, person, item.assignment, {"choice": "a"}, f"first {n}")
        given.append(item.assignment)
    one, two, three = given
    submit_annotation(engine, person, one, {"choice": "b"}, "changed")
    submit_annotation(engine, person, one, {"choice": "tie"}, "changed again")
    four = assign_next_item(engine, person, SECRET)
    skip_item(engine, person, four.assignment, "")

    undone = undo_last_action(engine, person)
    assert undone is not None and (undone.assignment, undone.state) == (four.assignment, "open")
    assert said(engine) == {one: "tie", two: "a", three: "a"}
    for earlier in ("b", "a"):
        undone = undo_last_action(engine, person)
        assert undone is not None and (undone.assignment, undone.state) == (one, "done")
        assert said(engine) == {one: earlier, two: "a", three: "a"}
        assert (
            reopen_assignment(engine, person, one).value["winner"]
            == reopen_assignment(engine, person, one).shown["ab".index(earlier)]
        )
    assert undo_last_action(engine, person) and said(engine) == {one: "a", two: "a"}
    submit_annotation(engine, person, three, {"choice": "b"}, "anew")
    assert undo_last_action(engine, person) and undo_last_action(engine, person) and said(engine) == {one: "a"}
    assert undo_last_action(engine, person) and said(engine) == {}
    assert not undo_last_action(engine, person)
    with engine.connect() as connection:
        assert set(connection.scalars(select(items.c.done))) == {0}


def test_undo_after_a_verdict_was_changed(engine: Engine) -> None:
    add_items(engine, add_task(engine, "pairs", "pair", overlap=2), pairs(1))
    *annotators, adjudicator = people(engine, 3)
    for person, better in zip(annotators, (0, 1), strict=True):
        item = assign_next_item(engine, person, SECRET)
        submit_annotation(engine, person, item.assignment, {"choice": "ab"[item.shown.index(better)]}, str(person))
    item, _ = assign_next_dispute(engine, adjudicator, SECRET)
    submit_annotation(engine, adjudicator, item.assignment, {"choice": "a"}, "verdict")
    submit_annotation(engine, adjudicator, item.assignment, {"choice": "b"}, "other verdict")
    undone = undo_last_action(engine, adjudicator)
    assert undone is not None and undone.state == VERDICT and said(engine)[item.assignment] == "a"


@pytest.mark.parametrize("time", [None, 1.7e9])
def test_undo_leaves_imported_judgements_alone(engine: Engine, time: float | None) -> None:
    value = {"winner": 1, "both_bad": False, "strength": None}
    import_annotations(engine, "table", [Annotation("pair", pairs(1)[0], "Ann", value, time=time)])
    with engine.connect() as connection:
        ann, assignment = connection.execute(select(assignments.c.person, assignments.c.id)).one()
    assert not undo_last_action(engine, ann) and build_project_report(engine).judgements == 1
    submit_annotation(engine, ann, assignment, {"choice": "a"}, "changed")
    assert undo_last_action(engine, ann) and load_valid_annotations(engine)[0][0].value == value


def test_sides_stay_where_they_were_when_a_reservation_ends(engine: Engine) -> None:
    """A tab that was left open shows the old order: what is chosen there must not be turned around."""
    add_items(engine, add_task(engine, "pairs", "pair"), pairs(8))
    (person,) = people(engine, 1)
    old = assign_next_item(engine, person, SECRET, now=0.0)
    for hours in range(1, 4):
        again = assign_next_item(engine, person, SECRET, now=hours * 3600.0)
        assert again is not None and (again.assignment, again.shown, again.texts) == (
            old.assignment,
            old.shown,
            old.texts,
        )


def test_a_second_choice_on_the_same_page_is_not_lost(engine: Engine) -> None:
    """The key makes a repeated request harmless; another answer is no repetition."""
    add_items(engine, add_task(engine, "pairs", "pair"), pairs(1))
    (person,) = people(engine, 1)
    item = assign_next_item(engine, person, SECRET)
    for choice in ("a", "a", "b", "b"):
        submit_annotation(engine, person, item.assignment, {"choice": choice}, "the page's key")
    assert said(engine) == {item.assignment: "b"}
    with engine.connect() as connection:
        assert connection.scalar(select(func.count()).select_from(judgements)) == 2


def test_a_judged_item_is_not_skipped_in_silence(engine: Engine) -> None:
    add_items(engine, add_task(engine, "pairs", "pair"), pairs(1))
    (person,) = people(engine, 1)
    (item,) = judge_all(engine, person)
    with pytest.raises(UserError, match="you have judged this question"):
        skip_item(engine, person, item.assignment, "too hard")


def test_judgements_keep_the_guideline_that_was_on_the_page(engine: Engine) -> None:
    task = add_task(engine, "pairs", "pair", guideline="old")
    add_items(engine, task, pairs(1))
    (person,) = people(engine, 1)
    item = assign_next_item(engine, person, SECRET)
    assert item is not None and item.guideline == "old"
    with engine.begin() as connection:
        connection.execute(guidelines.insert().values(task=task, text="new", created=1.0))
    submit_annotation(engine, person, item.assignment, {"choice": "a", "guideline": str(item.version)}, "first")
    submit_annotation(engine, person, item.assignment, {"choice": "b"}, "second")
    with engine.connect() as connection:
        query = (
            select(guidelines.c.text)
            .join(judgements, judgements.c.guideline == guidelines.c.id)
            .order_by(judgements.c.id)
        )
        assert list(connection.scalars(query)) == ["old", "new"]


def test_an_old_project_s_withdrawn_annotators_are_replaced(tmp_path: Path) -> None:
    """Until now their judgements were left out, and their items were done."""
    engine = open_database(str(tmp_path))
    add_items(engine, add_task(engine, "pairs", "pair"), pairs(2))
    kim, lee = people(engine, 2)
    judge_all(engine, kim)
    with engine.begin() as connection:
        connection.execute(update(persons).where(persons.c.id == kim).values(disabled=True))
    config = Config()
    config.set_main_option("script_location", str(Path(preftune.feedback.__path__[0]) / "migrations"))
    with engine.connect() as connection:
        config.attributes["connection"] = connection
        command.downgrade(config, "0002")
    engine.dispose()
    engine = open_database(str(tmp_path))
    assert get_task_progress(engine)[0].done == 0 and len(judge_all(engine, lee)) == 2
    set_account_disabled(engine, kim, False, None)
    assert build_project_report(engine).judgements == 4


@pytest.fixture
def add(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Iterator[Any]:
    """`preftune feedback add` with these words: its exit code and what it printed."""
    file = tmp_path / "pairs.jsonl"
    file.write_text("".join(f'{{"prompt": "q {n}", "chosen": "good {n}", "rejected": "bad {n}"}}\n' for n in range(2)))

    def command(*words: str) -> tuple[int, str]:
        code = run(["feedback", "add", str(file), "--project", str(tmp_path / "project"), *words])
        printed = capsys.readouterr()
        return code, printed.out + printed.err

    yield command


def test_settings_of_a_task_that_exists_are_changed_and_said(tmp_path: Path, add: Any) -> None:
    guideline = tmp_path / "guideline.md"
    guideline.write_text("Be fair.")
    assert add()[0] == 0
    engine = open_existing_database(str(tmp_path / "project"))
    kim, lee = people(engine, 2)
    assert len(judge_all(engine, kim)) == 2 and assign_next_item(engine, lee, SECRET) is None

    code, printed = add("--overlap", "3", "--guideline", str(guideline))
    assert (
        code == 0 and "3 annotators judge each" in printed and "0 questions added" in printed and "guideline" in printed
    )
    item = assign_next_item(engine, lee, SECRET)
    assert item is not None and item.guideline == "Be fair.", "done by one of three"
    code, printed = add()
    assert code == 0 and "3 annotators judge each" in printed, "what is not given stays"
    assert add("--guideline", str(guideline))[0] == 0
    with engine.connect() as connection:
        assert list(connection.scalars(select(tasks.c.overlap))) == [3]
        assert list(connection.scalars(select(guidelines.c.text).order_by(guidelines.c.id))) == ["", "Be fair."], (
            "a version for each change"
        )


def test_a_pair_is_judged_once_in_whatever_order_the_files_are_given(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("one", "two"):
        (tmp_path / f"{name}.jsonl").write_text(
            f'{{"prompt": "q", "responses": [{{"text": "by {name}", "meta": {{"model": "{name}"}}}}]}}\n'
        )
    project = str(tmp_path / "project")
    for names, said in ((("one", "two"), "1 question added"), (("two", "one"), "0 questions added")):
        assert run(["feedback", "add", *(str(tmp_path / f"{name}.jsonl") for name in names), "--project", project]) == 0
        assert said in capsys.readouterr().out


def test_fewer_annotators_for_each_item_lose_no_judgement(tmp_path: Path, add: Any) -> None:
    assert add("--overlap", "3")[0] == 0
    engine = open_existing_database(str(tmp_path / "project"))
    kim, lee, ada = people(engine, 3)
    judge_all(engine, kim), judge_all(engine, lee)
    assert "1 annotator judges each" in add("--overlap", "1")[1]
    assert assign_next_item(engine, ada, SECRET) is None and build_project_report(engine).judgements == 4
    (progress,) = get_task_progress(engine)
    assert (progress.done, progress.needed) == (2, 2)


def test_what_cannot_be_added_leaves_nothing_behind(tmp_path: Path, add: Any) -> None:
    code, printed = add("--task", "pairs")
    assert code == 2 and "no kind of task called 'pairs'" in printed and "pair, rank, rate" in printed
    assert not (tmp_path / "project").exists()
    code, printed = add("--task", "rank", "--name", "mine", "--informative")
    assert code == 2 and "has no option 'informative'" in printed
    (tmp_path / "pairs.jsonl").write_text('{"prompt": "q", "response": "only one"}\n')
    assert add("--name", "mine")[0] == 2
    (tmp_path / "pairs.jsonl").write_text('{"prompt": "q", "response": "only one"}\n')
    assert add("--name", "mine", "--task", "edit")[0] == 0, "the name is still free"
    code, printed = add("--name", "mine", "--task", "rate")
    assert code == 2 and "is of kind edit" in printed
    code, printed = add("--task", "edit", "--guideline", str(tmp_path / "missing.md"))
    assert code == 2 and "missing.md" in printed and "Traceback" not in printed


def test_what_a_task_asks_can_be_said_on_the_command_line(tmp_path: Path, add: Any) -> None:
    """And changed later, as long as it leaves earlier judgements their meaning."""
    rate = ("--task", "rate", "--attributes", "polite, correct")
    assert add(*rate, "--scale", "7", "--labels", "poor, excellent", "--comments")[0] == 0
    engine = open_existing_database(str(tmp_path / "project"))
    options = {"attributes": ["polite", "correct"], "scale": 7, "labels": ["poor", "excellent"], "comments": True}
    with engine.connect() as connection:
        assert list(connection.scalars(select(tasks.c.options))) == [options]
    (kim,) = people(engine, 1)
    item = assign_next_item(engine, kim, SECRET)
    assert item is not None and add("--task", "rate", "--scale", "6")[0] == 0, "nobody has judged yet"
    submit_annotation(
        engine,
        kim,
        item.assignment,
        {f"{name}_{place}": "6" for name in rate[3].split(", ") for place in range(2)},
        "key",
    )
    assert "labels" in add("--task", "rate", "--labels", "bad, good")[1]
    code, printed = add("--task", "rate", "--scale", "5")
    assert code == 2 and "scale cannot change" in printed
    assert add("--task", "rate", "--name", "other", "--scale", "11")[0] == 2


def test_categories_can_be_added_while_people_mark(tmp_path: Path, add: Any) -> None:
    assert add("--task", "spans", "--categories", "wrong")[0] == 0
    engine = open_existing_database(str(tmp_path / "project"))
    (kim,) = people(engine, 1)
    item = assign_next_item(engine, kim, SECRET)
    submit_annotation(engine, kim, item.assignment, {}, "key")
    assert add("--task", "spans", "--categories", "wrong, rude")[0] == 0
    assert "categories cannot change" in add("--task", "spans", "--categories", "rude")[1]
