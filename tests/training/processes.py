"""Real processes for tests that kill, which start with PyTorch loaded."""

import os
import threading
from collections.abc import Callable, Mapping
from multiprocessing import connection
from multiprocessing.process import BaseProcess
from typing import Any

from tests.forks import context, preload
from tests.servers import free_port
from tests.waiting import NEVER

_starting_or_reading = threading.Lock()
"""Starting a process reads the exit status of any other that has ended; two threads that read one status at a time make it 255."""
preload(
    "preftune.training.offline",
    "preftune.training.online.prepare",
    "preftune.cli.main",
    "preftune.models.cpu.operations",
    "tests.training.warm",
    "transformers.models.llama.modeling_llama",
    "peft",
    "tests.tiny",
    "pytest",
    "hypothesis.strategies",
)


def start(target: Callable[..., Any], *args: Any, failpoint: str = "") -> BaseProcess:
    """`target(*args)` in a new process, with PREFTUNE_FAILPOINT set to `failpoint` there."""
    process = context.Process(target=_call, args=(failpoint, target, args))
    with _starting_or_reading:
        process.start()
    return process


def run(target: Callable[..., Any], *args: Any, failpoint: str = "") -> int:
    """Run to the end; the exit code, negative for a signal."""
    process = start(target, *args, failpoint=failpoint)
    assert connection.wait([process.sentinel], NEVER), "the process hangs"
    with _starting_or_reading:
        process.join()
    assert process.exitcode is not None
    return process.exitcode


def start_command(*words: str) -> BaseProcess:
    """`preftune WORDS` in a new process, without its output."""
    return start(_command, words)


def _command(words: tuple[str, ...]) -> None:
    from preftune.cli.main import run

    silence = os.open(os.devnull, os.O_WRONLY)
    os.dup2(silence, 1)
    os.dup2(silence, 2)
    os._exit(run(words))


def run_world(
    target: Callable[..., Any], *args: Any, size: int = 2, failpoints: Mapping[int, str] | None = None
) -> list[int | None]:
    """`target(*args)` in every process of a run, in the place that torchrun would give it; their exit codes. `failpoints` are by rank."""
    port = free_port()
    every = [
        start(_as_rank, rank, size, port, target, args, failpoint=(failpoints or {}).get(rank, ""))
        for rank in range(size)
    ]
    for one in every:
        one.join(NEVER)
    return [one.exitcode for one in every]


def _as_rank(rank: int, size: int, port: int, target: Callable[..., Any], args: tuple[Any, ...]) -> None:
    place = {
        "RANK": rank,
        "LOCAL_RANK": rank,
        "WORLD_SIZE": size,
        "LOCAL_WORLD_SIZE": size,
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": port,
    }
    os.environ.update({key: str(value) for key, value in place.items()})
    target(*args)


def _call(failpoint: str, target: Callable[..., Any], args: tuple[Any, ...]) -> None:
    os.environ["PREFTUNE_FAILPOINT"] = failpoint
    target(*args)
