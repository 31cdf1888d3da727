"""How much does screening annotators with test items help? InstructGPT (arXiv:2203.02155, appendix B.1).

Twelve simulated annotators label pairs of adverts, and some of them are careless. With screening, only those who agree
with a researcher on Preftune's test items annotate. Reward models train on equally many annotations in both cases.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from scipy.special import expit

from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.evaluation.reports.charts import INK, SERIES_COLORS
from preftune.feedback.person_tasks import MIN_GOLD_AGREEMENT, QUIZ_SIZE, compute_gold_agreement
from preftune.models.policy import LanguageModel
from studies.reward_details import STRENGTHS, SURE, predicted
from studies.study import Results, Study, above, said, table
from studies.task import drawn, log_probabilities, rewards
from studies.training import train

TEAM, CARELESS = 12, (0, 3, 6, 9)
"""Team size, and numbers of careless annotators. These guess on at least half of the pairs; the others never guess."""
TEAMS = 3
"""Teams of each kind and seed."""
JUDGEMENTS, STEPS, LR = 400, 30, 6e-3
ARMS = {"everybody": "everybody", "screened": "those who passed", "twice": f"everybody, {2 * JUDGEMENTS} judgements"}
GUESSES = (0.0, 0.25, 0.5, 0.75, 1.0)
TESTED = 400
"""Number of annotators tested at each guessing rate."""
CLEAR = STRENGTHS["much better"][0]
ITEMS = {"clear": CLEAR, "any": 0.0}
"""Kinds of test items, with the minimum difference in gold score within a pair."""


def judged(pairs: Sequence[TokenizedRecord], guesses: Sequence[float], seed: int) -> list[TokenizedRecord]:
    """Label the pairs with annotators who take turns and guess at the given rates."""
    luck, found = np.random.default_rng(seed).random(len(pairs)), []
    for at, one in enumerate(pairs):
        guess = guesses[at % len(guesses)]
        first = luck[at] < guess / 2 + (1 - guess) * expit(SURE * (one.scores[0] - one.scores[1]))
        found.append(replace(one, preference=np.array([[0.0, first], [1.0 - first, 0.0]])))
    return found


def agreed(items: Sequence[TokenizedRecord], guess: float, seed: int) -> float:
    """Return an annotator's agreement on the test items with the researcher, who knows the gold scores."""

    def said_by(one: TokenizedRecord) -> dict[str, int]:
        return {"winner": int(one.preference[1, 0])}

    return float(
        np.mean(
            [
                compute_gold_agreement("pair", said_by(a), said_by(b))
                for a, b in zip(items, judged(items, [guess], seed), strict=True)
            ]
        )
    )


