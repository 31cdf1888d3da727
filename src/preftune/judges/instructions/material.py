"""The bundled tasks, words and instruction wordings in `wordings.toml`."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any


@cache
def load_material() -> Mapping[str, Any]:
    """Return the content of the file."""
    return tomllib.loads(Path(__file__).with_name("wordings.toml").read_text(encoding="utf-8"))
