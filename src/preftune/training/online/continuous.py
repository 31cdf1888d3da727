"""Continuous rollouts with bounded staleness: vLLM samples several rollouts at once, and gets new weights in flight.

While the longest responses of one rollout finish, the server already works on the next ones. Rollouts are still trained
on whole and in order, so short responses are not favoured. Every token is recorded with the probability that it was
sampled with, which is what the truncated importance weights need.
"""

from __future__ import annotations

import threading
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import replace
from functools import partial
from pathlib import Path

from preftune.models.policy import LanguageModel
from preftune.sampling.next_token import Sampler
from preftune.sampling.samples import Sample
from preftune.training.learner import Interrupted
from preftune.training.online.sampler import RolloutRequest, RolloutSampler

MIXED_WEIGHTS_STEP = -1
"""The step in the journal of a rollout whose responses may come from several versions of the policy."""
POLL_SECONDS = 0.1


class ContinuousSampler(RolloutSampler):
    """Keeps the requested rollout and up to `rollout.max_staleness` upcoming ones in flight.

    A rollout starts only once the server has the weights of the first request that lists it. That bounds its staleness.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        self._threads = ThreadPoolExecutor(self.config.concurrent_policy_versions, thread_name_prefix="rollout")
        self._closing = threading.Event()
        self._in_flight: dict[Path, Future[list[list[Sample]]]] = {}
        self._finished_responses: dict[Path, int] = {}

    def sample(self, request: RolloutRequest) -> list[list[Sample]]:
        """Send the current weights, start the upcoming rollouts, and wait for this one. Raises Interrupted."""

        def sample_in_main_process(policy: LanguageModel | None) -> list[list[Sample]]:
            if policy is None or not self.world.first:
                return []
            assert self.server is not None
            engine = self.server.engine(policy, request.step)
            for planned in (request, *request.upcoming):
                self._start(planned, engine)
            return self._wait_for(request)

        return self._in_all_processes(sample_in_main_process)

    def _start(self, request: RolloutRequest, engine: Sampler) -> None:
        """Start sampling a rollout in a thread, unless it has been started."""
        path = request.path
        if path in self._in_flight:
            return
        self._finished_responses[path] = 0
        self._in_flight[path] = self._threads.submit(
            self._sample_to_journal,
            replace(request, step=MIXED_WEIGHTS_STEP),
            partial(self._with_environment, engine),
            self._closing.is_set,
            partial(self._finished_responses.__setitem__, path),
        )

    def _wait_for(self, request: RolloutRequest) -> list[list[Sample]]:
        future = self._in_flight[request.path]
        with self._show_progress(request) as bar:
            while not wait([future], POLL_SECONDS).done:
                if self.should_stop():
                    raise Interrupted
                if bar is not None:
                    bar.at(self._finished_responses[request.path])
        del self._in_flight[request.path]
        del self._finished_responses[request.path]
        return future.result()

    def close(self) -> None:
        """Abandon the rollouts in flight, and stop the server. Finished rollouts stay on disk for a resumed run."""
        self._closing.set()
        self._threads.shutdown(cancel_futures=True)
        super().close()
