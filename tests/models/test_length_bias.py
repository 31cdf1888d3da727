"""The length correction recovers a planted bias, and keeps differences in quality."""

from __future__ import annotations

import json
from types import SimpleNamespace

import numpy as np
import pytest

from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.models.length_bias import fit_length_correction, require_debiasable, subtract_length_bias
from preftune.models.scoring import SCORING_CONFIG_KEY, Scoring, read_scoring, set_score_label

CORRECTED = Scoring(length_knots=(9, 999), length_bias=(-1.0, 1.0))


def build_records(lengths):
    return [Example(f"q{n}", tuple(Response("x" * int(size)) for size in row)) for n, row in enumerate(lengths)]


def correct(scoring, records, scores):
    return np.array([subtract_length_bias(scoring, record, row) for record, row in zip(records, scores)])


@pytest.mark.parametrize("bias", [np.log, lambda n: -n / 300, lambda n: -((np.log(n) - 5) ** 2)])
def test_a_planted_bias_is_removed_on_other_prompts(bias):
    rng = np.random.default_rng(0)
    lengths = np.exp(rng.uniform(3, 7, (600, 4))).round()
    quality = rng.normal(0, 0.3, lengths.shape)
    scores = quality + bias(lengths)
    records = build_records(lengths)
    fitted = fit_length_correction(Scoring(), records[:300], scores[:300])
    corrected = correct(fitted.scoring, records, scores)
    assert (scores - quality)[300:].std() > 0.8 and (corrected - quality)[300:].std() < 0.07
    assert corrected[:300].mean() == pytest.approx(scores[:300].mean())
    assert abs(fitted.correlation_after) < 0.02 and (fitted.prompts, fitted.responses) == (300, 1200)


def test_prompts_with_long_answers_and_high_scores_are_not_a_length_bias():
    rng = np.random.default_rng(1)
    level = rng.uniform(4, 7, (300, 1))
    lengths = np.exp(level + rng.normal(0, 0.5, (300, 4))).round()
    scores = 3 * level + rng.normal(0, 0.1, lengths.shape)
    assert np.ptp(fit_length_correction(Scoring(), build_records(lengths), scores).scoring.length_bias) < 0.15


def test_single_responses_are_compared_across_prompts_and_missing_scores_are_skipped():
    lengths = np.arange(10, 410, 10)[:, None]
    scores = 2 * np.log1p(lengths)
    scores[7] = np.nan
    fitted = fit_length_correction(Scoring(), build_records(lengths), scores)
    assert fitted.responses == 39 and fitted.correlation_before == pytest.approx(1)
    assert np.nanstd(correct(fitted.scoring, build_records(lengths), scores)) < 1e-6


def test_the_bias_is_linear_in_log_length_and_constant_outside_its_knots():
    (record,) = build_records([[0, 99, 999, 5000, 3]])  # 99 is halfway between 9 and 999, as log(1 + length)
    scores = subtract_length_bias(CORRECTED, record, np.array([0.0, 0.0, 0.0, 0.0, None]))
    assert scores[:4].tolist() == pytest.approx([1, 0, -1, -1]) and scores[4] is None


@pytest.mark.parametrize(("lengths", "message"), [([[5, 9]] * 19, "there are 19"), ([[5, 5]] * 30, "do not differ")])
def test_data_that_cannot_show_a_bias_is_refused(lengths, message):
    with pytest.raises(UserError, match=message):
        fit_length_correction(Scoring(), build_records(lengths), np.zeros_like(lengths, dtype=float))


def test_probabilities_are_not_corrected():
    with pytest.raises(UserError, match="probability"):
        require_debiasable(Scoring(probability=True), build_records([[5, 9]] * 30), "model")


def test_the_config_holds_a_correction_only_if_there_is_one():
    assert not {"length_knots", "length_bias"} & Scoring(mean=1.0).to_config().keys()
    saved = json.loads(json.dumps(CORRECTED.to_config()))
    assert read_scoring(SimpleNamespace(**{SCORING_CONFIG_KEY: saved}), 1) == CORRECTED
    with pytest.raises(UserError, match="cannot be read"):
        read_scoring(SimpleNamespace(**{SCORING_CONFIG_KEY: saved | {"length_knots": [999, 9]}}), 1)


@pytest.mark.parametrize(("label", "knots"), [("good", (9, 999)), ("bad", ())])
def test_a_classifier_keeps_the_correction_only_for_the_label_it_was_fitted_for(label, knots):
    config = SimpleNamespace(id2label={0: "bad", 1: "good"}, num_labels=2, problem_type=None)
    saved = CORRECTED.to_config() | {"attributes": ["bad", "good"], "label": "good"}
    setattr(config, SCORING_CONFIG_KEY, saved)
    set_score_label(config, label, "model")
    assert read_scoring(config, 2).length_knots == knots
