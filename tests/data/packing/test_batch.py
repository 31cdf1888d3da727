"""Trees to micro-batches, against brute force: positions, what predicts what, weights that no cut changes, bins that lose no record."""

from __future__ import annotations

import dataclasses
import itertools

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from preftune.data.packing.batch import (
    MIN_SHARED_PREFIX,
    collate,
    plan_microbatches,
    plan_rank_microbatches,
    shared_prefix_length,
)
from preftune.data.packing.order import DataCursor, epoch_permutation, iterate_step_indices, steps_per_epoch
from preftune.data.packing.reduction import StepTotals, by_prompt, by_response, by_token
from preftune.data.packing.tokenized_record import tie_identical_responses
from preftune.data.records import Example, Response
from preftune.evaluation.judging import tokenize_by_characters
from tests import tiny

REDUCTIONS = (by_token, by_response, by_prompt)
SHAPES = st.lists(
    st.tuples(st.integers(1, 6), st.lists(st.integers(1, 5), min_size=1, max_size=4)), min_size=1, max_size=6
)


def forest(shapes):
    return [tiny.record(p, tuple(rs), seed=i) for i, (p, rs) in enumerate(shapes)]


def brute(tokenized):
    """Every packed token as (record, response or None, place), and the packed index of each."""
    tokens = []
    for g, record in enumerate(tokenized):
        tokens += [(g, None, i) for i in range(len(record.prompt))]
        tokens += [(g, n, i) for n, response in enumerate(record.responses) for i in range(len(response))]
    return tokens, {token: index for index, token in enumerate(tokens)}


@given(SHAPES)
def test_every_token_stands_once_and_positions_restart(shapes) -> None:
    tokenized = forest(shapes)
    batch = collate(tokenized)
    tokens, _ = brute(tokenized)
    assert batch.tokens == len(tokens) == sum(t.tokens for t in tokenized)
    for index, (g, n, i) in enumerate(tokens):
        prompt = tokenized[g].prompt
        assert batch.input_ids[index] == (prompt[i] if n is None else tokenized[g].responses[n][i])
        assert batch.position_ids[index] == (i if n is None else len(prompt) + i)


@given(SHAPES)
def test_each_response_token_is_predicted_by_the_one_before_it(shapes) -> None:
    tokenized = forest(shapes)
    batch = collate(tokenized)
    _, at = brute(tokenized)
    width = max(len(t.responses) for t in tokenized)
    m = 0
    for g, record in enumerate(tokenized):
        for n, response in enumerate(record.responses):
            for i, token in enumerate(response):
                before = (g, n, i - 1) if i else (g, None, len(record.prompt) - 1)
                assert (batch.predict[m], batch.targets[m], batch.response[m]) == (at[before], token, g * width + n)
                m += 1
    assert m == len(batch.predict) == len(batch.targets) == len(batch.response)
    ends = [(g, n, len(r) - 1) for g, t in enumerate(tokenized) for n, r in enumerate(t.responses)]
    assert batch.last.tolist() == [at[end] for end in ends]
    assert batch.cell.tolist() == [g * width + n for g, n, _ in ends]


@given(SHAPES)
def test_the_layout_names_every_response(shapes) -> None:
    tokenized = forest(shapes)
    layout = collate(tokenized).layout
    _, at = brute(tokenized)
    expected = [
        (at[g, None, 0], len(record.prompt), at[g, n, 0], len(response))
        for g, record in enumerate(tokenized)
        for n, response in enumerate(record.responses)
    ]
    assert layout.rows() == expected and layout.lengths == tuple(t.tokens for t in tokenized)


@given(SHAPES)
def test_grids_hold_the_records_and_nothing_where_there_is_no_response(shapes) -> None:
    tokenized = forest(shapes)
    batch = collate(tokenized)
    for g, record in enumerate(tokenized):
        n = len(record.responses)
        assert batch.present[g].tolist() == [i < n for i in range(batch.present.shape[1])]
        assert batch.length[g, :n].tolist() == [len(r) for r in record.responses] and not batch.length[g, n:].any()
        assert batch.scores[g, :n].tolist() == record.scores.tolist() and batch.scores[g, n:].isnan().all()
        assert batch.preference[g, :n, :n].tolist() == record.preference.tolist()
        assert batch.preference[g].sum() == record.preference.sum()
    assert batch.ids == tuple(t.id for t in tokenized) and batch.reference_logprobs is None


