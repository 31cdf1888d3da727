"""The models behind the responses: their names, and what judgements say of them."""

from __future__ import annotations

import json
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from typing import Any, Self

import numpy as np
from sqlalchemy import Engine, func, select, update

from preftune.data.annotators import raw_agreement
from preftune.data.formats.identity import prompt_key
from preftune.data.records import FACTS, Example, Message
from preftune.errors import UserError
from preftune.evaluation.ratings import Ladder, ModelComparison, bradley_terry, holds_for_others, mean_scores
from preftune.evaluation.verdict import Verdict, best_model, ranked, verdict
from preftune.feedback.database import exclusive, log
from preftune.feedback.judgements import COUNTS, PRESENT, SAID, Judgement, counted
from preftune.feedback.kinds import measures, preferences
from preftune.feedback.progress import TaskProgress, task_progress
from preftune.feedback.schema import items, responses, tasks
from preftune.feedback.schema import judgements as stored
from preftune.language import t

EFFECT_RIDGE = 0.1
"""Penalty on the effects of length and side: without it, a few judgements would be explained by effects without bounds."""
NAMED = "named models"
"""The event after which responses say which models they are from."""


@dataclass(frozen=True, slots=True)
class ModelDuel:
    """Two models whose responses were compared with each other."""

    first: str
    second: str
    won: int
    """Judgements in which the first one was better."""
    tied: int
    lost: int
    rate: float
    """Win rate of the first, ties half a win for each, with its 95% interval."""
    low: float
    high: float
    verdict: Verdict
    holds_for_others: bool
    """Whether other people would prefer the same model, as far as `FEWEST` or more can show it."""
    better: float = 0.0
    """How often the first is better, and how often it is worse."""
    worse: float = 0.0


@dataclass(frozen=True, slots=True)
class Mean:
    """The mean of what people said about a model's responses, with its 95% interval, as if all had judged every model."""

    about: str
    """Ratings, the share of steps that are right, or the marked errors of a response."""
    attribute: str
    """Of ratings, else empty."""
    model: str
    """Empty where the responses do not say which model they are from."""
    value: float
    low: float
    high: float
    judgements: int
    is_best: bool = False
    """Whether it is better than every other model beyond chance."""


def duels(comparisons: Sequence[ModelComparison], order: Sequence[str]) -> list[ModelDuel]:
    """Every pair of models that was compared, in this order of the models."""
    place = {name: n for n, name in enumerate(order)}
    by_pair: dict[tuple[str, str], list[ModelComparison]] = defaultdict(list)
    for one in comparisons:
        first, second = sorted((one.first, one.second), key=place.__getitem__)
        by_pair[first, second].append(
            one if one.first == first else replace(one, outcome=1 - one.outcome, gap=-one.gap)
        )
    made = []
    for (first, second), said in sorted(by_pair.items(), key=lambda row: (place[row[0][0]], place[row[0][1]])):
        outcomes, prompts = [one.outcome for one in said], [one.prompt for one in said]
        found, share = verdict(outcomes, [one.gap for one in said], prompts, pairs=len(by_pair)), 1 / len(said)
        won, tied, lost = (outcomes.count(value) for value in (1, 0.5, 0))
        others = holds_for_others(outcomes, [one.annotator for one in said], prompts)
        rate = found.share.value, found.share.low, found.share.high
        made.append(ModelDuel(first, second, won, tied, lost, *rate, found, others, won * share, lost * share))
    return made


@dataclass(frozen=True)
class Ranking:
    """All models in their order, and at most one of them that stands out."""

    ladder: Ladder | None = None
    duels: Sequence[ModelDuel] = ()
    best: str = ""
    """The model that people in general prefer."""
    favourite: str = ""
    """The model that these annotators prefer. Whether others do cannot be told."""
    favourite_for_length: str = ""
    """The model that these annotators prefer, but perhaps only because its answers are longer."""

    def called(self, name: Callable[[str], str]) -> Self:
        """The same ranking of the names that people read. Duels keep the stored ones, by which their votes are found."""
        ratings = [replace(one, model=name(one.model)) for one in self.ladder.ratings] if self.ladder else []
        first = name(self.best), name(self.favourite), name(self.favourite_for_length)
        ladder = self.ladder and replace(self.ladder, ratings=ratings)
        return replace(self, ladder=ladder, best=first[0], favourite=first[1], favourite_for_length=first[2])

    @property
    def names(self) -> str:
        """All models, the best first."""
        return t(", ").join(one.model for one in self.ladder.ratings) if self.ladder else ""

    @property
    def sentence(self) -> str:
        """Whose answers people prefer."""
        return best_model(self.ladder, self.favourite, self.favourite_for_length) if self.ladder else ""


def groups(comparisons: Sequence[ModelComparison]) -> list[list[ModelComparison]]:
    """The comparisons of models that met each other, or the same others; the largest group first. Between groups nothing is known."""
    met: dict[str, frozenset[str]] = {}
    for one in comparisons:
        together = met.get(one.first, frozenset((one.first,))) | met.get(one.second, frozenset((one.second,)))
        met |= dict.fromkeys(together, together)
    found: dict[frozenset[str], list[ModelComparison]] = defaultdict(list)
    for one in comparisons:
        found[met[one.first]].append(one)
    return sorted(found.values(), key=len, reverse=True)


