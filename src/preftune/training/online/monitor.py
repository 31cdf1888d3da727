"""Metrics of rollouts, and the alarm for reward hacking that they give (2307.04964)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from torch import Tensor

from preftune.config.online import AlarmConfig
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.language import listed, t
from preftune.losses.policy_gradient import explained_variance
from preftune.methods.advantages import RolloutTensors
from preftune.methods.online import OnlineSettings
from preftune.training.online.rollout import padded, written

Metrics = dict[str, float]
WEAK = 0.25
"""A penalty below this share of the scores' standard deviation changes hardly anything."""


def of_rollout(
    records: Sequence[TokenizedRecord], tensors: RolloutTensors, returns: Tensor | None, *, compare_sampler: bool
) -> Metrics:
    """All metrics of a rollout except times.

    Where the old log-probabilities are the sampler's, the first step measures the KL. With `compare_sampler` their difference from the
    policy's own is a metric.
    """
    metrics = scores_of(np.stack([record.scores for record in records]))
    parts = {name: np.stack([record.ratings[name] for record in records]) for name in records[0].ratings}
    metrics |= {
        f"score_{name}": float(np.nanmean(scores)) for name, scores in parts.items() if not np.isnan(scores).all()
    }
    if tensors.segment_ends.any() and tensors.scored.any():
        metrics["dense_reward"] = float(tensors.dense_rewards.sum(1)[tensors.scored.flatten()].mean())
    responses = [ids.tolist() for ids in written(records)]
    metrics |= lengths_of(
        [len(ids) for ids in responses], [finished for record in records for finished in record.finished]
    )
    measured = "old_logprobs" in records[0].token_values
    metrics |= distances(tensors.old_logprobs, tensors.reference_logprobs, tensors.mask, kl=measured)
    metrics["repetition"] = repetition(responses)
    if measured and compare_sampler:
        gaps = (tensors.old_logprobs - padded(records, "sampler_logprobs")).abs() * tensors.mask
        metrics["sampler_gap"] = float(gaps.sum() / tensors.mask.sum())
    if returns is not None and tensors.values is not None:
        metrics["explained_variance"] = float(explained_variance(tensors.values, returns, tensors.loss_mask))
    return metrics


def lengths_of(tokens: Sequence[int], finished: Sequence[bool]) -> Metrics:
    """Mean length of responses, its quantiles, and the share that was not cut off."""
    low, middle, high = np.quantile(tokens, [0.1, 0.5, 0.9])
    return {
        "response_tokens": float(np.mean(tokens)),
        "response_tokens_p10": float(low),
        "response_tokens_p50": float(middle),
        "response_tokens_p90": float(high),
        "finished": float(np.mean(finished)),
    }


def weak_penalty(settings: OnlineSettings, metrics: Mapping[str, float]) -> str:
    """A warning where responses that are cut off lose so little that the policy can learn answers without an end; else empty."""
    spread = metrics.get("score_std", 0.0)
    if settings.missing_eos != "subtract" or settings.missing_eos_penalty >= WEAK * spread:
        return ""
    text = (
        "A response that is cut off loses {penalty:g}, but scores vary by {spread:.2g}: the model may learn answers without an end. "
        "Raise method.missing_eos_penalty, or train the reward model with method.normalise=all."
    )
    return t(text, penalty=settings.missing_eos_penalty, spread=spread)


def warn_if_all_masked(settings: OnlineSettings, metrics: Mapping[str, float]) -> str:
    """Return a warning if every response of a rollout was truncated and masked out of the loss, otherwise an empty string."""
    if settings.missing_eos != "mask" or metrics.get("finished", 1.0) > 0:
        return ""
    return t(
        "All responses were cut off, and method.missing_eos=mask leaves them out of the loss: this rollout teaches nothing. "
        "Raise rollout.max_new_tokens, or set method.missing_eos=keep."
    )


def scores_of(scores: np.ndarray, name: str = "score") -> Metrics:
    """Mean, standard deviation and range of [G, N] scores, and the share of prompts whose responses all have the same score.

    NaN are responses that could not be scored: their share is `unscorable`, which is the only metric if no response has a score.
    """
    known = scores[~np.isnan(scores)]
    metrics = {"unscorable" if name == "score" else f"unscorable_{name}": 1 - len(known) / scores.size}
    if not len(known):
        return metrics
    metrics |= {
        name: float(known.mean()),
        f"{name}_std": float(known.std()),
        f"{name}_min": float(known.min()),
        f"{name}_max": float(known.max()),
    }
    if scores.shape[1] > 1:
        equal = [np.isnan(row).all() or np.nanmax(row) == np.nanmin(row) for row in scores]
        metrics[f"equal_{name}s"] = float(np.mean(equal))
    return metrics


def conversations(dialogues: Sequence[Mapping[str, Any]]) -> Metrics:
    """Mean number of turns and of tool calls in conversations, and the share of calls that failed."""
    if not dialogues:
        return {}
    calls, mean = sum(one["calls"] for one in dialogues), lambda values: float(np.mean(list(values)))
    metrics = {"turns": mean(len(one["turns"]) for one in dialogues), "tool_calls": calls / len(dialogues)}
    return metrics | ({"tool_failures": sum(one["failures"] for one in dialogues) / calls} if calls else {})


def agreement(scores: np.ndarray, gold: np.ndarray) -> Metrics:
    """Correlation of [G, N] scores with gold scores among the responses to a prompt, pooled over prompts; nothing if either is constant.

    Training raises the gold score only while this is positive: a policy gradient step on the score changes the expected gold score by the
    covariance of the two under the policy.
    """
    known = ~(np.isnan(scores) | np.isnan(gold))
    rows = [(s[k] - s[k].mean(), g[k] - g[k].mean()) for s, g, k in zip(scores, gold, known, strict=True) if k.any()]
    if not rows:
        return {}
    ours, theirs = (np.concatenate(part) for part in zip(*rows, strict=True))
    size = float(np.sqrt((ours**2).sum() * (theirs**2).sum()))
    return {"gold_agreement": float((ours * theirs).sum() / size)} if size > 0 else {}


