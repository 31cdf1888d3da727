"""Laws that hold for every row of the table of methods, so that a new row is tested before its author writes a test.

Most are checked exactly, in float64, on tables of log-probabilities and rewards that stand for a model; two on a tiny real one.
"""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from preftune.data.packing.batch import Batch, collate
from preftune.data.packing.reduction import StepTotals
from preftune.data.packing.tokenized_record import SCORE, TokenizedRecord, build_annotation_fields
from preftune.data.reasons import REASONS
from preftune.data.records import Comparison, Example, Response
from preftune.errors import UserError
from preftune.losses.metrics import Metrics
from preftune.methods import METHODS, Method, Outputs, find_method
from preftune.methods.responses import PairOptions, build_pair_mask, keep_best, keep_preferred
from preftune.models.attention import PACKED_ATTENTION_NAME
from preftune.models.policy import LanguageModel, RewardModel
from tests import tiny
from tests.oracles import losses as oracle

every_method = pytest.mark.parametrize("method", tiny.PER_RESPONSE.values(), ids=tiny.PER_RESPONSE)


def options_of(method: Method) -> Any:
    """Options off their defaults, so that a term which is off by default is under the law too."""
    numbers = {
        name: field.default + 0.3
        for name, field in method.options.model_fields.items()
        if isinstance(field.default, float)
    }
    return method.options(**numbers)


# ---------------------------------------------------------------- a table that stands for a model


@dataclasses.dataclass
class Table:
    """What a model would say of each record's responses: leaves of the loss, by record id, in the order of the record's responses."""

    token_logprobs: dict[str, list[Tensor]]
    reward: dict[str, Tensor]
    reference: dict[str, Tensor]

    @staticmethod
    def of(tokenized: Sequence[TokenizedRecord], seed: int = 0) -> Table:
        random = torch.Generator().manual_seed(seed)
        draw = lambda n: torch.randn(n, generator=random, dtype=torch.float64)
        return Table(
            {t.id: [(-draw(len(r)).abs()).requires_grad_() for r in t.responses] for t in tokenized},
            {t.id: draw(len(t.responses)).requires_grad_() for t in tokenized},
            {t.id: 3 * draw(len(t.responses)) for t in tokenized},
        )

    def leaves(self) -> list[Tensor]:
        return [*(one for many in self.token_logprobs.values() for one in many), *self.reward.values()]

    def outputs(
        self,
        batch: Batch,
        tokenized: Sequence[TokenizedRecord],
        rows: dict[str, list[int]] | None = None,
        absent: float = 0.0,
    ) -> Outputs:
        """As the models would give it; `rows[id]` names each response's place in the table, `absent` fills what is not there."""
        rows = rows or {t.id: list(range(len(t.responses))) for t in tokenized}

        def grid(values: dict[str, Tensor]) -> Tensor:
            heads = next(iter(values.values())).shape[1:]
            full = torch.full((*batch.present.shape, *heads), absent, dtype=torch.float64)
            return torch.stack(
                [torch.cat([values[t.id][rows[t.id]], full[g, len(t.responses) :]]) for g, t in enumerate(tokenized)]
            )

        tokens = torch.cat([self.token_logprobs[t.id][n] for t in tokenized for n in rows[t.id]])
        return Outputs(token_logprobs=tokens, rewards=grid(self.reward), reference_logprobs=grid(self.reference))


KL_BASELINE = oracle.KL_BASELINE
"""What a survey found, where a method makes one: the laws hold for any number."""


def only_needed(method: Method, out: Outputs, options: Any = None) -> Outputs:
    """What the row says it needs; the rest is not there to be read."""
    options = options or method.options()
    return Outputs(
        token_logprobs=out.token_logprobs
        if method.loss.model == "policy" or method.loss.language_head(options)
        else None,
        rewards=out.rewards if method.loss.model == "reward" else None,
        reference_logprobs=out.reference_logprobs if method.reference(options) else None,
        survey=KL_BASELINE if method.loss.survey else None,
    )


Result = tuple[float, list[Tensor], dict[str, float]]


