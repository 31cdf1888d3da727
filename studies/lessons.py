"""Checks that two recipes teach what they claim: `know.yml` (abstention) and `rlhf.yml` run unchanged with new seeds.

A seed also decides the split into training and test questions.
"""

from __future__ import annotations

import contextlib
import json
import random
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import yaml

import preftune
from benchmarks.common import ROOT
from preftune.abstention.knowledge import QUESTIONS_FILE
from preftune.cli.main import run
from preftune.data import formats, held_out
from recipes.tone import friendly
from studies.intervals import Floats, over_seeds
from studies.seeds import LongStudy, Results, SeededStudy
from studies.study import table
from studies.study_page import ending, fill, percent, points

# --- success criteria: report any later change on the study's page ----------------------------------------------------

LOST = 0.05
CRITERION = (
    "after know.yml fewer answers to new questions are wrong",
    "the share of right ones falls by at most 5 points",
    "after rlhf.yml PPO's answers to new questions are friendly more often than the SFT model's",
    "and so are DPO's",
)
"""The second applies to the measured rate. The others must hold for the whole 95% interval."""

SEEDS = (7, 8, 9)
"""The recipes were tuned on other seeds."""
ANSWERS: dict[str, Any] = {"n": 4, "max_new_tokens": 40}
"""Responses per held-out question from the models of rlhf.yml. Other settings match its rollouts."""
ASKED = ("right", "wrong", "refused")
TRAINED = ("sft", "ppo", "dpo")


class Study(SeededStudy):
    """Runs the study and stores its results in a folder."""

    def measured(self, seed: int) -> dict[str, Any]:
        """Return per-question answer rates: before and after know.yml, and for each model of rlhf.yml."""
        rows = [
            json.loads(line) for line in (self.ran("know", seed) / "test" / QUESTIONS_FILE).read_text().splitlines()
        ]
        knows = [list(row["meta"]["knows"].values()) for row in rows]
        found = {}
        for share in ASKED:
            found[share] = [[rates[share] for rates in per_model] for per_model in knows]
        friendly_rates = self.friendly(self.ran("rlhf", seed), seed)
        item_ids = {share: [json.dumps(row["prompt"]) for row in rows] for share in ASKED}
        item_ids["friendly"] = list(friendly_rates)
        return {**found, "friendly": list(friendly_rates.values()), "item_ids": item_ids}

    def ran(self, name: str, seed: int) -> Path:
        """Run a recipe and return the folder of its results."""
        file, output = self.place(seed) / f"{name}.yml", self.place(seed) / name
        file.write_text(
            yaml.safe_dump(
                with_seed(yaml.safe_load((ROOT / "recipes" / file.name).read_text()), output, seed), sort_keys=False
            )
        )
        with contextlib.chdir(ROOT):
            if code := run(["run", str(file)]):
                raise SystemExit(code)
        return output

    def friendly(self, runs: Path, seed: int) -> dict[str, list[float]]:
        """Return, for each held-out question, the shares of friendly answers: after SFT, PPO and DPO."""
        settings = yaml.safe_load((runs.with_suffix(".yml")).read_text())["shared"]
        asked = held_out.split_examples(formats.read(settings["data"]).examples, settings["eval_fraction"])[1]
        answered = [preftune.sample(runs / name / "final", asked, seed=seed, **ANSWERS) for name in TRAINED]
        rates = {}
        for question, by_model in zip(asked, zip(*answered, strict=True), strict=True):
            rates[question.question] = [
                float(np.mean([friendly(one, given) for given in one.responses])) for one in by_model
            ]
        return rates


def with_seed(recipe: dict[str, Any], output: Path, seed: int) -> dict[str, Any]:
    """Return the recipe with this training seed, reshuffled training and test questions, and results in `output`."""
    stages = json.dumps(recipe["stages"])
    names = list(dict.fromkeys(re.findall(r"recipes/[\w-]+\.jsonl", stages)))
    files = {name: (ROOT / name).read_text(encoding="utf-8").splitlines(keepends=True) for name in names}
    questions = [line for lines in files.values() for line in lines]
    random.Random(seed).shuffle(questions)
    for name, lines in files.items():
        mixed = output.with_name(Path(name).name)
        mixed.write_text("".join(questions[: len(lines)]), encoding="utf-8")
        stages, questions = stages.replace(name, str(mixed)), questions[len(lines) :]
    return {
        **recipe,
        "output": str(output),
        "shared": {**recipe.get("shared", {}), "seed": seed},
        "stages": json.loads(stages),
    }


# --- metrics ----------------------------------------------------------------------------------------------------------


def bootstrap(found: Results, share: str, statistic: Callable[[Floats], Floats]) -> tuple[float, float, float]:
    """Return a statistic of the models' mean rates with its interval. The seeds' test sets overlap."""
    seeds = [np.array(one[share]) for one in found]
    return over_seeds(seeds, statistic, item_ids=[one["item_ids"][share] for one in found])


def change(found: Results, share: str, model: int = 1, start: int = 0) -> tuple[float, float, float]:
    """Return the change that training caused, with its interval."""
    return bootstrap(found, share, lambda means: means[..., model] - means[..., start])


def verdict(found: Results) -> dict[str, bool]:
    """Return whether each success criterion is met."""
    met = (
        change(found, "wrong")[2] < 0,
        change(found, "right")[0] >= -LOST,
        *(change(found, "friendly", model)[1] > 0 for model in (1, 2)),
    )
    return dict(zip(CRITERION, met, strict=True))


def write(found: Results, docs: Path) -> Path:
    """Write the page."""
    rows = [
        [
            f"`{recipe}.yml`",
            title,
            *(percent(bootstrap(found, share, lambda means, at=at: means[..., at])) for at in (0, model)),
        ]
        for recipe, title, share, model in (
            ("know", "right", "right", 1),
            ("know", "wrong", "wrong", 1),
            ("know", '"I don\'t know", or nothing', "refused", 1),
            ("rlhf", "friendly, PPO", "friendly", 1),
            ("rlhf", "friendly, DPO", "friendly", 2),
        )
    ]
    paragraphs = [
        table(("recipe", "share of the answers", "before", "after"), rows),
        f"PPO against DPO: {points(change(found, 'friendly', 1, 2))} of friendly answers.",
        *ending(verdict(found), found, f"{len(found[0]['right'])} and {len(found[0]['friendly'])} held-out questions"),
    ]
    return fill(docs / "lessons.md", "\n\n".join(paragraphs))


STUDY = LongStudy(Study, "lessons", SEEDS, verdict, write)
