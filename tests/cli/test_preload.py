"""Preloading mimalloc: heavy commands restart once with all their arguments, and other commands never do."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from preftune.cli.common import preload

PROBE = """
import json, os, sys
with open(os.environ["STARTS"], "a") as starts:
    starts.write("x")
from preftune.cli.preload import preload_allocator
preload_allocator()
print(json.dumps({
    "argv": sys.argv[1:], "warn": sys.warnoptions, "utf8": sys.flags.utf8_mode, "prefix": sys.prefix, "pid": os.getpid(),
    "mapped": "libmimalloc" in open("/proc/self/maps").read(), "torch": "torch" in sys.modules,
    "env": {k: v for k, v in os.environ.items() if k.startswith(("MIMALLOC", "LD_PRELOAD", "PREFTUNE"))},
}))
"""
installed = pytest.mark.skipif(
    sys.platform != "linux" or preload.find_allocator_library() is None or preload.has_visible_gpu(os.environ),
    reason="needs Linux, cmeel-mimalloc and no GPU",
)


def start(tmp_path: Path, *words: str, **env: str) -> tuple[dict, int, int]:
    """What the probe saw, its process id at the start, and how often Python started."""
    script, starts = tmp_path / "probe.py", tmp_path / "starts"
    script.write_text(PROBE)
    clean = {k: v for k, v in os.environ.items() if k not in (preload.ALLOCATOR_VARIABLE, "LD_PRELOAD")}
    child = subprocess.Popen(
        [sys.executable, "-W", "error::UserWarning", "-X", "utf8=1", str(script), *words],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**clean, "STARTS": str(starts), **env},
    )
    out, err = child.communicate()
    assert err == ""
    return json.loads(out), child.pid, len(starts.read_text())


@installed
def test_a_heavy_command_runs_on_the_allocator_with_every_word_kept(tmp_path: Path) -> None:
    words = ["train", "dpo", "data=[a b, 'c']", "output=$HOME/*", "", "--x"]
    seen, pid, starts = start(tmp_path, *words)
    assert seen["mapped"] and starts == 2
    assert (seen["argv"], seen["warn"], seen["utf8"]) == (words, ["error::UserWarning"], 1)
    assert (seen["pid"], seen["prefix"]) == (pid, sys.prefix)  # the same process, as torchrun and a shell's kill expect
    assert seen["env"]["MIMALLOC_PURGE_DELAY"] == "-1" and seen["env"]["MIMALLOC_ALLOW_LARGE_OS_PAGES"] == "1"


@installed
def test_the_user_s_own_settings_are_kept(tmp_path: Path) -> None:
    library = preload.find_allocator_library()
    seen, _, _ = start(tmp_path, "train", MIMALLOC_PURGE_DELAY="10", LD_PRELOAD="libm.so.6")
    assert seen["env"]["MIMALLOC_PURGE_DELAY"] == "10"
    assert seen["env"]["LD_PRELOAD"] == f"{library}:libm.so.6"


@installed
@pytest.mark.parametrize(
    ("words", "env"),
    [
        (["train"], {"PREFTUNE_ALLOCATOR": "system"}),
        (["train"], {"PREFTUNE_ALLOCATOR": "mimalloc"}),
        (["config", "train"], {}),
        (["train", "--help"], {}),
        (["--version"], {}),
    ],
)
def test_no_second_start_where_it_is_not_wanted(tmp_path: Path, words: list[str], env: dict[str, str]) -> None:
    seen, _, starts = start(tmp_path, *words, **env)
    assert starts == 1 and not seen["mapped"]


def test_another_allocator_or_a_gpu_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(sys, "orig_argv", ["python", "-m", "preftune", "train"])
    monkeypatch.delitem(sys.modules, "torch", raising=False)
    monkeypatch.setattr(preload, "has_visible_gpu", lambda env: False)
    models_are_read = ("train", "quickstart", "check", "chat", "evaluate", "sample", "score")
    assert all(preload.should_preload([command], {}) for command in models_are_read)
    assert not preload.should_preload(["select", "best"], {})
    assert not preload.should_preload(["train"], {"LD_PRELOAD": "/usr/lib/libjemalloc.so.2"})
    assert not preload.should_preload(["train"], {"LD_PRELOAD": "libtcmalloc_minimal.so.4"})
    monkeypatch.setattr(preload, "has_visible_gpu", lambda env: True)
    assert not preload.should_preload(["train"], {})


def test_not_after_torch_and_not_for_a_program_from_stdin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(preload, "has_visible_gpu", lambda env: False)
    monkeypatch.setattr(sys, "orig_argv", ["python", "-", "train"])
    monkeypatch.delitem(sys.modules, "torch", raising=False)
    assert not preload.should_preload(["train"], {})
    monkeypatch.setattr(sys, "orig_argv", ["python", "-m", "preftune", "train"])
    monkeypatch.setitem(sys.modules, "torch", sys)
    assert not preload.should_preload(["train"], {})


def test_a_hidden_gpu_is_no_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Path, "exists", lambda self: True)
    assert preload.has_visible_gpu({})
    assert not preload.has_visible_gpu({"CUDA_VISIBLE_DEVICES": ""})
    assert not preload.has_visible_gpu({"CUDA_VISIBLE_DEVICES": "-1"})


@pytest.mark.parametrize(
    ("given", "expected"),
    [({}, "PASSIVE"), ({"OMP_WAIT_POLICY": "ACTIVE"}, "ACTIVE"), ({"GOMP_SPINCOUNT": "9"}, None)],
    ids=str,
)
def test_threads_sleep_unless_the_user_says_otherwise(
    given: dict[str, str], expected: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("OMP_WAIT_POLICY", "GOMP_SPINCOUNT"):
        monkeypatch.delenv(name, raising=False)
    for name, value in given.items():
        monkeypatch.setenv(name, value)
    preload.set_up_pytorch()
    assert os.environ.get("OMP_WAIT_POLICY") == expected
    monkeypatch.delenv("OMP_WAIT_POLICY", raising=False)


@pytest.mark.parametrize("given", [None, "PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF"])
def test_a_gpu_s_memory_grows_in_one_piece_unless_the_user_says_otherwise(
    given: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF"):
        monkeypatch.setenv(name, "")
        monkeypatch.delenv(name)
    if given:
        monkeypatch.setenv(given, "backend:native")
    preload.set_up_pytorch()
    assert ("expandable_segments:True" in os.environ.get("PYTORCH_ALLOC_CONF", "")) == (given is None)
