"""Sample responses to a dataset of prompts. Each is journaled as it finishes, so an interrupted run can resume."""

from __future__ import annotations

import json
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
from preftune.sampling.journal import Journal, open_partial_journal, work_through
from preftune.sampling.progress import SamplingProgress
from preftune.sampling.samples import PromptIds, ResponseRequest, Sample
from preftune.sampling.sampling import SamplingParams
from preftune.utils.signals import GracefulStop


class Sampler(Protocol):
    """The local engine or a vLLM server."""

    @property
    def window(self) -> int | None:
        """The context window in tokens (prompt plus response); None or 0 while it is unknown."""
        ...

    def generate(
        self,
        prompts: PromptIds,
        n: ResponseRequest,
        sampling: SamplingParams,
        seed: int = 0,
        *,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> Iterator[Sample]:
        """Yield `n` responses per prompt, or those with the indices in `n`, until `should_stop` returns True."""
        ...


def sample_to_file(
    output: Path,
    examples: Sequence[Example],
    n: int,
    sampling: SamplingParams,
    seed: int,
    *,
    facts: dict[str, Any],
    source: str,
    open_sampler: Callable[[], tuple[Sampler, ChatTokenizer]],
    console: Console,
    stop: GracefulStop,
    draws: Mapping[str, int] | None = None,
) -> list[Example]:
    """Sample `n` responses per prompt and write them to `output` as records from `source`.

    Raises Stopped after a signal; repeating the call resumes. `facts` identify the model and how it is run, and
    unfinished work with different `facts` is rejected. The sampler is opened only if responses are missing. `draws`
    maps a record id to the index of its first sample (default 0): the same prompt and index give the same response.
    """
    offsets = [(draws or {}).get(example.id, 0) for example in examples]
    header = json.loads(json.dumps({"samples": 1, "seed": seed, **asdict(sampling), **facts}))
    total = n * len(examples)
    with open_partial_journal(output, header) as journal:
        missing = _find_missing_responses(examples, n, journal)
        if any(missing):
            sampler, tokenizer = open_sampler()
            prompts = [tokenizer.encode_record_prompt(example) for example in examples]
            numbers = []
            for offset, indices in zip(offsets, missing, strict=True):
                numbers.append([offset + index for index in indices])

            def sample_missing(on_done: Callable[..., None], should_stop: Callable[[], bool]) -> bool | None:
                done = total - sum(map(len, missing))
                on_done(done)
                progress = SamplingProgress(on_done, total, sampling.max_new_tokens, done)
                samples = sampler.generate(prompts, numbers, sampling, seed, should_stop=should_stop)
                for generated in progress.follow(sampler, samples):
                    sample = replace(generated, number=generated.number - offsets[generated.prompt])
                    journal.add(_to_journal_line(examples[sample.prompt], sample, tokenizer))
                return progress.done == total or None

            work_through(sample_missing, console, t("responses of {source}", source), total, stop)
        records = _build_records(examples, journal, n, source)
        formats.write(records, output)
    return records


def _find_missing_responses(examples: Sequence[Example], n: int, journal: Journal) -> list[list[int]]:
    """Return, for each prompt, the indices of the responses that are not in the journal yet."""
    missing = []
    for example in examples:
        done = journal.done.get(example.id, ())
        missing.append([number for number in range(n) if number not in done])
    return missing


def _build_records(examples: Sequence[Example], journal: Journal, n: int, source: str) -> list[Example]:
    """Build records from the prompts and their journaled responses, in index order.

    Multi-turn responses are grouped into one record for each distinct history before the final turn.
    """
    records = []
    for example in examples:
        by_history: dict[str, list[Response]] = {}
        for number in range(n):
            line = journal.done[example.id][number]
            history = json.dumps([line.get("opening", ""), line.get("turns", [])])
            by_history.setdefault(history, []).append(_build_response(line, source))
        for history, responses in by_history.items():
            record = replace(example, responses=tuple(responses), source=example.source or source)
            if history != EMPTY_HISTORY:
                record = replace(record, prompt=_extend_prompt(example.prompt, *json.loads(history)))
                record = replace(record, id=record_id(record))
            records.append(record)
    return records


def _build_response(line: dict[str, Any], source: str) -> Response:
    """Convert a journal line to a response whose `meta` has the model name, finish reason and log-probabilities."""
    meta = {"model": source, **{name: line[name] for name in ("finish", "tokens", "logp", "drawn_logp")}}
    optional = {"score": line.get("reward"), "extra": line.get("extra", {})}
    return Response(line["text"], finished=line["finish"] == "stop", meta=meta, **optional)


EMPTY_HISTORY = json.dumps(["", []])
"""History key of a response that directly follows its prompt."""


def _extend_prompt(
    prompt: str | tuple[Message, ...], opening: str, turns: Sequence[Mapping[str, Any]]
) -> tuple[Message, ...]:
    """Return the prompt with `opening` appended to its last message, followed by `turns`."""
    *first, last = as_turns(prompt)
    return (*first, replace(last, content=last.content + opening), *map(_to_message, turns))


def _to_message(turn: Mapping[str, Any]) -> Message:
    return Message(turn["role"], turn["content"], _extract_extra_fields(turn))


def _extract_extra_fields(turn: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in turn.items() if name not in ("role", "content")}


def _to_journal_line(example: Example, sample: Sample, tokenizer: ChatTokenizer) -> dict[str, Any]:
    """Convert a sample to its journal line."""
    text = tokenizer.decode_record_sample(example, sample.ids, sample.text_end)
    line = {
        "prompt": example.id,
        "number": sample.number,
        "text": text,
        "finish": sample.finish,
        "tokens": len(sample.written),
    }
    dialogue = sample.dialogue
    if dialogue is not None:
        answer = dialogue.messages[dialogue.last]
        line |= {"text": answer["content"], "extra": _extract_extra_fields(answer), "reward": dialogue.reward}
        line |= {"opening": dialogue.opening, "turns": dialogue.messages[: dialogue.last]}
    return line | {"logp": float(sample.logp.sum()), "drawn_logp": float(sample.drawn_logp.sum())}
