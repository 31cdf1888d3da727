"""Time and memory to the first step of DPO on a large data set: the first start, and a resume.

The model is tiny and has a real tokenizer, so the time is that of the imports and the data. The pairs are made from the
words of Python's own documentation, about 360 tokens each, and 2% are held out. Memory is the peak of the proportional
set size, summed over the run and its workers. This needs Linux.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from pydoc_data.topics import topics

TOKENIZER = "HuggingFaceTB/SmolLM2-135M-Instruct"
WORDS = {"prompt": 45, "chosen": 95, "rejected": 75}
"""Mean number of words in each column."""
SAVE_MODEL = """
import sys
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig

tokenizer = AutoTokenizer.from_pretrained(sys.argv[1])
sizes = dict(hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2)
config = LlamaConfig(vocab_size=len(tokenizer), eos_token_id=tokenizer.eos_token_id, **sizes)
AutoModelForCausalLM.from_config(config).save_pretrained(sys.argv[2])
tokenizer.save_pretrained(sys.argv[2])
"""
IMPORTS = "import preftune.training.offline, transformers.models.llama.modeling_llama"
POLL_SECONDS = 0.1
MEMORY_POLL_SECONDS = 2.0


def write_pairs(file: Path, count: int) -> None:
    """Write `count` pairs in TRL's conversational format."""
    words = " ".join(topics.values()).split()
    generator = random.Random(0)

    def make_text(mean_words: int) -> str:
        starts = [generator.randrange(len(words)) for _ in range(generator.randint(1, 2 * mean_words // 5 - 1))]
        return " ".join(word for start in starts for word in words[start : start + 5])

    with file.open("w", encoding="utf-8") as lines:
        for _ in range(count):
            row = {}
            for column, mean_words in WORDS.items():
                role = "user" if column == "prompt" else "assistant"
                row[column] = [{"role": role, "content": make_text(mean_words)}]
            lines.write(json.dumps(row) + "\n")


def measure_memory(pid: int) -> int:
    """Return the proportional set size of a process and its children, in bytes."""
    total = 0
    with suppress(OSError):
        for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
            if line.startswith("Pss:"):
                total += 1024 * int(line.split()[1])
        total += sum(map(measure_memory, map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())))
    return total


def measure_cpu_seconds(pid: int) -> tuple[float, float]:
    """Return the CPU time of a process, and that of its finished children."""
    ticks = [int(value) for value in Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]]
    per_second = os.sysconf("SC_CLK_TCK")
    return sum(ticks[:2]) / per_second, sum(ticks[2:]) / per_second


def count_steps(run: Path) -> int:
    metrics = run / "metrics.jsonl"
    return metrics.read_text().count('"train"') if metrics.exists() else 0


def run_until_step(name: str, arguments: list[str], folder: Path) -> None:
    """Start the run, print what it took until one more step ended, and stop it with a checkpoint."""
    log = folder / "log"
    steps = count_steps(folder / "run")
    environment = os.environ | {"PREFTUNE_CACHE": str(folder / "cache")}
    command = [sys.executable, "-m", "preftune", "train", "dpo", *arguments]
    peak = 0
    start = measured = time.monotonic()
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output, env=environment) as process:
        while count_steps(folder / "run") <= steps:
            if process.poll() is not None:
                raise SystemExit(log.read_text())
            if time.monotonic() - measured > MEMORY_POLL_SECONDS:
                measured = time.monotonic()
                peak = max(peak, measure_memory(process.pid))
            time.sleep(POLL_SECONDS)
        seconds = time.monotonic() - start
        own, workers = measure_cpu_seconds(process.pid)
        peak = max(peak, measure_memory(process.pid))
        process.send_signal(signal.SIGTERM)
    print(
        f"{name:12} {seconds:6.1f} s  {peak / 1e9:5.2f} GB  CPU {own:.1f} s, and {workers:.1f} s in workers", flush=True
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=100_000)
    parser.add_argument("--data", type=Path, help="a file of your own, instead of the generated pairs")
    parser.add_argument("--tokenizer", default=TOKENIZER)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        data = options.data or folder / "pairs.jsonl"
        if options.data is None:
            write_pairs(data, options.pairs)
        subprocess.run([sys.executable, "-c", SAVE_MODEL, options.tokenizer, folder / "model"], check=True)
        start = time.monotonic()
        subprocess.run([sys.executable, "-c", IMPORTS], check=True)
        print(f"{'imports':12} {time.monotonic() - start:6.1f} s", flush=True)
        arguments = [f"model={folder / 'model'}", f"data={data}", f"output={folder / 'run'}"]
        arguments += ["eval_fraction=0.02", "prompts_per_step=2", "show_responses=0", "precision=fp32"]
        run_until_step("first start", arguments, folder)
        run_until_step("resume", arguments, folder)
        print(*(line for line in (folder / "log").read_text().splitlines() if "records read as" in line), sep="\n")
        cached = sum(file.stat().st_size for file in (folder / "cache").rglob("*.tokens"))
        print(f"data file {data.stat().st_size / 1e6:,.0f} MB, cache {cached / 1e6:,.0f} MB")


if __name__ == "__main__":
    main()
