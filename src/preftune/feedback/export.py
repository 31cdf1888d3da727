"""Export annotations: aggregate votes into training records, or write them to CSV or Excel.

Annotations that are not used are counted by reason.
"""

from __future__ import annotations

import csv
import re
import tempfile
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from statistics import fmean, multimode
from typing import Any, Literal, get_args

import numpy as np
from sqlalchemy import Engine, func, select

from preftune.data import formats, records
from preftune.data.annotators import AnnotatorRating, estimate_leniency
from preftune.data.formats.identity import without_retrieved_context
from preftune.data.formats.reader import resolve_image_paths
from preftune.data.formats.turns import list_prompt_images
from preftune.data.records import RETRIEVAL_KEY, Example, Message, Response, SpanLabel, StepLabel
from preftune.data.retrieval import get_context_passages
from preftune.data.tables.values import is_project_image
from preftune.errors import UserError
from preftune.feedback import images
from preftune.feedback.annotation_rows import ANNOTATION_JOIN, IS_COUNTED, Annotation, load_valid_annotations
from preftune.feedback.database import open_existing_database, snapshot_database
from preftune.feedback.exchange_records import THUMBS_KEY, build_exchange_records
from preftune.feedback.exchanges import Exchange, list_exchanges_with_feedback
from preftune.feedback.kinds import format_span, iter_pairwise_outcomes, split_steps
from preftune.feedback.masking import load_team_values, mask_exchange
from preftune.feedback.new_items import MODEL_COMPARISON_PREFIX, Item
from preftune.feedback.personal_data import mask_text
from preftune.feedback.schema import tasks
from preftune.home import cache_home
from preftune.language import t

Aggregate = Literal["soft", "majority", "weighted", "adjudicated"]
"""How the annotations of an item are combined: soft labels (the share of votes), majority vote (ties are dropped),
votes weighted by annotator reliability, or the adjudicator's verdict with majority vote as the fallback."""

PRIOR_VOTES = 5
"""Prior on an annotator's reliability: this many pseudo-votes, three quarters of which agree with the majority."""
LENIENCY_RIDGE = 2.0
"""Corresponds to a leniency with a standard deviation of 0.6 points, and rating noise of 0.85 points."""
OWN_ANSWERS_REASON = "they are about answers of a model that was trained here"
OUTDATED_REASON = "the guideline changed since"
EXPORT_OPTIONS = ("own_answers", "newest_guideline")
"""Options of `build_training_records` that can follow a project's name."""
LETTERS = "abcdefghi"
LEADING_COLUMNS = ("annotator", "time", "seconds", "task", "choice", "better_model", "strength", "comment")
"""The first columns of a spreadsheet. Other labels and the annotated item follow."""
_FORMULA_START = re.compile(r"""^(?:[\t\r\n]|\s*[=+\-@＝＋－＠])""")
_EMBEDDED_FORMULA_START = re.compile(r"""([;\t\r\n])(?="*[=+\-@＝＋－＠])""")


def build_training_records(
    engine: Engine,
    task: str | None = None,
    aggregate: Aggregate = "soft",
    own_answers: bool = False,
    newest_guideline: bool = False,
    without_chats: bool = False,
    masked: bool = True,
) -> tuple[list[Example], Counter[str]]:
    """Return the training records of a project or of one task, and the number of unused annotations by reason.

    Votes from before/after comparisons of a model trained here are excluded unless `own_answers` is set or `task` names
    them: the next model would learn its predecessor's mistakes. With `newest_guideline`, votes made under an older
    guideline are excluded too. Without `task`, the end users' feedback on logged exchanges is included.
    `without_chats` leaves out everything that holds end users' text, and `masked` masks the personal data in it.
    """
    valid, unused = load_valid_annotations(engine, task, masked=masked)
    if without_chats:
        valid = [annotation for annotation in valid if not annotation.is_from_chat]
    kept = []
    filtered = Counter[str]()
    for annotation in valid:
        if task is None and not own_answers and annotation.task.startswith(MODEL_COMPARISON_PREFIX):
            filtered[OWN_ANSWERS_REASON] += 1
        elif newest_guideline and annotation.is_outdated:
            filtered[OUTDATED_REASON] += 1
        else:
            kept.append(annotation)
    examples, dropped = aggregate_annotations(kept, aggregate)
    if task is None and not without_chats:
        from_users, ignored = build_exchange_records(engine, masked=masked)
        examples += from_users
        dropped += ignored
    return examples, unused + dropped + filtered


