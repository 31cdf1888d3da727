"""A model folder as one GGUF file, written tensor by tensor: a large model needs no more memory than its largest tensor."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import numpy as np
import torch
from rich.console import Console
from safetensors import safe_open
from torch import Tensor

from preftune.data.packing.chat import ChatTokenizer
from preftune.errors import UserError
from preftune.experiments.export import vocabulary
from preftune.experiments.export.architectures import architecture, as_stored, describe, frequency_factors, refusal
from preftune.language import t
from preftune.models.load import ModelSource, read_config
from preftune.runs.packages import import_package
from preftune.runs.progress import meter

TYPES = ("f32", "f16", "bf16", "q8_0", "q5_1", "q5_0", "q4_1", "q4_0")
"""Types of weights that are written here; llama.cpp makes others from f16."""
SMALL = TYPES[4:]
"""Types with which the words, read and written, keep 8 bits."""


_PART = "language_model."
"""In the names of the weights that a model for text and images has for text."""


def write_gguf(folder: Path, tokenizer: ChatTokenizer, file: Path, kind: str, name: str, console: Console) -> None:
    """Write the model in `folder` (config.json and safetensors) to `file`, completely or not at all. `kind` is one of `TYPES`.

    Raises UserError for a model that llama.cpp would read otherwise, before anything is written.
    """
    gguf = import_package("gguf", extra="gguf")
    config = read_config(ModelSource(name, str(folder))).get_text_config()
    known = architecture(config, name)
    arch = next(number for number, text in gguf.MODEL_ARCH_NAMES.items() if text == known.name)
    names = gguf.get_tensor_name_map(arch, config.num_hidden_layers)
    places = _text_part(_tensors(folder))
    if config.tie_word_embeddings:
        places.pop("lm_head.weight", None)
    embeddings = next(key for key in places if key.endswith("embed_tokens.weight"))

    writer = gguf.GGUFWriter(None, known.name)
    writer.add_type("model")
    writer.add_name(vocabulary.name_for(tokenizer, name))
    writer.add_file_type(gguf.LlamaFileType["ALL_F32" if kind == "f32" else f"MOSTLY_{kind.upper()}"])
    writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
    describe(writer, config, known)
    vocabulary.describe(writer, tokenizer, _shape(places[embeddings])[0], name)

    stored: dict[str, tuple[str, Any]] = {}
    for key, place in places.items():
        new = names.get_name(key, try_suffixes=(".weight", ".bias"))
        if new is None:
            raise refusal(t("llama.cpp's {name} has no {key}", known.name, key), name)
        shape = _shape(place)
        stored[new] = (key, _type(gguf, new, shape, kind))
        writer.add_tensor_info(new, shape, np.dtype(np.float32), _bytes(gguf, shape, stored[new][1]), stored[new][1])
    factors = frequency_factors(config)
    for new, tensor in factors.items():
        writer.add_tensor(new, tensor.numpy())

    file.parent.mkdir(parents=True, exist_ok=True)
    temporary = file.with_name(f".tmp-{file.name}")
    try:
        writer.write_header_to_file(temporary)
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
        with meter(console, "tensors", len(stored)) as shown:
            for done, (key, wanted) in enumerate(stored.values(), 1):
                file_of_key, own = places[key]
                with safe_open(file_of_key, framework="pt") as tensors:
                    writer.write_tensor_data(
                        _packed(gguf, as_stored(key, tensors.get_tensor(own), config, known), wanted)
                    )
                shown.at(done)
        for tensor in factors.values():
            writer.write_tensor_data(tensor.numpy())
        writer.close()
        with temporary.open("rb") as written:
            os.fsync(written.fileno())
        os.rename(temporary, file)
    finally:
        temporary.unlink(missing_ok=True)


def _text_part(tensors: dict[Path, list[str]]) -> dict[str, tuple[Path, str]]:
    """File and name of each weight, by the name that it has in a model for text alone. Parts that read images are left out."""
    places = {name: (file, name) for file, names in tensors.items() for name in names}
    if not any(_PART in name for name in places):
        return places
    inner = {
        name.partition(_PART)[2] or name: place
        for name, place in places.items()
        if _PART in name or name == "lm_head.weight"
    }
    return {
        name if name.startswith(("model.", "lm_head.")) else f"model.{name}": place for name, place in inner.items()
    }


def _shape(place: tuple[Path, str]) -> list[int]:
    file, name = place
    with safe_open(file, framework="pt") as tensors:
        shape: list[int] = tensors.get_slice(name).get_shape()
    return shape


def _tensors(folder: Path) -> dict[Path, list[str]]:
    """The names of the weights in each file. Some old models have their rotary frequencies there, which follow from the config."""
    index = folder / "model.safetensors.index.json"
    files = (
        sorted({*json.loads(index.read_text())["weight_map"].values()}) if index.is_file() else ["model.safetensors"]
    )
    if missing := [file for file in files if not (folder / file).is_file()]:
        raise UserError(t("the model has no {missing}", missing[0]), where=str(folder))
    names: dict[Path, list[str]] = {}
    for file in files:
        with safe_open(folder / file, framework="pt") as tensors:
            names[folder / file] = [name for name in tensors.keys() if not name.endswith("rotary_emb.inv_freq")]  # noqa: SIM118
    return names


def _type(gguf: Any, name: str, shape: list[int], kind: str) -> Any:
    """How a tensor is stored: vectors in fp32, and rows that do not divide into blocks in fp16."""
    types = gguf.GGMLQuantizationType
    if len(shape) == 1:
        return types.F32
    if kind in SMALL and name in ("token_embd.weight", "output.weight"):
        kind = "q8_0"
    wanted = types[kind.upper()]
    return wanted if shape[-1] % gguf.GGML_QUANT_SIZES[wanted][0] == 0 else types.F16


def _bytes(gguf: Any, shape: list[int], wanted: Any) -> int:
    block, size = gguf.GGML_QUANT_SIZES[wanted]
    return int(np.prod(shape)) // block * size


def _packed(gguf: Any, tensor: Tensor, wanted: Any) -> Any:
    """The tensor in the type `wanted`, as the bytes of the file."""
    return gguf.quants.quantize(tensor.to(torch.float32).contiguous().numpy(), wanted)
