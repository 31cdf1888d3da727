"""A run that is finished can be trained for longer."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from preftune.cli.main import run as preftune
from preftune.errors import UserError
from preftune.evaluation.reports.page import write_run_report
from preftune.runs.metrics import read_metrics
from tests import tiny
from tests.training.runs import command, train

STEADY = ("schedule=constant", "warmup=0")


def weights(output: Path) -> bytes:
    return (output / "final" / "model.safetensors").read_bytes()


@pytest.mark.long
def test_two_epochs_after_one_are_two_epochs_at_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    model = tiny.save(tmp_path / "model")
    whole, grown = tmp_path / "whole", tmp_path / "grown"
    train(command("dpo", model, whole, *STEADY))
    train(command("dpo", model, grown, *STEADY, "epochs=1"))
    short = weights(grown)
    train(command("dpo", model, grown, *STEADY))
    assert weights(grown) == weights(whole) != short
    steps = [row["step"] for row in read_metrics(grown / "metrics.jsonl") if row["kind"] == "train"]
    assert steps == list(range(1, len(steps) + 1))
    assert "learning rate follows" not in capsys.readouterr().err
    with pytest.raises(UserError, match="config epochs: 2 -> 1"):
        train(command("dpo", model, grown, *STEADY, "epochs=1"))


def test_another_schedule_is_told_and_without_a_checkpoint_nothing_begins_anew(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model, output = tiny.save(tmp_path / "model"), tmp_path / "run"
    train(command("sft", model, output, "max_steps=1"))
    train(command("sft", model, output, "max_steps=2"))
    assert "learning rate follows the schedule of the longer run" in " ".join(capsys.readouterr().err.split())
    (output / "checkpoints").rename(tmp_path / "gone")
    with pytest.raises(UserError, match="no checkpoint"):
        train(command("sft", model, output, "max_steps=3"))
    (output / "final").rename(tmp_path / "model-too")  # as after a stop before the first checkpoint
    train(command("sft", model, output, "max_steps=3"))
    assert len([row for row in read_metrics(output / "metrics.jsonl") if row["kind"] == "train"]) == 3


@pytest.mark.long
def test_the_model_answers_at_each_evaluation(tmp_path: Path) -> None:
    model, output = tiny.save(tmp_path / "model"), tmp_path / "run"
    words = command("sft", model, output, "show_responses=1", "eval_every=1", "max_steps=3", "report_to=tensorboard")
    assert preftune(["train", *words]) == 0
    [answer] = json.loads((output / "responses.json").read_text())["responses"]
    assert list(answer["during"]) == ["1", "2"] and {"before", "after"} <= answer.keys()
    page = write_run_report(output).read_text()
    assert "During training" in page and "After step 2" in page
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(output / "tensorboard"))
    events.Reload()
    assert [event.step for event in events.Tensors("responses")] == [0, 1, 2, 3]


# ---- a run that ended early goes on where it is trained for longer


CALLBACK = """
class StopsAtTwo:
    def after_step(self, run):
        if run.step == 2:
            run.stop("two are enough")


stops = StopsAtTwo()
"""


def steps(output: Path) -> list[int]:
    return [row["step"] for row in read_metrics(output / "metrics.jsonl") if row["kind"] == "train"]


def test_after_a_callback_has_ended_it(tmp_path: Path) -> None:
    model, output = tiny.save(tmp_path / "model"), tmp_path / "run"
    (tmp_path / "own.py").write_text(CALLBACK)
    for most, taken in ((4, 2), (5, 5)):
        train(command("sft", model, output, f"callbacks={tmp_path}/own.py:stops", f"max_steps={most}"))
        assert steps(output) == list(range(1, taken + 1))


def test_after_its_metric_no_longer_improved(tmp_path: Path) -> None:
    model, output = tiny.save(tmp_path / "model"), tmp_path / "run"
    no_gain = ("eval_every=1", "early_stopping.metric=loss", "early_stopping.patience=2", "early_stopping.min_delta=99")
    for most, taken in ((4, 2), (6, 4)):
        train(command("sft", model, output, *no_gain, f"max_steps={most}"))
        assert steps(output) == list(range(1, taken + 1))
