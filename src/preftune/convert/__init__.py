"""Write our config from one of TRL, LLaMA-Factory, axolotl, ms-swift, OpenRLHF, verl or PaddleNLP."""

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
from preftune.config.file import load
from preftune.config.schema import as_yaml
from preftune.convert import python
from preftune.convert.data import models_and_data
from preftune.convert.draft import Draft
from preftune.convert.methods import choose_method
from preftune.convert.old import Computed, Old, converted, plain, training_of, whose
from preftune.convert.rules import RULES, leave_unused
from preftune.convert.shell import Script
from preftune.errors import UserError, UserErrors
from preftune.language import Message, t
from preftune.text import read_text

_TO_FILL_IN = {
    "model": "YOUR_MODEL",
    "data": "YOUR_DATA.jsonl",
    "output": "runs/converted",
    "judge": "YOUR_REWARD_MODEL",
}
_TOOLS = "TRL, LLaMA-Factory, axolotl, ms-swift, OpenRLHF, verl or PaddleNLP"
_SECTIONS = r"trl|(peft|quant|optim|dist|kernel)_config|model|policy|tokenizer|dataset|cluster"
"""Sections of other tools whose settings count one by one. Other mappings are the value of one setting."""
_FIRST = ("use", "model", "data", "eval_data", "eval_fraction", "output", "judge", "rollout", "method")


@dataclass(frozen=True)
class Converted:
    """A valid config, and what became of each old setting: it is in `carried`, in `same` or in `left`."""

    tool: str
    method: str
    yaml: str
    carried: Mapping[str, str]
    """Old setting: our key that has its value."""
    same: tuple[str, ...]
    """Old settings that change nothing, there or here."""
    left: Mapping[str, list[str]]
    """Reason: old settings that are not in the config because of it."""
    missing: tuple[str, ...]
    """Keys that the user must fill in."""


def convert(source: str, method: str | None = None) -> Converted:
    """The config for a file or a command line of another tool. `method` is the tool's word for a training that does not name itself.

    Raises UserError if it is not understood, or if that kind of training does not exist here.
    """
    return _converted(*_read(source, method), method)


def _converted(old: Old, folder: Path, method: str | None) -> Converted:
    draft = Draft(old)
    choose_method(draft, method)
    models_and_data(draft, folder)
    leave_unused(draft)
    draft.fill(RULES)
    if old.others:
        draft.left[t("the other trainings of this file ({others})", ", ".join(old.others))] = (
            "convert each of them by itself"
        )
    missing = _make_valid(draft)
    reasons = dict.fromkeys(draft.left.values())
    left = {reason: [name for name, why in draft.left.items() if why == reason] for reason in reasons}
    return Converted(
        old.name, draft.method, _write(draft), draft.carried, tuple(draft.same - {*draft.carried}), left, missing
    )


# ---------------------------------------------------------------- reading


def _read(source: str, method: str | None) -> tuple[Old, Path]:
    """The old settings, and the folder of their file."""
    path = Path(source).expanduser()
    if " " in source.strip() and not os.path.exists(path):  # `path.exists` fails for a name as long as a command
        return _of_shell(source, "the command", Path(), method)
    if not path.is_file():
        raise UserError(
            "no such file", where=source, fix='Give a config, a script, or a command in quotes: "trl dpo --beta 0.1".'
        )
    text = read_text(path)
    if path.suffix == ".py":
        return python.old_of(text, str(path), method), path.parent
    if path.suffix not in (".yaml", ".yml", ".json"):
        return _of_shell(text, source, path.parent, method)
    settings = _settings(text, str(path))
    if "use" in settings and "model" in settings:
        raise UserError(
            "this is a config of Preftune already", where=source, fix=t("Run `preftune train {source}`.", source)
        )
    tool = whose(settings)
    if tool is None or not converted(tool):
        what = (
            t("this is a config of {tool}, which is not converted", tool)
            if tool
            else "this is a config of no known tool"
        )
        fix = t("Give one of {tools}. `preftune config dpo` lists our settings.", _TOOLS)
        raise UserError(what, where=source, fix=fix)
    return Old(tool, file=path.stem, settings=settings), path.parent


