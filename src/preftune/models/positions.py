"""Long contexts: a model's maximum length, and RoPE scaling that depends on the sequence length.

transformers chooses such rotary frequencies (`rope_type` longrope and dynamic) by the largest position in a call, and
dynamic ones also by earlier calls. Here they are set for each record, so that its results do not depend on other
records.
"""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Iterator
from typing import Any

import torch

_POSITION_TABLE = re.compile(r"(wpe|embed_positions|position_embeddings|positions_embed)(\.weight)?$")


def get_max_positions(model: Any) -> int | None:
    """Return the longest sequence length that the model can read; None if it has no position embedding table."""
    tensors = itertools.chain(model.named_parameters(), model.named_buffers())
    if any(_POSITION_TABLE.search(name) and tensor.is_floating_point() for name, tensor in tensors):
        return model.config.get_text_config().max_position_embeddings
    return None


def _depends_on_length(rope_type: object) -> bool:
    return isinstance(rope_type, str) and ("dynamic" in rope_type or rope_type == "longrope")


def _find_dynamic_rope_modules(model: Any) -> Iterator[tuple[Any, dict[str | None, Any]]]:
    """Yield each rotary embedding whose frequencies depend on the length, with its RoPE type for each layer type.

    The layer type is None if all layers share one RoPE type.
    """
    for module in model.modules():
        rope_type = getattr(module, "rope_type", None)
        types: dict[str | None, Any] = rope_type if isinstance(rope_type, dict) else {None: rope_type}
        if any(map(_depends_on_length, types.values())):
            yield module, types


def get_static_rope_length(model: Any) -> int | None:
    """Return the length up to which all sequences have the same rotary frequencies; None if they never change."""
    limits = []
    for module, types in _find_dynamic_rope_modules(model):
        for layer_type, kind in types.items():
            if kind == "longrope":
                settings = module.config.rope_parameters
                if layer_type is not None:
                    settings = settings[layer_type]
                limits.append(settings["original_max_position_embeddings"])
            elif "dynamic" in kind:
                limits.append(module.original_max_seq_len)
    return min(limits, default=None)


@contextlib.contextmanager
def use_rope_for_length(model: Any, length: int) -> Iterator[None]:
    """Temporarily use the rotary frequencies of a sequence of `length` tokens, whatever the input."""
    changed = list(_find_dynamic_rope_modules(model))
    for module, types in changed:
        x = module.inv_freq if hasattr(module, "inv_freq") else next(module.buffers())
        for layer_type in types:
            options = {} if layer_type is None else {"layer_type": layer_type}
            for position in (0, length - 1):  # a call with position 0 makes dynamic frequencies forget longer sequences
                module(x, torch.tensor([[position]], device=x.device), **options)
        module.rope_type = "default" if None in types else dict.fromkeys(types, "default")
    try:
        yield
    finally:
        for module, types in changed:
            module.rope_type = types.get(None, types)
