"""Packed rows for hybrid models: convolution and linear-attention layers that follow the row's prefix tree.

The row is a tree of segments: the shared prefix, the rest of each prompt, and the responses. A convolution sees the
last tokens of a segment's ancestors, and a recurrent scan starts from its parent's final state. A prompt is therefore
computed once, exactly, with gradients through the state. All other operations of these layers are per token.

transformers' layers call module-level functions for both, and pass their keyword arguments on. Those functions are
wrapped here; without the `packed_plan` argument they are unchanged. The wrappers call them on pieces of the row, so
installed kernels (flash-linear-attention, causal-conv1d, mamba-ssm) are still used.
"""

from __future__ import annotations

import functools
import math
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from preftune.data.packing.batch import PackedLayout, group_by_length, move_to_device

SCAN_CHUNK = 64
"""Scans pad every sequence to a multiple of this many tokens."""

Scan = Callable[[Sequence[Tensor], Tensor | None, bool], tuple[Tensor, Tensor | None]]
"""Maps [B, L, ...] inputs, the initial state, and whether the final state is needed, to the output and that state."""


@dataclass(frozen=True)
class _Segment:
    start: int
    length: int
    parent: int | None
    """Index of the segment that it continues."""
    depth: int
    """0 for the shared prefix, 1 for a prompt, 2 for a response."""


