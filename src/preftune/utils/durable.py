"""Atomic, crash-safe writes (fsync), I/O error messages, file locks, and failpoints. Does not import torch."""

import errno
import fcntl
import hashlib
import os
import re
import signal
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from safetensors import SafetensorError

from preftune.errors import UserError
from preftune.language import t

_FIXES_BY_ERRNO = {
    errno.ENOSPC: "Free some space on this disk, then run the same command again.",
    errno.EDQUOT: "Free some of your quota on this disk, then run the same command again.",
    errno.EFBIG: "Raise the file size limit (ulimit -f), then run the same command again.",
    errno.EACCES: "Choose an output directory that you may write to.",
    errno.EPERM: "Choose an output directory that you may write to.",
    errno.EROFS: "This disk is read-only: choose another output directory.",
    errno.ENOTDIR: "A part of this path is a file: choose another output directory.",
    errno.EEXIST: "There is a file where a directory is needed: choose another output directory.",
}


@contextmanager
def explain_io_errors(doing: str, path: Path) -> Iterator[None]:
    """Turn an OSError or a SafetensorError in the block into a UserError with the action, the path and the reason."""
    try:
        yield
    except (OSError, SafetensorError) as raised:
        error = _as_os_error(raised) if isinstance(raised, SafetensorError) else raised
        reason = error.strerror or str(error)
        fix = _FIXES_BY_ERRNO.get(error.errno or 0, "Check the disk, then run the same command again.")
        raise UserError(t("{doing} failed: {reason}", t(doing), reason), where=str(path), fix=fix) from raised


def _as_os_error(error: SafetensorError) -> OSError:
    """Recover the OS error, which safetensors reports only in its message."""
    code = re.search(r"os error (\d+)", str(error))
    if not code:
        return OSError(errno.EIO, str(error))
    return OSError(int(code[1]), os.strerror(int(code[1])))


def file_sha256(file: Path) -> str:
    """Return the SHA-256 hex digest of a file."""
    with file.open("rb") as content:
        return hashlib.file_digest(content, "sha256").hexdigest()


def is_locked(file: Path) -> bool:
    """Return whether a process holds this lock file."""
    try:
        with open(file, "rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:  # there is no such file, or the file system has no locks
        return False
    return False


def sync_file(path: Path) -> None:
    """Force a file's bytes to the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def apply_default_permissions(path: Path) -> None:
    """Give a file the permissions of a newly created one: safetensors writes files that only their owner can read."""
    probe = path.with_name(f".tmp-mode-{path.name}")
    try:
        probe.touch()
        path.chmod(probe.stat().st_mode & 0o777)
    finally:
        probe.unlink(missing_ok=True)


def sync_directory(path: Path) -> None:
    """Force a directory's entries (what was created, renamed, removed in it) to the disk."""
    try:
        sync_file(path)
    except OSError as error:
        # Some network file systems cannot, and need not, sync a directory.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise


def write_atomically(path: Path, content: bytes) -> None:
    """Write `path` so that after any crash it holds either all of its old content or all of the new.

    For one writer at a time. Raises OSError, with the old content unchanged.
    """
    temporary = path.with_name(f".tmp-{path.name}")
    try:
        with open(temporary, "wb") as file:
            file.write(content)
            file.flush()
            failpoint(f"{path.name}.written")
            os.fsync(file.fileno())
        os.replace(temporary, path)
        failpoint(f"{path.name}.replaced")
        sync_directory(path.parent)
    except BaseException:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)
        raise


FAILPOINT_VARIABLE = "PREFTUNE_FAILPOINT"
"""Fault injection: where a test kills the process or makes its disk fail, as `name:action[:nth]`.

`action` is a signal sent to the process itself (`kill`, `term`, `int`) or `raise-` and an errno name (`raise-enospc`,
`raise-eio`); `nth` counts from 1. Without the variable a failpoint only reads the environment.
"""

_failpoint_hits: Counter[str] = Counter()


def failpoint(name: str) -> None:
    """Inject the configured failure if the environment names this failpoint."""
    wanted = os.environ.get(FAILPOINT_VARIABLE)
    if not wanted:
        return
    target, action, nth = [*wanted.split(":"), "1"][:3]
    if target != name:
        return
    _failpoint_hits[wanted] += 1
    if _failpoint_hits[wanted] != int(nth):
        return
    if action.startswith("raise-"):
        number = getattr(errno, action.removeprefix("raise-").upper())
        raise OSError(number, os.strerror(number), name)
    os.kill(os.getpid(), signal.Signals[f"SIG{action.upper()}"])
