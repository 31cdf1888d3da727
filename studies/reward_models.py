"""Reward models on human preferences: choose the encoder's defaults on validation data, then test once.

    python -m studies.reward_models DATA tune       settings, on the validation splits
    python -m studies.reward_models DATA encoder    three seeds of the default encoder run, on the test splits
    python -m studies.reward_models DATA decoder    one seed of SmolLM2-135M, on the test splits
    python -m studies.reward_models DATA write      fill docs/studies/reward-models.md with what has been run

DATA holds the files named in `SOURCES`. Finished runs are skipped, and an interrupted one resumes.
"""

from __future__ import annotations

import argparse
import json
import shutil
import time
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from scipy.stats import spearmanr

import preftune
from benchmarks.common import ROOT
from preftune.data import formats
from preftune.data.formats.order import pairwise_preferences
from preftune.data.records import Example
from preftune.statistics import pair_correctness, paired_difference_ci, share_ci
from studies.study import table
from studies.study_page import MET, fill

# The design and the criteria below were committed before the first run. Do not edit them.
ENCODER = {"model": "sentence-transformers/all-MiniLM-L6-v2", "max_length": 128}
DECODER = {"model": "smollm2", "max_length": 512}
SEEDS = (1, 2, 3)
TUNING_PAIRS = 320
CANDIDATES: dict[str, dict[str, Any]] = {
    "lr 3e-5": {"lr": 3e-5},
    "lr 1e-4": {"lr": 1e-4},
    "lr 3e-4": {"lr": 3e-4},
    "lr 1e-4, random head": {"lr": 1e-4, "method": {"head_init": "random"}},
    "lr 1e-4, 2 epochs": {"lr": 1e-4, "epochs": 2},
}
"""The candidate with the lowest validation loss, averaged over the sources, becomes the default."""
CRITERIA = (
    "The encoder's mean test accuracy on HH harmless is at least 68%",
    "On at least two sources, the 95% interval of its lead over the length baseline is above 0",
    "It reaches 65% on HH harmless with at most 10 CPU minutes of training (five minutes of two cores)",
)


@dataclass(frozen=True)
class Source:
    """A source's files. Without a validation file, a fifth of the training prompts is held out."""

    train: str
    validation: str | None
    test: str


SOURCES = {
    "HH harmless": Source(
        "hh/harmless_base_train.jsonl.gz", "hh/harmless_base_test.jsonl.gz", "test/hh/harmless_base.jsonl.gz"
    ),
    "PandaLM": Source("pandalm/testset.jsonl", None, "test/pandalm/testset.jsonl"),
    "HH helpful": Source(
        "hh/helpful_base_train.jsonl.gz", "hh/helpful_base_test.jsonl.gz", "test/hh/helpful_base.jsonl.gz"
    ),
}


@dataclass(frozen=True)
class Pair:
    """A prompt with the response that most annotators chose, and the other one."""

    example: Example
    chosen: str
    rejected: str

    def to_row(self) -> dict[str, Any]:
        return {"prompt": self.example.plain_prompt, "chosen": self.chosen, "rejected": self.rejected}


def read_pairs(file: Path) -> list[Pair]:
    """Read the pairs that have a winner."""
    pairs = []
    for example in formats.read(file, on_error="skip").examples:
        for (first, second), share in pairwise_preferences(example).items():
            texts = [example.responses[first].text, example.responses[second].text]
            if share < 0.5:
                texts.reverse()
            if share != 0.5 and texts[0] != texts[1]:
                pairs.append(Pair(example, *texts))
    return pairs


def read_tuning_split(data: Path, source: Source) -> tuple[list[Pair], list[Pair]]:
    """Return a random subset of the training pairs, and the validation pairs."""
    train = read_pairs(data / source.train)
    if source.validation:
        validation = read_pairs(data / source.validation)
    else:
        is_held_out = [zlib.crc32(formats.prompt_key(pair.example).encode()) % 5 == 0 for pair in train]
        validation = [pair for pair, held_out in zip(train, is_held_out, strict=True) if held_out]
        train = [pair for pair, held_out in zip(train, is_held_out, strict=True) if not held_out]
    order = np.random.default_rng(0).permutation(len(train))
    return [train[index] for index in order[:TUNING_PAIRS]], validation


def train_and_score(folder: Path, train: Sequence[Pair], scored: Sequence[Pair], **settings: Any) -> None:
    """Train a reward model, and write its scores of the `scored` pairs to `result.json`."""
    result_file = folder / "result.json"
    if result_file.exists():
        return
    folder.mkdir(parents=True, exist_ok=True)
    train_file = folder / "train.jsonl"
    train_file.write_text("".join(json.dumps(pair.to_row()) + "\n" for pair in train))
    start = time.process_time()
    run = preftune.train("reward", data=str(train_file), output=str(folder / "run"), **settings)
    seconds = time.process_time() - start
    judge = preftune.load_reward(run.final, tokens_per_microbatch=256)
    scores = []
    for pair in scored:
        try:
            scores.append(judge.score(pair.example.plain_prompt, [pair.chosen, pair.rejected]))
        except preftune.UserError:  # a response that the model cannot read counts as a tie
            scores.append([0.0, 0.0])
    result = {"scores": scores, "cpu_seconds": seconds, "pairs": len(train)}
    result_file.write_text(json.dumps(result))
    shutil.rmtree(folder / "run" / "checkpoints")


def get_folder(output: Path, *names: object) -> Path:
    """Return the folder of one run."""
    return output.joinpath(*(str(name).replace(",", "").replace(" ", "-") for name in names))


def read_results(folders: Sequence[Path]) -> list[dict[str, Any]]:
    """Return the results of those runs that have finished."""
    files = [folder / "result.json" for folder in folders]
    return [json.loads(file.read_text()) for file in files if file.exists()]


