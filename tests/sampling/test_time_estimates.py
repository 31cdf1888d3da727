"""Time estimates on a simulated clock: none is shown until it holds."""

from __future__ import annotations

import io
import re
from collections import Counter
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from rich.console import Console

from preftune.sampling import progress as sampling_progress
from preftune.sampling.progress import SamplingProgress, estimate_survival
from preftune.sampling.samples import Sample
from preftune.utils import progress


class Screen:
    """A console that notes when it showed each estimate."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.now = 0.0
        self.lines: list[tuple[float, str]] = []
        self.console = Console(file=io.StringIO(), force_terminal=False)
        patch.setattr(self.console, "print", lambda text, **_: self.lines.append((self.now, text)))
        for module in (progress, sampling_progress):
            patch.setattr(module, "time", SimpleNamespace(monotonic=lambda: self.now))

    def list_estimated_durations(self) -> list[float]:
        """Return the duration of the whole job that each estimate implies, as a share of the true one."""
        matches = [(when, re.search(r"([\d:]+) left", line)) for when, line in self.lines]
        return [
            (when + np.polyval([*map(int, match[1].split(":"))], 60)) / self.now for when, match in matches if match
        ]


@pytest.fixture
def screen(monkeypatch: pytest.MonkeyPatch) -> Screen:
    return Screen(monkeypatch)


class Engine:
    """Continuous batching, in which a step takes a fixed time and a time per response."""

    on_token: Any = None

    def generate(self, screen: Screen, lengths: list[int], batch_size: int) -> Iterator[Sample]:
        waiting = list(enumerate(lengths))
        running: dict[int, int] = {}
        screen.now += 5
        while waiting or running:
            while waiting and len(running) < batch_size:
                running.update([waiting.pop()])
            screen.now += 0.1 + 0.004 * len(running)
            for prompt in running:
                running[prompt] -= 1
                self.on_token(prompt, 0, 7)
            for prompt in [prompt for prompt, left in running.items() if not left]:
                del running[prompt]
                yield Sample(prompt, 0, (7,) * lengths[prompt], "stop", np.zeros(0), np.zeros(0))


@pytest.mark.parametrize(
    ("count", "batch_size", "median", "budget"),
    [(200, 200, 150, 256), (200, 200, 150, 4096), (600, 50, 60, 256), (100, 100, 5000, 256)],
)
def test_estimates_of_sampling_hold(screen: Screen, count: int, batch_size: int, median: int, budget: int) -> None:
    lengths = np.random.default_rng(0).lognormal(np.log(median), 0.5, count).clip(1, budget).astype(int).tolist()
    engine = Engine()
    with progress.meter(screen.console, "responses", count) as bar:
        samples = SamplingProgress(bar.at, count, budget).follow(engine, engine.generate(screen, lengths, batch_size))
        assert len(list(samples)) == count
    durations = screen.list_estimated_durations()
    assert len(durations) >= 5 and min(durations) > 0.5 and max(durations) < 2
    assert "tokens/s" in screen.lines[0][1] and "left" not in screen.lines[0][1] and engine.on_token is None


def test_survival_counts_running_responses_as_censored() -> None:
    # Kaplan-Meier by hand: 1 of 4 ends after one token, 1 of 2 after three. Later ones end at the rate of 1 in 5.
    survival = estimate_survival(Counter([1, 3]), np.array([2, 3]), 5)
    beyond = 1 - 1 / (3 + 2)
    assert survival == pytest.approx([1, 3 / 4, 3 / 4, 3 / 8, 3 / 8 * beyond, 0])


def test_items_that_finish_together_at_the_end_get_no_estimate(screen: Screen) -> None:
    with progress.meter(screen.console, "responses", 1000) as bar:
        for screen.now, done in ((20, 1), (40, 17), (55, 90), (66, 400), (76, 1000)):
            bar.at(done)
    assert [line for _, line in screen.lines][:2] == ["responses: 1/1000", "responses: 17/1000"]
    assert not screen.list_estimated_durations()


def test_a_steady_pace_gets_an_estimate_also_after_a_resume(screen: Screen) -> None:
    with progress.meter(screen.console, "steps", 600, 500) as bar:
        for done in range(501, 601):
            screen.now += 4
            bar.at(done)
    assert screen.lines[0] == (12, "steps: 503/600, 6:28 left")
    assert screen.list_estimated_durations() == pytest.approx([1] * 33)
