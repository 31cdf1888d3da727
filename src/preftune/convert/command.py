"""The `preftune convert` command: migrate a config from another training framework."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from preftune.cli.common.commands import command
from preftune.errors import UserError
from preftune.language import t


@command(
    "preftune convert qwen_dpo.yaml --output dpo.yaml",
    "preftune convert train.sh",
    'preftune convert "trl dpo --model_name_or_path Qwen/Qwen3-0.6B --dataset_name trl-lib/ultrafeedback_binarized"',
)
def convert(
    old: Annotated[
        str,
        typer.Argument(
            metavar="OLD", show_default=False, help="A config, a shell script, a Python script, or a command in quotes."
        ),
    ],
    output: Annotated[
        Path | None, typer.Option(help="File to write. Default: print the config.", show_default=False)
    ] = None,
    method: Annotated[
        str | None, typer.Option(help="Kind of training, if OLD doesn't say: sft, dpo, grpo ...", show_default=False)
    ] = None,
) -> None:
    """Convert a config of TRL, LLaMA-Factory, axolotl, ms-swift, OpenRLHF, verl or PaddleNLP. Nothing in OLD is run."""
    from preftune.cli.common.console import print_result, progress_console
    from preftune.convert import convert_config as run
    from preftune.language import translate_for_terminal

    if output is not None and output.exists():
        raise UserError("this file exists already", where=str(output), fix="Choose another --output, or remove it.")
    result = run(old, method)
    if output is None:
        print_result(result.yaml)
    else:
        output.parent.mkdir(parents=True, exist_ok=True)
        output.write_text(result.yaml, encoding="utf-8")
    console = progress_console()

    def report(line: str) -> None:
        console.print(line, soft_wrap=True, markup=False)

    report(t("A valid config for {method}, from {tool}.", result.method, result.tool))
    if result.left:
        report("Not in it:")
        for reason, names in result.left.items():
            report(f"  {', '.join(names)}: {translate_for_terminal(reason)}")
    if result.missing:
        report(t("Fill in: {keys}", ", ".join(result.missing)))
    if output is not None:
        report(t("Next: preftune check {output}", output))
