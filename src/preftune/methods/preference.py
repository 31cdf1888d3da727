"""Methods that train a policy on pairs of responses without a reward model: DPO and its family."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, TypeAlias

from pydantic import Field, model_validator

from preftune import losses
from preftune.config.file import refuse
from preftune.data.packing.reduction import by_prompt
from preftune.methods.method import KL_PENALTY_HELP, Beta, Method
from preftune.methods.record_loss import Formula, Outputs, RecordLoss
from preftune.methods.responses import PairOptions, keep_preferred

if TYPE_CHECKING:
    from torch import Tensor

    from preftune.data.packing.batch import Batch
    from preftune.losses.metrics import Metrics

SFTWeight = Annotated[
    float, Field(ge=0.0, description="weight of an added SFT loss on the best response (mean over its tokens)")
]


class ReferenceOptions(PairOptions):
    """Settings of all pairwise methods with a reference model."""

    reference_free: bool = Field(False, description="use no reference model: its log-probabilities are taken as 0")
    sft_weight: SFTWeight = 0.0


class DPOOptions(ReferenceOptions):
    """Direct preference optimisation."""

    beta: Beta = 0.1
    f_divergence: Literal["reverse_kl", "forward_kl", "js", "alpha"] = Field(
        "reverse_kl", description="divergence from the reference (f-DPO, arXiv 2309.16240); reverse_kl is plain DPO"
    )
    alpha: float | None = Field(
        None,
        gt=0.0,
        lt=1.0,
        description="for `f_divergence: alpha`: near 0 it is reverse_kl, near 1 forward_kl; null is 0.5",
    )

    @model_validator(mode="after")
    def _consistent(self) -> DPOOptions:
        why = "`alpha` has no effect without `f_divergence: alpha`"
        refuse(self.alpha is not None and self.f_divergence != "alpha", "method.alpha", why)
        why = "`f_divergence` has no effect with `reference_free`: there is no reference"
        refuse(self.reference_free and self.f_divergence != "reverse_kl", "method.f_divergence", why)
        return self


class NoisyDPOOptions(DPOOptions):
    """DPO for noisy labels."""

    epsilon: float = Field(0.1, gt=0.0, lt=0.5, description="share of the preferences that are wrong")


class PerResponseOptions(PairOptions):
    """Settings of methods that train the log-ratio of each response, not only the difference of a pair."""

    reference_free: ClassVar[bool] = False
    sft_weight: SFTWeight = 0.0


class DPOPOptions(PerResponseOptions):
    """DPO-Positive."""

    beta: Beta = 0.1
    penalty: float = Field(
        50.0, ge=0.0, description="how much it costs if the preferred response becomes less likely; lambda in the paper"
    )


class NCAOptions(PerResponseOptions):
    """Noise contrastive alignment."""

    beta: Beta = 0.1


class SPPOOptions(PerResponseOptions):
    """Self-play preference optimisation."""

    beta: float = Field(
        0.1, gt=0.0, description="strength of the KL penalty: both log-ratios are trained towards 1 / (2 beta) from 0"
    )


class IPOOptions(ReferenceOptions):
    """Identity preference optimisation."""

    beta: float = Field(
        0.1,
        gt=0.0,
        description="strength of the KL penalty: the difference of log-ratios is trained towards 1 / (2 beta)",
    )


class LengthNormalisedOptions(ReferenceOptions):
    """Length-normalised DPO."""

    beta: float = Field(
        5.0,
        gt=0.0,
        description=f"{KL_PENALTY_HELP}. It multiplies means over tokens, so it is larger than in plain DPO",
    )


class RSOOptions(ReferenceOptions):
    """Losses of statistical rejection sampling optimisation."""

    gamma: float = Field(0.05, gt=0.0, description="factor of the difference of log-ratios, called beta in DPO")

    @property
    def beta(self) -> float:
        """DPO's name for `gamma`."""
        return self.gamma


class ReferenceFreeOptions(PairOptions):
    """Settings of all pairwise methods without a reference model."""

    reference_free: ClassVar[bool] = True


class SLiCOptions(ReferenceFreeOptions):
    """Sequence likelihood calibration."""

    beta: float = Field(
        1.0, gt=0.0, description="the better response should have a log-probability that is higher by 1 / beta"
    )
    sft_weight: SFTWeight = 0.5


class CPOOptions(ReferenceFreeOptions):
    """Contrastive preference optimisation."""

    beta: float = Field(0.1, gt=0.0, description="factor of the difference of log-probabilities")
    sft_weight: SFTWeight = 1.0


