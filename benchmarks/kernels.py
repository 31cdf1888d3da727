"""Checks that the attention kernels for packed rows fit in a GPU's shared memory, by compiling them without a GPU.

    python -m benchmarks.kernels                # all cards and heads, minutes
    python -m benchmarks.kernels 4090 256       # one card, and heads of one width

Triton must be installed; PyTorch's build for CPUs comes without it.
"""

from __future__ import annotations

import importlib.util
import re
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from preftune.data.packing.batch import PackedLayout
from preftune.models.attention import PackedPlan, choose_flex_kernel_options, compile_flex_attention

CARDS = {
    "3090": ((8, 6), 82, 101_376),
    "4090": ((8, 9), 128, 101_376),
    "a100": ((8, 0), 108, 166_912),
    "h100": ((9, 0), 132, 232_448),
}
"""Compute capability, multiprocessors, and the shared memory in bytes that a block of threads may ask for."""
HEADS = {64: (14, 2), 128: (32, 8), 256: (8, 4)}
"""Query and key heads by head dimension: Qwen2.5-0.5B, Llama-3.1-8B, Gemma 2 2B."""
ROW = PackedLayout(((300, (200, 140)),))


def traced(width: int, options: dict[str, int] | None) -> dict[str, tuple[Any, Any]]:
    """Trace the forward and backward attention graphs on the CPU, and return each with its inputs."""
    from functorch.compile import make_boxed_func, min_cut_rematerialization_partition
    from torch._dynamo.backends.common import aot_autograd
    from torch._inductor.decomposition import select_decomp_table
    from torch.nn.attention import flex_attention as flex

    graphs: dict[str, tuple[Any, Any]] = {}

    def keep(name: str) -> Callable[[Any, Any], Any]:
        return lambda graph, inputs: (graphs.update({name: (graph, inputs)}), make_boxed_func(graph.forward))[1]

    compiler: Any = {
        "fw_compiler": keep("forward"),
        "bw_compiler": keep("backward"),
        "decompositions": select_decomp_table(),
    }
    attend = compile_flex_attention(aot_autograd(**compiler, partition_fn=min_cut_rematerialization_partition))
    queries, keys = HEADS[width]
    q, k, v = (
        torch.randn(1, n, sum(ROW.own), width, dtype=torch.bfloat16, requires_grad=True) for n in (queries, keys, keys)
    )
    with mock.patch.object(flex, "_validate_device", lambda *tensors: None):  # it refuses gradients on a CPU
        out = attend(
            q, k, v, None, PackedPlan(ROW).block_mask(None, q.device), width**-0.5, True, kernel_options=options
        )
        out.float().sum().backward()
    return graphs


def pretend(card: str) -> None:
    """Make PyTorch and Triton believe that this process has the given GPU."""
    import torch._dynamo.device_interface as interface
    import torch._subclasses.fake_tensor as fake
    import triton
    from torch._inductor.runtime import triton_heuristics
    from triton.backends.compiler import GPUTarget

    capability, processors, shared = CARDS[card]
    number = 10 * capability[0] + capability[1]
    facts = SimpleNamespace(
        name=card,
        major=capability[0],
        minor=capability[1],
        multi_processor_count=processors,
        shared_memory_per_block_optin=shared,
        shared_memory_per_block=49152,
        warp_size=32,
        max_threads_per_multi_processor=1536,
        regs_per_multiprocessor=65536,
        total_memory=24 << 30,
        shared_memory_per_multiprocessor=shared + 1024,
        L2_cache_size=50 << 20,
        max_threads_per_block=1024,
        uuid="",
        clock_rate=1,
        memory_clock_rate=1,
        gcnArchName="",
    )
    answers: dict[str, Any] = {
        "is_available": True,
        "get_device_capability": capability,
        "get_device_properties": facts,
        "current_device": 0,
        "device_count": 1,
        "is_bf16_supported": True,
        "get_compute_capability": number,
        "is_triton_capable": True,
        "raise_if_triton_unavailable": None,
        "synchronize": None,
        "set_device": None,
    }
    for place in (torch.cuda, interface.CudaInterface, interface.CudaInterface.Worker):
        for name, answer in answers.items():
            if hasattr(place, name):
                setattr(place, name, staticmethod(lambda *_, answer=answer, **__: answer))
    torch.version.cuda = "13.0"
    for function in vars(torch.utils._triton).values():
        getattr(function, "cache_clear", lambda: None)()
    fake.init_gpu_context = lambda *_: None  # type: ignore[assignment]
    triton_heuristics.triton_helpers.set_driver_to_gpu = lambda: None
    sizes = {"max_shared_mem": shared, "multiprocessor_count": processors, "warpSize": 32, "max_num_regs": 65536}
    driver = {
        "get_current_target": GPUTarget("cuda", number, 32),
        "get_current_device": 0,
        "get_current_stream": 0,
        "get_active_torch_device": torch.device("cuda", 0),
        "is_active": True,
        "get_device_interface": torch.cuda,
    }
    methods = {name: lambda *_, answer=answer: answer for name, answer in driver.items()}
    utilities = SimpleNamespace(get_device_properties=lambda device: sizes)
    triton.runtime.driver.set_active(SimpleNamespace(**methods, utils=utilities))


