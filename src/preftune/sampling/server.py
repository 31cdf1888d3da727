"""A vLLM server as a process: started, watched and ended."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlsplit

import torch

from preftune.config.rollout import VllmConfig
from preftune.errors import UserError
from preftune.language import t
from preftune.sampling import launch, worker

CONSEQUENCES = (
    "root cause",
    "Engine core initialization",
    "RuntimeError: cancelled",
    "validation error for",
    "failed to be inspected",
)
"""Words of errors that follow from another one."""
UNSET = (
    "LD_PRELOAD",
    "PYTHONHOME",
    "PYTHONPATH",
    "PYTORCH_ALLOC_CONF",
    "VIRTUAL_ENV",
    "WORLD_SIZE",
    "RANK",
    "LOCAL_RANK",
    "MASTER_ADDR",
    "MASTER_PORT",
)
"""What of our environment is not another Python's."""
ON_CPU = ("--enforce-eager", "--no-enable-chunked-prefill")
"""Arguments on a CPU. Compiling takes minutes there, and vLLM 0.32 dies when a prompt with a seed is read in parts."""

WITHIN_GPU = ("--weight-transfer-config", '{"backend": "ipc"}')


class Child:
    """`vllm serve` as a child process. It answers on a Unix socket in a private folder, which also holds its log.

    With `address`, http://host:port of this machine, it answers there, for other machines.
    """

    def __init__(self, config: VllmConfig, dtype: str, cache_bytes: int, address: str = "") -> None:
        self.config, self.dtype, self.cache_bytes = config, dtype, cache_bytes
        self.python = config.python or sys.executable
        folder = tempfile.mkdtemp(prefix="preftune-vllm-")
        if len(folder) > 80:  # a socket's path has 107 characters at most
            shutil.rmtree(folder)
            folder = tempfile.mkdtemp(prefix="preftune-vllm-", dir="/tmp")
        self.folder = Path(folder)
        self._socket = self.folder / "socket"
        self.address = address or f"unix:{self._socket}"
        self.log = self.folder / "log"
        self.modules = self.folder / "python"
        self.modules.mkdir()
        shutil.copyfile(worker.__file__, self.modules / "preftune_worker.py")
        self._process: subprocess.Popen[bytes] | None = None

    def require(self) -> None:
        """Raises UserError where the Python that should run it has no vLLM."""
        code = "import importlib.util, sys; sys.exit(importlib.util.find_spec('vllm') is None)"
        try:
            installed = (
                subprocess.run(
                    [self.python, "-c", code], capture_output=True, timeout=300, env=self._environment()
                ).returncode
                == 0
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise UserError(t("this Python does not start: {error}", error), where="vllm.python") from None
        if not installed:
            fix = "Run `pip install 'preftune[vllm]'`, or install it in an environment of its own and set vllm.python to that Python."
            raise UserError(t("{python} has no vLLM", self.python), where="vllm.python", fix=fix)

    def start(self, model: str) -> None:
        """Start to serve `model`; when this returns the server is not yet up."""
        self.stop()
        self._socket.unlink(missing_ok=True)
        parts = urlsplit(self.address)
        place = (
            ["--host", str(parts.hostname), "--port", str(parts.port)] if parts.port else ["--uds", str(self._socket)]
        )
        command = [
            self.python,
            "-m",
            "vllm.entrypoints.cli.main",
            "serve",
            model,
            "--api-server-count",
            "1",
            *place,
            "--dtype",
            self.dtype,
            "--served-model-name",
            "policy",
            "--load-format",
            "safetensors",
            "--generation-config",
            "vllm",
            "--logprobs-mode",
            "processed_logprobs",
            "--worker-extension-cls",
            "preftune_worker.Reload",
            *(() if torch.cuda.is_available() else ON_CPU),
            *(WITHIN_GPU if self.config.weights == "ipc" else ()),
            *self.config.arguments,
        ]
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, launch.__file__, str(self.folder), *command],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=self._environment(),
                start_new_session=True,
            )

    @property
    def alive(self) -> bool:
        """Whether the process runs."""
        return self._process is not None and self._process.poll() is None

    def stop(self) -> None:
        """End the server and all that it started."""
        if self._process is None:
            return
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # it has ended already
            self._process.stdin.write(launch.KEEP)
            self._process.stdin.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(launch.GRACE + 5)
        self._end_group()
        self._process.wait()
        self._process = None

    def kill(self) -> None:
        """End a server that hangs, at once; `alive` is then False."""
        if self._process is not None:
            self._end_group()
            self._process.wait()

    def close(self) -> None:
        """Stop, and remove the folder."""
        self.stop()
        shutil.rmtree(self.folder, ignore_errors=True)

    def last_words(self) -> str:
        """Why the server ended, as far as its log tells."""
        text = re.sub(r"\x1b\[[\d;]*m", "", self.log.read_text(errors="replace")) if self.log.exists() else ""
        lines = [re.sub(r"^\([^)]*\)\s*", "", line).strip() for line in text.splitlines()]
        lines = [re.sub(r"^(ERROR|INFO|WARNING) \S+ \S+ \[[^\]]*\]\s*", "", line) for line in lines if line]
        reason = re.compile(
            r"[\w.]*(Error|Exception)\b.*: \S|Value error, |.*No module named|.*error: |.* died unexpectedly"
        )
        reasons = [line for line in lines if reason.match(line)]
        first = [line for line in reasons if not any(words in line for words in CONSEQUENCES)]
        return ((first or reasons or lines or ["it said nothing"])[-1])[:300]

    def _end_group(self) -> None:
        assert self._process is not None
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)

    def _environment(self) -> dict[str, str]:
        kept = {
            name: value
            for name, value in os.environ.items()
            if name not in UNSET and not name.startswith("TORCHELASTIC_")
        }
        quiet = {"VLLM_NO_USAGE_STATS": "1", "DO_NOT_TRACK": "1", "VLLM_DO_NOT_TRACK": "1", "VLLM_SERVER_DEV_MODE": "1"}
        space = (
            {}
            if "VLLM_CPU_KVCACHE_SPACE" in kept
            else {"VLLM_CPU_KVCACHE_SPACE": str(max(1, round(self.cache_bytes / 2**30)))}
        )
        return {**kept, **quiet, **space, "PYTHONPATH": str(self.modules)}


def wait_until(ready: Callable[[], bool], seconds: float, leaving: threading.Event, *, every: float = 0.1) -> bool:
    """Whether it came to be ready in this time; no longer waited for when `leaving` is set."""
    deadline = time.monotonic() + seconds
    while not ready():
        if leaving.wait(every) or time.monotonic() > deadline:
            return False
    return True
