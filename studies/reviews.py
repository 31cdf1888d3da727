"""Reward versus KL with a real model: distilgpt2 learns to write positive film reviews for a sentiment classifier.

A small version of figure 2 of arXiv:2305.18290. SFT, and DPO with four values of β, train on the model's continuations
as ranked by the classifier. PPO queries the classifier directly. All start from distilgpt2.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.figure import Figure

import preftune
from benchmarks.common import ROOT
from preftune.data import formats
from preftune.data.records import Example
from preftune.evaluation.reports.charts import INK, SERIES_COLORS
from preftune.models.values import compute_response_values
from preftune.utils.durable import write_atomically
from studies.frontier import best_at
from studies.seeds import LongStudy, Results, SeededStudy
from studies.study import said, table
from studies.study_page import STUDENT_T, ending, fill, svg, wrapped

# --- success criteria: report any later change on the study's page ----------------------------------------------------

CRITERION = (
    "in every seed DPO's best policy has a higher score than the start and than SFT",
    "the KL falls from each β to the next larger one, in the mean over the seeds",
    "at the KL of PPO's policy, or at DPO's largest if that is smaller, DPO has the higher score in every seed",
)
SEEDS = (1, 2, 3)
"""Settings were chosen on seed 0."""
START = "distilgpt2"
JUDGE = {"use": "distilbert/distilbert-base-uncased-finetuned-sst-2-english", "label": "POSITIVE"}
BETAS = (0.03, 0.1, 0.3, 1.0)
SAMPLES, PAIRS, LENGTH, TESTED = 12, 4, 20, 20
"""Continuations per opening, training pairs of them, tokens per continuation, and held-out openings."""
SHARED: dict[str, Any] = {"precision": "fp32", "save_every": None, "eval_fraction": 0, "threads": 1}
LEARNS: dict[str, Any] = {"lr": 2e-5, "prompts_per_step": 8, "epochs": 1}


class Study(SeededStudy):
    """Runs the study and stores its results in a folder."""

    def measured(self, seed: int) -> dict[str, Any]:
        """Measure each policy's KL and score, caching each result as soon as it is ready."""
        openings = formats.read_prompts("sample:reviews").examples
        place, learned, test = self.place(seed), list(openings[:-TESTED]), list(openings[-TESTED:])
        ranked = place / "ranked.jsonl"
        if not ranked.exists():
            formats.write(pairs(continued(START, learned, seed)), ranked)
        (place / "openings.jsonl").write_text("".join(json.dumps({"prompt": one.prompt}) + "\n" for one in learned))
        learns = {**LEARNS, "data": ranked}
        arms: dict[str, dict[str, Any]] = {
            "sft": learns,
            **{f"dpo {beta}": {**learns, "method": {"beta": beta}} for beta in BETAS},
        }
        asked = {"path": place / "openings.jsonl", "template": "none"}
        arms["ppo"] = {"config": ROOT / "recipes" / "reviews.yaml", "data": asked, "eval_every": None}
        found = {"start": self.point(place, "start", START, test, seed)}
        for name, settings in arms.items():
            if not (place / f"{name}.json").exists():
                preftune.train(
                    name.partition(" ")[0], model=START, seed=seed, output=place / name, **settings, **SHARED
                )
            found[name] = self.point(place, name, str(place / name / "final"), test, seed)
        return found

    def point(self, place: Path, name: str, model: str, test: Sequence[Example], seed: int) -> list[float]:
        """Return a policy's KL from the initial model and its score on held-out openings."""
        file = place / f"{name}.json"
        if not file.exists():
            answers = continued(model, test, seed + 100)
            own, first = log_probs(model, answers), log_probs(START, answers)
            score = np.mean([response.score for example in answers for response in example.responses])
            write_atomically(file, json.dumps([float(np.mean(own - first)), float(score)]).encode())
            print(f"seed {seed}, {name}: KL and score {file.read_text()}", flush=True)
        return list(json.loads(file.read_text()))


def continued(model: str, openings: Sequence[Example], seed: int) -> list[Example]:
    """Sample continuations and score them with the classifier."""
    written = preftune.sample(model, openings, n=SAMPLES, max_new_tokens=LENGTH, seed=seed, precision="fp32")
    return list(preftune.score(written, JUDGE, precision="fp32"))


