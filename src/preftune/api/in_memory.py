"""Loaded `transformers` and `peft` models as inputs, and trained models as plain `transformers` objects.

The rest of Preftune identifies a model by its files: that is how runs resume and how worker processes load it. A loaded
model is therefore saved to the cache under the hash of its content, and used from there.
"""

from __future__ import annotations

import copy
import os
import shutil
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from preftune.errors import UserError
from preftune.home import cache_home
from preftune.language import t

if TYPE_CHECKING:
    from transformers import PreTrainedModel, PreTrainedTokenizerBase

CACHE_FOLDER = "loaded-models"


def is_loaded_model(value: object) -> bool:
    """Return whether `value` is a PyTorch module. Does not import PyTorch."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.nn.Module)


def cache_loaded_models(*models: Any, tokenizer: PreTrainedTokenizerBase | None) -> list[Any]:
    """Replace each loaded model by the folder of its cached copy, and return all other values unchanged.

    Raises UserError if there is a loaded model without a tokenizer, or a tokenizer without a loaded model.
    """
    any_loaded = any(map(is_loaded_model, models))
    if tokenizer is None:
        if any_loaded:
            raise UserError("a loaded model needs its tokenizer", where="tokenizer", fix="Pass tokenizer=... too.")
        return list(models)
    if not any_loaded:
        raise UserError(
            "a tokenizer can only be given with a loaded model",
            where="tokenizer",
            fix="Leave it out: a model that is given by name brings its tokenizer.",
        )
    return [_save_to_cache(model, tokenizer) if is_loaded_model(model) else model for model in models]


def _save_to_cache(model: Any, tokenizer: PreTrainedTokenizerBase) -> str:
    """Save a model with its tokenizer, and return the folder. Equal content gives the same folder."""
    from preftune.models import load
    from preftune.utils.durable import explain_io_errors

    tokenizer = _copy_tokenizer(tokenizer)
    model = _copy_model(model)
    root = (cache_home() / CACHE_FOLDER).absolute()
    with explain_io_errors(t("saving the loaded model"), root):
        root.mkdir(parents=True, exist_ok=True)
        staging = Path(tempfile.mkdtemp(prefix=".tmp-", dir=root))
        try:
            with load.silence_transformers():
                model.save_pretrained(staging)
                tokenizer.save_pretrained(staging)
            folder = root / load.hash_model_files(load.locate_model(str(staging)))[:24]
            try:
                staging.rename(folder)
            except OSError:
                if not folder.is_dir():  # otherwise an earlier call or another rank has saved the same model
                    raise
        finally:
            shutil.rmtree(staging, ignore_errors=True)
    return os.fspath(folder)


def _copy_tokenizer(tokenizer: Any) -> Any:
    """Return a copy without the padding and truncation state of the last call, which would change the hash."""
    from transformers import PreTrainedTokenizerBase, ProcessorMixin

    if not isinstance(tokenizer, PreTrainedTokenizerBase | ProcessorMixin):
        raise UserError(
            t("this is a {kind}, not a tokenizer", type(tokenizer).__name__),
            where="tokenizer",
            fix="Load it with AutoTokenizer.from_pretrained.",
        )
    clone = copy.deepcopy(tokenizer)
    text_tokenizer = getattr(clone, "tokenizer", clone)  # a multimodal processor wraps its tokenizer
    backend = getattr(text_tokenizer, "backend_tokenizer", None)
    if backend is not None:
        backend.no_padding()
        backend.no_truncation()
    return clone


def _copy_model(model: Any) -> Any:
    """Return a plain `transformers` model that can be saved without changing `model`."""
    from transformers import PreTrainedModel

    peft = sys.modules.get("peft")
    has_adapter = peft is not None and isinstance(model, peft.PeftModel)
    if not has_adapter and not isinstance(model, PreTrainedModel):
        raise UserError(t("this is a {kind}, not a transformers or peft model", type(model).__name__), where="model")
    is_offloaded = any(parameter.is_meta for parameter in model.parameters())
    if is_offloaded or getattr(model, "hf_quantizer", None) is not None:
        raise UserError(
            "a loaded model must not be quantized or offloaded",
            where="model",
            fix="Give its folder or Hub id instead.",
        )
    if has_adapter:
        return _merge_into_copy(model)
    if getattr(model, "_hf_peft_config_loaded", False):  # `save_pretrained` would write the adapter alone
        raise UserError(
            "this model has an adapter that was added by transformers",
            where="model",
            fix="Load it with peft.PeftModel.from_pretrained, or give the adapter's folder.",
        )
    # `save_pretrained` writes to the configs. The weights stay shared.
    clone = copy.copy(model)
    clone.config = copy.deepcopy(model.config)
    if hasattr(model, "generation_config"):
        clone.generation_config = copy.deepcopy(model.generation_config)
    return clone


def _merge_into_copy(model: Any) -> Any:
    """Return a float32 CPU copy of a peft model with its adapter merged. In bf16, rounding would lose small updates."""
    import torch

    from preftune.models import adapters

    if not hasattr(model.base_model, "merge_adapter"):
        kind = model.active_peft_config.peft_type.value
        raise UserError(t("an adapter of type {kind} cannot be merged into weights", kind), where="model")
    # Filling `deepcopy`'s memo keeps it from duplicating the weights on the GPU.
    copies: dict[int, Any] = {}
    for parameter in model.parameters():
        copies[id(parameter)] = torch.nn.Parameter(parameter.detach().to("cpu", torch.float32, copy=True))
    clone = copy.deepcopy(model, copies).cpu()
    adapters.untie_adapted_embeddings(clone.get_base_model())
    return clone.merge_and_unload()


def load_transformers_model(folder: Path) -> tuple[PreTrainedModel, PreTrainedTokenizerBase]:
    """Load a language model or a reward model with its tokenizer, on the CPU. An adapter is merged into its base."""
    from preftune.models import load

    source = load.locate_model(str(folder))
    is_reward_model = load.is_reward_model(source)
    if source.base is None:
        config = load.read_config(source)
        if is_reward_model:
            model_class = load.get_classifier_class(type(config))
        else:
            model_class = load.get_language_model_class(config)
        with load.silence_transformers():
            model = model_class.from_pretrained(source.path, use_kernels=False, **source.options)
    else:
        if is_reward_model:
            model = load.load_classifier(source)
        else:
            model = load.load_causal_lm(source)
        # Preftune's attention expects packed sequences.
        model.set_attn_implementation("sdpa" if model._supports_sdpa else "eager")
    return model, load.read_tokenizer(source)
