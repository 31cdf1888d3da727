"""Model selection in forms: the small default model, the models of earlier runs, or any model by name."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from pathlib import Path

from fastapi import HTTPException

from preftune.config.model_name import SMALL_MODEL
from preftune.errors import UserError
from preftune.judges.client import parse_endpoint_url
from preftune.launch.listing import RunEntry, find_run_entry, list_run_entries
from preftune.runs.directory import FINAL
from preftune.runs.manifest import RunManifest

_ENV_VARIABLE_NAME = re.compile(r"[A-Za-z_]\w{0,99}", re.ASCII)


def list_trained_models(runs: Path, kind: str = "answers") -> dict[str, RunEntry]:
    """Return the finished runs with a model of this kind (see `detect_model_kind`), by name, newest first."""
    return {
        run.name: run
        for run in list_run_entries(runs)
        if run.state == "finished" and detect_model_kind(run.folder) == kind
    }


def list_model_choices(runs: Path) -> dict[str, str]:
    """Return the models that a form offers, mapped to their titles."""
    return {SMALL_MODEL: SMALL_MODEL} | {name: run.title for name, run in list_trained_models(runs).items()}


def model_title(runs: Path, name: str) -> str:
    """Return the display name of a model.

    The model of a run is stored by its folder, as `model-1` or `runs/model-1/final`. Other models keep their name.
    """
    relative_path = f"/{name}".rpartition(f"/{runs.name}/")[2]
    run_name = relative_path.removeprefix("/").removesuffix(f"/{FINAL}")
    try:
        return find_run_entry(runs, run_name).title
    except UserError:
        return name


def detect_model_kind(folder: Path) -> str:
    """Return the kind of a run's model.

    This is `answers` for a language model, `scores` for a reward model, `draws` for a diffusion model, and an empty
    string if there is no model.
    """
    if (folder / FINAL / "model_index.json").is_file():
        return "draws"
    config = folder / FINAL / "config.json"
    if not config.is_file():
        return ""
    names = json.loads(config.read_text(encoding="utf-8")).get("architectures") or []
    if any("SequenceClassification" in name for name in names):
        return "scores"
    if any("CausalLM" in name or "ConditionalGeneration" in name for name in names):
        return "answers"
    return ""


def require_run_with_model(runs: Path, name: str) -> tuple[Path, RunManifest]:
    """Return the folder and manifest of a run that has a model. `name` cannot refer to anything outside `runs`."""
    try:
        run_entry = find_run_entry(runs, name)
    except UserError:
        raise HTTPException(404, "There is no such run.") from None
    if run_entry.run is None or run_entry.model is None:
        raise HTTPException(404, "This run has not made a model yet.")
    return runs / run_entry.name, run_entry.run


def locate_chat_model(runs: Path, name: str) -> str:
    """Return the absolute path of a run's model. Raises UserError unless it is a language model."""
    folder, _ = require_run_with_model(runs, name)
    if detect_model_kind(folder) != "answers":
        raise UserError("this model scores answers and writes none", where=name)
    return str((folder / FINAL).resolve())


def create_unique_folder(runs: Path, title: str) -> Path:
    """Create a folder for a run or another job, named after its title and numbered if that name is taken."""
    name = re.sub(r"[^\w.-]+", "-", title.strip()[:60].lower()).strip(".-") or "model"
    number = 1
    folder = runs / name
    while True:
        try:
            folder.mkdir(parents=True)
            return folder
        except FileExistsError:
            number += 1
            folder = runs / f"{name}-{number}"


def companion_job_folder(runs: Path, run: str, work: str) -> Path:
    """Return the folder of a job on a run's model. `work` is `compared` or `exported`. It is deleted with the run."""
    return runs / f"{work}-{run.replace('/', '-')}"


def parse_model_choice(runs: Path, form: Mapping[str, str], number: int) -> str:
    """Return the model that the fields `modelN`, `otherN` and `keyN` select, as a command argument, or an empty string.

    Raises UserError for a model that cannot exist, so that no job is started for it.
    """
    choice, other, variable = (form.get(f"{name}{number}", "").strip() for name in ("model", "other", "key"))
    if not choice:
        return ""
    if choice == SMALL_MODEL:
        return SMALL_MODEL
    if choice == "other":
        return validate_model_name(other, variable)
    folder, _ = require_run_with_model(runs, choice)
    return str(folder / FINAL)


def validate_model_name(word: str, variable: str = "") -> str:
    """Validate a folder, Hub id or endpoint URL without loading the model, and return it as a command argument."""
    if not word:
        raise UserError(
            "no model is chosen", fix="Choose one, or write a folder or the id of a model on the Hugging Face Hub."
        )
    if "://" in word:
        if variable and not _ENV_VARIABLE_NAME.fullmatch(variable):
            fix = (
                "Put the key into an environment variable before you start Preftune, "
                "and write the name of the variable here."
            )
            raise UserError("this is not the name of an environment variable", fix=fix)
        if variable and variable not in os.environ:
            raise UserError(
                "Preftune was started without this environment variable",
                where=variable,
                fix="Set it, and start Preftune again.",
            )
        endpoint = f"{word.partition(',')[0]},{variable}" if variable else word
        parse_endpoint_url(endpoint, "the address")
        return endpoint
    if not Path(word).expanduser().exists() and not re.fullmatch(r"[\w.-]+/[\w.-]+", word, re.ASCII):
        raise UserError(
            "there is no such model", where=word, fix="Write a folder, or owner/name of the Hugging Face Hub."
        )
    return word
