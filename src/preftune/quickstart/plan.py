"""The quickstart's training stages and their settings, and its data splits: policy, reward model and held-out."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from preftune.config.file import load_config
from preftune.config.run import RunConfig
from preftune.data import formats, held_out
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.language import t
from preftune.methods import find_method
from preftune.quickstart import CHINESE_MODEL, DEFAULT_MODEL, QuickstartConfig
from preftune.utils.durable import explain_io_errors, write_atomically

SHARED_SETTINGS: Mapping[str, Any] = {
    "prompts_per_step": 16,
    "max_length": 512,
    "tokens_per_microbatch": 2048,
    "save_every": 10,
    "show_responses": 0,
    "lora": {"rank": 16, "alpha": 32.0},
}
SMALL_DATASET_PROMPTS = 160
"""With fewer prompts than this, a stage uses its `few` settings: a small dataset needs many small steps."""
MIN_PROMPTS_SEEN = 48
"""A smaller dataset is repeated until a stage has seen this many prompts."""


@dataclass(frozen=True)
class TrainingStage:
    """One training run: its method, initial model, data split, and the settings that override `SHARED_SETTINGS`."""

    method: str
    title: str
    start: str
    data: str
    most: int
    """Maximum number of prompts per epoch."""
    settings: Mapping[str, Any]
    what: str
    why: str
    few: Mapping[str, Any] = field(default_factory=lambda: {"prompts_per_step": 4})


STAGES = (
    TrainingStage(
        "sft",
        "Supervised fine-tuning (SFT)",
        "base",
        "policy",
        320,
        {"lr": 1e-3, "method.turns": "last"},
        "The model learned to write answers like those in the data.",
        "It gets to know the task. It does not learn which of two answers is better.",
    ),
    TrainingStage(
        "dpo",
        "Preferences (DPO)",
        "sft/final",
        "policy",
        160,
        {"lr": 1e-4},
        "The model after SFT learned from pairs: preferred answers became more likely, rejected ones less likely.",
        "It learns what to avoid, which good examples alone do not show.",
        {"prompts_per_step": 4, "lr": 2e-4},
    ),
    TrainingStage(
        "reward",
        "Reward model",
        "sft/final",
        "judge",
        256,
        {"lr": 1e-3, "method.centering": 0.01},
        "A copy of the SFT model learned to score answers, from other prompts: "
        "the preferred answer of a pair gets the higher score.",
        "It can judge new answers that no person has compared.",
    ),
)


def trains_on_all_responses(quickstart: QuickstartConfig) -> bool:
    """Return whether SFT trains on all responses, including rejected ones."""
    return quickstart.sft == "all" or (quickstart.sft == "auto" and quickstart.about_tone)


def get_stage_splits(stage: TrainingStage, quickstart: QuickstartConfig) -> tuple[str, ...]:
    """Return the splits that a stage trains on. SFT on all responses learns no preference, so it may use both."""
    if stage.method == "sft" and trains_on_all_responses(quickstart):
        return ("policy", "judge")
    return (stage.data,)


def build_stage_config(
    stage: TrainingStage, quickstart: QuickstartConfig, prompts: int, template: str | None = None
) -> RunConfig:
    """Build a stage's config for this number of prompts, as `preftune train` would read it.

    `template` is a chat template file that replaces the base model's template in the first stage.
    """
    output = Path(quickstart.output)
    settings = {**SHARED_SETTINGS, **stage.settings}
    if prompts < SMALL_DATASET_PROMPTS:
        settings.update(stage.few)
    seen = max(MIN_PROMPTS_SEEN, min(prompts, stage.most)) * quickstart.epochs
    settings |= {
        "epochs": -(-seen // prompts),
        "max_steps": -(-seen // settings["prompts_per_step"]),
        "model": quickstart.model if stage.start == "base" else str(output / stage.start),
        "data": [str(output / "data" / f"{part}.jsonl") for part in get_stage_splits(stage, quickstart)],
        "output": str(output / stage.method),
        "seed": quickstart.seed,
        "precision": quickstart.precision,
    }
    if template and stage.start == "base":
        settings["chat_template"] = template
    if stage.method == "sft" and trains_on_all_responses(quickstart):
        settings["method.responses"] = "all"
    return load_config(
        find_method(stage.method).config, None, [f"{key}={json.dumps(value)}" for key, value in settings.items()]
    )


SPLITS = ("policy", "judge", "held-out")
MAX_HELD_OUT = 160
"""Maximum number of prompts to hold out."""
HELD_OUT_FRACTION = 0.3
"""Fraction of the prompts to hold out, up to `MAX_HELD_OUT`."""
MIN_PROMPTS = 30
"""With fewer prompts than this, nothing could be learned or measured."""


def split_dataset(config: QuickstartConfig, output: Path) -> list[str]:
    """Write one file per split to `output`, and return lines that describe the columns and the splits to the user.

    Raises UserError if there are too few preferences, or if `output` already holds splits of other data.
    """
    dataset = held_out.read_data_section(config.data)
    records = [record for record in dataset.examples if formats.strict_pairs(record)]
    prompts = _count_prompts(records)
    if prompts < MIN_PROMPTS:
        what = "the quickstart needs at least {least} prompts with a better and a worse response, and there are {n}"
        raise UserError(
            t(what, MIN_PROMPTS, prompts), where=", ".join(config.data.path), fix="Add pairs, or responses with scores."
        )
    share = min(HELD_OUT_FRACTION, MAX_HELD_OUT / prompts)
    parts = _split_into_parts(records, share, config.seed, held_out.split_with_seed)
    if _has_other_parts(output, _serialize(parts)):  # releases until c55b97f5 split by the exact prompt
        parts = _split_into_parts(records, share, config.seed, formats.split_by_prompt)
    _write_splits(parts, output)
    lines = [*dataset.account.lines(), *dataset.losses()]
    unused = len(dataset.examples) - len(records)
    if unused:
        lines.append(t("{n:,} records are not used: no response in them is better than another.", unused))
    chinese = sum(bool(re.search(r"[\u4e00-\u9fff]", record.question)) for record in records)
    if config.model == DEFAULT_MODEL and 2 * chinese > len(records):
        warning = (
            "Most of these questions are in Chinese, and {model} speaks only English. "
            "For a model that speaks Chinese: model={other}"
        )
        lines.append(t(warning, DEFAULT_MODEL, CHINESE_MODEL))
    sizes = (
        "{n:,} prompts: {policy:,} for the language model, {judge:,} for the reward model, and {test:,} for the test."
    )
    lines.append(t(sizes, prompts, *map(_count_prompts, parts.values())))
    lines.append(t("No prompt is in two parts: a model is tested, and judged, only on what it has not seen."))
    return lines


def _count_prompts(records: list[Example]) -> int:
    return len({formats.prompt_key(record) for record in records})


def _split_into_parts(
    records: list[Example],
    share: float,
    seed: int,
    split: Callable[[list[Example], float, int], tuple[list[Example], list[Example]]],
) -> dict[str, list[Example]]:
    rest, test = split(records, share, seed)
    policy, judge = split(rest, 0.5, seed)
    return dict(zip(SPLITS, (policy, judge, test), strict=True))


def _serialize(parts: dict[str, list[Example]]) -> dict[str, bytes]:
    """Return the content of each part's file, by file name."""
    with TemporaryDirectory() as folder:
        for name, part in parts.items():
            formats.write(part, Path(folder) / f"{name}.jsonl")
        return {f"{name}.jsonl": (Path(folder) / f"{name}.jsonl").read_bytes() for name in parts}


def _has_other_parts(output: Path, contents: dict[str, bytes]) -> bool:
    return any(
        (output / name).exists() and (output / name).read_bytes() != content for name, content in contents.items()
    )


def _write_splits(parts: dict[str, list[Example]], output: Path) -> None:
    """Write all parts, or none if a file there has other records."""
    contents = _serialize(parts)
    if _has_other_parts(output, contents):
        what = "this folder has a quickstart with other data, another seed, or of another release"
        fix = t("Give another one, for instance output={folder}-2, or remove this one.", output.parent)
        raise UserError(what, where=str(output.parent), fix=fix)
    with explain_io_errors("writing the data", output):
        output.mkdir(parents=True, exist_ok=True)
        for name, content in contents.items():
            write_atomically(output / name, content)


def read_split(output: Path, part: str) -> list[Example]:
    """Read the records of one of the `SPLITS`."""
    return list(formats.read(output / f"{part}.jsonl").examples)
