"""The states of a hybrid model's convolution and recurrent layers while it samples, one row per response.

Prompts are prefilled as in training, and leave their final states. A decoding step then advances the states of all
responses together, whatever their lengths. Layers are identified by the order of their calls.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from preftune.data.packing.batch import PackedLayout
from preftune.models.recurrent import Scan, SegmentTree


class RecurrentCache:
    """One [B, ...] state for each convolution and each scan of the model."""

    def __init__(self) -> None:
        self.states: list[Tensor] = []

    def extend(self, prompt_states: Sequence[Tensor], prompt_index: Tensor) -> None:
        """Add a row for each new response, with the final state of its prompt `prompt_index[b]`."""
        for call, states in enumerate(prompt_states):
            rows = states.index_select(0, prompt_index)
            if call == len(self.states):
                self.states.append(rows)
            else:
                self.states[call] = torch.cat([self.states[call], rows.to(self.states[call].dtype)])

    def keep(self, rows: Tensor) -> None:
        """Keep only these rows, in this order."""
        for call, states in enumerate(self.states):
            self.states[call] = states.index_select(0, rows)


class PrefillSegments(SegmentTree):
    """The segments of a row of prompts. It keeps the [G, ...] states after each prompt."""

    def __init__(self, layout: PackedLayout) -> None:
        super().__init__(layout)
        self.final_states: list[Tensor] = []

    def convolve(self, convolution: Callable[[Tensor], Tensor], x: Tensor, reach: int) -> Tensor:
        """Apply the convolution, and keep the last `reach` inputs of each prompt as [G, C, reach]."""
        self.final_states.append(self.gather_prompt_endings(x[0].T, reach).transpose(1, 2))
        return super().convolve(convolution, x, reach)

    def scan(self, scan: Scan, inputs: Sequence[Tensor], *, pads_prompts: bool, step: Scan) -> Tensor:
        """Run the scan, and keep each prompt's final state."""
        output, states = self.scan_with_states(scan, inputs, pads_prompts=pads_prompts)
        self.final_states.append(torch.stack([states[index] for index in self.prompt_segments]))
        return output


class DecodeSegments:
    """The segments of a decoding step: one token of each response, which continues its cached state."""

    def __init__(self, cache: RecurrentCache) -> None:
        self._states = cache.states
        self._calls = iter(range(len(cache.states)))

    def convolve(self, convolution: Callable[[Tensor], Tensor], x: Tensor, reach: int) -> Tensor:
        """Apply a causal convolution to the [1, C, B] new tokens, each after its last `reach` inputs."""
        call = next(self._calls)
        window = torch.cat([self._states[call].to(x.dtype), x.permute(2, 1, 0)], 2)
        self._states[call] = window[:, :, 1:]
        return convolution(window)[:, :, -1:].permute(2, 1, 0)

    def scan(self, scan: Scan, inputs: Sequence[Tensor], *, pads_prompts: bool, step: Scan) -> Tensor:
        """Advance each response's state by its token of the [1, B, ...] inputs."""
        call = next(self._calls)
        output, state = step([x.transpose(0, 1) for x in inputs], self._states[call], True)
        assert state is not None
        self._states[call] = state
        return output.transpose(0, 1)
