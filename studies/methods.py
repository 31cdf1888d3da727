"""Comparison of all offline methods, trained on the same pairs from the same SFT model and evaluated the same way.

    python -m studies.methods                   train and evaluate what is missing, into runs/methods
    python -m studies.methods --only sft,dpo    only these rows
    python -m studies.methods --write           write docs/studies/methods-compared.md and its chart from the results

Each row runs `preftune train` with the method's defaults and the learning rate from RATES, then `preftune evaluate` on
held-out prompts, then samples from the policy. Every result is one file. The same command resumes after an
interruption.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.common import HH, ON_RECORDS, ROOT
from preftune.api.answers import estimate_sequence_kl
from preftune.cli.common.console import progress_console
from preftune.data import formats
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.methods import Method
from preftune.models import load
from preftune.models.open import open_policy
from preftune.models.values import compute_token_values
from preftune.quickstart.answers import generate_answers
from preftune.runs.metrics import METRICS_FILE
from preftune.statistics import Estimate, clustered_ci, clustered_mean_ci
from preftune.training.data_validation import require_usable_record
from preftune.utils.durable import write_atomically
from preftune.utils.progress import ProgressMeter, meter

START = "sft"
"""The method that makes the model from which every row starts."""
RATES = {"policy": 5e-6, "reward": 2e-5, START: 2e-5}
"""Learning rates by method, otherwise by kind of model. They suit a 135M model and a few dozen steps."""

UNITS, TRAINING = 100, 0.8
"""The progress bar counts hundredths of a method. Training takes about this much of one, and evaluation the rest."""

Note = Callable[..., None]
"""Progress callback: takes a message and the completed share of the method."""
Change = Callable[[Response, bool], Response]
VARIANTS: dict[str, Change] = {
    "pairs": lambda response, preferred: response,
    "scores 1 and 0 in place of the pair": lambda response, preferred: replace(
        response, rank=None, score=float(preferred)
    ),
    "labels good and bad in place of the pair": lambda response, preferred: replace(
        response, rank=None, label=preferred
    ),
}
"""Conversions of the pairs for methods that cannot use them directly. The first one that a method accepts is used."""


def rate(method: Method) -> float:
    """Return the row's learning rate."""
    return RATES.get(method.name, RATES[method.loss.model])


def pairs(data: str, train: int, held: int) -> tuple[list[Example], list[Example]]:
    """Return at most `train` training pairs, and the pairs of `held` held-out prompts.

    Uses the first pairs in the data that ask something, and splits them by prompt.
    """
    usable: list[Example] = []
    for example in formats.read(data, on_error="skip", limit=3 * (train + held) + 100).examples:
        asks = not isinstance(example.prompt, str) and example.prompt[-1].role == "user"
        if asks and len(example.responses) == 2 and formats.strict_pairs(example):
            usable.append(example)
        if len(usable) == train + held:
            break
    if len(usable) < 2 * held:
        raise SystemExit(f"{data} has only {len(usable)} such pairs, too few to hold {held} out")
    kept, out = formats.split_by_prompt(usable, held / len(usable), 0)
    return kept[:train], out


def varied(examples: Sequence[Example], change: Change) -> list[Example]:
    """Apply `change` to each response, passing whether it is the preferred one."""
    made = []
    for example in examples:
        best = formats.strict_pairs(example)[0][0]
        responses = tuple(change(response, n == best) for n, response in enumerate(example.responses))
        made.append(
            replace(
                example, responses=responses, comparisons=() if responses != example.responses else example.comparisons
            )
        )
    return made


def variant_for(method: Method, examples: Sequence[Example]) -> str | None:
    """Return the first variant that the method can train on, or None if pairs cannot provide what it needs."""
    for name, change in VARIANTS.items():
        try:
            require_usable_record(method, method.options(), varied(examples[:50], change), name)
        except UserError:
            continue
        return name
    return None


# --- one row ----------------------------------------------------------------------------------------------------------


