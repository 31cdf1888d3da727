"""The page that says whether a trained model got better: who says so, when nobody can, and what is never asked."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from markupsafe import escape
from sqlalchemy import Engine, insert, select
from starlette.testclient import TestClient

from preftune.cli.main import run as main
from preftune.data import formats
from preftune.data.records import Example, Response
from preftune.evaluation.reports import side_by_side
from preftune.evaluation.verdict import decide_verdict as verdict_of
from preftune.feedback.database import get_secret_key
from preftune.feedback.export import build_training_records
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.schema import persons
from preftune.feedback.work import assign_next_item, submit_annotation
from preftune.launch import background
from preftune.runs.directory import HELD_OUT_FILE
from tests import tiny
from tests.app.test_app import client, engine, runs  # noqa: F401  (fixtures)
from tests.app.test_runs import make_run

Client = Callable[..., TestClient]


def finished_job(folder: Path, title: str, commands: Sequence[Sequence[str]], details: dict[str, Any]) -> None:
    """What a job leaves behind that has run at once."""
    folder.mkdir(parents=True, exist_ok=True)
    record = {
        "title": title,
        "commands": [list(one) for one in commands],
        "details": details,
        "directory": ".",
        "created": 1.0,
    }
    (folder / "job.json").write_text(json.dumps({**record, "state": "finished", "finished": len(commands)}))


def made(runs: Path, new: Callable[[int], str], count: int = 30, **facts: Any) -> None:
    """A finished run `mine`, and its answers to some questions."""
    make_run(runs / "mine", steps=2)
    (runs / "mine" / "final").mkdir()
    (runs / "mine" / "final" / "config.json").write_text('{"architectures": ["LlamaForCausalLM"]}')
    records = [
        Example(f"question {n}?", (Response(f"old answer {n}"), Response(new(n))), id=f"r{n}") for n in range(count)
    ]
    side_by_side.write_side_by_side(
        runs / "compared-mine", ["smollm2", "mine"], records, finished=True, held_out=True, left_out=0, **facts
    )
    finished_job(runs / "compared-mine", "mine", [["compare"]], {"compares": "mine", "judge": ""})


def vote(engine: Engine, people: int, prefers: Callable[[str], bool | str], comment: str = "") -> None:
    """Everybody judges everything that is there: whether they prefer the first of two answers, or `tie` or `both_bad`."""
    with engine.begin() as connection:
        rows = [
            {"name": f"p{n}", "role": "annotator", "created": 0.0, "language": "en", "disabled": False}
            for n in range(people)
        ]
        ids = [connection.execute(insert(persons).values(row).returning(persons.c.id)).scalar_one() for row in rows]
    for person in ids:
        while item := assign_next_item(engine, person, get_secret_key(engine)):
            said = prefers(item.texts[0])
            form = {"choice": said if isinstance(said, str) else "ba"[said], "comment": comment}
            submit_annotation(engine, person, item.assignment, form, f"{person}-{item.assignment}")


def heading(browser: TestClient) -> str:
    found = re.search("<h1[^>]*>(.*?)</h1>", browser.get("/compare", params={"run": "mine"}).text)
    assert found is not None
    return found[1]


@pytest.mark.long
def test_people_decide_without_knowing_the_models_and_the_verdict_is_theirs(
    client: Client, engine: Engine, runs: Path
) -> None:
    made(runs, lambda n: f"new answer {n}" if n else "old answer 0")
    admin = client("admin")
    assert heading(admin) == "Nobody has compared the answers yet."
    page = admin.post("/compare/people", data={"run": "mine", "overlap": 2}).text
    assert "0 of 58 votes" in page, "the question with equal answers is not asked"
    judging = client("annotator").get("/judge").text
    assert "new answer" in judging and "old answer" in judging and not re.search("smollm2|model", judging)
    vote(engine, 2, lambda text: text.startswith("new"))
    assert heading(admin) == "People prefer the new answers."
    assert "They prefer mine." in admin.get("/admin").text, "both pages say the same"
    assert all("Others may think differently" in admin.get(page).text for page in ("/compare?run=mine", "/admin")), (
        "two are few"
    )
    viewer = client("viewer")
    assert "People prefer the new answers" in viewer.get("/compare").text, "the only model needs no choice"
    assert 'href="/compare?run=mine">Did it get better?' in viewer.get("/runs/view", params={"run": "mine"}).text
    page = admin.get("/compare", params={"run": "mine"}).text
    assert "2 people voted" in page and "agree 100% of the time" in page and page.count("preferred</span>") == 29


def test_people_judge_answers_and_a_model_learns_them_with_its_thoughts(
    client: Client, engine: Engine, runs: Path
) -> None:
    made(runs, lambda n: f"<think>Hm {n}.</think>new answer {n}", 2)
    admin = client("admin")
    assert "Hm 1." not in admin.get("/compare", params={"run": "mine"}).text
    admin.post("/compare/people", data={"run": "mine"})
    vote(engine, 1, lambda text: "new" in text)
    texts = {answer.text for one in build_training_records(engine, own_answers=True)[0] for answer in one.responses}
    assert texts == {text for n in range(2) for text in (f"old answer {n}", f"<think>Hm {n}.</think>new answer {n}")}


def test_a_comment_stands_beside_the_old_and_the_new_answer(client: Client, engine: Engine, runs: Path) -> None:
    """Also one of before the training. What people say alike stands there once."""
    made(runs, lambda n: f"new answer {n}", 2)
    add_items(
        engine,
        add_task(engine, "before", "pair", overlap=2, options={"comments": True}),
        [Item("question 1?", [("a", None), ("b", None)])],
    )
    admin = client("admin")
    vote(engine, 2, lambda text: "tie", "Too <stiff>.")
    about = admin.get("/compare", params={"run": "mine", "q": "question 1"}).text
    assert re.findall("<blockquote>(.*?)</blockquote>", about) == ["Too &lt;stiff&gt;."]


@pytest.mark.long
def test_three_people_who_agree_speak_for_others(client: Client, engine: Engine, runs: Path) -> None:
    made(runs, lambda n: f"new answer {n}")
    admin = client("admin")
    admin.post("/compare/people", data={"run": "mine", "overlap": 3})
    vote(engine, 3, lambda text: text.startswith("new"))
    assert heading(admin) == "People prefer the new answers."
    assert "Others may think differently" not in admin.get("/compare?run=mine").text


def test_longer_answers_are_not_called_better(client: Client, engine: Engine, runs: Path) -> None:
    made(runs, lambda n: f"old answer {n}, and many more words that say nothing")
    admin = client("admin")
    admin.post("/compare/people", data={"run": "mine"})
    vote(engine, 1, lambda text: "many more" in text)
    assert heading(admin) == "People prefer the new answers, but perhaps only because they are longer."


def test_what_cannot_be_told_is_said_with_the_number_that_is_missing(
    client: Client, engine: Engine, runs: Path
) -> None:
    made(runs, lambda n: f"new answer {n}", 20)
    admin = client("admin")
    admin.post("/compare/people", data={"run": "mine"})
    vote(engine, 1, lambda text: text.startswith("new") == (int(text.rpartition(" ")[2]) < 13))
    page = admin.get("/compare", params={"run": "mine"}).text
    assert "It is too early to tell." in page and "About 155 more questions would be needed." in page


@pytest.mark.parametrize(
    ("wins", "verdict"), [(39, "It is too early to tell."), (42, "People prefer the new answers.")]
)
def test_all_pages_give_the_same_answer(wins: int, verdict: str, client: Client, engine: Engine, runs: Path) -> None:
    """The one that `preftune compare` gives for as many wins of 60."""
    made(runs, lambda n: f"new answer {n}", 60)
    admin = client("admin")
    admin.post("/compare/people", data={"run": "mine"})
    vote(engine, 1, lambda text: text.startswith("new") == (int(text.rpartition(" ")[2]) < wins))
    outcomes = [1.0] * wins + [0.0] * (60 - wins)
    sentence = escape(verdict_of(outcomes, None, range(60)).describe_result("mine", "smollm2"))
    assert heading(admin) == verdict
    for page in ("/compare?run=mine", "/summary?run=mine", "/admin", "/summary"):
        assert sentence in admin.get(page).text, page
    assert ("They prefer mine." if wins > 40 else "It is too early to tell which answers are best.") in admin.get(
        "/admin"
    ).text


def test_more_questions_add_to_what_people_said(
    client: Client, engine: Engine, runs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made(runs, lambda n: f"new answer {n}", 4)
    admin, page = client("admin"), {"run": "mine"}
    admin.post("/compare/people", data=page)
    vote(engine, 1, lambda text: text.startswith("new"))
    said = admin.get("/compare", params=page).text
    assert "new answer better: <b>4</b>" in said and "again=1" in said and "Let people decide" not in said

    def ask(folder: Path, title: str, commands: Sequence[Sequence[str]], details: dict[str, Any]) -> None:
        assert not (folder / side_by_side.SIDE_BY_SIDE_FILE).exists(), (
            "or the command would go on with the earlier questions"
        )
        records = [Example(f"own {n}?", (Response(f"old {n}"), Response(f"new {n}")), id=f"own{n}") for n in range(6)]
        side_by_side.write_side_by_side(folder, ["smollm2", "mine"], records, finished=True, held_out=False, left_out=0)
        finished_job(folder, title, commands, details)

    monkeypatch.setattr(background, "start", ask)
    said = admin.post("/compare", data={**page, "questions": "own"}).text
    assert "new answer better: <b>4</b>" in said and "The 6 questions with different answers become a task" in said
    assert "not trained on these 10 questions" in said
    admin.post("/compare/people", data=page)
    with engine.connect() as connection:
        (person,) = connection.scalars(select(persons.c.id).where(persons.c.name == "p0"))
    while item := assign_next_item(engine, person, get_secret_key(engine)):
        submit_annotation(
            engine,
            person,
            item.assignment,
            {"choice": "a" if item.texts[0].startswith("new") else "b"},
            str(item.assignment),
        )
    assert heading(admin) == "People prefer the new answers."
    assert "new answer better: <b>10</b>" in admin.get("/compare", params=page).text


def test_answers_that_people_call_bad_are_the_headline_and_no_wins(client: Client, engine: Engine, runs: Path) -> None:
    made(runs, lambda n: f"new answer {n}", 26)
    admin = client("admin")
    admin.post("/compare/people", data={"run": "mine"})
    said = lambda n: "both_bad" if n < 8 else "tie" if n < 10 else ""
    vote(engine, 1, lambda text: said(int(text.rpartition(" ")[2])) or text.startswith("new"))
    page = admin.get("/compare", params={"run": "mine"}).text
    assert (
        heading(admin) == "In 8 of 26 comparisons, people called both answers bad."
        and "People prefer the new answers." in page
    )
    counts = re.findall(r"(\w[\w ]+): <b>(\d+)</b>", page)
    assert counts == [("new answer better", "16"), ("equally good", "2"), ("both bad", "8"), ("old answer better", "0")]


def test_every_both_bad_vote_on_a_question_counts(client: Client, engine: Engine, runs: Path) -> None:
    """Two people call both answers bad, and the third, who votes last, calls them equally good."""
    made(runs, lambda n: f"new answer {n}", 2)
    admin = client("admin")
    admin.post("/compare/people", data={"run": "mine", "overlap": 3})
    choices = iter(["both_bad"] * 4 + ["tie"] * 2)
    vote(engine, 3, lambda text: next(choices))
    assert heading(admin) == "In 4 of 6 comparisons, people called both answers bad."
    assert admin.get("/compare", params={"run": "mine", "only": "bad"}).text.count("<h3>") == 2


@pytest.mark.parametrize(
    ("prompts", "said"), [(6, "6 questions are too few to show a difference"), (20, "better at least 89 times in 100")]
)
def test_before_a_comparison_the_page_says_what_it_can_show(
    prompts: int, said: str, client: Client, runs: Path
) -> None:
    made(runs, str)
    shutil.rmtree(runs / "compared-mine")
    shares = {f"prompt {n}": 0.1 for n in range(prompts)}
    (runs / "mine" / HELD_OUT_FILE).write_text(json.dumps({"step": 2, "loss_shares": shares}))
    page = client("admin").get("/compare", params={"run": "mine"}).text
    assert f"Only {prompts} questions were kept aside" in page and said in page
    assert re.findall(r"<td>(\d+)</td><td>(\d+) times in 100", page) == [
        ("20", "89"),
        ("50", "77"),
        ("100", "70"),
        ("300", "62"),
    ]


@pytest.mark.parametrize(
    "answer", ["retrospect retrospect retrospect", "", "I can help. I can help. I can help. I can help."]
)
def test_a_model_that_says_nothing_is_never_praised(answer: str, client: Client, engine: Engine, runs: Path) -> None:
    """Whatever it learned from earlier judgements, and even if people prefer it."""
    made(
        runs,
        lambda n: answer,
        leaning={"value": 1.0, "low": 0.9, "high": 1.0, "n": 40, "longer": 0.5, "more_than_length": 0.3},
    )
    admin = client("admin")
    assert heading(admin) == "30 of 30 new answers are empty or repeat themselves."
    assert "100%" not in admin.get("/compare?run=mine").text.partition("What could be misleading")[0]
    admin.post("/compare/people", data={"run": "mine"})
    vote(engine, 1, lambda text: not text.startswith("old"))
    assert heading(admin) == "30 of 30 new answers are empty or repeat themselves."


def test_what_it_learned_from_earlier_judgements_is_no_verdict_on_its_answers(client: Client, runs: Path) -> None:
    for more, said in (
        (0.01, "and more than length explains"),
        (-0.01, "it may have learned only length"),
        (None, "only length"),
    ):
        facts = {"value": 0.7, "low": 0.6, "high": 0.8, "n": 90, "longer": 0.6} | (
            {} if more is None else {"more_than_length": more}
        )
        made(runs, lambda n: f"new answer {n}", leaning=facts)
        page = client("viewer", f"viewer {more}").get("/compare?run=mine").text
        assert "Nobody has compared the answers yet." in page and said in page and 'class="tally"' not in page
        shutil.rmtree(runs / "mine")


@pytest.mark.parametrize(
    ("wins", "knows", "said"), [(27, 0.6, "Probably yes."), (3, 0.6, "Probably not."), (27, 0.4, "Nobody has compared")]
)
def test_a_reward_model_s_opinion_is_of_the_new_model(
    wins: int, knows: float, said: str, client: Client, runs: Path
) -> None:
    """`comparison.json` says how often the old model is better. A judge counts that is shown to agree with people."""
    made(runs, lambda n: f"new answer {n}")
    outcomes = {"smollm2 against mine": [0.0] * wins + [1.0] * (30 - wins)}
    (runs / "compared-mine" / "comparison.json").write_text(
        json.dumps({"records": [f"r{n}" for n in range(30)], "outcomes": outcomes})
    )
    finished_job(runs / "compared-mine", "mine", [["compare"]], {"compares": "mine", "judge": "reward"})
    (runs / "reward").mkdir()
    (runs / "reward" / "metrics.jsonl").write_text(
        json.dumps({"kind": "eval", "step": 1, "accuracy": 0.7, "accuracy_low": knows}) + "\n"
    )
    viewer = client("viewer")
    assert heading(viewer).startswith(said)
    assert f"new answer better: <b>{wins}</b>" in viewer.get("/compare?run=mine").text


def test_answers_are_searched_and_filtered(client: Client, runs: Path) -> None:
    made(
        runs,
        lambda n: "short" if n % 2 else f"old answer {n}" if n else "<script>alert(1)</script> and a longer answer",
    )
    viewer = client("viewer")
    shown = lambda **wanted: re.findall("<h3>(.*?)</h3>", viewer.get("/compare", params={"run": "mine", **wanted}).text)
    assert len(shown()) == 30 and len(shown(only="changed")) == 16 and len(shown(only="shorter")) == 15
    assert (
        shown(only="longer") == ["question 0?"]
        and shown(q="QUESTION 17? short") == ["question 17?"]
        and shown(q="nothing") == []
    )
    assert "<script>alert" not in viewer.get("/compare", params={"run": "mine"}).text


def test_what_answers_invent_is_counted_and_named(client: Client, runs: Path) -> None:
    made(
        runs, lambda n: f"new answer {n}", 10, invented={f"r{n}": [[], ["refund"] if n < 3 else []] for n in range(10)}
    )
    page = client("viewer").get("/compare?run=mine").text
    assert page.count("Not found in your data: refund") == 3
    assert re.search(r"not found in your data<small>.*?</small></td>\s*<td[^>]*>0%</td><td[^>]*>30%</td>", page)


def test_only_administrators_start_and_no_run_outside_is_named(client: Client, runs: Path) -> None:
    made(runs, str)
    for role in ("annotator", "viewer", "adjudicator"):
        browser = client(role)
        for address in ("/compare", "/compare/people", "/compare/stop"):
            assert browser.post(address, data={"run": "mine"}).status_code == 403
    assert client("annotator", "other").get("/compare").status_code == 403
    admin = client("admin")
    for name in ("../project", "/etc", "nothing"):
        assert admin.get("/compare", params={"run": name}).status_code == 404
        assert admin.post("/compare", data={"run": name}).status_code == 404


@pytest.mark.long
def test_both_models_of_a_run_answer_what_was_held_out(
    client: Client, runs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:  # fmt: skip
    data, model = tmp_path / "pairs.jsonl", tiny.save(tmp_path / "model")
    formats.write(list(formats.read("sample:hh_pairs", limit=20).examples), data)
    words = [
        f"model={model}",
        f"data={data}",
        f"output={runs / 'mine'}",
        "eval_fraction=0.2",
        "max_steps=1",
        "max_length=256",
    ]
    assert main(["train", "dpo", *words]) == 0

    def at_once(folder: Path, title: str, commands: Sequence[Sequence[str]], details: dict[str, Any]) -> None:
        for command in commands:
            assert main([*command, "--max-new-tokens", "4"]) == 0
        finished_job(folder, title, commands, details)

    monkeypatch.setattr(background, "start", at_once)
    admin = client("admin")
    page = admin.post("/compare", data={"run": "mine", "count": "20"}).text
    assert "questions were kept aside: the model was not trained on them" in page and "Before: model" in page
    own = admin.post("/compare", data={"run": "mine", "questions": "What is tea?\nWho are you?"}).text
    questions = re.findall("<h3>(.*?)</h3>", own)
    assert questions[:2] == ["What is tea?", "Who are you?"] and questions[2:] == re.findall("<h3>(.*?)</h3>", page), (
        "the earlier ones stay"
    )
