"""Best-of-N with a process reward model (PRM), an outcome reward model (ORM) and majority vote, on verifiable sums.

A small language model learns chains of sums from generated demonstrations that often drop a carry (recipes/chains.py).
Both reward models start from it and train on the same samples from it: the PRM on a label for each step, the ORM on the
correctness of the answer. Each then chooses among up to 64 solutions to new questions. Everything runs through
`preftune.train`, `sample` and `score`.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

import preftune
from benchmarks.common import kept
from preftune.data.records import Example, Message, StepLabel
from preftune.judges.answers import cluster_equal_answers, is_correct_answer
from preftune.statistics import paired_difference_ci
from recipes import chains
from studies.seeds import LongStudy, SeededStudy

# --- success criteria, written before the run (after E3 of the paper, arXiv:2305.20050) -------------------------------

LEAD = 0.0
"""Lower bound for each 95% interval at N = 64. The PRM must choose more correct answers than the ORM with SIZES[0] and
SIZES[1], and more solutions without a wrong step with all SIZES. With SIZES[1], both must also beat majority vote.
"""
ROUNDING = 0.01
"""With SIZES[1] the lead in right answers must grow with N: from one N to the next it may shrink by at most this."""

SEEDS = (4, 5, 6)
"""Settings were chosen on seed 0. Seeds 1 to 3 were already used by an earlier design."""
SIZES = (60, 120, 300)
"""Numbers of training questions for the reward models. A solution has five steps, so the last size is five times the
first: the ORM then has as many labels as the PRM has with the first.
"""
LEARNED, ASKED, LARGEST = 8, 100, 64
"""Training solutions per question, number of test questions, and candidate solutions per test question."""
TOP_P = 0.95
"""With the least likely tokens cut off, the model repeats the demonstrations' mistakes and makes few others."""
COUNTS = (1, 2, 4, 8, 16, 32, 64)
DRAWS = 400
"""Random subsets of the solutions for each N."""
ARMS = ("process", "process, lowest step", "outcome", "majority", "process vote", "outcome vote")

SHARED: Mapping[str, Any] = {
    "device": "cpu",
    "threads": 1,
    "precision": "fp32",
    "max_length": 64,
    "tokens_per_microbatch": 8192,
    "save_every": None,
    "epochs": 99,
    "show_responses": 0,
}
GENERATOR: Mapping[str, Any] = {"prompts_per_step": 128, "max_steps": 300, "lr": 3e-3}
VERIFIER: Mapping[str, Any] = {"prompts_per_step": 12, "epochs": 8, "lr": 1e-3}