class SimPOOptions(ReferenceFreeOptions):
    """Simple preference optimisation."""

    beta: float = Field(2.0, gt=0.0, description="factor of the difference of mean log-probabilities")
    gamma_ratio: float = Field(
        0.5, ge=0.0, description="margin between the mean log-probabilities: gamma / beta in the paper"
    )
    sft_weight: SFTWeight = 0.0


class ORPOOptions(ReferenceFreeOptions):
    """Odds ratio preference optimisation."""

    beta: ClassVar[float] = 1.0
    sft_weight: ClassVar[float] = 1.0
    weight: float = Field(
        0.1, gt=0.0, description="weight of the odds ratio loss next to the SFT loss on the best response"
    )


# ---------------------------------------------------------------- what is compared of a pair

ResponseValueFunction: TypeAlias = "Callable[[Outputs, Batch, Any], Tensor]"
"""Model outputs, batch and settings -> the [G, N] values of the responses that a pair loss compares."""


def _response_logprobs(out: Outputs, batch: Batch, options: Any) -> Tensor:
    """Return log π(y|x)."""
    assert out.token_logprobs is not None
    return batch.per_response(out.token_logprobs)


def _response_log_ratios(out: Outputs, batch: Batch, options: ReferenceOptions) -> Tensor:
    """Return log π(y|x)/π_ref(y|x)."""
    if options.reference_free:
        return _response_logprobs(out, batch, options)
    assert out.reference_logprobs is not None
    return _response_logprobs(out, batch, options) - out.reference_logprobs


def _f_dpo_log_ratios(out: Outputs, batch: Batch, options: DPOOptions) -> Tensor:
    """Return log π(y|x)/π_ref(y|x), or its f-DPO replacement for a divergence other than the reverse KL."""
    return losses.dpo.divergence(_response_log_ratios(out, batch, options), options.f_divergence, options.alpha or 0.5)


def _normalise_by_length(values: ResponseValueFunction) -> ResponseValueFunction:
    """Wrap `values` to divide by the response's length in tokens."""

    def length_normalised(out: Outputs, batch: Batch, options: Any) -> Tensor:
        return values(out, batch, options) / batch.length.clamp(min=1)

    return length_normalised


def _response_log_odds(out: Outputs, batch: Batch, options: Any) -> Tensor:
    return losses.dpo.log_odds(_normalise_by_length(_response_logprobs)(out, batch, options))


# ---------------------------------------------------------------- the loss of a pair


def _sigmoid_pair_loss(chosen: Tensor, rejected: Tensor, options: Any) -> Tensor:
    return losses.dpo.dpo(chosen, rejected, options.beta)


def _hinge_pair_loss(chosen: Tensor, rejected: Tensor, options: Any) -> Tensor:
    return losses.dpo.hinge(chosen, rejected, options.beta)


def _ipo_pair_loss(chosen: Tensor, rejected: Tensor, options: IPOOptions) -> Tensor:
    return losses.dpo.ipo(chosen, rejected, options.beta)


# ---------------------------------------------------------------- the loss of a batch


def _preference_loss(
    compared: ResponseValueFunction, formula: Formula, out: Outputs, batch: Batch, options: Any
) -> tuple[Tensor, Metrics]:
    """Compute the mean of `formula(chosen, rejected, options)` over each prompt's pairs, plus the optional SFT loss.

    `chosen` and `rejected` are the `compared` values of the two responses; the SFT loss is on the best response. In the
    metrics, a response's reward is `beta` times its compared value.
    """
    pairwise = losses.pairwise
    values = compared(out, batch, options)
    logp = _response_logprobs(out, batch, options)
    pair_losses = formula(values.unsqueeze(2), values.unsqueeze(1), options)  # [G, N, N]: response i chosen, j rejected
    loss = (pairwise.mean_over_pairs(pair_losses, batch.preference) * batch.prompt_weight).sum()
    metrics = pairwise.pair_metrics(options.beta * values, batch.preference)
    metrics |= pairwise.logp_metrics(logp, batch.preference)
    if not options.sft_weight:
        return loss, metrics
    mean_logp = logp / batch.length.clamp(min=1)
    nll, sft_metrics = losses.single.best_response_likelihood(mean_logp, batch.best, batch.prompt_weight)
    return loss + options.sft_weight * nll, metrics | sft_metrics


def _expected_initial_loss(formula: Formula, records: Any, options: Any) -> float | None:
    """Return the loss while the policy equals the reference and all log-ratios are 0; None if it is not known."""
    import torch

    if options.reference_free or options.sft_weight:
        return None
    zero = torch.zeros((), dtype=torch.float64)
    return formula(zero, zero, options).item()