def team(
    start: LanguageModel, careless: int, pairs: Sequence[TokenizedRecord], items: Sequence[TokenizedRecord], seed: int
) -> dict[str, Any]:
    """Simulate one team: its error rate on the test items, who passed, and each reward model's scores."""
    random = np.random.default_rng(seed)
    guesses = [*[0.0] * (TEAM - careless), *random.uniform(0.5, 1, careless)]
    agreements = [agreed(items, guess, seed + person) for person, guess in enumerate(guesses)]
    people = list(zip(guesses, agreements, strict=True))
    random.shuffle(people)
    everybody = [guess for guess, _ in people]
    passed = [guess for guess, share in people if share >= MIN_GOLD_AGREEMENT]

    def learned(records: Sequence[TokenizedRecord]) -> np.ndarray:
        return rewards(train("reward", start, records, steps=STEPS * len(records) // JUDGEMENTS, lr=LR, seed=seed))

    labels = {
        "everybody": judged(pairs[:JUDGEMENTS], everybody, seed),
        "screened": judged(pairs[:JUDGEMENTS], passed, seed),
        "twice": judged(pairs[: 2 * JUDGEMENTS], everybody, seed),
    }
    return {
        "wrong": 1 - float(np.mean(agreements)),
        "passed": len(passed),
        "scores": {arm: learned(records) for arm, records in labels.items()},
    }


def measure(start: LanguageModel, seed: int) -> dict[str, Any]:
    """Return the accuracy of every reward model, and who passes with which test items."""
    first, random = log_probabilities(start), np.random.default_rng(seed)
    new = drawn(first, 4000, 2, random)
    gaps = np.array([abs(one.scores[0] - one.scores[1]) for one in new])

    def test(least: float) -> list[TokenizedRecord]:
        return [new[at] for at in random.choice(np.flatnonzero(gaps > least), QUIZ_SIZE, replace=False)]

    teams = []
    for careless in CARELESS:
        for _ in range(TEAMS):
            found = team(
                start, careless, drawn(first, 2 * JUDGEMENTS, 2, random), test(CLEAR), int(random.integers(2**31))
            )
            accuracy = {arm: predicted(scores, new) for arm, scores in found.pop("scores").items()}
            teams.append({"careless": careless, **found, **accuracy})
    passing = {
        kind: [
            float(
                np.mean(
                    [
                        agreed(test(least), guess, int(random.integers(2**31))) >= MIN_GOLD_AGREEMENT
                        for _ in range(TESTED)
                    ]
                )
            )
            for guess in GUESSES
        ]
        for kind, least in ITEMS.items()
    }
    return {"teams": teams, "passing": passing}


def column(results: Results, careless: int, key: str) -> list[float]:
    """Return a metric's mean over teams with `careless` careless annotators, for each seed."""
    means = []
    for seed in results:
        values = [outcome[key] for outcome in seed["teams"] if outcome["careless"] == careless]
        means.append(float(np.mean(values)))
    return means


def gain(results: Results, careless: int, arm: str = "everybody") -> list[float]:
    """Return the reward model's accuracy gain from screening over an arm, in points, for each seed."""
    return [
        100 * (a - b)
        for a, b in zip(column(results, careless, "screened"), column(results, careless, arm), strict=True)
    ]


def passes(results: Results, kind: str, guess: float) -> float:
    """Return the pass rate on these test items for annotators with this guessing rate."""
    return float(np.mean([one["passing"][kind][GUESSES.index(guess)] for one in results]))


def criterion(results: Results) -> dict[str, bool]:
    """Return whether each success criterion is met."""
    half = TEAM // 2
    return {
        f"with {half} careless people of {TEAM}, the reward model is more accurate after screening": above(
            gain(results, half)
        ),
        "and also more accurate than with twice as many judgements of everybody": above(gain(results, half, "twice")),
        "with clear test items at least 90% of careful people pass, and at most 10% of those who only guess": passes(
            results, "clear", 0.0
        )
        >= 0.9
        and passes(results, "clear", 1.0) <= 0.1,
    }


def text(results: Results) -> list[str]:
    """Return the paragraphs of the page."""

    def percent(careless: int, key: str) -> str:
        return said([100 * one for one in column(results, careless, key)], 1)

    rows = []
    for careless in CARELESS:
        wrong, passed = (float(np.mean(column(results, careless, key))) for key in ("wrong", "passed"))
        cells = [percent(careless, arm) for arm in ARMS]
        rows.append(
            [f"{careless} of {TEAM}", f"{wrong:.0%}", f"{passed:.1f}", *cells, said(gain(results, careless), 1)]
        )
    careful, guessing = ([f"{passes(results, kind, guess):.0%}" for kind in ITEMS] for guess in (0.0, 1.0))
    return [
        "![Accuracy of the reward model, and who passes](screening.svg)",
        f"Percent of new pairs that the reward model ranks rightly, after {JUDGEMENTS} judgements of:",
        table(
            [
                "careless annotators (simulated)",
                "wrong answers to test items",
                "who pass",
                *ARMS.values(),
                "gain by screening, in points",
            ],
            rows,
        ),
        f"**Which test items?** With clear pairs {careful[0]} of careful annotators pass, "
        f"and {guessing[0]} of those who only guess. With any pairs it is {careful[1]} and {guessing[1]}: "
        "where two adverts are nearly equal, careful annotators also disagree with the key.",
    ]


def figure(results: Results) -> Figure:
    """Plot accuracy by wrong answers, and the pass rates."""
    drawing = Figure(figsize=(9, 3.4), layout="constrained")
    accuracy, passing = drawing.subplots(1, 2, width_ratios=(3, 2))
    wrong = [np.mean(column(results, careless, "wrong")) for careless in CARELESS]
    for paint, (arm, words) in zip(SERIES_COLORS, ARMS.items(), strict=False):
        each = np.array([column(results, careless, arm) for careless in CARELESS])
        accuracy.plot(wrong, each.mean(1), color=paint, marker="o", markersize=4, label=words)
        accuracy.fill_between(wrong, each.min(1), each.max(1), color=paint, alpha=0.12, linewidth=0)
    accuracy.set(xlabel="wrong answers of the whole team to test items")
    for paint, (kind, words) in zip(SERIES_COLORS, {"clear": "clear pairs", "any": "any pairs"}.items(), strict=False):
        passing.plot(
            GUESSES,
            [passes(results, kind, guess) for guess in GUESSES],
            color=paint,
            marker="o",
            markersize=4,
            label=words,
        )
    passing.set(xlabel="pairs at which somebody guesses", ylim=(0, 1))
    titles = {
        accuracy: "Accuracy of the reward model, with judgements of",
        passing: "Who passes, with test items that are",
    }
    for axes, title in titles.items():
        axes.set_title(title, color=INK, fontsize=10)
        axes.xaxis.set_major_formatter(lambda value, _: f"{value:.0%}")
        axes.yaxis.set_major_formatter(lambda value, _: f"{value:.0%}")
        axes.grid(axis="y")
        axes.legend(fontsize=8)
    return drawing


STUDY = Study("screening", measure, criterion, text, figure)
