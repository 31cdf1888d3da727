"""`preftune sample`, `preftune.sample` and `preftune.converse`: responses of a model to the prompts of a file, as records."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from preftune.cli import options
from preftune.cli.api.data import Data, Records, dataset
from preftune.cli.commands import command
from preftune.config.choices import Precision, SystemTurns
from preftune.config.missing import must_exist
from preftune.data import formats
from preftune.errors import UserError
from preftune.language import t

if TYPE_CHECKING:
    from preftune.cli.api.models import Model, Policy
    from preftune.config.rollout import VllmConfig
    from preftune.data.packing.chat import ChatTokenizer
    from preftune.sampling.draw import Sampler
    from preftune.training.environments.environment import Environment

AT_ONCE = 256
"""Conversations that `sample` holds at the same time. They are saved when they end."""


def sample(
    model: Model | Policy,
    prompts: Data,
    *,
    n: int = 8,
    temperature: float = 1.0,
    top_p: float = 1.0,
    top_k: int = 0,
    min_p: float = 0.0,
    repetition_penalty: float = 1.0,
    max_new_tokens: int = 256,
    stop: Sequence[str] = (),
    logits: str | Callable[..., Any] | None = None,
    seed: int = 0,
    output: str | Path | None = None,
    precision: Precision = "auto",
    cache_gb: float = 2.0,
    vllm: VllmConfig | None = None,
    system: SystemTurns = "keep",
    format: str = "auto",
    columns: formats.Columns | None = None,
    on_error: formats.OnError = "auto",
    limit: int | None = None,
    facts: str | Path | None = None,
) -> Records:
    """Sample `n` responses to each prompt, as `preftune sample` does. The model can also be behind an API: "https://HOST/v1#MODEL".

    With `output`, a .jsonl file, every response is saved at once, and the same call continues after a stop. Without it, nothing is kept on
    disk. `preftune sample --help` explains the settings of vLLM.

    top_k: Sample from this many most likely tokens; 0 = off.
    min_p: Drop tokens below this share of the most likely token's probability.
    repetition_penalty: Divide the logits of tokens that occurred before; 1 = off.
    logits: A function of your own, file.py:function, that changes the logits before a token is drawn.
    """
    import os
    from contextlib import ExitStack

    from preftune.cli.api.errors import explained
    from preftune.cli.api.models import Policy
    from preftune.cli.api.remote import ask
    from preftune.models import load
    from preftune.runs.console import progress_console
    from preftune.runs.device import compute_dtype, find_device
    from preftune.runs.distributed import require_one_process
    from preftune.runs.own_code import file_hash
    from preftune.runs.signals import GracefulStop
    from preftune.sampling.draw import sample_to_file
    from preftune.sampling.journal import results_in
    from preftune.sampling.responder import Responder
    from preftune.sampling.sampling import Sampling
    from preftune.sampling.vllm import require_temperature
    from preftune.training.environments.conversations import Conversations

    require_one_process("preftune sample")
    model, world = (model.model, model.environment) if isinstance(model, _WithEnvironment) else (model, None)
    sampling = Sampling(
        max_new_tokens, temperature, top_p, top_k, min_p, repetition_penalty, tuple(stop), _named(logits, vllm)
    )
    console = progress_console()
    with explained(), results_in(output) as path, ExitStack() as stack:
        if vllm is not None:
            require_temperature(temperature)
        every_row = world is not None and world.reads_rows
        how: dict[str, Any] = {
            "format": format,
            "columns": columns,
            "on_error": on_error,
            "limit": limit,
            "facts": facts,
        }
        found = dataset(prompts, prompts=True, every_row=every_row, images=world is None or vllm is None, **how)
        console.print(
            t("{n} prompts read as {format}, {responses} responses each", len(found.examples), found.format, n),
            soft_wrap=True,
        )
        if isinstance(model, str) and "://" in model:
            if sampling != Sampling(max_new_tokens, temperature) or vllm is not None or world is not None:
                raise UserError(
                    "a model behind an API takes no other settings than temperature and max_new_tokens",
                    where="sampling",
                )
            answered = ask(
                model,
                found.examples,
                path,
                n=n,
                temperature=temperature,
                max_new_tokens=max_new_tokens,
                seed=seed,
                precision=precision,
            )
            return Records(tuple(answered), dropped=found.dropped)
        signals = stack.enter_context(GracefulStop())
        if isinstance(model, Policy):
            responder = (model.join_system() if system == "join" else model).responder
        else:
            device = find_device()
            compute = compute_dtype(precision, device)
            responder = stack.enter_context(
                Responder(
                    os.fspath(model),
                    compute=compute,
                    device=device,
                    cache_gb=cache_gb,
                    console=console,
                    vllm=vllm,
                    system=system,
                )
            )
        usable, refused = responder.tokenizer.readable(found.examples, on_error)
        for notice in (*refused, *responder.tokenizer.about_prompts(usable)):
            console.print(notice, soft_wrap=True, markup=False)
        known: dict[str, Any] = {"model": load.fingerprint(responder.source), "precision": str(responder.compute)}
        known |= {"engine": "vllm"} if vllm else {}
        known |= {"code_of_logits": file_hash(sampling.logits[0])} if sampling.logits else {}
        known |= {"system": responder.system} if responder.system == "join" else {}
        if world is not None:
            world.require_readable_calls(responder.tokenizer.template)
            usable = world.with_tools(usable)
            known |= {"tools": [*world.functions], "code": world.code, "max_turns": world.limits.turns}

        def open_sampler() -> tuple[Sampler, ChatTokenizer]:
            sampler, tokenizer = responder.open()
            return sampler if world is None else Conversations(
                sampler, tokenizer, world, usable, together=AT_ONCE
            ), tokenizer

        examples = sample_to_file(
            path,
            usable,
            n,
            sampling,
            seed,
            facts=known,
            source=responder.model,
            open_sampler=open_sampler,
            console=console,
            stop=signals,
        )
        if not isinstance(model, Policy):
            responder.compare()
    return Records(tuple(examples), dropped=found.dropped)


def _named(logits: str | Callable[..., Any] | None, vllm: object) -> tuple[str, dict[str, Any]] | None:
    """The user's own function for the logits, as `Sampling` names it. Raises UserError if it cannot be called."""
    from preftune.config.rollout import NO_OWN_LOGITS
    from preftune.runs.own_code import give, load

    if logits is None:
        return None
    if vllm is not None:
        raise UserError(NO_OWN_LOGITS, where="logits")
    word = logits if isinstance(logits, str) else give(logits)
    load(word, "function")
    return word, {}


