"""A batch for every method: records packed into one row without padding, each prompt once and its responses after it.

A prefix that all prompts share, such as a system message, is in the row only once.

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
from preftune.data.packing.reduction import Reduction, Totals, by_token
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.runs.device import exact_device
from preftune.runs.sequence import SequenceGroup

LEAST_SHARED = 8
"""Shortest prefix, in tokens, that is stored once: a shorter one saves less time than it costs."""


def on_device(values: np.ndarray | Tensor, device: torch.device) -> Tensor:
    """The values on a device, without waiting for the work that is under way there. CUDA may wait unless the memory is pinned."""
    tensor = torch.as_tensor(values)
    if device.type == "cuda" and tensor.device.type == "cpu":
        tensor = tensor.pin_memory()
    return tensor.to(device, non_blocking=device.type != "cpu")  # what comes from a GPU must be there before it is read


@dataclass(frozen=True)
class Layout:
    """Where the records are in the packed row: for each the length of its whole prompt and the lengths of its responses.

    All prompts share their first `shared` tokens. These are stored once, at the start of the row, and the rest of each record follows.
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
    def apart(self) -> Layout:
        """The same records with nothing shared."""
        return Layout(self.records)

    def spread(self, x: Tensor, dim: int = 0) -> Tensor:
        """Values of the row's tokens, with those of the shared prefix repeated for every record."""
        if not self.shared:
            return x
        shared, *own = x.split([self.shared, *self.own], dim)
        return torch.cat([part for one in own for part in (shared, one)], dim)

    def gathered(self, x: Tensor, dim: int = 0) -> Tensor:
        """The inverse of `spread`: values of the shared prefix are taken from the first record."""
        if not self.shared:
            return x
        parts = x.split([n for own in self.own for n in (self.shared, own)], dim)
        return torch.cat([parts[0], *parts[1::2]], dim)

    @property
    def last(self) -> list[int]:
        """Index in the row of each response's last token."""
        ends, at = [], self.shared
        for prompt, responses in self.records:
            at += prompt - self.shared
            for length in responses:
                at += length
                ends.append(at - 1)
        return ends

    def rows(self) -> list[tuple[int, int, int, int]]:
        """Start and length of the prompt and of the response, for each response, in the row as `spread` gives it."""
        out, start = [], 0
        for prompt, responses in self.records:
            at = start + prompt
            for length in responses:
                out.append((start, prompt, at, length))
                at += length
            start = at
        return out


@dataclass(frozen=True)
class Batch:
    """One micro-batch."""

    input_ids: Tensor
    """[T] packed tokens."""
    position_ids: Tensor
    """[T] a response token's position continues its prompt's."""
    layout: Layout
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
    """[R, D] or [M, D] hidden states that a reward head reads, if they were computed before training: at `last`, or at `place`."""
    margin: Tensor | None = None
    """[G, N, N] how much better people found i than j, 0 where unknown; None if no record of the batch has it."""
    labels: Tensor | None = None
    """[G, N] 1 desirable, 0 undesirable, NaN unlabelled."""
    target_ratings: Tensor | None = None
    """[G, N, A] ratings that a reward model learns, NaN where missing."""
    token_values: Mapping[str, Tensor] = field(default_factory=dict)
    """[M] numbers of the tokens that carry loss, by name: what was known of them before this step."""
    numbers: Mapping[str, Tensor] = field(default_factory=dict)
    """[G] numbers from columns of the data, by name."""
    temperature: float = 1.0
    """The logits are divided by this before the softmax."""
    teacher: Batch | None = None
    """The same responses behind what the method's teacher reads, where that is something else."""
    images: BatchImages | None = None
    """What the model reads of the images in the prompts, if there are any."""
    idle: bool = False
    """It counts for nothing: this process computes it because others need its part of the weights, or of the tokens."""
    sequence: SequenceGroup | None = None
    """The processes that hold this batch together, each with a part of the row while it goes through a model; None: this one alone."""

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
        """Tokens of each record's prompt and longest response, with the last one even where `predicting` left it out."""
        return tuple(prompt + max(responses) + (not len(self.last)) for prompt, responses in self.layout.records)

    @functools.cached_property
    def predicting(self) -> Batch:
        """The batch without the last token of each response, which predicts nothing: all that a language model has to read."""
        if not len(self.last):
            return self
        layout = replace(
            self.layout, records=tuple((prompt, tuple(n - 1 for n in sizes)) for prompt, sizes in self.layout.records)
        )
        kept = on_device(np.delete(np.arange(self.tokens), self.layout.last), self.input_ids.device)
        ids, positions = self.input_ids[kept], self.position_ids[kept]
        predict = self.predict - torch.searchsorted(self.last, self.predict)  # as many places as tokens left out before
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
        """The same batch with its tensors on a device; those in float64 stay on the CPU if the device has none."""
        device = torch.device(device)
        exact = exact_device(device)
        place = lambda values: exact if values.dtype == torch.float64 else device
        moved: dict[str, Any] = {k: on_device(v, place(v)) for k, v in vars(self).items() if isinstance(v, Tensor)}
        named = lambda part: {name: on_device(values, device) for name, values in part.items()}
        moved |= {"teacher": self.teacher and self.teacher.to(device), "images": self.images and self.images.to(device)}
        return replace(self, token_values=named(self.token_values), numbers=named(self.numbers), **moved)

    @property
    def for_teacher(self) -> Batch:
        """The batch as the method's teacher reads it."""
        return (
            self
            if self.teacher is None
            else replace(self.teacher, temperature=self.temperature, sequence=self.sequence)
        )

    def per_response(self, values: Tensor) -> Tensor:
        """Sum [M] token values into [G, N] float64: losses use small differences between large sums of log-probabilities."""
        grid = torch.zeros(self.present.numel(), dtype=torch.float64, device=values.device)
        return grid.index_add(0, self.response, values.double()).view(self.present.shape)

    def mean_per_response(self, values: Tensor) -> Tensor:
        """Mean of [M] token values over each response's tokens, [G, N] float64; 0 where there is no response."""
        return self.per_response(values) / self.length.clamp(min=1)

    def on_grid(self, values: Tensor) -> Tensor:
        """[R, ...] values of responses as [G, N, ...], with zeros where there is no response."""
        rest = values.shape[1:]
        grid = torch.zeros((self.present.numel(), *rest), dtype=values.dtype, device=values.device)
        return grid.index_put((self.cell,), values).view(*self.present.shape, *rest)


