"""Training from the browser: what is offered, what is refused, and a run that goes on when the server is killed."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest
from sqlalchemy import Engine
from starlette.testclient import TestClient

from preftune.app import training
from preftune.app.app import create_app
from preftune.app.compare import comparison_task_name
from preftune.app.estimate import EstimateCache, RunEstimate
from preftune.app.training import TrainingForm, build_training_arguments
from preftune.config.file import load_config
from preftune.data import formats
from preftune.data.records import Comparison, Example, Response
from preftune.feedback import people
from preftune.feedback.database import SPLIT_SETTING, get_project_id
from preftune.feedback.export import build_training_records
from preftune.feedback.methods import split_held_out, suggest_methods
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.schema import settings as project_settings
from preftune.feedback.work import assign_next_item, submit_annotation
from preftune.methods import find_method
from preftune.methods.distillation import DistillationConfig
from preftune.runs.manifest import RunManifest
from preftune.training.model_suggestions import MODELS, ModelRequirements
from tests.app.test_app import PASSWORD, client, engine, runs  # noqa: F401  (fixtures)
from tests.app.test_compare import made, vote

NEEDS = [ModelRequirements(model.name, 600.0 * 3**n, 2**n * 2.0**30, 12 * 2.0**30) for n, model in enumerate(MODELS)]
"""10, 30, 90, 270, 810 and 2430 minutes; 1, 2, 4, 8, 16 and 32 GB of 12."""


@pytest.fixture(autouse=True)
def quick_estimates(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is estimated unless a test wants it."""
    monkeypatch.setattr(EstimateCache, "of", lambda *_: RunEstimate(minutes=(3, 6), needed=1.5, available=16.0))
    monkeypatch.setattr(EstimateCache, "models", lambda _: NEEDS)
    monkeypatch.setattr(training, "is_cached", lambda name: name == "smollm2")


def judged(engine: Engine, count: int = 20) -> int:
    """Pairs of answers that an annotator has compared; returns the annotator."""
    task = add_task(engine, "Which is better?", "pair")
    add_items(
        engine,
        task,
        [Item(f"question {n}", [(f"good answer {n}", None), (f"bad answer {n}", None)]) for n in range(count)],
    )
    person = people.accept_invitation(engine, people.invite_person(engine, "Bo", "annotator"), "Bo", PASSWORD)
    who = people.authenticate_session(engine, person)
    assert who is not None
    for n in range(count):
        item = assign_next_item(engine, who.id, b"secret", task)
        assert item is not None
        submit_annotation(
            engine,
            who.id,
            item.assignment,
            {"choice": "a" if item.texts[0].startswith("good") else "b"},
            f"key {n}",
            5.0,
        )
    return who.id


def test_a_training_is_tested_about_six_times() -> None:
    """Of 40 records 32 are learned: 8 steps in each of 4 epochs."""
    records = [Example(f"q{n}", (Response("a"), Response("b")), comparisons=(Comparison(0, 1),)) for n in range(40)]
    (found,) = suggest_methods(records)
    assert (found.settings["prompts_per_step"], found.settings["epochs"], found.settings["eval_every"]) == (
        "4",
        "4",
        "5",
    )


def test_the_page_says_what_the_questions_kept_aside_can_show(
    client: Callable[..., TestClient], engine: Engine
) -> None:
    judged(engine, 22)
    (found,) = suggest_methods(build_training_records(engine)[0])
    kept_aside = len(split_held_out(found.records)[1])
    page = client("admin").get("/train").text
    assert f"{kept_aside} questions are too few to show a difference" in page and "expect to see" not in page


def test_the_method_fits_what_people_did() -> None:
    pairs = [Example(f"q{n}", (Response("a"), Response("b")), comparisons=(Comparison(0, 1),)) for n in range(9)]
    ties = [Example("tie", (Response("a"), Response("b")), comparisons=(Comparison(0, 1, 0.5),))]
    rated = [Example(f"r{n}", (Response("a", score={"helpful": n, "honest": n + 1}),)) for n in range(6)]
    written = [Example(f"w{n}", (Response("a", rank=1, meta={"annotator": "Kim"}),)) for n in range(3)]
    found = suggest_methods([*written, *rated, *ties, *pairs])
    assert [(one.method, len(one.records)) for one in found] == [("dpo", 9), ("kto", 6), ("sft", 3)]
    assert [one.responses[0].label for one in found[1].records] == [False, False, False, True, True, True], (
        "the better half is good"
    )


