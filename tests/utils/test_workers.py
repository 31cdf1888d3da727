"""The parallel map gives what a plain loop gives, also if a worker fails."""

from __future__ import annotations

import os
import signal

import pytest

from preftune.utils.workers import map_in_workers


def test_results_come_in_order_from_other_processes() -> None:
    results = [line.split() for line in map_in_workers(lambda n: b"%d %d" % (n, os.getpid()), range(5), 2)]
    assert [int(number) for number, _ in results] == [0, 1, 2, 3, 4]
    assert os.getpid() not in {int(pid) for _, pid in results}


def test_the_task_of_a_killed_worker_is_repeated() -> None:
    parent = os.getpid()

    def work(number: int) -> bytes:
        if number == 1 and os.getpid() != parent:
            os.kill(os.getpid(), signal.SIGKILL)
        return bytes([number])

    assert b"".join(map_in_workers(work, range(3), 2)) == bytes([0, 1, 2])


def test_an_exception_reaches_the_caller() -> None:
    with pytest.raises(ZeroDivisionError):
        list(map_in_workers(lambda n: bytes(1 // n), [1, 0, 1], 2))
