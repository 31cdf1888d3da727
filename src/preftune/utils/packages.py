"""Import optional dependencies only when a setting needs them."""

from __future__ import annotations

import importlib
import logging
import sys
from contextlib import suppress
from typing import Any

from preftune.errors import UserError
from preftune.language import t


def import_package(name: str, where: str = "", extra: str = "memory") -> Any:
    """Import the module `name`, hiding the warnings it logs on import, which are about absent hardware.

    Raises UserError if it is not installed. `where` is the setting that needs it, and `extra` the Preftune extra that
    provides it.
    """
    # Toggling logging takes a millisecond, and this is called once per image.
    if sys.modules.get(name) is not None:
        return importlib.import_module(name)
    logging.disable(logging.WARNING)
    try:
        if name.partition(".")[0] in ("bitsandbytes", "peft"):  # peft imports bitsandbytes if it is installed
            _import_bitsandbytes_without_hub_kernels()
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        what = t("this needs the package {name}, which is not installed", name.partition(".")[0])
        raise UserError(what, where=where, fix=t("Run `pip install 'preftune[{extra}]'`.", extra)) from error
    finally:
        logging.disable(logging.NOTSET)


def _import_bitsandbytes_without_hub_kernels() -> None:
    """Import bitsandbytes with the `kernels` package hidden. On some CPUs it would run code from the Hub."""
    kernels = sys.modules.get("kernels")
    sys.modules["kernels"] = None  # type: ignore[assignment]
    try:
        with suppress(ImportError):
            importlib.import_module("bitsandbytes")
    finally:
        del sys.modules["kernels"]
        if kernels is not None:
            sys.modules["kernels"] = kernels
