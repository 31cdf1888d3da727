"""The key under which a run's tokenized data is cached: a hash of everything that changes its records or notices."""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass
from datetime import date
from importlib import metadata
from pathlib import Path
from typing import Any

from preftune.config.run import DataConfig, RunConfig
from preftune.data.formats.files import SOURCES, DataSource, hash_sources, list_unread_files, resolve_sources
from preftune.data.formats.recognise import read_llamafactory_columns
from preftune.data.held_out import choose_split_rule, read_trained_on
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.token_cache import get_size_limit
from preftune.errors import UserError
from preftune.methods import METHODS, Method
from preftune.runs.resume import ResumeState
from preftune.version import version

MIN_CACHED_BYTES = 2 * 10**6
"""Smaller data files are read and tokenized in seconds."""
MIN_STORED_RECORDS = 1000
"""Fewer records stay Python objects, and are tokenized in the run's own process."""
_SETTINGS = {"data", "eval_data", "eval_fraction", "eval_limit", "max_length", "added_tokens"}
_LIBRARIES = ("transformers", "tokenizers", "jinja2", "numpy")
_TOKENIZER_ATTRIBUTES = (
    "chat_template",
    "special_tokens_map",
    "model_max_length",
    "truncation_side",
    "split_special_tokens",
)


@dataclass(frozen=True)
class DataFiles:
    """The data of a run, before it is read."""

    names: list[str]
    hashes: list[str]
    """The values that `Dataset.hashes` will have, unless a file changes in the meantime."""


def find_cacheable_files(method: Method, config: RunConfig, resume: ResumeState) -> DataFiles | None:
    """Hash the run's data, or return None if it is small or depends on more than a key can cover.

    That is the case with custom code, retrieved passages, feedback projects, and runs of releases that did not record
    how they read their files.
    """
    is_legacy = resume.manifest is not None and not resume.manifest.read_as
    if not get_size_limit() or is_legacy or config.facts or method is not METHODS.get(method.name):
        return None
    if config.data.limit is not None and config.data.limit < MIN_STORED_RECORDS:
        return None
    sections = _list_sections(config)
    if any(path.partition(":")[0] in SOURCES for section in sections for path in section.path):
        return None
    try:
        groups = [resolve_sources(paths) for section in sections for paths in _group_paths(section)]
        files = [file for group in groups for file in group]
        if not _is_large(files):
            return None
        return DataFiles([file.name for file in files], list(map(hash_sources, groups)))
    except UserError:  # the reader reports it
        return None


def compute_data_key(
    files: DataFiles, method: Method, config: RunConfig, resume: ResumeState, tokenizer: ChatTokenizer
) -> str:
    """Hash the data, the settings that apply to it, the tokenizer before it adapts to the data, and the code."""
    paths = [path for section in _list_sections(config) for path in section.path]
    start = read_trained_on(Path(config.model)) if config.eval_data or config.eval_fraction else None
    parts = {
        "content": files.hashes,
        # Records name their files, and `remove_cached_data` finds entries by their absolute paths.
        "files": [(name, str(Path(name).expanduser().resolve())) for name in files.names],
        "columns": [read_llamafactory_columns(name) for name in files.names],
        "unread": [list_unread_files(path) for path in paths],
        "settings": config.model_dump(mode="json", include=_SETTINGS),
        "split": choose_split_rule(config, resume),
        "trained_on": sorted(start.keys) if start else [],
        "method": [method.name, config.method.model_dump(mode="json")],
        "tokenizer": hash_tokenizer(tokenizer),
        "code": [version(), *map(metadata.version, _LIBRARIES)],
    }
    return _hash_values(parts)


def compute_resumed_key(key: str, resume: ResumeState) -> str:
    """Return the key for a resumed run, which reads its files as it began, not necessarily as a new run would."""
    return key if resume.manifest is None else _hash_values([key, resume.manifest.read_as])


def hash_tokenizer(chat: ChatTokenizer) -> str:
    """Hash the state of a fast tokenizer and of its chat format."""
    tokenizer = chat.tokenizer
    options = {name: value for name, value in tokenizer.init_kwargs.items() if not _is_location(name)}
    flags = {name: value for name, value in vars(chat).items() if isinstance(value, bool | int | float | str)}
    parts = [
        type(chat).__name__,
        type(tokenizer).__name__,
        tokenizer.backend_tokenizer.to_str(),
        [getattr(tokenizer, name, None) for name in _TOKENIZER_ATTRIBUTES],
        options,
        flags,
        sorted(chat.turn_ends),
        date.today() if "strftime_now" in str(tokenizer.chat_template) else None,
    ]
    return _hash_values(parts)


def _is_location(option: str) -> bool:
    return option in ("name_or_path", "is_local", "local_files_only") or option.endswith("_file")


def _hash_values(values: Any) -> str:
    return hashlib.sha256(json.dumps(values, sort_keys=True, default=repr).encode()).hexdigest()


def _list_sections(config: RunConfig) -> list[DataConfig]:
    return [config.data, config.eval_data] if config.eval_data else [config.data]


def _group_paths(section: DataConfig) -> list[list[str]]:
    """Group the paths as they are read: each on its own if they have weights."""
    return [[path] for path in section.path] if section.weights else [list(section.path)]


def _is_large(files: list[DataSource]) -> bool:
    size = 0
    for file in files:
        for chunk in file.chunks():
            size += len(chunk)
            if size >= MIN_CACHED_BYTES:
                return True
    return False
