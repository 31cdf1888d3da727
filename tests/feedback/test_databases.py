"""Imports, adjudication and the choice of pairs on both kinds of database."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import get_args

import pytest
from alembic import command
from alembic.autogenerate import compare_metadata
from alembic.config import Config
from alembic.migration import MigrationContext
from sqlalchemy import Engine, create_engine, select, text, update

import preftune.feedback
from preftune.errors import UserError
from preftune.feedback import links, stored_items
from preftune.feedback.annotation_rows import Annotation, iter_annotations_after, load_valid_annotations
from preftune.feedback.database import DATABASE_FILE, back_up_database, list_recent_events, open_database
from preftune.feedback.export import build_training_records, write_annotation_table, write_records
from preftune.feedback.imports import import_annotations
from preftune.feedback.models import find_tasks_without_model_names, set_model_names
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.people import authenticate_api_token, create_api_token, get_annotation_ids_by, sign_in
from preftune.feedback.progress import compute_pace
from preftune.feedback.report import (
    build_project_report,
    compute_and_cache_results,
    fingerprint_project,
    load_cached_results,
)
from preftune.feedback.schema import SCHEMA_VERSION, metadata, persons, tasks
from preftune.feedback.work import VERDICT, assign_next_dispute, assign_next_item, submit_annotation
from tests.feedback.projects import pairs, people


def test_judgements_from_elsewhere_and_their_verdict(engine: Engine) -> None:
    value = lambda winner: {"winner": winner, "both_bad": False, "strength": None}
    item = pairs(1)[0]
    said = [
        Annotation("pair", item, "Ann", value(1)),
        Annotation("pair", item, "Bo", value(1)),
        Annotation("pair", item, "Ann", value(0)),
    ]
    assert import_annotations(engine, "table", said) == (3, 0) and import_annotations(engine, "table", said) == (0, 3)
    (adjudicator,) = people(engine, 1)
    assert assign_next_item(engine, adjudicator, b"any") is None, "nobody judges imported items again"
    work, _ = assign_next_dispute(engine, adjudicator, b"any")
    assert (
        work is not None
        and submit_annotation(engine, adjudicator, work.assignment, {"choice": "a"}, "decided") == VERDICT
    )
    assert (
        len(build_training_records(engine, None, "adjudicated")[0]) == 1
        and build_project_report(engine).disputes is not None
    )
    assert get_annotation_ids_by(engine, adjudicator) == {
        one.id for one in load_valid_annotations(engine)[0] if one.is_verdict
    }


def test_gold_items_come_first_where_pairs_are_drawn(engine: Engine) -> None:
    task = add_task(engine, "pairs", "pair", options={"informative": True})
    right = {"winner": 0, "both_bad": False, "strength": None}
    add_items(engine, task, [*pairs(4), Item("gold", [("yes", "model-one"), ("no", "model-two")], gold=right)])
    (person,) = people(engine, 1)
    prompts = []
    while (work := assign_next_item(engine, person, b"any")) is not None:
        prompts.append(work.prompt)
        submit_annotation(
            engine, person, work.assignment, {"choice": "a" if work.shown[0] == 0 else "b"}, str(work.assignment)
        )
    assert prompts[0] == "gold" and len(set(prompts)) == 5
    assert [(one.first, one.won, one.lost) for one in build_project_report(engine).duels] == [("model-one", 4, 0)]


def test_crowd_workers_who_come_at_once_fill_the_places_and_no_more(engine: Engine) -> None:
    """And the log, the feed of judgements and tokens, which ask each database in its own words."""
    (admin,) = people(engine, 1)
    task = add_task(engine, "crowd task", "pair")
    add_items(engine, task, pairs(3))
    token = links.create_join_link(engine, "crowd", admin, places=3, wanted=1, of_tasks=[task], code="C")

    def come(name: str) -> str:
        try:
            return links.join_by_link(engine, token, "", name)
        except UserError as error:
            return error.what

    with ThreadPoolExecutor(12) as pool:
        said = list(pool.map(come, [f"worker {n % 6}" for n in range(12)]))
    assert said.count("everybody who was needed has joined") == 6
    (link,) = links.list_join_links(engine)
    assert len(link.visitors) == 3 and link.tasks == ("crowd task",)
    worker = link.visitors[0].id
    work = assign_next_item(engine, worker, b"any")
    submit_annotation(engine, worker, work.assignment, {"choice": "a"}, "key")
    share = links.get_worker_progress(engine, worker)
    assert (
        share is not None
        and share.complete
        and [one["annotator"] for one in iter_annotations_after(engine)] == [link.visitors[0].name]
    )
    assert [one.details for one in list_recent_events(engine) if one.what == links.JOINED_BY_LINK_EVENT] == [
        {"link": "crowd"}
    ] * 3
    with engine.begin() as connection:
        connection.execute(update(persons).where(persons.c.id == admin).values(role="admin"))
    assert authenticate_api_token(engine, create_api_token(engine, "program", admin)) is not None


def test_three_processes_open_an_empty_database_together(postgres: str) -> None:
    """With the URL as hosting services write it. All of them share one secret, by which the sides are chosen."""
    begun = open_database(postgres)
    with begun.begin() as connection:
        connection.exec_driver_sql("DROP SCHEMA public CASCADE")
        connection.exec_driver_sql("CREATE SCHEMA public")
    begun.dispose()
    url = postgres.replace("postgresql://", "postgres://")
    code = f"""if True:
        import sys
        from preftune.feedback.database import open_database, get_secret_key
        from preftune.feedback.new_items import add_task
        import alembic.command
        print("ready", flush=True)
        sys.stdin.readline()
        engine = open_database({url!r})
        print(get_secret_key(engine).hex(), add_task(engine, "pairs", "pair"))"""
    run = lambda: subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    processes = [run() for _ in range(3)]
    for one in processes:
        assert one.stdout is not None and one.stdout.readline() == "ready\n"
    for one in processes:
        one.stdin.write("go\n")
        one.stdin.flush()
    said = [one.communicate()[0] for one in processes]
    assert [one.returncode for one in processes] == [0, 0, 0] and len(set(said)) == 1


def test_a_zero_character_is_stored_as_a_sign_that_can_be_seen(engine: Engine) -> None:
    """Models do write U+0000, which PostgreSQL takes in no text."""
    task = add_task(engine, "edit", "edit")
    assert add_items(engine, task, [Item("que\0stion", [("an\0swer", "mod\0el")])]) == (1, 0)
    assert add_items(engine, task, [Item("que\0stion", [("an\0swer", "mod\0el")])]) == (0, 1)
    (person,) = people(engine, 1)
    work = assign_next_item(engine, person, b"any")
    assert work is not None and work.texts == ("an\ufffdswer",)
    submit_annotation(engine, person, work.assignment, {"text": "bet\0ter"}, "k\0ey")
    assert sign_in(engine, "nob\0ody", "pass\0word") is None


def judged(winner: int | None, who: str = "Ann", time: float | None = None, turned: bool = False) -> Annotation:
    item = Item("Name a fruit.", [("Plum.", "one"), ("Pear.", "two")][:: -1 if turned else 1])
    return Annotation("pair", item, who, {"winner": winner, "both_bad": False, "strength": None}, time=time)


def winners(engine: Engine) -> list[tuple[str, str]]:
    return [(one.annotator, one.texts[one.value["winner"]]) for one in load_valid_annotations(engine)[0]]


def test_the_newest_judgement_of_a_person_counts(engine: Engine) -> None:
    """By time where the file has it, else by the order of the rows; older ones stay in the history and are never added twice."""
    both = [judged(1, time=200.0), judged(0, time=100.0)]
    assert import_annotations(engine, "dated", both) == (2, 0) and winners(engine) == [("Ann", "Pear.")]
    assert import_annotations(engine, "dated", both) == (0, 2), "the same file again"
    assert import_annotations(engine, "dated", [judged(0, time=150.0)]) == (0, 1), "an older export"
    assert import_annotations(engine, "dated", [judged(0, time=300.0)]) == (1, 0) and winners(engine) == [
        ("Ann", "Plum.")
    ]
    assert load_valid_annotations(engine)[1] == {"replaced by a newer one": 2}


def test_the_last_row_counts_where_there_are_no_times(engine: Engine) -> None:
    rows = [judged(0), judged(1), judged(0)]
    assert import_annotations(engine, "plain", rows) == (3, 0) and import_annotations(engine, "plain", rows) == (0, 3)
    assert winners(engine) == [("Ann", "Plum.")]
    assert import_annotations(engine, "plain", [judged(1), judged(1)]) == (1, 1) and winners(engine) == [
        ("Ann", "Pear.")
    ]


def test_two_responses_in_the_other_order_are_the_same_item(engine: Engine) -> None:
    assert import_annotations(engine, "pairs", [judged(0), judged(1, "Bo", turned=True)]) == (2, 0)
    assert import_annotations(engine, "pairs", [judged(0, "Cy", turned=True)]) == (1, 0)
    assert winners(engine) == [("Ann", "Plum."), ("Bo", "Plum."), ("Cy", "Pear.")]
    assert build_project_report(engine).agreements[0].items == 1


def test_one_person_has_one_name(engine: Engine) -> None:
    import_annotations(engine, "pairs", [judged(0, "Bob")])
    import_annotations(engine, "pairs", [judged(1, "bob "), judged(1, "Zoë")])
    assert sorted(winners(engine)) == [("Bob", "Pear."), ("Zoë", "Pear.")]


def test_a_longer_export_goes_to_the_same_task(engine: Engine) -> None:
    rating = Annotation("rate", Item("Hi", [("Hello.", None)]), "Ann", {"scores": [{"good": 4.0}]})
    assert import_annotations(engine, "export", [judged(0)]) == (1, 0)
    assert import_annotations(engine, "export", [judged(0), rating, judged(1)._replace(question="honest")]) == (2, 1)
    with engine.connect() as connection:
        assert set(connection.scalars(select(tasks.c.name))) == {"export", "export: rate", "export: honest"}


def test_the_pages_of_who_runs_the_project(engine: Engine, tmp_path: Path) -> None:
    """Progress, items, results and files ask each database in its own words."""
    task = add_task(engine, "pairs", "pair")
    add_items(
        engine,
        task,
        [Item("一个问题 100%", [("yes", None), ("no", None)]), Item("other", [("left", None), ("right", None)])],
    )
    (person,) = people(engine, 1)
    work = assign_next_item(engine, person, b"any")
    submit_annotation(engine, person, work.assignment, {"choice": "a"}, "one", 10)
    found = compute_pace(engine)
    assert sum(count for _, count in found.days) == found.people[0].judged == 1 and list(found.seconds.values()) == [10]
    assert [stored_items.search_items(engine, text)[0] for text in ("问题", "100%", "LEFT", "nothing")] == [1, 1, 1, 0]
    assert [stored_items.search_items(engine, state=state)[0] for state in get_args(stored_items.ItemState)] == [
        1,
        0,
        1,
        0,
        0,
        0,
        0,
        0,
    ]
    assert [one.task for one in find_tasks_without_model_names(engine)] == [task]
    set_model_names(engine, task, ["x", "y"], None)
    for _ in range(2):
        compute_and_cache_results(engine)
    kept = load_cached_results(engine)
    assert kept is not None and kept.state == fingerprint_project(engine) and len(kept.report.duels) == 1
    assert (
        write_annotation_table(engine, str(tmp_path / "votes.csv"))
        == write_records(engine, str(tmp_path / "pairs.jsonl"))
        == 1
    )
    (judged_item,) = stored_items.search_items(engine, "问题")[1]
    stored_items.request_more_annotations(engine, judged_item.id, None)
    stored_items.set_item_removed(engine, judged_item.id, True, None)
    assert stored_items.search_items(engine, state="deleted")[0] == 1 and load_valid_annotations(engine)[0] == []
    assert len(stored_items.load_item_details(engine, judged_item.id).votes) == 1


def test_the_backup_of_a_server_is_its_own_command(tmp_path: Path) -> None:
    pytest.importorskip("psycopg")
    server = create_engine("postgresql+psycopg://ann:secret@127.0.0.1:1/feedback")
    with pytest.raises(UserError, match="own backups") as told:
        back_up_database(server, tmp_path / "copy")
    assert "'postgresql://ann@127.0.0.1:1/feedback'" in told.value.fix and "secret" not in told.value.fix


# ---- the tables of a project, and how older ones are brought up to date


def test_an_old_project_is_brought_up_to_date(tmp_path: Path) -> None:
    config = Config()
    config.set_main_option("script_location", str(Path(preftune.feedback.__path__[0]) / "migrations"))
    old = create_engine(f"sqlite:///{tmp_path / DATABASE_FILE}")
    with old.connect() as connection:
        config.attributes["connection"] = connection
        command.upgrade(config, "0001")
        connection.execute(text("INSERT INTO settings (name, value) VALUES ('kept', 'yes')"))
        connection.commit()

    with open_database(str(tmp_path)).connect() as connection:
        assert connection.scalar(text("SELECT version_num FROM alembic_version")) == SCHEMA_VERSION
        assert connection.scalar(text("SELECT value FROM settings WHERE name = 'kept'")) == "yes"
        assert compare_metadata(MigrationContext.configure(connection), metadata) == []


def test_a_project_of_a_newer_version_is_refused(tmp_path: Path) -> None:
    with open_database(str(tmp_path)).begin() as connection:
        connection.execute(text("UPDATE alembic_version SET version_num = '9999'"))
    with pytest.raises(UserError, match="newer version of Preftune"):
        open_database(str(tmp_path))
