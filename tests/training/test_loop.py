"""The training loop with steps that only count: what it logs, when it stops, and which weights are the final ones."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from rich.console import Console

from preftune.config.run import RunConfig, make_run_config_class
from preftune.errors import UserError
from preftune.methods import METHODS
from preftune.runs.directory import FINAL
from preftune.runs.job import Job
from preftune.runs.metrics import read_metrics
from preftune.training.learner import Interrupted, Learner, StepResult
from preftune.training.loop import TrainingLoop
from tests import tiny


class Counting:
    """A source whose weight is the number of steps done, and whose evaluations give the values in `values`, one after the other."""

    rollback_before: int | None = None
    early_stop: str | None = None

    def __init__(self, learner: Learner, values: Sequence[float | None], total: int = 9) -> None:
        self.learner, self.values, self.total = learner, values, total
        self.evaluated = 0
        self.final: float | None = None

    @property
    def weight(self) -> torch.Tensor:
        return next(iter(self.learner.parameters.values()))

    def steps(self, done: int) -> Iterator[tuple[int, StepResult]]:
        for number in range(done + 1, self.total + 1):
            with torch.no_grad():
                self.weight.fill_(number)
            yield number, StepResult(0.0, 0.0, 0.0, 1, {}, True, (), ())

    def evaluate(self, done: int) -> dict[str, float | None]:
        self.evaluated += 1
        return {"score": self.values[self.evaluated - 1]} if self.evaluated <= len(self.values) else {}

    def state(self) -> dict[str, Any]:
        return {"evaluated": self.evaluated}

    def restore(self, state: dict[str, Any]) -> None:
        self.evaluated = state["evaluated"]

    def save_model(self, output: Path) -> None:
        (output / FINAL).mkdir(exist_ok=True)
        self.final = float(self.weight.detach().flatten()[0])


def config(output: Path, **more: Any) -> RunConfig:
    sft = METHODS["sft"]
    settings = {
        "model": "m",
        "data": "d",
        "output": str(output),
        "device": "cpu",
        "eval_fraction": 0.5,
        "eval_every": 1,
        **more,
    }
    return make_run_config_class(sft.options, sft.defaults).model_validate(settings)


def learner() -> Learner:
    from preftune.distributed.world import Processes
    from preftune.models.policy import LanguageModel

    sft = METHODS["sft"]
    return Learner(sft.loss, sft.options(), LanguageModel(tiny.model()), Processes(torch.device("cpu")), 100)


def run(output: Path, values: Sequence[float | None], **more: Any) -> tuple[TrainingLoop, Counting]:
    with Job(config(output, **more), Console(quiet=True)) as job:
        assert job.begin("sft", {}, "")
        source = Counting(learner(), values)
        loop = TrainingLoop(job, source.learner, source)
        loop.run()
    return loop, source


STOPPING = {"metric": "score", "patience": 2, "mode": "max"}


@pytest.mark.parametrize(
    ("values", "steps", "best"),
    [
        ([1, 0, 2, 1, 3, 2, 2, 9], 6, 4),  # worse once, better, worse once, better, worse twice
        ([1, 0, 0, 9], 2, 0),
        ([1, None, 2, math.nan, None, 9], 4, 2),  # what could not be measured is no gain
        ([5, 5, 5, 9], 2, 0),
    ],
)
def test_early_stopping_counts_from_the_last_gain(
    values: list[float | None], steps: int, best: int, tmp_path: Path
) -> None:
    """The first value is of the starting model, after 0 steps."""
    loop, source = run(tmp_path, values, early_stopping=STOPPING)
    assert (loop.done, loop.progress.best_step) == (steps, best)
    assert loop.early_stop == "no gain in score for 2 evaluations"
    if best:
        assert source.final == best, "the final model is the best one"


def test_a_gain_must_be_larger_than_min_delta(tmp_path: Path) -> None:
    loop, _ = run(tmp_path, [1.0, 1.4, 1.4, 9], early_stopping={**STOPPING, "min_delta": 0.5})
    assert (loop.done, loop.progress.best_value) == (2, 1.0)


def test_best_metric_keeps_a_checkpoint_and_stops_nothing(tmp_path: Path) -> None:
    loop, source = run(
        tmp_path, [1, 3, *[2] * 8], best_metric="score", best_mode="max", keep_checkpoints=1, save_every=None
    )
    assert (loop.done, source.final) == (9, 9.0)
    assert sorted(path.name for path in (tmp_path / "checkpoints").iterdir()) == ["step-00000001", "step-00000009"]


def test_an_alarm_ends_the_run_and_takes_an_older_model(tmp_path: Path) -> None:
    class Alarmed(Counting):
        def steps(self, done: int) -> Iterator[tuple[int, StepResult]]:
            for number, step in super().steps(done):
                if number == 5:
                    self.early_stop, self.rollback_before = "alarm", 5
                yield number, step

    with Job(config(tmp_path, save_every=3, eval_every=None, eval_fraction=0), Console(quiet=True)) as job:
        source = Alarmed(learner(), [])
        loop = TrainingLoop(job, source.learner, source)
        loop.run()
    assert (loop.done, source.final) == (5, 3.0)


def test_a_metric_that_does_not_exist_is_named(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"best_metric: evaluation gives no metric 'loss'. It gives score"):
        run(tmp_path, [1.0], best_metric="loss")


def test_an_error_in_a_step_saves_what_was_done_before(tmp_path: Path) -> None:
    class Failing(Counting):
        def steps(self, done: int) -> Iterator[tuple[int, StepResult]]:
            yield from ((number, step) for number, step in super().steps(done) if number < 4)
            raise Interrupted(UserError("the judge is gone"))

    with (
        pytest.raises(UserError, match="the judge is gone"),
        Job(config(tmp_path, save_every=None), Console(quiet=True)) as job,
    ):
        source = Failing(learner(), [])
        TrainingLoop(job, source.learner, source).run()
    assert [path.name for path in (tmp_path / "checkpoints").iterdir()] == ["step-00000003"]
    assert [row["step"] for row in read_metrics(tmp_path / "metrics.jsonl")] == [1, 2, 3]


def test_restart_begins_anew_and_keeps_the_old_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    output = tmp_path / "run"
    with Job(config(output), Console(quiet=True)) as job:
        assert job.begin("sft", {}, "")
        job.log(1, "train", {"loss": 1.0})
    (output / "checkpoints").mkdir()
    (output / "data.jsonl").write_text("an input of the next run")
    old = {name: (output / name).read_bytes() for name in ("run.json", "metrics.jsonl")}
    with Job(config(output, seed=1, restart=True), Console(soft_wrap=True)) as job:
        assert job.begin("sft", {f"a.jsonl, {output / 'data.jsonl'}": "x"}, "")
    assert f"The old run is now in {output}.old-1. This one begins anew." in capsys.readouterr().out
    assert {name: (tmp_path / "run.old-1" / name).read_bytes() for name in old} == old
    assert (tmp_path / "run.old-1" / "checkpoints").is_dir()
    assert {path.name for path in output.iterdir()} == {".lock", "data.jsonl", "run.json"}
    with Job(config(output, seed=1), Console(quiet=True)) as job:
        assert job.begin("sft", {f"a.jsonl, {output / 'data.jsonl'}": "x"}, ""), (
            "without `restart` the new run continues"
        )
    assert not (tmp_path / "run.old-2").exists()
