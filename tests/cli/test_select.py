"""`preftune score` and `preftune select`, from samples to records that train."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from preftune.cli.main import run
from preftune.data import formats
from tests import tiny


@pytest.fixture
def samples(tmp_path: Path) -> Path:
    path = tmp_path / "samples.jsonl"
    rows = [
        {"prompt": f"Say {i}.", "responses": [{"text": f"{i} {word}"} for word in ("one", "two", "three", "four")]}
        for i in range(6)
    ]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


@pytest.fixture(scope="module")
def judge(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("judge") / "tiny"
    config = tiny.model().config
    config.num_labels, config.pad_token_id = 1, 0
    torch.manual_seed(1)
    AutoModelForSequenceClassification.from_config(config).save_pretrained(path)
    tiny.tokenizer(pad="<unk>").save_pretrained(path)
    return path


def test_scores_are_those_of_plain_transformers(samples: Path, judge: Path, tmp_path: Path) -> None:
    out = tmp_path / "scored.jsonl"
    assert run(["score", str(samples), "--judge", str(judge), "--output", str(out), "--precision", "fp32"]) == 0
    model, tokenizer = (
        AutoModelForSequenceClassification.from_pretrained(judge).eval(),
        AutoTokenizer.from_pretrained(judge),
    )
    for example in formats.read(out).examples:
        for response in example.responses:
            turns = [{"role": "user", "content": example.prompt}]
            text = tokenizer.apply_chat_template(turns, add_generation_prompt=True, tokenize=False) + response.text
            ids = torch.tensor([[*tokenizer(text, add_special_tokens=False).input_ids, tokenizer.eos_token_id]])
            with torch.no_grad():
                assert response.score == pytest.approx(
                    model(ids, attention_mask=torch.ones_like(ids)).logits.item(), abs=1e-5
                )
    named = tmp_path / "named.jsonl"
    assert (
        run(
            [
                "score",
                str(out),
                "--judge",
                str(judge),
                "--output",
                str(named),
                "--attribute",
                "help",
                "--precision",
                "fp32",
            ]
        )
        == 0
    )
    both = formats.read(named).examples[0].responses[0].score
    assert both["help"] == pytest.approx(both["overall"], abs=1e-6)


def test_every_selection_writes_records_that_the_methods_read(
    samples: Path, judge: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    scored = tmp_path / "scored.jsonl"
    assert run(["score", str(samples), "--judge", str(judge), "--output", str(scored)]) == 0
    all_of = {r.text: r.score for e in formats.read(scored).examples for r in e.responses}
    cases = {
        "best": ("best", 6, 6),
        "top": ("top", "-k", "3", 6, 18),
        "threshold": ("threshold", "--at-least", str(sorted(all_of.values())[12]), None, 12),
        "raft": ("raft", "--share", "0.25", None, 6),
        "rso": ("rso", "--count", "2", 6, 12),
        "pairs": ("pairs", 12, 24),
        "tournament": ("pairs", "--how", "tournament", 18, 36),
    }
    for name, (kind, *more, records, responses) in cases.items():
        out = tmp_path / f"{name}.jsonl"
        assert run(["select", kind, str(scored), "--output", str(out), *more]) == 0, name
        told = capfd.readouterr().err
        found = formats.read(out).examples
        assert records in (None, len(found)) and sum(len(e.responses) for e in found) == responses, name
        assert f"kept {responses} of 24 responses ({responses / 24:.0%})" in told and "scores before: mean" in told
        if kind == "best":
            best = np.mean([max(r.score for r in e.responses) for e in formats.read(scored).examples])
            assert f"N=4 {best:.3f} (KL at most 0.64 nats)" in told, "log 4 - 3/4"
        if kind == "pairs":
            assert all(e.responses[0].score > e.responses[1].score and e.responses[0].rank == 1 for e in found)
    assert all(
        e.responses[0].score == max(all_of[r.text] for r in s.responses)
        for e, s in zip(formats.read(tmp_path / "best.jsonl").examples, formats.read(scored).examples, strict=True)
    )


def test_a_file_with_other_column_names_is_scored(tmp_path: Path) -> None:
    path, scored = tmp_path / "answers.jsonl", tmp_path / "scored.jsonl"
    path.write_text(json.dumps({"ask": "Hi", "reply": "Yes", "n": 1}) + "\n")
    (tmp_path / "rule.py").write_text("def size(record, response):\n    return len(response.text)\n")
    columns = "prompt: ask, completion: reply"
    assert (
        run(["score", str(path), "--judge", f"{tmp_path}/rule.py:size", "--columns", columns, "--output", str(scored)])
        == 0
    )
    (example,) = formats.read(scored).examples
    assert (example.prompt, example.responses[0].text, example.responses[0].score) == ("Hi", "Yes", 3)


def test_mistakes_are_one_line(samples: Path, judge: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    out = str(tmp_path / "out.jsonl")
    policy, wordy = tiny.save(tmp_path / "policy"), tmp_path / "wordy.jsonl"
    wordy.write_text(
        json.dumps({"prompt": "How?", "responses": [{"text": text, "score": 1} for text in ("So!", "Thus!")]}) + "\n"
    )
    cases = [
        (["select", "best", str(samples), "--output", out], "samples.jsonl:1: no response has a score"),
        (["select", "pairs", str(samples), "--how", "all_pairs", "--output", out], "unknown pairing 'all_pairs'"),
        (["select", "best", str(samples), "--output", str(samples)], "already exists"),
        (["select", "vote", str(wordy), "--output", out], "No response has a clear final answer"),
        (["select", "threshold", str(wordy), "--at-least", "2", "--output", out], "Choose a lower --at-least"),
        (["select", "pairs", str(wordy), "--output", out], "equal scores"),
        (["score", str(samples), "--judge", str(policy), "--output", out], "no score head"),
        (
            ["score", str(samples), "--judge", str(judge), "--output", out, "--max-length", "3"],
            "samples.jsonl:1: this record cannot",
        ),
    ]
    for line, told in cases:
        assert run(line) == 2, line
        said = capfd.readouterr().err.strip().splitlines()
        assert told in said[-1], (line, said)
    assert not Path(out).exists()


def test_responses_without_a_score_are_left_out_and_counted(
    samples: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    scored, out = tmp_path / "scored.jsonl", tmp_path / "best.jsonl"
    (tmp_path / "rule.py").write_text(
        "def rule(example, response):\n    return None if 'four' in response.text else len(response.text)\n"
    )
    assert run(["score", str(samples), "--judge", f"{tmp_path}/rule.py:rule", "--output", str(scored)]) == 0
    assert "18 responses scored, 6 could not be scored" in capfd.readouterr().err
    assert run(["select", "best", str(scored), "--output", str(out)]) == 0
    told = capfd.readouterr().err
    assert "kept 6 of 18 responses (33%)" in told and "ignored 6 responses without a score" in told and "N=3 " in told
    assert all(e.responses[0].text.endswith("three") for e in formats.read(out).examples)
    assert run(["select", "best", str(samples), "--output", str(tmp_path / "none.jsonl")]) == 2
    assert "no response has a score" in capfd.readouterr().err


def test_rows_of_several_models_are_compared_by_prompt(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    file, out = tmp_path / "models.jsonl", tmp_path / "out.jsonl"
    rows = [
        {"prompt": f"Say {n}.", "response": f"{model} {n}", "score": score}
        for model, score in (("a", 1), ("b", 2))
        for n in range(3)
    ]
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert run(["select", "pairs", str(file), "--output", str(out)]) == 0
    assert "6 rows with one response each are 3 prompts" in capfd.readouterr().err
    assert [[one.text for one in example.responses] for example in formats.read(out).examples] == [
        [f"b {n}", f"a {n}"] for n in range(3)
    ]
    out.unlink()
    assert run(["select", "best", str(file), "--output", str(out)]) == 0
    assert [example.responses[0].text for example in formats.read(out).examples] == ["b 0", "b 1", "b 2"]
    file.write_text("".join(json.dumps(row) + "\n" for row in rows[:3]))
    assert run(["select", "pairs", str(file), "--output", str(tmp_path / "none.jsonl")]) == 2
    assert "Each prompt has one response" in capfd.readouterr().err


def test_samples_of_several_models_are_one_choice(tmp_path: Path) -> None:
    for model, scores in (("small", (1.0, 2.0)), ("large", (3.0, 0.0))):
        rows = [
            {"prompt": f"Say {n}.", "responses": [{"text": f"{model} {score}", "score": score} for score in scores]}
            for n in range(3)
        ]
        (tmp_path / f"{model}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    files = [str(tmp_path / "small.jsonl"), str(tmp_path / "large.jsonl")]
    assert run(["select", "best", *files, "--output", str(tmp_path / "best.jsonl")]) == 0
    assert [one.responses[0].text for one in formats.read(tmp_path / "best.jsonl").examples] == ["large 3.0"] * 3
