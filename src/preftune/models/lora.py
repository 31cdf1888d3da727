"""LoRA through peft: adapters train, the frozen weights stay one copy, and the model with its adapter off is the reference."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from preftune.errors import UserError
from preftune.home import cache_home
from preftune.language import t
from preftune.models.adapters import BASE, is_adapter, untie
from preftune.models.fused import scaled_sum
from preftune.models.load import score_head
from preftune.models.vision import parts_beside_text
from preftune.runs.packages import import_package

_HALF = (torch.bfloat16, torch.float16)
Make = Callable[[torch.device | None], Tensor]
"""Makes a tensor on a device; None: where the model is."""


def merged_state(model: Any, dtype: torch.dtype = torch.float32, *, adapted: bool = True) -> dict[str, Tensor]:
    """The tensors of a transformers model under their plain names, with its adapter merged into them, added in fp32.

    Those that an adapter changes, or that are frozen in another type, are in `dtype` and on the CPU. Without `adapted` they are the
    starting model's. The model itself stays as it is.
    """
    return {name: make(torch.device("cpu")) for name, make in merged_one_by_one(model, dtype, adapted=adapted).items()}


def merged_one_by_one(model: Any, dtype: torch.dtype, *, adapted: bool = True) -> dict[str, Make]:
    """What makes each tensor of `merged_state`."""
    layers, made = _layers(model), dict[str, Make]()
    packed = {f"{name}.weight": layer for name, layer in model.named_modules() if is_quantised(layer)} if layers else {}
    for name, value in model.state_dict().items():
        layer, inside, part = name.partition(".base_layer.")
        if inside and part == "weight":
            made[f"{layer}.weight"] = partial(_in, dtype, partial(_merged, layers[layer], adapted))
        elif name in packed:
            made[name] = partial(_in, dtype, partial(plain_weight, packed[name]))
        elif name.partition(".lora_")[0] not in layers and f"{name.partition('.weight.')[0]}.weight" not in packed:
            made[f"{layer}.{part}" if inside else name] = partial(
                _in, dtype if layers and value.dtype in _HALF else None, value.detach
            )
    return made


def _in(dtype: torch.dtype | None, weight: Callable[[], Tensor], device: torch.device | None) -> Tensor:
    """A weight in this type and on this device, or with None as it is."""
    return weight() if dtype is None else weight().to(dtype).to(device)


def _layers(model: Any) -> dict[str, Any]:
    """The layers with an adapter, by name."""
    return {name: module for name, module in model.named_modules() if hasattr(module, "lora_A")}


def adapted_weight(layer: Any) -> Tensor:
    """A linear layer's weight, with what its adapter adds if it has one that is on. The adapter gets the gradient."""
    weight: Tensor = layer.weight
    if not hasattr(layer, "lora_A") or layer.adapter_is_off:
        return weight
    return weight + sum(layer.get_delta_weight(name) for name in layer.active_adapters)


@torch.no_grad()
def _merged(layer: Any, adapted: bool) -> Tensor:
    """A layer's weight with what its adapter adds, added in fp32."""
    weight = plain_weight(layer.base_layer)
    return weight + sum(layer.get_delta_weight(name) for name in layer.active_adapters if adapted)


def _forward(layer: Any, x: Tensor) -> Tensor:
    """What peft's layers compute, with the sum in fp32.

    peft rounds the sum to the type of the products. In bf16 the output of a young adapter is smaller than half a step of the base
    layer's output, so rounding removes it.
    """
    if layer.lora_embedding_A:
        embedded: Tensor = layer.base_layer(x) if layer.adapter_is_off else type(layer).forward(layer, x)
        return embedded
    result: Tensor = layer.base_layer(x)
    for name in () if layer.merged else layer.active_adapters:
        a, b = layer.lora_A[name], layer.lora_B[name]
        if layer.adapter_is_off:
            result = result.to(
                torch.promote_types(b.weight.dtype, torch.float32)
            )  # a new adapter must give the same bits as none
        else:
            result = scaled_sum(result, b(a(layer.lora_dropout[name](x))), layer.scaling[name])
    return result


