"""Turn end users' feedback into training records: thumbs become labels, regenerations and corrections become pairs.

End users are not trusted annotators. The amount of feedback from any one of them is capped, and their written
corrections count only after a review.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Mapping, Sequence
from itertools import permutations
from statistics import median_low

from sqlalchemy import Engine, or_, select

from preftune.data.formats.identity import prompt_key
from preftune.data.records import Comparison, Example, Response
from preftune.feedback.database import get_project_id
from preftune.feedback.exchanges import Exchange, row_to_exchange
from preftune.feedback.images import from_stored_prompt
from preftune.feedback.masking import load_team_values, mask_exchange
from preftune.feedback.schema import exchanges

MIN_USER_CAP = 10
CAP_PER_MEDIAN = 2
"""One user counts with at most this many times the feedback of the median user, or `MIN_USER_CAP` if that is more."""
THUMBS_KEY = "thumbs"
"""Key in a response's `meta`: the share of its thumbs that are up."""
CAPPED_REASON = "one user gave much more feedback than the others"
UNREVIEWED_REASON = "a user's correction or comment has not been reviewed"
DISCARDED_REASON = "discarded in the inbox"
UNFIT_REASON = "the prompt has images or tool calls, or the answer is empty or the fallback reply"
NO_PREFERENCE_REASON = "no response was preferred over another"


def build_exchange_records(
    engine: Engine, since: float = 0.0, *, masked: bool = True
) -> tuple[list[Example], Counter[str]]:
    """Return the records of the feedback given after `since`, and the number of unused exchanges by reason.

    Each record's `meta["exchanges"]` has the ids of the exchanges that it was built from. `masked` masks personal data.
    """
    is_new = exchanges.c.updated > since
    replaced = select(exchanges.c.regenerates).where(is_new)
    query = select(exchanges).where(or_(is_new, exchanges.c.completion_id.in_(replaced))).order_by(exchanges.c.id)
    with engine.connect() as connection:
        loaded = [row_to_exchange(row) for row in connection.execute(query)]
        team_values = load_team_values(connection)
    if not loaded:
        return [], Counter()
    unused = Counter[str]()
    usable = []
    for exchange in loaded:
        reason = _find_exclusion_reason(exchange)
        if reason:
            unused[reason] += 1
        else:
            usable.append(exchange)
    reviewed = [exchange for exchange in usable if exchange.reviewed_answer]
    unreviewed = [exchange for exchange in usable if not exchange.reviewed_answer]
    capped = cap_per_user(unreviewed)
    unused[CAPPED_REASON] = len(unreviewed) - len(capped)
    project = get_project_id(engine)
    records = []
    for group in _group_by_question(sorted([*reviewed, *capped], key=lambda exchange: exchange.id)):
        if masked:
            group = [mask_exchange(exchange, team_values) for exchange in group]
        record = _build_record(group, project)
        if record is not None:
            records.append(record)
            continue
        for exchange in group:
            unused[UNREVIEWED_REASON if exchange.correction or exchange.comment else NO_PREFERENCE_REASON] += 1
    return records, +unused


def cap_per_user(logged: Sequence[Exchange]) -> list[Exchange]:
    """Keep each user's newest exchanges up to the cap, in the given order. Anonymous exchanges cannot be capped."""
    counts = Counter(exchange.end_user for exchange in logged if exchange.end_user)
    if not counts:
        return list(logged)
    cap = max(MIN_USER_CAP, CAP_PER_MEDIAN * median_low(counts.values()))
    taken = Counter[str | None]()
    kept_ids = set()
    for exchange in sorted(logged, key=lambda exchange: -exchange.id):
        taken[exchange.end_user] += 1
        if exchange.end_user is None or taken[exchange.end_user] <= cap:
            kept_ids.add(exchange.id)
    return [exchange for exchange in logged if exchange.id in kept_ids]


def has_text_prompt(exchange: Exchange) -> bool:
    """Return whether the stored prompt is all that the model saw, and ends with a user's message."""
    turns = exchange.messages
    if not turns or turns[-1]["role"] != "user" or not exchange.question.strip():
        return False
    return all(turn.get("text_only", True) and turn["role"] != "tool" for turn in turns)


