"""Fused kernels for GPUs, compiled here for the CPU: the same numbers as the model's own code."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator

import pytest
import torch

from preftune.data.packing.batch import collate
from preftune.models import fused, logprobs
from preftune.models.attention import PACKED_ATTENTION_NAME
from preftune.models.lora import LoraAdapter
from preftune.models.policy import LanguageModel
from preftune.utils.device import DEVICE_PROFILES, DeviceProfile
from tests import tiny

BATCHES = [collate([tiny.record(20, (5, 8), seed=1)]), collate([tiny.record(9, (7, 30), seed=2)])]


@pytest.fixture
def kernels(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Compiled functions also on the CPU, without a C++ compiler; the names of those that were compiled."""
    seen: list[str] = []
    compile_it = torch.compile

    def compiled(function, **options):  # type: ignore[no-untyped-def]
        seen.append(function.__name__)
        return compile_it(function, backend="aot_eager", **options)

    monkeypatch.setattr(torch, "compile", compiled)
    monkeypatch.setitem(DEVICE_PROFILES, "cpu", DeviceProfile(is_gpu=False, compiles=True))
    monkeypatch.setattr("preftune.models.attention.get_device_profile", lambda device: DeviceProfile(is_gpu=False))
    fused._find_kernel_failure.cache_clear()
    yield seen
    fused.FusedKernelSwitch.on = False


def outcome(model: LanguageModel, batch) -> list[torch.Tensor]:  # type: ignore[no-untyped-def]
    logps = model(batch)
    trained = [p for p in model.parameters() if p.requires_grad]
    return [
        logps.detach(),
        *torch.autograd.grad((logps * torch.linspace(-1, 1, len(logps))).sum(), trained, allow_unused=True),
    ]


