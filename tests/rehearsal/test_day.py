"""A user's first day on a GPU, rehearsed without one: the real commands, with every choice that a GPU makes.

`pytest -m slow tests/rehearsal` runs this folder in one process, so that each function is compiled once.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from preftune.models.fused import RECOMPILE_LIMIT
from preftune.training.learner import Learner
from tests.rehearsal.commands import plan, preftune, serve, stand_in_vllm
from tests.rehearsal.conftest import Files
from tests.rehearsal.gpu import GIB, SimulatedGpu, simulated_gpu
from tests.rehearsal.kernels import Kernels
from tests.rehearsal.syncs import LaunchCounter, Work, counting_device
from tests.training import runs

pytestmark = pytest.mark.slow

LORA = {"lora.rank": 2, "gradient_checkpointing": "true"}
ASYNCHRONOUS = {"rollout.asynchronous": "true", "method.importance_cap": 2}
RUNS: dict[str, tuple[str, str, dict[str, Any]]] = {
    "sft": ("sft", "dense", {}),
    "dpo, LoRA": ("dpo", "dense", LORA),
    "reward, LoRA": ("reward", "dense", LORA),
    "grpo, LoRA": ("grpo", "dense", LORA),
    "grpo, asynchronous": ("grpo", "dense", ASYNCHRONOUS),
    "ppo": ("ppo", "dense", {}),
    "ppo, LoRA, asynchronous": ("ppo", "dense", LORA | ASYNCHRONOUS),
    "dpo, LoRA, hybrid": ("dpo", "hybrid", LORA),
    "grpo, LoRA, hybrid": ("grpo", "hybrid", LORA),
}
MAX_BYTES_PER_WEIGHT = 3.2
"""Of a model that does not train. Its fp32 embeddings make it 2.7 with two layers; all weights in fp32 make it 4."""


def settings(method: str, model: Path, files: Files, more: dict[str, Any]) -> list[str]:
    """Return the arguments of a run of two steps, each of several micro-batches."""
    chosen = {"model": model, "data": files.pairs, "output": "run", "max_steps": 2, "show_responses": 0}
    # A micro-batch is larger than the probe at loading, as in a real run.
    chosen |= {"prompts_per_step": 6, "max_length": 190, "tokens_per_microbatch": 760}
    if method in ("grpo", "ppo"):
        chosen |= {"data": files.prompts, "judge": files.judge, "max_length": 72, "tokens_per_microbatch": 256}
        chosen |= {
            "prompts_per_step": 4,
            "rollout.prompts": 4,
            "rollout.n": 4,
            "rollout.max_new_tokens": 6,
            "method.missing_eos": "keep",
        }
    return [method, *(f"{key}={value}" for key, value in (chosen | more).items())]


def assert_took_gpu_paths(printed: str, gpu: SimulatedGpu) -> None:
    assert "padded rows" not in printed and "No fused kernels" not in printed
    assert len(gpu.threads) == 1, "torch.compile breaks a forward pass in another thread"
    assert max(Kernels.graphs.values()) < RECOMPILE_LIMIT / 2, "even with all models of the day in one process"
    assert gpu.cache_dtypes <= {torch.bfloat16}


def count_weights(model: Path) -> int:
    return sum(tensor.numel() for tensor in load_file(model / "model.safetensors").values())


@pytest.mark.parametrize("name", RUNS)
def test_train(name: str, files: Files) -> None:
    method, kind, more = RUNS[name]
    words = settings(method, getattr(files, kind), files, more)
    with simulated_gpu() as gpu:
        printed = preftune("train", *words)
    with simulated_gpu():
        planned = plan(*words)["needed"]
    print(f"{name}: counted {gpu.peak}, planned {planned}")
    assert [row["step"] for row in runs.rows(Path("run")) if row["kind"] == "train"] == [1, 2]
    assert "bfloat16" in printed
    assert_took_gpu_paths(printed, gpu)
    assert bool(gpu.cache_dtypes) == (method in ("grpo", "ppo"))
    assert gpu.graphs_by_step[-1] - gpu.graphs_by_step[0] <= 1, "a second length makes a size dynamic, once"
    assert gpu.peak <= planned <= 1.5 * gpu.peak


@pytest.mark.parametrize("method", ["dpo", "grpo"])
def test_check(method: str, files: Files) -> None:
    with simulated_gpu() as gpu:
        printed = preftune(
            "check",
            *settings(method, files.dense, files, LORA | {"audit_judge": "false"} if method == "grpo" else LORA),
        )
    assert_took_gpu_paths(printed, gpu)


@pytest.mark.parametrize("command", ["evaluate", "compare", "sample", "chat", "serve"])
def test_a_trained_model_is_used_in_the_memory_of_frozen_weights(command: str, files: Files) -> None:
    short = ("--max-new-tokens", 4)
    Path("two.jsonl").write_text("".join(files.prompts.read_text().splitlines(True)[:2]))
    Path("pairs.jsonl").write_text("".join(files.pairs.read_text().splitlines(True)[:2]))
    weights = count_weights(files.dense)
    with simulated_gpu() as gpu:
        if command == "evaluate":
            printed = preftune("evaluate", files.dense, "pairs.jsonl", "--reference", files.dense)
        elif command == "compare":
            printed = preftune(
                "compare", files.dense, files.tied, "--prompts", "two.jsonl", "--judge", files.judge, *short
            )
            weights += count_weights(files.judge)
        elif command == "sample":
            printed = preftune(
                "sample", files.dense, "--prompts", "two.jsonl", "-n", 2, "--output", "out.jsonl", *short
            )
        elif command == "chat":
            printed = preftune("chat", files.dense, *short, stdin="Hi!\n")
        else:
            request = {"messages": [{"role": "user", "content": "Hi!"}], "max_tokens": 4}
            replies = serve(files.dense, [request, request], gpu.meter)
            assert [reply["usage"]["completion_tokens"] for reply in replies] == [4, 4]
            printed = ""
    assert_took_gpu_paths(printed, gpu)
    assert 2 < gpu.resident / weights < MAX_BYTES_PER_WEIGHT


def test_a_lora_run_is_exported_in_bf16(files: Files) -> None:
    with simulated_gpu():
        preftune("train", *settings("sft", files.tied, files, LORA | {"max_steps": 1}))
        preftune("export", "run", "--to", "merged", "--output", "merged")
    exported = load_file("merged/model.safetensors")
    assert {tensor.dtype for tensor in exported.values()} == {torch.bfloat16}


def test_asynchronous_vllm_gets_its_weights_from_the_main_thread_and_needs_no_copy(files: Files) -> None:
    more = LORA | ASYNCHRONOUS | {"rollout.engine": "vllm", "rollout.n": 2, "rollout.max_new_tokens": 2, "max_steps": 3}
    with simulated_gpu() as gpu, stand_in_vllm() as started:
        printed = preftune("train", *settings("grpo", files.dense, files, more))
    ((command, _),) = started
    assert command[command.index("--max-model-len") + 1] == "73" and "--enable-sleep-mode" not in command
    assert_took_gpu_paths(printed, gpu)
    assert gpu.resident / (count_weights(files.dense) + count_weights(files.judge)) < 1.5 * MAX_BYTES_PER_WEIGHT


def test_plan_and_train_count_everything_on_the_card(files: Files) -> None:
    """The card has room for the policy and the judge, but not for vLLM's copy of the policy as well."""
    words = settings("grpo", files.dense, files, LORA)
    with simulated_gpu():
        alone = plan(*words)
        with_vllm = plan(*words, "rollout.engine=vllm")
    assert alone["parts"]["judge"] > 2 * count_weights(files.judge)
    assert with_vllm["parts"]["vLLM's weights"] >= 2 * count_weights(files.dense)
    room = (alone["parts"]["weights"] + alone["parts"]["judge"] + count_weights(files.dense)) / GIB
    with simulated_gpu(room), stand_in_vllm() as started:
        printed = preftune("train", *words, "rollout.engine=vllm", exit_code=2)
    assert "this run needs more than" in printed and not started