def compute_margins(result: dict[str, Any]) -> np.ndarray:
    """Return the chosen minus the rejected score of each pair."""
    scores = np.array(result["scores"])
    return scores[:, 0] - scores[:, 1]


def render_tuning_table(output: Path) -> str:
    """Tabulate each candidate's validation loss and accuracy."""
    rows = []
    for candidate in CANDIDATES:
        results = read_results([get_folder(output, "tune", candidate, name) for name in SOURCES])
        if len(results) < len(SOURCES):
            continue
        margins = [compute_margins(result) for result in results]
        losses = [np.logaddexp(0, -margin).mean() for margin in margins]
        cells = [f"{loss:.3f}, {pair_correctness(m).mean():.0%}" for loss, m in zip(losses, margins, strict=True)]
        rows.append([candidate, *cells, f"{np.mean(losses):.3f}"])
    return table(["setting", *SOURCES, "mean loss"], rows)


def compute_length_gaps(pairs: Sequence[Pair]) -> np.ndarray:
    """Return how many characters longer each chosen response is."""
    return np.array([len(pair.chosen) - len(pair.rejected) for pair in pairs])


def summarize_test(data: Path, source: Source, results: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Compare the seeds' mean accuracy with the length baseline, whose direction comes from the training pairs."""
    pairs = read_pairs(data / source.test)
    prompts = [formats.prompt_key(pair.example) for pair in pairs]
    direction = np.sign(np.sign(compute_length_gaps(read_pairs(data / source.train))).mean())
    baseline = pair_correctness(direction * compute_length_gaps(pairs))
    correct = np.array([pair_correctness(compute_margins(result)) for result in results])
    lengths = [len(text) for pair in pairs for text in (pair.chosen, pair.rejected)]
    return {
        "pairs": f"{results[0]['pairs']:,} / {len(pairs)}",
        "accuracy": share_ci(correct.mean(0), prompts),
        "seeds": correct.mean(1),
        "baseline": f"{baseline.mean():.1%} ({'longer' if direction > 0 else 'shorter'})",
        "lead": paired_difference_ci(correct.mean(0), baseline, prompts),
        "correlation": np.mean([spearmanr(np.ravel(result["scores"]), lengths)[0] for result in results]),
        "minutes": np.mean([result["cpu_seconds"] for result in results]) / 60,
    }


def format_test_row(name: str, model: str, summary: dict[str, Any]) -> list[str]:
    """Format one row of the test table."""
    accuracy = summary["accuracy"]
    lead = summary["lead"]
    return [
        name,
        model,
        summary["pairs"],
        f"**{accuracy.value:.1%}** ({100 * accuracy.low:.1f} to {100 * accuracy.high:.1f})",
        ", ".join(f"{100 * value:.1f}" for value in summary["seeds"]),
        summary["baseline"],
        f"{100 * lead.value:+.1f} ({100 * lead.low:+.1f} to {100 * lead.high:+.1f})",
        f"{summary['correlation']:+.2f}",
        f"{summary['minutes']:.1f}",
    ]


def check_criteria(encoder: dict[str, dict[str, Any]]) -> list[bool]:
    """Return whether each of the `CRITERIA` is met."""
    harmless = encoder["HH harmless"]
    return [
        harmless["accuracy"].value >= 0.68,
        sum(summary["lead"].low > 0 for summary in encoder.values()) >= 2,
        harmless["accuracy"].value >= 0.65 and harmless["minutes"] <= 10,
    ]


def write_page(data: Path, output: Path) -> Path:
    """Fill the study's page with the runs that have finished."""
    rows = []
    encoder = {}
    for name, source in SOURCES.items():
        for stage, model in (("encoder", "MiniLM-L6"), ("decoder", "SmolLM2-135M")):
            results = read_results([get_folder(output, stage, name, seed) for seed in SEEDS])
            if not results:
                continue
            summary = summarize_test(data, source, results)
            rows.append(format_test_row(name, model, summary))
            if stage == "encoder":
                encoder[name] = summary
    head = ["source", "model", "train / test pairs", "accuracy", "by seed", "length baseline", "lead, in points"]
    parts = [table([*head, "Spearman with length", "CPU minutes to train"], rows)]
    outcomes = zip(CRITERIA, check_criteria(encoder), strict=True)
    parts += ["Criteria:", "\n".join(f"- {criterion}: {MET[met]}" for criterion, met in outcomes)]
    parts += [f"Validation loss and accuracy after training on {TUNING_PAIRS} pairs:", render_tuning_table(output)]
    return fill(ROOT / "docs" / "studies" / "reward-models.md", "\n\n".join(parts))


def main() -> None:
    """Run one stage of the study."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("stage", choices=["tune", "encoder", "decoder", "write"])
    parser.add_argument("--output", type=Path, default=ROOT / "runs" / "reward-models")
    options = parser.parse_args()
    if options.stage == "write":
        print(write_page(options.data, options.output))
        return
    if options.stage == "tune":
        for candidate, settings in CANDIDATES.items():
            for name, source in SOURCES.items():
                folder = get_folder(options.output, "tune", candidate, name)
                train_and_score(folder, *read_tuning_split(options.data, source), **ENCODER, **settings)
        print(render_tuning_table(options.output))
        return
    is_encoder = options.stage == "encoder"
    for seed in SEEDS if is_encoder else SEEDS[:1]:
        for name, source in SOURCES.items():
            train = read_pairs(options.data / source.train)
            test = read_pairs(options.data / source.test)
            folder = get_folder(options.output, options.stage, name, seed)
            train_and_score(folder, train, test, seed=seed, **(ENCODER if is_encoder else DECODER))


if __name__ == "__main__":
    main()
