"""The command `preftune sample`: generate responses to prompts, with the local engine or vLLM."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from preftune.api.sampling import converse, sample
from preftune.cli.common import options
from preftune.cli.common.commands import command
from preftune.config.missing import check_paths_exist
from preftune.errors import UserError
from preftune.language import t

if TYPE_CHECKING:
    from preftune.config.rollout import VllmConfig


@command(
    "preftune sample smollm2 --prompts sample:hh_pairs -n 4 --output samples.jsonl",
    "preftune sample runs/sft/final --prompts prompts.jsonl -n 8 --temperature 0.7 --output samples.jsonl",
)
@options.add_options_from(sample, converse, without=["vllm", "tokenizer"])
def sample_command(
    model: options.AnyModel,
    prompts: options.Prompts,
    output: options.Output,
    logits: Annotated[
        str | None, typer.Option(help="A custom function, file.py:function, that changes the logits.")
    ] = None,
    stop: Annotated[
        list[str] | None, typer.Option(help="A text that ends a response and is removed from it; can be repeated.")
    ] = None,
    tools: options.Tools = None,
    engine: Annotated[Literal["local", "vllm"], typer.Option(help="local, or vllm to start a vLLM server.")] = "local",
    vllm_python: Annotated[str | None, typer.Option(help="Python that has vLLM installed, if not this one.")] = None,
    vllm_url: Annotated[
        list[str] | None, typer.Option(help="A running vLLM server that serves MODEL; can be repeated.")
    ] = None,
    vllm_remote: Annotated[bool, typer.Option(help="Allow --vllm-url on other machines, without encryption.")] = False,
    vllm_argument: Annotated[
        list[str] | None, typer.Option(help="An argument for `vllm serve`; can be repeated.")
    ] = None,
    **given: Any,
) -> None:
    """Sample N responses to each prompt and save them with their log-probabilities. A stopped command continues."""
    check_paths_exist(model=model, data=prompts)
    server = _build_vllm_config(engine, vllm_python, vllm_url, vllm_remote, vllm_argument)
    from preftune.cli.common.console import progress_console

    converse(
        model,
        prompts,
        tools=options.split_tools(tools),
        stop=stop or (),
        logits=logits,
        output=output,
        vllm=server,
        **given,
    )
    progress_console().print(f"[bold]{output}[/bold]", soft_wrap=True)


def _build_vllm_config(
    engine: str, python: str | None, urls: list[str] | None, remote: bool, arguments: list[str] | None
) -> VllmConfig | None:
    """Return the vLLM server's config, or None for the local engine."""
    from preftune.config import file as configfile
    from preftune.config.rollout import VllmConfig

    settings = {"python": python, "urls": urls or [], "remote": remote, "arguments": arguments or []}
    if engine == "vllm":
        return configfile.load_config(VllmConfig, None, base=settings)
    for name, value in settings.items():
        if value:
            flag = f"--vllm-{name.rstrip('s')}"
            raise UserError(t("{word} has no effect without --engine vllm", flag), where=flag)
    return None
