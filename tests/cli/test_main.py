"""The command line: argument parsing, exit codes and one-line errors. What the commands do is tested with their packages."""

from __future__ import annotations

import errno
import json
import os
import re
import signal
import subprocess
import sys
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import Mock

import pytest
from pydantic import Field
from typer.main import get_command

from preftune import __main__ as program
from preftune import methods
from preftune.cli import main as cli
from preftune.cli.common.console import print_error
from preftune.config.file import Section
from preftune.errors import NonFiniteError, UserError
from preftune.utils.signals import Stopped


class Options(Section):
    """Options of the made-up method."""

    beta: float = Field(0.1, gt=0, description="Strength.")


PAIRS = replace(methods.METHODS["sft"], name="pairs", options=Options, defaults={"lr": 5e-7}, aliases=())
WORDS = ["pairs", "model=owner/m", "data=owner/d", "output=o"]


@pytest.fixture(autouse=True)
def _one_method(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(methods, "METHODS", {"pairs": PAIRS}, raising=False)
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Replace a module's function by a fake, and return the list of its calls."""

    def install(module: str, name: str, result: Any) -> list[tuple[Any, ...]]:
        calls: list[tuple[Any, ...]] = []

        def function(*arguments: Any) -> Any:
            calls.append(arguments)
            if isinstance(result, BaseException):
                raise result
            return result

        stand_in = ModuleType(module)
        setattr(stand_in, name, function)
        monkeypatch.setitem(sys.modules, module, stand_in)
        package, _, own_name = module.rpartition(".")
        monkeypatch.setattr(import_module(package), own_name, stand_in, raising=False)
        return calls

    return install


def error_of(capsys: pytest.CaptureFixture[str], *words: str, code: int = 2) -> str:
    assert cli.run(words) == code
    out, err = capsys.readouterr()
    assert out == "" and err.count("\n") == 1 and err.startswith("preftune: ")
    return err.removeprefix("preftune: ").strip()


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["dpo", "lr=1"], ("dpo", None, ["lr=1"])),
        (["lr=1", "dpo", "method.beta=2"], ("dpo", None, ["lr=1", "method.beta=2"])),
        (["dpo", "c.yaml"], ("dpo", "c.yaml", [])),
        (["c.yaml", "output=a/b.yaml"], ("dpo", "c.yaml", ["output=a/b.yaml"])),
        (["./c", "data=[a, b=c]"], ("dpo", "./c", ["data=[a, b=c]"])),
        (["dpo", "--lr", "1", "--model=m", "--lora-r", "-1"], ("dpo", None, ["--lr=1", "--model=m", "--lora-r=-1"])),
        (["--flag", "--lr", "1", "dpo", "--other"], ("dpo", None, ["--flag", "--lr=1", "--other"])),
        (["--flag", "pairs", "lr=1"], ("pairs", None, ["--flag", "lr=1"])),
        (["--use", "dpo", "--lr", "1"], ("dpo", None, ["--use=dpo", "--lr=1"])),
    ],
)
def test_words_are_told_apart(words: list[str], expected: tuple[str, str | None, list[str]]) -> None:
    for name in ("c.yaml", "c"):
        Path(name).write_text("use: dpo\n")
    name, path, overrides = cli.parse_arguments(words)
    assert (name, path, overrides) == (expected[0], expected[1] and Path(expected[1]), expected[2])


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["dpo", "sft"], "there are two methods: dpo and sft"),
        (["a.yaml", "b.yml"], "there are two config files: a.yaml and b.yml"),
        ([], "the method is missing"),
        (
            ["none.yaml"],
            "none.yaml: the method is missing. Give one (`preftune methods` lists them), or write `use: METHOD` in none.yaml.",
        ),
        (["sft", "c.yaml"], "c.yaml: the config has `use: dpo`, but the command has sft"),
        (["absent.yaml"], "absent.yaml: there is no such file"),
    ],
)
def test_words_that_contradict(words: list[str], line: str) -> None:
    Path("c.yaml").write_text("use: dpo\n")
    Path("none.yaml").write_text("seed: 1\n")
    with pytest.raises(UserError) as caught:
        cli.parse_arguments(words)
    assert str(caught.value).startswith(line)