@given(SHAPES)
def test_sums_and_places_on_the_grid(shapes) -> None:
    tokenized = forest(shapes)
    batch = collate(tokenized)
    tokens = torch.arange(1.0, len(batch.targets) + 1, dtype=torch.float64)
    sums, places = batch.per_response(tokens), batch.on_grid(torch.arange(1.0, len(batch.last) + 1))
    expected, seen = torch.zeros_like(sums), torch.zeros_like(places)
    m = r = 0
    for g, record in enumerate(tokenized):
        for n, response in enumerate(record.responses):
            expected[g, n], seen[g, n] = tokens[m : m + len(response)].sum(), r + 1
            m, r = m + len(response), r + 1
    assert torch.equal(sums, expected) and torch.equal(places, seen)


def test_sums_of_fp32_log_probabilities_are_float64() -> None:
    batch = collate([tiny.record(2, (4096, 3))])
    tokens = -torch.rand(4099, generator=torch.Generator().manual_seed(0)) * 20
    exact = [part.sum().item() for part in tokens.double().split([4096, 3])]
    assert batch.per_response(tokens)[0].tolist() == pytest.approx(exact, rel=1e-14)


def test_reference_logps_travel_only_when_all_are_known() -> None:
    import dataclasses

    a, b = tiny.record(3, (2, 4), seed=1), tiny.record(2, (3,), seed=2)
    known = [
        dataclasses.replace(a, reference_logprobs=np.array([-1.5, -2.5])),
        dataclasses.replace(b, reference_logprobs=np.array([-3.0])),
    ]
    assert collate(known).reference_logprobs.tolist() == [[-1.5, -2.5], [-3.0, 0.0]]
    assert collate([known[0], b]).reference_logprobs is None
    assert collate([known[0].keep([1])]).reference_logprobs.tolist() == [[-2.5]]


def test_keep_takes_everything_of_a_response_along() -> None:
    record = tiny.record(3, (2, 4, 5), seed=1)
    kept = record.keep([2, 0])
    assert [r.tolist() for r in kept.responses] == [record.responses[2].tolist(), record.responses[0].tolist()]
    assert kept.scores.tolist() == [-2, 0] and kept.preference.tolist() == [[0, 0], [1, 0]] and kept.tokens == 3 + 5 + 2


def test_an_empty_prompt_is_refused() -> None:
    with pytest.raises(ValueError, match="record t0 has an empty prompt"):
        collate([tiny.record(0, (3,))])


def test_moving_a_batch_moves_all_its_tensors() -> None:
    batch = collate([tiny.record(3, (2, 4))])
    moved = batch.to("meta")
    tensors = [name for name, value in vars(batch).items() if isinstance(value, torch.Tensor)]
    assert len(tensors) == 16 and all(getattr(moved, name).is_meta for name in tensors) and moved.layout == batch.layout


# ---------------------------------------------------------------- weights


def own(tokenized, budget: int, processes: int, rank: int) -> list[list[int]]:
    """The micro-batches that count, of one of several processes."""
    return [part for part, idle in plan_rank_microbatches(tokenized, budget, processes, rank) if not idle]


@given(SHAPES, st.sampled_from(REDUCTIONS), st.integers(1, 60), st.integers(1, 3))
def test_weights_sum_to_1_over_the_step_under_any_cut(shapes, reduction, budget: int, processes: int) -> None:
    """Whatever the micro-batches and processes, each token and prompt weighs what it weighs in the whole step."""
    tokenized = forest(shapes)
    totals = StepTotals.of(tokenized)
    whole = collate(tokenized, totals, reduction)
    assert whole.token_weight.double().sum() == pytest.approx(1, abs=1e-6)
    assert whole.prompt_weight.double().sum() == pytest.approx(1, abs=1e-6)
    of_tree = dict(
        zip((t.id for t in tokenized), whole.token_weight.split([t.response_tokens for t in tokenized]), strict=True)
    )
    seen = 0
    for rank in range(processes):
        for part in own(tokenized, budget, processes, rank):
            chosen = [tokenized[i] for i in part]
            batch = collate(chosen, totals, reduction)
            assert torch.equal(batch.token_weight, torch.cat([of_tree[t.id] for t in chosen]))
            assert torch.equal(batch.prompt_weight, torch.full((len(part),), 1 / len(tokenized)))
            seen += len(part)
    assert seen == len(tokenized)


