"""The policy (`LanguageModel`) and the `RewardModel`, with one interface for every architecture.

The first returns log-probabilities of a batch's response tokens, the second rewards. Both contain a `Backbone`, which
returns hidden states. It reads the batch as one packed row, or as padded rows if an architecture needs that;
`models/layout.py` decides which. The results are at the same positions either way, so other code need not know.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers import PreTrainedModel

from preftune.data.packing.batch import Batch, PackedLayout
from preftune.data.packing.images import BatchImages
from preftune.errors import UserError
from preftune.language import t
from preftune.losses.process import over_steps
from preftune.models.attention import PACKED_ATTENTION_NAME as PACKED
from preftune.models.attention import SequenceParallelPlan, get_attention_plan
from preftune.models.logprobs import chunked_logprobs
from preftune.models.lora import LoraAdapter, get_weight_with_adapter
from preftune.models.padded import decode_by_length
from preftune.models.padded import to_padded_rows as to_padded_rows
from preftune.models.positions import get_max_positions, get_static_rope_length, use_rope_for_length
from preftune.models.recurrent import count_recurrent_layers, enable_hybrid_packing
from preftune.models.router import Routers
from preftune.models.scoring import Scoring, read_scoring
from preftune.models.token_rows import get_active_token_rows
from preftune.models.vision import verify_image_packing
from preftune.utils.device import is_gpu


class Backbone(nn.Module):
    """The decoder without its head: maps a batch to the hidden states of its packed tokens."""

    is_hybrid = False
    """Whether it has recurrent or convolution layers, whose state a KV cache does not hold."""
    cache_works: bool | None = None
    """Whether the cache of transformers' `generate` is right for this model; None until it is checked."""
    routers: Routers | None = None
    """Set while the routers of a mixture-of-experts model are observed."""
    adapter: LoraAdapter | None = None
    """The LoRA adapter being trained, if any."""

    def __init__(self, model: Any, *, compute: torch.dtype = torch.float32, packed: bool = True) -> None:
        super().__init__()
        self.hf = model
        self.notices: list[str] = []  # messages for the user about this model
        self.proven = False  # whether the layout was verified on prompts with images
        self.compute = compute
        self._takes = frozenset(inspect.signature(self.decoder.forward).parameters)
        self._takes_positions = "position_ids" in self._takes
        submodels = [part for part in model.modules() if isinstance(part, PreTrainedModel)]
        self._eager_parts = {type(part.config) for part in submodels if not part._supports_sdpa}
        self.max_positions = get_max_positions(model)
        self.same_rope_up_to = get_static_rope_length(model)
        self.is_hybrid = enable_hybrid_packing(model)
        self._recurrent_layers = count_recurrent_layers(model)
        self.use_packed(packed and model.config._attn_implementation == PACKED)

    def use_packed(self, packed: bool) -> None:
        """Read batches as one packed row (packed attention) or as padded rows (the architecture's attention)."""
        self.packed = packed
        config = self.hf.config.get_text_config()
        needs_eager = getattr(config, "attn_logit_softcapping", None) or not self.hf._supports_sdpa
        default = "eager" if needs_eager else "sdpa"
        selected = PACKED if packed else default
        parts = {}
        for name in self.hf.config.sub_configs:
            part = getattr(self.hf.config, name)
            if part is config:
                parts[name] = selected
            else:  # a vision encoder does not read the packed row
                parts[name] = "eager" if type(part) in self._eager_parts else default
        if parts:
            self.hf.set_attn_implementation({"": selected, **parts})
        elif self.hf.config._attn_implementation != selected:
            self.hf.set_attn_implementation(selected)

    @property
    def decodes_packed(self) -> bool:
        """Whether packed rows can be decoded with a KV cache alone, without the states of recurrent layers."""
        return self.packed and not self.is_hybrid

    @contextlib.contextmanager
    def unpacked(self) -> Iterator[None]:
        """Temporarily use the architecture's own attention, to call the transformers model directly."""
        was_packed = self.packed
        if was_packed:
            self.use_packed(False)
        try:
            yield
        finally:
            if was_packed:
                self.use_packed(True)

    @property
    def device(self) -> torch.device:
        return next(self.hf.parameters()).device

    @property
    def decoder(self) -> Any:
        """The transformers model without its head."""
        if self.hf.base_model is self.hf:  # Llama 4 has another name for its decoder
            return getattr(self.hf, "language_model", self.hf).model
        return self.hf.base_model

    @contextlib.contextmanager
    def precision(self) -> Iterator[None]:
        """Enable mixed precision (bf16 matmuls over fp32 weights) if `compute` asks for it."""
        if self.compute == torch.float32:
            yield
        else:
            # No cache: a weight is used once per pass, and a cached copy would stay in memory until the pass ends.
            with torch.autocast(self.device.type, dtype=self.compute, cache_enabled=False):
                yield

    @contextlib.contextmanager
    def compute_in_fp32(self) -> Iterator[None]:
        """Temporarily compute in fp32.

        Each frozen bf16 weight is cast only for its matmul: casting all at once could need too much memory.
        """
        previous = self.compute
        self.compute = torch.float32
        half: list[Any] = [
            layer for layer in self.hf.modules() if type(layer) is nn.Linear and layer.weight.dtype != torch.float32
        ]
        for layer in half:
            layer.forward = functools.partial(_linear_in_fp32, layer)
        try:
            yield
        finally:
            self.compute = previous
            for layer in half:
                del layer.forward

    def forward(self, batch: Batch) -> Tensor:
        """Return the [T, D] hidden states of the packed tokens, after the final norm."""
        if batch.images is not None:
            verify_image_packing(self, batch.images.prompts)
        longest = max(batch.record_lengths)
        self.require_positions(longest)
        if self.same_rope_up_to is None:
            return self._forward_batch(batch)
        if len(batch.layout.records) > 1 and longest > self.same_rope_up_to:
            return self._forward_long_records_separately(batch, self.same_rope_up_to)
        with use_rope_for_length(self.hf, longest):
            return self._forward_batch(batch)

    def require_positions(self, tokens: int, where: str = "") -> None:
        """Raise UserError if the model cannot read a sequence of this many tokens."""
        if self.max_positions is not None and tokens > self.max_positions:
            what = t(
                "a record has {tokens} tokens, and {kind} can read {most}",
                tokens,
                type(self.hf).__name__,
                self.max_positions,
            )
            raise UserError(what, where=where, fix=t("Set max_length to {most} or less.", self.max_positions))

    def _forward_long_records_separately(self, batch: Batch, limit: int) -> Tensor:
        """Compute [T, D] hidden states for length-dependent RoPE: each record over `limit` tokens is run alone."""
        layout = batch.layout
        ids, positions = (layout.spread(x).split(layout.lengths) for x in (batch.input_ids, batch.position_ids))
        long = [i for i, tokens in enumerate(batch.record_lengths) if tokens > limit]
        short = [i for i in range(len(layout.records)) if i not in long]
        parts = [[i] for i in long]
        if short:
            parts.insert(0, short)
        states: dict[int, Tensor] = {}
        for part in parts:
            sub_batch = replace(
                batch,
                images=batch.images and batch.images.part(part),
                layout=PackedLayout(tuple(layout.records[i] for i in part)),
                input_ids=torch.cat([ids[i] for i in part]),
                position_ids=torch.cat([positions[i] for i in part]),
            )
            states.update(zip(part, self(sub_batch).split(sub_batch.layout.lengths), strict=True))
        return layout.gathered(torch.cat([states[i] for i in range(len(states))]))

    def _forward_batch(self, batch: Batch) -> Tensor:
        with self.precision():
            if self.packed:
                return self._forward_packed(batch)
            return self._forward_padded(batch)

    def _forward_packed(self, batch: Batch) -> Tensor:
        ids = batch.input_ids
        positions = batch.position_ids
        plan = get_attention_plan(batch.layout)
        group = batch.sequence and batch.sequence.if_splittable(batch.tokens)
        if group is not None:
            ids = group.own(ids)
            positions = group.own(positions)
        mask = None
        if is_gpu(self.device):
            # Without a mask, transformers derives one from the positions, which waits for the GPU.
            mask = torch.ones_like(ids, dtype=torch.bool)[None]
        images = batch.images
        if images is None:
            position_ids = positions[None]
            image_inputs = {}
        else:
            position_ids = self._packed_image_positions(batch, images)
            image_inputs = self.seen(ids[None], images, [1] * len(images.records))
        scans_before = plan.segments.scans if self._recurrent_layers else 0
        states = self._decode(
            input_ids=ids[None],
            attention_mask=mask,
            position_ids=position_ids,
            packed_plan=plan if group is None else SequenceParallelPlan(plan, group),
            **image_inputs,
        )
        # A state that leaks into the next record can be too small for the comparison with padded rows to notice.
        if self._recurrent_layers and plan.segments.scans - scans_before < self._recurrent_layers:
            raise ValueError("its recurrent layers cannot restart at the boundaries of records")

        def to_row(values: Tensor) -> Tensor:
            return values if group is None else group.whole(values, batch.tokens)

        self._observe_routers(batch, to_row)
        return to_row(states)

    def _forward_padded(self, batch: Batch) -> Tensor:
        ids, mask, positions, index = to_padded_rows(batch)
        if batch.images is not None:
            repeats = [len(responses) for _, responses in batch.layout.records]
            inputs = self.seen(ids, batch.images, repeats)
            inputs["position_ids"] = self.image_positions(ids, mask, batch.images, repeats)
            outputs = [self._decode(input_ids=ids, attention_mask=mask, **inputs)]
        else:
            inputs = {"input_ids": ids, "attention_mask": mask}
            if self._takes_positions:
                inputs["position_ids"] = positions
            outputs, index = decode_by_length(self._decode, batch.layout, inputs, index)
        self._observe_routers(batch, lambda values: values[index], len(outputs))
        return torch.cat(outputs)[index]

    def _decode(self, **inputs: Any) -> Tensor:
        """Call the decoder, and return the [rows * length, D] hidden states."""
        with self.routers.capture() if self.routers and torch.is_grad_enabled() else contextlib.nullcontext():
            states: Tensor = self.decoder(**inputs, use_cache=False).last_hidden_state
        return states.flatten(0, 1)

    def _observe_routers(self, batch: Batch, to_row: Callable[[Tensor], Tensor], calls: int = 1) -> None:
        if self.routers is not None:
            self.routers.add(batch.layout, to_row, calls)

    def seen(self, ids: Tensor, images: BatchImages, times: Sequence[int]) -> dict[str, Tensor]:
        """Return the decoder's image arguments for rows of tokens, with record n's images repeated `times[n]` times."""
        token_types = {
            name: torch.isin(ids, images.token_ids).long() for name in _TOKEN_TYPE_ARGUMENTS if name in self._takes
        }
        return images.joined(times) | token_types

    def image_positions(self, ids: Tensor, mask: Tensor, images: BatchImages, times: Sequence[int]) -> Tensor:
        """Return the [R, L] positions of padded rows; [3, R, L] (time, height, width) for multimodal RoPE."""
        if not hasattr(self.decoder, "get_rope_index"):
            return torch.arange(ids.shape[1], device=ids.device).expand_as(ids)
        parameters = inspect.signature(self.decoder.get_rope_index).parameters
        token_types = {}
        if "mm_token_type_ids" in parameters:
            token_types["mm_token_type_ids"] = torch.isin(ids, images.token_ids).long()
        positions, _ = self.decoder.get_rope_index(
            ids, attention_mask=mask, **token_types, **images.joined(times, list(parameters))
        )
        return positions

    def _packed_image_positions(self, batch: Batch, images: BatchImages) -> Tensor:
        """Return the positions that the packed tokens have in padded rows."""
        ids, mask, _, index = to_padded_rows(batch)
        positions = self.image_positions(ids, mask, images, [len(responses) for _, responses in batch.layout.records])
        return positions.flatten(-2)[..., index].unsqueeze(-2)


