"""A tokenised record, with what people or models said of its responses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from preftune.data.formats.order import ordering, preferences
from preftune.data.records import Example

if TYPE_CHECKING:
    from preftune.data.packing.images import PromptImages

SCORE = "score"
"""The name in `TokenizedRecord.ratings` under which a response's plain score is kept."""


@dataclass(frozen=True)
class TokenizedRecord:
    """A tokenised record: one prompt and N responses, each of which continues it.

    A field that is None was given for no response.
    """

    id: str
    where: str
    """File and line of the record."""
    prompt: np.ndarray
    """[P] int64 token ids."""
    responses: tuple[np.ndarray, ...]
    """N arrays of [R_n] int64 token ids; a finished response ends with the end-of-turn token."""
    finished: tuple[bool, ...]
    """N flags: False where the response was cut off."""
    scores: np.ndarray
    """[N] float64, higher is better, NaN where nothing orders the response."""
    preference: np.ndarray
    """[N, N] float64: share of judgements by which i beats j: 1 and 0 for a strict pair, 0.5 twice for a split vote, 0 twice where nobody
    preferred either."""
    reference_logprobs: np.ndarray | None = None
    """[N] float64, summed log-probabilities under the reference model, where they were computed in advance."""
    features: tuple[np.ndarray, ...] | None = None
    """N arrays of [K_n, D]: what a frozen model gives a reward head to read of each response, where it was computed in advance."""
    margin: np.ndarray | None = None
    """[N, N] float64, strength of the preference of i over j as annotators gave it, else 0."""
    labels: np.ndarray | None = None
    """[N] float64: 1 desirable, 0 undesirable, NaN unlabelled."""
    ratings: Mapping[str, np.ndarray] = field(default_factory=dict)
    """Attribute to [N] float64, NaN where unrated. The key of a plain score is `SCORE`."""
    target_ratings: np.ndarray | None = None
    """[N, A] float64, the ratings that a method trains on, one column for each head; NaN where unrated."""
    weights: np.ndarray | None = None
    """[N] float64, weight of each response in a token loss; None is 1."""
    loss_mask: tuple[np.ndarray, ...] | None = None
    """N arrays of [R_n] bool, True for tokens in the loss; None is all."""
    step_labels: tuple[np.ndarray, ...] | None = None
    """N arrays of [R_n] float64: on the last token of each labelled step 1 right, 0 neutral, -1 wrong, or a probability; else NaN."""
    token_values: Mapping[str, tuple[np.ndarray, ...]] = field(default_factory=dict)
    """Name to N arrays with a number for each token in the loss (old log-probabilities, advantages, ...)."""
    teacher_prompt: np.ndarray | None = None
    """What the method's teacher reads before the responses, where that is not `prompt`."""
    images: PromptImages | None = None
    """The images in the prompt, if there are any."""
    source: str = ""
    meta: Mapping[str, Any] = field(default_factory=dict)
    """The other columns of the record."""
    numbers: Mapping[str, float] = field(default_factory=dict)
    """Those of them that a loss reads."""
    selected: bool = False
    """Whether its response was selected as the best of several."""

    def loss_tokens(self, n: int) -> int:
        """Tokens of response n that carry loss."""
        return len(self.responses[n]) if self.loss_mask is None else int(self.loss_mask[n].sum())

    @property
    def opening(self) -> np.ndarray:
        """What other prompts may share."""
        return opening(self.prompt, self.images)

    @property
    def tokens(self) -> int:
        """Tokens this record puts in a packed row."""
        return len(self.prompt) + sum(len(r) for r in self.responses)

    @property
    def response_tokens(self) -> int:
        """Tokens that carry loss."""
        return sum(self.loss_tokens(n) for n in range(len(self.responses)))

    def keep(self, indices: Sequence[int]) -> TokenizedRecord:
        """The same record with only these responses, in this order."""
        index = np.asarray(indices, dtype=int)
        some = lambda values: None if values is None else values[index]
        return replace(
            self,
            responses=tuple(self.responses[i] for i in indices),
            finished=tuple(self.finished[i] for i in indices),
            scores=self.scores[index],
            preference=self.preference[np.ix_(index, index)],
            reference_logprobs=some(self.reference_logprobs),
            features=None if self.features is None else tuple(self.features[i] for i in indices),
            margin=None if self.margin is None else self.margin[np.ix_(index, index)],
            labels=some(self.labels),
            ratings={name: values[index] for name, values in self.ratings.items()},
            target_ratings=some(self.target_ratings),
            weights=some(self.weights),
            loss_mask=None if self.loss_mask is None else tuple(self.loss_mask[i] for i in indices),
            step_labels=None if self.step_labels is None else tuple(self.step_labels[i] for i in indices),
            token_values={name: tuple(values[i] for i in indices) for name, values in self.token_values.items()},
        )


def opening(prompt: Sequence[int] | np.ndarray, images: PromptImages | None) -> np.ndarray:
    """The prompt up to the first token of an image: prompts that go on with the same tokens may have other images."""
    ids = np.asarray(prompt)
    at = np.flatnonzero(np.isin(ids, [] if images is None else images.reader.token_ids.numpy()))
    return ids[: at[0] + 1] if len(at) else ids


