"""The inference process behind `serve` and the app: `python -m preftune.sampling.chat_process`.

Each line on stdin is a JSON request with an `id`, the name of a `model` and a `prompt` (a conversation, or a text to
continue). Without a prompt the model is only loaded, and `{"cancel": id}` cancels a request. Requests to one model are
batched, and models take turns step by step. A request may have the fields of `SamplingParams`, `tools`, the two
penalties, and a `constraint` with the fields of `OutputConstraint`.

Each line on stdout has a request's `id`, and what it is `waiting` for, its `text` so far, or an `error`. Its last line
has `cut` or `error`. The process exits when stdin closes, or when it has been idle for a while and no request asked to
`keep_loaded` its model.
"""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields
from functools import cached_property, partial
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Message
from preftune.errors import UserError, as_user_error
from preftune.sampling.batching import MAX_BATCH_SIZE, BatchedRequest, ContinuousBatcher
from preftune.sampling.chat import IDLE_SECONDS, UNLIMITED_TOKENS, ReplyStream, load_chat_model
from preftune.sampling.constrained import GrammarCompiler, has_native_tools
from preftune.sampling.grammar import OutputConstraint
from preftune.sampling.prompted_tools import describe_schema_in_prompt, describe_tools_in_prompt
from preftune.sampling.request_logits import apply_penalties
from preftune.sampling.sampling import SamplingParams

_SAMPLING_FIELDS = {setting.name for setting in fields(SamplingParams)}
_PARAMETERS = {*_SAMPLING_FIELDS, "tools", "response_format", "chat_template_kwargs"}


@dataclass
class _LoadedModel:
    batcher: ContinuousBatcher
    tokenizer: ChatTokenizer
    last_used: float = field(default_factory=time.monotonic)
    replies: dict[BatchedRequest, tuple[int, ReplyStream]] = field(default_factory=dict)
    """The id and the reply of each request in progress."""

    @cached_property
    def grammars(self) -> GrammarCompiler:
        return GrammarCompiler(self.tokenizer)


class InferenceWorker:
    """Loads models on demand, and generates their replies. `send` takes the fields of an output line."""

    def __init__(self, send: Callable[..., None]) -> None:
        self._send = send
        self._inbox: SimpleQueue[dict[str, Any] | None] = SimpleQueue()
        self._models: dict[str, _LoadedModel] = {}
        self._cancelled: dict[int, threading.Event] = {}
        self._kept_loaded: set[str] = set()

    def receive(self, request: dict[str, Any] | None) -> None:
        """Take a request from another thread. None ends `run`."""
        if request is not None and "cancel" in request:
            self._cancelled.get(request["cancel"], threading.Event()).set()
            return
        if request is None:
            for cancelled in [*self._cancelled.values()]:
                cancelled.set()
        elif "prompt" in request:
            self._cancelled[request["id"]] = threading.Event()
        self._inbox.put(request)

    def run(self) -> None:
        """Serve requests until the input ends or the idle timeout passes."""
        while True:
            busy = [name for name, model in self._models.items() if model.batcher.is_busy]
            if busy and self._inbox.empty():
                for name in busy:
                    self._step(name)
                continue
            try:
                request = self._inbox.get(timeout=None if self._kept_loaded else IDLE_SECONDS)
            except Empty:
                return
            if request is None:
                return
            self._accept(request)

    def _accept(self, request: dict[str, Any]) -> None:
        try:
            model = self._get_or_load_model(request)
            if "prompt" in request:
                self._submit(request, model)
            else:
                self._finish(request["id"], text="", cut=False)
        except Exception as error:  # one request's fault must not end the others
            self._fail(request["id"], error)

    def _get_or_load_model(self, request: dict[str, Any]) -> _LoadedModel:
        """Return the requested model, loading it if needed, and unload idle models."""
        name = request["model"]
        now = time.monotonic()
        for other in [*self._models]:
            is_idle = not self._models[other].batcher.is_busy and now - self._models[other].last_used > IDLE_SECONDS
            if is_idle and other != name and other not in self._kept_loaded:
                self._models.pop(other).batcher.close()
        if name not in self._models:
            self._send(id=request["id"], waiting="load")
            policy, tokenizer = load_chat_model(name)
            batcher = ContinuousBatcher(policy, max_batch_size=request.get("max_batch_size") or MAX_BATCH_SIZE)
            self._models[name] = _LoadedModel(batcher, tokenizer)
        if request.get("keep_loaded"):
            self._kept_loaded.add(name)
        self._models[name].last_used = time.monotonic()
        return self._models[name]

    def _submit(self, request: dict[str, Any], model: _LoadedModel) -> None:
        request_id = request["id"]
        so_far = ""

        def write(piece: str) -> None:
            nonlocal so_far
            so_far += piece
            if piece:
                self._send(id=request_id, text=so_far)

        batcher = model.batcher
        reply = _open_reply(request, model, write)
        number = request.get("number", 0)
        cancelled = self._cancelled[request_id]
        batched = BatchedRequest(reply.engine, reply.prompt_ids, reply.sampling, request["seed"], number, cancelled)
        try:
            batcher.submit(batched)
        except UserError as error:
            is_too_long = len(reply.prompt_ids) > 0  # the only other fault is an empty prompt
            self._finish(request_id, error=str(error), code="context_length_exceeded" if is_too_long else None)
            return
        model.replies[batched] = (request_id, reply)
        self._send(id=request_id, waiting="turn" if len(model.replies) > batcher.max_batch_size else "read")

    def _step(self, name: str) -> None:
        model = self._models[name]
        try:
            for batched, sample in model.batcher.step():
                request_id, reply = model.replies[batched]
                try:
                    self._finish(request_id, **asdict(reply.finish(sample)))
                except UserError as error:
                    self._fail(request_id, error)
                del model.replies[batched]
        except Exception as error:  # most likely out of memory; the next request loads the model again
            self._models.pop(name).batcher.close()
            for request_id, _ in model.replies.values():
                self._fail(request_id, error)
        model.last_used = time.monotonic()

    def _finish(self, request_id: int, **content: Any) -> None:
        self._cancelled.pop(request_id, None)
        self._send(id=request_id, **content)

    def _fail(self, request_id: int, error: Exception) -> None:
        where = error.where if isinstance(error, UserError) else ""
        self._finish(request_id, error=_describe_error(error), param=where if where in _PARAMETERS else None)


