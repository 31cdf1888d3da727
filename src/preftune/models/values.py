"""Batched inference over many records: reward model scores or log-probabilities, per response or per token."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np
import torch

from preftune.data.packing.batch import collate, plan_microbatches
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.losses.advantages import moments
from preftune.models.policy import LanguageModel, RewardModel

Values = list[np.ndarray]
"""An [N] array for each record."""


@torch.no_grad()
def compute_response_values(
    model: LanguageModel | RewardModel,
    tokenized: Sequence[TokenizedRecord],
    budget: int = 4096,
    on_done: Callable[[int], None] = lambda done: None,
) -> Values:
    """Compute each response's score under a reward model, or its summed log-probability under a language model.

    At most `budget` tokens go through the model at once. `on_done` is called with the number of finished records.
    """
    model.eval()
    values: dict[int, np.ndarray] = {}
    for part in plan_microbatches(tokenized, budget):
        batch = collate([tokenized[i] for i in part])
        device_batch = batch.to(model.backbone.device)
        if isinstance(model, RewardModel):
            per_response = model.score(device_batch).cpu()
        else:
            per_response = batch.per_response(model(device_batch).cpu())
        grid = per_response.double().numpy()
        values |= {index: grid[row, : len(tokenized[index].responses)] for row, index in enumerate(part)}
        on_done(len(values))
    return [values[i] for i in range(len(tokenized))]


@torch.no_grad()
def compute_token_values(
    model: LanguageModel | RewardModel, tokenized: Sequence[TokenizedRecord], budget: int = 4096
) -> Values:
    """Compute the log-probability of every token in the loss, or a reward model's score after it.

    Returns one [tokens] array for each record, with its responses concatenated.
    """
    was_training = model.training
    model.eval()
    values: dict[int, np.ndarray] = {}
    for part in plan_microbatches(tokenized, budget):
        batch = collate([tokenized[i] for i in part]).to(model.backbone.device)
        if isinstance(model, RewardModel):
            per_token = model.token_scores(batch)
        else:
            per_token = model(batch)
        flat = per_token.cpu().double().numpy()
        ends = np.cumsum([tokenized[i].response_tokens for i in part])
        values.update(zip(part, np.split(flat, ends[:-1]), strict=True))
    model.train(was_training)
    return [values[i] for i in range(len(tokenized))]


def fit_normaliser(
    model: RewardModel, tokenized: Sequence[TokenizedRecord], which: str, *, budget: int = 4096, name: str = "records"
) -> None:
    """Fit the model's score normalisation, so that `which` responses get mean 0 and (unbiased) standard deviation 1.

    `which` is best, all or none. Responses tied for best all count. A single score becomes 0 and is not scaled. `name`
    describes the records.
    """
    if which == "none":
        return
    model.scoring = replace(model.scoring, mean=0.0, std=1.0)
    scores = compute_response_values(model, tokenized, budget)
    if which == "best":
        ranks = [np.where(np.isnan(record.scores), -np.inf, record.scores) for record in tokenized]
        scores = [values[rank == rank.max()] for values, rank in zip(scores, ranks, strict=True)]
    mean, deviation = moments(torch.from_numpy(np.concatenate(scores)))
    subset = "all" if which == "all" else "the best"
    fitted_on = f"{subset} responses of {len(tokenized)} {name}"
    model.scoring = replace(model.scoring, mean=mean.item(), std=deviation.item(), fitted_on=fitted_on)
