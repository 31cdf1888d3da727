"""Tensors of a checkpoint that transformers doesn't load, such as multi-token prediction layers.

Inference servers use them, so they are copied unchanged into the saved model.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from safetensors import safe_open
from safetensors.torch import save_file
from torch import Tensor

from preftune.language import t
from preftune.models.adapters import read_tensor_shapes

log = logging.getLogger(__name__)

WEIGHTS_FILE = "model.safetensors"
INDEX_FILE = "model.safetensors.index.json"
_UNUSED_FILE = "model-unchanged.safetensors"
_COMPUTED_BUFFER = re.compile(r"((attn|attention)\.(bias|masked_bias|causal_mask)|inv_freq|position_ids)$")
"""Masks and positions that old versions of transformers saved, and that every reader now computes."""


def list_tensor_files(folder: Path) -> dict[str, str]:
    """Map each tensor of the model in `folder` to the name of its safetensors file; empty for other formats."""
    if (folder / WEIGHTS_FILE).is_file():
        return dict.fromkeys(read_tensor_shapes(folder / WEIGHTS_FILE), WEIGHTS_FILE)
    if (folder / INDEX_FILE).is_file():
        return dict(json.loads((folder / INDEX_FILE).read_text(encoding="utf-8"))["weight_map"])
    return {}


def find_unused_tensors(model: Any, folder: Path, unexpected: Collection[str]) -> dict[str, Path]:
    """Return the file of each tensor that `model` did not load from `folder`.

    transformers reports some as `unexpected`, and drops those that match the architecture's patterns without a report.
    """
    patterns = model._keys_to_ignore_on_load_unexpected or ()
    loaded = model.state_dict().keys()
    unused = {}
    for name, file in list_tensor_files(folder).items():
        is_dropped = name in unexpected or any(re.search(pattern, name) for pattern in patterns)
        if is_dropped and name not in loaded and not _COMPUTED_BUFFER.search(name):
            unused[name] = (folder / file).resolve()
    return unused


def copy_unused_tensors(unused: Mapping[str, Path], folder: Path) -> None:
    """Add the tensors to the model saved in `folder`, as one more shard."""
    if not unused:
        return
    weight_map = list_tensor_files(folder)
    tensors: dict[str, Tensor] = {}
    for file in sorted(set(unused.values())):
        names = [name for name, source in unused.items() if source == file and name not in weight_map]
        if not file.is_file():  # the trained weights are worth saving without them
            log.warning(
                t("{file} is gone, so the saved model lacks its untrained tensors, such as {name}.", file, min(unused))
            )
            continue
        with safe_open(file, framework="pt") as source:
            tensors |= {name: source.get_tensor(name) for name in names}
    if not tensors:
        return
    if (folder / WEIGHTS_FILE).is_file():  # readers ignore the index if this file exists
        (folder / WEIGHTS_FILE).rename(folder / "model-00001-of-00001.safetensors")
        weight_map = dict.fromkeys(weight_map, "model-00001-of-00001.safetensors")
    save_file(tensors, folder / _UNUSED_FILE, metadata={"format": "pt"})
    weight_map |= dict.fromkeys(tensors, _UNUSED_FILE)
    size = sum((folder / file).stat().st_size for file in set(weight_map.values()))
    index = {"metadata": {"total_size": size}, "weight_map": weight_map}
    (folder / INDEX_FILE).write_text(json.dumps(index, indent=2, sort_keys=True) + "\n", encoding="utf-8")