def step(
    method: Method,
    table: Table,
    parts: Sequence[Sequence[TokenizedRecord]],
    *,
    orders: dict[str, list[int]] | None = None,
    absent: float = 0.0,
    options: Any = None,
) -> Result:
    """Loss, gradients of the table and metrics of one step on records cut into micro-batches.

    `orders[id]` says in which order a record lists its responses; the table stays as it was.
    """
    options = options or options_of(method)
    kept, rows = [], {}
    for part in parts:
        kept.append([])
        for record in part:
            order = (orders or {}).get(record.id, list(range(len(record.responses))))
            told = method.loss.select_responses(named(record).keep(order), options)
            assert isinstance(told, TokenizedRecord)
            rows[record.id] = [int(r[0]) for r in told.responses]
            kept[-1].append(dataclasses.replace(told, responses=tuple(r[1:] for r in told.responses)))
    totals = StepTotals.of([t for part in kept for t in part])
    loss, sums = torch.zeros((), dtype=torch.float64), {}
    for part in (part for part in kept if part):
        batch = collate(part, totals, method.loss.reduction)
        one, metrics = method.loss(
            only_needed(method, table.outputs(batch, part, rows, absent), options), batch, options
        )
        loss = loss + one
        for name, ratio in metrics.items():
            for end, value in zip(("above", "below"), ratio, strict=True):
                sums[f"{name} {end}"] = sums.get(f"{name} {end}", 0.0) + value.item()
    leaves = table.leaves()
    found = torch.autograd.grad(loss, leaves, allow_unused=True)
    return loss.item(), [torch.zeros_like(x) if g is None else g for g, x in zip(found, leaves, strict=True)], sums


def named(record: TokenizedRecord) -> TokenizedRecord:
    """The record with each response's place in the table as its first token, to be followed through `keep`."""
    return dataclasses.replace(
        record, responses=tuple(np.concatenate([[n], r]) for n, r in enumerate(record.responses))
    )


def assert_same(ours: Result, theirs: Result) -> None:
    assert ours[0] == pytest.approx(theirs[0], rel=1e-9, abs=1e-12)
    assert sum(float(g.abs().sum()) for g in theirs[1]) > 0
    torch.testing.assert_close(ours[1], theirs[1], atol=1e-9, rtol=1e-7)
    assert ours[2] == pytest.approx(theirs[2], rel=1e-6, abs=1e-9)


@st.composite
def forests(draw) -> list[TokenizedRecord]:
    """Two to five records of two to four responses, ranked with ties or compared by people; each has something that is preferred."""
    tokenized = []
    for i in range(draw(st.integers(2, 5))):
        sizes = draw(st.lists(st.integers(1, 4), min_size=2, max_size=4))
        n = len(sizes)
        ranks = [1, 2, *draw(st.lists(st.integers(1, 3), min_size=n - 2, max_size=n - 2))]
        said = (Comparison(0, 1, 0.75), Comparison(n - 1, 0, 0.25)) if draw(st.booleans()) else ()
        responses = tuple(Response("r", rank=rank, score=2.0 - rank, label=rank == 1) for rank in ranks)
        shape = tiny.record(draw(st.integers(1, 4)), tuple(sizes), seed=i, name=f"record {i}")
        tokenized.append(
            dataclasses.replace(shape, **build_annotation_fields(Example("p", responses, comparisons=said)))
        )
    return tokenized


# ---------------------------------------------------------------- laws on tables


@pytest.mark.few(8)
@every_method
@given(forests(), st.data())
def test_any_cut_into_micro_batches_gives_the_same_gradient(
    method: Method, tokenized: list[TokenizedRecord], data
) -> None:
    table = Table.of(tokenized)
    at = data.draw(st.lists(st.integers(0, 4), min_size=len(tokenized), max_size=len(tokenized)))
    parts = [[t for t, part in zip(tokenized, at, strict=True) if part == p] for p in range(5)]
    assert_same(step(method, table, parts), step(method, table, [tokenized]))


@pytest.mark.few(8)
@every_method
@given(forests(), st.randoms(use_true_random=False))
def test_the_order_of_responses_and_of_prompts_does_not_matter(
    method: Method, tokenized: list[TokenizedRecord], random
) -> None:
    """Where two responses are equally good, either may be the one that is kept: such records are given one that is best."""
    tokenized = [only_one_best(record) for record in tokenized]
    table = Table.of(tokenized)
    orders = {t.id: random.sample(range(len(t.responses)), len(t.responses)) for t in tokenized}
    shuffled = random.sample(tokenized, len(tokenized))
    assert_same(step(method, table, [shuffled], orders=orders), step(method, table, [tokenized]))


def only_one_best(record: TokenizedRecord) -> TokenizedRecord:
    """A ranking with one best response, the rest as it was."""
    scores, preference = record.scores.copy(), record.preference.copy()
    scores[0] = np.nanmax(scores) + 1
    preference[0, 1:], preference[1:, 0] = 1, 0
    return dataclasses.replace(record, scores=scores, preference=preference)


