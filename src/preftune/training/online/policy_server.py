"""The vLLM server of an online run: it has the policy's weights, and shares a GPU that also trains."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import urlsplit

import torch
from rich.console import Console

from preftune.config.online import OnlineConfig
from preftune.config.rollout import LOOPBACK
from preftune.data.packing.chat import ChatTokenizer
from preftune.errors import UserError
from preftune.language import t
from preftune.models.policy import LanguageModel
from preftune.runs.device import CPU
from preftune.runs.distributed import Processes
from preftune.sampling import launch
from preftune.sampling.engine import cache_size
from preftune.sampling.vllm import VllmServer
from preftune.training.memory import estimate, typical

SPARE = 2 * 2**30
"""Bytes that are left for CUDA's libraries and for gaps between tensors."""


def server_arguments(config: OnlineConfig, policy: LanguageModel, device: torch.device) -> tuple[str, ...]:
    """Arguments for a `vllm serve` that starts beside this policy, which trains on `device`, with its weights and optimizer there already.

    The server sleeps while the policy trains, so it may take nearly all that is free. One that samples during training leaves room for it.
    """
    if device.type != "cuda":
        return ()
    torch.cuda.empty_cache()
    free, total = torch.cuda.mem_get_info(device)
    needed = SPARE + 4 * max(
        parameter.numel() for parameter in policy.parameters()
    )  # new weights are checked in fp32, one at a time
    sleeps = not config.rollout.asynchronous
    if not sleeps:
        parts = estimate(
            config, typical(config)(config.tokens_per_microbatch), policy.backbone.compute, on_cpu=False
        ).parts
        needed += int(parts["gradients"] + parts["activations"])
    share = int(100 * max(0.0, free - needed) / total) / 100
    return ("--gpu-memory-utilization", f"{max(share, 0.01):.2f}", *(("--enable-sleep-mode",) if sleeps else ()))


def weights_size(policy: LanguageModel) -> int:
    """Bytes of the policy's weights as a server computes with them."""
    numbers = [
        getattr(parameter, "quant_state", None) or parameter for parameter in policy.hf.parameters()
    ]  # 4 bits are unpacked
    return sum(each.shape.numel() for each in numbers) * policy.backbone.compute.itemsize


class PolicyServer:
    """A vLLM server that is started when it is first needed and gets the policy's weights whenever they have changed.

    It samples for all processes of the run.
    """

    def __init__(self, config: OnlineConfig, tokenizer: ChatTokenizer, console: Console, world: Processes) -> None:
        self.config, self.tokenizer, self.console, self.world = config, tokenizer, console, world
        self._scratch: Scratch | None = None
        self._server: VllmServer | None = None
        self._step: int | None = None
        self._sleeps = False

    def engine(self, policy: LanguageModel, step: int) -> VllmServer:
        """The server with the weights of `policy`, which are those after `step` steps, and have been proven to be there."""
        server = self._server or self._start(policy, step)
        if self._sleeps:
            server.wake()
        if step != self._step:
            scratch = self._scratch.path if self._scratch else None
            try:
                server.push(policy, self.tokenizer, scratch)
            except UserError as error:
                if server.config.weights != "ipc" or self.config.rollout.vllm.weights != "auto":
                    raise
                self._say(t("{what}; from now on they are sent as files", error.what))
                server.use_files()
                server.push(policy, self.tokenizer, scratch)
            self._step = step
        return server

    def _start(self, policy: LanguageModel, step: int) -> VllmServer:
        rollout = self.config.rollout
        vllm, own = rollout.vllm, not rollout.vllm.addresses
        if vllm.weights == "ipc" and self.world.device.type != "cuda":
            raise UserError("`ipc` needs a GPU", where="rollout.vllm.weights", fix="Set it to folder.")
        if vllm.weights != "nccl":
            far = any(urlsplit(url).hostname not in (None, *LOOPBACK) for url in vllm.addresses)
            self._scratch = Scratch(weights_size(policy), self.config.output if far else None)
        if vllm.weights == "auto":
            shared = own and self.world.device.type == "cuda"
            vllm = vllm.model_copy(update={"weights": "ipc" if shared else "folder"})
        if own:
            beside = server_arguments(
                self.config, policy, self.world.device
            )  # a divided policy comes here as a copy on the CPU
            self._sleeps = "--enable-sleep-mode" in beside
            vllm = vllm.model_copy(update={"arguments": (*beside, *vllm.arguments)})  # the user's come later and win
        self._server = server = VllmServer(
            vllm,
            "",
            frozenset(self.tokenizer.turn_ends),
            self.tokenizer.decode,
            compute=policy.backbone.compute,
            cache_bytes=cache_size(rollout.cache_gb, CPU),
            say=self._say,
        )
        if own:
            assert self._scratch is not None
            self._say("Starting vLLM with the policy; this may take minutes")
            if self.world.size > 1:
                line = "One vLLM server samples for all {n} processes, which wait for it. cluster.samplers gives it GPUs of its own."
                self._say(t(line, self.world.size))
            server.start_with(policy, self.tokenizer, self._scratch.path)
            self._step = step
        return server

    def rest(self) -> None:
        """Leave the GPU's memory to the training, where the server shares it."""
        if self._server is not None and self._sleeps:
            self._server.sleep()
            self._step = None  # it has dropped the weights

    def _say(self, line: str) -> None:
        self.console.print(line, soft_wrap=True, style="yellow", markup=False)

    def close(self) -> None:
        """Stop the server if it was started here, and remove the weights written for it."""
        if self._server is not None:
            self._server.close()
        if self._scratch is not None:
            self._scratch.close()


MEMORY = Path("/dev/shm")
"""Where Linux keeps files in memory."""


class Scratch:
    """The folder `path` until `close`, for `size` bytes at a time; below `near` if given, where servers on other machines see it."""

    def __init__(self, size: int, near: str | Path | None = None) -> None:
        place = near or (MEMORY if has_room(size) else None)
        self.path = Path(tempfile.mkdtemp(prefix="preftune-", dir=place))
        command = [sys.executable, "-I", "-S", launch.__file__, str(self.path)]
        self._keeper = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)

    def close(self) -> None:
        """Remove the folder."""
        assert self._keeper.stdin is not None
        self._keeper.stdin.close()
        self._keeper.wait()


def has_room(size: int) -> bool:
    """Whether files in memory may take so many bytes and leave as many to others."""
    try:
        facts = dict(line.split(":") for line in Path("/proc/meminfo").read_text().splitlines())
        return 2 * size < min(shutil.disk_usage(MEMORY).free, 1024 * int(facts["MemAvailable"].split()[0]))
    except (OSError, KeyError, ValueError):  # not Linux, or a container without it
        return False
