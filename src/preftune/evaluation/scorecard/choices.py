"""Compute the log-probabilities of multiple-choice answers, in a journal that a stopped command continues."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import torch
from rich.console import Console

from preftune.data.formats.identity import hash_json
from preftune.errors import UserError
from preftune.evaluation.scorecard.benchmarks import BENCHMARK_TITLES, Benchmark
from preftune.language import t
from preftune.models import load
from preftune.models.open import open_policy
from preftune.models.values import compute_response_values
from preftune.sampling.journal import Journal, work_through

QUESTIONS_PER_SAVE = 32
TOKENS_PER_BATCH = 2048


def score_choices(
    model: str, benchmark: Benchmark, folder: Path, compute: torch.dtype, device: torch.device, console: Console
) -> list[list[float]]:
    """Return the summed log-probability of each choice of each question. Results in `folder` are reused."""
    source = load.locate_model(model)
    dataset = load.load_tokenizer(source).tokenize([item.example for item in benchmark.items], None)
    records = dataset.tokenized
    if len(records) != len(benchmark.items):
        raise UserError("the model's chat template rejects some questions", where=model)
    tokens = [[record.prompt.tolist(), *(choice.tolist() for choice in record.responses)] for record in records]
    header = {"model": load.hash_model_files(source), "precision": str(compute), "tokens": hash_json(tokens)}

    with Journal(folder / f"{benchmark.name}-{hash_json(header)[:16]}.jsonl", header) as journal:
        missing = [index for index in range(len(records)) if str(index) not in journal.done]

        def score_missing(on_done: Callable[[int], None], should_stop: Callable[[], bool]) -> bool | None:
            on_done(len(journal.done))
            policy = open_policy(source, compute=compute, device=device, frozen=True)
            for start in range(0, len(missing), QUESTIONS_PER_SAVE):
                if should_stop():
                    return None
                indices = missing[start : start + QUESTIONS_PER_SAVE]
                values = compute_response_values(policy, [records[index] for index in indices], TOKENS_PER_BATCH)
                for index, logprobs in zip(indices, values, strict=True):
                    journal.add({"prompt": str(index), "number": 0, "logprobs": logprobs.tolist()})
                on_done(len(journal.done))
            return True

        if missing:
            title = t("questions of {benchmark}", BENCHMARK_TITLES[benchmark.name])
            work_through(score_missing, console, title, len(records))
        return [journal.done[str(index)][0]["logprobs"] for index in range(len(records))]