def count_model_comparison_votes(engine: Engine) -> int:
    """Count the votes that `build_training_records` excludes unless `own_answers` is set."""
    votes = (
        select(func.count())
        .select_from(ANNOTATION_JOIN)
        .where(IS_COUNTED, tasks.c.name.startswith(MODEL_COMPARISON_PREFIX, autoescape=True))
    )
    with engine.connect() as connection:
        return connection.scalar(votes) or 0


def aggregate_annotations(
    judgements: Sequence[Annotation], aggregate: Aggregate = "soft"
) -> tuple[list[Example], Counter[str]]:
    """Aggregate annotations into one record per item, and count the unused annotations by reason.

    Each record's `meta` names the project and the annotations that it was built from.
    """
    votes = [annotation for annotation in judgements if not annotation.is_verdict]
    verdicts = {annotation.item_id: [annotation] for annotation in judgements if annotation.is_verdict}
    by_item = defaultdict[int, list[Annotation]](list)
    for vote in votes:
        by_item[vote.item_id].append(vote)
    reliability = compute_reliability_weights(compute_majority_agreement(votes)) if aggregate == "weighted" else None
    leniencies = _estimate_leniency(votes)
    examples = []
    unused = Counter[str]()
    if aggregate == "adjudicated" and verdicts:
        unused["an adjudicator decided"] = sum(len(by_item[item]) for item in verdicts)
        by_item |= verdicts
    elif verdicts:
        unused["verdicts count in the aggregation `adjudicated` only"] = len(verdicts)
    for item_id, item_votes in sorted(by_item.items()):
        match item_votes[0].kind:
            case "pair" | "rank":
                result = _aggregate_preferences(item_votes, aggregate, reliability, leniencies)
            case "rate":
                result = _aggregate_ratings(item_votes, leniencies)
            case "thumbs":
                result = _aggregate_thumbs(item_votes)
            case "steps":
                result = _aggregate_step_labels(item_votes)
            case "spans":
                result = _aggregate_spans(item_votes)
            case _:
                result = _aggregate_written_responses(item_votes)
        if isinstance(result, str):
            unused[result] += len(item_votes)
            continue
        responses, comparisons = result
        item = item_votes[0].item
        meta = {**item.meta, **_collect_text_feedback(item_votes), "judgements": [vote.id for vote in item_votes]}
        examples.append(
            Example(
                images.from_stored_prompt(item.prompt),
                responses,
                id=f"item-{item_id}",
                comparisons=comparisons,
                meta=meta,
                where=f"item {item_id}",
            )
        )
    return examples, unused


def _collect_text_feedback(votes: Sequence[Annotation]) -> dict[str, str]:
    """Collect an item's natural-language feedback: the comments, one per line, and the last corrected response."""
    feedback = {}
    comments = "\n".join(dict.fromkeys(" ".join(vote.comment.split()) for vote in votes if vote.comment))
    if comments:
        feedback["comment"] = comments
    for vote in votes:
        correction = vote.value.get("correction")
        if not correction and vote.item.responses:
            correction = vote.value.get("text")
        if correction:
            feedback["correction"] = correction
    return feedback


def parse_aggregation(name: str, where: str) -> Aggregate:
    """Return the aggregation method with this name. Raises UserError if there is none."""
    way: Aggregate
    for way in get_args(Aggregate):
        if way == name:
            return way
    raise UserError(
        t("there is no aggregation called {name!r}", name),
        where=where,
        fix=t("Use {names}.", ", ".join(get_args(Aggregate))),
    )