@pytest.mark.long
@pytest.mark.parametrize("kind", ["llama", "qwen3", "gemma2", "phi3", "gpt2"])
def test_a_model_gives_the_same_numbers_and_gradients_with_fused_kernels(
    kind: str, kernels: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    inner = tiny.model(kind)
    file = sys.modules[type(inner).__module__]
    rotation = getattr(file, fused.ROPE_FUNCTION_NAME, None)
    monkeypatch.setattr(file, fused.ROPE_FUNCTION_NAME, rotation, raising=False)  # so that it is restored
    inner.set_attn_implementation(PACKED_ATTENTION_NAME)
    inner.activation_checkpointing_enable(activation_checkpointing_kwargs={"use_reentrant": False})
    model = LanguageModel(inner)
    adapter = LoraAdapter(model.hf, rank=2, alpha=4, dropout=0.0, targets="all-linear")
    model.backbone.adapter = adapter
    for name, parameter in model.named_parameters():
        if "lora_B" in name:
            torch.nn.init.normal_(parameter, std=0.1)
    model.train()
    plain = [outcome(model, batch) for batch in BATCHES]
    assert fused.enable_fused_kernels(model.hf, torch.device("cpu")) is None and fused.FusedKernelSwitch.on
    for batch, expected in zip(BATCHES, plain, strict=True):
        for ours, theirs in zip(outcome(model, batch), expected, strict=True):
            torch.testing.assert_close(ours, theirs, atol=1e-5, rtol=1e-4)
    own = {
        "llama": ("_norm", "_feed_forward"),
        "qwen3": ("_norm", "_feed_forward"),
        "gemma2": ("_norm", "_feed_forward"),
        "phi3": ("_norm",),
    }
    changed = {
        m.__dict__["forward"].func.__name__
        for m in model.hf.modules()
        if getattr(m.__dict__.get("forward"), "func", None)
    } - {"_forward"}
    assert {name.removesuffix("_for_products") for name in changed} == set(own.get(kind, ()))
    assert (getattr(file, fused.ROPE_FUNCTION_NAME) is fused.apply_rope) == (kind != "gpt2")


@pytest.mark.long
@pytest.mark.parametrize(("kind", "norms"), [("llama", 4), ("gemma2", 4), ("phi3", 0)])
def test_what_only_products_read_is_cast_once_with_the_same_numbers(
    kind: str, norms: int, kernels: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two norms in each of two layers. Gradients are rounded in other places, and stay as near to those in fp32."""
    inner = tiny.model(kind)
    file = sys.modules[type(inner).__module__]
    monkeypatch.setattr(file, fused.ROPE_FUNCTION_NAME, getattr(file, fused.ROPE_FUNCTION_NAME))
    inner.set_attn_implementation(PACKED_ATTENTION_NAME)
    model = LanguageModel(inner)
    exact = outcome(model, BATCHES[0])
    model.backbone.compute = torch.bfloat16
    plain = outcome(model, BATCHES[0])
    fused.enable_fused_kernels(model.hf, torch.device("cpu"))
    ours = outcome(model, BATCHES[0])
    assert (
        sum(getattr(m.__dict__.get("forward"), "func", None) is fused._norm_for_products for m in inner.modules())
        == norms
    )
    torch.testing.assert_close(ours[0], plain[0], atol=1e-6, rtol=0)
    gap = lambda found: sum(float((a - b).square().sum()) for a, b in zip(found[1:], exact[1:], strict=True)) ** 0.5
    assert gap(ours) < 1.2 * gap(plain)


def test_rotations_of_other_forms_are_left_alone() -> None:
    """Phi-3 and GPT-NeoX may rotate a part of a head, GLM and Cohere rotate neighbours."""
    of = lambda name: getattr(
        importlib.import_module(f"transformers.models.{name}.modeling_{name}"), fused.ROPE_FUNCTION_NAME
    )
    assert {name: fused._matches_apply_rope(of(name)) for name in ("phi3", "gpt_neox", "glm", "cohere")} == {
        "phi3": True, "gpt_neox": True, "glm": False, "cohere": False,
    }  # fmt: skip


def test_where_compiling_fails_the_model_runs_as_it_is_and_the_user_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    def uncompiled(*arguments: torch.Tensor) -> torch.Tensor:
        if fused.FusedKernelSwitch.on:
            raise RuntimeError("Failed to find C compiler")
        return arguments[0] * 1

    monkeypatch.setattr(fused, "norm", uncompiled)
    monkeypatch.setitem(DEVICE_PROFILES, "cpu", DeviceProfile(is_gpu=False, compiles=True))
    fused._find_kernel_failure.cache_clear()
    notice = fused.enable_fused_kernels(tiny.model("llama"), torch.device("cpu"))
    assert notice is not None and "install gcc and python3-dev" in notice and not fused.FusedKernelSwitch.on


def test_a_missing_compiler_is_named() -> None:
    assert "install gcc" in fused.get_missing_compiler_hint("Failed to find C compiler. Please specify via CC")
    assert "install gcc" in fused.get_missing_compiler_hint("fatal error: Python.h: No such file or directory")
    assert fused.get_missing_compiler_hint("out of memory") == ""


@pytest.mark.parametrize(("has_bias", "softcap"), [(False, None), (True, 5.0)])
def test_the_fused_log_probability_formula_equals_log_softmax(has_bias: bool, softcap: float | None) -> None:
    torch.manual_seed(0)
    products = (20 * torch.randn(6, 50, dtype=torch.float64)).requires_grad_()
    targets = torch.randint(50, (6,))
    bias = torch.randn(50, dtype=torch.float64) if has_bias else None
    logits = logprobs.apply_bias_and_softcap(products, bias, softcap)
    distribution = torch.distributions.Categorical(logits=0.7 * logits)
    expected = torch.stack([distribution.log_prob(targets), distribution.entropy()])
    actual = fused.logprobs_and_entropy(products, targets, bias, 0.7, softcap)
    torch.testing.assert_close(actual, expected)
    weights = torch.randn_like(actual)
    torch.testing.assert_close(*(torch.autograd.grad((x * weights).sum(), products) for x in (actual, expected)))


def test_a_gpu_computes_log_probabilities_with_the_fused_formula(monkeypatch: pytest.MonkeyPatch) -> None:
    hidden, weight, targets = torch.randn(5, 8), torch.randn(30, 8), torch.arange(5)
    expected = logprobs.chunked_logprobs(hidden, weight, targets, scale=0.5, with_entropy=True)
    monkeypatch.setattr(logprobs, "uses_fused_kernels", lambda tensor: True)
    monkeypatch.setattr(logprobs, "token_logprobs", None)
    torch.testing.assert_close(
        logprobs.chunked_logprobs(hidden, weight, targets, scale=0.5, with_entropy=True), expected
    )


@pytest.mark.long
def test_compiled_log_probabilities_keep_no_fp32_logits_for_the_backward_pass() -> None:
    """Uses the partitioner of torch.compile, which decides what is saved, without generating code."""
    products = torch.randn(6, 500).bfloat16().requires_grad_()
    compiled = torch.compile(fused.logprobs_and_entropy.__wrapped__, backend="aot_eager_decomp_partition", dynamic=True)
    saved = []
    with torch.autograd.graph.saved_tensors_hooks(lambda x: (saved.append(x), x)[1], lambda x: x):
        compiled(products, torch.arange(6), None, 0.7, None)
    assert [x.dtype for x in saved if x.shape == products.shape] == [torch.bfloat16]
