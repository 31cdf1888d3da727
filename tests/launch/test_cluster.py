"""Runs whose processes Ray places: all on one machine, and one that dies."""

from __future__ import annotations

import io
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console

from preftune.cli.common.arguments import resolve_arguments
from preftune.errors import UserError
from preftune.launch import cluster
from tests import tiny
from tests.test_architecture import ROOT
from tests.training.prompted import RULE

# --- how a run ends, without Ray ------------------------------------------------------------------------------------------------


class Ended:
    """Processes that have ended in some way, and the signals that they are sent."""

    def __init__(self, trainers: list[list[Any]], server: list[str] | None = None) -> None:
        self.sent: list[int] = []
        self.text = io.StringIO()
        place = SimpleNamespace(stop=SimpleNamespace(remote=self.sent.append))
        ray = SimpleNamespace(
            get=lambda one: one, exceptions=SimpleNamespace(RayError=LookupError, RayTaskError=KeyError)
        )
        run = cluster._ClusterRun(ray, Console(file=self.text, width=200), [place] * len(trainers), [])
        for number, lines in enumerate(trainers):
            run._follow(f"Trainer {number + 1}", True, iter(lines))
        if server is not None:
            run._follow("The server", False, iter(server))
        self.run = run

    def wait(self, requested: int | None = None) -> tuple[int, str]:
        return self.run.wait(SimpleNamespace(requested=requested)), self.text.getvalue()  # type: ignore[arg-type]


def test_how_a_run_ends() -> None:
    assert Ended([["step 1\n", 0], [0]]).wait() == (0, "step 1\n")
    assert Ended([["Saved.\n", 143], [143]]).wait(signal.SIGINT) == (130, "Saved.\n")
    assert Ended([["data: no such file\n", 2], [2]]).wait() == (2, "data: no such file\n"), "it has said why"
    again = "Run the same command again to continue.\n"
    assert Ended([[137], [1]]).wait() == (1, f"Trainer 1 was killed by SIGKILL. {again}")
    assert Ended([[1], [137]]).wait() == (1, f"Trainer 2 was killed by SIGKILL. {again}"), "whoever is heard of first"
    assert Ended([[0], []]).wait() == (1, f"Trainer 2 was lost with its machine. {again}")


def test_processes_that_share_texts_come_in_whole_groups() -> None:
    words = ["sft", "model=m", "data=d", "output=o", "sequence_parallel=2", "cluster.trainers="]
    assert resolve_arguments([*words[:-1], f"{words[-1]}4"])[1].cluster.trainers == 4
    with pytest.raises(UserError, match=r"`trainers` must be a multiple of `sequence_parallel` \(2\)"):
        resolve_arguments([*words[:-1], f"{words[-1]}3"])


def test_trainers_that_wait_for_a_dead_server_are_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "GRACE_SECONDS", 0.3)
    one = Ended([], server=["no memory left"])
    one.run.trainers = [SimpleNamespace(stop=SimpleNamespace(remote=one.sent.append))]
    code, text = one.wait()
    assert (code, text) == (1, "The server ended (no memory left). Run the same command again to continue.\n")
    assert one.sent == [signal.SIGTERM, signal.SIGKILL]


# --- with Ray ---------------------------------------------------------------------------------------------------------------------


def start(place: Path, words: list[str], **environment: str) -> subprocess.Popen[str]:
    env = {**os.environ, "PYTHONPATH": f"{ROOT / 'src'}:{ROOT}", "PREFTUNE_ALLOCATOR": "system", **environment}
    command = [sys.executable, "-m", "preftune", "train", *words, "precision=fp32", "device=cpu", "show_responses=0"]
    return subprocess.Popen(command, cwd=place, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


@pytest.fixture
def place(tmp_path: Path) -> Path:
    pytest.importorskip("ray", reason="Ray is not installed: pip install 'preftune[cluster]'")
    tiny.save(tmp_path / "model", scale=2.0)
    rows = [
        {"messages": [{"role": "user", "content": f"Say {i}!"}, {"role": "assistant", "content": f"{i}"}]}
        for i in range(24)
    ]
    (tmp_path / "data.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (tmp_path / "rule.py").write_text(RULE)
    return tmp_path


@pytest.mark.slow
def test_ray_places_two_trainers_and_says_that_they_died(place: Path) -> None:
    words = ["sft", "model=model", "data=data.jsonl", "output=run", "prompts_per_step=4", "cluster.trainers=2"]
    with start(place, words, PREFTUNE_FAILPOINT="step:kill:3") as run:
        output, _ = run.communicate(timeout=240)
    assert run.returncode == 1, output
    assert "over 2 processes" in output and "on 127.0.0.1 was killed by SIGKILL" in output


def trainer(run: subprocess.Popen[str], rank: int) -> int:
    """The process with this rank that `run` has started."""
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            environment, words = (folder / "environ").read_text(), (folder / "cmdline").read_text()
        except OSError:
            continue
        if (
            f"\0RANK={rank}\0" in f"\0{environment}"
            and f"\0PREFTUNE_TEST={os.getpid()}\0" in environment
            and "launch.py" not in words
        ):
            return int(folder.name)
    raise AssertionError("there is none")


@pytest.mark.slow
def test_a_trainer_dies_and_the_same_command_continues(place: Path) -> None:
    """Two trainers and a server that samples for them, on one machine."""
    python = place / "python"
    python.write_text(
        f'#!/bin/sh\nPYTHONPATH="{ROOT}/src:{ROOT}" exec "{sys.executable}" -m tests.sampling.fake_policy "$@"\n'
    )
    python.chmod(0o755)
    words = [
        "grpo", "model=model", "data=data.jsonl", "output=run", "judge=rule.py:rule", "prompts_per_step=4", "rollout.n=4", "lr=1e-2",
        "rollout.max_new_tokens=8", "epochs=4", "save_every=2", "cluster.trainers=2", "cluster.samplers=1", "rollout.engine=vllm",
        f"rollout.vllm.python={python}",
    ]  # fmt: skip
    with start(place, words, PREFTUNE_TEST=str(os.getpid())) as run:
        deadline = time.monotonic() + 200
        while not list(place.glob("run/checkpoints/step-*")) and time.monotonic() < deadline:
            time.sleep(0.1)
        os.kill(trainer(run, 1), signal.SIGKILL)
        output, _ = run.communicate(timeout=60)
    assert run.returncode == 1 and "Trainer 2 of 2 on 127.0.0.1 was killed by SIGKILL" in output, output
    with start(place, words) as run:
        output, _ = run.communicate(timeout=240)
    assert run.returncode == 0 and "Resuming after step" in output and "Done:" in output, output


def test_more_than_there_is_is_refused_in_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    ray = pytest.importorskip("ray", reason="Ray is not installed: pip install 'preftune[cluster]'")
    monkeypatch.setattr(ray, "cluster_resources", lambda: {"GPU": 4.0})
    wanted = cluster.ClusterConfig.model_validate({"trainers": 3, "samplers": 1, "gpus_per_sampler": 2})
    with pytest.raises(UserError, match=r"trainers \(3\) and samplers \(1\) need 5 GPUs, and there are 4"):
        cluster._create_actors(ray, wanted, "auto", Console())