def read_project(place: str, *, masked: bool = True) -> list[Example]:
    """Load a project's annotations as training records, and write their images to the cache.

    `place` is the project's folder or URL, optionally followed by an aggregation method and any of `EXPORT_OPTIONS`,
    as in `#weighted,own_answers`.

    Raises UserError if there are no annotations or the aggregation method is unknown.
    """
    project, _, suffix = place.partition("#")
    options = [word.strip().replace("-", "_") for word in suffix.split(",") if word.strip()]
    aggregate = parse_aggregation(next((word for word in options if word not in EXPORT_OPTIONS), "soft"), project)
    engine = open_existing_database(project)
    flags = {word: True for word in options if word in EXPORT_OPTIONS}
    examples, unused = build_training_records(snapshot_database(engine), None, aggregate, masked=masked, **flags)
    if not examples and unused[OWN_ANSWERS_REASON]:
        fix = "To learn from them all the same, write #own_answers behind the project."
        raise UserError("all votes here are about answers of a model that was trained here", where=project, fix=fix)
    if not examples:
        raise UserError("nobody has judged anything here yet", where=project, fix="Open the app: preftune app")
    images.export_images(engine, examples, cache_home())
    usable = []
    for example in examples:
        resolved = resolve_image_paths(example, cache_home()) if list_prompt_images(example.prompt) else example
        if isinstance(resolved, Example):
            usable.append(resolved)
    return usable


def read_unmasked_project(place: str) -> list[Example]:
    """Load a project's records as releases without masking did. Only for resuming the runs that they began."""
    return read_project(place, masked=False)


AggregatedItem = tuple[tuple[Response, ...], tuple[records.Comparison, ...]] | str
"""The responses and comparisons of a record, or the reason why there is no record."""


def _aggregate_preferences(
    votes: Sequence[Annotation],
    aggregate: Aggregate,
    reliability: Mapping[str, float] | None,
    leniencies: Mapping[tuple[str, str, str], float],
) -> AggregatedItem:
    """Aggregate pairs and rankings into comparisons, keeping any ratings of the responses.

    An annotator's corrected response is preferred over all responses that they saw.
    """
    comparisons = [
        records.Comparison(i, j, outcome, vote.value.get("strength"), vote.annotator)
        for vote in votes
        for i, j, outcome in iter_pairwise_outcomes(vote.kind, vote.value)
    ]
    if aggregate != "soft":
        comparisons = _pool_comparisons(comparisons, aggregate, reliability)
    rating_votes = [vote for vote in votes if "scores" in vote.value]
    bad_responses = _find_bad_responses(votes)
    responses = _aggregate_ratings(votes, leniencies)[0] if rating_votes else _build_responses(votes)
    for index, comparison in enumerate(comparisons):
        winner = comparison.first if comparison.outcome > 0.5 else comparison.second
        if winner in bad_responses:
            comparisons[index] = replace(comparison, outcome=0.5, strength=None)
    corrections = [
        Response(vote.value["correction"], meta={"annotator": vote.annotator})
        for vote in votes
        if "correction" in vote.value
    ]
    for number, correction in enumerate(corrections, start=len(responses)):
        for shown in range(len(responses)):
            comparisons.append(records.Comparison(number, shown, 1.0, None, correction.meta["annotator"]))
    all_tied = all(comparison.outcome == 0.5 for comparison in comparisons)
    has_scores = any(response.score is not None for response in responses)
    if all_tied and not _collect_text_feedback(votes) and not has_scores:
        if any(vote.value.get("both_bad") for vote in votes):
            return "somebody called both answers bad"
        return "no response was preferred over another"
    return (*responses, *corrections), tuple(comparisons)


def _pool_comparisons(
    comparisons: Sequence[records.Comparison], aggregate: Aggregate, reliability: Mapping[str, float] | None
) -> list[records.Comparison]:
    """Combine the votes on each pair of responses into one comparison, by weighted mean or by majority."""
    outcomes: dict[tuple[int, int], list[float]] = defaultdict(list)
    weights: dict[tuple[int, int], list[float]] = defaultdict(list)
    for comparison in comparisons:
        weight = 1.0 if reliability is None else reliability[str(comparison.annotator)]
        outcomes[comparison.first, comparison.second].append(comparison.outcome)
        weights[comparison.first, comparison.second].append(weight + 1e-9)
    pooled = []
    for pair in outcomes:
        share = np.average(outcomes[pair], weights=weights[pair])
        if aggregate in ("majority", "adjudicated"):
            share = 0.5 + 0.5 * np.sign(share - 0.5)
        pooled.append(records.Comparison(*pair, float(share)))
    return pooled


