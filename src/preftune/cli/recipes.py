"""The command `preftune recipes`: copy the example configs into a folder, for installations without a clone."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Annotated

import typer

import preftune
from preftune.cli.common.commands import command
from preftune.errors import UserError
from preftune.language import t


@command("preftune recipes", "preftune recipes my-recipes")
def recipes(folder: Annotated[Path, typer.Argument(metavar="FOLDER", help="A new folder.")] = Path("recipes")) -> None:
    """Write the recipes into a new folder: ready-to-run config files, and principles for `preftune revise`."""
    from preftune.cli.common.console import print_result

    if folder.exists():
        raise UserError("this exists already", where=str(folder), fix="Name a new folder: preftune recipes FOLDER")
    shutil.copytree(_find_recipes_folder(), folder, ignore=shutil.ignore_patterns("__pycache__"))
    count = len(list(folder.iterdir()))
    print_result(t("{folder} has {n} files. Try one: preftune train {file}", folder, count, folder / "sft.yaml"))


def _find_recipes_folder() -> Path:
    """Return the recipes folder: inside the package in a wheel, next to `src` in a clone."""
    package = Path(preftune.__file__).parent
    inside = package / "recipes"
    return inside if inside.is_dir() else package.parents[1] / "recipes"
