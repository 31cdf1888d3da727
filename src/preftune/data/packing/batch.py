"""Sequence packing: records in one padding-free row, each prompt once and followed by its responses.

Every training method uses this batch. A prefix that all prompts share, such as a system message, is stored once.

Sizes: G prompts, N responses to a prompt at most, R responses in total, T tokens in the row, M tokens in the loss.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from preftune.data.packing.images import BatchImages
from preftune.data.packing.reduction import Reduction, StepTotals, by_token
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.distributed.ulysses import SequenceGroup
from preftune.utils.device import float64_device as exact_device

MIN_SHARED_PREFIX = 8
"""Minimum length in tokens of a shared prefix. Sharing a shorter one costs more time than it saves."""
MIN_SAVED_PADDING = 128
"""Number of padding tokens that another group of sequences must save to be worth its own call."""


def move_to_device(values: np.ndarray | Tensor, device: torch.device) -> Tensor:
    """Move values to a device without synchronising. CUDA copies may block unless the memory is pinned."""
    tensor = torch.as_tensor(values)
    if device.type == "cuda" and tensor.device.type == "cpu":
        tensor = tensor.pin_memory()
    return tensor.to(device, non_blocking=device.type != "cpu")  # a copy to the CPU must finish before it is read


@dataclass(frozen=True)
class PackedLayout:
    """The layout of the packed row: for each record, its full prompt length and its response lengths.

    All prompts share their first `shared` tokens. These are stored once at the start of the row, followed by the rest
    of each record.
    """

    records: tuple[tuple[int, tuple[int, ...]], ...]
    shared: int = 0

    @property
    def lengths(self) -> tuple[int, ...]:
        """Tokens of each record, with the shared prefix."""
        return tuple(prompt + sum(responses) for prompt, responses in self.records)

    @property
    def own(self) -> tuple[int, ...]:
        """Tokens of each record without the shared prefix."""
        return tuple(length - self.shared for length in self.lengths)

    @property
    def tokens(self) -> int:
        """Tokens in the row."""
        return self.shared + sum(self.own)

    @property
    def apart(self) -> PackedLayout:
        """The same records with nothing shared."""
        return PackedLayout(self.records)

    def spread(self, x: Tensor, dim: int = 0) -> Tensor:
        """Expand per-token values of the row by repeating those of the shared prefix for every record."""
        if not self.shared:
            return x
        prefix, *suffixes = x.split([self.shared, *self.own], dim)
        return torch.cat([part for suffix in suffixes for part in (prefix, suffix)], dim)

    def gathered(self, x: Tensor, dim: int = 0) -> Tensor:
        """Invert `spread`, taking the values of the shared prefix from the first record."""
        if not self.shared:
            return x
        parts = x.split([size for suffix in self.own for size in (self.shared, suffix)], dim)
        return torch.cat([parts[0], *parts[1::2]], dim)

    @property
    def last(self) -> list[int]:
        """Index in the row of each response's last token."""
        ends = []
        offset = self.shared
        for prompt, responses in self.records:
            offset += prompt - self.shared
            for length in responses:
                offset += length
                ends.append(offset - 1)
        return ends

    def rows(self) -> list[tuple[int, int, int, int]]:
        """Return (prompt start, prompt length, response start, response length) per response, after `spread`."""
        spans = []
        start = 0
        for prompt, responses in self.records:
            offset = start + prompt
            for length in responses:
                spans.append((start, prompt, offset, length))
                offset += length
            start = offset
        return spans


