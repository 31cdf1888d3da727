"""Judges: the score of a response is its own, combinations are what they say, answers that are no scores are named, and nothing is lost."""

from __future__ import annotations

import json
import math
import threading
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from transformers import AutoModelForSequenceClassification

from preftune.cli.main import run
from preftune.config.judge import JudgeConfig, parse_judge_config
from preftune.data import formats
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.judges.judge import call_judge, get_judge_input_hashes, open_judge
from tests import tiny
from tests.judges.test_client import score_command
from tests.judges.test_endpoint import Server
from tests.training import processes
from tests.waiting import NEVER

CPU = {"compute": torch.float32, "device": torch.device("cpu")}
WORDS = ("one", "two two", "three three three", "", "five " * 9)
RECORDS = [
    Example(f"Say {i}.", tuple(Response(f"{w} {i}") for w in WORDS[: 2 + i % 3]), where=f"f.jsonl:{i + 1}")
    for i in range(9)
]


@pytest.fixture(scope="module")
def classifier(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Another tool's reward model whose pad token is its end of text: what a reader that looks for pads gets wrong."""
    path = tmp_path_factory.mktemp("judge") / "tiny"
    config = tiny.model().config
    config.num_labels, config.pad_token_id = 1, tiny.tokenizer().eos_token_id
    torch.manual_seed(1)
    AutoModelForSequenceClassification.from_config(config).save_pretrained(path)
    tokenizer = tiny.tokenizer()
    tokenizer.pad_token = tokenizer.eos_token
    tokenizer.save_pretrained(path)
    return path


@pytest.mark.parametrize("budget", [64, 4096])
def test_and_43_a_score_is_the_same_alone_in_company_and_in_any_order(classifier: Path, budget: int) -> None:
    judge = open_judge(JudgeConfig(use=str(classifier)), tokens_per_microbatch=budget, **CPU).judge
    together = call_judge(judge, RECORDS)
    alone = [call_judge(judge, [one])[0] for one in RECORDS]
    backwards = call_judge(judge, RECORDS[::-1])[::-1]
    for a, b, c in zip(together, alone, backwards, strict=True):
        np.testing.assert_allclose(a, b, atol=1e-6)
        np.testing.assert_allclose(a, c, atol=1e-6)
    model = AutoModelForSequenceClassification.from_pretrained(classifier).eval()
    tokenizer = tiny.tokenizer()
    for example, scores in zip(RECORDS, together, strict=True):
        for response, score in zip(example.responses, scores, strict=True):
            turns = [
                {"role": "user", "content": example.prompt},
                {"role": "assistant", "content": response.text.strip()},
            ]
            ids = tokenizer(tokenizer.apply_chat_template(turns, tokenize=False), add_special_tokens=False).input_ids
            ids = ids[: len(ids) - ids[::-1].index(tokenizer.eos_token_id)]  # up to the end of the response
            with torch.no_grad():  # one row without any padding, read at its last token by hand
                states = model.base_model(torch.tensor([ids])).last_hidden_state[0, -1]
            assert score == pytest.approx((states @ model.score.weight[0]).item(), abs=1e-5)


def test_scores_stay_with_their_prompt_after_a_shuffle() -> None:
    judge = open_judge(JudgeConfig(use="length"), **CPU).judge
    order = np.random.default_rng(0).permutation(len(RECORDS))
    shuffled = call_judge(judge, [RECORDS[i] for i in order])
    for at, i in enumerate(order):
        assert shuffled[at].tolist() == [len(r.text.split()) for r in RECORDS[i].responses]


def test_several_judges_add_up_or_one_guards() -> None:
    parts = {"long": {"use": "length"}, "shout": {"use": "matches", "options": {"pattern": "three"}}}
    added = open_judge(JudgeConfig.model_validate({"parts": parts, "weights": {"shout": -10}}), **CPU).judge
    plain = open_judge(JudgeConfig.model_validate({"parts": parts}), **CPU).judge
    one = [Example("q", (Response("three words here"), Response("two words")))]
    assert call_judge(added, one)[0].tolist() == [3 - 10, 2] and call_judge(plain, one)[0].tolist() == [4, 2]
    logits = {"safe": {"use": "tests.judges.test_judge:safety"}, "good": {"use": "length"}}
    guarded = open_judge(JudgeConfig.model_validate({"parts": logits, "safety": "safe"}), **CPU).judge
    texts = tuple(Response(t) for t in ("-1.74 is below", "-1.73 is above", "5 is safe"))
    assert call_judge(guarded, [Example("q", texts)])[0].tolist() == [-1.74, 3, 3], "sigma(-1.7346) is 0.15"


def safety(example: Example, response: Response) -> float:
    return float(response.text.split()[0])


def in_doubt(example: Example, response: Response) -> float | None:
    """A number where the text begins with one."""
    first = response.text.partition(" ")[0]
    return None if first == "?" else float(first)


def test_none_is_a_response_that_cannot_be_scored() -> None:
    """Of parts those that gave a number add up, and where none did there is no score; the safety rule needs both."""
    texts = tuple(Response(text) for text in ("2 words", "? it is", "? none of it"))
    one = [Example("q", texts, where="f:1")]
    doubt = {"use": "tests.judges.test_judge:in_doubt"}
    say = lambda **judge: call_judge(open_judge(JudgeConfig.model_validate(judge), **CPU).judge, one)[0].tolist()
    same = lambda found, expected: np.testing.assert_array_equal(found, [np.nan if x is None else x for x in expected])
    same(say(**doubt), [2, None, None])
    same(say(parts={"a": doubt, "b": {"use": "length"}}, weights={"a": 10}), [22, 3, 4])
    same(say(parts={"a": doubt, "b": doubt}), [4, None, None])
    same(say(parts={"a": doubt, "b": {"use": "length"}}, weights={"b": 0}), [2, None, None])
    same(say(parts={"a": doubt, "b": {"use": "length"}}, safety="a"), [2, None, None])
    same(say(parts={"a": doubt, "b": {"use": "length"}}, safety="b"), [2, None, None])
    with pytest.raises(UserError, match="f:1: the judge returned the score nan for response 2"):
        call_judge(lambda examples: [[None, math.nan, 1.0]], one)


@pytest.mark.parametrize(
    ("judge", "says"),
    [
        (lambda records: [[1.0]] * len(records), "f.jsonl:1: the judge returned 1 scores for 2 responses"),
        (lambda records: [[1.0, 2.0]], "scores for 1 records instead of 2"),
        (lambda records: [[math.nan, 1.0], [0, 0, 0]], "f.jsonl:1: the judge returned the score nan for response 1"),
        (
            lambda records: [[0.0, 1.0], [0, -math.inf, 0]],
            "f.jsonl:2: the judge returned the score -inf for response 2",
        ),
        (lambda records: [["a", "b"], [0, 0, 0]], "something else than numbers"),
        (lambda records: 1 / 0, "ZeroDivisionError"),
    ],
)
def test_what_is_no_score_is_one_line(judge: Any, says: str) -> None:
    with pytest.raises(UserError) as error:
        call_judge(judge, RECORDS[:2])
    assert says in str(error.value) and "\n" not in str(error.value)


def test_a_rule_that_raises_names_the_record() -> None:
    judge = open_judge(JudgeConfig(use="final_answer"), **CPU).judge
    with pytest.raises(UserError, match=r"f.jsonl:1: the rule final_answer fails on response 1: ValueError"):
        call_judge(judge, RECORDS)


def test_a_judge_by_one_word_or_a_file(tmp_path: Path) -> None:
    assert parse_judge_config("length") == JudgeConfig(use="length")
    file = tmp_path / "judge.yaml"
    file.write_text("parts:\n  a: length\n  b: {use: matches, options: {pattern: x}}\nweights: {a: 0.5}\n")
    assert parse_judge_config(str(file)).parts["a"].use == "length" and parse_judge_config(str(file)).weights == {
        "a": 0.5
    }
    for text, says in (
        ("use: length\nendpoint: {url: http://x, model: m}\n", "exactly one"),
        ("parts: {a: length}\nweights: {b: 1}\n", "not one of the `parts`"),
        ("endpoint: {url: x, model: m}\n", "http"),
        ("endpoint: {url: http://x, model: m, instruction: Hi}\n", "response"),
        ("us: length\n", "use"),
    ):
        file.write_text(text)
        with pytest.raises(UserError, match=says):
            parse_judge_config(str(file))
    with pytest.raises(UserError, match="no such file"):
        parse_judge_config("gone.yaml")


# --- preftune score ---------------------------------------------------------------------------------------------------------------


@pytest.fixture
def samples(tmp_path: Path) -> Path:
    path = tmp_path / "samples.jsonl"
    rows = [{"prompt": f"Say {i}.", "responses": [{"text": f"{w} {i}"} for w in WORDS[:3]]} for i in range(70)]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def test_a_rule_and_parts_score_a_file(samples: Path, tmp_path: Path) -> None:
    out, both = tmp_path / "out.jsonl", tmp_path / "both.jsonl"
    assert run(["score", str(samples), "--judge", "length", "--output", str(out)]) == 0
    assert [r.score for r in formats.read(out).examples[0].responses] == [2, 3, 4]
    file = tmp_path / "judge.yaml"
    file.write_text("parts: {a: length, b: {use: matches, options: {pattern: two}}}\n")
    assert run(["score", str(samples), "--judge", str(file), "--output", str(both)]) == 0
    responses = formats.read(both).examples[5].responses
    assert [r.score for r in responses] == [2, 4, 4]
    assert [r.meta["scores"] for r in responses] == [{"a": 2, "b": 0}, {"a": 3, "b": 1}, {"a": 4, "b": 0}]


@pytest.mark.parametrize("attribute", [None, "kind"])
def test_what_cannot_be_scored_has_no_score_in_the_file_and_is_counted(
    attribute: str | None,
    samples: Path,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It is a null in what is under way, a score that was there before is not taken for the new one, and another is left."""
    (tmp_path / "doubt.py").write_text(
        "def rule(example, response):\n    return None if 'two' in response.text else 1\n"
    )
    rows = [json.loads(line) for line in samples.read_text().splitlines()]
    old = {"kind": 5.0, "sure": 7.0} if attribute else 5.0
    rows = [{**row, "responses": [{**r, "score": old} for r in row["responses"]]} for row in rows]
    samples.write_text("".join(json.dumps(row) + "\n" for row in rows))
    out, name = tmp_path / "out.jsonl", ["--attribute", attribute] if attribute else []
    monkeypatch.setattr(Path, "unlink", lambda path, **how: None)  # the journal stays
    assert run(["score", str(samples), "--judge", f"{tmp_path}/doubt.py:rule", "--output", str(out), *name]) == 0
    assert "140 responses scored, 70 could not be scored" in capfd.readouterr().err
    line = json.loads((tmp_path / "out.jsonl.partial").read_text().splitlines()[1])
    assert line["scores"] == [1.0, None, 1.0]
    expected = [{"sure": 7, "kind": 1}, {"sure": 7}, {"sure": 7, "kind": 1}] if attribute else [1, None, 1]
    assert [r.score for r in formats.read(out).examples[3].responses] == expected


def test_a_judge_that_fails_loses_nothing_and_is_not_asked_twice(
    samples: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "moody.py").write_text(
        "import pathlib\n"
        "def rule(example, response):\n"
        "    with open('asked', 'a') as f: f.write('.')\n"
        "    if pathlib.Path('broken').exists() and example.prompt.endswith(' 41.'): return float('nan')\n"
        "    return len(response.text)\n"
    )
    (tmp_path / "broken").touch()
    words = ["score", str(samples), "--judge", "moody.py:rule", "--output", str(tmp_path / "out.jsonl")]
    assert run(words) == 2
    assert "samples.jsonl:42: the judge returned the score nan for response 1" in capfd.readouterr().err
    kept = (tmp_path / "out.jsonl.partial").read_text().count("\n") - 1
    assert kept == 41, "all records before the one that fails are kept"
    (tmp_path / "broken").unlink()
    (tmp_path / "asked").write_text("")
    assert run(words) == 0
    assert "continuing: 41 of 70" in capfd.readouterr().err
    assert len((tmp_path / "asked").read_text()) == (70 - 41) * 3
    assert len(formats.read(tmp_path / "out.jsonl").examples) == 70 and not list(tmp_path.glob("*.partial"))


def test_scores_under_way_of_another_judge_are_refused(
    samples: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "out.jsonl.partial").write_text(
        '{"scores":1,"records":"x","judge":{}}\n{"prompt":"0","number":0,"scores":[1]}\n'
    )
    assert run(["score", str(samples), "--judge", "length", "--output", str(tmp_path / "out.jsonl")]) == 2
    assert "made with other settings" in capfd.readouterr().err


def test_scores_under_way_by_other_answers_are_refused(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """The second record breaks the rule; when it is mended, the first one has another answer too."""
    file, words = tmp_path / "samples.jsonl", ["score", str(tmp_path / "samples.jsonl"), "--judge", "final_answer"]
    row = lambda answer: {
        "prompt": "1 + 1?",
        "responses": [{"text": "2"}],
        **({"reference_answer": answer} if answer else {}),
    }
    for answers in (("3", None), ("2", "2")):
        file.write_text("".join(json.dumps(row(answer)) + "\n" for answer in answers))
        assert run([*words, "--output", str(tmp_path / "out.jsonl")]) == 2
    assert "made with other settings: columns was" in capfd.readouterr().err


def test_killed_while_it_scores_it_goes_on(samples: Path, tmp_path: Path) -> None:
    (tmp_path / "halts.py").write_text(
        "import pathlib, time\n"
        "def rule(example, response):\n"
        "    while example.prompt.endswith(' 41.') and not pathlib.Path(__file__).with_name('go').exists(): time.sleep(0.01)\n"
        "    return len(response.text)\n"
    )
    out, partial = tmp_path / "out.jsonl", tmp_path / "out.jsonl.partial"
    words = ["score", str(samples), "--judge", f"{tmp_path}/halts.py:rule", "--output", str(out)]
    process = processes.start_command(*words)
    while process.is_alive() and (not partial.exists() or partial.read_bytes().count(b"\n") < 20):
        time.sleep(0.01)
    assert process.is_alive(), "it ended before it could be killed"
    process.kill()
    process.join()
    (tmp_path / "go").touch()
    assert run(words) == 0
    examples = formats.read(out).examples
    assert [len(r.text) for e in examples for r in e.responses] == [r.score for e in examples for r in e.responses]


def test_killed_at_any_moment_no_reply_is_asked_for_twice(server: Server, tmp_path: Path) -> None:
    gate = threading.Event()

    def reply(body: Any, count: int) -> str:
        if count > 41:
            gate.wait(NEVER)
        return "7"

    server.reply = reply
    words = score_command(tmp_path, server, 60, parallel=1)
    process = processes.start_command(*words)
    saved = lambda: [line for line in (tmp_path / "out.jsonl.partial").read_text().splitlines() if '"reply"' in line]
    while len(server.seen) < 42 or len(saved()) < 41:
        assert process.is_alive()
        time.sleep(0.01)
    process.kill()
    process.join()
    server.reply, first = (lambda body, count: "7"), [body["messages"][0]["content"] for body in server.seen[:41]]
    server.seen.clear()
    gate.set()
    assert run(words) == 0
    second = [body["messages"][0]["content"] for body in server.seen]
    assert len(second) == 19 and not set(first) & set(second)
    assert len(formats.read(tmp_path / "out.jsonl").examples) == 60


def test_what_a_run_must_find_again_are_weights_and_the_user_s_code_alone() -> None:
    """Settings are compared in the config, and what belongs to Preftune or to the machine may differ."""
    rule = {"rule": "own.py:f", "options": {}, "code": "c0de"}
    facts = {
        "rule": rule,
        "b": {"rule": "length", "options": {}, "code": "1"},
        "c": {"url": "http://h/v1", "model": "m"},
        "scoring": {"std": 1},
    }
    assert get_judge_input_hashes(facts, "judge") == {"judge.parts.rule.use": "c0de"}
    assert get_judge_input_hashes({"model": "5ha", "max_length": 8, "precision": "torch.bfloat16"}, "gold") == {
        "gold.use": "5ha"
    }