@every_method
@pytest.mark.parametrize("absent", [-1e3, 7.0, 1e3])
def test_an_absent_response_changes_nothing(method: Method, absent: float) -> None:
    """Whatever stands in the grid where a prompt has no response; nor does it matter that another prompt has more of them."""
    tokenized = [tiny.record(3, (2, 4), seed=1), tiny.record(2, (1, 3, 2, 5), seed=2), tiny.record(4, (3, 1), seed=3)]
    table = Table.of(tokenized)
    alone = step(method, table, [[record] for record in tokenized], absent=0.0)
    assert_same(step(method, table, [tokenized], absent=absent), alone)


@every_method
def test_a_row_needs_what_it_says(method: Method) -> None:
    """Without any one of the things it names it cannot compute; all laws here run without the others."""
    tokenized = [
        t
        for t in (method.loss.select_responses(tiny.record(3, (2, 4), seed=s), method.options()) for s in range(2))
        if isinstance(t, TokenizedRecord)
    ]
    batch = collate(tokenized, reduction=method.loss.reduction)
    out = only_needed(method, Table.of(tokenized).outputs(batch, tokenized))
    named_needs = [name for name, value in vars(out).items() if value is not None and name != "progress"]
    assert named_needs
    method.loss(out, batch, method.options())
    for name in named_needs:
        with pytest.raises((AssertionError, TypeError)):
            method.loss(dataclasses.replace(out, **{name: None}), batch, method.options())


@every_method
def test_a_record_that_lacks_what_the_row_needs_is_named_not_trained_on(method: Method) -> None:
    """One response, ties and unknown order either serve the method or are refused under a reason that is explained."""
    bare = dataclasses.replace(tiny.record(3, (2, 4)), scores=np.full(2, np.nan), preference=np.zeros((2, 2)))
    for record in (bare, bare.keep([0]), dataclasses.replace(bare, scores=np.zeros(2))):
        told = method.loss.select_responses(record, method.options())
        if isinstance(told, str):
            assert told in REASONS
            continue
        batch = collate([told], reduction=method.loss.reduction)
        table = Table.of([told])
        loss, _ = method.loss(only_needed(method, table.outputs(batch, [told])), batch, method.options())
        found = torch.autograd.grad(loss, table.leaves(), allow_unused=True)
        assert loss.isfinite() and any(g is not None and g.abs().sum() > 0 for g in found)


@every_method
def test_metrics_have_no_gradient_and_the_one_that_judges_is_there(method: Method) -> None:
    tokenized = [
        t
        for t in (method.loss.select_responses(tiny.record(3, (2, 4), seed=s), method.options()) for s in range(2))
        if isinstance(t, TokenizedRecord)
    ]
    batch = collate(tokenized, reduction=method.loss.reduction)
    out = only_needed(method, Table.of(tokenized).outputs(batch, tokenized))
    loss, metrics = method.loss(out, batch, method.options())
    assert loss.requires_grad and not any(part.requires_grad for ratio in metrics.values() for part in ratio)
    assert method.loss.best_metric[0] in {"loss", *metrics}


# ---------------------------------------------------------------- golden losses


GOLDEN = json.loads(oracle.FILE.read_text(encoding="utf-8"))


def test_every_method_has_a_golden_loss_and_the_oracle_still_gives_it() -> None:
    assert {case["method"] for case in GOLDEN["losses"]} == set(tiny.PER_RESPONSE)
    assert all(
        any(case["method"] == name and not case["options"] for case in GOLDEN["losses"]) for name in tiny.PER_RESPONSE
    )
    told = oracle.golden()
    expected = [{**case, "loss": pytest.approx(case["loss"], rel=1e-12)} for case in GOLDEN["losses"]]
    assert told == {**GOLDEN, "losses": expected}, "run python -m tests.oracles.losses"


