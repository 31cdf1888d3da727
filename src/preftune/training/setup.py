"""Prepares a run from its config: records, tokens, model and reference. Mistakes in the data are found before a model is loaded."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch

from preftune.config.choices import OnError
from preftune.config.rollout import EngineName, SamplingRunConfig
from preftune.config.run import RunConfig
from preftune.data.dataset import SKIP, Dataset, may_drop
from preftune.data.held_out import Splits, describe_leaks
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.images import PromptImages
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.judges.answers import final_answer
from preftune.language import t
from preftune.methods import Method, RecordLoss
from preftune.models import load
from preftune.models.layout import require_divisible
from preftune.models.open import open_policy, open_reward_model
from preftune.models.policy import LanguageModel, RewardModel
from preftune.models.vision import prove_images
from preftune.runs.device import compute_dtype, seed_everything
from preftune.runs.distributed import Processes
from preftune.runs.manifest import read_manifest
from preftune.training.learner import Learner
from preftune.training.memory import adapter_fits
from preftune.training.reference import RunningAverage, make_reference
from preftune.training.same_records import require_same_records, tokenise
from preftune.training.sharding import open_everywhere
from preftune.training.usable import read_records


@dataclass
class Setup:
    """Everything a run needs before its first step."""

    method: Method
    loss: RecordLoss
    config: RunConfig
    world: Processes
    source: load.ModelSource
    tokenizer: ChatTokenizer
    learns_from: Sequence[Example]
    """The records to train on, as they were read."""
    train: Dataset
    held_out: Dataset | None
    learner: Learner
    compute: torch.dtype
    model_hash: str
    notices: list[str]


def require_settings(loss: RecordLoss, config: RunConfig, uses_reference: bool) -> None:
    """Raise UserError if the loss cannot work with these settings."""
    if config.lora is not None and config.lora.dropout and uses_reference:
        what = "dropout would make policy and reference differ before training"
        raise UserError(what, where="lora.dropout", fix="Set lora.dropout to 0.")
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
            "the loss needs the reference on other combinations of prompts and responses in each step, so it cannot be cached",
            where="cache_reference",
            fix="Set cache_reference to false.",
        )


def require_whole_images(config: RunConfig, images: Sequence[PromptImages | None]) -> None:
    """Raise UserError if processes share texts and some prompts have images."""
    if config.sequence_parallel > 1 and any(image is not None for image in images):
        raise UserError("processes can share texts, but no images", where="sequence_parallel", fix="Leave it out.")


def training_tokenizer(source: load.ModelSource, config: RunConfig) -> ChatTokenizer:
    """The tokenizer of the model that a run trains, as its config wants texts to be read."""
    data, run = config.data, None if config.restart else read_manifest(Path(config.output))
    tokenizer = load.load_tokenizer(source, chat_template=config.chat_template, plain_prompts=data.template, system=data.system)
    if run and run.rules == 1 and not tokenizer.has_template:
        tokenizer.keep_plain_prompts()
    return tokenizer


def find_model(config: RunConfig) -> tuple[load.ModelSource, ChatTokenizer]:
    """The model to train and its tokenizer. Raises UserError for a model, or a reference model, with which the run cannot work."""
    source = load.locate(config.model)
    if config.sequence_parallel > 1:
        require_divisible(source, config.sequence_parallel)
    tokenizer = training_tokenizer(source, config)
    if config.reference:
        load.require_same_tokens(load.locate(config.reference), tokenizer, "reference model")
    return source, tokenizer


def window_of(source: load.ModelSource, engine: EngineName) -> float:
    """Most tokens of prompt and response together with which the engine samples; infinite where that is not known before the run.

    vLLM has a window of its own, which can be larger than the one in the model's config.
    """
    while source.base is not None:
        source = source.base
    if engine is EngineName.vllm or source.plain.gguf:
        return math.inf
    return getattr(load.read_config(source.plain).get_text_config(), "max_position_embeddings", None) or math.inf


def about_lr(config: RunConfig) -> list[str]:
    """A line about the learning rate where it is the default for LoRA."""
    if config.lora is None or config.lr != type(config).lora_lr() or "lr" in config.model_fields_set:
        return []
    line = "Learning rate {lr:g}: the default with LoRA, which needs more than the training of all weights. Set lr to change it."
    return [t(line, config.lr)]


def usable_prompts(splits: Splits, tokenizer: ChatTokenizer, config: SamplingRunConfig) -> tuple[list[Example], list[Example], list[str]]:
    """The prompts to train on and the held-out ones that can be written and judged, and lines for the user about all of them."""
    notices = [*splits.notices, *describe_leaks(splits, config.model)]
    notices += [*tokenizer.learn_template(splits.train.examples), *about_lr(config)]
    prompts, refused = tokenizer.readable(splits.train.examples, config.data.on_error)
    prompts, unanswered = with_answers(prompts, config, config.data.on_error)
    notices += [*refused, *unanswered, *tokenizer.about_prompts(prompts)]
    if splits.held_out is None:
        return prompts, [], notices
    on_error = (config.eval_data or config.data).on_error
    held_out, refused = tokenizer.readable(splits.held_out.examples, on_error)
    held_out, unanswered = with_answers(held_out, config, on_error)
    return prompts, held_out, [*notices, *refused, *unanswered]


def with_answers(prompts: list[Example], config: SamplingRunConfig, on_error: OnError) -> tuple[list[Example], list[str]]:
    """The prompts that have a right answer, where a judge compares with it, and a line about the others.

    Raises UserError if there are more of these than `on_error` allows.
    """
    judges = [config.judge, *config.judge.parts.values(), *filter(None, [getattr(config, "gold", None)])]
    kept = [example for example in prompts if example.reference_answer is not None]
    if len(kept) in (0, len(prompts)) or all(judge.use != final_answer.__name__ for judge in judges):
        return prompts, []  # where none has an answer, the judge says so at its trial
    without = [example.where for example in prompts if example.reference_answer is None]
    what = t("{n:,} of {all:,} prompts have no answer with which `final_answer` could compare", len(without), len(prompts))
    if not may_drop(len(without), len(prompts), on_error):
        raise UserError(what, where=without[0], fix=t("Add it as `reference_answer`, or {skip}.", SKIP))
    return kept, [t("{what}, and are left out: {places}.", what, ", ".join(without[:3]) + (" ..." if len(without) > 3 else ""))]


def other_inputs(config: RunConfig) -> dict[str, str]:
    """SHA-256 of what a run reads beside records and the model to train: the reference model and the chat template."""
    hashes = {config.reference: load.fingerprint(load.locate(config.reference))} if config.reference else {}
    if config.chat_template:
        hashes[config.chat_template] = hashlib.sha256(Path(config.chat_template).read_bytes()).hexdigest()
    return hashes


def set_up(method: Method, config: RunConfig, world: Processes) -> Setup:
    """Read and tokenise the data, then load the models. Raises UserError for every mistake that can be found now."""
    assert method.loss is not None
    loss, uses_reference = method.loss, method.reference(config.method)
    require_settings(loss, config, uses_reference)
    train_read, held_read, notices = read_records(method, config)
    source, tokenizer = find_model(config)
    learns = tokenizer.learn_template(train_read.examples)
    sized = partial(tokenise, tokenizer=tokenizer, loss=loss, options=config.method, max_length=config.max_length)
    train = sized(train_read, on_error=config.data.on_error)
    require_same_records(method, config, tokenizer, train)
    held_out = sized(held_read, on_error=(config.eval_data or config.data).on_error, held_out=True) if held_read else None
    records = (*train.tokenized, *(held_out.tokenized if held_out else ()))
    require_whole_images(config, [record.images for record in records])
    seed_everything(config.seed)
    compute = compute_dtype(config.precision, world.device)
    advice = loss.advise(train.tokenized, config.method)

    def open_proven(device: torch.device) -> LanguageModel | RewardModel:
        model = open_model(loss, config, source, compute, device)
        prove_images(model.backbone, [record.images for record in records])
        return model

    model = open_everywhere(open_proven, world, config.shard, lambda: adapter_fits(config, compute, world.device))
    notices += [*tokenizer.about_prompts(train_read.examples), *learns, *about_lr(config)]
    notices += [*([advice] if advice else []), *model.backbone.notices]
    for record in records:
        model.backbone.require_positions(len(record.prompt) + max(map(len, record.responses)), record.where)
    learner = Learner(
        loss, config.method, model, world, config.tokens_per_microbatch,
        clip_norm=config.clip_norm, sync_each_microbatch=config.sync_each_microbatch,
    )  # fmt: skip
    if config.average is not None:
        learner.average = RunningAverage(learner.parameters, config.average)
    if uses_reference:
        assert isinstance(model, LanguageModel)
        learner.reference = make_reference(config, model, learner.parameters, world)
    inputs = (train_read.examples, train, held_out)
    return Setup(method, loss, config, world, source, tokenizer, *inputs, learner, compute, load.fingerprint(source), notices)


def open_model(
    loss: RecordLoss, config: RunConfig, source: load.ModelSource, compute: torch.dtype, device: torch.device
) -> LanguageModel | RewardModel:
    """The model to train."""
    checkpointing = config.gradient_checkpointing
    if loss.model == "policy":
        return open_policy(source, compute=compute, device=device, lora=config.lora, recompute_activations=checkpointing)
    return open_reward_model(
        source,
        compute=compute,
        device=device,
        new_head="zero" if config.frozen else "random",
        scoring=loss.scoring(config.method),
        language_head=loss.language_head(config.method),
        lora=config.lora,
        recompute_activations=checkpointing,
        frozen=config.frozen,
    )
