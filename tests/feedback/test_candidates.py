"""Any model as a candidate: another system prompt, an endpoint, or a small model that is trained on liked answers."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from preftune.cli.main import run
from preftune.data import formats
from preftune.data.held_out import TrainingPrompts
from preftune.data.records import RETRIEVAL_KEY, Example, Message
from preftune.errors import UserError
from preftune.feedback import deployments, next_round, promotion
from preftune.feedback.database import get_project_address, open_database
from preftune.feedback.exchanges import Exchange, record_exchange
from preftune.feedback.promotion import ComparisonOptions
from preftune.feedback.retention import delete_end_user
from preftune.feedback.round_status import get_current_round_status
from preftune.feedback.stored_items import search_items
from preftune.feedback.system_prompts import apply_system_prompt, replace_system_prompt
from tests.feedback.test_next_round import Loop, loop
from tests.feedback.test_production_store import log
from tests.servers import serving
from tests.serving.upstream import Upstream

__all__ = ["loop"]
HOSTED = "http://127.0.0.1:8000/v1#hosted"


def test_a_system_prompt_replaces_only_the_leading_instructions() -> None:
    later = [{"role": "user", "content": "Hi"}, {"role": "system", "content": "A tool failed."}]
    sent = [{"role": "system", "content": "Old."}, {"role": "developer", "content": "Older."}, *later]
    assert apply_system_prompt(sent, "New.") == [{"role": "system", "content": "New."}, *later]
    assert apply_system_prompt(sent, "") == sent


def test_a_logged_prompt_keeps_its_passages_under_another_system_prompt() -> None:
    system = Message("system", "Old.\n\nWe open at nine.", {RETRIEVAL_KEY: {"before": "Old.", "sources": ["a"]}})
    logged = Example((system, Message("user", "When?")), ())
    stripped = replace_system_prompt(logged, "")
    assert stripped.prompt[0] == Message(
        "system", "We open at nine.", {RETRIEVAL_KEY: {"before": "", "sources": ["a"]}}
    )
    assert replace_system_prompt(stripped, "Old.").prompt == logged.prompt


def test_a_new_system_prompt_is_a_model_that_keeps_the_lineage_of_its_weights(loop: Loop) -> None:
    loop.rate(30)
    loop.round()
    trained = deployments.promote_candidate(loop.engine)
    Path(trained.location).mkdir()
    with pytest.raises(UserError, match="same as the live model"):
        deployments.add_model_as_candidate(loop.engine, system_prompt=" \r\n")
    candidate = deployments.add_model_as_candidate(loop.engine, system_prompt="Be brief.\r\nBe kind.")
    assert (candidate.name, candidate.system_prompt) == ("round-1-prompt", "Be brief.\nBe kind.")
    with pytest.raises(UserError, match="already the candidate"):
        deployments.add_model_as_candidate(loop.engine, "/other", "other")
    deployments.promote_candidate(loop.engine)
    assert loop.round().state == "no_feedback", "these weights have learned that feedback"
    assert delete_end_user(loop.engine, f"u{min(trained.exchanges) - 1}").models == ("round-1", "round-1-prompt")
    assert deployments.roll_back(loop.engine).system_prompt == ""
    assert run(["feedback", "deploy", "round-1-prompt", "--project", get_project_address(loop.engine)]) == 0
    assert loop.live.id == candidate.id


def test_an_added_candidate_waits_for_conversations_and_needs_no_forgetting_check(loop: Loop) -> None:
    loop.remembers = None
    deployments.add_model_as_candidate(loop.engine, "owner/name", "name")
    status = loop.round(share=0.5)
    assert status.state == "waiting" and "No conversation is recorded yet" in " ".join(status.sentences)
    candidate = deployments.list_models(loop.engine)[0]
    assert candidate.share == 0.5 and not loop.trainings
    assert candidate.comparison_folder and candidate.comparison_folder.is_relative_to(loop.runs)
    assert loop.round(share=0).state == "waiting"
    assert loop.round(max_days=0).state == "rejected"


def test_prompts_that_the_live_model_learned_are_not_held_out(loop: Loop, tmp_path: Path) -> None:
    (tmp_path / "model").mkdir()
    TrainingPrompts.of([Example((Message("user", "When do you open?"),), ())]).write(tmp_path / "model")
    deployments.set_live_model(loop.engine, str(tmp_path / "model"), "trained")
    for question in ("When do you open?", "Do you sell boots?"):
        log(loop.engine, question, question)
    candidate = deployments.add_model_as_candidate(loop.engine, HOSTED, "hosted")
    held_out = promotion.select_held_out_prompts(loop.engine, candidate, ComparisonOptions())
    assert [example.question for example in held_out] == ["Do you sell boots?"]


def test_a_team_with_a_hosted_model_trains_its_own_on_the_liked_answers(
    loop: Loop, monkeypatch: pytest.MonkeyPatch
) -> None:
    def train_own() -> str:
        return next_round.run_next_round(loop.engine, loop.runs, ComparisonOptions(), (), 20, "owner/small").state

    monkeypatch.setattr(promotion.offline_comparison, "sample_answers", lambda *_: None)
    hosted = deployments.set_live_model(loop.engine, HOSTED, "hosted", system_prompt="Be brief.")
    with pytest.raises(UserError, match="--base smollm2") as refusal:
        loop.round()
    assert "feedback deploy" not in str(refusal.value)
    loop.rate(30, rating=-1, answer="Go away.")
    loop.rate(19, rating=1, answer="Gladly.")
    assert train_own() == "no_feedback"
    loop.rate(1, rating=1, answer="Gladly.")
    train_own()
    assert (loop.trainings[0]["use"], json.loads(loop.trainings[0]["model"])) == ("sft", "owner/small")
    records = formats.read(loop.runs / "round-1" / next_round.TRAINING_FILE).examples
    assert {response.text for record in records for response in record.responses} == {"Gladly."}
    own = deployments.list_models(loop.engine)[0]
    assert (own.parent, own.baseline, own.system_prompt) == (None, hosted.id, "Be brief.")
    assert train_own() == "no_feedback", "cron does not train on the same feedback again"


def test_other_settings_may_be_tried_on_the_feedback_of_a_rejected_round(loop: Loop) -> None:
    loop.rate(30)
    loop.round(max_days=0)
    for _ in range(2):
        next_round.run_next_round(loop.engine, loop.runs, ComparisonOptions(max_days=0), ["lr=1e-3"], 20)
    assert [training["lr"] for training in loop.trainings] == ["1e-4", "1e-3"]


def test_too_little_feedback_names_what_the_cap_removed(loop: Loop) -> None:
    loop.rate(25, end_user="keen")
    loop.rate(2)
    assert "15 more ratings do not count" in loop.round().sentences[1]


def test_no_outcome_outlives_a_rollback(loop: Loop) -> None:
    deployments.set_live_model(loop.engine, "/second", "second")
    loop.rate(30)
    assert "second stays live" in loop.round(max_days=0).sentences[0]
    assert get_current_round_status(loop.engine) is not None
    deployments.roll_back(loop.engine)
    assert get_current_round_status(loop.engine) is None


@pytest.mark.parametrize("form", ["{url}?api_key={key}#m", "{url}#m,{key}", "http://me:{key}@127.0.0.1/v1#m"])
def test_a_key_in_an_address_is_neither_stored_nor_repeated(
    loop: Loop, form: str, capsys: pytest.CaptureFixture[str]
) -> None:
    location = form.format(url="http://127.0.0.1/v1", key="gsk_hunter2")
    assert run(["feedback", "deploy", location, "--project", get_project_address(loop.engine)]) == 2
    assert "hunter2" not in "".join(capsys.readouterr())
    with pytest.raises(UserError, match="must not store"):
        deployments.set_live_model(loop.engine, location, "m")


@pytest.mark.long
def test_each_model_answers_each_prompt_once_under_its_own_system_prompt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def record(number: int) -> None:
        turns = [{"role": "system", "content": "Old."}, {"role": "user", "content": f"Question {number}?"}]
        sampling = {"temperature": 0.5, "top_p": 0.9}
        record_exchange(engine, Exchange(f"c{number}", turns, "Yes.", "one", f"u{number}", sampling=sampling))

    monkeypatch.chdir(tmp_path)
    engine = open_database("feedback")
    upstream = Upstream()
    with serving(upstream.app) as address:
        assert run(["feedback", "deploy", f"{address}/v1#one", "--system-prompt", "Old."]) == 0
        assert run(["feedback", "candidate", f"{address}/v1#two", "--system-prompt", "New."]) == 0
        upstream.requests.clear()
        for numbers in (range(3), range(3, 5)):
            for number in numbers:
                record(number)
            assert run(["feedback", "next-round"]) == 0
    sent = [(body["model"], *(turn["content"] for turn in body["messages"])) for body, _ in upstream.requests]
    models = (("one", "Old."), ("two", "New."))
    assert sorted(sent) == [(*model, f"Question {number}?") for model in models for number in range(5)]
    assert search_items(engine)[0] == 5 and search_items(engine, "Old.")[0] == 0, "annotators see no system prompt"
    delete_end_user(engine, "u3")
    assert search_items(engine, "Question 3?")[0] == 0
