"""The weights that the sampler multiplies with: cast once, prepacked for the CPU, and with LoRA adapters merged."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from preftune.models.logprobs import apply_bias_and_softcap
from preftune.models.lora import find_lora_layers, get_weight_with_adapter
from preftune.models.policy import LanguageModel, get_language_head
from preftune.utils.device import is_gpu

ONEDNN_BATCH_SIZE = 128
"""Batch size for which oneDNN chooses a weight's memory layout."""
PACKED_FP32_BYTES = range(2**24, 2**31)
"""Sizes of the fp32 models that are prepacked. Smaller ones stay in the cache; larger ones leave no room for a copy."""


def is_worth_packing(model: LanguageModel, responses: int, new_tokens: int) -> bool:
    """Return whether a CPU samples faster with a prepacked copy of an fp32 model, counting the time to make it.

    It depends only on the request, not on free memory, so that a resumed run rounds the same way.
    """
    if is_gpu(model.backbone.device) or responses < 4 or new_tokens < 16:
        return False
    return sum(parameter.nbytes for parameter in model.hf.parameters()) in PACKED_FP32_BYTES


def make_linear_fn(
    weight: Tensor, bias: Tensor | None, dtype: torch.dtype, *, pack_fp32: bool = False
) -> Callable[[Tensor], Tensor]:
    """Return a function that computes x @ weight.T + bias in `dtype`.

    On a CPU, a bf16 weight is prepacked for oneDNN, and with `pack_fp32` an fp32 weight too.
    """
    weight = weight.detach().to(dtype)
    if bias is not None:
        bias = bias.detach().to(dtype)
    packs = dtype == torch.bfloat16 or (pack_fp32 and dtype == torch.float32)
    if not is_gpu(weight.device) and packs and torch.backends.mkldnn.is_available():
        # Some builds of torch lack these operators; they fall back to F.linear.
        with contextlib.suppress(AttributeError, NotImplementedError, RuntimeError):
            packed = torch.ops.mkldnn._reorder_linear_weight(weight.contiguous(), ONEDNN_BATCH_SIZE)
            return lambda x: torch.ops.mkldnn._linear_pointwise(x.to(dtype), packed, bias, "none", [], "")
    return _make_plain_linear_fn(weight, bias, dtype)


class InferenceHead:
    """The language modelling head, with its weight cast once."""

    def __init__(self, model: LanguageModel, *, pack_fp32: bool = False) -> None:
        weight, self._options = get_language_head(model.backbone)
        self.vocab_size = len(weight)
        self._linear = make_linear_fn(weight, None, self._options["compute"], pack_fp32=pack_fp32)

    def __call__(self, states: Tensor) -> Tensor:
        """Map [B, D] hidden states to [B, V] logits."""
        logits = apply_bias_and_softcap(self._linear(states), self._options["bias"], self._options["softcap"])
        if self._options["scale"] == 1:
            return logits
        return logits.float() * self._options["scale"]


@contextlib.contextmanager
def precast_linear_weights(
    model: nn.Module, dtype: torch.dtype, *, pack_fp32: bool = False, merge_adapter: bool = False
) -> Iterator[None]:
    """Make linear layers use copies of their weights, cast once to `dtype`.

    A prepacked fp32 copy includes the LoRA adapter, which only changes the rounding. Other copies do so only with
    `merge_adapter`, because bf16 rounds small updates away.
    """
    pack_fp32 = pack_fp32 and dtype == torch.float32
    replaced: dict[nn.Module, Any] = {}
    try:
        for layer, forward in _make_forwards(model, dtype, pack_fp32, merge_adapter or pack_fp32):
            replaced[layer] = vars(layer).get("forward")
            vars(layer)["forward"] = forward
        yield
    finally:
        for layer, original in replaced.items():
            if original is None:
                del vars(layer)["forward"]
            else:
                vars(layer)["forward"] = original


@torch.no_grad()
def _make_forwards(
    model: nn.Module, dtype: torch.dtype, pack_fp32: bool, merge_adapter: bool
) -> Iterator[tuple[nn.Module, Callable[[Tensor], Tensor]]]:
    """Yield each layer that gains from a copy of its weight, with the function that uses the copy."""
    merged: set[nn.Module] = set()
    for layer in find_lora_layers(model).values() if merge_adapter else ():
        if type(layer.base_layer) is nn.Linear and not layer.merged:  # a 4-bit weight would grow to four times its size
            merged.update(layer.modules())
            yield layer, make_linear_fn(get_weight_with_adapter(layer), layer.bias, dtype, pack_fp32=pack_fp32)
    for name, layer in model.named_modules():
        if type(layer) is not nn.Linear or layer in merged:
            continue
        if "lora_" in name and layer.weight.dtype != dtype:
            yield layer, _make_plain_linear_fn(layer.weight, layer.bias, dtype)  # too small to gain from prepacking
        elif "lora_" not in name and (pack_fp32 or layer.weight.dtype != dtype):
            yield layer, make_linear_fn(layer.weight, layer.bias, dtype, pack_fp32=pack_fp32)


def _make_plain_linear_fn(weight: Tensor, bias: Tensor | None, dtype: torch.dtype) -> Callable[[Tensor], Tensor]:
    weight = weight.detach().to(dtype)
    cast_bias = None if bias is None else bias.detach().to(dtype)
    return lambda x: F.linear(x.to(dtype), weight, cast_bias)
