"""Saved PEFT adapters: finding their base model and merging them into it. Reads safetensors and JSON, never pickles."""

from __future__ import annotations

import copy
import json
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open

from preftune.errors import UserError
from preftune.language import t
from preftune.models.architecture import has_text_only_class
from preftune.models.half_precision import merge_half_precision_layers
from preftune.utils.packages import import_package

ADAPTER_CONFIG_FILE = "adapter_config.json"
ADAPTER_WEIGHTS_FILE = "adapter_model.safetensors"
BASE_MODEL_FOLDER = "base"
"""Subfolder of an adapter with the model that it was trained on, if that was not a full model on disk."""


def is_adapter(folder: Path) -> bool:
    """Return whether the folder holds an adapter and no full model."""
    if not (folder / ADAPTER_CONFIG_FILE).is_file():
        return False
    return not any((*folder.glob("model*.safetensors"), *folder.glob("pytorch_model*.bin")))


def _read_adapter_setting(folder: Path, key: str) -> Any:
    try:
        return json.loads((folder / ADAPTER_CONFIG_FILE).read_text(encoding="utf-8")).get(key)
    except (OSError, ValueError, AttributeError) as error:
        raise UserError(
            t("this adapter's config cannot be read: {error}", str(error).splitlines()[0]),
            where=str(folder / ADAPTER_CONFIG_FILE),
        ) from error


def read_base_model_name(folder: Path) -> str:
    """Return the name or path of the adapter's base model. Raises UserError if the adapter names none.

    A path relative to the adapter's folder is made absolute.
    """
    name = _read_adapter_setting(folder, "base_model_name_or_path")
    if not isinstance(name, str) or not name:
        what = "the adapter names no base model"
        raise UserError(
            what,
            where=str(folder / ADAPTER_CONFIG_FILE),
            fix="Set `base_model_name_or_path` to the model that it was trained on.",
        )
    local = folder / BASE_MODEL_FOLDER
    if not local.is_dir():
        local = folder / Path(name).expanduser()
    if local.resolve() == folder.resolve():
        raise UserError("the adapter names itself as its base model", where=str(folder / ADAPTER_CONFIG_FILE))
    return str(local) if local.exists() else name


def is_classifier_adapter(folder: Path) -> bool:
    """Return whether it is the adapter of a sequence classifier, such as a reward model."""
    return _read_adapter_setting(folder, "task_type") == "SEQ_CLS"


def read_tensor_shapes(file: Path) -> dict[str, list[int]]:
    """Read the name and shape of every tensor from the header of a safetensors file."""
    with safe_open(file, framework="pt") as tensors:
        return {name: tensors.get_slice(name).get_shape() for name in tensors.keys()}  # noqa: SIM118


def require_weights(folder: Path) -> None:
    """Raise UserError if the adapter has no safetensors weights."""
    if (folder / ADAPTER_WEIGHTS_FILE).is_file():
        return
    if (folder / "adapter_model.bin").is_file():
        what = "the adapter's weights are a pickle (adapter_model.bin), and reading one can run code"
        raise UserError(
            what, where=str(folder), fix="Save it again with peft's `save_pretrained`, which writes safetensors."
        )
    raise UserError(t("the adapter's folder has no {file}", ADAPTER_WEIGHTS_FILE), where=str(folder))


def find_adapter_score_head(folder: Path) -> tuple[str, int]:
    """Return the name and label count of the score head saved with the adapter. Raises UserError if there is none."""
    for name, shape in read_tensor_shapes(folder / ADAPTER_WEIGHTS_FILE).items():
        module = name.removesuffix(".weight").rpartition(".")[2]
        if module in {"score", "classifier"} and len(shape) == 2:
            return module, shape[0]
    fix = "Train it with `modules_to_save` naming the head."
    raise UserError(
        "this reward model's adapter has no score head, and neither has its base", where=str(folder), fix=fix
    )


def merge_adapter(model: Any, folder: Path) -> Any:
    """Merge the adapter into the model's weights in place, and return the plain transformers model.

    Raises UserError if the adapter cannot be merged (prompt tuning, for instance) or does not fit this model.
    """
    text_only = _view_as_text_only(model, folder)
    if text_only is None:
        return _merge_with_peft(model, folder)
    _merge_with_peft(text_only, folder)
    if text_only not in list(model.children()):  # peft replaces modules, such as the head, in their parent
        for name, module in text_only.named_children():
            if name != model.base_model_prefix:
                setattr(model, name, module)
    return model


def _view_as_text_only(model: Any, folder: Path) -> Any | None:
    """Return a model that shares the modules of this one, under the names that the adapter uses, if they differ.

    `AutoModelForCausalLM` opens Qwen3.5 without its vision encoder, and then `model.language_model.layers` is called
    `model.layers`. Other tools and earlier releases make adapters on that model.
    """
    if not has_text_only_class(model.config):
        return None
    names = read_tensor_shapes(folder / ADAPTER_WEIGHTS_FILE)
    if not any(name.startswith("base_model.model.model.layers.") for name in names):
        return None
    if model.base_model is model:  # Llama 4 contains its text-only class
        return model.language_model
    view = copy.copy(model)
    view._modules = {**model._modules, model.base_model_prefix: model.get_decoder()}
    return view


