"""The A/B test of a candidate: whose thumbs count, what they show, and what is still needed.

A user counts once, in the first period of constant share in which they rated an answer. Ratings without a user id never
count, and what a reviewer does in the inbox makes no difference.
"""

from __future__ import annotations

import math
import time
from bisect import bisect_right
from collections import Counter
from dataclasses import dataclass

from sqlalchemy import Engine, func, select

from preftune.data.records import Response
from preftune.evaluation.verdict import NEGLIGIBLE_DIFFERENCE
from preftune.evaluation.verdict.two_arms import ArmVerdict, compare_arms
from preftune.feedback.deployments import DeployedModel
from preftune.feedback.retention import SECONDS_PER_DAY, get_retention_days
from preftune.feedback.round_status import Advice
from preftune.feedback.schema import exchanges
from preftune.judges.behavior import BehaviorChange, compare_profiles, profile_answers
from preftune.language import plural, t

RATINGS_PER_USER = 5
"""A user's score is the share of thumbs up among this many first ratings."""
USERS_PER_STRATUM = 50
"""Users are compared with those who arrived next to them, in groups of this size. That costs 2% of the information."""
MAX_PROFILED_ANSWERS = 500
EVEN_SHARE = 0.5
FORECAST_DAYS = 3
"""The number of new users per day is estimated from this many recent days."""


@dataclass(slots=True)
class Rater:
    """A user in the A/B test."""

    model: str
    period: int
    arrived: float
    thumbs: list[bool]


@dataclass(frozen=True)
class ABTest:
    """The state of a candidate's A/B test."""

    verdict: ArmVerdict
    raters: list[Rater]


def evaluate_ab_test(
    engine: Engine, live: DeployedModel, candidate: DeployedModel, *, end: float | None = None, now: float | None = None
) -> ABTest | None:
    """Return the test's state, or None if the candidate never had traffic.

    `end` is the time at which the test was planned to end. After it, an open test gets its final analysis.
    """
    if not any(share for _, share in candidate.share_history):
        return None
    now = now or time.time()
    raters = _load_raters(engine, live, candidate, now, until=now)
    verdict = _compare_raters(raters, candidate, final=False)
    if verdict.state == "open" and end is not None and end <= now:
        raters = _load_raters(engine, live, candidate, now, until=end)
        verdict = _compare_raters(raters, candidate, final=True)
    return ABTest(verdict, raters)


def _load_raters(
    engine: Engine, live: DeployedModel, candidate: DeployedModel, now: float, until: float
) -> list[Rater]:
    """Return the users who rated an answer while the candidate had traffic, in order of arrival."""
    starts, shares = zip(*candidate.share_history, strict=True)
    # Past the retention period, only the exchanges that a reviewer kept are left, which are no fair sample.
    oldest = now - get_retention_days(engine) * SECONDS_PER_DAY
    query = (
        select(exchanges.c.end_user, exchanges.c.model, exchanges.c.created, exchanges.c.rating)
        .where(exchanges.c.updated >= starts[0], exchanges.c.created.between(starts[0], until))
        .where(exchanges.c.stored >= oldest, exchanges.c.rating.is_not(None), exchanges.c.end_user.is_not(None))
        .order_by(exchanges.c.created, exchanges.c.id)
    )
    with engine.connect() as connection:
        rows = connection.execute(query).all()
    raters: dict[str, Rater] = {}
    for user, model, created, rating in rows:
        period = bisect_right(starts, created) - 1
        if not shares[period] or model not in (live.name, candidate.name):
            continue
        rater = raters.get(user)
        if rater is None:
            rater = raters[user] = Rater(model, period, created, [])
        # A new share moves users from one arm to the other. Later thumbs would therefore count in only one of them.
        if rater.period == period and rater.model == model and len(rater.thumbs) < RATINGS_PER_USER:
            rater.thumbs.append(rating > 0)
    return list(raters.values())


