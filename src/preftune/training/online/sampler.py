"""Samples the responses of a rollout, with the built-in engine or a vLLM server, and keeps them on disk as they come."""

from __future__ import annotations

import base64
import copy
import json
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, cast

import numpy as np
import torch
from rich.console import Console

from preftune.config.online import OnlineConfig
from preftune.config.rollout import EngineName
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Example
from preftune.language import t
from preftune.models.policy import LanguageModel
from preftune.runs.distributed import Processes
from preftune.runs.durable import failpoint
from preftune.runs.progress import meter
from preftune.sampling.draw import Sampler
from preftune.sampling.engine import Engine, cache_size
from preftune.sampling.journal import Journal
from preftune.sampling.samples import Dialogue, Sample
from preftune.sampling.sampling import Sampling
from preftune.training.environments.conversations import Conversations
from preftune.training.environments.environment import Environment
from preftune.training.learner import Interrupted
from preftune.training.online.policy_server import PolicyServer
from preftune.training.sharding import in_one_piece, is_sharded

AT_ONCE = 256
"""Responses that are sampled together and written together: what is lost if the run is killed. On a GPU four times as many, for a token
takes hardly longer there."""


@dataclass(frozen=True)
class RolloutRequest:
    """`n` responses to each of these prompts, for a rollout with the weights after `step` steps; the file `path` keeps them as they come.

    `first` is how many prompts of the rollout came before: a prompt that occurs twice in a rollout gets different responses.
    """

    path: Path
    rollout: int
    step: int
    prompts: Sequence[int]
    n: int
    sampling: Sampling
    first: int = 0