def test_what_each_reduction_weighs_the_same() -> None:
    """Two prompts: one response of 3 tokens; responses of 1 and 2 tokens."""
    tokenized = [tiny.record(2, (3,)), tiny.record(4, (1, 2))]
    weights = {
        reduction.__name__: collate(tokenized, reduction=reduction).token_weight.double() for reduction in REDUCTIONS
    }
    expected = {
        "by_token": [1 / 6] * 6,
        "by_response": [1 / 9, 1 / 9, 1 / 9, 1 / 3, 1 / 6, 1 / 6],
        "by_prompt": [1 / 6, 1 / 6, 1 / 6, 1 / 4, 1 / 8, 1 / 8],
    }
    for name, weight in weights.items():
        torch.testing.assert_close(weight, torch.tensor(expected[name], dtype=torch.float64), atol=1e-7, rtol=0)
    assert StepTotals.of(tokenized) == StepTotals(tokens=6, responses=3, prompts=2)


def test_the_token_mean_of_a_step_is_no_mean_of_means() -> None:
    """Oracle of methods 0.3: micro-batches of (sum 6, 3 tokens) and (sum 4, 1 token) give 10 / 4."""
    tokenized = [tiny.record(1, (3,)), tiny.record(1, (1,))]
    losses = [torch.full((3,), 2.0), torch.tensor([4.0])]
    totals = StepTotals.of(tokenized)
    assert (
        sum(float(collate([t], totals).token_weight @ loss) for t, loss in zip(tokenized, losses, strict=True)) == 2.5
    )


def test_tokens_that_carry_no_loss_are_read_but_not_predicted() -> None:
    """Turns of the user inside a conversation, and what a tool said: the rest keeps its place and its weight."""
    record = tiny.record(3, (5, 2))
    mask = (np.array([True, True, False, False, True]), np.array([True, True]))
    part = dataclasses.replace(record, loss_mask=mask)
    whole, batch = collate([record]), collate([part])
    carried = np.concatenate(mask)
    assert torch.equal(batch.input_ids, whole.input_ids) and torch.equal(batch.last, whole.last)
    for name in ("predict", "targets", "response"):
        assert torch.equal(getattr(batch, name), getattr(whole, name)[carried])
    assert batch.length.tolist() == [[3, 2]] and part.response_tokens == 5 and part.tokens == 10
    assert batch.token_weight.tolist() == pytest.approx([1 / 5] * 5)
    assert collate([part], reduction=by_response).token_weight.tolist() == pytest.approx([1 / 6] * 3 + [1 / 4] * 2)
    assert [c.tolist() for c in part.keep([1]).loss_mask] == [[True, True]]


def test_a_response_s_own_weight_scales_its_tokens_and_the_step_s_total() -> None:
    light, heavy = (
        tiny.record(2, (3,), seed=1),
        dataclasses.replace(tiny.record(2, (2,), seed=2), weights=np.array([3.0])),
    )
    totals = StepTotals.of([light, heavy])
    assert totals.tokens == 9
    assert collate([light, heavy]).token_weight.tolist() == pytest.approx([1 / 9] * 3 + [3 / 9] * 2)
    assert collate([heavy], totals).token_weight.tolist() == pytest.approx([3 / 9] * 2)


