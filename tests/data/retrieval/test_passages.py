"""Retrieved passages are stored as data, so nothing depends on the wording of the system prompt."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

import preftune
from preftune.app.passages import passages_in_prompt
from preftune.data.formats import prompt_key, write
from preftune.data.formats.identity import hash_records, record_id
from preftune.data.formats.turns import as_turns
from preftune.data.records import Example, Message, Response
from preftune.data.retrieval import Retriever, get_context_passages
from preftune.feedback.images import to_stored_prompt
from preftune.judges.groundedness import replace_if_ungrounded
from preftune.serving.backends import grounded_answer

QUESTION = "What do parcels to islands cost?"
ANSWER = "Parcels to islands cost 4 euros."
PASSAGES = ["Returns:\nYou can return boots within 30 days.", f"Islands:\n{ANSWER}"]


@pytest.fixture
def retriever(tmp_path: Path) -> Retriever:
    file = tmp_path / "shop.md"
    file.write_text(f"# Returns\nYou can return boots within 30 days.\n\n# Islands\n{ANSWER}\n")
    return Retriever(file)


def reword_template(monkeypatch: pytest.MonkeyPatch) -> None:
    template = "<context>{facts}</context> Otherwise say: {not_known}"
    monkeypatch.setattr("preftune.data.retrieval._CONTEXT_TEMPLATES", {False: template, True: template})


def as_legacy_record(record: Example) -> Example:
    system, *rest = as_turns(record.prompt)
    legacy = replace(system, extra={"facts": {"before": "", "sources": ["shop.md"]}})
    return replace(record, prompt=(legacy, *rest))


def test_rewording_the_template_loses_no_passages(
    retriever: Retriever, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stored_before = retriever.add_context_to_record(Example(QUESTION, (Response(ANSWER),)))
    reword_template(monkeypatch)
    stored_after = retriever.add_context_to_record(Example(QUESTION, (Response(ANSWER),)))
    assert as_turns(stored_after.prompt)[0].content.startswith("<context>")

    for number, record in enumerate((stored_before, stored_after)):
        write([record], tmp_path / f"{number}.jsonl")
        (read_back,) = preftune.read(tmp_path / f"{number}.jsonl")
        turns = as_turns(read_back.prompt)
        assert get_context_passages(turns[0]) == PASSAGES
        assert replace_if_ungrounded(retriever, turns, "They cost 4 euros.") == "They cost 4 euros."
        for_annotators = passages_in_prompt(json.loads(json.dumps(to_stored_prompt(read_back))))
        assert for_annotators is not None
        assert for_annotators.passages == PASSAGES


def test_served_answers_are_checked_against_the_data_which_the_model_never_sees(
    retriever: Retriever, monkeypatch: pytest.MonkeyPatch
) -> None:
    reword_template(monkeypatch)
    turns, _ = retriever.add_context_to_json([{"role": "user", "content": QUESTION}])
    assert json.loads(json.dumps(turns))[0].keys() == {"role", "content"}
    assert grounded_answer(retriever, turns, "They cost 4 euros.") == "They cost 4 euros."
    assert grounded_answer(retriever, turns, "They cost 9 euros.") == retriever.not_known()


@pytest.mark.parametrize("question", [QUESTION, "寄到岛上多少钱？"])
def test_legacy_records_are_parsed_by_the_wording_of_their_time(
    retriever: Retriever, monkeypatch: pytest.MonkeyPatch, question: str
) -> None:
    legacy = as_legacy_record(retriever.add_context_to_record(Example(question, ())))
    reword_template(monkeypatch)
    assert get_context_passages(as_turns(legacy.prompt)[0]) == PASSAGES
    assert get_context_passages(Message("system", "Be brief.")) == []


def test_stored_passages_change_no_id(retriever: Retriever) -> None:
    record = retriever.add_context_to_record(Example(QUESTION, (Response(ANSWER),)))
    legacy = as_legacy_record(record)
    legacy = replace(legacy, id=record_id(legacy))
    assert record.id == legacy.id
    assert prompt_key(record) == prompt_key(legacy)
    assert hash_records([record]) == hash_records([legacy])
