"""What several processes must test or compute on their devices, although rank 0 holds the model on its CPU."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch

from preftune.config.run import LoraConfig
from preftune.data.packing.chat import ChatTokenizer
from preftune.distributed.world import Processes
from preftune.models import layout
from preftune.models.attention import PackedPlan
from preftune.models.open import open_policy
from preftune.sampling.agreement import PROBE_TEXT, compute_probe_logps
from preftune.training import fsdp
from preftune.training.online.policy_server import PolicyServer
from tests import tiny
from tests.training.processes import run_world

CPU = torch.device("cpu")


def test_each_form_of_attention_is_probed_on_the_device(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model = open_policy(str(tiny.save(tmp_path / "model", "gemma2")))
    assert layout.find_attention_kernel_failure(model.backbone, CPU) is None

    def attend(plan, q, k, v, *, window, softcap, **options):
        assert softcap == model.hf.config.attn_logit_softcapping
        if window:
            raise RuntimeError("Failed to find C compiler")
        return q * k.sum() * v.sum()

    monkeypatch.setattr(PackedPlan, "attend", attend)
    assert "install gcc" in layout.find_attention_kernel_failure(model.backbone, CPU)


@pytest.mark.parametrize("fails", [False, True])
def test_all_processes_use_padded_rows_if_one_device_fails(fails: bool, tiny_llama: Path, monkeypatch) -> None:
    """The other process's results arrive through `gather`. The meta device stands in for a GPU."""
    other = iter(["No fused kernels", "RuntimeError: out of shared memory"] if fails else [None, None])
    world = SimpleNamespace(
        size=2,
        first=True,
        device=torch.device("meta"),
        share=lambda value: value,
        broadcast_result=lambda make: make(),
        gather=lambda value: [value, next(other)],
    )
    probed = []
    monkeypatch.setattr(fsdp, "find_attention_kernel_failure", lambda backbone, device: probed.append(device))
    monkeypatch.setattr(fsdp.dist, "broadcast", lambda value, source: None)
    model = fsdp.load_distributed_model(lambda device: open_policy(str(tiny_llama)), world, "none")
    assert probed == [world.device] and model.backbone.packed != fails
    notices = " ".join(model.backbone.notices)
    assert ("out of shared memory" in notices) == ("No fused kernels" in notices) == fails


def test_the_probe_text_is_scored_without_packed_attention(tiny_llama: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The probe runs in fp32, and FlexAttention's fp32 kernel does not fit an RTX 4090."""
    model = open_policy(str(tiny_llama), compute=torch.bfloat16)
    monkeypatch.setattr(PackedPlan, "attend", None)
    assert len(compute_probe_logps(model, range(3, 40))) == 36 and model.backbone.packed


def probe_with_the_sharded_model(folder: str) -> None:
    torch.set_num_threads(1)
    world = Processes.join("cpu")
    tokenizer = ChatTokenizer(tiny.tokenizer())
    for options in ({}, {"compute": torch.bfloat16}, {"compute": torch.bfloat16, "lora": LoraConfig(rank=2)}):
        model = fsdp.load_distributed_model(
            lambda device, options=options: open_policy(folder, **options), world, "full"
        )
        whole = fsdp.gather_full_model(model, everywhere=True, to_sample=True)
        expected = compute_probe_logps(whole, tokenizer.encode_prompt(PROBE_TEXT))
        server = PolicyServer(None, tokenizer, None, world)
        server._server = sampler = mock.Mock()
        with server.probe_sharded(model):
            server.engine(whole, step=1)
        tolerance = 3e-3 if options else 1e-5  # FSDP rounds the norms' weights to bf16 too, as the server does
        np.testing.assert_allclose(sampler.push.call_args.args[3], expected, atol=tolerance)
        model(layout.collate(layout.make_probe_records(100))).sum().backward()
    world.leave()


@pytest.mark.long
def test_a_sharded_policy_scores_the_probe_text_itself(tiny_llama: Path) -> None:
    assert run_world(probe_with_the_sharded_model, str(tiny_llama)) == [0, 0]
