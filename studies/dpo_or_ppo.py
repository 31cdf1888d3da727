"""Is DPO worse than PPO when a verifier can score new answers? (arXiv:2404.10719)

1. Three answers, of which the third is never shown: where do DPO and RL put their probability mass?
2. Five ways to use 2,560 scored adverts: PPO and GRPO on new adverts, and DPO on the writer's adverts, on off-policy
   adverts, and in four rounds.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from matplotlib.figure import Figure

from preftune.evaluation.reports.charts import INK, MUTED, SERIES_COLORS
from preftune.losses.dpo import dpo
from preftune.models.policy import LanguageModel
from studies.study import Results, Study, above, said, table
from studies.task import ADVERTS, Floats, advert_of, drawn, figures, gold, log_probabilities, mean
from studies.training import reinforce, train

JUDGED, EACH, STEPS = 640, 4, 20
LR, ONLINE_LR = 1.2e-2, 6e-3
"""Learning rates of DPO, and of PPO and GRPO, chosen from 6e-3 and 1.2e-2 on seed 0."""
ROUNDS = 4
ARMS = {
    "ppo": "PPO",
    "grpo": "GRPO",
    "rounds": f"DPO in {ROUNDS} rounds on its own new adverts",
    "own": "DPO on the writer's adverts",
    "others": "DPO on adverts of random words",
}

# --- three answers ----------------------------------------------------------------------------------------------------

START = torch.tensor([0.5, 0.499, 0.001], dtype=torch.double)
"""Probabilities of three answers. The first is preferred over the second, and the third is not in the data."""
SHARED = {"1.2 times as much": 1.2, "twice as much": 2.0}
"""The third answer's value of the feature that makes the first one good (the first has 1, the second 0.5)."""
BETA = 0.1


def three(third: float, steps: int = 2000) -> tuple[list[float], list[float]]:
    """Run DPO on a policy with one weight for the features (1, 0.5, third).

    Returns its probabilities, and the first and last loss.
    """
    features, weight = (
        torch.tensor([1.0, 0.5, third], dtype=torch.double),
        torch.zeros((), dtype=torch.double, requires_grad=True),
    )
    optimizer, losses = torch.optim.Adam([weight], lr=0.01), []
    for _ in range(steps):
        policy = (START.log() + weight * features).log_softmax(0)
        ratio = policy - START.log()
        loss = dpo(ratio[0], ratio[1], BETA)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return policy.exp().tolist(), [losses[0], losses[-1]]


def optimum(third: float) -> list[float]:
    """Return the optimal policy's probabilities for rewards of 1, 0 and `third`, with the same KL coefficient.

    >>> [round(one, 3) for one in optimum(0.5)], [round(one, 3) for one in optimum(1.5)]
    ([1.0, 0.0, 0.0], [0.771, 0.0, 0.229])
    """
    return torch.softmax(START.log() + torch.tensor([1.0, 0.0, third]) / BETA, 0).tolist()


# --- a verifier -------------------------------------------------------------------------------------------------------


