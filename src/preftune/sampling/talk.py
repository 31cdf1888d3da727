"""Talk with models: one answer at a time, readable while it is written.

`python -m preftune.sampling.talk` does so in a process of its own. Each line of standard input is a question: the name of a `model`, and a
conversation or a text to continue as `prompt`; without one the model is only loaded. The answer so far is written to standard output, one
JSON object a line; the last one says how it ended. Whoever no longer waits for an answer writes an empty line. It ends when nobody asks.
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

from preftune.data.packing.calls import require_readable_calls
from preftune.data.packing.chat import PROMPT_END, ChatTokenizer
from preftune.data.packing.template import Tools
from preftune.data.packing.thoughts import opened_by
from preftune.data.records import Message
from preftune.errors import UserError, user_error
from preftune.models.load import load_tokenizer, locate
from preftune.models.open import open_policy
from preftune.models.policy import LanguageModel
from preftune.runs.device import compute_dtype, find_device
from preftune.sampling.engine import Engine
from preftune.sampling.sampling import Sampling, stop_text_at
from preftune.text import whole_letters

IDLE = 300.0
"""Seconds without a question after which a model is dropped, and after which the process ends."""
UNLIMITED = 2**20
"""`max_new_tokens` of an answer that may fill the model's context."""
_SETTINGS = {setting.name for setting in fields(Sampling)}


@dataclass(frozen=True)
class TalkAnswer:
    """What the model said, and whether it had more to say than the limit allows."""

    text: str
    cut: bool
    prompt_tokens: int
    tokens: int


def answer(
    policy: LanguageModel,
    tokenizer: ChatTokenizer,
    prompt: Sequence[Message] | str,
    sampling: Sampling,
    seed: int,
    write: Callable[[str], None],
    *,
    tools: Tools = (),
    number: int = 0,
    should_stop: Callable[[], bool] = lambda: False,
) -> TalkAnswer:
    """The model's answer to a conversation, or how it continues a text. `write` gets it piece by piece while it is sampled.

    Answers with other numbers are other draws. A thought that the chat template opens in the prompt is in the answer with its first tag.
    """
    continues = isinstance(prompt, str)
    if tools:
        require_readable_calls(tokenizer.template, tools)
    encoded = (
        tokenizer.encode_text(prompt) if isinstance(prompt, str) else tokenizer.encode_prompt(tuple(prompt), tools)
    )
    tail = encoded[-PROMPT_END:]
    opening = "" if continues else opened_by(tokenizer.decode(tail, special=True))
    before = tokenizer.decode(tail)
    after_prompt = lambda ids: tokenizer.decode([*tail, *ids])[
        len(before) :
    ]  # alone, some tokenizers drop the first space
    decode = after_prompt if continues else tokenizer.decode
    short = policy.backbone.same_rope_up_to or 0
    if (
        sampling.max_new_tokens == UNLIMITED and len(encoded) < short
    ):  # a longer answer would change how the model reads the prompt
        sampling = replace(sampling, max_new_tokens=short - len(encoded))
    ids: list[int] = []
    written = ""
    longest = max(map(len, sampling.stop), default=1)

    def on_token(prompt: int, number: int, token: int) -> None:
        nonlocal written
        ids.append(token)
        text = decode(ids)
        stop = stop_text_at(text, sampling.stop)
        end = len(text) - longest + 1 if stop is None else stop  # a stop text may have begun
        text = text[: max(0, end)].rstrip(
            "\N{REPLACEMENT CHARACTER} \n"
        )  # the next token may complete a letter or cut spaces
        text = text if continues else opening + text.lstrip()
        if text.startswith(written):
            write(text[len(written) :])
            written = text

    engine = Engine(policy, tokenizer.turn_ends, decode, on_token=on_token)
    samples = [*engine.generate([encoded], [[number]], sampling, seed, should_stop=should_stop)]
    if not samples:
        return TalkAnswer(written, True, len(encoded), len(ids))
    [sample] = samples
    text = whole_letters(decode(sample.ids)[: sample.text_end])
    text = text if continues else opening + text.strip()
    if text.startswith(written):
        write(text[len(written) :])
    return TalkAnswer(text, sample.finish == "length", len(encoded), len(sample.ids))


def open_model(model: str) -> tuple[LanguageModel, ChatTokenizer]:
    """A model to talk with, and its tokenizer. If its chat template takes no system turn, that becomes the start of the first question."""
    source, device = locate(model), find_device()
    tokenizer = load_tokenizer(source)
    tokenizer.join_system()
    return open_policy(source, compute=compute_dtype("auto", device), device=device), tokenizer


@dataclass
class _OpenModel:
    policy: LanguageModel
    tokenizer: ChatTokenizer
    asked: float


def main() -> None:
    """Answer until standard input ends or nobody has asked for a while."""
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(
            "1000"
        )  # where memory runs out, this process ends and not the one that asks
    # without a buffer: `select` sees no line that is in one
    with open(0, "rb", buffering=0, closefd=False) as questions, os.fdopen(os.dup(1), "w", encoding="utf-8") as output:
        os.dup2(2, 1)  # what a library prints is no answer

        def say(**content: Any) -> None:
            output.write(json.dumps(content) + "\n")
            output.flush()

        models: dict[str, _OpenModel] = {}
        while select.select([0], [], [], IDLE)[0] and (line := questions.readline()):
            if not line.strip():
                continue
            asked = json.loads(line)
            to_asker = say if "prompt" in asked else lambda **_: None
            try:
                model = _opened(models, asked["model"], to_asker)
                if "prompt" in asked:
                    _answer(asked, model, say)
            except BrokenPipeError:  # nobody waits for the answer any more
                os._exit(0)
            except Exception as error:
                known = error if isinstance(error, UserError) else user_error(error)
                to_asker(error=str(known or f"{type(error).__name__}: {error}"))
                if not isinstance(error, UserError):
                    return  # its memory may be full


def _opened(models: dict[str, _OpenModel], name: str, say: Callable[..., None]) -> _OpenModel:
    """The model, loaded where it is not yet. Those that nobody has asked for a while are dropped."""
    now = time.monotonic()
    for other in [other for other, one in models.items() if now - one.asked > IDLE]:
        del models[other]
    if name not in models:
        say(waiting="load")
        models[name] = _OpenModel(*open_model(name), now)
    models[name].asked = now
    return models[name]


def _answer(asked: dict[str, Any], model: _OpenModel, say: Callable[..., None]) -> None:
    so_far = ""

    def write(piece: str) -> None:
        nonlocal so_far
        so_far += piece
        if piece:
            say(text=so_far)

    say(waiting="read")
    prompt = asked["prompt"]
    if not isinstance(prompt, str):
        prompt = [Message(turn.pop("role"), turn.pop("content"), turn) for turn in prompt]
    settings = {"max_new_tokens": UNLIMITED} | {key: asked[key] for key in _SETTINGS & asked.keys()}
    sampling = Sampling(**settings | {"stop": tuple(asked.get("stop", ()))})
    settled = {"tools": asked.get("tools", ()), "number": asked.get("number", 0)}
    nobody_waits = lambda: bool(select.select([0], [], [], 0)[0])
    whole = answer(
        model.policy, model.tokenizer, prompt, sampling, asked["seed"], write, **settled, should_stop=nobody_waits
    )
    say(**asdict(whole))


if __name__ == "__main__":
    main()