def _compare_raters(raters: list[Rater], candidate: DeployedModel, *, final: bool) -> ArmVerdict:
    arrivals = Counter[int]()
    numbers: dict[tuple[int, int], int] = {}
    strata = []
    for rater in raters:
        group = (rater.period, arrivals[rater.period] // USERS_PER_STRATUM)
        arrivals[rater.period] += 1
        strata.append(numbers.setdefault(group, len(numbers)))
    scores = [sum(rater.thumbs) / len(rater.thumbs) for rater in raters]
    return compare_arms(scores, [rater.model == candidate.name for rater in raters], strata, final=final)


def compare_logged_answers(engine: Engine, live: DeployedModel, candidate: DeployedModel) -> tuple[BehaviorChange, ...]:
    """Return where the answers that each model's users got clearly differ in refusals or degeneration."""
    start = next(start for start, share in candidate.share_history if share)
    profiles = []
    for model in (candidate, live):
        each_users_newest = (
            select(func.max(exchanges.c.id))
            .where(exchanges.c.model == model.name, exchanges.c.created >= start, exchanges.c.end_user.is_not(None))
            .group_by(exchanges.c.end_user)
        )
        query = select(exchanges).where(exchanges.c.id.in_(each_users_newest)).order_by(exchanges.c.id.desc())
        with engine.connect() as connection:
            rows = connection.execute(query.limit(MAX_PROFILED_ANSWERS)).all()
        answers = [Response(row.answer, finished=row.finished) for row in rows]
        questions = [row.question for row in rows]
        profiles.append(profile_answers(answers, questions, questions=questions))
    return compare_profiles(profiles[0], profiles[1], paired=False)


def describe_anonymous_ratings(engine: Engine, since: float = 0.0) -> str:
    """Warn of the ratings without a user id that were given after `since`. Empty if there are none."""
    is_anonymous = (exchanges.c.updated > since, exchanges.c.rating.is_not(None), exchanges.c.end_user.is_(None))
    with engine.connect() as connection:
        count = connection.scalar(select(func.count()).select_from(exchanges).where(*is_anonymous))
    if not count:
        return ""
    found = plural("{n} rating has no user id.", "{n} ratings have no user id.", count)
    effect = t(
        "Such ratings do not count in an A/B test, and are trained on without a cap. Send `user` with each chat."
    )
    return t("{text} {part}", found, effect)


def advise_ab_test(engine: Engine, candidate: DeployedModel, test: ABTest, end: float) -> Advice:
    """Say how many users and days the running test still needs, and which options collect them before its `end`."""
    now = time.time()
    days_left = max(0.0, end - now) / SECONDS_PER_DAY
    points = 100 * NEGLIGIBLE_DIFFERENCE
    users = test.verdict.estimate_users_needed(candidate.share)
    ending = plural(
        "The A/B test ends in {n} day, or earlier if the result is clear.",
        "The A/B test ends in {n} days, or earlier if the result is clear.",
        math.ceil(days_left),
    )
    if not users:
        return Advice([ending, t("It has enough users to detect a difference of {points:g} points then.", points)])
    text = "To detect a difference of {points:g} points, it needs ratings from about {n} more users in all."
    sentences = [ending, t(text, points, users)]
    per_day = _estimate_users_per_day(engine, candidate, test, now)
    if per_day is None:
        return Advice([*sentences, t("How long that takes will be known after a day of traffic.")])
    if not per_day:
        return Advice([*sentences, t("No new user has rated lately, so waiting will not decide it.")])
    days = math.ceil(users / per_day)
    one, several = (
        "At {rate:.1f} new users a day, that takes {n} day.",
        "At {rate:.1f} new users a day, that takes {n} days.",
    )
    sentences.append(plural(one, several, per_day, days))
    if users / per_day <= days_left:
        return Advice(sentences)
    remedy = _advise_larger_test(engine, candidate, test, per_day, days_left)
    return Advice([*sentences, *remedy.sentences], remedy.options)


def _advise_larger_test(
    engine: Engine, candidate: DeployedModel, test: ABTest, per_day: float, days_left: float
) -> Advice:
    days = math.ceil(test.verdict.estimate_users_needed(EVEN_SHARE) / per_day)
    total_days = math.ceil((time.time() - candidate.created) / SECONDS_PER_DAY + days)
    if total_days > get_retention_days(engine):
        return Advice([t("Conversations expire before then, so only a larger difference can be found this way.")])
    options = []
    if candidate.share != EVEN_SHARE:
        options += ["--share", f"{EVEN_SHARE:g}"]
    if days > days_left:
        options += ["--max-days", str(total_days)]
    sentence = plural(
        "To get there in {n} day, start the round with `{options}`, also in cron.",
        "To get there in {n} days, start the round with `{options}`, also in cron.",
        days,
        " ".join(options),
    )
    return Advice([sentence], options)


def _estimate_users_per_day(engine: Engine, candidate: DeployedModel, test: ABTest, now: float) -> float | None:
    """Return how many users a day rate for the first time, or None with less than a day of ratings."""
    recently = now - FORECAST_DAYS * SECONDS_PER_DAY
    since = max(recently, candidate.share_history[-1][0])
    if now - since >= SECONDS_PER_DAY:
        return sum(rater.arrived >= since for rater in test.raters) * SECONDS_PER_DAY / (now - since)
    # The test is too young to tell, so take the project's users who rated for the first time lately.
    first_ratings = (
        select(func.min(exchanges.c.created))
        .where(exchanges.c.rating.is_not(None), exchanges.c.end_user.is_not(None))
        .group_by(exchanges.c.end_user)
    )
    with engine.connect() as connection:
        arrivals = connection.scalars(first_ratings).all()
    since = max(recently, min(arrivals, default=now))
    if now - since < SECONDS_PER_DAY:
        return None
    return float(sum(arrived >= since for arrived in arrivals) * SECONDS_PER_DAY / (now - since))
