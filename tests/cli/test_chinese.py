"""Commands print Chinese in a Chinese locale, and otherwise behave the same."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from rich.cells import cell_len

from preftune.cli import main
from preftune.language import translate_for_terminal
from tests import tiny
from tests.catalogue import helps

CHINESE = re.compile("[\u4e00-\u9fff]")


@pytest.fixture(autouse=True)
def _terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("LC_ALL", "LC_MESSAGES"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("LANG", "zh_CN.UTF-8")


def test_help_is_translated() -> None:
    """Names such as DPO are not translated."""
    assert [
        text
        for text in helps()
        if not CHINESE.search(said := translate_for_terminal(text)) and re.search("[a-z] [a-z]", said)
    ] == []


def test_an_error_on_the_terminal_names_place_mistake_and_fix(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    words = ["train", "dpo", "model=smollm2", "data=sample:hh_pairs", "output=out", "learning_rat=1"]
    assert main.run(words) == 2
    assert (
        capsys.readouterr().err
        == "preftune: 设置 'learning_rat=1': 没有 `learning_rat` 这个配置项。是不是想写 `lr`？\n"
    )
    monkeypatch.setenv("LANG", "de_DE.UTF-8")
    assert main.run(words) == 2
    assert (
        capsys.readouterr().err
        == "preftune: override 'learning_rat=1': unknown key `learning_rat`. Did you mean `lr`?\n"
    )


def test_a_table_is_described(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    (tmp_path / "votes.csv").write_text("问题,好的回答,差的回答\nWhy?,So.,No.\n")
    assert main.run(["data", "show", str(tmp_path / "votes.csv")]) == 0
    said = capsys.readouterr().out
    assert "用到的列：prompt <- 问题" in said and "Columns" not in said


def test_what_programs_read_stays_english(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["config", "dpo", "--json-schema"]) == 0
    assert not CHINESE.search(capsys.readouterr().out)


def test_a_config_file_is_explained_and_loads(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert main.run(["config", "dpo"]) == 0
    text = capsys.readouterr().out
    assert "训练" in text and re.findall(r"(?:\b[a-z]+ ){2,}[a-z]+", re.sub("`[^`]*`", "", text)) == []
    values = {
        "model:  # 必填": "model: m",
        "data:  # 必填": "data:",
        "path:  # 必填": "path: d.jsonl",
        "output:  # 必填": "output: o",
    }
    for empty, given in values.items():
        text = text.replace(empty, given, 1)
    (tmp_path / "dpo.yaml").write_text(text, encoding="utf-8")
    assert main.run(["config", str(tmp_path / "dpo.yaml")]) == 0
    assert "beta: 0.1" in capsys.readouterr().out


def test_methods_can_be_read_in_80_columns(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert main.run(["methods"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert max(map(cell_len, lines)) <= 80 and not any("…" in line for line in lines)
    assert any(re.match("dpo  +DPO：直接用偏好对训练策略", line) for line in lines)


@pytest.mark.long
def test_results_are_chinese(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """No three English words in a row are left, from the check to the comparison."""
    model, pairs = str(tiny.save(tmp_path / "model")), tmp_path / "pairs.jsonl"
    rows = [{"prompt": f"{n} 加 1 等于几？", "chosen": f"等于 {n + 1}。", "rejected": "不知道"} for n in range(8)]
    pairs.write_text("".join(json.dumps(row) + "\n" for row in rows))
    run = [
        "dpo",
        f"model={model}",
        f"data={pairs}",
        f"output={tmp_path / 'run'}",
        "eval_fraction=0.25",
        "max_steps=1",
        "ability_test=false",
    ]
    capsys.readouterr()
    for words in (
        ["data", "show", str(pairs)],
        ["plan", *run],
        ["train", *run],
        ["evaluate", str(tmp_path / "run" / "final"), str(pairs), "--reference", model, "--eval-fraction", "0.25"],
        [
            "compare",
            model,
            str(tmp_path / "run" / "final"),
            "--prompts",
            str(pairs),
            "--judge",
            "length",
            "--max-new-tokens",
            "3",
            "--output",
            str(tmp_path / "compared"),
        ],
        ["runs", "list", "--runs", str(tmp_path)],
    ):
        assert main.run(words) == 0
        said = "".join(capsys.readouterr())
        assert (
            CHINESE.search(said) and re.findall(r"(?:\b[A-Za-z]+ ){2,}[a-z]+\b", said.replace(str(tmp_path), "")) == []
        ), words
