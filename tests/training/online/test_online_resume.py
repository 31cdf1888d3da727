"""Killed, interrupted or failing anywhere, an online run that is started again ends with the same bytes as one that never stopped."""

from __future__ import annotations

import json
import shutil
import signal
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from preftune.cli.main import run
from preftune.data.packing.order import epoch_permutation
from preftune.training.online.sampler import RolloutRequest
from tests.training import prompted, runs
from tests.training.online import small

KILLED = -signal.SIGKILL
CASES = {
    "ppo": ("rollout.n=1", "rollout.prompts=4", "method.passes=2", "method.kl_target=0.5", "epochs=3"),
    "grpo": (
        "rollout.prompts=3",
        "method.kl=0.1",
        "method.redraw=1",
        "reference_sync.every=2",
        "epochs=4",
        "show_responses=1",
    ),
    "distill": (
        "judge=none",
        "rollout.n=2",
        "rollout.prompts=4",
        "teacher.system=Speak",
        "reference_sync={every: 1, mix: 0.2}",
    ),
}
EVALUATED = ("eval_every=3",)
PLACES = {
    "ppo": (
        "rollout.sample:kill:2",
        "rollout.scored:kill",
        "step.microbatch:kill:2",
        "rollout.known:kill:2",
        "checkpoint.after_rename:kill",
        "rollout.left:kill",
        "rollout.kept:kill",
        "step:kill:2",
        "final.before:kill",
        "final.between:kill",
    ),
    "grpo": (
        "rollout.sampled:kill",
        "evaluation.microbatch:kill:2",
        "rollout.kept:kill:2",
        "metrics.written:kill:2",
        "rollout.sample:kill:5",
        "checkpoint.before_manifest:kill:2",
        "rollout.scored:kill:2",
        "final.after:kill",
    ),
    "distill": ("rollout.known:kill", "step.microbatch:kill:2", "rollout.kept:kill:2"),
}
SLOW = [pytest.param(name, places[2:], marks=pytest.mark.slow) for name, places in PLACES.items()]


