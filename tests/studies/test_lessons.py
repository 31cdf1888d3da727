"""The study of the recipes that teach: what it changes in a recipe, and the page that its results fill."""

from __future__ import annotations

from pathlib import Path

import yaml

from benchmarks.common import ROOT
from studies import lessons


def test_a_recipe_gets_a_seed_and_other_questions(tmp_path: Path) -> None:
    recipe = yaml.safe_load((ROOT / "recipes" / "know.yml").read_text())
    made = lessons.with_seed(recipe, tmp_path / "know", 4)
    lines = lambda folder: [
        (folder / name).read_text().splitlines() for name in ("capitals.jsonl", "more-capitals.jsonl")
    ]
    (shipped, others), (taught, tested) = lines(ROOT / "recipes"), lines(tmp_path)
    assert sorted(taught + tested) == sorted(shipped + others) and len(taught) == len(shipped)
    assert 0 < len({*taught} - {*shipped}) < len(tested)
    assert made["shared"] == {"seed": 4} and made["output"] == str(tmp_path / "know")
    for name in ("asked", "test"):
        assert made["stages"][name] == recipe["stages"][name].replace("recipes/", f"{tmp_path}/")


def test_results_fill_the_page_and_decide_the_criterion(tmp_path: Path) -> None:
    better, worse, same = [[0.2, 0.9]] * 9, [[0.9, 0.2]] * 9, [[0.5, 0.5]] * 9
    seed = {"right": same, "wrong": worse, "refused": better, "friendly": [[0.2, 0.9, 0.1]] * 9, "cpu_seconds": 60}
    seed["item_ids"] = dict.fromkeys((*lessons.ASKED, "friendly"), range(9))
    assert list(lessons.verdict([seed, seed]).values()) == [True, True, True, False]
    (tmp_path / "lessons.md").write_text("<!-- study -->\n<!-- /study -->\n")
    text = lessons.write([seed, seed], tmp_path).read_text()
    assert (
        "| `rlhf.yml` | friendly, PPO | 20% (20% to 20%) | 90% (90% to 90%) |" in text
        and "+80.0 points" in text
        and "{" not in text
    )
