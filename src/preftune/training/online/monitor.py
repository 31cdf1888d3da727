"""Rollout metrics, and the reward hacking (overoptimization) alarm that is based on them (2307.04964)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from torch import Tensor

from preftune.config.online import AlarmConfig, OnlineConfig
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example
from preftune.judges.audit import VERIFIERS
from preftune.judges.behavior import detect_refusals
from preftune.judges.behavior.canned import mark_shared_references
from preftune.judges.behavior.profile import BEHAVIOR_TITLES, Behavior, profile_answers
from preftune.language import listed, t
from preftune.losses.policy_gradient import explained_variance
from preftune.methods.advantages import RolloutTensors
from preftune.methods.online import OnlineSettings
from preftune.methods.policy_gradient import METRIC_WEIGHTS, REFERENCE_WEIGHTS
from preftune.runs.metrics import estimate_response_kl
from preftune.training.online.rollout import build_token_mask, get_generated_tokens, pad_token_values

Metrics = dict[str, float]
WEAK_PENALTY_SHARE = 0.25
"""A penalty below this share of the scores' standard deviation has almost no effect."""
MAX_PROFILED_RESPONSES = 32
BEHAVIOR_METRICS: dict[Behavior, str] = {
    "refusals": "refusals",
    "loops": "looping_responses",
    "empty": "empty_responses",
    "canned": "canned_responses",
}
"""The name of the metric with each behavior's share of a rollout's responses."""


def compute_rollout_metrics(
    records: Sequence[TokenizedRecord], tensors: RolloutTensors, returns: Tensor | None, *, compare_sampler: bool
) -> Metrics:
    """Compute all metrics of a rollout except timings.

    Without old and reference log-probabilities, the KL is left to `compute_reference_metrics`. `compare_sampler` adds
    the mismatch between the sampler's and the policy's log-probabilities.
    """
    metrics = compute_score_metrics(np.stack([record.scores for record in records]))
    for name in records[0].ratings:
        scores = np.stack([record.ratings[name] for record in records])
        if not np.isnan(scores).all():
            metrics[f"score_{name}"] = float(np.nanmean(scores))
    if tensors.segment_ends.any() and tensors.scored.any():
        metrics["dense_reward"] = float(tensors.dense_rewards.sum(1)[tensors.scored.flatten()].mean())
    responses = [ids.tolist() for ids in get_generated_tokens(records)]
    finished = [is_finished for record in records for is_finished in record.finished]
    metrics |= compute_length_metrics([len(ids) for ids in responses], finished)
    measured = "old_logprobs" in records[0].token_values
    metrics |= compute_kl_metrics(tensors.old_logprobs, tensors.reference_logprobs, tensors.mask, kl=measured)
    metrics["repetition"] = compute_repetition_rate(responses)
    if measured and compare_sampler:
        gaps = (tensors.old_logprobs - pad_token_values(records, "sampler_logprobs")).abs() * tensors.mask
        metrics["sampler_gap"] = float(gaps.sum() / tensors.mask.sum())
    if returns is not None and tensors.values is not None:
        metrics["explained_variance"] = float(explained_variance(tensors.values, returns, tensors.loss_mask))
    return metrics


def compute_reference_metrics(records: Sequence[TokenizedRecord]) -> Metrics:
    """Compute the reference's perplexity from the responses that it read, and the KL once the policy read them too."""
    known = records[0].token_values
    if "reference_logprobs" not in known:
        return {}
    weights = _get_token_weights(records, REFERENCE_WEIGHTS)
    reference = pad_token_values(records, "reference_logprobs")
    logprobs = pad_token_values(records, "old_logprobs") if "old_logprobs" in known else None
    if logprobs is None or logprobs.isnan().any():
        metrics = compute_kl_metrics(reference, reference, weights, kl=False)
    else:
        metrics = compute_kl_metrics(logprobs, reference, weights)
    if REFERENCE_WEIGHTS in known and "sampler_logprobs" in known:
        # The sampler's log-probabilities cover all responses, so only the difference to them needs an estimate.
        sampler = pad_token_values(records, "sampler_logprobs")
        overall = sampler.sum() / build_token_mask(records).sum()
        difference = ((reference - sampler) * weights).sum() / weights.sum()
        metrics["reference_perplexity"] = float(np.exp(-float(overall + difference)))
    return {name: value for name, value in metrics.items() if name != "policy_perplexity"}


