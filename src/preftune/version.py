"""The package version: the last release plus the commit's time and hash, so that each commit sorts after its parent.

The package build runs this file on its own. It needs no tags and no history beyond the last commit.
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
"""The root of the repository, unless this is an installed copy."""
ARCHIVED = "$Format:%ct %H$"
"""Time and hash of the commit, which `git archive` writes here."""


@cache
def version() -> str:
    """Return the version of the running code."""
    try:
        return of_commit() or metadata.version("preftune")
    except metadata.PackageNotFoundError:
        return of_source()


def of_source() -> str:
    """Return the version of a source tree. Without a commit, a hash of the files identifies it."""
    return of_commit() or f"{RELEASE}+{_hash_of_files()}"


def of_commit() -> str:
    """Return the version of the commit, or "" if unknown. Uncommitted changes append a hash of the files."""
    time, _, commit = (_git("log", "-1", "--format=%ct %H") or ARCHIVED).partition(" ")
    if not time.isdigit():
        return ""
    changed = ""
    if _git("status", "--porcelain", "--", str(PACKAGE)):
        changed = f".{_hash_of_files()}"
    return f"{RELEASE}.post{datetime.fromtimestamp(int(time), UTC):%Y%m%d%H%M%S}+{commit[:8]}{changed}"


def _git(*arguments: str) -> str:
    """Return git's output for the source tree, or "" if it is not a repository, or git is missing or fails."""
    if not (SOURCE / ".git").exists():
        return ""
    try:
        return subprocess.run(
            ["git", "--no-optional-locks", *arguments], cwd=SOURCE, capture_output=True, text=True, check=True
        ).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return ""


def _hash_of_files() -> str:
    files = sorted(path for path in PACKAGE.rglob("*") if path.is_file() and path.suffix != ".pyc")
    return hashlib.sha256(b"".join(path.read_bytes() for path in files)).hexdigest()[:8]
