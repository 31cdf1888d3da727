"""The frozen weights under an adapter: as small as the products allow, the same numbers, and fp32 again when they are saved."""

from __future__ import annotations

import gc
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from preftune.config.run import LoraConfig
from preftune.data.packing.batch import collate
from preftune.models import load
from preftune.models.lora import LoraAdapter, is_quantised
from preftune.models.open import open_policy, open_reward_model
from preftune.models.policy import LanguageModel
from preftune.models.save import save_model
from tests import tiny

RECORDS = [tiny.record(9, (5, 8), seed=1), tiny.record(4, (7,), seed=2)]
LORA = LoraConfig(rank=4, alpha=8)


def move(model: Any) -> None:
    """Give the adapter weights that it could have after training."""
    torch.manual_seed(2)
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if "lora_" in name:
                parameter.normal_(std=0.1)


@pytest.mark.parametrize("kind", ["llama", "gemma2"])
def test_a_frozen_base_in_bf16_gives_the_same_bits_in_half_the_memory(kind: str, tmp_path: Path) -> None:
    folder = str(tiny.save(tmp_path / "model", kind))
    whole = LanguageModel(load.load_causal_lm(load.locate_model(folder)), compute=torch.bfloat16)
    LoraAdapter(whole.hf, rank=4, alpha=8, dropout=0.0, targets="all-linear")
    frozen = open_policy(folder, compute=torch.bfloat16, lora=LORA)
    gradients = []
    for model in (whole, frozen):
        move(model)
        loss = model.train()(collate(RECORDS)).sum()
        loss.backward()
        gradients.append(
            {name: p.grad for name, p in model.named_parameters() if p.requires_grad} | {"loss": loss.detach()}
        )
    assert gradients[0].keys() == gradients[1].keys()
    assert all(torch.equal(gradients[0][name], gradients[1][name]) for name in gradients[0])
    types = {p.dtype for name, p in frozen.named_parameters() if "base_layer.weight" in name}
    assert types == {torch.bfloat16}
    assert {p.dtype for p in frozen.parameters() if p.requires_grad} == {torch.float32}


def test_the_score_head_beside_an_adapter_trains_in_fp32(tmp_path: Path) -> None:
    folder = tiny.save(tmp_path / "model")
    tokenizer = load.load_tokenizer(load.locate_model(str(folder)))
    save_model(open_reward_model(str(folder), new_head="random"), tokenizer, tmp_path / "reward")
    again = open_reward_model(str(tmp_path / "reward"), compute=torch.bfloat16, lora=LORA)
    assert again.head.weight.dtype == torch.float32 and again.head.weight.requires_grad


@pytest.mark.parametrize(("base", "compute"), [("auto", torch.bfloat16), ("nf4", torch.float32)])
@pytest.mark.parametrize("reward", [False, True])
def test_saved_weights_are_fp32_and_give_what_was_trained(
    reward: bool, base: Any, compute: torch.dtype, tmp_path: Path
) -> None:
    if base == "nf4":
        pytest.importorskip("bitsandbytes")
    folder = tiny.save(tmp_path / "model")
    lora = LoraConfig(rank=4, alpha=8, base=base)
    model: Any = open_reward_model(str(folder), new_head="random", lora=lora, compute=compute) if reward else None
    model = model or open_policy(str(folder), lora=lora, compute=compute)
    move(model)
    with torch.no_grad():
        expected = model.eval()(collate(RECORDS))
        save_model(model, load.load_tokenizer(load.locate_model(str(folder))), tmp_path / "final")
        saved = load_file(tmp_path / "final" / "model.safetensors")
        again = (open_reward_model if reward else open_policy)(str(tmp_path / "final"))
        assert {tensor.dtype for tensor in saved.values()} == {torch.float32}
        tolerance = {torch.float32: 1e-4, torch.bfloat16: 0.3}[compute]  # log-probabilities are about -10 here
        torch.testing.assert_close(again(collate(RECORDS)), expected, atol=tolerance, rtol=0)
        start = load_file(folder / "model.safetensors")
        if not reward:
            assert start.keys() == saved.keys()


def test_a_base_in_4_bits_takes_an_eighth_of_the_memory_and_stays_near_the_model(tmp_path: Path) -> None:
    pytest.importorskip("bitsandbytes")
    folder = str(tiny.save(tmp_path / "model", hidden_size=128, intermediate_size=256, head_dim=32, scale=1.0))
    whole, packed = open_policy(folder), open_policy(folder, lora=LoraConfig(rank=4, base="nf4"))
    size = lambda model: sum(p.nbytes for name, p in model.named_parameters() if "proj" in name and "lora" not in name)
    assert size(packed) * 8 == size(whole)
    with torch.no_grad():
        gap = (packed(collate(RECORDS)) - whole(collate(RECORDS))).abs().mean()
    assert 0 < gap < 0.05


def test_weights_in_4_bits_are_unpacked_to_the_type_of_the_products(tmp_path: Path) -> None:
    functional = pytest.importorskip("bitsandbytes.functional")
    model = open_policy(str(tiny.save(tmp_path / "model")), lora=LoraConfig(rank=4, base="nf4"), compute=torch.bfloat16)
    packed = [layer.weight for layer in model.modules() if is_quantised(layer)]
    assert packed and {functional.dequantize_4bit(weight.data, weight.quant_state).dtype for weight in packed} == {
        torch.bfloat16
    }


@pytest.mark.skipif(sys.platform != "linux", reason="what is mapped into memory is read from /proc")
def test_weights_are_packed_from_the_file_without_a_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bitsandbytes = pytest.importorskip("bitsandbytes")
    folder, pack, mapped = tiny.save(tmp_path / "model"), bitsandbytes.nn.Params4bit._quantize, []

    def packing(weight: Any, device: Any) -> Any:
        maps = [line.split() for line in Path("/proc/self/maps").read_text().splitlines() if str(folder) in line]
        spans = [[int(part, 16) for part in line[0].split("-")] for line in maps]
        mapped.append(any(start <= weight.data_ptr() < end for start, end in spans))
        return pack(weight, device)

    monkeypatch.setattr(bitsandbytes.nn.Params4bit, "_quantize", packing)
    model = open_policy(str(folder), lora=LoraConfig(rank=4, base="nf4"), compute=torch.bfloat16)
    assert mapped and all(mapped)
    gc.collect()
    assert model.hf is not None and str(folder) not in Path("/proc/self/maps").read_text()
