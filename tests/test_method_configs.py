"""The config of every method: setting one key changes that key alone, and a setting that its loss never reads is refused."""

from __future__ import annotations

from enum import EnumType
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

import pytest
from pydantic import BaseModel

from preftune.config.file import load_config
from preftune.config.rollout import SamplingRunConfig
from preftune.config.run import FROZEN_BACKBONE_DEFAULTS
from preftune.config.schema import get_section_class
from preftune.errors import UserError
from preftune.methods import METHODS, find_method


def flat(values: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    """Every key that isn't a section, by its dotted name."""
    found: dict[str, Any] = {}
    for name, value in values.items():
        found |= flat(value, f"{prefix}{name}.") if isinstance(value, dict) and value else {prefix + name: value}
    return found


def others(annotation: Any, value: Any) -> list[Any]:
    """Values to try in place of `value`: of another size, another choice, another text."""
    if isinstance(value, bool):
        return [not value]
    members = (annotation, *get_args(annotation))
    choices = [choice for member in members if get_origin(member) is Literal for choice in get_args(member)]
    choices += [choice.value for member in members if isinstance(member, EnumType) for choice in member]  # type: ignore[var-annotated]
    numbers = [value + 1, value * 2, value / 2, value // 2] if isinstance(value, int | float) else [1, 99, 0.5]
    return [one for one in (*choices, *numbers, "other", ["other"]) if one != value]


def nested(kind: type[BaseModel], values: dict[str, Any], prefix: str = "") -> dict[str, list[Any]]:
    """Every key inside a section that the config has, with other values to try."""
    found: dict[str, list[Any]] = {}
    for name, value in values.items():
        section = get_section_class(kind, name)
        if section is not None and isinstance(value, dict):
            found |= nested(section, value, f"{prefix}{name}.")
        elif prefix:
            found[prefix + name] = others(kind.model_fields[name].annotation, value)
    return found


@pytest.mark.parametrize("name", METHODS)
def test_setting_one_key_of_a_section_changes_that_key_alone(name: str) -> None:
    kind = find_method(name).config
    words = ["model=m", "data=d", "output=o", *(["judge=length"] if issubclass(kind, SamplingRunConfig) else [])]
    words += ["weak_model=w"] if "weak_model" in kind.model_fields else []
    plain = load_config(kind, None, words).model_dump(mode="json")
    before, refused = flat(plain), []
    for key, values in nested(kind, plain).items():
        for value in values:
            try:
                after = flat(load_config(kind, None, [*words, f"{key}={value}"]).model_dump(mode="json"))
            except UserError:
                continue
            changed = {one for one in {*before, *after} if before.get(one, ...) != after.get(one, ...)}
            assert changed - (FROZEN_BACKBONE_DEFAULTS.keys() if key == "method.freeze" else set()) == {key}, (
                f"{key}={value}"
            )
            break
        else:
            refused.append(key)
    sampling = {key for key in refused if key.startswith("rollout.") and "vllm" not in key}
    assert sampling <= {
        "rollout.repetition_penalty",
        "rollout.asynchronous",
        "rollout.max_staleness",
        "rollout.merge_adapter",
    }, "every other key was tried"


def test_a_key_in_a_file_keeps_the_rest_of_its_section(tmp_path: Path) -> None:
    (tmp_path / "c.yaml").write_text("model: m\ndata: d\noutput: o\njudge: length\nrollout:\n  max_new_tokens: 16\n")
    rollout = load_config(find_method("ppo").config, tmp_path / "c.yaml").rollout  # type: ignore[attr-defined]
    assert (rollout.max_new_tokens, rollout.n, rollout.prompts) == (16, 1, 64)


@pytest.mark.parametrize(
    ("name", "option", "value"),
    [("reinforce", "clip", 0.1), ("reinforce", "dual_clip", 3.0), ("remax", "clip", 0.1), ("cispo", "dual_clip", 3.0)],
)
def test_a_setting_that_the_loss_never_reads_is_refused(name: str, option: str, value: float, tmp_path: Path) -> None:
    base = {"data": "prompts.jsonl", "output": str(tmp_path), "judge": "length", "method": {option: value}}
    with pytest.raises(UserError, match=option):
        load_config(find_method(name).config, None, base=base)
