"""Results that are kept, judgements as a table, and backups of a project in use."""

from __future__ import annotations

import csv
import io
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy import Engine, select, update

from preftune.cli.main import run
from preftune.feedback import database, people
from preftune.feedback.annotation_rows import load_valid_annotations
from preftune.feedback.database import back_up_database, get_project_id, locked_transaction, open_database
from preftune.feedback.documents import get_project_folder, list_documents, save_document
from preftune.feedback.export import write_annotation_table
from preftune.feedback.importers.read import read_annotation_files
from preftune.feedback.imports import import_annotations
from preftune.feedback.models import find_tasks_without_model_names, set_model_names
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.report import (
    UNNAMED_MODELS_NOTE,
    build_project_report,
    compute_and_cache_results,
    fingerprint_project,
    load_cached_results,
)
from preftune.feedback.schema import items, judgements, persons, tasks
from preftune.feedback.stored_items import request_more_annotations
from preftune.feedback.work import assign_next_item, submit_annotation
from tests.waiting import NEVER

FORMULA = '=HYPERLINK("http://example.com")'
EVIL = [
    FORMULA,
    f"fine;{FORMULA}",
    f"fine\n{FORMULA}",
    f'fine;"{FORMULA}',
    "@SUM(1)",
    "+1",
    "-1+1",
    "\t=1",
    "\r=1",
    "＝1",
]


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    found = open_database(str(tmp_path / "project"))
    yield found
    found.dispose()


def judged(
    engine: Engine, prompts: list[str], *, models: tuple[str | None, str | None] = ("x", "y"), name: str = "Kim"
) -> int:
    """A task with these prompts, in which one person prefers the first response of each."""
    task = add_task(engine, "pairs", "pair")
    add_items(
        engine, task, [Item(prompt, [(f"a {prompt}", models[0]), (f"b {prompt}", models[1])]) for prompt in prompts]
    )
    people.invite_person(engine, name, "annotator")
    with engine.connect() as connection:
        person = connection.scalars(select(persons.c.id).where(persons.c.name == name)).one()
    while (work := assign_next_item(engine, person, b"")) is not None:
        submit_annotation(
            engine, person, work.assignment, {"choice": "ab"[work.shown.index(0)]}, f"{name} {work.assignment}", 12.5
        )
    return task


def test_results_are_kept_until_something_changes(engine: Engine) -> None:
    task = judged(engine, ["one", "two"])
    assert load_cached_results(engine) is None
    first, kept = compute_and_cache_results(engine), load_cached_results(engine)
    assert (
        kept is not None
        and kept.report.to_json() == first.report.to_json()
        and kept.state == fingerprint_project(engine)
    )
    assert first.report.judgements == 2 and first.report.to_json()["duels"][0]["won"] == 2
    changes = [
        update(items).where(items.c.id == 1).values(removed=1.0),
        update(persons).values(disabled=True),
        update(tasks).values(options={"scale": 7}),
        update(tasks).where(tasks.c.id == task).values(removed=1.0),
    ]
    for change in changes:
        before = fingerprint_project(engine)
        with engine.begin() as connection:
            connection.execute(change)
        assert fingerprint_project(engine) != before


def test_a_task_whose_questions_are_given_out_again_keeps_its_results(engine: Engine) -> None:
    judged(engine, ["one"])
    other = add_task(engine, "others", "pair")
    add_items(engine, other, [Item("two", [("a", "x"), ("b", "y")])])
    work = assign_next_item(engine, 1, b"")
    submit_annotation(engine, 1, work.assignment, {"choice": "a"}, "again")
    assert compute_and_cache_results(engine).tasks.keys() == {1, other}
    request_more_annotations(engine, 2, None)
    assert compute_and_cache_results(engine).tasks.keys() == {1, other}


def test_what_was_deleted_counts_nowhere_and_says_why(engine: Engine) -> None:
    task = judged(engine, ["one", "two", "three"])
    with engine.begin() as connection:
        connection.execute(update(items).where(items.c.id == 1).values(removed=1.0))
    found, unused = load_valid_annotations(engine)
    assert len(found) == 2 and all(one.item_id != 1 for one in found) and dict(unused) == {"the item was deleted": 1}
    with engine.begin() as connection:
        connection.execute(update(tasks).where(tasks.c.id == task).values(removed=1.0))
    assert load_valid_annotations(engine)[0] == [] and dict(load_valid_annotations(engine)[1]) == {
        "the task was deleted": 3
    }