def _aggregate_ratings(
    votes: Sequence[Annotation], leniencies: Mapping[tuple[str, str, str], float]
) -> tuple[tuple[Response, ...], tuple[records.Comparison, ...]]:
    """Average ratings over annotators after subtracting each one's leniency. Responses labeled bad get no score."""
    rated = []
    for number, response in enumerate(_build_responses(votes)):
        if response.label is False:
            rated.append(response)
            continue
        # Imported annotators may have rated different attributes, and some annotators were only asked to compare.
        points = defaultdict[str, list[float]](list)
        for vote in votes:
            if "scores" in vote.value:
                for name, score in vote.value["scores"][number].items():
                    points[name].append(score - leniencies.get((vote.task, name, vote.annotator), 0.0))
        scores = {name: float(np.mean(values)) for name, values in points.items()}
        rated.append(replace(response, score=scores if len(scores) > 1 else next(iter(scores.values()))))
    return tuple(rated), ()


def _aggregate_thumbs(votes: Sequence[Annotation]) -> AggregatedItem:
    """Label the response by majority vote."""
    share = fmean(vote.value["up"] for vote in votes)
    if share == 0.5:
        return "as many thumbs up as down"
    response = _build_responses(votes)[0]
    return (replace(response, label=share > 0.5, meta={**response.meta, THUMBS_KEY: share}),), ()


def _aggregate_step_labels(votes: Sequence[Annotation]) -> AggregatedItem:
    """Label each step by majority vote. A tie goes to the first label, so that existing projects export as before."""
    labels_by_step = zip(*(vote.value["labels"] for vote in votes), strict=True)
    steps = []
    for text, labels in zip(split_steps(votes[0].texts[0]), labels_by_step, strict=True):
        modes = multimode(label for label in labels if label is not None)
        steps.append(StepLabel(text, float(modes[0]) if modes else None))
    if all(step.label is None for step in steps):
        return "no step has a label"
    return (replace(_build_responses(votes)[0], steps=tuple(steps)),), ()


def _aggregate_spans(votes: Sequence[Annotation]) -> AggregatedItem:
    """Collect all annotators' spans, each worth its weight divided by the number of annotators.

    Bounding boxes in an image go into the response's `meta`.
    """
    response = _build_responses(votes)[0]
    weighted = [(span, span.get("weight", 1) / len(votes)) for vote in votes for span in vote.value["spans"]]
    if is_project_image(response.text):
        boxes = [{**span, "value": value} for span, value in weighted]
        return (replace(response, meta={**response.meta, "frames": boxes}),), ()
    spans = tuple(SpanLabel(span["start"], span["end"], span["category"], value) for span, value in weighted)
    return (replace(response, spans=spans),), ()


def _aggregate_written_responses(votes: Sequence[Annotation]) -> AggregatedItem:
    """Collect written responses (demonstrations). An edited response ranks above its original."""
    written = [Response(vote.value["text"], rank=1, meta={"annotator": vote.annotator}) for vote in votes]
    written_texts = {_normalize_form_text(response.text) for response in written}
    originals = [
        replace(response, rank=2)
        for response in _build_responses(votes)
        if _normalize_form_text(response.text) not in written_texts
    ]
    return (*written, *originals), ()


def _normalize_form_text(text: str) -> str:
    """Remove the only differences that a form introduces when a text is submitted unedited."""
    return text.replace("\r\n", "\n").strip()


