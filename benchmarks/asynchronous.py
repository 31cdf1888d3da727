"""Sampler idle time of synchronous, asynchronous and continuous GRPO rollouts with long-tailed response lengths.

    python -m benchmarks.asynchronous

A mock vLLM server samples from a tiny policy. It has 16 slots, like a GPU with a limited batch, and each response
occupies one for a log-normal time that depends only on its seed. Each training step also waits, as if it ran on
another GPU. Idle time is the share of slot time without a response, from the second rollout to the last request.
"""

from __future__ import annotations

import statistics
import tempfile
import threading
import time
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np

from preftune.runs.metrics import read_metrics
from preftune.training.online.learner import OnlineLearner
from tests.sampling.fake_vllm import Fake
from tests.sampling.served import Served
from tests.servers import running
from tests.training import prompted, runs

ROLLOUTS = 24
PROMPTS = 4
RESPONSES = 4
SLOTS = PROMPTS * RESPONSES
MEDIAN_SECONDS = 0.5
LONGEST_SECONDS = 8.0
"""The time of a response that reaches the token limit."""
STEP_SECONDS = 0.4
ASYNCHRONOUS = ("rollout.asynchronous=true", "method.importance_cap=2")
MODES = {
    "synchronous": (),
    "`rollout.asynchronous=true`": ASYNCHRONOUS,
    **{
        f"and `rollout.max_staleness={bound}`": (*ASYNCHRONOUS, f"rollout.max_staleness={bound}") for bound in (1, 2, 4)
    },
}


class LongTailedServer:
    """Delays the responses of a mock server, and records when each one occupied a slot."""

    def __init__(self) -> None:
        self.slots = threading.Semaphore(SLOTS)
        self.intervals: list[tuple[float, float]] = []

    def delay(self, request: dict[str, Any], count: int) -> None:
        """Occupy a slot for as long as the response would take. Weight checks have no seed, and take no time."""
        if "seed" not in request:
            return
        seconds = min(LONGEST_SECONDS, MEDIAN_SECONDS * np.random.default_rng(request["seed"]).lognormal())
        with self.slots:
            start = time.monotonic()
            time.sleep(seconds)
            self.intervals.append((start, time.monotonic()))

    def measure_idle_share(self) -> float:
        """Return the share of unused slot time, without the first rollout's start and the run's last responses."""
        starts, ends = np.array(sorted(self.intervals)).T
        first = starts[SLOTS]
        last = starts[-1]
        busy = (ends.clip(first, last) - starts.clip(first, last)).sum()
        return float(1 - busy / (SLOTS * (last - first)))


def measure(place: Path, *more: str) -> tuple[float, float, float]:
    """Return the seconds per rollout, the part that the trainer waits for responses, and the sampler's idle share."""
    step = OnlineLearner.step

    def slow_step(*arguments: Any) -> Any:
        time.sleep(STEP_SECONDS)
        return step(*arguments)

    server = LongTailedServer()
    with running(Fake()) as fake, mock.patch.object(OnlineLearner, "step", slow_step):
        Served(fake, place / "model")
        fake.reply = server.delay
        settings = {
            "rollout.engine": "vllm",
            "rollout.vllm.urls": fake.url,
            "prompts_per_step": PROMPTS,
            "rollout.n": RESPONSES,
            "rollout.max_new_tokens": 1,
            "max_length": 64,
            "save_every": "null",
            "show_responses": 0,
        }
        output = Path(tempfile.mkdtemp(dir=place))
        assert runs.train(prompted.words(place, output, "grpo", settings, more)) == 0
    rows = [row for row in read_metrics(output / "metrics.jsonl") if row["kind"] == "train"]
    seconds = statistics.fmean(row["seconds"] for row in rows)
    waiting = statistics.fmean(row["seconds_sampling"] for row in rows)
    return seconds, waiting, server.measure_idle_share()


def main() -> None:
    """Print the table."""
    with tempfile.TemporaryDirectory() as folder:
        place = prompted.place(Path(folder), PROMPTS * ROLLOUTS)
        results = {mode: measure(place, *settings) for mode, settings in MODES.items()}
    print("| mode | seconds per rollout | of which the trainer waits | sampler idle |\n| --- | --- | --- | --- |")
    for mode, (seconds, waiting, idle) in results.items():
        print(f"| {mode} | {seconds:.2f} | {waiting:.2f} | {idle:.0%} |")


if __name__ == "__main__":
    main()