def sources(graph: Any, inputs: Any, *, backward: bool) -> Iterator[tuple[str, str]]:
    """Yield the name and source of each attention kernel that Inductor generates for the simulated GPU."""
    from torch._inductor.graph import GraphLowering
    from torch._inductor.virtualized import V
    from torch._subclasses.fake_tensor import FakeTensorMode
    from torch.fx.experimental.symbolic_shapes import ShapeEnv
    from torch.fx.passes.fake_tensor_prop import FakeTensorProp
    from torch.utils._pytree import tree_map

    def moved(x: Any) -> Any:
        return torch.device("cuda", 0) if isinstance(x, torch.device) else x

    for part in [module for module in graph.modules() if isinstance(module, torch.fx.GraphModule)]:
        for node in part.graph.nodes:
            node.args, node.kwargs = (
                tree_map(moved, x, is_leaf=lambda y: isinstance(y, torch.device)) for x in (node.args, node.kwargs)
            )
            # Argument 6 holds the kernel's options. A CPU trace keeps no sums for the backward pass.
            if len(node.args) > 6 and isinstance(node.args[6], dict):
                node.update_arg(6, {**node.args[6], "OUTPUT_LOGSUMEXP": True})
        part.recompile()
    mode = FakeTensorMode(shape_env=ShapeEnv(), allow_non_fake_inputs=True)
    with mode:
        empty = [
            torch.empty_strided(x.shape, x.stride(), dtype=x.dtype, device="cuda") if isinstance(x, Tensor) else x
            for x in inputs
        ]
    with torch.no_grad(), V.set_fake_mode(mode):
        FakeTensorProp(graph, mode).propagate_dont_convert_inputs(*empty)
        lowering = GraphLowering(graph, shape_env=mode.shape_env, is_inference=False, is_backward=backward)
        with V.set_graph_handler(lowering), V.set_extern_kernel_nodes([]), V.set_debug_handler(mock.MagicMock()):
            lowering.run(*empty)
            made: Any = lowering.codegen()
    text = made[0] if isinstance(made, tuple) else made
    for name, source in re.findall(
        r"async_compile\.triton\('([^']+)', '''(.*?)'''", getattr(text, "value", text), re.DOTALL
    ):
        if "tem" in name:
            yield name, source


def shared_memory(name: str, source: str, folder: Path) -> int:
    """Return the compiled kernel's shared memory in bytes."""
    import triton

    file, made, compile_kernel = folder / f"{name}.py", list[Any](), triton.compile
    file.write_text(source)
    spec: Any = importlib.util.spec_from_file_location(name, file)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    kernel = getattr(module, name)
    with mock.patch.object(
        triton, "compile", lambda *words, **more: made.append(compile_kernel(*words, **more)) or made[-1]
    ):
        try:
            kernel._precompile_config(kernel.configs[0])
        except Exception:  # the compiled kernel cannot be loaded without a GPU
            if not made:
                raise
    return int(made[0].metadata.shared)


def main(cards: list[str], widths: list[int]) -> bool:
    """Print what each kernel needs, and return True if all fit."""
    import torch._inductor.config as inductor

    def permuted(out: Tensor, strides: Any) -> Tensor:
        order, steps, size = sorted(range(len(strides)), key=lambda i: strides[i]), [0] * len(strides), 1
        for i in order:
            steps[i], size = size, size * out.shape[i]
        return out.new_empty_strided(out.shape, steps)

    vars(sys.modules["torch._higher_order_ops.flex_attention"])["_permute_strides"] = (
        permuted  # the original copies data
    )
    inductor.compile_threads, fits = 1, True
    wanted = [(card, width, choose_flex_kernel_options(width, CARDS[card][2])) for card in cards for width in widths]
    graphs = [traced(width, options) for _, width, options in wanted]  # before the GPU is simulated
    with tempfile.TemporaryDirectory() as folder:
        for (card, width, _), each in zip(wanted, graphs, strict=True):
            pretend(card)
            for direction, (graph, inputs) in each.items():
                for name, source in sources(graph, inputs, backward=direction == "backward"):
                    needed, there = shared_memory(name, source, Path(folder)), CARDS[card][2]
                    fits &= needed <= there
                    print(f"{card}, heads of {width}, {direction}: {needed:,} of {there:,} bytes", flush=True)
    return fits


if __name__ == "__main__":
    card, width = (*sys.argv[1:], None, None)[:2]
    sys.exit(not main([card] if card else [*CARDS], [int(width)] if width else [*HEADS]))
