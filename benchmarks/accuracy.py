"""Accuracy, CPU time and peak memory of whole training runs, beside TRL with the same pairs, model and settings.

    python -m benchmarks.accuracy DATA reward    MiniLM on HH helpful, beside `RewardTrainer`
    python -m benchmarks.accuracy DATA dpo       SmolLM2-135M with LoRA on HH helpful, beside `DPOTrainer`

DATA holds the files named in `studies.human_pairs.SOURCES`. Each side trains in its own process, with the same
allocator, and its time includes loading and saving. The same code then scores both models on held-out pairs.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import AutoModel, AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer

import preftune
from benchmarks.common import hand_over, own_process, settled_precision
from preftune.data import formats
from preftune.data.formats.turns import as_turns
from preftune.statistics import pair_correctness, share_ci
from studies.human_pairs import (
    SOURCES,
    Pair,
    compute_margins,
    read_tuning_split,
    score_with_policy,
    score_with_reward_model,
)
from studies.study import table
from studies.study_page import percent

HELD_OUT_PAIRS = 450
PAIRS_PER_STEP = 16
TRL_BATCH_SIZE = 8
"""TRL's default. Its gradient checkpointing is turned off, which is faster."""
LORA_RANK = 16
LORA_ALPHA = 32
ENCODER_TEMPLATE = "{{ cls_token }}{% for m in messages %}{{ m.content }}{{ sep_token }}{% endfor %}"
"""TRL needs a chat template for conversations. Preftune uses it too, so that both read the same tokens."""


@dataclass(frozen=True)
class Workload:
    """What both sides train."""

    model: str
    source: str
    train_pairs: int
    max_length: int
    lr: float


WORKLOADS = {
    "reward": Workload("sentence-transformers/all-MiniLM-L6-v2", "HH helpful", 320, 384, 3e-4),
    "dpo": Workload("HuggingFaceTB/SmolLM2-135M-Instruct", "HH helpful", 224, 160, 2e-4),
}


def to_conversations(pair: Pair) -> dict[str, list[dict[str, str]]]:
    """Return a pair in TRL's conversational format."""
    return {
        "prompt": [{"role": turn.role, "content": turn.content} for turn in as_turns(pair.example.prompt)],
        "chosen": [{"role": "assistant", "content": pair.chosen}],
        "rejected": [{"role": "assistant", "content": pair.rejected}],
    }


def count_tokens(tokenizer: Any, pair: Pair) -> int:
    """Return the length of a pair's longer conversation."""
    row = to_conversations(pair)
    texts = [
        tokenizer.apply_chat_template(row["prompt"] + row[side], tokenize=False) for side in ("chosen", "rejected")
    ]
    return max(map(len, tokenizer(texts, verbose=False).input_ids))


def prepare_folder(data: Path, method: str, folder: Path) -> list[Pair]:
    """Save the model and the training pairs that both sides read, and return the held-out pairs."""
    workload = WORKLOADS[method]
    tokenizer = AutoTokenizer.from_pretrained(workload.model)
    if method == "reward":
        tokenizer.chat_template = ENCODER_TEMPLATE
        tokenizer.eos_token = tokenizer.sep_token
    tokenizer.save_pretrained(folder / "model")
    model_class = AutoModel if method == "reward" else AutoModelForCausalLM
    model_class.from_pretrained(workload.model, dtype=torch.float32).save_pretrained(folder / "model")

    def fits(pair: Pair) -> bool:  # the two sides treat longer pairs differently
        return count_tokens(tokenizer, pair) <= workload.max_length

    train, validation = read_tuning_split(data, SOURCES[workload.source])
    train = list(filter(fits, train))
    used = train[: workload.train_pairs]
    (folder / "train.json").write_text(json.dumps([to_conversations(pair) for pair in used]))
    used_prompts = {formats.prompt_key(pair.example) for pair in used}
    unused = [pair for pair in train if formats.prompt_key(pair.example) not in used_prompts]
    return [*filter(fits, validation), *unused][:HELD_OUT_PAIRS]


