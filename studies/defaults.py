"""Choose training defaults on the validation splits of three sources of human preferences.

    python -m studies.defaults DATA encoder           learning rate, epochs and head of an encoder reward model
    python -m studies.defaults DATA encoder-epochs    its epochs again, on all training pairs
    python -m studies.defaults DATA decoder           learning rate and head of a decoder reward model
    python -m studies.defaults DATA dpo               DPO's beta
    python -m studies.defaults DATA write             fill docs/studies/defaults.md with what has been run

DATA holds the files named in `studies.human_pairs.SOURCES`. Finished runs are skipped, and an interrupted one resumes.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common import ROOT
from preftune.data import formats
from preftune.models import load
from preftune.statistics import pair_correctness, paired_difference_ci
from studies.human_pairs import (
    SOURCES,
    Pair,
    compute_margins,
    get_folder,
    read_results,
    read_tuning_split,
    score_with_policy,
    train_and_score,
)
from studies.study import table
from studies.study_page import fill


@dataclass(frozen=True)
class Search:
    """Candidate settings for one kind of model. The first candidate is the default from before the study."""

    method: str
    settings: dict[str, Any]
    candidates: dict[str, dict[str, Any]]
    train_pairs: int
    validation_pairs: int | None = None
    only_pairs_that_fit: bool = False


ZERO_HEAD = {"method": {"head_init": "zero"}}
RANDOM_HEAD = {"method": {"head_init": "random"}}
# The design and the rules below were committed before the first decoder or DPO run. Do not edit them.
SEARCHES = {
    "encoder": Search(
        "reward",
        {"model": "sentence-transformers/all-MiniLM-L6-v2", "max_length": 128},
        {
            "lr 1e-4": {"lr": 1e-4, **RANDOM_HEAD},
            "lr 3e-5": {"lr": 3e-5, **RANDOM_HEAD},
            "lr 3e-4": {"lr": 3e-4, **RANDOM_HEAD},
            "lr 1e-4, 2 epochs": {"lr": 1e-4, "epochs": 2, **RANDOM_HEAD},
        },
        train_pairs=320,
    ),
    "decoder": Search(
        "reward",
        {"model": "smollm2", "max_length": 160, "save_every": None},
        {
            "lr 1e-5, random head": {"lr": 1e-5, **RANDOM_HEAD},
            "lr 1e-5, zero head": {"lr": 1e-5, **ZERO_HEAD},
            "lr 1e-4, zero head": {"lr": 1e-4, **ZERO_HEAD},
        },
        train_pairs=224,
        validation_pairs=128,
        only_pairs_that_fit=True,
    ),
    "dpo": Search(
        "dpo",
        {"model": "smollm2", "max_length": 160, "save_every": None, "lora": {"rank": 16}, "lr": 2e-4},
        {"beta 0.1": {"method": {"beta": 0.1}}, "beta 0.5": {"method": {"beta": 0.5}}},
        train_pairs=224,
        validation_pairs=128,
        only_pairs_that_fit=True,
    ),
}
# Added before its own run: the first search preferred two epochs, but used only 320 pairs. The same rule applies.
SEARCHES["encoder-epochs"] = Search(
    "reward",
    SEARCHES["encoder"].settings,
    {"1 epoch": {"lr": 1e-4, "epochs": 1}, "2 epochs": {"lr": 1e-4, "epochs": 2}},
    train_pairs=1500,
)
RULES = (
    "Reward models: the candidate with the lowest validation loss, averaged over the sources, becomes the default",
    "DPO: beta changes only if the 95% interval of its gain in validation accuracy, over all sources, is above 0",
)


def select_pairs(data: Path, source: str, search: Search) -> tuple[list[Pair], list[Pair]]:
    """Return a source's training and validation pairs for a search."""
    train, validation = read_tuning_split(data, SOURCES[source])
    if search.only_pairs_that_fit:
        train = keep_pairs_that_fit(train, search)
        validation = keep_pairs_that_fit(validation, search)
    return train[: search.train_pairs], validation[: search.validation_pairs]


