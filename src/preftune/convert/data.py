"""Models and data of another tool: files stay files, and names say which hub they are on."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from preftune.convert.draft import Draft, named
from preftune.convert.old import Computed
from preftune.data.formats import read, read_prompts
from preftune.data.formats.files import is_data_name
from preftune.data.formats.recognise import OF_LLAMAFACTORY
from preftune.errors import UserError
from preftune.language import t

_ROWS_TO_TRY = 20
_FIELDS = {
    **OF_LLAMAFACTORY,
    "field_instruction": "instruction",
    "field_input": "input",
    "field_output": "output",
    "field_messages": "messages",
    "field_chosen": "chosen",
    "field_rejected": "rejected",
    "field_system": "system",
}
"""Names of columns in LLaMA-Factory's and axolotl's descriptions of data: the field that our reader knows."""
_OF_SWIFT = {
    "query": "prompt",
    "response": "completion",
    "rejected_response": "rejected",
    "solution": "reference_answer",
}
"""The same for ms-swift, whose `columns` name the file's column first."""

_KEYS = {
    "prompt": ("prompt_key", "input_key"),
    "completion": ("output_key",),
    "chosen": ("chosen_key",),
    "rejected": ("rejected_key",),
    "label": ("label_key",),
}
"""Our field: settings with the name of its column in OpenRLHF, verl and PaddleNLP."""
_DATA = ("dataset", "datasets", "dataset_name", "data_path", "data_files")
_LIMIT_IS_OF_ALL = "`data.limit` counts the records of all files together, so each file is used whole"
_HELD_OUT = ("eval_dataset", "val_dataset", "test_datasets")


@dataclass
class _DataPart:
    """One data set."""

    path: str
    limit: int | None = None
    columns: dict[str, str] = field(default_factory=dict)


def models_and_data(d: Draft, folder: Path) -> None:
    """Set the model, the reference, the data and the held-out data. `folder` is that of the old config."""
    adapter = d("adapter_name_or_path", "lora_model_dir", "adapters")
    adapter = adapter[0] if isinstance(adapter, list) and adapter else adapter
    if isinstance(adapter, str):
        d.set("model", adapter, "an adapter's folder; its base model is found")
    elif isinstance(model := d("model_name_or_path", "model", "model_id_or_path"), str):
        d.set("model", named(model, d.hub))
    if isinstance(reference := d("ref_model", "ref_model_name_or_path"), str) and reference != d.peek(
        "model_name_or_path", "model"
    ):
        d.set("reference", named(reference, d.hub))
    elif isinstance(reference, str):
        d.same.update(d.written("ref_model", "ref_model_name_or_path"))
    parts, held_out = [*_parts(d, folder, _DATA)], [*_parts(d, folder, _HELD_OUT)]
    _of_trl(d, parts, held_out)
    if parts:
        _columns(d, parts)
        for name in d.old.data_changes:
            d.left.setdefault(
                name, t("rows are recognised, not changed by code: see `preftune data show {path}`", parts[0].path)
            )
        _set(d, "data", parts, _DATA)
    if held_out:
        _set(d, "eval_data", held_out, _HELD_OUT)
    if len(parts) > 1 and d.old.tool == "LLaMA-Factory":
        d.leave(_LIMIT_IS_OF_ALL, "data.limit")
    shares = d.texts("interleave_probs", "dataset_probs")
    if len(parts) > 1 and len(shares) == len(parts):
        d.set("data.weights", [float(share) for share in shares])


def _columns(d: Draft, parts: list[_DataPart]) -> None:
    """Names of columns that stand beside the name of the data."""
    if d.old.tool == "ms-swift" and isinstance(renamed := d("columns"), Mapping):
        parts[0].columns = {_OF_SWIFT.get(str(ours), str(ours)): str(column) for column, ours in renamed.items()}
    if d.old.tool in ("TRL", "axolotl", "LLaMA-Factory", "ms-swift"):
        return
    for field_name, names in _KEYS.items():
        if isinstance(column := d.peek(*names), str):
            ours = "reference_answer" if field_name == "label" and "rollout.n" in d.rows else field_name
            column += ".0" if d.old.tool == "PaddleNLP" else ""  # its prompts and answers are lists with one text
            if column == ours:
                d.same.update(d.written(*names))
            else:
                parts[0].columns[ours] = column


