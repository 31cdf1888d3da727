"""The `preftune export` command and the `preftune.export` function."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from preftune.cli.common import options
from preftune.cli.common.commands import command
from preftune.config.choices import ExportFormat
from preftune.config.missing import check_paths_exist

if TYPE_CHECKING:
    from preftune.exporting.forms import Exported

_MODEL_HELP = "A run, or any model: a folder, a Hub id, a .gguf file, or smollm2."


def export(
    model: str | Path,
    output: str | Path,
    *,
    to: ExportFormat = "gguf",
    quantize: str = "f16",
    facts: str | Path | None = None,
) -> Exported:
    """Write the model of a run, or any other one, to the folder `output`, as `preftune export` does.

    Raises UserError for a model without such a form.

    to: gguf: one file for Ollama, LM Studio and llama.cpp. merged: a Hugging Face folder with the adapter in its
      weights. adapter: the LoRA adapter alone.
    facts: Folder with your documents, or one of them. They are added to the chat template, so that they precede
      each conversation.
    quantize: Type of the weights in a GGUF file: f16 as trained, q8_0 half the size, q4_k_m a third; or any other
      one of llama.cpp.
    """
    from preftune.api.errors import translate_errors
    from preftune.exporting.forms import export_model

    with translate_errors():
        return export_model(model, Path(output), to, quantize.lower(), facts)


@command(
    "preftune export runs/dpo --output my-model",
    "preftune export runs/dpo --quantize q8_0 --output my-model",
    "preftune export runs/dpo --facts price-list.xlsx --output my-model",
    "preftune export runs/dpo --to adapter --output my-adapter",
)
@options.add_options_from(export)
def export_command(
    model: Annotated[str, typer.Argument(metavar="RUN", help=_MODEL_HELP, show_default=False)],
    output: Annotated[Path, typer.Option(help="Folder to write to.", show_default=False)],
    **given: Any,
) -> None:
    """Export a trained model: as a GGUF file for Ollama and LM Studio, as a merged folder, or as its adapter."""
    check_paths_exist(model=model)
    from preftune.cli.common.console import print_result

    exported = export(model, output, **given)
    print_result(str(exported.path))
    if exported.left:
        print_result(exported.left)
