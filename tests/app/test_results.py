"""The page Results, its files, and how it looks in a browser."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import openpyxl
import pytest
from sqlalchemy import Engine, update
from starlette.testclient import TestClient

from preftune.data import formats
from preftune.feedback import database, people
from preftune.feedback.demo import fill_demo_project
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.schema import persons
from tests.app.test_app import add_pairs, client, engine, fields, runs  # noqa: F401 - fixtures
from tests.app.test_compare import finished_job
from tests.app.test_runs import make_run
from tests.waiting import wait


def judge_all(browser: TestClient) -> None:
    """Prefer what stands first, and give five points."""
    while "/judge/" in (page := browser.get("/judge").text):
        address, hidden = fields(page)
        scores = {f"{name}_{place}": "5" for name in ("helpful", "honest", "harmless") for place in range(2)}
        assert browser.post(address, data={**hidden, **scores, "choice": "a", "seconds": "9"}).status_code == 200


def test_results_of_the_project_and_of_each_task(engine: Engine, client: Callable[..., TestClient]) -> None:
    """Responses without names of models are named on the page."""
    add_pairs(engine, 3)
    add_items(engine, add_task(engine, "scores", "rate"), [Item("rate this", [("one", None), ("two", None)])])
    admin, viewer = client("admin"), client("viewer")
    assert "Nobody has judged anything yet" in admin.get("/admin").text
    judge_all(client("annotator", "Kim"))
    page = admin.get("/admin").text
    assert "4 votes by 1 person" in page and "secret-model-one" in page and "Mean ratings" in page
    assert "Mean ratings" not in admin.get("/admin?task=1").text and admin.get("/admin?task=9").status_code == 404
    page = admin.get("/admin?task=2").text
    assert "no name" in page and "Which models are these answers from?" in page
    assert viewer.post("/admin/models", data={"task": 2, "model": ["ours", "theirs"]}).status_code == 403
    admin.post("/admin/models", data={"task": 2, "model": ["ours", "theirs"]})
    page = admin.get("/admin?task=2").text
    assert "ours" in page and "no name" not in page and "Which models" not in page
    table = viewer.get("/admin/votes.csv?task=1")
    assert (
        table.headers["content-disposition"] == 'attachment; filename="votes.csv"' and len(table.text.splitlines()) == 4
    )


@pytest.mark.long
def test_results_of_a_large_project_are_computed_beside_the_server(
    engine: Engine,
    client: Callable[..., TestClient],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The page waits for the first ones; later it shows those that it has, and says that they are older."""
    add_pairs(engine, 2)
    kim, lee, admin = client("annotator", "Kim"), client("annotator", "Lee"), client("admin")
    judge_all(kim)
    monkeypatch.setattr(database, "FEW", 0)
    page = admin.get("/admin")
    assert "being computed" in page.text and page.headers["refresh"] == "2"
    wait(lambda: "being computed" not in admin.get("/admin").text)
    text = admin.get("/admin").text
    assert "2 votes by 1 person" in text and "Newer votes" not in text
    judge_all(lee)
    text = admin.get("/admin").text
    assert "2 votes by 1 person" in text and "Newer votes" in text
    wait(lambda: "Newer votes" not in admin.get("/admin").text)
    assert "4 votes by 2 people" in admin.get("/admin").text
    assert len(admin.get("/admin/export.jsonl").text.splitlines()) == 2


@pytest.mark.long
def test_pages_fit_a_phone(site: tuple[str, Engine], browser: Any) -> None:
    """Nothing is wider than the screen, in any language."""
    from tests.browser import as_on_a_phone

    address, project = site
    fill_demo_project(project, list(formats.read("sample:hh_pairs", limit=12).examples))
    with project.begin() as connection:
        connection.execute(update(persons).values(role="admin"))
    with as_on_a_phone(browser):
        for language in ("en", "zh"):
            people.set_language(project, 1, language)
            for page in ("/project", "/items", "/items/1", "/admin"):
                browser.get(address + page)
                assert browser.find_element("tag name", "h1").text
                assert browser.execute_script("return document.documentElement.scrollWidth") <= 360, (language, page)


