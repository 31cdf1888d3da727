"""Convert another tool's model and dataset settings. File paths are kept, and Hub ids get the prefix of their hub."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Any

from preftune.convert.draft import ConfigDraft, add_hub_prefix
from preftune.convert.old import RuntimeValue
from preftune.data.formats import read, read_prompts
from preftune.data.formats.files import is_data_name
from preftune.data.formats.recognise import LLAMAFACTORY_FIELDS
from preftune.errors import UserError
from preftune.language import t

_ROWS_TO_TRY = 20
_FIELD_BY_COLUMN_OPTION = {
    **LLAMAFACTORY_FIELDS,
    "field_instruction": "instruction",
    "field_input": "input",
    "field_output": "output",
    "field_messages": "messages",
    "field_chosen": "chosen",
    "field_rejected": "rejected",
    "field_system": "system",
}
"""Maps column options in LLaMA-Factory's and axolotl's dataset descriptions to our field names."""
_SWIFT_FIELDS = {
    "query": "prompt",
    "response": "completion",
    "rejected_response": "rejected",
    "solution": "reference_answer",
}
"""Maps ms-swift's field names to ours. Its `columns` setting is keyed by the file's column."""

_SETTINGS_BY_FIELD = {
    "prompt": ("prompt_key", "input_key"),
    "completion": ("output_key",),
    "chosen": ("chosen_key",),
    "rejected": ("rejected_key",),
    "label": ("label_key",),
}
"""Maps our field to the settings that name its column in OpenRLHF, verl and PaddleNLP."""
_COLUMN_SETTINGS = ("columns", *chain.from_iterable(_SETTINGS_BY_FIELD.values()))
_TRAIN_DATA_SETTINGS = ("dataset", "datasets", "dataset_name", "data_path", "data_files")
_GLOBAL_LIMIT_REASON = "`data.limit` counts the records of all files together, so each file is used whole"
_EVAL_DATA_SETTINGS = ("eval_dataset", "val_dataset", "test_datasets")


@dataclass
class _DatasetSpec:
    """One dataset."""

    path: str
    limit: int | None = None
    columns: dict[str, str] = field(default_factory=dict)


def convert_models_and_data(d: ConfigDraft, folder: Path) -> None:
    """Set the model, the reference model, and the training and evaluation data. `folder` holds the source config."""
    _set_models(d)
    _set_datasets(d, folder)


def _set_models(draft: ConfigDraft) -> None:
    adapter = draft("adapter_name_or_path", "lora_model_dir", "adapters")
    if isinstance(adapter, list) and adapter:
        adapter = adapter[0]
    if isinstance(adapter, str):
        draft.set("model", adapter, "an adapter's folder; its base model is found")
    else:
        model = draft("model_name_or_path", "model", "model_id_or_path")
        if isinstance(model, str):
            draft.set("model", add_hub_prefix(model, draft.hub))
    reference = draft("ref_model", "ref_model_name_or_path")
    if not isinstance(reference, str):
        return
    if reference != draft.peek("model_name_or_path", "model"):
        draft.set("reference", add_hub_prefix(reference, draft.hub))
    else:
        draft.same.update(draft.source_names("ref_model", "ref_model_name_or_path"))


def _set_datasets(draft: ConfigDraft, folder: Path) -> None:
    parts = [*_iter_datasets(draft, folder, _TRAIN_DATA_SETTINGS)]
    held_out = [*_iter_datasets(draft, folder, _EVAL_DATA_SETTINGS)]
    _apply_trl_splits(draft, parts, held_out)
    if parts:
        _apply_column_settings(draft, parts)
        for name in draft.old.data_changes:
            reason = t("rows are recognised, not changed by code: see `preftune data show {path}`", parts[0].path)
            draft.left.setdefault(name, reason)
        _set_data_section(draft, "data", parts, _TRAIN_DATA_SETTINGS)
    if held_out:
        _set_data_section(draft, "eval_data", held_out, _EVAL_DATA_SETTINGS)
    if len(parts) > 1 and draft.old.tool == "LLaMA-Factory":
        draft.leave(_GLOBAL_LIMIT_REASON, "data.limit")
    weights = draft.strings("interleave_probs", "dataset_probs")
    if len(parts) > 1 and len(weights) == len(parts):
        draft.set("data.weights", [float(weight) for weight in weights])


def _apply_column_settings(draft: ConfigDraft, parts: list[_DatasetSpec]) -> None:
    """Apply the column names that are set in top-level settings instead of in a dataset entry."""
    if draft.old.tool == "ms-swift":
        renamed = draft("columns")
        if isinstance(renamed, Mapping):
            parts[0].columns = {
                _SWIFT_FIELDS.get(str(name), str(name)): str(column) for column, name in renamed.items()
            }
    if draft.old.tool in ("TRL", "axolotl", "LLaMA-Factory", "ms-swift"):
        return
    for field_name, names in _SETTINGS_BY_FIELD.items():
        column = draft.peek(*names)
        if not isinstance(column, str):
            continue
        if field_name == "label" and "rollout.n" in draft.rows:
            field_name = "reference_answer"
        if draft.old.tool == "PaddleNLP":
            column += ".0"  # its prompts and responses are lists with one string
        if column == field_name:
            draft.same.update(draft.source_names(*names))
        else:
            parts[0].columns[field_name] = column


def _iter_datasets(draft: ConfigDraft, folder: Path, names: tuple[str, ...]) -> Iterator[_DatasetSpec]:
    """Yield the datasets that the source lists under one of the settings `names`."""
    entries = draft.peek(*names)
    tool = draft.old.tool
    if isinstance(entries, str) and tool in ("LLaMA-Factory", "OpenRLHF", "OpenRLHF online"):
        entries = [name.strip() for name in entries.split(",")]
    if not entries:
        return
    if not isinstance(entries, list):
        entries = [entries]
    dataset_info = _load_dataset_info(draft, folder) if tool == "LLaMA-Factory" else {}
    may_be_folder = (
        tool == "PaddleNLP" and names == _TRAIN_DATA_SETTINGS and "dataset_name_or_path" in draft.old.settings
    )
    for entry in entries:
        text = str(entry)
        if isinstance(entry, Mapping):
            yield _parse_dataset_entry(draft, entry)
        elif isinstance(entry, RuntimeValue):
            draft.leave(entry.reason, names[0])
        elif tool == "LLaMA-Factory" and not text.endswith((".yaml", ".json", ".jsonl")):
            yield _resolve_llamafactory_dataset(draft, text, dataset_info)
        elif may_be_folder and not is_data_name(text):
            is_folder = text[0] in "./~" or Path(text).is_dir()
            yield _DatasetSpec(f"{entry}/train.json" if is_folder else text)
        else:
            yield _parse_dataset_name(draft, text)


def _parse_split(draft: ConfigDraft, split: str) -> tuple[str, int | None]:
    """Parse a split such as `test[:1000]` into a path suffix (`:test`; empty for train) and a row limit."""
    name, _, row_slice = split.partition("[")
    suffix = "" if name in ("", "train") else f":{name}"
    first_rows = re.fullmatch(r":(\d+)\]", row_slice)
    if first_rows:
        return suffix, int(first_rows[1])
    if row_slice:
        draft.left.setdefault("split", t("`data.limit` takes the first rows by their number, not [{part}", row_slice))
    return suffix, None


def _parse_dataset_name(draft: ConfigDraft, text: str) -> _DatasetSpec:
    """Parse a dataset name or file path, including ms-swift's `HF::owner/name:subset#1000`."""
    hub = draft.hub
    if text.endswith("]") and ":" in text:  # owner/name:train[:1000]
        name, _, split = re.sub(r"\[.*", "", text).rpartition(":")
        split, limit = _parse_split(draft, text.removeprefix(f"{name}:"))
        return _DatasetSpec(add_hub_prefix(name, hub) + split, limit)
    name, _, count = text.partition("#")
    if "::" in name:
        hub_name, _, name = name.partition("::")
        hub = "" if hub_name == "HF" else "modelscope:"
    return _DatasetSpec(add_hub_prefix(name, hub), int(count) if count.isdigit() else None)


