"""Start, monitor and stop `vllm serve` as a subprocess."""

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
from collections.abc import Callable, Sequence
from pathlib import Path
from urllib.parse import urlsplit

import torch

from preftune.config.rollout import VllmConfig
from preftune.errors import UserError
from preftune.language import t
from preftune.sampling.vllm import launch, worker

SECONDARY_ERROR_MARKERS = (
    "root cause",
    "Engine core initialization",
    "RuntimeError: cancelled",
    "validation error for",
    "failed to be inspected",
)
"""Substrings of errors that are only a consequence of another error."""
EXCLUDED_ENV_VARS = (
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
"""Environment variables that the server must not inherit, as it may run in another Python installation."""
CPU_ARGUMENTS = ("--enforce-eager", "--no-enable-chunked-prefill")
"""Arguments on a CPU: compilation takes minutes there, and vLLM 0.32 crashes on chunked prefill with a seed."""

IPC_ARGUMENTS = ("--weight-transfer-config", '{"backend": "ipc"}')
MAX_MODEL_LEN = "--max-model-len"


def sets_max_model_len(arguments: Sequence[str]) -> bool:
    """Return whether these arguments of `vllm serve` set the context window."""
    return any(word.partition("=")[0].replace("_", "-") == MAX_MODEL_LEN for word in arguments)


def is_vllm_installed(config: VllmConfig) -> bool:
    """Return whether the configured Python starts and has vLLM."""
    process = VllmProcess(config, "", 0)
    try:
        process.require()
    except UserError:
        return False
    finally:
        process.close()
    return True


class VllmProcess:
    """`vllm serve` as a child process. It listens on a Unix socket in a private folder, which also holds its log.

    With `address` (http://host:port of this machine) it listens there instead, so that other machines can reach it.
    """

    def __init__(self, config: VllmConfig, dtype: str, cache_bytes: int, address: str = "") -> None:
        self.config = config
        self.dtype = dtype
        self.cache_bytes = cache_bytes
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
        """Raise UserError if vLLM is not installed in the server's Python."""
        code = "import importlib.util, sys; sys.exit(importlib.util.find_spec('vllm') is None)"
        try:
            check = subprocess.run([self.python, "-c", code], capture_output=True, timeout=300, env=self._environment())
        except (OSError, subprocess.TimeoutExpired) as error:
            raise UserError(t("this Python does not start: {error}", error), where="vllm.python") from None
        if check.returncode != 0:
            fix = (
                "Run `pip install 'preftune[vllm]'`, "
                "or install it in an environment of its own and set vllm.python to that Python."
            )
            raise UserError(t("{python} has no vLLM", self.python), where="vllm.python", fix=fix)

    def start(self, model: str) -> None:
        """Launch the server for `model`, without waiting for it to come up."""
        self.stop()
        self._socket.unlink(missing_ok=True)
        command = self._build_command(model)
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, launch.__file__, str(self.folder), *command],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=self._environment(),
                start_new_session=True,
            )

    def _build_command(self, model: str) -> list[str]:
        command = [self.python, "-m", "vllm.entrypoints.cli.main", "serve", model, "--api-server-count", "1"]
        url = urlsplit(self.address)
        if url.port:
            command += ["--host", str(url.hostname), "--port", str(url.port)]
        else:
            command += ["--uds", str(self._socket)]
        command += ["--dtype", self.dtype, "--served-model-name", "policy", "--load-format", "safetensors"]
        command += ["--generation-config", "vllm", "--logprobs-mode", "processed_logprobs"]
        command += ["--worker-extension-cls", "preftune_worker.Reload"]
        if not sets_max_model_len(self.config.arguments):
            # By default vLLM exits unless its cache holds the model's whole context: 17 GB for Llama-3.1-8B.
            command += [MAX_MODEL_LEN, "auto"]
        if not torch.cuda.is_available():
            command += CPU_ARGUMENTS
        if self.config.weights == "ipc":
            command += IPC_ARGUMENTS
        return [*command, *self.config.arguments]

    @property
    def alive(self) -> bool:
        """Whether the process is running."""
        return self._process is not None and self._process.poll() is None

    def stop(self) -> None:
        """Stop the server and all its subprocesses."""
        if self._process is None:
            return
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # it has already exited
            self._process.stdin.write(launch.KEEP_FOLDER)
            self._process.stdin.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(launch.GRACE_SECONDS + 5)
        self._kill_process_group()
        self._process.wait()
        self._process = None

    def kill(self) -> None:
        """Kill a hung server immediately; `alive` is False afterwards."""
        if self._process is not None:
            self._kill_process_group()
            self._process.wait()

    def close(self) -> None:
        """Stop the server and remove its folder."""
        self.stop()
        shutil.rmtree(self.folder, ignore_errors=True)

    def read_exit_reason(self) -> str:
        """Return the log line that best explains why the server exited."""
        text = re.sub(r"\x1b\[[\d;]*m", "", self.log.read_text(errors="replace")) if self.log.exists() else ""
        lines = [re.sub(r"^\([^)]*\)\s*", "", line).strip() for line in text.splitlines()]
        lines = [re.sub(r"^(ERROR|INFO|WARNING) \S+ \S+ \[[^\]]*\]\s*", "", line) for line in lines if line]
        error_pattern = re.compile(
            r"[\w.]*(Error|Exception)\b.*: \S|Value error, |.*No module named|.*error: |.* died unexpectedly"
        )
        errors = [line for line in lines if error_pattern.match(line)]
        root_causes = [line for line in errors if not _is_consequence(line)]
        candidates = root_causes or errors or lines or ["it said nothing"]
        return candidates[-1][:300]

    def _kill_process_group(self) -> None:
        assert self._process is not None
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)

    def _environment(self) -> dict[str, str]:
        env = {
            name: value
            for name, value in os.environ.items()
            if name not in EXCLUDED_ENV_VARS and not name.startswith("TORCHELASTIC_")
        }
        env |= {"VLLM_NO_USAGE_STATS": "1", "DO_NOT_TRACK": "1", "VLLM_DO_NOT_TRACK": "1", "VLLM_SERVER_DEV_MODE": "1"}
        if self.config.weights == "adapter":
            env["VLLM_ALLOW_RUNTIME_LORA_UPDATING"] = "1"
        env.setdefault("VLLM_CPU_KVCACHE_SPACE", str(max(1, round(self.cache_bytes / 2**30))))
        env["PYTHONPATH"] = str(self.modules)
        return env


def _is_consequence(error_line: str) -> bool:
    return any(marker in error_line for marker in SECONDARY_ERROR_MARKERS)


def wait_until(ready: Callable[[], bool], seconds: float, leaving: threading.Event, *, every: float = 0.1) -> bool:
    """Poll `ready` until it returns True. Returns False after `seconds`, or as soon as `leaving` is set."""
    deadline = time.monotonic() + seconds
    while not ready():
        if leaving.wait(every) or time.monotonic() > deadline:
            return False
    return True
