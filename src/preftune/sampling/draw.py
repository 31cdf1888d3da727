"""From prompts to records with responses. Finished samples are saved at once, so that a stopped run can resume."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Protocol

from rich.console import Console

from preftune.data import formats
from preftune.data.formats.identity import record_id
from preftune.data.formats.turns import as_turns
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Example, Message, Response
from preftune.language import t
from preftune.runs.signals import GracefulStop
from preftune.sampling.journal import Journal, partial, work_through
from preftune.sampling.samples import Numbers, Prompts, Sample
from preftune.sampling.sampling import Sampling


class Sampler(Protocol):
    """The local engine or a vLLM server."""

    @property
    def window(self) -> int | None:
        """Most tokens of prompt and response together that the model can read; None or 0 while that is not known."""
        ...

    def generate(
        self,
        prompts: Prompts,
        n: Numbers,
        sampling: Sampling,
        seed: int = 0,
        *,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> Iterator[Sample]:
        """Yield `n` responses to each prompt, or those with the numbers `n`, until `should_stop` returns True."""
        ...


def sample_to_file(
    output: Path,
    examples: Sequence[Example],
    n: int,
    sampling: Sampling,
    seed: int,
    *,
    facts: dict[str, Any],
    source: str,
    open_sampler: Callable[[], tuple[Sampler, ChatTokenizer]],
    console: Console,
    stop: GracefulStop,
    draws: Mapping[str, int] | None = None,
) -> list[Example]:
    """Write `n` responses to each prompt to `output`, as records from `source`. Raises Stopped after a signal; the same call continues.

    `facts` name the model and how it is run: unfinished work with other facts is refused. The sampler is opened only if it is needed.
    `draws` are the numbers of the first draws by record id, 0 by default: records with the same prompt and draw get the same responses.
    """
    first = [(draws or {}).get(example.id, 0) for example in examples]
    header = json.loads(json.dumps({"samples": 1, "seed": seed, **asdict(sampling), **facts}))
    total = n * len(examples)
    with partial(output, header) as journal:
        if any(missing := _missing(examples, n, journal)):
            sampler, tokenizer = open_sampler()
            prompts = [tokenizer.encode_prompt(example.prompt, example.tools) for example in examples]
            numbers = [[least + k for k in own] for least, own in zip(first, missing, strict=True)]

            def draw(on_done: Callable[..., None], should_stop: Callable[[], bool]) -> bool | None:
                done, tokens, start = total - sum(map(len, missing)), 0, time.monotonic()
                on_done(done)
                for drawn in sampler.generate(prompts, numbers, sampling, seed, should_stop=should_stop):
                    sample = replace(drawn, number=drawn.number - first[drawn.prompt])
                    journal.add(_line(examples[sample.prompt], sample, tokenizer))
                    tokens, done = tokens + len(sample.written), done + 1
                    on_done(done, f"{tokens / max(time.monotonic() - start, 1e-9):.0f} tokens/s")
                return done == total or None

            work_through(draw, console, t("responses of {source}", source), total, stop)
        records = _records(examples, journal, n, source)
        formats.write(records, output)
    return records


def _missing(examples: Sequence[Example], n: int, journal: Journal) -> list[list[int]]:
    """Numbers of the responses that the journal does not hold yet, by prompt."""
    return [[k for k in range(n) if k not in journal.done.get(example.id, ())] for example in examples]


def _records(examples: Sequence[Example], journal: Journal, n: int, source: str) -> list[Example]:
    """The prompts as records with their responses, by number.

    A response's `meta` has the model's name, how the response ended and its log-probabilities. After several turns, a record has the
    responses that follow the same ones.
    """
    meta = lambda line: {"model": source, **{name: line[name] for name in ("finish", "tokens", "logp", "drawn_logp")}}
    records = []
    for example in examples:
        after: dict[str, list[Response]] = {}
        for line in (journal.done[example.id][number] for number in range(n)):
            more = {"score": line.get("reward"), "extra": line.get("extra", {})}
            response = Response(line["text"], finished=line["finish"] == "stop", meta=meta(line), **more)
            after.setdefault(json.dumps([line.get("opening", ""), line.get("turns", [])]), []).append(response)
        for before, responses in after.items():
            record = replace(example, responses=tuple(responses), source=example.source or source)
            if before != NOTHING:
                record = replace(record, prompt=_continued(example.prompt, *json.loads(before)))
                record = replace(record, id=record_id(record))
            records.append(record)
    return records


NOTHING = json.dumps(["", []])
"""No turns between the prompt and the response."""


def _continued(
    prompt: str | tuple[Message, ...], opening: str, turns: Sequence[Mapping[str, Any]]
) -> tuple[Message, ...]:
    """The prompt, with what was added to its last message, and the turns after it."""
    *first, last = as_turns(prompt)
    return (*first, replace(last, content=last.content + opening), *map(_message, turns))


def _message(turn: Mapping[str, Any]) -> Message:
    return Message(turn["role"], turn["content"], _extra(turn))


def _extra(turn: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in turn.items() if name not in ("role", "content")}


def _line(example: Example, sample: Sample, tokenizer: ChatTokenizer) -> dict[str, Any]:
    """One sample as the journal holds it."""
    text = tokenizer.sampled_text(example.prompt, sample.ids, sample.text_end)
    line = {
        "prompt": example.id,
        "number": sample.number,
        "text": text,
        "finish": sample.finish,
        "tokens": len(sample.written),
    }
    if (dialogue := sample.dialogue) is not None:
        answer = dialogue.messages[dialogue.last]
        line |= {"text": answer["content"], "extra": _extra(answer), "reward": dialogue.reward}
        line |= {"opening": dialogue.opening, "turns": dialogue.messages[: dialogue.last]}
    return line | {"logp": float(sample.logp.sum()), "drawn_logp": float(sample.drawn_logp.sum())}
