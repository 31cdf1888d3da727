"""Pairwise reward model against worked examples of the Bradley-Terry loss -log sigmoid(r_chosen - r_rejected), and finite differences."""

from __future__ import annotations

import itertools
import math

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from preftune.losses.pairwise import bradley_terry, pair_metrics, reward_pairwise, smoothed
from preftune.losses.ranking import plackett_luce, reward_listwise
from preftune.losses.single import higher, squared_error
from tests.losses.exact import ranked, t

VALUE = st.floats(-6, 6)


def mean_weight(groups: int) -> Tensor:
    return torch.full((groups,), 1 / groups, dtype=torch.float64)


def reward(values, preference: Tensor | None = None, **options) -> Tensor:
    rewards = values if isinstance(values, Tensor) else t(*values)
    preference = ranked(rewards.shape[1], len(rewards)) if preference is None else preference
    return reward_pairwise(rewards, preference, mean_weight(len(rewards)), **options)[0]


def mean(metrics, name: str) -> float:
    above, below = metrics[name]
    return (above / below).item()


# ---------------------------------------------------------------- the reward model, C.2


@pytest.mark.parametrize(
    ("rewards", "margins", "expected"),
    [
        *(([[1.7] * k], None, math.log(2)) for k in (2, 3, 4, 9)),
        ([[2, 1, 0]], None, 0.251150),
        ([[1, 0], [2, 2.5]], None, 0.643669),
        # margins of graded strength (C.3)
        ([[1, 0]], (1,), math.log(2)),
        ([[1, 0]], (1 / 3,), 0.414370),
        ([[2, 0]], (3,), 1.313262),
        ([[1, 0], [2, 2.5]], (0, 0), 0.643669),
        ([[1, 0], [2, 2.5]], (1, 0), 0.833612),
    ],
)
def test_worked_numbers(rewards: list[list[float]], margins: tuple[float, ...] | None, expected: float) -> None:
    strength = None if margins is None else strengths(*margins)
    assert reward(rewards, strength=strength).item() == pytest.approx(expected, abs=1e-6)


def test_the_gradient_at_equality_for_four() -> None:
    rewards = torch.zeros(1, 4, dtype=torch.float64, requires_grad=True)
    reward(rewards).backward()
    torch.testing.assert_close(rewards.grad, t([-1 / 4, -1 / 12, 1 / 12, 1 / 4]))


def test_a_prompt_weighs_the_same_however_many_pairs_it_has() -> None:
    """Nine responses (36 pairs) at equality and one pair at equality: the same loss, and half the weight each."""
    preference = torch.zeros(2, 9, 9, dtype=torch.float64)
    preference[0], preference[1, 0, 1] = ranked(9)[0], 1
    rewards = torch.zeros(2, 9, dtype=torch.float64)
    rewards[1, 0] = 1
    assert reward(rewards, preference).item() == pytest.approx((math.log(2) + 0.3132617) / 2, abs=1e-6)


@given(st.lists(VALUE, min_size=2, max_size=5), VALUE)
def test_rewards_are_free_up_to_a_constant(values: list[float], shift: float) -> None:
    assert reward([[v + shift for v in values]]).item() == pytest.approx(reward([values]).item(), abs=1e-9)


def test_a_soft_label_is_least_where_the_odds_are_its_own() -> None:
    """-[p log sigma(D) + (1 - p) log sigma(-D)] at p = 0.7: least at D = ln(0.7 / 0.3), where it is the entropy."""
    soft = torch.zeros(1, 2, 2, dtype=torch.float64)
    soft[0, 0, 1], soft[0, 1, 0] = 0.7, 0.3
    rewards = t([math.log(0.7 / 0.3), 0.0]).requires_grad_()
    loss = reward(rewards, soft)
    loss.backward()
    assert loss.item() == pytest.approx(-0.7 * math.log(0.7) - 0.3 * math.log(0.3), abs=1e-12)
    assert rewards.grad.abs().max() < 1e-12
    assert reward([[0.4, 0.4]], soft).item() == pytest.approx(math.log(2))


