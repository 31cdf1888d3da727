"""Many annotators at once over real HTTP, cheap enough that the server has the processor: used by the tests and by `soak.py`."""

from __future__ import annotations

import re
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException
from urllib.parse import urlencode

from sqlalchemy import Engine, func, insert, select, update

from preftune.app.accounts import SESSION_COOKIE
from preftune.feedback import people
from preftune.feedback.database import open_database
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.schema import assignments, items, judgements, persons
from tests.forks import context, preload
from tests.servers import free_port
from tests.waiting import NEVER

preload("tests.app.crowd", "uvicorn", "preftune.app.app")
FORM = re.compile(r'action="(/judge/\d+)".*?name="key" value="([^"]+)"', re.DOTALL)


class Server:
    """The app in a process of its own, which can be killed and started again on the same port."""

    def __init__(self, project: str) -> None:
        self.project, self.port = project, free_port()
        self.start()

    def start(self) -> None:
        """Start the app and wait until it answers."""
        self.process = context.Process(target=serve, args=(self.project, self.port), daemon=True)
        self.process.start()
        while True:
            try:
                socket.create_connection(("127.0.0.1", self.port), 1).close()
                return
            except OSError:
                assert self.process.is_alive(), "the app has ended"
                time.sleep(0.01)

    def kill(self) -> None:
        """End it without a chance to say goodbye."""
        self.process.kill()
        self.process.join()


def serve(project: str, port: int) -> None:
    """What `preftune app` does."""
    import uvicorn

    from preftune.app.app import create_app

    uvicorn.run(create_app(open_database(project)), port=port, log_level="warning")


@dataclass
class Annotator:
    """Somebody without JavaScript who judges pairs. What the server has acknowledged is in `saved`, by the form's key."""

    port: int
    session: str
    patient: bool = False
    """Send a request again where the connection breaks, as the page's script does."""
    saved: dict[str, str] = field(default_factory=dict)
    seconds: list[tuple[str, float]] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    _connection: HTTPConnection | None = None

    def ask(self, method: str, address: str, form: dict[str, str] | None = None) -> tuple[int, str, str]:
        """Status, Location and text of an answer."""
        headers = {"Cookie": f"{SESSION_COOKIE}={self.session}", "Origin": f"http://127.0.0.1:{self.port}"}
        headers |= {"Content-Type": "application/x-www-form-urlencoded"} if form else {}
        while True:
            try:
                self._connection = self._connection or HTTPConnection("127.0.0.1", self.port, timeout=NEVER)
                begun = time.perf_counter()
                self._connection.request(method, address, urlencode(form) if form else None, headers)
                answer = self._connection.getresponse()
                text = answer.read().decode()
                self.seconds.append((method, time.perf_counter() - begun))
                return answer.status, answer.getheader("Location", ""), text
            except (OSError, HTTPException):
                self._connection = None
                if not self.patient:
                    raise
                time.sleep(0.05)

    def judge_all(
        self,
        stop: Callable[[], bool] = lambda: False,
        think: float = 0.0,
        choose: Callable[[str], str] = lambda page: secrets.choice(("a", "b", "tie", "both_bad")),
    ) -> None:
        """Judge item after item until nothing is left or `stop` says so."""
        address = "/"
        while not stop():
            status, _, page = self.ask("GET", address)
            form = FORM.search(page)
            if status != 200 or form is None:
                if status != 200 or not re.search("All done|Nothing to judge yet", page):
                    self.errors.append(f"GET {address}: {status} {page[-200:]}")
                return
            time.sleep(think * secrets.randbelow(2000) / 1000)
            choice = choose(page)
            status, address, page = self.ask("POST", form[1], {"key": form[2], "choice": choice, "seconds": "4.5"})
            if status != 303 or address != "/judge?saved=1":
                self.errors.append(f"POST {form[1]}: {status} {address} {page[-200:]}")
                return
            self.saved[form[2]] = choice

    def judge_quickly(
        self,
        stop: Callable[[], bool] = lambda: False,
        choose: Callable[[str], str] = lambda page: secrets.choice(("a", "b", "tie", "both_bad")),
    ) -> None:
        """As the page's script does it: the next item is loaded in advance, and a judgement is one request."""
        after = lambda form: form and FORM.search(self.ask("GET", form[1].replace("/judge/", "/judge/after/"))[2])
        form = FORM.search(self.ask("GET", "/judge")[2])
        ahead = after(form)
        while form and not stop():
            choice, shown = choose(form.string), ahead[1].rpartition("/")[2] if ahead else ""
            status, _, page = self.ask("POST", form[1], {"key": form[2], "choice": choice, "shown": shown})
            if status != 200:
                self.errors.append(f"POST {form[1]}: {status} {page[-200:]}")
                return
            self.saved[form[2]] = choice
            following = FORM.search(page)
            form, ahead = (ahead, following) if ahead else (following, after(following))


