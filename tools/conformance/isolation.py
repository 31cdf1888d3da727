"""Run a function in a forked process with limits: imports are paid once, and a crash costs only its own result."""

from __future__ import annotations

import faulthandler
import json
import os
import resource
import signal
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

CPU_SECONDS = 20
MEMORY_BYTES = 5 * 2**30


def run_isolated(work: Callable[[], dict[str, Any]], file: Path) -> dict[str, Any]:
    """Save the result of `work` to `file` as JSON, and return it. After an exception or a limit it has an `error`."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.unlink(missing_ok=True)
    child = os.fork()
    if child == 0:
        try:
            _run_child(work, file)
        finally:
            os._exit(0)
    _, status = os.waitpid(child, 0)
    if not file.exists():
        reason = signal.strsignal(os.WTERMSIG(status)) if os.WIFSIGNALED(status) else "no result"
        file.write_text(json.dumps({"error": reason}))
    result: dict[str, Any] = json.loads(file.read_text())
    return result


def _run_child(work: Callable[[], dict[str, Any]], file: Path) -> None:
    faulthandler.enable()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_CPU, (CPU_SECONDS, CPU_SECONDS + 1))
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES, MEMORY_BYTES))
    try:
        result = work()
    except Exception as error:
        message = " ".join(str(error).split())[:240]
        result = {"error": f"{type(error).__name__}: {message}", "traceback": traceback.format_exc()}
    file.write_text(json.dumps({**result, "seconds": round(time.process_time(), 2)}, indent=1))