def _merge_with_peft(model: Any, folder: Path) -> Any:
    peft = import_package("peft")
    try:
        with warnings.catch_warnings(action="ignore"):  # peft warns of missing keys, which are errors below
            adapted = peft.PeftModel.from_pretrained(model, str(folder), torch_device="cpu")
        if not hasattr(adapted, "merge_and_unload") or not hasattr(adapted.base_model, "merge_adapter"):
            raise UserError(
                t(
                    "an adapter of type {kind} cannot be merged into weights",
                    _read_adapter_setting(folder, "peft_type"),
                ),
                where=str(folder),
            )
        saved = set(read_tensor_shapes(folder / ADAPTER_WEIGHTS_FILE))
        tensors = peft.get_peft_model_state_dict(adapted, save_embedding_layers=False)
        expected = set(tensors)
        unexpected = saved - expected - set(adapted.state_dict())
        mismatched = sorted(unexpected) + sorted(expected - saved - _disable_unsaved_experts(adapted, saved))
        if mismatched:
            what = t(
                "the adapter does not fit its base model: {n} tensors do not match, for instance {wrong}",
                len(mismatched),
                mismatched[0],
            )
            raise UserError(what, where=str(folder), fix="Check `base_model_name_or_path` in its adapter_config.json.")
        _load_by_name(tensors, folder / ADAPTER_WEIGHTS_FILE)
        untie_adapted_embeddings(adapted.get_base_model())
        require_untied_targets(adapted.get_base_model(), str(folder))
        merge_half_precision_layers(adapted)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*already merged", UserWarning)
            return adapted.merge_and_unload().requires_grad_(True)  # peft had frozen it
    except UserError:
        raise
    except Exception as error:
        text = " ".join(str(error).split())[:200]
        raise UserError(t("the adapter does not fit its base model: {error}", text), where=str(folder)) from error


@torch.no_grad()
def _load_by_name(tensors: Mapping[str, torch.Tensor], file: Path) -> None:
    """Copy the file's LoRA matrices into the tensors of the same name.

    For some architectures, such as DeepSeek-OCR 2, peft renames them while loading and then skips them with a warning.
    """
    with safe_open(file, framework="pt") as saved:
        for name in tensors.keys() & set(saved.keys()):
            if name.endswith((".lora_A.weight", ".lora_B.weight")):
                tensors[name].copy_(saved.get_tensor(name))


def _disable_unsaved_experts(adapted: Any, saved: set[str]) -> set[str]:
    """Zero the adapters that peft added to experts although the file has none, and return their tensors' names.

    Since 0.22, peft applies a target such as `down_proj` to the stacked experts too, unlike the version that saved it.
    """
    names = set()
    for name, layer in adapted.named_modules():
        if hasattr(layer, "parameter_name") and hasattr(layer, "lora_B") and f"{name}.lora_B.weight" not in saved:
            torch.nn.init.zeros_(layer.lora_B["default"].weight)
            names |= {f"{name}.lora_A.weight", f"{name}.lora_B.weight"}
    return names


def find_tied_linear_layers(model: Any) -> set[str]:
    """Return the names of the linear layers that share their weight with another one, as in Zamba."""
    names_by_weight: dict[int, list[str]] = {}
    for name, layer in model.named_modules():
        if isinstance(layer, torch.nn.Linear):
            names_by_weight.setdefault(id(layer.weight), []).append(name)
    return {name for names in names_by_weight.values() if len(names) > 1 for name in names}


def require_untied_targets(model: Any, where: str) -> None:
    """Raise UserError if layers with a shared weight have adapters: their updates cannot all be merged into it."""
    adapted = sorted(name for name in find_tied_linear_layers(model) if name.endswith(".base_layer"))
    if adapted:
        name = adapted[0].removesuffix(".base_layer")
        what = t("{name} shares its weight with other layers, so an adapter on it cannot be merged", name)
        raise UserError(what, where=where, fix="Adapt other layers, or train all weights.")


def untie_adapted_embeddings(model: Any) -> None:
    """Untie the language head from the input embeddings if an adapter changes either: the updates would differ."""
    head = model.get_output_embeddings()
    embeddings = model.get_input_embeddings()
    adapted = [layer for layer in (head, embeddings) if hasattr(layer, "base_layer")]
    if not adapted or head is None or head.weight is not embeddings.weight:
        return
    linear = getattr(head, "base_layer", head)
    linear.weight = torch.nn.Parameter(linear.weight.detach().clone(), requires_grad=linear.weight.requires_grad)
    for config in (model.config, model.config.get_text_config()):
        config.tie_word_embeddings = False
