"""Annotation quality report: inter-annotator agreement (Krippendorff's alpha), annotator statistics, model ranking."""

from __future__ import annotations

import hashlib
import json
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence, Set
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from itertools import combinations
from statistics import median
from typing import Any, Self

import numpy as np
from pydantic import TypeAdapter, ValidationError
from sqlalchemy import Engine, func, select

from preftune import __version__
from preftune.data.annotators import (
    alpha_from_coincidences,
    alpha_from_moments,
    compute_item_coincidences,
    compute_item_moments,
    compute_raw_agreement,
)
from preftune.evaluation.ratings import Floats
from preftune.feedback.annotation_rows import ANNOTATION_JOIN, IS_COUNTED, Annotation, load_valid_annotations
from preftune.feedback.database import get_setting, set_setting, snapshot_database
from preftune.feedback.export import compute_majority_agreement, compute_reliability_weights
from preftune.feedback.kinds import iter_comparable_values
from preftune.feedback.models import (
    MODELS_NAMED_EVENT,
    ModelMean,
    ModelRanking,
    compute_model_means,
    extract_model_comparisons,
    map_items_to_prompts,
    rank_models,
    split_connected_components,
)
from preftune.feedback.person_tasks import count_gold_items, fails_screening, load_gold_agreements
from preftune.feedback.queue import DISAGREEMENT_THRESHOLDS, find_disputed_items
from preftune.feedback.schema import events, items, judgements, persons, tasks

BOOTSTRAP_ROUNDS = 1000
"""Number of bootstrap resamples for the confidence interval of alpha."""
UNNAMED_MODELS_NOTE = (
    "Responses without a model's name are left out where models are compared. Name them on the page Results."
)
MIN_SHARED_ITEMS = 5
"""Number of items that two annotators must have in common for their contradiction rate to be reported."""
DOMINANT_SHARE = 2 / 3
"""If one annotator made more than this share of the annotations, little can be said about the others."""
LabelTable = Mapping[tuple[str, str], Mapping[tuple[int, Hashable], Mapping[str, float]]]
"""Numeric labels, keyed by (measure, attribute), then by (item, part of the item), then by annotator."""
RESULTS_SETTING = "results"
"""Name of the setting in which the computed results are cached."""


@dataclass(frozen=True, slots=True)
class AnnotatorAgreement:
    """Inter-annotator agreement on one measure."""

    about: str
    """The measure: preferences, ratings, thumbs, steps, or marked errors (the sum of the error spans' weights)."""
    attribute: str
    """The rated attribute; empty for other measures."""
    items: int
    """Number of pairs, responses or steps that two or more annotators labeled."""
    raw: float
    """How often two annotators give the same label."""
    alpha: float
    """Krippendorff's alpha (ordinal for preferences, otherwise interval): 1 is full agreement, 0 is chance level."""
    low: float
    high: float

    @property
    def has_alpha(self) -> bool:
        """Whether alpha is defined. It is not if all labels are the same, because chance agreement is then perfect."""
        return not np.isnan(self.alpha)


@dataclass(frozen=True, slots=True)
class AnnotatorStats:
    """One annotator's statistics and quality flags."""

    name: str
    judgements: int
    reliability: float
    """The weight of their votes, from 0 to 1; 0.5 without any evidence."""
    researcher: float | None
    """Mean agreement with the researcher on gold items; None without any."""
    seconds: float | None
    flags: tuple[str, ...]
    with_others: float | None = None
    """How often they vote with the majority of the others; None where no vote can be compared."""


@dataclass(frozen=True, slots=True)
class DisputeCounts:
    """Items on which annotators disagree: how many have been adjudicated, and how many are waiting."""

    decided: int
    waiting: int
    items: Sequence[int] = ()
    """Ids of the waiting items."""


@dataclass(frozen=True, slots=True)
class Contradictions:
    """How often two annotators contradict each other.

    A contradiction is an opposite preference, a step labeled both right and wrong, or ratings two points apart.
    """

    first: str
    second: str
    items: int
    """Number of items that both annotated."""
    contradicted: int

    @property
    def share(self) -> float:
        """The fraction of their common items on which they contradict each other."""
        return self.contradicted / self.items