_TOKEN_TYPE_ARGUMENTS = ("mm_token_type_ids", "token_type_ids")
"""Decoder arguments that are 1 for image tokens and 0 for text."""


def _linear_in_fp32(layer: nn.Linear, x: Tensor) -> Tensor:
    bias = None if layer.bias is None else layer.bias.float()
    return F.linear(x, layer.weight.float(), bias)


class _WithBackbone(nn.Module):
    """Base class of the language model and the reward model."""

    def __init__(self, model: Any, *, compute: torch.dtype = torch.float32, packed: bool = True) -> None:
        super().__init__()
        self.backbone = Backbone(model, compute=compute, packed=packed)

    @property
    def hf(self) -> Any:
        """The wrapped transformers model."""
        return self.backbone.hf

    def states(self, batch: Batch) -> Tensor:
        """Return the [T, D] hidden states of the packed tokens, after the final norm."""
        states: Tensor = self.backbone(batch)
        return states


class LanguageModel(_WithBackbone):
    """A causal language model: log-probabilities of the batch's response tokens."""

    def forward(self, batch: Batch) -> Tensor:
        """Return the [M] fp32 log-probability of each response token given its prefix, at the batch's temperature."""
        batch = batch.predicting
        return token_logprobs(self.backbone, self.backbone(batch), batch)


