"""What a model does with long sequences: how far its positions reach, and rotary frequencies that change with the length.

transformers chooses such frequencies (`rope_type` longrope and dynamic) by the longest position in a call, and dynamic ones also by the
calls before it. Here they are set for each record, so its numbers do not depend on other records.
"""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Iterator
from typing import Any

import torch

_POSITION_TABLE = re.compile(r"(wpe|embed_positions|position_embeddings|positions_embed)(\.weight)?$")


def max_positions(model: Any) -> int | None:
    """Tokens of the longest sequence that the model can read; None for a model without a table of positions."""
    tensors = itertools.chain(model.named_parameters(), model.named_buffers())
    has_table = any(_POSITION_TABLE.search(name) and tensor.is_floating_point() for name, tensor in tensors)
    return model.config.get_text_config().max_position_embeddings if has_table else None


def _frequencies(model: Any) -> Iterator[tuple[Any, dict[str | None, Any]]]:
    """Each rotary embedding whose frequencies depend on the length, with its types by layer type (None where all layers share one)."""
    for module in model.modules():
        kind = getattr(module, "rope_type", None)
        types: dict[str | None, Any] = kind if isinstance(kind, dict) else {None: kind}
        if any(isinstance(one, str) and ("dynamic" in one or one == "longrope") for one in types.values()):
            yield module, types


def same_rope_up_to(model: Any) -> int | None:
    """Tokens up to which all sequences have the same rotary frequencies; None where the length never changes them."""
    limits = []
    for module, types in _frequencies(model):
        for layer_type, kind in types.items():
            if kind == "longrope":
                settings = module.config.rope_parameters
                limits.append(
                    (settings if layer_type is None else settings[layer_type])["original_max_position_embeddings"]
                )
            elif "dynamic" in kind:
                limits.append(module.original_max_seq_len)
    return min(limits, default=None)


@contextlib.contextmanager
def rope_for(model: Any, length: int) -> Iterator[None]:
    """Use the rotary frequencies of a sequence of `length` tokens, whatever is read."""
    changed = list(_frequencies(model))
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