def _find_exclusion_reason(exchange: Exchange) -> str:
    if exchange.review == "discarded":
        return DISCARDED_REASON
    is_model_answer = exchange.answer.strip() and not exchange.fallback
    if not has_text_prompt(exchange) or not (is_model_answer or exchange.reviewed_answer):
        return UNFIT_REASON
    return ""


def _group_by_question(logged: Sequence[Exchange]) -> list[list[Exchange]]:
    """Group each user's answers to one prompt. Anonymous answers belong together if one regenerates the other."""
    groups: dict[Hashable, list[Exchange]] = defaultdict(list)
    chain_starts: dict[str | None, str] = {}
    for exchange in logged:
        start = chain_starts.get(exchange.regenerates, exchange.completion_id)
        chain_starts[exchange.completion_id] = start
        asker = ("user", exchange.end_user) if exchange.end_user else ("chain", start)
        groups[asker, prompt_key(Example(from_stored_prompt(exchange.messages), ()))].append(exchange)
    return list(groups.values())


def _build_record(group: Sequence[Exchange], project: str) -> Example | None:
    """Build the record of one user's question, or return None if its feedback says nothing about the answers."""
    responses: dict[str, Response] = {}  # by text: a model may give the same answer twice
    for exchange in group:
        text = exchange.answer.strip()
        if text and (text not in responses or exchange.rating):
            responses[text] = _build_response(exchange)
    wins = _find_regeneration_wins(group)
    for exchange in group:
        if exchange.reviewed_answer:
            original = exchange.answer.strip()
            if original:
                responses[original] = Response(exchange.answer, label=False, finished=exchange.finished)
            responses[exchange.reviewed_answer] = Response(
                exchange.reviewed_answer, label=True, meta={"annotator": "reviewer"}
            )
    comparisons = _compare_responses(responses, wins)
    if not comparisons and all(response.label is None for response in responses.values()):
        return None
    last = group[-1]
    meta = {"project": project, "judgements": [], "exchanges": [exchange.id for exchange in group]}
    return Example(
        from_stored_prompt(last.messages),
        tuple(responses.values()),
        id=f"exchange-{last.id}",
        comparisons=comparisons,
        meta=meta,
        where=last.completion_id,
    )


def _build_response(exchange: Exchange) -> Response:
    if exchange.rating is None:
        return Response(exchange.answer, finished=exchange.finished, meta={"model": exchange.model})
    is_up = exchange.rating > 0
    meta = {"model": exchange.model, THUMBS_KEY: float(is_up)}
    return Response(exchange.answer, label=is_up, finished=exchange.finished, meta=meta)


def _find_regeneration_wins(group: Sequence[Exchange]) -> set[tuple[str, str]]:
    """Return `(winner, loser)` texts: the answer that a user kept beats those that it replaced."""
    by_id: dict[str | None, Exchange] = {exchange.completion_id: exchange for exchange in group}
    replaced_ids = {exchange.regenerates for exchange in group}
    wins = set()
    for kept in group:
        if kept.completion_id in replaced_ids:
            continue
        remaining = dict(by_id)
        earlier = remaining.pop(kept.regenerates, None)
        while earlier is not None:
            wins.add((kept.answer.strip(), earlier.answer.strip()))
            earlier = remaining.pop(earlier.regenerates, None)
    return wins


def _compare_responses(responses: Mapping[str, Response], wins: set[tuple[str, str]]) -> tuple[Comparison, ...]:
    """Return the pairs. A regeneration is weaker evidence than a label, and counts only where no label disagrees."""
    comparisons = []
    for (i, (text, first)), (j, (other_text, second)) in permutations(enumerate(responses.items()), 2):
        by_labels = first.label is True and second.label is False
        by_regeneration = (text, other_text) in wins and first.label is not False and second.label is not True
        if by_labels or by_regeneration:
            comparisons.append(Comparison(i, j))
    return tuple(comparisons)
