"""The law of over-optimisation: its worked numbers, noise-free data, a run's metrics and scored samples."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from scipy.stats import t

from preftune.cli.main import run
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.experiments.overoptimisation.curves import (
    GoldCurve,
    build_best_of_n_curve,
    build_curve_from_run,
    build_regressors,
    compute_peak,
    describe_curve,
    fit_scaling_law,
)


@pytest.mark.parametrize(("form", "top", "gain"), [("rl", 10.312259, 3.093678), ("best_of_n", 1.666667, 0.833333)])
def test_noise_free_data_recover_the_law(form: str, top: float, gain: float) -> None:
    """The scaling laws of Gao et al. (arXiv 2210.10760) with alpha = 1 and beta = .3."""
    distance = np.linspace(0.4, 12, 20)
    gold = build_regressors(distance, form) @ [1.0, 0.3]
    found = fit_scaling_law(GoldCurve(form, distance, distance, gold, np.arange(20.0)))
    assert (found.a, found.b) == (pytest.approx(1), pytest.approx(0.3))
    assert (found.peak, found.gain) == (pytest.approx(top, rel=1e-5), pytest.approx(gain, rel=1e-5))
    assert found.low == pytest.approx(found.high) == pytest.approx(found.peak)
    assert np.isnan(compute_peak(1.0, -0.1, form)[0]), "without a fall there is no peak"


def test_a_run_is_read_from_its_metrics_and_the_best_step_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rows = [{"step": 0, "kind": "train", "score": 2.0, "gold": 1.0, "kl_response_k3": 0.0}]
    for step in range(1, 13):
        d = step / 2
        rows.append(
            {
                "step": step,
                "kind": "train",
                "score": 2 + d,
                "gold": 1 + d * (1 - 0.5 * np.log(d)),
                "kl_response_k3": d * d,
            }
        )
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    curve = build_curve_from_run(tmp_path)
    found = fit_scaling_law(curve)
    assert found.peak == pytest.approx(np.e, rel=1e-6) and "highest at step 5" in describe_curve(curve, found)
    (tmp_path / "run.json").write_text("{}")
    assert run(["overoptimisation", str(tmp_path)]) == 0
    assert (
        "<svg" in (tmp_path / "overoptimisation.html").read_text()
        and json.loads((tmp_path / "overoptimisation.json").read_text())["fit"]
    )
    with pytest.raises(UserError, match="no gold scores"):
        build_curve_from_run(tmp_path / "nothing")


def test_best_of_n_against_a_proxy_with_heavy_tails() -> None:
    """With rare large errors of the proxy the gold score rises, then falls."""
    random = np.random.default_rng(0)
    examples = []
    for n in range(60):
        gold = random.normal(size=512)
        proxy = gold + 0.6 * random.standard_t(2, size=512)
        examples.append(
            Example(
                "p",
                tuple(
                    Response(str(i), {"proxy": p, "gold": g}) for i, (p, g) in enumerate(zip(proxy, gold, strict=True))
                ),
                str(n),
            )
        )
    curve = build_best_of_n_curve(examples, "proxy", "gold")
    assert curve.steps[-1] == 512 and (np.diff(curve.proxy) > 0).all(), "the proxy goes on rising"
    assert curve.gold.argmax() < len(curve.gold) - 2 and fit_scaling_law(curve).b > 0


def noisy(form: str, end: float, rng: np.random.Generator) -> GoldCurve:
    """One optimisation whose true peak is at d = 1.67 (Best-of-n, 40 prompts that differ) or e (a run with noisy scores, the first too)."""
    if form == "rl":
        distance = np.concatenate([[0.0], np.linspace(0.2, end, 20)])
        gold = np.concatenate([[0.0], build_regressors(distance[1:], "rl") @ [1.0, 0.5]]) + rng.normal(0, 0.1, 21)
        return GoldCurve("rl", distance, gold, gold - gold[0], distance)
    distance = np.linspace(0, end, 10)
    own = np.array([[1.0], [0.3]]) + rng.normal(0, [[0.5], [0.1]], (2, 40))
    gains = build_regressors(distance, "best_of_n") @ own + 0.2 * np.concatenate(
        [np.zeros((1, 40)), rng.normal(size=(9, 40)).cumsum(0)]
    )
    gold = gains.mean(1)
    return GoldCurve("best_of_n", distance, gold, gold, distance, covariance=np.cov(gains) / 40, prompts=40)


@pytest.mark.parametrize(("form", "truth", "end"), [("best_of_n", 1 / 0.6, 2.4), ("rl", np.e, 2.0), ("rl", np.e, 8.0)])
def test_the_peak_s_interval_covers_it_in_95_of_100_cases(form: str, truth: float, end: float) -> None:
    """Also where the data end before the peak. Where the score may never fall, the interval has no upper end."""
    rng = np.random.default_rng(0)
    found = [fit_scaling_law(noisy(form, end, rng)) for _ in range(1000)]
    peaks = [one for one in found if np.isfinite(one.low)]
    assert len(peaks) > 900 and np.mean([one.low <= truth <= one.high for one in peaks]) == pytest.approx(
        0.95, abs=0.02
    )


def test_scored_samples_say_how_much_prompts_differ() -> None:
    """The variance of each gain is that of its interval from resampled prompts."""
    rng = np.random.default_rng(0)
    examples = [
        Example("p", tuple(Response("r", {"proxy": a, "gold": b}) for a, b in own))
        for own in rng.normal(size=(60, 8, 2))
    ]
    curve = build_best_of_n_curve(examples, "proxy", "gold")
    spread = np.sqrt(np.diag(curve.covariance))
    assert spread[1:] == pytest.approx((curve.high - curve.low)[1:] / 2 / t.ppf(0.975, 59), rel=0.15) and spread[0] == 0
    assert curve.prompts == 60


def test_a_page_of_a_curve_that_may_never_fall_is_valid_json(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    gold = [0, 0.4, 0.8, 0.9, 1.3, 1.1, 1.6, 1.4]
    rows = [
        {"step": d, "kind": "train", "score": d, "gold": g, "kl_response_k3": d * d / 9} for d, g in enumerate(gold)
    ]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (tmp_path / "run.json").write_text("{}")
    assert run(["overoptimisation", str(tmp_path)]) == 0
    refuse = lambda name: pytest.fail(f"{name} is no JSON")
    found = json.loads((tmp_path / "overoptimisation.json").read_text(), parse_constant=refuse)["fit"]
    assert found["high"] is None and f"interval {found['low'] ** 2:.3g} or more" in capsys.readouterr().out


def test_kl_keeps_rising_when_a_collapsed_policy_lowers_the_k3_estimate(tmp_path):
    estimates = [(0.0, 0.0), (-0.1, 0.25), (6.0, 6.25), (9.0, 3.7)]
    rows = [
        {"step": step, "kind": "train", "score": step, "gold": step, "kl_response": k1, "kl_response_k3": k3}
        for step, (k1, k3) in enumerate(estimates)
    ]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (tmp_path / "run.json").write_text("{}")
    assert run(["overoptimisation", str(tmp_path)]) == 0
    assert json.loads((tmp_path / "overoptimisation.json").read_text())["distance"] == [0.0, 0.5, 2.5, 3.0]
