"""A model is saved in the type it came in, and what it learned survives the rounding."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from preftune.models.load import load_tokenizer, locate_model
from preftune.models.open import open_policy, open_reward_model
from preftune.models.rounding import round_stochastically
from preftune.models.save import save_model
from tests import tiny


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_small_changes_survive_and_untouched_weights_stay(dtype: torch.dtype) -> None:
    start = torch.full((200, 200), 0.0166015625).to(dtype).float()
    step = 0.05 * (torch.nextafter(start.to(dtype), torch.ones(1, dtype=dtype)).float() - start)
    assert ((start + step).to(dtype).float() == start).all(), "plain rounding undoes the change"
    saved = round_stochastically({"a": start + step, "b": start, "tied": start}, dtype)
    assert (saved["a"].float() - start).mean().item() == pytest.approx(step.mean().item(), rel=0.1)
    assert torch.equal(saved["b"].float(), start) and saved["tied"] is saved["b"] and saved["a"].dtype == dtype
    assert torch.equal(saved["a"], round_stochastically({"a": start + step}, dtype)["a"]), "the same bytes each time"
    assert round_stochastically({"a": start}, dtype, keep=["a"])["a"].dtype == torch.float32


def test_a_bf16_model_stays_bf16_and_an_fp32_model_fp32(tmp_path: Path) -> None:
    folder = tiny.save(tmp_path / "start")
    AutoModelForCausalLM.from_pretrained(folder, dtype=torch.bfloat16).save_pretrained(tmp_path / "bf16")
    tiny.tokenizer().save_pretrained(tmp_path / "bf16")
    for name, dtype in (("start", torch.float32), ("bf16", torch.bfloat16)):
        source = locate_model(str(tmp_path / name))
        for kind, model in (("policy", open_policy(source)), ("reward", open_reward_model(source, new_head="random"))):
            final = tmp_path / f"{name}-{kind}"
            save_model(model, load_tokenizer(source), final)
            before, after = (load_file(path / "model.safetensors") for path in (tmp_path / name, final))
            assert {value.dtype for key, value in after.items() if "score" not in key} == {dtype}
            assert all(torch.equal(after[key], value) for key, value in before.items() if key in after)
            assert f'"dtype": "{str(dtype)[6:]}"' in (final / "config.json").read_text()
    assert open_policy(locate_model(str(tmp_path / "bf16-policy"))).hf.dtype == torch.float32, (
        "it is still trained in fp32"
    )
    assert AutoModelForCausalLM.from_pretrained(tmp_path / "bf16-policy").dtype == torch.bfloat16