def distances(logprobs: Tensor, reference: Tensor | None, mask: Tensor, *, kl: bool = True) -> Metrics:
    """Perplexities of the responses, and with `kl` their KL from the reference per token and per response, from [R, T] log-probabilities.

    `kl_token` and `kl_response` are mean log ratios (the k1 estimator), which can be negative; the k3 estimator can't.
    """
    count, each = mask.sum(), mask.sum(1) > 0
    mean = lambda values: float((values * mask).sum() / count)
    metrics = {"policy_perplexity": float(np.exp(-mean(logprobs)))}
    if reference is not None:
        metrics["reference_perplexity"] = float(np.exp(-mean(reference)))
    if reference is None or not kl:
        return metrics
    log_ratio = (logprobs - reference).clamp(-20, 20) * mask
    k3 = ((-log_ratio).expm1() + log_ratio) * mask
    return metrics | {
        "kl_token": mean(log_ratio),
        "kl_response": float(log_ratio.sum(1)[each].mean()),
        "kl_response_k3": float(k3.sum(1)[each].mean()),
    }


def repetition(ids: Sequence[Sequence[int]], n: int = 4) -> float:
    """Share of n-grams that occurred earlier in the same response."""
    total = repeated = 0
    for response in ids:
        grams = [tuple(response[i : i + n]) for i in range(len(response) - n + 1)]
        total, repeated = total + len(grams), repeated + len(grams) - len(set(grams))
    return repeated / total if total else 0.0


# --- alarm --------------------------------------------------------------------------------------------------------------------


def alarm(history: Sequence[Metrics], config: AlarmConfig) -> str | None:
    """What is wrong after the newest rollout, as a sentence; None if nothing is.

    The means of the newest `window` rollouts are compared with those of the first. A change of perplexity under the reference or of length,
    and a gold score that falls or disagrees, count only if the score rose. A KL above its limit always counts.
    """
    window = config.window
    if len(history) < 2 * window:
        return None
    first, last, series = (
        history[:window],
        history[-window:],
        lambda name: [row[name] for row in history if name in row],
    )
    reasons = []
    if config.kl is not None and (kl := _mean(last, "kl_response_k3")) is not None and kl > config.kl:
        reasons.append(t("KL to the reference is {kl:.3g} nats a response, above {most:g}", kl, config.kl))
    before, after = _mean(first, "score"), _mean(last, "score")
    if before is None or after is None or after <= before + _error(first, last, "score"):
        return listed(reasons, "; ") or None
    for key, change, factor in (
        ("reference_perplexity", "perplexity under the reference went from {old:.3g} to {new:.3g}", config.perplexity),
        ("response_tokens", "response length went from {old:.3g} to {new:.3g}", config.length),
    ):
        old, new = _mean(first, key), _mean(last, key)
        if old and new and not 1 / factor <= new / old <= factor:
            reasons.append(t(change, old, new))
    if fall := _fall(series("gold"), window):
        reasons.append(t("the gold score fell from {old:.3g} to {new:.3g}", *fall))
    if _negative(correlations := series("gold_agreement"), window):
        reasons.append(
            t(
                "score and gold score now disagree: their correlation per prompt is {n:.2g}",
                np.mean(correlations[-window:]),
            )
        )
    return (
        t("the score rose from {old:.3g} to {new:.3g}, but {reasons}", before, after, listed(reasons, "; "))
        if reasons
        else None
    )


def _mean(rows: Sequence[Metrics], key: str) -> float | None:
    known = [row[key] for row in rows if key in row]
    return float(np.mean(known)) if known else None


def _error(first: Sequence[Metrics], last: Sequence[Metrics], key: str) -> float:
    """Standard error of the difference of two means over rollouts."""
    known = lambda rows: [row[key] for row in rows if key in row]
    variance = lambda rows: float(np.var(known(rows))) / len(known(rows))
    return (variance(first) + variance(last)) ** 0.5


def _noise(values: Sequence[float]) -> float:
    """Standard deviation of one rollout's value, estimated from successive differences so that a trend doesn't count."""
    return float(np.sqrt(np.mean(np.diff(values) ** 2) / 2))


def _negative(values: Sequence[float], window: int) -> bool:
    """Whether the newest mean is below 0 by more than noise explains: the lowest of that many means, and one standard deviation more."""
    if len(values) < 2 * window:
        return False
    bound = (1 + np.sqrt(2 * np.log(len(values) / window))) * _noise(values) / np.sqrt(window)
    return bool(np.mean(values[-window:]) < -max(bound, 1e-9))


def _fall(values: Sequence[float], window: int) -> tuple[float, float] | None:
    """The best mean and the newest one, if the newest is lower by more than noise explains; longer windows see slower falls.

    If n values differ only by noise, their means over k values spread over about 2 sqrt(2 log(n / k)) standard deviations of such a mean.
    One more standard deviation is a fall.
    """
    count, k = len(values), window
    if count < 2 * window:
        return None
    while 2 * k <= count:
        means = np.convolve(values, np.ones(k) / k, "valid")
        best, newest = float(max(means)), float(means[-1])
        if best - newest > max((1 + 2 * np.sqrt(2 * np.log(count / k))) * _noise(values) / np.sqrt(k), 1e-9):
            return best, newest
        k *= 2
    return None
