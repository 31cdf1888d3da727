"""Rollout generation with the built-in engine or vLLM, synchronous or asynchronous, journaled to disk as it goes."""

from __future__ import annotations

import base64
import copy
import json
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, cast

import numpy as np
import torch
from rich.console import Console

from preftune.config.online import OnlineConfig
from preftune.config.rollout import EngineName
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Example
from preftune.distributed.world import Processes
from preftune.language import t
from preftune.models.policy import LanguageModel
from preftune.sampling.engine import LocalEngine, choose_cache_bytes
from preftune.sampling.journal import Journal
from preftune.sampling.next_token import Sampler
from preftune.sampling.samples import MultiTurnTrajectory, Sample
from preftune.sampling.sampling import SamplingParams
from preftune.training.environments.conversations import ConversationSampler
from preftune.training.environments.environment import Environment
from preftune.training.fsdp import gather_full_model, is_sharded
from preftune.training.learner import Interrupted
from preftune.training.online.policy_server import PolicyServer
from preftune.utils.device import get_device_profile, is_gpu
from preftune.utils.durable import failpoint
from preftune.utils.progress import ProgressMeter, meter

SAMPLING_BATCH_SIZE = 256
"""Number of responses that are sampled and written together, and so lost if the run is killed. A GPU takes four times
as many, since a token takes hardly longer there."""


@dataclass(frozen=True)
class RolloutRequest:
    """A request for `n` responses to each of `prompts`, with the weights after `step` steps, journaled to `path`.

    `first` counts the rollout's preceding prompts, so that a prompt that occurs twice gets different responses.
    `upcoming` are the requests of later rollouts that may already be sampled with these weights.
    """

    path: Path
    rollout: int
    step: int
    prompts: Sequence[int]
    n: int
    sampling: SamplingParams
    first: int = 0
    upcoming: Sequence[RolloutRequest] = ()


