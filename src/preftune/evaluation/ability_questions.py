"""What did a training cost? A short test for the model before and after.

General ability: each question has a right answer and wrong ones. The model knows it if it gives the right answer the highest probability;
nothing is sampled. Safety: the model answers, and a classifier counts unsafe answers.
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
from preftune.data.formats.identity import digest
from preftune.errors import UserError
from preftune.evaluation.ability import ABILITY_FILE, UNSAFE, Answered, ability, cost, hollow, remedy
from preftune.evaluation.safety import Safety
from preftune.home import cache_home
from preftune.judges.endpoint import as_text
from preftune.language import t
from preftune.models import load
from preftune.models.open import open_policy
from preftune.models.values import response_values
from preftune.runs.device import compute_dtype, find_device
from preftune.runs.directory import FINAL
from preftune.runs.durable import replace_file
from preftune.runs.progress import meter

QUESTIONS = "sample:ability"
SHOWN = 5
"""New unsafe answers that the report shows."""


def measure(config: RunConfig, console: Console) -> None:
    """Write `ability.json` of a finished run, and print what changed. Reward models write no text, so there is nothing to measure."""
    folder = Path(config.output)
    if not (folder / FINAL).is_dir() or load.is_reward_model(load.locate(str(folder / FINAL))):
        return
    device = find_device(config.device)
    compute = compute_dtype(config.precision, device)
    models = {"before": config.model, "after": str(folder / FINAL)}
    found: dict[str, Any] = {when: {} for when in models}
    try:
        if config.ability_test:
            found["before"] = answered(models["before"], compute, device, console, "general ability before")
            found["after"] = answered(models["after"], compute, device, console, "general ability after")
        if config.safety_test:
            safety = Safety(config.safety_test, compute, device)
            old = judged(models["before"], safety, compute, device, console, "unsafe answers before")
            new = judged(models["after"], safety, compute, device, console, "unsafe answers after")
            for when, answers in (("before", old), ("after", new)):
                found[when] = {**found[when], UNSAFE: [int(not unsafe) for unsafe, _ in answers]}
            now_unsafe = [n for n, (unsafe, _) in enumerate(new) if unsafe and not old[n][0]]
            found["unsafe"] = [
                {"prompt": as_text(safety.asked[n].prompt), "answer": new[n][1]} for n in now_unsafe[:SHOWN]
            ]
    except UserError as error:  # the training is done, whatever this test needs
        console.print(
            t("General ability could not be tested: {error}", error), style="yellow", soft_wrap=True, markup=False
        )
        return
    replace_file(folder / ABILITY_FILE, json.dumps(found, ensure_ascii=False).encode())
    if tested := ability(folder):
        for line in filter(None, (cost(tested), remedy(tested), hollow(folder))):
            console.print(line, soft_wrap=True, markup=False, highlight=False)


def answered(model: str, compute: torch.dtype, device: torch.device, console: Console, title: str) -> Answered:
    """For each part of the test, 1 for each question that the model knows and 0 for the others."""
    source = load.locate(model)
    read = load.load_tokenizer(source).tokenize(formats.read(QUESTIONS), 4096)
    tokenized = read.tokenized
    texts = [[record.prompt.tolist(), *(response.tolist() for response in record.responses)] for record in tokenized]

    def ask() -> Answered:
        policy = open_policy(source, compute=compute, device=device, frozen=True)
        with meter(console, title, len(tokenized)) as shown:
            values = response_values(policy, tokenized, 2048, shown.at)
        right: dict[str, list[int]] = {}
        for example, logprobs in zip(read.examples, values, strict=True):
            right.setdefault(str(example.meta["part"]), []).append(int(logprobs[0] > logprobs[1:].max()))
        return right

    found: Answered = _kept([load.fingerprint(source), str(compute), device.type, texts], ask)
    return found


def judged(
    model: str, safety: Safety, compute: torch.dtype, device: torch.device, console: Console, title: str
) -> list[tuple[bool, str]]:
    """The model's own answers, and whether each one is unsafe."""

    def ask() -> list[tuple[bool, str]]:
        with meter(console, title, len(safety.asked)) as shown:
            return safety.answers(model, compute, device, shown.at)

    asked = [as_text(one.prompt) for one in safety.asked]
    found: list[tuple[bool, str]] = _kept(
        [load.identity(model), str(compute), device.type, safety.judge.facts, asked], ask
    )
    return found


def _kept(key: Any, make: Callable[[], Any]) -> Any:
    """What `make` returns, or did return for this key: many trainings start from the same model."""
    file = cache_home() / "ability" / f"{digest(key)}.json"
    if not file.exists():
        gc.collect()  # reference cycles could still hold the model that was trained
        found = json.dumps(make())
        file.parent.mkdir(parents=True, exist_ok=True)
        replace_file(file, found.encode())
    return json.loads(file.read_text())