def ranking(comparisons: Sequence[ModelComparison]) -> Ranking:
    """The order of the models, by the verdicts on all pairs of them. Without comparisons there is none."""
    if not comparisons:
        return Ranking()
    rated = _rated(comparisons)
    fought = duels(comparisons, [one.model for one in rated.ratings])
    verdicts = {(one.first, one.second): one.verdict for one in fought}
    ladder = ranked(rated, verdicts)
    if first := _first(ladder):
        of_all = all(one.holds_for_others for one in fought if first in (one.first, one.second))
        return Ranking(ladder, fought, best=first) if of_all else Ranking(ladder, fought, favourite=first)
    return Ranking(ladder, fought, favourite_for_length=_first(ranked(rated, verdicts, by_length=True)))


def _first(ladder: Ladder) -> str:
    """The model that is better than all others; empty where there is none."""
    return next((one.model for one in ladder.ratings if one.worst_rank == 1), "")


def _rated(comparisons: Sequence[ModelComparison]) -> Ladder:
    """Ratings, corrected for a preference for long answers where there is one: who writes less and wins needs no excuse."""
    corrected = bradley_terry(comparisons, effect_ridge=EFFECT_RIDGE)
    if next(effect.value for effect in corrected.effects if effect.name == "longer") > 0:
        return corrected
    equally_long = [replace(one, effects={**one.effects, "longer": 0.0}) for one in comparisons]
    return replace(corrected, ratings=bradley_terry(equally_long, effect_ridge=EFFECT_RIDGE).ratings)


def means(judgements: Sequence[Judgement]) -> list[Mean]:
    """The means of all that people said in numbers, by attribute, the best model first."""
    said: dict[tuple[str, str], list[tuple[float, str, str, int]]] = defaultdict(list)
    asked = questions(judgements)
    for one in judgements:
        for about, attribute, part, value in measures(one.kind, one.value):
            if about != "preferences":
                number = part if about == "ratings" and isinstance(part, int) else 0
                value = float(value == 1) if about == "steps" else value
                said[about, attribute].append((value, one.models[number] or "", one.annotator, one.item_id))
    made = []
    for (about, attribute), rows in said.items():
        values, models, annotators, judged = zip(*rows, strict=True)
        sign = -1 if about == "marked errors" else 1
        estimates = mean_scores(values, models, annotators, [asked[item] for item in judged], sign)
        count = Counter(model for model, _, _ in {row[1:] for row in rows})
        best = sorted(estimates, key=lambda model: -sign * estimates[model].value)
        made += [
            Mean(about, attribute, model, *estimates[model][:3], count[model], estimates[model].is_best)
            for model in best
        ]
    return made


def questions(judgements: Sequence[Judgement]) -> dict[int, Hashable]:
    """By item, the question that it asks: judgements of one question resemble each other, also where several items ask it, as for each
    pair of three models. Where items have no prompt, or all have the same, each is a question of its own.
    """
    as_text = lambda prompt: prompt if isinstance(prompt, str) else json.dumps(prompt, sort_keys=True)
    prompts = {number: as_text(item.prompt) for number, item in {one.item_id: one.item for one in judgements}.items()}
    differ = len(set(prompts.values())) > 1
    return {n: prompt if differ and prompt else n for n, prompt in prompts.items()}


def battles(judgements: Sequence[Judgement]) -> list[ModelComparison]:
    """Comparisons of models: each judged pair of two responses whose models are known and differ.

    `first on screen` is 1 where the first model's response stood before the other's, else -1; `longer` is the log-ratio of their lengths.
    """
    made, asked = [], questions(judgements)
    for one in judgements:
        models, texts = one.models, one.texts
        for i, j, outcome in preferences(one.kind, one.value):
            first, second = models[i], models[j]
            if first is None or second is None or first == second:
                continue
            effects = {"longer": math.log((len(texts[i]) + 1) / (len(texts[j]) + 1))}
            if one.shown:
                effects["first on screen"] = 1.0 if one.shown.index(i) < one.shown.index(j) else -1.0
            gap = len(texts[i]) - len(texts[j])
            made.append(ModelComparison(first, second, outcome, one.annotator, asked[one.item_id], effects, gap))
    return made


@dataclass(frozen=True, slots=True)
class Unnamed:
    """A task without names of models, and how the responses of its first item begin."""

    task: int
    name: str
    texts: Sequence[str]


