"""A DPO step of small hybrid models: packed rows against padded rows and TRL, with the same weights and pairs.

    python -m benchmarks.hybrid --data PAIRS.jsonl

The models have random weights and the layer mix, head sizes and proportions of Qwen3.5 and LFM2. All sides run in this
process, in fp32 and without gradient checkpointing. The first step of each is a warm-up. Times are CPU seconds.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM

from benchmarks import worker
from benchmarks.common import HH, data_file, our_learner, timed
from benchmarks.dpo import records
from preftune.data import formats
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example, Message, Response
from preftune.methods import METHODS
from preftune.models import load
from preftune.training.learner import Learner

SIZES = {"hidden_size": 256, "intermediate_size": 896, "num_hidden_layers": 4, "num_key_value_heads": 1}
ARCHITECTURES: dict[str, dict[str, Any]] = {
    "qwen3_5_text": {
        "layer_types": ["linear_attention"] * 3 + ["full_attention"],
        "num_attention_heads": 2,
        "linear_num_key_heads": 4,
        "linear_num_value_heads": 4,
    },
    "lfm2": {"layer_types": ["conv", "conv", "full_attention", "conv"], "num_attention_heads": 4},
}
VOCABULARY = 4096
"""Small enough that the language head is a similar share of the work as in the published models."""
MAX_LENGTH = 1024


def train_tokenizer(data: Path) -> Any:
    """Train a small tokenizer on the pairs, with the chat template of the default small model."""
    examples = formats.read(data, on_error="skip", limit=2000).examples
    texts = [response.text for example in examples for response in example.responses]
    return load.read_tokenizer(load.locate_model("smollm2")).train_new_from_iterator(texts, VOCABULARY)


def tokenize(rows: list[dict[str, Any]], tokenizer: ChatTokenizer) -> list[list[TokenizedRecord]]:
    """Return the records of each step."""
    examples = [
        Example(
            tuple(Message(**turn) for turn in row["prompt"]),
            (Response(row["chosen"], rank=1), Response(row["rejected"], rank=2)),
        )
        for row in rows
    ]
    tokenized = list(tokenizer.tokenize(examples, MAX_LENGTH).tokenized)
    return [tokenized[start : start + worker.PER_STEP] for start in range(0, len(tokenized), worker.PER_STEP)]


def open_learner(model: Path, steps: int, *, packed: bool) -> Learner:
    """Build a DPO learner whose policy and reference read packed or padded rows."""
    learner = our_learner(METHODS["dpo"], model, precision="fp32", budget=2048, steps=steps)
    assert learner.model.backbone.packed, learner.model.backbone.notices
    learner.model.backbone.use_packed(packed)
    learner.reference.model.backbone.use_packed(packed)  # type: ignore[union-attr]
    return learner


def compute_gradient(learner: Learner, step: list[TokenizedRecord]) -> torch.Tensor:
    """Return the flattened gradient of one step."""
    for loss, _ in learner.losses(step, 0, lambda: False):
        loss.backward()
    gradient = torch.cat([value.grad.flatten() for value in learner.parameters.values() if value.grad is not None])
    learner.model.zero_grad()
    return gradient


def measure(kind: str, tokenizer: Any, rows: list[dict[str, Any]], folder: Path) -> None:
    """Print the table rows of one architecture."""
    torch.manual_seed(0)
    config = AutoConfig.for_model(kind, vocab_size=len(tokenizer), **SIZES, **ARCHITECTURES[kind])
    model = AutoModelForCausalLM.from_config(config)
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    steps = tokenize(rows, ChatTokenizer(tokenizer))
    results = {}
    gradients = []
    for name, packed in (("packed", True), ("padded, by length", False)):
        learner = open_learner(folder, len(steps), packed=packed)
        gradients.append(compute_gradient(learner, steps[0]))
        results[f"Preftune, {name}"] = timed(learner, steps)
    settings = {"scratch": folder / "scratch", "steps": len(steps), "max_length": MAX_LENGTH, "precision": "fp32"}
    options = argparse.Namespace(**settings, accumulate=1, gradient_checkpointing=False)
    results["TRL"] = worker.trl("dpo", str(folder), rows, options)
    gap = (gradients[0] - gradients[1]).norm() / gradients[1].norm()
    print(f"\n{kind}, {model.num_parameters() / 1e6:.0f}M weights: packed and padded gradients differ by {gap:.1e}")
    print("| side | CPU seconds per step | times packed | last loss |\n| --- | --- | --- | --- |")
    seconds = {name: statistics.mean(result["processor_seconds"][1:]) for name, result in results.items()}
    for name, result in results.items():
        ratio = seconds[name] / seconds["Preftune, packed"]
        print(f"| {name} | {seconds[name]:.2f} | {ratio:.2f} | {result['losses'][-1]:.4f} |", flush=True)


def main() -> None:
    """Measure each architecture."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, default=HH)
    parser.add_argument("--steps", type=int, default=3, help="the first is not counted")
    parser.add_argument("--architectures", nargs="+", default=list(ARCHITECTURES), choices=list(ARCHITECTURES))
    options = parser.parse_args()
    data = data_file(options.data)
    tokenizer = train_tokenizer(data)
    rows = records(data, options.steps * worker.PER_STEP, MAX_LENGTH, False, ChatTokenizer(tokenizer))
    for kind in options.architectures:
        with tempfile.TemporaryDirectory() as folder:
            measure(kind, tokenizer, rows, Path(folder))


if __name__ == "__main__":
    main()