@dataclass
class RolloutSampler:
    """Samples responses to the run's prompts: `examples`, which are `encoded`. With an `environment` they are conversations.

    Each process samples its part; with vLLM the first one samples all.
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
        self.sampling = Sampling.of(self.config, self.config.rollout.temperature)
        self.background = Background(self.policy)
        self.server = (
            PolicyServer(self.config, self.tokenizer, self.console, self.world)
            if self.config.rollout.engine is EngineName.vllm
            else None
        )

    def sample(self, request: RolloutRequest) -> list[list[Sample]]:
        """The responses to each prompt, in all processes. Raises Interrupted."""
        own = self._own(request)
        return self._in_all_processes(lambda policy: self._sample(own, policy))

    def sample_next(self, request: RolloutRequest) -> None:
        """Start to sample in the background, with a copy of the policy as it is now; `sample` then uses what is there."""
        own = self._own(request)
        self.background.start(lambda policy: self._sample(own, policy, background=True))

    def answer(
        self,
        examples: Sequence[Example],
        prompts: Sequence[Sequence[int]],
        n: int,
        sampling: Sampling,
        step: int,
        should_stop: Callable[[], bool],
    ) -> list[list[Sample]]:
        """Responses to other records, whose `prompts` are token ids, in all processes; nothing is kept on disk. Raises Interrupted."""
        places = self._places(prompts)
        own = [prompts[place] for place in places]

        def sample(policy: LanguageModel | None) -> list[list[Sample]]:
            if not own:
                return []
            engine = self._engine(policy, step, [examples[place] for place in places])
            numbers = [
                range(n * place, n * place + n) for place in places
            ]  # a prompt that occurs twice gets different responses
            samples = list(engine.generate(own, numbers, sampling, self.config.seed, should_stop=should_stop))
            if len(samples) < n * len(own):
                raise Interrupted
            return _by_prompt(samples, n)

        return self._in_all_processes(sample)

    def _in_all_processes(self, sample: Callable[[LanguageModel | None], list[list[Sample]]]) -> list[list[Sample]]:
        """What `sample(policy)` returns in each process, one after the other.

        The policy is a copy of the whole if each process has only a part of it, and None where nothing is sampled.
        """
        self.background.finish()
        policy = in_one_piece(self.policy, everywhere=self.server is None, to_sample=True)

        def own_part() -> list[list[Sample]]:
            self.background.wait()  # an error of one process ends all
            return sample(policy)

        responses = [each for part in self.world.gather_results(own_part) for each in part]
        if self.server is not None:
            self.server.rest()
        return responses

    def _places(self, prompts: Sequence[object]) -> range:
        """Which of the prompts this process samples."""
        places = range(len(prompts))
        if self.server is None:
            return cast(range, self.world.part(places))
        return places if self.world.first else places[:0]

    def _own(self, request: RolloutRequest) -> RolloutRequest:
        """This process's part of the request."""
        places = self._places(request.prompts)
        own = [request.prompts[place] for place in places]
        return replace(request, path=self.world.own_file(request.path), prompts=own, first=request.first + places.start)

    def _sample(
        self, request: RolloutRequest, policy: LanguageModel | None, *, background: bool = False
    ) -> list[list[Sample]]:
        """The responses to each prompt by this process alone. A signal doesn't interrupt what samples in the background.

        What the journal already holds is not sampled again. Responses are written AT_ONCE at a time, because their log-probabilities are
        rounded differently beside other responses, and a resumed run must end with the same bytes.
        """
        prompts, n, sampling = request.prompts, request.n, request.sampling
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
        should_stop = (lambda: False) if background else self.should_stop
        visible = not background and self.console.is_terminal
        progress = (
            meter(self.console, t("rollout {rollout}", request.rollout), n * len(prompts), 0)
            if visible
            else nullcontext()
        )
        per_part = max(1, AT_ONCE * (1 if self.world.device.type == "cpu" else 4) // n)
        responses: list[list[Sample]] = []
        with Journal(request.path, json.loads(json.dumps(header)), replace=True) as journal, progress as bar:
            for start in range(0, len(prompts), per_part):
                part = range(start, min(start + per_part, len(prompts)))
                kept = [journal.done.get(str(g), {}) for g in part]
                if all(len(lines) == n for lines in kept):
                    responses += [[_read_line(lines[k]) for k in range(n)] for lines in kept]
                    continue
                encoded = [self.encoded[prompts[g]] for g in part]
                numbers = [range(n * (request.first + g), n * (request.first + g + 1)) for g in part]
                engine, samples = self._engine(policy, request.step, [self.examples[prompts[g]] for g in part]), []
                for sample in engine.generate(encoded, numbers, sampling, seed, should_stop=should_stop):
                    samples.append(sample)
                    failpoint("rollout.sample")
                    if bar is not None:
                        bar.at(n * start + len(samples))
                if len(samples) < n * len(part):
                    raise Interrupted
                samples = [
                    replace(sample, prompt=start + sample.prompt, number=sample.number % n) for sample in samples
                ]
                for sample in samples:
                    journal.add(_line(sample))
                responses += _by_prompt(samples, n)
        failpoint("rollout.sampled")
        return responses

    def _engine(self, policy: LanguageModel | None, step: int, examples: Sequence[Example]) -> Sampler:
        """What samples responses to these records from the policy, whose weights are those after `step` steps."""
        assert policy is not None
        engine: Sampler
        if self.server is not None:
            engine = self.server.engine(policy, step)
        else:
            size = cache_size(self.config.rollout.cache_gb, policy.backbone.device)
            engine = Engine(policy, self.tokenizer.turn_ends, self.tokenizer.decode, size)
        if self.environment is None:
            return engine
        return Conversations(engine, self.tokenizer, self.environment, examples, self.config.max_length)

    def close(self) -> None:
        """Stop the vLLM server, if there is one."""
        if self.server is not None:
            self.server.close()


class Background:
    """Samples the next rollout in a thread, with a copy of the policy, while this one is trained on."""

    def __init__(self, policy: LanguageModel) -> None:
        self.policy = policy
        self.copy: LanguageModel | None = None
        self._thread: threading.Thread | None = None
        self._error: BaseException | None = None

    def start(self, sample: Callable[[LanguageModel], object]) -> None:
        """Call `sample` in the thread, with a copy of the policy as it is now."""
        self.wait()
        self._copy_weights()
        self._thread = threading.Thread(target=self._run, args=(sample,), name="next-rollout", daemon=True)
        self._thread.start()

    @torch.no_grad()
    def _copy_weights(self) -> None:
        if is_sharded(self.policy):
            self.copy = in_one_piece(self.policy, everywhere=True, to_sample=True)
            return
        if self.copy is None:
            model = copy.deepcopy(self.policy.hf)
            self.copy = LanguageModel(model, compute=self.policy.backbone.compute, packed=self.policy.backbone.packed)
            self.copy.requires_grad_(False)
            return
        for ours, theirs in zip(self.copy.hf.parameters(), self.policy.hf.parameters(), strict=True):
            ours.copy_(theirs)

    def _run(self, sample: Callable[[LanguageModel], object]) -> None:
        assert self.copy is not None
        try:
            sample(self.copy)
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
        error, self._error = self._error, None
        if error is not None:
            raise error


def _by_prompt(samples: Sequence[Sample], n: int) -> list[list[Sample]]:
    """The `n` responses to each prompt, in order."""
    ordered = sorted(samples, key=lambda sample: (sample.prompt, sample.number))
    return [ordered[at : at + n] for at in range(0, len(ordered), n)]


def _line(sample: Sample) -> dict[str, Any]:
    """A line of the journal. Its log-probabilities are the bytes of float64 numbers: as digits they take ten times as long."""
    written = lambda values: base64.b64encode(values.astype("<f8").tobytes()).decode()
    arrays = {"logp": written(sample.logp), "drawn_logp": written(sample.drawn_logp)}
    line = vars(sample) | arrays | {"prompt": str(sample.prompt), "ids": [*sample.ids]}
    return line | ({"dialogue": vars(sample.dialogue)} if sample.dialogue else {})


def _read_line(line: Mapping[str, Any]) -> Sample:
    """What `_line` wrote, here or in an earlier release: there the numbers are digits, and `drawn_logp` was once `drawn`."""
    read = lambda values: np.array(
        values if isinstance(values, list) else np.frombuffer(base64.b64decode(values), "<f8")
    )
    arrays = read(line["logp"]), read(line["drawn_logp"] if "drawn_logp" in line else line["drawn"])
    dialogue = Dialogue(**line["dialogue"]) if line.get("dialogue") else None
    return Sample(
        int(line["prompt"]), line["number"], tuple(line["ids"]), line["finish"], *arrays, line["text_end"], dialogue
    )
