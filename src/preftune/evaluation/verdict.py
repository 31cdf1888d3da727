"""Significance tests for comparing models, runs and settings. Every command and page uses these, so they all agree.

**Votes** arrive over time, and people check the result repeatedly. A fixed-sample test finds a difference between two
equal models in 30% of cases if it is checked after each of 300 votes. So the test is anytime-valid: a bet at fair odds
on every question (`statistics.betting_e_value`). Its false-positive rate is at most 5%, however often it is checked and
whenever voting stops. That takes more votes: 39 wins of 60 are not enough, 42 are.

- Votes on the same question are correlated, so a question counts once, with their mean. A later vote changes this mean
  after the bet, which is a second chance: the evidence must be twice as strong with two votes per question, and so on.
- With several models, the threshold is multiplied by the number of pairs, so that all verdicts hold simultaneously.
- Length bias: longer responses look better. A winner that also writes more must win at equal length too.

**Runs** are compared on a fixed set of held-out records. Each pair is tested once, so ordinary confidence intervals
suffice, widened for multiple runs. **Settings** that ran with several seeds are compared by Tukey's test with a pooled
variance (`anova`).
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
from preftune.evaluation.ratings import (
    ELO_PER_LOGIT,
    MEAN_RATING,
    Leaderboard,
    ModelComparison,
    encode_groups,
    fit_bradley_terry,
)
from preftune.evaluation.reports import formatting
from preftune.language import listed, plural, t
from preftune.statistics import Estimate, accuracy_ci, betting_e_value, holm_correction

Floats = NDArray[np.float64]
CONFIDENCE_LEVEL = 0.95
"""The probability of never declaring equal models different, however often the result is checked as votes arrive."""
POWER = 0.8
"""The statistical power used for detectable differences and required sample sizes."""
LENGTH_RIDGE = 0.01
"""L2 penalty of the length-controlled fit, which keeps it finite if the longer response always wins."""
EQUAL_LENGTH_LEVEL = 0.997
"""Confidence level of the length-controlled interval: three standard errors, since it is also checked repeatedly."""
MAX_EXTRA_QUESTIONS = 2000
"""A difference that takes more questions than this to detect is treated as none."""
NEGLIGIBLE_DIFFERENCE = 0.1
"""A win rate between 40% and 60% is too small a difference to matter."""
MIN_COMPARISONS = 5

VerdictState = Literal["better", "worse", "longer", "shorter", "equal", "open"]
"""The verdict on the first of two models. `longer` and `shorter`: it wins or loses, but length may be the only reason.
`equal`: every vote was a tie."""


# --- two models ---


@dataclass(frozen=True)
class Verdict:
    """The result of the sequential test for the first of two models."""

    state: VerdictState
    share: Estimate
    """Its win rate, with a tie as half a win. The interval is anytime-valid, and excludes 50% once decided."""
    needed: int | None = None
    """Estimated additional questions needed to decide. None if decided, or if the difference is negligible."""

    @property
    def decided(self) -> bool:
        """Whether one side is significantly preferred, possibly because of length."""
        return self.state not in ("equal", "open")

    def sentence(self, first: str, second: str) -> str:
        """Describe the verdict with its win rate and, if it is open, what it takes to decide it."""
        text = self.describe_result(first, second)
        if self.state == "open":
            return listed((text, self.missing), " ")
        return text

    def describe_result(self, first: str, second: str) -> str:
        """Describe which model is better, with the win rate and its interval."""
        result = t(
            "{share} of {n} comparisons (ties count half; {level} interval {between})",
            share=formatting.format_percent(self.share.value),
            n=formatting.format_number(self.share.n),
            level=f"{self.share.level:.0%}",
            between=formatting.format_interval(self.share.low, self.share.high, "accuracy"),
        )
        names = {"first": first, "second": second, "result": result}
        return {
            "better": t("{first} is better than {second}: it wins {result}.", **names),
            "worse": t("{second} is better than {first}, which wins only {result}.", **names),
            "longer": t(
                "Against {second}, {first} wins {result}, but perhaps only because its answers are longer.", **names
            ),
            "shorter": t(
                "Against {second}, {first} wins only {result}, but perhaps only because its answers are shorter.",
                **names,
            ),
            "equal": t("Nobody preferred {first} or {second} in any comparison.", **names),
            "open": t("It cannot be told yet whether {first} or {second} is better: {first} wins {result}.", **names),
        }[self.state]

    @property
    def missing(self) -> str:
        """A sentence on how many more questions an open verdict needs."""
        if self.needed is None:
            return t("If there is a difference, it is too small to matter.")
        return plural(
            "About {n} more question would be needed.", "About {n} more questions would be needed.", n=self.needed
        )


def describe_training_outcome(said: Verdict, by: str) -> str:
    """Say in plain words whether training improved the responses. `by` is "people", or "model" for a reward model."""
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
    if by == "people":
        return of_people[said.state]
    return of_reward_model.get(said.state, t("It cannot be told yet."))


def decide_verdict(
    outcomes: ArrayLike,
    gaps: ArrayLike | None,
    questions: Sequence[Hashable],
    level: float = CONFIDENCE_LEVEL,
    pairs: int = 1,
) -> Verdict:
    """Run the sequential test on [N] outcomes: 1 if the first response is better, 0 if the second is, 0.5 for a tie.

    `gaps` are [N] length differences (first minus second), or None if unknown. `questions` identifies the question of
    each outcome, and `pairs` is the number of model pairs being compared. Raises ValueError without outcomes.
    """
    outcome = np.asarray(outcomes, dtype=np.float64)
    if not outcome.size:
        raise ValueError("nothing is judged")
    means = _mean_by_question(outcome, questions)
    threshold = _evidence_threshold(questions, level, pairs)
    share = _confidence_sequence(outcome.size, means, threshold, level)
    if len(means) >= MIN_COMPARISONS and (outcome == 0.5).all():
        return Verdict("equal", share)
    if share.low <= 0.5 <= share.high:
        return Verdict("open", share, _estimate_questions_needed(means - 0.5, threshold))
    wins = share.low > 0.5
    if gaps is not None and _may_be_length_bias(wins, outcome, np.asarray(gaps, dtype=np.float64), questions):
        return Verdict("longer" if wins else "shorter", share)
    return Verdict("better" if wins else "worse", share)


def anytime_valid_mean(outcomes: ArrayLike, questions: Sequence[Hashable], level: float = CONFIDENCE_LEVEL) -> Estimate:
    """Return the mean over questions of [N] outcomes in [0, 1], with the anytime-valid interval of a `Verdict`."""
    outcome = np.asarray(outcomes, dtype=np.float64)
    return _confidence_sequence(
        outcome.size, _mean_by_question(outcome, questions), _evidence_threshold(questions, level), level
    )


def _mean_by_question(outcome: Floats, questions: Sequence[Hashable]) -> Floats:
    """Return the mean outcome of each question."""
    index, counts = encode_groups(questions)
    means: Floats = np.bincount(index, outcome) / counts
    return means


def _evidence_threshold(questions: Sequence[Hashable], level: float, pairs: int = 1) -> float:
    """Return the e-value needed to reject: 20 at 95%, more with several votes per question or several model pairs."""
    _, counts = encode_groups(questions)
    return pairs * float((counts**2).sum() / counts.sum()) / (1 - level)


def _confidence_sequence(n: int, means: Floats, threshold: float, level: float) -> Estimate:
    """Return the mean over questions, with the interval of all means whose e-value stays below `threshold`."""
    values, counts = np.unique(means, return_counts=True)
    mean = float(values @ counts / counts.sum())

    def bisect_bound(outside: float) -> float:
        inside = mean
        if inside == outside:
            return outside
        for _ in range(20):
            middle = (inside + outside) / 2
            if betting_e_value(values, counts, middle) < threshold:
                inside = middle
            else:
                outside = middle
        return outside

    return Estimate(mean, bisect_bound(0.0), bisect_bound(1.0), n, len(means), level, f"bets on {len(means)} questions")


def _estimate_questions_needed(differences: Floats, threshold: float) -> int | None:
    """Estimate how many more questions would detect the observed difference with probability `POWER`.

    If the observed difference is tiny, plan for `NEGLIGIBLE_DIFFERENCE` instead, and return None if there are already
    enough questions for that.
    """
    annotated = len(differences)
    observed_spread = float(np.sqrt(np.square(differences).mean()))

    def sample_size(difference: float, spread: float) -> int:
        return bisect_left(
            range(2 * MAX_EXTRA_QUESTIONS), True, lo=1, key=lambda n: _has_power(n, difference, spread, threshold)
        )

    total = sample_size(abs(float(differences.mean())), observed_spread)
    if total == 2 * MAX_EXTRA_QUESTIONS or total - annotated > MAX_EXTRA_QUESTIONS:
        total = sample_size(NEGLIGIBLE_DIFFERENCE, 0.5)
        return total - annotated if total > annotated else None
    return max(total - annotated, 1)


def _has_power(questions: int, difference: float, spread: float, threshold: float) -> bool:
    """Return whether this many questions detect a win rate `difference` away from 50% with probability `POWER`.

    Each outcome is 0.5 +- `spread`, and the better model gets the number of wins that it reaches with that probability.
    """
    if difference < 1e-9:
        return False
    lower_bound = difference - ndtri(POWER) * np.sqrt(max(spread**2 - difference**2, 0.0) / questions)
    share = np.clip(0.5 + lower_bound / spread / 2, 0.5, 1)
    return bool(
        betting_e_value([0.5 + spread, 0.5 - spread], [questions * share, questions * (1 - share)]) >= threshold
    )


def _may_be_length_bias(wins: bool, outcome: Floats, gap: Floats, questions: Sequence[Hashable]) -> bool:
    """Return whether the winner has the longer responses and is not shown to win without that advantage.

    To be cleared, it must also win in the (at least `MIN_COMPARISONS`) comparisons where its response is not longer,
    and at equal length.
    """
    longer = float(np.sign(gap).mean())
    if longer == 0 or (longer > 0) != wins:
        return False
    against = outcome[gap <= 0] if wins else 1 - outcome[gap >= 0]
    if against.size < MIN_COMPARISONS or against.mean() <= 0.5:
        return True
    equal = length_controlled_win_rate(outcome, gap, questions, EQUAL_LENGTH_LEVEL)
    # The bounds are NaN if one side always wins.
    if wins:
        return bool(equal.low <= 0.5)
    return bool(equal.high >= 0.5)


def length_controlled_win_rate(
    outcomes: ArrayLike, gaps: ArrayLike, questions: Sequence[Hashable], level: float = CONFIDENCE_LEVEL
) -> Estimate:
    """Compute the length-controlled win rate (arXiv:2404.04475).

    This is sigma(a) of the fit P(first wins) = sigma(a + b tanh(gap / std(gap))). `gaps` are [N] length differences,
    first minus second.
    """
    outcome = np.asarray(outcomes, dtype=np.float64)
    gap = np.asarray(gaps, dtype=np.float64)
    effect = np.tanh(gap / (gap.std() or 1.0))
    comparisons = [
        ModelComparison("first", "second", float(result), prompt=question, effects={"length": float(length_effect)})
        for result, question, length_effect in zip(outcome, questions, effect, strict=True)
    ]
    ratings = fit_bradley_terry(comparisons, LENGTH_RIDGE, level, LENGTH_RIDGE).ratings
    rating = next(candidate for candidate in ratings if candidate.model == "first")
    value, low, high = (
        float(expit(2 * (points - MEAN_RATING) / ELO_PER_LOGIT)) for points in (rating.points, rating.low, rating.high)
    )
    clusters = len(set(questions))
    if clusters == 1 or outcome.min() == outcome.max():
        reason = "all outcomes are of one prompt" if clusters == 1 else "all outcomes are the same"
        return Estimate(value, np.nan, np.nan, outcome.size, clusters, level, f"no interval: {reason}")
    return Estimate(value, low, high, outcome.size, clusters, level, f"logistic regression, {clusters} clusters")


# --- several models ---


@dataclass(frozen=True)
class HeadToHead:
    """The first model against the second. Rates count a tie as half a win."""

    first: str
    second: str
    wins: int
    ties: int
    losses: int
    win_rate: Estimate
    """The win rate of `verdict`."""
    equal_length: Estimate
    """Win rate if both models wrote answers of the same length."""
    longer: float
    """Win rate of the first model if the longer answer always won."""
    p_value: float
    """Two-sided p-value after Holm's correction over all pairs, for papers. It is valid only for a single test on a
    number of prompts fixed in advance; the verdict is stricter."""
    detectable: float
    """The smallest distance of the win rate from 50% that this many prompts detect with 80% power."""
    verdict: Verdict

    @property
    def differ(self) -> bool:
        """Whether the difference is significant."""
        return self.verdict.decided

    @property
    def sentence(self) -> str:
        """The verdict as a sentence, with the win rate."""
        return self.verdict.sentence(self.first, self.second)


@dataclass(frozen=True)
class Standings:
    """The head-to-head results of all pairs of models, and their Bradley-Terry leaderboard."""

    duels: list[HeadToHead]
    ladder: Leaderboard
    longer_wins: Estimate
    """Fraction of non-tied comparisons won by the longer response; 50% for a judge without length bias."""


def compute_standings(
    models: Sequence[str],
    outcomes: Mapping[tuple[int, int], Floats],
    lengths: ArrayLike,
    prompts: Sequence[str],
    level: float = CONFIDENCE_LEVEL,
) -> Standings:
    """Compare M models on R prompts.

    `outcomes[i, j]` has the [R] outcomes of model i against model j, NaN without a verdict, `lengths` the [R, M]
    lengths of the answers in characters, and `prompts` names the prompt of each row. Raises ValueError where no pair of
    models has a verdict.
    """
    length_table = np.asarray(lengths, dtype=np.float64)
    prompt_names = np.asarray(prompts)
    known_rows = {pair: ~np.isnan(values) for pair, values in outcomes.items() if not np.isnan(values).all()}
    if not known_rows:
        raise ValueError("no pair of models has a verdict")
    duels = []
    comparisons = []
    longer_margins = []
    longer_prompts = []
    for (i, j), known in known_rows.items():
        outcome = outcomes[i, j][known]
        gaps = (length_table[:, i] - length_table[:, j])[known]
        clusters = prompt_names[known].tolist()
        duels.append(_compare_head_to_head(models[i], models[j], outcome, gaps, clusters, level, len(known_rows)))
        longer_won = np.sign(outcome - 0.5) * np.sign(gaps)
        for result, margin, prompt in zip(outcome, longer_won, clusters, strict=True):
            comparisons.append(ModelComparison(models[i], models[j], float(result), prompt=prompt))
            if margin:
                longer_margins.append(float(margin))
                longer_prompts.append(prompt)
    corrected = holm_correction(np.array([duel.p_value for duel in duels]))
    duels = [replace(duel, p_value=float(p_value)) for duel, p_value in zip(duels, corrected, strict=True)]
    verdicts = {(duel.first, duel.second): duel.verdict for duel in duels}
    ladder = assign_ranks(fit_bradley_terry(comparisons, level=level), verdicts)
    return Standings(duels, ladder, accuracy_ci(longer_margins, longer_prompts, level))


def _compare_head_to_head(
    first: str, second: str, outcome: Floats, gaps: Floats, prompts: Sequence[str], level: float, pairs: int
) -> HeadToHead:
    decision = decide_verdict(outcome, gaps, prompts, level, pairs)
    return HeadToHead(
        first,
        second,
        wins=int((outcome > 0.5).sum()),
        ties=int((outcome == 0.5).sum()),
        losses=int((outcome < 0.5).sum()),
        win_rate=decision.share,
        equal_length=length_controlled_win_rate(outcome, gaps, prompts, level),
        longer=float((0.5 + 0.5 * np.sign(gaps)).mean()),
        p_value=sign_flip_test(outcome, prompts),
        detectable=min_detectable_difference(outcome, prompts, level, pairs),
        verdict=decision,
    )


def sign_flip_test(outcomes: ArrayLike, prompts: Sequence[Hashable]) -> float:
    """Return the two-sided p-value of an exact permutation test that both models are equally good (fixed sample).

    Outcomes are 0, 0.5 or 1. Under the null hypothesis, the two models can be swapped on each prompt without changing
    the distribution. The p-value is the fraction of all such swaps whose win rate is at least as far from 50%. With one
    outcome per prompt, this is the sign test.
    """
    index, _ = encode_groups(prompts)
    net_wins = np.rint(np.bincount(index, 2 * np.asarray(outcomes, dtype=np.float64) - 1)).astype(np.int64)
    distribution = np.ones(1)  # entry k: the probability that the net wins after swapping sum to 2 k - total
    for size, count in zip(*np.unique(np.abs(net_wins[net_wins != 0]), return_counts=True), strict=True):
        positive = np.arange(count + 1)
        log_binomial = gammaln(count + 1) - gammaln(positive + 1) - gammaln(count - positive + 1) - count * np.log(2)
        part = np.zeros(size * count + 1)
        part[::size] = np.exp(log_binomial)
        distribution = np.convolve(distribution, part)
    totals = 2 * np.arange(len(distribution)) - (len(distribution) - 1)
    return min(1.0, float(distribution[np.abs(totals) >= abs(net_wins.sum())].sum()))


def min_detectable_difference(
    outcomes: ArrayLike, prompts: Sequence[Hashable], level: float = CONFIDENCE_LEVEL, pairs: int = 1
) -> float:
    """Return the smallest distance from 50% detectable with probability `POWER`, given these prompts and ties."""
    means = _mean_by_question(np.asarray(outcomes, dtype=np.float64), prompts)
    threshold = _evidence_threshold(prompts, level, pairs)
    spread = float(np.sqrt(np.square(means - 0.5).mean())) or 0.5
    win_rate = _solve_win_rate(len(means), threshold, spread)
    return spread if win_rate is None else win_rate - 0.5


def min_detectable_win_rate(
    prompts: int, level: float = CONFIDENCE_LEVEL, pairs: int = 1, votes_per_prompt: int = 1
) -> float | None:
    """Return the smallest true win rate detected with probability `POWER`, or None if no outcome could be decisive.

    This is for planning, so it assumes the outcomes that vary most: no ties, and votes on one prompt that always agree.
    """
    return _solve_win_rate(prompts, _evidence_threshold([0] * votes_per_prompt, level, pairs), spread=0.5)


def detectable_percent(
    prompts: int, level: float = CONFIDENCE_LEVEL, pairs: int = 1, votes_per_prompt: int = 1
) -> int | None:
    """Return `min_detectable_win_rate` in percent, rounded up so that it promises no more than the test delivers."""
    win_rate = min_detectable_win_rate(prompts, level, pairs, votes_per_prompt)
    return None if win_rate is None else math.ceil(100 * win_rate)


def describe_power(prompts: int, level: float = CONFIDENCE_LEVEL, pairs: int = 1, votes_per_prompt: int = 1) -> str:
    """Say, before a comparison starts, what difference it can detect."""
    percent = detectable_percent(prompts, level, pairs, votes_per_prompt)
    if percent is None:
        return plural(
            "{n} prompt is too few to detect a difference, even if one model always wins.",
            "{n} prompts are too few to detect a difference, even if one model always wins.",
            n=prompts,
        )
    text = (
        "{n} prompts detect a true win rate of {percent}% or more ({power:.0%} power, without ties). "
        "Smaller differences may be missed."
    )
    return t(text, n=prompts, percent=percent, power=POWER)


def _solve_win_rate(prompts: int, threshold: float, spread: float) -> float | None:
    """Return the win rate whose e-value reaches `threshold` with probability `POWER`, for outcomes 0.5 +- `spread`."""

    def is_decisive(wins: int) -> bool:
        return bool(betting_e_value([0.5 + spread, 0.5 - spread], [wins, prompts - wins]) >= threshold)

    wins_needed = bisect_left(range(prompts + 1), True, lo=prompts // 2, key=is_decisive)
    if wins_needed > prompts:
        return None
    win_probability = betaincinv(wins_needed, prompts - wins_needed + 1, POWER)  # inverts the binomial tail
    return float(0.5 + spread * (2 * win_probability - 1))


def assign_ranks(
    ladder: Leaderboard, verdicts: Mapping[tuple[str, str], Verdict], by_length: bool = False
) -> Leaderboard:
    """Order the models consistently with the pairwise verdicts. Models that cannot be separated share ranks.

    "Better" is transitive. With `by_length`, a win that may be due to length also counts.
    """
    index_of = {rating.model: index for index, rating in enumerate(ladder.ratings)}
    ahead = np.zeros((len(index_of), len(index_of)), dtype=bool)
    for (first, second), decision in verdicts.items():
        if decision.state in ("better", "worse") or (by_length and decision.decided):
            pair = index_of[first], index_of[second]
            ahead[pair if decision.state in ("better", "longer") else pair[::-1]] = True
    for _ in index_of:
        ahead |= ahead @ ahead
    ahead &= ~ahead.T  # a cycle gives no order
    best = 1 + ahead.sum(0)
    worst = len(index_of) - ahead.sum(1)
    ratings = [
        replace(rating, best_rank=int(best[index]), worst_rank=int(worst[index]))
        for index, rating in enumerate(ladder.ratings)
    ]
    return replace(ladder, ratings=sorted(ratings, key=lambda rating: (rating.best_rank, rating.worst_rank)))


def describe_best_model(ladder: Leaderboard, favourite: str = "", for_length: str = "") -> str:
    """Say which model (or table column) has the best responses.

    `favourite` names one that these annotators prefer, though others might not. `for_length` names one that may be
    preferred only because its responses are longer.
    """
    if favourite:
        return t("They prefer {model}.", model=favourite)
    if for_length:
        return t("They prefer {model}, but perhaps only because its answers are longer.", model=for_length)
    leaders = [rating.model for rating in ladder.ratings if rating.best_rank == 1]
    if len(leaders) == 1:
        return t("The best answers: {name}.", name=leaders[0])
    if len(leaders) < len(ladder.ratings):
        return t("The best answers are among these: {names}.", names=t(", ").join(leaders))
    return t("It cannot be told yet which answers are best.")


# --- runs ---

LossByPrompt = Mapping[str, float]
"""Each held-out prompt's contribution to a run's loss."""


@dataclass(frozen=True)
class ResultDifference:
    """The difference of two results, with its interval."""

    value: float
    low: float
    high: float
    by_prompt: bool = False
    """Whether the comparison is paired, by prompt or by seed."""


@dataclass(frozen=True)
class RunResult:
    """A run's latest held-out result with its 95% interval. The bounds are None if it has no interval."""

    name: str
    value: float
    low: float | None
    high: float | None
    shares: LossByPrompt | None = None
    """For a loss, each prompt's contribution to it."""

    def above(self, other: RunResult, level: float) -> ResultDifference | None:
        """Return this result minus `other`, with its interval, or None if no interval can be computed.

        Losses on the same prompts get a paired interval. Other results are treated as independent (Newcombe's
        interval), which is conservative on the same held-out records.
        """
        gap = self.value - other.value
        shares = self._paired_differences(other)
        if shares is not None:
            margin = float(stdtrit(len(shares) - 1, 0.5 + level / 2) * np.std(shares, ddof=1) / len(shares) ** 0.5)
            return ResultDifference(gap, gap - margin, gap + margin, by_prompt=True)
        if self.low is None or self.high is None or other.low is None or other.high is None:
            return None
        wider = float(ndtri(0.5 + level / 2) / ndtri(0.975))
        down = math.hypot(self.value - self.low, other.high - other.value)
        up = math.hypot(self.high - self.value, other.value - other.low)
        return ResultDifference(gap, gap - wider * down, gap + wider * up)

    def _paired_differences(self, other: RunResult) -> list[float] | None:
        """Return per-prompt loss differences, scaled to average to the total, or None if the prompts differ."""
        if (
            self.shares is None
            or other.shares is None
            or self.shares.keys() != other.shares.keys()
            or len(self.shares) < 2
        ):
            return None
        return [len(self.shares) * (share - other.shares[prompt]) for prompt, share in self.shares.items()]