def test_centering_adds_the_square_of_the_pairs_sum() -> None:
    """Rewards (2, 1, 0): sums 3, 2, 1, so the mean square is 14 / 3; and it takes the free constant away."""
    plain = reward([[2, 1, 0]]).item()
    assert reward([[2, 1, 0]], centering=0.01).item() == pytest.approx(plain + 0.01 * 14 / 3, abs=1e-12)
    rewards = t([[3.0, 2.0]][0]).requires_grad_()
    reward(rewards, centering=0.5).backward()
    assert rewards.grad.sum().item() == pytest.approx(2 * 0.5 * 2 * 5)


@pytest.mark.parametrize("gap", [89.0, 1e3, 1e30])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_large_differences_stay_finite(gap: float, dtype: torch.dtype) -> None:
    """log(1 + exp(x)) overflows from x = 88.7 in fp32; softplus is x, with slope 1 over the pairs."""
    rewards = torch.tensor([[0.0, gap]], dtype=dtype, requires_grad=True)
    loss = bradley_terry(rewards[0, 0], rewards[0, 1])
    loss.backward()
    assert loss.item() == pytest.approx(gap) and rewards.grad.tolist() == [[-1, 1]]
    assert bradley_terry(rewards[0, 1], rewards[0, 0]).item() == pytest.approx(0, abs=1e-30)


# ---------------------------------------------------------------- margins of graded strength (C.3) and labels that may be wrong


def strengths(*values: float) -> Tensor:
    """[G, 2, 2] strength of the preference of a pair that stands best first."""
    return torch.tensor(values, dtype=torch.float64).view(-1, 1, 1) * ranked(2, len(values))


@pytest.mark.parametrize("gap", [89.0, 1e3, 1e30])
def test_a_margin_is_honoured_and_nothing_overflows(gap: float) -> None:
    """log(1 + exp(x)) overflows from x = 88.7 in fp32, and drops the margin; here the loss is gap + margin with slope 1."""
    rewards = torch.tensor([[0.0, gap]], requires_grad=True)
    loss = reward_pairwise(rewards, ranked(2).float(), torch.ones(1), strength=3 * ranked(2).float())[0]
    loss.backward()
    assert loss.item() == pytest.approx(gap + 3) and rewards.grad.tolist() == [[-1, 1]]
    right = reward_pairwise(
        torch.tensor([[gap, 0.0]]), ranked(2).float(), torch.ones(1), strength=torch.full((1, 2, 2), 1e32)
    )[0]
    assert right.isfinite() and right > 1e31, "a margin beyond the lead is a loss, however large"


def test_strengths_of_what_is_not_preferred_change_nothing() -> None:
    """Ties, absent responses, and a minority that judged the other way round."""
    preference = torch.zeros(1, 3, 3, dtype=torch.float64)
    preference[0, 0, 1], preference[0, 1, 0] = 0.75, 0.25
    strength = torch.zeros(1, 3, 3, dtype=torch.float64)
    strength[0, 0, 1] = 2.0
    plain = reward([[0.5, -1, 9]], preference, strength=strength).item()
    strength[0, 1, 0], strength[0, 0, 2], strength[0, 2, 1] = 5.0, 7.0, 3.0
    assert reward([[0.5, -1, 9]], preference, strength=strength).item() == plain
    assert plain == pytest.approx(0.75 * math.log1p(math.exp(0.5)) + 0.25 * math.log1p(math.exp(-0.5)))


@given(st.lists(VALUE, min_size=2, max_size=4), st.floats(0, 0.49), st.data())
def test_smoothing_margins_and_soft_labels_written_out(values: list[float], wrong: float, data) -> None:
    """-[p' log sigma(D - m) + (1 - p') log sigma(m - D)], p' = (1 - e) p + e (1 - p): under any label the two chances sum to 1."""
    n = len(values)
    preference, strength = (torch.zeros(1, n, n, dtype=torch.float64) for _ in range(2))
    losses = []
    for i, j in itertools.combinations(range(n), 2):
        p, m = data.draw(st.sampled_from([1.0, 0.7, None])), data.draw(st.sampled_from([0.0, 1 / 3, 3.0]))
        if p is not None:
            i, j = data.draw(st.permutations([i, j]))
            preference[0, i, j], preference[0, j, i], strength[0, i, j] = p, 1 - p, m
            chance = 1 / (1 + math.exp(m - values[i] + values[j]))
            p = (1 - wrong) * p + wrong * (1 - p)
            losses.append(-p * math.log(chance) - (1 - p) * math.log(1 - chance))
    found = reward([values], preference, label_smoothing=wrong, strength=strength).item()
    assert found == pytest.approx(sum(losses) / len(losses) if losses else 0.0, rel=1e-6, abs=1e-9)
    check = lambda r: reward(r, preference, centering=0.2, label_smoothing=wrong, strength=strength)
    assert torch.autograd.gradcheck(check, t(values).requires_grad_())


