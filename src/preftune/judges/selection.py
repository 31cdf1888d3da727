"""Scored records to training records: Best-of-N, top-k, thresholds, RAFT, statistical rejection sampling (RSO), and pairs."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations

import numpy as np
from scipy.special import gammaln

from preftune.data.records import Example
from preftune.errors import UserError
from preftune.judges.answers import equal_answers
from preftune.language import t

Chooser = Callable[[Example, np.ndarray], Sequence[int]]
"""(record, [N] scores of its responses) -> indices of the responses to keep, in order."""


@dataclass(frozen=True)
class Selected:
    """The records made by a selection. `prompts_without` counts the prompts that kept no response."""

    examples: list[Example]
    before: np.ndarray
    """Scores of all responses that have one."""
    after: np.ndarray
    """Scores of the kept responses, once for each record that holds them."""
    prompts_without: int
    unscored: int = 0
    """Responses without a score; they are never kept."""

    def among(self, later: Selected) -> Selected:
        """This selection followed by `later`, a selection from its records, as one."""
        return Selected(
            later.examples, self.before, later.after, self.prompts_without + later.prompts_without, self.unscored
        )


def finished(examples: Sequence[Example]) -> list[Example]:
    """The records without the responses that were cut by a length limit."""
    return [replace(e, responses=tuple(r for r in e.responses if r.finished), comparisons=()) for e in examples]


def scores_of(example: Example, by: str | None) -> np.ndarray:
    """[N] scores of the responses, NaN where there is none. `by` names the attribute where scores are mappings.

    Raises UserError for a score that is not a finite number, and for scores by attribute without `by`.
    """
    scores = []
    for number, response in enumerate(example.responses, start=1):
        value = response.score
        if isinstance(value, Mapping):
            if by is None:
                fix = t("Choose one with --by: {names}.", ", ".join(value))
                raise UserError("responses have scores for several attributes", where=example.where, fix=fix)
            value = value.get(by)
        if value is not None and not np.isfinite(value):
            fix = "Score the file again with `preftune score`."
            raise UserError(t("response {number} has the score {value}", number, value), where=example.where, fix=fix)
        scores.append(np.nan if value is None else float(value))
    return np.array(scores)


def with_scores(examples: Sequence[Example], by: str | None = None) -> tuple[list[Example], int]:
    """The records without the responses that have no score, and the number of these. Raises UserError if no response has a score."""
    kept, unscored = [], 0
    for example in examples:
        known = ~np.isnan(scores_of(example, by))
        unscored += int((~known).sum())
        scored = tuple(r for r, k in zip(example.responses, known, strict=True) if k)
        kept.append(example if known.all() else replace(example, responses=scored, comparisons=()))
    if unscored and not any(example.responses for example in kept):
        what = t("no response has a score for {name!r}", by) if by else "no response has a score"
        raise UserError(what, where=examples[0].where, fix="Score the file first with `preftune score`.")
    return kept, unscored


def choose(examples: Sequence[Example], chooser: Chooser, by: str | None = None) -> Selected:
    """Each record with the responses that `chooser` keeps. Records that keep none are left out."""
    kept, before, after = [], [], []
    known, unscored = with_scores(examples, by)
    for example in known:
        scores = scores_of(example, by)
        chosen = list(chooser(example, scores))
        before.append(scores)
        after.append(scores[chosen])
        if chosen:  # ranks among all responses mean nothing among the rest
            kept.append(
                replace(
                    example, responses=tuple(replace(example.responses[i], rank=None) for i in chosen), comparisons=()
                )
            )
    return Selected(kept, _flat(before), _flat(after), len(examples) - len(kept), unscored)


def best(example: Example, scores: np.ndarray) -> Sequence[int]:
    """The best response, the first of several: Best-of-N."""
    return [int(scores.argmax())] if len(scores) else []


def top(count: int) -> Chooser:
    """The `count` best responses of each prompt."""
    return lambda example, scores: np.argsort(-scores, kind="stable")[:count].tolist()


def threshold(least: float) -> Chooser:
    """Every response with a score of at least `least`."""
    return lambda example, scores: np.flatnonzero(scores >= least).tolist()


def vote(examples: Sequence[Example], *, weighted: bool = False, by: str | None = None) -> Selected:
    """One response of each prompt whose final answer has the most votes: one for each response, or its score (`weighted`).

    Of several responses with that answer the one with the highest score is kept, else the first. Responses without a clear final answer
    have no vote; equal votes go to the answer that came first. The reported scores are shares of the votes.
    """
    known, unscored = with_scores(examples, by) if weighted else (list(examples), 0)
    kept, before, after = [], [], []
    for example in known:
        scores = scores_of(example, by) if weighted else np.ones(len(example.responses))
        if weighted and (scores < 0).any():
            raise UserError(
                "a vote cannot have a negative weight",
                where=example.where,
                fix="Use scores from 0 to 1, or leave --weighted out.",
            )
        answers = equal_answers([response.text for response in example.responses], example.question)
        votes: dict[int, float] = {}
        for answer, weight in zip(answers, scores.tolist(), strict=True):
            if answer is not None:
                votes[answer] = votes.get(answer, 0.0) + weight
        shares = np.array([0.0 if answer is None else votes[answer] for answer in answers]) / (sum(votes.values()) or 1)
        before.append(shares)
        if votes:
            winner = max(votes, key=lambda answer: votes[answer])
            at = max((i for i, answer in enumerate(answers) if answer == winner), key=lambda i: (scores[i], -i))
            kept.append(replace(example, responses=(replace(example.responses[at], rank=None),), comparisons=()))
            after.append(shares[[at]])
    return Selected(kept, _flat(before), _flat(after), len(examples) - len(kept), unscored)


def raft(examples: Sequence[Example], share: float, by: str | None = None) -> Selected:
    """The best `share` of all responses of the file, at least one: RAFT's global ranking (arXiv:2304.06767)."""
    known, unscored = with_scores(examples, by)
    scores = _flat([scores_of(example, by) for example in known])
    chosen = set(np.argsort(-scores, kind="stable")[: max(1, round(share * len(scores)))].tolist())
    start = 0

    def chooser(example: Example, scores: np.ndarray) -> Sequence[int]:
        nonlocal start
        own = [i for i in range(len(scores)) if start + i in chosen]
        start += len(scores)
        return own

    return replace(choose(known, chooser, by), unscored=unscored)


