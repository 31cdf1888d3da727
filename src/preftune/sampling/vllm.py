"""Sampling with a vLLM server behind the same function as the local engine: one request a response, over loopback or a Unix socket.

A response has its own seed, so one that a dying server loses is asked for again: nothing is lost and nothing doubled.
"""

from __future__ import annotations

import hashlib
import itertools
import queue
import shutil
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Self

import numpy as np
import torch

from preftune.config.rollout import VllmConfig, vllm_refuses
from preftune.data.images import for_api
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.images import images_of
from preftune.errors import UserError
from preftune.language import t
from preftune.models.policy import LanguageModel
from preftune.models.save import plain_parts, save_model
from preftune.runs.durable import explained
from preftune.sampling.agreement import PROBE, Agreement, ServedWeights, response_logps
from preftune.sampling.samples import Numbers, Prompts, Sample, numbers_of
from preftune.sampling.sampling import Sampling, stop_text_at
from preftune.sampling.service import Service

KEPT = 32
"""Samples that are kept to compare their log-probabilities with the trainer's."""


class VllmServer:
    """Draws responses from the model in `model`, a plain Hugging Face folder or a Hub id, in products of type `compute`.

    `turn_ends` are the ids that end a turn, `decode` makes text of ids where stop texts are used. With `config.addresses` one or more
    servers run already and share the work. Open it with `with`, or by `start` and `close`; what is asked first waits until it answers.
    `seen` holds some prompts and their samples.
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
    ) -> None:
        self.config, self.turn_ends, self.decode, self.compute = config, turn_ends, decode, compute
        dtype = str(compute).removeprefix("torch.")
        self.services = [Service(config, url, model, dtype, cache_bytes, say) for url in config.addresses or (None,)]
        self.seen: list[tuple[Sequence[int], Sample]] = []
        self._weights = [ServedWeights(compute) for _ in self.services]
        self._written: Path | None = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self) -> None:
        """Start the server, where it does not run already. Raises UserError where there is no vLLM to start."""
        try:
            for service in self.services:
                service.start()
        except BaseException:
            self.close()
            raise

    def start_with(self, model: LanguageModel, tokenizer: ChatTokenizer, scratch: Path) -> Agreement:
        """Start the server with these weights, written to a folder in `scratch`, and prove that it has them."""
        folder = str(self.write(model, tokenizer, scratch).resolve())
        for service in self.services:
            service.model = folder
        self.start()
        return self.prove(model, tokenizer)

    def close(self) -> None:
        """End a server that was started here."""
        for service in self.services:
            service.close()

    # --- sampling ---------------------------------------------------------------------------------------------------------------

    def generate(
        self,
        prompts: Prompts,
        n: Numbers,
        sampling: Sampling,
        seed: int = 0,
        *,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> Iterator[Sample]:
        """What `Engine.generate` gives, drawn by the server: other draws, and rounding that depends on what is under way beside.

        With both top-p and min-p vLLM applies min-p first. Raises UserError, also for a temperature that vLLM would change.
        """
        asked = numbers_of(prompts, n)
        if not all([service.ready(should_stop) for service in self.services]):
            return
        self._judge(prompts, asked, sampling)
        jobs = [
            (i, number) for i in sorted(range(len(prompts)), key=lambda i: (-len(prompts[i]), i)) for number in asked[i]
        ]
        leaving, ended = threading.Event(), queue.SimpleQueue[Future[Sample | None]]()
        threads = ThreadPoolExecutor(self.config.parallel * len(self.services), thread_name_prefix="vllm")
        try:
            for (i, number), service in zip(jobs, itertools.cycle(self.services)):
                threads.submit(self._sample, service, i, number, prompts[i], sampling, seed, leaving).add_done_callback(
                    ended.put
                )
            left = len(jobs)
            while left and not should_stop():
                try:
                    sample = ended.get(timeout=0.2).result()
                except queue.Empty:
                    continue
                left -= 1
                assert sample is not None
                if len(self.seen) < KEPT:
                    self.seen.append((prompts[sample.prompt], sample))
                yield sample
        finally:
            leaving.set()
            threads.shutdown(cancel_futures=True)

    def _judge(self, prompts: Sequence[Sequence[int]], asked: Sequence[Sequence[int]], sampling: Sampling) -> None:
        if sampling.stop and self.decode is None:
            raise ValueError("stop texts need a `decode`")
        require_temperature(sampling.temperature)
        if not _plain(sampling) and (
            raw := next((service for service in self.services if not service.processed), None)
        ):
            what = "this server tells no log-probabilities of the distribution that it draws from"
            raise UserError(what, where=raw.where, fix="Start it with --logprobs-mode processed_logprobs.")
        if not _plain(sampling) and any(map(images_of, prompts)):
            what = "vLLM does not tell the policy's own log-probabilities of responses to images at these settings"
            raise UserError(
                what,
                where="rollout",
                fix="Sample at temperature 1, without top_p, top_k, min_p and repetition_penalty.",
            )
        for i, prompt in enumerate(prompts):
            if asked[i] and not len(prompt):
                raise UserError(
                    "a prompt has no token, so there is nothing to go on from", where=t("prompt {number}", i + 1)
                )
            if asked[i] and self._room(prompt, sampling) < 1:
                what = t("a prompt of {n} tokens fills the server's window of {window}", len(prompt), self.window)
                raise UserError(
                    what,
                    where=t("prompt {number}", i + 1),
                    fix="Shorten it, or serve the model with a larger --max-model-len.",
                )

    @property
    def window(self) -> int:
        """Tokens of prompt and response together."""
        return min(service.window for service in self.services)

    def _room(self, prompt: Sequence[int], sampling: Sampling) -> int:
        """New tokens that a response may have; one place is left for reading it again."""
        return min(sampling.max_new_tokens, self.window - len(prompt) - 1)

    def _sample(
        self,
        service: Service,
        index: int,
        number: int,
        prompt: Sequence[int],
        sampling: Sampling,
        seed: int,
        leaving: threading.Event,
    ) -> Sample | None:
        """One response; None where nobody waits for it any more."""
        question = {
            "prompt": list(prompt),
            "max_tokens": self._room(prompt, sampling),
            "seed": request_seed(seed, prompt, number),
            "temperature": sampling.temperature,
            "repetition_penalty": sampling.repetition_penalty,
            "stop": list(sampling.stop),
        }
        greedy = sampling.temperature == 0
        if images := images_of(prompt):
            question["messages"] = [{"role": turn.role, "content": for_api(turn)} for turn in images.turns]
        question |= {} if greedy else {"top_p": sampling.top_p, "top_k": sampling.top_k, "min_p": sampling.min_p}
        choice = service.complete(question, leaving, self.turn_ends)
        if choice is None:
            return None
        ids, finish, drawn = (
            tuple(choice["token_ids"]),
            choice["finish_reason"],
            np.array(choice["logprobs"]["token_logprobs"], float),
        )
        logp = drawn if _plain(sampling) else service.score(prompt, ids, leaving)
        if logp is None:
            return None
        text_end = None
        if sampling.stop and ids[-1] not in self.turn_ends and finish == "stop":
            assert self.decode is not None
            text_end = stop_text_at(self.decode(ids), sampling.stop)
        return Sample(index, number, ids, finish, logp, np.zeros(len(ids)) if greedy else drawn, text_end)

    # --- memory of a GPU that others use too ------------------------------------------------------------------------------------

    def sleep(self) -> None:
        """Free the GPU's memory until `wake`. For servers with --enable-sleep-mode; nothing may be under way."""
        for service in self.services:
            service.sleep()

    def wake(self) -> None:
        """Take the memory back, if the server sleeps."""
        for service in self.services:
            service.wake()

    # --- new weights ------------------------------------------------------------------------------------------------------------

    def serve(self, folder: str) -> None:
        """Serve the weights in this folder from now on. Nothing may be under way."""
        for service in self.services:
            service.serve(folder)

    def push(self, model: LanguageModel, tokenizer: ChatTokenizer, scratch: Path | None = None) -> Agreement:
        """Serve these weights from now on: sent from the GPU or written to a folder in `scratch`, and proven to have arrived.

        Returns how the served log-probabilities of a text agree with the model's own. A server of ours where they do not is started again
        from the folder, now and at every later push. Raises UserError where that does not help either. Nothing may be under way.
        """
        if self.config.weights in ("nccl", "ipc"):
            for service in self.services:
                service.receive(plain_parts(model.hf, self.compute), self.compute)
                if scratch is not None and service.child is not None:
                    service.write = lambda: str(self.write(model, tokenizer, scratch).resolve())
            return self.prove(model, tokenizer)
        child = self.services[0].child
        place = scratch or (child.folder if child else None)
        if place is None:
            raise ValueError("a server that runs already needs a `scratch` folder that it can read too")
        folder = self.write(model, tokenizer, place)
        self.serve(str(folder.resolve()))
        try:
            result = self.prove(model, tokenizer)
        except UserError as error:
            (own, *_) = self.services
            if child is None or not own.reloads:
                raise
            own.reloads = False
            own.say(t("{what}; it is started again for them", error.what))
            self.serve(str(folder.resolve()))
            result = self.prove(model, tokenizer)
        return result

    def use_files(self) -> None:
        """Send new weights as files from now on."""
        self.config = self.config.model_copy(update={"weights": "folder"})
        for service in self.services:
            service.config, service.write = self.config, None

    def write(self, model: LanguageModel, tokenizer: ChatTokenizer, place: Path) -> Path:
        """Write these weights to a new folder in `place`, instead of those that were written before."""
        folder = place / ("weights-b" if self._written == place / "weights-a" else "weights-a")
        if (
            self._written is not None
        ):  # the server has read it, and one that dies now is started with what is written here
            shutil.rmtree(self._written)
        with explained("writing the weights for vLLM", folder):
            save_model(model, tokenizer, folder, served=self.compute)
        self._written = folder
        return folder

    def prove(self, model: LanguageModel, tokenizer: ChatTokenizer) -> Agreement:
        """How the server that agrees least agrees with `model` on a text. Raises UserError where one serves other weights.

        The model reads it in fp32: in bf16 a step far too small to matter moves its own rounding as much as the server's noise, and an
        adapter beside the weights rounds otherwise than one in them.
        """
        for service in self.services:
            service.ready()
        first, *rest = tokenizer.encode_prompt(PROBE)
        rest = rest[: self.window - 2]
        with model.backbone.unrounded():
            (ours,) = response_logps(model, [[first]], [rest])
        results = []
        for service, weights in zip(self.services, self._weights, strict=True):
            served = service.score([first], rest)
            assert served is not None
            results.append(weights.check(served, ours))
        return max(results, key=lambda one: one.mean)


def require_temperature(temperature: float) -> None:
    """Raise UserError for a temperature at which vLLM does not sample."""
    if why := vllm_refuses(temperature):
        raise UserError(why, where="temperature", fix="Use 0 for greedy decoding." if temperature < 1 else "Lower it.")


def request_seed(seed: int, prompt: Sequence[int], number: int) -> int:
    """A seed below 2**63 of response `number` to `prompt` (token ids): it depends on nothing else."""
    key = np.array([seed, number, *prompt], dtype=np.uint64).tobytes()
    return int.from_bytes(hashlib.blake2b(key, digest_size=8).digest(), "little") >> 1


def _plain(sampling: Sampling) -> bool:
    """Whether the log-probability of a drawn token, as drawn, is the model's own."""
    shaped = sampling.temperature != 0 and (sampling.temperature != 1 or sampling.truncates)
    return not shaped and sampling.repetition_penalty == 1