def test_a_smoothed_label_is_least_where_the_lead_is_margin_plus_its_odds() -> None:
    """e = .1, m = 1: least at D = 1 + ln 9; and a soft label of .5 +- nothing stays a tie that teaches nothing."""
    rewards = t([1 + math.log(9), 0.0]).requires_grad_()
    reward(rewards, label_smoothing=0.1, strength=strengths(1)).backward()
    assert rewards.grad.abs().max() < 1e-12
    torch.testing.assert_close(smoothed(ranked(2), 0.1), t([[0.0, 0.9], [0.1, 0.0]]))
    assert smoothed(torch.zeros(1, 2, 2), 0.1).eq(0).all()


def test_metrics_are_of_the_labels_as_given() -> None:
    _, metrics = reward_pairwise(t([1.0, 0.0]), ranked(2), mean_weight(1), label_smoothing=0.3, strength=strengths(9))
    assert mean(metrics, "accuracy") == 1 and mean(metrics, "margin") == 1


def test_no_pair_no_loss_and_no_gradient() -> None:
    rewards = t([3.0, 1.0], [1.0, 2.0]).requires_grad_()
    preference = torch.zeros(2, 2, 2, dtype=torch.float64)
    preference[1, 1, 0] = 1
    loss = reward(rewards, preference)
    assert loss.item() == pytest.approx(0.3132617 / 2)
    loss.backward()
    assert rewards.grad[0].tolist() == [0, 0] and (rewards.grad[1] != 0).all()


# ---------------------------------------------------------------- what is reported


def test_a_tie_is_half_right() -> None:
    assert mean(pair_metrics(t([1.0, 0.0], [0.0, 1.0], [2.0, 2.0]), ranked(2, 3)), "accuracy") == 0.5
    assert mean(pair_metrics(t([2.0, 2.0]), ranked(2)), "accuracy") == 0.5


def test_metrics_count_each_pair_once_and_each_prompt_alike() -> None:
    """Prompt 0 ranks three, values (2, 0, 1): pairs right, right, wrong. Prompt 1 prefers its second: wrong. Prompt 2 has no pair."""
    values = t([2.0, 0.0, 1.0], [5.0, 3.0, 0.0], [9.0, 9.0, 9.0])
    preference = torch.zeros(3, 3, 3, dtype=torch.float64)
    preference[0], preference[1, 1, 0] = ranked(3)[0], 1
    metrics = pair_metrics(values.requires_grad_(), preference)
    assert all(below.item() == pytest.approx(2) for _, below in metrics.values())
    assert mean(metrics, "accuracy") == pytest.approx((2 / 3 + 0) / 2)
    assert mean(metrics, "margin") == pytest.approx(((2 + 1 - 1) / 3 + -2) / 2)
    assert mean(metrics, "chosen_reward") == pytest.approx(((2 + 2 + 0) / 3 + 3) / 2)
    assert mean(metrics, "rejected_reward") == pytest.approx(((0 + 1 + 1) / 3 + 5) / 2)
    assert not any(part.requires_grad for ratio in metrics.values() for part in ratio)


# ---- pointwise regression on ratings beside torch's own mean squared error and loops


NAN = float("nan")


