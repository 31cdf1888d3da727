"""Settings given in Python, as plain data that the reader of configs takes beside files and words of the command line."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from preftune.cli.api.data import lines_of, paths_of, rows_of
from preftune.config import file as configfile
from preftune.config.judge import JudgeConfig, parse
from preftune.config.run import RunConfig
from preftune.errors import UserError
from preftune.language import t
from preftune.methods import configured
from preftune.runs.durable import explained, replace_file
from preftune.runs.manifest import RUN_FILE
from preftune.runs.own_code import give

_IN_MEMORY = "(rows in memory)"
_DATA = ("data", "eval_data")


def resolve(method: str | None, config: str | Path | None, settings: Mapping[str, Any]) -> tuple[str, RunConfig]:
    """The method's name and the complete config. Rows in memory are written into the output folder, where a resumed run finds them.

    Raises UserError for anything wrong, before any work starts.
    """
    path = None if config is None else Path(config)
    name = method or (configfile.peek(path, "use") if path else None)
    if name is None:
        raise UserError(
            "the method is missing", fix='Write preftune.train("dpo", ...); `preftune methods` lists the methods.'
        )
    words: list[str] = []
    settings = {**settings, "callbacks": _callbacks(settings["callbacks"])} if "callbacks" in settings else settings
    if isinstance(environments := settings.get("environment"), Mapping):
        settings = {**settings, "environment": give(environments)}
    plain = {key: value if key in _DATA else _plain(value, words) for key, value in settings.items()}
    rows = {key: given for key in _DATA if key in plain and (given := _rows(plain[key])) is not None}
    kind = configured(name, lambda key: plain.get(key) or (configfile.peek(path, key) if path else None)).config

    def load(places: Mapping[str, Any], *, files: bool) -> RunConfig:
        return configfile.load(kind, path, {**plain, **places}, files=files)

    found = load({key: _with_path(plain[key], rows, key, _IN_MEMORY) for key in _DATA if key in plain}, files=not rows)
    if rows:
        stored = {key: str(_stored(Path(found.output), key, rows[key], found.restart)) for key in rows}
        found = load(
            {key: _with_path(plain[key], rows, key, stored.get(key, "")) for key in _DATA if key in plain}, files=True
        )
    return name, found


def _callbacks(given: Any) -> list[str]:
    """Callbacks as words of a config; objects are registered in this process and named."""
    words: list[str] = []
    for one in given if isinstance(given, list | tuple) else [given]:
        words.append(one if isinstance(one, str) else give(one, words))
    return words


def judge(value: Any) -> JudgeConfig:
    """The config of a judge: a word of the command line, a function, several of them, or a section with `parts` and `weights`."""
    if isinstance(value, JudgeConfig):
        return value
    plain = _plain(value, [])
    return parse(plain) if isinstance(plain, str) else configfile.load(JudgeConfig, None, base=with_reward(plain, None))


def with_reward(reward: Any, judge: Any) -> Any:
    """The value of `judge` for these rewards, where a section may stand beside them, with the `weights` of a list."""
    section = reward if isinstance(reward, Mapping) else {"use": reward}
    if judge is not None and not (
        isinstance(judge, Mapping) and judge.keys().isdisjoint(("use", "parts", "endpoint", "principles"))
    ):
        raise UserError("`reward` and `judge` are the same setting", fix="Give one of them.")
    return {**section, **(judge or {})}


def _plain(value: Any, words: list[str]) -> Any:
    """A setting as JSON data. A function becomes the word that names it, which is added to `words`."""
    if isinstance(value, Mapping):
        return {str(key): _plain(item, words) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item, words) for item in value]
    if isinstance(value, os.PathLike):  # also a run: its final model
        return os.fspath(value)
    if hasattr(value, "tolist"):  # a number of NumPy
        return value.tolist()
    if callable(value):
        words.append(give(value, words))
        return words[-1]
    if type(value).__name__ == "LoraConfig" and hasattr(value, "lora_alpha"):
        return _lora(value)
    return value


def _lora(config: Any) -> dict[str, Any]:
    """The adapter of a `LoraConfig` of peft. Raises UserError for what there is not here."""
    ours = {
        "rank": "r",
        "alpha": "lora_alpha",
        "dropout": "lora_dropout",
        "rslora": "use_rslora",
        "targets": "target_modules",
    }
    plain = type(config)()
    changed = [
        name
        for name, value in vars(config).items()
        if name not in ours.values() and value != getattr(plain, name, value)
    ]
    if unknown := [
        name
        for name in changed
        if name not in ("task_type", "bias", "inference_mode", "base_model_name_or_path", "revision")
    ]:
        raise UserError(
            t("`{name}` of peft's LoraConfig has no counterpart here", unknown[0]), where="lora", fix="Leave it out."
        )
    found = {name: getattr(config, theirs) for name, theirs in ours.items()}
    found["targets"] = (
        sorted(found["targets"]) if isinstance(found["targets"], set | list) else found["targets"] or "all-linear"
    )
    return found


# ---- rows in memory


def _rows(value: Any) -> list[Any] | None:
    """The rows of a data setting, or of the `path` of a data section; None if it names files."""
    if isinstance(value, Mapping) and "path" in value:
        value = value["path"]
    return rows_of(value)


def _with_path(value: Any, rows: Mapping[str, Any], key: str, file: str) -> Any:
    """The data setting with the file that holds its rows."""
    section = dict(value) if isinstance(value, Mapping) else {}
    paths = [file] if key in rows else paths_of(section.get("path", value))
    path = paths[0] if len(paths) == 1 else paths
    return {**section, "path": path} if section else path


def _stored(output: Path, key: str, rows: list[Any], restart: bool) -> Path:
    """The file in the output folder with these rows. Raises UserError if a run there has trained on other rows, unless it is restarted."""
    path, content = output / f"{key}.jsonl", b"".join(lines_of(rows))
    same = lambda: path.is_file() and path.read_bytes() == content
    if same():
        return path
    if (output / RUN_FILE).exists() and not restart:
        fix = "Give the same data to continue that run, choose another output, or begin anew with restart=True."
        raise UserError(t("this folder has a run on other rows than `{key}` has now", key), where=str(output), fix=fix)
    if os.environ.get("RANK", "0") != "0":
        while not same():  # the first process writes it
            time.sleep(0.1)
        return path
    with explained(t("writing the rows of `{key}`", key), path):
        output.mkdir(parents=True, exist_ok=True)
        if path.exists() and (output / RUN_FILE).exists():
            path.rename(path.with_stem(f"{key}-old"))  # with a restart it is set aside with the old run
        replace_file(path, content)
    return path