def _build_responses(votes: Sequence[Annotation]) -> tuple[Response, ...]:
    """Return the item's responses.

    A response that must never be trained on as a good one has the label False. `meta["invented"]` is the share of
    annotators who flagged it as a hallucination.
    """
    item = votes[0].item
    flags = _count_hallucination_flags(votes)
    bad_responses = _find_bad_responses(votes)
    truncated = item.meta.get("cut", ())
    responses = []
    for number, (text, model) in enumerate(item.responses):
        meta: dict[str, Any] = {}
        if model is not None:
            meta["model"] = model
        if flags[number]:
            meta["invented"] = flags[number] / len(votes)
        label = False if number in bad_responses else None
        responses.append(Response(text, finished=number not in truncated, label=label, meta=meta))
    return tuple(responses)


def _count_hallucination_flags(votes: Sequence[Annotation]) -> Counter[int]:
    return Counter(number for vote in votes for number in vote.value.get("invented", ()))


def _find_bad_responses(votes: Sequence[Annotation]) -> set[int]:
    """Return the responses that must not be learned: anyone called them bad, or a majority flagged a hallucination."""
    if any(vote.value.get("both_bad") for vote in votes):
        return set(range(len(votes[0].texts)))
    return {number for number, count in _count_hallucination_flags(votes).items() if 2 * count > len(votes)}


def _estimate_leniency(votes: Sequence[Annotation]) -> dict[tuple[str, str, str], float]:
    """Estimate rater bias: how far an annotator's ratings lie above other ratings of the same responses.

    The result is keyed by task, attribute and annotator, because each task has a separate scale.
    """
    ratings: dict[tuple[str, str], list[AnnotatorRating]] = defaultdict(list)
    for vote in votes:
        for number, scores in enumerate(vote.value.get("scores", ())):
            for attribute, value in scores.items():
                ratings[vote.task, attribute].append(AnnotatorRating(vote.annotator, (vote.item_id, number), value))
    return {
        (task, attribute, annotator): value
        for (task, attribute), group in ratings.items()
        for annotator, value in estimate_leniency(group, LENIENCY_RIDGE).items()
    }


def compute_reliability_weights(agreed: Mapping[str, Sequence[float]]) -> Mapping[str, float]:
    """Return the weight of each annotator's preferences, from 0 to 1; 0.5 for an annotator without evidence.

    The weight is `2 * share - 1`, where `share` is the smoothed mean of their `compute_majority_agreement` values.
    """
    weights = defaultdict[str, float](lambda: 0.5)
    for name, votes in agreed.items():
        weights[name] = max(0.0, 2 * (sum(votes) + 0.75 * PRIOR_VOTES) / (len(votes) + PRIOR_VOTES) - 1)
    return weights


def compute_majority_agreement(judgements: Sequence[Annotation]) -> dict[str, list[float]]:
    """Return each annotator's leave-one-out agreement on each of their votes that can be compared.

    A value is 1 if the majority of the other annotators voted the same way, otherwise 0. For a ranking it is the mean
    over its pairs.
    """
    votes: dict[tuple[int, int, int], list[tuple[str, float]]] = defaultdict(list)
    for annotation in judgements:
        for i, j, outcome in iter_pairwise_outcomes(annotation.kind, annotation.value):
            votes[annotation.item_id, i, j].append((annotation.annotator, outcome))
    agreed: dict[str, dict[Hashable, list[float]]] = defaultdict(lambda: defaultdict(list))
    for (item, *_), pair_votes in votes.items():
        if len(pair_votes) < 2:
            continue
        total = sum(outcome for _, outcome in pair_votes)
        for annotator, outcome in pair_votes:
            others_margin = (total - outcome) / (len(pair_votes) - 1) - 0.5
            if others_margin and outcome != 0.5:
                agreed[annotator][item].append(float((outcome > 0.5) == (others_margin > 0)))
    return {annotator: [fmean(pairs) for pairs in by_item.values()] for annotator, by_item in agreed.items()}


