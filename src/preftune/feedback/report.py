"""What judgements say, and how far they can be trusted: agreement, annotators, models, what else moved the votes."""

from __future__ import annotations

import hashlib
import json
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence, Set
from dataclasses import asdict, dataclass, field, replace
from itertools import combinations
from statistics import median
from typing import Any, Self

import numpy as np
from pydantic import TypeAdapter, ValidationError
from sqlalchemy import Engine, func, select

from preftune import __version__
from preftune.data.annotators import alpha_of, alpha_of_moments, item_coincidences, item_moments, raw_agreement
from preftune.evaluation.ratings import Floats
from preftune.feedback.database import set_setting, setting, snapshot
from preftune.feedback.export import reliabilities, with_majority
from preftune.feedback.judgements import COUNTS, SAID, Judgement, counted
from preftune.feedback.kinds import measures
from preftune.feedback.models import NAMED, Mean, Ranking, battles, groups, means, questions, ranking
from preftune.feedback.person_tasks import fails, quiz_sizes, standings
from preftune.feedback.queue import APART, disputed
from preftune.feedback.schema import events, items, judgements, persons, tasks

ROUNDS = 1000
"""Resamples of items behind the interval of alpha."""
UNNAMED = "Responses without a model's name are left out where models are compared. Name them on the page Results."
SHARED = 5
"""Items that two annotators must both have judged, to say how often they contradict each other."""
MOST = 2 / 3
"""Who made a larger share of the judgements leaves little to say about others."""
Said = Mapping[tuple[str, str], Mapping[tuple[int, Hashable], Mapping[str, float]]]
"""What annotators said in numbers: by what it is about and the attribute, by the part of an item, by annotator."""
NAME = "results"
"""Of the setting that holds them."""


@dataclass(frozen=True, slots=True)
class AnnotatorAgreement:
    """How far annotators agree on one kind of judgement."""

    about: str
    """Preferences, ratings, steps, or marked errors: how much text was marked, each error with its weight."""
    attribute: str
    """Of ratings, else empty."""
    items: int
    """Pairs, responses or steps that two or more annotators judged."""
    raw: float
    """How often two annotators say the same."""
    alpha: float
    """Krippendorff's alpha (preferences: ordinal, all others: interval): 1 is full agreement, 0 what chance gives."""
    low: float
    high: float

    @property
    def has_alpha(self) -> bool:
        """Alpha is not defined where everybody says the same of everything: chance gives that too."""
        return not np.isnan(self.alpha)


@dataclass(frozen=True, slots=True)
class Annotator:
    """One annotator's share in the work, and what is odd about it."""

    name: str
    judgements: int
    reliability: float
    """The weight of their votes, 0 to 1; 0.5 where nothing is known of them."""
    researcher: float | None
    """Mean agreement with the researcher on gold items; None without any."""
    seconds: float | None
    flags: tuple[str, ...]
    with_others: float | None = None
    """How often they vote with the majority of the others; None where no vote can be compared."""


@dataclass(frozen=True, slots=True)
class Disputes:
    """Items on which annotators disagree: how many an adjudicator has decided, and how many wait."""

    decided: int
    waiting: int
    items: Sequence[int] = ()
    """Those that wait."""


@dataclass(frozen=True, slots=True)
class Contradictions:
    """How often two annotators contradict each other: one prefers the first response and one the second, a step is right and wrong, or
    ratings differ by two points."""

    first: str
    second: str
    items: int
    """Items that both judged."""
    contradicted: int

    @property
    def share(self) -> float:
        """Of the items that both judged."""
        return self.contradicted / self.items


