"""Graceful shutdown: the first SIGINT or SIGTERM asks the work to save and stop, the second exits immediately."""

import copyreg
import os
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType, TracebackType
from typing import Any, Self

from preftune.language import t

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
STOPPING_NOTICE = (
    "\nStopping after this step, then saving. Send the signal (Ctrl-C) once more to quit at once, without saving.\n"
)
NOTHING_SAVED = t("Stopped before anything was done")


@contextmanager
def block_sigint() -> Iterator[None]:
    """Block SIGINT, so that a child process started in this block receives it only after calling `unblock_sigint`.

    A SIGINT during Python's startup would end the child with a traceback.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def unblock_sigint() -> None:
    """Receive SIGINT from now on, including one that is pending."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])


class Stopped(BaseException):
    """A signal stopped the work. The message says what was saved.

    The command exits with `exit_code`: 130, 143, or 0 if only another process of the run received the signal.
    """

    def __init__(self, number: int | None, kept: str = NOTHING_SAVED) -> None:
        super().__init__(t("{kept}. Run the same command again to continue.", t(kept)))
        self.exit_code = 128 + number if number else 0

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the message and exit code unchanged, for the other processes of the run."""
        return copyreg.__newobj__, (Stopped, *self.args), {"exit_code": self.exit_code}  # type: ignore[attr-defined]


class GracefulStop:
    """A context manager that defers the first SIGINT or SIGTERM, and exits with 128 + its number on the second.

    `requested` is None until the first signal, then its number. While `patient` is False, the first signal instead
    raises Stopped in the main thread, with `kept` describing what was saved; set it to True before work that must be
    saved.

    Python runs signal handlers only between bytecodes, so two signals during one long backward pass would look like
    one. The second is therefore counted by a thread that the C-level handler wakes, and ends the process even inside a
    kernel. If several are nested, only the innermost sees the signal. Outside the main thread, where Python allows no
    handlers, it does nothing.
    """

    def __init__(self, notice: str = STOPPING_NOTICE) -> None:
        self.requested: int | None = None
        self.patient = True
        self.kept = NOTHING_SAVED
        self._notice = notice.encode()
        self._previous: dict[signal.Signals, Any] = {}

    def is_requested(self) -> bool:
        """Return whether a signal has arrived."""
        return self.requested is not None

    def stopped(self, kept: str) -> Stopped:
        """Return the exception to raise once everything is saved. `kept` describes what that is."""
        return Stopped(self.requested, kept)

    def __enter__(self) -> Self:
        global _active_stop
        if threading.current_thread() is not threading.main_thread():
            return self
        self._read, self._write = socket.socketpair()
        self._write.setblocking(False)
        self._previous_wakeup = signal.set_wakeup_fd(self._write.fileno(), warn_on_full_buffer=False)
        self._watcher = threading.Thread(target=self._exit_on_second_signal, name="second-signal", daemon=True)
        self._watcher.start()
        self._previous = {number: signal.signal(number, self._handle) for number in STOP_SIGNALS}
        self._outer = _active_stop
        _active_stop = self
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self._previous:
            return
        self._restore()
        self._write.close()  # the watcher reads the end of the stream and returns
        self._watcher.join()
        self._read.close()

    def _restore(self) -> None:
        global _active_stop
        for number, handler in self._previous.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(self._previous_wakeup)
        self._previous = {}
        _active_stop = self._outer

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if self.requested is None:
            self.requested = number
            if not self.patient:
                raise Stopped(number, self.kept)
            os.write(2, self._notice)  # print() is not reentrant, and this may interrupt one

    def _exit_on_second_signal(self) -> None:
        received = 0
        while numbers := self._read.recv(16):
            for number in numbers:
                if received and number == signal.SIGTERM and "TORCHELASTIC_RUN_ID" in os.environ:
                    continue  # a scheduler sends it to every process, and torchrun repeats it to ours
                if number in STOP_SIGNALS:
                    received += 1
                if received > 1:
                    os._exit(128 + number)


_active_stop: GracefulStop | None = None


def _reset_handlers_in_child() -> None:
    """Restore the handlers in a forked worker: it must die of SIGTERM, and its Ctrl-C must not count for the parent."""
    if _active_stop is not None:
        _active_stop._restore()


os.register_at_fork(after_in_child=_reset_handlers_in_child)