def _parse_dataset_entry(draft: ConfigDraft, entry: Mapping[str, Any]) -> _DatasetSpec:
    """Parse an entry of axolotl's or TRL's `datasets`."""
    files = entry.get("data_files")
    if isinstance(files, list) and files:
        path = str(files[0])
    else:
        path = str(files or entry.get("path", ""))
    subset = entry.get("name")
    if subset and not files:
        path += f"/{subset}"
    split, limit = _parse_split(draft, str(entry.get("split") or ""))
    path += split
    options = dict(entry)
    kind = entry.get("type")
    if isinstance(kind, Mapping):
        options.update(kind)
    if isinstance(kind, str) and re.fullmatch(r"(?!chat_template|chatml|llama3)\w+\.\w+", kind):
        text = "rows are recognised, not changed by code ({kind}): see `preftune data show {path}`"
        draft.left.setdefault("datasets.type", t(text, kind, path))
    columns = {
        _FIELD_BY_COLUMN_OPTION[name]: str(column)
        for name, column in options.items()
        if name in _FIELD_BY_COLUMN_OPTION and column and _FIELD_BY_COLUMN_OPTION[name] != column
    }
    return _DatasetSpec(path, limit, columns)


def _load_dataset_info(draft: ConfigDraft, folder: Path) -> Mapping[str, Any]:
    """Load LLaMA-Factory's `dataset_info.json`, if it can be found. The key "" holds the dataset folder."""
    name = str(draft.peek("dataset_dir") or "data")
    ancestors = list(folder.resolve().parents)[:4]
    for directory in (Path(name), folder / name, *(ancestor / name for ancestor in ancestors)):
        file = directory / "dataset_info.json"
        if not file.is_file():
            continue
        try:
            info = json.loads(file.read_text(encoding="utf-8"))
        except ValueError as error:
            raise UserError(t("not valid JSON: {error}", error), where=str(file)) from None
        if not isinstance(info, dict):
            return {}
        return {"": str(directory), **info}
    return {"": name}


