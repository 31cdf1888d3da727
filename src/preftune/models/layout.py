"""Choose between sequence packing and padding: a batch is one packed row unless that changes the model's outputs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from transformers import MODEL_FOR_CAUSAL_LM_MAPPING, PreTrainedModel

from preftune.data.packing.batch import PackedLayout, collate
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.errors import UserError
from preftune.language import t
from preftune.models.attention import AttentionShape, PackedPlan, list_attention_shapes
from preftune.models.fused import get_missing_compiler_hint
from preftune.models.load import ModelSource, read_config
from preftune.models.policy import Backbone, LanguageModel, RewardModel
from preftune.models.rounding import HIDDEN_STATE_TOLERANCE
from preftune.utils.device import is_gpu

SHORT_PROBE_SHAPES = ((7, (4, 2, 5)), (3, (6,)))
LONG_PROBE_SHAPES = ((40, (30, 20, 35)), (50, (60,)), (20, (45, 25)))
"""Lengths of each probe record's prompt (after the shared prefix) and responses.

FlexAttention uses other kernels for rows of fewer than 256 tokens.
"""


def sequence_parallel_unsupported_error(config: Any) -> UserError:
    """Return the error for sequence parallelism with a model that needs padded rows."""
    what = t("processes cannot share the texts of {type}: it does not read them as one packed row", config.model_type)
    return UserError(what, where="sequence_parallel", fix="Leave it out.")


def make_probe_records(
    vocabulary: int, shapes: Sequence[tuple[int, Sequence[int]]] = SHORT_PROBE_SHAPES
) -> list[TokenizedRecord]:
    """Create records of random tokens with a shared prefix, on which packed and padded rows can be compared."""
    rng = np.random.default_rng(0)

    def sample_tokens(count: int) -> np.ndarray:
        return np.asarray(rng.integers(0, vocabulary, count))

    shared = sample_tokens(10)
    records = []
    for prompt_length, response_lengths in shapes:
        prompt = np.concatenate([shared, sample_tokens(prompt_length)])
        responses = tuple(sample_tokens(length) for length in response_lengths)
        n = len(responses)
        records.append(TokenizedRecord("probe", "", prompt, responses, (True,) * n, np.zeros(n), np.zeros((n, n))))
    return records


def require_sequence_parallel_support(source: ModelSource, processes: int) -> None:
    """Raise UserError, before loading the model, if it can't run sequence-parallel on this many processes."""
    while source.base is not None:
        source = source.base
    config = read_config(source.plain)
    model_class: Any = MODEL_FOR_CAUSAL_LM_MAPPING.get(type(config), PreTrainedModel)
    heads = config.get_text_config().num_attention_heads
    if processes > heads:
        what = t("the attention of this model has {heads} heads, too few for {n} processes", heads, processes)
        raise UserError(what, where="sequence_parallel", fix=t("Set it to {n} or less.", heads))
    layer_types = getattr(config.get_text_config(), "layer_types", None) or ()
    if {"linear_attention", "mamba", "conv"}.intersection(layer_types):  # recurrent state cannot be split by tokens
        raise sequence_parallel_unsupported_error(config)
    if model_class is not PreTrainedModel and not model_class._can_set_attn_implementation():
        raise sequence_parallel_unsupported_error(config)


def measure_packed_state_error(model: LanguageModel | RewardModel, tokenized: Sequence[TokenizedRecord]) -> float:
    """Return the largest difference between packed and padded hidden states, relative to the largest padded one.

    The model's layout is left unchanged.
    """
    batch = collate(tokenized).to(model.backbone.device)
    was_packed = model.backbone.packed
    try:
        with torch.no_grad():
            model.backbone.use_packed(False)
            padded = model.states(batch).float()
            model.backbone.use_packed(True)
            packed = model.states(batch).float()
    finally:
        model.backbone.use_packed(was_packed)
    return float((packed - padded).abs().max() / padded.abs().max().clamp(min=1e-6))


def measure_packed_gradient_error(model: LanguageModel | RewardModel, tokenized: Sequence[TokenizedRecord]) -> float:
    """Return the largest difference between a first-layer weight's packed and padded gradients.

    It is relative to the largest padded gradient.
    """
    backbone = model.backbone
    batch = collate(tokenized).to(backbone.device)
    weights = list(backbone.decoder.parameters())
    weight = next((parameter for parameter in weights if parameter.ndim == 1), weights[-1])
    was_packed = backbone.packed
    required_grad = weight.requires_grad
    gradients: list[Tensor] = []
    weight.requires_grad_(True)
    try:
        with torch.enable_grad():
            for packed in (False, True):
                backbone.use_packed(packed)
                states = backbone(batch).float()
                pattern = torch.linspace(-1, 1, states.numel(), device=states.device).view_as(states)
                gradients += torch.autograd.grad((states * pattern).sum(), [weight])
    finally:
        weight.requires_grad_(required_grad)
        backbone.use_packed(was_packed)
    padded_gradient, packed_gradient = gradients
    return float((packed_gradient - padded_gradient).abs().max() / padded_gradient.abs().max().clamp(min=1e-6))


