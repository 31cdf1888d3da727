"""Sample a deployed model's answers to held-out prompts as its users would get them: with its own system prompt."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from preftune.data import formats
from preftune.data.formats.identity import hash_json
from preftune.data.records import Example
from preftune.evaluation.reports.side_by_side import ANSWERS_FOLDER
from preftune.feedback.deployments import DeployedModel
from preftune.feedback.system_prompts import replace_system_prompt

ENDPOINT_SAMPLING = ("temperature", "max_new_tokens")
"""The sampling settings that `preftune.sample` sends to an endpoint."""


def sample_deployed_answers(
    model: DeployedModel, prompts: Sequence[Example], folder: Path, sampling: Mapping[str, Any]
) -> Path:
    """Return a file with the model's answer to each of `prompts`, which are stored without its system prompt.

    Only new prompts are sampled, because an endpoint charges for each answer and would not give the same one again.
    """
    from preftune.api.answer_files import read_answers, sample_answers_to_file  # imports torch

    settings = {name: value for name, value in sampling.items() if name in ENDPOINT_SAMPLING or not model.is_endpoint}
    file = folder / ANSWERS_FOLDER / hash_json([model.id, settings])[:8] / f"{model.name.replace('/', '-')}.jsonl"
    answers = read_answers(file, 1) if file.exists() else {}
    missing = {formats.prompt_key(example): example for example in prompts}
    for key in answers:
        missing.pop(key, None)
    if not missing:
        return file
    if model.system_prompt:
        missing = {key: replace_system_prompt(example, model.system_prompt) for key, example in missing.items()}
    # Prompts that differed only in their system prompt are now the same.
    distinct = {formats.prompt_key(example): example for example in missing.values()}
    new_file = sample_answers_to_file(
        model.location, "new", list(distinct.values()), file.parent, {"n": 1, "seed": 0, **settings}, "auto"
    )
    sampled = read_answers(new_file, 1)
    for key, example in missing.items():
        if responses := sampled.get(formats.prompt_key(example)):
            answers[key] = responses
    answered = [example for example in prompts if formats.prompt_key(example) in answers]
    formats.write([replace(example, responses=answers[formats.prompt_key(example)]) for example in answered], file)
    new_file.unlink()
    return file
