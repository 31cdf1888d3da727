"""From a file to judging in the browser: how tables of other people are read, seen, mended, added and taken back."""

from __future__ import annotations

import csv
import html
import io
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import openpyxl
import pytest
from httpx import Response
from sqlalchemy import Engine, select
from starlette.testclient import TestClient

from preftune.data.formats import recognise
from preftune.feedback import uploads
from preftune.feedback.schema import items, judgements, persons, responses, tasks
from preftune.feedback.tasks import Task, list_batches, list_tasks
from tests.app.forms import form_of
from tests.app.test_app import client, engine, fields, runs
from tests.data.formats.test_formats_docs import EXAMPLES
from tests.feedback.importers import test_label_studio as label_studio

__all__ = ["client", "engine", "runs"]
GERMAN = [
    ("Frage", "Antwort A", "Antwort B"),
    *((f"Wie groß ist {n}?", f"Größer als {n - 1}.", f"Kleiner als {n + 1}.") for n in range(1, 61)),
]
CHINESE = [("问题", "回答1", "回答2"), *((f"{n}大吗？", f"比{n - 1}大。", f"比{n + 1}小。") for n in range(1, 61))]
OWN_NAMES = [
    ("Question", "GPT", "Llama"),
    *((f"How large is {n}?", f"It is larger than {n - 1}.", f"Not larger than {n}.") for n in range(1, 61)),
]


def table(rows: Any, encoding: str = "utf-8", delimiter: str = ",") -> bytes:
    text = io.StringIO()
    csv.writer(text, delimiter=delimiter).writerows(rows)
    return text.getvalue().encode(encoding)


def workbook(rows: Any, *merged: str) -> bytes:
    book, file = openpyxl.Workbook(), io.BytesIO()
    for row in rows:
        book.active.append(row)
    for cells in merged:
        book.active.merge_cells(cells)
    book.save(file)
    return file.getvalue()


def upload(browser: TestClient, content: bytes | str, name: str = "questions.csv", **more: str) -> Response:
    """Choose a file; the page that follows."""
    return browser.post("/upload", files={"files": (name, content)}, data=more)


def send(browser: TestClient, page: Response, **changes: str) -> Response:
    """Send the form of the preview with some changes."""
    assert page.status_code == 200, page.text
    return browser.post(page.url.path, data={**form_of(page.text, page.url.path), **changes})


def answers_in(page: Response) -> dict[str, str]:
    """The buttons that answer a question about the columns, with their values."""
    return {
        label: html.unescape(value)
        for value, label in re.findall(r'<button name="use" value="([^"]*)">([^<]*)<', page.text)
    }


def only_task(engine: Engine) -> Task:
    (task,) = (task for task in list_tasks(engine) if task.removed is None)
    return task


def texts(engine: Engine) -> list[str]:
    with engine.connect() as connection:
        return list(connection.scalars(select(responses.c.text).order_by(responses.c.id)))


FILES = {
    "Excel in German": ("q.csv", table(GERMAN, "cp1252", ";"), "Größer als 0."),
    "Excel as CSV UTF-8": ("q.csv", table(GERMAN, "utf-8-sig", ";"), "Größer als 0."),
    "Excel as Unicode text": ("q.txt.csv", table(GERMAN, "utf-16", "\t"), "Größer als 0."),
    "Excel in Chinese": ("q.csv", table(CHINESE, "gbk"), "比0大。"),
    "Google Sheets": ("q.csv", table(OWN_NAMES), "It is larger than 0."),
    "an empty first row": ("q.csv", table([("", "", ""), *GERMAN]), "Größer als 0."),
    "a workbook": ("q.xlsx", workbook([[], *GERMAN]), "Größer als 0."),
    "merged names": (
        "q.xlsx",
        workbook([("Frage", "Antworten", None), (None, "A", "B"), *GERMAN[1:]], "A1:A2", "B1:C1"),
        "Größer als 0.",
    ),
    "no names": ("q.csv", table(GERMAN[1:]), "Größer als 0."),
}