def test_another_process_computes_the_results_and_people_can_judge_meanwhile(engine: Engine) -> None:
    judged(engine, ["one", "two"])
    process = database.start_in_worker(compute_and_cache_results, engine)
    with locked_transaction(engine) as connection:
        connection.execute(update(judgements).values(comment="written meanwhile"))
    assert process.wait(NEVER) == 0
    results = load_cached_results(engine)
    assert results is not None and results.report.judgements == 2


@pytest.mark.parametrize("separator", [",", ";", "\t"])
def test_no_spreadsheet_finds_a_formula_in_the_table(engine: Engine, tmp_path: Path, separator: str) -> None:
    """Programs split the same file at commas, semicolons or tabs, as their country has it; some also at every new line."""
    judged(engine, EVIL, models=("=1+1", "@x"), name="=2+2")
    assert write_annotation_table(engine, str(tmp_path / "votes.csv")) == len(EVIL)
    content = (tmp_path / "votes.csv").read_bytes()
    assert content.startswith(b"\xef\xbb\xbf")
    text = content.decode("utf-8-sig")
    cells = [cell for row in csv.reader(io.StringIO(text, newline=""), delimiter=separator) for cell in row]
    cells += (
        [cell.strip('"') for line in text.splitlines() for cell in line.split(separator)] if separator != "," else []
    )
    assert len(cells) > 10 and [cell for cell in cells if cell[:1] in set("=+-@\t\r＝")] == []


def test_the_table_can_be_imported_again(engine: Engine, tmp_path: Path) -> None:
    judged(engine, ["问题 one", "- two, and\n- three"])
    with engine.begin() as connection:
        connection.execute(update(judgements).values(comment="because"))
    assert run(["feedback", "export", str(tmp_path / "votes.csv"), "--project", str(tmp_path / "project")]) == 0
    with (tmp_path / "votes.csv").open(encoding="utf-8-sig", newline="") as file:
        row = next(csv.DictReader(file))
    kept = {
        "annotator": "Kim",
        "seconds": "12.5",
        "choice": "a",
        "better_model": "x",
        "comment": "because",
        "prompt": "问题 one",
    }
    assert {name: row[name] for name in kept} == kept
    again = open_database(str(tmp_path / "again"))
    assert import_annotations(
        again, "votes", read_annotation_files([str(tmp_path / "votes.csv")], None, None).judged
    ) == (2, 0)
    assert [one.value["winner"] for one in load_valid_annotations(again)[0]] == [0, 0]
    again.dispose()


RATINGS = "prompt,response,model,annotator,helpful{more}\nHi?,Hello,[new],Ann,5{at}\nHi?,Go,[old],Ann,1{at}\nWho?,Me,[new],Bo,4{at}\n"


