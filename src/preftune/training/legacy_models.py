"""Resume runs of earlier releases, which opened only the language model of Qwen3.5 and similar models."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from safetensors import SafetensorError

from preftune.models.adapters import read_tensor_shapes
from preftune.models.architecture import has_text_only_class
from preftune.models.load import ModelSource, read_config
from preftune.runs.checkpoint import saved_steps, step_path
from preftune.runs.directory import CHECKPOINTS

_TEXT_ONLY_LAYERS = "hf.model.layers."
"""In a whole vision-language model, the layers are in a submodule such as `language_model`."""


def match_checkpoint_architecture(source: ModelSource, output: Path) -> ModelSource:
    """Return the source as the run in `output` opened it, which the tensor names of its checkpoints show."""
    base = source
    while base.base is not None:
        base = base.base
    steps = saved_steps(output / CHECKPOINTS)
    if not steps or base.gguf or not has_text_only_class(read_config(base)):
        return source
    for step in steps:
        for file in step_path(output / CHECKPOINTS, step).glob("*.safetensors"):
            if any(_TEXT_ONLY_LAYERS in name for name in _read_tensor_names(file)):
                return replace(source, text_only=True)
    return source


def _read_tensor_names(file: Path) -> list[str]:
    try:
        return list(read_tensor_shapes(file))
    except (OSError, SafetensorError):  # a broken checkpoint is reported when it is loaded
        return []