def test_the_best_constant_is_the_mean_and_loses_the_variance() -> None:
    """Ratings 1, 2, 4, 5: mean 3, population variance 2.5."""
    ratings = t([1.0, 2, 4, 5])
    weight = torch.full((1, 4), 0.25, dtype=torch.float64)
    constant = torch.tensor(3.0, dtype=torch.float64, requires_grad=True)
    loss, metrics = squared_error(constant.expand(1, 4), ratings, weight)
    (slope,) = torch.autograd.grad(loss, constant)
    assert loss.item() == 2.5 and slope.item() == 0
    assert (metrics["mse"][0] / metrics["mse"][1]).item() == 2.5
    assert (metrics["accuracy"][0] / metrics["accuracy"][1]).item() == 0.5, "equal rewards are half right"
    assert squared_error(torch.full((1, 4), 3.5, dtype=torch.float64), ratings, weight)[0].item() == 2.75


@given(
    st.lists(
        st.lists(st.tuples(st.floats(-9, 9), st.none() | st.floats(-9, 9)), min_size=3, max_size=3),
        min_size=1,
        max_size=4,
    )
)
def test_against_torch_over_rated_responses_alone(rows: list[list[tuple[float, float | None]]]) -> None:
    rewards = t(*[[r for r, _ in row] for row in rows]).requires_grad_()
    rated = t(*[[NAN if s is None else s for _, s in row] for row in rows])
    known = ~rated.isnan()
    weight = known.double() / known.sum().clamp(min=1)
    loss, metrics = squared_error(rewards, rated, weight)
    expected = F.mse_loss(rewards[known], rated[known]) if known.any() else 0 * rewards.sum()
    assert loss.item() == pytest.approx(expected.item(), rel=1e-9, abs=1e-12)
    ours, theirs = (torch.autograd.grad(one, rewards)[0] for one in (loss, expected))
    torch.testing.assert_close(ours, theirs, atol=1e-12, rtol=1e-9)
    assert metrics["mse"][1].item() == known.sum()
    assert torch.autograd.gradcheck(lambda r: squared_error(r, rated, weight)[0], rewards)


@pytest.mark.parametrize("there", [0.0, 1e30, -7.0])
def test_what_stands_where_nothing_is_rated_has_no_effect(there: float) -> None:
    rewards = torch.tensor([[1.0, there]], requires_grad=True)
    loss, metrics = squared_error(rewards, torch.tensor([[3.0, NAN]]), torch.tensor([[1.0, 0.0]]))
    (slope,) = torch.autograd.grad(loss, rewards)
    assert loss.item() == 4 and slope.tolist() == [[-4, 0]]
    assert metrics["mse"][0].item() == 4 and metrics["mse"][1].item() == 1 and metrics["accuracy"][1].item() == 0


def test_pairs_are_of_different_ratings_and_one_response_has_none() -> None:
    assert higher(torch.tensor([[2.0, 1.0, NAN, 2.0]]))[0].nonzero().tolist() == [[0, 1], [3, 1]]
    assert set(squared_error(torch.zeros(2, 1), torch.ones(2, 1), torch.full((2, 1), 0.5))[1]) == {"mse"}


# ---- the Plackett-Luce likelihood beside hand-worked numbers and brute force over all orders


def better(scores: list[list[float]]) -> torch.Tensor:
    table = torch.tensor(scores)
    return table.unsqueeze(2) > table.unsqueeze(1)


def test_hand_worked_numbers() -> None:
    """Methods A.6, C.4: (2, 1, 0) in its order; ln K! and the gradient by rank at equality."""
    assert plackett_luce(torch.tensor([[2.0, 1, 0]]), better([[3, 2, 1]])).item() == pytest.approx(0.720868, abs=1e-6)
    values = torch.zeros(1, 4, dtype=torch.float64, requires_grad=True)
    loss = plackett_luce(values, better([[4, 3, 2, 1]]))
    assert loss.item() == pytest.approx(math.log(24))
    (slope,) = torch.autograd.grad(loss, values)
    assert slope[0].tolist() == pytest.approx([-3 / 4, -5 / 12, 1 / 12, 13 / 12])


def test_probabilities_of_all_orders_sum_to_1_and_a_shift_changes_nothing() -> None:
    values = torch.tensor([[0.3, -1.0, 2.0, 0.5]], dtype=torch.float64)
    losses = [plackett_luce(values, better([list(order)])).item() for order in itertools.permutations(range(4))]
    assert np.exp(-np.array(losses)).sum() == pytest.approx(1)
    assert plackett_luce(values + 7, better([[0, 1, 2, 3]])).item() == pytest.approx(losses[0])


