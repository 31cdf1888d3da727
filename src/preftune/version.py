"""The version: the last release, with the time and the hash of the commit after it. So each commit is newer than the one before it.

The build of a package runs this file alone. It needs no tags, and no history but the last commit.
"""

import hashlib
import subprocess
from datetime import UTC, datetime
from functools import cache
from importlib import metadata
from pathlib import Path

RELEASE = "0.1.0"
PACKAGE = Path(__file__).parent
SOURCE = PACKAGE.parents[1]
"""The folder of the repository, where this is no installed copy."""
ARCHIVED = "$Format:%ct %H$"
"""Time and hash of the commit, which `git archive` writes here."""


@cache
def version() -> str:
    """The version of the code that runs."""
    try:
        return of_commit() or metadata.version("preftune")
    except metadata.PackageNotFoundError:
        return of_source()


def of_source() -> str:
    """The version of a folder with the source. Without a commit, a hash of the files tells it from others."""
    return of_commit() or f"{RELEASE}+{_hash_of_files()}"


def of_commit() -> str:
    """The version of the commit, empty where none is known; with a hash of the files if they have changed since."""
    time, _, commit = (_git("log", "-1", "--format=%ct %H") or ARCHIVED).partition(" ")
    if not time.isdigit():
        return ""
    changed = f".{_hash_of_files()}" if _git("status", "--porcelain", "--", str(PACKAGE)) else ""
    return f"{RELEASE}.post{datetime.fromtimestamp(int(time), UTC):%Y%m%d%H%M%S}+{commit[:8]}{changed}"


def _git(*words: str) -> str:
    """What git says of the source; nothing where this is no repository, or git is missing or refuses it."""
    if not (SOURCE / ".git").exists():
        return ""
    try:
        return subprocess.run(
            ["git", "--no-optional-locks", *words], cwd=SOURCE, capture_output=True, text=True, check=True
        ).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return ""


def _hash_of_files() -> str:
    files = sorted(path for path in PACKAGE.rglob("*") if path.is_file() and path.suffix != ".pyc")
    return hashlib.sha256(b"".join(path.read_bytes() for path in files)).hexdigest()[:8]