def _parts(d: Draft, folder: Path, names: tuple[str, ...]) -> Iterator[_DataPart]:
    given, tool = d.peek(*names), d.old.tool
    if isinstance(given, str) and tool in ("LLaMA-Factory", "OpenRLHF", "OpenRLHF online"):
        given = [name.strip() for name in given.split(",")]
    described = _dataset_info(d, folder) if tool == "LLaMA-Factory" and given else {}
    for entry in given if isinstance(given, list) else [given] if given else []:
        if isinstance(entry, Mapping):
            yield _of_mapping(d, entry)
        elif isinstance(entry, Computed):
            d.leave(entry.reason, names[0])
        elif tool == "LLaMA-Factory" and not str(entry).endswith((".yaml", ".json", ".jsonl")):
            yield _of_llamafactory(d, str(entry), described)
        elif (
            tool == "PaddleNLP"
            and names == _DATA
            and "dataset_name_or_path" in d.old.settings
            and not is_data_name(str(entry))
        ):
            yield _DataPart(
                f"{entry}/train.json" if str(entry)[0] in "./~" or Path(str(entry)).is_dir() else str(entry)
            )
        else:
            yield _of_word(d, str(entry))


def _sliced(d: Draft, split: str) -> tuple[str, int | None]:
    """`train[:1000]` as `:train` (nothing for the usual split) and the number of rows."""
    name, _, part = split.partition("[")
    first = re.fullmatch(r":(\d+)\]", part)
    if part and not first:
        d.left.setdefault("split", t("`data.limit` takes the first rows by their number, not [{part}", part))
    return f":{name}" if name not in ("", "train") else "", int(first[1]) if first else None


def _of_word(d: Draft, text: str) -> _DataPart:
    """A name or a file; ms-swift writes `HF::owner/name:subset#1000` too."""
    hub = d.hub
    if text.endswith("]") and ":" in text:  # owner/name:train[:1000]
        name, _, split = re.sub(r"\[.*", "", text).rpartition(":")
        split, limit = _sliced(d, text.removeprefix(f"{name}:"))
        return _DataPart(named(name, hub) + split, limit)
    name, _, count = text.partition("#")
    before, colons, rest = name.partition("::")
    if colons:
        name, hub = rest, "" if before == "HF" else "modelscope:"
    return _DataPart(named(name, hub), int(count) if count.isdigit() else None)


def _of_mapping(d: Draft, entry: Mapping[str, Any]) -> _DataPart:
    """An entry of axolotl's `datasets`, or of TRL's."""
    files = entry.get("data_files")
    path = str(files[0] if isinstance(files, list) and files else files or entry.get("path", ""))
    subset, (split, limit) = entry.get("name"), _sliced(d, str(entry.get("split") or ""))
    path += (f"/{subset}" if subset and not files else "") + split
    kind = entry.get("type")
    described = {**entry, **(kind if isinstance(kind, Mapping) else {})}
    if isinstance(kind, str) and re.fullmatch(r"(?!chat_template|chatml|llama3)\w+\.\w+", kind):
        text = "rows are recognised, not changed by code ({kind}): see `preftune data show {path}`"
        d.left.setdefault("datasets.type", t(text, kind, path))
    columns = {
        _FIELDS[name]: str(column)
        for name, column in described.items()
        if name in _FIELDS and column and _FIELDS[name] != column
    }
    return _DataPart(path, limit, columns)


def _dataset_info(d: Draft, folder: Path) -> Mapping[str, Any]:
    """LLaMA-Factory's list of data sets, if it is where the old config says."""
    name = str(d.peek("dataset_dir") or "data")
    for place in (Path(name), folder / name, *(parent / name for parent in list(folder.resolve().parents)[:4])):
        if (place / "dataset_info.json").is_file():
            try:
                described = json.loads((place / "dataset_info.json").read_text(encoding="utf-8"))
            except ValueError as error:
                raise UserError(t("not valid JSON: {error}", error), where=str(place / "dataset_info.json")) from None
            return {"": str(place), **described} if isinstance(described, dict) else {}
    return {"": name}


