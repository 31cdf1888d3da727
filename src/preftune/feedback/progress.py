"""Annotation progress: completion per task, annotator throughput, and the estimated completion date."""

from __future__ import annotations

import statistics
import time
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta

from sqlalchemy import BigInteger, Engine, and_, case, cast, func, select

from preftune.feedback.annotation_rows import (
    ANNOTATION_JOIN,
    IMPORTED_PREFIXES,
    IS_NEWEST,
    IS_NOT_DELETED,
    IS_VOTE,
    VERDICT,
)
from preftune.feedback.database import snapshot_database
from preftune.feedback.schema import assignments, items, judgements, persons, tasks

SECONDS_PER_DAY = 86400
BUCKET_SECONDS = 900
"""Timestamps are bucketed by quarter hour, because every time zone offset is a multiple of that."""
HISTORY_DAYS = 14
"""Number of days that are displayed and used to estimate completion."""
DURATION_SAMPLE_SIZE = 2000
"""Number of recent annotations whose durations are averaged."""


@dataclass(frozen=True, slots=True)
class TaskProgress:
    """How many of the annotations that a task needs are done. An item may have extra ones, which count too."""

    id: int
    name: str
    kind: str
    items: int
    overlap: int
    done: int

    @property
    def needed(self) -> int:
        """The total number of annotations required."""
        return self.items * self.overlap


def get_task_progress(engine: Engine) -> list[TaskProgress]:
    """Return the progress of every task, in order of creation."""
    capped = case((items.c.done > tasks.c.overlap, tasks.c.overlap), else_=items.c.done)
    count = func.count(items.c.id)
    done = func.coalesce(func.sum(capped), 0)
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
    """One annotator's throughput."""

    name: str
    judged: int
    week: int
    """In the last seven days."""
    last: datetime


@dataclass(frozen=True, slots=True)
class CompletionEstimate:
    """An 80% prediction interval for the number of days until the work is complete."""

    soonest: float
    latest: float | None
    """None if the pace varies too much to give an upper bound."""


@dataclass(frozen=True)
class AnnotationPace:
    """Annotations made in the app, by day and by person. Imported ones are excluded: they say nothing about pace."""

    days: Sequence[tuple[date, int]]
    people: Sequence[PersonPace]
    recent: Sequence[int]
    """Number of valid annotations in each complete 24-hour period since the first one, newest first."""
    seconds: Mapping[int, float]
    """The mean duration of recent annotations, by task."""


def compute_pace(engine: Engine, now: float | None = None) -> AnnotationPace:
    """Compute annotation throughput by day and by person."""
    if now is None:
        now = time.time()
    # `expires` is when the item was first annotated, so an edit does not count as more work.
    quarter = cast(assignments.c.expires, BigInteger) // BUCKET_SECONDS
    made_here = [~judgements.c.key.startswith(prefix) for prefix in IMPORTED_PREFIXES]
    query = (
        select(persons.c.name, quarter, func.count(), func.count().filter(IS_VOTE))
        .select_from(ANNOTATION_JOIN)
        .where(IS_NEWEST, IS_NOT_DELETED, assignments.c.state != VERDICT, ~persons.c.disabled, *made_here)
        .group_by(persons.c.name, quarter)
    )
    newest = (
        select(items.c.task, judgements.c.seconds)
        .select_from(ANNOTATION_JOIN)
        .where(IS_NEWEST, IS_NOT_DELETED, judgements.c.seconds > 0, *made_here)
    )
    with snapshot_database(engine).connect() as connection:
        rows = connection.execute(query).all()
        durations = defaultdict[int, list[float]](list)
        for task, seconds in connection.execute(newest.order_by(judgements.c.id.desc()).limit(DURATION_SAMPLE_SIZE)):
            durations[task].append(seconds)
    by_day = Counter[date]()
    by_person = Counter[str]()
    last_week = Counter[str]()
    votes_by_days_ago = Counter[int]()
    last_active: dict[str, int] = {}
    for name, bucket, count, vote_count in rows:
        timestamp = bucket * BUCKET_SECONDS
        days_ago = int(max(now - timestamp, 0) // SECONDS_PER_DAY)
        by_day[datetime.fromtimestamp(timestamp).date()] += count
        by_person[name] += count
        if days_ago < 7:
            last_week[name] += count
        votes_by_days_ago[days_ago] += vote_count
        last_active[name] = max(last_active.get(name, 0), timestamp)
    today = datetime.fromtimestamp(now).date()
    dates = [today - timedelta(days=days_ago) for days_ago in reversed(range(HISTORY_DAYS))]
    complete_days = min(max(votes_by_days_ago, default=0), HISTORY_DAYS)  # the oldest period is incomplete
    return AnnotationPace(
        [(day, by_day[day]) for day in dates],
        [
            PersonPace(name, count, last_week[name], datetime.fromtimestamp(last_active[name]))
            for name, count in by_person.most_common()
        ],
        [votes_by_days_ago[days_ago] for days_ago in range(complete_days)],
        {task: _mean_duration(seconds) for task, seconds in durations.items()},
    )


def _mean_duration(seconds: Sequence[float]) -> float:
    """Return the mean duration, capping each one at ten times the median to limit the effect of breaks.

    The median itself would ignore the items that really do take long.
    """
    cap = 10 * statistics.median(seconds)
    return statistics.fmean(min(duration, cap) for duration in seconds)


def estimate_seconds_left(found: AnnotationPace, left: Mapping[int, int]) -> float:
    """Estimate the working time for `left` more annotations per task. Return 0 if no durations are known."""
    default = statistics.fmean(found.seconds.values()) if found.seconds else 0.0
    return sum(count * found.seconds.get(task, default) for task, count in left.items())


def estimate_completion(recent: Sequence[int], left: int) -> CompletionEstimate | None:
    """Estimate the days until `left` more annotations are done, from recent daily counts.

    Return None if fewer than three days are known or all counts are zero.

    After d days there are m d +- t s sqrt(d + d^2 / n) annotations, where m and s are the mean and the standard
    deviation of the n known days, and +-t bounds the central 80% of Student's t distribution. The ends of the interval
    are the roots of the resulting quadratic equation in d.
    """
    count = len(recent)
    if count < 3 or not any(recent):
        return None
    from scipy.special import stdtrit  # slow to import, and the app starts without it

    mean = statistics.fmean(recent)
    noise = float(stdtrit(count - 1, 0.9)) ** 2 * statistics.variance(recent)
    a = mean**2 - noise / count
    b = 2 * mean * left + noise
    root = (b**2 - 4 * a * left**2) ** 0.5
    return CompletionEstimate(2 * left**2 / (b + root), (b + root) / (2 * a) if a > 0 else None)