def serialize_records(records: Sequence[Example], to: str = "preftune") -> bytes:
    """Serialize records as JSON Lines in the format `to`."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "records.jsonl"
        formats.write(records, file, to)
        return file.read_bytes()


def write_records(engine: Engine, file: str, *more: str) -> int:
    """Write a project's training records and return their number. No file is written if there are none.

    `more` names any of `EXPORT_OPTIONS`, or `without_chats`.
    """
    records, _ = build_training_records(snapshot_database(engine), None, "soft", **{word: True for word in more})
    if records:
        formats.write(records, Path(file))
        images.export_images(engine, records, Path(file).parent)
    return len(records)


def write_annotation_table(
    engine: Engine, file: str, task: str = "", newest_guideline: bool = False, without_chats: bool = False
) -> int:
    """Write the annotations that count to a CSV or Excel file, and return their number.

    `task` is a task name (default: all tasks). With `newest_guideline`, only annotations made under the current
    guideline are written. `without_chats` is as in `build_training_records`. Text is escaped so that no spreadsheet
    program evaluates it as a formula.
    """
    valid, _ = load_valid_annotations(snapshot_database(engine), task or None)
    if newest_guideline:
        valid = [annotation for annotation in valid if not annotation.is_outdated]
    if without_chats:
        valid = [annotation for annotation in valid if not annotation.is_from_chat]
    label_rows = [_annotation_columns(annotation) for annotation in valid]
    item_rows = [_item_columns(annotation) for annotation in valid]
    rows = [labels | item for labels, item in zip(label_rows, item_rows, strict=True)]
    user_rows = [] if task or without_chats else _load_exchange_rows(engine)
    rows += user_rows
    all_names = dict.fromkeys(
        [*LEADING_COLUMNS, *(name for row in (*label_rows, *item_rows, *user_rows) for name in row)]
    )
    names = []
    for name in all_names:
        if any(row.get(name) is not None for row in rows):
            names.append(name)
    if file.lower().endswith(".xlsx"):
        write_workbook(file, names, ([row.get(name) for name in names] for row in rows))
        return len(rows)
    # Excel recognizes UTF-8 only by its byte order mark.
    with Path(file).open("w", encoding="utf-8-sig", errors="replace", newline="") as output:
        table = csv.writer(output)
        table.writerow(names)
        table.writerows([escape_csv_cell(row.get(name)) for name in names] for row in rows)
    return len(rows)


def write_table_without_chats(engine: Engine, file: str, task: str = "") -> int:
    """Run `write_annotation_table` without end users' text. A worker process takes only text arguments."""
    return write_annotation_table(engine, file, task, without_chats=True)


def _load_exchange_rows(engine: Engine) -> list[dict[str, Any]]:
    with engine.connect() as connection:
        team_values = load_team_values(connection)
    return [
        _exchange_columns(mask_exchange(exchange, team_values)) for exchange in list_exchanges_with_feedback(engine)
    ]


def _annotation_columns(annotation: Annotation) -> dict[str, Any]:
    """Return the spreadsheet columns that describe an annotation."""
    return {
        "annotator": annotation.annotator,
        "time": _format_time(annotation.time),
        "seconds": None if annotation.seconds is None else round(annotation.seconds, 1),
        "task": annotation.task,
        "comment": annotation.comment or None,
        "verdict": "yes" if annotation.is_verdict else None,
        "guideline": "earlier" if annotation.is_outdated else None,
        **dict(_iter_label_columns(annotation)),
    }


def _exchange_columns(exchange: Exchange) -> dict[str, Any]:
    """Return the spreadsheet columns of an end user's feedback."""
    item = Item(exchange.messages, [(exchange.answer, exchange.model)])
    vote = Annotation("thumbs", item, exchange.end_user or "", {})
    return {
        "annotator": exchange.end_user and mask_text(exchange.end_user),
        "time": _format_time(exchange.created),
        "task": exchange.source,
        "comment": exchange.comment,
        "thumbs_up": {1: "yes", -1: "no"}.get(exchange.rating or 0),
        "suggestion": exchange.correction,
        "correction": exchange.reviewed_answer,
        **_item_columns(vote),
        "item": None,
        "completion_id": exchange.completion_id,
    }


def _format_time(timestamp: float | None) -> str | None:
    return None if timestamp is None else f"{datetime.fromtimestamp(timestamp):%Y-%m-%d %H:%M:%S}"


