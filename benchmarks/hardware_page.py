"""Writes the tables of docs/reference/gpus.md: GPU requirements from `preftune plan`, and `benchmarks.memory` results.

python -m benchmarks.hardware_page [--measured FILE]
"""

from __future__ import annotations

import argparse
import json
import re
import tempfile
from pathlib import Path
from typing import Any

from transformers import AutoConfig

from benchmarks.common import ROOT
from preftune.cli.common.arguments import resolve_arguments
from preftune.training.memory import make_typical_records
from preftune.training.plan import GIB, describe_gpu_machine, find_fitting_settings

PAGE = ROOT / "docs" / "reference" / "gpus.md"
QWEN = {"model_type": "qwen2", "vocab_size": 152064, "tie_word_embeddings": False}
SHAPES: dict[str, dict[str, Any]] = {
    "HuggingFaceTB/SmolLM2-135M-Instruct": {
        "model_type": "llama",
        "vocab_size": 49152,
        "tie_word_embeddings": True,
        "sizes": (576, 1536, 30, 9, 3),
    },
    "Qwen/Qwen2.5-0.5B-Instruct": {
        **QWEN,
        "vocab_size": 151936,
        "tie_word_embeddings": True,
        "sizes": (896, 4864, 24, 14, 2),
    },
    "Qwen/Qwen2.5-1.5B-Instruct": {
        **QWEN,
        "vocab_size": 151936,
        "tie_word_embeddings": True,
        "sizes": (1536, 8960, 28, 12, 2),
    },
    "Qwen/Qwen2.5-7B-Instruct": {**QWEN, "sizes": (3584, 18944, 28, 28, 4)},
    "meta-llama/Llama-3.1-8B-Instruct": {
        "model_type": "llama",
        "vocab_size": 128256,
        "sizes": (4096, 14336, 32, 32, 8),
    },
    "Qwen/Qwen2.5-32B-Instruct": {**QWEN, "sizes": (5120, 27648, 64, 40, 8)},
}
"""Published dimensions: hidden size, feed-forward size, layers, attention heads, KV heads."""
SIZES = ("hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads", "num_key_value_heads")
ROWS = [
    ("Qwen/Qwen2.5-0.5B-Instruct", 1, 24, ()),
    ("Qwen/Qwen2.5-1.5B-Instruct", 1, 24, ()),
    ("Qwen/Qwen2.5-7B-Instruct", 1, 24, ("lora.rank=16",)),
    ("meta-llama/Llama-3.1-8B-Instruct", 1, 24, ("lora.rank=16",)),
    ("Qwen/Qwen2.5-1.5B-Instruct", 1, 80, ()),
    ("meta-llama/Llama-3.1-8B-Instruct", 1, 80, ("lora.rank=16",)),
    ("meta-llama/Llama-3.1-8B-Instruct", 1, 80, ()),
    ("Qwen/Qwen2.5-32B-Instruct", 1, 80, ("lora.rank=16",)),
    ("meta-llama/Llama-3.1-8B-Instruct", 8, 80, ()),
    ("Qwen/Qwen2.5-32B-Instruct", 8, 80, ()),
]
"""Model, number of GPUs, their memory in GB, and initial settings."""


def hardware() -> str:
    """Return the table of models and GPUs."""
    lines = ["| GPUs | model | what trains | memory of each GPU | command |", "| --- | --- | --- | --- | --- |"]
    with tempfile.TemporaryDirectory() as folder:
        for name, gpus, memory, settings in ROWS:
            shape = dict(SHAPES[name])
            sizes = dict(zip(SIZES, shape.pop("sizes"), strict=True))
            place = Path(folder) / name
            AutoConfig.for_model(shape.pop("model_type"), **shape, **sizes).save_pretrained(place)
            _, config = resolve_arguments(["dpo", f"model={place}", "data=none", "output=none", *settings])
            machine = describe_gpu_machine(gpus, memory, None)
            found = find_fitting_settings(config, machine, make_typical_records(config), machine.memory)
            if found is None:
                raise SystemExit(f"{name} does not fit {memory} GB")
            words = dict(word.split("=") for word in settings) | found[0]
            start = f"torchrun --nproc-per-node {gpus} -m preftune" if gpus > 1 else "preftune"
            changes = " ".join(f"{key}={value}" for key, value in words.items())
            command = f"{start} train dpo model={name} data=pairs.jsonl output=runs/dpo {changes}".strip()
            if "lora.base" in words:
                trains = "QLoRA"
            elif "lora.rank" in words:
                trains = "LoRA"
            else:
                trains = "all weights"
            row = (
                f"| {gpus} x {memory} GB | {name.partition('/')[2]} | {trains} | {found[1].total / GIB:.0f} GB | "
                f"`{command}` |"
            )
            print(row, flush=True)
            lines.append(row)
    return "\n".join(lines) + "\n"


def measured(file: Path) -> str:
    """Return the table of predicted and measured peaks."""
    lines = ["| setting | measured, GB | predicted, GB | difference |", "| --- | --- | --- | --- |"]
    for row in json.loads(file.read_text()):
        gap = row["planned"] / row["measured"] - 1
        lines.append(f"| {row['name']} | {row['measured'] / 1e9:.2f} | {row['planned'] / 1e9:.2f} | {gap:+.0%} |")
    return "\n".join(lines) + "\n"


def main() -> None:
    """Write the tables."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--measured", type=Path, help="what `python -m benchmarks.memory --json FILE` wrote")
    options = parser.parse_args()
    if options.measured:
        name = "measured"
        table = measured(options.measured)
    else:
        name = "hardware"
        table = hardware()
    between = re.compile(rf"(<!-- {name} -->\n).*?(<!-- /{name} -->)", re.DOTALL)
    PAGE.write_text(
        between.sub(lambda match: match[1] + table + match[2], PAGE.read_text(encoding="utf-8")), encoding="utf-8"
    )


if __name__ == "__main__":
    main()
