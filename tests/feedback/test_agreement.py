"""Agreement against published worked numbers, statsmodels, and three annotators of real data."""

import json
from pathlib import Path

import numpy as np
import pytest
from numpy.typing import ArrayLike

from preftune.data.annotators import (
    MeasurementLevel,
    alpha_from_coincidences,
    cohen_kappa,
    compute_item_coincidences,
    compute_raw_agreement,
)

# Krippendorff (2011), example with four observers and missing values: alpha 0.743 nominal, 0.815 ordinal, 0.849 interval.
NAN = float("nan")
FOUR = np.array([
    [1, 2, 3, 3, 2, 1, 4, 1, 2, NAN, NAN, NAN],
    [1, 2, 3, 3, 2, 2, 4, 1, 2, 5, NAN, 3],
    [NAN, 3, 3, 3, 2, 3, 4, 2, 2, 5, 1, NAN],
    [1, 2, 3, 3, 2, 4, 4, 1, 2, 5, 1, NAN],
]).T  # fmt: skip


def krippendorff_alpha(table: ArrayLike, level: MeasurementLevel = "nominal") -> float:
    """Alpha of judgements in a table [items, annotators]."""
    values, coincidences = compute_item_coincidences(table)
    return alpha_from_coincidences(coincidences.sum(0), values, level)


def labels(table: list[list[int]]) -> tuple[list[int], list[int]]:
    """Two annotators' labels from their table of counts."""
    pairs = [(i, j) for i, row in enumerate(table) for j, count in enumerate(row) for _ in range(count)]
    first, second = zip(*pairs, strict=True)
    return list(first), list(second)


def test_cohen_kappa_of_the_worked_table() -> None:
    assert cohen_kappa(*labels([[20, 5], [10, 15]])) == pytest.approx(0.4, abs=1e-12)


def test_two_annotators_who_always_say_the_same_one_thing_have_no_kappa() -> None:
    assert np.isnan(cohen_kappa([1, 1, 1], [1, 1, 1]))
    assert cohen_kappa([1, 2, 1], [1, 2, 1]) == 1


@pytest.mark.parametrize(("level", "alpha"), [("nominal", 0.743), ("ordinal", 0.815), ("interval", 0.849)])
def test_krippendorff_alpha_of_the_published_example(level: str, alpha: float) -> None:
    assert krippendorff_alpha(FOUR, level) == pytest.approx(alpha, abs=5e-4)  # type: ignore[arg-type]


def test_krippendorff_alpha_of_two_raters() -> None:
    table = np.array([list(map(int, "0100000010")), list(map(int, "1110010000"))]).T
    assert krippendorff_alpha(table) == pytest.approx(0.0952381, abs=1e-7)


def test_three_annotators_of_real_data_agree_as_the_data_says(shared_data: Path) -> None:
    """PandaLM: Cohen's kappa of 0.85 to 0.87 between its annotators; all three agree on 87.5% of the items."""
    file = shared_data / "pandalm" / "testset.jsonl"
    table = np.array(
        [[row[f"annotator{n}"] for n in (1, 2, 3)] for row in map(json.loads, file.read_text().splitlines())]
    )
    kappas = [cohen_kappa(table[:, a], table[:, b]) for a, b in ((0, 1), (0, 2), (1, 2))]
    assert 0.845 < min(kappas) < max(kappas) < 0.875
    assert np.mean((table == table[:, :1]).all(1)) == pytest.approx(0.875, abs=1e-3)
    assert min(kappas) < krippendorff_alpha(table) < max(kappas)
    assert compute_raw_agreement(table) == pytest.approx(
        np.mean([np.mean(table[:, a] == table[:, b]) for a, b in ((0, 1), (0, 2), (1, 2))])
    )
