"""A run goes on with the settings that it began with, also if a later release has other defaults, new settings or new names. No torch."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, TypeVar

from pydantic import BaseModel
from rich.console import Console

from preftune.config import earlier
from preftune.config import file as configfile
from preftune.config.model_name import EARLIER_SMALL, SMALL, hub_name
from preftune.config.run import RunConfig
from preftune.errors import UserError
from preftune.language import t
from preftune.runs.directory import ALARM_FILE
from preftune.runs.hub import go_on_with
from preftune.runs.manifest import RunManifest, flat, is_in, read_manifest

MAY_CHANGE = frozenset(
    {
        "output",
        "resume",
        "restart",
        "save_every",
        "keep_checkpoints",
        "threads",
        "device",
        "shard",
        "tokens_per_microbatch",
        "cluster",
    }
    | {"sequence_parallel", "sync_each_microbatch"}
    | {
        "keep_models",
        "keep_responses",
        "report_to",
        "run_name",
        "project",
        "show_responses",
        "ability_test",
        "safety_test",
        "callbacks",
    }
    | {"gradient_checkpointing", "offload", "pairs_per_microbatch"}
    | {
        "rollout.cache_gb",
        *(
            f"rollout.vllm.{name}"
            for name in ("python", "urls", "remote", "weights", "parallel", "timeout", "patience")
        ),
    }
)
"""Config keys that may have another value when a run continues: they change no result beyond rounding."""

COLUMNS = frozenset({"data.columns", "data.format", "eval_data.columns", "eval_data.format"})
"""Config keys that may have another value where the records stay the same."""

Config = TypeVar("Config", bound=RunConfig)


def given(config: BaseModel) -> tuple[str, ...]:
    """The dotted names of the settings that the user gave; all others have defaults."""
    return tuple(name for name, _ in flat(config.model_dump(mode="json", exclude_unset=True)))


def read_config(kind: type[Config], run: RunManifest) -> Config | None:
    """The config that a run has recorded; None if this release refuses it."""
    recorded = dict(run.config)
    if recorded.get("model") == SMALL and run.model_commit is None:
        recorded["model"] = EARLIER_SMALL
    try:
        return configfile.load(kind, None, base=earlier.complete(kind, recorded))
    except UserError:
        return None


def as_today(kind: type[RunConfig], run: RunManifest) -> RunManifest:
    """The manifest as this release would have written it: with its names of settings, and with those that are new."""
    config = read_config(kind, run)
    return run if config is None else run.model_copy(update={"config": config.model_dump(mode="json")})


def as_begun(config: Config, console: Console) -> Config:
    """The config with the settings of the run in its output folder, where the user gives none and gave none then.

    Releases until 81b9547 did not record what the user gave. Their runs keep every setting that the user leaves out.
    """
    run = None if config.restart else read_manifest(Path(config.output))
    then = read_config(type(config), run) if run else None
    if run is None or then is None:
        return config
    if config.model == SMALL and then.model == EARLIER_SMALL:
        config = config.model_copy(update={"model": then.model})
    elif run.model_commit:
        go_on_with(hub_name(config.model), run.model_commit)
    kept = {key: value for key, value in _left_out(config, then) if not is_in(key, MAY_CHANGE) and not _gave(run, key)}
    kept = {
        key: value for key, value in kept.items() if "***" not in json.dumps(value)
    }  # a secret that was not recorded
    if not kept:
        return config
    words = [f"{key}={json.dumps(value)}" for key, value in kept.items()]
    try:
        begun = configfile.load(type(config), None, words, base=config.model_dump(mode="json"))
    except UserError:  # they do not fit to what the user gives now, so this run is refused with all differences
        return config
    if os.environ.get("RANK", "0") == "0":
        console.print(
            t("This run goes on with the settings that it began with: {settings}", ", ".join(words)),
            soft_wrap=True,
            markup=False,
        )
    return begun


def changed_to_go_on(now: RunConfig, then: Mapping[str, Any]) -> set[str]:
    """The settings that may differ from the run's recorded config, because with them it takes more steps; empty if it takes none.

    These are `epochs` and `max_steps`, and `alarms` of a run that an alarm ended. Raises UserError where that alarm would end it again.
    """
    most = lambda steps: math.inf if steps is None else steps
    before, after = (then.get("epochs", 1), most(then.get("max_steps"))), (now.epochs, most(now.max_steps))
    longer = before != after and after[0] >= before[0] and after[1] >= before[1]
    changed = {"epochs", "max_steps"} if longer else set[str]()
    if not _alarm_ends(then) or not (Path(now.output) / ALARM_FILE).exists():
        return changed
    if not _alarm_ends(now.model_dump(mode="json")) and any(is_in(name, ["alarms"]) for name in given(now)):
        return changed | {"alarms"}
    if longer:
        fix = "Read its responses in the report. To train it for longer all the same, add alarms.action=warn."
        raise UserError("an alarm for reward hacking ended this run", where=now.output, fix=fix)
    return changed


def _alarm_ends(config: Mapping[str, Any]) -> bool:
    """Whether an alarm ends a run with this config."""
    return (config.get("alarms") or {}).get("action", "warn") != "warn"


def _gave(run: RunManifest, key: str) -> bool:
    """Whether the user is known to have given this setting, or a part of it, when the run began."""
    return any(is_in(name, [key]) or is_in(key, [name]) for name in run.given or ())


def _left_out(now: BaseModel, then: BaseModel, section: str = "") -> Iterator[tuple[str, Any]]:
    """Settings that the user leaves out now and that were different then, as JSON data."""
    recorded: Mapping[str, Any] = then.model_dump(mode="json")
    for name in type(now).model_fields:
        ours, theirs = getattr(now, name), getattr(then, name)
        if isinstance(ours, BaseModel) and isinstance(theirs, BaseModel):
            yield from _left_out(ours, theirs, f"{section}{name}.")
        elif ours != theirs and name not in now.model_fields_set:
            yield f"{section}{name}", recorded[name]
