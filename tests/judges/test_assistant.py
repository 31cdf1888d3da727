"""The path from a question to a checked answer: resampling, the relevance check and prompt layouts."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from preftune.api import grounded
from preftune.api.answer_files import read_answers
from preftune.data import formats
from preftune.data.records import Example, Response
from preftune.data.retrieval import Retriever
from preftune.errors import UserError
from preftune.judges.completion import CUT, Reply
from preftune.judges.groundedness import RelevanceJudge, layout, relevance
from preftune.judges.groundedness.assistant import Assistant, FinalAnswer
from preftune.judges.groundedness.layout import Turns, choose_layout

RETURNS = "You can return boots within 30 days."
REPAIRS = "A repair costs 12 euros."


@pytest.fixture
def facts(tmp_path: Path) -> Retriever:
    (tmp_path / "shop.md").write_text(f"# Returns\n\n{RETURNS}\n\n# Repairs\n\n{REPAIRS}", encoding="utf-8")
    return Retriever(tmp_path / "shop.md")


class Script:
    def __init__(self, *replies: str) -> None:
        self.replies = replies
        self.asked: list[tuple[Turns, float]] = []

    def __call__(self, prompt: Turns, temperature: float, attempt: int) -> Iterator[Reply]:
        self.asked.append((prompt, temperature))
        yield Reply(self.replies[attempt][:5])
        yield Reply(self.replies[attempt], CUT if attempt else "")


class SameSubject:
    """Finds an answer if the question and the text name the same subject."""

    def score(self, question: str, text: str) -> float:
        return 5.0 if any(word in question and word in text for word in ("return", "repair")) else -10.0


def converse(*texts: str) -> list[dict[str, str]]:
    return [{"role": ("user", "assistant")[index % 2], "content": text} for index, text in enumerate(texts)]


def answer(assistant: Assistant, script: Script, *texts: str) -> FinalAnswer:
    return assistant.answer(assistant.prepare(converse(*texts)), script, 0.0)


def test_unchecked_text_is_never_yielded_and_a_resample_is_warmer(facts: Retriever) -> None:
    assistant = Assistant(facts)
    script = Script("Within 90 days.", RETURNS)
    *updates, final = assistant.stream(assistant.prepare(converse("Can I return boots?")), script, 0.0)
    assert [update.text for update in updates] == ["", ""]
    assert isinstance(final, FinalAnswer) and (final.text, final.why, final.sources) == (RETURNS, CUT, ("shop.md",))
    assert [temperature for _, temperature in script.asked] == [0.0, 0.7]


@pytest.mark.parametrize(
    ("conversation", "replies", "outcome"),
    [
        (["How much is a repair?"], [REPAIRS], "kept"),
        (["How much are new soles?"], [REPAIRS] * 3, "fallback"),
        (["Can I return boots?"], [REPAIRS, RETURNS], "resampled"),
        (["Do you do repairs?", "Yes.", "How much is that?"], [REPAIRS], "kept"),
        (["Hello!"], [f"Hello! {RETURNS}"], "kept"),
    ],
)
def test_a_true_answer_about_another_subject_is_not_sent(
    facts: Retriever, conversation: list[str], replies: list[str], outcome: str
) -> None:
    check = answer(Assistant(facts, relevance=RelevanceJudge(SameSubject())), Script(*replies), *conversation).check
    assert check is not None and check.outcome == outcome


def test_a_missing_default_model_is_reported_and_a_named_one_is_an_error(
    facts: Retriever, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(name: str) -> None:
        raise UserError("the Hub cannot be reached", where=name)

    monkeypatch.setattr(relevance, "ExtractiveQaModel", fail)
    judge = RelevanceJudge()
    assert answer(Assistant(facts, relevance=judge), Script(REPAIRS), "How much are new soles?").text == REPAIRS
    assert "cannot be reached" in judge.prepare([REPAIRS])
    assert "only in English" in RelevanceJudge().prepare(["修理费是十二欧元。"])
    with pytest.raises(UserError, match="cannot be reached"):
        RelevanceJudge("mine/qa").prepare([REPAIRS])


def test_the_user_layout_changes_the_prompt_but_not_the_record(facts: Retriever) -> None:
    turns = [{"role": "system", "content": "Be kind."}, *converse("Hi", "Hello!", "How much is a repair?")]
    assistant = Assistant(facts, "user")
    question = assistant.prepare(turns)
    assert question.turns == Assistant(facts).prepare(turns).prompt
    system, *_, first, reply, last = question.prompt
    assert system["content"].startswith("Be kind.") and REPAIRS not in system["content"]
    assert [first, reply] == turns[1:3]
    assert REPAIRS in last["content"] and last["content"].endswith("How much is a repair?")
    assert assistant.answer(question, Script("It costs 99 euros."), 0.0).is_fallback
    for text in ("Thanks!", "修理多少钱？"):
        assert not assistant.prepare(converse(text)).uses_user_layout


def test_only_a_model_that_was_not_trained_here_changes_its_layout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(layout, "UNTRAINED_MODEL_LAYOUT", "user")
    assert choose_layout(str(tmp_path)) == choose_layout("http://127.0.0.1:9/v1#model") == "system"
    for tag, expected in (("preftune", "system"), ("chat", "user")):
        (tmp_path / "README.md").write_text(f"---\ntags:\n- {tag}\n---\n")
        assert choose_layout(str(tmp_path)) == expected


@pytest.mark.parametrize(("prompt_layout", "outcome"), [("system", "resampled"), ("user", "fallback")])
def test_answers_in_batches_take_the_same_path(
    facts: Retriever, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, prompt_layout: Any, outcome: str
) -> None:
    def sample(model: str, name: str, prompts: list[Example], folder: Path, settings: dict, precision: str) -> Path:
        wrong = "It costs 99 euros."
        texts = [REPAIRS if settings["seed"] else wrong if "repair?" in one.question else RETURNS for one in prompts]
        folder.mkdir(parents=True, exist_ok=True)
        file = folder / f"{settings['seed']}.jsonl"
        formats.write([Example(one.prompt, (Response(text),)) for one, text in zip(prompts, texts, strict=True)], file)
        return file

    monkeypatch.setattr(grounded, "sample_answers_to_file", sample)
    prompts = [
        facts.add_context_to_record(Example(text, ())) for text in ("How much is a repair?", "Can I return boots?")
    ]
    assistant = Assistant(facts, prompt_layout)
    file = grounded.sample_grounded_answers_to_file(
        "model", "model", prompts, tmp_path / "answers", {"n": 1, "seed": 0}, "auto", facts.path, assistant=assistant
    )
    answers = read_answers(file, 1)
    assert [answers[formats.prompt_key(one)][0].meta["groundedness"]["outcome"] for one in prompts] == [outcome, "kept"]
