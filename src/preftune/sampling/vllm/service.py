"""Fault-tolerant client for one vLLM server: health checks, restarts, validated retries, sleep mode and weight sync."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from preftune.config.rollout import VllmConfig
from preftune.errors import UserError
from preftune.language import t
from preftune.sampling.vllm.adapters import ServedAdapters
from preftune.sampling.vllm.server import VllmProcess, wait_until
from preftune.sampling.vllm.transfer import IpcWeightSender, NcclWeightSender
from preftune.utils.http import HttpClient, RequestFailed, RequestTimedOut, extract_error_message

MAX_ATTEMPTS = 6
"""Maximum number of attempts per request."""
MAX_CRASHES = 3
"""Maximum number of server crashes without a response in between."""
RETRYABLE_STATUSES = frozenset({408, 409, 425, 429})
"""HTTP statuses below 500 after which a retry may succeed."""
MAX_CACHE_RESETS = 9
"""Maximum number of attempts to reset the prefix cache; they span 13 seconds."""
RESUME_HINT = t("The responses so far are kept: run the same command again to continue.")


class VllmClient:
    """Serves `model`, a plain Hugging Face folder or a Hub id, with compute type `dtype` ("bfloat16", "float32").

    With a `url` the server is external; otherwise `start` launches one and `close` stops it. All other methods wait
    until it responds. Restarts are reported through `say`. Thread-safe.
    """

    def __init__(
        self, config: VllmConfig, url: str | None, model: str, dtype: str, cache_bytes: int, say: Callable[[str], None]
    ) -> None:
        self.config = config
        self.model = model
        self.say = say
        self.child = None if url else VllmProcess(config, dtype, cache_bytes)
        self.caller = HttpClient(url.rstrip("/") if url else self.child.address)  # type: ignore[union-attr]
        self.where = url or "rollout.vllm"
        self.window = 0
        """Context window in tokens (prompt plus response)."""
        self.name = ""
        """The served model's name; empty until the server has responded."""
        self.processed = False
        """Whether the server reports log-probabilities of the sampling distribution instead of the raw model's."""
        self.reloads = True
        """Whether the server can reload weights while running; otherwise it is restarted with them."""
        self.write: Callable[[], str] | None = None
        """Saves weights that were sent from GPU memory to a folder, in case the server has to be restarted."""
        self.adapters = ServedAdapters(self.caller, self.where, config.timeout)
        self._paused = False
        self._sleeping = False
        self._weights_replaced = False
        self._transfer: NcclWeightSender | None = None
        self._crashes = 0
        self._starts = 0
        self._recovery_lock = threading.Lock()

    # --- lifecycle ---

    def start(self) -> None:
        """Start the server unless it is external. Raises UserError if vLLM is not installed."""
        if self.child is not None:
            self.child.require()
            self._launch()

    def close(self) -> None:
        """Stop the server unless it is external."""
        if self.child is None:
            self.adapters.clear()
        else:
            self.child.close()

    def ready(self, should_stop: Callable[[], bool] = lambda: False) -> bool:
        """Wait until the server responds. Returns False if stopped first; raises UserError if it does not come up."""
        if self.name:
            return True
        self._wait_until_healthy(threading.Event(), should_stop)
        if should_stop():
            return False
        self._read_server_info()
        return True

    def _launch(self) -> None:
        assert self.child is not None
        self._starts += 1
        self._sleeping = False
        self._transfer = None
        self.child.start(self.model)

    def _has_exited(self) -> bool:
        return self.child is not None and not self.child.alive

    def _wait_until_healthy(self, leaving: threading.Event, should_stop: Callable[[], bool] = lambda: False) -> None:
        """Wait until the server responds, restarting a dead child process. Raises UserError after too many failures."""

        def done_waiting() -> bool:
            return self._has_exited() or should_stop() or self.caller.is_healthy(leaving)

        with self._recovery_lock:
            if self.caller.is_healthy(leaving) and not self._has_exited():
                return
            while not (leaving.is_set() or should_stop()):
                if self._has_exited():
                    self._restart_after_crash(leaving)
                if not wait_until(done_waiting, self.config.patience, leaving):
                    if leaving.is_set():
                        return
                    raise UserError(
                        t("no vLLM server answers within {patience:g} s", self.config.patience),
                        where=self.where,
                        fix=RESUME_HINT,
                    )
                if not self._has_exited():
                    break
            if self.child is None and self._weights_replaced:  # an external server comes back with its initial weights
                self._require_files()
                self._reload(self.model)

    def _require_files(self) -> None:
        """Make sure that the current weights are on disk for a restart. Raises UserError if they cannot be."""
        if self._weights_replaced and self.write is not None:
            self.model = self.write()
        elif self._weights_replaced and self.config.weights in ("nccl", "ipc"):
            raise UserError(
                "the vLLM server was away and has lost the policy's weights", where=self.where, fix=RESUME_HINT
            )

    def _restart_after_crash(self, leaving: threading.Event) -> None:
        assert self.child is not None
        self._require_files()
        reason = self.child.read_exit_reason()
        self._crashes += 1
        if self._crashes > MAX_CRASHES or not self.name:  # a server that never came up would fail again
            raise UserError(t("the vLLM server ended: {reason}", reason), where=self.where, fix=RESUME_HINT)
        self.say(t("the vLLM server ended ({reason}); it is started again", reason))
        if not leaving.wait(2.0 ** (self._crashes - 1)):
            self._launch()

    def _kill_if_not_restarted(self, starts: int) -> None:
        """Kill a hung child process, unless it has been restarted since launch number `starts`."""
        with self._recovery_lock:
            if self.child is not None and starts == self._starts:
                self.child.kill()

    def _read_server_info(self) -> None:
        """Query the served model's name and context window, and which kind of log-probabilities it reports."""
        try:
            status, answer = self.caller.ask("/v1/models", timeout=60)
            name = str(answer["data"][0]["id"])
            self.window = int(answer["data"][0]["max_model_len"])
        except RequestFailed as error:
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

    # --- requests ---

    def complete(
        self, question: dict[str, Any], leaving: threading.Event | None = None, stop_ids: Iterable[int] = ()
    ) -> dict[str, Any] | None:
        """Request a completion, with retries, and return its single choice; None if `leaving` is set first.

        `question` has a `prompt` of token ids, and with images also the `messages` for the server to render. The choice
        has `token_ids`, equally many finite `logprobs.token_logprobs`, and a `finish_reason` of stop or length. Raises
        UserError if retrying cannot help or the attempts are used up.
        """
        defaults = {
            "model": self.name,
            "n": 1,
            "logprobs": 0,
            "return_token_ids": True,
            "add_special_tokens": False,
            "ignore_eos": True,
        }
        defaults |= {"presence_penalty": 0.0, "frequency_penalty": 0.0}  # override the model's generation config
        body = {**defaults, "stop_token_ids": sorted(stop_ids), "stream": False, **question}
        leaving = leaving or threading.Event()
        reason = ""
        timeouts = 0
        for attempt in range(MAX_ATTEMPTS):
            if leaving.wait(0.25 * 2**attempt if attempt else 0):
                return None
            starts = self._starts
            try:
                with self.adapters.use_latest() as adapter:
                    choice = self._request_completion(body, leaving, adapter)
                self._crashes = 0
                return choice
            except RequestFailed as error:
                if leaving.is_set():
                    return None
                reason = str(error)
                if isinstance(error, RequestTimedOut):
                    timeouts += 1
                    if timeouts == 2:
                        fix = t("Raise vllm.timeout, or lower vllm.parallel. {kept}", RESUME_HINT)
                        raise UserError(
                            t("the vLLM server gave, twice, {reason}", reason), where="vllm.timeout", fix=fix
                        ) from None
                    self._kill_if_not_restarted(starts)
                self._wait_until_healthy(leaving)
        raise UserError(
            t("the vLLM server gave no response in {attempts} tries: {reason}", MAX_ATTEMPTS, reason),
            where=self.where,
            fix=RESUME_HINT,
        )

    def score(
        self, prompt: Sequence[int], response: Sequence[int], leaving: threading.Event | None = None
    ) -> np.ndarray | None:
        """Return a response's [T] token log-probabilities at temperature 1; None only if `leaving` is set."""
        result = self.top(prompt, response, 0, leaving)
        return None if result is None else result[0]

    def top(
        self, prompt: Sequence[int], response: Sequence[int], k: int, leaving: threading.Event | None = None
    ) -> tuple[np.ndarray, ...] | None:
        """Return the result of `score` and, if `k` > 0, the [T, k] top token ids and their log-probabilities."""
        question = {"prompt": [*prompt, *response], "max_tokens": 1, "temperature": 0.0, "prompt_logprobs": k}
        choice = self.complete(question, leaving)
        if choice is None:
            return None
        try:
            by_position = [_parse_logprobs(entries) for entries in choice["prompt_logprobs"][len(prompt) :]]
            logps = np.array([table[token] for table, token in zip(by_position, response, strict=True)], dtype=float)
            ranked = [sorted(table.items(), key=lambda pair: (-pair[1], pair[0]))[:k] for table in by_position]
            top = np.array(ranked, dtype=float).reshape(len(logps), k, 2)
        except (AttributeError, KeyError, TypeError, ValueError):
            raise UserError("the server gives no log-probabilities of a prompt's tokens", where=self.where) from None
        if not (np.isfinite(logps).all() and np.isfinite(top).all()):
            raise UserError("the server gives log-probabilities that are no finite numbers", where=self.where)
        if not k:
            return (logps,)
        return logps, top[..., 0].astype(np.int64), top[..., 1]

    def tokenize(self, text: str | Sequence[Mapping[str, str]]) -> list[int]:
        """Tokenise a text (without special tokens) or messages on the server. Raises UserError if that fails."""
        body: dict[str, Any] = {"model": self.name, "add_special_tokens": False}
        if isinstance(text, str):
            body["prompt"] = text
        else:
            body |= {"messages": text, "add_generation_prompt": False}
        try:
            status, answer = self.caller.ask("/tokenize", body, timeout=60)
            return [int(token) for token in answer["tokens"]]
        except RequestFailed as error:
            raise UserError(t("the vLLM server does not answer: {error}", error), where=self.where) from None
        except (KeyError, TypeError, ValueError):
            raise UserError(
                t("the server does not tell its tokens: status {status} to /tokenize", status), where=self.where
            ) from None

    def _request_completion(
        self, body: dict[str, Any], leaving: threading.Event, adapter: Path | None = None
    ) -> dict[str, Any]:
        """Make one attempt and validate the reply. Raises RequestFailed if a retry may help, otherwise UserError."""
        if adapter is not None:
            body = body | {"model": adapter.name}
        chat = "messages" in body
        path = "/v1/completions"
        request = body
        if chat:
            path = "/v1/chat/completions"
            request = {name: value for name, value in body.items() if name != "prompt"}
            request |= {"logprobs": True, "top_logprobs": 0}
        status, answer = self.caller.ask(path, request, timeout=self.config.timeout, leaving=leaving)
        if status == 404 and adapter is not None:  # a restarted server has lost its adapters
            raise RequestFailed(self.adapters.load(adapter) or extract_error_message(answer))
        if status >= 500 or status in RETRYABLE_STATUSES:
            raise RequestFailed(t("status {status}: {answer}", status, extract_error_message(answer)))
        if status != 200:
            raise UserError(
                t("the vLLM server refuses with status {status}: {answer}", status, extract_error_message(answer)),
                where=self.where,
            )
        try:
            (choice,) = answer["choices"]
            if chat:  # convert to the format of /v1/completions
                token_logprobs = [token["logprob"] for token in choice["logprobs"]["content"]]
                choice["logprobs"] = {"token_logprobs": token_logprobs}
                choice["prompt_token_ids"] = answer["prompt_token_ids"]
            ids = choice["token_ids"]
            logps = np.array(choice["logprobs"]["token_logprobs"], float)
            finish = choice["finish_reason"]
            served_prompt = list(choice["prompt_token_ids"])
            consistent = (
                len(ids) == len(logps)
                and 0 < len(ids) <= body["max_tokens"]
                and all(isinstance(token, int) for token in ids)
            )
        except (KeyError, TypeError, ValueError):
            what = "the server's answer is no completion of vLLM with token ids and log-probabilities"
            raise UserError(what, where=self.where) from None
        if finish not in ("stop", "length"):
            raise RequestFailed(t("the response ended by {finish}", finish))
        if not (consistent and np.isfinite(logps).all()):
            what = "a response's token ids and log-probabilities do not fit each other or what was asked for"
            raise UserError(what, where=self.where)
        if served_prompt != body["prompt"]:
            fix = "It must serve the model with its own chat template and processor." if chat else ""
            raise UserError("the server read another prompt than it was given", where=self.where, fix=fix)
        return choice

    # --- sleep mode, for a GPU shared with the trainer ---

    def sleep(self) -> None:
        """Release GPU memory until `wake`, after which weights must be sent again. No request may be in flight.

        A base model below an adapter is moved to CPU memory instead of being dropped.
        """
        if not self._sleeping:
            level = 1 if self.config.weights == "adapter" else 2
            self._post_sleep_request(f"/sleep?level={level}")
            self._sleeping = True

    def wake(self) -> None:
        """Reclaim the GPU memory if the server is asleep."""
        if not self._sleeping:
            return
        if torch.cuda.is_available():
            torch.cuda.empty_cache()  # release the memory that training has freed
        self._wait_until_healthy(threading.Event())
        if self._sleeping:  # a restarted server is already awake
            self._post_sleep_request("/wake_up")
            self._sleeping = False

    def _post_sleep_request(self, path: str) -> None:
        """Call the sleep or wake-up endpoint. Raises UserError if the server refuses."""
        try:
            status, answer = self.caller.ask(path, {}, timeout=self.config.timeout)
            reason = "" if status == 200 else t("status {status}: {answer}", status, extract_error_message(answer))
        except RequestFailed as error:
            reason = str(error)
        if reason:
            fix = t("Give vLLM a GPU of its own with `vllm.urls` or `cluster.samplers`. {kept}", RESUME_HINT)
            raise UserError(
                t("the vLLM server does not share the GPU's memory: {path} gives {reason}", path, reason),
                where=self.where,
                fix=fix,
            )

    # --- weight sync ---

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Freeze the requests in flight while the weights are replaced. They then continue with the new weights."""
        self.ready()
        self._wait_until_healthy(threading.Event())
        try:
            status, answer = self.caller.ask("/pause?mode=keep&clear_cache=false", {}, timeout=self.config.timeout)
            reason = "" if status == 200 else t("status {status}: {answer}", status, extract_error_message(answer))
        except RequestFailed as error:
            reason = str(error)
        if reason:
            fix = "Start it with VLLM_SERVER_DEV_MODE=1 in its environment, or leave rollout.max_staleness out."
            raise UserError(t("the vLLM server does not pause ({reason})", reason), where=self.where, fix=fix)
        self._paused = True
        try:
            yield
        finally:
            self._paused = False
            with suppress(RequestFailed):  # a server that has crashed restarts unpaused
                self.caller.ask("/resume", {}, timeout=self.config.timeout)

    def serve_adapter(self, folder: Path) -> None:
        """Use the adapter in `folder` for all further requests. Those in flight finish with their adapter."""
        self.ready()
        self._wait_until_healthy(threading.Event())
        self.adapters.add(folder)

    def serve(self, model: str) -> None:
        """Load the weights in the folder `model` and reset the caches. Requests in flight must be `paused`."""
        self.ready()
        reason = self._reload(model) if self.reloads else ""
        self.model = model
        self._weights_replaced = True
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
        self._wait_until_healthy(threading.Event())

    def receive(self, parts: Iterable[Mapping[str, Tensor]], dtype: torch.dtype) -> None:
        """Send weights with Hugging Face names over NCCL or CUDA IPC. Requests in flight must be `paused`."""
        self.ready()
        transfer_class = IpcWeightSender if self.config.weights == "ipc" else NcclWeightSender
        self._transfer = self._transfer or transfer_class(self.caller, self.where, self.config.timeout)
        self._transfer.send(parts, dtype)
        reason = self._reset_caches()
        if reason:
            raise UserError(
                t("the vLLM server keeps what it computed with the old weights ({reason})", reason),
                where=self.where,
                fix=RESUME_HINT,
            )
        self._weights_replaced = True

    def _reset_caches(self) -> str:
        """Reset the prefix cache and the image encoder cache. Returns the reason for a failure, or "" on success.

        Retries, because vLLM refuses while it still holds the cache blocks of a response that has just finished.
        """
        path = "/reset_prefix_cache"
        if self._paused:  # the frozen requests recompute their keys and values with the new weights
            path += "?reset_running_requests=true"
        reason = ""
        for attempt in range(MAX_CACHE_RESETS):
            time.sleep(0.05 * 2**attempt if attempt else 0)
            try:
                status, answer = self.caller.ask(path, {}, timeout=self.config.timeout)
            except RequestFailed as error:
                return str(error)
            if status == 200 and isinstance(answer, dict) and answer.get("success") is True:
                self.caller.ask("/reset_encoder_cache", {}, timeout=self.config.timeout)
                return ""
            reason = t("status {status}: {answer}", status, extract_error_message(answer))
            if status != 200:
                break
        return reason

    def _reload(self, model: str) -> str:
        """Make the running server load other weights. Returns the reason for a failure, or "" on success."""
        body: dict[str, Any] = {"method": "preftune_reload", "kwargs": {"folder": model}}
        if self.config.urls:  # an external server does not have our worker extension
            body = {"method": "reload_weights", "kwargs": {"weights_path": model}}
        try:
            status, answer = self.caller.ask("/collective_rpc", body, timeout=self.config.timeout)
        except RequestFailed as error:
            return str(error)
        if status != 200:
            return t("status {status}: {answer}", status, extract_error_message(answer))
        return self._reset_caches()


def _parse_logprobs(entries: Mapping[str, Any]) -> dict[int, float]:
    """Convert one position of vLLM's `prompt_logprobs` to log-probabilities by token id."""
    return {int(token): entry["logprob"] for token, entry in entries.items()}
