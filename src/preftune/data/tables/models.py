"""The model that wrote each response.

It is stored in the response's `meta` as `model`, so that votes can rank models.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any

from preftune.data.records import Example, Response
from preftune.data.tables.names import (
    PROMPTFOO_COLUMN,
    column_names,
    model_name_pattern,
    normalise_name,
    parse_column_name,
)
from preftune.data.tables.values import clean_name, is_missing

MODEL = "model"
_FAMILIES = re.compile(f"(?:^|_)(?:{model_name_pattern('families').pattern})")
_TEAM_MODEL_NAMES = model_name_pattern("teams")
_NON_RESPONSE_ROLES = ("score", "rank", "votes", "label", "winner", "fact", "time", "seconds", "annotator")
"""Roles of columns that describe an answer, such as `gpt-4 score`."""
_GENERIC_WORDS = {"the", "other", "another", "alternative", "text", "image", "picture", "photo", "img"}
"""Words that only tell responses apart."""


def with_model_name(response: Response, model: Any) -> Response:
    """Return the response with the name of its model, if that is known and not there already."""
    if not isinstance(model, str | int) or is_missing(model) or MODEL in response.meta:
        return response
    return replace(response, meta={**response.meta, MODEL: clean_name(str(model))})


def get_model_name(response: Response) -> str | None:
    """Return the name of the response's model, if it is known."""
    name = response.meta.get(MODEL)
    return None if name is None else str(name).strip()


def with_models(row: Mapping[str, Any], responses: Sequence[Response]) -> Sequence[Response]:
    """Return the responses of a row with the models that a column names: one for all, or a list."""
    column = _model_column(tuple(row))
    if column is None or not responses:
        return responses
    models = row[column]
    if not isinstance(models, list):
        models = [models] * len(responses)
    if len(models) != len(responses):
        return responses
    return list(map(with_model_name, responses, models))


@lru_cache
def _model_column(columns: tuple[str, ...]) -> str | None:
    return next((column for column in columns if normalise_name(column) in column_names("models")), None)


def without_response_words(column: str) -> str:
    """Remove words for "response" from a column name: `llama answer` gives `llama`."""
    return "_".join(word for word in normalise_name(column).split("_") if word not in column_names("response_words"))


def is_model_column(column: str) -> bool:
    """Return whether a column is named after a model: `gpt-4`, `ours`, `llama answer`."""
    name = without_response_words(column)
    return bool(
        PROMPTFOO_COLUMN.match(column)
        or _TEAM_MODEL_NAMES.fullmatch(name)
        or (_FAMILIES.search(name) and not parse_column_name(column).has_meaning(*_NON_RESPONSE_ROLES))
    )


def may_be_model_column(column: str) -> bool:
    """Return whether a response column may be named after a model, unlike `answer 2`, `other answer` and `B`."""
    name = parse_column_name(column)
    words = [word for word in without_response_words(column).split("_") if word != name.side]
    return any(len(word) > 1 and word not in _GENERIC_WORDS for word in words)


def name_models_after_files(files: Sequence[tuple[str, Sequence[Example]]]) -> list[Example]:
    """Concatenate the records of several files. Files that answer the same prompts each name a different model."""
    names = _short_names([name for name, _ in files])
    prompts_by_file = []
    for _, examples in files:
        prompts_by_file.append({example.prompt for example in examples})
    file_counts = Counter(prompt for prompts in prompts_by_file for prompt in prompts)
    named = list[Example]()
    for (file, examples), prompts in zip(files, prompts_by_file, strict=True):
        shares_most_prompts = 2 * sum(file_counts[prompt] > 1 for prompt in prompts) > len(prompts)
        if shares_most_prompts and all(len(example.responses) == 1 for example in examples):
            examples = [
                replace(example, responses=(with_model_name(example.responses[0], names[file]),))
                for example in examples
            ]
        named += examples
    return named


def _short_names(files: Sequence[str]) -> dict[str, str]:
    """Return each file's stem (`gpt4` for `answers/gpt4.jsonl`), with its folder if another file has the same one."""
    stems = {file: Path(file.removesuffix(".gz")).stem for file in files}
    counts = Counter(stems.values())
    return {file: stem if counts[stem] == 1 else f"{Path(file).parent.name}/{stem}" for file, stem in stems.items()}