def train_with_preftune(method: str, folder: Path) -> None:
    """Train with Preftune's default schedule: a cosine decay to a tenth, after a warmup of 3% of the steps."""
    workload = WORKLOADS[method]
    preftune.train(
        method,
        model=str(folder / "model"),
        data=str(folder / "train.json"),
        output=str(folder / "Preftune"),
        lr=workload.lr,
        max_length=workload.max_length,
        prompts_per_step=PAIRS_PER_STEP,
        lora={"rank": LORA_RANK, "alpha": LORA_ALPHA} if method == "dpo" else None,
        show_responses=0,
    )


def train_with_trl(method: str, folder: Path) -> None:
    """Train with TRL, using the same schedule."""
    import datasets
    from peft import LoraConfig
    from trl import DPOConfig, DPOTrainer, RewardConfig, RewardTrainer

    workload = WORKLOADS[method]
    settings: dict[str, Any] = {
        "output_dir": str(folder / "TRL"),
        "num_train_epochs": 1,
        "per_device_train_batch_size": TRL_BATCH_SIZE,
        "gradient_accumulation_steps": PAIRS_PER_STEP // TRL_BATCH_SIZE,
        "max_length": workload.max_length,
        "learning_rate": workload.lr,
        "lr_scheduler_type": "cosine_with_min_lr",
        "lr_scheduler_kwargs": {"min_lr_rate": 0.1},
        "warmup_steps": 0.03,
        "bf16": settled_precision("auto") == "bf16",
        "gradient_checkpointing": False,
        "save_strategy": "no",
        "report_to": [],
        "use_cpu": not torch.cuda.is_available(),
    }
    tokenizer = AutoTokenizer.from_pretrained(folder / "model")
    data = datasets.Dataset.from_list(json.loads((folder / "train.json").read_text()))
    torch.manual_seed(0)
    if method == "reward":
        model = AutoModelForSequenceClassification.from_pretrained(folder / "model", num_labels=1)
        RewardTrainer(model, args=RewardConfig(**settings), train_dataset=data, processing_class=tokenizer).train()
    else:
        trainer = DPOTrainer(
            AutoModelForCausalLM.from_pretrained(folder / "model"),
            args=DPOConfig(**settings),
            train_dataset=data,
            processing_class=tokenizer,
            peft_config=LoraConfig(r=LORA_RANK, lora_alpha=LORA_ALPHA, target_modules="all-linear"),
        )
        trainer.train()
        model = trainer.model.merge_and_unload()
    model.save_pretrained(folder / "TRL" / "final")
    tokenizer.save_pretrained(folder / "TRL" / "final")


TRAINERS = {"Preftune": train_with_preftune, "TRL": train_with_trl}


def compare_sides(data: Path, method: str, folder: Path) -> str:
    """Train both sides and return their table. DPO's accuracy is that of its implicit reward."""
    validation = prepare_folder(data, method, folder)
    prompts = [formats.prompt_key(pair.example) for pair in validation]
    score = score_with_reward_model if method == "reward" else score_with_policy
    reference = compute_margins({"scores": score(folder / "model", validation)}) if method == "dpo" else 0.0
    rows = []
    margins = []
    for side in TRAINERS:
        arguments = [str(folder), method, "--side", side]
        measured = own_process("benchmarks.accuracy", arguments, mimalloc=True)
        margins.append(compute_margins({"scores": score(folder / side / "final", validation)}) - reference)
        accuracy = share_ci(pair_correctness(margins[-1]), prompts)
        cells = [f"{measured['seconds']:.0f} s", f"{measured['peak_memory'] / 1e9:.1f} GB"]
        rows.append([side, percent((accuracy.value, accuracy.low, accuracy.high)), *cells])
    agreement = f"Correlation of the two sides' margins on {len(validation)} pairs: {np.corrcoef(margins)[0, 1]:.2f}"
    return table([method, "accuracy", "CPU time", "peak memory"], rows) + "\n" + agreement


def main() -> None:
    """Print the comparison, or train one side in the folder that the comparison prepared."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("method", choices=WORKLOADS)
    parser.add_argument("--side", choices=TRAINERS, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.side:
        start = time.process_time()
        TRAINERS[options.side](options.method, options.data)
        hand_over({"seconds": time.process_time() - start})
        return
    with tempfile.TemporaryDirectory() as folder:
        print(compare_sides(options.data, options.method, Path(folder)))


if __name__ == "__main__":
    main()
