"""Interactive chat: generate one reply at a time, with token streaming.

`python -m preftune.sampling.chat` runs this as a worker process. Each line on stdin is a JSON request with the name of
a `model` and a `prompt` (a conversation, or a text to continue); without a prompt the model is only loaded. The reply
so far is streamed to stdout, one JSON object per line, and the last object says how it ended. An empty line cancels the
current reply. The process exits when it has been idle for a while.
"""

from __future__ import annotations

import json
import os
import select
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path
from typing import Any

from preftune.data.packing.calls import require_parsable_tool_calls
from preftune.data.packing.chat import DECODE_CONTEXT_TOKENS, ChatTokenizer
from preftune.data.packing.reasoning import trailing_opening_tag
from preftune.data.packing.template import Tools
from preftune.data.records import Message
from preftune.errors import UserError, as_user_error
from preftune.models.load import load_tokenizer, locate_model
from preftune.models.open import open_policy
from preftune.models.policy import LanguageModel
from preftune.sampling.engine import LocalEngine
from preftune.sampling.sampling import SamplingParams, find_stop_string
from preftune.text import strip_partial_character
from preftune.utils.device import compute_dtype, find_device

IDLE_SECONDS = 300.0
"""Seconds without a request after which a model is unloaded, and after which the process exits."""
UNLIMITED_TOKENS = 2**20
"""`max_new_tokens` of an answer that may fill the model's context."""
_SAMPLING_FIELDS = {setting.name for setting in fields(SamplingParams)}


@dataclass(frozen=True)
class ChatReply:
    """The model's reply. `cut` is True if it was truncated before the model finished."""

    text: str
    cut: bool
    prompt_tokens: int
    tokens: int


def stream_reply(
    policy: LanguageModel,
    tokenizer: ChatTokenizer,
    prompt: Sequence[Message] | str,
    sampling: SamplingParams,
    seed: int,
    write: Callable[[str], None],
    *,
    tools: Tools = (),
    number: int = 0,
    should_stop: Callable[[], bool] = lambda: False,
) -> ChatReply:
    """Generate a reply to a conversation, or the continuation of a text, and stream it to `write` in pieces.

    Each `number` gives an independent sample. If the chat template opens a reasoning block in the prompt, the reply
    starts with that block's opening tag.
    """
    continues = isinstance(prompt, str)
    encoded = _encode_prompt(tokenizer, prompt, tools)
    tail = encoded[-DECODE_CONTEXT_TOKENS:]
    opening = "" if continues else trailing_opening_tag(tokenizer.decode(tail, special=True))
    tail_text = tokenizer.decode(tail)

    def decode(ids: Sequence[int]) -> str:
        if not continues:
            return tokenizer.decode(ids)
        # Some tokenizers drop a leading space if the continuation is decoded alone.
        return tokenizer.decode([*tail, *ids])[len(tail_text) :]

    rope_limit = policy.backbone.same_rope_up_to or 0
    if sampling.max_new_tokens == UNLIMITED_TOKENS and len(encoded) < rope_limit:
        # A longer reply would switch the RoPE frequencies, and so change how the prompt is encoded.
        sampling = replace(sampling, max_new_tokens=rope_limit - len(encoded))
    ids: list[int] = []
    written = ""
    longest_stop = max(map(len, sampling.stop), default=1)

    def on_token(prompt: int, number: int, token: int) -> None:
        nonlocal written
        ids.append(token)
        text = decode(ids)
        end = find_stop_string(text, sampling.stop)
        if end is None:
            end = len(text) - longest_stop + 1  # hold back what may be the start of a stop string
        # The next token may complete a character or remove trailing whitespace.
        text = text[: max(0, end)].rstrip("\N{REPLACEMENT CHARACTER} \n")
        if not continues:
            text = opening + text.lstrip()
        if text.startswith(written):
            write(text[len(written) :])
            written = text

    engine = LocalEngine(policy, tokenizer.turn_ends, decode, on_token=on_token)
    samples = [*engine.generate([encoded], [[number]], sampling, seed, should_stop=should_stop)]
    if not samples:
        return ChatReply(written, True, len(encoded), len(ids))
    [sample] = samples
    text = strip_partial_character(decode(sample.ids)[: sample.text_end])
    if not continues:
        text = opening + text.strip()
    if text.startswith(written):
        write(text[len(written) :])
    return ChatReply(text, sample.finish == "length", len(encoded), len(sample.ids))


