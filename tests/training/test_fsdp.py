"""A model in parts over several processes gives what one process gives."""

from __future__ import annotations

import math
import shutil
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch.distributed.fsdp._fully_shard import _fsdp_param_group as fsdp

from preftune.config.run import LoraConfig
from preftune.distributed.checkpoint import to_local_tensor
from preftune.distributed.world import Processes
from preftune.methods import METHODS
from preftune.models.open import open_policy, open_reward_model
from preftune.training import fsdp as sharding
from preftune.training.fsdp import gather_full_model, is_sharded, load_distributed_model
from preftune.training.learner import Learner, LearningRateSchedule
from preftune.training.optimizer import make_optimizer
from preftune.training.reference import LiveReference, MovingReference
from tests import tiny
from tests.methods.test_process import STEPS, record, trees_of
from tests.tiny import ON_RECORDS
from tests.training import runs
from tests.training.processes import run_world
from tests.training.runs import command
from tests.training.test_distributed import close

LORA = {"lora": LoraConfig(rank=4, alpha=8)}
CASES: dict[str, tuple[str, dict[str, Any]]] = {
    "dpo": ("dpo", {}),
    "dpo with LoRA": ("dpo", LORA),
    "dpo in bf16": ("dpo", {"compute": torch.bfloat16}),
    "dpo with LoRA in bf16": ("dpo", LORA | {"compute": torch.bfloat16}),
    "dpo with recomputed activations": ("dpo", {"recompute_activations": True}),
    "dpo with a moving reference": ("dpo", {}),
    "kto": ("kto", {}),
    "sft": ("sft", LORA | {"recompute_activations": True}),
    "reward": ("reward", {}),
    "reward with LoRA": ("reward", LORA),
}
"""Odd numbers of records: sometimes a process has nothing of its own to compute."""


