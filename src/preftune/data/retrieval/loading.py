"""Load documents through a worker process, with a cache by content. An unreadable file gives an error, never raises."""

from __future__ import annotations

import hashlib
import json
import os
import secrets
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Any

from preftune.data.retrieval.chunking import Passage
from preftune.errors import UserError
from preftune.home import cache_home
from preftune.language import message_from_json, t
from preftune.utils.console import progress_console
from preftune.utils.durable import file_sha256
from preftune.utils.progress import meter

PARSER_REVISION = 2
"""Part of the cache key. Raise it when a file gives different passages."""
MAX_SECONDS_PER_FILE = 300
_MAX_IN_PROCESS_BYTES = 100_000
"""Text and Markdown files up to this size are parsed in less time than a worker needs to start."""
_SECONDS_BEFORE_PROGRESS = 10
_failures: dict[Path, dict[str, Any]] = {}
"""Errors by cache file. They are not stored, because installing a package or freeing memory can fix them."""


@dataclass(frozen=True)
class LoadedDocument:
    """A document's passages with notices about what was guessed or left out, or the reason why it is unreadable."""

    passages: list[Passage] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)
    error: UserError | None = None


def load_documents(files: Sequence[Path]) -> list[LoadedDocument]:
    """Load each file from the cache, or parse it."""
    loaded = []
    start = time.monotonic()
    with closing(_Worker()) as worker, ExitStack() as stack:
        bar = None
        for file in files:
            loaded.append(_load_document(file, worker))
            if bar is None and len(loaded) < len(files) and time.monotonic() - start > _SECONDS_BEFORE_PROGRESS:
                bar = stack.enter_context(meter(progress_console(), "Reading documents", len(files)))
            if bar:
                bar.at(len(loaded))
    return loaded


def read_passages_cached(path: Path, changed: int = 0, size: int = 0) -> list[Passage] | UserError:
    """Return a document's passages or its read error. `changed` and `size` are ignored: the content is the key."""
    (document,) = load_documents([path])
    return document.error or document.passages


def evict_document(file: Path) -> None:
    """Remove a file's text from the cache. Call it before deleting or replacing the file."""
    with suppress(OSError):
        _get_cache_file(file).unlink()


def _load_document(file: Path, worker: _Worker) -> LoadedDocument:
    # The parsers are imported on first use: most commands read no documents.
    from preftune.data.retrieval.documents import check_file, name_passages

    try:
        check_file(file)
        result = _parse_cached(file, worker)
    except UserError as error:
        return LoadedDocument(error=UserError(error.what, where=str(file), fix=error.fix))
    except OSError as error:
        return LoadedDocument(error=UserError(t("cannot be read: {error}", error.strerror), where=str(file)))
    if "error" in result:
        what = message_from_json(result["error"])
        return LoadedDocument(error=UserError(what, where=str(file), fix=message_from_json(result["fix"])))
    passages = [Passage("", heading, text) for heading, text in result["passages"]]
    return LoadedDocument(name_passages(passages, file), list(map(message_from_json, result["notices"])))


def _parse_cached(file: Path, worker: _Worker) -> Mapping[str, Any]:
    from preftune.data.retrieval.documents import MARKDOWN_SUFFIXES, TEXT_SUFFIXES
    from preftune.data.retrieval.worker import parse_to_json

    cached = _get_cache_file(file)
    if cached in _failures:
        return _failures[cached]
    with suppress(OSError, ValueError):
        return dict(json.loads(cached.read_bytes()))
    if file.suffix.lower() in (*MARKDOWN_SUFFIXES, *TEXT_SUFFIXES) and file.stat().st_size <= _MAX_IN_PROCESS_BYTES:
        result = parse_to_json(file)
    else:
        result = worker.parse(file)
    if _get_cache_file(file) != cached:  # it was edited meanwhile
        return result
    if "error" in result:
        _failures[cached] = result
        return result
    with suppress(OSError):  # a read-only cache only costs time
        cached.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        temporary = cached.with_name(f".{secrets.token_hex(8)}")  # several processes may write at once
        temporary.write_text(json.dumps(result))
        temporary.replace(cached)
    return result


def _get_cache_file(file: Path) -> Path:
    key = f"{PARSER_REVISION} {_get_parser_versions()} {file.suffix.lower()} {file_sha256(file)}"
    return cache_home() / "retrieval" / "documents" / f"{hashlib.sha256(key.encode()).hexdigest()}.json"


@cache
def _get_parser_versions() -> str:
    versions = []
    for package in ("firecrawl-anydoc", "liteparse"):
        with suppress(metadata.PackageNotFoundError):
            versions.append(metadata.version(package))
    return " ".join(versions)


class _Worker:
    """A parser process that starts on first use, and again after a file has ended it."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[str] | None = None

    def parse(self, file: Path) -> dict[str, Any]:
        from preftune.data.retrieval.worker import MAX_MEMORY_BYTES, error_to_json

        if self._process is None:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "preftune.data.retrieval.worker", str(MAX_SECONDS_PER_FILE)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                text=True,
                # Each BLAS thread reserves memory that would count against the limit.
                env={**os.environ, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"},
            )
        assert self._process.stdin is not None and self._process.stdout is not None
        with suppress(BrokenPipeError, ValueError):
            print(json.dumps(str(file.absolute())), file=self._process.stdin, flush=True)
            return dict(json.loads(self._process.stdout.readline()))
        self.close()
        text = "the parser crashed, or needed more than {seconds} seconds or {n} GB"
        what = t(text, MAX_SECONDS_PER_FILE, MAX_MEMORY_BYTES >> 30)
        return error_to_json(UserError(what, fix="Save it again, or split it into smaller files."))

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.communicate()
            self._process = None
