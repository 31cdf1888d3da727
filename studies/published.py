"""Runs published annotations through the user-facing commands, for the tables of docs/studies/published-judgements.md.

    python -m studies.published PANDALM ALPACA_EVAL

PANDALM is a folder with `testset.jsonl` and the verdicts `judge_gpt35.jsonl` and `judge_pandalm7b.jsonl` of PandaLM
(2306.05087). ALPACA_EVAL is a file with annotations of AlpacaEval (2305.14387), where each row compares `generator_2`
with the same reference model.
"""

from __future__ import annotations

import argparse
import csv
import json
import tempfile
from collections import defaultdict
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path
from typing import Any

from preftune.cli.main import run
from preftune.data.formats.files import resolve_sources

JUDGES = {"judge_gpt35.jsonl": ("GPT-3.5", "gpt_result"), "judge_pandalm7b.jsonl": ("PandaLM-7B", "pandalm_result")}
CHOICE = {"1": "a", "2": "b", "0": "tie", "Tie": "tie"}


def rows(path: Path) -> list[dict[str, Any]]:
    """Return the rows of a JSON Lines file, also with .gz."""
    parsed = [row for file in resolve_sources([str(path)]) for _, row in file.rows()]
    return [row for row in parsed if isinstance(row, dict)]


def report(*files: Path) -> dict[str, Any]:
    """Run `preftune feedback report` on the imported files."""
    with tempfile.TemporaryDirectory() as project:
        for file in files:
            assert run(["feedback", "import", str(file), "--project", project, "--name", "published"]) == 0
        with redirect_stdout(StringIO()) as printed:
            assert run(["feedback", "report", project, "--json"]) == 0
    return dict(json.loads(printed.getvalue()))


def judges(folder: Path, output: Path) -> Path:
    """Write the judges' verdicts as a table in which each judge is an annotator."""
    given = {row["idx"]: row for row in rows(folder / "testset.jsonl")}
    with output.open("w", newline="") as file:
        table = csv.writer(file)
        table.writerow(["prompt", "response_a", "response_b", "model_a", "model_b", "annotator", "choice"])
        for name, (judge, column) in JUDGES.items():
            for said in rows(folder / name):
                row, choice = given[said["idx"]], CHOICE.get(str(said[column]))
                answers = [row["response1"], row["response2"]]
                if choice and all(isinstance(text, str) and text.strip() for text in answers):
                    prompt = "\n".join(filter(None, (row["instruction"], row["input"])))
                    table.writerow([prompt, *answers, *row["cmp_key"].split("_"), judge, choice])
    return output


def pandalm(folder: Path) -> str:
    """Report inter-annotator agreement for people and judges."""
    with tempfile.TemporaryDirectory() as scratch:
        people = report(folder / "testset.jsonl")
        everyone = report(folder / "testset.jsonl", judges(folder, Path(scratch) / "judges.csv"))
    (agreed,) = people["agreements"]
    alpha = f"{agreed['alpha']:.2f} ({agreed['low']:.2f} to {agreed['high']:.2f})"
    lines = [
        f"Krippendorff's alpha of the three people: {alpha}\n",
        "| annotator | judgements | reliability |",
        "| --- | --- | --- |",
    ]
    lines += [f"| {one['name']} | {one['judgements']} | {one['reliability']:.2f} |" for one in everyone["annotators"]]
    return "\n".join(lines) + "\n"


def alpaca_eval(file: Path) -> str:
    """Compare the ladder with each model's win rate in the file."""
    won = defaultdict[str, list[float]](list)
    for row in rows(file):
        if row["preference"] is not None:
            won[row["generator_2"]].append({0: 0.5, 1.5: 0.5, 1: 0.0, 2: 1.0}[float(row["preference"])])
    lines = ["| model | rank | Elo points | 95% interval | wins in the file |", "| --- | --- | --- | --- | --- |"]
    for one in report(file)["ladder"]["ratings"]:
        outcomes = won.get(one["model"])
        share = f"{sum(outcomes) / len(outcomes):.1%}" if outcomes else "(reference)"
        rank = f"{one['best_rank']}"
        if one["best_rank"] != one["worst_rank"]:
            rank += f" to {one['worst_rank']}"
        lines.append(
            f"| {one['model']} | {rank} | {one['points']:.0f} | {one['low']:.0f} to {one['high']:.0f} | {share} |"
        )
    return "\n".join(lines) + "\n"


def main() -> None:
    """Print both tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("pandalm", type=Path)
    parser.add_argument("alpaca_eval", type=Path)
    options = parser.parse_args()
    print(pandalm(options.pandalm))
    print(alpaca_eval(options.alpaca_eval))


if __name__ == "__main__":
    main()
