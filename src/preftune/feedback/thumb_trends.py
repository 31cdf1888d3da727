"""Shares of thumbs up with their intervals, by model and over time. They describe; verdicts come from `ab_test`."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from statistics import fmean
from typing import NamedTuple

from sqlalchemy import Engine, func, select

from preftune.feedback.retention import SECONDS_PER_DAY
from preftune.feedback.schema import exchanges
from preftune.statistics import Estimate, proportion_ci

TREND_DAYS = 28
MAX_PERIODS = 15
"""More periods would leave a small team only a few ratings in each."""
PERIOD_SECONDS = (3600, 6 * 3600, SECONDS_PER_DAY, 2 * SECONDS_PER_DAY)


class Thumb(NamedTuple):
    """A rating, at the time of its answer. Each anonymous rating has a user of its own."""

    model: str
    user: Hashable
    time: float
    is_up: bool


@dataclass(frozen=True)
class ThumbTrend:
    """Each model's share of thumbs up in consecutive periods."""

    starts: list[float]
    period_seconds: int
    rates: dict[str, dict[int, Estimate]]
    """By model, and by the index of each period in which it was rated."""


def load_thumbs(engine: Engine, since: float) -> list[Thumb]:
    """Return the ratings of the answers that were given after `since`, oldest first."""
    columns = (exchanges.c.id, exchanges.c.model, exchanges.c.end_user, exchanges.c.created, exchanges.c.rating)
    query = select(*columns).where(exchanges.c.updated >= since, exchanges.c.created >= since)
    with engine.connect() as connection:
        rows = connection.execute(query.where(exchanges.c.rating.is_not(None)).order_by(exchanges.c.created))
        return [Thumb(row.model, row.end_user or row.id, row.created, row.rating > 0) for row in rows]


def count_answers(engine: Engine, periods: Iterable[tuple[float, float]]) -> Counter[str]:
    """Return how many answers each model gave in these periods, each of which is a start and an end."""
    counts = Counter[str]()
    by_model = select(exchanges.c.model, func.count()).group_by(exchanges.c.model)
    with engine.connect() as connection:
        for start, end in periods:
            query = by_model.where(exchanges.c.stored >= start, exchanges.c.created.between(start, end))
            counts.update({model: count for model, count in connection.execute(query)})
    return counts


def estimate_liking(thumbs: Iterable[Thumb]) -> Estimate:
    """Return the share of thumbs up. Each user counts once, so that nobody can move it alone."""
    by_user: dict[Hashable, list[bool]] = defaultdict(list)
    for thumb in thumbs:
        by_user[thumb.user].append(thumb.is_up)
    return estimate_mean_liking(list(by_user.values()))


def estimate_mean_liking(thumbs_by_user: Sequence[Sequence[bool]]) -> Estimate:
    """Return the mean of the users' shares of thumbs up. Wilson's interval is conservative for shares in [0, 1]."""
    return proportion_ci(math.fsum(map(fmean, thumbs_by_user)), len(thumbs_by_user))


def compute_trend(thumbs: Sequence[Thumb], now: float) -> ThumbTrend:
    """Divide the time from the first of at least one thumb until `now` into periods, aligned with local midnight."""
    first = thumbs[0].time
    midnight = datetime.fromtimestamp(first).replace(hour=0, minute=0, second=0, microsecond=0).timestamp()
    fitting = (seconds for seconds in PERIOD_SECONDS if now - first <= seconds * (MAX_PERIODS - 1))
    period = next(fitting, PERIOD_SECONDS[-1])
    start = first - (first - midnight) % period
    starts = [start + period * number for number in range(int(max(0.0, now - start) // period) + 1)]
    grouped: dict[str, dict[int, list[Thumb]]] = defaultdict(lambda: defaultdict(list))
    for thumb in thumbs:
        grouped[thumb.model][max(0, bisect_right(starts, thumb.time) - 1)].append(thumb)
    rates = {}
    for model, by_period in grouped.items():
        rates[model] = {index: estimate_liking(group) for index, group in by_period.items()}
    return ThumbTrend(starts, period, rates)