@pytest.mark.parametrize("kind", FILES)
def test_a_table_as_people_save_it_is_judged_after_one_confirmation(
    engine: Engine, client: Callable[..., TestClient], kind: str
) -> None:
    name, content, answer = FILES[kind]
    admin = client("admin")
    page = upload(admin, content, name)
    assert "Add 60 questions" in page.text and answer in page.text
    done = send(admin, page, action="add")
    task = only_task(engine)
    assert done.url.path == f"/tasks/{task.id}" and "60 questions are ready" in done.text
    assert (task.name, task.kind, task.items, task.overlap) == (Path(name).stem, "pair", 60, 1)
    assert texts(engine)[0] == answer
    assert answer in admin.get("/judge").text
    assert not list(uploads.get_uploads_folder(engine).iterdir()), "used files are deleted"


def test_a_table_of_judgements_is_decided_once(
    engine: Engine, client: Callable[..., TestClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    """For the page; what the page showed is added without looking again."""
    decided, decide = list[Any](), recognise.read_table
    monkeypatch.setattr(recognise, "read_table", lambda *given: decided.append(given) or decide(*given))
    rows = [
        ("Question", "Reply A", "Reply B", "Who", "Better"),
        ("Hi?", "Hello!", "Go.", "Ann", "Reply A"),
        ("Who?", "Me.", "You.", "Bo", "tie"),
    ]
    admin = client("admin")
    page = upload(admin, table(rows))
    assert "Add 2 votes" in page.text and len(decided) == 1
    send(admin, page, action="add")
    assert only_task(engine).judgements == 2 and len(decided) == 1


def test_a_column_that_is_not_used_can_be_chosen_and_the_page_follows(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    """And what was taken for an answer can be left out; the names of unknown columns are those of the models."""
    rows = [("Topic", "Question", "GPT", "Llama"), *(("size", *row) for row in OWN_NAMES[1:])]
    admin = client("admin")
    page = upload(admin, table(rows))
    form = form_of(page.text, page.url.path)
    assert [form[f"role-{n}"] for n in range(4)] == ["", "prompt", "response", "response"]
    page = send(admin, page, **{"role-3": "", "action": "look"})
    assert (
        "Rate the answers" in page.text.partition("selected>")[2]
        and "There is one answer to each question." in page.text
    )
    page = send(admin, page, **{"role-3": "response", "role-0": "system", "action": "look"})
    assert "Instructions" in page.text and "There are two answers" in page.text
    send(admin, page, **{"role-0": "", "action": "add"})
    with engine.connect() as connection:
        assert set(connection.scalars(select(responses.c.model))) == {"GPT", "Llama"}
        assert connection.scalars(select(items.c.prompt)).first() == "How large is 1?"


OLD_NEW = [("Nr.", "Frage", "Alte Antwort", "Neue Antwort"), *((n, *row) for n, row in enumerate(GERMAN[1:], 1))]


def test_another_row_has_the_names_and_nothing_chosen_is_lost(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    """The rows above the names are shown as they are, and some from the middle."""
    admin = client("admin")
    rows = [("Rückmeldungen", "aus dem", "Mai"), ("Spalte 1", "Spalte 2", "Spalte 3"), *GERMAN]
    page = upload(admin, workbook(rows), "q.xlsx")
    assert form_of(page.text, page.url.path)["heading"] == "1" and "Größer als 29." in page.text
    page = send(admin, page, **{"role-2": "", "role-1": "response", "role-0": "prompt", "action": "look"})
    page = send(admin, page, heading="3", action="look")
    form = form_of(page.text, page.url.path)
    assert [form[f"column-{n}"] for n in range(3)] == [*GERMAN[0]] and "Rückmeldungen" in page.text
    assert [form["heading"], *(form[f"role-{n}"] for n in range(3))] == ["3", "prompt", "response", ""], (
        "what was chosen stays"
    )
    page = send(admin, page, kind="write", action="look")
    page = send(admin, page, **{"role-2": "response", "kind": "pair", "action": "look"})
    assert "Add 60 questions" in page.text
    last = upload(admin, table(GERMAN[:3]))
    last = send(admin, last, heading="3", action="look")
    assert "Add 2 questions" in send(admin, last, heading="1", action="look").text, "a wrong click loses no file"


def test_the_next_file_of_a_task_is_read_as_the_one_before(engine: Engine, client: Callable[..., TestClient]) -> None:
    admin = client("admin")
    page = upload(admin, table(OLD_NEW[:31]))
    assert {"Alte Antwort", "Neue Antwort"} <= answers_in(page).keys() and "--columns" not in page.text
    page = send(admin, page, use=answers_in(page)["Neue Antwort"])
    form = form_of(page.text, page.url.path)
    assert [form[f"role-{n}"] for n in range(4)] == ["", "prompt", "rejected", "chosen"] and not answers_in(page)
    send(admin, page, kind="pair", action="add")
    task = only_task(engine).id
    (added,) = list_batches(engine, task)
    reading = {"prompt": "Frage", "rejected": "Alte Antwort", "chosen": "Neue Antwort"}
    assert added.reading == {"heading": 1, "columns": reading, "unused": ["Nr."], "kind": "pair"}
    page = upload(admin, table(OLD_NEW), task=str(task))
    form = form_of(page.text, page.url.path)
    assert [form[f"role-{n}"] for n in range(4)] == ["", "prompt", "rejected", "chosen"] and not answers_in(page)
    assert "Add 30 questions" in page.text
    other = upload(
        admin,
        table([("Frage", "Alte Antwort", "Neue Antwort", "Wer"), *((*row[1:], "Kim") for row in OLD_NEW[1:])]),
        task=str(task),
    )
    assert "Neue Antwort" in answers_in(other), "other columns are asked about again"


def test_letters_are_guessed_and_another_encoding_can_be_chosen(client: Callable[..., TestClient]) -> None:
    polish = [
        ("Pytanie", "Odpowiedź A", "Odpowiedź B"),
        ("Gdzie jest źródło?", "Pod górą, tuż za łąką.", "Nie wiem, może dalej."),
    ]
    admin = client("admin")
    page = upload(admin, table(polish, "cp1250"))
    assert "łąką" in page.text
    page = send(admin, page, encoding="cp1252", action="look")
    assert "łąką" not in page.text
    assert "łąką" in send(admin, page, encoding="cp1250", action="look").text


def test_what_is_left_out_is_counted_with_its_reason_and_place(client: Callable[..., TestClient]) -> None:
    rows = [*GERMAN[:4], ("Und dies?", "", "Nur eine."), *GERMAN[4:]]
    page = upload(client("admin"), table(rows)).text
    assert "1 left out: an answer is empty" in page and "questions.csv:5" in page and "Add 60 questions" in page


def test_equal_answers_are_left_out_and_the_page_says_so(engine: Engine, client: Callable[..., TestClient]) -> None:
    browser = client("admin")
    page = upload(browser, table([*OWN_NAMES, ("How large is 0?", "Nobody knows.", "Nobody knows.")]))
    assert "1 left out: all answers are equal" in " ".join(page.text.split())
    send(browser, page, action="add")
    assert only_task(engine).items == 60 and "Nobody knows." not in texts(engine)


def test_a_question_about_a_column_is_answered_with_one_button(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    rows = [
        ("prompt", "response_a", "response_b", "Ann says"),
        ("q 1", "one", "two", "A"),
        ("q 2", "one", "three", "B"),
    ]
    admin = client("admin")
    page = upload(admin, table(rows))
    assert "“Ann says” is not used. Is it this?" in page.text
    page = send(admin, page, use=answers_in(page)["Which is better"])
    assert "Nothing, the file has their votes" in page.text
    done = send(admin, page, action="add")
    assert "2 votes" in done.text and only_task(engine).judgements == 2


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("What is new?\nWhat is old?\n", "write"),
        ("Question\tA\tB\nWhat is new?\tThis is.\tThat is.\nAnd old?\tThis was.\tThat was.", "pair"),
    ],
)
def test_questions_and_cells_can_be_pasted(
    engine: Engine, client: Callable[..., TestClient], text: str, kind: str
) -> None:
    admin = client("admin")
    send(admin, admin.post("/upload", data={"text": text}), action="add")
    task = only_task(engine)
    assert (task.kind, task.items, task.name) == (kind, 2, "questions")


def test_files_of_several_models_are_compared(engine: Engine, client: Callable[..., TestClient]) -> None:
    admin = client("admin")
    files = [
        ("files", (f"{name}.csv", table([("prompt", "response"), ("q 1", f"{name} 1"), ("q 2", f"{name} 2")])))
        for name in "ab"
    ]
    send(admin, admin.post("/upload", files=files), action="add")
    assert only_task(engine).items == 2 and sorted(texts(engine)) == ["a 1", "a 2", "b 1", "b 2"]


def test_each_file_has_its_own_row_with_the_names(engine: Engine, client: Callable[..., TestClient]) -> None:
    """The row that somebody chose is that of the first file."""
    admin = client("admin")
    first, second = [("From Tom",), ("Week 1",), *OWN_NAMES[:31]], [OWN_NAMES[0], *OWN_NAMES[31:]]
    page = admin.post(
        "/upload", files=[("files", (f"{name}.csv", table(rows))) for name, rows in (("a", first), ("b", second))]
    )
    page = send(admin, page, **{"was-heading": "1", "heading": "3", "action": "look"})
    send(admin, page, action="add")
    assert only_task(engine).items == 60 and "It is larger than 30." in texts(engine)


def test_templates_that_answer_many_questions_alike_are_answers(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    """Nor are they a category, such as the topic beside them."""
    rows = [
        (f"Is bag {n} fresh?", ("Delivery", "Products")[n % 2], f"Yes, bag {n} is.", "Please see the package.")
        for n in range(9)
    ]
    rows += [("Do you open on Sunday?", "Delivery", "We do!", "Please see our website.")]
    admin = client("admin")
    send(admin, upload(admin, table([("Question", "Topic", "Answer from Jonas", "Template"), *rows])), action="add")
    assert only_task(engine).kind == "pair" and {"Yes, bag 8 is.", "Please see the package."} < {*texts(engine)} - {
        "Delivery"
    }


def test_what_people_are_asked_is_chosen_with_the_file(engine: Engine, client: Callable[..., TestClient]) -> None:
    admin = client("admin")
    page = upload(admin, table([row[:2] for row in OWN_NAMES]), overlap="1")
    page = send(admin, page, **{"role-1": "response", "action": "look"})
    asked = {
        "attributes": "polite, correct",
        "scale": "3",
        "lowest": "no",
        "highest": "yes",
        "comments": "on",
        "overlap": "2",
    }
    page = send(admin, page, **asked, guideline="Be **fair**.", action="look")
    assert "polite" in page.text and "3: yes" in page.text and "<strong>fair</strong>" in page.text
    send(admin, page, action="add", name="Tone")
    task = only_task(engine)
    assert (task.name, task.kind, task.overlap, task.guideline) == ("Tone", "rate", 2, "Be **fair**.")
    assert task.options == {"attributes": ["polite", "correct"], "scale": 3, "labels": ["no", "yes"], "comments": True}


def test_what_cannot_be_read_is_said_and_nothing_is_kept(engine: Engine, client: Callable[..., TestClient]) -> None:
    admin = client("admin")
    for content, name, message in (
        (b"MZ", "setup.exe", "this kind of file cannot be read: setup.exe"),
        (b"", "empty.csv", "the file is empty: empty.csv"),
        (b"not a workbook", "book.xlsx", "not a readable workbook"),
        (b"{broken", "data.json", "broken JSON"),
    ):
        page = upload(admin, content, name)
        assert page.status_code == 400 and message in page.text, page.text
        assert str(uploads.get_uploads_folder(engine)) not in page.text and not list(
            uploads.get_uploads_folder(engine).iterdir()
        )
    assert admin.post("/upload", data={"text": " "}).status_code == 400


def test_only_administrators_may_send_much_and_not_without_end(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    large = table([("prompt", "response_a", "response_b"), ("q", "a" * 3_000_000, "b")])
    assert "Add 1 question" in upload(client("admin"), large).text
    assert upload(client("annotator"), large).status_code == 403
    assert upload(client("admin", "Lee"), b"x" * (uploads.MAX_UPLOAD_BYTES + 2**20)).status_code == 413
    assert client("admin", "Mo").post("/tasks/1", content=large).status_code == 413


def test_files_that_nobody_used_are_deleted_after_a_day(engine: Engine, client: Callable[..., TestClient]) -> None:
    admin = client("admin")
    old = upload(admin, table(GERMAN))
    folder = uploads.get_uploads_folder(engine) / old.url.path.rpartition("/")[2]
    os.utime(folder, (0, time.time() - uploads.UPLOAD_TTL_SECONDS - 1))
    new = upload(admin, table(CHINESE))
    assert admin.get(old.url.path).status_code == 404 and admin.get(new.url.path).status_code == 200


def test_a_wrong_upload_is_taken_back_and_the_right_one_can_follow(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    admin = client("admin")
    done = send(admin, upload(admin, table(GERMAN)), action="add")
    first = only_task(engine)
    address, hidden = fields(admin.get("/judge").text)
    admin.post(address, data={**hidden, "choice": "a"})
    page = admin.get(done.url.path).text
    assert "1 vote will no longer count." in page
    address = f"/tasks/{first.id}/added/delete"
    assert admin.post(address, data=form_of(page, address)).url.path == "/begin" and not [
        t for t in list_tasks(engine) if t.removed is None
    ]
    send(admin, upload(admin, table(GERMAN[:31])), action="add")
    second = only_task(engine)
    assert second.id != first.id and (second.name, second.items) == ("questions", 30), "the name is free again"
    admin.post(f"/tasks/{first.id}/added/restore", data=form_of(page, address))
    assert [(task.items, task.judgements) for task in list_tasks(engine)] == [(60, 1), (30, 0)]


def test_the_page_counts_the_questions_that_will_be_there(engine: Engine, client: Callable[..., TestClient]) -> None:
    """People copy rows, also with the answers the other way round, and upload the longer file of next week."""
    admin = client("admin")
    question, one, other = GERMAN[1]
    page = upload(admin, table([*GERMAN[:31], GERMAN[2], (question, other, one)]))
    assert (
        "Add 30 questions" in page.text
        and "2 left out: this question already exists with the same answers" in page.text
    )
    assert "30 questions are ready" in send(admin, page, action="add").text
    task = str(only_task(engine).id)
    page = upload(admin, table(GERMAN), task=task)
    assert "Add 30 questions" in page.text and "30 left out: this question already exists" in page.text
    assert "60 questions are ready" in send(admin, page, action="add").text
    assert re.search(r'value="add" disabled>\s*Add 0 questions', upload(admin, table(GERMAN), task=task).text)


def test_nobody_judges_the_same_question_again_when_a_longer_file_comes(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    admin = client("admin")
    send(admin, upload(admin, table(GERMAN[:31])), action="add", name="Week 1")
    task = only_task(engine).id
    page = upload(admin, table(GERMAN))
    assert "“Week 1” has 30 of these questions already" in page.text and "Add 60 questions" in page.text
    page = send(admin, page, into=str(task), action="")
    assert "Add 30 questions" in page.text
    assert send(admin, page, action="add").url.path == f"/tasks/{task}" and only_task(engine).items == 60
    page = upload(admin, table(GERMAN)).text
    assert f'href="/tasks/{task}">Go to that task' in page and "has 60 of these" in page
    assert "already" not in upload(admin, table(CHINESE)).text


def test_a_corrected_file_shows_what_it_changes(engine: Engine, client: Callable[..., TestClient]) -> None:
    admin = client("admin")
    send(admin, upload(admin, table(OWN_NAMES[:11])), action="add")
    corrected = [*OWN_NAMES[:10], (OWN_NAMES[10][0], "It is larger than nine.", OWN_NAMES[10][2])]
    page = send(admin, upload(admin, table(corrected), task=str(only_task(engine).id)), action="add").text
    assert "1 question changed: replace it?" in page and page.count('class="sides"') == 1, (
        "the other answer is the same"
    )
    assert "It is larger than <mark>9</mark>" in page and "It is larger than <mark>nine</mark>" in page


def test_more_items_come_to_a_task_and_can_go_alone(engine: Engine, client: Callable[..., TestClient]) -> None:
    admin = client("admin")
    send(admin, upload(admin, table(GERMAN[:31])), action="add", overlap="2")
    task = only_task(engine)
    page = upload(admin, table(GERMAN), task=str(task.id))
    done = send(admin, page, action="add")
    assert only_task(engine).items == 60 and only_task(engine).overlap == 2
    address = f"/tasks/{task.id}/added/delete"
    newest = form_of(done.text.partition("Something is wrong")[0], address)
    assert admin.post(address, data=newest).url.path == f"/tasks/{task.id}" and only_task(engine).items == 30
    send(admin, upload(admin, table(GERMAN), task=str(task.id)), action="add")
    assert only_task(engine).items == 60, "what was deleted can be added again"


def test_judgements_made_elsewhere_are_taken_over(engine: Engine, client: Callable[..., TestClient]) -> None:
    rows = [("prompt", "response_a", "response_b", "choice", "annotator")]
    rows += [(f"q {n}", f"one {n}", f"two {n}", "ab"[n % 2], who) for n in range(4) for who in ("Ann", "Ben")]
    admin = client("admin")
    page = upload(admin, table(rows))
    assert "Add 8 votes" in page.text
    send(admin, page, action="add")
    assert only_task(engine).judgements == 8
    with engine.connect() as connection:
        assert {"Ann", "Ben"} <= set(connection.scalars(select(persons.c.name)))
        assert len(connection.scalars(select(judgements.c.id)).all()) == 8


def test_the_export_of_another_tool_comes_with_its_settings(engine: Engine, client: Callable[..., TestClient]) -> None:
    """What is missing to understand it is said."""
    data = {"prompt": "Name a fruit.", "tuned": "Plum.", "baseline": "Brick."}
    export = json.dumps([label_studio.task(data, label_studio.pairwise("left", ["txt-1", "txt-2"]))])
    admin = client("admin")
    page = upload(admin, export, "export.json")
    assert "there are no votes in it" in page.text and "upload its settings too" in page.text
    files = [("files", ("export.json", export)), ("files", ("config.xml", label_studio.CONFIG))]
    page = admin.post("/upload", files=files)
    assert "Add 1 vote" in page.text
    send(admin, page, action="add", name="Fruit")
    assert only_task(engine).judgements == 1


def test_one_broken_character_leaves_the_others_right(client: Callable[..., TestClient]) -> None:
    page = upload(client("admin"), table(GERMAN).replace("Wie groß ist 1?".encode(), b"Wie gro\xdf ist 1?"))
    assert "Größer als 0." in page.text and "Wie groß ist 2?" in page.text


def test_every_format_can_be_looked_at(client: Callable[..., TestClient]) -> None:
    """Its records or judgements are shown as annotators see them."""
    admin = client("admin")
    pages = {
        name: upload(admin, f"{row}\n", "data.jsonl").text for name, row in EXAMPLES.items() if name != "plain-text"
    }
    assert "These are chats from Open WebUI" in pages.pop("open-webui"), "its example has a thumb"
    assert [name for name, page in pages.items() if 'class="sample"' not in page] == []


def test_reading_a_file_needs_no_pytorch(tmp_path: Path) -> None:
    code = """
import io, sys
from preftune.feedback.app import app
from preftune.feedback import upload_content, uploads
from preftune.feedback.database import open_database
engine = open_database(sys.argv[1])
upload = uploads.keep(engine, [("q.csv", io.BytesIO(b"prompt,response_a,response_b\\nq,one,two\\n"))])
assert upload_content.read(upload).kinds[0] == "pair"
assert not {"torch", "transformers", "datasets"} & set(sys.modules)
"""
    done = subprocess.run([sys.executable, "-c", code, str(tmp_path)], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_a_name_that_is_taken_is_refused_with_everything_kept(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    admin = client("admin")
    send(admin, upload(admin, table(GERMAN)), action="add", name="Mine")
    page = send(admin, upload(admin, table(CHINESE)), action="add", name="Mine", guideline="Read twice.")
    assert (
        page.status_code == 400 and "there is a task with this name already" in page.text and "Read twice." in page.text
    )
    with engine.connect() as connection:
        assert len(connection.scalars(select(tasks.c.id)).all()) == 1
