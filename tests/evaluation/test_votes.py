"""Calibration where several people judged the same pair: four votes on one pair say what one vote on each of four pairs says."""

from __future__ import annotations

import math

import numpy as np
import pytest

from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.evaluation.preferences import compute_reward_metrics

CALIBRATION = ("nll", "brier", "ece", "temperature", "nll_scaled", "ece_scaled")


def pair(share: float) -> TokenizedRecord:
    """Two responses, the first of which has this share of the votes."""
    one = np.zeros(1, dtype=np.int64)
    return TokenizedRecord(
        "", "", one, (one, one), (True, True), np.zeros(2), np.array([[0.0, share], [1 - share, 0.0]])
    )


def figures(shares: list[float], margins: list[float]) -> dict[str, float]:
    scores = [np.array([margin, 0.0]) for margin in margins]
    found = compute_reward_metrics(scores, [pair(share) for share in shares], [str(n) for n in range(len(shares))])
    return {figure.key: figure.estimate.value for figure in found}


def test_votes_on_one_pair_calibrate_as_votes_on_several_pairs() -> None:
    margins, for_first = [1.2, -0.4, 0.3, 2.5, -1.0], [3, 2, 1, 4, 0]
    together = figures([votes / 4 for votes in for_first], margins)
    apart = figures(
        [float(n < votes) for votes in for_first for n in range(4)], [margin for margin in margins for _ in range(4)]
    )
    assert [together[key] for key in CALIBRATION] == pytest.approx([apart[key] for key in CALIBRATION], abs=1e-7)


def test_a_model_that_foretells_the_votes_is_calibrated() -> None:
    """Three of four people prefer one response, and the model gives it 75%."""
    found = figures([0.75, 0.25, 0.75], [math.log(3), -math.log(3), math.log(3)])
    assert (
        found["accuracy"] == 1
        and found["ece"] == pytest.approx(0, abs=1e-12)
        and found["temperature"] == pytest.approx(1)
    )
