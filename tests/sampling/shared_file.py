"""A file that two processes have in their memory, in place of a piece of a GPU's."""

from __future__ import annotations

import base64
import os
import tempfile
import weakref
from typing import Any

import torch
from torch import Tensor

from preftune.sampling.vllm.worker import split_weights
from tests.sampling.gloo_group import Receiver


def shared_memory(size: int) -> tuple[Tensor, dict[str, Any]]:
    """What `transfer.shared_memory` gives on a GPU."""
    with tempfile.NamedTemporaryFile(delete=False) as file:
        file.truncate(size)
    memory = torch.from_file(file.name, shared=True, size=size, dtype=torch.uint8)
    weakref.finalize(memory, os.unlink, file.name)
    told = [0, base64.b64encode(file.name.encode()).decode()]
    return memory, {"gpu": "none", "size": size, "shared": told}


IN_WORKER = """
import types
import torch.multiprocessing.reductions
from vllm.distributed.weight_transfer.ipc_engine import IPCWeightTransferEngine

torch.cuda.get_device_properties = lambda device: types.SimpleNamespace(uuid="none")
open_file = lambda *key: torch.from_file(key[7].decode(), shared=True, size=key[1][0], dtype=torch.uint8)
torch.multiprocessing.reductions.rebuild_cuda_tensor = open_file
finish = IPCWeightTransferEngine.finish_weight_update
IPCWeightTransferEngine.finish_weight_update = lambda self: (finish(self), repack_cpu_weights(self.model))
"""
"""The other end in vLLM's worker on a CPU. A test adds it to the worker's own file."""


class Reader(Receiver):
    """A vLLM worker that reads the weights where they are."""

    def route(self, path: str) -> Any:
        def answer(body: dict[str, Any]) -> tuple[int, Any]:
            self.calls.append(path)
            if path == "collective_rpc" and body["method"] == "preftune_take":
                self.take(**body["kwargs"])
            return 200, {}

        return answer

    def take(self, key: dict[str, Any], described: dict[str, Any]) -> None:
        memory = torch.from_file(
            base64.b64decode(key["shared"][1]).decode(), shared=True, size=key["size"], dtype=torch.uint8
        )
        self.got |= split_weights(memory, **described)
