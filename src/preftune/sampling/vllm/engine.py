"""vLLM backend with the local engine's interface: one request per response, over loopback or a Unix socket.

Each response has its own seed, so one that is lost in a server crash is requested again, without gaps or duplicates.
"""

from __future__ import annotations

import hashlib
import itertools
import queue
import secrets
import shutil
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Self

import numpy as np
import torch

from preftune.config.rollout import VllmConfig, check_vllm_temperature
from preftune.data.images import to_openai_content
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.images import get_prompt_images
from preftune.errors import UserError
from preftune.language import t
from preftune.models.policy import LanguageModel
from preftune.models.save import iter_merged_layer_weights, save_model
from preftune.sampling.agreement import PROBE_TEXT, LogpAgreement, WeightSyncChecker, compute_probe_logps
from preftune.sampling.samples import PromptIds, ResponseRequest, Sample, resolve_response_indices
from preftune.sampling.sampling import SamplingParams, find_stop_string
from preftune.sampling.vllm.adapters import perturb_adapter, write_adapter
from preftune.sampling.vllm.service import VllmClient
from preftune.utils.durable import explain_io_errors

MAX_KEPT_SAMPLES = 32
"""Number of samples kept to compare their log-probabilities with the trainer's."""


class VllmSampler:
    """Samples responses from `model`, a plain Hugging Face folder or a Hub id, with compute type `compute`.

    `turn_ends` are the end-of-turn token ids; stop strings need `decode`. With `config.addresses`, one or more external
    servers share the work. Use it as a context manager, or call `start` and `close`. The first request waits until the
    servers respond. `seen` holds the first few prompts and their samples. With `continuous`, weights may be updated
    while other threads sample. Without `rescore`, a sample's `logp` is NaN where it would take a second request: at a
    temperature other than 0 or 1, or with truncation.
    """

    def __init__(
        self,
        config: VllmConfig,
        model: str,
        turn_ends: frozenset[int],
        decode: Callable[[Sequence[int]], str] | None = None,
        *,
        compute: torch.dtype = torch.bfloat16,
        cache_bytes: int = 2 * 2**30,
        say: Callable[[str], None] = lambda line: None,
        continuous: bool = False,
        rescore: bool = True,
    ) -> None:
        self.rescore = rescore
        self.continuous = continuous
        self.config = config
        self.turn_ends = turn_ends
        self.decode = decode
        self.compute = compute
        dtype = str(compute).removeprefix("torch.")
        self.services = [VllmClient(config, url, model, dtype, cache_bytes, say) for url in config.addresses or (None,)]
        self.seen: list[tuple[Sequence[int], Sample]] = []
        self._weights = [WeightSyncChecker(compute) for _ in self.services]
        self._written: Path | None = None
        self._adapter_folders: set[Path] = set()
        # Concurrent callers share one queue, so that `parallel` holds and older requests are served first.
        self._shared_threads = self._create_threads() if continuous else None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self) -> None:
        """Start the server unless it is external. Raises UserError if vLLM is not installed."""
        try:
            for service in self.services:
                service.start()
        except BaseException:
            self.close()
            raise

    def start_with(self, model: LanguageModel, tokenizer: ChatTokenizer, scratch: Path) -> LogpAgreement:
        """Save the model to a folder in `scratch`, start the server from it, and verify the served weights."""
        folder = str(self.write(model, tokenizer, scratch).resolve())
        for service in self.services:
            service.model = folder
        self.start()
        if self.config.weights != "adapter":
            return self.verify_weights(model, tokenizer)
        self.push(model, tokenizer, scratch)
        with perturb_adapter(model.hf):
            self.push(model, tokenizer, scratch)
        return self.push(model, tokenizer, scratch)

    def close(self) -> None:
        """Stop the server unless it is external."""
        for service in self.services:
            service.close()
        if self._shared_threads is not None:
            self._shared_threads.shutdown(wait=False, cancel_futures=True)

    def _create_threads(self) -> ThreadPoolExecutor:
        return ThreadPoolExecutor(self.config.parallel * len(self.services), thread_name_prefix="vllm")

    # --- sampling ---

    def generate(
        self,
        prompts: PromptIds,
        n: ResponseRequest,
        sampling: SamplingParams,
        seed: int = 0,
        *,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> Iterator[Sample]:
        """Yield responses like `Engine.generate`, but with vLLM's random numbers and batch-dependent rounding.

        With both top-p and min-p, vLLM applies min-p first. Raises UserError for invalid prompts or settings, including
        a temperature that vLLM would change.
        """
        requested = resolve_response_indices(prompts, n)
        if not all([service.ready(should_stop) for service in self.services]):
            return
        self._validate_request(prompts, requested, sampling)
        longest_first = sorted(range(len(prompts)), key=lambda i: (-len(prompts[i]), i))
        jobs = [(i, number) for i in longest_first for number in requested[i]]
        leaving = threading.Event()
        finished = queue.SimpleQueue[Future[Sample | None]]()
        threads = self._shared_threads or self._create_threads()
        futures = []
        try:
            for (i, number), service in zip(jobs, itertools.cycle(self.services)):
                future = threads.submit(self._sample, service, i, number, prompts[i], sampling, seed, leaving)
                futures.append(future)
                future.add_done_callback(finished.put)
            remaining = len(jobs)
            while remaining and not should_stop():
                try:
                    sample = finished.get(timeout=0.2).result()
                except queue.Empty:
                    continue
                remaining -= 1
                assert sample is not None
                if len(self.seen) < MAX_KEPT_SAMPLES:
                    self.seen.append((prompts[sample.prompt], sample))
                yield sample
        finally:
            leaving.set()
            wait([future for future in futures if not future.cancel()])
            if threads is not self._shared_threads:
                threads.shutdown()

    def _validate_request(
        self, prompts: PromptIds, requested: Sequence[Sequence[int]], sampling: SamplingParams
    ) -> None:
        if sampling.stop and self.decode is None:
            raise ValueError("stop texts need a `decode`")
        validate_temperature(sampling.temperature)
        raw_service = next((service for service in self.services if not service.processed), None)
        if not _reports_model_logps(sampling) and raw_service is not None:
            what = "this server tells no log-probabilities of the distribution that it draws from"
            raise UserError(what, where=raw_service.where, fix="Start it with --logprobs-mode processed_logprobs.")
        if self.rescore and not _reports_model_logps(sampling) and any(map(get_prompt_images, prompts)):
            what = "vLLM does not tell the policy's own log-probabilities of responses to images at these settings"
            raise UserError(
                what,
                where="rollout",
                fix="Sample at temperature 1, without top_p, top_k, min_p and repetition_penalty.",
            )
        for i, prompt in enumerate(prompts):
            if requested[i] and not len(prompt):
                raise UserError(
                    "a prompt has no token, so there is nothing to go on from", where=t("prompt {number}", i + 1)
                )
            if requested[i] and self._token_budget(prompt, sampling) < 1:
                what = t("a prompt of {n} tokens fills the server's window of {window}", len(prompt), self.window)
                raise UserError(
                    what,
                    where=t("prompt {number}", i + 1),
                    fix="Shorten it, or serve the model with a larger --max-model-len.",
                )

    @property
    def window(self) -> int:
        """Context window in tokens (prompt plus response)."""
        return min(service.window for service in self.services)

    def _token_budget(self, prompt: Sequence[int], sampling: SamplingParams) -> int:
        """Return the maximum response length. One position is reserved for scoring the response afterwards."""
        return min(sampling.max_new_tokens, self.window - len(prompt) - 1)

    def _sample(
        self,
        service: VllmClient,
        index: int,
        number: int,
        prompt: Sequence[int],
        sampling: SamplingParams,
        seed: int,
        leaving: threading.Event,
    ) -> Sample | None:
        """Sample one response, or return None if `leaving` is set first."""
        request = {
            "prompt": list(prompt),
            "max_tokens": self._token_budget(prompt, sampling),
            "seed": derive_request_seed(seed, prompt, number),
            "temperature": sampling.temperature,
            "repetition_penalty": sampling.repetition_penalty,
            "stop": list(sampling.stop),
        }
        greedy = sampling.temperature == 0
        images = get_prompt_images(prompt)
        if images:
            request["messages"] = [{"role": turn.role, "content": to_openai_content(turn)} for turn in images.turns]
        if not greedy:
            request |= {"top_p": sampling.top_p, "top_k": sampling.top_k, "min_p": sampling.min_p}
        choice = service.complete(request, leaving, self.turn_ends)
        if choice is None:
            return None
        ids = tuple(choice["token_ids"])
        finish = choice["finish_reason"]
        sampling_logp = np.array(choice["logprobs"]["token_logprobs"], float)
        logp: np.ndarray | None = sampling_logp
        if not _reports_model_logps(sampling):
            logp = service.score(prompt, ids, leaving) if self.rescore else np.full(len(ids), np.nan)
        if logp is None:
            return None
        text_end = None
        if sampling.stop and ids[-1] not in self.turn_ends and finish == "stop":
            assert self.decode is not None
            text_end = find_stop_string(self.decode(ids), sampling.stop)
        if greedy:
            sampling_logp = np.zeros(len(ids))
        return Sample(index, number, ids, finish, logp, sampling_logp, text_end)

    # --- sleep mode, for a GPU shared with the trainer ---

    def sleep(self) -> None:
        """Release GPU memory until `wake`. Needs --enable-sleep-mode; no request may be in flight."""
        for service in self.services:
            service.sleep()

    def wake(self) -> None:
        """Reclaim the GPU memory if the server is asleep."""
        for service in self.services:
            service.wake()

    # --- weight sync ---

    def serve(self, folder: str) -> None:
        """Serve the weights in `folder` from now on."""
        with self._pause():
            for service in self.services:
                service.serve(folder)

    def push(
        self,
        model: LanguageModel,
        tokenizer: ChatTokenizer,
        scratch: Path | None = None,
        probe_logps: np.ndarray | None = None,
    ) -> LogpAgreement:
        """Sync the model's weights to the servers, from the GPU or through a folder in `scratch`, and verify them.

        Returns the agreement on the probe text; `probe_logps` is as in `verify_weights`. Raises UserError if the
        servers do not get the weights. No request may be in flight, unless the sampler is `continuous`.
        """
        if self.config.weights in ("nccl", "ipc"):
            self._push_from_gpu(model, tokenizer, scratch)
            return self.verify_weights(model, tokenizer, probe_logps)
        child = self.services[0].child
        if scratch is None and child is not None:
            scratch = child.folder
        if scratch is None:
            raise ValueError("a server that runs already needs a `scratch` folder that it can read too")
        if self.config.weights == "adapter":
            self._push_adapter(model, scratch)
            return self.verify_weights(model, tokenizer, probe_logps)
        return self._push_folder(model, tokenizer, scratch, probe_logps)

    def _push_from_gpu(self, model: LanguageModel, tokenizer: ChatTokenizer, scratch: Path | None) -> None:
        with self._pause():
            for service in self.services:
                service.receive(iter_merged_layer_weights(model.hf, self.compute), self.compute)
                if scratch is not None and service.child is not None:
                    service.write = lambda: str(self.write(model, tokenizer, scratch).resolve())

    def _push_adapter(self, model: LanguageModel, scratch: Path) -> None:
        # A new name for each version: vLLM's prefix cache then keeps their keys and values apart.
        folder = scratch / f"adapter-{secrets.token_hex(6)}"
        with explain_io_errors("writing the weights for vLLM", folder):
            write_adapter(model.hf, folder, self.compute)
        for service in self.services:
            service.serve_adapter(folder)
        loaded = {version for service in self.services for version in service.adapters.folders}
        for unloaded in self._adapter_folders - loaded:
            shutil.rmtree(unloaded)
        self._adapter_folders = loaded

    def _push_folder(
        self, model: LanguageModel, tokenizer: ChatTokenizer, scratch: Path, probe_logps: np.ndarray | None
    ) -> LogpAgreement:
        """Send the weights as files. A server of ours that fails the check is restarted, now and at each later sync."""
        folder = str(self.write(model, tokenizer, scratch).resolve())
        self.serve(folder)
        try:
            return self.verify_weights(model, tokenizer, probe_logps)
        except UserError as error:
            service = self.services[0]
            if service.child is None or not service.reloads:
                raise
            service.reloads = False
            service.say(t("{what}; it is started again for them", error.what))
        self.serve(folder)
        return self.verify_weights(model, tokenizer, probe_logps)

    @contextmanager
    def _pause(self) -> Iterator[None]:
        """Pause the servers during the block, if other threads may be sampling."""
        with ExitStack() as pauses:
            for service in self.services if self.continuous else ():
                pauses.enter_context(service.paused())
            yield

    def use_files(self) -> None:
        """Send new weights as files from now on."""
        self.config = self.config.model_copy(update={"weights": "folder"})
        for service in self.services:
            service.config = self.config
            service.write = None

    def write(self, model: LanguageModel, tokenizer: ChatTokenizer, place: Path) -> Path:
        """Save the weights to a new folder in `place`, and delete the previously saved ones."""
        folder = place / ("weights-b" if self._written == place / "weights-a" else "weights-a")
        if self._written is not None:
            # The server has already loaded them, and after a crash it restarts from the new folder.
            shutil.rmtree(self._written)
        with explain_io_errors("writing the weights for vLLM", folder):
            save_model(model, tokenizer, folder, served=self.compute, adapted=self.config.weights != "adapter")
        self._written = folder
        return folder

    def verify_weights(
        self, model: LanguageModel, tokenizer: ChatTokenizer, probe_logps: np.ndarray | None = None
    ) -> LogpAgreement:
        """Verify the served weights on the probe text, and return the worst server's agreement with `model`.

        `probe_logps` is the model's `compute_probe_logps`, if known. Raises UserError if a server has other weights.
        """
        for service in self.services:
            service.ready()
        probe_ids = tokenizer.encode_prompt(PROBE_TEXT)
        if probe_logps is None:
            probe_logps = compute_probe_logps(model, probe_ids[: self.window - 1])
        trainer_logps = probe_logps[: self.window - 2]
        first, *rest = probe_ids[: len(trainer_logps) + 1]
        results = []
        for service, checker in zip(self.services, self._weights, strict=True):
            served = service.score([first], rest)
            assert served is not None
            results.append(checker.check(served, trainer_logps))
        return max(results, key=lambda result: result.mean)


def validate_temperature(temperature: float) -> None:
    """Raise UserError for a temperature at which vLLM does not sample."""
    reason = check_vllm_temperature(temperature)
    if reason:
        fix = "Use 0 for greedy decoding." if temperature < 1 else "Lower it."
        raise UserError(reason, where="temperature", fix=fix)


def derive_request_seed(seed: int, prompt: Sequence[int], number: int) -> int:
    """Return the seed (below 2**63) of response `number` to `prompt` (token ids). It depends on nothing else."""
    key = np.array([seed, number, *prompt], dtype=np.uint64).tobytes()
    return int.from_bytes(hashlib.blake2b(key, digest_size=8).digest(), "little") >> 1


def _reports_model_logps(sampling: SamplingParams) -> bool:
    """Return whether the log-probabilities that vLLM reports for sampled tokens are those of the raw model."""
    reshaped = sampling.temperature != 0 and (sampling.temperature != 1 or sampling.truncates)
    return not reshaped and sampling.repetition_penalty == 1
