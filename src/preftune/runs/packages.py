"""Packages that are imported only when a setting needs them."""

from __future__ import annotations

import importlib
import logging
import sys
from typing import Any

from preftune.errors import UserError
from preftune.language import t


def import_package(name: str, where: str = "", extra: str = "memory") -> Any:
    """The module `name`. Warnings that are logged while it is imported are not shown: they are about hardware that is not here.

    Raises UserError if it is not installed; `where` is the setting that needs it, `extra` the one of Preftune's that has it.
    """
    if (
        sys.modules.get(name) is not None
    ):  # to switch logging off and on takes a millisecond, and this is asked for each image
        return importlib.import_module(name)
    logging.disable(logging.WARNING)
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        what = t("this needs the package {name}, which is not installed", name.partition(".")[0])
        raise UserError(what, where=where, fix=t("Run `pip install 'preftune[{extra}]'`.", extra)) from error
    finally:
        logging.disable(logging.NOTSET)