def _make_preference_method(compared: ResponseValueFunction, formula: Formula, **fields: Any) -> Method:
    """Create a method with this pair loss."""
    shared: dict[str, Any] = {
        "needs": "two or more responses with ranks, scores or comparisons",
        "reference": lambda options: not options.reference_free,
        "defaults": {"lr": 1e-6},
    }
    loss = RecordLoss(
        function=partial(_preference_loss, compared, formula),
        formula=formula,
        with_formula=lambda custom: partial(_preference_loss, compared, custom),
        select_responses=keep_preferred,
        reduction=by_prompt,
        first_loss=partial(_expected_initial_loss, formula),
        best_metric=("accuracy", "max"),
    )
    return Method(loss=loss, **{**shared, **fields})


ROWS = (
    _make_preference_method(
        _f_dpo_log_ratios,
        _sigmoid_pair_loss,
        name="dpo",
        title="Direct preference optimisation",
        paper="2305.18290",
        summary="train the policy directly on pairs, relative to a frozen reference model; no reward model",
        when=(
            "The usual first choice for pairs. Start from a model fine-tuned on the chosen responses, and watch "
            "`logp_chosen`."
        ),
        options=DPOOptions,
        aliases=("sigmoid", "rpo", "f_dpo", "fdpo"),
    ),
    _make_preference_method(
        _f_dpo_log_ratios,
        _hinge_pair_loss,
        name="dpo_hinge",
        title="DPO with a hinge loss",
        paper="2309.06657",
        summary="DPO with a hinge loss: a pair with a large enough margin has no gradient",
        when="Use it when DPO keeps increasing the margin of pairs that are already right.",
        options=DPOOptions,
        aliases=("hinge",),
    ),
    _make_preference_method(
        _normalise_by_length(_response_log_ratios),
        _ipo_pair_loss,
        name="ipo",
        title="Identity preference optimisation, mean log-ratios",
        paper="2310.12036",
        summary="train the margin of a pair towards a fixed target instead of increasing it without end",
        when=(
            "Use it when DPO overfits: with few pairs, or annotators who always agree. It uses means over tokens, "
            "whatever the length."
        ),
        options=IPOOptions,
    ),
    _make_preference_method(
        _response_log_ratios,
        _ipo_pair_loss,
        name="ipo_sum",
        title="Identity preference optimisation, summed log-ratios",
        paper="2310.12036",
        summary="IPO with sums over tokens, as in the paper's formula",
        when=(
            "Use it to reproduce the paper. Short and long responses have the same target, so `ipo` is usually better."
        ),
        options=IPOOptions,
        aliases=("ipo_paper",),
    ),
    _make_preference_method(
        _response_log_ratios,
        lambda chosen, rejected, options: losses.dpo.dpop(chosen, rejected, options.beta, options.penalty),
        name="dpop",
        title="DPO-Positive",
        paper="2402.13228",
        summary="DPO that does not make the preferred response less likely",
        when=(
            "Use it when `logp_chosen` falls during DPO: with pairs that differ in a few words, such as corrected "
            "solutions."
        ),
        options=DPOPOptions,
        aliases=("dpo_positive", "smaug"),
    ),
    _make_preference_method(
        _response_log_ratios,
        lambda chosen, rejected, options: losses.dpo.nca(chosen, rejected, options.beta),
        name="nca",
        title="Noise contrastive alignment",
        paper="2402.05369",
        summary="train each response's own likelihood up or down, not only the difference of a pair",
        when="Use it when DPO makes both responses of a pair less likely. For rankings with scores use `dpo_listwise`.",
        options=NCAOptions,
        aliases=("nca_pair", "infonca"),
    ),
    _make_preference_method(
        _response_log_ratios,
        lambda chosen, rejected, options: losses.dpo.sppo(chosen, rejected, options.beta),
        name="sppo",
        title="Self-play preference optimisation, hard labels",
        paper="2405.00675",
        summary="train the preferred response towards a fixed gain, and the other one towards the same loss",
        when=(
            "Use it on pairs of the model's own responses, in rounds: `rso` makes and judges them. It is TRL's "
            "`sppo_hard`."
        ),
        options=SPPOOptions,
        aliases=("sppo_hard", "self_play"),
    ),
    _make_preference_method(
        _f_dpo_log_ratios,
        lambda chosen, rejected, options: losses.dpo.cdpo(chosen, rejected, options.beta, options.epsilon),
        name="cdpo",
        title="Conservative DPO (smoothed labels)",
        paper="https://ericmitchell.ai/cdpo.pdf",
        summary="DPO with label smoothing: a share of the preferences is taken to be wrong, which limits the margin",
        when="Use it with noisy labels. If each comparison has a probability of its own, use `dpo`, which reads it.",
        options=NoisyDPOOptions,
        aliases=("label_smoothing", "dpo_conservative", "conservative_dpo"),
    ),
    _make_preference_method(
        _f_dpo_log_ratios,
        lambda chosen, rejected, options: losses.dpo.robust_dpo(chosen, rejected, options.beta, options.epsilon),
        name="dpo_robust",
        title="Robust DPO",
        paper="2403.00409",
        summary="DPO corrected for randomly flipped labels: on average its loss is that of the correct labels",
        when=(
            "Use it when labels are flipped at random at a known rate. The loss has no lower limit: watch held-out "
            "accuracy."
        ),
        options=NoisyDPOOptions,
        aliases=("robust", "rdpo", "robust_dpo"),
    ),
    _make_preference_method(
        _normalise_by_length(_response_log_ratios),
        _sigmoid_pair_loss,
        name="dpo_len",
        title="Length-normalised DPO, TRL's sigmoid_norm",
        paper="2411.15124",
        summary="DPO with means over tokens instead of sums",
        when=(
            "Use it when DPO makes responses longer. The end-of-turn token has less weight, so check that responses "
            "still end."
        ),
        options=LengthNormalisedOptions,
        defaults={"lr": 5e-7},
        aliases=("sigmoid_norm", "sigmoid_len", "ln_dpo", "dpo_norm"),
    ),
    _make_preference_method(
        _response_log_ratios,
        lambda chosen, rejected, options: losses.dpo.dpo(chosen, rejected, options.gamma),
        name="rso_sigmoid_norm",
        title="RSO's sigmoid-norm loss",
        paper="2309.06657",
        summary="DPO's loss with RSO's names and defaults",
        when="Use it for pairs made from the policy's own samples by rejection sampling. For other pairs use `dpo`.",
        options=RSOOptions,
        aliases=("sigmoid_norm", "rso", "rso_sigmoid"),
    ),
    _make_preference_method(
        _response_log_ratios,
        lambda chosen, rejected, options: losses.dpo.hinge(chosen, rejected, options.gamma),
        name="rso_hinge_norm",
        title="RSO's hinge-norm loss",
        paper="2309.06657",
        summary="the hinge loss of `dpo_hinge` with RSO's names and defaults",
        when="Use it like `rso_sigmoid_norm`, if pairs with a large enough margin should have no gradient.",
        options=RSOOptions,
        aliases=("hinge_norm", "rso_hinge"),
    ),
    _make_preference_method(
        _response_logprobs,
        _hinge_pair_loss,
        name="slic",
        title="Sequence likelihood calibration",
        paper="2305.10425",
        summary="hinge loss on the log-probabilities of a pair, plus SFT on the best response; no reference model",
        when=(
            "Use it when there is no memory for a reference model. Lengths are not normalised, so it favours short "
            "responses."
        ),
        options=SLiCOptions,
        aliases=("hinge_noref", "slic_hf"),
    ),
    _make_preference_method(
        _response_logprobs,
        _sigmoid_pair_loss,
        name="cpo",
        title="Contrastive preference optimisation",
        paper="2401.08417",
        summary="DPO without a reference model, plus SFT on the best response",
        when=(
            "Use it when there is no memory for a reference model and the chosen responses are good enough to copy, as "
            "in translation."
        ),
        options=CPOOptions,
    ),
    _make_preference_method(
        _normalise_by_length(_response_logprobs),
        lambda chosen, rejected, options: losses.dpo.simpo(
            chosen, rejected, options.beta, options.gamma_ratio * options.beta
        ),
        name="simpo",
        title="Simple preference optimisation",
        paper="2405.14734",
        summary="train mean log-probabilities of a pair apart by a margin; no reference model",
        when="Use it when responses differ in length. Use a low `lr`: nothing keeps the policy near its start.",
        options=SimPOOptions,
    ),
    _make_preference_method(
        _response_log_odds,
        lambda chosen, rejected, options: options.weight * losses.dpo.orpo(chosen, rejected),
        name="orpo",
        title="Odds ratio preference optimisation",
        paper="2403.07691",
        summary="SFT on the best response and a preference loss in one stage; no reference model",
        when="Use it for a base model, instead of SFT followed by DPO. Not for a model that is already fine-tuned.",
        options=ORPOOptions,
        defaults={"lr": 8e-6},
    ),
)
