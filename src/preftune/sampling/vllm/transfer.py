"""Weight sync from the trainer's GPU to vLLM, over NCCL or CUDA IPC (docs.vllm.ai, Weight Transfer; vLLM 0.32).

With a server on separate GPUs, the trainer (rank 0) and the server's workers form a NCCL group. A server colocated on
the trainer's GPU reads the weights from shared GPU memory.
"""

from __future__ import annotations

import base64
import os
import re
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.multiprocessing.reductions import reduce_tensor

from preftune.errors import UserError
from preftune.language import t
from preftune.utils.http import HttpClient, RequestFailed, extract_error_message

NCCL_SETUP_HINT = (
    """Start it with VLLM_SERVER_DEV_MODE=1 and --weight-transfer-config '{"backend": "nccl"}', """
    "or set rollout.vllm.weights to folder."
)
NCCL_PACKAGE_PATTERN = re.compile(r"^nvidia[-_]nccl[-_]cu\d+==(\d+\.\d+\.\d+)", re.MULTILINE)
"""Matches NCCL's version in the output of `pip list --format=freeze`."""


def get_nccl_version() -> str | None:
    """Return the version of this process's NCCL, or None if it has none."""
    if not torch.cuda.is_available() or not dist.is_nccl_available():
        return None
    return ".".join(map(str, torch.cuda.nccl.version()[:3]))


class NcclGroup:
    """The trainer's end of a NCCL group of `size` processes, on this process's GPU."""

    def __init__(self, size: int) -> None:
        if not torch.cuda.is_available():
            raise UserError("NCCL needs a GPU", where="rollout.vllm.weights", fix="Set it to folder.")
        self._device = torch.device("cuda", torch.cuda.current_device())
        self._store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self._group: Any = dist.ProcessGroupNCCL(self._store, 0, size, dist.ProcessGroupNCCL.Options())

    def get_join_info(self) -> dict[str, Any]:
        """Return the NCCL id that the other ranks need to join. Blocks until `join` has started."""
        reader = dist.TCPStore("127.0.0.1", self._store.port, is_master=False)
        return {"nccl_unique_id_b64": base64.b64encode(reader.get("0")).decode()}  # PyTorch keeps the group's id there

    def join(self) -> None:
        """Block until all ranks have joined."""
        torch.cuda.set_device(self._device)
        self._group.eager_connect_single_device(self._device)
        self._group.allreduce([torch.zeros(1, device=self._device)]).wait()  # matches the warm-up of vLLM's workers

    def broadcast(self, tensor: Tensor) -> None:
        """Broadcast a tensor to all other ranks."""
        torch.cuda.set_device(self._device)
        options = dist.BroadcastOptions()
        options.rootRank = 0
        self._group.broadcast([tensor.to(self._device).contiguous()], options).wait()


class NcclWeightSender:
    """Sends weights over NCCL to the server behind `caller`. `where` names the server in errors."""

    fix = NCCL_SETUP_HINT

    def __init__(self, caller: HttpClient, where: str, timeout: float) -> None:
        self._caller = caller
        self._where = where
        self._timeout = timeout
        self._connect()

    def _connect(self) -> None:
        self._require_same_nccl_version()
        self._request("/shutdown_weight_transfer_engine", {})  # left over from a previous run
        size = 1 + int(self._request("/get_world_size")["world_size"])
        self._group = NcclGroup(size)

        def make_body() -> dict[str, Any]:
            return {"init_info": {**self._group.get_join_info(), "rank_offset": 1, "world_size": size, "packed": False}}

        self._request_with_collective("/init_weight_transfer_engine", make_body, self._group.join)

    def _require_same_nccl_version(self) -> None:
        """Raise UserError if the server reports another NCCL version: NCCL refuses to form such a group."""
        ours = get_nccl_version()
        if ours is None:
            return
        try:
            packages = str(self._request("/server_info")["system_env"]["pip_packages"])
        except (UserError, KeyError, TypeError):  # not every vLLM reports its packages
            return
        theirs = NCCL_PACKAGE_PATTERN.findall(packages)
        if theirs and ours not in theirs:
            what = t("vLLM has NCCL {theirs} and the trainer has NCCL {ours}, so they cannot connect", theirs[0], ours)
            fix = "Install the same PyTorch version in both environments, or set rollout.vllm.weights to folder."
            raise UserError(what, where=self._where, fix=fix)

    def send(self, parts: Iterable[Mapping[str, Tensor]], dtype: torch.dtype) -> None:
        """Replace the server's weights with these, which have Hugging Face names. Matrices are sent as `dtype`.

        Only one of the `parts` is in memory at a time.
        """
        self._request("/start_weight_update", {})
        for tensors in parts:
            self._send_part(tensors, [dtype if tensor.dim() > 1 else tensor.dtype for tensor in tensors.values()])
        self._request("/finish_weight_update", {})

    def _send_part(self, tensors: Mapping[str, Tensor], dtypes: Sequence[torch.dtype]) -> None:
        def broadcast() -> None:
            for tensor, dtype in zip(tensors.values(), dtypes, strict=True):
                self._group.broadcast(tensor.detach().to(dtype))

        self._request_with_collective(
            "/update_weights", lambda: {"update_info": _describe_tensors(tensors, dtypes)}, broadcast
        )

    def _request_with_collective(
        self, path: str, make_body: Callable[[], Mapping[str, Any]], collective: Callable[[], object]
    ) -> None:
        """Send a request that the server can only complete while this process runs `collective`.

        The collective runs in a separate thread, because it would block forever if the server refused the request.
        """
        errors: list[Exception] = []

        def run() -> None:
            try:
                collective()
            except Exception as error:
                errors.append(error)

        thread = threading.Thread(target=run, name="weights", daemon=True)
        thread.start()
        self._request(path, make_body())
        thread.join()
        if errors:
            cause = errors[0]
            raise UserError(t("the new weights could not be sent: {failed}", cause), where=self._where) from cause

    def _request(self, path: str, body: Mapping[str, Any] | None = None) -> Any:
        try:
            status, answer = self._caller.ask(path, body, timeout=self._timeout)
        except RequestFailed as error:
            raise UserError(t("the server does not take new weights: {error}", error), where=self._where) from None
        if status != 200:
            what = t(
                "the server does not take new weights (status {status} to {path}: {answer})",
                status,
                path,
                extract_error_message(answer),
            )
            raise UserError(what, where=self._where, fix=self.fix)
        return answer