def test_comments_and_the_guideline_are_offered_behind_what_people_preferred() -> None:
    said = {"comment": "Too stiff.\nGreet first.", "correction": "Hi! On Mondays."}
    pair = Example("q", (Response("a"), Response("b")), comparisons=(Comparison(0, 1),))
    ties = [
        Example(f"t{n}", (Response("a"), Response("b")), comparisons=(Comparison(0, 1, 0.5),), meta=said)
        for n in range(2)
    ]
    found = suggest_methods([pair, *ties], "Be kind: greet first.")
    assert [(one.name, one.method, len(one.records)) for one in found] == [
        ("dpo", "dpo", 1),
        ("distill", "distill", 2),
        ("guideline", "distill", 3),
    ]
    assert (found[1].comments, found[1].corrections) == (4, 2)
    for one, guideline in ((found[1], None), (found[2], "Be kind: greet first.")):
        method, settings = build_training_arguments(one, TrainingForm(model="smollm2", values={"epochs": "1"}))
        config = load_config(
            find_method(method).config, None, [*settings, "data=x.jsonl", "eval_data=y.jsonl", "output=z"]
        )
        assert isinstance(config, DistillationConfig)
        assert (config.teacher.sees, config.teacher.system) == (("comment", "correction"), guideline)


def test_the_same_questions_are_kept_aside_when_more_are_judged() -> None:
    records = [Example(f"question {n}", (Response("a"),)) for n in range(500)]
    for count in (20, 100, 250):
        learned, kept = split_held_out(records[:count])
        assert len(learned) + len(kept) == count and kept and (count < 250 or 0.15 < len(kept) / count < 0.25)
        assert {one.prompt for one in kept} <= {one.prompt for one in split_held_out(records)[1]}, (
            "a later training learns from none of them"
        )


def test_the_page_says_what_there_is_and_refuses_mistakes(
    engine: Engine,
    runs: Path,
    client: Callable[..., TestClient],
) -> None:
    admin = client("admin")
    assert "nothing to learn from yet" in admin.get("/train").text
    annotator = judged(engine)
    page = admin.get("/train", params={"model": "smollm2", "minutes": "1"}).text
    assert "20 compared questions" in page and "about 3 to 6 minutes" in page and 'value="Model 1"' in page
    assert "0 comments" not in page and "not what is true" in page and "<code>use=ipo</code>" in page
    task = add_task(engine, "In words", "pair", options={"comments": True}, guideline="Greet *first*.")
    add_items(engine, task, [Item("another question", [("one", None), ("two", None)])])
    item = assign_next_item(engine, annotator, b"secret", task)
    assert item is not None
    submit_annotation(
        engine, annotator, item.assignment, {"choice": "tie", "comment": "Too stiff.", "correction": "Hi!"}, "in words"
    )
    page = admin.get("/train", params={"method": "distill"}).text
    assert "1 comment and 1 correction will be used." in page and "by heart" in page and "“Greet first.”" in page
    compared = add_task(engine, comparison_task_name("week one"), "pair")
    add_items(engine, compared, [Item("a new question", [("one", None), ("two", None)])])
    item = assign_next_item(engine, annotator, b"secret", compared)
    assert item is not None and "Also learn from" not in page
    submit_annotation(engine, annotator, item.assignment, {"choice": "a"}, "own")
    assert "Also learn from 1 vote on answers" in admin.get("/train").text, (
        "what the page says is not older than the newest vote"
    )
    assert "21 compared questions" in admin.get("/train").text
    assert "22 compared questions" in admin.get("/train", params={"own_answers": "yes"}).text
    form = {"method": "dpo", "model": "smollm2", "title": "Mine"}
    for lines, told in (
        ("lr=much", "must be auto or a number"), ("learning rate", "no setting"), ("output=/tmp/x", "set by this page"),
        ("data.path=x", "<code>data.path</code> is set by"), ("use=ppo", "does not learn from votes"), ("use=nothing", "no method"),
    ):  # fmt: skip
        answer = admin.post("/train", data={**form, "lines": lines})
        assert answer.status_code == 400 and told in answer.text and 'value="Mine"' in answer.text, (lines, answer.text)
    missing = admin.post("/train", data={**form, "model": "other", "other": "./no-such-folder"})
    assert missing.status_code == 400 and "no such file" in missing.text
    assert not list(runs.glob("*")), "a mistake leaves nothing behind"
    for role in ("viewer", "annotator", "adjudicator"):
        someone = client(role)
        assert someone.get("/train").status_code == 403 and someone.post("/train", data=form).status_code == 403


