"""Common typing mistakes get a one-line error with a fix, before PyTorch is imported."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import preftune
from preftune.cli.main import run
from tests import tiny
from tests.data.packing.test_templates import STRICT

RUN = ["train", "dpo", "model=smollm2", "data=pairs.jsonl", "output=runs/x"]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pairs.jsonl").write_text('{"prompt": "Hi", "chosen": "Hello!", "rejected": "Go."}\n')
    (tmp_path / "prompts.jsonl").write_text('{"prompt": "Hi"}\n')
    return tmp_path


MISTAKES = {
    "data show pair.jsonl": "Did you mean pairs.jsonl?",
    "data pairs.jsonl": "Did you mean `preftune data show pairs.jsonl`?",
    "train dpo pairs.jsonl": "write data=pairs.jsonl",
    "quickstart pairs.jsonl": "write data=pairs.jsonl",
    "train dpo model = smollm2": "Write settings without them: key=value",
    "train dpo model=runs/gone/final data=pairs.jsonl output=runs/x": "no such model: runs/gone/final",
    "train dpo model=smollm2 data=pairs.jsonl output=pairs.jsonl": "pairs.jsonl is a file, and a run needs a folder",
    "evaluate smollm2 pair.jsonl": "Did you mean pairs.jsonl?",
    "evaluate runs/gone/final pairs.jsonl": "runs/gone/final: no such model",
    "sample gone --prompts prompts.jsonl --output samples.jsonl": "gone: no such model",
    "score pair.jsonl --judge length --output scored.jsonl": "Did you mean pairs.jsonl?",
    "feedback add prompts.jsonl": "preftune feedback generate FILE --model MODEL",
    "feedback report pairs.jsonl": "file is not a database",
}


@pytest.mark.parametrize("words", MISTAKES)
def test_a_mistake_is_answered_in_one_line(words: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert run(words.split()) == 2
    (line,) = capfd.readouterr().err.splitlines()
    assert MISTAKES[words] in line


def test_mistakes_are_found_without_pytorch(folder: Path) -> None:
    code = f"import sys\nfrom preftune.cli.main import run\nfor words in {list(MISTAKES)!r}: run(words.split())\nprint('torch' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, cwd=folder)
    assert done.stdout.splitlines()[-1] == "False", done.stderr


@pytest.mark.parametrize(
    ("words", "shown"),
    [("help", "COMMAND"), ("help data", "preftune data"), ("version", "preftune 0."), ("-v", "preftune 0.")],
)
def test_other_ways_to_ask_for_help(words: str, shown: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert run(words.split()) == 0
    assert shown in capfd.readouterr().out


def test_a_folder_in_which_nobody_may_write_is_refused(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("os.access", lambda path, mode: False)
    assert run(RUN) == 2
    assert "output=runs/x': you may not write there" in capfd.readouterr().err


@pytest.mark.parametrize("group", ["data", "runs", "select", "feedback"])
def test_a_group_of_commands_alone_shows_its_help(group: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert run([group]) == 2
    shown = capfd.readouterr()
    assert f"preftune {group}" in shown.out + shown.err and "preftune: " not in shown.err


# ---- a row that the model's chat template rejects does not abort a command


@pytest.fixture
def model(tmp_path: Path) -> str:
    """A model whose chat template takes no system turn."""
    folder = tiny.save(tmp_path / "model")
    strict = tiny.tokenizer(template=STRICT)
    strict.save_pretrained(folder)
    return str(folder)


@pytest.fixture
def pairs(tmp_path: Path) -> str:
    user, system = {"role": "user", "content": "Hi"}, {"role": "system", "content": "Be brief."}
    rows = [
        {"prompt": prompt, "chosen": "Yes.", "rejected": "No no."} for prompt in ([user], [system, user], [user, user])
    ]
    path = tmp_path / "pairs.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


@pytest.mark.parametrize(("more", "kept"), [((), 1), (("--system", "join"), 2)])
def test_sample_and_evaluate_drop_it_and_join_system_turns(
    more: tuple[str, ...], kept: int, model: str, pairs: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    sampled = [
        "sample",
        model,
        "--prompts",
        pairs,
        "--output",
        str(tmp_path / "s.jsonl"),
        "-n",
        "1",
        "--max-new-tokens",
        "4",
        *more,
    ]
    assert run(sampled) == 2 and "the chat template refuses turn" in capfd.readouterr().err
    assert run([*sampled, "--on-error", "skip"]) == 0
    assert len((tmp_path / "s.jsonl").read_text().splitlines()) == kept
    assert f"{3 - kept} of 3 prompts are left out" in capfd.readouterr().err
    figures = tmp_path / "figures.json"
    assert run(["evaluate", model, pairs, "--on-error", "skip", "--output", str(figures), *more]) == 0
    assert json.loads(figures.read_text())["data"]["dropped"] == {"template_refused": 3 - kept}


@pytest.mark.parametrize(("system", "kept"), [("keep", 1), ("join", 2)])
def test_python_joins_system_turns_too(system: Any, kept: int, model: str, pairs: str) -> None:
    options: dict[str, Any] = {"system": system, "on_error": "skip"}
    assert len(preftune.sample(model, pairs, n=1, max_new_tokens=4, **options)) == kept
    assert len(preftune.evaluate(model, pairs, **options).records.examples) == kept
    assert len(preftune.sample(preftune.load_policy(model), pairs, n=1, max_new_tokens=4, **options)) == kept


def test_score_leaves_its_responses_without_a_score(
    model: str, pairs: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    from preftune.models import load
    from preftune.models.open import open_reward_model
    from preftune.models.save import save_model

    save_model(
        open_reward_model(model, new_head="random"), load.load_tokenizer(load.locate_model(model)), tmp_path / "reward"
    )
    assert run(["score", pairs, "--judge", str(tmp_path / "reward"), "--output", str(tmp_path / "scored.jsonl")]) == 0
    assert "4 responses scored, 2 could not be scored" in capfd.readouterr().err
