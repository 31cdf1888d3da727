"""Run math-verify in a worker process, so that every comparison ends in bounded time.

math-verify's own timeout uses `signal.alarm`, which works only in the main thread and replaces the caller's SIGALRM handler.
A worker can be used from any thread, can be killed whatever it computes, and keeps SymPy out of the training process.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
from functools import lru_cache
from pathlib import Path

from preftune.errors import UserError
from preftune.language import t

CPU_SECONDS = 5.0
"""Limit for one comparison. It is CPU time, so that a reward does not depend on how busy the machine is."""
WALL_SECONDS = 60.0
"""Fallback limit, for a worker that hangs or a platform without CPU timers."""
WORKER = Path(__file__).with_name("verifier_worker.py")


class Verifier:
    """A worker process that starts on first use, and again after it was killed. Threads take turns."""

    def __init__(self, cpu_seconds: float = CPU_SECONDS, wall_seconds: float = WALL_SECONDS) -> None:
        self.cpu_seconds = cpu_seconds
        self.wall_seconds = wall_seconds
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None

    def compare(self, answer: str, reference: str) -> bool:
        """Return whether two LaTeX formulas are equivalent; False if that takes too long. Raises UserError if no worker starts."""
        request = json.dumps([answer, reference]).encode() + b"\n"
        with self._lock:
            try:
                reply = self._request(request)
                if reply is None:  # the worker was ended from outside, which says nothing about the answer
                    reply = self._request(request)
            except BaseException:
                self.close()  # a late reply must not be taken for the reply to the next request
                raise
        return bool(reply)

    def close(self) -> None:
        """Stop the worker."""
        process, self._process = self._process, None
        if process is None:
            return
        process.kill()
        process.wait()
        for pipe in (process.stdin, process.stdout):
            if pipe is not None:
                pipe.close()

    def reset_after_fork(self) -> None:
        """Forget the parent's worker, so that a forked process starts its own."""
        self._lock = threading.Lock()
        self._process = None

    def _request(self, request: bytes) -> bool | None:
        """Return the worker's verdict, False after a timeout, or None if the worker ended for another reason."""
        process = self._process or self._start()
        assert process.stdin is not None
        with contextlib.suppress(OSError):  # a dead worker shows in the empty reply
            process.stdin.write(request)
        line, timed_out = _read_line(process, self.wall_seconds)
        if line and not timed_out:
            return bool(json.loads(line))
        exceeded_cpu_time = hasattr(signal, "SIGPROF") and process.wait() == -signal.SIGPROF
        self.close()
        return False if timed_out or exceeded_cpu_time else None

    def _start(self) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-P", str(WORKER), str(self.cpu_seconds)]
        # A preloaded allocator reserves more address space than the worker's memory limit allows.
        environment = {name: value for name, value in os.environ.items() if name != "LD_PRELOAD"}
        environment["PYTHONHASHSEED"] = "0"  # SymPy iterates over sets
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            bufsize=0,
            env=environment,
            start_new_session=True,  # after Ctrl-C, training still finishes its step
        )
        line, _ = _read_line(self._process, WALL_SECONDS)
        status = json.loads(line) if line else t("the process ended")
        if status != "ready":
            what = t("math-verify, which compares formulas, cannot be started: {error}", status)
            raise UserError(what, fix="Install it with `pip install math-verify`.")
        return self._process


def _read_line(process: subprocess.Popen[bytes], seconds: float) -> tuple[bytes, bool]:
    """Return the next line of the process, and whether it was killed for not answering in time."""
    assert process.stdout is not None
    timed_out = threading.Event()

    def kill() -> None:
        timed_out.set()
        process.kill()

    timer = threading.Timer(seconds, kill)
    timer.daemon = True
    timer.start()
    try:
        return process.stdout.readline(), timed_out.is_set()
    finally:
        timer.cancel()


_verifier = Verifier()
atexit.register(_verifier.close)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_verifier.reset_after_fork)


@lru_cache(maxsize=4096)
def verify(answer: str, reference: str) -> bool:
    """Return whether math-verify finds two LaTeX formulas equivalent. Cached, since rollouts of one prompt often agree."""
    return _verifier.compare(answer, reference)
