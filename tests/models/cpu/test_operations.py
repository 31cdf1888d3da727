"""The compiled operations against plain products in float64."""

from __future__ import annotations

import pytest
import torch

from preftune.data.packing.batch import PackedLayout
from preftune.models.attention import attention
from preftune.models.cpu import COMPILED
from preftune.models.logprobs import token_logprobs
from preftune.sampling.kv_cache import DecodeRows, decode_attention

operations = pytest.importorskip("preftune.models.cpu.operations", reason="numba is not installed")
BOTH = pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
NEAR = {torch.float32: 2e-6, torch.bfloat16: 4e-3}
"""Half of the last digit of bf16."""

ROWS = {
    "two responses": PackedLayout(((9, (5, 8)), (4, (7,)))),
    "one token each, a prompt alone": PackedLayout(((1, (1, 1)), (30, ()), (2, (1,)))),
    "no prompt": PackedLayout(((0, (3, 50)), (5, (2,)))),
    "more than a block of queries": PackedLayout(((64, (48, 65)), (131, (97, 1, 47, 49)), (96, (96,)))),
    "shared prefix": PackedLayout(((9, (5, 8)), (20, (7,))), 8),
    "long shared prefix": PackedLayout(((99, (3,)), (150, (1, 30)), (98, ())), 98),
}
SHAPES = [(4, 2, 16), (6, 2, 64), (3, 3, 80), (8, 1, 128)]


def normal(*shape: int, seed: int = 0, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed)).to(dtype)


def states(layout: PackedLayout, heads: int, kv: int, width: int, dtype: torch.dtype) -> list[torch.Tensor]:
    """Queries, keys, values and a gradient, as a model lays them out: heads of a token side by side."""
    tokens = layout.shared + sum(layout.own)
    return [
        normal(tokens, h, width, seed=seed, dtype=dtype).transpose(0, 1)
        for seed, h in enumerate((heads, kv, kv, heads))
    ]


def outcome(run, q, k, v, grad, layout, window):
    """The result and the gradients of queries, keys and values."""
    leaves = [x.detach().requires_grad_() for x in (q, k, v)]
    out = run(*leaves, layout, window, q.shape[2] ** -0.5, None, None)
    return out.detach(), *torch.autograd.grad(out, leaves, grad.to(out.dtype))


def far(ours: torch.Tensor, exact: torch.Tensor) -> float:
    return float((ours.double() - exact).norm() / exact.norm().clamp_min(1e-3))


@pytest.mark.few(60)
@pytest.mark.parametrize("window", [None, 2, 7, 50, 100])
@pytest.mark.parametrize(("heads", "kv", "width"), SHAPES)
@pytest.mark.parametrize("row", ROWS)
@BOTH
def test_attention_and_its_gradients(dtype, row, heads, kv, width, window):
    parts = states(ROWS[row], heads, kv, width, dtype)
    exact = outcome(attention.__wrapped__, *(x.double() for x in parts), ROWS[row], window)
    for ours, true in zip(outcome(operations._attention, *parts, ROWS[row], window), exact, strict=True):
        assert ours.dtype == dtype and ours.shape == true.shape and far(ours, true) < NEAR[dtype]


def test_a_response_does_not_see_another_response():
    layout = ROWS["more than a block of queries"]
    parts = states(layout, 6, 2, 64, torch.float32)
    before = outcome(operations._attention, *parts, layout, None)
    response = slice(177 + 131 + 97 + 1, 177 + 131 + 97 + 1 + 47)  # the third of the second record
    for x in parts[1:3]:
        x[:, response] = 100.0
    after = outcome(operations._attention, *parts, layout, None)
    others = torch.ones(parts[0].shape[1], dtype=torch.bool)
    others[response] = False
    assert torch.equal(after[0][:, others], before[0][:, others]) and torch.equal(
        after[1][:, others], before[1][:, others]
    )


def test_a_record_does_not_depend_on_threads_or_on_the_others():
    layout = ROWS["more than a block of queries"]
    parts, threads = states(layout, 6, 2, 64, torch.float32), torch.get_num_threads()
    whole = outcome(operations._attention, *parts, layout, None)
    try:
        for count in (1, 2, 3):
            torch.set_num_threads(count)
            assert all(map(torch.equal, outcome(operations._attention, *parts, layout, None), whole))
    finally:
        torch.set_num_threads(threads)
    second = slice(177, 177 + 325)
    alone = outcome(operations._attention, *(x[:, second] for x in parts), PackedLayout(layout.records[1:2]), None)
    assert all(torch.equal(ours, x[:, second]) for ours, x in zip(alone, whole, strict=True))


def test_what_attention_accepts():
    layout = ROWS["two responses"]
    q, k, v, _ = states(layout, 4, 2, 16, torch.float32)
    accepts = lambda *x, softcap=None, sinks=None: operations._accepts_attention(*x, layout, None, 1.0, softcap, sinks)
    assert accepts(q, k, v) and accepts(q, k, v.bfloat16())
    assert (
        not accepts(q.double(), k, v)
        and not accepts(q, k, v.half())
        and not accepts(q[..., :8], k[..., :8], v[..., :8])
    )
    assert (
        not accepts(q, k, v, softcap=50.0)
        and not accepts(q, k, v, sinks=torch.zeros(4))
        and not accepts(*(x.to("meta") for x in (q, k, v)))
    )


PROMPTS, GROUP, OWN = [70, 3, 129], [0, 2, 0, 1, 2, 2, 0], [0, 33, 64, 12, 5, 0, 31]


