"""The first line of `preftune evaluate` compares the accuracy with the best trivial baseline."""

from __future__ import annotations

import numpy as np
import pytest

from preftune.data.records import Example, Response
from preftune.evaluation.judging import tokenize_by_characters
from preftune.evaluation.preferences import MetricBuilder, compare_with_length_rules, find_preference_pairs
from preftune.evaluation.steps import compute_outcome_metrics
from preftune.evaluation.summary import describe_length_bias, summarize_metrics


def summarize(right, shorter, pairs=100):
    """Summarize a model that is right on `right` pairs; on `shorter` pairs, people prefer the shorter response."""
    rng = np.random.default_rng(0)
    records = []
    for n in range(pairs):
        texts = ("a", "bbb") if n < shorter else ("bbb", "a")
        responses = (Response(texts[0], rank=1), Response(texts[1], rank=2))
        records.append(tokenize_by_characters(Example(f"q{n}", responses)))
    margins = np.where(rng.permutation(pairs) < right, 1.0, -1.0)
    builder = MetricBuilder(np.arange(pairs).astype(str))
    baselines = compare_with_length_rules(builder, find_preference_pairs(records), records, margins)
    return summarize_metrics([builder.accuracy("accuracy", "Pair accuracy", margins, ""), *baselines])


@pytest.mark.parametrize(
    ("right", "shorter", "line"),
    [
        (90, 60, "Accuracy 90.0% beats the best baseline, 60.0% (always shorter)."),
        (90, 30, "Accuracy 90.0% beats the best baseline, 70.0% (always longer)."),
        (63, 60, "Accuracy 63.0% does not clearly beat the best baseline, 60.0% (always shorter)."),
        (55, 85, "Accuracy 55.0% is below the best baseline, 85.0% (always shorter)."),
    ],
)
def test_the_line_names_the_better_length_rule_and_fits_80_columns(right, shorter, line):
    assert summarize(right, shorter) == line and len(line) <= 80


def test_two_pairs_prove_nothing():
    assert "does not clearly beat" in summarize(2, 1, pairs=2)


def test_an_outcome_model_that_calls_everything_right_only_matches_the_majority_class():
    examples = [Example(f"q{n}", (Response("a", label=n < 80),)) for n in range(100)]
    records = list(map(tokenize_by_characters, examples))
    metrics = compute_outcome_metrics([np.array([0.9])] * 100, records, list(map(str, range(100))))
    assert (
        summarize_metrics(metrics) == "Accuracy 80.0% does not clearly beat the best baseline, 80.0% (majority class)."
    )


@pytest.mark.parametrize(("correlation", "word"), [(0.6, "longer"), (-0.6, "shorter"), (0.1, "")])
def test_only_a_clear_length_bias_is_mentioned(correlation, word):
    values = correlation + np.linspace(-0.1, 0.1, 30)
    advice = describe_length_bias([MetricBuilder(np.arange(30)).mean("length_spearman_within", "", values, "")])
    assert word in advice and bool(advice) == bool(word)
