"""Translate internal exceptions into those that the Python API raises."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from preftune.errors import as_user_error
from preftune.utils.signals import Stopped


@contextmanager
def translate_errors() -> Iterator[None]:
    """Re-raise errors that the user can fix (disk full, out of memory) as UserError, signals as KeyboardInterrupt."""
    try:
        yield
    except Stopped as stopped:
        raise KeyboardInterrupt(str(stopped)) from None
    except Exception as error:
        translated = as_user_error(error)
        if translated is None:
            raise
        raise translated from error