def _encode_prompt(tokenizer: ChatTokenizer, prompt: Sequence[Message] | str, tools: Tools) -> Sequence[int]:
    if tools:
        require_parsable_tool_calls(tokenizer.template, tools)
    if isinstance(prompt, str):
        return tokenizer.encode_text(prompt)
    return tokenizer.encode_prompt(tuple(prompt), tools)


def load_chat_model(model: str) -> tuple[LanguageModel, ChatTokenizer]:
    """Load a chat model and its tokenizer.

    If the chat template has no system role, the system prompt is prepended to the first user message.
    """
    source = locate_model(model)
    device = find_device()
    tokenizer = load_tokenizer(source)
    tokenizer.join_system()
    return open_policy(source, compute=compute_dtype("auto", device), device=device), tokenizer


@dataclass
class _LoadedModel:
    policy: LanguageModel
    tokenizer: ChatTokenizer
    last_used: float


def main() -> None:
    """Serve requests until stdin closes or the idle timeout passes."""
    with suppress(OSError):
        # If memory runs out, the kernel should kill this process and not its client.
        Path("/proc/self/oom_score_adj").write_text("1000")
    # Unbuffered, because `select` cannot see a line that is already in a buffer.
    with open(0, "rb", buffering=0, closefd=False) as requests, os.fdopen(os.dup(1), "w", encoding="utf-8") as output:
        os.dup2(2, 1)  # keep library output out of the reply stream

        def send(**content: Any) -> None:
            output.write(json.dumps(content) + "\n")
            output.flush()

        models: dict[str, _LoadedModel] = {}
        while _has_input(IDLE_SECONDS):
            line = requests.readline()
            if not line:
                return
            if not line.strip():
                continue
            request = json.loads(line)
            notify = send if "prompt" in request else _discard
            try:
                model = _get_or_load_model(models, request["model"], notify)
                if "prompt" in request:
                    _handle_request(request, model, send)
            except BrokenPipeError:  # the client is gone
                os._exit(0)
            except UserError as error:
                notify(error=str(error))
            except Exception as error:
                notify(error=str(as_user_error(error) or f"{type(error).__name__}: {error}"))
                return  # this process may be out of memory


def _has_input(timeout: float) -> bool:
    """Return whether stdin becomes readable within `timeout` seconds."""
    return bool(select.select([0], [], [], timeout)[0])


def _discard(**content: Any) -> None:
    """Drop a message about a load-only request, for which no client is waiting."""


def _get_or_load_model(models: dict[str, _LoadedModel], name: str, send: Callable[..., None]) -> _LoadedModel:
    """Return the named model, loading it if needed, and unload idle models."""
    now = time.monotonic()
    idle_names = [other for other, model in models.items() if now - model.last_used > IDLE_SECONDS]
    for other in idle_names:
        del models[other]
    if name not in models:
        send(waiting="load")
        models[name] = _LoadedModel(*load_chat_model(name), now)
    models[name].last_used = now
    return models[name]


def _handle_request(request: dict[str, Any], model: _LoadedModel, send: Callable[..., None]) -> None:
    so_far = ""

    def write(piece: str) -> None:
        nonlocal so_far
        so_far += piece
        if piece:
            send(text=so_far)

    send(waiting="read")
    prompt = request["prompt"]
    if not isinstance(prompt, str):
        prompt = [Message(turn.pop("role"), turn.pop("content"), turn) for turn in prompt]
    settings = {"max_new_tokens": UNLIMITED_TOKENS} | {key: request[key] for key in _SAMPLING_FIELDS & request.keys()}
    sampling = SamplingParams(**settings | {"stop": tuple(request.get("stop", ()))})
    options = {"tools": request.get("tools", ()), "number": request.get("number", 0)}
    reply = stream_reply(
        model.policy,
        model.tokenizer,
        prompt,
        sampling,
        request["seed"],
        write,
        **options,
        should_stop=lambda: _has_input(0),  # any input cancels the reply
    )
    send(**asdict(reply))


if __name__ == "__main__":
    main()
