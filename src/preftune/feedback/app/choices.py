"""The models that an administrator can choose: the small one, those of earlier runs, and any other by its name."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from pathlib import Path

from fastapi import HTTPException

from preftune.config.model_name import SMALL
from preftune.errors import UserError
from preftune.feedback.jobs.listing import Entry, entries, entry
from preftune.judges.client import address
from preftune.runs.directory import FINAL
from preftune.runs.manifest import RunManifest

_VARIABLE = re.compile(r"[A-Za-z_]\w{0,99}", re.ASCII)


def trained(runs: Path, kind: str = "answers") -> dict[str, Entry]:
    """Finished runs that made a model of this kind, as `kind_of` says it, by name; the newest first."""
    return {one.name: one for one in entries(runs) if one.state == "finished" and kind_of(one.folder) == kind}


def offered(runs: Path) -> dict[str, str]:
    """The models among which a form lets one choose, with what they are called."""
    return {SMALL: SMALL} | {name: one.title for name, one in trained(runs).items()}


def title(runs: Path, name: str) -> str:
    """What people call a model. Those of runs are stored by their folders, as `model-1` or `runs/model-1/final`; others keep their name."""
    try:
        return entry(runs, f"/{name}".rpartition(f"/{runs.name}/")[2].removeprefix("/").removesuffix(f"/{FINAL}")).title
    except UserError:
        return name


def kind_of(folder: Path) -> str:
    """What the model of a run does: it `answers`, it `scores` answers, or it `draws` pictures; empty without a model."""
    if (folder / FINAL / "model_index.json").is_file():
        return "draws"
    config = folder / FINAL / "config.json"
    if not config.is_file():
        return ""
    names = json.loads(config.read_text(encoding="utf-8")).get("architectures") or []
    if any("SequenceClassification" in name for name in names):
        return "scores"
    return "answers" if any("CausalLM" in name or "ConditionalGeneration" in name for name in names) else ""


def run_folder(runs: Path, name: str) -> tuple[Path, RunManifest]:
    """The folder and the manifest of a run with a model, by its name. Nothing outside the folder of the runs can be named."""
    try:
        one = entry(runs, name)
    except UserError:
        raise HTTPException(404, "There is no such run.") from None
    if one.run is None or one.model is None:
        raise HTTPException(404, "This run has not made a model yet.")
    return runs / one.name, one.run


def new_folder(runs: Path, title: str) -> Path:
    """A new folder for a run or another job, named by its title."""
    name = re.sub(r"[^\w.-]+", "-", title.strip()[:60].lower()).strip(".-") or "model"
    number, folder = 1, runs / name
    while True:
        try:
            folder.mkdir(parents=True)
            return folder
        except FileExistsError:
            number += 1
            folder = runs / f"{name}-{number}"


def folder_beside(runs: Path, run: str, work: str) -> Path:
    """Where a job about a run lies: its model is `compared` or `exported`. It is deleted with the run."""
    return runs / f"{work}-{run.replace('/', '-')}"


def chosen_model(runs: Path, form: Mapping[str, str], number: int) -> str:
    """The model that a form names in `model1`, `other1` and `key1`, as commands take it; empty if it names none.

    Raises UserError for one that cannot be there, before anything begins.
    """
    choice, other, variable = (form.get(f"{name}{number}", "").strip() for name in ("model", "other", "key"))
    if choice == SMALL:
        return SMALL
    if choice and choice != "other":
        folder, _ = run_folder(runs, choice)
        return str(folder / FINAL)
    return named_model(other, variable) if choice else ""


def named_model(word: str, variable: str = "") -> str:
    """A folder, a Hub id or an address, as somebody wrote it, checked as far as that goes without loading it."""
    if not word:
        raise UserError(
            "no model is chosen", fix="Choose one, or write a folder or the id of a model on the Hugging Face Hub."
        )
    if "://" in word:
        if variable and not _VARIABLE.fullmatch(variable):
            fix = "Put the key into an environment variable before you start Preftune, and write the name of the variable here."
            raise UserError("this is not the name of an environment variable", fix=fix)
        if variable and variable not in os.environ:
            raise UserError(
                "Preftune was started without this environment variable",
                where=variable,
                fix="Set it, and start Preftune again.",
            )
        full = f"{word.partition(',')[0]},{variable}" if variable else word
        address(full, "the address")
        return full
    if not Path(word).expanduser().exists() and not re.fullmatch(r"[\w.-]+/[\w.-]+", word, re.ASCII):
        raise UserError(
            "there is no such model", where=word, fix="Write a folder, or owner/name of the Hugging Face Hub."
        )
    return word