def _open_reply(request: dict[str, Any], model: _LoadedModel, write: Callable[[str], None]) -> ReplyStream:
    """Build a request's prompt, sampling parameters and logits processors."""
    settings = {key: request[key] for key in _SAMPLING_FIELDS & request.keys()}
    settings = {"max_new_tokens": UNLIMITED_TOKENS, **settings, "stop": tuple(request.get("stop", ()))}
    prompt = request["prompt"]
    tools = request.get("tools", ())
    constraint = OutputConstraint(**request["constraint"]) if request.get("constraint") else None
    if not isinstance(prompt, str):
        prompt = [Message(turn.pop("role"), turn.pop("content"), turn) for turn in prompt]
        if constraint is not None and constraint.answer is not None:
            prompt = describe_schema_in_prompt(prompt, constraint.answer)
        has_calls = any("tool_calls" in turn.extra for turn in prompt)
        if (tools or has_calls) and not has_native_tools(model.tokenizer):
            prompt = describe_tools_in_prompt(prompt, tools)
            if tools and constraint is None:  # the model was not trained on this format
                constraint = OutputConstraint(functions=[tool["function"] for tool in tools])
            tools = ()
    frequency = request.get("frequency_penalty") or 0.0
    presence = request.get("presence_penalty") or 0.0
    return ReplyStream(
        model.batcher.model,
        model.tokenizer,
        prompt,
        SamplingParams(**settings),
        write,
        tools=tools,
        chat_template_kwargs=request.get("chat_template_kwargs"),
        penalties=partial(apply_penalties, frequency=frequency, presence=presence) if frequency or presence else None,
        compile_grammar=partial(model.grammars.compile, constraint) if constraint else None,
    )


def _describe_error(error: Exception) -> str:
    if isinstance(error, UserError):
        return str(error)
    return str(as_user_error(error) or f"{type(error).__name__}: {error}")


def _read_requests(worker: InferenceWorker) -> None:
    try:
        # Not sys.stdin: its lock, held by this thread, would abort the interpreter's shutdown.
        with open(0, "rb", closefd=False) as requests:
            for line in requests:
                worker.receive(json.loads(line))
    finally:
        worker.receive(None)


def main() -> None:
    """Serve the requests on stdin."""
    with suppress(OSError):
        # If memory runs out, the kernel should kill this process and not its client.
        Path("/proc/self/oom_score_adj").write_text("1000")
    with os.fdopen(os.dup(1), "w", encoding="utf-8") as output:
        os.dup2(2, 1)  # keep library output out of the reply stream

        def send(**content: Any) -> None:
            try:
                output.write(json.dumps(content) + "\n")
                output.flush()
            except BrokenPipeError:  # the client is gone
                os._exit(0)

        worker = InferenceWorker(send)
        threading.Thread(target=_read_requests, args=(worker,), daemon=True).start()
        worker.run()


if __name__ == "__main__":
    main()
