"""The table that `python -m benchmarks.gpu` writes."""

from __future__ import annotations

import pytest
import torch

from benchmarks.gpu import LARGE, SMALL, Place, same_numbers, table
from benchmarks.hardware_page import PAGE
from tests.second_device import second_device


def test_each_part_has_a_row_also_one_that_failed() -> None:
    rows = [
        {"part": "attention", "model": "", "gap": 1e-3, "right": True},
        {
            "part": "train-lora",
            "model": LARGE,
            "pairs_per_s": 8.04,
            "peak_gb": 40.2,
            "predicted_gb": 41.0,
            "right": False,
        },
        {"part": "sample", "model": SMALL, "failed": "no room"},
    ]
    lines = table("one GPU", rows).splitlines()
    assert lines[0] == "Measured on one GPU." and len(lines) == 7
    assert lines[4:] == [
        "| attention | right numbers |  |  |",
        "| DPO, LoRA, Llama-3.1-8B-Instruct | 8.0 pairs/s; **wrong numbers** | 40.2 | 41.0 |",
        "| sampling, Qwen2.5-0.5B-Instruct | failed: no room |  |  |",
    ]
    assert "<!-- gpu -->\n" in PAGE.read_text(encoding="utf-8")


@pytest.mark.long
def test_a_device_without_float64_gives_the_numbers_and_responses_of_the_cpu() -> None:
    with second_device(float64=False) as device:
        assert same_numbers(Place(device, torch.float32, tiny=True))["right"]
