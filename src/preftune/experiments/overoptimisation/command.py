"""The `preftune overoptimisation` command: find the point where optimising a reward model stops helping."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from preftune.cli.common.commands import command
from preftune.errors import UserError
from preftune.language import t


@command("preftune overoptimisation runs/grpo")
def overoptimisation(
    source: Annotated[
        str, typer.Argument(metavar="RUN|FILE", help="Folder of an online run, or scored samples.", show_default=False)
    ],
    gold: Annotated[
        str | None,
        typer.Option(
            help=(
                "For a run: a better judge, which scores answers of every checkpoint. "
                "Without it the scores of the run's own `gold` judge are used. For samples: "
                "name of the better judge's score."
            ),
            show_default=False,
        ),
    ] = None,
    beside: Annotated[
        list[Path] | None,
        typer.Option(
            help=(
                "With --gold JUDGE: another run from the same start, such as one of dpo, in the same charts. "
                "Can be repeated."
            ),
            show_default=False,
        ),
    ] = None,
    proxy: Annotated[str, typer.Option(help="For samples: name of the score that is optimised.")] = "proxy",
    prompts: Annotated[
        int, typer.Option(min=2, help="With --gold JUDGE: prompts that each checkpoint answers, held out if possible.")
    ] = 64,
    n: Annotated[int, typer.Option("-n", min=1, help="With --gold JUDGE: answers to each prompt.")] = 4,
    best: Annotated[
        Path | None,
        typer.Option(
            help="With --gold JUDGE: write the model of the best checkpoint to this new folder.", show_default=False
        ),
    ] = None,
    output: Annotated[
        Path | None,
        typer.Option(help="Page to write. Default: overoptimisation.html in the run's folder.", show_default=False),
    ] = None,
) -> None:
    """Compare the score that was optimised with a gold score, and find the checkpoint to take (arXiv 2210.10760)."""
    import json
    from dataclasses import asdict

    from preftune.cli.common.console import print_result, progress_console
    from preftune.data import formats
    from preftune.evaluation.reports.page import save_page
    from preftune.experiments.overoptimisation.curves import (
        GoldCurve,
        build_best_of_n_curve,
        build_curve_from_metrics,
        build_curve_from_run,
        compare_at_equal_kl,
        curve_to_dict,
        describe_curve,
        fit_scaling_law,
    )
    from preftune.experiments.overoptimisation.page import render_page
    from preftune.statistics import replace_non_finite
    from preftune.utils.durable import write_atomically

    folder = Path(source)
    others: dict[str, GoldCurve] = {}
    is_run = folder.is_dir() and (folder / "run.json").exists()
    _validate_options(beside, best, has_run_and_judge=is_run and gold is not None)
    if is_run and gold is not None:
        from preftune.experiments.overoptimisation.checkpoints import INITIAL_STEP, CheckpointEvaluator

        checkpoints = CheckpointEvaluator(folder, gold, n=n)
        for other in beside or ():
            checkpoints.require_alike(other)
        rows = checkpoints.evaluate(progress_console(), prompts)
        curve = build_curve_from_metrics(rows)
        others = {
            other.name: build_curve_from_metrics([rows[0], *checkpoints.evaluate(progress_console(), prompts, other)])
            for other in beside or ()
        }
    elif is_run:
        curve = build_curve_from_run(folder)
    else:
        curve = build_best_of_n_curve(formats.read(source).examples, proxy, gold or "gold")
    fitted = fit_scaling_law(curve)
    default_folder = folder if is_run else Path()
    path = output or default_folder / "overoptimisation.html"
    save_page(path, render_page(curve, fitted, folder.name, others))
    results = {"form": curve.form, "fit": fitted and asdict(fitted), **curve_to_dict(curve)}
    if others:
        results["beside"] = {name: curve_to_dict(other) for name, other in others.items()}
    write_atomically(path.with_suffix(".json"), json.dumps(replace_non_finite(results), indent=1).encode())
    print_result(describe_curve(curve, fitted))
    for name, other_curve in others.items():
        print_result(compare_at_equal_kl(folder.name, curve, name, other_curve))
    if best is not None:
        step = int(curve.steps[curve.best])
        if step == INITIAL_STEP:
            print_result(
                t("No checkpoint is better than the model that training started from, so nothing is written to --best.")
            )
        else:
            checkpoints.save(step, best)
            print_result(t("Model of step {step}: {best}", step, best))
    print_result(str(path))


def _validate_options(beside: list[Path] | None, best: Path | None, *, has_run_and_judge: bool) -> None:
    if beside and not has_run_and_judge:
        raise UserError("--beside needs a run and --gold JUDGE", where=str(beside[0]))
    if best is None:
        return
    if best.exists():
        raise UserError("this folder exists already", where=str(best))
    if not has_run_and_judge:
        raise UserError("--best needs a run and --gold JUDGE", where=str(best))