def compute_policy_perplexity(records: Sequence[TokenizedRecord]) -> Metrics:
    """Compute the policy's perplexity from the old log-probabilities of the responses that it read."""
    weights = _get_token_weights(records, METRIC_WEIGHTS)
    return compute_kl_metrics(pad_token_values(records, "old_logprobs"), None, weights)


def _get_token_weights(records: Sequence[TokenizedRecord], name: str) -> Tensor:
    if name in records[0].token_values:
        return pad_token_values(records, name)
    return build_token_mask(records)


def watches_behavior(config: OnlineConfig) -> bool:
    """Return whether an alarm needs `compute_behavior_metrics`."""
    alarms = config.alarms
    return alarms is not None and (alarms.refusals is not None or alarms.degeneration is not None)


def needs_refusal_embeddings(config: OnlineConfig) -> bool:
    """Return whether refusals are worth the embedding model. A verifier never rewards them, so there they are not."""
    return config.alarms is not None and config.alarms.refusals is not None and config.judge.use not in VERIFIERS


def compute_behavior_metrics(examples: Sequence[Example], config: OnlineConfig) -> Metrics:
    """Return the shares of the responses that refuse, loop, are empty or are canned, from an evenly spaced sample."""
    pairs = [(example, response) for example in examples for response in example.responses]
    spaced = np.linspace(0, len(pairs) - 1, min(len(pairs), MAX_PROFILED_RESPONSES)).round().astype(int)
    owners, responses = zip(*(pairs[index] for index in spaced), strict=True)
    refusals = detect_refusals([response.text for response in responses], embeddings=needs_refusal_embeddings(config))
    checkable = mark_shared_references(owners)
    questions = [example.question for example in owners]
    profile = profile_answers(
        responses, [example.id for example in owners], questions=questions, refusals=refusals, checkable=checkable
    )
    return {name: profile.rates[behavior] for behavior, name in BEHAVIOR_METRICS.items()}


def compute_length_metrics(tokens: Sequence[int], finished: Sequence[bool]) -> Metrics:
    """Return the mean and quantiles of the response length, and the share of responses that are not truncated."""
    low, middle, high = np.quantile(tokens, [0.1, 0.5, 0.9])
    return {
        "response_tokens": float(np.mean(tokens)),
        "response_tokens_p10": float(low),
        "response_tokens_p50": float(middle),
        "response_tokens_p90": float(high),
        "finished": float(np.mean(finished)),
    }


def warn_if_penalty_weak(settings: OnlineSettings, metrics: Mapping[str, float]) -> str:
    """Return a warning if the truncation penalty is too small to discourage endless responses, else an empty string."""
    spread = metrics.get("score_std", 0.0)
    if settings.missing_eos != "subtract" or settings.missing_eos_penalty >= WEAK_PENALTY_SHARE * spread:
        return ""
    text = (
        "A response that is cut off loses {penalty:g}, but scores vary by {spread:.2g}: "
        "the model may learn answers without an end. "
        "Raise method.missing_eos_penalty, or train the reward model with method.normalise=all."
    )
    return t(text, penalty=settings.missing_eos_penalty, spread=spread)


def warn_if_all_masked(settings: OnlineSettings, metrics: Mapping[str, float]) -> str:
    """Return a warning if all responses of a rollout are truncated and masked from the loss, else an empty string."""
    if settings.missing_eos != "mask" or metrics.get("finished", 1.0) > 0:
        return ""
    return t(
        "All responses were cut off, and method.missing_eos=mask leaves them out of the loss: "
        "this rollout teaches nothing. Raise rollout.max_new_tokens, or set method.missing_eos=keep."
    )


