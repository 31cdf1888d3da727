"""Encoder reward models (BERT, MiniLM, RoBERTa, XLM-R, DeBERTa, ModernBERT): the forward pass, batched by length."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from preftune.data.packing.batch import Batch
from preftune.models.load import find_score_head
from preftune.models.policy import Backbone, RewardModel, to_padded_rows
from preftune.models.scoring import Scoring
from preftune.utils.device import is_gpu

FORWARD_PASS_COST = {"cpu": 48}
"""The fixed cost of one more forward pass, in tokens, by device type."""
ACCELERATOR_FORWARD_PASS_COST = 2048


def group_by_length(lengths: Sequence[int], pass_cost: float) -> list[list[int]]:
    """Split rows into groups of similar length, and return the row indices of each group.

    Minimises the padded tokens plus `pass_cost` for each group, by dynamic programming over the sorted lengths.
    """
    order = sorted(range(len(lengths)), key=lambda row: lengths[row])
    costs = [0.0]
    starts = [0]
    for end, row in enumerate(order, 1):
        cost, start = min((costs[start] + (end - start) * lengths[row], start) for start in range(end))
        costs.append(cost + pass_cost)
        starts.append(start)
    groups = []
    end = len(order)
    while end:
        groups.append(order[starts[end] : end])
        end = starts[end]
    return groups


class EncoderBackbone(Backbone):
    """A sequence classifier up to the input of its last linear layer, so with its own pooling."""

    def __init__(self, classifier: Any, *, compute: torch.dtype, response_token_type: int = 0) -> None:
        super().__init__(classifier, compute=compute, packed=False)
        self.max_positions = count_positions(classifier)
        self.response_token_type = response_token_type
        if "token_type_ids" not in inspect.signature(classifier.forward).parameters:
            self.response_token_type = 0
        self.allows_padding = True
        self.head_name = find_score_head(classifier)[0]

    def forward(self, batch: Batch) -> Tensor:
        """Return [T, D] features: each pair's pooled state at its last token, where heads read it, and 0 elsewhere."""
        ids, mask, _, index = to_padded_rows(batch)
        ids = ids.masked_fill(mask == 0, self.hf.config.pad_token_id or 0)
        inputs = {"input_ids": ids, "attention_mask": mask}
        if self.response_token_type:
            types = torch.zeros_like(ids).flatten().index_fill(0, index[batch.place], self.response_token_type)
            inputs["token_type_ids"] = types.view_as(ids)
        lengths = [prompt + response for _, prompt, _, response in batch.layout.rows()]
        groups = group_by_length(lengths, self._get_pass_cost())
        features = []
        for rows in groups:
            width = lengths[rows[-1]]
            features.append(self.pool({name: values[rows, :width] for name, values in inputs.items()}))
        pooled = torch.cat(features)
        positions = batch.last[[row for rows in groups for row in rows]]
        return pooled.new_zeros((batch.tokens, pooled.shape[1])).index_copy(0, positions, pooled)

    def pool(self, inputs: dict[str, Tensor]) -> Tensor:
        """Run the classifier on padded rows, and return the [R, D] input of its last linear layer."""
        captured: list[Tensor] = []
        head = self.hf.get_submodule(self.head_name)
        with head.register_forward_pre_hook(lambda _, args: captured.append(args[0])), self.precision():
            self.hf(**inputs)
        return captured[0].float()

    def _get_pass_cost(self) -> float:
        if not self.allows_padding:
            return 0.5  # less than one padding token, so only rows of equal length share a pass
        return ACCELERATOR_FORWARD_PASS_COST if is_gpu(self.device) else FORWARD_PASS_COST["cpu"]


class EncoderRewardModel(RewardModel):
    """A reward model whose backbone is a bidirectional encoder. It reads the records of a `PairTokenizer`."""

    backbone: EncoderBackbone

    def __init__(
        self, classifier: Any, *, compute: torch.dtype, scoring: Scoring | None = None, response_token_type: int = 0
    ) -> None:
        super().__init__(classifier, head=find_score_head(classifier)[1], scoring=scoring, packed=False)
        self.backbone = EncoderBackbone(classifier, compute=compute, response_token_type=response_token_type)
        keep_head_in_fp32(classifier)
        keep_deberta_v1_attention_in_fp32(classifier)


@torch.no_grad()
def ignores_padding(classifier: Any) -> bool:
    """Return whether padding leaves the hidden states unchanged. It does not if convolutions or FFTs mix tokens."""
    ids = torch.arange(5, 17, device=classifier.device)[None]
    mask = (ids < 11).long()
    padded_ids = ids.masked_fill(mask == 0, classifier.config.pad_token_id or 0)
    padded = classifier.base_model(input_ids=padded_ids, attention_mask=mask)[0][:, :6]
    alone = classifier.base_model(input_ids=ids[:, :6], attention_mask=mask[:, :6])[0]
    return bool((padded - alone).norm() <= 1e-4 * alone.norm())


def find_head_layers(classifier: Any) -> dict[str, nn.Module]:
    """Return the modules after the transformer layers, by name: the pooler and the classification head."""
    encoder = classifier.base_model
    layers = {name: child for name, child in classifier.named_children() if child is not encoder}
    if isinstance(getattr(encoder, "pooler", None), nn.Module):
        layers[f"{classifier.base_model_prefix}.pooler"] = encoder.pooler
    return layers


def keep_head_in_fp32(classifier: Any) -> None:
    """Exclude the pooler and the head from autocast. bf16 has 8 significant bits, so close scores would tie."""
    for layer in find_head_layers(classifier).values():
        layer.forward = partial(_call_in_fp32, layer.forward)


def keep_deberta_v1_attention_in_fp32(classifier: Any) -> None:
    """Exclude the attention of the first DeBERTa from autocast: it masks bf16 scores with the lowest fp32 number."""
    if classifier.config.model_type == "deberta":
        for layer in classifier.base_model.encoder.layer:
            layer.attention.self.forward = partial(_call_in_fp32, layer.attention.self.forward)


def keep_queries_in_autocast_dtype(classifier: Any) -> None:
    """Cast the output of DeBERTa-v2's adapted query projections to the autocast dtype, as the next product would.

    DeBERTa masks its bf16 attention scores with the lowest number of the queries' dtype, and a LoRA layer returns fp32.
    """
    for name, layer in classifier.named_modules():
        if name.endswith(".query_proj"):
            layer.register_forward_hook(_cast_to_autocast_dtype)


def _cast_to_autocast_dtype(_layer: nn.Module, _inputs: Any, output: Tensor) -> Tensor:
    device = output.device.type
    return output.to(torch.get_autocast_dtype(device)) if torch.is_autocast_enabled(device) else output


def _call_in_fp32(forward: Callable[..., Any], states: Tensor, *args: Any, **kwargs: Any) -> Any:
    with torch.autocast(states.device.type, enabled=False):
        return forward(states.float(), *args, **kwargs)


def count_positions(model: nn.Module) -> int | None:
    """Return the number of absolute positions of the model, or None if it uses relative ones."""
    positions = math.inf
    for name, module in model.named_modules():
        if name.endswith("position_embeddings") and isinstance(module, nn.Embedding):
            reserved = 0 if module.padding_idx is None else module.padding_idx + 1  # RoBERTa starts after padding
            positions = min(positions, module.num_embeddings - reserved)
    return None if math.isinf(positions) else int(positions)