@pytest.fixture(scope="module")
def whole(place: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Runs that nothing stopped."""
    root = tmp_path_factory.mktemp("whole")
    for name, more in CASES.items():
        log = root / f"{name}.log"
        assert runs.run(small.words(place, root / name, name, *more, *EVALUATED), log) == 0, log.read_text()
    return {name: root / name for name in CASES}


@pytest.mark.long
@pytest.mark.parametrize(("name", "places"), [*((name, places[:2]) for name, places in PLACES.items()), *SLOW])
def test_killed_in_every_phase_every_byte_is_the_same(
    name: str, places: tuple[str, ...], place: Path, whole: dict[str, Path], tmp_path: Path
) -> None:
    words, log = small.words(place, tmp_path / "run", name, *CASES[name], *EVALUATED), tmp_path / "log"
    for at in places:
        code = runs.run(words, log, failpoint=at)
        if code == 0:  # too little was left of the run to come there: kill another one
            runs.assert_same(tmp_path / "run", whole[name], last_only=True)
            shutil.rmtree(tmp_path / "run")
            code = runs.run(words, log, failpoint=at)
        assert code == KILLED, f"{at}: {log.read_text()}"
    assert runs.run(words, log) == 0, log.read_text()
    runs.assert_same(
        tmp_path / "run", whole[name], last_only=True
    )  # killed before every rotation, older checkpoints are left


@pytest.mark.long
def test_what_the_cases_promise_to_exercise_happens(whole: dict[str, Path]) -> None:
    """Several steps a rollout, a smaller last one, prompts replaced, a coefficient that moves, evaluations in between."""
    ppo, grpo = ([row for row in runs.rows(whole[name]) if row["kind"] == "train"] for name in ("ppo", "grpo"))
    assert sum("score" in row for row in ppo) < len(ppo) and len({row["tokens"] for row in ppo}) > 2
    assert len({row["coefficient_kl"] for row in ppo if "coefficient_kl" in row}) > 2
    assert any(row["step_kl"] > 0 for row in ppo) and any(row["kl"] > 0 for row in grpo)
    assert all(len([row for row in runs.rows(path) if row["kind"] == "eval"]) > 2 for path in whole.values())


@pytest.mark.slow
def test_killed_after_every_step_the_order_of_prompts_is_the_same(place: Path, tmp_path: Path) -> None:
    """Every checkpoint is loaded once, epoch edges and rollouts of an odd size among them; no prompt is skipped or doubled."""
    more = ("rollout.prompts=3", "rollout.n=2", "epochs=2", "eval_fraction=0.2", "keep_checkpoints=99")
    words, log = small.words(place, tmp_path / "run", "grpo", *more), tmp_path / "log"
    assert runs.run(small.words(place, tmp_path / "whole", "grpo", *more), log) == 0, log.read_text()
    count = len(small.steps(tmp_path / "whole"))
    for _ in range(count - 1):
        assert runs.run(words, log, failpoint="checkpoint.after_rename:kill:1") == KILLED, log.read_text()
    assert runs.run(words, log) == 0, log.read_text()
    assert log.read_text().count("Resuming after step") >= count - 1
    runs.assert_same(tmp_path / "run", tmp_path / "whole")
    for output in (tmp_path / "run", tmp_path / "whole"):
        folders = sorted((output / "rollouts").iterdir(), key=lambda folder: int(folder.name))
        heads = [json.loads((folder / "samples.jsonl").open().readline())["prompts"] for folder in folders]
        assert [len(one) for one in heads] == [3, 3, 3, 3, 2]
        order = [int(i) for epoch in (0, 1) for i in epoch_permutation(7, 0, epoch)]
        assert [i for one in heads for i in one] == order


def _equal(a: Any, b: Any) -> bool:
    """Equal to the last bit, arrays of the same type."""
    if isinstance(a, np.ndarray):
        return isinstance(b, np.ndarray) and a.dtype == b.dtype and np.array_equal(a, b, equal_nan=a.dtype.kind == "f")
    if is_dataclass(a):
        return type(a) is type(b) and all(_equal(getattr(a, each.name), getattr(b, each.name)) for each in fields(a))
    if isinstance(a, Mapping):
        return a.keys() == b.keys() and all(_equal(a[key], b[key]) for key in a)
    if isinstance(a, list | tuple):
        return type(a) is type(b) and len(a) == len(b) and all(map(_equal, a, b))
    return bool(a == b) or (a != a and b != b)


@pytest.mark.parametrize(
    "more",
    [("ppo", "rollout.n=2"), ("grpo", "method.kl=0.1"), ("grpo", "rollout.top_p=0.9", "method.missing_eos=mask")],
)
def test_a_rollout_read_from_disk_is_the_one_in_memory(more: tuple[str, ...], place: Path, tmp_path: Path) -> None:
    with small.opened(place, tmp_path / "run", *more, "rollout.prompts=4") as run:
        made = small.rollout(run)
        assert _equal(small.rollout(run), made) and made.records[0].token_values


def test_samples_read_from_disk_are_those_in_memory(place: Path, tmp_path: Path) -> None:
    with small.opened(place, tmp_path / "run", "grpo", "rollout.top_p=0.9") as run:
        sampler = run.sampler
        request = RolloutRequest(tmp_path / "samples.jsonl", 1, 0, [2, 0, 1], 3, sampler.sampling)
        drawn = sampler.sample(request)
        with mock.patch.object(sampler, "_engine", side_effect=AssertionError("they are sampled again")):
            assert _equal(sampler.sample(request), drawn)
            header, *lines = map(json.loads, request.path.read_text().splitlines())
            for line in lines:  # as release 81b9547 had it
                sample = drawn[int(line["prompt"])][line["number"]]
                line |= {"logp": sample.logp.tolist(), "drawn_logp": sample.drawn_logp.tolist()}
            request.path.write_text("".join(json.dumps(line) + "\n" for line in (header, *lines)))
            assert _equal(sampler.sample(request), drawn)


SIGNALS = {
    "sampling": "rollout.sample:term:2",
    "after judging": "rollout.known:term:2",
    "a step": "step.microbatch:term:3",
}


@pytest.mark.few(1)
@pytest.mark.parametrize("where", SIGNALS)
def test_a_signal_saves_and_the_run_goes_on_as_if_nothing_had_been(
    where: str, place: Path, whole: dict[str, Path], tmp_path: Path
) -> None:
    words, log = small.words(place, tmp_path / "run", "grpo", *CASES["grpo"], *EVALUATED), tmp_path / "log"
    assert runs.run(words, log, failpoint=SIGNALS[where]) == 143, log.read_text()
    assert "Traceback" not in log.read_text()
    assert json.loads((tmp_path / "run" / "run.json").read_text())["status"] == "interrupted"
    assert runs.run(words, log) == 0, log.read_text()
    runs.assert_same(tmp_path / "run", whole["grpo"], last_only=True)


# ---- another run


@pytest.mark.long
def test_a_run_of_another_judge_prompts_or_critic_is_refused(
    place: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    here = small.place(tmp_path / "place")
    text = tmp_path / "text.jsonl"
    text.write_text(json.dumps({"prompt": "a", "completion": "b"}) + "\n")
    more = (
        "rollout.n=1",
        "max_steps=1",
        f"pretraining.data={text}",
        f"reference={place}/model",
        f"method.critic={place}/model",
    )
    words = small.words(here, tmp_path / "run", "ppo", *more)
    assert runs.train(words) == 0
    assert run(["train", *words]) == 0
    assert "is finished" in capfd.readouterr().err
    changes = {
        here / "rule.py": prompted.RULE.replace("aeiou", "xyz"),
        here / "prompts.jsonl": (here / "prompts.jsonl").read_text().replace("Say", "Tell"),
        text: json.dumps({"prompt": "a", "completion": "c"}) + "\n",
    }
    for path, changed in changes.items():
        before = path.read_text()
        path.write_text(changed)
        assert run(["train", *words]) == 2
        error = capfd.readouterr().err.strip().splitlines()[-1]
        assert (
            "run with other settings" in error and ("data judge.use" if path.suffix == ".py" else path.name) in error
        ), error
        path.write_text(before)
    told = json.loads((tmp_path / "run" / "run.json").read_text())["data"]
    assert {str(place / "model"), f"critic {(place / 'model').name}"} & told.keys()