def pairs(examples: Sequence[Example]) -> list[Example]:
    """Pair each opening's best continuations with its worst ones."""
    found = []
    for example in examples:
        order = sorted(example.responses, key=lambda response: -response.score)
        for n in range(PAIRS):
            two = tuple(replace(order[at], score=None, rank=rank) for rank, at in enumerate((n, -1 - n), 1))
            found.append(replace(example, responses=two, id=f"{example.id}-{n}"))
    return found


def log_probs(model: str, examples: Sequence[Example]) -> np.ndarray:
    """Return the log-probability of every response."""
    responder = preftune.load_policy(model, precision="fp32").responder
    records = responder.tokenizer.tokenize(examples, None).tokenized
    return np.concatenate(compute_response_values(responder.policy, records))


# --- metrics ----------------------------------------------------------------------------------------------------------


def lead(one: dict[str, Any]) -> float:
    """Return DPO's lead at equal KL over the straight line from the initial model to PPO's final policy."""
    dpo = [one["start"], *(one[f"dpo {beta}"] for beta in BETAS)]
    kl = min(one["ppo"][0], max(at for at, _ in dpo))
    return best_at(dpo, kl) - best_at([one["start"], one["ppo"]], kl)


def verdict(found: Results) -> dict[str, bool]:
    """Return whether each success criterion is met."""
    best = [max(one[f"dpo {beta}"][1] for beta in BETAS) for one in found]
    kl = np.mean([[one[f"dpo {beta}"][0] for beta in BETAS] for one in found], axis=0)
    met = (
        all(score > max(one["start"][1], one["sft"][1]) for score, one in zip(best, found, strict=True)),
        bool((np.diff(kl) < 0).all()),
        all(lead(one) > 0 for one in found),
    )
    return dict(zip(CRITERION, met, strict=True))


def write(found: Results, docs: Path) -> Path:
    """Write the page and its figure."""
    arms = {
        "distilgpt2": "start",
        "SFT on the better continuations": "sft",
        **{f"DPO, β = {beta}": f"dpo {beta}" for beta in BETAS},
        "PPO": "ppo",
    }
    rows = []
    for name, arm in arms.items():
        arm_points = [result[arm] for result in found]
        cells = [said([point[column] for point in arm_points]) for column in (1, 0)]
        rows.append([name, *cells])
    write_atomically(docs / "reviews.svg", svg(figure(found)).encode())
    paragraphs = [
        "![Score against KL of every policy](reviews.svg)",
        table(("policy", "score: log-odds of POSITIVE", "KL to distilgpt2, in nats"), rows),
        wrapped(
            f"At equal KL, DPO's score is {said([lead(one) for one in found])} above the straight line from the "
            "initial model to PPO's final policy. PPO itself was not measured at that KL."
        ),
        *ending(
            verdict(found),
            found,
            f"all with the same {TESTED} held-out openings and {SAMPLES} samples of each",
            STUDENT_T,
        ),
    ]
    return fill(docs / "reviews.md", "\n\n".join(paragraphs))


def figure(found: Results) -> Figure:
    """Plot a line through DPO's policies and a point for each other policy, for every seed."""
    drawing = Figure(figsize=(7, 4), layout="constrained")
    axes = drawing.subplots()
    for n, one in enumerate(found):

        def named(name: str, n: int = n) -> str | None:
            return name if n == 0 else None

        line = np.array(sorted(one[f"dpo {beta}"] for beta in BETAS)).T
        axes.plot(*line, marker="o", color=SERIES_COLORS[0], label=named("DPO, four values of β"))
        for at, (name, arm) in enumerate({"PPO": "ppo", "SFT": "sft"}.items(), 1):
            axes.plot(*one[arm], marker="s", linestyle="", color=SERIES_COLORS[at], label=named(name))
        axes.plot(*one["start"], marker="x", linestyle="", color=INK, label=named("distilgpt2"))
    axes.set(xlabel="KL to distilgpt2, in nats", ylabel="log-odds of POSITIVE")
    axes.legend()
    return drawing


STUDY = LongStudy(Study, "reviews", SEEDS, verdict, write)