def test_what_is_said_of_responses_lies_on_the_grid() -> None:
    rich = dataclasses.replace(
        tiny.record(2, (1, 2, 1)), target_ratings=np.array([[1.0, 2.0], [3.0, np.nan], [5.0, 6.0]]), margin=np.eye(3)
    )
    bare = dataclasses.replace(tiny.record(2, (1,)), labels=None)
    batch = collate([rich, bare])
    nan = float("nan")
    torch.testing.assert_close(batch.target_ratings[0], torch.tensor([[1, 2], [3, nan], [5, 6]]), equal_nan=True)
    assert batch.target_ratings[1].isnan().all() and batch.margin[0].equal(torch.eye(3)) and not batch.margin[1].any()
    torch.testing.assert_close(batch.labels, torch.tensor([[1.0, 0, 0], [nan, nan, nan]]), equal_nan=True)
    assert batch.response_weight.tolist() == [[0.25] * 3, [0.25, 0, 0]]
    assert collate([bare]).labels is None and collate([bare]).target_ratings is None and collate([bare]).margin is None


def test_the_best_responses_share_a_weight_of_1() -> None:
    scores = [[0.0, 2, 2], [np.nan, -3, -4], [np.nan, np.nan, np.nan]]
    tokenized = [
        dataclasses.replace(tiny.record(2, (1, 2, 1), seed=i), scores=np.array(row), labels=None)
        for i, row in enumerate(scores)
    ]
    tokenized.append(dataclasses.replace(tiny.record(2, (1,)), scores=np.array([-7.0]), labels=None))
    expected = [[0, 0.5, 0.5], [0, 1, 0], [1 / 3] * 3, [1, 0, 0]]
    torch.testing.assert_close(collate(tokenized).best, torch.tensor(expected))


def test_undesirable_responses_have_no_weight_among_the_best() -> None:
    """Methods that imitate the best response compare a record's bad responses, but imitate none of them."""
    record = dataclasses.replace(
        tiny.record(2, (1, 2, 1)), scores=np.array([1.0, 1.0, 0.0]), labels=np.array([0, np.nan, 1])
    )
    bad = dataclasses.replace(record, labels=np.array([0, 0, np.nan]))
    torch.testing.assert_close(collate([record, bad]).best, torch.tensor([[0.0, 1, 0], [0, 0, 0]]))


@given(SHAPES)
def test_what_predicts_nothing_need_not_be_read(shapes) -> None:
    batch = collate(forest(shapes))
    less = batch.predicting
    assert less.tokens == batch.tokens - sum(len(rs) for _, rs in shapes) == sum(less.layout.lengths)
    for name in ("input_ids", "position_ids"):
        whole, left = getattr(batch, name), getattr(less, name)
        assert torch.equal(left[less.predict], whole[batch.predict])
    assert less.layout.records == tuple((p, tuple(r - 1 for r in rs)) for p, rs in shapes)
    assert torch.equal(less.targets, batch.targets) and less.predicting is less


# ---------------------------------------------------------------- what all prompts begin with

ALIKE = st.tuples(st.integers(0, 20), SHAPES)


def alike(length, shapes):
    """Trees whose prompts begin with the same `length` tokens and differ in the next."""
    tokenized = []
    for i, (p, rs) in enumerate(shapes):
        record = tiny.record(length + p, tuple(rs), seed=i)
        record.prompt[:length] = np.arange(length) + 20
        record.prompt[length] = i
        tokenized.append(record)
    return tokenized


@given(ALIKE)
def test_what_all_prompts_begin_with_stands_once_and_the_rest_as_without_it(made) -> None:
    length, shapes = made
    tokenized = alike(length, shapes)
    batch, shared = collate(tokenized), shared_prefix_length([t.prompt for t in tokenized])
    assert shared == (0 if len(tokenized) == 1 or length < MIN_SHARED_PREFIX else length)
    assert batch.layout.shared == shared and batch.tokens == sum(t.tokens for t in tokenized) - shared * (
        len(tokenized) - 1
    )
    tokens, at = brute(tokenized)
    assert batch.layout.spread(batch.input_ids).tolist() == [
        int((tokenized[g].prompt if n is None else tokenized[g].responses[n])[i]) for g, n, i in tokens
    ]
    for name in ("input_ids", "position_ids"):
        values = getattr(batch, name)
        assert torch.equal(batch.layout.gathered(batch.layout.spread(values)), values)
    assert batch.layout.spread(batch.position_ids).tolist() == [
        i if n is None else len(tokenized[g].prompt) + i for g, n, i in tokens
    ]
    places = batch.layout.gathered(
        torch.arange(len(tokens))
    )  # where a token of the row stands in the row that shares nothing
    assert (places[batch.predict] < len(tokens)).all()
    ends = [at[g, n, len(r) - 1] for g, t in enumerate(tokenized) for n, r in enumerate(t.responses)]
    before = [
        at[(g, n, i - 1) if i else (g, None, len(t.prompt) - 1)]
        for g, t in enumerate(tokenized)
        for n, r in enumerate(t.responses)
        for i in range(len(r))
    ]
    assert places[batch.last].tolist() == ends and places[batch.predict].tolist() == before