@dataclass(frozen=True)
class Batch:
    """One micro-batch."""

    input_ids: Tensor
    """[T] packed tokens."""
    position_ids: Tensor
    """[T] a response token's position continues its prompt's."""
    layout: PackedLayout
    predict: Tensor
    """[M] index in the row of the hidden state that predicts each token of the loss."""
    targets: Tensor
    """[M] the tokens in the loss."""
    response: Tensor
    """[M] index of each token's response in the flattened [G * N] grid."""
    last: Tensor
    """[R] index in the row of each response's last token; empty after `predicting`."""
    place: Tensor
    """[M] index in the row of each token in the loss; empty after `predicting`."""
    cell: Tensor
    """[R] index of each response in the flattened [G * N] grid."""
    present: Tensor
    """[G, N] False where a prompt has fewer than N responses."""
    length: Tensor
    """[G, N] response tokens, float."""
    scores: Tensor
    """[G, N] higher is better, NaN for a response without a score or rank."""
    preference: Tensor
    """[G, N, N] how strongly i is preferred over j."""
    token_weight: Tensor
    """[M] weights of token losses: they sum to 1 over the whole step."""
    prompt_weight: Tensor
    """[G] weights of prompt losses: they sum to 1 over the whole step."""
    response_weight: Tensor
    """[G, N] weights of losses of single responses: they sum to 1 over the whole step."""
    ids: tuple[str, ...] = ()
    reference_logprobs: Tensor | None = None
    """[G, N] summed log-probability under the reference model, if it was computed before training."""
    features: Tensor | None = None
    """[R, D] or [M, D] precomputed hidden states for a reward head, taken at `last` or at `place`."""
    margin: Tensor | None = None
    """[G, N, N] annotated margin of i over j, 0 where unknown; None if no record of the batch has one."""
    labels: Tensor | None = None
    """[G, N] 1 desirable, 0 undesirable, NaN unlabelled."""
    target_ratings: Tensor | None = None
    """[G, N, A] ratings that a reward model learns, NaN where missing."""
    token_values: Mapping[str, Tensor] = field(default_factory=dict)
    """[M] precomputed values of the loss tokens, by name (old log-probabilities, advantages, ...)."""
    numbers: Mapping[str, Tensor] = field(default_factory=dict)
    """[G] numbers from columns of the data, by name."""
    temperature: float = 1.0
    """The logits are divided by this before the softmax."""
    teacher: Batch | None = None
    """The same responses after the teacher's prompts, if those differ from the student's."""
    images: BatchImages | None = None
    """Model inputs for the images in the prompts, if any."""
    idle: bool = False
    """A dummy batch with no effect on the loss. It runs because other ranks need this rank's weight or token shard."""
    sequence: SequenceGroup | None = None
    """The sequence-parallel group whose ranks each hold a slice of the row; None without sequence parallelism."""

    @property
    def best(self) -> Tensor:
        """[G, N] weights that sum to 1 over a prompt's best responses, or over all of them if none has a score.

        Responses labelled undesirable have weight 0, so no method imitates them.
        """
        scores = self.scores.masked_fill(self.scores.isnan() | ~self.present, -torch.inf)
        top = self.present & (scores == scores.amax(1, keepdim=True))
        if self.labels is not None:
            top = top & (self.labels != 0)
        return top / top.sum(1, keepdim=True).clamp(min=1)

    @property
    def tokens(self) -> int:
        """Tokens in the row."""
        return len(self.input_ids)

    @property
    def record_lengths(self) -> tuple[int, ...]:
        """Tokens of each record's prompt plus longest response, counting the last token that `predicting` removes."""
        removed = int(not len(self.last))
        return tuple(prompt + max(responses) + removed for prompt, responses in self.layout.records)

    @functools.cached_property
    def predicting(self) -> Batch:
        """The language model's input: the batch without each response's last token, which predicts nothing."""
        if not len(self.last):
            return self
        records = []
        for prompt, sizes in self.layout.records:
            records.append((prompt, tuple(size - 1 for size in sizes)))
        layout = replace(self.layout, records=tuple(records))
        kept = move_to_device(np.delete(np.arange(self.tokens), self.layout.last), self.input_ids.device)
        ids = self.input_ids[kept]
        positions = self.position_ids[kept]
        predict = self.predict - torch.searchsorted(self.last, self.predict)  # shift by the tokens removed before it
        return replace(
            self,
            layout=layout,
            last=self.last[:0],
            place=self.place[:0],
            input_ids=ids,
            position_ids=positions,
            predict=predict,
        )

    def to(self, device: torch.device | str) -> Batch:
        """Move the batch to a device. Tensors in float64 stay on the CPU if the device does not support them."""
        device = torch.device(device)
        float64_device = exact_device(device)
        moved: dict[str, Any] = {}
        for name, value in vars(self).items():
            if isinstance(value, Tensor):
                moved[name] = move_to_device(value, float64_device if value.dtype == torch.float64 else device)
        moved["teacher"] = self.teacher and self.teacher.to(device)
        moved["images"] = self.images and self.images.to(device)
        token_values = {name: move_to_device(values, device) for name, values in self.token_values.items()}
        numbers = {name: move_to_device(values, device) for name, values in self.numbers.items()}
        return replace(self, token_values=token_values, numbers=numbers, **moved)

    @property
    def for_teacher(self) -> Batch:
        """The batch with the teacher's prompts."""
        if self.teacher is None:
            return self
        return replace(self.teacher, temperature=self.temperature, sequence=self.sequence)

    def per_response(self, values: Tensor) -> Tensor:
        """Sum [M] token values into [G, N], in float64: losses take small differences of large log-probability sums."""
        grid = torch.zeros(self.present.numel(), dtype=torch.float64, device=values.device)
        return grid.index_add(0, self.response, values.double()).view(self.present.shape)

    def mean_per_response(self, values: Tensor) -> Tensor:
        """Average [M] token values over each response into [G, N] float64, with 0 where there is no response."""
        return self.per_response(values) / self.length.clamp(min=1)

    def on_grid(self, values: Tensor) -> Tensor:
        """Scatter [R, ...] per-response values into [G, N, ...], with zeros where there is no response."""
        rest = values.shape[1:]
        grid = torch.zeros((self.present.numel(), *rest), dtype=values.dtype, device=values.device)
        return grid.index_put((self.cell,), values).view(*self.present.shape, *rest)