def test_two_responses_are_bradley_terry_and_ties_are_not_compared() -> None:
    values = torch.tensor([[1.5, -0.5]], dtype=torch.float64)
    assert plackett_luce(values, better([[1, 0]])).item() == pytest.approx(bradley_terry(*values[0]).item())
    assert plackett_luce(values, better([[1, 1]])).item() == 0
    three = torch.tensor([[1.0, 2.0, 0.5]], dtype=torch.float64)
    expected = sum(math.log(math.exp(v) + math.exp(0.5)) - v for v in (1.0, 2.0))
    assert plackett_luce(three, better([[1, 1, 0]])).item() == pytest.approx(expected)


def test_huge_values_and_absent_responses_stay_finite() -> None:
    values = torch.tensor([[1e3, -1e3, 0.0]], requires_grad=True)
    nothing = better([[0, 1, float("nan")]])
    loss = plackett_luce(values, nothing)
    (slope,) = torch.autograd.grad(loss.sum(), values)
    assert loss.isfinite().all() and slope.isfinite().all() and slope[0, 2] == 0 and loss.item() == pytest.approx(2000)


# ---------------------------------------------------------------- the reward model, C.4


def test_the_reward_loss_is_the_sum_or_the_mean_over_stages() -> None:
    """(2, 1, 0) has two stages, a pair one, and a ranking whose last two are tied one; ln 4! over three stages at equality."""
    values = torch.tensor([[2.0, 1, 0], [0, 0, 0], [1, 0, 0]], dtype=torch.float64)
    order = better([[3, 2, 1], [1, 0, float("nan")], [1, 0, 0]])
    each = [0.720868, math.log(2), math.log(math.e + 2) - 1]
    weight = torch.full((3,), 1 / 3, dtype=torch.float64)
    assert reward_listwise(values, order, weight)[0].item() == pytest.approx(sum(each) / 3, abs=1e-6)
    each[0] /= 2
    assert reward_listwise(values, order, weight, mean_over_stages=True)[0].item() == pytest.approx(
        sum(each) / 3, abs=1e-6
    )
    equal = torch.zeros(1, 4, dtype=torch.float64)
    found = reward_listwise(equal, better([[4, 3, 2, 1]]), torch.ones(1, dtype=torch.float64), mean_over_stages=True)[0]
    assert found.item() == pytest.approx(math.log(24) / 3)
    nothing = reward_listwise(
        equal.requires_grad_(), better([[1, 1, 1, 1]]), torch.ones(1, dtype=torch.float64), mean_over_stages=True
    )[0]
    assert nothing.item() == 0 and not nothing.isnan()


@given(st.lists(st.tuples(st.floats(-5, 5), st.integers(0, 3)), min_size=2, max_size=5), st.booleans())
def test_against_the_stages_written_out(responses: list[tuple[float, int]], mean: bool) -> None:
    values, ranks = [v for v, _ in responses], [r for _, r in responses]
    stages = [
        math.log(math.exp(v) + sum(math.exp(w) for w, s in responses if s < r)) - v
        for v, r in responses
        if any(s < r for s in ranks)
    ]
    expected = sum(stages) / (max(len(stages), 1) if mean else 1)
    order, one = better([[float(r) for r in ranks]]), torch.ones(1, dtype=torch.float64)
    rewards = torch.tensor([values], dtype=torch.float64, requires_grad=True)
    assert reward_listwise(rewards, order, one, mean)[0].item() == pytest.approx(expected, rel=1e-9, abs=1e-9)
    assert torch.autograd.gradcheck(lambda r: reward_listwise(r, order, one, mean)[0], rewards)


def test_accuracy_counts_the_pairs_of_the_ranking() -> None:
    _, metrics = reward_listwise(torch.tensor([[2.0, 0.0, 1.0]]), better([[3, 2, 1]]), torch.ones(1))
    assert (metrics["accuracy"][0] / metrics["accuracy"][1]).item() == pytest.approx(2 / 3)
