"""Remove deleted conversations from the files of a run or a comparison, and leave everything else in them usable.

A training record names its exchanges. Everything else, such as sampled answers and reports, is recognized by the user's
turns in its prompt. An entry is removed as a whole, because a model's answer may repeat what the user wrote.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import lxml.html

from preftune.language import LANGUAGES, t, use_language
from preftune.runs.directory import CHECKPOINTS, FINAL
from preftune.runs.metrics import METRICS_FILE
from preftune.utils.durable import write_atomically

_FOLDERS_WITHOUT_CHATS = (CHECKPOINTS, FINAL, "facts", "pictures")
_REPORT_ROW = re.compile(r'<tr role="row"[^>]*>\s*(<th role="rowheader".*?</th>).*?</tr>\n?', re.DOTALL)


def hash_user_turns(texts: Iterable[str]) -> str:
    """Return the hash by which a conversation is recognized after it was deleted."""
    normalized = [" ".join(text.split()) for text in texts]
    return hashlib.sha256(json.dumps(normalized).encode()).hexdigest()[:16]


def get_user_turns(prompt: Any) -> list[str]:
    """Return the user's texts in a JSON prompt, which is a text or a list of turns."""
    if isinstance(prompt, str):
        return [prompt]
    if not isinstance(prompt, list):
        return []
    return [str(turn.get("content")) for turn in prompt if isinstance(turn, dict) and turn.get("role") == "user"]


@dataclass(frozen=True)
class Erasure:
    """What a project has deleted."""

    project: str
    prompts: Set[str]
    """The `hash_user_turns` of deleted conversations."""
    last_exchange: int
    kept_exchanges: Set[int]
    """Every other id up to `last_exchange` was deleted, now or earlier."""
    records: Set[str]
    """The record ids of erased annotation items."""

    def covers(self, entry: Any) -> bool:
        """Return whether a JSON value is a record or an answer of a deleted conversation."""
        if not isinstance(entry, dict):
            return False
        meta = entry.get("meta")
        if not isinstance(meta, Mapping) or meta.get("project") != self.project:
            return hash_user_turns(_get_entry_turns(entry)) in self.prompts
        ids = meta.get("exchanges", ())
        is_deleted = any(number <= self.last_exchange and number not in self.kept_exchanges for number in ids)
        return is_deleted or entry.get("id") in self.records


def scrub_folders(folders: Sequence[Path], erasure: Erasure) -> list[Path]:
    """Remove the deleted conversations from the folders of one run, and return the files that changed or are gone.

    After a crash, calling it again finishes the work. Raises OSError if a file cannot be read or replaced.
    """
    files = [file for folder in folders for file in _list_files(folder)]
    record_files = [file for file in files if file.suffix == ".jsonl" and not _is_resume_state(file)]
    # Records also reveal the prompts of conversations that an earlier release deleted.
    removed = [row for file in record_files for _, row in _read_lines(file) if erasure.covers(row)]
    prompts = {hash_user_turns(_get_entry_turns(row)) for row in removed} - {hash_user_turns([])}
    erasure = replace(erasure, prompts=erasure.prompts | prompts)
    contents = {file: _scrub_page(file, erasure) for file in files if file.suffix == ".html"}
    contents |= {file: _scrub_json(file, erasure) for file in files if file.suffix == ".json"}
    contents |= {file: _scrub_lines(file, erasure) for file in record_files}  # last: a repeated call needs them
    changed = {file: content for file, content in contents.items() if content is not None}
    if not changed:
        return []
    unreadable = [file for file in files if _is_resume_state(file)]
    for file in unreadable:
        file.unlink(missing_ok=True)
    for file, content in changed.items():
        before = file.stat()
        write_atomically(file, content)
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))  # pages tell the newest answers by this time
    return [*unreadable, *changed]


def _list_files(folder: Path) -> Iterator[Path]:
    for place, folders, names in os.walk(folder):
        folders[:] = sorted(name for name in folders if name not in _FOLDERS_WITHOUT_CHATS)
        files = (Path(place, name) for name in sorted(names) if name != METRICS_FILE)
        yield from (file for file in files if not file.is_symlink())


def _is_resume_state(file: Path) -> bool:
    """Return whether this is a journal, a rollout or a torn write. Its texts have no prompt, and are made again."""
    is_rollout = file.parent.parent.name == "rollouts" and file.suffix != ".json"
    return is_rollout or file.parent.name == "verdicts" or file.suffix == ".partial" or file.name.startswith(".tmp-")


def _get_entry_turns(entry: Mapping[str, Any]) -> list[str]:
    return get_user_turns(entry.get("prompt"))


def _parse(content: bytes) -> Any:
    try:
        return json.loads(content)
    except ValueError:
        return None


def _read_lines(file: Path) -> Iterator[tuple[bytes, Any]]:
    with file.open("rb") as lines:
        for line in lines:
            yield line, _parse(line)


def _scrub_lines(file: Path, erasure: Erasure) -> bytes | None:
    """Return the file's new content, or None if it stays. The next two functions do the same."""
    kept = b"".join(line for line, row in _read_lines(file) if not erasure.covers(row))
    return kept if len(kept) < file.stat().st_size else None


def _scrub_json(file: Path, erasure: Erasure) -> bytes | None:
    content = _parse(file.read_bytes())
    removed: list[dict[str, Any]] = []
    content = _remove_entries(content, erasure, removed)
    if not removed:
        return None
    ids = {entry["id"] for entry in removed if isinstance(entry.get("id"), str)}
    return json.dumps(_remove_keys(content, ids), ensure_ascii=False).encode("utf-8", "replace")


def _remove_entries(value: Any, erasure: Erasure, removed: list[dict[str, Any]]) -> Any:
    if isinstance(value, dict):
        return {key: _remove_entries(inner, erasure, removed) for key, inner in value.items()}
    if not isinstance(value, list):
        return value
    kept = []
    for entry in value:
        if erasure.covers(entry):
            removed.append(entry)
        else:
            kept.append(_remove_entries(entry, erasure, removed))
    return kept


def _remove_keys(value: Any, ids: Set[str]) -> Any:
    """Remove what is stored under the ids of removed entries, such as the unsupported sentences of their answers."""
    if not isinstance(value, dict):
        return value
    return {key: _remove_keys(inner, ids) for key, inner in value.items() if key not in ids}


def _scrub_page(file: Path, erasure: Erasure) -> bytes | None:
    page = file.read_bytes().decode(errors="surrogateescape")
    user_labels = set()
    for language in LANGUAGES:
        with use_language(language):
            user_labels.add(str(t("user")))

    def scrub_row(row: re.Match[str]) -> str:
        cell = lxml.html.fromstring(row[1])
        texts = cell.find_class("text")
        labels = [label.text_content() for label in cell.find_class("turn")]  # the last turn has none
        turns = [text for text, label in zip(texts, [*labels, "user"], strict=False) if label in user_labels]
        is_deleted = hash_user_turns(turn.text_content() for turn in turns) in erasure.prompts
        return "" if is_deleted else row[0]

    scrubbed = _REPORT_ROW.sub(scrub_row, page)
    return scrubbed.encode(errors="surrogateescape") if scrubbed != page else None
