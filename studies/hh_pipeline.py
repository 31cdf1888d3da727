"""The RLHF pipeline of `recipes/hh.yml`, on crowd workers' choices in HH harmless.

    python -m studies.hh_pipeline DATA run      split the pairs and run the recipe; the same command resumes
    python -m studies.hh_pipeline DATA write    fill docs/studies/hh-pipeline.md and draw its chart

DATA holds the files named in `studies.human_pairs.SOURCES`.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path

from benchmarks.common import ROOT
from preftune.data import held_out
from studies.human_pairs import SOURCES, read_pairs, shuffle_pairs, write_pairs

# The recipe's settings and the criteria below were committed before the first run. Do not edit the criteria.
CRITERIA = (
    "The judge's test accuracy has a 95% interval above 50%, and is above the length baseline",
    "At least one of DPO, PPO and best-of-N has a length-controlled win rate of 60% or more against SFT, "
    "with a 95% interval above 50%",
    "No policy loses more than 3 points on the general ability test",
)
SOURCE = SOURCES["HH harmless"]


def write_inputs(data: Path, folder: Path) -> dict[str, str]:
    """Split the pairs by prompt between the policies and the judge, and return the files for the recipe's inputs."""
    pairs = shuffle_pairs([*read_pairs(data / SOURCE.train), *read_pairs(data / str(SOURCE.validation))])
    _, judge_examples = held_out.split_with_seed([pair.example for pair in pairs], 0.5, 0)
    judge_places = {example.where for example in judge_examples}
    parts = {
        "pairs": [pair for pair in pairs if pair.example.where not in judge_places],
        "judge_pairs": [pair for pair in pairs if pair.example.where in judge_places],
        "test_pairs": read_pairs(data / SOURCE.test),
    }
    return {name: write_pairs(part, folder / f"{name}.jsonl") for name, part in parts.items()}


def run_recipe(data: Path, output: Path) -> int:
    """Run the recipe on local files, and return its exit code."""
    overrides = [f"--set=inputs.{name}={file}" for name, file in write_inputs(data, output / "inputs").items()]
    command = [sys.executable, "-m", "preftune", "run", str(ROOT / "recipes/hh.yml"), f"--set=output={output}"]
    return subprocess.run([*command, *overrides], check=False).returncode


def main() -> None:
    """Run the pipeline, or write its page."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("stage", choices=["run", "write"])
    parser.add_argument("--output", type=Path, default=ROOT / "runs" / "hh")
    options = parser.parse_args()
    if options.stage == "run":
        raise SystemExit(run_recipe(options.data, options.output))


if __name__ == "__main__":
    main()