def test_an_optimizer_step_waits_for_the_gpu_a_few_times(files: Files, monkeypatch: pytest.MonkeyPatch) -> None:
    """This device is not the CPU, so it also notices a tensor that was left behind."""
    counter = LaunchCounter()
    steps: list[Work] = []

    def step(*arguments: Any, original: Any = Learner.step) -> Any:
        before = counter.total
        result = original(*arguments)
        steps.append(counter.since(before))
        return result

    monkeypatch.setattr(Learner, "step", step)
    with counting_device(counter):
        preftune("train", *settings("dpo", files.dense, files, {"lora.rank": 2, "precision": "bf16"}))
    assert len(steps) == 2 and all(work.kernels > 100 and work.syncs <= 4 for work in steps), steps


def test_decoding_does_not_wait_for_the_gpu_in_every_layer() -> None:
    from benchmarks.launches import count_decoding

    few, more = (count_decoding(layers, lora=True) for layers in (1, 3))
    assert few["a response ends"].syncs == more["a response ends"].syncs == 1
    assert few["Preftune"].syncs == more["Preftune"].syncs == 1
    assert few["Preftune"].kernels < more["Preftune"].kernels


def test_the_benchmark_counts_a_microbatch() -> None:
    from benchmarks.launches import CASES, count_microbatch

    kernels, syncs, moved_bytes = count_microbatch(CASES["DPO, Llama-3.1-8B, LoRA"], 1)
    assert kernels > 100 and syncs == 0 and moved_bytes > 1e9
