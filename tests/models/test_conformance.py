"""The conformance sweep's checks on the ten most used families, and proof that the checks notice wrong results."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from preftune.models import attention, save
from preftune.sampling import kv_cache
from tools.conformance.build import READS_IMAGES, build_model
from tools.conformance.checks import check_model
from tools.conformance.results import Result

MOST_USED = (
    "llama",
    "qwen2",
    "qwen3",
    "qwen3_moe",
    "qwen3_5",
    "gemma3",
    "gemma4",
    "gpt_oss",
    "mistral",
    "deepseek_v3",
)


def check(model_type: str, folder: Path) -> Result:
    problem = build_model(model_type, folder)
    assert not problem
    return Result(model_type, {}, check_model(folder, images=model_type in READS_IMAGES))


@pytest.mark.parametrize("model_type", MOST_USED)
def test_a_most_used_family_passes_every_check(model_type: str, tmp_path: Path) -> None:
    result = check(model_type, tmp_path)
    assert result.problems == [], result.checked["tracebacks"]
    assert ("images" in result.checks) == (model_type in READS_IMAGES)
    assert result.outcome == "works"


@pytest.mark.long
@pytest.mark.parametrize(
    "model_type",
    ["deepseek_v32", "phimoe", "mamba", "llama4", "rwkv", "deepseek_ocr2"],
    ids=[
        "sparse attention",
        "a router that samples",
        "layers that peft refuses",
        "a nested language model",
        "a wrong cache",
        "peft renames tensors",
    ],
)
def test_an_unusual_architecture_passes_every_check_that_has_a_reference(model_type: str, tmp_path: Path) -> None:
    build_model(model_type, tmp_path)
    result = Result(model_type, {}, check_model(tmp_path, images=False))
    assert [problem for problem in result.problems if "untested" not in problem] == []


@pytest.mark.long
def test_faults_that_the_probes_at_opening_miss_are_silently_wrong(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attend = attention.PackedPlan.attend
    decode = kv_cache.DecodePlan.attend
    merge = save.merged_state_dict

    def without_final_norm(model: Any) -> dict[str, Any]:
        return {name: tensor for name, tensor in merge(model).items() if name != "model.norm.weight"}

    monkeypatch.setattr(attention.PackedPlan, "attend", lambda *qkv, **rest: attend(*qkv, **rest | {"window": None}))
    monkeypatch.setattr(kv_cache.DecodePlan, "attend", lambda *qkv, **rest: 1.1 * decode(*qkv, **rest))
    monkeypatch.setattr(save, "merged_state_dict", without_final_norm)
    result = check("mistral", tmp_path)
    wrong = {name for name, verdict in result.checks.items() if verdict.startswith("wrong")}
    assert wrong == {"training", "sampling", "saving", "our adapter"}
    assert result.outcome == "silently wrong"
