"""New weights from the trainer's GPU to a vLLM server, by the routes that vLLM has for it (docs.vllm.ai, Weight Transfer; vLLM 0.32).

For a server on GPUs of its own, the trainer and the server's workers form a NCCL group, in which the trainer has rank 0. A server that
shares the trainer's GPU reads them where they are.
"""

from __future__ import annotations

import base64
import os
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.multiprocessing.reductions import reduce_tensor

from preftune.errors import UserError
from preftune.language import t
from preftune.runs.http import Caller, Unreached, message

FIX = """Start it with VLLM_SERVER_DEV_MODE=1 and --weight-transfer-config '{"backend": "nccl"}', or set rollout.vllm.weights to folder."""


class NcclGroup:
    """The trainer's end of a NCCL group of `size` processes, on this process's GPU."""

    def __init__(self, size: int) -> None:
        if not torch.cuda.is_available():
            raise UserError("NCCL needs a GPU", where="rollout.vllm.weights", fix="Set it to folder.")
        self._device = torch.device("cuda", torch.cuda.current_device())
        self._store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self._group: Any = dist.ProcessGroupNCCL(self._store, 0, size, dist.ProcessGroupNCCL.Options())

    def invitation(self) -> dict[str, Any]:
        """What the others need to join; it waits until `join` has begun."""
        reader = dist.TCPStore("127.0.0.1", self._store.port, is_master=False)
        return {"nccl_unique_id_b64": base64.b64encode(reader.get("0")).decode()}  # PyTorch keeps the group's id there

    def join(self) -> None:
        """Wait for the others."""
        torch.cuda.set_device(self._device)
        self._group.eager_connect_single_device(self._device)
        self._group.allreduce([torch.zeros(1, device=self._device)]).wait()  # vLLM's workers begin with one

    def broadcast(self, tensor: Tensor) -> None:
        """Send a tensor to all others."""
        torch.cuda.set_device(self._device)
        options = dist.BroadcastOptions()
        options.rootRank = 0
        self._group.broadcast([tensor.to(self._device).contiguous()], options).wait()


class Transfer:
    """Sends weights over NCCL to the server that `caller` asks; `where` names it in errors."""

    fix = FIX

    def __init__(self, caller: Caller, where: str, timeout: float) -> None:
        self._caller, self._where, self._timeout = caller, where, timeout
        self._connect()

    def _connect(self) -> None:
        self._ask("/shutdown_weight_transfer_engine", {})  # of an earlier run
        size = 1 + int(self._ask("/get_world_size")["world_size"])
        self._group = NcclGroup(size)
        invite = lambda: {
            "init_info": {**self._group.invitation(), "rank_offset": 1, "world_size": size, "packed": False}
        }
        self._together("/init_weight_transfer_engine", invite, self._group.join)

    def send(self, parts: Iterable[Mapping[str, Tensor]], dtype: torch.dtype) -> None:
        """Replace the server's weights by these, which have the names of a Hugging Face folder; matrices are sent as `dtype`.

        They come in parts, and only one of them is in memory at a time.
        """
        self._ask("/start_weight_update", {})
        for tensors in parts:
            self._hand_over(tensors, [dtype if tensor.dim() > 1 else tensor.dtype for tensor in tensors.values()])
        self._ask("/finish_weight_update", {})

    def _hand_over(self, tensors: Mapping[str, Tensor], types: Sequence[torch.dtype]) -> None:
        def broadcast() -> None:
            for tensor, sent_as in zip(tensors.values(), types, strict=True):
                self._group.broadcast(tensor.detach().to(sent_as))

        self._together("/update_weights", lambda: {"update_info": _described(tensors, types)}, broadcast)

    def _together(self, path: str, body: Callable[[], Mapping[str, Any]], work: Callable[[], object]) -> None:
        """Ask for what the server can only do while this process does its part, `work`.

        `work` runs in a thread of its own: where the server refuses, it would wait for ever.
        """
        failed: list[Exception] = []

        def run() -> None:
            try:
                work()
            except Exception as error:
                failed.append(error)

        thread = threading.Thread(target=run, name="weights", daemon=True)
        thread.start()
        self._ask(path, body())
        thread.join()
        if failed:
            raise UserError(t("the new weights could not be sent: {failed}", failed[0]), where=self._where) from failed[
                0
            ]

    def _ask(self, path: str, body: Mapping[str, Any] | None = None) -> Any:
        try:
            status, answer = self._caller.ask(path, body, timeout=self._timeout)
        except Unreached as error:
            raise UserError(t("the server does not take new weights: {error}", error), where=self._where) from None
        if status != 200:
            what = t(
                "the server does not take new weights (status {status} to {path}: {answer})",
                status,
                path,
                message(answer),
            )
            raise UserError(what, where=self._where, fix=self.fix)
        return answer


