"""Numbers in words."""

import math

import pytest

from preftune.evaluation.reports.formatting import (
    format_bytes,
    format_duration,
    format_fixed,
    format_interval,
    format_metric_title,
    format_number,
    format_quantity,
)
from preftune.evaluation.reports.images import ComparedImages


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (0.0, "0"), (1, "1"), (0.69314718, "0.6931"), (-0.5, "−0.5"), (12.3456, "12.35"), (1234.5, "1\u202f234"),
        (1_000_000, "1\u202f000\u202f000"),
        (5e-6, "5e−6"), (4.25e-5, "4.25e−5"), (0.0001, "0.0001"), (None, "–"), (math.nan, "–"), (math.inf, "–"),
    ],
)  # fmt: skip
def test_number(value, text):
    assert format_number(value) == text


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
    assert format_duration(seconds) == text


def test_size():
    assert (format_bytes(5.26e9), format_bytes(4.2e8), format_bytes(None)) == ("5.3 GB", "420 MB", "–")


def test_quantity_scales_what_has_a_known_unit():
    assert format_quantity(0.664, "accuracy") == format_quantity(0.664, "proportion") == "66.4%"
    assert format_quantity(1.83, "nats") == "1.83 nats"
    assert format_quantity(250, "seconds") == "4 min 10 s"
    assert format_quantity(None, "nats") == format_quantity(math.nan, "accuracy") == "–"


def test_fixed_and_titles():
    assert format_fixed(-0.726) == "−0.73"
    assert format_metric_title("response_length") == "Response length"


def test_an_interval_repeats_only_a_unit_that_scales_its_numbers():
    assert format_interval(0.46, 0.8, "accuracy") == "46.0% to 80.0%"
    assert format_interval(1.41, 2.3, "nats") == "1.41 to 2.3"
    assert format_interval(None, 2.3, "nats") == format_interval(math.nan, math.nan) == "–"


def test_an_image_wins_where_its_score_rose_by_more_than_a_tie() -> None:
    verdict = lambda before, after: (
        ComparedImages(prompt="", before="", after="", score_before=before, score_after=after, tie=0.5).verdict
    )
    assert [verdict(1.0, 1.6), verdict(1.0, 1.5), verdict(1.6, 1.0), verdict(None, 1.0)] == ["win", "tie", "loss", ""]
