"""A vLLM server that can be relied on: waited for, started again when it dies, and asked until an answer comes that fits its question."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from preftune.config.rollout import VllmConfig
from preftune.errors import UserError
from preftune.language import t
from preftune.runs.http import Caller, Slow, Unreached, message
from preftune.sampling.server import Child, wait_until
from preftune.sampling.transfer import Transfer, WithinGpu

ATTEMPTS = 6
"""How often one response is asked for."""
DEATHS = 3
"""How often a server may die with no response in between."""
TRANSIENT = frozenset({408, 409, 425, 429})
"""Statuses below 500 after which the same question may be answered."""
RESETS = 9
"""How often a server is asked to empty its cache, within 13 seconds."""
KEPT = t("The responses so far are kept: run the same command again to continue.")


class Service:
    """Serves `model`, a plain Hugging Face folder or a Hub id, in products of `dtype` ("bfloat16", "float32").

    With a `url` the server runs already, else `start` starts one and `close` ends it. All else waits until it answers; `say` reports
    when it is started again. May be used by many threads.
    """

    def __init__(
        self, config: VllmConfig, url: str | None, model: str, dtype: str, cache_bytes: int, say: Callable[[str], None]
    ) -> None:
        self.config, self.model, self.say = config, model, say
        self.child = None if url else Child(config, dtype, cache_bytes)
        self.caller = Caller(url.rstrip("/") if url else self.child.address)  # type: ignore[union-attr]
        self.where = url or "rollout.vllm"
        self.window = 0
        """Tokens of prompt and response together."""
        self.name = ""
        """What the server calls the model; empty until it has answered."""
        self.processed = False
        """Whether it tells log-probabilities of the distribution that it draws from, not of the model's own."""
        self.reloads = True
        """Whether it takes new weights while it runs; else it is started again for them."""
        self.write: Callable[[], str] | None = None
        """Writes weights that came without files to a folder, for a server that has to be started again."""
        self._sleeping = self._replaced = False
        self._transfer: Transfer | None = None
        self._deaths = self._starts = 0
        self._mending = threading.Lock()

    # --- its life ---------------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the server, where it does not run already. Raises UserError where there is no vLLM to start."""
        if self.child is not None:
            self.child.require()
            self._launch()

    def close(self) -> None:
        """End a server that was started here."""
        if self.child is not None:
            self.child.close()

    def ready(self, should_stop: Callable[[], bool] = lambda: False) -> bool:
        """Wait until the server answers; False where `should_stop` says so before. Raises UserError where it does not come up."""
        if self.name:
            return True
        self._await(threading.Event(), should_stop)
        if should_stop():
            return False
        self._look()
        return True

    def _launch(self) -> None:
        assert self.child is not None
        self._starts += 1
        self._sleeping, self._transfer = False, None
        self.child.start(self.model)

    def _await(self, leaving: threading.Event, should_stop: Callable[[], bool] = lambda: False) -> None:
        """Wait until the server answers; one of ours that is dead is started again. Raises UserError when that has failed too often."""
        with self._mending:
            ended = lambda: self.child is not None and not self.child.alive
            if self.caller.healthy(leaving) and not ended():
                return
            while not (leaving.is_set() or should_stop()):
                if ended():
                    self._revive(leaving)
                if not wait_until(
                    lambda: ended() or should_stop() or self.caller.healthy(leaving), self.config.patience, leaving
                ):
                    if leaving.is_set():
                        return
                    raise UserError(
                        t("no vLLM server answers within {patience:g} s", self.config.patience),
                        where=self.where,
                        fix=KEPT,
                    )
                if not ended():
                    break
            if self.child is None and self._replaced:  # it runs again, with the weights that it was first started with
                self._require_files()
                self._reload(self.model)

    def _require_files(self) -> None:
        """Have the weights in files for a server that starts again. Raise UserError if it cannot read those that it had."""
        if self._replaced and self.write is not None:
            self.model = self.write()
        elif self._replaced and self.config.weights in ("nccl", "ipc"):
            raise UserError("the vLLM server was away and has lost the policy's weights", where=self.where, fix=KEPT)

    def _revive(self, leaving: threading.Event) -> None:
        assert self.child is not None
        self._require_files()
        reason = self.child.last_words()
        self._deaths += 1
        if self._deaths > DEATHS or not self.name:  # one that never ran would not run the next time
            raise UserError(t("the vLLM server ended: {reason}", reason), where=self.where, fix=KEPT)
        self.say(t("the vLLM server ended ({reason}); it is started again", reason))
        if not leaving.wait(2.0 ** (self._deaths - 1)):
            self._launch()

    def _end_hung(self, starts: int) -> None:
        """End a server of ours that hangs, unless it has been started again since."""
        with self._mending:
            if self.child is not None and starts == self._starts:
                self.child.kill()

    def _look(self) -> None:
        """The served model's name and window, and what its log-probabilities mean."""
        try:
            status, answer = self.caller.ask("/v1/models", timeout=60)
            name, self.window = str(answer["data"][0]["id"]), int(answer["data"][0]["max_model_len"])
        except Unreached as error:
            raise UserError(t("the vLLM server does not answer: {error}", error), where=self.where) from None
        except (KeyError, IndexError, TypeError, ValueError):
            raise UserError(
                t("this is no vLLM server: it answers with status {status} to /v1/models", status), where=self.where
            ) from None
        # top_k=1: the log-probability is 0 if vLLM reports it after filtering, and less if before
        choice = self.complete({"model": name, "prompt": [1, 2, 3], "max_tokens": 1, "temperature": 1.0, "top_k": 1})
        assert choice is not None
        self.processed = abs(choice["logprobs"]["token_logprobs"][0]) < 1e-6
        self.name = name

    # --- questions --------------------------------------------------------------------------------------------------------------

    def complete(
        self, question: dict[str, Any], leaving: threading.Event | None = None, stop_ids: Iterable[int] = ()
    ) -> dict[str, Any] | None:
        """The one choice of a completion, asked for until it comes; None where `leaving` is set first.

        `question` has a `prompt` of token ids; one with images also its `messages`, which the server reads. A choice has `token_ids` and as
        many finite `logprobs.token_logprobs`, and its `finish_reason` is stop or length. Raises UserError where asking again is of no use,
        or has been done often enough.
        """
        always = {
            "model": self.name,
            "n": 1,
            "logprobs": 0,
            "return_token_ids": True,
            "add_special_tokens": False,
            "ignore_eos": True,
        }
        always |= {"presence_penalty": 0.0, "frequency_penalty": 0.0}  # a model's own generation config may set others
        body = {**always, "stop_token_ids": sorted(stop_ids), "stream": False, **question}
        leaving = leaving or threading.Event()
        reason, slow = "", 0
        for attempt in range(ATTEMPTS):
            if leaving.wait(0.25 * 2**attempt if attempt else 0):
                return None
            starts = self._starts
            try:
                choice = self._ask(body, leaving)
                self._deaths = 0
                return choice
            except Unreached as error:
                if leaving.is_set():
                    return None
                reason, slow = str(error), slow + isinstance(error, Slow)
                if slow == 2:
                    fix = t("Raise vllm.timeout, or lower vllm.parallel. {kept}", KEPT)
                    raise UserError(
                        t("the vLLM server gave, twice, {reason}", reason), where="vllm.timeout", fix=fix
                    ) from None
                if isinstance(error, Slow):
                    self._end_hung(starts)
                self._await(leaving)
        raise UserError(
            t("the vLLM server gave no response in {attempts} tries: {reason}", ATTEMPTS, reason),
            where=self.where,
            fix=KEPT,
        )

    def score(
        self, prompt: Sequence[int], response: Sequence[int], leaving: threading.Event | None = None
    ) -> np.ndarray | None:
        """[T] log-probability at temperature 1 of each token of a response, read by the server; None only where `leaving` is set."""
        read = self.top(prompt, response, 0, leaving)
        return None if read is None else read[0]

    def top(
        self, prompt: Sequence[int], response: Sequence[int], k: int, leaving: threading.Event | None = None
    ) -> tuple[np.ndarray, ...] | None:
        """What `score` gives; with `k` also the [T, k] ids of the likeliest tokens in each place, and their log-probabilities."""
        question = {"prompt": [*prompt, *response], "max_tokens": 1, "temperature": 0.0, "prompt_logprobs": k}
        choice = self.complete(question, leaving)
        if choice is None:
            return None
        try:
            by_token = [
                {int(token): one["logprob"] for token, one in place.items()}
                for place in choice["prompt_logprobs"][len(prompt) :]
            ]
            logps = np.array([told[token] for told, token in zip(by_token, response, strict=True)], dtype=float)
            likeliest = [sorted(told.items(), key=lambda pair: (-pair[1], pair[0]))[:k] for told in by_token]
            top = np.array(likeliest, dtype=float).reshape(len(logps), k, 2)
        except (AttributeError, KeyError, TypeError, ValueError):
            raise UserError("the server gives no log-probabilities of a prompt's tokens", where=self.where) from None
        if not (np.isfinite(logps).all() and np.isfinite(top).all()):
            raise UserError("the server gives log-probabilities that are no finite numbers", where=self.where)
        return (logps, top[..., 0].astype(np.int64), top[..., 1]) if k else (logps,)

    def tokens_of(self, text: str | Sequence[Mapping[str, str]]) -> list[int]:
        """The tokens of a text without those that begin one, or of messages. Raises UserError where the server does not tell them."""
        asked: dict[str, Any] = (
            {"prompt": text} if isinstance(text, str) else {"messages": text, "add_generation_prompt": False}
        )
        try:
            status, answer = self.caller.ask(
                "/tokenize", {"model": self.name, "add_special_tokens": False, **asked}, timeout=60
            )
            return [int(token) for token in answer["tokens"]]
        except Unreached as error:
            raise UserError(t("the vLLM server does not answer: {error}", error), where=self.where) from None
        except (KeyError, TypeError, ValueError):
            raise UserError(
                t("the server does not tell its tokens: status {status} to /tokenize", status), where=self.where
            ) from None

    def _ask(self, body: dict[str, Any], leaving: threading.Event) -> dict[str, Any]:
        """One try. Raises Unreached where it is worth asking again, UserError where it is not."""
        chat = "messages" in body
        asked = (
            {name: value for name, value in body.items() if name != "prompt"} | {"logprobs": True, "top_logprobs": 0}
            if chat
            else body
        )
        path = "/v1/chat/completions" if chat else "/v1/completions"
        status, answer = self.caller.ask(path, asked, timeout=self.config.timeout, leaving=leaving)
        if status >= 500 or status in TRANSIENT:
            raise Unreached(t("status {status}: {answer}", status, message(answer)))
        if status != 200:
            raise UserError(
                t("the vLLM server refuses with status {status}: {answer}", status, message(answer)), where=self.where
            )
        try:
            (choice,) = answer["choices"]
            if chat:  # as the other answers are
                told = [token["logprob"] for token in choice["logprobs"]["content"]]
                choice |= {"logprobs": {"token_logprobs": told}, "prompt_token_ids": answer["prompt_token_ids"]}
            ids, logps, finish = (
                choice["token_ids"],
                np.array(choice["logprobs"]["token_logprobs"], float),
                choice["finish_reason"],
            )
            read = list(choice["prompt_token_ids"])
            sound = (
                len(ids) == len(logps)
                and 0 < len(ids) <= body["max_tokens"]
                and all(isinstance(token, int) for token in ids)
            )
        except (KeyError, TypeError, ValueError):
            what = "the server's answer is no completion of vLLM with token ids and log-probabilities"
            raise UserError(what, where=self.where) from None
        if finish not in ("stop", "length"):
            raise Unreached(t("the response ended by {finish}", finish))
        if not (sound and np.isfinite(logps).all()):
            what = "a response's token ids and log-probabilities do not fit each other or what was asked for"
            raise UserError(what, where=self.where)
        if read != body["prompt"]:
            fix = "It must serve the model with its own chat template and processor." if chat else ""
            raise UserError("the server read another prompt than it was given", where=self.where, fix=fix)
        return choice

    # --- memory of a GPU that others use too ------------------------------------------------------------------------------------

    def sleep(self) -> None:
        """Free the GPU's memory until `wake`, after which new weights must come. Nothing may be under way."""
        if not self._sleeping:
            self._change("/sleep?level=2")
            self._sleeping = True

    def wake(self) -> None:
        """Take the memory back, if the server sleeps."""
        if not self._sleeping:
            return
        if torch.cuda.is_available():
            torch.cuda.empty_cache()  # what training has freed
        self._await(threading.Event())
        if self._sleeping:  # one that had to be started again is awake
            self._change("/wake_up")
            self._sleeping = False

    def _change(self, path: str) -> None:
        """Ask for sleep or for its end. Raises UserError where the server refuses."""
        try:
            status, answer = self.caller.ask(path, {}, timeout=self.config.timeout)
            reason = "" if status == 200 else t("status {status}: {answer}", status, message(answer))
        except Unreached as error:
            reason = str(error)
        if reason:
            fix = t("Give vLLM a GPU of its own with `vllm.urls` or `cluster.samplers`. {kept}", KEPT)
            raise UserError(
                t("the vLLM server does not share the GPU's memory: {path} gives {reason}", path, reason),
                where=self.where,
                fix=fix,
            )

    # --- new weights ------------------------------------------------------------------------------------------------------------

    def serve(self, model: str) -> None:
        """Read the weights in another folder, and forget what was computed with the old ones. Nothing may be under way."""
        self.ready()
        reason = self._reload(model) if self.reloads else ""
        self.model, self._replaced = model, True
        if self.reloads and not reason:
            return
        if self.child is None:
            fix = "Start it with VLLM_SERVER_DEV_MODE=1 in its environment, where it sees the same files."
            raise UserError(t("the server does not take new weights ({reason})", reason), where=self.where, fix=fix)
        if self.reloads:
            self.reloads = False
            self.say(
                t(
                    "the vLLM server does not take new weights while it runs ({reason}); it is started again for them",
                    reason,
                )
            )
        self._launch()
        self._await(threading.Event())

    def receive(self, parts: Iterable[Mapping[str, Tensor]], dtype: torch.dtype) -> None:
        """Take these weights, which have the names of a Hugging Face folder, from GPU to GPU or within one. Nothing may be under way."""
        self.ready()
        kind = WithinGpu if self.config.weights == "ipc" else Transfer
        self._transfer = self._transfer or kind(self.caller, self.where, self.config.timeout)
        self._transfer.send(parts, dtype)
        if reason := self._forget():
            raise UserError(
                t("the vLLM server keeps what it computed with the old weights ({reason})", reason),
                where=self.where,
                fix=KEPT,
            )
        self._replaced = True

    def _forget(self) -> str:
        """Drop what was computed with the old weights, also of images. Returns why that failed; empty where it did not.

        For a moment after a response vLLM still uses its part of the cache, and refuses.
        """
        reason = ""
        for attempt in range(RESETS):
            time.sleep(0.05 * 2**attempt if attempt else 0)
            try:
                status, answer = self.caller.ask("/reset_prefix_cache", {}, timeout=self.config.timeout)
            except Unreached as error:
                return str(error)
            if status == 200 and isinstance(answer, dict) and answer.get("success") is True:
                self.caller.ask("/reset_encoder_cache", {}, timeout=self.config.timeout)
                return ""
            reason = t("status {status}: {answer}", status, message(answer))
            if status != 200:
                break
        return reason

    def _reload(self, model: str) -> str:
        """Why the server did not read other weights while it runs; empty where it did."""
        question: dict[str, Any] = {"method": "preftune_reload", "kwargs": {"folder": model}}
        if self.config.urls:  # started by others, without our method in its workers
            question = {"method": "reload_weights", "kwargs": {"weights_path": model}}
        try:
            status, answer = self.caller.ask("/collective_rpc", question, timeout=self.config.timeout)
        except Unreached as error:
            return str(error)
        return self._forget() if status == 200 else t("status {status}: {answer}", status, message(answer))
