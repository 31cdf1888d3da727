"""A gold judge for a run that is over: its figures are those of the checkpoints' policies, which can be enumerated here."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from preftune.cli.main import run
from preftune.data.records import Example, Message, Response
from preftune.judges.rules import bind_rule
from tests.training import runs
from tests.training.online import toy

LENGTH = 2


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run of three steps that learns a proxy, with a checkpoint after each."""
    folder = toy.place(tmp_path_factory.mktemp("toy"))
    toy.train(
        folder, folder / "run", "rloo", judge=f"{folder}/judges.py:proxy", epochs=3, lr=3e-3, save_every=1, keep_checkpoints=9,
        **{"rollout.max_new_tokens": LENGTH, "rollout.n": 32, "method.kl": 0, "schedule": "constant", "min_lr_ratio": 0.1},
    )  # fmt: skip
    return folder


def expected_gold(folder: Path, model: Path) -> float:
    """The gold score of all responses, weighted with their probability under plain transformers."""
    judge, words = bind_rule(f"{folder}/judges.py:gold", {}).judge, toy.tokenizer()
    every = toy.responses(LENGTH)
    texts = tuple(Response(words.decode(one, skip_special_tokens=True)) for one in every)
    scores = np.array(judge([Example((Message("user", prompt),), texts) for prompt in toy.PROMPTS]), dtype=float)
    return float((toy.exact(model).of(LENGTH).numpy() * scores).sum(1).mean())


@pytest.mark.long
def test_checkpoints_are_judged_and_the_best_is_written(
    place: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = [
        "overoptimisation",
        str(place / "run"),
        "--gold",
        f"{place}/judges.py:gold",
        "-n",
        "600",
        "--output",
        str(tmp_path / "o.html"),
    ]
    assert run([*words, "--best", str(tmp_path / "best")]) == 0
    found, shown = json.loads((tmp_path / "o.json").read_text()), capsys.readouterr().out
    assert found["steps"] == [0, 1, 2, 3] and found["distance"][0] == 0 and found["distance"][-1] > 0.1
    assert "too few points" in shown and f"Model of step {found['steps'][int(np.argmax(found['gold']))]:.0f}" in shown
    start, best = expected_gold(place, place / "model"), expected_gold(place, tmp_path / "best")
    assert best > start + 0.05
    assert max(found["gold"]) == pytest.approx(best - start, abs=0.1)
    assert run(words) == 0, "a second time: everything is there already"
    assert json.loads((tmp_path / "o.json").read_text()) == found


@pytest.mark.long
def test_another_method_from_the_same_start_is_judged_beside_it(
    place: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rows = [
        {"messages": [{"role": "user", "content": prompt}], "chosen": "a", "rejected": "b"} for prompt in toy.PROMPTS
    ]
    (tmp_path / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    settings = {
        "model": place / "model",
        "data": tmp_path / "pairs.jsonl",
        "output": tmp_path / "dpo",
        "eval_fraction": 0,
    }
    settings |= {
        "epochs": 3,
        "lr": 1e-2,
        "schedule": "constant",
        "precision": "fp32",
        "save_every": 1,
        "keep_checkpoints": 9,
    }
    assert runs.train(["dpo", *(f"{key}={value}" for key, value in settings.items())]) == 0
    words = [
        "overoptimisation",
        str(place / "run"),
        "--gold",
        f"{place}/judges.py:gold",
        "-n",
        "600",
        "--output",
        str(tmp_path / "o.html"),
    ]
    assert run([*words, "--beside", str(tmp_path / "dpo")]) == 0
    other = json.loads((tmp_path / "o.json").read_text())["beside"]["dpo"]
    assert other["steps"] == [0, 1, 2, 3]
    gained = expected_gold(place, tmp_path / "dpo" / "final") - expected_gold(place, place / "model")
    assert gained > 0.05
    assert other["gold"][-1] == pytest.approx(gained, abs=0.1)
    assert "dpo" in (tmp_path / "o.html").read_text() and "At a KL of" in capsys.readouterr().out
    assert run([*words, "--beside", str(tmp_path)]) == 2


def test_a_run_without_a_judge_is_refused_with_another_way(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "run.json").write_text("{}")
    assert run(["overoptimisation", str(tmp_path), "--gold", "length"]) == 2
    assert run(["overoptimisation", str(tmp_path)]) == 2
    assert "--gold JUDGE" in capsys.readouterr().err
