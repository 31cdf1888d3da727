"""Shared benchmark helpers: learner setup, one subprocess per side, timing and peak memory."""

from __future__ import annotations

import json
import os
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch

import preftune
from preftune.cli.common.preload import build_preload_environment, find_allocator_library
from preftune.config.file import load_config
from preftune.config.run import RunConfig
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example
from preftune.distributed.world import Processes
from preftune.methods import METHODS, Method
from preftune.models import load
from preftune.models.open import open_policy
from preftune.models.save import save_model
from preftune.training.learner import Learner, LearningRateSchedule
from preftune.training.optimizer import make_optimizer
from preftune.training.reference import LiveReference
from preftune.training.setup import load_trainable_model
from preftune.utils.device import compute_dtype, find_device

ROOT = Path(__file__).resolve().parents[1]
HH = ROOT / ".." / "shared" / "data" / "hh" / "helpful_base_train.jsonl.gz"
ON_RECORDS = {name: method for name, method in METHODS.items() if method.loss}
"""Offline methods, which train on existing records."""
DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16}


def kept(file: Path, make: Callable[[Path], Sequence[Example]]) -> Sequence[Example]:
    """Load the records from `file`, calling `make` to write it if it is missing."""
    file.parent.mkdir(parents=True, exist_ok=True)
    return preftune.read(file) if file.exists() else make(file)


@contextmanager
def processor_time(file: Path) -> Iterator[Callable[[], float]]:
    """Yield a function that returns the CPU seconds so far, including those of interrupted runs stored in `file`."""
    before, began = float(file.read_text()) if file.exists() else 0.0, time.process_time()

    def spent() -> float:
        return before + time.process_time() - began

    try:
        yield spent
    finally:
        if file.parent.exists():
            file.write_text(str(spent()))


def data_file(path: Path) -> Path:
    """Return `path` if it exists, otherwise exit with a hint on what to pass instead."""
    if not path.exists():
        raise SystemExit(f"{path} is not here; give --data FILE with HH transcripts or other pairs")
    return path


SYSTEM = ", system allocator"
"""Name suffix of a side that runs without Preftune's bundled caching allocator."""


def under(allocators: str) -> list[bool]:
    """Return whether to preload mimalloc for each entry of `mimalloc,system`, or only False if there is no choice."""
    if odd := set(allocators.split(",")) - {"mimalloc", "system"}:
        raise SystemExit(f"--allocators {allocators}: {odd.pop()} is none of mimalloc, system")
    if find_allocator_library() is None or torch.cuda.is_available():
        return [False]
    return [name == "mimalloc" for name in allocators.split(",")]


def beside(side: str, mine: str, known: Sequence[str]) -> dict[str, str]:
    """Select the Preftune sides to compare the peer's `side` with: under the same allocator, and as installed.

    The names of Preftune's sides begin with `mine`.
    """
    found = {"the same allocator": mine + SYSTEM if side.endswith(SYSTEM) else mine}
    if side.endswith(SYSTEM):
        found["each as installed"] = mine
    return {how: one for how, one in found.items() if one in known}


def settled_precision(wanted: str) -> str:
    """Resolve `auto` to bf16 if the hardware supports bf16 matmuls, otherwise to fp32."""
    if wanted != "auto":
        return wanted
    return "bf16" if compute_dtype("auto", find_device()) == torch.bfloat16 else "fp32"


def unpack(model: str, folder: Path) -> tuple[ChatTokenizer, Any]:
    """Save the model to a plain directory that both sides load, and return its tokenizer and config."""
    tokenizer, language_model = load.load_tokenizer(load.locate_model(model)), open_policy(model)
    save_model(language_model, tokenizer, folder)
    return tokenizer, language_model.hf.config


def configured(method: Method, **settings: Any) -> RunConfig:
    """Resolve the method's config with its defaults, as `preftune train` does. Unused fields are set to a dash."""
    return load_config(method.config, None, (), base={"data": "-", "output": "-", **settings})


def with_optimizer(learner: Learner, steps: int) -> Learner:
    """Give the learner the optimizer that all sides use, and return it."""
    learner.optimizer = make_optimizer(learner.parameters, weight_decay=0.0, betas=(0.9, 0.999), eps=1e-8)
    learner.schedule = LearningRateSchedule(1e-6, steps, 0.0, "constant")
    return learner


def our_learner(
    method: Method, model: Path, *, precision: str, budget: int, steps: int, checkpointing: bool = False
) -> Learner:
    """Build `preftune train`'s learner for full fine-tuning with default settings, and a live reference if needed."""
    config, compute, world = (
        configured(method, model=str(model), gradient_checkpointing=checkpointing),
        DTYPES[precision],
        Processes.join(),
    )
    torch.manual_seed(0)
    trained = load_trainable_model(method.loss, config, load.locate_model(config.model), compute, world.device)
    learner = Learner(method.loss, config.method, trained, world, budget)
    if method.reference(config.method):
        learner.reference = LiveReference(open_policy(config.model, compute=compute, device=world.device, frozen=True))
    return with_optimizer(learner, steps)


def timed(learner: Learner, steps: Sequence[Sequence[TokenizedRecord]]) -> dict[str, Any]:
    """Measure wall time, CPU time and loss of each step (forward, backward, clipping and optimizer)."""
    seconds, worked, losses = [], [], []
    for index, tokenized in enumerate(steps):
        synchronise()
        start, work = time.perf_counter(), time.process_time()
        done = learner.step(tokenized, index)
        synchronise()
        seconds.append(time.perf_counter() - start)
        worked.append(time.process_time() - work)
        losses.append(done.loss)
    return {"seconds": seconds, "processor_seconds": worked, "losses": losses}


def synchronise() -> None:
    """Wait for the device, so that timings include all queued work."""
    if torch.cuda.is_available():
        torch.cuda.synchronize()


def peak_memory() -> int:
    """Return the peak memory in bytes: device allocations, or this process's maximum resident set size."""
    if torch.cuda.is_available():
        return torch.cuda.max_memory_allocated()
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def hand_over(result: dict[str, Any]) -> None:
    """Print a side's result for `own_process`, with its peak memory and allocator."""
    used = "mimalloc" if "mimalloc" in os.environ.get("LD_PRELOAD", "") else "system"
    print("\n" + json.dumps({**result, "peak_memory": peak_memory(), "allocator": used}), file=sys.stdout, flush=True)


def own_process(module: str, words: Sequence[str], *, mimalloc: bool) -> dict[str, Any]:
    """Run `python -m module words` in a subprocess to isolate its peak memory. Return {} if it was OOM-killed."""
    command = [sys.executable, "-m", module, *words]
    env = {**os.environ, "HF_HUB_OFFLINE": "1", "TOKENIZERS_PARALLELISM": "false"}
    env.pop("LD_PRELOAD", None)
    library = find_allocator_library()
    if mimalloc and library is not None:
        env = build_preload_environment(env, library)
    done = subprocess.run(command, env=env, capture_output=True, text=True, cwd=ROOT)
    if done.returncode == -signal.SIGKILL:
        return {}
    if done.returncode:
        raise SystemExit(f"{' '.join(command)}\n{done.stderr[-3000:]}")
    return json.loads(done.stdout.strip().splitlines()[-1])