def choose_layout(model: LanguageModel | RewardModel, *, backward: bool = False) -> str | None:
    """Keep the packed row if it reproduces the model's outputs, else fall back to padded rows and return a notice.

    With `backward`, gradients are compared too: a GPU may have a kernel for one direction only.
    Raises UserError if the log-probabilities differ from the model's logits, which means that its head is not
    supported.
    """
    vocabulary = min(model.hf.config.get_text_config().vocab_size, 1000)
    shapes = LONG_PROBE_SHAPES if is_gpu(model.backbone.device) else SHORT_PROBE_SHAPES
    tokenized = make_probe_records(vocabulary, shapes)
    if model.backbone.packed:
        reason = _find_packing_failure(model, tokenized, backward)
        if reason:
            model.backbone.use_packed(False)
    else:
        reason = t("its attention does not go through transformers' attention interface")
    if isinstance(model, LanguageModel):
        _check_head(model, tokenized[1])
    if not reason:
        return None
    return describe_padded_fallback(model.backbone, reason)


def describe_padded_fallback(backbone: Backbone, reason: str) -> str:
    """Return the notice that a model is read as padded rows."""
    line = "{kind} is read as padded rows instead of one packed row ({why}): same numbers, more tokens."
    return t(line, type(backbone.hf).__name__, reason)


def find_attention_kernel_failure(backbone: Backbone, device: torch.device) -> str | None:
    """Return why a model whose layout was chosen on the CPU cannot use packed attention on `device`; None if it can.

    This needs none of the model's weights and no other process, so a failure cannot deadlock a sharded model.
    """
    try:
        shapes = list_attention_shapes(backbone.hf)
        gap = max((_measure_attention_error(shape, backbone.compute, device) for shape in shapes), default=0.0)
    except Exception as error:  # whatever Triton, the compiler or the driver raise, padded rows still work
        return _describe_error(error)
    if gap < HIDDEN_STATE_TOLERANCE[backbone.compute]:
        return None
    return t("packed and padded rows differ by {gap:.1e}", gap)


def _measure_attention_error(shape: AttentionShape, compute: torch.dtype, device: torch.device) -> float:
    """Return the largest relative difference of attention and its gradients between `device` and the CPU."""
    layout = PackedLayout(LONG_PROBE_SHAPES, 10)
    generator = torch.Generator().manual_seed(0)
    sizes = ((shape.query_heads, shape.key_dim), (shape.key_heads, shape.key_dim), (shape.key_heads, shape.value_dim))
    inputs = [torch.randn(heads, layout.tokens, dim, generator=generator).to(compute) for heads, dim in sizes]

    def attend(where: torch.device, dtype: torch.dtype) -> list[Tensor]:
        leaves = [tensor.detach().to(where, dtype).requires_grad_() for tensor in inputs]
        sinks = torch.zeros(shape.query_heads, device=where) if shape.has_sinks else None
        output = PackedPlan(layout).attend(
            *leaves, window=shape.window, scaling=shape.key_dim**-0.5, softcap=shape.softcap, sinks=sinks
        )
        gradients = torch.autograd.grad(output.float().square().sum(), leaves)
        return [tensor.detach().float().cpu() for tensor in (output, *gradients)]

    pairs = zip(attend(device, compute), attend(torch.device("cpu"), torch.float32), strict=True)
    return float(torch.stack([(actual - expected).norm() / expected.norm() for actual, expected in pairs]).max())


def _describe_error(error: Exception) -> str:
    first_line = next(iter(str(error).splitlines()), "")
    return f"{type(error).__name__}: {first_line[:120]}{get_missing_compiler_hint(str(error))}"


def _find_packing_failure(
    model: LanguageModel | RewardModel, tokenized: Sequence[TokenizedRecord], backward: bool
) -> str | None:
    """Compare packed with padded rows, and return why packing can't be used; None if it can."""
    try:
        gap = measure_packed_state_error(model, tokenized)
        if backward:
            gap = max(gap, measure_packed_gradient_error(model, tokenized))
        if gap < HIDDEN_STATE_TOLERANCE[model.backbone.compute]:
            return None
        return t("packed and padded rows differ by {gap:.1e}", gap)
    except Exception as error:  # whatever an unknown architecture raises, padded rows still work
        return _describe_error(error)


def _check_head(model: LanguageModel, record: TokenizedRecord) -> None:
    """Check our log-probabilities against the model's logits, on a record with one response (a plain row of text)."""
    batch = collate([record]).to(model.backbone.device)
    with torch.no_grad():
        actual = model(batch)
        with model.backbone.unpacked(), model.backbone.precision():
            logits = model.hf(input_ids=batch.input_ids[None], use_cache=False).logits[0].float()
    expected = torch.log_softmax(logits, -1)[batch.predict, batch.targets]
    gap = float((actual - expected).abs().max())
    if not gap < 20 * HIDDEN_STATE_TOLERANCE[model.backbone.compute]:
        raise UserError(
            t(
                "log-probabilities of {kind} differ by {gap:.2g} from its own logits: its output head is not supported",
                type(model.hf).__name__,
                gap,
            ),
            where="model",
            fix="Please report the architecture.",
        )
