"""Parse the arguments of training commands: a method, a config file, and `key=value` or `--key value` overrides."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from preftune.config.choices import is_code_reference
from preftune.errors import UserError
from preftune.language import t

if TYPE_CHECKING:
    from preftune.config.run import RunConfig

SETTING = re.compile(r"(--)?[A-Za-z_][\w.-]*=", re.ASCII)
_BARE_FLAG = re.compile(r"--[A-Za-z_][\w.-]*", re.ASCII)


def parse_arguments(words: Sequence[str]) -> tuple[str, Path | None, list[str]]:
    """Return the method, the config file and the overrides. Without a METHOD argument, the config's `use` is taken.

    Raises UserError if there is no method, or if there are two methods or two files.
    """
    words = [word.removeprefix("--config=") for word in join_flag_values(words)]
    overrides = [word for word in words if is_setting(word)]
    positional = [word for word in words if not is_setting(word)]
    configs = [word for word in positional if _is_config_path(word)]
    names = [word for word in positional if word not in configs]
    if "=" in words:
        raise UserError("there are spaces around a `=`", fix="Write settings without them: key=value.")
    _validate_positional(configs, names)
    path = Path(configs[0]) if configs else None
    configured_name = None
    if path is not None:
        from preftune.config.file import read_top_level_key

        configured_name = read_top_level_key(path, "use")
    for word in overrides:
        if word.startswith(("use=", "--use=")):
            configured_name = word.partition("=")[2]
            break
    name = names[0] if names else configured_name
    if name is None:
        raise _build_missing_method_error(path)
    if configured_name is not None and name != configured_name:
        what = t("the config has `use: {used}`, but the command has {name}", configured_name, name)
        raise UserError(what, where=str(path), fix="Remove one of them.")
    return str(name), path, overrides


def _is_config_path(word: str) -> bool:
    return word.endswith((".yaml", ".yml", ".json")) or (os.sep in word and not is_code_reference(word))


def _validate_positional(configs: Sequence[str], names: Sequence[str]) -> None:
    """Raise UserError for a data file in place of a method, and for more than one config file or method."""
    for name in names:
        if "." in name and not is_code_reference(name):
            raise UserError(
                t("{data} is neither a method nor a config file", name),
                fix=t("If it is your data, write data={data}.", name),
            )
    fix = "Give one. Settings are written key=value."
    if len(configs) > 1:
        raise UserError(t("there are two config files: {first} and {second}", *configs[:2]), fix=fix)
    if len(names) > 1:
        raise UserError(t("there are two methods: {first} and {second}", *names[:2]), fix=fix)


def _build_missing_method_error(path: Path | None) -> UserError:
    if path is None:
        return UserError("the method is missing", where="", fix="Give one (`preftune methods` lists them).")
    fix = t("Give one (`preftune methods` lists them), or write `use: METHOD` in {path}.", path)
    fix += t(" If it is a config of another tool: preftune convert {path}", path)
    return UserError("the method is missing", where=str(path), fix=fix)


def resolve_arguments(words: Sequence[str], *, start: bool = False) -> tuple[str, RunConfig]:
    """Return the method's name and the complete config. With `start`, the files that it names must exist."""
    from preftune.config.file import load_config

    name, path, overrides = parse_arguments(words)
    from preftune.methods import find_configured_method

    method = find_configured_method(name, lambda key: peek_setting(key, path, overrides))
    return name, load_config(method.config, path, overrides, files=start)


def peek_setting(setting: str, path: Path | None, overrides: Sequence[str]) -> str | None:
    """Return a setting's raw value from the last override, or else the file, before the config class is known."""
    from preftune.config.file import read_top_level_key

    for word in reversed(overrides):
        key, _, value = word.partition("=")
        if key.removeprefix("--") == setting:
            return value
    return read_top_level_key(path, setting) if path else None


def parse_settings(words: Sequence[str]) -> list[str]:
    """Return the arguments of a command that takes only settings. Raises UserError for any other argument."""
    overrides = join_flag_values(words)
    for word in overrides:
        if is_setting(word):
            continue
        if "." in word:
            fix = t("If it is your data, write data={data}.", word)
        else:
            fix = "Write settings as key=value or --key value."
        raise UserError(t("{word!r} is no setting", word), fix=fix)
    return overrides


def join_flag_values(words: Sequence[str]) -> list[str]:
    """Join each `--key value` into one argument, `--key=value`. A `--key` without a value means true."""
    result: list[str] = []
    for word in words:
        if result and _BARE_FLAG.fullmatch(result[-1]) and not word.startswith("--") and not SETTING.match(word):
            result[-1] += f"={word}"
        else:
            result.append(word)
    if all(map(is_setting, result)) and not any(word.startswith(("use=", "--use=")) for word in result):
        # In `--gradient_checkpointing dpo`, the last word is the method and not the flag's value.
        for index, word in enumerate(result):
            flag, equals, value = word.partition("=")
            if equals and flag in words and _is_method_or_config(value):
                result[index : index + 1] = [flag, value]
                break
    return result


def is_setting(word: str) -> bool:
    """Return whether an argument is a setting, rather than a method or a config file."""
    return bool(SETTING.match(word) or _BARE_FLAG.fullmatch(word))


def _is_method_or_config(word: str) -> bool:
    from preftune.methods import METHODS

    return word in METHODS or is_code_reference(word) or word.endswith((".yaml", ".yml"))
