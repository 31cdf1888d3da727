"""Run a study, or write its page.

    python -m studies frontier               run the seeds that have no result yet, and say what is met
    python -m studies frontier --seed 1      only this seed
    python -m studies frontier --write       also write its page in docs/studies

Several names run one study after the other. A study of several minutes that was stopped continues.
"""

from __future__ import annotations

import argparse
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name

import torch

from benchmarks.common import ROOT
from studies.seeds import LongStudy
from studies.study import Study

STUDIES = {
    path.stem: ".".join(path.relative_to(ROOT).with_suffix("").parts)
    for path in sorted((ROOT / "studies").rglob("*.py"))
    if "\nSTUDY = " in path.read_text(encoding="utf-8")
}
"""The module of each study: every file that has a `STUDY`."""
PAGE_WRITERS = {
    "ai_feedback": "studies.ai_feedback_page:write",
    "fine_grained": "studies.steps_page:write_fine_grained",
    "process": "studies.steps_page:write_process",
    "weak_to_strong": "studies.weak_to_strong_page:write",
}
"""Pages written by a separate module. That module imports the study, so the study does not import it."""


def main() -> None:
    """Run seeds one after the other."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("studies", nargs="+", choices=STUDIES, metavar="STUDY", help=", ".join(STUDIES))
    either = parser.add_mutually_exclusive_group()
    either.add_argument("--seed", type=int, help="run only this seed")
    either.add_argument("--write", action="store_true", help="write the page and its figure from the results")
    parser.add_argument("--output", type=Path, default=ROOT / "runs", help="folder of the results")
    options = parser.parse_args()
    torch.set_num_threads(1)
    for name in options.studies:
        study: Study | LongStudy = import_module(STUDIES[name]).STUDY
        results = [
            study.seed(options.output, seed) for seed in (study.seeds if options.seed is None else [options.seed])
        ]
        for words, met in study.criterion(results).items() if options.seed is None else ():
            print(f"{'met' if met else 'not met'}: {words}", flush=True)
        if options.write:
            write_page = study.write or resolve_name(PAGE_WRITERS[name])
            print(write_page(results, ROOT / "docs" / "studies"), flush=True)


if __name__ == "__main__":
    main()