@pytest.mark.parametrize("case", GOLDEN["losses"], ids=lambda case: f"{case['method']} {case['options'] or ''}")
def test_golden_loss(case: dict[str, Any]) -> None:
    method = METHODS[case["method"]]
    tokenized, table = [], Table({}, {}, {})
    for i, row in enumerate(GOLDEN["records"]):
        sizes = tuple(len(tokens) for tokens in row["logps"])
        labels = (
            row["labels"] if method.name == "kto" else [None] * len(sizes)
        )  # SFT would leave out the undesirable ones
        said = zip(row["ranks"], row["scores"], labels, strict=True)
        example = Example("p", tuple(Response("r", rank=rank, score=score, label=label) for rank, score, label in said))
        tokenized.append(dataclasses.replace(tiny.record(2, sizes, name=str(i)), **build_annotation_fields(example)))
        table.token_logprobs[str(i)] = [torch.tensor(tokens, dtype=torch.float64) for tokens in row["logps"]]
        table.reward[str(i)] = torch.tensor(row["rewards"], dtype=torch.float64)
        table.reference[str(i)] = torch.tensor(row["reference"], dtype=torch.float64)
    options = method.options(**case["options"])
    kept = [method.loss.select_responses(named(t), options) for t in tokenized]
    rows = {t.id: [int(r[0]) for r in t.responses] for t in kept if isinstance(t, TokenizedRecord)}
    bare = [
        dataclasses.replace(t, responses=tuple(r[1:] for r in t.responses))
        for t in kept
        if isinstance(t, TokenizedRecord)
    ]
    batch = collate(bare, reduction=method.loss.reduction)
    loss, _ = method.loss(only_needed(method, table.outputs(batch, bare, rows), options), batch, options)
    assert len(bare) == len(tokenized) and loss.item() == pytest.approx(case["loss"], rel=1e-6)


# ---------------------------------------------------------------- laws on a real model


def models(method: Method) -> tuple[LanguageModel | RewardModel, LanguageModel]:
    """A model for this row and a frozen copy of its policy, as training starts."""
    pair = [tiny.model(seed=3, scale=2.0) for _ in range(2)]
    for inner in pair:
        inner.set_attn_implementation(PACKED_ATTENTION_NAME)
    torch.manual_seed(0)
    return (RewardModel(pair[0]) if method.loss.model == "reward" else LanguageModel(pair[0])), LanguageModel(
        pair[1]
    ).requires_grad_(False)


def loss_of(
    method: Method, model: LanguageModel | RewardModel, reference: LanguageModel, batch: Batch
) -> tuple[Tensor, Metrics]:
    said = model(batch)
    out = Outputs(
        token_logprobs=said if method.loss.model == "policy" else None,
        rewards=said if method.loss.model == "reward" else None,
        reference_logprobs=batch.per_response(reference(batch)).detach()
        if method.reference(method.options())
        else None,
        survey=0.0 if method.loss.survey else None,
    )
    return method.loss(out, batch, method.options())


@pytest.mark.few(8)
@every_method
def test_a_real_model_gets_one_gradient_however_it_accumulates(method: Method) -> None:
    """(4, 1), (2, 2) and (1, 4) micro-batches of ragged records, after a step away from the reference."""
    model, reference = models(method)
    kept = [
        method.loss.select_responses(tiny.record(p, rs, seed=i), method.options())
        for i, (p, rs) in enumerate([(3, (9, 2)), (7, (1, 4, 6)), (12, (3, 3)), (2, (14, 5))])
    ]
    tokenized = [t for t in kept if isinstance(t, TokenizedRecord)]
    with torch.no_grad():
        for p in model.parameters():
            p.add_(0.02 * torch.randn_like(p))
    found = []
    for size in (4, 2, 1):
        model.zero_grad()
        for at in range(0, len(tokenized), size):
            loss_of(
                method,
                model,
                reference,
                collate(tokenized[at : at + size], StepTotals.of(tokenized), method.loss.reduction),
            )[0].backward()
        found.append({name: p.grad.clone() for name, p in model.named_parameters() if p.grad is not None})
    assert len(found[0]) > 10
    for other in found[1:]:
        assert other.keys() == found[0].keys()
        for name, grad in found[0].items():
            size = grad.abs().max().clamp(min=1e-6)
            torch.testing.assert_close(
                other[name] / size, grad / size, atol=1e-4, rtol=0, msg=lambda m, n=name: f"{n}: {m}"
            )


LEAST = {"nca": math.log(3 / 2) + math.log(3) / 2}
"""The smallest loss, where it is not 0: in NCA the preferred response has it at a sigmoid of 2/3."""


