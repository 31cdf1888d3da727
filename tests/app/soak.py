"""The app under load: `python -m tests.app.soak [load | kills | keyboard | latency] [KILLS or KINDS]`; all of them unless told.

- load: 32 annotators at once, 500 items, three annotators for each, on SQLite and PostgreSQL.
- kills: 200 SIGKILLs of the server while eight annotators judge.
- keyboard: two annotators in browsers of their own judge 50 items of each kind by keyboard alone, with undo and skip, while an
  administrator watches the results; `keyboard write,edit` takes these kinds alone.
- latency: how long pages and judgements take with 1, 10 and 50 annotators who think half a second, in a project with 60,000 judgements.

A table says what was found; the exit code is 1 where anything was lost, doubled, or shown as an error.
"""

from __future__ import annotations

import contextlib
import random
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Any
from urllib.request import urlopen

import numpy as np

from preftune.feedback import people
from preftune.feedback.database import open_database
from tests.app.crowd import Server, add_pairs, add_past, at_once, check, crowd, end_reservations
from tests.feedback.projects import run_postgres
from tests.servers import free_port


@contextlib.contextmanager
def projects() -> Iterator[dict[str, str]]:
    """An empty project in each kind of database."""
    with tempfile.TemporaryDirectory() as folder, run_postgres(durable=True) as address:
        yield {"SQLite": folder, "PostgreSQL": address}


def load(project: str, annotators: int = 32, items: int = 500, overlap: int = 3) -> dict[str, int]:
    """Everybody judges as fast as they can until nothing is left."""
    engine = open_database(project)
    add_pairs(engine, items, overlap)
    server = Server(project)
    try:
        team = crowd(engine, server.port, annotators)
        at_once([one.judge_quickly if number % 2 else one.judge_all for number, one in enumerate(team)])
        end_reservations(engine)
        for one in team:  # what was reserved for somebody when the others left
            one.judge_all()
        print(*{error for one in team for error in one.errors}, sep="\n", end="")
        return check(engine, team, overlap, finished=True)
    finally:
        server.kill()
        engine.dispose()


def kills(project: str, count: int = 200, annotators: int = 8, seed: int = 0) -> dict[str, int]:
    """Kill the server at random moments; annotators send again what was not acknowledged."""
    engine, chance = open_database(project), random.Random(seed)
    add_pairs(engine, 10 * count, 3)
    server = Server(project)
    try:
        team, over = crowd(engine, server.port, annotators, patient=True), False

        def killer() -> None:
            nonlocal over
            for _ in range(count):
                enough = sum(len(one.saved) for one in team) + chance.randint(1, 8)  # so that each life is under load
                while sum(len(one.saved) for one in team) < enough:
                    time.sleep(0.002)
                time.sleep(chance.uniform(0, 0.1))
                server.kill()
                server.start()
            over = True

        judge = lambda number, one: (one.judge_quickly if number % 2 else one.judge_all)(lambda: over)
        at_once([killer, *(partial(judge, number, one) for number, one in enumerate(team))])
        return {"kills": count, **check(engine, team, 3, finished=False)}
    finally:
        server.kill()
        engine.dispose()


