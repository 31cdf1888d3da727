"""Progress of sampling, measured in tokens: the responses of a batch finish late and together, so their count misleads.

Response lengths are estimated with the Kaplan-Meier estimator, in which a running response counts as "at least this
long". A decoding step is modelled as a fixed time plus a time per token, because the last steps have few responses.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from preftune.sampling.samples import Sample
from preftune.utils.progress import TimeEstimator

REPORT_INTERVAL = 0.5
"""Seconds between two reports while no response finishes."""
MIN_FINISHED_SHARE = 0.2
MIN_FINISHED = 3
"""Response lengths count as known once this share of the started responses, and this many, have finished."""
MIN_INTERVALS = 3
MAX_INTERVALS = 600

Report = Callable[[int, str, TimeEstimator | None], object]
"""The signature of `ProgressMeter.at`."""


class SamplingProgress:
    """Reports the finished responses out of `total`, the tokens per second, and the time left."""

    def __init__(self, report: Report, total: int, max_new_tokens: int, done: int = 0) -> None:
        self.done = done
        self._report = report
        self._total = total
        self._budget = max_new_tokens
        self._running: Counter[tuple[int, int]] = Counter()
        self._lengths: Counter[int] = Counter()
        self._counts_tokens = False
        self._tokens = 0
        self._steps = 0
        self._in_step: set[tuple[int, int]] = set()
        self._start = self._reported = time.monotonic()
        self._marks: list[tuple[float, int, int]] = []
        """The time, steps and tokens at the start of some decoding steps."""

    def follow(self, sampler: Any, samples: Iterator[Sample]) -> Iterator[Sample]:
        """Yield the `samples` of `sampler.generate`. Without an `on_token` hook, tokens count as responses finish."""
        self._counts_tokens = getattr(sampler, "on_token", False) is None
        if self._counts_tokens:
            sampler.on_token = self._add_token
        try:
            for sample in samples:
                yield sample
                self._add_sample(sample)
        finally:
            if self._counts_tokens:
                sampler.on_token = None

    def _add_token(self, prompt: int, number: int, token: int) -> None:
        response = (prompt, number)
        if response in self._in_step or not self._steps:
            self._begin_step()
        self._in_step.add(response)
        self._running[response] += 1
        self._tokens += 1

    def _begin_step(self) -> None:
        now = time.monotonic()
        self._in_step.clear()
        self._steps += 1
        if not self._marks or now - self._marks[-1][0] >= REPORT_INTERVAL:
            self._marks.append((now, self._steps, self._tokens))
            if len(self._marks) > MAX_INTERVALS:
                self._marks = self._marks[::2]
        if now - self._reported >= REPORT_INTERVAL:
            self._send_report()

    def _add_sample(self, sample: Sample) -> None:
        if self._counts_tokens:
            self._lengths[self._running.pop((sample.prompt, sample.number), 0)] += 1
        else:
            self._tokens += len(sample.written)
        self.done += 1
        self._send_report()

    def _send_report(self) -> None:
        self._reported = time.monotonic()
        speed = self._tokens / max(self._reported - self._start, 1e-9)
        self._report(self.done, f"{speed:.0f} tokens/s", self.estimate_seconds_left if self._counts_tokens else None)

    def estimate_seconds_left(self) -> float | None:
        """Return the time left, or None while the speed or the lengths of the responses are unknown."""
        running = np.array(list(self._running.values()), dtype=int)
        finished = self._lengths.total()
        knows_lengths = finished >= max(MIN_FINISHED, MIN_FINISHED_SHARE * (finished + len(running)))
        nears_budget = 2 * running.max(initial=0) >= self._budget
        if len(self._marks) <= MIN_INTERVALS or not (knows_lengths or nears_budget):
            return None
        survival = estimate_survival(self._lengths, running, self._budget)
        tokens_after = np.cumsum(survival[::-1])[::-1]
        running = running[survival[running] > 0]
        waiting_tokens = max(self._total - self.done - len(self._running), 0) * tokens_after[0]
        tokens = waiting_tokens + (tokens_after[running] / survival[running]).sum()
        steps = waiting_tokens * self._steps / self._tokens + _estimate_longest_rest(survival, running)
        return float(self._fit_costs() @ (steps, tokens))

    def _fit_costs(self) -> np.ndarray:
        """Return the seconds per step and per token that best explain the intervals so far."""
        intervals = np.diff(self._marks, axis=0)
        seconds = intervals[:, 0]
        work = intervals[:, 1:]
        costs, _, rank, _ = np.linalg.lstsq(work, seconds)
        if rank < 2 or costs.min() < 0:  # the batch size has hardly varied, so split the time evenly
            return np.asarray(seconds.sum() / work.sum(axis=0) / 2)
        return np.asarray(costs)


def estimate_survival(lengths: Counter[int], running: np.ndarray, budget: int) -> np.ndarray:
    """Return [budget + 1] probabilities that a response has more than 0, 1, ... tokens.

    `lengths` counts the finished responses by length, and `running` has the lengths of the others so far. Beyond the
    longest of all, responses are assumed to end at the rate that was seen in the last quarter of that range.
    """
    ended = np.bincount(list(lengths), list(lengths.values()), minlength=budget + 1).astype(float)
    reached = np.cumsum((ended + np.bincount(running, minlength=budget + 1))[::-1])[::-1]
    longest = int(np.count_nonzero(reached)) - 1
    hazard = ended / np.maximum(reached, 1)
    latest = slice(3 * longest // 4, longest + 1)
    hazard[longest + 1 :] = ended[latest].sum() / reached[latest].sum()
    hazard[budget] = 1
    return np.cumprod(1 - hazard)


def _estimate_longest_rest(survival: np.ndarray, running: np.ndarray) -> int:
    """Return the number of steps after which less than half a running response is expected to be left."""
    padded = np.pad(survival, (0, len(survival)))

    def have_ended(steps: int) -> bool:
        return bool((padded[running + steps] / survival[running]).sum() < 0.5)

    return bisect_left(range(len(survival)), True, key=have_ended)