# ---- statistical rejection sampling


def rso(count: int, beta: float, seed: int) -> Chooser:
    """Statistical rejection sampling of up to `count` responses of each prompt. Equal texts are one candidate."""

    def chooser(example: Example, scores: np.ndarray) -> Sequence[int]:
        texts = [response.text for response in example.responses]
        first = [i for i, text in enumerate(texts) if texts.index(text) == i]
        accepted = statistical_rejection(scores[first].tolist(), min(count, len(first)), beta, _random(seed, example))
        return [first[i] for i in accepted]

    return chooser


def statistical_rejection(rewards: Sequence[float], count: int, beta: float, random: np.random.Generator) -> list[int]:
    """Indices of `count` samples of pi, accepted so that they follow pi(y) exp(r(y) / beta) / Z (RSO, arXiv:2309.06657, algorithm 1).

    Each pass visits the remaining candidates in random order and accepts each with probability exp((r - max r) / beta), where the maximum
    is taken when the pass begins. So every pass accepts at least one. beta 0 takes the `count` highest rewards, an infinite beta any.
    Raises ValueError for more than there are, a negative beta and rewards that are not finite.
    """
    r = np.asarray(rewards, dtype=float)
    if not 0 <= count <= len(r):
        raise ValueError(f"{count} of {len(r)} candidates cannot be accepted")
    if not beta >= 0 or not np.isfinite(r).all():
        raise ValueError("beta must be 0 or more, and rewards finite")
    left, accepted = np.arange(len(r)), list[int]()
    while len(accepted) < count:
        probability = acceptance(r[left], beta)
        taken = []
        for at in random.permutation(len(left)):
            if random.random() < probability[at]:
                taken.append(at)
                accepted.append(int(left[at]))
                if len(accepted) == count:
                    return accepted
        left = np.delete(left, taken)
    return accepted


def acceptance(rewards: np.ndarray, beta: float) -> np.ndarray:
    """[N] exp((r - max r) / beta): the probability with which one pass accepts each candidate."""
    with np.errstate(over="ignore"):  # exp(-inf) is 0, as it should be
        gap = rewards - rewards.max(initial=-np.inf)
    return np.exp(gap / beta) if beta > 0 else (gap == 0).astype(float)


# ---- pairs

Pair = tuple[int, int]
"""Indices of the better and the worse response."""


def first_round(scores: Sequence[float], random: np.random.Generator) -> list[Pair]:
    """Shuffle, then compare the first with the second, the third with the fourth: N // 2 pairs. RSO's default (arXiv:2309.06657)."""
    order = random.permutation(len(scores)).tolist()
    return _decided(scores, zip(order[::2], order[1::2], strict=False))


def tournament(scores: Sequence[float], random: np.random.Generator) -> list[Pair]:
    """Rounds of shuffled pairs; the winners meet in the next round: N - 1 pairs. After a tie the first of the two advances."""
    standing, pairs = random.permutation(len(scores)).tolist(), list[Pair]()
    while len(standing) > 1:
        meetings = list(zip(standing[::2], standing[1::2], strict=False))
        pairs += _decided(scores, meetings)
        bye = standing[-1:] if len(standing) % 2 else []
        standing = [b if scores[b] > scores[a] else a for a, b in meetings] + bye
    return pairs


