"""Which device a command takes, on machines that are not here."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import torch

from preftune.errors import UserError
from preftune.utils import device
from preftune.utils.device import find_device, matches_cpu_results
from tests import second_device as second
from tests.second_device import DEVICE, second_device


@pytest.fixture
def a_mac(monkeypatch: pytest.MonkeyPatch) -> None:
    """A machine whose one GPU is Apple's, which gives right numbers."""
    monkeypatch.delenv("PREFTUNE_DEVICE")
    for kind in device.GPU_TYPES:
        monkeypatch.setattr(torch.get_device_module(kind), "is_available", lambda kind=kind: kind == "mps")
    monkeypatch.setattr(device, "matches_cpu_results", lambda place: True)


@pytest.mark.usefixtures("a_mac")
def test_auto_takes_the_gpu_of_a_mac_if_it_computes_right(monkeypatch: pytest.MonkeyPatch) -> None:
    assert find_device() == find_device("mps") == torch.device("mps", 0)
    assert find_device("cpu").type == "cpu"
    with pytest.raises(UserError, match="there is no CUDA device here"):
        find_device("cuda")
    monkeypatch.setattr(device, "matches_cpu_results", lambda place: False)
    assert find_device().type == "cpu" and find_device("mps").type == "mps"


@pytest.mark.usefixtures("a_mac")
def test_several_processes_on_a_mac_use_its_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert find_device().type == "cpu"
    with pytest.raises(UserError, match="there is no MPS device here"):
        find_device("mps")


@pytest.mark.usefixtures("a_mac")
def test_the_environment_says_what_auto_means(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PREFTUNE_DEVICE", "cpu")
    assert find_device().type == "cpu" and find_device("mps").type == "mps"
    monkeypatch.setenv("PREFTUNE_DEVICE", "gpu")
    with pytest.raises(UserError, match="PREFTUNE_DEVICE: there is no device 'gpu'"):
        find_device()


@pytest.mark.parametrize(
    "wrong", [None, torch.ops.aten.silu.default, torch.ops.aten.gather.default, torch.ops.aten._fused_adamw_.default]
)
def test_one_wrong_kernel_is_found(wrong: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    run = second._run

    def spoiled(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        if func is wrong and "fused" in str(func):
            return None  # a step that does nothing
        out = run(func, args, kwargs)
        return out * 1.01 if func is wrong else out

    monkeypatch.setattr(second, "_run", spoiled)
    with second_device():
        assert matches_cpu_results.__wrapped__(DEVICE) == (wrong is None)


def test_an_integrated_gpu_that_does_not_tell_its_free_memory_has_what_is_not_allocated(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse(place: torch.device) -> tuple[int, int]:
        raise RuntimeError("The device doesn't support querying the available free memory.")

    monkeypatch.setattr(torch.xpu, "mem_get_info", refuse)
    monkeypatch.setattr(torch.xpu, "memory_allocated", lambda place: 3 * 2**30)
    monkeypatch.setattr(torch.xpu, "get_device_properties", lambda place: SimpleNamespace(total_memory=16 * 2**30))
    assert device.get_memory_info(torch.device("xpu", 0)) == (13 * 2**30, 16 * 2**30)


def test_a_gpu_without_bf16_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PREFTUNE_PRECISION")
    gpu = torch.device("cuda", 0)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda place: "Tesla T4")
    for capability, precision, named in (((7, 5), "auto", True), ((7, 5), "fp32", False), ((8, 0), "auto", False)):
        monkeypatch.setattr(torch.cuda, "get_device_capability", lambda place, of=capability: of)
        assert ["Tesla T4" in line for line in device.precision_notices(precision, gpu)] == [True] * named
    assert device.precision_notices("auto", torch.device("cpu")) == []


@pytest.mark.parametrize("native", [torch.float32, torch.bfloat16])
def test_the_environment_overrides_the_hardware_but_not_an_explicit_precision(
    native: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(device, "detect_dtype", lambda place: native)
    for value, expected in (("fp32", torch.float32), ("bf16", torch.bfloat16), ("auto", native), ("", native)):
        monkeypatch.setenv("PREFTUNE_PRECISION", value)
        assert device.compute_dtype("auto", device.CPU) == expected
        assert device.compute_dtype("fp32", device.CPU) == torch.float32
        assert device.compute_dtype("bf16", device.CPU) == torch.bfloat16
    monkeypatch.setenv("PREFTUNE_PRECISION", "fp16")
    with pytest.raises(UserError, match="PREFTUNE_PRECISION: unknown precision 'fp16'"):
        device.compute_dtype("auto", device.CPU)


def test_the_test_suite_never_asks_the_hardware_what_auto_means(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device, "detect_dtype", lambda place: pytest.fail("the hardware was asked"))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    assert find_device() == device.CPU
    assert device.compute_dtype("auto", device.CPU) in (torch.float32, torch.bfloat16)
