"""Files with a model's answers to a set of prompts: sample them once, and read them back."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from preftune.api.data import Records
from preftune.api.sampling import sample
from preftune.config.choices import Precision, SystemTurns
from preftune.data import formats
from preftune.data.formats.identity import hash_json, prompt_has_retrieved_context, record_id
from preftune.data.records import Example, Response
from preftune.language import t
from preftune.models import load
from preftune.utils.console import progress_console


def read_answers(file: Path, n: int, on_error: formats.OnError = "auto") -> dict[str, tuple[Response, ...]]:
    """Read the first `n` answers to each prompt, by prompt key. Prompts with fewer are dropped; empty answers count."""
    data = formats.read(str(file), on_error="skip", images=True)
    empty_rows = {row.where for row in data.dropped if row.reason == "empty_response"}
    if len(data.dropped) > len(empty_rows):
        data = formats.read(str(file), on_error=on_error, images=True)
    examples = list(data.examples)
    if empty_rows:
        for example in formats.read_prompts(str(file), on_error="skip").examples:
            if example.where in empty_rows:
                examples.append(replace(example, responses=(Response(""),)))
    by_prompt: dict[str, list[Response]] = {}
    for example in examples:
        by_prompt.setdefault(formats.prompt_key(example), []).extend(example.responses)
    return {key: tuple(responses[:n]) for key, responses in by_prompt.items() if len(responses) >= n}


def sample_answers_to_file(
    model: str,
    name: str,
    prompts: Sequence[Example],
    folder: Path,
    settings: dict[str, Any],
    precision: Precision,
    **resources: Any,
) -> Path:
    """Sample the model's answers and return their file. Its name hashes all inputs, so an existing file is reused.

    `resources` are further arguments of `sample` that do not change the answers, such as `cache_gb`.
    """
    inputs = {
        "model": load.get_model_identity(model),
        "precision": precision,
        "prompts": hash_json(list(map(record_id, prompts))),
        **settings,
    }
    file = folder / f"{name.replace('/', '-')}-{hash_json(inputs)[:8]}.jsonl"
    if file.exists():
        progress_console().print(t("{name}: its answers are in {file}", name, file), soft_wrap=True, markup=False)
        return file
    folder.mkdir(parents=True, exist_ok=True)
    # Retrieved passages are in the system turn, and models whose template has none must see them too.
    system: SystemTurns = "join" if any(prompt_has_retrieved_context(example.prompt) for example in prompts) else "keep"
    sample(model, Records(tuple(prompts)), output=file, precision=precision, system=system, **settings, **resources)
    return file