@dataclass(frozen=True)
class _WithEnvironment:
    """A model that `sample` lets use tools, or talk to an environment."""

    model: Model | Policy
    environment: Environment | None


def converse(
    model: Model | Policy,
    prompts: Data,
    *,
    tools: Sequence[str | Callable[..., Any]] = (),
    environment: str | Callable[[], Any] | Mapping[str, Callable[[], Any]] | None = None,
    max_turns: int = 8,
    **options: Any,
) -> Records:
    """`sample` for conversations with `tools` or an `environment`, as in `preftune.train`; `options` are the other arguments of `sample`.

    The turns before the last answer are in the record's prompt, and its score is the environment's reward.
    """
    from preftune.cli.api.errors import explained
    from preftune.runs.own_code import give
    from preftune.training.environments.environment import Environment, Limits

    words: list[str] = []
    for thing in (*tools, *([] if environment is None else [environment])):
        words.append(thing if isinstance(thing, str) else give(thing, words))
    with explained():
        opened = Environment.open(None if environment is None else words.pop(), words, Limits(max_turns))
    return sample(_WithEnvironment(model, opened), prompts, **options)  # type: ignore[arg-type]  # for this function alone


@command(
    "preftune sample smollm2 --prompts sample:hh_pairs -n 4 --output samples.jsonl",
    "preftune sample runs/sft/final --prompts prompts.jsonl -n 8 --temperature 0.7 --output samples.jsonl",
)
@options.like(sample, converse, without=["vllm"])
def sample_command(
    model: options.AnyModel,
    prompts: options.Prompts,
    output: options.Output,
    logits: Annotated[
        str | None, typer.Option(help="A function of your own, file.py:function, that changes the logits.")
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
    """Sample N responses to each prompt and write them as records with log-probabilities. A stopped command continues."""
    must_exist(model=model, data=prompts)
    server = _vllm(engine, vllm_python, vllm_url, vllm_remote, vllm_argument)
    from preftune.cli.console import progress_console

    converse(
        model,
        prompts,
        tools=tools.split(",") if tools else (),
        stop=stop or (),
        logits=logits,
        output=output,
        vllm=server,
        **given,
    )
    progress_console().print(f"[bold]{output}[/bold]", soft_wrap=True)


def _vllm(
    engine: str, python: str | None, urls: list[str] | None, remote: bool, arguments: list[str] | None
) -> VllmConfig | None:
    """The server's settings, or None for the local engine."""
    from preftune.config import file as configfile
    from preftune.config.rollout import VllmConfig

    given = {"python": python, "urls": urls or [], "remote": remote, "arguments": arguments or []}
    if engine == "vllm":
        return configfile.load(VllmConfig, None, base=given)
    for name, value in given.items():
        if value:
            word = f"--vllm-{name.rstrip('s')}"
            raise UserError(t("{word} has no effect without --engine vllm", word), where=word)
    return None