def _resolve_llamafactory_dataset(draft: ConfigDraft, name: str, dataset_info: Mapping[str, Any]) -> _DatasetSpec:
    entry = dataset_info.get(name)
    if not isinstance(entry, Mapping):
        draft.comments["data.path"] = "a guess: dataset_info.json names the file"
        return _DatasetSpec(str(Path(dataset_info[""]) / f"{name}.json"))
    hf_id = entry.get("hf_hub_url")
    modelscope_id = entry.get("ms_hub_url")
    hub_id = hf_id or modelscope_id
    if draft.hub and modelscope_id:
        hub_id = modelscope_id
    if hub_id:
        path = str(hub_id)
        if hub_id == modelscope_id and modelscope_id != hf_id:
            path = "modelscope:" + path
        if entry.get("subset"):
            path += f"/{entry['subset']}"
        if entry.get("split", "train") != "train":
            path += f":{entry['split']}"
    else:
        path = str(Path(dataset_info[""]) / str(entry.get("file_name", f"{name}.json")))
    columns = {
        _FIELD_BY_COLUMN_OPTION.get(key, key): str(column) for key, column in (entry.get("columns") or {}).items()
    }
    return _DatasetSpec(
        path, entry.get("num_samples"), {key: column for key, column in columns.items() if key != column}
    )


def _apply_trl_splits(draft: ConfigDraft, parts: list[_DatasetSpec], held_out: list[_DatasetSpec]) -> None:
    """Apply TRL's separate settings for a dataset's config (subset) and splits."""
    if len(parts) != 1 or is_data_name(parts[0].path) or draft.old.tool not in ("TRL", "axolotl"):
        return
    subset = draft.peek("dataset_config")
    train_split = draft.peek("dataset_train_split")
    test_split = draft.peek("dataset_test_split")
    if subset:
        parts[0].path += f"/{subset}"
    dataset = parts[0].path
    if train_split and train_split != "train":
        parts[0].path += f":{train_split}"
    if held_out:
        return
    if draft.peek("eval_strategy", "evaluation_strategy") in ("steps", "epoch") and draft.old.tool == "TRL":
        held_out.append(_DatasetSpec(f"{dataset}:{test_split or 'test'}"))
    else:
        draft.leave("it has no effect without eval_strategy", "dataset_test_split")


def _set_data_section(draft: ConfigDraft, key: str, parts: list[_DatasetSpec], names: tuple[str, ...]) -> None:
    """Fill the section `key` (data or eval_data) from datasets that came from the settings `names`."""
    paths = [part.path for part in parts]
    if len(parts) == 1:
        draft.set(f"{key}.limit", parts[0].limit)
    elif any(part.limit for part in parts):
        draft.leave(_GLOBAL_LIMIT_REASON, *names)
    columns = parts[0].columns
    set_for_all = key == "data" and any(map(draft.has, _COLUMN_SETTINGS))
    if columns and (set_for_all or all(part.columns == columns for part in parts)):
        draft.claim(*_COLUMN_SETTINGS)
        draft.set(f"{key}.columns", columns)
    elif any(part.columns for part in parts):
        draft.leave("`data.columns` is for all files together, and here they differ", *names)
    if key == "data":
        draft.claim(*names, "dataset_config", "dataset_train_split")
    else:
        draft.claim(*names, "dataset_test_split")
    draft.set(f"{key}.path", paths[0] if len(paths) == 1 else paths, draft.comments.get(f"{key}.path", ""))
    _check_local_files(draft, key, paths)


def _check_local_files(draft: ConfigDraft, key: str, paths: list[str]) -> None:
    """Read the first rows of local files, and drop the column mapping if the format is recognised without it."""
    local = [path for path in paths if Path(path).is_file()]
    if not local:
        return
    reader = read_prompts if "rollout.n" in draft.rows else read
    columns = draft.values.get(f"{key}.columns")
    mappings: list[Any] = [None]
    if columns:
        mappings.append(columns)
    for mapping in mappings:
        try:
            reader(local, columns=mapping, limit=_ROWS_TO_TRY)
        except UserError as error:
            problem = error
        else:
            if mapping is None:
                draft.values.pop(f"{key}.columns", None)
                draft.same.update(draft.sources.pop(f"{key}.columns", ()))
            return
    reason = t("the file is not understood yet, see `preftune data show {file}`: {what}", local[0], problem.what)
    draft.left.setdefault(key, reason)
