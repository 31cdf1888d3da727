"""Processes that share each text train as one process does."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from preftune.data.packing.batch import collate
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.distributed.ulysses import SequenceGroup
from preftune.distributed.world import Processes
from preftune.errors import UserError
from preftune.training.fsdp import gather_full_model
from preftune.training.learner import Learner
from tests import tiny
from tests.training import runs
from tests.training.processes import run_world
from tests.training.runs import command
from tests.training.test_distributed import close
from tests.training.test_fsdp import learner

HEADS = {
    "llama": {},
    "qwen2": {"num_attention_heads": 6, "num_key_value_heads": 3},  # four processes have 1, 2, 1 and 2 of the heads
    "qwen3": {"num_key_value_heads": 1},
    "gemma2": {},
    "gemma3_text": {"num_attention_heads": 8, "num_key_value_heads": 2},  # four processes: each key-value head twice
    "gpt_oss": {
        "num_local_experts": 2,
        "num_experts_per_tok": 2,
        "sliding_window": 6,
    },  # an attention sink for each head
}


def records(one: Learner) -> list[TokenizedRecord]:
    """Records of one or two responses whose prompts begin alike, as the method reads them; the last is too short for four processes."""
    opening = np.arange(20, 31)
    made = [tiny.record(5 + i % 7, (4 + i, 9 - i % 5), seed=i) for i in range(7)]
    made = [replace(record, prompt=np.concatenate([opening, record.prompt])) for record in made]
    made.append(tiny.record(1, (2, 1), seed=9))
    return [t for t in (one.record_loss.select_responses(t, one.options) for t in made) if not isinstance(t, str)]


def gradients(one: Learner, step: Sequence[TokenizedRecord]) -> dict[str, torch.Tensor]:
    """Those of a step, summed over the processes."""
    for loss, _ in one.losses(step, 0, lambda: False):
        loss.backward()
    one.world.sum_gradients(one.parameters.values())
    found = {name: p.grad.clone() for name, p in one.parameters.items() if p.grad is not None}
    one.model.zero_grad()
    return found


def as_one(folder: str, together: int, cases: Sequence[str], shard: str) -> None:
    """Gradients, steps, evaluation and weights of models whose texts `together` processes share, and of one process."""
    torch.set_num_threads(1)
    world, alone = Processes.join("cpu", together), Processes(torch.device("cpu"))
    assert world.sequence is not None and world.sequence.size == together
    for case in cases:
        one, several = learner(case, Path(folder), alone, "none"), learner(case, Path(folder), world, shard)
        exact = 1e-5 if one.model.backbone.compute == torch.float32 else 5e-3
        *step, short = records(one)
        assert collate(step).layout.shared == 11
        if shard == "none":
            theirs, ours = gradients(one, step), gradients(several, step)
            assert theirs.keys() == ours.keys()
            for name, gradient in theirs.items():
                gap = (ours[name] - gradient).norm() / gradient.norm().clamp(min=1e-3)
                assert gap < 10 * exact, (case, name, gap)
        for index, part in enumerate((step, [short], step[:5])):
            a, b = one.step(part, index), several.step(part, index)
            assert (b.loss, b.grad_norm) == pytest.approx((a.loss, a.grad_norm), rel=exact), (case, index)
            assert b.metrics == pytest.approx(a.metrics, rel=20 * exact, abs=20 * exact), (case, index)
        assert several.evaluate(step) == pytest.approx(one.evaluate(step), rel=10 * exact, abs=exact), case
        assert several.loss_shares == pytest.approx(one.loss_shares, rel=10 * exact, abs=exact), case
        whole = gather_full_model(several.model)
        for (name, p), q in zip(
            whole.named_parameters() if whole else (), one.model.parameters(), strict=whole is not None
        ):
            torch.testing.assert_close(
                p, q, atol=20 * exact, rtol=1e-3, msg=lambda text, name=name, case=case: f"{case} {name}: {text}"
            )
    world.leave()


@pytest.mark.long
@pytest.mark.parametrize("size", [2, 4])
@pytest.mark.parametrize("kind", HEADS)
def test_processes_that_share_each_text_train_as_one(kind: str, size: int, tmp_path: Path) -> None:
    cases = (
        ("dpo", "sft", "dpo with recomputed activations", "reward", "dpo in bf16")
        if kind == "llama"
        else ("dpo", "sft")
    )
    folder = tiny.save(tmp_path / "model", kind, **HEADS[kind])
    assert run_world(as_one, str(folder), size, cases, "none", size=size) == [0] * size


@pytest.mark.long
def test_they_may_also_share_the_weights_and_have_neighbours_with_other_texts(tiny_llama: Path) -> None:
    cases = ("dpo with LoRA", "kto", "sft", "reward with LoRA")
    assert run_world(as_one, str(tiny_llama), 2, cases, "full", size=4) == [0] * 4


@pytest.mark.long
def test_a_run_goes_on_with_another_number_of_processes_for_each_text(tiny_llama: Path, tmp_path: Path) -> None:
    """Begun by two, continued by four and ended by one."""
    words, log = command("dpo", tiny_llama, tmp_path / "several", "lora.rank=4"), tmp_path / "log"
    for size, failpoints in ((2, dict.fromkeys(range(2), "step:term:3")), (4, dict.fromkeys(range(4), "step:term:2"))):
        wanted = [*words, f"sequence_parallel={size}"]
        assert run_world(runs._child, wanted, str(log), "", size=size, failpoints=failpoints) == [143] * size, (
            log.read_text()
        )
    assert runs.train(words) == 0
    assert runs.train(command("dpo", tiny_llama, tmp_path / "one", "lora.rank=4")) == 0
    for ours, theirs in zip(runs.rows(tmp_path / "several"), runs.rows(tmp_path / "one"), strict=True):
        close(ours, theirs)
    found = load_file(tmp_path / "several" / "final" / "model.safetensors")
    for name, tensor in load_file(tmp_path / "one" / "final" / "model.safetensors").items():
        torch.testing.assert_close(found[name], tensor, atol=2e-4, rtol=1e-3)


@pytest.mark.parametrize(
    "kind, options, words, why",
    [
        ("llama", {}, (), "2 processes are to share each text, and there are 1 in all"),
        ("llama", {}, ("sequence_parallel=8",), "the attention of this model has 4 heads, too few for 8 processes"),
        ("lfm2", {"layer_types": ["conv", "full_attention"]}, (), "processes cannot share the texts of lfm2"),
        ("bloom", {}, (), "processes cannot share the texts of bloom"),
    ],
)
def test_what_cannot_work_is_refused_before_a_model_is_loaded(
    kind: str,
    options: dict[str, Any],
    words: tuple[str, ...],
    why: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    from rich.console import Console

    from preftune.cli.common.arguments import resolve_arguments
    from preftune.training import prepared, setup

    monkeypatch.setattr(setup, "load_distributed_model", None)
    folder = tiny.save(tmp_path / "model", kind, **options)
    name, config = resolve_arguments(command("sft", folder, tmp_path / "run", "sequence_parallel=2", *words))
    run = prepared.train_run if "there are 1" in why else prepared.check_run
    with pytest.raises(UserError, match=why):
        run(name, config, Console(quiet=True))


def test_every_token_and_every_head_is_with_one_process() -> None:
    for size in (2, 3, 4):
        for length in range(size, 20):
            parts = [SequenceGroup(size, rank).own(torch.arange(length)) for rank in range(size)]
            assert torch.cat(parts).tolist() == list(range(length)) and min(map(len, parts)) >= 1
