"""Early checks that the files named in a config exist and that its output folder is writable."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from preftune.config.explain import Key, SettingPlace, find_place
from preftune.config.model_name import LEGACY_SMALL_MODEL, resolve_hub_id
from preftune.config.schema import find_closest
from preftune.errors import UserError, UserErrors
from preftune.language import t

_PATH_KEYS: tuple[Key, ...] = (
    ("model",),
    ("reference",),
    ("chat_template",),
    ("judge", "use"),
    ("data", "path"),
    ("eval_data", "path"),
    ("pretraining", "data", "path"),
)
_MODEL_KEYS = (("model",), ("reference",))
_FILE_EXTENSIONS = (".json", ".jsonl", ".csv", ".tsv", ".parquet", ".arrow", ".txt", ".gz", ".gguf", ".jinja", ".py")


def find_missing_files(values: Mapping[str, Any], places: Mapping[Key, SettingPlace]) -> list[UserError]:
    """Return an error for each file, folder or model that is certainly missing. Possible Hub ids are not looked up."""
    mistakes = []
    for key in _PATH_KEYS:
        for item_key, text in _strings_at_key(values, key):
            if "://" in text:  # the name of a model behind an API may look like a file name
                continue
            path = _local_path(text)
            is_path = text.startswith((".", "/", "~")) or path.name.lower().endswith(_FILE_EXTENSIONS)
            if (is_path or _cannot_be_hub_id(key, text, path)) and not path.exists():
                place = find_place(places, item_key)
                where = place.value if place else ""
                is_model = key in _MODEL_KEYS and not (is_path and where)
                mistakes.append(_missing_file_error(text, path, where, is_model))
    return mistakes


def _local_path(text: str) -> Path:
    """Return the path in a setting's value, without the suffix of `file.py:function` or `folder:split`."""
    before, _, suffix = text.rpartition(":")
    if ".py:" in text or (before and suffix and Path(before).expanduser().is_dir()):
        return Path(before).expanduser()
    return Path(text).expanduser()


def _missing_file_error(text: str, path: Path, where: str, is_model: bool) -> UserError:
    siblings = {other.name: other for other in path.parent.glob("*")}
    near = find_closest(path.name, siblings)
    fix = ""
    if near:
        fix = t("Did you mean {near}?", siblings[near])
    elif is_model:
        fix = "Give a folder, a .gguf file, a Hub id such as owner/name, or `smollm2`."
    if not where:  # a command-line option rather than a setting
        what = "no such model" if is_model else "no such file or directory"
        return UserError(what, where=text, fix=fix or "Check the path")
    if is_model:
        return UserError(t("no such model: {text}", text), where=where, fix=fix)
    return UserError(t("no such file: {path}", path), where=where, fix=fix)


def check_paths_exist(
    *, model: str | Sequence[str] | None = None, judge: str | None = None, data: Sequence[str] = ()
) -> None:
    """Raise UserError for a model, judge or data that is certainly missing, before the slow import of PyTorch."""
    models = model if model is None or isinstance(model, str) else list(model)
    mistakes = find_missing_files({"model": models, "judge": {"use": judge}, "data": {"path": list(data)}}, {})
    if mistakes:
        raise UserErrors(mistakes) if len(mistakes) > 1 else mistakes[0]


def check_output_folder(output: Any, places: Mapping[Key, SettingPlace]) -> list[UserError]:
    """Return an error if no run folder can be created at `output`, because of a file or missing permissions."""
    if not isinstance(output, str):
        return []
    path = Path(output).expanduser().absolute()
    existing = next(place for place in (path, *path.parents) if place.exists())
    if not existing.is_dir():
        what: str = t("{there} is a file, and a run needs a folder", existing)
    elif not os.access(existing, os.W_OK):
        what = "you may not write there"
    else:
        return []
    where = places[("output",)].value if ("output",) in places else "output"
    return [UserError(what, where=where, fix="Choose another `output`")]


def _cannot_be_hub_id(key: Key, text: str, path: Path) -> bool:
    """Return whether `text` must be a local path rather than a Hub id.

    That holds for a model or dataset that is a single unknown word or whose parent folder exists, and for a model or
    judge in a nested folder, such as runs/dpo/final. It does not hold for `sample:NAME` and the like.
    """
    if key[-1] != "path" and text.count("/") > 1 and ":" not in text:
        return True
    is_model_or_data = key in _MODEL_KEYS or key[-1] == "path"
    return (
        is_model_or_data
        and text != LEGACY_SMALL_MODEL
        and ("/" in text or not resolve_hub_id(text))
        and ":" not in text
        and path.parent.is_dir()
    )


def _strings_at_key(values: Any, key: Key) -> Iterator[tuple[Key, str]]:
    """Yield the string at `key`, or each string of the list there, with its full key."""
    for name in key:
        if not isinstance(values, Mapping):
            return
        values = values.get(name)
    if isinstance(values, str):
        yield key, values
    elif isinstance(values, list):
        for index, item in enumerate(values):
            if isinstance(item, str):
                yield (*key, index), item
