"""The study of a model that reads images, with a few pictures: no result, but all that its page needs."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

import preftune
from preftune.data import formats
from preftune.data.records import Response
from studies import named_shapes
from tests import tiny


def answers(study: named_shapes.Study, model: Path, questions: Path, count: int, seed: int) -> preftune.Records:
    """As from a trained model: one step does not even teach it to write."""
    asked = formats.read_prompts(questions, images=True).examples
    responses = tuple(Response(thing) for thing in named_shapes.THINGS[:count])
    return preftune.Records(tuple(replace(one, responses=responses) for one in asked))


@pytest.mark.long
def test_both_models_are_measured_and_fill_the_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, small in {"SHOWN": 8, "JUDGED": 4, "HELD_OUT": 4}.items():
        monkeypatch.setattr(named_shapes, name, small)
    monkeypatch.setattr(named_shapes, "unpack", lambda name, folder: tiny.save(folder, scale=1.0))
    for settings in (named_shapes.TOWER, named_shapes.SFT, named_shapes.DPO):
        monkeypatch.setitem(settings, "max_steps", 1)
    monkeypatch.setattr(named_shapes.Study, "answers", answers)
    found = named_shapes.Study(tmp_path / "study").seed(1)
    assert all(len(found[name]) == 4 for name in ("sft", "dpo"))
    (tmp_path / "named-shapes.md").write_text("<!-- study -->\n<!-- /study -->\n")
    text = named_shapes.write([found, found], tmp_path).read_text()
    assert "met" in text and "{" not in text and len(text.splitlines()) > 8


def test_what_a_picture_has_and_what_is_said_of_it(tmp_path: Path) -> None:
    rows = [json.loads(line) for line in named_shapes.rows(tmp_path, "shown", 50, seed=1).read_text().splitlines()]
    too_many = [named_shapes.named(row["completion"]) - {*row["things"]} for row in rows]
    assert {len(one) for one in too_many} == {0, 1} and 0.2 < sum(map(len, too_many)) / 50 < 0.6
    things = [["red circle", "blue square"]] * 3
    assert named_shapes.judge(["blue square, red circle", "red circle, green circle", "red circle"], things) == [
        2.0,
        0.0,
        1.0,
    ]


# ---- attention kernels compiled for cards that are not here


@pytest.mark.slow
def test_wide_heads_fit_a_card_with_little_shared_memory() -> None:
    """Gemma on an RTX 4090. Without the options both directions need more than there is."""
    pytest.importorskip("triton", reason="PyTorch's build for CPUs comes without Triton")
    subprocess.run([sys.executable, "-m", "benchmarks.kernels", "4090", "256"], check=True, timeout=900)