def test_train_hands_over_the_resolved_config_and_a_signal_gives_the_exit_code(
    fake: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    calls = fake("preftune.training.prepared", "train_run", Stopped(signal.SIGINT, "Step 3 is saved"))
    Path("c.yaml").write_text("use: pairs\nmodel: owner/m\ndata: owner/d\noutput: o\nmethod:\n  beta: 0.5\n")
    assert cli.run(["train", "c.yaml", "seed=7"]) == 130
    first, last = capsys.readouterr().err.splitlines()
    assert (first, last) == (
        "pairs: owner/m learns from owner/d. Output: o",
        "Step 3 is saved. Run the same command again to continue.",
    )
    ((name, config, _console),) = calls
    assert (name, config.use, config.seed, config.method.beta, config.lr) == ("pairs", "pairs", 7, 0.5, 5e-7)


@pytest.mark.parametrize(("passed", "code"), [(True, 0), (False, 2)])
def test_check_says_by_its_exit_code_whether_it_passed(fake: Any, passed: bool, code: int) -> None:
    calls = fake("preftune.training.prepared", "check_run", passed)
    assert cli.run(["check", *WORDS]) == code
    assert calls[0][0] == "pairs" and calls[0][1].model == "owner/m"


def test_the_other_commands_reach_their_rooms(fake: Any, capsys: pytest.CaptureFixture[str]) -> None:
    started = fake("preftune.quickstart.run", "run_quickstart", None)
    fake("preftune.hub.huggingface", "require_model", None)
    talked = fake("preftune.cli.conversation", "chat", None)
    written = fake("preftune.evaluation.reports.page", "write_run_report", Path("runs/x/report.html"))
    commands = "quickstart --output q", "chat smollm2", "report runs/x"
    assert [cli.run(command.split()) for command in commands] == [0] * 3
    assert (started[0][0].output, talked[0][0], written) == ("q", ["smollm2"], [(Path("runs/x"),)])
    assert capsys.readouterr().out == "runs/x/report.html\n"


@pytest.mark.parametrize(
    ("error", "code", "line"),
    [
        (UserError("bad row", where="a.jsonl:3", fix="Mend it."), 2, "a.jsonl:3: bad row. Mend it."),
        (NonFiniteError("4 steps gave\nnon-finite numbers"), 3, "4 steps gave non-finite numbers"),
        (
            PermissionError(errno.EACCES, "Permission denied", "/o/run.json"),
            2,
            "/o/run.json: Permission denied. Check its permissions.",
        ),
        (OSError(errno.ENOSPC, "No space left on device"), 2, "No space left on device. Free some disk space"),
        (OSError(errno.EFBIG, "File too large", "o/final"), 2, "o/final: File too large. Raise the file size limit"),
        (RuntimeError("DefaultCPUAllocator: can't allocate memory"), 2, "out of memory. Lower tokens_per_microbatch"),
    ],
)
def test_what_a_user_can_mend_is_one_line(
    fake: Any, capsys: pytest.CaptureFixture[str], error: Exception, code: int, line: str
) -> None:
    fake("preftune.training.prepared", "check_run", error)
    assert error_of(capsys, "check", *WORDS, code=code).startswith(line)


@pytest.mark.parametrize("error", [ValueError("bug"), OSError(errno.EBADF, "Bad file descriptor"), AssertionError()])
def test_a_bug_traces_back(fake: Any, error: Exception) -> None:
    fake("preftune.training.prepared", "train_run", error)
    with pytest.raises(type(error)):
        cli.run(["train", *WORDS])


@pytest.mark.parametrize(("ends", "code"), [({"return_value": 2}, 2), ({"side_effect": KeyboardInterrupt}, 130)])
def test_the_program_ends_with_the_exit_code_of_its_command(
    ends: dict[str, Any], code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("unblock_sigint", "set_up_pytorch", "preload_allocator"):
        monkeypatch.setattr(program, name, lambda: None)
    monkeypatch.setattr(cli, "run", Mock(**ends))
    with pytest.raises(SystemExit) as ended:
        program.main()
    assert ended.value.code == code


def test_ctrl_c_is_130(fake: Any) -> None:
    fake("preftune.training.prepared", "train_run", KeyboardInterrupt())
    assert cli.run(["train", *WORDS]) == 130


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["pairs"], "No such command 'pairs'. Did you mean `preftune train pairs`?"),
        (["trian"], "No such command 'trian'. Did you mean 'train'? See `preftune --help`."),
        (["train", "--lr", "3"], "the method is missing. Give one (`preftune methods` lists them)."),
        (
            ["train", *WORDS, "--learning-rate", "fast"],
            "override '--learning-rate=fast': `lr` must be auto or a number, not the text 'fast'",
        ),
        (["chat", "m", "seeed=1"], "No such option: --seeed. Did you mean --seed? See `preftune chat --help`."),
        (
            ["score", "data=gone.jsonl", "judge=length", "output=o.jsonl"],
            "gone.jsonl: no such file or directory. Check the path",
        ),
        (["report"], "Missing argument 'RUN...'. See `preftune report --help`."),
        (["train", "pair", "model=m"], "there is no method 'pair'. Did you mean pairs?"),
        (["train", *WORDS, "lr=fast"], "override 'lr=fast': `lr` must be auto or a number, not the text 'fast'"),
        (["train", *WORDS, "bta=1"], "override 'bta=1': unknown key `bta`. Did you mean `method.beta`?"),
        (["check", "pairs", "gone.yaml"], "gone.yaml: there is no such file"),
    ],
)
def test_mistakes_on_the_command_line(capsys: pytest.CaptureFixture[str], words: list[str], line: str) -> None:
    assert error_of(capsys, *words) == line