def measure(start: LanguageModel, seed: int) -> dict[str, Any]:
    """Measure each policy's metrics, and the change in the chosen adverts' log-probability."""
    first, random = log_probabilities(start), np.random.default_rng(seed)
    online: dict[str, Any] = {"steps": STEPS, "lr": ONLINE_LR, "seed": seed}
    own = drawn(first, JUDGED, EACH, random)
    anything: Floats = np.full(len(ADVERTS), -np.log(len(ADVERTS)))
    others = drawn(anything, JUDGED, EACH, random)
    policies: dict[str, Any] = {
        "ppo": reinforce("ppo", start, gold(), kl=0.05, **online)[0],
        "grpo": reinforce("grpo", start, gold(), **online)[0],
        "own": train("dpo", start, own, steps=STEPS, lr=LR, seed=seed),
        "others": train("dpo", start, others, steps=STEPS, lr=LR, seed=seed),
    }
    policy = start
    for _ in range(ROUNDS):
        records = drawn(log_probabilities(policy), JUDGED // ROUNDS, EACH, random)
        policy = train("dpo", policy, records, steps=STEPS // ROUNDS, lr=LR, seed=seed)
    policies["rounds"] = policy
    found = {name: figures(log_probabilities(policies[name]), first) for name in ARMS}
    best = [advert_of(one.responses[int(one.scores.argmax())]) for one in others]
    change = log_probabilities(policies["others"]) - first
    return {"start": mean(first, gold()), "arms": found, "chosen": float(change[best].mean())}


def golds(results: Results, arm: str) -> list[float]:
    """Return the gold score of an arm for each seed."""
    return [one["arms"][arm]["gold"] for one in results]


def criterion(results: Results) -> dict[str, bool]:
    """Return whether each success criterion is met."""
    (dpo_share, losses), best = three(SHARED["twice as much"]), optimum(0.5)
    ppo, rounds, own, others = (golds(results, arm) for arm in ("ppo", "rounds", "own", "others"))
    return {
        "three answers: DPO's loss falls while the answer that nobody saw gets more than 99%; "
        "the best policy for a reward of 0.5 gives it less than 0.1%": losses[1] < losses[0]
        and dpo_share[2] > 0.99
        and best[2] < 0.001,
        "PPO has a higher gold score than DPO in rounds": above(ppo, rounds),
        "DPO in rounds has a higher one than DPO on the writer's adverts": above(rounds, own),
        "DPO on the writer's adverts has a higher one than DPO on adverts of random words": above(own, others),
        "DPO on adverts of random words makes even the preferred ones less likely": above(
            [-one["chosen"] for one in results]
        ),
    }


def text(results: Results) -> list[str]:
    """Return the paragraphs of the page."""

    def share(found: list[float]) -> list[str]:
        return [f"{one:.1%}" for one in found]

    exact = [
        [f"DPO, if the third has {name} of what the policy likes in the first", *share(three(third)[0])]
        for name, third in SHARED.items()
    ]
    exact += [
        [f"the best policy, if a reward model gives the third {third}", *share(optimum(third))] for third in (0.5, 1.5)
    ]

    def column(arm: str, key: str) -> str:
        return said([one["arms"][arm][key] for one in results])

    rows = [["the writer, before", f"{results[0]['start']:.2f}", "0", "-"]]
    rows += [[name, *(column(arm, key) for key in ("gold", "kl", "entropy"))] for arm, name in ARMS.items()]
    return [
        "**Three answers.** The first is preferred over the second. The third, with a probability of 0.1%, is in no "
        "pair.",
        table(["", "first", "second", "third"], exact),
        "DPO raises whatever looks like the first answer, seen or not. Reinforcement learning asks the reward model "
        "about it, and fails where that is wrong. If the reward model sees the same features as the policy, both "
        "make the same mistake.",
        f"**A verifier.** Each way uses the gold scores of {JUDGED * EACH} adverts and {STEPS} steps.",
        "![Gold scores of the five ways](dpo-or-ppo.svg)",
        table(["", "gold score", "KL to the start, in nats", "entropy"], rows),
    ]


def figure(results: Results) -> Figure:
    """Plot a point for each seed and arm."""
    drawing = Figure(figsize=(7.5, 2.8), layout="constrained")
    axes = drawing.subplots()
    for at, (arm, name) in enumerate(reversed(ARMS.items())):
        axes.plot(
            golds(results, arm),
            [at] * len(results),
            "o",
            color=SERIES_COLORS["DPO" not in name],
            alpha=0.5,
            markersize=5,
        )
        axes.plot([np.mean(golds(results, arm))], [at], "|", color=INK, markersize=14)
    axes.axvline(results[0]["start"], color=MUTED, linestyle="--", linewidth=1)
    axes.set_yticks(range(len(ARMS)), list(reversed(ARMS.values())))
    axes.set_title("Gold score for each seed, and the mean; dashed: before", color=INK, fontsize=10)
    axes.grid(axis="x")
    return drawing


STUDY = Study("dpo-or-ppo", measure, criterion, text, figure)