@pytest.mark.parametrize("fits", [False, True])
def test_a_large_model_is_copied_only_where_that_fits(
    fits: bool, tiny_llama: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    policy = open_policy(str(tiny_llama))
    size = sum(16 * p.numel() for p in policy.parameters())
    monkeypatch.setattr(sharding, "get_memory_info", lambda device: (size, int(1.5 * size)))
    monkeypatch.setattr(sharding.dist, "broadcast", lambda value, source: None)
    monkeypatch.setattr(sharding, "init_device_mesh", None)
    same = lambda value: value
    world: Any = SimpleNamespace(
        size=2, first=True, device=torch.device("cpu"), share=same, broadcast_result=lambda make: make()
    )
    with nullcontext() if fits else pytest.raises(TypeError, match="NoneType"):  # it begins to divide
        load_distributed_model(lambda device: policy, world, "auto", lambda: fits)


def learner(case: str, folder: Path, world: Processes, shard: str) -> Learner:
    method, options = CASES[case]
    row = METHODS[method]
    options = {"compute": torch.float32, **options}
    torch.manual_seed(1)
    if row.loss.model == "policy":
        model: Any = load_distributed_model(
            lambda device: open_policy(str(folder), device=device, **options), world, shard
        )
    else:
        open_reward = lambda device: open_reward_model(str(folder), device=device, new_head="random", **options)
        model = load_distributed_model(open_reward, world, shard)
    made = Learner(row.loss, row.options(), model, world, 40)
    if "moving" in case:
        made.reference = MovingReference(model, made.parameters, 2, 0.5)
    elif row.reference(made.options) and model.backbone.adapter is not None:
        made.reference = LiveReference(model, model.backbone.adapter.off)
    elif row.reference(made.options):
        open_reference = lambda device: open_policy(str(folder), device=device, compute=options["compute"], frozen=True)
        made.reference = LiveReference(load_distributed_model(open_reference, world, shard))
    made.optimizer = make_optimizer(made.parameters, weight_decay=0.01, betas=(0.9, 0.999), eps=1e-8)
    made.schedule = LearningRateSchedule(1e-2, 10, warmup=0)
    return made


def as_one(folder: str, kind: str) -> None:
    """Steps, evaluation and weights of every case, sharded over several processes and in one."""
    torch.set_num_threads(1)
    world, alone = Processes.join("cpu"), Processes(torch.device("cpu"))
    for case in CASES:
        one, two = learner(case, Path(folder), alone, "none"), learner(case, Path(folder), world, "full")
        assert is_sharded(two.model) and not is_sharded(one.model)
        assert sum(to_local_tensor(p).numel() for p in two.model.parameters()) < 0.6 * sum(
            p.numel() for p in one.model.parameters()
        )
        compute = one.model.backbone.compute
        close = (
            1e-5 if compute == torch.float32 else 1e-3 if "LoRA" in case else 5e-3
        )  # norms that train travel in bf16, too
        gathered: set[torch.dtype] = set()
        inside = next(m for name, m in two.model.named_modules() if name.endswith("layers.0.mlp.down_proj"))
        inside.register_forward_pre_hook(lambda linear, _, into=gathered: into.add(linear.weight.dtype))
        tokenized = [tiny.record(5 + i % 7, (4 + i, 9 - i % 5), seed=i) for i in range(7)]
        kept = [
            t for t in (one.record_loss.select_responses(t, one.options) for t in tokenized) if not isinstance(t, str)
        ]
        for index, count in enumerate((7, 1, 5)):
            a, b = one.step(kept[:count], index), two.step(kept[:count], index)
            assert (b.loss, b.grad_norm) == pytest.approx((a.loss, a.grad_norm), rel=close), (case, index)
            assert b.metrics == pytest.approx(a.metrics, rel=20 * close, abs=20 * close), (case, index)
            assert gathered == {compute}, case
            if index == 0 and case.startswith("dpo"):
                assert b.loss == pytest.approx(math.log(2), abs=1e-6), case
        assert two.evaluate(kept)["loss"] == pytest.approx(one.evaluate(kept)["loss"], rel=10 * close), case
        whole = gather_full_model(two.model)
        assert (whole is None) == (world.rank > 0)
        for (name, p), q in zip(
            whole.named_parameters() if whole else (), one.model.parameters(), strict=whole is not None
        ):
            torch.testing.assert_close(
                p, q, atol=20 * close, rtol=1e-3, msg=lambda text, name=name, case=case: f"{case} {name}: {text}"
            )
        if served := gather_full_model(
            two.model, to_sample=True
        ):  # half as many bytes for a server, where products are bf16
            assert next(p for name, p in served.named_parameters() if "down_proj" in name).dtype == compute, case
    if world.size == 3:
        every_method(folder, alone, world)
    world.leave()


def every_method(folder: str, alone: Processes, world: Processes) -> None:
    """A step of each method of the table, one after the other on the same models."""
    for inside in ("policy", "reward"):
        pair = [
            learner("dpo" if inside == "policy" else "reward", Path(folder), *where)
            for where in ((alone, "none"), (world, "full"))
        ]
        for name, row in ON_RECORDS.items():
            if row.loss.model != inside:
                continue
            if row.loss.token_scores:
                examples = [record(*STEPS[: 1 + n % 2]) for n in range(5)]
                examples = [
                    replace(e, responses=(replace(e.responses[0], label=n % 2 == 0),)) for n, e in enumerate(examples)
                ]
                tokenized = [tokenized_record for example in examples for tokenized_record in trees_of(example, name)]
            else:
                tokenized = [tiny.record(5 + i % 7, (4 + i, 9 - i % 5, 6), seed=i) for i in range(5)]
                tokenized = [
                    tokenized_record
                    for tokenized_record in (
                        row.loss.select_responses(tokenized_record, row.options()) for tokenized_record in tokenized
                    )
                    if not isinstance(tokenized_record, str)
                ]
            assert tokenized, name
            for one in pair:
                one.record_loss, one.options, one.schedule = row.loss, row.options(), LearningRateSchedule(1e-4, 10)
            a, b = (one.step(tokenized, 0) for one in pair)
            assert (b.loss, b.grad_norm) == pytest.approx((a.loss, a.grad_norm), rel=1e-5, abs=1e-6), name


@pytest.mark.long
@pytest.mark.parametrize(
    "kind, size, options",
    [
        ("llama", 2, {}),
        pytest.param("llama", 3, {}, marks=pytest.mark.slow),
        pytest.param("qwen2", 2, {"tie_word_embeddings": True}, marks=pytest.mark.slow),
    ],
)
def test_processes_with_a_part_of_the_model_each_train_as_one(
    kind: str, size: int, options: dict[str, Any], tmp_path: Path
) -> None:
    assert run_world(as_one, str(tiny.save(tmp_path / "model", kind, **options)), kind, size=size) == [0] * size


def gradients_travel(folder: str) -> None:
    """After each micro-batch, or once a step; the gradient is the same."""
    torch.set_num_threads(1)
    world, found, sent, send = Processes.join("cpu"), [], [], fsdp.foreach_reduce
    fsdp.foreach_reduce = lambda *arguments: (sent.append(1), send(*arguments))[1]
    for each in (True, False):
        one = learner("sft", Path(folder), world, "full")
        one.sync_each_microbatch = each
        step = [one.record_loss.select_responses(tiny.record(15, (16,), seed=i), one.options) for i in range(6)]
        sent.clear()
        found.append((one.step(step, 0).grad_norm, len(sent)))  # type: ignore[arg-type]
    (norm, often), (same, once) = found
    assert same == pytest.approx(norm, rel=1e-5) and often == 3 * once > 0, found
    world.leave()


@pytest.mark.long
def test_gradients_of_a_step_can_travel_together(tiny_llama: Path) -> None:
    assert run_world(gradients_travel, str(tiny_llama)) == [0, 0]


def killed(model: Path, output: Path, failpoints: dict[int, str], size: int = 2) -> str:
    """What a run with `shard=full` prints when one of its processes is killed: it must end, and say why in every other process."""
    log = output.with_name(f"{output.name}.log")
    log.unlink(missing_ok=True)
    codes = run_world(runs._child, whole_run(model, output), str(log), "", size=size, failpoints=failpoints)
    victims = [rank for rank, code in enumerate(codes) if code == -9]
    text = log.read_text()
    assert victims == [*failpoints] and 0 not in codes, (codes, text)
    assert text.count(f"Process {victims[0] + 1} of {size} was killed or crashed, so the run ends") == size - 1, text
    assert "Traceback" not in text
    return text


def whole_run(model: Path, output: Path) -> list[str]:
    return command("dpo", model, output, "shard=full", "eval_every=3", "average=0.5")


@pytest.mark.long
def test_killed_in_a_step_and_in_a_save_and_resumed_by_another_number_of_processes(
    tiny_llama: Path, tmp_path: Path
) -> None:
    """Saved by two processes, then continued by two, three and one; the end is that of one process that nothing disturbed."""
    output = tmp_path / "two"
    killed(tiny_llama, output, {1: "step:kill:3"})
    assert "Resuming after step 2" in killed(tiny_llama, output, {1: "checkpoint.shard:kill:1"})
    assert "Resuming after step 2" in killed(tiny_llama, output, {0: "checkpoint.after_rename:kill:1"}, size=3)
    assert not [*output.rglob("*.pt"), *output.rglob("*.pkl"), *output.rglob(".metadata")]
    shutil.copytree(output, tmp_path / "three")
    assert run_world(runs._child, whole_run(tiny_llama, tmp_path / "three"), str(tmp_path / "log"), "", size=3) == [
        0,
        0,
        0,
    ]
    assert "Resuming after step 4" in (tmp_path / "log").read_text()
    assert runs.train(whole_run(tiny_llama, output)) == 0  # one process
    assert runs.train(whole_run(tiny_llama, tmp_path / "one")) == 0
    expected = load_file(tmp_path / "one" / "final" / "model.safetensors")
    for folder in (output, tmp_path / "three"):
        for ours, theirs in zip(runs.rows(folder), runs.rows(tmp_path / "one"), strict=True):
            close(ours, theirs)
        found = load_file(folder / "final" / "model.safetensors")
        assert found.keys() == expected.keys()
        for name, tensor in expected.items():
            torch.testing.assert_close(found[name], tensor, atol=2e-4, rtol=1e-3)