@dataclass(frozen=True, kw_only=True)
class ProjectReport(ModelRanking):
    """All statistics computed from a project's annotations."""

    judgements: int
    unused: Mapping[str, int]
    agreements: Sequence[AnnotatorAgreement]
    annotators: Sequence[AnnotatorStats]
    disputes: DisputeCounts | None = None
    win_rates: Sequence[Any] = ()
    """Always empty. Older releases stored one task's corrected win rates here, and programs may read the field."""
    notes: Sequence[str] = field(default_factory=tuple)
    means: Sequence[ModelMean] = ()
    contradictions: Sequence[Contradictions] = ()
    """For pairs of annotators, highest contradiction rate first."""
    groups: Sequence[ModelRanking] = ()
    """If the comparison graph is disconnected, a ranking of each group of models."""

    def called(self, name: Callable[[str], str]) -> Self:
        """Return a copy with display names (see `ModelRanking`). The means keep the stored names too."""
        return replace(super().called(name), groups=[group.called(name) for group in self.groups])

    @property
    def rankings(self) -> Sequence[ModelRanking]:
        """One ranking for each group of models that were compared with each other."""
        if self.groups:
            return self.groups
        return (self,) if self.ladder else ()

    @property
    def mostly_by(self) -> tuple[str, float] | None:
        """The name and share of an annotator who made most, but not all, of the annotations.

        In that case little is known about how much other annotators differ.
        """
        top = max(self.annotators, key=lambda annotator: annotator.judgements, default=None)
        if top is None or not DOMINANT_SHARE * self.judgements < top.judgements < self.judgements:
            return None
        return top.name, top.judgements / self.judgements

    def to_json(self) -> dict[str, Any]:
        """Convert to plain data. Undefined metrics become null."""
        from preftune.statistics import replace_non_finite  # slow to import

        data: dict[str, Any] = replace_non_finite(asdict(self))
        return data


def build_project_report(engine: Engine, task: str | None = None) -> ProjectReport:
    """Build the report of a project, or of one of its tasks."""
    valid, unused = load_valid_annotations(engine, task)
    item_ids = {annotation.item_id for annotation in valid}
    gold_agreements = defaultdict[str, list[float]](list)
    failing = set[str]()
    is_selected = tasks.c.name == task if task else tasks.c.removed.is_(None)
    with engine.connect() as connection:
        waiting = tuple(item for item in find_disputed_items(connection) if item in item_ids)
        task_rows = connection.execute(select(tasks).where(is_selected)).all()
        task_ids = {row.id for row in task_rows}
        names = dict(connection.execute(select(persons.c.id, persons.c.name)).all())
        sizes = count_gold_items(connection)
        for (person, task_id), shares in load_gold_agreements(connection).items():
            if task_id in task_ids:
                gold_agreements[names[person]] += shares
                if fails_screening(shares, sizes[task_id]):
                    failing.add(names[person])
    scales = {row.name: row.options.get("scale", 5) for row in task_rows if row.options.get("attributes")}
    votes = _separate_scales([annotation for annotation in valid if not annotation.is_verdict], scales)
    disputes = DisputeCounts(len(valid) - len(votes), len(waiting), waiting)
    return replace(build_report_from_votes(votes, unused, gold_agreements, failing), disputes=disputes)


def _separate_scales(votes: Sequence[Annotation], scales: Mapping[str, int]) -> Sequence[Annotation]:
    """Append the scale to the attribute names if tasks use different scales: 4 of 5 and 4 of 10 cannot be averaged."""
    if len(set(scales.values())) < 2:
        return votes
    renamed = []
    for vote in votes:
        if "scores" not in vote.value:
            renamed.append(vote)
            continue
        all_scores = []
        for scores in vote.value["scores"]:
            all_scores.append({f"{name} (1-{scales[vote.task]})": value for name, value in scores.items()})
        renamed.append(vote._replace(value={**vote.value, "scores": all_scores}))
    return renamed


def build_report_from_votes(
    votes: Sequence[Annotation],
    unused: Counter[str],
    checked: Mapping[str, Sequence[float]] | None = None,
    differ: Set[str] = frozenset(),
) -> ProjectReport:
    """Build a report from votes.

    `checked` has each annotator's agreement with the researcher on gold items, and `differ` the annotators who fail.
    """
    comparisons = extract_model_comparisons(votes)
    compared_models = [set(vote.models) - {None} for vote in votes if vote.kind in ("pair", "rank")]
    votes_per_model = Counter[str | None]()
    for names in compared_models:
        if len(names) > 1:
            votes_per_model.update(names)
    components = split_connected_components(comparisons)
    labels = _collect_overlapping_labels(votes)
    prompt_keys = map_items_to_prompts(votes)
    notes = []
    if any(None in vote.models for vote in votes):
        notes.append(UNNAMED_MODELS_NOTE)
    result = ProjectReport(
        **vars(_with_annotation_counts(rank_models(comparisons), votes_per_model)),
        judgements=len(votes),
        unused=dict(unused),
        notes=tuple(notes),
        means=compute_model_means(votes),
        agreements=[_compute_agreement(*key, shared, prompt_keys) for key, shared in labels.items()],
        contradictions=_count_contradictions(labels),
        annotators=_compute_annotator_stats(votes, checked or {}, differ),
    )
    if len(components) > 1:
        return replace(
            result,
            groups=[_with_annotation_counts(rank_models(component), votes_per_model) for component in components],
        )
    return result


