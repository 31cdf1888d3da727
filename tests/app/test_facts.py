"""What a project must know: its documents in the browser, and that everything of the project reads them."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, select, update
from starlette.testclient import TestClient

from preftune.app import try_model
from preftune.app.estimate import EstimateCache, RunEstimate
from preftune.app.passages import find_copied_phrases
from preftune.data.formats import read_prompts
from preftune.data.formats.files import find_bundled_sample
from preftune.data.records import RETRIEVAL_KEY
from preftune.data.retrieval import open_retriever
from preftune.feedback.documents import get_documents_folder
from preftune.feedback.schema import assignments, items, judgements
from preftune.launch import background
from tests.app.forms import form_of
from tests.app.test_app import XSS, client, engine, runs  # noqa: F401  (fixtures)
from tests.app.test_compare import finished_job, made, vote
from tests.app.test_training import judged
from tests.app.test_try import Model, remembered

Client = Callable[..., TestClient]
COFFEE = find_bundled_sample("sample:coffee").with_suffix("")


def upload(admin: TestClient, *files: tuple[str, bytes], instead: str = "") -> str:
    return admin.post("/facts", data={"instead": instead}, files=[("files", one) for one in files]).text


def prices(euros: int) -> tuple[str, bytes]:
    return "prices.csv", f"Product,Price\nPico espresso machine,{euros} euros\nTravel press,24 euros\n".encode()


@pytest.fixture
def project(tmp_path: Path) -> Path:
    return tmp_path / "project"


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[list[str]]:
    """The commands that pages started, none of which runs."""
    found = list[list[str]]()

    def start(folder: Path, title: str, commands: list[list[str]], details: dict[str, Any]) -> None:
        found.extend(commands)
        finished_job(folder, title, commands, details)

    monkeypatch.setattr(background, "start", start)
    return found


def test_each_document_is_read_or_named_with_the_reason(client: Client, project: Path) -> None:
    from PIL import Image

    scan = project / "scan.pdf"
    Image.new("RGB", (60, 60)).save(scan)
    admin = client("admin")
    assert "Add documents" in admin.get("/begin").text
    page = upload(admin, *((file.name, file.read_bytes()) for file in (*sorted(COFFEE.iterdir()), scan)))
    read = re.findall(r"<b>([\w.]+)</b><span class=\"hint\">(\d+) passages", page)
    assert read == [("machines.pdf", "5"), ("orders.docx", "6"), ("prices.xlsx", "5")]
    assert re.search(r"scan\.pdf</b>\s*<span class=\"error\">Not read: this document has no text\..*\(OCR\)", page), (
        page
    )
    assert (COFFEE / "not-known.txt").read_text().strip().replace("'", "&#39;") in page, (
        "the team's sentence comes with its documents"
    )
    assert "your 3 documents" in admin.get("/begin").text
    asked = admin.get("/facts", params={"q": "How long is the warranty of a grinder?"}).text
    assert "machines.pdf · Your machine and our workshop &gt; Warranty and repairs" in asked
    assert "three years" in asked and "Travel press" not in asked


def test_a_corrected_price_is_told_at_the_next_question(client: Client) -> None:
    admin, ask = client("admin"), {"q": "How much is the Pico?"}
    upload(admin, prices(249))
    assert "249 euros" in admin.get("/facts", params=ask).text
    upload(admin, prices(299))
    page = admin.get("/facts", params=ask).text
    assert "299 euros" in page and "249 euros" not in page
    page = upload(admin, ("Prices of May.csv", prices(311)[1]), instead="prices.csv")
    assert "<b>Prices of May.csv</b>" in page and "<b>prices.csv</b>" not in page
    admin.post("/facts/remove", data={"name": "Prices of May.csv"})
    assert "There are no documents yet." in admin.get("/facts/questions").text


def test_who_judges_sees_what_the_documents_say_now(client: Client) -> None:
    admin, annotator = client("admin"), client("annotator")
    upload(admin, prices(249))
    preview = admin.post(
        "/upload", files={"files": ("a.csv", b"question,a,b\nHow much is the Pico?,249 euros,I guess 100\n")}
    )
    admin.post(preview.url.path, data={"action": "add"})
    assert "Price: 249 euros" in annotator.get("/judge").text
    upload(admin, prices(299))
    page = annotator.get("/judge").text
    assert "Price: 299 euros" in page and "Price: 249 euros" not in page


def test_a_name_is_only_a_name(client: Client, project: Path) -> None:
    admin, text = client("admin"), b"Tea costs 3 euros."
    (project / "notes.md").write_text("mine")
    for name in ("../notes.md", "..\\..\\notes.md", "/etc/notes.md", ".notes.md", *XSS[:2]):
        assert "<script>document" not in upload(admin, (name, text))
    admin.post("/facts/remove", data={"name": "../notes.md"})
    assert (project / "notes.md").read_text() == "mine"
    assert {file.parent for file in project.rglob("*.md")} == {project, get_documents_folder(project)}
    for name, content, said in (("...", text, "no name"), ("a.txt", b"", "is empty")):
        answer = admin.post("/facts", files=[("files", (name, content))])
        assert answer.status_code == 400 and said in answer.text
    assert client("annotator").get("/facts").status_code == client("viewer").post("/facts").status_code == 403


def test_everything_of_the_project_reads_them(
    client: Client, engine: Engine, runs: Path, project: Path, started: list[list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:  # fmt: skip
    """Questions that are uploaded, answers of models, trainings, comparisons and chats."""
    monkeypatch.setattr(EstimateCache, "of", lambda *_: RunEstimate())
    monkeypatch.setattr(EstimateCache, "models", lambda _: [])
    admin, folder = client("admin"), str(get_documents_folder(project))
    made(runs, str, 2)
    judged(engine, 20)
    form = {
        "run": "mine",
        "questions": "How much is the Pico?",
        "model1": "smollm2",
        "model": "smollm2",
        "method": "dpo",
        "title": "Reads",
    }

    def words() -> list[str]:
        started.clear()
        for address in ("/generate", "/compare", "/train"):
            assert admin.post(address, data=form).status_code == 200
        return [" ".join(command) for command in started]

    assert not any("facts" in command for command in words())
    upload(admin, prices(249))
    answering, comparing, learning = words()
    assert f"--facts {folder}" in answering and f"--facts {folder}" in comparing
    (copy,) = re.findall(r'facts="(\S+)"', learning)
    assert sorted(file.name for file in Path(copy).iterdir()) == ["prices.csv"], (
        "who corrects a price can still continue the training"
    )

    preview = admin.post(
        "/upload", files={"files": ("a.csv", b"question,a,b\nHow much is the Pico?,249 euros,I guess 100\n")}
    )
    assert "Price: 249 euros" in preview.text, "the preview shows what people will see"
    admin.post(preview.url.path, data={"action": "add"})
    with engine.connect() as connection:
        prompt = connection.scalars(select(items.c.prompt).order_by(items.c.id.desc())).first()
    assert (
        "249 euros" in prompt[0]["content"]
        and prompt[0]["facts"]["sources"] == ["prices.csv"]
        and prompt[1]["role"] == "user"
    )

    chat = admin.post("/chat", data={"message": "How much is the Pico?"})
    assert "249 euros" in chat.text and "answer 2 of" not in chat.text, "the arena checks answers too"
    assert "ask a colleague" in chat.text


def test_who_tries_a_model_sees_what_it_read(
    client: Client, engine: Engine, runs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The facts are those for the newest question, and a vote remembers them."""

    class Reads(Model):
        def replies(self, turns: Any, temperature: float = 0.7) -> Any:
            if self.name == "old":
                yield try_model.Reply("It takes 99 days." if temperature == 0 else "A repair takes ten days.")
            else:
                yield try_model.Reply("The Pico is 249 euros." if "249" in turns[0]["content"] else "Ten days.")

    monkeypatch.setattr(
        try_model, "get_backend", lambda word: (word, Reads("new" if word.endswith("final") else "old"))
    )
    made(runs, str, 2)
    admin = client("admin")
    upload(
        admin,
        prices(249),
        ("shop.md", b"# Repairs\n\nA repair takes ten days.\n\n# Returns\n\n" + b"You can return boots. " * 30),
    )
    page = admin.post("/try", data={"run": "mine", "message": "How much is the Pico?"}).text
    old, new = json.loads(remembered(page)["answers"])
    assert "I don't know" in old["text"] and new["text"] == "The Pico is 249 euros."
    assert page.count("Sources: prices.csv<") == 2
    page = admin.post("/try", data={**remembered(page), "message": "How many days does a repair take?"}).text
    old, new = json.loads(remembered(page)["answers"])
    assert (old["text"], old["withheld"]) == ("A repair takes ten days.", "It takes 99 days."), "as `serve` resamples"
    assert page.count("Sources: shop.md<") == 2 and page.count("The documents do not support") == 1
    admin.post("/try/better", data={**remembered(page), "chosen": "1"})
    with engine.connect() as connection:
        prompt = connection.scalars(select(items.c.prompt)).one()
    assert prompt[0]["facts"]["sources"] == ["shop.md"] and [turn["role"] for turn in prompt] == [
        "system",
        "user",
        "assistant",
        "user",
    ]


