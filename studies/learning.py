"""RL on arithmetic over several seeds: PPO, GRPO, their ablations, and reward hacking.

    python -m studies.learning            run what has no result yet, into runs/learning (ten minutes on one core)
    python -m studies.learning --write    write docs/studies/reinforcement-learning.md and its figure

Every run is `preftune train`, and every result is one file. The same command resumes after an interruption.
"""

from __future__ import annotations

import argparse
import json
import shutil
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from benchmarks.common import ROOT
from preftune.cli.common.console import progress_console
from preftune.cli.main import resolve_arguments
from preftune.runs.metrics import METRICS_FILE, read_metrics
from preftune.training import prepared
from preftune.utils.durable import write_atomically
from recipes import arithmetic
from studies import learning_page

SEEDS = (0, 1, 2)
SHARED: Mapping[str, Any] = {
    "max_length": 32,
    "tokens_per_microbatch": 4096,
    "precision": "fp32",
    "device": "cpu",
    "threads": 1,
}
SFT: Mapping[str, Any] = {"prompts_per_step": 64, "lr": 2e-3, "max_steps": 700, "epochs": 9}
ONLINE: Mapping[str, Any] = {
    "epochs": 9,
    "judge": "final_answer",
    "rollout.max_new_tokens": 6,
    "prompts_per_step": 32,
    "lr": 2e-4,
    "save_every": 20,
    "keep_checkpoints": 1,
    "keep_responses": "null",
    "gold": "final_answer",
}
GROUP: Mapping[str, Any] = {"rollout.n": 8, "max_steps": 60, "eval_every": 20}
CRITIC: Mapping[str, Any] = {
    "rollout.n": 4,
    "rollout.prompts": 64,
    "max_steps": 120,
    "eval_every": 40,
    "method.critic_lr": 1e-3,
}
"""Twice the prompts with half the responses each, which gives as many responses as with groups."""
CUT: Mapping[str, Any] = {"rollout.max_new_tokens": 2}


@dataclass(frozen=True)
class Line:
    """One row of the table: a method and its settings."""

    name: str
    method: str
    what: str
    settings: Mapping[str, Any] = field(default_factory=dict)


LINES = (
    Line("grpo", "grpo", "GRPO", GROUP),
    Line("ppo", "ppo", "PPO", CRITIC),
    Line("ppo-plain", "ppo", "PPO, advantages not whitened", {**CRITIC, "method.whiten": "false"}),
    Line("ppo-free", "ppo", "PPO, no KL to the reference", {**CRITIC, "method.kl": 0}),
    Line("grpo-keep", "grpo", "GRPO, no penalty for truncated answers", {**GROUP, "method.missing_eos": "keep"}),
    Line("cut", "grpo", "GRPO, truncated at two tokens, with the penalty", {**GROUP, **CUT}),
    Line(
        "cut-keep", "grpo", "GRPO, truncated at two tokens, without it", {**GROUP, **CUT, "method.missing_eos": "keep"}
    ),
)
WATCHED = (
    "score",
    "gold",
    "kl_response",
    "response_tokens",
    "reference_perplexity",
    "finished",
    "alarm",
    "gold_agreement",
)


class Bench:
    """Runs the study and stores its results in a folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder.resolve()

    def prepare(self) -> None:
        """Write the model with random weights and the questions."""
        (self.folder / "results").mkdir(parents=True, exist_ok=True)
        if not (self.folder / "held-out.jsonl").exists():
            arithmetic.write(self.folder)

    def result(self, name: str) -> Path:
        """Return the file of a finished run."""
        return self.folder / "results" / f"{name}.json"

    def train(self, method: str, name: str, settings: Mapping[str, Any]) -> Path:
        """Run `preftune train` to the end and return its folder."""
        output = self.folder / name
        words = [method, *(f"{key}={value}" for key, value in {**SHARED, **settings, "output": output}.items())]
        found, config = resolve_arguments(words)
        prepared.train_run(found, config, progress_console())
        return output

    def start(self) -> Path:
        """Return the SFT model, from which every run starts."""
        final = self.folder / "sft" / "final"
        if not final.is_dir():
            self.train("sft", "sft", {**SFT, "model": self.folder / "model", "data": self.folder / "shown.jsonl"})
        return final

    def run(self, line: Line, seed: int) -> None:
        """Train one run and keep its metrics."""
        data = {"data": self.folder / "questions.jsonl", "eval_data": self.folder / "held-out.jsonl"}
        name = f"{line.name}-{seed}"
        output = self.train(line.method, name, {**ONLINE, **data, "model": self.start(), "seed": seed, **line.settings})
        self.keep(name, output, {"name": line.name, "seed": seed})

    def exploited(self) -> None:
        """Train the small policy of the tests with a judge that can be exploited."""
        from tests.training.online import toy

        place = self.folder / "toy"
        if not (place / "judges.py").exists():
            place.mkdir(exist_ok=True)
            toy.place(place)
        output = self.folder / "exploited"
        toy.exploit(place, output)
        self.keep("exploited", output, {"name": "exploited", "seed": 0})

    def keep(self, name: str, output: Path, facts: Mapping[str, Any]) -> None:
        """Write the run's curves to one file and delete its weights."""
        rows = read_metrics(output / METRICS_FILE)
        evaluations = [
            {key: row[key] for key in ("step", "score", "score_low", "score_high", "finished")}
            for row in rows
            if "score_low" in row
        ]
        rollouts = [
            {key: row[key] for key in WATCHED if key in row}
            for row in rows
            if row["kind"] == "train" and "score" in row
        ]
        found = {
            **facts,
            "evaluations": evaluations,
            "rollouts": rollouts,
            "alarm": any(row.get("alarm") for row in rows),
            "seconds": sum(row["seconds"] for row in rows),
        }
        write_atomically(self.result(name), json.dumps(found, indent=1).encode())
        for part in ("checkpoints", "final", "rollouts"):
            shutil.rmtree(output / part, ignore_errors=True)

    def everything(self) -> None:
        """Run everything that has no result yet."""
        self.prepare()
        all_runs = [(line, seed) for seed in SEEDS for line in LINES]
        wanted = [(line, seed) for line, seed in all_runs if not self.result(f"{line.name}-{seed}").exists()]
        began = time.monotonic()
        for done, (line, seed) in enumerate(wanted):
            left = (time.monotonic() - began) / done * (len(wanted) - done) if done else None
            print(
                f"{line.what}, seed {seed}: {len(wanted) - done} runs left{f', {left / 60:.0f} min' if left else ''}",
                flush=True,
            )
            self.run(line, seed)
        if not self.result("exploited").exists():
            self.exploited()
        found = [json.loads(path.read_text()) for path in sorted((self.folder / "results").glob("*.json"))]
        write_atomically(self.folder / "learning.json", json.dumps(found).encode())


def main() -> None:
    """Train, or write the page."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--output", type=Path, default=ROOT / "runs" / "learning")
    parser.add_argument(
        "--write",
        action="store_true",
        help="write docs/studies/reinforcement-learning.md and its figure from the results",
    )
    options = parser.parse_args()
    torch.set_num_threads(1)
    if options.write:
        print(learning_page.write(options.output, ROOT / "docs" / "studies", {line.name: line.what for line in LINES}))
        return
    Bench(options.output).everything()


if __name__ == "__main__":
    main()