class WithinGpu(Transfer):
    """Shows the weights, part by part, to a server of ours on the trainer's GPU: both see the same piece of its memory."""

    fix = "Set rollout.vllm.weights to folder."
    _shared: tuple[Tensor, dict[str, Any]]

    def _connect(self) -> None:
        self._ask("/init_weight_transfer_engine", {"init_info": {"packed": False}})

    def send(self, parts: Iterable[Mapping[str, Tensor]], dtype: torch.dtype) -> None:
        """The same; the piece of memory is free again afterwards."""
        self._shared = torch.empty(0), {}
        super().send(parts, dtype)
        del self._shared

    def _hand_over(self, tensors: Mapping[str, Tensor], types: Sequence[torch.dtype]) -> None:
        sizes = [tensor.numel() * sent_as.itemsize for tensor, sent_as in zip(tensors.values(), types, strict=True)]
        if max(sizes) > len(self._shared[0]):
            self._shared = shared_memory(max(sizes))
        room, key = self._shared
        part, used = dict[str, Tensor](), 0
        for (name, tensor), sent_as, size in zip(tensors.items(), types, sizes, strict=True):
            if used + size > len(room) or used % sent_as.itemsize:
                self._show(part, key)
                part, used = {}, 0
            part[name] = room[used : used + size].view(sent_as).view(tensor.shape).copy_(tensor.detach())
            used += size
        self._show(part, key)

    def _show(self, part: Mapping[str, Tensor], key: Mapping[str, Any]) -> None:
        """Wait until the server has copied this part."""
        if torch.cuda.is_available():
            torch.cuda.synchronize()
        described = _described(part, [tensor.dtype for tensor in part.values()])
        self._ask("/collective_rpc", {"method": "preftune_take", "kwargs": {"key": key, "described": described}})


def shared_memory(size: int) -> tuple[Tensor, dict[str, Any]]:
    """So many bytes of this GPU that another process can see too, and what that process needs to know for it."""
    settings = os.environ.get("PYTORCH_ALLOC_CONF", os.environ.get("PYTORCH_CUDA_ALLOC_CONF", ""))
    torch._C._accelerator_setAllocatorSettings(
        "expandable_segments:False"
    )  # a piece that can grow is shown only to a debugger's rights
    try:
        room = torch.empty(size, dtype=torch.uint8, device="cuda")
    finally:
        torch._C._accelerator_setAllocatorSettings(settings)
    shared = reduce_tensor(room)[1][6:]
    told = [base64.b64encode(one).decode() if isinstance(one, bytes) else one for one in shared]
    return room, {"gpu": str(torch.cuda.get_device_properties(room.device).uuid), "size": size, "shared": told}


def _described(tensors: Mapping[str, Tensor], types: Sequence[torch.dtype]) -> dict[str, Any]:
    return {
        "names": [*tensors],
        "dtype_names": [str(sent_as).removeprefix("torch.") for sent_as in types],
        "shapes": [list(tensor.shape) for tensor in tensors.values()],
    }