def end_reservations(engine: Engine) -> None:
    """As if half an hour had passed."""
    with engine.begin() as connection:
        connection.execute(update(assignments).values(expires=0.0).where(assignments.c.state == "open"))


def crowd(engine: Engine, port: int, count: int, *, patient: bool = False) -> list[Annotator]:
    """Annotators who are signed in."""
    names = [f"annotator {n}" for n in range(count)]
    sessions = [
        people.accept_invitation(
            engine, people.invite_person(engine, name, "annotator"), name, "long enough for a test"
        )
        for name in names
    ]
    return [Annotator(port, session, patient) for session in sessions]


def at_once(work: Iterable[Callable[[], None]]) -> None:
    """Run each in a thread of its own."""
    threads = [threading.Thread(target=one) for one in work]
    for one in threads:
        one.start()
    for one in threads:
        one.join()


def add_pairs(engine: Engine, count: int, overlap: int, name: str = "question") -> None:
    """A task with so many pairs."""
    rows = [Item(f"{name} {n}", [(f"answer {n} of {name}", name) for name in ("one", "two")]) for n in range(count)]
    add_items(engine, add_task(engine, "pairs", "pair", overlap=overlap), rows)


def add_past(engine: Engine, count: int, overlap: int) -> None:
    """So many judgements of those who are there: as in a project that has run for a month."""
    add_pairs(engine, count // overlap, overlap)
    with engine.begin() as connection:
        everybody = list(connection.scalars(select(persons.c.id).order_by(persons.c.id)))
        judged = enumerate(connection.scalars(select(items.c.id).order_by(items.c.id)).all())
        rows = [
            {
                "item": item,
                "person": everybody[(n * overlap + k) % len(everybody)],
                "shown": [0, 1],
                "state": "done",
                "expires": 0.0,
            }
            for n, item in judged
            for k in range(overlap)
        ]
        connection.execute(insert(assignments), rows)
        connection.execute(update(items).values(done=overlap))
        value = {"winner": 0, "both_bad": False, "strength": None}
        given = connection.scalars(select(assignments.c.id)).all()
        connection.execute(
            insert(judgements),
            [{"assignment": one, "key": f"past-{one}", "value": value, "created": 0.0} for one in given],
        )


def check(engine: Engine, annotators: Iterable[Annotator], overlap: int, *, finished: bool) -> dict[str, int]:
    """Compare the database with what the annotators were told; the figures of it. All of them are 0 but the first three."""
    saved = {key: choice for one in annotators for key, choice in one.saved.items()}
    with engine.connect() as connection:
        query = select(
            judgements.c.key,
            judgements.c.value,
            assignments.c.id,
            assignments.c.shown,
            assignments.c.state,
            assignments.c.item,
        )
        rows = connection.execute(query.join(assignments, assignments.c.id == judgements.c.assignment)).all()
        done = connection.execute(select(items.c.id, items.c.done)).all()
        different = func.count(assignments.c.person.distinct())
        judged = dict(
            connection.execute(
                select(assignments.c.item, different).where(assignments.c.state == "done").group_by(assignments.c.item)
            ).all()
        )
    said = {
        row.key.partition("-")[2]: _choice(row) for row in rows
    }  # the app puts the assignment before the form's key
    return {
        "items": len(done),
        "judgements": len(rows),
        "acknowledged": len(saved),
        "lost or changed": sum(said.get(key) != choice for key, choice in saved.items()),
        "doubled": len(rows) - len({row.id for row in rows}),
        "items with more annotators": sum(count > overlap for count in judged.values()),
        "items with fewer": sum(judged.get(row.id, 0) < overlap for row in done) if finished else 0,
        "items counted wrongly": sum(judged.get(row.id, 0) != row.done for row in done),
        "errors shown": sum(len(one.errors) for one in annotators),
    }


def _choice(row: object) -> str:
    value, shown = row.value, row.shown  # type: ignore[attr-defined]
    return (
        "ab"[shown.index(value["winner"])]
        if value["winner"] is not None
        else "both_bad"
        if value["both_bad"]
        else "tie"
    )
