"""Who decides between compiled and plain operations, and what is said when compiling fails."""

from __future__ import annotations

import logging
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from preftune.models import cpu
from preftune.models.logprobs import token_logprobs

operations = pytest.importorskip("preftune.models.cpu.operations", reason="numba is not installed")


@pytest.fixture
def compiled(monkeypatch: pytest.MonkeyPatch) -> cpu.CpuKernelDispatcher:
    """A fresh decision, as at the start of a process."""
    monkeypatch.delenv(cpu.CPU_KERNELS_VARIABLE, raising=False)
    fresh = cpu.CpuKernelDispatcher()
    monkeypatch.setattr(cpu, "COMPILED", fresh)
    return fresh


def some_logprobs() -> float:
    return token_logprobs(torch.tensor([[0.0, 0.0]]), torch.tensor([1]), 1.0, False)[0].item()


def test_the_compiled_version_is_compared_once_and_then_used(compiled, monkeypatch):
    compared = []
    compare = cpu._compare
    monkeypatch.setattr(cpu, "_compare", lambda *a: compared.append(a[-1]) or compare(*a))
    assert [some_logprobs(), some_logprobs()] == pytest.approx([-0.693147] * 2) and compared == [torch.float32]


def test_the_comparison_draws_nothing_from_the_program_s_random_numbers(compiled):
    torch.manual_seed(3)
    expected = torch.rand(2)
    torch.manual_seed(3)
    some_logprobs()
    assert torch.equal(torch.rand(2), expected)


@pytest.mark.parametrize(
    "error", [RuntimeError("LLVM: no such\nregister"), OSError("[Errno 13] Permission denied: /cache"), EOFError()]
)
def test_any_error_is_one_line_and_pytorch_goes_on(compiled, monkeypatch, caplog, error):
    def broken(*_):
        raise error

    accepts, _ = operations.OPERATIONS["token_logprobs"]
    monkeypatch.setitem(operations.OPERATIONS, "token_logprobs", (accepts, broken))
    with caplog.at_level(logging.WARNING):
        assert [some_logprobs(), some_logprobs()] == pytest.approx([-0.693147] * 2)
    assert len(caplog.messages) == 1 and type(error).__name__ in caplog.text and "\n" not in caplog.messages[0]
    assert not compiled.on


def test_a_wrong_result_is_noticed(compiled, monkeypatch, caplog):
    accepts, run = operations.OPERATIONS["token_logprobs"]
    wrong = lambda *arguments: tuple(1.01 * one for one in run(*arguments))
    monkeypatch.setitem(operations.OPERATIONS, "token_logprobs", (accepts, wrong))
    assert some_logprobs() == pytest.approx(-0.693147) and "differ from PyTorch" in caplog.text


TRY = """
import logging, torch
logging.basicConfig(level=logging.WARNING, format="%(message)s")
from preftune.models.cpu import COMPILED
from preftune.models.logprobs import token_logprobs
before = COMPILED.on
for _ in range(2):
    print(round(token_logprobs(torch.zeros(1, 2), torch.tensor([1]), 1.0, False)[0].item(), 4))
print(before, COMPILED.on)
"""


def outcome(code: str, **environment: str) -> tuple[list[str], list[str]]:
    """What a fresh process prints, and what it says on stderr."""
    env = {name: value for name, value in os.environ.items() if name != cpu.CPU_KERNELS_VARIABLE}
    done = subprocess.run([sys.executable, "-c", code], env={**env, **environment}, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout.split("\n")[:-1], done.stderr.splitlines()


@pytest.mark.few(1)
@pytest.mark.parametrize("name", ["PREFTUNE_CPU", "PREFTUNE_KERNELS"])  # the second is its name in earlier releases
def test_it_can_be_switched_off(name: str):
    assert outcome(TRY, **{name: "off"}) == (["-0.6931", "-0.6931", "False False"], [])


def test_numba_may_be_missing():
    assert outcome("import sys; sys.modules['numba'] = None" + TRY) == (["-0.6931", "-0.6931", "True False"], [])


@pytest.mark.slow
def test_a_damaged_cache_is_one_line(tmp_path: Path):
    """numba reads what it compiled before from files; other bytes there raise whatever they raise."""
    folder = {"NUMBA_CACHE_DIR": str(tmp_path)}
    assert outcome(TRY, **folder)[0][-1] == "True True"
    damaged = list(tmp_path.rglob("*.nb?"))
    assert damaged
    for path in damaged:
        path.write_bytes(b"no code")
    printed, said = outcome(TRY, **folder)
    said = [line for line in said if "Compiling" not in line]  # a slow machine says that too
    assert printed == ["-0.6931", "-0.6931", "True False"] and len(said) == 1


SAME_BYTES = """
import hashlib, torch
from preftune.models.cpu import COMPILED, _outcome
from preftune.models import attention, logprobs
digest = hashlib.sha256()
for run, example, dtype in (
    (attention.attention, attention._example, torch.float32),
    (logprobs.token_logprobs, logprobs._example, torch.bfloat16),
):
    for one in _outcome(run, example, dtype):
        digest.update(one.float().numpy().tobytes())
print(digest.hexdigest(), COMPILED.on)
"""


@pytest.mark.slow
def test_code_just_compiled_and_code_read_from_the_cache_give_the_same_bytes(tmp_path: Path):
    first, second = (outcome(SAME_BYTES, NUMBA_CACHE_DIR=str(tmp_path))[0] for _ in range(2))
    assert first == second and first[0].endswith("True")
