"""How a model reads a batch: as one packed row, or as padded rows where packing does not give the model's own numbers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from transformers import MODEL_FOR_CAUSAL_LM_MAPPING, PreTrainedModel

from preftune.data.packing.batch import collate
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.errors import UserError
from preftune.language import t
from preftune.models.fused import missing_compiler
from preftune.models.load import ModelSource, read_config
from preftune.models.policy import LanguageModel, RewardModel
from preftune.models.rounding import TOLERANCE

SMALL = ((7, (4, 2, 5)), (3, (6,)))
LONG = ((40, (30, 20, 35)), (50, (60,)), (20, (45, 25)))
"""Tokens of records' prompts, after what they share, and responses. FlexAttention has other kernels for rows of less than 256 tokens."""


def undivided(config: Any) -> UserError:
    """The error where processes are to share the texts of a model with this config, which needs padded rows."""
    what = t("processes cannot share the texts of {type}: it does not read them as one packed row", config.model_type)
    return UserError(what, where="sequence_parallel", fix="Leave it out.")


def probe_trees(vocabulary: int, shapes: Sequence[tuple[int, Sequence[int]]] = SMALL) -> list[TokenizedRecord]:
    """Records of arbitrary tokens with a shared prefix, on which two ways to read a batch can be compared."""
    rng = np.random.default_rng(0)
    draw = lambda n: np.asarray(rng.integers(0, vocabulary, n))
    shared, made = draw(10), []
    for p, rs in shapes:
        prompt, responses, n = np.concatenate([shared, draw(p)]), tuple(draw(r) for r in rs), len(rs)
        made.append(TokenizedRecord("probe", "", prompt, responses, (True,) * n, np.zeros(n), np.zeros((n, n))))
    return made


def require_divisible(source: ModelSource, processes: int) -> None:
    """Raise UserError, before the model is loaded, if so many processes cannot share a text that it reads."""
    while source.base is not None:
        source = source.base
    config = read_config(source.plain)
    kind: Any = MODEL_FOR_CAUSAL_LM_MAPPING.get(type(config), PreTrainedModel)
    heads = config.get_text_config().num_attention_heads
    if processes > heads:
        what = t("the attention of this model has {heads} heads, too few for {n} processes", heads, processes)
        raise UserError(what, where="sequence_parallel", fix=t("Set it to {n} or less.", heads))
    if kind._is_stateful or (kind is not PreTrainedModel and not kind._can_set_attn_implementation()):
        raise undivided(config)


def layout_gap(model: LanguageModel | RewardModel, tokenized: Sequence[TokenizedRecord]) -> float:
    """Largest difference between packed and padded hidden states, relative to the largest padded one. Leaves the layout as it was."""
    batch = collate(tokenized).to(model.backbone.device)
    before = model.backbone.packed
    try:
        with torch.no_grad():
            model.backbone.use_packed(False)
            padded = model.states(batch).float()
            model.backbone.use_packed(True)
            packed = model.states(batch).float()
    finally:
        model.backbone.use_packed(before)
    return float((packed - padded).abs().max() / padded.abs().max().clamp(min=1e-6))


def gradient_gap(model: LanguageModel | RewardModel, tokenized: Sequence[TokenizedRecord]) -> float:
    """Largest difference between the gradients of a weight of the first layer, packed and padded, relative to the largest padded one."""
    batch, backbone = collate(tokenized).to(model.backbone.device), model.backbone
    weights = list(backbone.decoder.parameters())
    weight, before = next((p for p in weights if p.ndim == 1), weights[-1]), backbone.packed
    trained, found = weight.requires_grad, list[Tensor]()
    weight.requires_grad_(True)
    try:
        with torch.enable_grad():
            for packed in (False, True):
                backbone.use_packed(packed)
                states = backbone(batch).float()
                pattern = torch.linspace(-1, 1, states.numel(), device=states.device).view_as(states)
                found += torch.autograd.grad((states * pattern).sum(), [weight])
    finally:
        weight.requires_grad_(trained)
        backbone.use_packed(before)
    return float((found[1] - found[0]).abs().max() / found[0].abs().max().clamp(min=1e-6))


def choose_layout(model: LanguageModel | RewardModel, *, backward: bool = False) -> str | None:
    """Keep the packed row where it gives this model's own numbers, else fall back to padded rows; returns the notice to show, if any.

    With `backward` gradients are compared too: a GPU may have a kernel for one direction only.
    Raises UserError where the log-probabilities differ from the model's own logits: its head does something this toolkit does not know.
    """
    vocabulary, on_cpu = min(model.hf.config.get_text_config().vocab_size, 1000), model.backbone.device.type == "cpu"
    tokenized, notice = probe_trees(vocabulary, SMALL if on_cpu else LONG), None
    if model.backbone.packed:
        try:
            gap = layout_gap(model, tokenized)
            if backward:
                gap = max(gap, gradient_gap(model, tokenized))
            reason = (
                t("packed and padded rows differ by {gap:.1e}", gap)
                if not gap < TOLERANCE[model.backbone.compute]
                else None
            )
        except Exception as error:  # whatever an unknown architecture raises, padded rows still work
            reason = f"{type(error).__name__}: {str(error).splitlines()[0][:120]}{missing_compiler(str(error))}"
        if reason:
            model.backbone.use_packed(False)
            notice = reason
    else:
        notice = t("its attention does not go through transformers' attention interface")
    if isinstance(model, LanguageModel):
        _check_head(model, tokenized[1])
    if notice:
        line = "{kind} is read as padded rows instead of one packed row ({why}): same numbers, more tokens."
        notice = t(line, type(model.hf).__name__, notice)
    return notice


def _check_head(model: LanguageModel, record: TokenizedRecord) -> None:
    """Compare with the logits of a record that has one response: a plain row of text."""
    batch = collate([record]).to(model.backbone.device)
    with torch.no_grad():
        ours = model(batch)
        packed = model.backbone.packed
        model.backbone.use_packed(False)
        with model.backbone.precision():
            logits = model.hf(input_ids=batch.input_ids[None], use_cache=False).logits[0].float()
        model.backbone.use_packed(packed)
    theirs = torch.log_softmax(logits, -1)[batch.predict, batch.targets]
    gap = float((ours - theirs).abs().max())
    if not gap < 20 * TOLERANCE[model.backbone.compute]:
        raise UserError(
            t(
                "log-probabilities of {kind} differ by {gap:.2g} from its own logits: its output head is not supported",
                type(model.hf).__name__,
                gap,
            ),
            where="model",
            fix="Please report the architecture.",
        )