def test_equal_prompts_keep_a_token_of_their_own() -> None:
    tokenized = [tiny.record(12, (2,), seed=1), tiny.record(12, (2,), seed=1)]
    batch = collate(tokenized)
    assert batch.layout.shared == 11 and batch.input_ids[batch.predict[0]] == tokenized[0].prompt[-1]
    assert batch.predict[0] != batch.predict[2]


def test_a_micro_batch_counts_it_once() -> None:
    tokenized = alike(90, [(5, [5])] * 6)
    assert shared_prefix_length([t.prompt for t in tokenized]) == 90
    assert [len(part) for part in plan_microbatches(tokenized, 90 + 3 * 10)] == [3, 3]
    assert [len(part) for rank in range(2) for part in own(tokenized, 10_000, 2, rank)] == [3, 3]


# ---------------------------------------------------------------- micro-batches


@given(SHAPES, st.integers(1, 40))
def test_micro_batches_hold_every_tree_once_longest_first_within_the_budget(shapes, budget: int) -> None:
    tokenized = forest(shapes)
    parts = plan_microbatches(tokenized, budget)
    assert sorted(i for part in parts for i in part) == list(range(len(tokenized)))
    for part in parts:
        sizes = [tokenized[i].tokens for i in part]
        assert sum(sizes) <= budget or len(part) == 1
        assert sizes == sorted(sizes, reverse=True)
    firsts = [tokenized[part[0]].tokens for part in parts]
    assert firsts == sorted(firsts, reverse=True) and firsts[0] == max(t.tokens for t in tokenized)
    loads = [sum(tokenized[i].tokens for i in part) for part in parts]
    for a in range(len(parts)):  # first fit: what opens a bin did not fit in any bin before it
        assert all(loads[a] + firsts[b] > budget for b in range(a + 1, len(parts)))


def first_fit(tokenized, budget: int) -> list[list[int]]:
    """First-fit decreasing as one writes it down: every record looks through all bins."""
    shared = shared_prefix_length([t.prompt for t in tokenized])
    bins: list[list[int]] = []
    loads: list[int] = []
    for index in sorted(range(len(tokenized)), key=lambda i: (-tokenized[i].tokens, i)):
        size = tokenized[index].tokens - shared
        at = next((b for b, load in enumerate(loads) if load + size <= budget), len(bins))
        if at == len(bins):
            bins.append([])
            loads.append(shared)
        bins[at].append(index)
        loads[at] += size
    return bins


@given(
    st.lists(st.tuples(st.integers(1, 9), st.lists(st.integers(1, 9), min_size=1, max_size=3)), max_size=40),
    st.integers(1, 60),
)
def test_micro_batches_are_those_of_first_fit(shapes, budget: int) -> None:
    assert plan_microbatches(forest(shapes), budget) == first_fit(forest(shapes), budget)
    together = alike(20, shapes) if shapes else []
    assert plan_microbatches(together, budget) == first_fit(together, budget)


@given(SHAPES, st.integers(1, 40), st.integers(1, 5))
def test_processes_share_the_trees(shapes, budget: int, processes: int) -> None:
    tokenized = forest(shapes)
    shares = [own(tokenized, budget, processes, rank) for rank in range(processes)]
    assert sorted(i for share in shares for part in share for i in part) == list(range(len(tokenized)))
    for part in (part for share in shares for part in share):
        assert sum(tokenized[i].tokens for i in part) <= budget or len(part) == 1