@pytest.mark.few(8)
@every_method
def test_training_makes_the_preferred_response_likelier(method: Method) -> None:
    """Best against worst, in reward or in log-probability, in each record; and the method's own loss falls from where theory has it.

    Ratings lie further apart than the rewards of an untrained model, so that learning them is raising the better one too.
    """
    model, reference = models(method)
    raw = [tiny.record(5, (4, 6), seed=1), tiny.record(8, (7, 3, 5), seed=2), tiny.record(3, (5, 5), seed=3)]
    raw = [dataclasses.replace(record, ratings={SCORE: 3 * record.scores}) for record in raw]
    tokenized = [
        t for t in (method.loss.select_responses(r, method.options()) for r in raw) if isinstance(t, TokenizedRecord)
    ]
    batch, everything = collate(tokenized, reduction=method.loss.reduction), collate(raw)

    @torch.no_grad()
    def lead() -> Tensor:
        said = model(everything)
        values = said if method.loss.model == "reward" else everything.per_response(said)
        return torch.stack([values[g, 0] - values[g, len(t.responses) - 1] for g, t in enumerate(raw)])

    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    before, losses, judged = lead(), [], []
    for _ in range(12):
        loss, metrics = loss_of(method, model, reference, batch)
        losses.append(loss.item())
        name = method.loss.best_metric[0]
        judged.append(loss.item() if name == "loss" else (metrics[name][0] / metrics[name][1]).item())
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    assert (lead() > before).all()
    least = LEAST.get(method.name, 0.0)
    assert losses[-1] - least < 0.5 * (losses[0] - least)
    assert judged[-1] < judged[0] if method.loss.best_metric[1] == "min" else judged[-1] == max(judged) > 0.99
    expected = method.loss.first_loss(tokenized, method.options())
    if expected is not None:
        assert losses[0] == pytest.approx(expected, rel=1e-6, abs=1e-6)


# ---- what a row keeps of a record, and how a row is found


NAN = float("nan")


@pytest.mark.parametrize(
    ("scores", "kept"),
    [([0, 2, 1], [1]), ([1, 1, 0], [0]), ([NAN, 0, 1], [2]), ([NAN, NAN, -5], [2]), ([NAN, NAN, NAN], [0, 1, 2])],
    ids=["best", "first of two best", "partly ordered", "one known", "unordered"],
)
def test_the_best_response_is_kept_or_all_where_nothing_orders_them(scores: list[float], kept: list[int]) -> None:
    record = dataclasses.replace(tiny.record(3, (2, 4, 5)), scores=np.array(scores, dtype=float), labels=None)
    told = keep_best(record, None)
    assert [r.tolist() for r in told.responses] == [record.responses[i].tolist() for i in kept]


def test_a_preference_keeps_every_response() -> None:
    record = tiny.record(3, (2, 4, 5))
    assert keep_preferred(record, None) is record
    assert keep_preferred(dataclasses.replace(record, preference=np.zeros((3, 3))), None) == "no_preference"


def test_a_slip_in_a_methods_name_is_answered_with_the_nearest() -> None:
    assert find_method("dpo") is METHODS["dpo"]
    with pytest.raises(UserError, match=r"there is no method 'rewards'\. Did you mean reward"):
        find_method("rewards")
    with pytest.raises(UserError, match="The methods are sft, reward, reward_pointwise, "):
        find_method("xyzzy")


@pytest.mark.parametrize(
    ("pairs", "kept"),
    [
        ("all", "01 02 03 12 13 23"),
        ("adjacent", "01 02 13 23"),
        ("best_vs_rest", "01 02 03"),
        ("best_vs_worst", "03"),
    ],
)
def test_the_pairs_of_a_ranking_that_are_compared(pairs: str, kept: str) -> None:
    """A ranking whose second and third are tied: K(K-1)/2 less the tie, neighbours, best with each, best with worst."""
    record = tiny.record(3, (1, 1, 1, 1))
    scores = np.array([3.0, 1.0, 1.0, 0.0])
    record = dataclasses.replace(record, scores=scores, preference=(scores[:, None] > scores[None, :]).astype(float))
    told = keep_preferred(record, PairOptions(pairs=pairs))
    expected = np.zeros((4, 4))
    for pair in kept.replace("12", "").split():
        expected[int(pair[0]), int(pair[1])] = 1
    np.testing.assert_array_equal(told.preference, expected)


def test_a_response_that_nothing_orders_is_in_no_chosen_pair() -> None:
    scores = np.array([np.nan, 2.0, 1.0])
    for pairs in ("adjacent", "best_vs_rest", "best_vs_worst"):
        mask = build_pair_mask(scores, pairs)
        assert mask[1, 2] and not mask[0].any() and not mask[:, 0].any()
    assert build_pair_mask(scores, "all").all()


def test_a_record_whose_best_and_worst_were_never_compared_has_no_pair_of_them() -> None:
    chain = tiny.record(3, (1, 1, 1))
    preference = np.array([[0.0, 1.0, 0.0], [0.0, 0.0, 1.0], [0.0, 0.0, 0.0]])
    chain = dataclasses.replace(chain, scores=np.array([1.0, 0.5, 0.0]), preference=preference)
    assert keep_preferred(chain, PairOptions(pairs="best_vs_worst")) == "no_preference"
