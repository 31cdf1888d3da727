"""Open a policy or reward model: locate and load it, move it to its device, choose its layout, and add its adapter.

Every command opens its models here: training, sampling, chat, evaluation, judges, rounds and online methods.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any, Literal

import torch
from torch import nn
from transformers import MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING, AutoModelForSequenceClassification

from preftune.config.run import LoraConfig
from preftune.data.packing.batch import collate
from preftune.errors import UserError
from preftune.language import t
from preftune.models.adapter_chain import find_adapter_chain
from preftune.models.architecture import disable_dropout, get_language_model_class, has_text_only_class
from preftune.models.attention import PACKED_ATTENTION_NAME
from preftune.models.cpu.layers import use_memory_efficient_layers
from preftune.models.encoder import EncoderRewardModel
from preftune.models.encoder_io import choose_trainable_weights, open_encoder_reward_model
from preftune.models.fused import enable_fused_kernels
from preftune.models.half_precision import upcast_unusable_weights
from preftune.models.layout import HIDDEN_STATE_TOLERANCE, choose_layout, make_probe_records
from preftune.models.load import (
    ModelSource,
    find_score_head,
    is_bidirectional_encoder,
    is_encoder_config,
    is_reward_model,
    load_causal_lm,
    load_classifier,
    locate_model,
    read_config,
)
from preftune.models.lora import LoraAdapter, quantise_to_nf4, set_dequantisation_dtype
from preftune.models.policy import LanguageModel, RewardModel, freeze_model
from preftune.models.scoring import Scoring
from preftune.models.train_mode import disable_training_noise
from preftune.utils.device import is_gpu


def open_policy(
    model: str | ModelSource,
    *,
    compute: torch.dtype = torch.float32,
    device: torch.device | str = "cpu",
    lora: LoraConfig | None = None,
    recompute_activations: bool = False,
    frozen: bool = False,
) -> LanguageModel:
    """Open a language model to train, to sample from, or (`frozen`) to use as the reference.

    `model.backbone.notices` are messages for the user, for instance if the model is slower than others. Raises
    UserError for a model that cannot be used.
    """
    frozen_in = compute if frozen or lora is not None else None
    source = _to_model_source(model)
    inner = load_causal_lm(source, frozen_in=frozen_in)
    with _refusing_unknown_architectures(inner):
        policy = LanguageModel(inner, compute=compute)
    if frozen:
        freeze_model(policy.hf, compute)
    _prepare_model(policy, device, lora, recompute_activations)
    if lora is not None and policy.backbone.adapter is not None:
        policy.backbone.adapter.chain, notices = find_adapter_chain(source, policy.hf, lora.combine)
        policy.backbone.notices += notices
    return policy


def open_reward_model(
    model: str | ModelSource,
    *,
    compute: torch.dtype = torch.float32,
    device: torch.device | str = "cpu",
    new_head: Literal["random", "zero"] | None = None,
    scoring: Scoring | None = None,
    language_head: bool = False,
    lora: LoraConfig | None = None,
    recompute_activations: bool = False,
    label: str | None = None,
    frozen: bool = False,
) -> RewardModel:
    """Open a reward model to train or to score with.

    `new_head` allows starting from a language model, and sets how its new score head is initialised. `scoring` defines
    the heads and how they are combined into one score; a saved reward model must have the same heads. `language_head`
    keeps the language head for the loss. In a `frozen` model only the score head is trained. Raises UserError for a
    model that cannot be used.
    """
    source = _to_model_source(model)
    is_encoder = is_bidirectional_encoder(source)
    if language_head and (is_encoder or is_reward_model(source)):
        fix = "Start from the language model, or turn that part of the loss off."
        raise UserError("a reward model has no language head, and the loss needs one", where=source.name, fix=fix)
    if is_encoder:
        encoder = open_encoder_reward_model(source, compute=compute, new_head=new_head, scoring=scoring, label=label)
        _override_scoring(source, encoder, scoring)
        _prepare_encoder(encoder, lora, recompute_activations, frozen)
        return encoder.to(device)
    frozen_in = compute if frozen or lora is not None else None
    if is_reward_model(source):
        classifier = load_classifier(source, label=label, frozen_in=frozen_in)
        reward = RewardModel(classifier, head=find_score_head(classifier)[1], compute=compute)
        _override_scoring(source, reward, scoring)
    elif new_head is None:
        raise UserError(
            "this is no reward model: it has no score head",
            where=source.name,
            fix="Train one with `preftune train reward`.",
        )
    else:
        inner = load_causal_lm(_choose_reward_backbone(source), frozen_in=frozen_in)
        output = inner.get_output_embeddings()
        if output is not None and output.weight is not inner.get_input_embeddings().weight and not language_head:
            output.requires_grad_(False)  # the loss does not use it
        scoring = scoring or Scoring()
        with _refusing_unknown_architectures(inner):
            reward = RewardModel(inner, heads=scoring.heads, scoring=scoring, compute=compute)
        if new_head == "zero":
            nn.init.zeros_(reward.head.weight)
        if type(inner.config) not in MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING:
            line = "transformers has no reward models of type {type}: only Preftune can load the one that is saved."
            reward.backbone.notices.append(t(line, inner.config.model_type))
    if frozen:
        # A model whose head is trained is saved again, so its weights must not be rounded. Scores are the same anyway.
        is_exact = getattr(reward.hf, "preftune_dtype", None) == compute
        dtype = compute if is_exact or new_head is None else torch.float32
        freeze_model(reward.hf, dtype, reward.head)
        reward.head.requires_grad_(True)
    _prepare_model(reward, device, lora, recompute_activations)
    return reward


def _override_scoring(source: ModelSource, model: RewardModel, scoring: Scoring | None) -> None:
    if scoring is not None:
        _require_same_heads(source, model.scoring, scoring)
        model.scoring = scoring


def _prepare_encoder(
    model: EncoderRewardModel, lora: LoraConfig | None, recompute_activations: bool, frozen: bool
) -> None:
    choose_trainable_weights(model, lora=lora, frozen=frozen)
    if recompute_activations:
        _recompute_activations(model)


def _choose_reward_backbone(source: ModelSource) -> ModelSource:
    """Use only the language model of a vision-language model if transformers has no classifier for the whole."""
    base = source
    while base.base is not None:
        base = base.base
    if base.gguf:
        return source
    config = read_config(base)
    if has_text_only_class(config) and type(config) not in MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING:
        return replace(source, text_only=True)
    return source


def _to_model_source(model: str | ModelSource) -> ModelSource:
    return locate_model(model) if isinstance(model, str) else model


def _prepare_model(
    model: LanguageModel | RewardModel, device: torch.device | str, lora: LoraConfig | None, recompute_activations: bool
) -> None:
    if lora is not None:  # before the model is moved: in fp32 the GPU may have no room for it
        head = model.head if isinstance(model, RewardModel) else None
        compute = model.backbone.compute
        if lora.base == "nf4":
            quantise_to_nf4(model.hf, compute, (head, model.hf.get_output_embeddings()))
        freeze_model(model.hf, compute, head)
    model.to(device)
    upcast_unusable_weights(model, model.backbone.compute)
    set_dequantisation_dtype(model, model.backbone.compute)
    with _refusing_unknown_architectures(model.hf):
        _require_causal(model)
        disable_training_noise(model.hf, partial(_compute_probe_states, model))
    use_memory_efficient_layers(model.backbone.hf)
    notice = enable_fused_kernels(model.backbone.hf, model.backbone.device)
    if notice:
        model.backbone.notices.append(notice)
    with _refusing_unknown_architectures(model.hf):
        notice = _probe_layout(model, lora, recompute_activations)
    if notice:
        model.backbone.notices.append(notice)
    _add_adapter(model, lora)
    model.to(device)
    if recompute_activations:
        _recompute_activations(model)


def _probe_layout(
    model: LanguageModel | RewardModel, lora: LoraConfig | None, recompute_activations: bool
) -> str | None:
    """Run `choose_layout`, on a GPU with the backward pass if the layers train. It needs no more memory than a step."""
    trains = lora is not None or any(parameter.requires_grad for parameter in model.backbone.decoder.parameters())
    if not (trains and is_gpu(model.backbone.device)):
        return choose_layout(model)
    if not recompute_activations:
        return choose_layout(model, backward=True)
    was_training = model.hf.training
    _recompute_activations(model)
    model.hf.train()  # transformers recomputes only in this mode
    try:
        return choose_layout(model, backward=True)
    finally:
        model.hf.train(was_training)


@contextlib.contextmanager
def _refusing_unknown_architectures(model: Any) -> Iterator[None]:
    """Convert whatever an architecture raises on a probe text to a UserError. Lack of memory is not its fault."""
    try:
        yield
    except (UserError, torch.OutOfMemoryError, MemoryError):
        raise
    except Exception as error:
        reason = f"{type(error).__name__}: {' '.join(str(error).split())[:160]}"
        what = t("{kind} cannot be run as a language model on text ({reason})", type(model).__name__, reason)
        raise UserError(what, where=model.name_or_path, fix="Use one of the supported models.") from error


def _add_adapter(model: LanguageModel | RewardModel, lora: LoraConfig | None) -> None:
    if lora is not None:
        settings = lora.model_dump(include={"rank", "alpha", "rslora", "dropout", "targets"})
        model.backbone.adapter = LoraAdapter(model.hf, **settings)
        model.backbone.notices += model.backbone.adapter.notices
        if isinstance(model, RewardModel):
            model.head.requires_grad_(True)


def _recompute_activations(model: LanguageModel | RewardModel) -> None:
    model.hf.activation_checkpointing_enable(activation_checkpointing_kwargs={"use_reentrant": False})
    model.hf.disable_input_require_grads()  # only reentrant recomputation needs gradients of frozen embeddings


def build_meta_model(
    architecture: Any,
    *,
    reward: bool,
    compute: torch.dtype,
    lora: LoraConfig | None,
    recompute_activations: bool,
    frozen: bool = False,
) -> tuple[LanguageModel | RewardModel, list[int]]:
    """Build a trainable model on the meta device from a transformers config, and return its linear layers' sizes too.

    In a `frozen` model only the score head is trained.
    """
    disable_dropout(architecture)
    saved_dtype = getattr(architecture, "dtype", None)
    if is_encoder_config(architecture):
        architecture.num_labels = 1
        with torch.device("meta"):
            classifier = AutoModelForSequenceClassification.from_config(architecture, dtype=torch.float32)
            encoder = EncoderRewardModel(classifier, compute=compute, scoring=Scoring())
            _prepare_encoder(encoder, lora, recompute_activations, frozen)
        return encoder, []  # no weights are stored in a smaller dtype
    with torch.device("meta"):
        inner = get_language_model_class(architecture).from_config(
            architecture, attn_implementation=PACKED_ATTENTION_NAME, dtype=torch.float32
        )
        model = RewardModel(inner, compute=compute) if reward else LanguageModel(inner, compute=compute)
    if reward:
        output = inner.get_output_embeddings()
        if output.weight is not inner.get_input_embeddings().weight:
            output.requires_grad_(False)
    heads = (inner.get_output_embeddings(), getattr(model, "head", None))
    linear = [layer.weight.numel() for layer in inner.modules() if type(layer) is nn.Linear and layer not in heads]
    if frozen and isinstance(model, RewardModel):
        inner.requires_grad_(False)
    if lora is not None or (frozen and saved_dtype == compute):
        freeze_model(inner, compute)
    with torch.device("meta"):
        _add_adapter(model, lora)
    if recompute_activations:
        _recompute_activations(model)
    return model, linear


def _compute_probe_states(model: LanguageModel | RewardModel) -> torch.Tensor:
    record = make_probe_records(min(model.hf.config.get_text_config().vocab_size, 100))[1]
    with model.backbone.unpacked():
        return model.states(collate([record]).to(model.backbone.device))


@torch.no_grad()
def _require_causal(model: LanguageModel | RewardModel) -> None:
    """Raise UserError if a token's hidden state depends on later tokens, as in BERT."""
    backbone = model.backbone
    record = make_probe_records(min(model.hf.config.get_text_config().vocab_size, 100))[1]
    prefix = replace(record, responses=(record.responses[0][:1],))
    was_packed = backbone.packed
    backbone.use_packed(False)
    full_states = backbone(collate([record]).to(backbone.device)).float()
    prefix_states = backbone(collate([prefix]).to(backbone.device)).float()
    backbone.use_packed(was_packed)
    gap = (full_states[: len(prefix_states)] - prefix_states).norm()
    if not gap < HIDDEN_STATE_TOLERANCE[backbone.compute] * prefix_states.norm():
        what = t("{kind} reads later tokens too, so it cannot write text from left to right", type(model.hf).__name__)
        raise UserError(what, where=model.hf.name_or_path, fix="Use a decoder-only language model.")


def _require_same_heads(source: ModelSource, saved: Scoring, wanted: Scoring) -> None:
    """Raise UserError unless a reward model that is trained further has the heads that the settings name."""
    if saved.heads == wanted.heads and (saved.heads == 1 or saved.attributes == wanted.attributes):
        return

    def names(scoring: Scoring) -> str:
        return ", ".join(scoring.attributes) or "one reward without a name"

    raise UserError(
        t(
            "the reward model to start from has heads for {saved}, and method.attributes asks for {wanted}",
            names(saved),
            names(wanted),
        ),
        where=source.name,
        fix="Name its attributes in its order, or start from the language model.",
    )
