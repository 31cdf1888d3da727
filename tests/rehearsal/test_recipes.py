"""The recipes for GPUs, with a shrunken model, local data and few tokens. Their other settings stay as they are."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import preftune as api
from tests.rehearsal.commands import preftune, stand_in_vllm
from tests.rehearsal.conftest import Files
from tests.rehearsal.gpu import simulated_gpu
from tests.rehearsal.test_day import assert_took_gpu_paths
from tests.training import runs

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
RECIPES = ROOT / "recipes"
SHORT = ("output=run", "max_steps=2", "prompts_per_step=2", "show_responses=0")


def count_steps() -> int:
    return sum(row["kind"] == "train" for row in runs.rows(Path("run")))


def test_every_gpu_recipe_is_rehearsed() -> None:
    source = Path(__file__).read_text()
    assert [recipe.name for recipe in RECIPES.glob("gpu-*") if f'"{recipe.name}"' not in source] == []


@pytest.mark.parametrize("recipe", ["gpu-dpo-qlora.yaml", "gpu-reward.yaml"])
def test_offline(recipe: str, files: Files) -> None:
    with simulated_gpu() as gpu:
        printed = preftune("train", RECIPES / recipe, f"model={files.dense}", f"data={files.pairs}", *SHORT)
    assert count_steps() == 2
    assert_took_gpu_paths(printed, gpu)


def test_grpo_shares_the_gpu_with_vllm(files: Files) -> None:
    questions = [{"question": f"What is {n} + 2?", "answer": f"{n} + 2 = {n + 2}\n#### {n + 2}"} for n in range(8)]
    Path("gsm8k.jsonl").write_text("".join(json.dumps(row) + "\n" for row in questions))
    words = (f"model={files.tied}", "data=gsm8k.jsonl", "rollout.max_new_tokens=2", *SHORT)
    with simulated_gpu() as gpu, stand_in_vllm() as started:
        printed = preftune("train", RECIPES / "gpu-grpo-gsm8k.yaml", *words)
    ((command, server),) = started
    assert "Sampling with vLLM" in printed and count_steps() == 2
    assert command[command.index("--max-model-len") + 1] == "1025", "the model's whole context would not fit"
    assert {"--enable-sleep-mode", "--enable-lora"} <= set(command)
    assert server.controls[-1] == "/sleep?level=1" and "/wake_up" in server.controls
    assert_took_gpu_paths(printed, gpu)


def test_fsdp(files: Files) -> None:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    words = ["train", RECIPES / "gpu-sft-fsdp.yaml", f"model={files.dense}", f"data={files.pairs}", *SHORT]
    environment = os.environ | {"PYTHONPATH": f"{ROOT / 'src'}{os.pathsep}{ROOT}"}
    command = [*torchrun, "-m", "tests.rehearsal.gpu", *map(str, words)]
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    printed = " ".join((done.stdout + done.stderr).split())
    assert done.returncode == 0, done.stdout + done.stderr
    assert count_steps() == 2 and "bfloat16" in printed and "padded rows" not in printed


def test_the_notebook_runs_on_a_gpu_without_bf16(files: Files, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("Qwen").mkdir()
    Path("Qwen/Qwen2.5-0.5B-Instruct").symlink_to(files.tied)
    read = api.read
    monkeypatch.setattr(api, "read", lambda name, limit: read(files.pairs, limit=4))
    cells = json.loads((RECIPES / "gpu-t4.ipynb").read_text())["cells"]
    names: dict[str, object] = {}
    with simulated_gpu(16, has_bf16=False) as gpu:
        for cell in cells:
            if cell["cell_type"] == "code":
                exec("".join(cell["source"]), names)
    assert isinstance(names["run"], api.Run) and names["run"].status == "finished"
    assert gpu.cache_dtypes == {torch.float32}