def test_the_terminal_shows_ratings_as_the_page_does(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """In the language of the terminal, and with the names of models as they are."""
    (tmp_path / "ratings.csv").write_text(RATINGS.format(more="", at=""))
    assert run(["feedback", "import", str(tmp_path / "ratings.csv"), "--project", str(tmp_path)]) == 0
    for locale, title in {"C.UTF-8": "Mean ratings", "zh_CN.UTF-8": "平均评分"}.items():
        monkeypatch.setenv("LC_ALL", locale)
        capsys.readouterr()
        assert run(["feedback", "report", str(tmp_path)]) == 0
        shown = capsys.readouterr().out
        assert title in shown and "[new]" in shown and "4.5" in shown


@pytest.mark.parametrize("dated", [True, False])
def test_only_a_file_with_dates_says_when_somebody_judged(tmp_path: Path, dated: bool) -> None:
    (tmp_path / "ratings.csv").write_text(
        RATINGS.format(more=",time", at=",2025-03-01 10:00") if dated else RATINGS.format(more="", at="")
    )
    assert run(["feedback", "import", str(tmp_path / "ratings.csv"), "--project", str(tmp_path)]) == 0
    assert run(["feedback", "export", str(tmp_path / "votes.csv"), "--project", str(tmp_path)]) == 0
    assert (
        ("2025-03-01 10:00:00" in (tmp_path / "votes.csv").read_text())
        == dated
        == ("time" in (tmp_path / "votes.csv").read_text())
    )


def test_a_backup_is_whole_and_opens_as_a_project(
    engine: Engine, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    judged(engine, ["one"])
    file = tmp_path / "copies" / "monday.sqlite"
    back_up_database(engine, file)
    judged(engine, ["two"], name="Lee")
    copy = open_database(str(file))
    assert len(load_valid_annotations(copy)[0]) == 1 and get_project_id(copy) == get_project_id(engine)
    copy.dispose()
    assert run(["feedback", "backup", str(file), "--project", str(tmp_path / "project")]) == 2
    assert "this file exists" in capsys.readouterr().err
    assert run(["feedback", "report", str(file)]) == 0


def test_a_backup_has_the_documents_of_the_project(
    engine: Engine, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    project = get_project_folder(engine, tmp_path / "runs")
    save_document(project, "prices.txt", io.BytesIO(b"A bag of coffee costs 9 euros."))
    for day in ("monday", "tuesday"):
        assert run(["feedback", "backup", str(tmp_path / day), "--project", str(project)]) == 0
        assert "keep both together" in capsys.readouterr().out
        save_document(project, "hours.txt", io.BytesIO(b"We open at 8."))
    names = {}
    for day in ("monday", "tuesday"):
        copy = open_database(str(tmp_path / day))
        names[day] = [one.name for one in list_documents(get_project_folder(copy, tmp_path / "runs"))]
        copy.dispose()
    assert names == {"monday": ["prices.txt"], "tuesday": ["hours.txt", "prices.txt"]}
    (tmp_path / "monday").unlink()
    assert run(["feedback", "backup", str(tmp_path / "monday"), "--project", str(project)]) == 2, (
        "old documents would be in the new backup"
    )


def test_models_can_be_named_later(engine: Engine) -> None:
    task = judged(engine, ["one", "two"], models=(None, None))
    assert compute_and_cache_results(engine).report.notes == (UNNAMED_MODELS_NOTE,)
    assert [(one.task, list(one.texts)) for one in find_tasks_without_model_names(engine)] == [
        (task, ["a one", "b one"])
    ]
    unnamed_state = fingerprint_project(engine)
    set_model_names(engine, task, ["ours", " theirs "], None)
    assert fingerprint_project(engine) != unnamed_state, "results that were being computed meanwhile are old"
    assert find_tasks_without_model_names(engine) == []
    (duel,) = compute_and_cache_results(engine).report.duels
    assert {duel.first, duel.second} == {"ours", "theirs"} and duel.won + duel.lost == 2
    assert time.time() - compute_and_cache_results(engine).computed < 60


def test_agreement_does_not_depend_on_which_response_comes_first(tmp_path: Path) -> None:
    """In many tables the better answer always stands in the same column."""
    alphas = []
    for name, turned in (("same column", 0), ("both columns", 1)):
        engine = open_database(str(tmp_path / name))
        texts = [("good", "bad") if n % 2 or not turned else ("bad", "good") for n in range(20)]
        add_items(
            engine,
            add_task(engine, "pairs", "pair", overlap=2),
            [Item(str(n), [(a, None), (b, None)]) for n, (a, b) in enumerate(texts)],
        )
        for wrong in (("3", "8"), ("5", "12")):
            who = people.authenticate_session(
                engine,
                people.accept_invitation(
                    engine, people.invite_person(engine, wrong[0], "annotator"), wrong[0], "long enough for a test"
                ),
            )
            while item := assign_next_item(engine, who.id, b"secret"):
                choice = "ab"[item.texts.index("bad" if item.prompt in wrong else "good")]
                submit_annotation(engine, who.id, item.assignment, {"choice": choice}, f"{wrong} {item.prompt}")
        (agreement,) = build_project_report(engine).agreements
        alphas.append(agreement.alpha)
        engine.dispose()
    assert alphas[0] == pytest.approx(alphas[1], abs=1e-12) and 0.6 < alphas[0] < 0.65, (
        "4 of 20 are disputed, half would be by chance"
    )
