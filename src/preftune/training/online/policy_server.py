"""The vLLM server of an online run: weight synchronization, and colocation on a training GPU with sleep mode."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import numpy as np
import torch
from rich.console import Console

from preftune.config.online import OnlineConfig
from preftune.config.rollout import LOOPBACK_HOSTS
from preftune.data.packing.chat import ChatTokenizer
from preftune.distributed.world import Processes
from preftune.errors import UserError
from preftune.language import t
from preftune.models.policy import LanguageModel
from preftune.sampling.agreement import PROBE_TEXT, compute_probe_logps
from preftune.sampling.engine import choose_cache_bytes
from preftune.sampling.vllm import launch
from preftune.sampling.vllm.adapters import build_lora_arguments, can_serve_adapter
from preftune.sampling.vllm.engine import VllmSampler
from preftune.sampling.vllm.server import MAX_MODEL_LEN, sets_max_model_len
from preftune.training.fsdp import free_gathered_weights, is_sharded, upcast_gathered_layers
from preftune.training.inference_memory import SPARE_GPU_BYTES
from preftune.training.memory import estimate_memory, make_typical_records
from preftune.utils.device import CPU, get_device_profile, get_memory_info


def build_server_arguments(config: OnlineConfig, policy: LanguageModel, device: torch.device) -> tuple[str, ...]:
    """Return the arguments of a `vllm serve` that shares `device` with a policy whose weights and optimizer are loaded.

    The server sleeps during training, so it may take nearly all free memory. An asynchronous one leaves room to train.
    """
    if not get_device_profile(device).colocates_vllm:
        return ()
    torch.cuda.empty_cache()
    free, total = get_memory_info(device)
    # New weights are verified in fp32, one at a time.
    needed = SPARE_GPU_BYTES + 4 * max(parameter.numel() for parameter in policy.parameters())
    sleeps = not config.rollout.asynchronous
    if not sleeps:
        parts = estimate_memory(
            config, make_typical_records(config)(config.tokens_per_microbatch), policy.backbone.compute, on_cpu=False
        ).parts
        needed += int(parts["gradients"] + parts["activations"])
    share = int(100 * max(0.0, free - needed) / total) / 100
    arguments = ("--gpu-memory-utilization", f"{max(share, 0.01):.2f}")
    if sleeps:
        return (*arguments, "--enable-sleep-mode")
    return arguments


def build_window_arguments(max_length: int, policy: LanguageModel) -> tuple[str, ...]:
    """Return the arguments of `vllm serve` that limit its context window to the run's, if the model's is longer."""
    window = max_length + 1  # the sampler reserves one position
    model_window = getattr(policy.hf.config.get_text_config(), "max_position_embeddings", None)
    if model_window is None or window >= model_window:  # vLLM refuses more than the model has
        return ()
    return (MAX_MODEL_LEN, str(window))


def count_weight_bytes(policy: LanguageModel) -> int:
    """Return the bytes of the policy's weights on a server, where 4-bit weights are dequantized."""
    weights = [getattr(parameter, "quant_state", None) or parameter for parameter in policy.hf.parameters()]
    return sum(weight.shape.numel() for weight in weights) * policy.backbone.compute.itemsize