def judgements(example: Example) -> dict[str, Any]:
    """The fields of a `TokenizedRecord` that hold what people or models said of the record's responses."""
    count = len(example.responses)
    preference = np.zeros((count, count))
    disputed = {frozenset((comparison.first, comparison.second)) for comparison in example.comparisons if comparison.outcome != 0.5}
    for (i, j), share in preferences(example).items():
        if share != 0.5 or {i, j} in disputed:
            preference[i, j], preference[j, i] = share, 1 - share
    ratings: dict[str, np.ndarray] = {}
    for n, response in enumerate(example.responses):
        scores = response.score if isinstance(response.score, Mapping) else {SCORE: response.score}
        for name, value in scores.items():
            if value is not None:
                ratings.setdefault(name, np.full(count, np.nan))[n] = value
    labels = _numbers([response.label for response in example.responses])
    return {
        "scores": _numbers(ordering(example)),
        "preference": preference,
        "margin": _margin(example),
        "labels": None if np.isnan(labels).all() else labels,
        "ratings": ratings,
        "source": example.source or "",
        "meta": example.meta,
    }


def _numbers(values: Sequence[float | None]) -> np.ndarray:
    return np.array([np.nan if value is None else value for value in values], dtype=float)


def _margin(example: Example) -> np.ndarray | None:
    """[N, N] mean strength that annotators gave to the preference of i over j, None where they gave none."""
    strengths: dict[tuple[int, int], list[float]] = {}
    for comparison in example.comparisons:
        if comparison.strength is not None and comparison.outcome != 0.5:
            pair = (comparison.first, comparison.second) if comparison.outcome > 0.5 else (comparison.second, comparison.first)
            strengths.setdefault(pair, []).append(comparison.strength)
    margin = np.zeros((len(example.responses), len(example.responses)))
    for pair, values in strengths.items():
        margin[pair] = sum(values) / len(values)
    return margin if strengths else None


def without_equal(record: TokenizedRecord) -> TokenizedRecord:
    """The record without judgements that tell apart responses with the same tokens: they are tied, and neither is preferred or labelled."""
    texts = [response.tobytes() for response in record.responses]
    if len(set(texts)) == len(texts):
        return record
    same = np.array([[a == b for b in texts] for a in texts])
    count = lambda known: np.maximum((same & known).sum(1), 1)
    known, labels = ~np.isnan(record.scores), record.labels
    scores = np.where(known, (same @ np.nan_to_num(record.scores)) / count(known), np.nan)
    if labels is not None:
        labels = np.where([len(set(labels[row & ~np.isnan(labels)])) > 1 for row in same], np.nan, labels)
    margin = None if record.margin is None else np.where(same, 0.0, record.margin)
    return replace(record, scores=scores, preference=np.where(same, 0.0, record.preference), margin=margin, labels=labels)


def join_turns(turns: Sequence[TokenizedRecord]) -> list[TokenizedRecord]:
    """The turns of one conversation, in order, in as few tokenized records as possible: a turn joins the one before
    it where its prompt continues that one.

    Some templates write an answer differently once it is history (without its thinking, for example). Then a new record starts.
    """
    tokenized: list[TokenizedRecord] = []
    for turn in turns:
        joined = _joined(tokenized[-1], turn) if tokenized else None
        if joined is None:
            tokenized.append(turn)
        else:
            tokenized[-1] = joined
    return tokenized


def _joined(record: TokenizedRecord, turn: TokenizedRecord) -> TokenizedRecord | None:
    """Both in one record, the tokens between them outside the loss; None where the turn's prompt does not start with the whole record."""
    if len(record.responses) != 1 or len(turn.responses) != 1:
        return None
    before = np.concatenate([record.prompt, record.responses[0]])
    between = turn.prompt[len(before) :]
    if not len(between) or not np.array_equal(turn.prompt[: len(before)], before):
        return None
    mask = np.ones(len(record.responses[0]), dtype=bool) if record.loss_mask is None else record.loss_mask[0]
    return replace(
        turn,
        prompt=record.prompt,
        responses=(np.concatenate([record.responses[0], between, turn.responses[0]]),),
        loss_mask=(np.concatenate([mask, np.zeros(len(between), dtype=bool), np.ones(len(turn.responses[0]), dtype=bool)]),),
    )


def assistant_turns(record: TokenizedRecord) -> list[tuple[np.ndarray, bool]]:
    """Token ids of each assistant turn in the loss, end-of-turn token included, and whether the turn is finished."""
    turns: list[tuple[np.ndarray, bool]] = []
    for n, (ids, finished) in enumerate(zip(record.responses, record.finished, strict=True)):
        if record.loss_mask is None:
            turns.append((ids, finished))
            continue
        edges = np.flatnonzero(np.diff(record.loss_mask[n].astype(int), prepend=0, append=0))
        runs = [ids[start:end] for start, end in zip(edges[::2], edges[1::2], strict=True)]
        turns += [(run, finished or at < len(runs) - 1) for at, run in enumerate(runs)]
    return turns
