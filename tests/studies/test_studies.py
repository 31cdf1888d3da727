"""The small studies: exact figures agree with brute force, and every page can be written from what a study measures."""

from __future__ import annotations

import itertools
import json
import math
import random
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from scipy.special import logsumexp

from benchmarks import teacher
from preftune.data import formats
from preftune.data.records import Example, Response
from preftune.models.policy import LanguageModel, RewardModel
from preftune.models.values import compute_response_values
from recipes import critiques
from studies import (
    comments,
    distillation,
    dpo_or_ppo,
    frontier,
    reviews,
    side_effects,
    task,
    training,
    weak_to_strong,
    weak_to_strong_page,
)
from studies.__main__ import STUDIES
from studies.intervals import over_seeds
from studies.study import Study
from studies.study_page import fill
from tests import tiny

SOME = [0, 1, 57, 1110, 1111, 11_110]
NAMES = [name for name, module in STUDIES.items() if hasattr(import_module(module).STUDY, "page")]


@pytest.fixture(scope="module")
def model() -> Iterator[LanguageModel]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield training.untrained()
    torch.set_num_threads(threads)


def test_listed_probabilities_and_rewards_are_those_of_preftune(model: LanguageModel) -> None:
    records = [task.record(SOME, np.zeros(len(SOME)))]
    policy = task.log_probabilities(model)
    (expected,) = compute_response_values(model, records)
    assert np.exp(policy).sum() == pytest.approx(1)
    special = (
        policy[SOME] - expected
    )  # the list leaves out texts with special tokens, so all adverts get more by the same factor
    assert special.min() > 0 and np.ptp(special) < 1e-5
    judge = RewardModel(model.hf)
    assert task.rewards(judge)[SOME] == pytest.approx(compute_response_values(judge, records)[0], abs=1e-5)


def test_the_tilted_policy_is_the_best_one(model: LanguageModel) -> None:
    start, random = task.log_probabilities(model), np.random.default_rng(0)
    best = task.tilted(start, task.gold(), 0.3)
    value = lambda policy: task.mean(policy, task.gold() - 0.3 * (policy - start))
    assert value(best) == pytest.approx(0.3 * logsumexp(start + task.gold() / 0.3))
    for scale in (0.01, 1.0):
        other = best + scale * random.normal(size=len(best))
        assert value(other - logsumexp(other)) < value(best)


def test_best_of_n_by_brute_force() -> None:
    chances, scores = np.array([0.5, 0.3, 0.2]), np.array([2.0, 0.0, 1.0])
    best = np.zeros(3)
    for drawn in itertools.product(range(3), repeat=3):
        best[max(drawn, key=lambda one: scores[one])] += chances[list(drawn)].prod()
    gold = np.array([1.0, 0.0, 5.0])
    kl, found = frontier.best_of(3, np.log(chances), scores, gold)
    assert found == pytest.approx(best @ gold) and kl == pytest.approx(best @ np.log(best / chances))


def test_three_answers() -> None:
    """DPO gives all its probability to an answer that nobody has seen, while its loss falls."""
    share, (first, last) = dpo_or_ppo.three(2.0)
    assert share[2] > 0.999 and last < first == pytest.approx(np.log(2))


def test_each_study_has_a_page_that_names_its_command() -> None:
    for name in NAMES:
        page = Path(task.__file__).parents[1] / "docs" / "studies" / f"{import_module(f'studies.{name}').STUDY.page}.md"
        assert f"python -m studies {name} --write" in page.read_text(encoding="utf-8")


QUICK = "pretraining_mix"
"""It takes a second, and uses all of the training: with records, with a critic and with other text."""


