"""Activation offloading gives the same gradients, and `plan` knows what it saves."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from transformers import AutoConfig

from preftune.cli.common.arguments import resolve_arguments
from preftune.data.packing.batch import collate
from preftune.errors import UserError
from preftune.models.open import open_policy
from preftune.training.activation_offload import enable_activation_offload
from preftune.training.memory import make_typical_records
from preftune.training.plan import describe_gpu_machine, estimate_process_memory, find_fitting_settings
from tests import tiny
from tests.second_device import DEVICE, second_device
from tests.training import runs


@pytest.mark.long
def test_layer_inputs_wait_on_the_cpu_and_the_gradients_are_the_same(tiny_llama: Path, monkeypatch) -> None:
    empty = torch.empty  # the simulated device has no pinned memory
    monkeypatch.setattr(torch, "empty", lambda *sizes, pin_memory=False, **options: empty(*sizes, **options))
    batch = collate([tiny.record(9, (5, 8), seed=1)]).predicting
    gradients = {}
    copies = {}
    for offloads in (False, True):
        copied = copies[offloads] = []

        def watch(operation, arguments, result, copied=copied):
            if operation is torch.ops.aten.copy_.default and arguments[0][0].device.type == "cpu":
                copied.append(result.shape[1])

        with second_device(watch=watch):
            model = open_policy(str(tiny_llama), recompute_activations=True).to(DEVICE).train()
            if offloads:
                enable_activation_offload(model)
            model(batch.to(DEVICE)).sum().backward()
            gradients[offloads] = [parameter.grad.cpu() for parameter in model.parameters()]
    assert copies == {False: [], True: [batch.tokens] * model.hf.config.num_hidden_layers}
    torch.testing.assert_close(gradients[True], gradients[False], atol=0, rtol=0)


@pytest.mark.long
def test_plan_counts_the_offloaded_inputs_and_suggests_the_setting(tmp_path: Path) -> None:
    layers, width, tokens = 40, 512, 8192
    sizes = {"hidden_size": width, "intermediate_size": 1024, "num_attention_heads": 8, "vocab_size": 1000}
    AutoConfig.for_model("llama", num_hidden_layers=layers, **sizes).save_pretrained(tmp_path)
    words = [f"model={tmp_path}", "data=none", "output=none", "gradient_checkpointing=true", "lora.rank=4"]
    _, config = resolve_arguments(["sft", *words, f"max_length={tokens}", f"tokens_per_microbatch={tokens}"])
    machine = describe_gpu_machine(1, 24, None)
    records = make_typical_records(config)
    plain = estimate_process_memory(config, machine, records)
    offloaded = estimate_process_memory(config.model_copy(update={"offload": "activations"}), machine, records)
    assert plain.total - offloaded.total == pytest.approx(layers * tokens * width * 4, rel=0.1)
    assert find_fitting_settings(config, machine, records, 1.01 * offloaded.total)[0] == {"offload": "activations"}


def test_it_is_refused_where_it_would_do_nothing(tiny_llama: Path, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="gradient_checkpointing: true"):
        runs.train(runs.command("sft", tiny_llama, tmp_path, "offload=activations"))
    with pytest.raises(UserError, match="offloading activations saves nothing"):
        runs.train(runs.command("sft", tiny_llama, tmp_path, "offload=all", "gradient_checkpointing=true"))
