"""Step time and memory of an encoder reward model, beside TRL's `RewardTrainer` on the same pairs and tokens.

Each side runs in its own process, with the same allocator. Times are CPU seconds, so run it with OMP_NUM_THREADS=1 on a
busy machine. The first step is a warm-up and is not counted.
"""

from __future__ import annotations

import argparse
import json
import statistics
import tempfile
from pathlib import Path
from typing import Any

from transformers import AutoModel, AutoTokenizer

from benchmarks.common import HH, data_file
from benchmarks.dpo import SIDES, records, run
from benchmarks.worker import PER_STEP
from preftune.data.packing.pairs import PairTokenizer, encode_pair
from preftune.data.records import Message

CHAT_TEMPLATE = "{{ cls_token }}{% for m in messages %}{{ m.content }}{{ sep_token }}{% endfor %}"
"""TRL needs a chat template for conversations. Preftune uses it too, so that both read the same tokens."""


def main() -> None:
    """Run each side once and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2")
    parser.add_argument("--data", type=Path, default=HH)
    parser.add_argument("--steps", type=int, default=6)
    parser.add_argument("--max-length", type=int, default=512)
    parser.set_defaults(method="reward", precision="fp32", tokens_per_microbatch=4096)
    options = parser.parse_args()
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    tokenizer.chat_template = CHAT_TEMPLATE
    tokenizer.eos_token = tokenizer.sep_token
    # Only pairs that fit, because TRL drops the others and Preftune truncates them.
    candidates = records(
        data_file(options.data), 2 * PER_STEP * options.steps, 10**6, False, PairTokenizer(tokenizer, 10**6)
    )
    rows = [row for row in candidates if count_tokens(tokenizer, row) <= options.max_length][: PER_STEP * options.steps]
    print(
        "| side | CPU seconds per step | ratio | peak memory, GB | tokens per step |\n| --- | --- | --- | --- | --- |"
    )
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        AutoModel.from_pretrained(options.model).save_pretrained(folder / "model")
        tokenizer.save_pretrained(folder / "model")
        (folder / "rows.json").write_text(json.dumps(rows))
        ours = None
        for name, (side, checkpointing, accumulate) in SIDES.items():
            if side == "preftune" and checkpointing:
                continue
            result = run(side, options, folder, checkpointing=checkpointing, accumulate=accumulate, mimalloc=True)
            seconds = statistics.mean(result["processor_seconds"][1:])
            ours = ours or seconds
            cells = [f"{seconds:.2f}", f"{seconds / ours:.1f}", f"{result['peak_memory'] / 1e9:.1f}"]
            print(f"| {name} | {' | '.join(cells)} | {statistics.mean(result['tokens'][1:]):.0f} |", flush=True)


def count_tokens(tokenizer: Any, row: dict[str, Any]) -> int:
    """Return the length of a row's longer conversation."""
    prompt = [Message(**turn) for turn in row["prompt"]]
    return max(len(encode_pair(tokenizer, prompt, row[name]).ids) for name in ("chosen", "rejected"))


if __name__ == "__main__":
    main()