def all_pairs(scores: Sequence[float], random: np.random.Generator) -> list[Pair]:
    """Every response with every other: N (N - 1) / 2 pairs."""
    return _decided(scores, combinations(range(len(scores)), 2))


def best_worst(scores: Sequence[float], random: np.random.Generator) -> list[Pair]:
    """The best response with the worst."""
    return _decided(scores, [(int(np.argmax(scores)), int(np.argmin(scores)))]) if len(scores) > 1 else []


def _decided(scores: Sequence[float], meetings: Iterable[Pair]) -> list[Pair]:
    """The pairs, better response first, without ties."""
    return [(a, b) if scores[a] > scores[b] else (b, a) for a, b in meetings if scores[a] != scores[b]]


PAIRINGS: dict[str, Callable[[Sequence[float], np.random.Generator], list[Pair]]] = {
    "first_round": first_round,
    "tournament": tournament,
    "all": all_pairs,
    "best_worst": best_worst,
}


def pairs(examples: Sequence[Example], how: str, seed: int = 0, by: str | None = None) -> Selected:
    """One record for each pair that is not a tie, with ranks 1 and 2. `how` is a key of PAIRINGS."""
    made, before, after, without = [], [], [], 0
    known, unscored = with_scores(examples, by)
    for example in known:
        scores = scores_of(example, by)
        before.append(scores)
        decided = PAIRINGS[how](scores.tolist(), _random(seed, example))
        without += not decided
        for number, (better, worse) in enumerate(decided):
            two = tuple(replace(example.responses[i], rank=rank) for rank, i in enumerate((better, worse), start=1))
            name = f"{example.id}-{number}" if len(decided) > 1 else example.id
            made.append(replace(example, id=name, responses=two, comparisons=()))
            after.append(scores[[better, worse]])
    return Selected(made, _flat(before), _flat(after), without, unscored)


def _random(seed: int, example: Example) -> np.random.Generator:
    """A generator that depends on the seed and the record's id, not on its place in the file."""
    digest = hashlib.blake2b(example.id.encode(), digest_size=8).digest()
    return np.random.default_rng([seed, int.from_bytes(digest, "little")])


def _flat(parts: Sequence[np.ndarray]) -> np.ndarray:
    return np.concatenate(parts) if parts else np.zeros(0)


def best_of_n_value(proxy: Sequence[float], value: Sequence[float], n: int) -> float:
    """Unbiased estimate, from N >= n samples of one prompt, of the mean `value` of the one with the highest `proxy` among n samples.

    sum_{i=n}^{N} C(i-1, n-1) / C(N, n) * value_(i), values in ascending order of the proxy (arXiv:2112.09332, appendix I). Samples with
    equal proxies share their weights. Raises ValueError for n outside 1 .. N.
    """
    scores, values = np.asarray(proxy, dtype=float), np.asarray(value, dtype=float)
    count = len(scores)
    if not 1 <= n <= count:
        raise ValueError(f"n is {n}, there are {count} samples")
    order = np.argsort(scores, kind="stable")
    rank = np.arange(1, count + 1, dtype=float)
    inside = rank >= n
    log_choose = lambda a, b: gammaln(a + 1) - gammaln(b + 1) - gammaln(a - b + 1)
    weight = np.zeros(count)
    weight[inside] = np.exp(log_choose(rank[inside] - 1, n - 1.0) - log_choose(float(count), float(n)))
    _, tied = np.unique(scores[order], return_inverse=True)
    shared = np.bincount(tied, weight) / np.bincount(tied)
    return float((shared[tied] * values[order]).sum())


def best_of_n_kl_bound(n: int) -> float:
    """log n - (n - 1) / n nats: an upper bound of KL(Best-of-n || policy), exact without equal scores (arXiv:2401.01879)."""
    return float(np.log(n) - (n - 1) / n)


def sizes(count: int) -> list[int]:
    """The n for which Best-of-n is shown with N samples: powers of two, and N itself.

    >>> sizes(6), sizes(8), sizes(1)
    ([1, 2, 4, 6], [1, 2, 4, 8], [1])
    """
    return [*(2**k for k in range(count.bit_length()) if 2**k < count), count]


def best_of_n_curve(scores: Sequence[Sequence[float]]) -> list[dict[str, float]]:
    """Expected score of the best of n = 1, 2, 4, ... N samples, from N samples of each prompt, and the bound of its KL in nats."""
    mean = lambda n: float(np.mean([best_of_n_value(one, one, n) for one in scores]))
    return [{"n": n, "score": mean(n), "kl_bound": best_of_n_kl_bound(n)} for n in sizes(min(map(len, scores)))]


def in_words(curve: Sequence[Mapping[str, float]]) -> str:
    """The curve as one line of text."""
    scores = ", ".join(f"N={point['n']:.0f} {point['score']:.3f}" for point in curve)
    return t("expected best score: {scores} (KL at most {most:.2f} nats)", scores, curve[-1]["kl_bound"])
