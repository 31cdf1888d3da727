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
PACKAGE_DIR = Path(__file__).parent
REPOSITORY_DIR = PACKAGE_DIR.parents[1]
"""The root of the repository, unless this is an installed copy."""
ARCHIVED_COMMIT = "$Format:%ct %H$"
"""Time and hash of the commit, which `git archive` writes here."""


@cache
def version() -> str:
    """Return the version of the running code."""
    try:
        return version_from_commit() or metadata.version("preftune")
    except metadata.PackageNotFoundError:
        return of_source()


def of_source() -> str:
    """Return the version of a source tree. Without a commit, a hash of the files identifies it."""
    return version_from_commit() or f"{RELEASE}+{_hash_of_files()}"


def version_from_commit() -> str:
    """Return the version of the commit, or "" if unknown. Uncommitted changes append a hash of the files."""
    time, _, commit = (_run_git("log", "-1", "--format=%ct %H") or ARCHIVED_COMMIT).partition(" ")
    if not time.isdigit():
        return ""
    changed = ""
    if _run_git("status", "--porcelain", "--", str(PACKAGE_DIR)):
        changed = f".{_hash_of_files()}"
    return f"{RELEASE}.post{datetime.fromtimestamp(int(time), UTC):%Y%m%d%H%M%S}+{commit[:8]}{changed}"


def _run_git(*arguments: str) -> str:
    """Return git's output for the source tree, or "" if it is not a repository, or git is missing or fails."""
    if not (REPOSITORY_DIR / ".git").exists():
        return ""
    try:
        return subprocess.run(
            ["git", "--no-optional-locks", *arguments], cwd=REPOSITORY_DIR, capture_output=True, text=True, check=True
        ).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return ""


def _hash_of_files() -> str:
    files = sorted(path for path in PACKAGE_DIR.rglob("*") if path.is_file() and path.suffix != ".pyc")
    return hashlib.sha256(b"".join(path.read_bytes() for path in files)).hexdigest()[:8]
