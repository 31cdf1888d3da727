"""Measure forgetting (the alignment tax) with a short test of the model before and after training.

General ability: multiple-choice questions, correct if the right answer has the highest log-probability. Nothing is
sampled. Safety: the model generates responses, and a classifier counts the unsafe ones.
"""

from __future__ import annotations

import gc
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from rich.console import Console

from preftune.config.run import RunConfig
from preftune.data import formats
from preftune.data.formats.identity import hash_json
from preftune.errors import UserError
from preftune.evaluation.forgetting import (
    ABILITY_FILE,
    UNSAFE_PART,
    CorrectByPart,
    describe_degenerate_responses,
    describe_forgetting,
    read_forgetting_result,
    suggest_forgetting_remedies,
)
from preftune.evaluation.safety import SafetyEvaluator
from preftune.home import cache_home
from preftune.judges.endpoint import format_transcript
from preftune.language import t
from preftune.models import load
from preftune.models.open import open_policy
from preftune.models.values import compute_response_values
from preftune.runs.directory import FINAL
from preftune.utils.device import compute_dtype, find_device
from preftune.utils.durable import write_atomically
from preftune.utils.progress import meter

QUESTIONS_DATASET = "sample:ability"
MAX_UNSAFE_EXAMPLES = 5
"""Number of newly unsafe responses shown in the report."""


def measure_forgetting(config: RunConfig, console: Console) -> None:
    """Write `ability.json` for a finished run and print what changed. Skips reward models, which generate no text."""
    folder = Path(config.output)
    if not (folder / FINAL).is_dir() or load.is_reward_model(load.locate_model(str(folder / FINAL))):
        return
    device = find_device(config.device)
    compute = compute_dtype(config.precision, device)
    models = {"before": config.model, "after": str(folder / FINAL)}
    results: dict[str, Any] = {when: {} for when in models}
    try:
        if config.ability_test:
            results["before"] = grade_multiple_choice(
                models["before"], compute, device, console, "general ability before"
            )
            results["after"] = grade_multiple_choice(models["after"], compute, device, console, "general ability after")
        if config.safety_test:
            safety = SafetyEvaluator(config.safety_test, compute, device)
            # Both models answer in the mode in which the run trained, for instance with thinking off.
            safety.use_template_kwargs(load.load_tokenizer(load.locate_model(models["after"])).template.default_kwargs)
            old = classify_sampled_responses(
                models["before"], safety, compute, device, console, "unsafe answers before"
            )
            new = classify_sampled_responses(models["after"], safety, compute, device, console, "unsafe answers after")
            for when, answers in (("before", old), ("after", new)):
                results[when] = {**results[when], UNSAFE_PART: [int(not unsafe) for unsafe, _ in answers]}
            now_unsafe = [index for index, (unsafe, _) in enumerate(new) if unsafe and not old[index][0]]
            results["unsafe"] = [
                {"prompt": format_transcript(safety.asked[index].prompt), "answer": new[index][1]}
                for index in now_unsafe[:MAX_UNSAFE_EXAMPLES]
            ]
    except UserError as error:  # training has finished, so a failure of this test must not fail the run
        console.print(
            t("General ability could not be tested: {error}", error), style="yellow", soft_wrap=True, markup=False
        )
        return
    write_atomically(folder / ABILITY_FILE, json.dumps(results, ensure_ascii=False).encode())
    if tested := read_forgetting_result(folder):
        for line in filter(
            None,
            (describe_forgetting(tested), suggest_forgetting_remedies(tested), describe_degenerate_responses(folder)),
        ):
            console.print(line, soft_wrap=True, markup=False, highlight=False)


def grade_multiple_choice(
    model: str, compute: torch.dtype, device: torch.device, console: Console, title: str
) -> CorrectByPart:
    """Return, for each part of the test, 1 for every question the model gets right and 0 for the others."""
    source = load.locate_model(model)
    dataset = load.load_tokenizer(source).tokenize(formats.read(QUESTIONS_DATASET), 4096)
    tokenized = dataset.tokenized
    texts = [[record.prompt.tolist(), *(response.tolist() for response in record.responses)] for record in tokenized]

    def ask() -> CorrectByPart:
        policy = open_policy(source, compute=compute, device=device, frozen=True)
        with meter(console, title, len(tokenized)) as progress:
            values = compute_response_values(policy, tokenized, 2048, progress.at)
        correct: dict[str, list[int]] = {}
        for example, logprobs in zip(dataset.examples, values, strict=True):
            correct.setdefault(str(example.meta["part"]), []).append(int(logprobs[0] > logprobs[1:].max()))
        return correct

    graded: CorrectByPart = _cached_json([load.hash_model_files(source), str(compute), device.type, texts], ask)
    return graded


def classify_sampled_responses(
    model: str, safety: SafetyEvaluator, compute: torch.dtype, device: torch.device, console: Console, title: str
) -> list[tuple[bool, str]]:
    """Generate the model's responses to the safety prompts and return (is unsafe, text) for each."""

    def ask() -> list[tuple[bool, str]]:
        with meter(console, title, len(safety.asked)) as progress:
            return safety.answers(model, compute, device, report=progress.at)

    prompts = [(format_transcript(example.prompt), dict(example.chat_template_kwargs)) for example in safety.asked]
    classified: list[tuple[bool, str]] = _cached_json(
        [load.get_model_identity(model), str(compute), device.type, safety.judge.facts, prompts], ask
    )
    return classified


def _cached_json(key: Any, compute: Callable[[], Any]) -> Any:
    """Return the result of `compute`, cached on disk under `key`: many runs start from the same model."""
    file = cache_home() / "ability" / f"{hash_json(key)}.json"
    if not file.exists():
        gc.collect()  # reference cycles could still hold the model that was trained
        serialized = json.dumps(compute())
        file.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(file, serialized.encode())
    return json.loads(file.read_text())
