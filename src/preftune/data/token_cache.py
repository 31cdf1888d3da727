"""The disk cache of tokenized data sets: private files, written atomically, and evicted when least recently used.

An entry is one file: a JSON line with the paths of its data files, the content, and a CRC-32 of both. A cache that is
damaged, read-only or full costs time and memory, but never fails a run.
"""

from __future__ import annotations

import fcntl
import json
import math
import mmap
import os
import shutil
import tempfile
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Self

from preftune.errors import UserError
from preftune.home import cache_home
from preftune.language import t
from preftune.utils.durable import failpoint, is_locked

LIMIT_VARIABLE = "PREFTUNE_TOKEN_CACHE_GB"
DEFAULT_LIMIT_GB = 20
MIN_FREE_BYTES = 2 * 10**9
"""Disk space that the cache leaves free, since a run's checkpoints may go to the same disk."""
_ENTRY_SUFFIX = ".tokens"
_PARTIAL_SUFFIX = ".partial"
_CHECKSUM_BYTES = 4
_READ_BYTES = 1 << 20


def get_cache_folder() -> Path:
    """Return the folder of the entries."""
    return cache_home() / "tokenized"


def get_size_limit() -> int:
    """Return the cache's size limit in bytes; 0 turns it off. Raises UserError for an invalid value."""
    text = os.environ.get(LIMIT_VARIABLE) or str(DEFAULT_LIMIT_GB)
    try:
        gigabytes = float(text)
    except ValueError:
        gigabytes = math.nan
    if not 0 <= gigabytes < math.inf:
        fix = "Give a number of gigabytes, or 0 to turn the cache off."
        raise UserError(t("{value!r} is not a size", text), where=LIMIT_VARIABLE, fix=fix)
    return int(gigabytes * 1e9)


def remove_cached_data(path: str | Path) -> int:
    """Remove the entries made from this data file, or from any file below this folder, and return their number.

    The path need not exist any more. Unfinished entries and those with an unreadable list of files are removed too.
    Raises OSError if one cannot be removed.
    """
    targets = _list_spellings(path)
    removed = 0
    for file in (*_list_files(_ENTRY_SUFFIX), *_list_files(_PARTIAL_SUFFIX)):
        sources = _read_sources(file)
        if sources is None or any(source.is_relative_to(target) for source in sources for target in targets):
            file.unlink(missing_ok=True)
            removed += 1
    return removed


def open_entry(key: str) -> memoryview | None:
    """Return the memory-mapped content of an entry, or None if it is missing or damaged."""
    path = get_cache_folder() / f"{key}{_ENTRY_SUFFIX}"
    try:
        with path.open("rb") as file:
            if not _has_valid_checksum(file):
                return None
            content = _map_content(file)
    except OSError:
        return None
    with suppress(OSError):
        os.utime(path)  # eviction goes by this time
    return content


@contextmanager
def lock_entry(key: str, on_wait: Callable[[], None]) -> Iterator[None]:
    """Let one process at a time make this entry. Where locks do not work, every process makes its own."""
    path = get_cache_folder() / f"{key}.lock"

    def remove_lock() -> None:
        with suppress(OSError):
            path.unlink()

    with ExitStack() as stack:
        with suppress(OSError):
            _create_folder()
            lock = stack.enter_context(path.open("wb"))
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                on_wait()
                fcntl.flock(lock, fcntl.LOCK_EX)
            stack.callback(remove_lock)
        yield