class Adapter:
    """A LoRA adapter on a transformers model, which is changed in place. `notices` are lines for the user."""

    def __init__(
        self,
        model: Any,
        *,
        rank: int,
        alpha: float,
        dropout: float,
        targets: str | tuple[str, ...],
        rslora: bool = False,
    ) -> None:
        peft = import_package("peft")
        self.notices: list[str] = []
        wanted = targets if isinstance(targets, str) else list(targets)
        options: dict[str, Any] = {
            "r": rank,
            "lora_alpha": alpha,
            "use_rslora": rslora,
            "lora_dropout": dropout,
            "target_modules": wanted,
            "bias": "none",
        }
        if hasattr(model, "prepare_inputs_for_generation"):
            options |= {"task_type": "CAUSAL_LM", "exclude_modules": _not_for_text(model)}
        else:
            options["exclude_modules"] = [score_head(model)[0]]
        config = peft.LoraConfig(**options)
        self._leave_experts(model, config, targets)
        try:
            with warnings.catch_warnings(action="ignore"):  # what peft still calls by its old name in transformers
                self.peft = peft.get_peft_model(model, config)
        except ValueError as error:
            names = sorted(
                {name.rpartition(".")[2] for name, module in model.named_modules() if isinstance(module, nn.Linear)}
            )
            raise UserError(
                t("no layer matches {targets}", targets),
                where="lora.targets",
                fix=t("Layers are {names}.", ", ".join(names)),
            ) from error
        untie(model)
        self.layers = list(_layers(model).values())
        for layer in self.layers:
            layer.forward, layer.adapter_is_off = partial(_forward, layer), False

    def _leave_experts(self, model: Any, config: Any, targets: str | tuple[str, ...]) -> None:
        """Take the experts out of the targets. transformers has them in one tensor a layer, and peft would copy it whole in each pass.

        Raises UserError if the user names them.
        """
        if not any(name.endswith("experts") for name, _ in model.named_modules()):
            return
        from peft.utils.transformers_weight_conversion import convert_peft_config_for_transformers

        try:
            convert_peft_config_for_transformers(config, model, None)
        except ValueError:  # some layers of the experts are named and some are not
            config.target_parameters = targets
        if config.target_parameters and not isinstance(targets, str):
            what = t(
                "{targets}: some of these layers are in the experts of this model, which get no adapter",
                ", ".join(targets),
            )
            raise UserError(
                what,
                where="lora.targets",
                fix="Name those of the attention, such as q_proj and v_proj, or leave lora.targets out.",
            )
        config.target_parameters, config.rank_pattern, config.alpha_pattern = None, {}, {}
        self.notices.append("The experts of this model stay as they are: LoRA trains its other linear layers.")

    @contextlib.contextmanager
    def off(self) -> Iterator[None]:
        """The model without its adapter.

        peft's own way also says that the adapter does not train, and FSDP remembers that from the first pass.
        """
        for layer in self.layers:
            layer.adapter_is_off = True
        try:
            yield
        finally:
            for layer in self.layers:
                layer.adapter_is_off = False

    def save(self, path: Path, place: Path, *, head: nn.Linear | None = None) -> None:
        """Write the adapter alone, for peft, to `path`, which will be renamed to `place`.

        With the `head` that was trained beside it, it is that of a sequence classifier. peft needs a whole model to put this adapter
        on: it is written too if the starting model was an adapter itself, or is in the cache, which may be emptied.
        """
        model = self.peft.base_model.model
        base = Path(model.name_or_path)
        config = self.peft.peft_config["default"]
        config.base_model_name_or_path = str((place / BASE).resolve())
        if base.is_dir() and is_adapter(base):
            model.save_pretrained(path / BASE, state_dict=merged_state(model, adapted=False))
        elif base.is_dir() and base.resolve().is_relative_to(cache_home().resolve()):
            shutil.copytree(base, path / BASE, copy_function=_link)
        else:  # peft looks for a relative path in the working directory
            config.base_model_name_or_path = str(base.resolve()) if base.exists() else model.name_or_path
        self.peft.save_pretrained(
            str(path), save_embedding_layers=False
        )  # never trained, and to ask would mean asking the Hub
        if head is None:
            return
        name = (
            "score"
            if hasattr(self.peft.base_model.model, "prepare_inputs_for_generation")
            else score_head(self.peft.base_model.model)[0]
        )
        weights, config = path / "adapter_model.safetensors", path / "adapter_config.json"
        tensors = {f"base_model.model.{name}.{key}": value.detach().cpu() for key, value in head.named_parameters()}
        save_file({**load_file(weights), **tensors}, weights, metadata={"format": "pt"})
        told = {**json.loads(config.read_text()), "task_type": "SEQ_CLS", "modules_to_save": [name]}
        config.write_text(json.dumps(told, indent=2))


def _not_for_text(model: Any) -> str | None:
    """A pattern for the names of the layers that read images and sound, if there are any: no text trains them."""
    names = "|".join(map(re.escape, parts_beside_text(model)))
    return rf"(?:{names})\..*" if names else None


def _link(source: str, copy: str) -> None:
    """The same file under a second name, which takes no room on the disk, or a copy on another disk."""
    try:
        os.link(source, copy)
    except OSError:
        shutil.copyfile(source, copy)


def quantise(model: nn.Module, compute: torch.dtype, heads: tuple[nn.Module | None, ...]) -> None:
    """Keep the weights of all linear layers but the `heads` in 4 bits (nf4). They are packed when the model is moved to its device.

    Raises UserError if bitsandbytes is not installed.
    """
    nn4 = import_package("bitsandbytes", "lora.base").nn
    layers = [(name, layer) for name, layer in model.named_modules() if type(layer) is nn.Linear and layer not in heads]
    for name, layer in layers:
        with torch.device("meta"):
            packed: Any = nn4.Linear4bit(
                layer.in_features, layer.out_features, layer.bias is not None, compute, quant_type="nf4"
            )
        packed.weight = nn4.Params4bit(layer.weight.data, requires_grad=False, quant_type="nf4", module=packed)
        packed.bias = layer.bias
        packed.support_avx512bf16_for_cpu = False  # it would pack the weights again, in a form that cannot train
        parent, _, own = name.rpartition(".")
        setattr(model.get_submodule(parent), own, packed)


def unpack_to(model: nn.Module, compute: torch.dtype) -> None:
    """Unpack weights in 4 bits to the type of the products. bitsandbytes would take the type that they had in the file, and cast."""
    for layer in model.modules():
        if is_quantised(layer):
            cast(Any, layer).weight.quant_state.dtype = compute


def is_quantised(layer: nn.Module) -> bool:
    """Whether the layer's weight is packed in 4 bits."""
    return getattr(getattr(layer, "weight", None), "quant_state", None) is not None


@torch.no_grad()
def plain_weight(layer: Any) -> Tensor:
    """The weight of a linear layer in fp32; of a quantised one, the numbers that it computes with."""
    if not is_quantised(layer):
        weight: Tensor = layer.weight.float()
        return weight
    from bitsandbytes.functional import dequantize_4bit

    unpacked: Tensor = dequantize_4bit(layer.weight.data, layer.weight.quant_state)
    return unpacked.float()
