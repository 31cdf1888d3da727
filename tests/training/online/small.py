"""Online runs on a small model, a few prompts and a rule: whole ones, and ones that are opened and looked into."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from rich.console import Console

from preftune.cli.main import resolve_arguments
from preftune.runs.job import Job
from preftune.runs.metrics import read_metrics
from preftune.training.loop import TrainingLoop
from preftune.training.online.rollout import ROLLOUT_FILE, Rollout, RolloutFiles
from preftune.training.online.steps import OnlineSteps
from preftune.training.prepared import prepare_run
from tests import tiny
from tests.training import prompted, runs

PROMPTS = 9


def place(folder: Path, ends: float = 1.7, **shape: int) -> Path:
    """A folder with a model, prompts of several lengths and a rule; the larger `ends`, the sooner responses end by themselves.

    `shape` changes the model's config.
    """
    model = tiny.model(scale=2.0, **shape)
    with torch.no_grad():
        model.get_input_embeddings().weight[:, 0] = 0.05  # what all states have in common,
        model.get_output_embeddings().weight[2] = 0.0
        model.get_output_embeddings().weight[2, 0] = ends  # and what ends a turn is read from
    model.save_pretrained(folder / "model")
    tiny.tokenizer().save_pretrained(folder / "model")
    return prompted.with_prompts(folder, (f"Say {'again ' * (i % 3)}{i}!" for i in range(PROMPTS)))


def words(place: Path, output: Path, method: str, *more: str) -> list[str]:
    """The words after `preftune train`; later words win."""
    settings = {
        "eval_fraction": 0.2, "rollout.max_new_tokens": 8, "rollout.n": 3, "prompts_per_step": 2, "max_length": 48,
        "tokens_per_microbatch": 80, "lr": 5e-4, "show_responses": 0,
    }  # fmt: skip
    return prompted.words(place, output, method, settings, more)


def trained(place: Path, output: Path, method: str, *more: str) -> list[dict[str, Any]]:
    """A whole run, of which all rollouts stay on disk; its rows of steps."""
    with mock.patch.object(RolloutFiles, "tidy"):
        assert runs.train(words(place, output, method, *more)) == 0
    return steps(output)


def steps(output: Path) -> list[dict[str, Any]]:
    """The rows of a run's steps."""
    return [row for row in read_metrics(output / "metrics.jsonl") if row["kind"] == "train"]


@contextmanager
def opened(place: Path, output: Path, method: str, *more: str, resume: bool = False) -> Iterator[OnlineSteps]:
    """A run that is ready for its first rollout, or with `resume` for the one after its newest checkpoint, as `train` makes it."""
    name, config = resolve_arguments(words(place, output, method, *more))
    with Job(config, Console(quiet=True)) as job, prepare_run(name, config, job.world).steps(job) as rollouts:
        loop = TrainingLoop(job, rollouts.learner, rollouts)
        if resume:
            assert loop.restore()
        yield rollouts


def rollout(run: OnlineSteps) -> Rollout:
    """The first rollout of an opened run."""
    return run.files.load_or_make(1, run.make_rollout)


def kept(output: Path, number: int = 1) -> Rollout:
    """A rollout that a run has left on disk."""
    return Rollout.load(output / "rollouts" / str(number) / ROLLOUT_FILE)


def lines(output: Path, number: int = 1, name: str = "samples") -> list[dict[str, Any]]:
    """The lines of a rollout's journal, its header left out."""
    return [
        json.loads(line) for line in (output / "rollouts" / str(number) / f"{name}.jsonl").read_text().splitlines()[1:]
    ]