@dataclass(frozen=True, kw_only=True)
class ProjectReport(Ranking):
    """Everything that the judgements of a project say."""

    judgements: int
    unused: Mapping[str, int]
    agreements: Sequence[AnnotatorAgreement]
    annotators: Sequence[Annotator]
    disputes: Disputes | None = None
    win_rates: Sequence[Any] = ()
    """Empty: earlier releases corrected those of one task here, and programs may read them."""
    notes: Sequence[str] = field(default_factory=tuple)
    means: Sequence[Mean] = ()
    contradictions: Sequence[Contradictions] = ()
    """Of two annotators each, those who differ most first."""
    groups: Sequence[Ranking] = ()
    """Where some models never met others: a ranking of each group."""

    def called(self, name: Callable[[str], str]) -> Self:
        """See `Ranking`. Means keep the stored names too."""
        return replace(super().called(name), groups=[one.called(name) for one in self.groups])

    @property
    def rankings(self) -> Sequence[Ranking]:
        """One for each group of models that were compared with each other."""
        return self.groups or ((self,) if self.ladder else ())

    @property
    def mostly_by(self) -> tuple[str, float] | None:
        """Who made most of the judgements, and their share, where others judged too: how far others differ is hardly known."""
        most = max(self.annotators, key=lambda one: one.judgements, default=None)
        if most is None or not MOST * self.judgements < most.judgements < self.judgements:
            return None
        return most.name, most.judgements / self.judgements

    def to_json(self) -> dict[str, Any]:
        """As plain data; a figure that is not defined is null."""
        from preftune.statistics import as_json  # slow to import

        found: dict[str, Any] = as_json(asdict(self))
        return found


def report(engine: Engine, task: str | None = None) -> ProjectReport:
    """The report of a project, or of one of its tasks."""
    judged, unused = counted(engine, task)
    of_items = {one.item_id for one in judged}
    checked, differ = defaultdict[str, list[float]](list), set[str]()
    with engine.connect() as connection:
        waiting = tuple(item for item in disputed(connection) if item in of_items)
        asked = connection.execute(
            select(tasks).where(tasks.c.name == task if task else tasks.c.removed.is_(None))
        ).all()
        names = dict(connection.execute(select(persons.c.id, persons.c.name)).all())
        sizes = quiz_sizes(connection)
        for (person, of_task), shares in standings(connection).items():
            if of_task in {row.id for row in asked}:
                checked[names[person]] += shares
                differ |= {names[person]} if fails(shares, sizes[of_task]) else set()
    votes = _by_scale(
        [one for one in judged if not one.is_verdict],
        {row.name: row.options.get("scale", 5) for row in asked if row.options.get("attributes")},
    )
    return replace(
        report_of(votes, unused, checked, differ), disputes=Disputes(len(judged) - len(votes), len(waiting), waiting)
    )


def _by_scale(votes: Sequence[Judgement], scales: Mapping[str, int]) -> Sequence[Judgement]:
    """The votes with the scale in the names of what was rated, where tasks have several: 4 of 5 points and 4 of 10 have no mean."""
    if len(set(scales.values())) < 2:
        return votes
    named = lambda one: [
        {f"{name} (1-{scales[one.task]})": value for name, value in scores.items()} for scores in one.value["scores"]
    ]
    return [one._replace(value={**one.value, "scores": named(one)}) if "scores" in one.value else one for one in votes]


def report_of(
    votes: Sequence[Judgement],
    unused: Counter[str],
    checked: Mapping[str, Sequence[float]] | None = None,
    differ: Set[str] = frozenset(),
) -> ProjectReport:
    """The report of these votes; `checked` has each annotator's agreement with the researcher on gold items, `differ` those who
    do not pass them.
    """
    fought = battles(votes)
    compared = [{*one.models} - {None} for one in votes if one.kind in ("pair", "rank")]
    judged = Counter(name for names in compared if len(names) > 1 for name in names)
    apart = groups(fought)
    said, asked, notes = _said(votes), questions(votes), []
    if any(None in one.models for one in votes):
        notes.append(UNNAMED)
    return ProjectReport(
        **vars(_counted(ranking(fought), judged)),
        judgements=len(votes),
        unused=dict(unused),
        notes=tuple(notes),
        means=means(votes),
        agreements=[_agreement(*key, shared, asked) for key, shared in said.items()],
        contradictions=_contradictions(said),
        annotators=_annotators(votes, checked or {}, differ),
        groups=[_counted(ranking(one), judged) for one in apart] if len(apart) > 1 else (),
    )


