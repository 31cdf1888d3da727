"""Critique and revision, and labels by a model: what is asked, how often, and what is made of the answers."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from preftune.cli.main import run
from preftune.config.principles import load_principles
from preftune.data import formats
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Example, Message, Response
from preftune.errors import UserError
from preftune.judges.completion import CUT, EMPTY, REFUSED, Reply
from preftune.judges.principles.chat import _tokenize_choices, to_api_messages
from preftune.judges.principles.label import label_preferences
from preftune.judges.principles.revise import critique_and_revise
from preftune.sampling.journal import Journal
from tests import tiny
from tests.judges.test_client import completion
from tests.judges.test_endpoint import Server
from tests.servers import running

ROOT = Path(__file__).parents[3]
PRINCIPLES = load_principles(ROOT / "recipes" / "principles.yml")


class Echo:
    """Answers with the number of turns that it read; prefers (A) with a fixed bias, and longer answers."""

    def __init__(self, bias: float = 0.0, most: int = 10**6) -> None:
        self.asked: list[Sequence[Message]] = []
        self.bias, self.most = bias, most

    def replies(
        self, conversations: Sequence[Sequence[Message]], seed: int, should_stop: Callable[[], bool]
    ) -> Iterator[tuple[int, Reply]]:
        for n, turns in enumerate(conversations):
            if len(self.asked) == self.most:
                return
            self.asked.append(turns)
            yield n, Reply(f"{turns[0].content}:{len(self.asked)}")

    def prefers_a(
        self, questions: Sequence[str], should_stop: Callable[[], bool]
    ) -> Iterator[tuple[int, float | None]]:
        for n, question in enumerate(questions):
            a, b = question.split("(A) ")[1].split("\n\n(B) ")
            yield n, min(max(0.5 + self.bias + 0.1 * (a.count("!") - b.split("\n\n")[0].count("!")), 0), 1)


def prompts(count: int) -> list[Example]:
    return [Example((Message("user", f"p{n}"),), (), id=str(n)) for n in range(count)]


def test_each_round_criticises_and_revises_the_latest_response(tmp_path: Path) -> None:
    """Constitutional AI (arXiv 2212.08073): one answer, then a critique and a revision per round, so 1 + 2 x rounds calls, and an exact transcript."""
    chat = Echo()
    with Journal(tmp_path / "j", {}) as journal:
        (record,) = critique_and_revise(prompts(1), chat, PRINCIPLES, 2, journal) or []
    assert [[turn.role[0] for turn in turns] for turns in chat.asked] == [
        ["u"],
        list("uau"),
        list("uauau"),
        list("uau"),
        list("uauau"),
    ]
    assert chat.asked[3][1].content == "p0:3", "the second round begins with the first revision"
    assert [(r.text, r.rank) for r in record.responses] == [("p0:1", 3), ("p0:3", 2), ("p0:5", 1)]
    used = {one.name: one for one in PRINCIPLES.principles}[record.responses[1].meta["principle"]]
    assert chat.asked[1][2].content == used.critique and chat.asked[2][4].content == used.revision
    assert record.responses[1].meta["critique"] == "p0:2"


def test_a_stopped_revision_goes_on_without_asking_twice(tmp_path: Path) -> None:
    with Journal(tmp_path / "whole", {}) as journal:
        whole = critique_and_revise(prompts(3), Echo(), PRINCIPLES, 1, journal)
    first, second = Echo(most=4), Echo()
    with Journal(tmp_path / "j", {}) as journal:
        assert critique_and_revise(prompts(3), first, PRINCIPLES, 1, journal) is None
    with Journal(tmp_path / "j", {}) as journal:
        made = critique_and_revise(prompts(3), second, PRINCIPLES, 1, journal)
    assert len(first.asked) + len(second.asked) == 9 and made is not None and whole is not None
    assert [len(one.responses) for one in made] == [2, 2, 2]


def test_both_orders_cancel_the_preference_for_a_position(tmp_path: Path) -> None:
    """Averaged over both orders, a judge that looks at the position alone gives 0.5, and clamp(.97) = .6."""
    equal = Example("Q", (Response("x"), Response("y")), id="1")
    better = Example("Q", (Response("x"), Response("y!!!!!")), id="2")
    with Journal(tmp_path / "j", {}) as journal:
        made = label_preferences([equal, better], Echo(bias=0.3), PRINCIPLES, journal, name="echo")
    assert made is not None and made.prefers_first > 0.5
    assert [one.comparisons[0].outcome for one in made.examples] == pytest.approx([0.5, (0.3 + 1 - 1) / 2])
    with Journal(tmp_path / "k", {}) as journal:
        made = label_preferences([better], Echo(), PRINCIPLES, journal, name="echo", clamp=0.4)
    assert made is not None and made.examples[0].comparisons[0].outcome == pytest.approx(0.4)


def test_both_commands_with_a_small_model(tmp_path: Path) -> None:
    """The records that come out train: SFT reads the last revision, a reward model the soft labels."""
    tiny.save(tmp_path / "model")
    (tmp_path / "p.jsonl").write_text("".join(json.dumps({"prompt": f"Say {n}."}) + "\n" for n in range(3)))
    (tmp_path / "short.yml").write_text(
        "principles: [{name: kind, critique: 'Bad?', revision: 'Again.', choice: 'Which?'}]\ncomparison: '{prompt} {choice} {a} {b}'\n"
    )
    common = ["--model", str(tmp_path / "model"), "--principles", str(tmp_path / "short.yml")]
    words = [
        str(tmp_path / "p.jsonl"),
        *common,
        "--rounds",
        "1",
        "--max-new-tokens",
        "4",
        "--output",
        str(tmp_path / "revised.jsonl"),
    ]
    assert run(["revise", *words]) == 0
    revised = formats.read(str(tmp_path / "revised.jsonl")).examples
    assert [{r.rank for r in one.responses} <= {1, 2} for one in revised] == [True] * 3
    assert run(["label", str(tmp_path / "revised.jsonl"), *common, "--output", str(tmp_path / "labelled.jsonl")]) == 0
    labelled = formats.read(str(tmp_path / "labelled.jsonl")).examples
    assert all(0 < one.comparisons[0].outcome < 1 and one.comparisons[0].annotator for one in labelled)


def test_a_broken_file_of_principles_is_one_line(tmp_path: Path) -> None:
    (tmp_path / "p.yml").write_text(
        "principles: [{name: a, critique: b, revision: c, choice: d}]\ncomparison: 'which? {a} {b}'\n"
    )
    with pytest.raises(UserError, match=r"`comparison` lacks \{prompt\}, \{choice\}"):
        load_principles(tmp_path / "p.yml")
    assert load_principles(ROOT / "recipes" / "principles-zh.yml").principles[0].name == "无害"


def test_one_order_asks_half_the_questions(tmp_path: Path) -> None:
    """Each pair is shown once, about half of them swapped; what the judge says of a swapped pair is turned round."""
    records = [Example("Q", (Response("x"), Response("y!")), id=str(n)) for n in range(40)]
    with Journal(tmp_path / "j", {}) as journal:
        made = label_preferences(records, Echo(bias=0.2), PRINCIPLES, journal, name="echo", both_orders=False)
        assert len(list(journal.samples())) == 40
    assert made is not None and made.unclear == 0
    outcomes = [round(one.comparisons[0].outcome, 3) for one in made.examples]
    assert set(outcomes) == {0.6, 0.2}, "0.5 + 0.2 - 0.1 if x is first, else 1 - (0.5 + 0.2 + 0.1)"
    assert 10 < outcomes.count(0.2) < 30


@contextmanager
def api(answer: Callable[[int], Any]) -> Iterator[str]:
    """An OpenAI-compatible server on this machine that gives its n-th answer, from 1: a text, or what a server would send."""
    with running(Server()) as server:
        server.reply = lambda body, count: answer(count)
        yield f"http://127.0.0.1:{server.server_port}/v1#judge,MY_KEY"


def pairs_file(path: Path, count: int) -> str:
    path.write_text(
        "".join(
            json.dumps({"prompt": f"Q{n}", "responses": [{"text": "x"}, {"text": "y"}]}) + "\n" for n in range(count)
        )
    )
    return str(path)


def test_an_api_that_never_chooses_is_not_asked_on(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """It stops after the first answers, shows one, and nothing stands in the way of another try with another question."""
    seen: list[int] = []
    common = ["--principles", str(ROOT / "recipes" / "principles.yml"), "--output", str(tmp_path / "out.jsonl")]
    with api(lambda n: seen.append(n) or "I cannot say.") as address:
        assert run(["label", pairs_file(tmp_path / "p.jsonl", 200), "--model", address, *common]) == 2
    assert len(seen) < 100 and "the last one is 'I cannot say.'" in capfd.readouterr().err
    with api(lambda n: "Answer: B") as address:
        assert run(["label", str(tmp_path / "p.jsonl"), "--limit", "3", "--model", address, *common]) == 0
    made = formats.read(str(tmp_path / "out.jsonl")).examples
    assert [(one.comparisons[0].outcome, one.comparisons[0].annotator) for one in made] == [(0.5, "judge")] * 3


def test_empty_answers_are_no_revisions(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    words = [
        "revise",
        pairs_file(tmp_path / "p.jsonl", 2),
        "--principles",
        str(ROOT / "recipes" / "principles.yml"),
        "--rounds",
        "1",
    ]
    with api(lambda n: "") as address:
        assert run([*words, "--model", address, "--output", str(tmp_path / "out.jsonl")]) == 2
    assert "the model's answers are empty" in capfd.readouterr().err


class Scripted(Echo):
    """Gives the reply that `says` has for a prompt and a stage, else a whole one."""

    def __init__(self, says: dict[tuple[str, int], Reply]) -> None:
        super().__init__()
        self.says = says

    def replies(self, conversations: Any, seed: int, should_stop: Any) -> Iterator[tuple[int, Reply]]:
        for n, turns in enumerate(conversations):
            self.asked.append(turns)
            yield n, self.says.get((turns[0].content, seed), Reply(f"{seed}"))


def test_half_a_sentence_is_never_the_best_response(tmp_path: Path) -> None:
    """`says` has the stages at which an answer was cut (2 and 4 are revisions), refused or empty."""
    says = {
        ("p0", 4): Reply("half", CUT),
        ("p1", 2): Reply("half", CUT),
        ("p2", 4): Reply("I cannot", REFUSED),
        ("p3", 1): Reply("", EMPTY),
    }
    with Journal(tmp_path / "j", {}) as journal:
        made = critique_and_revise(prompts(5), model := Scripted(says), PRINCIPLES, 2, journal)
        assert made is not None
        assert (
            critique_and_revise(prompts(5), again := Scripted(says), PRINCIPLES, 2, journal) == made and not again.asked
        )
    best_first = [[(r.text, r.finished) for r in sorted(one.responses, key=lambda r: r.rank or 0)] for one in made]
    assert best_first == [
        [("2", True), ("0", True)],
        [("4", True), ("half", False), ("0", True)],
        [("2", True), ("0", True)],
        [("0", True)],
        [("4", True), ("2", True), ("0", True)],
    ]
    assert len(model.asked) == 22, "a record without a critique is not asked about again"


def test_revisions_that_are_cut_are_counted(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    words = [
        "revise",
        pairs_file(tmp_path / "p.jsonl", 6),
        "--principles",
        str(ROOT / "recipes" / "principles.yml"),
        "--rounds",
        "1",
    ]
    with api(lambda n: completion("half a", "length") if n == 18 else f"whole {n}") as address:
        assert run([*words, "--model", address, "--output", str(tmp_path / "out.jsonl")]) == 0
    assert "5 records, the last revision ranked first" in (shown := capfd.readouterr().err)
    assert "left out: 1; answers that are not whole: 1 cut at the token limit" in shown
    texts = [response.text for one in formats.read(str(tmp_path / "out.jsonl")).examples for response in one.responses]
    assert len(texts) == 10 and "half a" not in texts


def test_tool_calls_and_their_results_belong_together() -> None:
    """Templates take arguments as an object and need no ids; the API takes JSON text, and ids on both sides."""
    call = lambda city, **more: {"type": "function", "function": {"name": "rain", "arguments": {"city": city}}, **more}
    turns = (
        Message("user", "Rain?"),
        Message("assistant", "", {"tool_calls": [call("Łódź", id="a1"), call("Ulm")]}),
        Message("tool", "no", {"tool_call_id": "a1", "name": "rain"}),
        Message("tool", "yes"),
    )
    sent = to_api_messages(turns)
    first, second = sent[1]["tool_calls"]
    assert first == {"id": "a1", "type": "function", "function": {"name": "rain", "arguments": '{"city": "Łódź"}'}}
    assert sent[2] == {"role": "tool", "content": "no", "tool_call_id": "a1", "name": "rain"}
    assert sent[3]["tool_call_id"] == second["id"] and second["id"]


def test_a_letter_is_weighed_without_an_end_of_turn() -> None:
    choices = _tokenize_choices(ChatTokenizer(tiny.tokenizer()), "Which is better?")
    assert choices.finished == (False, False) and len(choices.responses) == 2