def collate(
    tokenized: Sequence[TokenizedRecord], totals: StepTotals | None = None, reduction: Reduction = by_token
) -> Batch:
    """Pack records into one row.

    `totals` are the counts of the whole optimizer step, so that gradient accumulation is exact. By default this batch
    is the whole step.
    """
    totals = totals or StepTotals.of(tokenized)
    width = max(len(record.responses) for record in tokenized)
    shared = shared_prefix_length([record.opening for record in tokenized])
    layout = PackedLayout(
        tuple((len(record.prompt), tuple(map(len, record.responses))) for record in tokenized), shared
    )
    teacher = None
    if any(record.teacher_prompt is not None for record in tokenized):
        teacher = collate(list(map(_with_teacher_prompt, tokenized)))
    return Batch(
        layout=layout,
        **_pack_tokens(tokenized, shared, width),
        **_stack_targets(tokenized, width, totals),
        **_concatenate_precomputed(tokenized),
        token_weight=torch.from_numpy(reduction(tokenized, totals)).float(),
        prompt_weight=torch.full((len(tokenized),), 1.0 / max(totals.prompts, 1)),
        ids=tuple(record.id for record in tokenized),
        images=BatchImages.of([record.images for record in tokenized]),
        teacher=teacher,
    )


def _pack_tokens(tokenized: Sequence[TokenizedRecord], shared: int, width: int) -> dict[str, Any]:
    """Return the `Batch` fields that hold the packed tokens and index into them."""
    ids, positions, predict, place, targets, response, last, cell = [], [], [], [], [], [], [], []
    length = np.zeros((len(tokenized), width))
    offset = 0
    for g, record in enumerate(tokenized):
        prompt_length = len(record.prompt)
        if prompt_length == 0:
            raise ValueError(
                f"record {record.id} has an empty prompt: its first response token has nothing to be predicted from"
            )
        start = shared if g else 0  # the first record holds the shared prefix
        ids.append(record.prompt[start:])
        positions.append(np.arange(start, prompt_length))
        offset += prompt_length - start
        prompt_end = offset - 1
        for i, tokens in enumerate(record.responses):
            size = len(tokens)
            ids.append(tokens)
            positions.append(np.arange(prompt_length, prompt_length + size))
            in_loss = slice(None) if record.loss_mask is None else record.loss_mask[i]
            predict.append(np.concatenate([[prompt_end], np.arange(offset, offset + size - 1)])[in_loss])
            place.append(np.arange(offset, offset + size)[in_loss])
            targets.append(tokens[in_loss])
            length[g, i] = len(targets[-1])
            response.append(np.full(len(targets[-1]), g * width + i))
            offset += size
            last.append(offset - 1)
            cell.append(g * width + i)
    return {
        "input_ids": _concatenate_int64(ids),
        "position_ids": _concatenate_int64(positions),
        "predict": _concatenate_int64(predict),
        "place": _concatenate_int64(place),
        "targets": _concatenate_int64(targets),
        "response": _concatenate_int64(response),
        "last": torch.tensor(last),
        "cell": torch.tensor(cell),
        "length": torch.from_numpy(length).float(),
    }


