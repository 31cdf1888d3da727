"""vLLM's NCCL weight transfer with gloo in its place, for a vLLM on a CPU. A test adds this file to the worker's own."""

from typing import Any

import torch
import torch.distributed as dist
from vllm.distributed.weight_transfer.factory import WeightTransferEngineFactory
from vllm.distributed.weight_transfer.nccl_engine import NCCLWeightTransferEngine


class GlooEngine(NCCLWeightTransferEngine):
    def init_transfer_engine(self, init_info: Any) -> None:
        store = dist.TCPStore(init_info.master_address, init_info.master_port, is_master=False)
        self.model_update_group = dist.ProcessGroupGloo(store, init_info.rank_offset, init_info.world_size)

    def receive_weights(self, update_info: Any) -> None:
        options = dist.BroadcastOptions()
        options.rootRank = 0
        for name, dtype, shape in zip(update_info.names, update_info.dtype_names, update_info.shapes):
            weight = torch.empty(shape, dtype=getattr(torch, dtype))
            self.model_update_group.broadcast([weight], options).wait()
            self.model.load_weights([(name, weight)])

    def finish_weight_update(self) -> None:
        super().finish_weight_update()
        repack_cpu_weights(self.model)  # noqa: F821  (a function of the worker's own file)

    def shutdown(self) -> None:
        self.model_update_group = None


WeightTransferEngineFactory.register_engine("gloo", GlooEngine)