def _with_annotation_counts(model_ranking: ModelRanking, votes_per_model: Mapping[str | None, int]) -> ModelRanking:
    """Set each model's number of annotations. A ranking is one annotation, however many pairs it implies."""
    if model_ranking.ladder is None:
        return model_ranking
    ratings = [replace(rating, judgements=votes_per_model[rating.model]) for rating in model_ranking.ladder.ratings]
    return replace(model_ranking, ladder=replace(model_ranking.ladder, ratings=ratings))


def _collect_overlapping_labels(votes: Sequence[Annotation]) -> LabelTable:
    """Collect the labels of the item parts that two or more annotators labeled."""
    labels: dict[tuple[str, str], dict[tuple[int, Hashable], dict[str, float]]] = defaultdict(lambda: defaultdict(dict))
    for vote in votes:
        for measure, attribute, part, value in iter_comparable_values(vote.kind, vote.value):
            labels[measure, attribute][vote.item_id, part][vote.annotator] = value
    overlapping = {}
    for key, by_part in labels.items():
        shared = {part: by_annotator for part, by_annotator in by_part.items() if len(by_annotator) > 1}
        if shared:
            overlapping[key] = shared
    return overlapping


def _count_contradictions(labels: LabelTable) -> list[Contradictions]:
    common: dict[tuple[str, str], set[int]] = defaultdict(set)
    contradicted: dict[tuple[str, str], set[int]] = defaultdict(set)
    for (measure, _), by_part in labels.items():
        if measure not in DISAGREEMENT_THRESHOLDS:
            continue
        for (item, _), by_annotator in by_part.items():
            for first, second in combinations(sorted(by_annotator), 2):
                common[first, second].add(item)
                if abs(by_annotator[first] - by_annotator[second]) >= DISAGREEMENT_THRESHOLDS[measure]:
                    contradicted[first, second].add(item)
    rows = [
        Contradictions(*pair, len(shared), len(contradicted[pair]))
        for pair, shared in common.items()
        if len(shared) >= MIN_SHARED_ITEMS
    ]
    return sorted(rows, key=lambda row: (-row.share, -row.items, row.first, row.second))[:50]


def _compute_agreement(
    measure: str,
    attribute: str,
    shared: Mapping[tuple[int, Hashable], Mapping[str, float]],
    prompt_keys: Mapping[int, Hashable],
    seed: int = 0,
) -> AnnotatorAgreement:
    """Compute Krippendorff's alpha for one measure, with a bootstrap interval that is clustered by prompt."""
    annotators = sorted({name for by_annotator in shared.values() for name in by_annotator})
    columns = {name: column for column, name in enumerate(annotators)}
    table = np.full((len(shared), len(columns)), np.nan)
    for row, by_annotator in enumerate(shared.values()):
        for name, value in by_annotator.items():
            table[row, columns[name]] = value
    compute_alphas: Callable[[Floats], Floats]
    if measure == "preferences":
        # The order of an item's responses is arbitrary, so each item counts in both orders.
        values, coincidences = compute_item_coincidences(np.concatenate([table, 1 - table]))
        per_item = (coincidences[: len(table)] + coincidences[len(table) :]).reshape(len(table), -1)
        compute_alphas = partial(_compute_ordinal_alphas, values)
    else:
        per_item = compute_item_moments(table)
        compute_alphas = alpha_from_moments
    prompt_ids: dict[Hashable, int] = {}
    prompt_of_row = [prompt_ids.setdefault(prompt_keys[item], len(prompt_ids)) for item, _ in shared]
    per_prompt = np.zeros((len(prompt_ids), per_item.shape[1]))
    np.add.at(per_prompt, prompt_of_row, per_item)
    (alpha,) = compute_alphas(per_item.sum(0)[None])
    low, high = _bootstrap_interval(
        compute_alphas(_bootstrap_sums(per_prompt, np.random.default_rng(seed))), len(prompt_ids)
    )
    return AnnotatorAgreement(measure, attribute, len(table), compute_raw_agreement(table), float(alpha), low, high)


def _compute_ordinal_alphas(values: Floats, coincidences: Floats) -> Floats:
    """Compute the ordinal alpha of each row of `coincidences`, a flattened coincidence matrix over `values`."""
    return np.array([alpha_from_coincidences(row.reshape(len(values), -1), values, "ordinal") for row in coincidences])


def _bootstrap_interval(resampled: Floats, prompt_count: int) -> tuple[float, float]:
    """Return the 95% interval, or NaN if all resamples are equal (as with one prompt) and so show no variation."""
    from preftune.statistics import expanded_percentiles  # slow to import

    defined = resampled[np.isfinite(resampled)]
    if defined.size and np.ptp(defined) > 1e-9:
        return expanded_percentiles(defined, prompt_count, 0.95)
    return np.nan, np.nan


