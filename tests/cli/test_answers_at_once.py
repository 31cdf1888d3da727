"""Commands report a missing model, unusable data or another command's file before PyTorch is imported."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from preftune.cli.main import run
from preftune.config.missing import check_paths_exist

MISTAKES = {
    "chat runs/gone/final": "runs/gone/final: no such model",
    "chat smollm2 gone": "gone: no such model",
    "serve gone": "gone: no such model",
    "export gone --output x": "gone: no such model",
    "compare smollm2 gone --prompts prompts.jsonl": "gone: no such model",
    "compare smollm2 smollm2 --prompts prompt.jsonl": "Did you mean prompts.jsonl?",
    "train dpo model=smollm2 data=answers.csv output=runs/x": "choose a method that takes these: sft",
    "train dpo model=smollm2 data=notes.csv output=runs/x": "unknown format with the columns",
    "check sft model=smollm2 data=prompts.jsonl output=runs/x": "the rows are prompts without responses",
    "run dpo.yaml": "Run preftune train dpo.yaml",
    "run mine.yaml": "Run preftune train METHOD mine.yaml",
}


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "prompts.jsonl").write_text('{"prompt": "Hi"}\n')
    (tmp_path / "answers.csv").write_text("prompt,response\nHi,Hello!\n")
    (tmp_path / "notes.csv").write_text("day,weather\n1,sun\n")
    (tmp_path / "mine.yaml").write_text("model: smollm2\ndata: prompts.jsonl\noutput: runs/x\nlr: 1e-5\n")
    (tmp_path / "dpo.yaml").write_text("use: dpo\n" + (tmp_path / "mine.yaml").read_text())
    return tmp_path


@pytest.mark.parametrize("words", MISTAKES)
def test_one_line_says_what_is_missing(words: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert run(words.split()) == 2
    assert MISTAKES[words] in capfd.readouterr().err


def test_pytorch_is_not_loaded_for_it(folder: Path) -> None:
    code = f"import sys\nfrom preftune.cli.main import run\nfor words in {list(MISTAKES)!r}: run(words.split())\nprint('torch' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, cwd=folder)
    assert done.stdout.splitlines()[-1] == "False", done.stderr


def test_a_model_behind_an_api_may_be_called_like_a_file() -> None:
    check_paths_exist(model=["http://127.0.0.1:8080/v1#qwen.gguf"])