def _of_llamafactory(d: Draft, name: str, described: Mapping[str, Any]) -> _DataPart:
    entry = described.get(name)
    if not isinstance(entry, Mapping):
        d.comments["data.path"] = "a guess: dataset_info.json names the file"
        return _DataPart(str(Path(described[""]) / f"{name}.json"))
    on_hubs = [entry.get("ms_hub_url" if d.hub else "hf_hub_url"), entry.get("hf_hub_url"), entry.get("ms_hub_url")]
    if found := next(filter(None, on_hubs), None):
        path = ("modelscope:" if found == entry.get("ms_hub_url") != entry.get("hf_hub_url") else "") + str(found)
        path += f"/{entry['subset']}" if entry.get("subset") else ""
        path += f":{entry['split']}" if entry.get("split", "train") != "train" else ""
    else:
        path = str(Path(described[""]) / str(entry.get("file_name", f"{name}.json")))
    columns = {_FIELDS.get(key, key): str(column) for key, column in (entry.get("columns") or {}).items()}
    return _DataPart(path, entry.get("num_samples"), {key: column for key, column in columns.items() if key != column})


def _of_trl(d: Draft, parts: list[_DataPart], held_out: list[_DataPart]) -> None:
    """TRL names config and splits of a data set in settings of their own."""
    if len(parts) != 1 or is_data_name(parts[0].path) or d.old.tool not in ("TRL", "axolotl"):
        return
    subset, split, test = d.peek("dataset_config"), d.peek("dataset_train_split"), d.peek("dataset_test_split")
    whole = parts[0].path + (f"/{subset}" if subset else "")
    parts[0].path = whole + (f":{split}" if split and split != "train" else "")
    if not held_out and d.peek("eval_strategy", "evaluation_strategy") in ("steps", "epoch") and d.old.tool == "TRL":
        held_out.append(_DataPart(f"{whole}:{test or 'test'}"))
    elif not held_out:
        d.leave("it has no effect without eval_strategy", "dataset_test_split")


def _set(d: Draft, key: str, parts: list[_DataPart], names: tuple[str, ...]) -> None:
    paths = [part.path for part in parts]
    limits = {part.limit for part in parts if part.limit}
    if len(parts) == 1:
        d.set(f"{key}.limit", parts[0].limit)
    elif limits:
        d.leave(_LIMIT_IS_OF_ALL, *names)
    columns = parts[0].columns
    beside = key == "data" and any(map(d.has, ("columns", *(name for each in _KEYS.values() for name in each))))
    if columns and all(part.columns == columns or beside for part in parts):
        d.claim("columns", *(name for each in _KEYS.values() for name in each))
        d.set(f"{key}.columns", columns)
    elif any(part.columns for part in parts):
        d.leave("`data.columns` is for all files together, and here they differ", *names)
    d.claim(*names, *(("dataset_config", "dataset_train_split") if key == "data" else ("dataset_test_split",)))
    d.set(f"{key}.path", paths[0] if len(paths) == 1 else paths, d.comments.get(f"{key}.path", ""))
    _try(d, key, paths)


def _try(d: Draft, key: str, paths: list[str]) -> None:
    """Read the first rows of files that are here. Columns that are recognised need no names."""
    local = [path for path in paths if Path(path).is_file()]
    reader = read_prompts if "rollout.n" in d.rows else read
    columns = d.values.get(f"{key}.columns")
    if not local:
        return
    for names in (None, columns) if columns else (None,):
        try:
            reader(local, columns=names, limit=_ROWS_TO_TRY)
        except UserError as error:
            problem = error
        else:
            if names is None:
                d.values.pop(f"{key}.columns", None)
                d.same.update(d.sources.pop(f"{key}.columns", ()))
            return
    d.left.setdefault(
        key, t("the file is not understood yet, see `preftune data show {file}`: {what}", local[0], problem.what)
    )
