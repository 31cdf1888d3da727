"""The arguments of the commands that take settings: a method, a config file, `key=value` and `--key value`."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from preftune.config.choices import is_code
from preftune.errors import UserError
from preftune.language import t

if TYPE_CHECKING:
    from preftune.config.run import RunConfig

SETTING = re.compile(r"(--)?[A-Za-z_][\w.-]*=", re.ASCII)
_OPEN = re.compile(r"--[A-Za-z_][\w.-]*", re.ASCII)


def parse(words: Sequence[str]) -> tuple[str, Path | None, list[str]]:
    """(method, config file, settings) from a command's arguments; without a METHOD, it is the config's `use`.

    Raises UserError without a method, or with two methods or files.
    """
    words = [word.removeprefix("--config=") for word in joined(words)]
    overrides = [word for word in words if is_setting(word)]
    rest = [word for word in words if not is_setting(word)]
    configs = [
        word for word in rest if word.endswith((".yaml", ".yml", ".json")) or (os.sep in word and not is_code(word))
    ]
    names = [word for word in rest if word not in configs]
    if "=" in words:
        raise UserError("there are spaces around a `=`", fix="Write settings without them: key=value.")
    if data := next((word for word in names if "." in word and not is_code(word)), None):
        raise UserError(
            t("{data} is neither a method nor a config file", data),
            fix=t("If it is your data, write data={data}.", data),
        )
    for what, given in (
        ("there are two config files: {first} and {second}", configs),
        ("there are two methods: {first} and {second}", names),
    ):
        if len(given) > 1:
            raise UserError(t(what, *given[:2]), fix="Give one. Settings are written key=value.")
    path = Path(configs[0]) if configs else None
    used = None
    if path is not None:
        from preftune.config.file import peek

        used = peek(path, "use")
    used = next((word.partition("=")[2] for word in overrides if word.startswith(("use=", "--use="))), used)
    name = names[0] if names else used
    if name is None:
        fix = (
            t("Give one (`preftune methods` lists them), or write `use: METHOD` in {path}.", path)
            if path
            else "Give one (`preftune methods` lists them)."
        )
        fix += t(" If it is a config of another tool: preftune convert {path}", path) if path else ""
        raise UserError("the method is missing", where=str(path or ""), fix=fix)
    if used is not None and name != used:
        what = t("the config has `use: {used}`, but the command has {name}", used, name)
        raise UserError(what, where=str(path), fix="Remove one of them.")
    return str(name), path, overrides


def resolve(words: Sequence[str], *, start: bool = False) -> tuple[str, RunConfig]:
    """The method's name and the complete config from a command's arguments. With `start` its files must exist."""
    from preftune.config.file import load

    name, path, overrides = parse(words)
    from preftune.methods import configured

    return name, load(configured(name, lambda key: given(key, path, overrides)).config, path, overrides, files=start)


def given(setting: str, path: Path | None, overrides: Sequence[str]) -> str | None:
    """What the arguments, or else the file, say of a setting, before it is known which settings there are."""
    from preftune.config.file import peek

    said = [value for word in overrides for key, _, value in [word.partition("=")] if key.removeprefix("--") == setting]
    return said[-1] if said else peek(path, setting) if path else None


def settings(words: Sequence[str]) -> list[str]:
    """The arguments of a command that takes settings alone. Raises UserError for anything else."""
    if wrong := [word for word in joined(words) if not is_setting(word)]:
        fix = (
            t("If it is your data, write data={data}.", wrong[0])
            if "." in wrong[0]
            else "Write settings as key=value or --key value."
        )
        raise UserError(t("{word!r} is no setting", wrong[0]), fix=fix)
    return joined(words)


def joined(words: Sequence[str]) -> list[str]:
    """The arguments with `--key value` as one word, `--key=value`. A `--key` without a value means true."""
    result: list[str] = []
    for word in words:
        if result and _OPEN.fullmatch(result[-1]) and not word.startswith("--") and not SETTING.match(word):
            result[-1] += f"={word}"
        else:
            result.append(word)
    if all(map(is_setting, result)) and not any(word.startswith(("use=", "--use=")) for word in result):
        # `--gradient_checkpointing dpo`: the last word is the method
        for place, (flag, equals, value) in enumerate(word.partition("=") for word in result):
            if equals and flag in words and _names_a_job(value):
                result[place : place + 1] = [flag, value]
                break
    return result


def is_setting(word: str) -> bool:
    """Whether an argument is a setting, and not a method or a config file."""
    return bool(SETTING.match(word) or _OPEN.fullmatch(word))


def _names_a_job(word: str) -> bool:
    from preftune.methods import METHODS

    return word in METHODS or is_code(word) or word.endswith((".yaml", ".yml"))
