"""A parallel map in forked processes, for CPU-bound Python code on data that is already in memory."""

from __future__ import annotations

import gc
import os
import signal
import sys
import warnings
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import BinaryIO, NoReturn, TypeVar

TaskT = TypeVar("TaskT")
_LENGTH_BYTES = 8
_PARALLELISM_VARIABLE = "TOKENIZERS_PARALLELISM"


def count_usable_cores() -> int:
    """Return how many workers can run at once. Only on Linux is it safe to fork a process that has loaded PyTorch."""
    if sys.platform != "linux":
        return 1
    return len(os.sched_getaffinity(0))


def map_in_workers(
    function: Callable[[TaskT], bytes], tasks: Iterable[TaskT], workers: int
) -> Generator[bytes, None, None]:
    """Yield `function(task)` for each task in order, computed by up to `workers` processes.

    Each task gets a new process, because a long-lived one would gradually copy all the memory that it shares with this
    one. A task whose process fails in any way is repeated here, so its exception is raised as in a plain loop.
    """
    if workers <= 1:
        yield from map(function, tasks)
        return
    running: deque[Worker] = deque()
    try:
        for task in tasks:
            finished = None
            if len(running) == workers:
                finished = running[0].get_result()
                running.popleft()
            running.append(Worker(partial(function, task)))
            if finished is not None:
                yield finished
        while running:
            yield running[0].get_result()
            running.popleft()
    finally:
        for worker in running:
            worker.stop()


class Worker:
    """A forked process that calls `function` once."""

    def __init__(self, function: Callable[[], bytes]) -> None:
        self._function = function
        self._pid: int | None = None
        self._pipe: BinaryIO | None = None
        with suppress(OSError):  # without a process, `get_result` does the work
            self._start()

    def _start(self) -> None:
        reading, writing = os.pipe()
        self._pipe = os.fdopen(reading, "rb")
        with os.fdopen(writing, "wb") as output, _prepare_fork():
            self._pid = os.fork()
            if self._pid == 0:
                self._run(output)

    def _run(self, output: BinaryIO) -> NoReturn:
        try:
            assert self._pipe is not None
            self._pipe.close()  # so that writing fails if the parent is killed
            gc.freeze()  # a collection would write to every shared object
            sys.stdout = sys.stderr = open(os.devnull, "w")  # noqa: SIM115 - another thread may have held their locks
            result = self._function()
            output.write(len(result).to_bytes(_LENGTH_BYTES, "little"))
            output.write(result)
            output.flush()
        finally:
            os._exit(0)

    def get_result(self) -> bytes:
        """Wait for the result, or compute it in this process if the worker did not deliver all of it."""
        result = self._receive()
        self.stop()
        return self._function() if result is None else result

    def _receive(self) -> bytes | None:
        if self._pid is None or self._pipe is None:
            return None
        header = self._pipe.read(_LENGTH_BYTES)
        if len(header) < _LENGTH_BYTES:
            return None
        length = int.from_bytes(header, "little")
        result = self._pipe.read(length)
        return result if len(result) == length else None

    def stop(self) -> None:
        """End the process, if it is still there."""
        if self._pipe is not None:
            self._pipe.close()
        if self._pid:
            with suppress(ProcessLookupError, ChildProcessError):
                os.kill(self._pid, signal.SIGKILL)
                os.waitpid(self._pid, 0)
        self._pid = None


@contextmanager
def _prepare_fork() -> Iterator[None]:
    """Keep a child from using the thread pool of `tokenizers`, whose threads it does not inherit."""
    before = os.environ.get(_PARALLELISM_VARIABLE)
    os.environ[_PARALLELISM_VARIABLE] = "false"
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)  # Python 3.12 warns of any fork beside threads
            yield
    finally:
        if before is None:
            del os.environ[_PARALLELISM_VARIABLE]
        else:
            os.environ[_PARALLELISM_VARIABLE] = before