def test_a_long_message_is_not_folded_and_its_brackets_are_kept(capsys: pytest.CaptureFixture[str]) -> None:
    print_error("a [red]word[/red] " * 40)
    assert capsys.readouterr().err == "preftune: " + ("a [red]word[/red] " * 40).strip() + "\n"


def test_config_prints_template_resolved_and_schema(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["config", "pairs"]) == 0
    template = capsys.readouterr().out
    assert "lr: 5e-07\n" in template and "  # Strength. (number)\n  beta: 0.1\n" in template
    assert cli.run(["config", *WORDS, "method.beta=2"]) == 0
    assert "use: pairs\nmodel: owner/m\n" in (resolved := capsys.readouterr().out) and "  beta: 2.0\n" in resolved
    assert cli.run(["config", "pairs", "--json-schema"]) == 0
    assert json.loads(capsys.readouterr().out)["properties"]["lr"]["default"] == 5e-7


def test_help_of_every_command_has_examples(capsys: pytest.CaptureFixture[str]) -> None:
    names = get_command(cli.app).commands  # type: ignore[attr-defined]
    assert {"train", "check", "config", "methods", "data", "quickstart", "chat", "report"} <= set(names)
    for name in set(names) - {"feedback"}:
        assert cli.run([name, "--help"]) == 0
        assert f"preftune {name}" in capsys.readouterr().out.split("Examples")[1]


def test_help_of_a_method_lists_the_settings_that_matter(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["train", "pairs", "--help"]) == 0
    shown = capsys.readouterr().out
    assert re.search(r"^  lr +5e-07 +Peak learning rate, or auto to choose one", shown, re.MULTILINE)
    assert "method.beta" in shown and "clip_norm" not in shown and shown.count("\n") < 30
    assert "preftune config pairs" in shown


def test_no_words_print_the_help_and_version_the_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run([]) == 0
    assert "quickstart" in capsys.readouterr().out
    assert cli.run(["--version"]) == 0
    assert capsys.readouterr().out.startswith("preftune ")


def test_the_module_runs_as_a_command_and_its_errors_stay_off_stdout() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "preftune", "train", "model=m"],
        capture_output=True,
        text=True,
        env={**os.environ, "NO_COLOR": "1"},
    )
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr == "preftune: the method is missing. Give one (`preftune methods` lists them).\n"


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full")
def test_a_full_disk_under_stdout_is_one_line() -> None:
    with open("/dev/full", "w") as full:
        done = subprocess.run(
            [sys.executable, "-m", "preftune", "--version"], stdout=full, stderr=subprocess.PIPE, text=True
        )
    assert done.returncode == 2
    assert done.stderr.splitlines()[0].endswith(
        "No space left on device. Free some disk space and run the same command again."
    )
