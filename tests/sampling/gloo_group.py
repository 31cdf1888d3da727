"""The trainer's end of a weight transfer over gloo: what `NcclGroup` is on a GPU."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

PATIENCE = timedelta(seconds=60)


def broadcast(group: Any, tensor: Tensor) -> None:
    """From rank 0 to all, in place."""
    options = dist.BroadcastOptions()
    options.rootRank = 0
    group.broadcast([tensor], options).wait()


class GlooGroup:
    def __init__(self, size: int) -> None:
        self.size = size
        self.store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    def get_join_info(self) -> dict[str, Any]:
        return {"master_address": "127.0.0.1", "master_port": self.store.port}

    def join(self) -> None:
        self.group = dist.ProcessGroupGloo(self.store, 0, self.size, PATIENCE)

    def broadcast(self, tensor: Tensor) -> None:
        broadcast(self.group, tensor.contiguous())


class Receiver:
    """A vLLM worker, as far as it is the other end: the routes of its server, and the tensors that came."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.got: dict[str, Tensor] = {}

    def route(self, path: str) -> Any:
        def answer(body: dict[str, Any]) -> tuple[int, Any]:
            self.calls.append(path)
            if path == "init_weight_transfer_engine":
                self.join(**body["init_info"])
            elif path == "update_weights":
                self.update(**body["update_info"])
            return 200, {"world_size": 1}

        return answer

    def join(self, master_address: str, master_port: int, rank_offset: int, world_size: int, packed: bool) -> None:
        assert not packed
        store = dist.TCPStore(master_address, master_port, is_master=False)
        self.group = dist.ProcessGroupGloo(store, rank_offset, world_size, PATIENCE)

    def update(self, names: list[str], dtype_names: list[str], shapes: list[list[int]]) -> None:
        for name, dtype, shape in zip(names, dtype_names, shapes, strict=True):
            self.got[name] = torch.empty(shape, dtype=getattr(torch, dtype))
            broadcast(self.group, self.got[name])