def keyboard(project: str, chosen: str = "", count: int = 50) -> bool:
    """Print a table with a line for each kind of task; whether every judgement is what the keys said."""
    from tests.app import test_browser as pages
    from tests.browser import open_browser

    engine, server = open_database(project), Server(project)
    address = f"http://127.0.0.1:{server.port}"
    kinds = {kind: pages.TASKS[kind] for kind in (chosen.split(",") if chosen else pages.TASKS)}
    taken: dict[str, list[float]] = {kind: [] for kind in kinds}
    undone, skipped, looks, finished = Counter[str](), Counter[str](), Counter[str](), []
    browsers = [open_browser() for _ in range(3)]

    def enter(name: str, role: Any) -> Any:
        browser = browsers.pop()
        browser.get(f"{address}/join/{people.invite_person(engine, name, role)}")
        pages.press_and_wait(browser, "long enough for a test" + pages.Keys.ENTER)
        return browser

    def annotate(name: str) -> None:
        browser, mine = enter(name, "annotator"), Counter[str]()
        while kind := browser.execute_script("return document.getElementById('judgement')?.dataset.kind"):
            mine[kind] += 1
            if mine[kind] in (5, 25):
                pages.press(browser, pages.Keys.ESCAPE, "s")
                pages.wait(lambda: browser.switch_to.active_element.get_attribute("name") == "reason")
                pages.press_and_wait(browser, "Not my field." + pages.Keys.ENTER)
                skipped[kind] += 1
                continue
            begun = time.monotonic()
            pages.press_and_wait(browser, *kinds[kind][1])
            taken[kind].append(time.monotonic() - begun)
            if mine[kind] % 10 == 0 and "All done" not in browser.title:
                pages.press_and_wait(browser, pages.Keys.ESCAPE, "u")
                pages.press_and_wait(browser, kinds[kind][1][-1])
                undone[kind] += 1
        finished.append(name)
        browser.quit()

    admin = enter("admin", "admin")  # before there are items: the first page would reserve one

    def watch() -> None:
        while len(finished) < 2:
            for path in ("/admin", "/admin/people"):
                admin.get(address + path)
                looks["fine" if admin.title in ("Results · Preftune", "People · Preftune") else "failed"] += 1
            time.sleep(2)
        admin.quit()

    for kind in kinds:
        pages.add_task_of(engine, kind, count + 2, overlap=2)
    at_once([lambda: annotate("one"), lambda: annotate("two"), watch])
    found = pages.judged(engine)
    wrong = Counter(row.kind for row in found if not kinds[row.kind][2](row.value, row.shown))
    for kind in kinds:
        by_person = sorted(Counter(row.person for row in found if row.kind == kind).values())
        others = f"undone {undone[kind]}, skipped {skipped[kind]}, wrong {wrong[kind]}"
        print(f"  {kind:6} judged {by_person}, {others}, {np.median(taken[kind]):.2f} s each")
    print(f"  the administrator looked {dict(looks)}")
    server.kill()
    return not wrong and not looks["failed"] and len(found) == 2 * count * len(kinds)


def latency(project: str, counts: tuple[int, ...] = (1, 10, 50), seconds: float = 15) -> None:
    """Print how long the next page and a judgement take."""
    engine = open_database(project)
    server = Server(project)
    try:
        team = crowd(engine, server.port, max(counts))
        add_past(engine, 60_000, 3)
        add_pairs(engine, 5000, 3, "new question")
        for count in counts:
            end = time.monotonic() + seconds
            for one in team:
                one.seconds.clear()
            at_once(
                [
                    lambda one=one, end=end: one.judge_all(lambda: time.monotonic() > end, think=0.5)
                    for one in team[:count]
                ]
            )
            for method, what in (("GET", "next page"), ("POST", "judgement")):
                taken = [1000 * took for one in team for kind, took in one.seconds if kind == method]
                p50, p95, p99 = np.percentile(taken, (50, 95, 99))
                print(
                    f"  {count:3} annotators, {what}: p50 {p50:.0f} ms, p95 {p95:.0f} ms, p99 {p99:.0f} ms ({len(taken)} requests)",
                    flush=True,
                )
    finally:
        server.kill()
        engine.dispose()


def first_page(project: str, starts: int = 5) -> None:
    """Print how long `preftune app` takes from its start to its first page: the median of a few starts."""
    taken = []
    for _ in range(starts):
        port, begun = free_port(), time.monotonic()
        process = subprocess.Popen(
            [sys.executable, "-m", "preftune", "app", project, "--port", str(port)], stdout=subprocess.DEVNULL
        )
        while time.monotonic() < begun + 60:
            with contextlib.suppress(OSError):
                assert b"Preftune" in urlopen(f"http://127.0.0.1:{port}/sign-in").read()
                break
            time.sleep(0.01)
        taken.append(time.monotonic() - begun)
        process.kill()
        process.wait()
    print(
        f"  first page after {np.median(taken):.2f} s ({min(taken):.2f} to {max(taken):.2f} s in {starts} starts)",
        flush=True,
    )


def main(what: str = "", how: str = "") -> int:
    """Run the parts and print their figures."""
    fine = True
    for part in (what,) if what else ("load", "kills", "keyboard", "latency"):
        with projects() as addresses:
            for database, project in addresses.items():
                print(f"{part}, {database}:", flush=True)
                begun = time.monotonic()
                if part == "latency":
                    first_page(project)
                    latency(project)
                    continue
                if part == "keyboard":
                    fine &= keyboard(project, how)
                    break
                figures = load(project) if part == "load" else kills(project, int(how or 200))
                print(
                    "  "
                    + ", ".join(f"{value} {name}" for name, value in figures.items())
                    + f", {time.monotonic() - begun:.0f} s",
                    flush=True,
                )
                wrong = {
                    name: value
                    for name, value in figures.items()
                    if name not in ("kills", "items", "judgements", "acknowledged")
                }
                fine &= not any(wrong.values())
    return int(not fine)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