def _counted(found: Ranking, judged: Mapping[str | None, int]) -> Ranking:
    """With how often each model was judged: a ranking of several is one judgement, however many pairs of them it compares."""
    if found.ladder is None:
        return found
    ratings = [replace(one, judgements=judged[one.model]) for one in found.ladder.ratings]
    return replace(found, ladder=replace(found.ladder, ratings=ratings))


def _said(votes: Sequence[Judgement]) -> Said:
    """What two or more annotators said of the same."""
    said: dict[tuple[str, str], dict[tuple[int, Hashable], dict[str, float]]] = defaultdict(lambda: defaultdict(dict))
    for one in votes:
        for about, attribute, part, value in measures(one.kind, one.value):
            said[about, attribute][one.item_id, part][one.annotator] = value
    shared = {key: {part: given for part, given in by_part.items() if len(given) > 1} for key, by_part in said.items()}
    return {key: by_part for key, by_part in shared.items() if by_part}


def _contradictions(said: Said) -> list[Contradictions]:
    items: dict[tuple[str, str], set[int]] = defaultdict(set)
    contradicted: dict[tuple[str, str], set[int]] = defaultdict(set)
    for (about, _), by_part in said.items():
        if about in APART:
            for (item, _), given in by_part.items():
                for pair in combinations(sorted(given), 2):
                    items[pair].add(item)
                    if abs(given[pair[0]] - given[pair[1]]) >= APART[about]:
                        contradicted[pair].add(item)
    found = [
        Contradictions(*pair, len(shared), len(contradicted[pair]))
        for pair, shared in items.items()
        if len(shared) >= SHARED
    ]
    return sorted(found, key=lambda one: (-one.share, -one.items, one.first, one.second))[:50]


def _agreement(
    about: str,
    attribute: str,
    shared: Mapping[tuple[int, Hashable], Mapping[str, float]],
    asked: Mapping[int, Hashable],
    seed: int = 0,
) -> AnnotatorAgreement:
    """Agreement on parts of items with their values by annotator, with a bootstrap interval over the questions that the items ask."""
    names = {name: at for at, name in enumerate(sorted({name for given in shared.values() for name in given}))}
    table = np.full((len(shared), len(names)), np.nan)
    for row, given in enumerate(shared.values()):
        for name, value in given.items():
            table[row, names[name]] = value
    if about == "preferences":
        # Which response of an item is the first means nothing, so each item counts both ways.
        values, both = item_coincidences(np.concatenate([table, 1 - table]))
        each = (both[: len(table)] + both[len(table) :]).reshape(len(table), -1)
        alphas_of = lambda sums: np.array([alpha_of(one.reshape(len(values), -1), values, "ordinal") for one in sums])
    else:
        each, alphas_of = item_moments(table), alpha_of_moments
    numbers: dict[Hashable, int] = {}
    question = [numbers.setdefault(asked[item], len(numbers)) for item, _ in shared]
    by_question = np.zeros((len(numbers), each.shape[1]))
    np.add.at(by_question, question, each)
    (alpha,) = alphas_of(each.sum(0)[None])
    low, high = _interval(alphas_of(_resampled(by_question, np.random.default_rng(seed))), len(numbers))
    return AnnotatorAgreement(about, attribute, len(table), raw_agreement(table), float(alpha), low, high)


def _interval(resampled: Floats, questions: int) -> tuple[float, float]:
    """The 95% interval; NaN where all resamples say the same, as with one question: they cannot show how questions differ."""
    from preftune.statistics import expanded_percentiles  # slow to import

    defined = resampled[np.isfinite(resampled)]
    return (
        expanded_percentiles(defined, questions, 0.95) if defined.size and np.ptp(defined) > 1e-9 else (np.nan, np.nan)
    )


def _resampled(each: Floats, rng: np.random.Generator) -> Floats:
    """[ROUNDS, columns] sums over questions that are drawn with replacement. Equal rows are drawn together: few differ."""
    kinds, counts = np.unique(each, axis=0, return_counts=True)
    sums: Floats = rng.multinomial(len(each), counts / len(each), size=ROUNDS) @ kinds
    return sums


