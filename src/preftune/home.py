"""The cache directory."""

from __future__ import annotations

import os
from pathlib import Path


def cache_home() -> Path:
    """Return `$PREFTUNE_CACHE`, or `preftune` in the user's cache directory. It is safe to delete at any time."""
    if configured := os.environ.get("PREFTUNE_CACHE"):
        return Path(configured)
    return Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser() / "preftune"
