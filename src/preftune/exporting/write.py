"""Convert a Hugging Face folder to one GGUF file, tensor by tensor, so memory use is that of the largest tensor."""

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
from preftune.exporting import vocabulary
from preftune.exporting.architectures import (
    compute_rope_factors,
    convert_weight_layout,
    get_gguf_architecture,
    refusal,
    write_hyperparameters,
)
from preftune.language import t
from preftune.models.load import ModelSource, read_config
from preftune.utils.packages import import_package
from preftune.utils.progress import meter

NATIVE_TYPES = ("f32", "f16", "bf16", "q8_0", "q5_1", "q5_0", "q4_1", "q4_0")
"""Quantization types that are written directly; llama.cpp produces the others from f16."""
LOW_BIT_TYPES = NATIVE_TYPES[4:]
"""Low-bit types, with which the input embeddings and the LM head are kept at 8 bits."""


_TEXT_MODEL_PREFIX = "language_model."
"""Substring in the names of a vision-language model's text weights."""


def write_gguf(folder: Path, tokenizer: ChatTokenizer, file: Path, kind: str, name: str, console: Console) -> None:
    """Convert the model in `folder` (config.json and safetensors) to `file`, atomically. `kind` is in `NATIVE_TYPES`.

    Raises UserError, before anything is written, if the model would behave differently in llama.cpp.
    """
    gguf = import_package("gguf", extra="gguf")
    config = read_config(ModelSource(name, str(folder))).get_text_config()
    spec = get_gguf_architecture(config, name)
    arch_id = next(number for number, text in gguf.MODEL_ARCH_NAMES.items() if text == spec.name)
    name_map = gguf.get_tensor_name_map(arch_id, config.num_hidden_layers)
    locations = _locate_text_weights(_list_tensors(folder))
    if config.tie_word_embeddings:
        locations.pop("lm_head.weight", None)
    embeddings = next(key for key in locations if key.endswith("embed_tokens.weight"))

    writer = gguf.GGUFWriter(None, spec.name)
    writer.add_type("model")
    writer.add_name(vocabulary.choose_model_name(tokenizer, name))
    writer.add_file_type(gguf.LlamaFileType["ALL_F32" if kind == "f32" else f"MOSTLY_{kind.upper()}"])
    writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
    write_hyperparameters(writer, config, spec)
    vocabulary.write_tokenizer(writer, tokenizer, _read_shape(locations[embeddings])[0], name)

    planned: dict[str, tuple[str, Any]] = {}
    for key, location in locations.items():
        gguf_name = name_map.get_name(key, try_suffixes=(".weight", ".bias"))
        if gguf_name is None:
            raise refusal(t("llama.cpp's {name} has no {key}", spec.name, key), name)
        shape = _read_shape(location)
        quant_type = _choose_quant_type(gguf, gguf_name, shape, kind)
        planned[gguf_name] = (key, quant_type)
        writer.add_tensor_info(
            gguf_name, shape, np.dtype(np.float32), _count_bytes(gguf, shape, quant_type), quant_type
        )
    factors = compute_rope_factors(config)
    for gguf_name, tensor in factors.items():
        writer.add_tensor(gguf_name, tensor.numpy())

    file.parent.mkdir(parents=True, exist_ok=True)
    temporary = file.with_name(f".tmp-{file.name}")
    try:
        writer.write_header_to_file(temporary)
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
        with meter(console, "tensors", len(planned)) as progress:
            for done, (key, quant_type) in enumerate(planned.values(), 1):
                shard, source_name = locations[key]
                with safe_open(shard, framework="pt") as tensors:
                    writer.write_tensor_data(
                        _quantize(
                            gguf, convert_weight_layout(key, tensors.get_tensor(source_name), config, spec), quant_type
                        )
                    )
                progress.at(done)
        for tensor in factors.values():
            writer.write_tensor_data(tensor.numpy())
        writer.close()
        with temporary.open("rb") as written:
            os.fsync(written.fileno())
        os.rename(temporary, file)
    finally:
        temporary.unlink(missing_ok=True)


def _locate_text_weights(tensors: dict[Path, list[str]]) -> dict[str, tuple[Path, str]]:
    """Map each weight's name in a text-only model to its file and stored name. Vision weights are dropped."""
    locations = {name: (file, name) for file, names in tensors.items() for name in names}
    if not any(_TEXT_MODEL_PREFIX in name for name in locations):
        return locations
    text_locations = {}
    for name, location in locations.items():
        if _TEXT_MODEL_PREFIX in name or name == "lm_head.weight":
            text_name = name.partition(_TEXT_MODEL_PREFIX)[2] or name
            if not text_name.startswith(("model.", "lm_head.")):
                text_name = f"model.{text_name}"
            text_locations[text_name] = location
    return text_locations


def _read_shape(location: tuple[Path, str]) -> list[int]:
    file, name = location
    with safe_open(file, framework="pt") as tensors:
        shape: list[int] = tensors.get_slice(name).get_shape()
    return shape


def _list_tensors(folder: Path) -> dict[Path, list[str]]:
    """List the weight names in each shard, without the RoPE frequencies that some old checkpoints store."""
    index = folder / "model.safetensors.index.json"
    files = ["model.safetensors"]
    if index.is_file():
        files = sorted({*json.loads(index.read_text())["weight_map"].values()})
    missing = [file for file in files if not (folder / file).is_file()]
    if missing:
        raise UserError(t("the model has no {missing}", missing[0]), where=str(folder))
    names: dict[Path, list[str]] = {}
    for file in files:
        with safe_open(folder / file, framework="pt") as tensors:
            names[folder / file] = [name for name in tensors.keys() if not name.endswith("rotary_emb.inv_freq")]  # noqa: SIM118
    return names


def _choose_quant_type(gguf: Any, name: str, shape: list[int], kind: str) -> Any:
    """Choose a tensor's storage type. Vectors use fp32, and rows that do not fill whole blocks use fp16."""
    types = gguf.GGMLQuantizationType
    if len(shape) == 1:
        return types.F32
    if kind in LOW_BIT_TYPES and name in ("token_embd.weight", "output.weight"):
        kind = "q8_0"
    quant_type = types[kind.upper()]
    block_size = gguf.GGML_QUANT_SIZES[quant_type][0]
    return quant_type if shape[-1] % block_size == 0 else types.F16


def _count_bytes(gguf: Any, shape: list[int], quant_type: Any) -> int:
    block_size, bytes_per_block = gguf.GGML_QUANT_SIZES[quant_type]
    return int(np.prod(shape)) // block_size * bytes_per_block


def _quantize(gguf: Any, tensor: Tensor, quant_type: Any) -> Any:
    """Quantize a tensor to the bytes that are stored in the file."""
    return gguf.quants.quantize(tensor.to(torch.float32).contiguous().numpy(), quant_type)