def _bootstrap_sums(per_prompt: Floats, rng: np.random.Generator) -> Floats:
    """Return `[BOOTSTRAP_ROUNDS, columns]` sums of rows sampled with replacement.

    Equal rows are sampled together, which is fast because few rows are distinct.
    """
    distinct_rows, counts = np.unique(per_prompt, axis=0, return_counts=True)
    sums: Floats = rng.multinomial(len(per_prompt), counts / len(per_prompt), size=BOOTSTRAP_ROUNDS) @ distinct_rows
    return sums


def _compute_annotator_stats(
    votes: Sequence[Annotation], gold_agreements: Mapping[str, Sequence[float]], failing: Set[str]
) -> list[AnnotatorStats]:
    agreed = compute_majority_agreement(votes)
    relative_times = _compute_relative_durations(votes)
    reliability = compute_reliability_weights(agreed)
    by_name: dict[str, list[Annotation]] = defaultdict(list)
    for vote in votes:
        by_name[vote.annotator].append(vote)
    rows = []
    for name in by_name.keys() | gold_agreements.keys():
        their_votes = by_name.get(name, [])
        flags = []
        if name in failing:
            flags.append("often differs from the researcher")
        if relative_times.get(name, 1.0) < 1 / 3:
            flags.append("much faster than the others")
        if len(agreed.get(name, ())) >= 10 and reliability[name] < 0.2:
            flags.append("rarely agrees with the others")
        if _has_position_bias(their_votes):
            flags.append("nearly always chooses the same side")
        researcher = _mean_or_none(gold_agreements.get(name, ()))
        durations = [vote.seconds for vote in their_votes if vote.seconds]
        seconds = median(durations) if durations else None
        with_others = _mean_or_none(agreed.get(name, ()))
        rows.append(
            AnnotatorStats(name, len(their_votes), reliability[name], researcher, seconds, tuple(flags), with_others)
        )
    return sorted(rows, key=lambda row: (-row.judgements, row.name))


def _has_position_bias(votes: Sequence[Annotation]) -> bool:
    """Return whether an annotator's winners are nearly always in the same screen position."""
    positions = Counter(
        vote.shown.index(vote.value["winner"]) for vote in votes if vote.shown and vote.value.get("winner") is not None
    )
    return positions.total() >= 20 and max(positions.values()) > 0.85 * positions.total()


def _mean_or_none(values: Sequence[float]) -> float | None:
    return float(np.mean(values)) if values else None


def _compute_relative_durations(votes: Sequence[Annotation]) -> dict[str, float]:
    """Return each annotator's median duration, relative to the typical duration in the same task."""
    times: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for vote in votes:
        if vote.seconds:
            times[vote.task][vote.annotator].append(vote.seconds)
    typical = {task: median(map(median, by_name.values())) for task, by_name in times.items()}
    ratios: dict[str, list[float]] = defaultdict(list)
    for task, by_name in times.items():
        for name, durations in by_name.items():
            ratios[name] += [seconds / typical[task] for seconds in durations]
    return {name: median(values) for name, values in ratios.items()}


@dataclass(frozen=True)
class ProjectResults:
    """The report of a project, and of each of its tasks if it has several."""

    computed: float
    state: str
    """The project's `fingerprint_project` when the results were computed."""
    report: ProjectReport
    tasks: Mapping[int, ProjectReport]


def fingerprint_project(engine: Engine) -> str:
    """Return a hash that changes whenever the results may have changed."""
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
            connection.scalar(select(func.max(events.c.id)).where(events.c.what == MODELS_NAMED_EVENT)),
        ]
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]


def load_cached_results(engine: Engine) -> ProjectResults | None:
    """Return the cached results, or None if there are none or an incompatible version of Preftune stored them."""
    text = get_setting(engine, RESULTS_SETTING)
    if text is None:
        return None
    try:
        return TypeAdapter(ProjectResults).validate_python(json.loads(text))
    except ValidationError:
        return None


def compute_and_cache_results(engine: Engine) -> ProjectResults:
    """Compute the results and cache them in the project."""
    copy = snapshot_database(engine)
    with copy.connect() as connection:
        annotated_tasks = connection.execute(
            select(tasks.c.id, tasks.c.name)
            .select_from(ANNOTATION_JOIN)
            .where(IS_COUNTED)
            .distinct()
            .order_by(tasks.c.id)
        ).all()
    by_task = {}
    if len(annotated_tasks) > 1:
        by_task = {task: build_project_report(copy, name) for task, name in annotated_tasks}
    results = ProjectResults(time.time(), fingerprint_project(copy), build_project_report(copy), by_task)
    if copy is not engine:
        copy.dispose()
    set_setting(engine, RESULTS_SETTING, json.dumps(asdict(results)))
    return results
