"""A language model gives log-probabilities of a batch's response tokens, a reward model gives rewards: the same for every architecture.

Both contain a `Backbone`, which gives hidden states. It reads the batch as one packed row, or as padded rows where an architecture needs
that; `models/layout.py` finds out which. The results stand at the same places, so other code need not know.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from preftune.data.packing.batch import Batch, Layout
from preftune.data.packing.images import BatchImages
from preftune.errors import UserError
from preftune.language import t
from preftune.losses.process import over_steps
from preftune.models.attention import NAME as PACKED
from preftune.models.attention import SplitPlan, plan_of
from preftune.models.logprobs import chunked_logprobs
from preftune.models.lora import Adapter, adapted_weight
from preftune.models.positions import max_positions, rope_for, same_rope_up_to
from preftune.models.scoring import Scoring, scoring_of
from preftune.models.vision import prove_images


class Backbone(nn.Module):
    """The decoder without its head: a batch to the hidden states of its packed tokens."""

    adapter: Adapter | None = None
    """The LoRA adapter that trains, if any."""

    def __init__(self, model: Any, *, compute: torch.dtype = torch.float32, packed: bool = True) -> None:
        super().__init__()
        self.hf = model
        self.notices: list[str] = []  # what the user should know about this model
        self.proven = False  # whether the layout was tried on prompts with images
        self.compute = compute
        self._takes = frozenset(inspect.signature(self.decoder.forward).parameters)
        self._takes_positions = "position_ids" in self._takes
        self.max_positions, self.same_rope_up_to = max_positions(model), same_rope_up_to(model)
        self.use_packed(packed and model.config._attn_implementation == PACKED)

    def use_packed(self, packed: bool) -> None:
        """Read batches as one packed row (packed attention) or as padded rows (the architecture's own attention)."""
        self.packed = packed
        config = self.hf.config.get_text_config()
        own = "eager" if getattr(config, "attn_logit_softcapping", None) or not self.hf._supports_sdpa else "sdpa"
        wanted = PACKED if packed else own
        parts = {
            name: wanted if getattr(self.hf.config, name) is config else own for name in self.hf.config.sub_configs
        }
        if parts:  # what reads images does not read the row
            self.hf.set_attn_implementation({"": wanted, **parts})
        elif self.hf.config._attn_implementation != wanted:
            self.hf.set_attn_implementation(wanted)

    @property
    def device(self) -> torch.device:
        return next(self.hf.parameters()).device

    @property
    def decoder(self) -> Any:
        """The transformers model without its head."""
        return (
            self.hf.model if self.hf.base_model is self.hf else self.hf.base_model
        )  # Llama 4 names its decoder otherwise

    @contextlib.contextmanager
    def precision(self) -> Iterator[None]:
        """bf16 products over fp32 weights where asked, plain fp32 otherwise."""
        if self.compute == torch.float32:
            yield
        else:
            # without its cache: a weight is used once a pass, and a cached copy would stay in memory to the end of the pass
            with torch.autocast(self.device.type, dtype=self.compute, cache_enabled=False):
                yield

    @contextlib.contextmanager
    def unrounded(self) -> Iterator[None]:
        """For a while products are fp32. A frozen weight in bf16 is cast for its own product: all at once could need too much memory."""
        before, self.compute = self.compute, torch.float32
        half: list[Any] = [
            layer for layer in self.hf.modules() if type(layer) is nn.Linear and layer.weight.dtype != torch.float32
        ]
        for layer in half:
            layer.forward = functools.partial(_in_fp32, layer)
        try:
            yield
        finally:
            self.compute = before
            for layer in half:
                del layer.forward

    def forward(self, batch: Batch) -> Tensor:
        """[T, D] hidden states, after the final norm, of the packed tokens."""
        if batch.images is not None:
            prove_images(self, batch.images.prompts)
        longest = max(batch.record_lengths)
        self.require_positions(longest)
        if self.same_rope_up_to is None:
            return self._states(batch)
        if len(batch.layout.records) > 1 and longest > self.same_rope_up_to:
            return self._long_ones_apart(batch, self.same_rope_up_to)
        with rope_for(self.hf, longest):
            return self._states(batch)

    def require_positions(self, tokens: int, where: str = "") -> None:
        """Raise UserError if the model cannot read a sequence of so many tokens."""
        if self.max_positions is not None and tokens > self.max_positions:
            what = t(
                "a record has {tokens} tokens, and {kind} can read {most}",
                tokens,
                type(self.hf).__name__,
                self.max_positions,
            )
            raise UserError(what, where=where, fix=t("Set max_length to {most} or less.", self.max_positions))

    def _long_ones_apart(self, batch: Batch, limit: int) -> Tensor:
        """[T, D] hidden states where rotary frequencies depend on the length: each record of more than `limit` tokens is read alone."""
        layout = batch.layout
        ids, positions = (layout.spread(x).split(layout.lengths) for x in (batch.input_ids, batch.position_ids))
        long = [i for i, tokens in enumerate(batch.record_lengths) if tokens > limit]
        short = [i for i in range(len(layout.records)) if i not in long]
        states: dict[int, Tensor] = {}
        for part in filter(None, (short, *([i] for i in long))):
            joined = lambda values, part=part: torch.cat([values[i] for i in part])
            images, records = batch.images and batch.images.part(part), Layout(tuple(layout.records[i] for i in part))
            one = replace(batch, input_ids=joined(ids), position_ids=joined(positions), layout=records, images=images)
            states.update(zip(part, self(one).split(one.layout.lengths), strict=True))
        return layout.gathered(torch.cat([states[i] for i in range(len(states))]))

    def _states(self, batch: Batch) -> Tensor:
        decoder = self.decoder
        with self.precision():
            images = batch.images
            if self.packed:
                ids, positions, plan = batch.input_ids, batch.position_ids, plan_of(batch.layout)
                group = batch.sequence and batch.sequence.dividing(batch.tokens)
                if group is not None:
                    ids, positions = group.own(ids), group.own(positions)
                # Without a mask transformers looks at the positions for one, and waits for the GPU.
                no_mask = None if self.device.type == "cpu" else torch.ones_like(ids, dtype=torch.bool)[None]
                states = decoder(
                    input_ids=ids[None],
                    attention_mask=no_mask,
                    position_ids=positions[None] if images is None else self._positions(batch, images),
                    use_cache=False,
                    packed_plan=plan if group is None else SplitPlan(plan, group),
                    **({} if images is None else self.seen(ids[None], images, [1] * len(images.records))),
                ).last_hidden_state[0]
                return states if group is None else group.whole(states, batch.tokens)
            ids, mask, positions, index = padded_rows(batch)
            places = {"position_ids": positions} if self._takes_positions else {}
            if images is not None:
                times = [len(responses) for _, responses in batch.layout.records]
                places |= self.seen(ids, images, times) | {
                    "position_ids": self.image_positions(ids, mask, images, times)
                }
            states = decoder(input_ids=ids, attention_mask=mask, use_cache=False, **places)
            return states.last_hidden_state.flatten(0, 1)[index]

    def seen(self, ids: Tensor, images: BatchImages, times: Sequence[int]) -> dict[str, Tensor]:
        """The arguments of the decoder for the images in rows of tokens: each record's so often."""
        kinds = {name: torch.isin(ids, images.token_ids).long() for name in _TOKEN_KINDS if name in self._takes}
        return images.joined(times) | kinds

    def image_positions(self, ids: Tensor, mask: Tensor, images: BatchImages, times: Sequence[int]) -> Tensor:
        """[R, L] positions of padded rows; [3, R, L] in time, height and width for a model whose images have such."""
        if not hasattr(self.decoder, "get_rope_index"):
            return torch.arange(ids.shape[1], device=ids.device).expand_as(ids)
        takes = inspect.signature(self.decoder.get_rope_index).parameters
        kinds = {"mm_token_type_ids": torch.isin(ids, images.token_ids).long()} if "mm_token_type_ids" in takes else {}
        positions, _ = self.decoder.get_rope_index(
            ids, attention_mask=mask, **kinds, **images.joined(times, list(takes))
        )
        return positions

    def _positions(self, batch: Batch, images: BatchImages) -> Tensor:
        """Positions of the packed tokens: those that they have in padded rows."""
        ids, mask, _, index = padded_rows(batch)
        positions = self.image_positions(ids, mask, images, [len(responses) for _, responses in batch.layout.records])
        return positions.flatten(-2)[..., index].unsqueeze(-2)


_TOKEN_KINDS = ("mm_token_type_ids", "token_type_ids")
"""Arguments with 1 for the tokens of images and 0 for text."""


def _in_fp32(layer: nn.Linear, x: Tensor) -> Tensor:
    return F.linear(x, layer.weight.float(), None if layer.bias is None else layer.bias.float())


def padded_rows(batch: Batch) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """The batch as plain right-padded rows of prompt + response.

    Returns ids, mask and positions, each [R, L], and [T] the position of each packed token in the flattened rows.
    A prompt's tokens are read from its first response's row.
    """
    rows, packed = batch.layout.rows(), batch.layout.spread(batch.input_ids)
    longest = max(p + r for _, p, _, r in rows)
    ids = packed.new_zeros((len(rows), longest))
    mask = torch.zeros_like(ids)
    index = torch.empty_like(packed)
    for i, (prompt_at, prompt, at, size) in reversed(list(enumerate(rows))):
        ids[i, :prompt] = packed[prompt_at : prompt_at + prompt]
        ids[i, prompt : prompt + size] = packed[at : at + size]
        mask[i, : prompt + size] = 1
        index[prompt_at : prompt_at + prompt] = torch.arange(prompt, device=index.device) + i * longest
        index[at : at + size] = torch.arange(prompt, prompt + size, device=index.device) + i * longest
    positions = torch.arange(longest, device=ids.device).expand_as(ids)
    return ids, mask, positions, batch.layout.gathered(index)


class _WithBackbone(nn.Module):
    """What both kinds of models share."""

    def __init__(self, model: Any, *, compute: torch.dtype = torch.float32, packed: bool = True) -> None:
        super().__init__()
        self.backbone = Backbone(model, compute=compute, packed=packed)

    @property
    def hf(self) -> Any:
        """The transformers model inside."""
        return self.backbone.hf

    def states(self, batch: Batch) -> Tensor:
        """[T, D] hidden states, after the final norm, of the packed tokens."""
        states: Tensor = self.backbone(batch)
        return states


class LanguageModel(_WithBackbone):
    """A causal language model: log-probabilities of the batch's response tokens."""

    def forward(self, batch: Batch) -> Tensor:
        """[M] fp32 log-probability of each response token given all before it, at the batch's temperature."""
        batch = batch.predicting
        return token_logprobs(self.backbone, self.backbone(batch), batch)


def token_logprobs(backbone: Backbone, states: Tensor, batch: Batch) -> Tensor:
    """[M] fp32 log-probabilities from the [T, D] hidden states of `batch`, through the language head of the model inside."""
    return _of_tokens(backbone, states, batch)[0]


def token_logprobs_and_entropy(backbone: Backbone, states: Tensor, batch: Batch) -> tuple[Tensor, Tensor]:
    """What `token_logprobs` gives, and the [M] entropy (nats) of the distributions that the tokens come from."""
    logprobs, entropy = _of_tokens(backbone, states, batch, with_entropy=True)
    return logprobs, entropy


def _of_tokens(backbone: Backbone, states: Tensor, batch: Batch, with_entropy: bool = False) -> tuple[Tensor, ...]:
    weight, options = language_head(backbone)
    options["scale"] /= batch.temperature
    places, targets, group = (
        batch.predict,
        batch.targets,
        batch.sequence and batch.sequence.dividing(len(batch.targets)),
    )
    if group is not None:
        places, targets = group.own(places), group.own(targets)
    made = chunked_logprobs(states.index_select(0, places), weight, targets, **options, with_entropy=with_entropy)
    return made if group is None else tuple(group.whole(values, len(batch.targets)) for values in made)


def language_head(backbone: Backbone) -> tuple[Tensor, dict[str, Any]]:
    """The [V, D] weight of the language head, and what else makes logits of hidden states: bias, scale, soft cap, type of the products."""
    config, head = backbone.hf.config.get_text_config(), backbone.hf.get_output_embeddings()
    scale = getattr(config, "logit_scale", None)
    if scale is None:
        divisor = getattr(config, "logits_scaling", None)
        scale = 1.0 / divisor if divisor else 1.0
    softcap = getattr(config, "final_logit_softcapping", None)
    return adapted_weight(head), {
        "bias": getattr(head, "bias", None),
        "scale": scale,
        "softcap": softcap,
        "compute": backbone.compute,
    }


class RewardModel(_WithBackbone):
    """A backbone with a linear head, read at the last token of each response: the token is found from lengths, never from pad ids."""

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
        """With `head` a saved one, whose scoring the model's config holds; else a new one of so many `heads`. `scoring` replaces both's."""
        super().__init__(model, compute=compute, packed=packed)
        width = model.config.get_text_config().hidden_size
        if head is None:
            head = nn.Linear(width, heads, bias=False)
            nn.init.normal_(head.weight, std=1.0 / (width + 1) ** 0.5)
            scoring = scoring or Scoring(attributes=tuple(f"reward_{n}" for n in range(heads)) if heads > 1 else ())
        self.head = head
        self.scoring = scoring or scoring_of(model.config, head.out_features)

    def forward(self, batch: Batch) -> Tensor:
        """[G, N] fp32 rewards, 0 where there is no response; [G, N, A] of a model with A > 1 heads."""
        return self._on_grid(self._read(batch, batch.last), batch)

    def score(self, batch: Batch, flagged: Tensor | None = None) -> Tensor:
        """[G, N] fp32 the one score of each response, heads combined and put on a scale as `scoring` says; 0 where there is no response.

        `flagged`, [G] booleans, marks the safety prompts of Llama 2's rule.
        """
        if self.scoring.steps:
            right = self.token_scores(batch).sigmoid().cpu()  # the product is in float64, which not every GPU has
            scores = (
                over_steps(right, batch.response.cpu(), batch.present.numel(), self.scoring.steps)
                .float()
                .to(batch.present.device)
            )
            return scores.view(batch.present.shape) * batch.present
        combined = self.scoring.combine(self(batch), None if flagged is None else flagged[:, None])
        return self.scoring.final(combined).masked_fill(~batch.present, 0.0)

    def token_scores(self, batch: Batch) -> Tensor:
        """[M] fp32 score of the text up to each token in the loss, that token included."""
        return self._read(batch, batch.place).squeeze(-1)

    def with_logprobs(self, batch: Batch) -> tuple[Tensor, Tensor]:
        """Rewards as `forward` gives them and [M] token log-probabilities by the language head, from one pass of the backbone."""
        states = self.backbone(batch)
        scores = self.head(states.index_select(0, batch.last).float())
        return self._on_grid(scores, batch), token_logprobs(self.backbone, states, batch)

    def _read(self, batch: Batch, at: Tensor) -> Tensor:
        """[len(at), A] what the head says of the hidden states at these places of the row."""
        features = self.backbone(batch).index_select(0, at) if batch.features is None else batch.features
        scores: Tensor = self.head(features.float())
        return scores

    def _on_grid(self, scores: Tensor, batch: Batch) -> Tensor:
        return batch.on_grid(scores if scores.shape[1] > 1 else scores.squeeze(-1))


@torch.no_grad()
def freeze(model: Any, compute: torch.dtype, head: nn.Linear | None = None) -> None:
    """Switch training off, and keep the weights of linear layers in `compute`: the same results in half the memory.

    All others are in fp32: embeddings, also those tied to the language head, and `head`, which trains beside an adapter. Weights in 4 bits
    stay as they are.
    """
    model.eval().requires_grad_(False)
    if compute == torch.float32:
        return
    embeddings, linear = model.get_input_embeddings().weight, set[int]()
    for layer in model.modules():
        if type(layer) is nn.Linear and layer is not head and layer.weight is not embeddings:
            layer.weight = nn.Parameter(layer.weight.to(compute), requires_grad=False)
            linear.add(id(layer.weight))
    for parameter in model.parameters():
        if id(parameter) not in linear and not hasattr(parameter, "quant_type"):  # those are packed later
            parameter.data = parameter.data.to(
                torch.float32, copy=True
            )  # else the file that it was read from would stay in memory