class IpcWeightSender(NcclWeightSender):
    """Sends weights part by part, through a CUDA IPC buffer, to a server that we started on the trainer's GPU."""

    fix = "Set rollout.vllm.weights to folder."
    _shared: tuple[Tensor, dict[str, Any]]

    def _connect(self) -> None:
        self._request("/init_weight_transfer_engine", {"init_info": {"packed": False}})

    def send(self, parts: Iterable[Mapping[str, Tensor]], dtype: torch.dtype) -> None:
        """Send the weights like `NcclWeightSender.send`, then free the buffer in both processes."""
        self._shared = torch.empty(0), {}
        try:
            super().send(parts, dtype)
        except UserError:
            with suppress(UserError):  # the server may be gone
                self._release()
            raise
        self._release()

    def _release(self) -> None:
        del self._shared
        self._request("/collective_rpc", {"method": "preftune_release"})
        if torch.cuda.is_available():
            torch.cuda.ipc_collect()

    def _send_part(self, tensors: Mapping[str, Tensor], dtypes: Sequence[torch.dtype]) -> None:
        sizes = [tensor.numel() * dtype.itemsize for tensor, dtype in zip(tensors.values(), dtypes, strict=True)]
        if max(sizes) > len(self._shared[0]):
            self._shared = allocate_ipc_buffer(max(sizes))
        buffer, key = self._shared
        staged: dict[str, Tensor] = {}
        offset = 0
        for (name, tensor), dtype, size in zip(tensors.items(), dtypes, sizes, strict=True):
            if offset + size > len(buffer) or offset % dtype.itemsize:
                self._flush(staged, key)
                staged = {}
                offset = 0
            staged[name] = buffer[offset : offset + size].view(dtype).view(tensor.shape).copy_(tensor.detach())
            offset += size
        self._flush(staged, key)

    def _flush(self, staged: Mapping[str, Tensor], key: Mapping[str, Any]) -> None:
        """Block until the server has copied the staged tensors out of the buffer."""
        if torch.cuda.is_available():
            torch.cuda.synchronize()
        described = _describe_tensors(staged, [tensor.dtype for tensor in staged.values()])
        self._request("/collective_rpc", {"method": "preftune_take", "kwargs": {"key": key, "described": described}})


def allocate_ipc_buffer(size: int) -> tuple[Tensor, dict[str, Any]]:
    """Allocate `size` bytes on this GPU, and return them with the CUDA IPC handle that another process can open."""
    settings = os.environ.get("PYTORCH_ALLOC_CONF", os.environ.get("PYTORCH_CUDA_ALLOC_CONF", ""))
    # Opening an expandable segment from another process needs ptrace permission.
    torch._C._accelerator_setAllocatorSettings("expandable_segments:False")
    try:
        buffer = torch.empty(size, dtype=torch.uint8, device="cuda")
    finally:
        torch._C._accelerator_setAllocatorSettings(settings)
    handle = reduce_tensor(buffer)[1][6:]
    encoded = [base64.b64encode(item).decode() if isinstance(item, bytes) else item for item in handle]
    return buffer, {"gpu": str(torch.cuda.get_device_properties(buffer.device).uuid), "size": size, "shared": encoded}


def _describe_tensors(tensors: Mapping[str, Tensor], dtypes: Sequence[torch.dtype]) -> dict[str, Any]:
    return {
        "names": [*tensors],
        "dtype_names": [str(dtype).removeprefix("torch.") for dtype in dtypes],
        "shapes": [list(tensor.shape) for tensor in tensors.values()],
    }
