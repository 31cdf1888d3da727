"""One number for each response of many records: a reward model's score, or the log-probability under a language model."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np
import torch

from preftune.data.packing.batch import collate, microbatches
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.losses.advantages import moments
from preftune.models.policy import LanguageModel, RewardModel

Values = list[np.ndarray]
"""An [N] array for each record."""


@torch.no_grad()
def response_values(
    model: LanguageModel | RewardModel,
    tokenized: Sequence[TokenizedRecord],
    budget: int = 4096,
    on_done: Callable[[int], None] = lambda done: None,
) -> Values:
    """The scores of the responses by a reward model, or their summed log-probabilities by a language model.

    At most `budget` tokens go through the model at once. `on_done` gets the number of finished records.
    """
    model.eval()
    values: dict[int, np.ndarray] = {}
    for part in microbatches(tokenized, budget):
        batch = collate([tokenized[i] for i in part])
        near = batch.to(model.backbone.device)
        grid = (
            (model.score(near).cpu() if isinstance(model, RewardModel) else batch.per_response(model(near).cpu()))
            .double()
            .numpy()
        )
        values |= {index: grid[row, : len(tokenized[index].responses)] for row, index in enumerate(part)}
        on_done(len(values))
    return [values[i] for i in range(len(tokenized))]


@torch.no_grad()
def token_values(
    model: LanguageModel | RewardModel, tokenized: Sequence[TokenizedRecord], budget: int = 4096
) -> Values:
    """The log-probability of every token in the loss, or the score after it by a reward model.

    One [tokens] array for each record, its responses one after the other.
    """
    training = model.training
    model.eval()
    values: dict[int, np.ndarray] = {}
    for part in microbatches(tokenized, budget):
        batch = collate([tokenized[i] for i in part]).to(model.backbone.device)
        flat = (model.token_scores(batch) if isinstance(model, RewardModel) else model(batch)).cpu().double().numpy()
        ends = np.cumsum([tokenized[i].response_tokens for i in part])
        values.update(zip(part, np.split(flat, ends[:-1]), strict=True))
    model.train(training)
    return [values[i] for i in range(len(tokenized))]


def fit_normaliser(
    model: RewardModel, tokenized: Sequence[TokenizedRecord], which: str, *, budget: int = 4096, name: str = "records"
) -> None:
    """Shift and scale the model's scores: those of `which` responses (best, all or none) get mean 0 and standard deviation 1 (unbiased).

    Responses tied as best all count. A single score becomes 0 and is not scaled. `name` says what the records are.
    """
    if which == "none":
        return
    model.scoring = replace(model.scoring, mean=0.0, std=1.0)
    scores = response_values(model, tokenized, budget)
    if which == "best":
        ranks = [np.where(np.isnan(record.scores), -np.inf, record.scores) for record in tokenized]
        scores = [values[rank == rank.max()] for values, rank in zip(scores, ranks, strict=True)]
    mean, deviation = moments(torch.from_numpy(np.concatenate(scores)))
    fitted_on = f"{'all' if which == 'all' else 'the best'} responses of {len(tokenized)} {name}"
    model.scoring = replace(model.scoring, mean=mean.item(), std=deviation.item(), fitted_on=fitted_on)