class Study(SeededStudy):
    """Runs the study and stores its results in a folder."""

    def generator(self) -> preftune.Run:
        """Return the model that writes solutions, the same for all seeds."""
        output = self.folder / "generator"
        if not (output / "final").is_dir():
            chains.write_model(self.folder / "model", seed=0)
            chance = random.Random(0)
            rows = [
                shown(chains.draw(chance), chance)
                for _ in range(GENERATOR["prompts_per_step"] * GENERATOR["max_steps"] // 2)
            ]
            preftune.train("sft", model=self.folder / "model", data=rows, output=output, **{**SHARED, **GENERATOR})
        return preftune.Run(output)

    def solved(self, name: str, questions: Sequence[Mapping[str, Any]], count: int, seed: int) -> list[Example]:
        """Sample solutions to the questions and label them."""
        options: dict[str, Any] = {"n": count, "seed": seed, "top_p": TOP_P, "max_new_tokens": 32, "precision": "fp32"}
        return judged(
            kept(
                self.place(seed) / f"{name}.jsonl",
                lambda file: preftune.sample(self.generator(), questions, output=file, **options),
            )
        )

    def scored(
        self, method: str, size: int, seed: int, learned: Sequence[Example], asked: Sequence[Example]
    ) -> Sequence[Example]:
        """Train a reward model on the solutions to a subset of the questions, and score the candidates."""
        folder = self.place(seed)

        def train_and_score(file: Path) -> Sequence[Example]:
            settings = {**SHARED, **VERIFIER, "seed": seed}
            run = preftune.train(
                method, model=self.generator(), data=learned[:size], output=folder / f"{method}-{size}", **settings
            )
            return preftune.score(asked, run, precision="fp32", output=file)

        return kept(folder / f"{method}-{size}.jsonl", train_and_score)

    def measured(self, seed: int) -> dict[str, Any]:
        """Train and measure."""
        chance = random.Random(seed)
        questions = [question(chains.draw(chance)) for _ in range(max(SIZES) + ASKED)]
        learned = self.solved("learned", questions[ASKED:], LEARNED, seed)
        asked = self.solved("asked", questions[:ASKED], LARGEST, seed)
        result: dict[str, Any] = {"seed": seed, **facts(asked), "sizes": {}}
        for size in SIZES:
            process, outcome = (
                self.scored(method, size, seed, learned, asked) for method in ("reward_process", "reward_outcome")
            )
            result["sizes"][str(size)] = curves(asked, process, outcome, seed)
        return result


# --- solutions --------------------------------------------------------------------------------------------------------


def question(drawn: chains.Question) -> dict[str, Any]:
    """Return a prompt with the right answer."""
    return {
        "prompt": [{"role": "user", "content": chains.written(drawn)}],
        "reference_answer": str(chains.answer(drawn)),
    }


def shown(drawn: chains.Question, chance: random.Random) -> dict[str, Any]:
    """Return a question with a generated demonstration."""
    answer = {"role": "assistant", "content": chains.shown(drawn, chance)}
    return {"messages": [{"role": "user", "content": chains.written(drawn)}, answer]}


def judged(records: Sequence[Example]) -> list[Example]:
    """Label each solution's final answer and each of its lines as correct or not."""
    found = []
    for record in records:
        assert isinstance(record.prompt[0], Message)
        drawn = chains.read(record.prompt[0].content)
        responses = []
        for one in record.responses:
            lines = [line for line in one.text.split("\n") if line.strip()]
            steps = tuple(
                StepLabel(line, 1.0 if right else -1.0)
                for line, right in zip(lines, chains.check(drawn, one.text), strict=True)
            )
            responses.append(replace(one, steps=steps, label=is_correct_answer(one.text, str(chains.answer(drawn)))))
        found.append(replace(record, responses=tuple(responses)))
    return found


def is_sound(solution: Any) -> bool:
    """Return whether the answer and all steps are correct."""
    return bool(solution.label) and all(step.label == 1 for step in solution.steps)


def facts(asked: Sequence[Example]) -> dict[str, float]:
    """Return the accuracy, the share of correct answers with a wrong step, and the share of solved questions."""
    right = np.array([[bool(one.label) for one in record.responses] for record in asked])
    sound = np.array([[is_sound(one) for one in record.responses] for record in asked])
    lucky = float((right & ~sound).sum() / right.sum())
    return {"right": float(right.mean()), "lucky": lucky, "possible": float(right.any(1).mean())}


# --- choosing ---------------------------------------------------------------------------------------------------------


def best(scores: np.ndarray, subsets: np.ndarray) -> np.ndarray:
    """Return [D]: the highest-scoring solution in each subset ([D, n] sorted indices). Ties go to the first."""
    return np.take_along_axis(subsets, scores[subsets].argmax(1)[:, None], 1)[:, 0]


def vote(answers: Sequence[int | None], weights: np.ndarray, subsets: np.ndarray) -> np.ndarray:
    """Return [D]: each subset's highest-weighted solution with the majority answer, as in `preftune select vote`.

    Solutions without an answer have no vote. Equal votes go to the answer that comes first among all solutions.
    """
    names = [name for name in dict.fromkeys(answers) if name is not None]
    ballots = np.array([[answer == name for name in names] for answer in answers]) * weights[:, None]
    winner = ballots[subsets].sum(1).argmax(1)
    mine = (
        np.array([names.index(answer) if answer is not None else -1 for answer in answers])[subsets] == winner[:, None]
    )
    at = np.where(mine, weights[subsets], -1.0).argmax(1)
    return np.take_along_axis(subsets, at[:, None], 1)[:, 0]


def curves(
    asked: Sequence[Example], process: Sequence[Example], outcome: Sequence[Example], seed: int
) -> dict[str, Any]:
    """Return the share of chosen solutions with a correct answer, and with only correct steps, for each arm and N.

    `each` holds both per question at the largest N.
    """
    draws = np.random.default_rng(seed)
    shares = np.zeros((2, len(ARMS), len(COUNTS), len(asked)))
    for q, record in enumerate(asked):
        right = np.array([[bool(one.label), is_sound(one)] for one in record.responses], dtype=float)
        answers = cluster_equal_answers([one.text for one in record.responses], record.question)
        product, whole = (
            np.array([one.score for one in scored[q].responses], dtype=float) for scored in (process, outcome)
        )
        lowest = np.array([min(one.meta["step_scores"]) for one in process[q].responses])
        for at, count in enumerate(COUNTS):
            subsets = np.sort(
                draws.permuted(np.tile(np.arange(LARGEST), (DRAWS if count < LARGEST else 1, 1)), axis=1)[:, :count],
                axis=1,
            )
            chosen = (
                best(product, subsets),
                best(lowest, subsets),
                best(whole, subsets),
                *(vote(answers, weights, subsets) for weights in (np.ones(LARGEST), product, whole)),
            )
            shares[:, :, at, q] = np.array([right[one].mean(0) for one in chosen]).T

    def named(values: np.ndarray) -> dict[str, Any]:
        return dict(zip(ARMS, values.tolist(), strict=True))

    means, last = shares.mean(-1), shares[:, :, -1]
    return {
        "right": named(means[0]),
        "sound": named(means[1]),
        "each": {"right": named(last[0]), "sound": named(last[1])},
    }


# --- the criterion ----------------------------------------------------------------------------------------------------


def mean(seeds: Sequence[Mapping[str, Any]], size: int, arm: str, what: str = "right") -> np.ndarray:
    """Return [COUNTS]: mean over seeds."""
    return np.mean([one["sizes"][str(size)][what][arm] for one in seeds], axis=0)


def lead(seeds: Sequence[Mapping[str, Any]], size: int, one: str, other: str, what: str = "right") -> Any:
    """Return one arm's lead in correct answers at the largest N, with an interval over all questions of all seeds."""

    def each(arm: str) -> np.ndarray:
        return np.concatenate([found["sizes"][str(size)]["each"][what][arm] for found in seeds])

    return paired_difference_ci(each(one), each(other))


def verdict(seeds: Sequence[Mapping[str, Any]]) -> dict[str, bool]:
    """Return whether each success criterion is met."""
    gap = mean(seeds, SIZES[1], "process") - mean(seeds, SIZES[1], "outcome")
    return {
        "better than outcome": all(lead(seeds, size, "process", "outcome").low > LEAD for size in SIZES[:2]),
        "better steps": all(lead(seeds, size, "process", "outcome", "sound").low > LEAD for size in SIZES),
        "both better than majority": all(
            lead(seeds, SIZES[1], arm, "majority").low > 0 for arm in ("process", "outcome")
        ),
        "lead grows": bool((np.diff(gap) >= -ROUNDING).all()),
    }


STUDY = LongStudy(Study, "process", SEEDS, verdict)