@pytest.mark.long
@pytest.mark.parametrize(
    ("heads", "kv", "width"), [(9, 3, 64), (4, 4, 32), (14, 2, 64), (8, 1, 80), (64, 1, 16), (4, 1, 512)]
)
@pytest.mark.parametrize("window", [None, 1, 20, 64, 130])
@BOTH
def test_attention_of_a_decoding_step(dtype, heads, kv, width, window):
    prompts = [normal(2, kv, n, width, seed=n, dtype=dtype) for n in PROMPTS]
    own = [normal(2, kv, n + 1, width, seed=50 + b, dtype=dtype) for b, n in enumerate(OWN)]
    q = normal(len(OWN), heads, width, seed=5, dtype=dtype)

    def stored(parts, tokens):
        both = torch.zeros(2, len(parts), kv, tokens, width, dtype=dtype)
        for at, part in enumerate(parts):
            both[:, at, :, : part.shape[2]] = part
        return both[0].mT.contiguous(), both[1].clone()

    new = torch.stack([x[:, :, -1] for x in own], 1)
    stores = *stored(prompts, 160), *stored([x[:, :, :-1] for x in own], 96)
    rows = DecodeRows.of(torch.tensor(GROUP), torch.tensor(OWN), torch.tensor(PROMPTS))
    options = rows, window, width**-0.5, None, None
    assert operations._accepts_decoding(q, *new, *stores, *options) == dtype
    plain = decode_attention.__wrapped__(q, *new, *(x.clone() for x in stores), *options)
    ours = operations._decode_attention(q, *new, *stores, *options)
    for b, group in enumerate(GROUP):
        k, v = torch.cat([prompts[group], own[b]], 2).double().repeat_interleave(heads // kv, 1)
        scores = torch.einsum("hd,hkd->hk", q[b].double(), k) * width**-0.5
        if window is not None:
            scores[:, : max(0, scores.shape[1] - window)] = -torch.inf
        exact = torch.einsum("hk,hkd->hd", scores.softmax(-1), v)
        assert far(ours[b], exact) < 2 * NEAR[dtype] and far(plain[b], exact) < 5 * NEAR[dtype]


@BOTH
@pytest.mark.parametrize(("vocabulary", "scale"), [(3, 1.0), (1000, 0.7), (5000, 2.0)])
def test_log_probabilities_and_their_gradients(dtype, vocabulary, scale):
    logits, targets = (4 * normal(5, vocabulary)).to(dtype), torch.tensor([0, 1, 2, 1, vocabulary - 1])
    weights = normal(2, 5, seed=1).double()

    def outcome(run, logits):
        logits = logits.detach().requires_grad_()
        logp, entropy = run(logits, targets, scale, True)
        return logp, entropy, torch.autograd.grad((weights * torch.stack([logp, entropy])).sum(), logits)[0]

    exact = outcome(token_logprobs.__wrapped__, logits.double())
    torch.testing.assert_close(exact[0], (scale * logits.double()).log_softmax(-1)[torch.arange(5), targets])
    *both, slope = outcome(operations._token_logprobs, logits)
    for ours, true in zip(both, exact, strict=False):
        torch.testing.assert_close(ours.double(), true, atol=3e-6, rtol=1e-6)
    assert slope.dtype == dtype and far(slope, exact[2]) < NEAR[dtype]


def test_a_token_that_cannot_come_has_no_part_in_the_entropy():
    logits = torch.tensor([[0.0, -torch.inf, 0.0]]).requires_grad_()
    logp, entropy = operations._token_logprobs(logits, torch.tensor([0]), 1.0, True)
    assert entropy.item() == pytest.approx(0.693147, abs=1e-6)
    (slope,) = torch.autograd.grad((logp + entropy).sum(), logits)
    assert slope[0].tolist() == pytest.approx([0.5, 0.0, -0.5], abs=1e-6)


def test_exp_is_exact_to_the_last_digit_but_one():
    from numba import njit

    from preftune.models.cpu import kernels

    @njit
    def over(x, out):
        for i in range(len(x)):
            out[i] = kernels.exp(x[i])

    x = torch.cat([torch.linspace(-87, 88, 50_001), torch.tensor([float("nan"), -torch.inf, 200.0])])
    found = torch.empty_like(x)
    over(x.numpy(), found.numpy())
    true = x[:-3].double().exp()
    assert float(((found[:-3] - true) / true).abs().max()) < 2**-23
    assert found[-3].isnan() and found[-2] == 0 and 1e38 < found[-1] < float("inf")


def test_bf16_is_rounded_as_pytorch_rounds_it():
    from numba import njit

    from preftune.models.cpu import kernels

    @njit
    def over(x, out):
        for i in range(len(x)):
            kernels.write_float(out, i, x[i])

    odd = [0.0, -0.0, 1.00390625, 1.01171875, 3.3895e38, float("inf"), float("-inf"), 1e-40]
    x = torch.cat([torch.tensor(odd), normal(10_000) * 10 ** normal(10_000, seed=1)])
    found = torch.empty(len(x), dtype=torch.bfloat16)
    over(x.numpy(), found.view(torch.int16).numpy())
    assert torch.equal(found.view(torch.int16), x.bfloat16().view(torch.int16))


def test_models_use_them():
    q, k, v, _ = states(ROWS["two responses"], 4, 2, 16, torch.float32)
    found = attention(q.requires_grad_(), k, v, ROWS["two responses"], None, 1.0, None, None)
    assert (type(found.grad_fn).__name__ == "_AttentionBackward") == COMPILED.on