def test_votes_come_as_an_excel_file_without_formulas(engine: Engine, client: Callable[..., TestClient]) -> None:
    """As somebody typed them: a sum is no formula there, and an address no link."""
    texts = ["=1+1", "@home", "-5", "https://example.org", "x" * 40_000]
    add_items(engine, add_task(engine, "scores", "rank"), [Item("+49 89 1", [(text, None) for text in texts])])
    kim = client("annotator", "Kim")
    address, hidden = fields(kim.get("/judge").text)
    assert kim.post(address, data={**hidden, **{f"rank_{n}": "1" for n in range(5)}, "seconds": "9"}).status_code == 200
    content = client("viewer").get("/admin/votes.xlsx").content
    names, row = openpyxl.load_workbook(io.BytesIO(content)).active.iter_rows()
    found = {name.value: cell for name, cell in zip(names, row, strict=True)}
    given = [found[name] for name in ("prompt", *(f"response_{letter}" for letter in "abcde"))]
    assert [cell.data_type for cell in given] == ["s"] * 6 and found["seconds"].value == 9
    assert [cell.value[:20] for cell in given] == ["+49 89 1", "=1+1", "@home", "-5", "https://example.org", "x" * 20]


@pytest.mark.parametrize(
    ("kind", "texts", "form", "shown", "column", "value"),
    [
        ("pair", ["one", "two"], {"choice": "tie"}, "Equally good", "choice", "tie"),
        ("rank", ["one", "two"], {"rank_0": "1", "rank_1": "1"}, "A: 1, B: 1", "rank_b", "1"),
        ("rate", ["one"], {"helpful": "4", "honest": "5", "harmless": "5"}, "helpful 4, honest 5", "helpful_a", "4"),
        (
            "steps",
            ["1 + 1 = 2\nso 3"],
            {"step_0": "1", "step_1": "-1"},
            "1: Right, 2: Wrong",
            "steps",
            "right: 1 + 1 = 2\nwrong: so 3",
        ),
        ("spans", ["It is so"], {"passages_wrong": "is"}, "wrong: “is”", "marked", "wrong: is"),
        ("write", [], {"text": "my answer"}, "my answer", "text", "my answer"),
        ("edit", ["An anser"], {"text": "An answer"}, "An answer", "text", "An answer"),
    ],
)
def test_every_kind_of_judgement_can_be_read(
    engine: Engine,
    client: Callable[..., TestClient],
    kind: str,
    texts: list[str],
    form: dict[str, str],
    shown: str,
    column: str,
    value: str,
) -> None:
    """On the page of its item and in the table."""
    add_items(engine, add_task(engine, kind, kind), [Item("question", [(text, None) for text in texts])])
    annotator, admin = client("annotator", "Kim"), client("admin")
    address, hidden = fields(annotator.get("/judge").text)
    sent = {f"{name}_0" if kind == "rate" else name: said for name, said in form.items()}
    assert annotator.post(address, data={**hidden, **sent}).status_code == 200
    assert shown in admin.get("/items/1").text
    (row,) = csv.DictReader(io.StringIO(admin.get("/admin/votes.csv").text.removeprefix("\ufeff"), newline=""))
    assert row[column] == value and admin.get("/admin").status_code == 200


def test_models_have_the_names_that_people_gave_them(
    engine: Engine, client: Callable[..., TestClient], runs: Path
) -> None:
    """Not those of their folders: a run of the terminal has its method and day where its folder says no more."""
    make_run(runs / "dpo-3", steps=1)
    finished_job(runs / "model-1", "Kind & short", [["train"]], {})
    task = add_task(engine, "Which answer is better? (model-1)", "pair")
    answers = [("one", "runs/dpo-3/final"), ("two", "model-1")]
    add_items(engine, task, [Item(f"question {n}", answers) for n in range(3)])
    judge_all(client("annotator", "Kim"))
    admin = client("admin")
    with engine.begin() as connection:
        database.log_event(connection, None, "started a training", {"run": "model-1", "task": task})
    found = admin.get("/admin").text
    assert re.search(r"DPO 3, \d+ [A-Z][a-z]+<", found) and "Kind &amp; short" in found
    shown = [
        admin.get(page).text
        for page in (
            "/admin",
            "/summary",
            "/summary/chart.csv",
            "/items/1",
            "/project",
            "/items",
            "/runs",
            "/admin/log",
        )
    ]
    folders = [line for text in shown for line in re.findall(r"(?:[>(\s,](?:runs/)?(?:dpo-3|model-1)\b.*)", text)]
    assert not folders
    (link, *_) = re.findall(r'href="(/items\?better=[^"]+)"', found)
    assert "question " in admin.get(link.replace("&amp;", "&")).text
    admin.post("/language", data={"language": "zh"})
    assert re.search(r"DPO 3，\d+月\d+日<", admin.get("/admin").text)