def _of_shell(text: str, where: str, folder: Path, method: str | None) -> tuple[Old, Path]:
    script, places = Script(text, folder), [folder]

    def read(name: str) -> dict[str, Any]:
        if name in script.files:
            return _settings(script.files[name], name)
        path = next((place / name for place in (Path(), folder) if (place / name).is_file()), None)
        if path is None:
            what = t("the command reads {name}, which is not here", name)
            raise UserError(what, where=where, fix="Run this in the folder of the old command.")
        places.append(path.parent)
        return _settings(read_text(path), str(path))

    trainings = [old for command in script.commands if (old := training_of(command, read, folder))]
    if not trainings:
        fix = t("It must start a training with {tools}. If a script of your own uses TRL, convert that script.", _TOOLS)
        raise UserError("there is no training command of a known tool", where=where, fix=fix)
    old, *others = sorted(
        trainings, key=lambda training: method not in (None, training.job)
    )  # that of `method`, or the first
    old.others = [f"{other.name} {other.job or other.file}".strip() for other in others]
    return old, places[-1]


def _settings(text: str, where: str) -> dict[str, Any]:
    """The settings of a YAML or JSON file. Those of a section have its name before them, as in `trl.beta`."""
    try:
        settings = YAML(typ="safe", pure=True).load(text)
    except MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        raise UserError(t("not valid YAML: {problem}", error.problem), where=f"{where}:{line}") from None
    except YAMLError as error:
        raise UserError(t("not valid YAML: {error}", str(error).splitlines()[0]), where=where) from None
    if not isinstance(settings, dict) or not settings:
        raise UserError("this is no config: there are no `key: value` lines", where=where)
    settings.pop("env", None)  # TRL's way to set variables
    return dict(_flat(settings, "", deep="actor_rollout_ref" in settings))


def _flat(settings: Mapping[Any, Any], section: str, deep: bool) -> list[tuple[str, Any]]:
    found = []
    for key, value in settings.items():
        name = f"{section}{key}"
        if isinstance(value, Mapping) and value and (deep or re.fullmatch(_SECTIONS, name)):
            found += _flat(value, f"{name}.", deep)
        else:
            found.append((name, Computed(value) if isinstance(value, str) and "${" in value else plain(value)))
    return found


# ---------------------------------------------------------------- writing


def _make_valid(draft: Draft) -> tuple[str, ...]:
    """Take out what the config refuses, with its reason, and fill in what is missing. Returns the keys that were missing."""
    missing: list[str] = []
    while True:
        try:
            config = load(draft.kind, None, draft.values)
            if config.lora and config.lora.dropout and draft.kind.uses_reference(config.method):
                draft.drop("lora.dropout", "policy and reference must agree before training, so there is no dropout")
            return tuple(missing)
        except UserError as error:
            changed = False
            for mistake in error.errors if isinstance(error, UserErrors) else (error,):
                lacking = mistake.name.partition(".")[0] if isinstance(mistake, MissingSetting) else ""
                word = mistake.where.fields.get("word", "") if isinstance(mistake.where, Message) else ""
                if lacking in _TO_FILL_IN and lacking not in missing:
                    missing.append(lacking)
                    draft.set(f"{lacking}.path" if lacking == "data" else lacking, _TO_FILL_IN[lacking], "fill this in")
                    changed = True
                elif (key := word.partition("=")[0]) in draft.values:
                    draft.drop(key, mistake.what)
                    changed = True
            if not changed:
                raise


def _write(draft: Draft) -> str:
    """The config as YAML. A default value in a section is left out, unless the source states it."""
    order = [*_FIRST, *draft.rows]
    tree: dict[str, Any] = {"lora": {}} if "lora.rank" in draft.values else {}
    for key in sorted(draft.values, key=order.index):
        section, _, inner = key.rpartition(".")
        is_default = as_yaml(draft.values[key]) == draft.rows[key].default
        if not section or not is_default or draft.written(key):
            place = tree
            for name in filter(None, section.split(".")):
                place = place.setdefault(name, {})
            place[inner] = draft.values[key]
    names = sorted(tree, key=order.index)
    return "".join(_lines({name: tree[name] for name in names}, draft))


def _lines(values: Mapping[str, Any], draft: Draft, outer: str = "") -> Iterator[str]:
    for name, value in values.items():
        key = f"{outer}{name}"
        comment = draft.comments.get(key, "")
        short = getattr(draft.rows[key].section, "shorthand", None) if key in draft.rows else None
        if isinstance(value, dict) and list(value) == [short]:
            value, comment = value[short], comment or draft.comments.get(f"{key}.{short}", "")
        whole = isinstance(value, dict) and value
        yield f"{name}:{'' if whole else f' {as_yaml(value)}'}{f'  # {comment}' if comment else ''}\n"
        if whole:
            yield from (f"  {line}" for line in _lines(value, draft, f"{key}."))
