"""How far the work is, how fast people judge, and when it may end."""

from __future__ import annotations

import statistics
import time
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta

from sqlalchemy import BigInteger, Engine, and_, case, cast, func, select

from preftune.feedback.database import snapshot
from preftune.feedback.judgements import IMPORTED, IS_NEWEST, IS_VOTE, PRESENT, SAID, VERDICT
from preftune.feedback.schema import assignments, items, judgements, persons, tasks

DAY = 86400
QUARTER = 900
"""Times are read in quarters of an hour: the offsets of all time zones are whole numbers of them."""
DAYS = 14
"""Days that are shown, and from which the end is estimated."""
NEWEST = 2000
"""Judgements whose times are read."""


@dataclass(frozen=True, slots=True)
class TaskProgress:
    """How many of the judgements that a task needs are there. An item may have more, which count too."""

    id: int
    name: str
    kind: str
    items: int
    overlap: int
    done: int

    @property
    def needed(self) -> int:
        """Judgements in all."""
        return self.items * self.overlap


def task_progress(engine: Engine) -> list[TaskProgress]:
    """Every task, in the order in which they were made."""
    wanted = case((items.c.done > tasks.c.overlap, tasks.c.overlap), else_=items.c.done)
    count, done = func.count(items.c.id), func.coalesce(func.sum(wanted), 0)
    query = (
        select(tasks.c.id, tasks.c.name, tasks.c.kind, tasks.c.overlap, count.label("items"), done.label("done"))
        .outerjoin(items, and_(items.c.task == tasks.c.id, items.c.gold.is_(None), items.c.removed.is_(None)))
        .where(tasks.c.removed.is_(None))
        .group_by(tasks.c.id, tasks.c.name, tasks.c.kind, tasks.c.overlap)
        .order_by(tasks.c.id)
    )
    with engine.connect() as connection:
        return [
            TaskProgress(row.id, row.name, row.kind, row.items, row.overlap, int(row.done))
            for row in connection.execute(query)
        ]


@dataclass(frozen=True, slots=True)
class PersonPace:
    """What one person has judged."""

    name: str
    judged: int
    week: int
    """In the last seven days."""
    last: datetime


@dataclass(frozen=True, slots=True)
class End:
    """In how many days the work may end. Four of five projects end between `soonest` and `latest`."""

    soonest: float
    latest: float | None
    """None where the pace changes so much that there is no saying."""


@dataclass(frozen=True)
class Pace:
    """The judgements of the app by day and by person. Imported ones say nothing about the pace."""

    days: Sequence[tuple[date, int]]
    people: Sequence[PersonPace]
    recent: Sequence[int]
    """Judgements that count in each of the last whole 24 hours since the first one, the newest first."""
    seconds: Mapping[int, float]
    """By task: the mean time of its newest judgements."""


def pace(engine: Engine, now: float | None = None) -> Pace:
    """Who judged how much, and when."""
    now = time.time() if now is None else now
    quarter = (
        cast(assignments.c.expires, BigInteger) // QUARTER
    )  # when the item was judged first: a change is no further work
    made_here = [~judgements.c.key.startswith(prefix) for prefix in IMPORTED]
    query = (
        select(persons.c.name, quarter, func.count(), func.count().filter(IS_VOTE))
        .select_from(SAID)
        .where(IS_NEWEST, PRESENT, assignments.c.state != VERDICT, ~persons.c.disabled, *made_here)
        .group_by(persons.c.name, quarter)
    )
    newest = (
        select(items.c.task, judgements.c.seconds)
        .select_from(SAID)
        .where(IS_NEWEST, PRESENT, judgements.c.seconds > 0, *made_here)
    )
    with snapshot(engine).connect() as connection:
        rows = connection.execute(query).all()
        times = defaultdict[int, list[float]](list)
        for task, taken in connection.execute(newest.order_by(judgements.c.id.desc()).limit(NEWEST)):
            times[task].append(taken)
    by_day, by_person, week, periods, last = (
        Counter[date](),
        Counter[str](),
        Counter[str](),
        Counter[int](),
        dict[str, int](),
    )
    for name, at, count, counted in rows:
        moment, ago = at * QUARTER, int(max(now - at * QUARTER, 0) // DAY)
        by_day[datetime.fromtimestamp(moment).date()] += count
        by_person[name] += count
        week[name] += count if ago < 7 else 0
        periods[ago] += counted
        last[name] = max(last.get(name, 0), moment)
    today = datetime.fromtimestamp(now).date()
    dates = [today - timedelta(days=ago) for ago in reversed(range(DAYS))]
    return Pace(
        [(one, by_day[one]) for one in dates],
        [
            PersonPace(name, count, week[name], datetime.fromtimestamp(last[name]))
            for name, count in by_person.most_common()
        ],
        [periods[ago] for ago in range(min(max(periods, default=0), DAYS))],  # the first of all periods is not whole
        {task: _mean_time(taken) for task, taken in times.items()},
    )


def _mean_time(seconds: Sequence[float]) -> float:
    """The mean, in which a break counts as ten usual times: some questions take long, and a median would leave them out."""
    longest = 10 * statistics.median(seconds)
    return statistics.fmean(min(one, longest) for one in seconds)


def seconds_left(found: Pace, left: Mapping[int, int]) -> float:
    """How long people will judge until so many more judgements of each task are there; 0 where no time is known."""
    usual = statistics.fmean(found.seconds.values()) if found.seconds else 0.0
    return sum(count * found.seconds.get(task, usual) for task, count in left.items())


def expected_end(recent: Sequence[int], left: int) -> End | None:
    """When `left` more judgements are there, from the judgements of the last days. None where fewer than three days are known, or nobody
    judged in them.

    After d days there are m d judgements, +- t s sqrt(d + d^2 / n): m and s are the mean and the standard deviation of the n known days,
    and t bounds four fifths of Student's distribution. The two ends are the roots of the quadratic equation in d.
    """
    count = len(recent)
    if count < 3 or not any(recent):
        return None
    from scipy.special import stdtrit  # slow to import, and the app starts without it

    mean = statistics.fmean(recent)
    noise = float(stdtrit(count - 1, 0.9)) ** 2 * statistics.variance(recent)
    a, b = mean**2 - noise / count, 2 * mean * left + noise
    root = (b**2 - 4 * a * left**2) ** 0.5
    return End(2 * left**2 / (b + root), (b + root) / (2 * a) if a > 0 else None)
