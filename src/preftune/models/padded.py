"""Padded rows of prompt + response, for architectures that cannot read a packed row."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from preftune.data.packing.batch import Batch, PackedLayout, group_by_length


def to_padded_rows(batch: Batch) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Convert the batch to plain right-padded rows of prompt + response.

    Returns ids, mask and positions, each [R, L], and [T] the position of each packed token in the flattened rows.
    A prompt's tokens are read from its first response's row.
    """
    rows = batch.layout.rows()
    packed = batch.layout.spread(batch.input_ids)
    longest = max(prompt + size for _, prompt, _, size in rows)
    ids = packed.new_zeros((len(rows), longest))
    mask = torch.zeros_like(ids)
    index = torch.empty_like(packed)
    for i, (prompt_start, prompt, start, size) in reversed(list(enumerate(rows))):
        ids[i, :prompt] = packed[prompt_start : prompt_start + prompt]
        ids[i, prompt : prompt + size] = packed[start : start + size]
        mask[i, : prompt + size] = 1
        index[prompt_start : prompt_start + prompt] = torch.arange(prompt, device=index.device) + i * longest
        index[start : start + size] = torch.arange(prompt, prompt + size, device=index.device) + i * longest
    positions = torch.arange(longest, device=ids.device).expand_as(ids)
    return ids, mask, positions, batch.layout.gathered(index)


def decode_by_length(
    decode: Callable[..., Tensor], layout: PackedLayout, inputs: Mapping[str, Tensor], index: Tensor
) -> tuple[list[Tensor], Tensor]:
    """Call `decode` on groups of the [R, L] `inputs` with similar lengths, to save padding.

    Returns each call's flattened states, and `index` of `to_padded_rows` converted to their concatenation.
    """
    lengths = [prompt + size for _, prompt, _, size in layout.rows()]
    groups = [sorted(group) for group in group_by_length(lengths)]
    if torch.distributed.is_available() and torch.distributed.is_initialized():
        groups = [list(range(len(lengths)))]  # with sharded weights, every process must make the same calls
    starts = [0] * len(lengths)
    outputs = []
    offset = 0
    for rows in groups:
        width = max(lengths[row] for row in rows)
        outputs.append(decode(**{name: values[rows, :width] for name, values in inputs.items()}))
        for row in rows:
            starts[row] = offset
            offset += width
    longest = max(lengths)
    return outputs, index.new_tensor(starts)[index // longest] + index % longest