def test_processes_get_like_shares() -> None:
    """Eight equal records that fit in one micro-batch are still dealt out, four to each of two processes."""
    tokenized = forest([(4, [4])] * 8)
    shares = [own(tokenized, 10_000, 2, rank) for rank in range(2)]
    assert [sum(len(part) for part in share) for share in shares] == [4, 4]
    assert own(tokenized, 10_000, 1, 0) == [list(range(8))]


def test_a_process_without_a_part_is_idle_with_the_shortest_record() -> None:
    shares = [plan_rank_microbatches(forest([(4, [4]), (2, [1])]), 8, 3, rank) for rank in range(3)]
    assert shares == [[([0], False)], [([1], False)], [([1], True)]]


# ---- the order of records: one permutation an epoch, nothing skipped or repeated, and the same rest from every cursor


@given(st.integers(0, 200), st.integers(0, 2**32), st.integers(0, 50))
def test_an_epoch_is_a_permutation(count: int, seed: int, epoch: int) -> None:
    order = epoch_permutation(count, seed, epoch)
    assert sorted(order.tolist()) == list(range(count))
    np.testing.assert_array_equal(order, epoch_permutation(count, seed, epoch))


def test_the_order_is_fixed_for_all_time_and_differs_between_epochs_and_seeds() -> None:
    """A changed order would make a run resumed under another version repeat and skip records."""
    assert epoch_permutation(8, seed=7, epoch=0).tolist() == [0, 6, 7, 2, 4, 5, 1, 3]
    orders = {tuple(epoch_permutation(50, seed, epoch)) for seed in range(4) for epoch in range(4)}
    assert len(orders) == 16


@given(st.integers(1, 23), st.integers(1, 30), st.integers(1, 3), st.integers(0, 99))
def test_every_epoch_sees_every_record_once(count: int, prompts: int, epochs: int, seed: int) -> None:
    taken = list(iterate_step_indices(count, prompts, epochs, seed))
    assert len(taken) == epochs * steps_per_epoch(count, prompts)
    sizes = [len(chosen) for chosen, _ in taken]
    assert all(size == prompts for i, size in enumerate(sizes, start=1) if i % steps_per_epoch(count, prompts))
    records = np.concatenate([chosen for chosen, _ in taken]).reshape(epochs, count)
    for epoch in range(epochs):
        np.testing.assert_array_equal(records[epoch], epoch_permutation(count, seed, epoch))
    assert taken[-1][1] == DataCursor(epochs, 0)


@given(st.integers(1, 23), st.integers(1, 30), st.integers(1, 3), st.integers(0, 99))
def test_the_rest_is_the_same_from_every_cursor(count: int, prompts: int, epochs: int, seed: int) -> None:
    whole = list(iterate_step_indices(count, prompts, epochs, seed))
    for done, (_, cursor) in enumerate(whole, start=1):
        rest = iterate_step_indices(count, prompts, epochs, seed, start=cursor)
        for ours, theirs in itertools.zip_longest(rest, whole[done:]):
            np.testing.assert_array_equal(ours[0], theirs[0])
            assert ours[1] == theirs[1]


@pytest.mark.parametrize(("count", "prompts", "sizes"), [(6, 3, [3, 3]), (7, 3, [3, 3, 1]), (2, 5, [2]), (1, 1, [1])])
def test_the_edge_of_an_epoch(count: int, prompts: int, sizes: list[int]) -> None:
    one = list(iterate_step_indices(count, prompts, 2, 0))
    assert [len(chosen) for chosen, _ in one] == sizes * 2
    assert one[len(sizes) - 1][1] == DataCursor(1, 0) and steps_per_epoch(count, prompts) == len(sizes)


def test_nothing_is_left_after_the_last_epoch() -> None:
    assert list(iterate_step_indices(5, 2, 2, 0, start=DataCursor(2, 0))) == []


def test_equal_responses_have_the_mean_of_their_scores() -> None:
    example = Example(
        "p", (Response("a", score=1.0), Response("bb", score=3.0), Response("a", score=2.0), Response("ccc"))
    )
    found = tie_identical_responses(tokenize_by_characters(example))
    np.testing.assert_array_equal(found.scores, [1.5, 3, 1.5, np.nan])