class SegmentTree:
    """The segments of a packed row, with index tensors that are built once and used by every layer."""

    def __init__(self, layout: PackedLayout) -> None:
        self.tokens = layout.tokens
        self.scans = 0
        """Number of scans computed so far."""
        self.segments = [_Segment(0, layout.shared, None, 0)] if layout.shared else []
        root = 0 if layout.shared else None
        start = layout.shared
        for prompt, responses in layout.records:
            parent = len(self.segments)
            self.segments.append(_Segment(start, prompt - layout.shared, root, 1))
            start += prompt - layout.shared
            for length in filter(None, responses):
                self.segments.append(_Segment(start, length, parent, 2))
                start += length
        self.prompt_segments = [index for index, segment in enumerate(self.segments) if segment.depth == 1]
        self._index_convolution = functools.cache(self._build_convolution_index)
        self._index_scan = functools.cache(self._build_scan_index)

    def convolve(self, convolution: Callable[[Tensor], Tensor], x: Tensor, reach: int) -> Tensor:
        """Apply a causal convolution that looks back `reach` tokens to the [1, C, T] row."""
        source, result, _ = self._index_convolution(reach, x.device)
        with_context = _gather_rows(x[0].T, source)
        return convolution(with_context.T[None])[0].T.index_select(0, result).T[None]

    def gather_prompt_endings(self, x: Tensor, reach: int) -> Tensor:
        """Return the [G, reach, C] last values of each prompt in the [T, C] row, with zeros before its start."""
        _, _, endings = self._index_convolution(reach, x.device)
        return _gather_rows(x, endings).unflatten(0, (len(self.prompt_segments), reach))

    def scan(self, scan: Scan, inputs: Sequence[Tensor], *, pads_prompts: bool, step: Scan) -> Tensor:
        """Run a recurrent scan over [1, T, ...] inputs, segments of similar length together.

        `pads_prompts` says that zero inputs leave the state unchanged, so that prompts can be padded too. `step` is the
        faster form of `scan` for one token, which only decoding uses.
        """
        return self.scan_with_states(scan, inputs, pads_prompts=pads_prompts)[0]

    def scan_with_states(
        self, scan: Scan, inputs: Sequence[Tensor], *, pads_prompts: bool
    ) -> tuple[Tensor, dict[int | None, Tensor]]:
        """Run `scan`, and also return the final state of each segment that another can continue."""
        self.scans += 1
        groups, source, result = self._index_scan(pads_prompts, inputs[0].device)
        sizes = [len(group) * width for group, width in groups]
        pieces = zip(*(_gather_rows(x[0], source).split(sizes) for x in inputs), strict=True)
        states: dict[int | None, Tensor] = {}
        outputs = []
        for (group, width), piece in zip(groups, pieces, strict=True):
            parents = [self.segments[index].parent for index in group]
            initial = None if parents[0] is None else torch.stack([states[parent] for parent in parents])
            is_continued = self.segments[group[0]].depth < 2
            output, final = scan([x.unflatten(0, (len(group), width)) for x in piece], initial, is_continued)
            if final is not None:
                states.update(zip(group, final.unbind(), strict=True))
            outputs.append(output.flatten(0, 1))
        return torch.cat(outputs).index_select(0, result)[None], states

    def _build_convolution_index(self, reach: int, device: torch.device) -> tuple[Tensor, ...]:
        """Index the row with `reach` tokens before each segment, its own tokens in that, and the prompts' ends."""
        padding = np.full(reach, self.tokens)
        endings: dict[int | None, np.ndarray] = {None: padding}
        source, result = [], []
        for index, segment in enumerate(self.segments):
            own = np.arange(segment.start, segment.start + segment.length)
            source.append(np.concatenate([endings[segment.parent], own]))
            endings[index] = source[-1][segment.length :]
            result.append(own + (index + 1) * reach)
        prompt_endings = [endings[index] for index in self.prompt_segments]
        return tuple(move_to_device(np.concatenate(parts), device) for parts in (source, result, prompt_endings))

    def _build_scan_index(
        self, pads_prompts: bool, device: torch.device
    ) -> tuple[list[tuple[list[int], int]], Tensor, Tensor]:
        """Return the groups (segments, padded length), parents first; their tokens; and each row token's place."""
        groups = []
        for depth in range(3):
            members = [index for index, segment in enumerate(self.segments) if segment.depth == depth]
            lengths = [self.segments[index].length for index in members]
            if pads_prompts or depth == 2:
                parts = group_by_length([-(-length // SCAN_CHUNK) * SCAN_CHUNK for length in lengths])
            else:
                order = sorted(range(len(members)), key=lengths.__getitem__)
                parts = [list(part) for _, part in groupby(order, lengths.__getitem__)]
            groups += [([members[i] for i in part], max(lengths[i] for i in part)) for part in parts]
        source = np.full(sum(len(group) * width for group, width in groups), self.tokens)
        result = np.empty(self.tokens, dtype=np.int64)
        offset = 0
        for group, width in groups:
            for segment in map(self.segments.__getitem__, group):
                steps = np.arange(segment.length)
                source[offset + steps] = segment.start + steps
                result[segment.start + steps] = offset + steps
                offset += width
        return groups, move_to_device(source, device), move_to_device(result, device)


def _gather_rows(x: Tensor, index: Tensor) -> Tensor:
    """Select rows of [T, ...] values. The index T gives zeros."""
    return torch.cat([x, torch.zeros_like(x[:1])]).index_select(0, index)


def _convolve(
    original: Any, single_step: None, tree: SegmentTree, conv1d: nn.Conv1d, x: Tensor, *args: Any, **options: Any
) -> Tensor:
    reach = (conv1d.kernel_size[0] - 1) * options.get("dilation", conv1d.dilation[0])
    return tree.convolve(lambda row: original(conv1d, row, *args, **options), x, reach)


def _scan_delta_rule(
    original: Any,
    single_step: Any,
    tree: SegmentTree,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    g: Tensor,
    beta: Tensor,
    **options: Any,
) -> tuple[Tensor, None]:
    def run(
        function: Any, inputs: Sequence[Tensor], state: Tensor | None, is_continued: bool
    ) -> tuple[Tensor, Tensor | None]:
        states = {"initial_state": state, "output_final_state": is_continued}
        output, final = function(*inputs[:3], g=inputs[3], beta=inputs[4], **options | states)
        return output, final

    scan = functools.partial(run, original)
    step = functools.partial(run, single_step or original)
    return tree.scan(scan, (query, key, value, g, beta), pads_prompts=True, step=step), None


def _scan_mamba2(
    original: Any,
    single_step: Any,
    tree: SegmentTree,
    x: Tensor,
    dt: Tensor,
    a: Tensor,
    b: Tensor,
    c: Tensor,
    **options: Any,
) -> Tensor:
    def scan(inputs: Sequence[Tensor], state: Tensor | None, is_continued: bool) -> tuple[Tensor, Tensor | None]:
        states = {"initial_states": state, "return_final_states": True}
        output, final = original(*inputs[:2], a, *inputs[2:], **options | states)
        return output, final

    def step(inputs: Sequence[Tensor], state: Tensor | None, is_continued: bool) -> tuple[Tensor, Tensor | None]:
        x, dt, b, c = (values[:, 0] for values in inputs)
        head_dim = x.shape[-1]
        # The single-step function has no `dt_limit`, so the time step is finished here.
        dt = F.softplus(dt.float() + options["dt_bias"]).clamp(*options.get("dt_limit", (0.0, math.inf)))
        decay = a[:, None, None].expand(-1, head_dim, b.shape[-1])
        skip, no_bias = (values[:, None].expand(-1, head_dim) for values in (options["D"], torch.zeros_like(a)))
        output = single_step(state, x, dt[..., None].expand_as(x), decay, b, c, skip, dt_bias=no_bias)
        return output[:, None], state  # updated in place

    # Its time step has a bias, so padding decays the state.
    return tree.scan(scan, (x, dt, b, c), pads_prompts=False, step=step if single_step else scan)


def _skip_fused_layer(*args: Any, **options: Any) -> None:
    """Make a Mamba-2 layer call convolution and scan separately, as it does without the fused kernel."""


_CONVOLUTION = "causal_conv1d_forward"
_PACKED_FUNCTIONS: dict[str, Callable[..., Any]] = {
    _CONVOLUTION: _convolve,
    "torch_chunk_gated_delta_rule": _scan_delta_rule,
    "chunk_kimi_delta_attention": _scan_delta_rule,
    "mamba2_chunk_scan": _scan_mamba2,
    "mamba2_split_conv1d_scan_combined": _skip_fused_layer,
}
_SINGLE_STEP_FUNCTIONS = {
    "torch_chunk_gated_delta_rule": "torch_recurrent_gated_delta_rule",
    "chunk_kimi_delta_attention": "recurrent_kimi_delta_attention",
    "mamba2_chunk_scan": "mamba2_selective_state_update",
}
"""For each scan, the function in the same module that computes one token without padding it to a chunk."""


def _wrap(original: Any, single_step: Any, packed: Callable[..., Any]) -> Any:
    @functools.wraps(original, updated=())
    def function(*args: Any, packed_plan: Any = None, **options: Any) -> Any:
        if packed_plan is None:
            return original(*args, **options)
        return packed(original, single_step, packed_plan.segments, *args, **options)

    function.follows_packed_plan = True  # type: ignore[attr-defined]
    return function


def enable_hybrid_packing(model: nn.Module) -> bool:
    """Wrap the convolution and scan functions of the model's architecture, and return whether it has such layers."""
    is_hybrid = count_recurrent_layers(model) > 0
    for layer in model.modules():
        source = sys.modules.get(type(layer).__module__)
        if not hasattr(source, _CONVOLUTION) or not any(isinstance(child, nn.Conv1d) for child in layer.children()):
            continue
        is_hybrid = True
        for name, packed in _PACKED_FUNCTIONS.items():
            function = getattr(source, name, None)
            if function is not None and not hasattr(function, "follows_packed_plan"):
                single_step = getattr(source, _SINGLE_STEP_FUNCTIONS.get(name, ""), None)
                setattr(source, name, _wrap(function, single_step, packed))
    return is_hybrid


def count_recurrent_layers(model: nn.Module) -> int:
    """Count the layers with a recurrent state, which all have a decay rate named `A_log`."""
    return sum(name.endswith("A_log") for name, _ in model.named_parameters())
