"""`preftune train METHOD --help`: the settings that matter for a method."""

from __future__ import annotations

from typing import Any

from typer.core import TyperCommand

from preftune.cli.common.arguments import parse_arguments
from preftune.errors import UserError
from preftune.language import t, use_language

MAIN_SETTINGS = (
    "model",
    "data",
    "output",
    "eval_fraction",
    "epochs",
    "prompts_per_step",
    "tokens_per_microbatch",
    "max_length",
    "lr",
    "lora",
    "judge",
    "rounds",
    "rollout.n",
    "rollout.prompts",
    "rollout.max_new_tokens",
    "method.beta",
    "method.kl",
    "method.clip",
    "method.passes",
)
"""Settings that most runs set. The help lists them together with the method's specific ones."""


class MethodHelpCommand(TyperCommand):
    """A training command for which `METHOD --help` shows the main settings of that method."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        words = [word for word in args if word not in ("-h", "--help")]
        if len(words) < len(args) and words:
            try:
                name = parse_arguments(words)[0]
            except UserError:
                return super().parse_args(ctx, args)
            print_method_help(name)
            ctx.exit()
        return super().parse_args(ctx, args)


def print_method_help(name: str) -> None:
    """Print a method's summary and its main settings."""
    from rich.cells import cell_len, set_cell_size

    from preftune.cli.common.console import print_result
    from preftune.config.schema import iter_settings
    from preftune.methods import find_method

    method = find_method(name)
    specific = [f"method.{key}" for key in method.options.__annotations__]
    rows = [row for row in iter_settings(method.config) if row.key in (*specific, *MAIN_SETTINGS)]
    placeholders = {"model": "smollm2", "data": "FILE", "output": f"runs/{name}", "judge": "REWARD_MODEL"}
    example = " ".join(f"{row.key}={placeholders[row.key]}" for row in rows if row.required)
    with use_language():
        defaults = [t("required") if row.required else row.default for row in rows]
        key_width = max(cell_len(row.key) for row in rows)
        default_width = max(map(cell_len, defaults))
        lines = [
            f"  {set_cell_size(row.key, key_width)}  {set_cell_size(default, default_width)}  {row.brief}"
            for row, default in zip(rows, defaults, strict=True)
        ]
        print_result(t("{title}: {summary}.", t(method.title), t(method.summary)))
        print_result(
            t("Each record needs {needs}.\n\nSettings that matter most, with their defaults:", t(method.needs))
        )
        print_result("\n".join(lines))
        print_result(t("\nExample:       {command}", f"preftune train {name} {example}"))
        print_result(t("All settings:  {command}", f"preftune config {name}"))
        print_result(t("Flags do the same: --lr 1e-5 is lr=1e-5."))
