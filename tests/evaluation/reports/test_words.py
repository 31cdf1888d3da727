"""Numbers in words."""

import math

import pytest

from preftune.evaluation.reports.drawings import ComparedImages
from preftune.evaluation.reports.words import duration, fixed, interval, number, quantity, size, title_of


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (0.0, "0"), (1, "1"), (0.69314718, "0.6931"), (-0.5, "−0.5"), (12.3456, "12.35"), (1234.5, "1\u202f234"),
        (1_000_000, "1\u202f000\u202f000"),
        (5e-6, "5e−6"), (4.25e-5, "4.25e−5"), (0.0001, "0.0001"), (None, "–"), (math.nan, "–"), (math.inf, "–"),
    ],
)  # fmt: skip
def test_number(value, text):
    assert number(value) == text


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.5, "0.5 s"),
        (8.24, "8.2 s"),
        (42.4, "42 s"),
        (59.9, "60 s"),
        (250, "4 min 10 s"),
        (3599.7, "1 h 00 min"),
        (11_100, "3 h 05 min"),
    ],
)
def test_duration(seconds, text):
    assert duration(seconds) == text


def test_size():
    assert (size(5.26e9), size(4.2e8), size(None)) == ("5.3 GB", "420 MB", "–")


def test_quantity_scales_what_has_a_known_unit():
    assert quantity(0.664, "accuracy") == quantity(0.664, "proportion") == "66.4%"
    assert quantity(1.83, "nats") == "1.83 nats"
    assert quantity(250, "seconds") == "4 min 10 s"
    assert quantity(None, "nats") == quantity(math.nan, "accuracy") == "–"


def test_fixed_and_titles():
    assert fixed(-0.726) == "−0.73"
    assert title_of("response_length") == "Response length"


def test_an_interval_repeats_only_a_unit_that_scales_its_numbers():
    assert interval(0.46, 0.8, "accuracy") == "46.0% to 80.0%"
    assert interval(1.41, 2.3, "nats") == "1.41 to 2.3"
    assert interval(None, 2.3, "nats") == interval(math.nan, math.nan) == "–"


def test_an_image_wins_where_its_score_rose_by_more_than_a_tie() -> None:
    verdict = lambda before, after: (
        ComparedImages(prompt="", before="", after="", score_before=before, score_after=after, tie=0.5).verdict
    )
    assert [verdict(1.0, 1.6), verdict(1.0, 1.5), verdict(1.6, 1.0), verdict(None, 1.0)] == ["win", "tie", "loss", ""]
