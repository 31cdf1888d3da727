"""Files that a config names and that do not exist."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from preftune.config.explain import Key, SettingPlace
from preftune.config.model_name import EARLIER_SMALL, hub_name
from preftune.config.schema import closest
from preftune.errors import UserError, UserErrors
from preftune.language import t

_PATHS: tuple[Key, ...] = (
    *(("model",), ("reference",), ("chat_template",), ("judge", "use")),
    *(("data", "path"), ("eval_data", "path"), ("pretraining", "data", "path")),
)
_MODELS = (("model",), ("reference",))
_ENDINGS = (".json", ".jsonl", ".csv", ".tsv", ".parquet", ".arrow", ".txt", ".gz", ".gguf", ".jinja", ".py")


def missing_files(values: Mapping[str, Any], places: Mapping[Key, SettingPlace]) -> list[UserError]:
    """One error for each file, folder or model that is surely missing. A word that may be a Hub id is not looked up."""
    mistakes = []
    for key in _PATHS:
        for place, text in _texts(values, key):
            if "://" in text:  # a model behind an API may be called like a file
                continue
            before, _, part = text.rpartition(":")  # file.py:function, folder:split
            path = Path(
                before if ".py:" in text or (before and part and Path(before).expanduser().is_dir()) else text
            ).expanduser()
            is_path = text.startswith((".", "/", "~")) or path.name.lower().endswith(_ENDINGS)
            if (is_path or _is_no_hub_id(key, text, path)) and not path.exists():
                beside = {other.name: other for other in path.parent.glob("*")}
                near = closest(path.name, beside)
                where = next((places[place[:n]].value for n in range(len(place), 0, -1) if place[:n] in places), "")
                fix = t("Did you mean {near}?", beside[near]) if near else ""
                is_model = key in _MODELS and not (is_path and where)
                if is_model:
                    fix = fix or "Give a folder, a .gguf file, a Hub id such as owner/name, or `smollm2`."
                if where:
                    mistakes.append(
                        UserError(
                            t("no such model: {text}", text) if is_model else t("no such file: {path}", path),
                            where=where,
                            fix=fix,
                        )
                    )
                else:  # an option, and no setting
                    what = "no such model" if is_model else "no such file or directory"
                    mistakes.append(UserError(what, where=text, fix=fix or "Check the path"))
    return mistakes


def must_exist(*, model: str | Sequence[str] | None = None, judge: str | None = None, data: Sequence[str] = ()) -> None:
    """Raise UserError for a model, a judge or data that surely do not exist: before PyTorch is loaded, which takes seconds."""
    models = model if model is None or isinstance(model, str) else list(model)
    if mistakes := missing_files({"model": models, "judge": {"use": judge}, "data": {"path": list(data)}}, {}):
        raise UserErrors(mistakes) if len(mistakes) > 1 else mistakes[0]


def no_folder(output: Any, places: Mapping[Key, SettingPlace]) -> list[UserError]:
    """An error if a run can make no folder at `output`: a file is there, or nobody may write."""
    if not isinstance(output, str):
        return []
    path = Path(output).expanduser().absolute()
    there = next(place for place in (path, *path.parents) if place.exists())
    if there.is_dir() and os.access(there, os.W_OK):
        return []
    what = "you may not write there" if there.is_dir() else t("{there} is a file, and a run needs a folder", there)
    where = places[("output",)].value if ("output",) in places else "output"
    return [UserError(what, where=where, fix="Choose another `output`")]


def _is_no_hub_id(key: Key, text: str, path: Path) -> bool:
    """Whether a model or data set is named by a single word, or is in a folder that exists. `sample:NAME` and the like are neither.

    A model or a judge in a folder of a folder, such as runs/dpo/final, is none either.
    """
    if key[-1] != "path" and text.count("/") > 1 and ":" not in text:
        return True
    named = key in _MODELS or key[-1] == "path"
    return (
        named
        and text != EARLIER_SMALL
        and ("/" in text or not hub_name(text))
        and ":" not in text
        and path.parent.is_dir()
    )


def _texts(values: Any, key: Key) -> Iterator[tuple[Key, str]]:
    """The texts at a key, one or a list, each with its own key."""
    for name in key:
        values = values.get(name) if isinstance(values, Mapping) else None
    if isinstance(values, str):
        yield key, values
    elif isinstance(values, list):
        yield from (((*key, number), item) for number, item in enumerate(values) if isinstance(item, str))