def collate(
    tokenized: Sequence[TokenizedRecord], totals: Totals | None = None, reduction: Reduction = by_token
) -> Batch:
    """Pack records into one row. `totals` are those of the whole step; by default this batch is the whole step."""
    totals = totals or Totals.of(tokenized)
    width = max(len(t.responses) for t in tokenized)
    shared = common_prefix([t.opening for t in tokenized])
    layout = Layout(tuple((len(t.prompt), tuple(len(r) for r in t.responses)) for t in tokenized), shared)
    ids, positions, predict, place, targets, response, last, cell = [], [], [], [], [], [], [], []
    scores = np.full((len(tokenized), width), np.nan)
    preference = np.zeros((len(tokenized), width, width))
    length = np.zeros((len(tokenized), width))
    known = all(t.reference_logprobs is not None for t in tokenized)
    reference = np.zeros((len(tokenized), width))
    margin = np.zeros((len(tokenized), width, width)) if any(t.margin is not None for t in tokenized) else None
    labels = np.full((len(tokenized), width), np.nan) if any(t.labels is not None for t in tokenized) else None
    heads = next((t.target_ratings.shape[1] for t in tokenized if t.target_ratings is not None), 0)
    rated = np.full((len(tokenized), width, heads), np.nan) if heads else None
    response_weight = np.zeros((len(tokenized), width))
    at = 0
    for g, record in enumerate(tokenized):
        p, n = len(record.prompt), len(record.responses)
        if p == 0:
            raise ValueError(
                f"record {record.id} has an empty prompt: its first response token has nothing to be predicted from"
            )
        own = shared if g else 0
        ids.append(record.prompt[own:])
        positions.append(np.arange(own, p))
        at += p - own
        prompt_end = at - 1
        for i, tokens in enumerate(record.responses):
            size = len(tokens)
            ids.append(tokens)
            positions.append(np.arange(p, p + size))
            carries = slice(None) if record.loss_mask is None else record.loss_mask[i]
            predict.append(np.concatenate([[prompt_end], np.arange(at, at + size - 1)])[carries])
            place.append(np.arange(at, at + size)[carries])
            targets.append(tokens[carries])
            length[g, i] = len(targets[-1])
            response.append(np.full(len(targets[-1]), g * width + i))
            at += size
            last.append(at - 1)
            cell.append(g * width + i)
        scores[g, :n] = record.scores
        preference[g, :n, :n] = record.preference
        response_weight[g, :n] = 1.0 / max(totals.responses, 1)
        if known:
            reference[g, :n] = record.reference_logprobs
        if margin is not None and record.margin is not None:
            margin[g, :n, :n] = record.margin
        if labels is not None and record.labels is not None:
            labels[g, :n] = record.labels
        if rated is not None and record.target_ratings is not None:
            rated[g, :n] = record.target_ratings
    maybe = lambda values: None if values is None else torch.from_numpy(values).float()
    whole = lambda parts: torch.from_numpy(np.concatenate(parts).astype(np.int64))
    return Batch(
        input_ids=whole(ids),
        position_ids=whole(positions),
        layout=layout,
        predict=whole(predict),
        place=whole(place),
        targets=whole(targets),
        response=whole(response),
        last=torch.tensor(last),
        cell=torch.tensor(cell),
        present=torch.from_numpy(response_weight > 0),
        length=torch.from_numpy(length).float(),
        scores=torch.from_numpy(scores).float(),
        preference=torch.from_numpy(preference).float(),
        token_weight=torch.from_numpy(reduction(tokenized, totals)).float(),
        prompt_weight=torch.full((len(tokenized),), 1.0 / max(totals.prompts, 1)),
        response_weight=torch.from_numpy(response_weight).float(),
        ids=tuple(t.id for t in tokenized),
        reference_logprobs=torch.from_numpy(reference) if known else None,
        features=torch.from_numpy(np.concatenate([f for t in tokenized for f in t.features or ()]))
        if tokenized[0].features
        else None,
        margin=maybe(margin),
        labels=maybe(labels),
        target_ratings=maybe(rated),
        token_values={
            name: torch.from_numpy(np.concatenate([v for t in tokenized for v in t.token_values[name]])).float()
            for name in tokenized[0].token_values
        },
        numbers={name: torch.tensor([t.numbers[name] for t in tokenized]) for name in tokenized[0].numbers},
        images=BatchImages.of([t.images for t in tokenized]),
        teacher=collate(list(map(_as_taught, tokenized)))
        if any(t.teacher_prompt is not None for t in tokenized)
        else None,
    )