def test_a_model_writes_questions_and_the_lead_corrects_them(
    client: Client, runs: Path, project: Path, started: list[list[str]]
) -> None:
    admin = client("admin")
    assert admin.post("/facts/questions", data={"model1": "smollm2"}).status_code == 400, "there are no documents"
    upload(admin, prices(249))
    page = admin.post("/facts/questions", data={"model1": "smollm2", "n": "2"})
    file = runs / "questions" / "questions.jsonl"
    assert started == [
        ["questions", str(get_documents_folder(project)), "--model", "smollm2", "-n", "2", "--output", str(file)]
    ]
    rows = [
        {"prompt": f"Question {n}?", "reference_answer": f"Answer {n}", "meta": {"source": "prices.csv"}}
        for n in range(3)
    ]
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    page = admin.get(str(page.url))
    form = form_of(page.text, "/facts/questions/save")
    assert (form["question-1"], form["answer-1"], form["source-1"]) == ("Question 1?", "Answer 1", "prices.csv")
    del form["use-0"]
    form |= {
        "question-1": "<b>How</b> much?",
        "answer-1": "249 euros\r\nor less",
        "question-4": "Who are you?",
        "then": "answer",
    }
    page = admin.post("/facts/questions/save", data=form)
    assert "They answer the 3 questions to your documents." in page.text
    started.clear()
    admin.post("/generate", data={**form_of(page.text, "/generate"), "model1": "smollm2"})
    given = read_prompts(started[0][2]).examples
    assert [(one.prompt, one.reference_answer) for one in given] == [
        ("<b>How</b> much?", "249 euros\nor less"),
        ("Question 2?", "Answer 2"),
        ("Who are you?", None),
    ]
    assert "&lt;b&gt;How" in admin.get("/facts/questions?job=questions").text


