"""Killed while people judge, the app loses and doubles nothing, and it starts quickly. `soak.py` does the same 200 times."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from preftune.feedback.database import open_database
from tests.app.crowd import Server, add_pairs, at_once, check, crowd, end_reservations
from tests.waiting import wait


@pytest.mark.long
def test_kills_lose_and_double_no_acknowledged_judgement(tmp_path: Path) -> None:
    engine = open_database(str(tmp_path))
    add_pairs(engine, 300, 3)
    server = Server(str(tmp_path))
    team, over = crowd(engine, server.port, 4, patient=True), False

    saved = lambda: sum(len(one.saved) for one in team)

    def kill() -> None:
        nonlocal over
        for _ in range(3):
            before = saved()
            wait(lambda before=before: saved() > before + 5)  # each life is under load
            server.kill()
            server.start()
        over = True

    at_once([kill, *(lambda one=one: one.judge_all(lambda: over) for one in team)])
    server.kill()
    figures = check(engine, team, 3, finished=False)
    assert figures["acknowledged"] > 15 and not any(list(figures.values())[3:]), figures


def test_items_loaded_in_advance_reach_no_more_people_than_wanted(tmp_path: Path) -> None:
    engine = open_database(str(tmp_path))
    add_pairs(engine, 12, 2)
    server = Server(str(tmp_path))
    try:
        team = crowd(engine, server.port, 6)
        at_once([one.judge_quickly for one in team])
        end_reservations(engine)
        for one in team:
            one.judge_quickly()
    finally:
        server.kill()
    figures = check(engine, team, 2, finished=True)
    assert figures["judgements"] == 24 and not any(list(figures.values())[3:]), (figures, [one.errors for one in team])


@pytest.mark.skipif(not shutil.which("strace"), reason="needs strace")
def test_a_judgement_is_on_the_disk_before_it_is_acknowledged(tmp_path: Path) -> None:
    """Killing a process cannot tell: the system keeps what was written. So look at the calls between the request and the answer."""
    engine = open_database(str(tmp_path))
    add_pairs(engine, 2, 1)
    server = Server(str(tmp_path))
    (annotator,) = crowd(engine, server.port, 1)
    _, _, page = annotator.ask("GET", "/")
    calls = "trace=fsync,fdatasync,pwrite64,ftruncate,write,writev,sendto,sendmsg"
    log = tmp_path / "calls"
    tracer = subprocess.Popen(
        ["strace", "-f", "-y", "-s", "40", "-e", calls, "-o", str(log), "-p", str(server.process.pid)],
        stderr=subprocess.PIPE,
    )
    assert tracer.stderr is not None
    if "attached" not in (said := tracer.stderr.readline().decode()):
        server.kill()
        pytest.skip(f"strace may not look at processes here: {said}")
    address = re.findall(r'action="(/judge/\d+)"', page)[0]
    assert annotator.ask("POST", address, {"key": "k", "choice": "a"})[0] == 303
    server.kill()
    tracer.wait()
    lines = log.read_text().splitlines()
    answer = next(n for n, line in enumerate(lines) if "HTTP/1.1 303" in line)
    written = max(
        n
        for n, line in enumerate(lines[:answer])
        if "feedback.sqlite" in line and re.search("pwrite64|ftruncate", line)
    )
    assert any(re.search(r"(fsync|fdatasync)\(\d+<.*feedback\.sqlite", line) for line in lines[written:answer]), lines