def unnamed(engine: Engine, task: int | None = None) -> list[Unnamed]:
    """The tasks in which no response names its model; of one task if it is given."""
    query = (
        select(tasks.c.id, tasks.c.name, func.min(items.c.id).label("first"))
        .join(items)
        .join(responses)
        .where(PRESENT, tasks.c.id == task if task else tasks.c.id > 0)
        .group_by(tasks.c.id, tasks.c.name)
        .having(func.count(responses.c.model) == 0)
        .order_by(tasks.c.id)
    )
    beginning = select(func.substr(responses.c.text, 1, 100)).order_by(responses.c.number)
    with engine.connect() as connection:
        found = connection.execute(query).all()
        return [
            Unnamed(row.id, row.name, connection.scalars(beginning.where(responses.c.item == row.first)).all())
            for row in found
        ]


def set_models(engine: Engine, task: int, names: Sequence[str], by: int | None) -> None:
    """Name the model of the first response of each item, of the second and so on. A response that has a name keeps it.

    Raises UserError where a name is missing.
    """
    names = [" ".join(name.split())[:200] for name in names]
    if not names or not all(names):
        raise UserError("a model has no name yet", where="models", fix="Write a name for each answer.")
    of_task = select(items.c.id).where(items.c.task == task)
    with exclusive(engine) as connection:
        for number, name in enumerate(names):
            same = (responses.c.item.in_(of_task), responses.c.number == number, responses.c.model.is_(None))
            connection.execute(update(responses).where(*same).values(model=name))
        log(connection, by, NAMED, {"task": task, "models": names})


@dataclass(frozen=True)
class Votes:
    """The votes on one model's answers against another's, by question."""

    task: TaskProgress
    by_question: dict[str, list[float]] = field(default_factory=dict)
    """1 where the first model's answer is better, 0 where the other one is, 0.5 for a tie. `record` of the items names the question."""
    people: int = 0
    both_bad: Counter[str] = field(default_factory=Counter)
    """How many called both answers bad, by question. These are ties too."""
    agreement: float = float("nan")
    """How often two people say the same of one question; NaN where no two judged the same."""
    holds_for_others: bool = False
    """Whether other people would prefer the same model, as far as `FEWEST` or more can show it."""
    invented: Mapping[str, Set[str]] = field(default_factory=dict)
    """By question with facts before it, the models in whose answer somebody marked something that is not there."""

    @property
    def count(self) -> int:
        """All votes."""
        return sum(map(len, self.by_question.values()))


def votes(engine: Engine, task: str, first: str) -> Votes | None:
    """The votes in the task of this name, for the model `first`; None where there is no such task."""
    progress = next((one for one in task_progress(engine) if one.name == task), None)
    if progress is None:
        return None
    said, _ = counted(engine, task)
    by_question: dict[str, list[float]] = defaultdict(list)
    outcomes, people, questions, both_bad = list[float](), list[str](), list[str](), Counter[str]()
    invented = dict[str, set[str]]()
    for one in said:
        if one.kind == "pair" and not one.is_verdict and first in one.models:
            ((_, _, outcome),) = preferences(one.kind, one.value)
            questions.append(str(one.item.meta.get("record", one.item_id)))
            outcomes.append(outcome if one.models[0] == first else 1 - outcome)
            by_question[questions[-1]].append(outcomes[-1])
            people.append(one.annotator)
            both_bad[questions[-1]] += bool(one.value.get("both_bad"))
            if has_facts(one.item.prompt):
                marked = (one.models[number] or "" for number in one.value.get("invented", ()))
                invented.setdefault(questions[-1], set()).update(marked)
    most = max(map(len, by_question.values()), default=0)
    table = [[*row, *[np.nan] * (most - len(row))] for row in by_question.values()]
    agreement = raw_agreement(table) if most > 1 else float("nan")
    others = holds_for_others(outcomes, people, questions)
    return Votes(progress, dict(by_question), len(set(people)), both_bad, agreement, others, invented)


def comments(engine: Engine) -> dict[str, list[str]]:
    """What people said in words of answers to a question, by its `key_of`."""
    said = select(items.c.prompt, stored.c.comment).select_from(SAID).where(COUNTS, stored.c.comment.is_not(None))
    found = defaultdict[str, list[str]](list)
    with engine.connect() as connection:
        for prompt, comment in connection.execute(said.order_by(stored.c.id)):
            found[key_of(prompt)].append(comment)
    return found


def answers_in(engine: Engine, task: int) -> set[tuple[str, str]]:
    """The answers in a task, each behind the `key_of` its question."""
    there = (
        select(items.c.prompt, responses.c.text).join(responses).where(items.c.task == task, items.c.removed.is_(None))
    )
    with engine.connect() as connection:
        return {(key_of(prompt), text) for prompt, text in connection.execute(there)}


def has_facts(prompt: Any) -> bool:
    """Whether facts stand before a question, as JSON."""
    return not isinstance(prompt, str) and bool(prompt) and FACTS in prompt[0]


def key_of(prompt: Any) -> str:
    """What a text and turns with `role` and `content` have in common if they ask the same."""
    told = lambda turn: {FACTS: turn[FACTS]} if FACTS in turn else {}
    turns = (
        prompt
        if isinstance(prompt, str)
        else tuple(Message(turn["role"], turn["content"], told(turn)) for turn in prompt)
    )
    return prompt_key(Example(turns, ()))