class EntryWriter:
    """Collects the content of an entry in the cache or, without a `key` or once the disk fails, in memory."""

    def __init__(self, key: str | None, sources: Sequence[str] = ()) -> None:
        self.size = 0
        """Bytes of content so far."""
        self.problem = ""
        """Why the entry cannot be kept, if it has a key."""
        self._key = key
        paths = sorted({str(spelling) for source in sources for spelling in _list_spellings(source)})
        self._header = json.dumps(paths).encode() + b"\n"
        self._checksum = 0
        self._memory = bytearray()
        self._file: BinaryIO | None = None
        self._path: Path | None = None

    def __enter__(self) -> Self:
        if self._key is None:
            return self
        try:
            descriptor, name = tempfile.mkstemp(_PARTIAL_SUFFIX, dir=_create_folder())
            self._path = Path(name)
            self._file = os.fdopen(descriptor, "w+b", buffering=0)
            with suppress(OSError):
                fcntl.flock(self._file, fcntl.LOCK_EX)  # tells it from the file of a killed process
            self._append(self._header)
        except OSError as error:
            self._continue_in_memory(error)
        return self

    def __exit__(self, *_: object) -> None:
        self._discard_file()

    def write(self, content: bytes | memoryview) -> None:
        """Append to the content."""
        if self._file is not None:
            try:
                self._append(content)
            except OSError as error:
                self._continue_in_memory(error)
        if self._file is None:
            self._memory += content
        self.size += len(content)

    def view(self) -> memoryview:
        """Return the content so far. Release the view before writing more."""
        if self._file is not None:
            try:
                mapped = mmap.mmap(self._file.fileno(), 0, access=mmap.ACCESS_READ)
                return memoryview(mapped)[len(self._header) :]
            except OSError as error:
                self._continue_in_memory(error)
        return memoryview(self._memory)

    def finish(self) -> memoryview:
        """Add the entry to the cache if possible, and return its content."""
        if self._file is None or self._path is None:
            return memoryview(self._memory)
        try:
            self._append(self._checksum.to_bytes(_CHECKSUM_BYTES, "little"))
            os.fsync(self._file.fileno())  # a network disk reports a failed write only now
            content = _map_content(self._file)
            os.replace(self._path, get_cache_folder() / f"{self._key}{_ENTRY_SUFFIX}")
        except OSError as error:
            self._continue_in_memory(error)
            return memoryview(self._memory)
        with suppress(OSError):
            _evict(get_size_limit())
        return content

    def _append(self, content: bytes | memoryview) -> None:
        assert self._file is not None
        failpoint("token_cache.write")
        if self._file.tell() + len(content) > get_size_limit():
            raise OSError(t("it is larger than {variable}", LIMIT_VARIABLE))
        if shutil.disk_usage(get_cache_folder()).free - len(content) < MIN_FREE_BYTES:
            raise OSError(t("the disk is almost full"))
        rest = memoryview(content)
        while rest:
            rest = rest[self._file.write(rest) :]
        self._checksum = zlib.crc32(content, self._checksum)

    def _continue_in_memory(self, error: OSError) -> None:
        self.problem = error.strerror or error.args[0]
        if self._file is not None:
            self._file.seek(len(self._header))
            while chunk := self._file.read(min(_READ_BYTES, self.size - len(self._memory))):
                self._memory += chunk
        self._discard_file()

    def _discard_file(self) -> None:
        if self._path is not None:
            with suppress(OSError):
                self._path.unlink()
        if self._file is not None:
            with suppress(OSError):
                fcntl.flock(self._file, fcntl.LOCK_UN)  # the memory map would hold the lock
            with suppress(OSError):
                self._file.close()
        self._file = self._path = None


def _create_folder() -> Path:
    folder = get_cache_folder()
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    return folder


def _list_spellings(path: str | Path) -> set[Path]:
    """Return the absolute path with and without its symbolic links resolved."""
    expanded = os.path.expanduser(path)
    return {Path(os.path.abspath(expanded)), Path(os.path.realpath(expanded))}


def _list_files(suffix: str) -> list[Path]:
    return list(get_cache_folder().glob(f"*{suffix}"))


def _read_sources(path: Path) -> list[Path] | None:
    try:
        with path.open("rb") as file:
            return [Path(source) for source in json.loads(file.readline())]
    except (OSError, ValueError, TypeError):
        return None


def _has_valid_checksum(file: BinaryIO) -> bool:
    """Read the file instead of mapping it, so that its pages do not count as the memory of this process."""
    remaining = os.fstat(file.fileno()).st_size - _CHECKSUM_BYTES
    if remaining <= 0:
        return False
    checksum = 0
    while chunk := file.read(min(_READ_BYTES, remaining)):
        checksum = zlib.crc32(chunk, checksum)
        remaining -= len(chunk)
    return file.read() == checksum.to_bytes(_CHECKSUM_BYTES, "little")


def _map_content(file: BinaryIO) -> memoryview:
    mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    return memoryview(mapped)[mapped.find(b"\n", 0) + 1 : -_CHECKSUM_BYTES]


def _evict(limit: int) -> None:
    """Remove what killed processes left, and the least recently used entries beyond `limit` bytes.

    A run that has mapped a removed entry can still read it.
    """
    for file in _list_files(_PARTIAL_SUFFIX):
        if not is_locked(file):
            file.unlink(missing_ok=True)
    entries = []
    for file in _list_files(_ENTRY_SUFFIX):
        with suppress(FileNotFoundError):
            status = file.stat()
            entries.append((status.st_mtime_ns, status.st_size, file))
    total = 0
    for _, size, file in sorted(entries, reverse=True):
        total += size
        if total > limit:
            file.unlink(missing_ok=True)
