"""Run setup: read and tokenize the records, then load model and reference. Data errors surface before a model loads."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import torch

from preftune.config.choices import OnError
from preftune.config.rollout import EngineName, SamplingRunConfig
from preftune.config.run import RunConfig
from preftune.data.dataset import SKIP_HINT, Dataset, may_drop_rows
from preftune.data.formats.legacy import predates_tool_use
from preftune.data.held_out import Splits, TrainingPrompts, describe_leaks
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.images import PromptImages
from preftune.data.packing.store import list_record_images, measure_records
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example
from preftune.distributed.world import Processes
from preftune.errors import UserError
from preftune.judges.answers import final_answer
from preftune.language import t
from preftune.methods import Method, RecordLoss
from preftune.methods.reward import BaseRewardOptions
from preftune.models import load
from preftune.models.encoder_io import load_pair_tokenizer
from preftune.models.layout import require_sequence_parallel_support
from preftune.models.open import open_policy, open_reward_model
from preftune.models.policy import LanguageModel, RewardModel
from preftune.models.vision import verify_image_packing
from preftune.runs.resume import ResumeState
from preftune.training.activation_offload import enable_activation_offload, require_offload_device
from preftune.training.data_key import find_cacheable_files
from preftune.training.data_validation import read_method_records
from preftune.training.fsdp import load_distributed_model
from preftune.training.learner import Learner
from preftune.training.legacy_models import match_checkpoint_architecture
from preftune.training.legacy_records import require_same_records
from preftune.training.legacy_records import tokenize_for_loss as tokenize_for_loss
from preftune.training.memory import lora_replica_fits
from preftune.training.model_defaults import choose_head_init, trains_encoder
from preftune.training.reference import RunningAverage, make_reference
from preftune.training.tokenized_data import DataPreparation, TokenizedData, pause_garbage_collection
from preftune.training.tokenized_data import adapt_tokenizer as adapt_tokenizer
from preftune.training.trainable_tokens import find_named_token_ids, set_up_token_rows
from preftune.utils.console import progress_console
from preftune.utils.device import compute_dtype, seed_everything


@dataclass
class OfflineSetup:
    """Everything a run needs before its first step."""

    method: Method
    loss: RecordLoss
    config: RunConfig
    world: Processes
    source: load.ModelSource
    tokenizer: ChatTokenizer
    learns_from: Sequence[Example]
    """The training records before tokenization."""
    train: Dataset
    held_out: Dataset | None
    learner: Learner
    compute: torch.dtype
    model_hash: str
    notices: list[str]
    judgements: Mapping[str, str] = field(default_factory=dict)
    """The annotations behind the training records, by feedback project."""
    prompts: TrainingPrompts | None = None
    """The keys of the prompts in `learns_from`, if they are already known."""


def validate_loss_settings(loss: RecordLoss, config: RunConfig, uses_reference: bool) -> None:
    """Raise UserError if the loss cannot work with these settings."""
    if config.lora is not None and config.lora.dropout and uses_reference:
        what = "dropout would make policy and reference differ before training"
        raise UserError(what, where="lora.dropout", fix="Set lora.dropout to 0.")
    if config.lora is not None and loss.model != "policy":
        for name, is_set in (("trainable_tokens", config.lora.names_tokens), ("combine", config.lora.combine)):
            if is_set:
                raise UserError(
                    "this setting does not apply to a reward model", where=f"lora.{name}", fix="Leave it out."
                )
    if config.prompts_per_step < loss.min_prompts_per_step:
        raise UserError(
            t("the loss compares the prompts of a step with each other, and {n} is too few", config.prompts_per_step),
            where="prompts_per_step",
            fix=t(
                "Set prompts_per_step to {least} or more; tokens_per_microbatch is what limits memory.",
                loss.min_prompts_per_step,
            ),
        )
    if config.cache_reference and loss.survey is not None and uses_reference:
        raise UserError(
            "the loss needs the reference on other combinations of prompts and responses in each step, "
            "so it cannot be cached",
            where="cache_reference",
            fix="Set cache_reference to false.",
        )


def reject_sequence_parallel_images(config: RunConfig, images: Sequence[PromptImages | None]) -> None:
    """Raise UserError if sequence parallelism is enabled and some prompts have images."""
    if config.sequence_parallel > 1 and any(image is not None for image in images):
        raise UserError("processes can share texts, but no images", where="sequence_parallel", fix="Leave it out.")


def load_training_tokenizer(
    source: load.ModelSource, config: RunConfig, resume: ResumeState | None = None
) -> ChatTokenizer:
    """Load the tokenizer of the model to train, with the chat template and prompt format of the config."""
    resume = resume or ResumeState.read(config)
    if trains_encoder(config):
        return _load_encoder_tokenizer(source, config, resume)
    data = config.data
    tokenizer = load.load_tokenizer(
        source, chat_template=config.chat_template, plain_prompts=data.template, system=data.system
    )
    tokenizer.for_reward_model = isinstance(config.method, BaseRewardOptions)
    tokenizer.use_response_format(config.response_format)
    tokenizer.use_template_kwargs(config.chat_template_kwargs)
    if resume.has_legacy_rules and not tokenizer.has_template:
        tokenizer.keep_plain_prompts()
    return tokenizer


def _load_encoder_tokenizer(source: load.ModelSource, config: RunConfig, resume: ResumeState) -> ChatTokenizer:
    """Load the tokenizer of an encoder reward model. Raises UserError for settings that need a decoder."""
    needs_decoder = {
        "chat_template": config.chat_template is not None,
        "chat_template_kwargs": bool(config.chat_template_kwargs),
        "shard": config.shard == "full",
        "method.imitation": config.method.imitation > 0,
    }
    for name, is_set in needs_decoder.items():
        if is_set:
            raise UserError("this setting does not apply to an encoder", where=name, fix="Leave it out.")
    tokenizer = load_pair_tokenizer(source)
    tokenizer.truncate_prompts_at(config.max_length)
    tokenizer.legacy = predates_tool_use(resume.manifest)
    return tokenizer


def locate_model_and_tokenizer(
    config: RunConfig, resume: ResumeState | None = None
) -> tuple[load.ModelSource, ChatTokenizer]:
    """Locate the model to train and load its tokenizer. Raises UserError for an unusable model or reference model."""
    source = load.locate_model(config.model)
    resume = resume or ResumeState.read(config)
    if resume.manifest is not None:
        source = match_checkpoint_architecture(source, Path(config.output))
    if config.sequence_parallel > 1:
        require_sequence_parallel_support(source, config.sequence_parallel)
    tokenizer = load_training_tokenizer(source, config, resume)
    if config.reference:
        load.require_same_tokens(load.locate_model(config.reference), tokenizer, "reference model")
    return source, tokenizer


def get_context_window(source: load.ModelSource, engine: EngineName) -> float:
    """Return the engine's context window for prompt plus response, or infinity if it is unknown before the run.

    vLLM has its own limit, which can be larger than the one in the model's config.
    """
    while source.base is not None:
        source = source.base
    if engine is EngineName.vllm or source.plain.gguf:
        return math.inf
    return getattr(load.read_config(source.plain).get_text_config(), "max_position_embeddings", None) or math.inf


def describe_default_lr(config: RunConfig) -> list[str]:
    """Return a notice if the learning rate is the LoRA default."""
    if config.lora is None or config.lr != type(config).lora_lr() or "lr" in config.model_fields_set:
        return []
    line = (
        "Learning rate {lr:g}: the default with LoRA, which needs more than the training of all weights. "
        "Set lr to change it."
    )
    return [t(line, config.lr)]


def select_usable_prompts(
    splits: Splits, tokenizer: ChatTokenizer, config: SamplingRunConfig
) -> tuple[list[Example], list[Example], list[str]]:
    """Return the training and held-out prompts that can be rendered and scored, and notices for the user."""
    notices = [*splits.notices, *describe_leaks(splits, config.model)]
    notices += [*adapt_tokenizer(tokenizer, splits.train.examples, config), *describe_default_lr(config)]
    prompts, refused = tokenizer.readable(splits.train.examples, config.data.on_error)
    prompts, unanswered = drop_prompts_without_answers(prompts, config, config.data.on_error)
    notices += [*refused, *unanswered, *tokenizer.describe_prompt_handling(prompts)]
    if splits.held_out is None:
        return prompts, [], notices
    on_error = (config.eval_data or config.data).on_error
    held_out, refused = tokenizer.readable(splits.held_out.examples, on_error)
    held_out, unanswered = drop_prompts_without_answers(held_out, config, on_error)
    return prompts, held_out, [*notices, *refused, *unanswered]


def drop_prompts_longer_than(
    prompts: Sequence[Example], tokenizer: ChatTokenizer, longest: float, reason: str
) -> tuple[list[Example], str | None]:
    """Return the prompts of at most `longest` tokens, and a message about the others if there are any."""
    kept = []
    dropped = []
    for example in prompts:
        if len(tokenizer.encode_record_prompt(example)) <= longest:
            kept.append(example)
        else:
            dropped.append(example.where)
    if not dropped:
        return kept, None
    places = abbreviate_list(dropped)
    return kept, t("{n} of {all} prompts are left out: {why}: {places}", len(dropped), len(prompts), reason, places)


def drop_prompts_without_answers(
    prompts: list[Example], config: SamplingRunConfig, on_error: OnError
) -> tuple[list[Example], list[str]]:
    """Drop prompts without a reference answer if a judge needs one. Return the rest, and a notice.

    Raises UserError if more are dropped than `on_error` allows.
    """
    judges = [config.judge, *config.judge.parts.values(), *filter(None, [getattr(config, "gold", None)])]
    kept = [example for example in prompts if example.reference_answer is not None]
    if len(kept) in (0, len(prompts)) or all(judge.use != final_answer.__name__ for judge in judges):
        return prompts, []  # if none has an answer, the judge reports it in its trial call
    without = [example.where for example in prompts if example.reference_answer is None]
    what = t(
        "{n:,} of {all:,} prompts have no answer with which `final_answer` could compare", len(without), len(prompts)
    )
    if not may_drop_rows(len(without), len(prompts), on_error):
        raise UserError(what, where=without[0], fix=t("Add it as `reference_answer`, or {skip}.", SKIP_HINT))
    return kept, [t("{what}, and are left out: {places}.", what, abbreviate_list(without))]


def abbreviate_list(items: Sequence[str], limit: int = 3) -> str:
    """Join the first `limit` items with commas, followed by an ellipsis if there are more."""
    text = ", ".join(items[:limit])
    return text + " ..." if len(items) > limit else text


def hash_reference_and_template(config: RunConfig) -> dict[str, str]:
    """Return the SHA-256 of the reference model and the chat template, if the config names them."""
    hashes = {}
    if config.reference:
        hashes[config.reference] = load.hash_model_files(load.locate_model(config.reference))
    if config.chat_template:
        hashes[config.chat_template] = hashlib.sha256(Path(config.chat_template).read_bytes()).hexdigest()
    return hashes


def set_up_run(method: Method, config: RunConfig, world: Processes, resume: ResumeState | None = None) -> OfflineSetup:
    """Read and tokenize the data, then load the models. Raises UserError for every error detectable before training."""
    assert method.loss is not None
    loss = method.loss
    uses_reference = method.reference(config.method)
    validate_loss_settings(loss, config, uses_reference)
    require_offload_device(config, world.device)
    resume = resume or ResumeState.read(config)
    with pause_garbage_collection():
        source, tokenizer, data = _prepare_data(method, config, world, resume)
    train = data.train
    held_out = data.held_out
    require_same_records(method, config, tokenizer, train, resume)
    datasets = [train, held_out] if held_out else [train]
    images = [image for dataset in datasets for image in list_record_images(dataset.tokenized)]
    reject_sequence_parallel_images(config, images)
    seed_everything(config.seed)
    compute = compute_dtype(config.precision, world.device)

    def open_verified(device: torch.device) -> LanguageModel | RewardModel:
        model = load_trainable_model(loss, config, source, compute, device)
        verify_image_packing(model.backbone, images)
        if config.lora is not None and isinstance(model, LanguageModel):
            set_up_token_rows(model, config.lora, tokenizer, train.tokenized)
        return model

    model = load_distributed_model(
        open_verified, world, config.shard, lambda: lora_replica_fits(config, compute, world.device)
    )
    if config.offloads_activations:
        enable_activation_offload(model)
    notices = [*data.notices, *describe_default_lr(config)]
    if data.advice:
        notices.append(data.advice)
    for dataset in datasets:
        _require_positions(model, dataset.tokenized)
    learner = Learner(
        loss,
        config.method,
        model,
        world,
        config.tokens_per_microbatch,
        clip_norm=config.clip_norm,
        sync_each_microbatch=config.sync_each_microbatch,
    )
    learner.balance_experts(config.router_aux_loss_coef)
    notices += model.backbone.notices
    if config.average is not None:
        learner.average = RunningAverage(learner.parameters, config.average)
    if uses_reference:
        assert isinstance(model, LanguageModel)
        learner.reference = make_reference(config, model, learner.parameters, world)
    inputs = (data.learns_from, train, held_out)
    return OfflineSetup(
        method,
        loss,
        config,
        world,
        source,
        tokenizer,
        *inputs,
        learner,
        compute,
        load.hash_model_files(source),
        notices,
        data.judgements,
        data.prompts,
    )


def _prepare_data(
    method: Method, config: RunConfig, world: Processes, resume: ResumeState
) -> tuple[load.ModelSource, ChatTokenizer, TokenizedData]:
    """Locate the model, and tokenize the records or load them from the cache."""
    console = progress_console()
    console.quiet = not world.first

    def open_preparation() -> tuple[load.ModelSource, DataPreparation]:
        source, tokenizer = locate_model_and_tokenizer(config, resume)
        if config.lora is not None:
            find_named_token_ids(config.lora, tokenizer)  # fail before the long work
        return source, DataPreparation(method, config, resume, tokenizer, console)

    files = find_cacheable_files(method, config, resume)
    if files is None:
        read = read_method_records(method, config, resume)  # first, since a model may have to be downloaded
        source, preparation = open_preparation()
        data = preparation.tokenize(read)
    else:
        source, preparation = open_preparation()
        data = preparation.load_or_tokenize(files)
    return source, preparation.tokenizer, data


def _require_positions(model: LanguageModel | RewardModel, records: Sequence[TokenizedRecord]) -> None:
    """Raise UserError for the first record that is longer than the model can read."""
    positions = measure_records(records).positions
    for index in np.flatnonzero(positions > (model.backbone.max_positions or math.inf)).tolist():
        model.backbone.require_positions(int(positions[index]), records[index].where)


def load_trainable_model(
    loss: RecordLoss, config: RunConfig, source: load.ModelSource, compute: torch.dtype, device: torch.device
) -> LanguageModel | RewardModel:
    """Load the policy or reward model that the loss trains."""
    checkpointing = config.gradient_checkpointing
    if loss.model == "policy":
        return open_policy(
            source, compute=compute, device=device, lora=config.lora, recompute_activations=checkpointing
        )
    return open_reward_model(
        source,
        compute=compute,
        device=device,
        new_head=choose_head_init(config),
        scoring=loss.scoring(config.method),
        language_head=loss.language_head(config.method),
        lora=config.lora,
        recompute_activations=checkpointing,
        frozen=config.frozen,
    )
