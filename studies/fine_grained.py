"""Fine-grained RLHF: PPO with span-level rewards versus one reward per text, learned from the same annotated texts.

A small model writes adverts with errors (recipes/adverts.py), and a program annotates some of them in two ways.
Fine-grained: it marks irrelevant, repeated and wrong clauses and counts omissions; one reward model learns to score
each clause, another the whole text (arXiv:2306.01693). Overall: it ranks the adverts of each prompt, and one reward
model learns from the rankings. PPO then trains with either.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

import preftune
from benchmarks.common import kept
from preftune.data.records import Example, Message, Response, SpanLabel
from recipes import adverts
from studies.learning_page import interval
from studies.seeds import LongStudy, SeededStudy

# --- success criteria: report any later change on the study's page ----------------------------------------------------

GAIN = 0.0
"""Lower bound for the 95% interval over seeds (Student's t, same prompts) of two differences in mean gold score on new
prompts: fine-grained rewards over a single reward, and either arm over the model before PPO.
"""

SEEDS = (4, 5, 6)
"""Settings were chosen on seed 0. Seeds 1 to 3 were already used by an earlier design."""
ARMS = {"fine-grained": 0.1, "overall": 0.3}
"""Arms with their KL coefficients: for each, the better of 0.1 and 0.3 on seed 0."""
JUDGED, EACH = 600, 4
"""Number of annotated prompts, and adverts per prompt."""
ASKED = 200
"""New prompts for the comparison, with as many adverts each."""
ERRORS = ("irrelevant", "repeated", "wrong", "missing")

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
WRITER: Mapping[str, Any] = {"prompts_per_step": 128, "max_steps": 150, "lr": 2e-3}
REWARD: Mapping[str, Mapping[str, Any]] = {
    "reward_process": {"prompts_per_step": 15, "epochs": 8, "lr": 2e-3},
    "reward": {"prompts_per_step": 15, "epochs": 4, "lr": 1e-3},
}
PPO: Mapping[str, Any] = {
    "prompts_per_step": 32,
    "max_steps": 40,
    "lr": 3e-4,
    "watch_reference": True,
    "keep_responses": None,
    "alarms": None,
    "rollout": {"n": 4, "max_new_tokens": 40},
}


class Study(SeededStudy):
    """Runs the study and stores its results in a folder."""

    def writer(self) -> preftune.Run:
        """Return the model that writes adverts, the same for all seeds."""
        output = self.folder / "writer"
        if not (output / "final").is_dir():
            adverts.write_model(self.folder / "model", seed=0)
            chance = random.Random(0)
            prompts = [adverts.draw(chance) for _ in range(WRITER["prompts_per_step"] * WRITER["max_steps"] // 2)]
            rows = [
                {"messages": [_turn("user", one), _turn("assistant", adverts.shown(one, chance))]} for one in prompts
            ]
            preftune.train("sft", model=self.folder / "model", data=rows, output=output, **{**SHARED, **WRITER})
        return preftune.Run(output)

    def reward(self, name: str, seed: int, method: str, data: Sequence[Example], **settings: Any) -> str:
        """Train a reward model and return its folder."""
        options = {**SHARED, **REWARD[method], "seed": seed, "method": settings}
        return str(
            preftune.train(method, model=self.writer(), data=data, output=self.place(seed) / name, **options).final
        )

    def rewards(self, seed: int, judged: Sequence[Example]) -> dict[str, dict[str, Any]]:
        """Return each arm's PPO settings with its reward models. Clause and completeness weights follow the paper."""
        clauses = self.reward("clauses", seed, "reward_process", judged, spans=ERRORS[:3], per="clause")
        complete = self.reward("complete", seed, "reward", scored(judged, lambda one: -one.missing), normalise="all")
        overall = self.reward("overall", seed, "reward", scored(judged, lambda one: one.gold), normalise="all")
        fine = {
            "judge": {"parts": {"complete": {"use": complete}}, "weights": {"complete": 0.3}},
            # (score - 0.5) * 0.6 maps each clause's score from [0, 1] to [-0.3, 0.3]
            "dense": {"clauses": {"use": clauses, "baseline": 0.5, "weight": 0.6}},
        }
        return {"fine-grained": fine, "overall": {"judge": overall}}

    def measured(self, seed: int) -> dict[str, Any]:
        """Train and measure."""
        chance = random.Random(seed)
        drawn = list(dict.fromkeys(adverts.draw(chance) for _ in range(3000)))
        asked, shown, rest = drawn[:ASKED], drawn[ASKED : ASKED + JUDGED], drawn[ASKED + JUDGED :]
        judged = [marked(one) for one in self.written("judged", self.writer(), shown, seed)]
        result: dict[str, Any] = {
            "seed": seed,
            "before": errors(self.written("before", self.writer(), asked, seed)),
            "arms": {},
        }
        for arm, settings in self.rewards(seed, judged).items():
            method = {"kl": ARMS[arm], "critic": "policy", "critic_lr": 2e-3}
            options = {**SHARED, **PPO, **settings, "method": method, "seed": seed, "gold": f"{adverts.__file__}:gold"}
            output = self.place(seed) / f"ppo-{arm}"
            run = preftune.train(
                "ppo", model=self.writer(), data=[_prompt(one) for one in rest], output=output, **options
            )
            curve = [
                {key: row[key] for key in ("gold", "kl_response", "response_tokens")}
                for row in run.metrics
                if "gold" in row
            ]
            result["arms"][arm] = {**errors(self.written(f"after-{arm}", run, asked, seed)), "curve": curve}
        return result

    def written(self, name: str, model: preftune.Run, prompts: Sequence[str], seed: int) -> Sequence[Example]:
        """Sample adverts for these prompts."""
        options: dict[str, Any] = {"n": EACH, "seed": seed, "max_new_tokens": 40, "precision": "fp32"}
        file = self.place(seed) / f"{name}.jsonl"
        return kept(file, lambda file: preftune.sample(model, list(map(_prompt, prompts)), output=file, **options))


def _turn(role: str, text: str) -> dict[str, str]:
    return {"role": role, "content": text}


def _prompt(text: str) -> dict[str, Any]:
    return {"prompt": [_turn("user", text)]}


def judge(record: Example, response: Response) -> adverts.Judgement:
    """Annotate one advert with the programmatic judge."""
    assert isinstance(record.prompt[0], Message)
    return adverts.judge(record.prompt[0].content, response.text)


def marked(record: Example) -> Example:
    """Add each advert's errors as spans. `meta.spans` records that adverts without errors were annotated too."""
    responses = []
    for one in record.responses:
        spans = tuple(SpanLabel(start, end, kind, 1.0) for start, end, kind in judge(record, one).spans)
        responses.append(replace(one, spans=spans, meta={**one.meta, "spans": ERRORS[:3]}))
    return replace(record, responses=tuple(responses))


def scored(records: Sequence[Example], value: Callable[[adverts.Judgement], float]) -> list[Example]:
    """Add a score to each advert, from which reward models learn the ranking."""

    def plain(record: Example) -> tuple[Response, ...]:
        return tuple(replace(one, spans=(), score=float(value(judge(record, one)))) for one in record.responses)

    return [replace(record, responses=plain(record)) for record in records]


def errors(records: Sequence[Example]) -> dict[str, Any]:
    """Return the gold score per prompt, and the mean number of errors of each kind."""
    judged = [[judge(record, one) for one in record.responses] for record in records]
    flat = [annotation for annotations in judged for annotation in annotations]
    counts = Counter(kind for annotation in flat for *_, kind in annotation.spans)
    counts["missing"] = sum(one.missing for one in flat)
    return {
        "gold": [float(np.mean([one.gold for one in each])) for each in judged],
        **{kind: counts[kind] / len(flat) for kind in ERRORS},
    }


def gains(seeds: Sequence[Mapping[str, Any]], arm: str, other: str | None = None) -> list[float]:
    """Return an arm's gain in mean gold score for each seed, over another arm or over the model before PPO."""

    def gold(one: Mapping[str, Any]) -> float:
        return float(np.mean(one["gold"]))

    return [gold(one["arms"][arm]) - gold(one["arms"][other] if other else one["before"]) for one in seeds]


def verdict(seeds: Sequence[Mapping[str, Any]]) -> dict[str, bool]:
    """Return whether each success criterion is met."""
    return {
        "better than overall": interval(gains(seeds, "fine-grained", "overall"))[1] > GAIN,
        "both better than before": all(interval(gains(seeds, arm))[1] > GAIN for arm in ARMS),
    }


STUDY = LongStudy(Study, "fine-grained", SEEDS, verdict)