def _item_columns(annotation: Annotation) -> dict[str, Any]:
    """Return the spreadsheet columns that describe the annotated item."""
    prompt = annotation.item.prompt
    if isinstance(prompt, str):
        stored_turns = [Message("user", prompt)]
    else:
        stored_turns = [Message(turn["role"], turn["content"], turn) for turn in prompt]
    turns = without_retrieved_context(stored_turns)
    prompt = "\n\n".join(f"{turn.role}: {turn.content}" for turn in turns)
    if len(turns) == 1:
        prompt = turns[0].content
    context_turns = [turn for turn in stored_turns if RETRIEVAL_KEY in turn.extra]
    context = "\n\n".join(text for turn in context_turns for text in get_context_passages(turn))
    responses = {f"response_{letter}": text for letter, text in zip(LETTERS, annotation.texts, strict=False)}
    models = {f"model_{letter}": model for letter, model in zip(LETTERS, annotation.models, strict=False)}
    return {"prompt": prompt, **responses, **models, "facts": context or None, "item": annotation.item_id}


def _iter_label_columns(annotation: Annotation) -> Iterator[tuple[str, Any]]:
    """Yield an annotation's label as `(column, value)` pairs."""
    value = annotation.value
    for number, scores in enumerate(value.get("scores", ())):
        for name, score in scores.items():
            yield f"{name}_{LETTERS[number]}", score
    yield "invented", ", ".join(LETTERS[number] for number in value.get("invented", ())) or None
    match annotation.kind:
        case "pair":
            winner = value["winner"]
            if winner is None:
                yield "choice", "both_bad" if value.get("both_bad") else "tie"
                yield "better_model", None
            else:
                yield "choice", LETTERS[winner]
                yield "better_model", annotation.models[winner]
            yield "strength", value.get("strength")
            yield "correction", value.get("correction")
        case "rank":
            best = [model for model, rank in zip(annotation.models, value["ranks"], strict=True) if rank == 1]
            yield "better_model", best[0] if len(best) == 1 else None
            yield from ((f"rank_{letter}", rank) for letter, rank in zip(LETTERS, value["ranks"], strict=False))
            yield "correction", value.get("correction")
        case "thumbs":
            yield "thumbs_up", "yes" if value["up"] else "no"
        case "steps":
            names = {1: "right", 0: "neutral", -1: "wrong", None: "-"}
            steps = zip(split_steps(annotation.texts[0]), value["labels"], strict=True)
            yield "steps", "\n".join(f"{names.get(label, label)}: {step}" for step, label in steps)
        case "spans":
            spans = [f"{span['category']}: {format_span(span, annotation.texts[0])}" for span in value["spans"]]
            yield "marked", "\n".join(spans) or "nothing"
        case "write" | "edit":
            yield "text", value["text"]


def escape_csv_cell(value: Any) -> Any:
    """Escape a cell against CSV formula injection.

    Programs that split cells at semicolons, as in many locales, may start a new cell inside a text. A space inserted
    there keeps it from being a formula.
    """
    if not isinstance(value, str):
        return value
    return _EMBEDDED_FORMULA_START.sub(r"\1 ", _FORMULA_START.sub(r"'\g<0>", value))


MAX_CELL_LENGTH = 32_767
"""Maximum number of characters in an Excel cell."""


def write_workbook(file: str, names: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Write an Excel sheet with a header row. Text is always stored as text, even if it looks like a formula or URL."""
    import xlsxwriter  # may be missing if the app was installed with an older release

    with xlsxwriter.Workbook(file) as book:
        sheet = book.add_worksheet()
        heading = book.add_format({"bold": True})
        sheet.freeze_panes(1, 0)
        sheet.set_column(0, max(len(names) - 1, 0), 18)
        sheet.write_row(0, 0, names, heading)
        for line, row in enumerate(rows, 1):
            for column, value in enumerate(row):
                if isinstance(value, str):
                    text = value.encode("utf-8", "replace").decode()
                    if len(text) > MAX_CELL_LENGTH:
                        text = f"{text[: MAX_CELL_LENGTH - 1]}…"
                    sheet.write_string(line, column, text)
                elif value is not None:
                    sheet.write_number(line, column, value)