def compute_score_metrics(scores: np.ndarray, name: str = "score") -> Metrics:
    """Return mean, standard deviation and range of [G, N] scores, and the share of groups whose scores are all equal.

    NaN marks a response that could not be scored. Their share is `unscorable`, the only metric if all are NaN.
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


def compute_conversation_metrics(dialogues: Sequence[Mapping[str, Any]]) -> Metrics:
    """Return the mean number of turns and tool calls per conversation, and the share of calls that failed."""
    if not dialogues:
        return {}
    calls = sum(dialogue["calls"] for dialogue in dialogues)
    turns = [len(dialogue["turns"]) for dialogue in dialogues]
    metrics = {"turns": float(np.mean(turns)), "tool_calls": calls / len(dialogues)}
    if calls:
        metrics["tool_failures"] = sum(dialogue["failures"] for dialogue in dialogues) / calls
    return metrics


def compute_gold_correlation(scores: np.ndarray, gold: np.ndarray) -> Metrics:
    """Return the pooled within-prompt correlation of [G, N] scores with gold scores; empty if either is constant.

    Training raises the gold score only while this is positive: a policy gradient step on the score changes the expected
    gold score by the covariance of the two under the policy.
    """
    known = ~(np.isnan(scores) | np.isnan(gold))
    rows = [(s[k] - s[k].mean(), g[k] - g[k].mean()) for s, g, k in zip(scores, gold, known, strict=True) if k.any()]
    if not rows:
        return {}
    centred, centred_gold = (np.concatenate(part) for part in zip(*rows, strict=True))
    norm = float(np.sqrt((centred**2).sum() * (centred_gold**2).sum()))
    if norm > 0:
        return {"gold_agreement": float((centred * centred_gold).sum() / norm)}
    return {}


def compute_kl_metrics(logprobs: Tensor, reference: Tensor | None, mask: Tensor, *, kl: bool = True) -> Metrics:
    """Compute perplexities from [R, T] log-probabilities, and with `kl` the KL divergence from the reference.

    `kl_token` and `kl_response` are mean log ratios (the k1 estimator), which can be negative. The k3 estimator cannot.
    For a sample of the responses, `mask` holds their weights.
    """
    count = mask.sum()
    responses = mask.amax(1).sum()

    def mean(values: Tensor) -> float:
        return float((values * mask).sum() / count)

    metrics = {"policy_perplexity": float(np.exp(-mean(logprobs)))}
    if reference is not None:
        metrics["reference_perplexity"] = float(np.exp(-mean(reference)))
    if reference is None or not kl:
        return metrics
    log_ratio = (logprobs - reference).clamp(-20, 20)
    k3 = (-log_ratio).expm1() + log_ratio
    return metrics | {
        "kl_token": mean(log_ratio),
        "kl_response": float((log_ratio * mask).sum() / responses),
        "kl_response_k3": float((k3 * mask).sum() / responses),
    }


def compute_repetition_rate(ids: Sequence[Sequence[int]], n: int = 4) -> float:
    """Return the share of n-grams that occurred earlier in the same response."""
    total = repeated = 0
    for response in ids:
        grams = [tuple(response[i : i + n]) for i in range(len(response) - n + 1)]
        total += len(grams)
        repeated += len(grams) - len(set(grams))
    return repeated / total if total else 0.0


# --- alarm ---


def detect_reward_hacking(history: Sequence[Metrics], config: AlarmConfig) -> str | None:
    """Return a sentence that describes signs of reward hacking after the latest rollout, or None if there are none.

    The means of the latest `window` rollouts are compared with those of the first. A change in reference perplexity or
    in length, more refusals or degenerate responses, and a gold score that falls or disagrees, count only if the score
    rose. A KL above its limit always counts.
    """
    window = config.window
    if len(history) < 2 * window:
        return None
    first = history[:window]
    last = history[-window:]
    reasons = []
    kl = estimate_response_kl({key: _mean(last, key) for key in ("kl_response", "kl_response_k3")})
    if config.kl is not None and kl is not None and kl > config.kl:
        reasons.append(t("KL to the reference is {kl:.3g} nats a response, above {most:g}", kl, config.kl))
    before = _mean(first, "score")
    after = _mean(last, "score")
    if before is None or after is None or after <= before + _standard_error(first, last, "score"):
        return listed(reasons, "; ") or None
    for key, change, factor in (
        ("reference_perplexity", "perplexity under the reference went from {old:.3g} to {new:.3g}", config.perplexity),
        ("response_tokens", "response length went from {old:.3g} to {new:.3g}", config.length),
    ):
        old = _mean(first, key)
        new = _mean(last, key)
        if old and new and not 1 / factor <= new / old <= factor:
            reasons.append(t(change, old, new))
    reasons += _describe_rising_behaviors(first, last, config)
    if fall := _find_significant_drop(_series(history, "gold"), window):
        reasons.append(t("the gold score fell from {old:.3g} to {new:.3g}", *fall))
    correlations = _series(history, "gold_agreement")
    if _is_significantly_negative(correlations, window):
        correlation = np.mean(correlations[-window:])
        reasons.append(t("score and gold score now disagree: their correlation per prompt is {n:.2g}", correlation))
    if not reasons:
        return None
    return t("the score rose from {old:.3g} to {new:.3g}, but {reasons}", before, after, listed(reasons, "; "))


def _describe_rising_behaviors(first: Sequence[Metrics], last: Sequence[Metrics], config: AlarmConfig) -> list[str]:
    """Describe each behavior whose share rose by its limit, and by more than it varies between rollouts."""
    reasons = []
    for behavior, key in BEHAVIOR_METRICS.items():
        limit = config.refusals if behavior == "refusals" else config.degeneration
        old = _mean(first, key)
        new = _mean(last, key)
        if limit is None or old is None or new is None:
            continue
        if new - old >= max(limit, 2 * _standard_error(first, last, key)):
            text = "{behavior:a} went from {old:.0%} to {new:.0%} of the responses"
            reasons.append(t(text, BEHAVIOR_TITLES[behavior], old, new))
    return reasons


def _series(rows: Sequence[Metrics], key: str) -> list[float]:
    return [row[key] for row in rows if key in row]


def _mean(rows: Sequence[Metrics], key: str) -> float | None:
    values = _series(rows, key)
    return float(np.mean(values)) if values else None


def _standard_error(first: Sequence[Metrics], last: Sequence[Metrics], key: str) -> float:
    """Return the standard error of the difference of two means over rollouts."""

    def variance_of_mean(rows: Sequence[Metrics]) -> float:
        values = _series(rows, key)
        return float(np.var(values)) / len(values)

    return (variance_of_mean(first) + variance_of_mean(last)) ** 0.5


def _estimate_noise(values: Sequence[float]) -> float:
    """Estimate the standard deviation of one rollout's value from successive differences, which ignores a trend."""
    return float(np.sqrt(np.mean(np.diff(values) ** 2) / 2))


def _is_significantly_negative(values: Sequence[float], window: int) -> bool:
    """Return whether the latest mean is negative beyond noise: the lowest of that many means, minus one deviation."""
    if len(values) < 2 * window:
        return False
    bound = (1 + np.sqrt(2 * np.log(len(values) / window))) * _estimate_noise(values) / np.sqrt(window)
    return bool(np.mean(values[-window:]) < -max(bound, 1e-9))


def _find_significant_drop(values: Sequence[float], window: int) -> tuple[float, float] | None:
    """Return the best and the latest mean if the latest is lower than noise explains.

    If n values differ only by noise, their means over k values spread over about 2 sqrt(2 log(n / k)) standard
    deviations of such a mean. One more standard deviation counts as a drop. Longer windows catch slower drops.
    """
    count = len(values)
    k = window
    if count < 2 * window:
        return None
    while 2 * k <= count:
        means = np.convolve(values, np.ones(k) / k, "valid")
        best = float(max(means))
        newest = float(means[-1])
        threshold = (1 + 2 * np.sqrt(2 * np.log(count / k))) * _estimate_noise(values) / np.sqrt(k)
        if best - newest > max(threshold, 1e-9):
            return best, newest
        k *= 2
    return None
