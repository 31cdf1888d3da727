"""The packed Mamba-2 scan equals the recurrence over each prompt and response alone."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from preftune.data.packing.batch import collate
from preftune.models.recurrent import SegmentTree, _scan_mamba2
from tests import tiny


def scan_step_by_step(
    x: Tensor, dt: Tensor, a: Tensor, b: Tensor, c: Tensor, *, initial_states: Tensor | None = None, **_: Any
) -> tuple[Tensor, Tensor]:
    """Mamba's recurrence (arXiv 2312.00752, equation 2) for [B, L] scalars. The step is positive even if dt is 0."""
    state = torch.zeros(len(x)) if initial_states is None else initial_states
    outputs = []
    for position in range(x.shape[1]):
        step = torch.nn.functional.softplus(dt[:, position])
        state = torch.exp(step * a) * state + step * b[:, position] * x[:, position]
        outputs.append(c[:, position] * state)
    return torch.stack(outputs, dim=1), state


def test_a_short_prompt_beside_a_long_one_hands_its_state_on_undecayed() -> None:
    batch = collate([tiny.record(9, (3,), seed=1), tiny.record(4, (3,), seed=2)])
    layout = batch.layout
    assert layout.shared == 0
    x, dt, b, c = torch.randn(4, 1, layout.tokens, generator=torch.Generator().manual_seed(0))
    a = torch.tensor(-0.3)

    packed = _scan_mamba2(scan_step_by_step, None, SegmentTree(layout), x, dt, a, b, c)

    lengths = [prompt + sum(responses) for prompt, responses in layout.records]
    records = zip(*(values.split(lengths, dim=1) for values in (x, dt, b, c)), strict=True)
    alone = [scan_step_by_step(x, dt, a, b, c)[0] for x, dt, b, c in records]
    torch.testing.assert_close(packed, torch.cat(alone, dim=1))