class PolicyServer:
    """A vLLM server that starts on first use and receives the policy's weights whenever they have changed.

    It samples for all processes of the run.
    """

    def __init__(self, config: OnlineConfig, tokenizer: ChatTokenizer, console: Console, world: Processes) -> None:
        self.config = config
        self.tokenizer = tokenizer
        self.console = console
        self.world = world
        self._scratch: ScratchFolder | None = None
        self._server: VllmSampler | None = None
        self._step: int | None = None
        self._sleeps = False
        self._probe_logps: np.ndarray | None = None

    @contextmanager
    def probe_sharded(self, policy: LanguageModel) -> Iterator[None]:
        """Score the probe text with a sharded policy, for the weight updates in the block. All processes must call it.

        Its gathered copy is on the CPU, where that would take half a minute for an 8B model.
        """
        if is_sharded(policy):
            with upcast_gathered_layers(policy):
                self._probe_logps = compute_probe_logps(policy, self.tokenizer.encode_prompt(PROBE_TEXT))
            free_gathered_weights(policy)
        try:
            yield
        finally:
            self._probe_logps = None

    def engine(self, policy: LanguageModel, step: int) -> VllmSampler:
        """Return the server, verified to hold the weights of `policy` after `step` steps."""
        server = self._server or self._start(policy, step)
        if self._sleeps:
            server.wake()
        if step != self._step:
            scratch = self._scratch.path if self._scratch else None
            try:
                server.push(policy, self.tokenizer, scratch, self._probe_logps)
            except UserError as error:
                if server.config.weights != "ipc" or self.config.rollout.vllm.weights != "auto":
                    raise
                self._warn(t("{what}; from now on they are sent as files", error.what))
                server.use_files()
                server.push(policy, self.tokenizer, scratch, self._probe_logps)
            self._step = step
        return server

    def _start(self, policy: LanguageModel, step: int) -> VllmSampler:
        """Start or connect to the server, with the cheapest weight sync that works."""
        vllm = self.config.rollout.vllm
        on_gpu = get_device_profile(self.world.device).colocates_vllm
        if vllm.weights == "ipc" and not on_gpu:
            raise UserError("`ipc` needs a GPU", where="rollout.vllm.weights", fix="Set it to folder.")
        if vllm.weights == "adapter" and not can_serve_adapter(policy.hf):
            what = "vLLM loads only adapters of rank 512 or less on a model's inner linear layers"
            raise UserError(what, where="rollout.vllm.weights", fix="Set it to folder.")
        if vllm.weights != "auto":
            return self._open(policy, step, vllm.weights)
        if vllm.addresses:
            return self._open(policy, step, "folder")
        if can_serve_adapter(policy.hf):
            try:
                return self._open(policy, step, "adapter")
            except UserError as error:
                self.close()
                if error.where == "vllm.python":  # vLLM is missing, which merged weights would not change
                    raise
                self._warn(t("vLLM cannot serve the adapter ({what}); merged weights are sent instead", error.what))
        return self._open(policy, step, "ipc" if on_gpu else "folder")

    def _open(self, policy: LanguageModel, step: int, weights: str) -> VllmSampler:
        rollout = self.config.rollout
        vllm = rollout.vllm.model_copy(update={"weights": weights})
        launches = not vllm.addresses
        if weights != "nccl":
            remote = any(urlsplit(url).hostname not in (None, *LOOPBACK_HOSTS) for url in vllm.addresses)
            self._scratch = ScratchFolder(count_weight_bytes(policy), self.config.output if remote else None)
        if launches:
            # A sharded policy arrives as a copy on the CPU, so the device is passed separately.
            defaults = build_server_arguments(self.config, policy, self.world.device)
            self._sleeps = "--enable-sleep-mode" in defaults
            if not sets_max_model_len(vllm.arguments):
                defaults += build_window_arguments(self.config.max_length, policy)
            if weights == "adapter" and self.config.lora is not None:
                defaults += build_lora_arguments(self.config.lora.rank, self.config.concurrent_policy_versions)
            vllm = vllm.model_copy(update={"arguments": (*defaults, *vllm.arguments)})  # the user's come last and win
        self._server = server = VllmSampler(
            vllm,
            "",
            frozenset(self.tokenizer.turn_ends),
            self.tokenizer.decode,
            compute=policy.backbone.compute,
            cache_bytes=choose_cache_bytes(rollout.cache_gb, CPU),
            say=self._warn,
            continuous=self.config.concurrent_policy_versions > 1,
            rescore=False,  # training reads only the log-probabilities that the tokens were sampled with
        )
        if launches:
            assert self._scratch is not None
            self._warn("Starting vLLM with the policy; this may take minutes")
            if self.world.size > 1:
                line = (
                    "One vLLM server samples for all {n} processes, which wait for it. "
                    "cluster.samplers gives it GPUs of its own."
                )
                self._warn(t(line, self.world.size))
            server.start_with(policy, self.tokenizer, self._scratch.path)
            self._step = step
        return server

    def rest(self) -> None:
        """Put a colocated server to sleep, which frees its GPU memory for training."""
        if self._server is not None and self._sleeps:
            self._server.sleep()
            self._step = None  # it has dropped the weights

    def _warn(self, line: str) -> None:
        self.console.print(line, soft_wrap=True, style="yellow", markup=False)

    def close(self) -> None:
        """Stop the server if it was started here, and remove the weights written for it."""
        if self._server is not None:
            self._server.close()
        if self._scratch is not None:
            self._scratch.close()
        self._server = None
        self._scratch = None


SHARED_MEMORY_DIR = Path("/dev/shm")
"""Linux's in-memory file system."""


class ScratchFolder:
    """A temporary folder for `size` bytes of weights, until `close`. Remote servers need it below `near`."""

    def __init__(self, size: int, near: str | Path | None = None) -> None:
        place = near or (SHARED_MEMORY_DIR if fits_shared_memory(size) else None)
        self.path = Path(tempfile.mkdtemp(prefix="preftune-", dir=place))
        command = [sys.executable, "-I", "-S", launch.__file__, str(self.path)]
        self._keeper = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)

    def close(self) -> None:
        """Remove the folder."""
        assert self._keeper.stdin is not None
        self._keeper.stdin.close()
        self._keeper.wait()


def fits_shared_memory(size: int) -> bool:
    """Return whether `size` bytes fit into the in-memory file system with as much again to spare."""
    try:
        meminfo = dict(line.split(":") for line in Path("/proc/meminfo").read_text().splitlines())
        return 2 * size < min(shutil.disk_usage(SHARED_MEMORY_DIR).free, 1024 * int(meminfo["MemAvailable"].split()[0]))
    except (OSError, KeyError, ValueError):  # not Linux, or a container without it
        return False
