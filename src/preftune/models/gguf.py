"""Cache a GGUF file as a plain model folder: transformers needs many seconds to dequantise one, on every load."""

from __future__ import annotations

import fcntl
import functools
import hashlib
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
import transformers
from transformers import AutoModelForCausalLM, AutoTokenizer

from preftune.home import cache_home
from preftune.utils.durable import apply_default_permissions, sync_file

MAX_CONVERTED_BYTES = 512 * 2**20
"""Size in bytes of the largest file that is converted: its fp32 weights take up to eight times as much."""


def convert_to_cached_folder(file: Path) -> Path | None:
    """Return the cache folder with the config, tokenizer and fp32 weights of `file`, converting it on first use.

    Returns None if the file is too large, the disk is full or read-only, or transformers cannot read the file; loading
    the file directly then reports why.
    """
    try:
        if file.stat().st_size > MAX_CONVERTED_BYTES:
            return None
        with file.open("rb") as handle:
            digest = hashlib.file_digest(handle, "sha256").hexdigest()
        folder = cache_home() / "models" / f"{digest[:24]}-{transformers.__version__}"
        if not folder.is_dir():
            folder.parent.mkdir(parents=True, exist_ok=True)
            with open(folder.parent / ".lock", "a") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                if not folder.is_dir():
                    _convert_gguf(file, folder)
        return folder
    except Exception:
        return None


def _convert_gguf(file: Path, folder: Path) -> None:
    """Convert the file and write the folder atomically. The caller holds the lock."""
    if shutil.disk_usage(folder.parent).free < 16 * file.stat().st_size:
        raise OSError("not enough disk space")
    temporary = folder.parent / ".tmp"
    shutil.rmtree(temporary, ignore_errors=True)  # a killed process may have left it
    try:
        options = {"gguf_file": file.name, "trust_remote_code": False}
        with _cache_gguf_calls():
            model: Any = AutoModelForCausalLM.from_pretrained(
                file.parent, dtype=torch.float32, use_kernels=False, **options
            )
            tokenizer = AutoTokenizer.from_pretrained(file.parent, **options)
        model.hf_quantizer = None  # the weights are plain tensors now
        del model.config.quantization_config
        model.save_pretrained(temporary)
        tokenizer.save_pretrained(temporary)
        for path in temporary.iterdir():
            apply_default_permissions(path)
            sync_file(path)
        os.rename(temporary, folder)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


@contextmanager
def _cache_gguf_calls() -> Iterator[None]:
    """Cache the gguf calls that transformers 5.23 repeats: it reads the file three times, and a name map per layer."""
    import gguf  # an optional package

    names = ("GGUFReader", "get_tensor_name_map")
    originals = {name: getattr(gguf, name) for name in names}
    for name, function in originals.items():
        setattr(gguf, name, functools.cache(function))
    try:
        yield
    finally:
        for name, function in originals.items():
            setattr(gguf, name, function)