def token_logprobs(backbone: Backbone, states: Tensor, batch: Batch) -> Tensor:
    """Compute [M] fp32 log-probabilities from the batch's [T, D] hidden states, with the model's language head."""
    return _apply_language_head(backbone, states, batch)[0]


def token_logprobs_and_entropy(backbone: Backbone, states: Tensor, batch: Batch) -> tuple[Tensor, Tensor]:
    """Compute `token_logprobs`, and the [M] entropies (nats) of the distributions that the tokens come from."""
    logprobs, entropy = _apply_language_head(backbone, states, batch, with_entropy=True)
    return logprobs, entropy


def _apply_language_head(
    backbone: Backbone, states: Tensor, batch: Batch, with_entropy: bool = False
) -> tuple[Tensor, ...]:
    weight, options = _get_head_without_token_rows(backbone)
    options["token_rows"] = get_active_token_rows(backbone.hf.get_output_embeddings())
    options["scale"] /= batch.temperature
    positions = batch.predict
    targets = batch.targets
    group = batch.sequence and batch.sequence.if_splittable(len(batch.targets))
    if group is not None:
        positions = group.own(positions)
        targets = group.own(targets)
    results = chunked_logprobs(states.index_select(0, positions), weight, targets, **options, with_entropy=with_entropy)
    if group is None:
        return results
    return tuple(group.whole(values, len(batch.targets)) for values in results)