@pytest.mark.parametrize(
    "name", [QUICK, *(pytest.param(name, marks=pytest.mark.slow) for name in NAMES if name != QUICK)]
)
def test_every_study_measures_and_fills_its_page(
    name: str, model: LanguageModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With one step for each training: no result, but everything that a page needs."""
    module = import_module(f"studies.{name}")
    short = {"train": training.train, "reinforce": training.reinforce}
    for function, real in short.items():
        if hasattr(module, function):
            monkeypatch.setattr(
                module, function, lambda *given, real=real, **settings: real(*given, **{**settings, "steps": 1})
            )
    for constant, small in {"STEPS": 1, "ROUNDS": 3}.items():
        if hasattr(module, constant):
            monkeypatch.setattr(module, constant, small)
    study: Study = module.STUDY
    found: dict[str, Any] = {**study.measure(model, 0), "cpu_seconds": 1.0}
    page = tmp_path / f"{study.page}.md"
    page.write_text("<!-- study -->\n<!-- /study -->\n")
    study.write([found, found], tmp_path)
    text = page.read_text()
    assert (
        "met" in text
        and "{" not in text
        and f"({study.page}.svg)" in text
        and (tmp_path / f"{study.page}.svg").exists()
    )


# ---- the benchmark of one step of distillation: each side makes its steps, with the same number of tokens


@pytest.mark.parametrize("part", teacher.SIDES.values())
def test_each_side_makes_its_steps(part: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(teacher, "TOKENS", 6)
    tiny.save(tmp_path / "model", scale=1.0)
    rows = [{"prompt": [{"role": "user", "content": f"Say {n}!"}]} for n in range(teacher.PROMPTS * teacher.STEPS)]
    (tmp_path / "prompts.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    seconds = teacher.trl(tmp_path) if part == "trl" else teacher.ours(part, tmp_path)
    assert len(seconds) == teacher.STEPS and min(seconds) > 0


# ---- the study of reward against KL with a real model: what its criterion says of results that are known, and its page


RUN: dict[str, Any] = {
    "seed": 1, "cpu_seconds": 60.0, "start": [0.0, 0.0], "sft": [0.5, 1.0], "ppo": [4.0, 4.0],
    "dpo 0.03": [2.0, 4.0], "dpo 0.1": [1.5, 3.0], "dpo 0.3": [1.0, 2.0], "dpo 1.0": [0.5, 1.0],
}  # fmt: skip


def test_dpo_leads_where_it_has_more_at_the_same_kl(tmp_path: Path) -> None:
    assert reviews.lead(RUN) == pytest.approx(2.0), "at 2 nats PPO, mixed with the start, has half of its score"
    assert all(reviews.verdict([RUN, RUN]).values())
    worse = {**RUN, "ppo": [1.0, 4.0], "sft": [0.5, 5.0]}
    assert [*reviews.verdict([RUN, worse]).values()] == [False, True, False]
    (tmp_path / "reviews.md").write_text("<!-- study -->\n<!-- /study -->\n")
    text = reviews.write([RUN, RUN], tmp_path).read_text()
    assert "| PPO | 4.00" in text and "not met" not in text and "POSITIVE" in (tmp_path / "reviews.svg").read_text()


def test_the_best_texts_are_paired_with_the_worst() -> None:
    found = reviews.pairs([Example("p", tuple(Response(str(n), score=float(n)) for n in range(12)), id="a")])
    assert [[one.text for one in pair.responses] for pair in found] == [
        ["11", "0"],
        ["10", "1"],
        ["9", "2"],
        ["8", "3"],
    ]


# ---- the study of a model that was trained too hard, with a tiny one: no result, but all that its page needs


@pytest.mark.long
def test_what_was_lost_and_invented_fills_the_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    one_each = {one.meta["part"]: one for one in formats.read("sample:ability").examples}
    formats.write(list(one_each.values()), tmp_path / "few.jsonl")
    formats.write(formats.read("sample:support").examples[:10], tmp_path / "pairs.jsonl")
    monkeypatch.setattr("preftune.evaluation.forgetting_questions.QUESTIONS_DATASET", tmp_path / "few.jsonl")
    monkeypatch.setenv("PREFTUNE_CACHE", str(tmp_path / "cache"))
    model = tiny.save(tmp_path / "model", scale=1.0, max_position_embeddings=2048)
    small = {"START": str(model), "DATA": str(tmp_path / "pairs.jsonl"), "ASKED": 2}
    for name, value in small.items():
        monkeypatch.setattr(side_effects, name, value)
    monkeypatch.setitem(side_effects.TOO_HARD, "max_steps", 1)
    monkeypatch.setattr(
        side_effects,
        "JUDGING",
        {**side_effects.JUDGING, "max_steps": 1, "max_length": 2048, "tokens_per_microbatch": 2048},
    )
    found = side_effects.Study(tmp_path / "study").seed(1)
    assert (
        found["hard"]["ability"]["after"].keys() == side_effects.PART_TITLES.keys()
        and found["judge"]["after"][3] == found["judge"]["before"][3] > 0
    )
    (tmp_path / "honest-and-able.md").write_text("<!-- study -->\n<!-- /study -->\n")
    text = side_effects.write([found, found], tmp_path).read_text()
    assert "met" in text and "{" not in text and len(text.splitlines()) > 12


# ---- the study of distillation with a tiny model: no result, but all that its page needs


@pytest.mark.long
def test_both_teachers_are_measured_and_fill_the_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        distillation, "unpack", lambda name, folder: tiny.save(folder, scale=1.0, max_position_embeddings=1024)
    )
    monkeypatch.setattr(distillation, "SHOWN", 8)
    monkeypatch.setattr(distillation, "STEPS", 1)
    monkeypatch.setattr(distillation, "HELD_OUT", 4)
    monkeypatch.setattr(
        distillation, "ROLLOUT", {**distillation.ROLLOUT, "rollout.max_new_tokens": 4, "max_length": 1024}
    )
    found = distillation.Study(tmp_path / "study").seed(1)
    assert all(len(found[name][arm]) == 4 for name in distillation.TEACHERS for arm in ("teacher", "distill", "sft"))
    (tmp_path / "distillation.md").write_text("<!-- study -->\n<!-- /study -->\n")
    text = distillation.write([found, found], tmp_path).read_text()
    assert "met" in text and "{" not in text and len(text.splitlines()) > 8


def test_the_share_of_a_gain_that_arrives() -> None:
    means = np.array([[0.2, 0.8, 0.5, 0.3], [0.2, 0.25, 0.2, 0.2]])
    assert distillation.arrived(2)(means) == pytest.approx([0.5, np.nan], nan_ok=True)
    assert distillation.arrived(3)(means)[0] == pytest.approx(1 / 6)


@pytest.mark.long
def test_each_way_to_learn_from_people_is_measured_and_fills_its_page(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        comments, "unpack", lambda name, folder: tiny.save(folder, scale=1.0, max_position_embeddings=1024)
    )
    for name, small in {"SHOWN": 8, "STEPS": 1, "HELD_OUT": 4}.items():
        monkeypatch.setattr(comments, name, small)
    monkeypatch.setattr(comments, "ROLLOUT", {**comments.ROLLOUT, "rollout.max_new_tokens": 4, "max_length": 1024})
    found = comments.Study(tmp_path / "study").seed(1)
    assert all(len(found[arm]) == 4 for arm in comments.ARMS)
    (tmp_path / "comments.md").write_text("<!-- study -->\n<!-- /study -->\n")
    text = comments.write([found, found], tmp_path).read_text()
    assert "met" in text and "{" not in text and len(text.splitlines()) > 8


# ---- the weak-to-strong study: shares and intervals by hand, and a page that says what the results say. No training here


def columns(*shares: float, items: int = 100) -> np.ndarray:
    """[items, models]: each model judges its share of the items rightly."""
    return np.array([[1.0] * round(share * items) + [0.0] * round((1 - share) * items) for share in shares]).T


def test_the_interval_knows_that_all_models_saw_the_same_items() -> None:
    """The student is right exactly where the ceiling is, so it recovers everything, whichever items are drawn."""
    seeds = [columns(0.6, 0.9, 0.9), columns(0.5, 0.8, 0.8)]
    assert over_seeds(seeds, weak_to_strong.gap_recovered) == pytest.approx((1, 1, 1))
    value, low, high = over_seeds([columns(0.60, 0.78, 0.92)] * 3, weak_to_strong.gap_recovered)
    assert value == pytest.approx(0.5625) and low < 0.5625 < high


def test_the_interval_of_a_mean_is_that_of_the_normal_distribution() -> None:
    value, low, high = over_seeds([columns(0.5, items=400)], rounds=4000)
    assert value == 0.5 and [low, high] == pytest.approx([0.5 - 1.96 * 0.025, 0.5 + 1.96 * 0.025], abs=0.004)


def test_without_a_gap_there_is_no_share() -> None:
    value, low, high = over_seeds([columns(0.90, 0.95, 0.92)], weak_to_strong.gap_recovered)
    assert all(map(math.isnan, (value, low, high)))


def results(student: float) -> list[dict[str, object]]:
    arms = []
    for width in weak_to_strong.WIDTHS:
        for confidence in weak_to_strong.CONFIDENCE:
            weak, ceiling = (0.6, 0.9) if width != weak_to_strong.WIDTHS[-1] else (0.9, 0.91)
            values = columns(weak, student, ceiling, items=1000).T.tolist()
            arms.append(
                {
                    "width": width,
                    "confidence": confidence,
                    **dict(zip(weak_to_strong.MODEL_TITLES, values, strict=True)),
                }
            )
    return [{"seed": seed, "arms": arms, "cpu_seconds": 60.0} for seed in weak_to_strong.SEEDS]


@pytest.mark.long
def test_the_verdict_and_the_page_follow_the_results(tmp_path) -> None:
    better, same = results(0.75), results(0.6)
    counted = len(weak_to_strong.WIDTHS) - 1
    assert len(weak_to_strong.verdict(better)["sizes"]) == counted and weak_to_strong.verdict(better)["passed"]
    assert weak_to_strong.verdict(same) == {"sizes": [], "passed": False}
    page = tmp_path / weak_to_strong_page.PAGE
    page.write_text("Before\n<!-- study -->\nold\n<!-- /study -->\nAfter\n")
    weak_to_strong_page.write(better, tmp_path)
    text = page.read_text()
    assert (
        "50% (" in text
        and "gap below 3 points" in text
        and ": met" in text
        and "old" not in text
        and text.endswith("After\n")
    )
    assert "**not met**" in weak_to_strong_page.text(same)
    before = page.read_bytes()
    fill(page, weak_to_strong_page.text(better))
    assert page.read_bytes() == before, "writing it again changes nothing"


def test_a_program_judges_adverts() -> None:
    """An advert says all facts of its prompt, and the chosen advert of a pair has fewer forbidden words."""
    chance = random.Random(3)
    for _ in range(20):
        row = critiques.pair(chance)
        assert len(critiques.forbidden(row["chosen"])) < len(critiques.forbidden(row["rejected"]))
        assert (
            critiques.coverage(row["prompt"], row["chosen"])
            == 1
            > critiques.coverage(row["prompt"], row["chosen"].split()[-1])
        )