def test_inventions_are_counted_apart_from_what_people_prefer(client: Client, engine: Engine, runs: Path) -> None:
    """Each answer that at least one person marked counts once."""
    made(runs, lambda n: f"new answer {n}", 4)
    file = runs / "compared-mine" / "side_by_side.json"
    content = json.loads(file.read_text())
    for row in content["asked"]:
        facts = {"role": "system", "content": "Tea costs 3 euros.", "facts": {"before": "", "sources": ["tea.md"]}}
        row["prompt"] = [facts, {"role": "user", "content": row["prompt"]}]
    file.write_text(json.dumps(content))
    admin = client("admin")
    admin.post("/compare/people", data={"run": "mine", "overlap": 2})
    assert "not there in" not in admin.get("/compare?run=mine").text
    vote(engine, 2, lambda text: text.startswith("new"))
    assert "not there in 0 of 4 new answers. Before the training it was 0 of 4." in admin.get("/compare?run=mine").text
    with engine.begin() as connection:
        said = connection.execute(
            select(judgements.c.id, judgements.c.value, items.c.meta).join_from(judgements, assignments).join(items)
        ).all()
        for number, value, meta in said:  # everybody marks the old answers 0 to 2, and one of them the new answer 1
            marked = [0] * (meta["record"] != "r3") + [1] * (meta["record"] == "r1" and number < 5)
            connection.execute(
                update(judgements).where(judgements.c.id == number).values(value={**value, "invented": marked})
            )
    page = admin.get("/compare?run=mine").text
    assert "People prefer the new answers" in page or "It is too early to tell" in page
    assert "not there in 1 of 4 new answers. Before the training it was 3 of 4." in page
    only = admin.get("/compare?run=mine&only=invented").text
    assert only.count("something here is not there") == 4 and "question 3?" not in only


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        ("12.50 euros.", ["12.50 euros"]),
        ("The Pico costs 12.50 euros, and we ship it on Monday.", ["costs 12.50 euros"]),
        ("It is cheap. Ask us about the paper filter!", ["paper filter"]),
        ("The Pico!", []),
    ],
)
def test_the_words_that_an_answer_took_are_marked_from_the_first_to_the_last(
    answer: str, words: list[str], tmp_path: Path
) -> None:
    (tmp_path / "a.txt").write_text("The Pico costs 12.50 euros.\n\nAsk for a paper filter with the Pico.")
    turns, _ = open_retriever(tmp_path).add_context_to_json([{"role": "user", "content": "How much is the Pico?"}])
    turns[0][RETRIEVAL_KEY] = {"sources": ["a.txt"]}
    assert find_copied_phrases(answer, turns) == words
