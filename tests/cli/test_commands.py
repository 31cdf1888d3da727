"""Options and arguments written as settings."""

from __future__ import annotations

import zipfile
from pathlib import Path
from typing import Annotated, Any

import hatchling.build
import pytest
import typer

import preftune
from preftune.cli.common.commands import CommandGroup
from preftune.cli.main import resolve_arguments, run
from preftune.errors import UserError

app = CommandGroup()
calls: list[dict[str, Any]] = []


@app.command()
def ask(
    model: Annotated[str, typer.Argument(metavar="MODEL")],
    files: Annotated[list[str], typer.Argument(metavar="DATA...")],
    n: Annotated[int, typer.Option("-n", min=1)] = 8,
    top_p: float = 1.0,
    stop: list[str] | None = None,
    as_judge: Annotated[bool, typer.Option("--as-judge")] = False,
    limit: int | None = None,
) -> None:
    calls.append({name: value for name, value in locals().items() if value != DEFAULTS.get(name, ())})


DEFAULTS = {"n": 8, "top_p": 1.0, "stop": None, "as_judge": False, "limit": None}


def given(words: list[str]) -> dict[str, Any]:
    calls.clear()
    app(words, standalone_mode=False)
    return calls[0]


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["m", "a", "b", "-n4", "--top-p", "0.5"], {"model": "m", "files": ["a", "b"], "n": 4, "top_p": 0.5}),
        (["m", "a", "n=4", "top_p=0.5", "limit=3"], {"model": "m", "files": ["a"], "n": 4, "top_p": 0.5, "limit": 3}),
        (["model=m", "data=[a, b=c]", "limit=null"], {"model": "m", "files": ["a", "b=c"]}),
        (["a", "b", "--model", "m", "--top_p=0.5"], {"model": "m", "files": ["a", "b"], "top_p": 0.5}),
        (["m", "a", "as_judge=true"], {"model": "m", "files": ["a"], "as_judge": True}),
        (["m", "a", "--as-judge=false"], {"model": "m", "files": ["a"]}),
        (["m", "a", "--as_judge", "stop=[x, y]"], {"model": "m", "files": ["a"], "as_judge": True, "stop": ["x", "y"]}),
        (
            ["m", "a", "--stop", "n=1", "--stop", "--top_p", "b"],
            {"model": "m", "files": ["a", "b"], "stop": ["n=1", "--top_p"]},
        ),
        (
            ["m", "n=9", "lr=1.jsonl", "runs/n=3/final"],
            {"model": "m", "files": ["n=9", "lr=1.jsonl", "runs/n=3/final"]},
        ),
        (["m", "--", "n=4", "--x"], {"model": "m", "files": ["n=4", "--x"]}),
    ],
)
def test_settings_and_flags_say_the_same(
    words: list[str], expected: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("n=9").touch()  # a file that is there is a file
    assert given(words) == expected


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["m", "a", "top_q=1"], "No such option: --top-q"),
        (["m", "a", "n=0"], "Invalid value for '-n'"),
        (["m", "a", "as_judge=perhaps"], "Invalid value for '--as-judge'"),
        (["data=a"], "MODEL"),
        (["a", "--model"], "MODEL"),
        (["m", "a", "n=1", "n=2"], "`n` is given twice"),
        (["m", "data=[a"], "this is no list"),
    ],
)
def test_mistakes(words: list[str], says: str) -> None:
    with pytest.raises(Exception) as caught:
        given(words)
    assert says in (str(caught.value) if isinstance(caught.value, UserError) else caught.value.format_message())  # type: ignore[attr-defined]


# ---- `preftune recipes` and what a wheel brings: the recipes work without a clone


ROOT = Path(__file__).resolve().parents[2]
RECIPES = {path.name for path in (ROOT / "recipes").iterdir() if path.is_file()}


def test_the_recipes_of_a_wheel_are_written_and_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(ROOT)
    wheel = tmp_path / hatchling.build.build_wheel(str(tmp_path))
    with zipfile.ZipFile(wheel) as files:
        files.extractall(tmp_path / "installed")
    monkeypatch.setattr(preftune, "__file__", str(tmp_path / "installed" / "preftune" / "__init__.py"))
    monkeypatch.chdir(tmp_path)
    assert run(["recipes"]) == 0 and f"{len(RECIPES)} files" in capsys.readouterr().out
    assert {path.name for path in Path("recipes").iterdir()} == RECIPES
    assert resolve_arguments(["recipes/dpo.yaml"])[0] == "dpo"


def test_in_a_clone_they_are_copied_and_nothing_is_overwritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert run(["train", "recipes/dpo.yaml"]) == 2 and "preftune recipes" in capsys.readouterr().err
    assert run(["recipes", "mine"]) == 0 and {path.name for path in Path("mine").iterdir()} == RECIPES
    (tmp_path / "mine" / "dpo.yaml").write_text("changed")
    assert run(["recipes", "mine"]) == 2 and "exists already" in capsys.readouterr().err
    assert (tmp_path / "mine" / "dpo.yaml").read_text() == "changed"
