"""How models of earlier releases were trained, where their files do not say it."""

from __future__ import annotations

from pathlib import Path

from preftune.errors import UserError
from preftune.runs.manifest import read_manifest
from preftune.runs.model_card import is_trained_by_preftune


def was_trained_on_verbatim_responses(model: Path) -> bool:
    """Return whether the run that trained this model had `response_format=verbatim`, or predates that setting."""
    try:
        run = read_manifest(model.parent)
    except UserError:  # a file of another program
        return False
    return run is not None and run.config.get("response_format", "verbatim") == "verbatim"


def was_trained_on_plain_prompts(model: Path, has_template: bool) -> bool:
    """Return whether a model trained by a release up to 82972ff was trained on plain-text prompts verbatim.

    Release a55290e never applied the chat template to them and did not record that, so the run's data decides, and the
    answer is True if the data is gone. Later releases did so only for a model without a template, and gave it none.
    """
    try:
        run = read_manifest(model.parent)
    except UserError:  # a file of another program
        return False
    data = {} if run is None or run.rules > 1 else run.config.get("data", {})
    if not data or "template" in data:
        return not has_template and (bool(data) or is_trained_by_preftune(model))
    from preftune.data import formats  # only for these few models

    try:
        examples = formats.read(data["path"], format=data["format"], on_error="skip", limit=20).examples
    except UserError:
        return True
    return any(isinstance(example.prompt, str) for example in examples)