def _stack_targets(tokenized: Sequence[TokenizedRecord], width: int, totals: StepTotals) -> dict[str, Any]:
    """Return the `Batch` fields with per-response annotations and weights, padded to [G, N, ...]."""
    grid = (len(tokenized), width)
    scores = np.full(grid, np.nan)
    preference = np.zeros((*grid, width))
    response_weight = np.zeros(grid)
    has_reference = all(record.reference_logprobs is not None for record in tokenized)
    reference = np.zeros(grid)
    margin = labels = ratings = None
    if any(record.margin is not None for record in tokenized):
        margin = np.zeros((*grid, width))
    if any(record.labels is not None for record in tokenized):
        labels = np.full(grid, np.nan)
    heads = next((record.target_ratings.shape[1] for record in tokenized if record.target_ratings is not None), 0)
    if heads:
        ratings = np.full((*grid, heads), np.nan)
    for g, record in enumerate(tokenized):
        n = len(record.responses)
        scores[g, :n] = record.scores
        preference[g, :n, :n] = record.preference
        response_weight[g, :n] = 1.0 / max(totals.responses, 1)
        if has_reference:
            reference[g, :n] = record.reference_logprobs
        if margin is not None and record.margin is not None:
            margin[g, :n, :n] = record.margin
        if labels is not None and record.labels is not None:
            labels[g, :n] = record.labels
        if ratings is not None and record.target_ratings is not None:
            ratings[g, :n] = record.target_ratings
    return {
        "present": torch.from_numpy(response_weight > 0),
        "scores": torch.from_numpy(scores).float(),
        "preference": torch.from_numpy(preference).float(),
        "response_weight": torch.from_numpy(response_weight).float(),
        "reference_logprobs": torch.from_numpy(reference) if has_reference else None,
        "margin": _optional_float32(margin),
        "labels": _optional_float32(labels),
        "target_ratings": _optional_float32(ratings),
    }


def _concatenate_precomputed(tokenized: Sequence[TokenizedRecord]) -> dict[str, Any]:
    """Return the `Batch` fields `features`, `token_values` and `numbers`. The first record decides which exist."""
    first = tokenized[0]
    features = None
    if first.features:
        arrays = [array for record in tokenized for array in record.features or ()]
        features = torch.from_numpy(np.concatenate(arrays))
    token_values = {}
    for name in first.token_values:
        arrays = [array for record in tokenized for array in record.token_values[name]]
        token_values[name] = torch.from_numpy(np.concatenate(arrays)).float()
    numbers = {}
    for name in first.numbers:
        numbers[name] = torch.tensor([record.numbers[name] for record in tokenized])
    return {"features": features, "token_values": token_values, "numbers": numbers}


def _concatenate_int64(parts: Sequence[np.ndarray]) -> Tensor:
    return torch.from_numpy(np.concatenate(parts).astype(np.int64))


def _optional_float32(values: np.ndarray | None) -> Tensor | None:
    return None if values is None else torch.from_numpy(values).float()


def _with_teacher_prompt(record: TokenizedRecord) -> TokenizedRecord:
    """Return the record with the teacher's prompt in place of the student's."""
    if record.teacher_prompt is None:
        prompt = record.prompt
    else:
        prompt = record.teacher_prompt
    return replace(record, prompt=prompt, teacher_prompt=None, token_values={})