def keep_pairs_that_fit(pairs: Sequence[Pair], search: Search) -> list[Pair]:
    """Return the pairs whose conversations are at most `max_length` tokens long."""
    tokenizer = load.load_tokenizer(load.locate_model(search.settings["model"]))
    kept = []
    for pair in pairs:
        record = tokenizer.encode(pair.example, search.settings["max_length"])
        if not isinstance(record, str) and all(record.finished):
            kept.append(pair)
    return kept


def run_search(data: Path, output: Path, name: str) -> None:
    """Train each candidate on each source."""
    search = SEARCHES[name]
    for source in SOURCES:
        train, validation = select_pairs(data, source, search)
        for candidate, settings in search.candidates.items():
            folder = get_folder(output, name, candidate, source)
            train_and_score(search.method, folder, train, validation, **search.settings, **settings)
        reference_file = get_folder(output, name, "reference", source) / "result.json"
        if search.method == "dpo" and not reference_file.exists():
            reference_file.parent.mkdir(parents=True, exist_ok=True)
            reference_file.write_text(json.dumps({"scores": score_with_policy(search.settings["model"], validation)}))


def read_margins(output: Path, name: str, candidate: str) -> list[np.ndarray]:
    """Return a candidate's reward margins on each source. Those of DPO are its implicit rewards."""
    margins = [*map(compute_margins, read_results([get_folder(output, name, candidate, one) for one in SOURCES]))]
    search = SEARCHES[name]
    if search.method == "reward" or candidate == "reference":
        return margins
    beta = search.candidates[candidate]["method"]["beta"]
    return [beta * (ours - theirs) for ours, theirs in zip(margins, read_margins(output, name, "reference"))]


def is_finished(output: Path, name: str, search: Search) -> bool:
    """Return whether every candidate of a search has run on every source."""
    return all(len(read_margins(output, name, candidate)) == len(SOURCES) for candidate in search.candidates)


def render_search(data: Path, output: Path, name: str) -> str:
    """Tabulate each finished candidate's validation loss and accuracy, and its gain over the first candidate."""
    search = SEARCHES[name]
    splits = {source: select_pairs(data, source, search) for source in SOURCES}
    prompts = [formats.prompt_key(pair.example) for _, validation in splits.values() for pair in validation]
    rows = []
    first = None
    for candidate in search.candidates:
        margins = read_margins(output, name, candidate)
        if len(margins) < len(SOURCES):
            continue
        losses = [np.logaddexp(0, -margin).mean() for margin in margins]
        cells = [f"{loss:.3f}, {pair_correctness(m).mean():.0%}" for loss, m in zip(losses, margins, strict=True)]
        correct = pair_correctness(np.concatenate(margins))
        if first is None:
            first = correct
            gain = ""
        else:
            difference = paired_difference_ci(correct, first, prompts)
            gain = f"{100 * difference.value:+.1f} ({100 * difference.low:+.1f} to {100 * difference.high:+.1f})"
        rows.append([candidate, *cells, f"{np.mean(losses):.3f}", gain])
    sources = [f"{source} ({len(train)} / {len(validation)})" for source, (train, validation) in splits.items()]
    return table([name, *sources, "mean loss", "gain in accuracy, in points"], rows)


def main() -> None:
    """Run one search, or write the page."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("stage", choices=[*SEARCHES, "write"])
    parser.add_argument("--output", type=Path, default=ROOT / "runs" / "defaults")
    options = parser.parse_args()
    if options.stage == "write":
        finished = [name for name, search in SEARCHES.items() if is_finished(options.output, name, search)]
        tables = [render_search(options.data, options.output, name) for name in finished]
        print(fill(ROOT / "docs" / "studies" / "defaults.md", "\n\n".join(tables)))
        return
    run_search(options.data, options.output, options.stage)
    print(render_search(options.data, options.output, options.stage))


if __name__ == "__main__":
    main()