@dataclass(frozen=True)
class RunRanking:
    """Runs by their held-out results, the best first."""

    metric: str
    title: str
    unit: str
    results: Sequence[RunResult]
    seeds: int = 0
    """The number of seeds that each result averages over; 0 for single runs."""
    resolution: float = 0.0
    """The smallest step of a discrete metric, such as the accuracy on a few pairs."""
    seed_gaps: Mapping[str, ResultDifference] = field(default_factory=dict)
    """With `seeds`, each setting's difference from the best one, by name."""

    def gap(self, result: RunResult) -> ResultDifference | None:
        """Return `result` minus the best result, or None if no interval can be computed.

        The best of many equal runs is far from the worst by chance alone, so the 95% intervals are simultaneous over
        all pairs of runs (Bonferroni; Tukey for means over seeds).
        """
        if self.seeds:
            return self.seed_gaps.get(result.name)
        pairs = math.comb(len(self.results), 2)
        return result.above(self.results[0], 1 - (1 - CONFIDENCE_LEVEL) / pairs)

    @property
    def tied_with_best(self) -> list[str]:
        """The names of the runs that do not differ significantly from the best one."""
        gaps = {other.name: self.gap(other) for other in self.results[1:]}
        return [name for name, gap in gaps.items() if gap is None or gap.low <= 0 <= gap.high]

    def _paired_gap(self, result: RunResult) -> ResultDifference | None:
        """Return the paired difference from the best result, or None for the best one and for unpaired results."""
        if result is self.results[0]:
            return None
        gap = self.gap(result)
        if gap is None or not gap.by_prompt:
            return None
        return gap

    def behind(self, result: RunResult) -> str:
        """Format the paired difference from the best result with its interval, or return "" if there is none."""
        gap = self._paired_gap(result)
        if gap is None:
            return ""
        return self._format(gap.value, gap.low, gap.high)

    def ends(self, result: RunResult) -> tuple[float | None, float | None]:
        """Return the result's interval. If paired, this is the interval of its difference, offset by the best value."""
        gap = self._paired_gap(result)
        if gap is None:
            return result.low, result.high
        best = self.results[0].value
        lowest, highest = self.bounds
        return max(best + gap.low, lowest), min(best + gap.high, highest)

    @property
    def bounds(self) -> tuple[float, float]:
        """The range of the metric. A loss is assumed non-negative unless a result is negative (a custom loss)."""
        if self.unit == "accuracy":
            return 0.0, 1.0
        if self.metric == "loss" and all(result.value >= 0 for result in self.results):
            return 0.0, math.inf
        return -math.inf, math.inf

    def shown(self, result: RunResult) -> str:
        """Format the value with its interval."""
        return self._format(result.value, result.low, result.high)

    def _format(self, value: float, low: float | None, high: float | None) -> str:
        between = formatting.format_interval(low, high, self.unit)
        return formatting.format_quantity(value, self.unit) + (f" ({between})" if between != formatting.DASH else "")

    def sentence(self) -> str:
        """Say which run is best, and whether that may be chance."""
        best, *others = self.results
        what = t(self.title)
        if self.seeds:
            what = t("{what}, mean over {n} seeds", what=what, n=self.seeds)
        sentences = [t("{what}: {name}, {value}.", what=what, name=best.name, value=self.shown(best))]
        behind = self.behind(others[0]) if others else ""
        if behind:
            gap = self.gap(others[0])
            line = "The next one is {name}, higher by {gap}."
            if gap is not None and gap.value < 0:
                behind = self._format(-gap.value, -gap.high, -gap.low)
                line = "The next one is {name}, lower by {gap}."
            sentences.append(t(line, name=others[0].name, gap=behind))
        if others and self.tied_with_best:
            sentences.append(self._describe_uncertainty(others))
        return listed(sentences, " ")

    def _describe_uncertainty(self, others: Sequence[RunResult]) -> str:
        """Say which runs may be as good as the best one."""
        if any(self.gap(other) is None for other in others):
            return t("This figure has no interval: small differences may be chance.")
        if len(self.tied_with_best) < len(others):
            return t(
                "It cannot be told apart from {names}: these differences may be chance.",
                names=t(", ").join(self.tied_with_best),
            )
        if self.seeds:
            return t("But these settings cannot be told apart: more seeds would tell.")
        return t("But the runs cannot be told apart: the differences may be chance. More held-out records would tell.")


