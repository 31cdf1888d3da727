"""Closes the sandbox: resource limits, and a seccomp filter that refuses files, sockets and new processes."""

import contextlib
import ctypes
import errno
import platform
import resource
import signal
import struct
from collections.abc import Callable
from typing import NamedTuple

MAX_OUTPUT_BYTES = 64 << 20
_STACK_BYTES = 100 << 20


class Architecture(NamedTuple):
    """The audit code of a processor architecture, and its system call numbers."""

    audit_code: int
    clone: int
    allowed: tuple[int, ...]


# read write close fstat lseek mmap mprotect munmap brk rt_sigaction rt_sigprocmask rt_sigreturn madvise mremap futex
# exit exit_group clock_gettime clock_nanosleep nanosleep getrandom getpid gettid sigaltstack sched_yield gettimeofday
# set_robust_list rseq
ARCHITECTURES = {
    "x86_64": Architecture(0xC000003E, 56, (
        0, 1, 3, 5, 8, 9, 10, 11, 12, 13, 14, 15, 28, 25, 202,
        60, 231, 228, 230, 35, 318, 39, 186, 131, 24, 96,
        273, 334,
    )),
    "aarch64": Architecture(0xC00000B7, 220, (
        63, 64, 57, 80, 62, 222, 226, 215, 214, 134, 135, 139, 233, 216, 98,
        93, 94, 113, 115, 101, 278, 172, 178, 132, 124, 169,
        99, 293,
    )),
}  # fmt: skip

_CLONE3 = 435
_CLONE_THREAD, _CLONE_NAMESPACES = 0x00010000, 0x7E020000
_LOAD, _AND, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x54, 0x15, 0x06
_NUMBER_OFFSET, _ARCHITECTURE_OFFSET, _FIRST_ARGUMENT_OFFSET = 0, 4, 16
_KILL, _FAIL_WITH, _ALLOW = 0x80000000, 0x00050000, 0x7FFF0000
_PR_SET_PDEATHSIG, _PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS, _SECCOMP_MODE_FILTER = 1, 22, 38, 2


def close_sandbox(seconds: int, megabytes: int, install_filter: Callable[[], None]) -> None:
    """Limit this process for good. `megabytes` is in addition to the loaded modules. Raises if that fails."""
    with contextlib.suppress(ValueError):  # Deep recursion needs it, but a lower hard limit is no reason to stop.
        resource.setrlimit(resource.RLIMIT_STACK, (_STACK_BYTES, _STACK_BYTES))
    memory = _mapped_bytes() + (megabytes << 20)
    resource.setrlimit(resource.RLIMIT_CPU, (seconds, seconds))
    resource.setrlimit(resource.RLIMIT_AS, (memory, memory))
    resource.setrlimit(resource.RLIMIT_FSIZE, (MAX_OUTPUT_BYTES, MAX_OUTPUT_BYTES))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    install_filter()


def prepare_filter() -> Callable[[], None]:
    """Return a function that installs the seccomp filter. The fork server builds it once for all of its children."""
    instructions = _build_filter(ARCHITECTURES[platform.machine()])
    program = ctypes.create_string_buffer(b"".join(instructions))
    prctl = ctypes.CDLL(None, use_errno=True).prctl

    def install_filter() -> None:
        header = struct.pack("HxxxxxxP", len(instructions), ctypes.addressof(program))
        prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) or prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, header, 0, 0):
            raise OSError(ctypes.get_errno(), "the seccomp filter cannot be installed")

    return install_filter


def _mapped_bytes() -> int:
    with open("/proc/self/statm", "rb") as file:
        return int(file.read().split()[0]) * resource.getpagesize()


def _build_filter(architecture: Architecture) -> list[bytes]:
    """Return the BPF program that allows the listed system calls, and `clone` for threads only."""

    def instruction(code: int, value: int, skip_if_true: int = 0, skip_if_false: int = 0) -> bytes:
        return struct.pack("HBBI", code, skip_if_true, skip_if_false, value)

    def return_if_equal(value: int, action: int) -> list[bytes]:
        return [instruction(_JUMP_IF_EQUAL, value, skip_if_false=1), instruction(_RETURN, action)]

    program = [
        instruction(_LOAD, _ARCHITECTURE_OFFSET),
        instruction(_JUMP_IF_EQUAL, architecture.audit_code, skip_if_true=1),
        instruction(_RETURN, _KILL),
        instruction(_LOAD, _NUMBER_OFFSET),
    ]
    for number in architecture.allowed:
        program += return_if_equal(number, _ALLOW)
    # A filter cannot read the flags of clone3. With ENOSYS, the C library falls back to clone.
    program += return_if_equal(_CLONE3, _FAIL_WITH | errno.ENOSYS)
    allow_threads = [
        instruction(_LOAD, _FIRST_ARGUMENT_OFFSET),
        instruction(_AND, _CLONE_THREAD | _CLONE_NAMESPACES),
        *return_if_equal(_CLONE_THREAD, _ALLOW),
    ]
    program += [instruction(_JUMP_IF_EQUAL, architecture.clone, skip_if_false=len(allow_threads)), *allow_threads]
    return [*program, instruction(_RETURN, _FAIL_WITH | errno.EPERM)]
