"""Process setup that must precede importing PyTorch: the OpenMP wait policy and the memory allocator.

On Linux without a GPU, heavy commands restart themselves once with mimalloc preloaded (`LD_PRELOAD`). glibc returns
every large block to the system, and the resulting page faults cost a third of a training step. An allocator must be
loaded before Python starts, hence the restart. `PREFTUNE_ALLOCATOR=system` disables this; in the restarted process the
variable is `mimalloc`.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping
from pathlib import Path

ALLOCATOR_VARIABLE = "PREFTUNE_ALLOCATOR"
HEAVY_COMMANDS = frozenset(
    {"train", "quickstart", "check", "plan", "chat", "evaluate", "sample", "score", "scorecard", "debias"}
)
"""Commands that get the allocator. `plan` is light, but it predicts the memory of `train`, which depends on it."""


def set_up_pytorch() -> None:
    """Set the environment variables that PyTorch reads on import, unless the user has set them.

    - Waiting threads sleep. By default they spin, so two jobs on one machine starve each other: sampling dropped to a
      sixth of its speed or less.
    - On a Mac, operations that MPS lacks fall back to the CPU.
    - Packed rows vary in length. Expandable segments keep this from fragmenting GPU memory.
    """
    if "PYTORCH_CUDA_ALLOC_CONF" not in os.environ:
        os.environ.setdefault("PYTORCH_ALLOC_CONF", "expandable_segments:True")
    if "GOMP_SPINCOUNT" not in os.environ:
        os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    os.environ.setdefault("PYTORCH_ENABLE_MPS_FALLBACK", "1")


def preload_allocator() -> None:
    """Restart this process with mimalloc preloaded if the command benefits from it; otherwise return."""
    if not should_preload(sys.argv[1:], os.environ):
        return
    library = find_allocator_library()
    if library is not None:
        # `orig_argv` includes the interpreter's flags, and `-m preftune` or the script.
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], build_preload_environment(os.environ, library))


def should_preload(words: list[str], env: Mapping[str, str]) -> bool:
    """Return whether the command benefits from the allocator and can be restarted."""
    command = next((word for word in words if not word.startswith("-")), "")
    if sys.platform != "linux" or command not in HEAVY_COMMANDS or {"--help", "-h"} & set(words):
        return False
    if ALLOCATOR_VARIABLE in env or re.search("malloc|asan", env.get("LD_PRELOAD", "")):
        return False
    if "torch" in sys.modules or "-" in sys.orig_argv:  # a program read from stdin cannot be read twice
        return False
    return not has_visible_gpu(env)


def unset_allocator_variables() -> None:
    """Remove mimalloc from the environment that child processes inherit. Those that benefit preload it themselves."""
    if os.environ.get(ALLOCATOR_VARIABLE) == "mimalloc":
        del os.environ[ALLOCATOR_VARIABLE], os.environ["LD_PRELOAD"]


def build_preload_environment(env: Mapping[str, str], library: Path) -> dict[str, str]:
    """Return `env` with the allocator preloaded. By default, it keeps freed memory and uses large pages."""
    settings = {"MIMALLOC_PURGE_DELAY": "-1", "MIMALLOC_ALLOW_LARGE_OS_PAGES": "1"}
    preloaded = ":".join(filter(None, (str(library), env.get("LD_PRELOAD"))))
    return {**settings, **env, "LD_PRELOAD": preloaded, ALLOCATOR_VARIABLE: "mimalloc"}


def find_allocator_library() -> Path | None:
    """Return the shared library of the package `cmeel-mimalloc`; None if it is not installed."""
    for folder in sys.path:
        # The path is hard-coded because listing the package's files takes a tenth of a second.
        path = Path(folder, "cmeel.prefix", "lib", "libmimalloc.so")
        # LD_PRELOAD is split at colons and spaces, so it cannot hold a path with either.
        if path.is_file() and not re.search(r"[:\s]", str(path)):
            return path
    return None


def has_visible_gpu(env: Mapping[str, str]) -> bool:
    """Return whether an NVIDIA or AMD GPU is visible. Checks device files, because torch must not be imported yet."""
    hidden = any(env.get(name) in ("", "-1") for name in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"))
    return not hidden and any(Path(node).exists() for node in ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg"))