def shared_prefix_length(prompts: Sequence[np.ndarray]) -> int:
    """Return the length of the prefix to store once: shorter than every prompt, and 0 if too short to be worth it."""
    if len(prompts) < 2:
        return 0
    first = prompts[0]
    length = min(map(len, prompts)) - 1
    for prompt in prompts[1:]:
        if length < MIN_SHARED_PREFIX:
            return 0
        differs = np.flatnonzero(first[:length] != prompt[:length])
        if len(differs):
            length = int(differs[0])
    return length if length >= MIN_SHARED_PREFIX else 0


def group_by_length(lengths: Sequence[int]) -> list[list[int]]:
    """Group the indices of sequences, longest first, so that padding each group to its longest wastes little."""
    order = sorted(range(len(lengths)), key=lambda index: -lengths[index])
    groups: list[list[int]] = []
    width = 0
    for rank, index in enumerate(order):
        saved = width - lengths[index]
        if not groups or (4 * saved >= width and saved * (len(order) - rank) >= MIN_SAVED_PADDING):
            groups.append([])
            width = lengths[index]
        groups[-1].append(index)
    return groups


def plan_microbatches(tokenized: Sequence[TokenizedRecord], tokens_per_microbatch: int) -> list[list[int]]:
    """Bin-pack records into micro-batches under a token budget, and return the record indices of each.

    Uses first-fit decreasing, so a step that does not fit in memory fails on its first micro-batch. A record longer
    than the budget gets a micro-batch to itself. A prefix that all records share counts once per micro-batch.
    """
    shared = shared_prefix_length([record.opening for record in tokenized])
    sizes = [record.tokens - shared for record in tokenized]
    bins: list[list[int]] = []
    leaves = 1 << len(sizes).bit_length()
    # A segment tree: each leaf holds a bin's free tokens, each inner node the maximum of its children.
    room = [tokens_per_microbatch - shared] * (2 * leaves)
    for index in sorted(range(len(sizes)), key=lambda i: -sizes[i]):
        size = sizes[index]
        node = 1 if size <= room[1] else leaves + len(bins)
        while node < leaves:
            node *= 2
            if size > room[node]:
                node += 1
        if node - leaves == len(bins):
            bins.append([])
        bins[node - leaves].append(index)
        room[node] -= size
        while node > 1:
            node //= 2
            room[node] = max(room[2 * node], room[2 * node + 1])
    return bins


def plan_rank_microbatches(
    tokenized: Sequence[TokenizedRecord], tokens_per_microbatch: int, processes: int, rank: int
) -> list[tuple[list[int], bool]]:
    """Return the micro-batches of one data-parallel rank, each with a flag for whether it is idle.

    Every rank gets the same number, because all take part in each pass through a sharded model. A rank with too few is
    padded with idle micro-batches, which hold the shortest record and must not affect the loss.
    """
    if processes == 1 or not tokenized:
        return [(part, False) for part in plan_microbatches(tokenized, tokens_per_microbatch)]
    shared = shared_prefix_length([record.opening for record in tokenized])

    def count_tokens(part: Sequence[int]) -> int:
        return shared + sum(tokenized[i].tokens - shared for i in part)

    fair_share = -(-sum(record.tokens - shared for record in tokenized) // processes) + shared
    longest = max(record.tokens for record in tokenized)
    bins = plan_microbatches(tokenized, min(tokens_per_microbatch, max(fair_share, longest)))
    by_rank: list[list[list[int]]] = [[] for _ in range(processes)]
    loads = [0] * processes
    for part in sorted(bins, key=count_tokens, reverse=True):
        owner = loads.index(min(loads))
        by_rank[owner].append(part)
        loads[owner] += count_tokens(part)
    shortest = min(range(len(tokenized)), key=lambda i: tokenized[i].tokens)
    idle_count = max(map(len, by_rank)) - len(by_rank[rank])
    return [(part, False) for part in by_rank[rank]] + [([shortest], True)] * idle_count
