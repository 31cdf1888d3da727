"""The Live page's form for a model: a run, a Hub model or folder, an endpoint, or just another system prompt."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Literal

from fastapi import Request
from pydantic import BaseModel

from preftune.app import model_choices
from preftune.app.accounts import get_engine
from preftune.config.model_name import resolve_hub_id
from preftune.errors import UserError
from preftune.feedback import deployments
from preftune.feedback.endpoints import KeyGrant, build_endpoint_location, check_endpoint, list_key_grants
from preftune.hub.huggingface import download_model
from preftune.runs.directory import FINAL
from preftune.runs.usage_examples import portable_model_name


class ModelForm(BaseModel):
    """The form's fields. `kind` says which of them name the model."""

    kind: Literal["prompt", "run", "local", "endpoint"] = "run"
    run: str = ""
    local: str = ""
    address: str = ""
    endpoint_model: str = ""
    key_variable: str = ""
    system_prompt: str = ""
    name: str = ""


def build_form_context(request: Request, form: ModelForm) -> dict[str, Any]:
    """Return what the form's template needs."""
    return {
        "form": form,
        "trained": model_choices.list_trained_models(request.app.state.runs),
        "grants": _list_grants(request),
        "may_train": request.app.state.training,
        "longest_prompt": deployments.MAX_SYSTEM_PROMPT_LENGTH,
        "longest_name": deployments.MAX_NAME_LENGTH,
    }


def locate_form_model(request: Request, form: ModelForm) -> tuple[str, str]:
    """Return the location and name of the form's model. Raises UserError if it cannot answer."""
    name = deployments.validate_name(form.name)
    if form.kind == "prompt":
        live = deployments.get_deployment(get_engine(request)).live
        if live is None:
            raise UserError("no model is live yet", fix="Choose one first.")
        return live.location, name
    if form.kind == "run":
        return model_choices.locate_chat_model(request.app.state.runs, form.run), name or form.run
    # On such a server, administrators may not use the machine's files, network or keys.
    if not request.app.state.training:
        raise UserError("this server takes other models only from the command line")
    if form.kind == "local":
        location = locate_local_model(form.local)
        return location, name or portable_model_name(location)
    location = build_endpoint_location(form.address, form.endpoint_model, form.key_variable, _list_grants(request))
    name = name or deployments.validate_name(form.endpoint_model[: deployments.MAX_NAME_LENGTH])
    check_endpoint(location)
    return location, name


def locate_local_model(word: str) -> str:
    """Return the location of a folder, a GGUF file or a Hub model. Only its small files are read, without PyTorch."""
    word = word.strip()
    if "://" in word:
        raise UserError("this is the address of a service", fix="Choose “A hosted model” for it.")
    path = Path(word).expanduser()
    if word and path.exists():
        folder = (path / FINAL if (path / FINAL).is_dir() else path).resolve()
        _require_language_model(folder, word)
        return str(folder)
    hub_id = resolve_hub_id(word)
    if not hub_id:
        fix = "Write a folder, or owner/name of the Hugging Face Hub."
        raise UserError("there is no such model", where=word, fix=fix)
    _require_language_model(download_model(hub_id, weights=False), word)
    return word


def _require_language_model(path: Path, word: str) -> None:
    if path.suffix == ".gguf" or (path / "adapter_config.json").is_file() or any(path.glob("*.gguf")):
        return
    try:
        architectures = json.loads((path / "config.json").read_bytes()).get("architectures") or []
    except (OSError, ValueError, AttributeError):
        raise UserError("this folder has no config.json, so it is no Hugging Face model", where=word) from None
    generates = ("CausalLM", "ConditionalGeneration", "LMHeadModel")
    if architectures and not any(name.endswith(generates) for name in architectures):
        raise UserError("this model writes no answers", where=word, fix="Choose a chat model.")


def _list_grants(request: Request) -> list[KeyGrant]:
    return list_key_grants(model.location for model in deployments.list_models(get_engine(request)))