_SOFTCAP_SETTINGS = ("final_logit_softcapping", "logits_soft_cap", "output_logit_soft_cap")


def get_language_head(backbone: Backbone) -> tuple[Tensor, dict[str, Any]]:
    """Return the language head's [V, D] weight, and its options: bias, scale, soft cap and compute dtype."""
    weight, options = _get_head_without_token_rows(backbone)
    rows = get_active_token_rows(backbone.hf.get_output_embeddings())
    return (weight if rows is None else rows.add_to_weight(weight)), options


def _get_head_without_token_rows(backbone: Backbone) -> tuple[Tensor, dict[str, Any]]:
    config = backbone.hf.config.get_text_config()
    head = backbone.hf.get_output_embeddings()
    scale = getattr(config, "logit_scale", None)
    if scale is None:
        divisor = getattr(config, "logits_scaling", None)
        scale = 1.0 / divisor if divisor else 1.0
    softcap = next(filter(None, (getattr(config, name, None) for name in _SOFTCAP_SETTINGS)), None)
    return get_weight_with_adapter(head), {
        "bias": getattr(head, "bias", None),
        "scale": scale,
        "softcap": softcap,
        "compute": backbone.compute,
    }


class RewardModel(_WithBackbone):
    """A backbone with a linear head, read at each response's last token, which is found from lengths, not pad ids."""

    head: nn.Linear

    def __init__(
        self,
        model: Any,
        *,
        head: nn.Linear | None = None,
        heads: int = 1,
        scoring: Scoring | None = None,
        compute: torch.dtype = torch.float32,
        packed: bool = True,
    ) -> None:
        """Use the saved `head`, whose scoring is in the model's config, or create one with `heads` outputs.

        `scoring` overrides the scoring in both cases.
        """
        super().__init__(model, compute=compute, packed=packed)
        width = model.config.get_text_config().hidden_size
        if head is None:
            head = nn.Linear(width, heads, bias=False)
            nn.init.normal_(head.weight, std=1.0 / (width + 1) ** 0.5)
            if not scoring:
                attributes = tuple(f"reward_{n}" for n in range(heads)) if heads > 1 else ()
                scoring = Scoring(attributes=attributes)
        self.head = head
        self.scoring = scoring or read_scoring(model.config, head.out_features)

    def forward(self, batch: Batch) -> Tensor:
        """Return [G, N] fp32 rewards, 0 where there is no response; [G, N, A] for a model with A > 1 heads."""
        return self._on_grid(self._apply_head(batch, batch.last), batch)

    def score(self, batch: Batch, flagged: Tensor | None = None) -> Tensor:
        """Return the [G, N] fp32 final scores, with heads combined and scaled by `scoring`.

        The score is 0 where there is no response. `flagged`, [G] booleans, marks the safety prompts of Llama 2's rule.
        """
        if self.scoring.steps:
            right = self.token_scores(batch).sigmoid().cpu()  # the product is in float64, which not every GPU has
            scores = over_steps(right, batch.response.cpu(), batch.present.numel(), self.scoring.steps)
            scores = scores.float().to(batch.present.device)
            return scores.view(batch.present.shape) * batch.present
        if flagged is not None:
            flagged = flagged[:, None]
        combined = self.scoring.combine(self(batch), flagged)
        return self.scoring.final(combined).masked_fill(~batch.present, 0.0)

    def token_scores(self, batch: Batch) -> Tensor:
        """Return the [M] fp32 score of the text up to and including each token in the loss."""
        return self._apply_head(batch, batch.place).squeeze(-1)

    def with_logprobs(self, batch: Batch) -> tuple[Tensor, Tensor]:
        """Return the rewards of `forward` and the language head's [M] token log-probabilities, from one pass."""
        states = self.backbone(batch)
        scores = self.head(states.index_select(0, batch.last).float())
        return self._on_grid(scores, batch), token_logprobs(self.backbone, states, batch)

    def _apply_head(self, batch: Batch, positions: Tensor) -> Tensor:
        """Apply the head to the hidden states at these positions of the row: [len(positions), A]."""
        features = batch.features
        if features is None:
            features = self.backbone(batch).index_select(0, positions)
        scores: Tensor = self.head(features.float())
        return scores

    def _on_grid(self, scores: Tensor, batch: Batch) -> Tensor:
        if scores.shape[1] == 1:
            scores = scores.squeeze(-1)
        return batch.on_grid(scores)


@torch.no_grad()
def freeze_model(model: Any, compute: torch.dtype, head: nn.Linear | None = None) -> None:
    """Freeze the model and store its linear layers' weights in `compute`: the same results in half the memory.

    All other weights are in fp32: embeddings, also those tied to the language head, and `head`, which is trained with
    an adapter. 4-bit weights are not changed.
    """
    model.eval().requires_grad_(False)
    if compute == torch.float32:
        return
    embeddings = model.get_input_embeddings().weight
    linear: set[int] = set()
    for layer in model.modules():
        if type(layer) is nn.Linear and layer is not head and layer.weight is not embeddings:
            layer.weight = nn.Parameter(layer.weight.to(compute), requires_grad=False)
            linear.add(id(layer.weight))
    for parameter in model.parameters():
        if id(parameter) not in linear and not hasattr(parameter, "quant_type"):  # 4-bit weights are packed later
            # Copy, or else the file that the weight was loaded from would stay in memory.
            parameter.data = parameter.data.to(torch.float32, copy=True)