@dataclass
class RolloutSampler:
    """Samples responses to the run's prompts (`examples`, tokenized as `encoded`); multi-turn with an `environment`.

    Each process samples its part. With vLLM, rank 0 samples all.
    """

    config: OnlineConfig
    policy: LanguageModel
    tokenizer: ChatTokenizer
    examples: Sequence[Example]
    encoded: Sequence[Sequence[int]]
    console: Console
    should_stop: Callable[[], bool]
    world: Processes
    environment: Environment | None = None

    def __post_init__(self) -> None:
        self.sampling = SamplingParams.of(self.config, self.config.rollout.temperature)
        self.background = BackgroundSampler(self.policy)
        self.server: PolicyServer | None = None
        if self.config.rollout.engine is EngineName.vllm:
            self.server = PolicyServer(self.config, self.tokenizer, self.console, self.world)

    def sample(self, request: RolloutRequest) -> list[list[Sample]]:
        """Sample the responses to each prompt, and return all of them in every process. Raises Interrupted."""
        local_request = self._local_request(request)
        return self._in_all_processes(lambda policy: self._sample(local_request, policy))

    def sample_next(self, request: RolloutRequest) -> None:
        """Sample with the current policy, in the background if possible. `sample` later reuses the results.

        Where kernels are compiled, only the main thread runs a model: torch.compile changes process-wide state while it
        traces, which breaks a forward pass in another thread. Both threads would use one GPU stream anyway.
        """
        local_request = self._local_request(request)
        if self.server is not None:
            self._start_on_server(local_request, self.server)
        elif get_device_profile(self.world.device).compiles:
            self._in_all_processes(partial(self._sample, local_request))
        else:
            self.background.start(
                lambda policy: self._sample_quietly(local_request, partial(self._engine, policy, request.step))
            )

    def _start_on_server(self, request: RolloutRequest, server: PolicyServer) -> None:
        """Send the current weights to vLLM, then request the responses in the background."""
        engines = []

        def send_weights(policy: LanguageModel | None) -> list[list[Sample]]:
            if policy is not None and request.prompts:
                engines.append(server.engine(policy, request.step))
            return []

        self._in_all_processes(send_weights)
        if engines:
            self.background.run(partial(self._sample_quietly, request, partial(self._with_environment, engines[0])))

    def answer(
        self,
        examples: Sequence[Example],
        prompts: Sequence[Sequence[int]],
        n: int,
        sampling: SamplingParams,
        step: int,
        should_stop: Callable[[], bool],
    ) -> list[list[Sample]]:
        """Sample responses to other records, whose `prompts` are token ids, without a journal. Raises Interrupted."""
        indices = self._local_indices(prompts)
        local_prompts = [prompts[index] for index in indices]

        def sample(policy: LanguageModel | None) -> list[list[Sample]]:
            if not local_prompts:
                return []
            engine = self._engine(policy, step, [examples[index] for index in indices])
            # Distinct sample numbers give different responses to a prompt that occurs twice.
            numbers = [range(n * index, n * index + n) for index in indices]
            samples = list(engine.generate(local_prompts, numbers, sampling, self.config.seed, should_stop=should_stop))
            if len(samples) < n * len(local_prompts):
                raise Interrupted
            return _group_by_prompt(samples, n)

        return self._in_all_processes(sample)

    def _in_all_processes(self, sample: Callable[[LanguageModel | None], list[list[Sample]]]) -> list[list[Sample]]:
        """Call `sample(policy)` in each process and concatenate the results in rank order.

        A sharded policy is gathered into a full copy. It is None in processes that sample nothing.
        """
        self.background.finish()
        policy = gather_full_model(self.policy, everywhere=self.server is None, to_sample=True)

        def sample_local_part() -> list[list[Sample]]:
            self.background.wait()  # an error in one process stops all
            return sample(policy)

        with nullcontext() if self.server is None else self.server.probe_sharded(self.policy):
            parts = self.world.gather_results(sample_local_part)
        if self.server is not None:
            self.server.rest()
        return [group for part in parts for group in part]

    def _local_indices(self, prompts: Sequence[object]) -> range:
        """Return the indices of the prompts that this process samples."""
        indices = range(len(prompts))
        if self.server is None:
            return cast(range, self.world.part(indices))
        return indices if self.world.first else indices[:0]

    def _local_request(self, request: RolloutRequest) -> RolloutRequest:
        """Return this process's part of the request."""
        indices = self._local_indices(request.prompts)
        prompts = [request.prompts[index] for index in indices]
        path = self.world.per_rank_path(request.path)
        return replace(request, path=path, prompts=prompts, first=request.first + indices.start)

    def _sample_quietly(self, request: RolloutRequest, open_engine: Callable[[Sequence[Example]], Sampler]) -> None:
        """Sample to the journal in a background thread, which shows no progress and ignores signals."""
        self._sample_to_journal(request, open_engine, lambda: False)

    def _sample(self, request: RolloutRequest, policy: LanguageModel | None) -> list[list[Sample]]:
        """Sample the responses to each prompt in this process alone."""
        open_engine = partial(self._engine, policy, request.step)
        with self._show_progress(request) as bar:
            return self._sample_to_journal(request, open_engine, self.should_stop, bar.at if bar else None)

    def _show_progress(self, request: RolloutRequest) -> AbstractContextManager[ProgressMeter | None]:
        if not request.prompts or not self.console.is_terminal:
            return nullcontext()
        return meter(self.console, t("rollout {rollout}", request.rollout), request.n * len(request.prompts), 0)

    def _sample_to_journal(
        self,
        request: RolloutRequest,
        open_engine: Callable[[Sequence[Example]], Sampler],
        should_stop: Callable[[], bool],
        on_progress: Callable[[int], object] | None = None,
    ) -> list[list[Sample]]:
        """Sample the responses to each prompt, and call `on_progress` with the number of finished ones.

        Responses in the journal are not sampled again. They are written in whole batches, because log-probabilities
        round differently next to other responses, and a resumed run must produce the same bytes.
        """
        prompts = request.prompts
        n = request.n
        sampling = request.sampling
        if not prompts:
            return []
        seed = int(np.random.SeedSequence([self.config.seed, request.rollout]).generate_state(1)[0])
        header = {
            "rollout": request.rollout,
            "step": request.step,
            "seed": seed,
            "prompts": prompts,
            "n": n,
            **vars(sampling),
        }
        batch_size = 4 * SAMPLING_BATCH_SIZE if is_gpu(self.world.device) else SAMPLING_BATCH_SIZE
        per_part = max(1, batch_size // n)
        responses: list[list[Sample]] = []
        with Journal(request.path, json.loads(json.dumps(header)), replace=True) as journal:
            for start in range(0, len(prompts), per_part):
                part = range(start, min(start + per_part, len(prompts)))
                kept = [journal.done.get(str(g), {}) for g in part]
                if all(len(lines) == n for lines in kept):
                    for lines in kept:
                        responses.append([_deserialize_sample(lines[k]) for k in range(n)])
                    continue
                encoded = [self.encoded[prompts[g]] for g in part]
                numbers = [range(n * (request.first + g), n * (request.first + g + 1)) for g in part]
                engine = open_engine([self.examples[prompts[g]] for g in part])
                samples = []
                for sample in engine.generate(encoded, numbers, sampling, seed, should_stop=should_stop):
                    samples.append(sample)
                    failpoint("rollout.sample")
                    if on_progress is not None:
                        on_progress(n * start + len(samples))
                if len(samples) < n * len(part):
                    raise Interrupted
                samples = [
                    replace(sample, prompt=start + sample.prompt, number=sample.number % n) for sample in samples
                ]
                for sample in samples:
                    journal.add(_serialize_sample(sample))
                responses += _group_by_prompt(samples, n)
        failpoint("rollout.sampled")
        return responses

    def _engine(self, policy: LanguageModel | None, step: int, examples: Sequence[Example]) -> Sampler:
        """Return an engine that samples responses to these records from the policy after `step` steps."""
        assert policy is not None
        engine: Sampler
        if self.server is not None:
            engine = self.server.engine(policy, step)
        else:
            size = choose_cache_bytes(self.config.rollout.cache_gb, policy.backbone.device)
            merge = self.config.rollout.merge_adapter
            engine = LocalEngine(policy, self.tokenizer.turn_ends, self.tokenizer.decode, size, merge_adapter=merge)
        return self._with_environment(engine, examples)

    def _with_environment(self, engine: Sampler, examples: Sequence[Example]) -> Sampler:
        if self.environment is None:
            return engine
        return ConversationSampler(engine, self.tokenizer, self.environment, examples, self.config.max_length)

    def close(self) -> None:
        """Stop the vLLM server, if there is one."""
        if self.server is not None:
            self.server.close()


class BackgroundSampler:
    """Asynchronous rollouts: samples the next one in a thread while this one trains."""

    def __init__(self, policy: LanguageModel) -> None:
        self.policy = policy
        self.copy: LanguageModel | None = None
        self._thread: threading.Thread | None = None
        self._error: BaseException | None = None

    def start(self, sample: Callable[[LanguageModel], object]) -> None:
        """Call `sample` in the thread, with a copy of the current policy."""
        self.wait()
        self._copy_weights()
        assert self.copy is not None
        self.run(partial(sample, self.copy))

    def run(self, sample: Callable[[], object]) -> None:
        """Call `sample` in the thread. It must not use the policy, which trains meanwhile."""
        self.wait()
        self._thread = threading.Thread(target=self._run, args=(sample,), name="next-rollout", daemon=True)
        self._thread.start()

    @torch.no_grad()
    def _copy_weights(self) -> None:
        if is_sharded(self.policy):
            self.copy = gather_full_model(self.policy, everywhere=True, to_sample=True)
            return
        if self.copy is None:
            model = copy.deepcopy(self.policy.hf)
            self.copy = LanguageModel(model, compute=self.policy.backbone.compute, packed=self.policy.backbone.packed)
            self.copy.requires_grad_(False)
            return
        for target, source in zip(self.copy.hf.parameters(), self.policy.hf.parameters(), strict=True):
            target.copy_(source)

    def _run(self, sample: Callable[[], object]) -> None:
        try:
            sample()
        except BaseException as error:  # `wait` raises it in the main thread
            self._error = error

    def finish(self) -> None:
        """Wait for the thread to end. If it had an error, `wait` raises it later."""
        if self._thread is not None:
            self._thread.join()
            self._thread = None

    def wait(self) -> None:
        """Wait for the thread to end; raise its error if it had one."""
        self.finish()
        error = self._error
        self._error = None
        if error is not None:
            raise error


def _group_by_prompt(samples: Sequence[Sample], n: int) -> list[list[Sample]]:
    """Group the samples into the `n` responses to each prompt, in order."""
    ordered = sorted(samples, key=lambda sample: (sample.prompt, sample.number))
    return [ordered[start : start + n] for start in range(0, len(ordered), n)]


def _serialize_sample(sample: Sample) -> dict[str, Any]:
    """Serialize a sample for the journal. Log-probabilities are float64 bytes: digits take ten times as long."""
    arrays = {"logp": _encode_floats(sample.logp), "drawn_logp": _encode_floats(sample.drawn_logp)}
    line = vars(sample) | arrays | {"prompt": str(sample.prompt), "ids": [*sample.ids]}
    if sample.dialogue:
        line["dialogue"] = vars(sample.dialogue)
    return line


def _deserialize_sample(line: Mapping[str, Any]) -> Sample:
    """Deserialize a journal line. Earlier releases wrote lists of numbers, and once `drawn` for `drawn_logp`."""
    logp = _decode_floats(line["logp"])
    drawn_logp = _decode_floats(line["drawn_logp"] if "drawn_logp" in line else line["drawn"])
    dialogue = None
    if line.get("dialogue"):
        dialogue = MultiTurnTrajectory(**line["dialogue"])
    ids = tuple(line["ids"])
    return Sample(
        int(line["prompt"]), line["number"], ids, line["finish"], logp, drawn_logp, line["text_end"], dialogue
    )


def _encode_floats(values: np.ndarray) -> str:
    return base64.b64encode(values.astype("<f8").tobytes()).decode()


def _decode_floats(values: str | list[float]) -> np.ndarray:
    if isinstance(values, list):
        return np.array(values)
    return np.array(np.frombuffer(base64.b64decode(values), "<f8"))