def test_a_model_whose_answers_are_empty_is_no_beginning(
    engine: Engine, runs: Path, client: Callable[..., TestClient]
) -> None:
    judged(engine)
    made(runs, lambda n: "" if n % 3 else f"new answer {n}")
    manifest = RunManifest.model_validate_json((runs / "mine/run.json").read_text())
    (runs / "mine/run.json").write_text(
        manifest.model_copy(update={"judgements": {get_project_id(engine): "1-8"}}).model_dump_json()
    )
    page = client("admin").get("/train").text
    assert f'value="{runs / "mine/final"}"' in page and f'value="{runs / "mine/final"}" checked' not in page


def test_it_goes_on_with_the_model_of_last_week(engine: Engine, runs: Path, client: Callable[..., TestClient]) -> None:
    """One that people like less than the model before it is no beginning."""
    judged(engine)
    made(runs, lambda n: f"new answer {n}")
    manifest = RunManifest.model_validate_json((runs / "mine/run.json").read_text())
    learned = manifest.model_copy(update={"judgements": {get_project_id(engine): "1-8"}})
    (runs / "mine/run.json").write_text(learned.model_dump_json())
    admin, own = client("admin"), f'value="{runs / "mine/final"}" checked'
    page = admin.get("/train").text
    (new,) = re.findall(r"There are (\d+) new questions to learn from since mine", page)
    assert own in page and 4 <= int(new) <= 12, "without those that are kept aside"
    admin.post("/compare/people", data={"run": "mine"})
    vote(engine, 1, lambda text: text.startswith("old"))
    page = admin.get("/train").text
    assert own not in page and 'value="Qwen/Qwen3-1.7B" checked' in page


@pytest.mark.long
def test_models_are_suggested_for_the_questions_and_the_time(
    engine: Engine,
    client: Callable[..., TestClient],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    admin = client("admin")
    judged(
        engine, 200
    )  # of 8 words and a template of 25: 0.8 * 200 * 33 of the 20,000 words of an ordinary training, 0.264
    asked = lambda **form: re.findall(
        r'value="(.*?)" (checked)?.*?about (\d+) (minutes|hours)', admin.get("/train", params=form).text
    )
    assert asked() == [  # 1 + 1.25 * 0.264 * 30, 10 and 90 minutes
        ("HuggingFaceTB/SmolLM2-360M-Instruct", "checked", "11", "minutes"),
        ("smollm2", "", "4", "minutes"),
        ("Qwen/Qwen3-0.6B", "", "31", "minutes"),
    ]
    assert [row[0] for row in asked(language="zh", minutes="120")][:2] == ["Qwen/Qwen3-1.7B", "Qwen/Qwen3-0.6B"]
    assert "Memory: 16.0 GB, too much" in admin.get("/train/models", params={"method": "dpo", "language": "zh"}).text
    again = admin.get("/train", params={"model": "Qwen/Qwen3-8B"}).text
    assert 'value="other" checked' in again and 'name="other" value="Qwen/Qwen3-8B"' in again, (
        "what an earlier run took stays"
    )
    monkeypatch.setattr(EstimateCache, "models", lambda _: None)
    page = admin.get("/train").text
    assert "Still measuring what they need" in page and 'value="smollm2" checked' in page


def test_a_shared_server_starts_no_training(engine: Engine, runs: Path) -> None:
    browser = TestClient(create_app(engine, runs=runs, may_train=False), headers={"Origin": "http://testserver"})
    browser.post(f"/join/{people.invite_person(engine, 'Ada', 'admin')}", data={"name": "Ada", "password": PASSWORD})
    assert browser.get("/train").status_code == 404 and 'href="/train' not in browser.get("/runs").text
    assert browser.post("/runs/continue", data={"run": "x"}).status_code == 403


@pytest.mark.parametrize("rule", ["first_turn", "prompt"])
def test_a_training_holds_out_by_the_rule_of_its_project(
    rule: str,
    engine: Engine,
    runs: Path,
    client: Callable[..., TestClient],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    if rule == "prompt":  # projects of earlier releases have no such setting
        with engine.begin() as connection:
            connection.execute(project_settings.delete().where(project_settings.c.name == SPLIT_SETTING))
    monkeypatch.setattr(training.background, "start", lambda *_: None)
    monkeypatch.setattr(training, "load_config", lambda *_, **__: None)
    admin = client("admin")
    judged(engine)
    admin.post("/train", data={"title": "First", "method": "dpo", "model": "smollm2"})
    (file,) = runs.glob(f"*/{training.HELD_OUT_RECORDS_FILE}")
    questions = [Example(f"question {n}", ()) for n in range(20)]
    expected = {name: {one.question for one in split_held_out(questions, name)[1]} for name in ("first_turn", "prompt")}
    assert expected["first_turn"] != expected["prompt"]
    assert {one.question for one in formats.read(file).examples} == expected[rule]
