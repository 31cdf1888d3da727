"""Which answers, models or runs are better, and how sure is that? Everybody asks here, so the same votes get the same answer everywhere.

**Votes** keep coming, and people look again and again until something shows. A test that is made for one look finds a difference between
two equal models in 30% of the cases if somebody looks after each of 300 votes. So the test is a bet at fair odds on every question
(`statistics.evidence`): two equal models are told apart in 5% of the cases at most, however often one looks and whenever one stops. That
takes more votes: 39 wins of 60 are not enough, 42 are.

- Several votes on one question resemble each other, so a question counts once, with their mean. A later vote changes this mean after the
  bet, which is a second chance: evidence must be twice as strong with two votes on each question, and so on.
- With several models the evidence for each pair must be as many times stronger as there are pairs, so that all verdicts hold at once.
- Longer answers look better. Where the winner also writes more, it must win at equal length too.

**Runs** are compared on held-out records, whose number is fixed. There is one look at each pair of them, so ordinary intervals serve,
wider for several runs. **Settings** that ran with several seeds are compared by Tukey's test with a pooled variance (`anova`).
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

import numpy as np
from numpy.typing import ArrayLike, NDArray
from scipy.special import betaincinv, expit, gammaln, ndtri, stdtrit

from preftune.evaluation.anova import SeedAnova
from preftune.evaluation.ratings import ELO, START, Ladder, ModelComparison, bradley_terry, numbered
from preftune.evaluation.reports import words
from preftune.language import listed, plural, t
from preftune.statistics import Estimate, accuracy_ci, evidence, holm

Floats = NDArray[np.float64]
LEVEL = 0.95
"""Equally good models are never told apart with this probability, however often somebody looks and asks more people."""
POWER = 0.8
"""Differences are named that so many comparisons show with this probability."""
LENGTH_RIDGE = 0.01
"""Penalty of the length-controlled fit, so that it stays finite where the longer answer always wins."""
SURE = 0.997
"""Level of the interval at equal length: three standard errors, since that is looked at again and again too."""
MOST = 2000
"""A difference that takes more questions than this to see counts as none."""
SMALL = 0.1
"""A share of 40% to 60% is too small a difference to matter."""
FEW = 5

State = Literal["better", "worse", "longer", "shorter", "equal", "open"]
"""What votes say of the first of two. `longer` and `shorter`: it is preferred, or not, and length may be the only reason. `equal`: nobody
preferred any."""


# --- two models ----------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Verdict:
    """What votes say of the first of two models."""

    state: State
    share: Estimate
    """How often it wins; a tie is half a win. The interval holds however often one looks. Without 50% in it, the votes have decided."""
    needed: int | None = None
    """So many more questions would probably settle it; None where it is settled, or the difference too small to matter."""

    @property
    def decided(self) -> bool:
        """Whether one side is preferred beyond chance, for its length or not."""
        return self.state not in ("equal", "open")

    def sentence(self, first: str, second: str) -> str:
        """The verdict with its figures, and what it takes to settle it."""
        text = self.with_figures(first, second)
        return listed((text, self.missing), " ") if self.state == "open" else text

    def with_figures(self, first: str, second: str) -> str:
        """Which of the two is better, how often it wins, and how sure that is."""
        result = t(
            "{share} of {n} comparisons (ties count half; {level} interval {between})",
            share=words.share(self.share.value),
            n=words.number(self.share.n),
            level=f"{self.share.level:.0%}",
            between=words.interval(self.share.low, self.share.high, "accuracy"),
        )
        names = {"first": first, "second": second, "result": result}
        return {
            "better": t("{first} is better than {second}: it wins {result}.", **names),
            "worse": t("{second} is better than {first}, which wins only {result}.", **names),
            "longer": t("Against {second}, {first} wins {result}, but perhaps only because its answers are longer.", **names),
            "shorter": t("Against {second}, {first} wins only {result}, but perhaps only because its answers are shorter.", **names),
            "equal": t("Nobody preferred {first} or {second} in any comparison.", **names),
            "open": t("It cannot be told yet whether {first} or {second} is better: {first} wins {result}.", **names),
        }[self.state]

    @property
    def missing(self) -> str:
        """What it takes to settle an open question."""
        if self.needed is None:
            return t("If there is a difference, it is too small to matter.")
        return plural("About {n} more question would be needed.", "About {n} more questions would be needed.", n=self.needed)


def got_better(said: Verdict, by: str) -> str:
    """Whether a training made the answers better, in a sentence for everybody; `by` is people, or model for a reward model."""
    of_people = {
        "better": t("People prefer the new answers."),
        "worse": t("People prefer the answers from before the training."),
        "longer": t("People prefer the new answers, but perhaps only because they are longer."),
        "shorter": t("People prefer the old answers, but perhaps only because they are longer."),
        "equal": t("People find neither answer better."),
        "open": t("It cannot be told yet."),
    }
    of_reward_model = {
        "better": t("Probably yes. Let people confirm it."),
        "worse": t("Probably not. Let people confirm it."),
        "longer": t("It cannot be told: the new answers may only be longer."),
        "shorter": t("It cannot be told: the new answers may only be shorter."),
    }
    return of_people[said.state] if by == "people" else of_reward_model.get(said.state, t("It cannot be told yet."))


def verdict(outcomes: ArrayLike, gaps: ArrayLike | None, questions: Sequence[Hashable], level: float = LEVEL, pairs: int = 1) -> Verdict:
    """The verdict from [N] outcomes: 1 where the first answer is better, 0 where the second is, 0.5 for a tie.

    `gaps` are [N] differences in length, first minus second, None where they are not known; `questions` names the question of each outcome,
    and `pairs` is how many pairs of models are compared. Raises ValueError without outcomes.
    """
    outcome = np.asarray(outcomes, dtype=np.float64)
    if not outcome.size:
        raise ValueError("nothing is judged")
    means, bar = _by_question(outcome, questions), _bar(questions, level, pairs)
    share = _share(outcome.size, means, bar, level)
    if len(means) >= FEW and (outcome == 0.5).all():
        return Verdict("equal", share)
    if share.low <= 0.5 <= share.high:
        return Verdict("open", share, _needed(means - 0.5, bar))
    wins = share.low > 0.5
    if gaps is not None and _may_be_length(wins, outcome, np.asarray(gaps, dtype=np.float64), questions):
        return Verdict("longer" if wins else "shorter", share)
    return Verdict("better" if wins else "worse", share)


def sure_share(outcomes: ArrayLike, questions: Sequence[Hashable], level: float = LEVEL) -> Estimate:
    """The mean of [N] outcomes from 0 to 1, over questions, with the interval of a `Verdict`."""
    outcome = np.asarray(outcomes, dtype=np.float64)
    return _share(outcome.size, _by_question(outcome, questions), _bar(questions, level), level)


def _by_question(outcome: Floats, questions: Sequence[Hashable]) -> Floats:
    """The mean outcome of each question."""
    index, counts = numbered(questions)
    means: Floats = np.bincount(index, outcome) / counts
    return means


def _bar(questions: Sequence[Hashable], level: float, pairs: int = 1) -> float:
    """How strong evidence must be: 20 at a level of 95%, more with several votes on a question or several pairs of models."""
    _, counts = numbered(questions)
    return pairs * float((counts**2).sum() / counts.sum()) / (1 - level)


def _share(n: int, means: Floats, bar: float, level: float) -> Estimate:
    """The mean over questions, and all values that the evidence does not speak against."""
    values, times = np.unique(means, return_counts=True)
    mean = float(values @ times / times.sum())

    def end(outside: float) -> float:
        inside = mean
        for _ in range(20 * (inside != outside)):
            middle = (inside + outside) / 2
            inside, outside = (middle, outside) if evidence(values, times, middle) < bar else (inside, middle)
        return outside

    return Estimate(mean, end(0.0), end(1.0), n, len(means), level, f"bets on {len(means)} questions")


def _needed(differences: Floats, bar: float) -> int | None:
    """How many more questions would show a difference as large as this one, with a probability of `POWER`.

    Where hardly any is seen, as many as would show one that matters (`SMALL`); None if so many are judged already.
    """
    judged, spread = len(differences), float(np.sqrt(np.square(differences).mean()))
    shown_by = lambda difference, spread: bisect_left(range(2 * MOST), True, lo=1, key=lambda n: _shows(n, difference, spread, bar))
    total = shown_by(abs(float(differences.mean())), spread)
    if total == 2 * MOST or total - judged > MOST:
        total = shown_by(SMALL, 0.5)
        return total - judged if total > judged else None
    return max(total - judged, 1)


def _shows(questions: int, difference: float, spread: float, bar: float) -> bool:
    """Whether so many questions show this distance from 50% with a probability of `POWER`.

    Each question counts `spread` for one of the models, and so many for the better one as there are at least with this probability.
    """
    if difference < 1e-9:
        return False
    least = difference - ndtri(POWER) * np.sqrt(max(spread**2 - difference**2, 0.0) / questions)
    share = np.clip(0.5 + least / spread / 2, 0.5, 1)
    return bool(evidence([0.5 + spread, 0.5 - spread], [questions * share, questions * (1 - share)]) >= bar)


def _may_be_length(wins: bool, outcome: Floats, gap: Floats, questions: Sequence[Hashable]) -> bool:
    """Whether the better side has the longer answers, and is not shown to be better without them.

    It must also win where its answers are not longer, in `FEW` comparisons or more, and at equal length.
    """
    longer = float(np.sign(gap).mean())
    if longer == 0 or (longer > 0) != wins:
        return False
    against = outcome[gap <= 0] if wins else 1 - outcome[gap >= 0]
    if against.size < FEW or against.mean() <= 0.5:
        return True
    equal = at_equal_length(outcome, gap, questions, SURE)
    return bool(equal.low <= 0.5 if wins else equal.high >= 0.5)  # NaN where one side always wins


def at_equal_length(outcomes: ArrayLike, gaps: ArrayLike, questions: Sequence[Hashable], level: float = LEVEL) -> Estimate:
    """Length-controlled win rate (arXiv:2404.04475): sigma(a) of the fit P(first wins) = sigma(a + b tanh(gap / std(gap))).

    `gaps` are [N] differences in length, first minus second.
    """
    outcome, gap = np.asarray(outcomes, dtype=np.float64), np.asarray(gaps, dtype=np.float64)
    effect = np.tanh(gap / (gap.std() or 1.0))
    comparisons = [
        ModelComparison("first", "second", float(o), prompt=q, effects={"length": float(e)})
        for o, q, e in zip(outcome, questions, effect, strict=True)
    ]
    ratings = bradley_terry(comparisons, LENGTH_RIDGE, level, LENGTH_RIDGE).ratings
    rating = next(each for each in ratings if each.model == "first")
    value, low, high = (float(expit(2 * (points - START) / ELO)) for points in (rating.points, rating.low, rating.high))
    clusters = len(set(questions))
    if clusters == 1 or outcome.min() == outcome.max():
        why = "all outcomes are of one prompt" if clusters == 1 else "all outcomes are the same"
        return Estimate(value, np.nan, np.nan, outcome.size, clusters, level, f"no interval: {why}")
    return Estimate(value, low, high, outcome.size, clusters, level, f"logistic regression, {clusters} clusters")


# --- several models ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Duel:
    """The first model against the second. Rates count a tie as half a win."""

    first: str
    second: str
    wins: int
    ties: int
    losses: int
    win_rate: Estimate
    """That of the verdict."""
    equal_length: Estimate
    """Win rate if both models wrote answers of the same length."""
    longer: float
    """Win rate of the first model if the longer answer always won."""
    p_value: float
    """Probability of a difference at least this large between two equally good models, after Holm's correction over all pairs. For papers:
    it holds for one look at a number of prompts that was fixed before, and the verdict is stricter."""
    detectable: float
    """Smallest distance of the win rate from 50% that this many prompts show in four of five comparisons."""
    verdict: Verdict

    @property
    def differ(self) -> bool:
        """Whether the difference is larger than chance explains."""
        return self.verdict.decided

    @property
    def sentence(self) -> str:
        """The verdict with its figures."""
        return self.verdict.sentence(self.first, self.second)


@dataclass(frozen=True)
class Standings:
    """All pairs of models, and all models on one scale."""

    duels: list[Duel]
    ladder: Ladder
    longer_wins: Estimate
    """Share of the pairs with a winner where the longer answer won; 50% for a judge that ignores length."""


def standings(
    models: Sequence[str], outcomes: Mapping[tuple[int, int], Floats], lengths: ArrayLike, prompts: Sequence[str], level: float = LEVEL
) -> Standings:
    """Compare M models on R prompts.

    `outcomes[i, j]` has the [R] outcomes of model i against model j, NaN without a verdict, `lengths` the [R, M] lengths of the answers in
    characters, and `prompts` names the prompt of each row. Raises ValueError where no pair of models has a verdict.
    """
    size, names = np.asarray(lengths, dtype=np.float64), np.asarray(prompts)
    judged = {pair: ~np.isnan(every) for pair, every in outcomes.items() if not np.isnan(every).all()}
    if not judged:
        raise ValueError("no pair of models has a verdict")
    duels, comparisons, longer = [], list[ModelComparison](), list[tuple[float, str]]()
    for (i, j), known in judged.items():
        outcome, gaps, clusters = outcomes[i, j][known], (size[:, i] - size[:, j])[known], names[known].tolist()
        duels.append(_duel(models[i], models[j], outcome, gaps, clusters, level, len(judged)))
        comparisons += [ModelComparison(models[i], models[j], float(o), prompt=p) for o, p in zip(outcome, clusters, strict=True)]
        agrees = np.sign(outcome - 0.5) * np.sign(gaps)
        longer += [(float(a), p) for a, p in zip(agrees, clusters, strict=True) if a]
    corrected = holm(np.array([each.p_value for each in duels]))
    duels = [replace(each, p_value=float(p)) for each, p in zip(duels, corrected, strict=True)]
    ladder = ranked(bradley_terry(comparisons, level=level), {(each.first, each.second): each.verdict for each in duels})
    return Standings(duels, ladder, accuracy_ci([a for a, _ in longer], [p for _, p in longer], level))


def _duel(first: str, second: str, outcome: Floats, gaps: Floats, prompts: Sequence[str], level: float, pairs: int) -> Duel:
    said = verdict(outcome, gaps, prompts, level, pairs)
    return Duel(
        first,
        second,
        wins=int((outcome > 0.5).sum()),
        ties=int((outcome == 0.5).sum()),
        losses=int((outcome < 0.5).sum()),
        win_rate=said.share,
        equal_length=at_equal_length(outcome, gaps, prompts, level),
        longer=float((0.5 + 0.5 * np.sign(gaps)).mean()),
        p_value=sign_flip_test(outcome, prompts),
        detectable=detectable(outcome, prompts, level, pairs),
        verdict=said,
    )


def sign_flip_test(outcomes: ArrayLike, prompts: Sequence[Hashable]) -> float:
    """Two-sided p-value of the hypothesis that both models are equally good, for outcomes 0, 0.5 and 1 and a single look.

    If they are, the names of the two models can be swapped for each prompt without changing the distribution. The p-value is the share of
    all such swaps whose win rate is at least as far from 50%. With one outcome for each prompt this is the sign test.
    """
    index, _ = numbered(prompts)
    sums = np.rint(np.bincount(index, 2 * np.asarray(outcomes, dtype=np.float64) - 1)).astype(np.int64)  # wins minus losses of each prompt
    shares = np.ones(1)  # probability that the swapped prompts' wins minus losses are 2 k - total in all
    for size, count in zip(*np.unique(np.abs(sums[sums != 0]), return_counts=True), strict=True):
        part, up = np.zeros(size * count + 1), np.arange(count + 1)
        part[::size] = np.exp(gammaln(count + 1) - gammaln(up + 1) - gammaln(count - up + 1) - count * np.log(2))  # binomial
        shares = np.convolve(shares, part)
    totals = 2 * np.arange(len(shares)) - (len(shares) - 1)
    return min(1.0, float(shares[np.abs(totals) >= abs(sums.sum())].sum()))


def detectable(outcomes: ArrayLike, prompts: Sequence[Hashable], level: float = LEVEL, pairs: int = 1) -> float:
    """The smallest distance of a win rate from 50% that as many prompts and ties as here show with probability `POWER`."""
    means, bar = _by_question(np.asarray(outcomes, dtype=np.float64), prompts), _bar(prompts, level, pairs)
    spread = float(np.sqrt(np.square(means - 0.5).mean())) or 0.5
    win_rate = _solve_win_rate(len(means), bar, spread)
    return spread if win_rate is None else win_rate - 0.5


def min_detectable_win_rate(prompts: int, level: float = LEVEL, pairs: int = 1, votes_per_prompt: int = 1) -> float | None:
    """Return the smallest true win rate that `verdict` detects with probability `POWER`, or None if no outcome could decide it.

    This is for planning, so it assumes the outcomes that vary most: no ties, and votes on one prompt that always agree.
    """
    return _solve_win_rate(prompts, _bar([0] * votes_per_prompt, level, pairs), spread=0.5)


def detectable_percent(prompts: int, level: float = LEVEL, pairs: int = 1, votes_per_prompt: int = 1) -> int | None:
    """Return `min_detectable_win_rate` in percent, rounded up so that it promises no more than the test delivers."""
    win_rate = min_detectable_win_rate(prompts, level, pairs, votes_per_prompt)
    return None if win_rate is None else math.ceil(100 * win_rate)


def describe_power(prompts: int, level: float = LEVEL, pairs: int = 1, votes_per_prompt: int = 1) -> str:
    """Say, before a comparison starts, what difference it can detect."""
    percent = detectable_percent(prompts, level, pairs, votes_per_prompt)
    if percent is None:
        return plural(
            "{n} prompt is too few to detect a difference, even if one model always wins.",
            "{n} prompts are too few to detect a difference, even if one model always wins.",
            n=prompts,
        )
    text = "{n} prompts detect a true win rate of {percent}% or more ({power:.0%} power, without ties). Smaller differences may be missed."
    return t(text, n=prompts, percent=percent, power=POWER)


def _solve_win_rate(prompts: int, bar: float, spread: float) -> float | None:
    """Return the win rate whose evidence reaches `bar` with probability `POWER`, if each prompt's outcome is 0.5 +- `spread`."""

    def is_decisive(wins: int) -> bool:
        return bool(evidence([0.5 + spread, 0.5 - spread], [wins, prompts - wins]) >= bar)

    wins_needed = bisect_left(range(prompts + 1), True, lo=prompts // 2, key=is_decisive)
    if wins_needed > prompts:
        return None
    win_probability = betaincinv(wins_needed, prompts - wins_needed + 1, POWER)  # inverts the binomial tail
    return float(0.5 + spread * (2 * win_probability - 1))


def ranked(ladder: Ladder, verdicts: Mapping[tuple[str, str], Verdict], by_length: bool = False) -> Ladder:
    """The models in an order that fits the verdicts on pairs of them; those that cannot be told apart share ranks.

    Who is better than a model is also better than those that this one beats. With `by_length` a model also counts as better where its
    answers may only be longer.
    """
    place = {one.model: n for n, one in enumerate(ladder.ratings)}
    ahead = np.zeros((len(place), len(place)), dtype=bool)
    for (first, second), said in verdicts.items():
        if said.state in ("better", "worse") or (by_length and said.decided):
            pair = place[first], place[second]
            ahead[pair if said.state in ("better", "longer") else pair[::-1]] = True
    for _ in place:
        ahead |= ahead @ ahead
    ahead &= ~ahead.T  # a circle says nothing
    best, worst = 1 + ahead.sum(0), len(place) - ahead.sum(1)
    ratings = [replace(one, best_rank=int(best[n]), worst_rank=int(worst[n])) for n, one in enumerate(ladder.ratings)]
    return replace(ladder, ratings=sorted(ratings, key=lambda one: (one.best_rank, one.worst_rank)))


def best_model(ladder: Ladder, favourite: str = "", for_length: str = "") -> str:
    """Whose answers are best, in a sentence: those of a model, or of a column in a table. `favourite` is preferred by those who judged,
    perhaps not by others; `for_length` perhaps only because its answers are longer.
    """
    if favourite:
        return t("They prefer {model}.", model=favourite)
    if for_length:
        return t("They prefer {model}, but perhaps only because its answers are longer.", model=for_length)
    first = [one.model for one in ladder.ratings if one.best_rank == 1]
    if len(first) == 1:
        return t("The best answers: {name}.", name=first[0])
    if len(first) < len(ladder.ratings):
        return t("The best answers are among these: {names}.", names=t(", ").join(first))
    return t("It cannot be told yet which answers are best.")


# --- runs -----------------------------------------------------------------------------------------------------------------------

Shares = Mapping[str, float]
"""What each held-out prompt adds to a run's loss."""


@dataclass(frozen=True)
class Gap:
    """The difference of two results, with its interval."""

    value: float
    low: float
    high: float
    by_prompt: bool = False
    """Whether the results were compared prompt by prompt, or seed by seed."""


@dataclass(frozen=True)
class Result:
    """A run's newest held-out result with its 95% interval; the ends are None where it has none."""

    name: str
    value: float
    low: float | None
    high: float | None
    shares: Shares | None = None
    """Where the result is a loss, what each prompt adds to it."""

    def above(self, other: Result, level: float) -> Gap | None:
        """By how much this result is above the other one, with its interval; None if that cannot be known.

        Losses on the same prompts are compared prompt by prompt. Other results are taken as independent (Newcombe's interval): on the same
        held-out records that is too careful, never too bold.
        """
        gap = self.value - other.value
        if (shares := self._shares_with(other)) is not None:
            reach = float(stdtrit(len(shares) - 1, 0.5 + level / 2) * np.std(shares, ddof=1) / len(shares) ** 0.5)
            return Gap(gap, gap - reach, gap + reach, by_prompt=True)
        if self.low is None or self.high is None or other.low is None or other.high is None:
            return None
        wider = float(ndtri(0.5 + level / 2) / ndtri(0.975))
        down, up = math.hypot(self.value - self.low, other.high - other.value), math.hypot(self.high - self.value, other.value - other.low)
        return Gap(gap, gap - wider * down, gap + wider * up)

    def _shares_with(self, other: Result) -> list[float] | None:
        """What each prompt adds to the difference of two losses, in the unit of their mean; None if the prompts are not the same."""
        if self.shares is None or other.shares is None or self.shares.keys() != other.shares.keys() or len(self.shares) < 2:
            return None
        return [len(self.shares) * (share - other.shares[prompt]) for prompt, share in self.shares.items()]


@dataclass(frozen=True)
class RunRanking:
    """Runs by their held-out results, the best first."""

    metric: str
    title: str
    unit: str
    results: Sequence[Result]
    seeds: int = 0
    """Where each result is the mean over runs with so many seeds."""
    resolution: float = 0.0
    """The smallest step of a discrete metric, such as the accuracy on a few pairs."""
    seed_gaps: Mapping[str, Gap] = field(default_factory=dict)
    """With `seeds`, each setting's difference from the best one, by name."""

    def gap(self, result: Result) -> Gap | None:
        """By how much a result is above the best one; None if that cannot be known.

        The best of many equal runs lies far from the worst by chance alone. So the intervals of all pairs of runs hold at once, in 95% of
        all comparisons (Bonferroni; Tukey for means over seeds).
        """
        if self.seeds:
            return self.seed_gaps.get(result.name)
        pairs = math.comb(len(self.results), 2)
        return result.above(self.results[0], 1 - (1 - LEVEL) / pairs)

    @property
    def like_the_best(self) -> list[str]:
        """The runs that cannot be told apart from the best one."""
        gaps = {other.name: self.gap(other) for other in self.results[1:]}
        return [name for name, gap in gaps.items() if gap is None or gap.low <= 0 <= gap.high]

    def behind(self, result: Result) -> str:
        """By how much a loss is above the best one, with its interval; empty for the best one, and where that is not known."""
        gap = None if result is self.results[0] else self.gap(result)
        return "" if gap is None or not gap.by_prompt else self._format(gap.value, gap.low, gap.high)

    def ends(self, result: Result) -> tuple[float | None, float | None]:
        """The result's interval; for a loss that is known by prompt, the interval of its difference from the best one, at its place."""
        gap, best = None if result is self.results[0] else self.gap(result), self.results[0].value
        if gap is None or not gap.by_prompt:
            return result.low, result.high
        lowest, highest = self.bounds
        return max(best + gap.low, lowest), min(best + gap.high, highest)

    @property
    def bounds(self) -> tuple[float, float]:
        """The range of the metric. A loss is taken to be non-negative unless a result shows otherwise, as a custom loss may."""
        if self.unit == "accuracy":
            return 0.0, 1.0
        if self.metric == "loss" and all(result.value >= 0 for result in self.results):
            return 0.0, math.inf
        return -math.inf, math.inf

    def shown(self, result: Result) -> str:
        """The value with its interval."""
        return self._format(result.value, result.low, result.high)

    def _format(self, value: float, low: float | None, high: float | None) -> str:
        between = words.interval(low, high, self.unit)
        return words.quantity(value, self.unit) + (f" ({between})" if between != words.DASH else "")

    def sentence(self) -> str:
        """Which run is best, and whether that may be chance."""
        best, *others = self.results
        what = t("{what}, mean over {n} seeds", what=t(self.title), n=self.seeds) if self.seeds else t(self.title)
        said = [t("{what}: {name}, {value}.", what=what, name=best.name, value=self.shown(best))]
        if others and (behind := self.behind(others[0])):
            gap, line = self.gap(others[0]), "The next one is {name}, higher by {gap}."
            if gap is not None and gap.value < 0:
                behind = self._format(-gap.value, -gap.high, -gap.low)
                line = "The next one is {name}, lower by {gap}."
            said.append(t(line, name=others[0].name, gap=behind))
        if others and self.like_the_best:
            said.append(self._doubt(others))
        return listed(said, " ")

    def _doubt(self, others: Sequence[Result]) -> str:
        """Which runs may be as good as the best one."""
        if any(self.gap(other) is None for other in others):
            return t("This figure has no interval: small differences may be chance.")
        if len(self.like_the_best) < len(others):
            return t("It cannot be told apart from {names}: these differences may be chance.", names=t(", ").join(self.like_the_best))
        if self.seeds:
            return t("But these settings cannot be told apart: more seeds would tell.")
        return t("But the runs cannot be told apart: the differences may be chance. More held-out records would tell.")


def over_seeds(ranked: RunRanking, runs: Mapping[str, tuple[str, str]]) -> RunRanking:
    """The ranking of settings instead of runs: `runs` has the settings and the seed of each. Settings are compared seed by seed."""
    by_settings: dict[str, dict[str, float]] = {}
    for one in ranked.results:
        settings, seed = runs[one.name]
        by_settings.setdefault(settings, {})[seed] = one.value
    anova = SeedAnova(by_settings, LEVEL, ranked.resolution)
    lowest, highest = ranked.bounds

    results = []
    for settings, values in by_settings.items():
        mean = float(np.mean(list(values.values())))
        margin = anova.mean_margin(settings)
        if margin is None:
            results.append(Result(settings, mean, None, None))
        else:
            results.append(Result(settings, mean, max(mean - margin, lowest), min(mean + margin, highest)))
    ascending = ranked.results[0].value < ranked.results[-1].value
    results.sort(key=lambda result: result.value, reverse=not ascending)

    best, span = results[0], highest - lowest
    gaps = {}
    for result in results[1:]:
        difference = result.value - best.value
        margin = anova.difference_margin(result.name, best.name)
        if margin is not None:
            low, high = max(difference - margin, -span), min(difference + margin, span)
            gaps[result.name] = Gap(difference, low, high, by_prompt=True)
    return replace(ranked, results=results, seeds=min(map(len, by_settings.values())), seed_gaps=gaps)
