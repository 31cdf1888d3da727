"""Options that several commands share, each declared once."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Sequence
from copy import copy
from inspect import Parameter, Signature, getdoc, signature
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, Literal, get_args, get_type_hints

import typer

from preftune.config import choices


def _columns(text: str) -> dict[str, str]:
    from preftune.data.tables.columns import parse

    return dict(parse(text) or {})


# ---- reading data
Files = Annotated[list[str], typer.Argument(metavar="FILE...", help="Records with responses.", show_default=False)]
Prompts = Annotated[
    list[str], typer.Option(help="Files with the prompts; responses in them are ignored.", show_default=False)
]
Format = Annotated[str, typer.Option("--format", help="Format of the rows, or auto.")]
Columns = Annotated[
    dict[str, str] | None,
    typer.Option(
        "--columns",
        parser=_columns,
        metavar="<str>",
        help="Names of the file's columns: '{prompt: question, completion: reply}'.",
    ),
]
OnError = Annotated[
    choices.OnError,
    typer.Option(
        "--on-error",
        help="Rows that cannot be used: auto drops up to 1% of all rows, stop allows none, skip drops all.",
    ),
]
Limit = Annotated[int | None, typer.Option("--limit", min=1, help="Read at most this many rows.")]
Facts = Annotated[
    str | None,
    typer.Option(
        "--facts",
        help="Folder with your documents, or one of them: what they say about a question stands before it.",
        show_default=False,
    ),
]
System = Annotated[
    choices.SystemTurns,
    typer.Option(
        "--system",
        help="join puts the text of a system turn into the first user turn, if the model's chat template takes none.",
    ),
]

# ---- models and sampling
Model = Annotated[
    str, typer.Argument(metavar="MODEL", help="A folder, a Hub id, a .gguf file, or smollm2.", show_default=False)
]
AnyModel = Annotated[
    str,
    typer.Argument(
        metavar="MODEL", help="A folder, a Hub id, a .gguf file, smollm2, or https://HOST/v1#MODEL.", show_default=False
    ),
]
N = Annotated[int, typer.Option("-n", min=1, help="Responses to each prompt.")]
Temperature = Annotated[float, typer.Option(min=0, help="0 = greedy decoding.")]
TopP = Annotated[float, typer.Option(help="Sample from the most likely tokens with this total probability.")]
MaxNewTokens = Annotated[int, typer.Option(min=1, help="Longest response, in tokens.")]
Tools = Annotated[
    str | None,
    typer.Option(
        help="Tools that the model can call: calculator, python, or your own as file.py:function, separated by commas."
    ),
]
Environment = Annotated[
    str | None, typer.Option(help="What the model talks to over several turns: a class of your own, as file.py:Class.")
]
MaxTurns = Annotated[int, typer.Option(min=1, help="With --tools or --environment: most turns of the model.")]
Seed = Annotated[int, typer.Option(min=0, help="Random seed.")]
Precision = Annotated[choices.Precision, typer.Option(help="auto = bf16 if the hardware supports it.")]
CacheGb = Annotated[float, typer.Option(min=0.001, help="Size of the KV cache in GB.")]
MaxLength = Annotated[int, typer.Option(min=2, help="Longest prompt and response together, in tokens.")]
TokensPerMicrobatch = Annotated[int, typer.Option(min=1, help="Tokens per forward pass. Lower it if memory runs out.")]

# ---- evaluation
Reference = Annotated[str | None, typer.Option()]
EvalFraction = MoreThan = Annotated[float | None, typer.Option(min=0, max=1)]

# ---- results
Output = Annotated[Path, typer.Option(help="Output file: .jsonl or .json, also with .gz.", show_default=False)]
Level = Annotated[float, typer.Option(min=0.5, max=0.999, help="Confidence level of the intervals.")]
Language = Annotated[
    Literal["en", "zh"] | None,
    typer.Option(help="Language of the page. Default: that of the terminal.", show_default=False),
]


def like(
    *functions: Callable[..., Any], without: Sequence[str] = ()
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Give a command the other parameters of Python functions, with their defaults, but `without` some. It gets their values as `**given`.

    An option of this file has the name of its parameter: `TopP` is for `top_p`. Others have the type and the default of their parameter.
    What a function's docstring says of one, as `name: text`, is its help. A parameter that the command has itself takes the default, too.
    """

    def mark(command: Callable[..., None]) -> Callable[..., None]:
        own = {
            name: one
            for name, one in signature(command, eval_str=True).parameters.items()
            if one.kind is not one.VAR_KEYWORD
        }
        made = dict[str, Parameter]()
        for function in functions:
            texts = dict(_TEXT.findall(getdoc(function) or ""))
            for name, one in signature(function).parameters.items():
                if name in own and own[name].default is one.empty and one.default not in (one.empty, None):
                    own[name] = own[name].replace(default=one.default)
                elif name not in (*own, *made, *without) and one.kind is not one.VAR_KEYWORD:
                    made[name] = one.replace(annotation=_option(function, one, texts.get(name)), kind=one.KEYWORD_ONLY)
        needed = [one for one in own.values() if one.default is one.empty]
        rest = [one.replace(kind=one.KEYWORD_ONLY) for one in own.values() if one.default is not one.empty]
        command.__signature__ = Signature([*needed, *made.values(), *rest])  # type: ignore[attr-defined]
        return command

    return mark


_TEXT = re.compile(r"^(\w+): (.+(?:\n  .+)*)", re.MULTILINE)


def _option(function: Callable[..., Any], parameter: Parameter, text: str | None) -> Any:
    shared = globals().get(parameter.name.title().replace("_", ""))
    if shared is None:
        hints = get_type_hints(
            SimpleNamespace(__annotations__={"it": parameter.annotation}), vars(sys.modules[function.__module__])
        )
        kind = str if hints["it"] is Any else Path | None if Path in get_args(hints["it"]) else hints["it"]
        option = typer.Option(
            *[f"--{parameter.name.replace('_', '-')}"] * (kind is bool)
        )  # without a second flag for False
    else:
        kind, option = get_args(shared)
    option = copy(option)
    option.show_default = True
    option.help = re.sub(r"\s+", " ", text) if text else option.help
    return Annotated[kind, option]


def _reading(
    *,
    format: str = "auto",
    columns: Any = None,
    on_error: Any = "auto",
    limit: int | None = None,
    facts: str | None = None,
) -> None: ...


reads_data = like(_reading)
"""Give a command the options of `preftune.read`."""