def rank_settings_over_seeds(ranked: RunRanking, runs: Mapping[str, tuple[str, str]]) -> RunRanking:
    """Rank settings instead of runs, paired by seed. `runs` maps each run's name to its settings and seed."""
    by_settings: dict[str, dict[str, float]] = {}
    for run in ranked.results:
        settings, seed = runs[run.name]
        by_settings.setdefault(settings, {})[seed] = run.value
    anova = SeedAnova(by_settings, CONFIDENCE_LEVEL, ranked.resolution)
    lowest, highest = ranked.bounds

    results = []
    for settings, values in by_settings.items():
        mean = float(np.mean(list(values.values())))
        margin = anova.mean_margin(settings)
        if margin is None:
            results.append(RunResult(settings, mean, None, None))
        else:
            results.append(RunResult(settings, mean, max(mean - margin, lowest), min(mean + margin, highest)))
    ascending = ranked.results[0].value < ranked.results[-1].value
    results.sort(key=lambda result: result.value, reverse=not ascending)

    best, span = results[0], highest - lowest
    gaps = {}
    for result in results[1:]:
        difference = result.value - best.value
        margin = anova.difference_margin(result.name, best.name)
        if margin is not None:
            low, high = max(difference - margin, -span), min(difference + margin, span)
            gaps[result.name] = ResultDifference(difference, low, high, by_prompt=True)
    return replace(ranked, results=results, seeds=min(map(len, by_settings.values())), seed_gaps=gaps)