def _annotators(
    votes: Sequence[Judgement], checked: Mapping[str, Sequence[float]], differ: Set[str]
) -> list[Annotator]:
    agreed, paces = with_majority(votes), _paces(votes)
    reliability = reliabilities(agreed)
    by_name: dict[str, list[Judgement]] = defaultdict(list)
    for one in votes:
        by_name[one.annotator].append(one)
    made = []
    for name in by_name.keys() | checked.keys():
        mine, flags = by_name.get(name, []), []
        if name in differ:
            flags.append("often differs from the researcher")
        if paces.get(name, 1.0) < 1 / 3:
            flags.append("much faster than the others")
        if len(agreed.get(name, ())) >= 10 and reliability[name] < 0.2:
            flags.append("rarely agrees with the others")
        places = Counter(
            one.shown.index(one.value["winner"]) for one in mine if one.shown and one.value.get("winner") is not None
        )
        if sum(places.values()) >= 20 and max(places.values()) > 0.85 * sum(places.values()):
            flags.append("nearly always chooses the same side")
        researcher = float(np.mean(checked[name])) if checked.get(name) else None
        seconds = median(times) if (times := [one.seconds for one in mine if one.seconds]) else None
        with_others = float(np.mean(agreed[name])) if agreed.get(name) else None
        made.append(Annotator(name, len(mine), reliability[name], researcher, seconds, tuple(flags), with_others))
    return sorted(made, key=lambda one: (-one.judgements, one.name))


def _paces(votes: Sequence[Judgement]) -> dict[str, float]:
    """By annotator: the time that they usually take, as a share of what people take in the same task."""
    times: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for one in votes:
        if one.seconds:
            times[one.task][one.annotator].append(one.seconds)
    usual = {task: median(map(median, by_name.values())) for task, by_name in times.items()}
    shares: dict[str, list[float]] = defaultdict(list)
    for task, by_name in times.items():
        for name, taken in by_name.items():
            shares[name] += [seconds / usual[task] for seconds in taken]
    return {name: median(mine) for name, mine in shares.items()}


@dataclass(frozen=True)
class Results:
    """The report of a project, and of each of its tasks if it has several."""

    computed: float
    state: str
    """Of the project when they were computed, as `state_of` gives it."""
    report: ProjectReport
    tasks: Mapping[int, ProjectReport]


def state_of(engine: Engine) -> str:
    """Changes whenever the results may change."""
    with engine.connect() as connection:
        parts: list[object] = [
            __version__,
            connection.execute(select(func.max(judgements.c.id))).all(),
            connection.execute(
                select(func.sum(items.c.done), func.count(items.c.removed), func.sum(items.c.removed))
            ).all(),
            connection.execute(
                select(tasks.c.id, tasks.c.name, tasks.c.overlap, tasks.c.options, tasks.c.removed).order_by(tasks.c.id)
            ).all(),
            connection.execute(select(persons.c.id, persons.c.name, persons.c.disabled).order_by(persons.c.id)).all(),
            connection.scalar(select(func.max(events.c.id)).where(events.c.what == NAMED)),
        ]
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]


def stored(engine: Engine) -> Results | None:
    """The results that were computed last; None where there are none, or another version of Preftune stored them."""
    text = setting(engine, NAME)
    try:
        return None if text is None else TypeAdapter(Results).validate_python(json.loads(text))
    except ValidationError:
        return None


def compute(engine: Engine) -> Results:
    """Compute the results and keep them."""
    copy = snapshot(engine)
    with copy.connect() as connection:
        found = connection.execute(
            select(tasks.c.id, tasks.c.name).select_from(SAID).where(COUNTS).distinct().order_by(tasks.c.id)
        ).all()
    by_task = {task: report(copy, name) for task, name in found} if len(found) > 1 else {}
    results = Results(time.time(), state_of(copy), report(copy), by_task)
    if copy is not engine:
        copy.dispose()
    set_setting(engine, NAME, json.dumps(asdict(results)))
    return results