class Bench:
    """The folder of results, and the settings that produced them."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.args, self.folder = args, args.output
        self.examples, self.held = pairs(str(args.data), args.records, args.held_out)
        names = (
            "model",
            "steps",
            "prompts_per_step",
            "max_length",
            "records",
            "held_out",
            "new_tokens",
            "written",
            "precision",
        )
        self.setup = {"data": Path(str(args.data)).name, **{name: getattr(args, name) for name in names}}
        self.setup["threads"] = torch.get_num_threads()

    def prepare(self) -> None:
        """Write the records. Refuse a folder whose results were produced with other settings."""
        (self.folder / "results").mkdir(parents=True, exist_ok=True)
        file = self.folder / "setup.json"
        if file.exists() and json.loads(file.read_text()) != self.setup:
            raise SystemExit(f"{self.folder} holds results of other settings ({file}): choose another --output")
        for number, change in enumerate(VARIANTS.values()):
            self._write(varied(self.examples, change), self.folder / f"train-{number}.jsonl")
        self._write(self.held, self.folder / "held-out.jsonl")
        write_atomically(file, json.dumps(self.setup, indent=1).encode())

    @staticmethod
    def _write(examples: Sequence[Example], path: Path) -> None:
        if not path.exists():
            formats.write(examples, path)

    def result(self, name: str) -> Path:
        """Return the file of a finished row."""
        return self.folder / "results" / f"{name}.json"

    def left(self, names: Sequence[str]) -> list[str]:
        """Return the rows that are not finished."""
        return [name for name in names if not self.result(name).exists()]

    def train(self, method: Method, model: str, output: Path, variant: str, note: Note) -> dict[str, Any]:
        """Run or resume `preftune train`, and return its time and final loss."""
        args = self.args
        settings = {
            "model": model,
            "data": self.folder / f"train-{list(VARIANTS).index(variant)}.jsonl",
            "output": output,
            "lr": rate(method),
            "max_steps": args.steps,
            "epochs": args.steps,  # more than enough: max_steps ends it
            "prompts_per_step": args.prompts_per_step,
            "max_length": args.max_length,
            "tokens_per_microbatch": max(args.tokens_per_microbatch, args.max_length),
            "save_every": args.save_every,
            "keep_checkpoints": 1,
            "precision": args.precision,
        }
        log = output / METRICS_FILE

        def steps() -> int:
            return sum(1 for _ in log.open()) if log.exists() else 0

        words = ["train", method.name, *(f"{key}={value}" for key, value in settings.items())]

        def told() -> None:
            note(f"{method.name}: step {steps()} of {args.steps}", TRAINING * steps() / args.steps)

        preftune(words, output.with_suffix(".log"), told)
        logged = [json.loads(line) for line in log.read_text().splitlines()]
        rows = [row for row in logged if row["kind"] == "train"]
        return {
            "seconds": sum(row["seconds"] for row in rows),
            "final_loss": rows[-1]["loss"],
            "steps": len(rows),
            "lr": rate(method),
        }

    def judge(self, method: Method, model: Path, start: Path, note: Note) -> dict[str, Any]:
        """Measure the held-out accuracy of the head, or of the implicit reward against `start`."""
        file = model.parent / "evaluation.json"
        words = [
            "evaluate",
            str(model),
            str(self.folder / "held-out.jsonl"),
            "--output",
            str(file),
            "--precision",
            self.args.precision,
        ]
        words += ["--max-length", str(self.args.max_length)]
        words += ["--reference", str(start)] if method.loss.model == "policy" else []
        preftune(words, model.parent.with_suffix(".log"), lambda: note(f"{method.name}: held-out pairs", TRAINING))
        found = {one["key"]: one for one in json.loads(file.read_text())["figures"]}
        return {"accuracy": found["accuracy"], "length_accuracy": found["length_accuracy"]}

    def write_and_compare(self, model: Path, start: Path) -> dict[str, Any]:
        """Measure greedy response length and sampled KL from `start` on held-out prompts."""
        args = self.args
        unique = list({formats.prompt_key(e): e.prompt for e in self.held}.values())[: args.written]
        tokenizer, policy = load.load_tokenizer(load.locate_model(str(model))), open_policy(str(model))
        greedy = generate_answers(policy, tokenizer, unique, max_new_tokens=args.new_tokens)
        drawn = [
            g.record()
            for g in generate_answers(
                policy, tokenizer, unique, max_new_tokens=args.new_tokens, temperature=1.0, seed=0
            )
        ]
        own = compute_token_values(policy, drawn)
        del policy
        reference = open_policy(str(start))
        kl, tokens = (
            estimate_sequence_kl(own, compute_token_values(reference, drawn)),
            np.array([len(v) for v in own], dtype=float),
        )
        per_token = clustered_ci(lambda i: float(kl[i].sum() / tokens[i].sum()), len(kl))
        found = {
            "kl": clustered_mean_ci(kl),
            "kl_per_token": per_token,
            "length": clustered_mean_ci([float(len(g.ids)) for g in greedy]),
        }
        return {key: plain(one) for key, one in found.items()}

    def row(self, method: Method, start: Path, note: Note) -> None:
        """Train, evaluate and save the result. The weights are deleted unless they are to be kept."""
        variant = variant_for(method, self.examples)
        facts = {"name": method.name, "title": method.title, "model": method.loss.model, "data": variant}
        if variant is not None:
            run = self.folder / method.name
            facts |= self.train(method, str(start), run, variant, note)
            facts |= self.judge(method, run / "final", start, note)
            note(f"{method.name}: its own responses", (1 + TRAINING) / 2)
            if method.loss.model == "policy":
                facts |= self.write_and_compare(run / "final", start)
        write_atomically(self.result(method.name), json.dumps(facts, indent=1).encode())
        if not self.args.keep:
            for part in ("checkpoints", "final", "cache"):
                shutil.rmtree(self.folder / method.name / part, ignore_errors=True)


def plain(estimate: Estimate) -> dict[str, Any]:
    """Convert an estimate to JSON data, with null for non-finite values."""
    return {key: None if isinstance(v, float) and not math.isfinite(v) else v for key, v in asdict(estimate).items()}


def preftune(words: Sequence[str], log: Path, look: Callable[[], None]) -> None:
    """Run a command as a user would, including the allocator. Write its output to `log` and call `look` periodically.

    A termination signal is forwarded, so that the command can save its state.
    """
    with log.open("a") as file:
        command = subprocess.Popen(
            [sys.executable, "-m", "preftune", *words], stdout=file, stderr=file, cwd=ROOT, env=environment()
        )
        before = signal.signal(signal.SIGTERM, lambda number, frame: command.send_signal(number))
        try:
            while command.poll() is None:
                look()
                time.sleep(0.5)
        except KeyboardInterrupt:
            command.wait()  # it received the terminal's signal too
            raise SystemExit("stopped; the same command continues from here") from None
        finally:
            signal.signal(signal.SIGTERM, before)
    if command.returncode:
        last = (log.read_text().strip().splitlines() or [""])[-1]
        raise SystemExit(
            f"preftune {' '.join(words)}\nended with {command.returncode}: {last}\n"
            f"all it said is in {log}; the same command continues"
        )


def environment() -> dict[str, str]:
    """Return the environment for a standalone, offline command."""
    return {**os.environ, "HF_HUB_OFFLINE": "1", "TOKENIZERS_PARALLELISM": "false"}


# --- the table --------------------------------------------------------------------------------------------------------


def measure(bench: Bench, names: Sequence[str], shown: ProgressMeter) -> None:
    """Run every missing row from the same initial model."""
    start, done = bench.folder / "start" / "final", len(names) - len(bench.left(names))

    def note(text: str, share: float = 0.0) -> None:
        shown.at(round(UNITS * (done + share)), text)

    if bench.left(names) and not start.is_dir():

        def told(text: str, share: float = 0.0) -> None:
            note(f"the start, {text}")

        bench.train(ON_RECORDS[START], bench.args.model, start.parent, next(iter(VARIANTS)), told)
        shutil.rmtree(start.parent / "checkpoints", ignore_errors=True)
    for name in bench.left(names):
        bench.row(ON_RECORDS[name], start, note)
        done += 1
        note(f"{name}: done")


def main() -> None:
    """Train and measure, or write the page."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", help="methods, separated by commas; all without it")
    parser.add_argument("--model", default="smollm2")
    parser.add_argument("--data", default=str(HH) if HH.exists() else "sample:hh_pairs", help="pairs of conversations")
    parser.add_argument("--records", type=int, default=192, help="pairs to train on, at most")
    parser.add_argument("--held-out", type=int, default=128, help="pairs held out, with other prompts")
    parser.add_argument("--steps", type=int, default=24)
    parser.add_argument("--prompts-per-step", type=int, default=8)
    parser.add_argument("--max-length", type=int, default=512)
    parser.add_argument("--tokens-per-microbatch", type=int, default=1024)
    parser.add_argument("--save-every", type=int, default=8)
    parser.add_argument("--written", type=int, default=16, help="held-out prompts that each policy answers")
    parser.add_argument("--new-tokens", type=int, default=48)
    parser.add_argument("--precision", default="auto", choices=["auto", "fp32", "bf16"])
    parser.add_argument("--output", type=Path, default=ROOT / "runs" / "methods")
    parser.add_argument("--keep", action="store_true", help="keep weights and checkpoints of finished rows")
    parser.add_argument(
        "--write", action="store_true", help="write the page from the results that are there, and train nothing"
    )
    parser.add_argument("--docs", type=Path, default=ROOT / "docs" / "studies", help="folder of the page")
    args = parser.parse_args()
    args.output = args.output.resolve()
    names = args.only.split(",") if args.only else list(ON_RECORDS)
    unknown = [name for name in names if name not in ON_RECORDS]
    if unknown:
        raise SystemExit(f"no such method: {', '.join(unknown)}")
    if args.write:
        from studies.methods_page import write

        print(write(args.output, args.docs))
        return
    bench = Bench(args)
    bench.prepare()
    finished = len(names) - len(bench.left(names))
    with meter(
        progress_console(), f"{len(names)} methods, in hundredths", UNITS * len(names), UNITS * finished
    ) as shown:
        measure(bench, names, shown)


if __name__ == "__main__":
    main()
