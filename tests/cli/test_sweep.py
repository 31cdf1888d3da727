"""`preftune sweep`: a run for each combination of settings, resumable, and a ranking that reports its uncertainty."""

from __future__ import annotations

import json
import re
import signal
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console

import preftune as module
from preftune.api.sweep import make_trial_folder_name
from preftune.cli.main import run as preftune
from preftune.cli.sweep import Trial, TrialScheduler, plan_trials, run_sweep, split_values
from preftune.errors import UserError
from tests import tiny

QUIET = Console(quiet=True)


@pytest.fixture
def words(tmp_path: Path) -> list[str]:
    """A small DPO run with held-out records."""
    rows = [{"prompt": f"Say {n}", "chosen": "yes", "rejected": "no"} for n in range(12)]
    (tmp_path / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    small = ["prompts_per_step=4", "max_steps=1", "eval_fraction=0.3", "device=cpu", "show_responses=0"]
    return [
        "dpo",
        f"model={tiny.save(tmp_path / 'model')}",
        f"data={tmp_path}/pairs.jsonl",
        f"output={tmp_path}/sweep",
        *small,
    ]


class Commands:
    """Runs each trial in this process, or ends it with the exit code that `codes` has for its folder."""

    def __init__(self, **codes: int) -> None:
        self.codes, self.ran = codes, list[str]()

    def __call__(self, trial: Trial, gpu: str | None) -> Any:
        self.ran.append(trial.folder.name)
        code = self.codes.get(trial.settings["lr"].replace("-", ""))
        code = preftune(trial.words) if code is None else code
        return SimpleNamespace(poll=lambda: code)


@pytest.mark.long
def test_each_combination_is_a_run_and_a_page_compares_them(
    words: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    varied = ["lr=1e-3,1e-2", "method.beta=0.1,0.5"]
    stopped = Commands(**{"1e2": 130})
    assert run_sweep([*words, *varied], QUIET, stopped) == 130
    first = ["lr-1e-3_method.beta-0.1", "lr-1e-3_method.beta-0.5"]
    assert stopped.ran == [*first, "lr-1e-2_method.beta-0.1"], "a stopped run ends the sweep"
    rest = Commands()
    assert run_sweep([*words, *varied], QUIET, rest) == 0
    assert rest.ran == ["lr-1e-2_method.beta-0.1", "lr-1e-2_method.beta-0.5"], "finished runs are not repeated"
    printed = capsys.readouterr().out
    assert "Highest held-out accuracy: " in printed and "cannot be told apart" in printed
    html = (tmp_path / "sweep/comparison.html").read_text()
    assert "Held-out results over these settings" in html and html.count("report.html") == 4
    run = json.loads((tmp_path / "sweep" / first[1] / "run.json").read_text())
    assert run["status"] == "finished" and (run["config"]["lr"], run["config"]["method"]["beta"]) == (1e-3, 0.5)


@pytest.mark.long
def test_losses_are_compared_prompt_by_prompt(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run_sweep(["sft", *words[1:], "lr=1e-9,1e-2"], QUIET, Commands()) == 0
    printed = " ".join(capsys.readouterr().out.split())
    assert re.search(
        r"lr-1e-2, 5\.\d+\. The next one is lr-1e-9, higher by (\S+) \(\S+ to \S+\)\. Its model", printed
    ), printed


@pytest.mark.long
def test_a_run_that_fails_does_not_end_the_others(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    commands = Commands(**{"1": 3})
    assert run_sweep([*words, "lr=1,1e-3"], Console(), commands) == 0 and len(commands.ran) == 2
    assert "lr=1 became unstable" in capsys.readouterr().out


def test_mistakes_of_all_runs_show_before_the_first(words: list[str]) -> None:
    with pytest.raises(UserError, match="no setting has several values"):
        plan_trials(words)
    with pytest.raises(UserError, match="beta"):
        plan_trials([*words, "method.beta=0.1,-1"])
    with pytest.raises(UserError, match="there are none"):
        plan_trials([*(word for word in words if "eval" not in word), "lr=1,2"])


def test_commas_in_brackets_do_not_separate_values_and_a_name_depends_on_its_own_settings() -> None:
    assert split_values("[a,b],[c]") == ["[a,b]", "[c]"] and split_values("{a: 1, b: 2}") == ["{a: 1, b: 2}"]
    assert make_trial_folder_name({"lr": "1e-6"}) == "lr-1e-6"
    names = {make_trial_folder_name({"model": model}) for model in ("runs/a", "runs-a", "x" * 300, "x" * 301)}
    assert len(names) == 4 and all("/" not in name and len(name) < 120 for name in names)


def test_each_gpu_has_one_run_and_a_signal_reaches_them_all(tmp_path: Path) -> None:
    every = [Trial({"lr": str(n)}, tmp_path / str(n), (), None) for n in range(5)]  # type: ignore[arg-type]
    busy, most = dict[str | None, Callable[[], int | None]](), list[int]()

    class Process:
        def __init__(self, gpu: str | None) -> None:
            self.code, self.looks = None, 0
            assert gpu not in busy
            busy[gpu] = self.poll
            self.gpu = gpu
            most.append(len(busy))

        def poll(self) -> int | None:
            self.looks += 1
            if self.looks == 2 and self.code is None:
                self.code = 0
            if self.code is not None:
                del busy[self.gpu]
            return self.code

        def send_signal(self, number: int) -> None:
            self.code = 128 + number

    assert TrialScheduler(QUIET, lambda trial, gpu: Process(gpu)).run(every, ["0", "1"]) == {}
    assert len(most) == 5 and max(most) == 2

    def begin(trial: Trial, gpu: str | None) -> Process:
        process = Process(gpu)
        if gpu == "1":
            signal.raise_signal(signal.SIGTERM)
        return process

    stopped = TrialScheduler(QUIET, begin)
    assert stopped.run(every, ["0", "1"]) == {"lr=0": 143, "lr=1": 143} and stopped.stopped == signal.SIGTERM


@pytest.mark.long
def test_seeds_belong_together(words: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """One row for each setting: the mean over seeds, with the interval of Student's t, and the difference seed by seed."""
    assert run_sweep([*words, "seed=1,2,3", "lr=1e-3,1e-1"], QUIET, Commands()) == 0
    printed = " ".join(capsys.readouterr().out.split())
    assert "mean over 3 seeds: lr=" in printed and "seed" not in printed.partition("held-out")[0]
    assert "Held-out results over these settings" in (tmp_path / "sweep/comparison.html").read_text()


@pytest.mark.long
def test_from_python_an_own_loss_is_tried_over_seeds(words: list[str], tmp_path: Path) -> None:
    def sharp(chosen: Any, rejected: Any, beta: float, sharpness: float = 1.0) -> Any:
        return sharpness * (beta * (chosen - rejected) - 1) ** 2

    small = {
        "model": tmp_path / "model",
        "data": tmp_path / "pairs.jsonl",
        "device": "cpu",
        "show_responses": 0,
        "max_steps": 1,
    }
    vary = {"seed": [1, 2], "method.sharpness": [1.0, 4.0]}
    tried = module.sweep(
        "dpo", vary=vary, output=tmp_path / "py", loss=sharp, eval_fraction=0.3, prompts_per_step=4, **small
    )
    assert [run.config["method"]["sharpness"] for run in tried.runs] == [1.0, 4.0, 1.0, 4.0]
    first, second = tried.rows()
    assert {first["settings"], second["settings"]} == {"method.sharpness=1.0", "method.sharpness=4.0"}
    assert {first["method.sharpness"], second["method.sharpness"]} == {1.0, 4.0} and "seed" not in first
    assert "above_best" in second and "above_best" not in first and "<svg" in tried._repr_html_()
    with pytest.raises(UserError, match="held-out records"):
        module.sweep("dpo", vary=vary, output=tmp_path / "py", **small)
