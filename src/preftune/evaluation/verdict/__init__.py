"""Significance tests for comparing models, runs and settings. Every command and page uses these, so they all agree.

- `sequential`: the anytime-valid test and its confidence sequence.
- `power`: what that test can detect, and how many prompts it needs.
- `length_control`: length-controlled win rates.
- `two_models` and `several_models`: verdicts and leaderboards from votes.
- `paired_rates`: two models on the items of a benchmark.
- `two_arms`: A/B tests of users' ratings.
- `run_ranking`: runs and settings by their held-out results.
"""

from preftune.evaluation.verdict.length_control import EQUAL_LENGTH_LEVEL, LENGTH_RIDGE, length_controlled_win_rate
from preftune.evaluation.verdict.power import (
    MAX_EXTRA_QUESTIONS,
    NEGLIGIBLE_DIFFERENCE,
    POWER,
    describe_power,
    detectable_percent,
    min_detectable_difference,
    min_detectable_win_rate,
)
from preftune.evaluation.verdict.run_ranking import (
    LossByPrompt,
    ResultDifference,
    RunRanking,
    RunResult,
    rank_settings_over_seeds,
)
from preftune.evaluation.verdict.sequential import CONFIDENCE_LEVEL, MIN_COMPARISONS, anytime_valid_mean
from preftune.evaluation.verdict.several_models import (
    HeadToHead,
    Standings,
    assign_ranks,
    compute_standings,
    describe_best_model,
    sign_flip_test,
)
from preftune.evaluation.verdict.two_models import Verdict, VerdictState, decide_verdict, describe_training_outcome

__all__ = [
    "CONFIDENCE_LEVEL",
    "EQUAL_LENGTH_LEVEL",
    "LENGTH_RIDGE",
    "MAX_EXTRA_QUESTIONS",
    "MIN_COMPARISONS",
    "NEGLIGIBLE_DIFFERENCE",
    "POWER",
    "HeadToHead",
    "LossByPrompt",
    "ResultDifference",
    "RunRanking",
    "RunResult",
    "Standings",
    "Verdict",
    "VerdictState",
    "anytime_valid_mean",
    "assign_ranks",
    "compute_standings",
    "decide_verdict",
    "describe_best_model",
    "describe_power",
    "describe_training_outcome",
    "detectable_percent",
    "length_controlled_win_rate",
    "min_detectable_difference",
    "min_detectable_win_rate",
    "rank_settings_over_seeds",
    "sign_flip_test",
]
