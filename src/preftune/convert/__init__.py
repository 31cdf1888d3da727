"""Convert a config or script of TRL, LLaMA-Factory, axolotl, ms-swift, OpenRLHF, verl or PaddleNLP to our config."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.error import MarkedYAMLError, YAMLError

from preftune.config.explain import MissingSetting
from preftune.config.file import load_config
from preftune.config.schema import format_yaml_value
from preftune.convert import python
from preftune.convert.data import convert_models_and_data
from preftune.convert.draft import ConfigDraft
from preftune.convert.methods import choose_method
from preftune.convert.old import (
    RuntimeValue,
    SourceConfig,
    detect_tool,
    is_convertible,
    parse_training_command,
    parse_value,
)
from preftune.convert.rules import CONVERSION_RULES, skip_unused_settings
from preftune.convert.shell import ShellScript
from preftune.errors import UserError, UserErrors
from preftune.language import Message, t
from preftune.text import read_text

_PLACEHOLDERS = {
    "model": "YOUR_MODEL",
    "data": "YOUR_DATA.jsonl",
    "output": "runs/converted",
    "judge": "YOUR_REWARD_MODEL",
}
_SUPPORTED_TOOLS = "TRL, LLaMA-Factory, axolotl, ms-swift, OpenRLHF, verl or PaddleNLP"
_FLATTENED_SECTIONS = r"trl|(peft|quant|optim|dist|kernel)_config|model|policy|tokenizer|dataset|cluster"
"""Sections of other tools that are flattened into separate settings. Any other mapping is the value of one setting."""
_LEADING_KEYS = ("use", "model", "data", "eval_data", "eval_fraction", "output", "judge", "rollout", "method")


@dataclass(frozen=True)
class ConversionResult:
    """A valid config, and a report that lists each source setting in `carried`, `same` or `left`."""

    tool: str
    method: str
    yaml: str
    carried: Mapping[str, str]
    """Maps each converted source setting to the key that has its value."""
    same: tuple[str, ...]
    """Source settings that have no effect in either tool."""
    left: Mapping[str, list[str]]
    """Maps a reason to the source settings that were left out because of it."""
    missing: tuple[str, ...]
    """Keys that the user must fill in."""


def convert_config(source: str, method: str | None = None) -> ConversionResult:
    """Convert another tool's file or command line. `method` is its name for the method, if the source has none.

    Raises UserError if the source cannot be parsed, or if its training method is not supported.
    """
    return _convert_source(*_read_source(source, method), method)


def _convert_source(old: SourceConfig, folder: Path, method: str | None) -> ConversionResult:
    draft = ConfigDraft(old)
    choose_method(draft, method)
    convert_models_and_data(draft, folder)
    skip_unused_settings(draft)
    draft.fill(CONVERSION_RULES)
    if old.others:
        label = t("the other trainings of this file ({others})", ", ".join(old.others))
        draft.left[label] = "convert each of them by itself"
    missing = _repair_draft(draft)
    left_by_reason: dict[str, list[str]] = {}
    for name, reason in draft.left.items():
        left_by_reason.setdefault(reason, []).append(name)
    same = tuple(draft.same - {*draft.carried})
    return ConversionResult(old.name, draft.method, _render_yaml(draft), draft.carried, same, left_by_reason, missing)


# ---------------------------------------------------------------- reading


def _read_source(source: str, method: str | None) -> tuple[SourceConfig, Path]:
    """Return the source config and the folder of its file."""
    path = Path(source).expanduser()
    if " " in source.strip() and not os.path.exists(path):  # `Path.exists` raises for a name as long as a command
        return _parse_shell_script(source, "the command", Path(), method)
    if not path.is_file():
        raise UserError(
            "no such file", where=source, fix='Give a config, a script, or a command in quotes: "trl dpo --beta 0.1".'
        )
    text = read_text(path)
    if path.suffix == ".py":
        return python.parse_trl_script(text, str(path), method), path.parent
    if path.suffix not in (".yaml", ".yml", ".json"):
        return _parse_shell_script(text, source, path.parent, method)
    settings = _parse_settings(text, str(path))
    if "use" in settings and "model" in settings:
        raise UserError(
            "this is a config of Preftune already", where=source, fix=t("Run `preftune train {source}`.", source)
        )
    tool = detect_tool(settings)
    if tool is None or not is_convertible(tool):
        what = "this is a config of no known tool"
        if tool:
            what = t("this is a config of {tool}, which is not converted", tool)
        fix = t("Give one of {tools}. `preftune config dpo` lists our settings.", _SUPPORTED_TOOLS)
        raise UserError(what, where=source, fix=fix)
    return SourceConfig(tool, file=path.stem, settings=settings), path.parent


def _parse_shell_script(text: str, where: str, folder: Path, method: str | None) -> tuple[SourceConfig, Path]:
    """Return the training config in a shell script, and the folder of the last config file that the script reads."""
    script = ShellScript(text, folder)
    folders = [folder]

    def read(name: str) -> dict[str, Any]:
        if name in script.files:
            return _parse_settings(script.files[name], name)
        path = next((base / name for base in (Path(), folder) if (base / name).is_file()), None)
        if path is None:
            what = t("the command reads {name}, which is not here", name)
            raise UserError(what, where=where, fix="Run this in the folder of the old command.")
        folders.append(path.parent)
        return _parse_settings(read_text(path), str(path))

    candidates = [parse_training_command(command, read, folder) for command in script.commands]
    trainings = [training for training in candidates if training is not None]
    if not trainings:
        fix = t(
            "It must start a training with {tools}. If a script of your own uses TRL, convert that script.",
            _SUPPORTED_TOOLS,
        )
        raise UserError("there is no training command of a known tool", where=where, fix=fix)
    # Take the command that matches `method`, otherwise the first one.
    old, *others = sorted(trainings, key=lambda training: method not in (None, training.job))
    old.others = [f"{other.name} {other.job or other.file}".strip() for other in others]
    return old, folders[-1]


def _parse_settings(text: str, where: str) -> dict[str, Any]:
    """Parse a YAML or JSON config into flat settings. Keys in a section get its name as a prefix: `trl.beta`."""
    try:
        settings = YAML(typ="safe", pure=True).load(text)
    except MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        raise UserError(t("not valid YAML: {problem}", error.problem), where=f"{where}:{line}") from None
    except YAMLError as error:
        raise UserError(t("not valid YAML: {error}", str(error).splitlines()[0]), where=where) from None
    if not isinstance(settings, dict) or not settings:
        raise UserError("this is no config: there are no `key: value` lines", where=where)
    settings.pop("env", None)  # TRL's section for environment variables
    return dict(_flatten_settings(settings, "", deep="actor_rollout_ref" in settings))


def _flatten_settings(settings: Mapping[Any, Any], section: str, deep: bool) -> list[tuple[str, Any]]:
    items = []
    for key, value in settings.items():
        name = f"{section}{key}"
        if isinstance(value, Mapping) and value and (deep or re.fullmatch(_FLATTENED_SECTIONS, name)):
            items += _flatten_settings(value, f"{name}.", deep)
        elif isinstance(value, str) and "${" in value:
            items.append((name, RuntimeValue(value)))
        else:
            items.append((name, parse_value(value)))
    return items


# ---------------------------------------------------------------- writing


def _repair_draft(draft: ConfigDraft) -> tuple[str, ...]:
    """Drop invalid values, recording why, and add placeholders for missing keys. Returns the missing keys."""
    missing: list[str] = []
    while True:
        try:
            config = load_config(draft.kind, None, draft.values)
            if config.lora and config.lora.dropout and draft.kind.uses_reference(config.method):
                draft.drop("lora.dropout", "policy and reference must agree before training, so there is no dropout")
            return tuple(missing)
        except UserError as error:
            errors = error.errors if isinstance(error, UserErrors) else (error,)
            repaired = [_repair_error(draft, single, missing) for single in errors]
            if not any(repaired):
                raise


def _repair_error(draft: ConfigDraft, error: UserError, missing: list[str]) -> bool:
    """Try to fix one validation error, and return whether the draft changed. Filled-in keys are added to `missing`."""
    if isinstance(error, MissingSetting):
        name = error.name.partition(".")[0]
        if name in _PLACEHOLDERS and name not in missing:
            missing.append(name)
            draft.set(f"{name}.path" if name == "data" else name, _PLACEHOLDERS[name], "fill this in")
            return True
    if not isinstance(error.where, Message):
        return False
    key = error.where.fields.get("word", "").partition("=")[0]
    if key not in draft.values:
        return False
    draft.drop(key, error.what)
    return True


def _render_yaml(draft: ConfigDraft) -> str:
    """Render the config as YAML. Default values inside sections are omitted, unless the source sets them."""
    order = [*_LEADING_KEYS, *draft.rows]
    tree: dict[str, Any] = {}
    if "lora.rank" in draft.values:
        tree["lora"] = {}
    for key in sorted(draft.values, key=order.index):
        section, _, leaf = key.rpartition(".")
        is_default = format_yaml_value(draft.values[key]) == draft.rows[key].default
        if not section or not is_default or draft.source_names(key):
            node = tree
            for name in filter(None, section.split(".")):
                node = node.setdefault(name, {})
            node[leaf] = draft.values[key]
    names = sorted(tree, key=order.index)
    return "".join(_render_lines({name: tree[name] for name in names}, draft))


def _render_lines(values: Mapping[str, Any], draft: ConfigDraft, prefix: str = "") -> Iterator[str]:
    for name, value in values.items():
        key = f"{prefix}{name}"
        comment = draft.comments.get(key, "")
        shorthand = None
        if key in draft.rows:
            shorthand = getattr(draft.rows[key].section, "shorthand", None)
        if isinstance(value, dict) and list(value) == [shorthand]:
            value = value[shorthand]
            comment = comment or draft.comments.get(f"{key}.{shorthand}", "")
        suffix = f"  # {comment}" if comment else ""
        if isinstance(value, dict) and value:
            yield f"{name}:{suffix}\n"
            yield from (f"  {line}" for line in _render_lines(value, draft, f"{key}."))
        else:
            yield f"{name}: {format_yaml_value(value)}{suffix}\n"
