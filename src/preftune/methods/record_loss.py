"""`RecordLoss`, a method's loss on a batch of records, and `Outputs`, the model outputs that it receives."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

from preftune.data.packing.reduction import Reduction
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example
from preftune.models.scoring import Scoring

if TYPE_CHECKING:
    from torch import Tensor

    from preftune.data.packing.batch import Batch
    from preftune.losses.metrics import Metrics

Formula: TypeAlias = "Callable[[Tensor, Tensor, Any], Tensor]"
"""Compared values of the chosen and the rejected response, and settings -> the loss of each pair."""
LossFunction: TypeAlias = "Callable[[Outputs, Batch, Any], tuple[Tensor, Metrics]]"
"""Model outputs, batch and settings -> loss and metrics."""


def always(settings: Any) -> bool:
    """Return True for all settings."""
    return True


def never(settings: Any) -> bool:
    """Return False for all settings."""
    return False


@dataclass(frozen=True, kw_only=True)
class RecordLoss:
    """A loss on a batch of records, and which parts of the records it uses."""

    function: LossFunction
    model: Literal["policy", "reward"] = "policy"
    select_responses: Callable[[TokenizedRecord, Any], TokenizedRecord | str] = lambda record, settings: record
    """Record and settings -> the record to train on, or the reason to skip it.

    The reason is a key of `REASONS` in `data/reasons.py`, or free text.
    """
    reduction: Reduction
    formula: Formula | None = None
    """For a method that compares pairs: the loss of a pair."""
    with_formula: Callable[[Formula], LossFunction] | None = None
    """For a method that compares pairs: builds `function` from another formula."""
    best_metric: tuple[str, Literal["min", "max"]] = ("loss", "min")
    """The evaluation metric that selects the best checkpoint, and whether lower or higher is better."""
    first_loss: Callable[[Sequence[TokenizedRecord], Any], float | None] = lambda records, options: None
    """The loss on these records while the policy is still equal to the reference, where it is known exactly."""
    scoring: Callable[[Any], Scoring] = lambda options: Scoring()
    """How a reward model's heads are combined into one score."""
    token_scores: bool = False
    """Whether the loss reads a reward model's score after each token in the loss, not after each response."""
    language_head: Callable[[Any], bool] = never
    """Whether a reward model also gives token log-probabilities."""
    survey: Survey | None = None
    """A statistic over the whole optimizer step that the loss needs."""
    min_prompts_per_step: int = 1
    """Smallest step for which the loss is defined."""
    advise: Callable[[Sequence[TokenizedRecord], Any], str | None] = lambda records, options: None
    """Advice to the user about the training records and settings, printed before the run."""
    check_records: Callable[[Sequence[Example], Any], None] = lambda examples, options: None
    """Raises UserError if a setting needs something that none of the training records has."""
    calibrate: Callable[[Sequence[Example], Any], Callable[[Example], Example]] | None = None
    """Training records -> a function that transforms every record, held-out ones too, before tokenisation."""
    every_turn: Callable[[Any], bool] = never
    """Whether all assistant turns of a conversation are trained on, not only the last."""

    def __call__(self, outputs: Outputs, batch: Batch, settings: Any) -> tuple[Tensor, Metrics]:
        """Compute the loss and metrics of a batch."""
        return self.function(outputs, batch, settings)


@dataclass(frozen=True)
class Outputs:
    """The model outputs for a batch. Fields that the method does not use are None."""

    token_logprobs: Tensor | None = None
    """[M] log-probability of each response token under the policy."""
    rewards: Tensor | None = None
    """[G, N] reward model's score of each response; [G, N, A] with several heads."""
    token_scores: Tensor | None = None
    """[M] reward model's score after each token in the loss."""
    reference_logprobs: Tensor | None = None
    """[G, N] log-probability of each response under the reference model, summed over its tokens."""
    progress: float = 0.0
    """Fraction of the run that is done."""
    survey: float | None = None
    """The result of the method's `Survey` over the whole optimizer step."""
    entropy: Tensor | None = None
    """[M] entropy (nats) of the policy's distribution for each token."""
    values: Tensor | None = None
    """[M] the critic's value before each token."""
    divergence: Tensor | None = None
    """[M] divergence between the policy's and the teacher's distribution at each token."""
    teacher_logprobs: Tensor | None = None
    """[M] log-probability of each token under the teacher."""
    coefficients: Mapping[str, float] | None = None
    """Coefficients that change during the run, by name."""


@dataclass(frozen=True)
class Survey:
    """A statistic over the whole optimizer step, computed without gradient before the loss: KTO's z0 or a threshold."""

    measure: Callable[[Outputs, Batch], Tensor]
    """Returns the [K, 2] measurements of one micro-batch."""
    result: Callable[[Tensor], float]
    """Computes the statistic from the rows of all micro-batches and processes; it is 0 if there are none."""
    records: Callable[[Sequence[TokenizedRecord]], Sequence[TokenizedRecord]] = lambda records: records
    """Records of the step -> the records to measure."""
    needed: Callable[[Any, float], bool] = lambda options, progress: True
    """Whether the loss reads the statistic with these settings, at this fraction of the run."""
