"""Check every causal and vision-language architecture against plain transformers and peft.

    python -m tools.conformance                  # all that have no saved result
    python -m tools.conformance qwen3_5 gemma4   # these, again
    python -m tools.conformance --again --page   # all, and write docs/reference/models.md

Exits with 1 if an architecture is silently wrong or crashes.
"""

from __future__ import annotations

import argparse
import gc
import shutil
import sys
import tempfile
import warnings
from functools import partial
from pathlib import Path

import torch
import transformers

from preftune.home import cache_home
from preftune.models.load import locate_model, read_config
from tools.conformance.build import ARCHITECTURES, READS_IMAGES, build_model, save_images
from tools.conformance.checks import check_model
from tools.conformance.isolation import run_isolated
from tools.conformance.results import Result, count_outcomes, read_json


def sweep_architecture(model_type: str, models: Path, results: Path, *, again: bool, rebuild: bool) -> Result:
    """Build and check one architecture, unless its results are saved."""
    folder = models / model_type
    built = {} if rebuild else read_json(folder / "build.json")
    if not built:
        shutil.rmtree(folder, ignore_errors=True)
        built = run_isolated(lambda: {"images": build_model(model_type, folder)}, folder / "build.json")
    if "error" in built:
        return Result(model_type, built, {})
    file = results / f"{model_type}.json"
    is_current = file.is_file() and file.stat().st_mtime > (folder / "build.json").stat().st_mtime
    if is_current and not again:
        return Result(model_type, built, read_json(file))
    has_processor = model_type in READS_IMAGES and not built["images"]
    return Result(model_type, built, run_isolated(partial(check_model, folder, images=has_processor), file))


def check_checkpoint(name: str) -> Result:
    """Run the checks on a real model, from a folder or the Hub."""
    source = locate_model(name)
    with tempfile.TemporaryDirectory() as scratch:
        (Path(scratch) / "model").symlink_to(Path(source.whole).resolve())
        save_images(Path(scratch))
        return Result(name, {}, check_model(Path(scratch), images=read_config(source).model_type in READS_IMAGES))


def _warm_up() -> None:
    """Run one architecture in this process, so that the forks don't repeat the imports that happen on first use."""
    torch.set_num_threads(1)  # OpenMP's threads don't survive a fork
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    warnings.simplefilter("ignore")
    with tempfile.TemporaryDirectory() as scratch:
        build_model("llama", Path(scratch))
        check_model(Path(scratch), images=False)
    gc.freeze()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model_types", nargs="*", help="check only these, whether or not they have a saved result")
    parser.add_argument("--checkpoint", help="check this real model, a folder or Hub id, instead of tiny ones")
    parser.add_argument("--folder", type=Path, default=cache_home() / "conformance" / transformers.__version__)
    parser.add_argument("--label", default="current", help="name of the results, to compare versions of Preftune")
    parser.add_argument("--again", action="store_true", help="ignore saved results")
    parser.add_argument("--rebuild", action="store_true", help="build the tiny models again")
    parser.add_argument("--page", action="store_true", help="write the page of supported models")
    options = parser.parse_args()
    unknown = sorted(set(options.model_types) - set(ARCHITECTURES))
    if unknown:
        parser.error(f"no causal or vision-language model has the type {', '.join(unknown)}")
    if options.page and options.model_types:
        parser.error("the page needs all architectures")

    if options.checkpoint:
        result = check_checkpoint(options.checkpoint)
        print(f"{options.checkpoint}: {result.outcome}", *result.problems, sep="\n    ")
        return int(not result.outcome.startswith("works"))
    _warm_up()
    folders = (options.folder / "models", options.folder / options.label)
    again = options.again or bool(options.model_types)
    results = []
    for model_type in options.model_types or sorted(ARCHITECTURES):
        result = sweep_architecture(model_type, *folders, again=again, rebuild=options.rebuild)
        results.append(result)
        print(f"{model_type}: {result.outcome}", *result.problems, sep="\n    ", flush=True)
    counts = count_outcomes(results)
    print(", ".join(f"{count} {outcome}" for outcome, count in counts.items()))
    if options.page:
        from tools.conformance.page import write_page  # it sweeps the chat templates, which needs TRL

        write_page(results)
    return int(counts["silently wrong"] + counts["crashed"] > 0)


if __name__ == "__main__":
    sys.exit(main())