def _as_taught(record: TokenizedRecord) -> TokenizedRecord:
    """The record as the method's teacher reads it."""
    prompt = record.prompt if record.teacher_prompt is None else record.teacher_prompt
    return replace(record, prompt=prompt, teacher_prompt=None, token_values={})


def common_prefix(prompts: Sequence[np.ndarray]) -> int:
    """Length of the prefix that these prompts share and that is stored once: shorter than every prompt, and 0 if it is not worth it."""
    if len(prompts) < 2:
        return 0
    first, length = prompts[0], min(map(len, prompts)) - 1
    for prompt in prompts[1:]:
        if length < LEAST_SHARED:
            return 0
        differs = np.flatnonzero(first[:length] != prompt[:length])
        length = int(differs[0]) if len(differs) else length
    return length if length >= LEAST_SHARED else 0


def microbatches(tokenized: Sequence[TokenizedRecord], tokens_per_microbatch: int) -> list[list[int]]:
    """Indices of the records for each micro-batch: filled by tokens, longest first.

    First-fit decreasing, so that a step that does not fit in memory fails on its first micro-batch. A record longer than the budget is
    alone in its micro-batch. A prefix that all records share counts once in each.
    """
    shared = common_prefix([t.opening for t in tokenized])
    sizes = [t.tokens - shared for t in tokenized]
    bins: list[list[int]] = []
    leaves = 1 << len(sizes).bit_length()
    room = [tokens_per_microbatch - shared] * (
        2 * leaves
    )  # a tree: free tokens of each bin, and above them the larger of two
    for index in sorted(range(len(sizes)), key=lambda i: -sizes[i]):
        size = sizes[index]
        node = 1 if size <= room[1] else leaves + len(bins)
        while node < leaves:
            node = 2 * node + (size > room[2 * node])
        if node - leaves == len(bins):
            bins.append([])
        bins[node - leaves].append(index)
        room[node] -= size
        while node := node // 2:
            room[node] = max(room[2 * node], room[2 * node + 1])
    return bins


def process_microbatches(
    tokenized: Sequence[TokenizedRecord], tokens_per_microbatch: int, processes: int, rank: int
) -> list[tuple[list[int], bool]]:
    """The micro-batches of one of several processes, and whether each is idle.

    Every process gets the same number, because all take part in each pass through a sharded model. Where there are too few, one is idle:
    it has the shortest record, and must count for nothing.
    """
    if processes == 1 or not tokenized:
        return [(part, False) for part in microbatches(tokenized, tokens_per_microbatch)]
    shared = common_prefix([t.opening for t in tokenized])
    load = lambda part: shared + sum(tokenized[i].tokens - shared for i in part)
    fair = -(-sum(t.tokens - shared for t in tokenized) // processes) + shared
    bins = microbatches(tokenized, min(tokens_per_microbatch, max(fair, max(t.tokens for t in tokenized))))
    shares: list[list[list[int]]] = [[] for _ in range(processes)]
    loads = [0] * processes
    for part in sorted(bins, key=load, reverse=True):
        owner = loads.index(min(loads))
        shares[owner].append(part)
        loads[owner] += load(part)
    shortest = min(range(len(tokenized)), key=lambda i: tokenized[i].tokens)
    own, most = shares[rank], max(map(len, shares))
    return [(part, False) for part in own] + [([shortest], True)] * (most - len(own))
