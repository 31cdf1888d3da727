"""Parts of `benchmarks.gpu` that check one mechanism each: CUDA IPC, probes, fused kernels, offloading and loading."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import torch

from benchmarks.gpu_models import PAIRS, Place, architecture, learner_of, pairs, random_model, save_random_model
from preftune.data.packing.batch import collate
from preftune.models import fused, load
from preftune.models.layout import find_attention_kernel_failure
from preftune.models.logprobs import chunked_logprobs
from preftune.models.open import open_reward_model
from preftune.sampling.agreement import compute_probe_logps
from preftune.sampling.vllm.transfer import IpcWeightSender
from preftune.training.activation_offload import enable_activation_offload

UPDATES = 30
MAX_GROWTH_GB = 0.25
"""Memory that may be gained between the fifth and the last update. One leaked buffer is larger."""
IPC_WORKER = """
import json, sys, types, torch
from preftune.sampling.vllm.worker import Reload
sums = []
model = types.SimpleNamespace(load_weights=lambda weights: sums.extend(float(w.float().mean()) for _, w in weights))
worker = Reload()
worker.device = torch.device("cuda", 0)
worker.model_runner = types.SimpleNamespace(get_model=lambda: model)
for line in sys.stdin:
    call = json.loads(line)
    getattr(worker, call["method"])(**call.get("kwargs", {}))
    print(sums[-1], flush=True)
"""
"""Runs our vLLM worker extension without vLLM, and prints the mean of the latest weight."""


def get_used_gb(device: torch.device) -> float:
    """Return the memory that all processes use on a GPU, or that this process uses on a CPU."""
    if device.type != "cuda":
        return float(psutil.Process().memory_info().rss / 1e9)
    torch.cuda.empty_cache()
    free, total = torch.cuda.mem_get_info(device)
    return (total - free) / 1e9


class _PipeClient:
    """Stands in for the HTTP client of a vLLM server, and passes its worker calls to a subprocess."""

    def __init__(self, worker: Any) -> None:
        self.worker = worker
        self.latest_mean = 0.0

    def ask(self, path: str, body: Any = None, *, timeout: float) -> tuple[int, Any]:
        if path == "/collective_rpc":
            print(json.dumps(body), file=self.worker.stdin, flush=True)
            self.latest_mean = float(self.worker.stdout.readline())
        return 200, {}


def check_ipc(place: Place) -> dict[str, Any]:
    """Send 30 updates of 2 GB to another process through CUDA IPC, and check the values and that memory stays flat."""
    if place.device.type != "cuda":
        return {"skipped": "only on GPUs of NVIDIA and AMD"}
    weight = torch.empty(2**14, 2**14, dtype=torch.bfloat16, device=place.device)
    used = []
    arrived = []
    command = [sys.executable, "-c", IPC_WORKER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as worker:
        client: Any = _PipeClient(worker)
        sender = IpcWeightSender(client, "the worker", 60)
        for update in range(UPDATES):
            sender.send([{f"layer.{layer}": weight.fill_(update)} for layer in range(4)], torch.bfloat16)
            arrived.append(abs(client.latest_mean - update) < 0.01)
            used.append(get_used_gb(place.device))
    growth = used[-1] - used[4]
    return {"summary": f"memory grew by {growth:.2f} GB", "right": all(arrived) and growth < MAX_GROWTH_GB}


def check_probes(name: str, place: Place) -> dict[str, Any]:
    """Run the attention probe of distributed runs, and time the fp32 check that follows each weight update."""
    model = random_model(name, place, frozen=True)
    with torch.no_grad():
        model(collate(pairs(1, place)).to(place.device))
    failure = find_attention_kernel_failure(model.backbone, place.device)
    check_weights = partial(compute_probe_logps, model, range(3, 60))
    check_weights()
    summary = f"{failure or 'packed attention works'}; the check takes {place.seconds(check_weights):.2f} s"
    return {"summary": summary, "right": failure is None}


def check_logprobs(name: str, place: Place) -> dict[str, Any]:
    """Compare the fused log-probability kernel with eager PyTorch, forward and backward."""
    config = architecture(name, place.tiny)
    notice = fused.enable_fused_kernels(torch.nn.Identity(), place.device)
    if notice:
        return {"failed": notice}
    tokens = 64 if place.tiny else 4096
    hidden = torch.randn(tokens, config.hidden_size, device=place.device, requires_grad=True)
    weight = 0.05 * torch.randn(config.vocab_size, config.hidden_size, device=place.device)
    targets = torch.randint(config.vocab_size, (tokens,), device=place.device)

    def compute() -> list[torch.Tensor]:
        logprobs, entropy = chunked_logprobs(hidden, weight, targets, compute=place.compute, with_entropy=True)
        return [logprobs.detach(), entropy.detach(), *torch.autograd.grad(logprobs.sum(), hidden)]

    results = []
    seconds = []
    for is_fused in (False, True):
        fused.FusedKernelSwitch.on = is_fused
        results.append(compute())
        seconds.append(min(place.seconds(compute) for _ in range(5)))
    gap = max(float((eager - actual).norm() / eager.norm()) for eager, actual in zip(*results, strict=True))
    return {"summary": f"{1e3 * seconds[1]:.0f} ms, eager {1e3 * seconds[0]:.0f} ms", "right": gap < 2e-2}


def check_offload(name: str, place: Place) -> dict[str, Any]:
    """Compare DPO steps with LoRA and gradient checkpointing, with and without activation offloading."""
    if place.device.type != "cuda":
        return {"skipped": "only on GPUs of NVIDIA and AMD"}
    records = pairs(PAIRS, place)
    norms = []
    summaries = []
    for offloads in (False, True):
        learner = learner_of(name, place, lora=True)
        learner.model.hf.activation_checkpointing_enable(activation_checkpointing_kwargs={"use_reentrant": False})
        if offloads:
            enable_activation_offload(learner.model)
        norms.append(learner.step(records, 0).grad_norm)
        torch.cuda.reset_peak_memory_stats()
        seconds = min(place.seconds(partial(learner.step, records, index)) for index in (1, 2, 3))
        summaries.append(f"{seconds:.2f} s and {torch.cuda.max_memory_allocated() / 1e9:.1f} GB")
        del learner
    return {"summary": f"{summaries[1]}, without it {summaries[0]}", "right": abs(norms[1] / norms[0] - 1) < 1e-2}


def check_frozen_loading(name: str, place: Place) -> dict[str, Any]:
    """Check that a frozen reward model with bf16 files reaches the device without an fp32 copy on the CPU."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        save_random_model(name, place, folder, reward=True)
        loaded = load.load_classifier(load.locate_model(str(folder)), frozen_in=place.compute)
        on_cpu = sum(parameter.nbytes for parameter in loaded.parameters())
        in_files = sum(file.stat().st_size for file in folder.glob("*.safetensors"))
        del loaded
        judge = open_reward_model(str(folder), compute=place.compute, device=place.device, frozen=True)
        with torch.no_grad():
            scores = judge(collate(pairs(1, place)).to(place.device))
    summary = f"{on_cpu / 1e9:.2f} GB of weights on the CPU, for files of {in_files / 1e9:.2f} GB"
    return {"summary": summary, "right": on_cpu <= in_files and bool(scores.isfinite().all())}


MODEL_CHECKS = {
    "probes": check_probes,
    "logprobs": check_logprobs,
    "offload": check_offload,
    "frozen": check_frozen_loading,
}
