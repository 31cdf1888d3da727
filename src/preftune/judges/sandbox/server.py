"""A fork server: it imports the allowed modules once, and forks a sandboxed process for each request.

The server never sees a program or a test. Each child reads its own job from a file descriptor after its sandbox has
closed, so the memory of a process that runs an answer holds no expected value.

Requests and replies are JSON datagrams on the socket that is the server's standard input:

- `{"seconds": ..., "megabytes": ...}` with four descriptors (input, output, job, status) returns the child's pid.
- `{"stop": pid}` kills the child if it still runs, and returns its wait status.
"""

import atexit
import gc
import json
import os
import random
import signal
import socket
import sys
from collections.abc import Callable
from importlib.machinery import PathFinder
from typing import NoReturn

from preftune.judges.sandbox.answer import run_script, serve_program
from preftune.judges.sandbox.limits import close_sandbox, prepare_filter
from preftune.judges.sandbox.modules import load_modules
from preftune.judges.sandbox.testing import run_tests

READY = b"ready\n"
"""A child's first line on its status descriptor if the sandbox has closed. Any other line is the reason why not."""


def main(packages: list[str]) -> None:
    """Serve requests until the client closes the socket."""
    # A trainer finishes its step after these signals. A test that they killed would count as failed.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    load_modules(packages)
    sys.modules.pop("socket")  # Programs cannot use it, so importing it should fail.
    sys.set_int_max_str_digits(0)
    atexit._clear()
    install_filter = prepare_filter()
    gc.freeze()  # Otherwise a child's first garbage collection copies every page.
    client = socket.socket(fileno=os.dup(0))
    while True:
        message, descriptors, _, _ = socket.recv_fds(client, 1024, 4)
        if not message:
            return
        request = json.loads(message)
        if "stop" in request:
            os.kill(request["stop"], signal.SIGKILL)
            reply = os.waitpid(request["stop"], 0)[1]
        else:
            reply = os.fork()
            if reply == 0:
                client.close()
                _run_child(descriptors, request["seconds"], request["megabytes"], install_filter)
        for descriptor in descriptors:
            os.close(descriptor)
        client.send(json.dumps(reply).encode())


def _run_child(descriptors: list[int], seconds: int, megabytes: int, install_filter: Callable[[], None]) -> NoReturn:
    """Close the sandbox and run the job. The exit code is 0 if the job ended without an error."""
    source, sink, job_file, status = descriptors
    exit_code = 1
    try:
        try:
            _detach_from_server(descriptors)
            os.dup2(source, 0)
            os.dup2(sink, 1)
            os.close(source)
            os.close(sink)
            _cache_fstat()
            close_sandbox(seconds, megabytes, install_filter)
        except Exception as error:
            os.write(status, f"{type(error).__name__}: {error}\n".encode())
            raise
        os.write(status, READY)
        with open(job_file, "rb") as file:
            job = json.load(file)
        role = job.pop("role")
        if role == "script":
            run_script(**job)
        elif role == "program":
            serve_program(**job)
        else:
            run_tests(status, **job)
        exit_code = 0
    finally:
        os._exit(exit_code)


def _detach_from_server(keep: list[int]) -> None:
    """Drop the server's descriptors, and make imports of modules that are not loaded fail cleanly."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
    first = 3
    for descriptor in sorted(keep):
        os.closerange(first, descriptor)
        first = descriptor + 1
    os.closerange(first, first + 256)
    sys.meta_path.remove(PathFinder)
    sys.argv = ["program"]
    random.seed(0)


def _cache_fstat() -> None:
    """Keep `os.read(0, os.fstat(0).st_size)` working: glibc may use a system call for it that also takes paths."""
    results = {descriptor: os.fstat(descriptor) for descriptor in (0, 1, 2)}
    fstat = os.fstat
    os.fstat = lambda fd: results.get(fd) or fstat(fd)
