"""Convert keyword arguments of the Python API (functions, rows in memory, a peft `LoraConfig`) into a run config."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from preftune.api.data import encode_json_lines, extract_rows, list_paths
from preftune.config import file as configfile
from preftune.config.judge import JudgeConfig, parse_judge_config
from preftune.config.run import RunConfig
from preftune.errors import UserError
from preftune.language import t
from preftune.methods import find_configured_method
from preftune.runs.custom_code import register_object
from preftune.runs.manifest import RUN_FILE
from preftune.utils.durable import explain_io_errors, write_atomically

_IN_MEMORY = "(rows in memory)"
_DATA_KEYS = ("data", "eval_data")
_LORA_FIELDS = {
    "rank": "r",
    "alpha": "lora_alpha",
    "dropout": "lora_dropout",
    "rslora": "use_rslora",
    "targets": "target_modules",
}
"""The field of peft's `LoraConfig` for each setting in `lora`."""
_IGNORED_LORA_FIELDS = ("task_type", "bias", "inference_mode", "base_model_name_or_path", "revision")


def resolve_config(method: str | None, config: str | Path | None, settings: Mapping[str, Any]) -> tuple[str, RunConfig]:
    """Return the method's name and the complete config. Raises UserError for invalid input, before any work starts.

    Rows in memory are written to the output folder, where a resumed run finds them.
    """
    path = None if config is None else Path(config)

    def peek(key: str) -> Any:
        return configfile.read_top_level_key(path, key) if path else None

    name = method or peek("use")
    if name is None:
        raise UserError(
            "the method is missing", fix='Write preftune.train("dpo", ...); `preftune methods` lists the methods.'
        )
    plain = _to_plain_settings(settings)
    data_keys = [key for key in _DATA_KEYS if key in plain]
    rows = {}
    for key in data_keys:
        rows_in_memory = _extract_setting_rows(plain[key])
        if rows_in_memory is not None:
            rows[key] = rows_in_memory
    config_class = find_configured_method(name, lambda key: plain.get(key) or peek(key)).config

    def load(row_files: Mapping[str, str], *, files: bool) -> RunConfig:
        data_settings = {key: _replace_data_path(plain[key], row_files.get(key)) for key in data_keys}
        return configfile.load_config(config_class, path, {**plain, **data_settings}, files=files)

    # The output folder is known only once the config is valid, so rows in memory take two passes.
    resolved = load(dict.fromkeys(rows, _IN_MEMORY), files=not rows)
    if rows:
        stored = {key: str(_store_rows(Path(resolved.output), key, rows[key], resolved.restart)) for key in rows}
        resolved = load(stored, files=True)
    return name, resolved


def _to_plain_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings as JSON data, except for `data` and `eval_data`. Objects are registered and named."""
    plain = dict(settings)
    if "callbacks" in plain:
        plain["callbacks"] = _register_callbacks(plain["callbacks"])
    if isinstance(plain.get("environment"), Mapping):
        plain["environment"] = register_object(plain["environment"])
    references: list[str] = []
    for key, value in plain.items():
        if key not in _DATA_KEYS:
            plain[key] = _to_plain_value(value, references)
    return plain


def _register_callbacks(callbacks: Any) -> list[str]:
    """Return the callbacks as a config refers to them. Objects are registered in this process."""
    if not isinstance(callbacks, list | tuple):
        callbacks = [callbacks]
    references: list[str] = []
    for callback in callbacks:
        references.append(callback if isinstance(callback, str) else register_object(callback, references))
    return references


def build_judge_config(value: Any) -> JudgeConfig:
    """Return the config of a judge given as a string, a function, a list, or a section with `parts` and `weights`."""
    if isinstance(value, JudgeConfig):
        return value
    plain = _to_plain_value(value, [])
    if isinstance(plain, str):
        return parse_judge_config(plain)
    return configfile.load_config(JudgeConfig, None, base=merge_reward_into_judge(plain, None))


def merge_reward_into_judge(reward: Any, judge: Any) -> Any:
    """Merge `reward` into the `judge` setting, which may then only hold options such as `weights`."""
    section = reward if isinstance(reward, Mapping) else {"use": reward}
    if judge is None:
        return dict(section)
    if not isinstance(judge, Mapping) or not judge.keys().isdisjoint(("use", "parts", "endpoint", "principles")):
        raise UserError("`reward` and `judge` are the same setting", fix="Give one of them.")
    return {**section, **judge}


def _to_plain_value(value: Any, references: list[str]) -> Any:
    """Return a setting as JSON data. A function is replaced by its reference, which is appended to `references`."""
    if isinstance(value, Mapping):
        return {str(key): _to_plain_value(item, references) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_plain_value(item, references) for item in value]
    if isinstance(value, os.PathLike):  # also a run, for its final model
        return os.fspath(value)
    if hasattr(value, "tolist"):  # a NumPy scalar
        return value.tolist()
    if callable(value):
        references.append(register_object(value, references))
        return references[-1]
    if type(value).__name__ == "LoraConfig" and hasattr(value, "lora_alpha"):
        return _convert_lora_config(value)
    return value


def _convert_lora_config(config: Any) -> dict[str, Any]:
    """Convert peft's `LoraConfig` into the `lora` section. Raises UserError if it sets an unsupported field."""
    defaults = type(config)()
    for name, value in vars(config).items():
        if name in _LORA_FIELDS.values() or name in _IGNORED_LORA_FIELDS:
            continue
        if value != getattr(defaults, name, value):
            raise UserError(
                t("`{name}` of peft's LoraConfig has no counterpart here", name), where="lora", fix="Leave it out."
            )
    section = {name: getattr(config, field) for name, field in _LORA_FIELDS.items()}
    if isinstance(section["targets"], set | list):
        section["targets"] = sorted(section["targets"])
    elif not section["targets"]:
        section["targets"] = "all-linear"
    return section


# ---- rows in memory


def _extract_setting_rows(value: Any) -> list[Any] | None:
    """Return the rows of a data setting, or of a data section's `path`; None if it names files."""
    if isinstance(value, Mapping) and "path" in value:
        value = value["path"]
    return extract_rows(value)


def _replace_data_path(value: Any, row_file: str | None) -> Any:
    """Return the data setting with its paths as strings, or with `row_file` in place of its rows."""
    section = dict(value) if isinstance(value, Mapping) else {}
    if row_file is None:
        paths = list_paths(section.get("path", value))
    else:
        paths = [row_file]
    path = paths[0] if len(paths) == 1 else paths
    return {**section, "path": path} if section else path


def _store_rows(output: Path, key: str, rows: list[Any], restart: bool) -> Path:
    """Write the rows to the output folder and return the file.

    Raises UserError if a run in that folder was trained on other rows, unless it is restarted.
    """
    path = output / f"{key}.jsonl"
    content = b"".join(encode_json_lines(rows))

    def is_written() -> bool:
        return path.is_file() and path.read_bytes() == content

    if is_written():
        return path
    if (output / RUN_FILE).exists() and not restart:
        fix = "Give the same data to continue that run, choose another output, or begin anew with restart=True."
        raise UserError(t("this folder has a run on other rows than `{key}` has now", key), where=str(output), fix=fix)
    if os.environ.get("RANK", "0") != "0":
        while not is_written():  # rank 0 writes it
            time.sleep(0.1)
        return path
    with explain_io_errors(t("writing the rows of `{key}`", key), path):
        output.mkdir(parents=True, exist_ok=True)
        if path.exists() and (output / RUN_FILE).exists():
            path.rename(path.with_stem(f"{key}-old"))  # the restart moves it aside with the old run
        write_atomically(path, content)
    return path
