"""Startup checks for the app and server commands: optional packages are installed, and the port is free."""

from __future__ import annotations

import os
import socket
from importlib.util import find_spec

from preftune.errors import UserError
from preftune.language import t


def require_free_port(host: str, port: int) -> None:
    """Raise UserError if the port cannot be bound, so that a command fails before it does any work."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.create_server((host, port), family=family).close()
    except OSError as error:
        reason = os.strerror(error.errno or 0).lower()
        fix = t("Choose another one, such as --port {port}.", port + 1)
        raise UserError(t("cannot listen on port {port}: {reason}", port, reason), where=host, fix=fix) from None


def require_packages(*modules: str) -> None:
    """Raise UserError if any of these packages from the `app` extra is not installed."""
    missing = [name for name in modules if find_spec(name) is None]
    if missing:
        raise UserError(t("this command needs {packages}", ", ".join(missing)), fix="Run: pip install 'preftune[app]'")
