"""Start-up time versus TRL: seconds to the first line of output and to the first training step of a tiny model.

Each start is a new process, and the sides alternate. Importing PyTorch and transformers, which both sides do, is also
timed separately.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

from tests import tiny

STEPS = 2
TRL = """
import sys
from datasets import load_dataset
from transformers import TrainerCallback
from trl import SFTConfig, SFTTrainer

class Tell(TrainerCallback):
    def on_step_end(self, *_, **__):
        print("step", flush=True)

model, rows, output, steps = sys.argv[1:]
config = SFTConfig(output, max_steps=int(steps), per_device_train_batch_size=8, report_to="none", disable_tqdm=True,
    save_strategy="no", use_cpu=True)
SFTTrainer(model, config, train_dataset=load_dataset("json", data_files=rows, split="train"), \
callbacks=[Tell()]).train()
"""
LIBRARIES = "import torch, transformers.modeling_utils; print('step', flush=True)"
SIDES = ("first line", "first step", "first step of TRL", "PyTorch and transformers")


def until(words: list[str], folder: Path, *signs: tuple[str, str]) -> list[float]:
    """Return the seconds until each sign appears. A sign is a file name in `folder` and a text in that file.

    The process's output goes to `log`.
    """
    log, seconds = folder / "log", list[float]()
    began = time.monotonic()
    with log.open("w") as out, subprocess.Popen([sys.executable, *words], stdout=out, stderr=out) as process:
        for name, text in signs:
            while not ((folder / name).exists() and text in (folder / name).read_text()):
                if process.poll() is not None:
                    raise SystemExit(log.read_text())
                time.sleep(0.01)
            seconds.append(time.monotonic() - began)
        process.kill()
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    found: dict[str, list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        model, rows = str(tiny.save(folder / "model")), folder / "rows.jsonl"
        row = {
            "prompt": [{"role": "user", "content": "How far is the moon?"}],
            "completion": [{"role": "assistant", "content": "384,400 km."}],
        }
        rows.write_text((json.dumps(row) + "\n") * 8 * STEPS)
        for turn in range(rounds + 1):
            run = folder / str(turn)
            ours = [
                "-m",
                "preftune",
                "train",
                "sft",
                f"model={model}",
                f"data={rows}",
                "prompts_per_step=8",
                f"output={run}",
            ]
            line, step = until(ours, folder, ("log", "sft: "), (f"{turn}/metrics.jsonl", '"train"'))
            (trl,) = until(["-c", TRL, model, str(rows), str(folder / "trl"), str(STEPS)], folder, ("log", "step"))
            (libraries,) = until(["-c", LIBRARIES], folder, ("log", "step"))
            if turn:  # the first round reads the files from the disk
                for side, seconds in zip(SIDES, (line, step, trl, libraries), strict=True):
                    found[side].append(seconds)
    for side, times in found.items():
        print(f"{side:26} {statistics.median(times):5.2f} s   ({min(times):.2f} to {max(times):.2f})")


if __name__ == "__main__":
    main()
