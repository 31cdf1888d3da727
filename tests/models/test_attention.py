"""Packed rows of token records give every supported architecture's own numbers: forward, gradients, whatever the layout."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from preftune.data.packing.batch import PackedLayout, collate
from preftune.models import attention
from preftune.models.attention import PACKED_ATTENTION_NAME, PackedPlan, packed_attention
from preftune.models.layout import LONG_PROBE_SHAPES, choose_layout, make_probe_records, measure_packed_state_error
from preftune.models.policy import LanguageModel
from tests import tiny
from tests.second_device import second_device

RECORDS = [tiny.record(9, (5, 8), seed=1), tiny.record(4, (7,), seed=2), tiny.record(1, (3, 3, 10), seed=3)]

ALIKE = [tiny.record(16, (5, 8), seed=1), tiny.record(11, (7,), seed=2), tiny.record(20, (3, 1, 10), seed=3)]
"""The same with prompts that begin with the same ten tokens, and a response of one token."""
for _tree in ALIKE:
    _tree.prompt[:10] = ALIKE[0].prompt[:10]
RECORDS_BY_NAME = {"different prompts": RECORDS, "prompts that begin alike": ALIKE}


def plain_logps(model, tokenized):
    """[M] from one unpadded plain forward a response: transformers alone."""
    out = []
    for record in tokenized:
        for response in record.responses:
            ids = torch.tensor([[*record.prompt, *response]])
            logits = model(input_ids=ids, use_cache=False).logits[0].float()
            logp = torch.log_softmax(logits, -1)
            at = torch.arange(len(record.prompt) - 1, ids.shape[1] - 1)
            out.append(logp[at, torch.tensor(response)])
    return torch.cat(out)


def tree_model(kind, **changes):
    inner = tiny.model(kind, **changes)
    inner.set_attn_implementation(PACKED_ATTENTION_NAME)
    return LanguageModel(inner)


def gradients(model):
    return {n: p.grad.clone() for n, p in model.named_parameters() if p.grad is not None}


def test_what_prompts_begin_with_is_in_the_row_once():
    assert collate(RECORDS).layout.shared == 0 and collate(ALIKE).layout.shared == 10
    assert collate(ALIKE).tokens == sum(t.tokens for t in ALIKE) - 20
    assert collate(make_probe_records(1000)).layout.shared == 10, (
        "a model proves itself on such a row before it is read so"
    )


@pytest.mark.parametrize("tokenized", RECORDS_BY_NAME)
@pytest.mark.parametrize("kind", tiny.ARCHITECTURES)
def test_packed_equals_plain_forward_and_gradient(kind, tokenized):
    tokenized = RECORDS_BY_NAME[tokenized]
    packed, plain = tree_model(kind), tiny.model(kind)
    plain.set_attn_implementation("eager")
    assert packed.backbone.packed
    weight = torch.linspace(-1, 1, sum(t.response_tokens for t in tokenized))
    ours, theirs = packed(collate(tokenized)), plain_logps(plain, tokenized)
    torch.testing.assert_close(ours, theirs, atol=1e-5, rtol=1e-5)
    (ours * weight).sum().backward()
    (theirs * weight).sum().backward()
    expected = gradients(plain)
    got = gradients(packed.hf)
    assert got.keys() == expected.keys() and len(got) > 10
    for name, grad in expected.items():
        torch.testing.assert_close(
            got[name], grad, atol=1e-5 * max(1.0, grad.abs().max().item()), rtol=1e-5, msg=lambda m, n=name: f"{n}: {m}"
        )


@pytest.mark.parametrize("tokenized", RECORDS_BY_NAME)
@pytest.mark.parametrize("kind", tiny.ARCHITECTURES)
def test_padded_rows_equal_packed(kind, tokenized):
    model, batch = tree_model(kind), collate(RECORDS_BY_NAME[tokenized])
    packed, states = model(batch), model.backbone(batch)
    model.backbone.use_packed(False)
    torch.testing.assert_close(model(batch), packed, atol=1e-5, rtol=1e-5)
    torch.testing.assert_close(model.backbone(batch), states, atol=2e-5, rtol=1e-5)


@pytest.mark.few(3)
@pytest.mark.parametrize("tokenized", RECORDS_BY_NAME)
@pytest.mark.parametrize("window", [None, 5])
@pytest.mark.parametrize("softcap", [None, 4.0])
def test_flex_attention_gives_the_same_numbers(window, softcap, tokenized):
    """The GPU path, run without its compiler."""
    batch = collate(RECORDS_BY_NAME[tokenized])
    torch.manual_seed(0)
    q, k, v = (torch.randn(1, heads, batch.tokens, 16) for heads in (4, 2, 2))
    plan = PackedPlan(batch.layout)
    ours, _ = packed_attention(
        torch.nn.Identity(), q, k, v, None, sliding_window=window, softcap=softcap, packed_plan=plan
    )
    flex = attention._flex_attention(q[0], k[0], v[0], plan, window, 0.25, softcap)
    torch.testing.assert_close(flex.transpose(0, 1)[None], ours, atol=1e-5, rtol=1e-5)


@pytest.mark.long
@pytest.mark.parametrize(("window", "softcap", "sinks"), [(None, None, False), (9, 5.0, False), (9, None, True)])
def test_the_gradients_of_flex_attention_are_those_of_plain_attention(window, softcap, sinks, monkeypatch):
    """The GPU path, compiled as there but without its kernels, on two rows of other lengths."""
    from torch.nn.attention import flex_attention as flex

    monkeypatch.setattr(flex, "_validate_device", lambda *a: None)  # it refuses a backward pass on a CPU
    monkeypatch.setattr(flex, "flex_attention", attention.compile_flex_attention("aot_eager"))
    for tokenized in (((20, (30, 25)), (12, (9, 40))), ((150, (33, 25)), (110, (9, 44)))):
        layout = PackedLayout(tokenized)
        torch.manual_seed(0)
        ours = [torch.randn(heads, sum(layout.lengths), 32, requires_grad=True) for heads in (4, 2, 2)]
        ours += [torch.linspace(-2, 3, 4).requires_grad_()] if sinks else []
        plain = [x.detach().clone().requires_grad_() for x in ours]
        weight = torch.randn(4, sum(layout.lengths), 32)
        given = lambda tensors: (tensors[3] if sinks else None,)
        made = attention._flex_attention(*ours[:3], PackedPlan(layout), window, 0.2, softcap, *given(ours))
        expected = attention.attention(*plain[:3], layout, window, 0.2, softcap, *given(plain))
        torch.testing.assert_close(made, expected, atol=1e-5, rtol=1e-5)
        (made * weight).sum().backward()
        (expected * weight).sum().backward()
        for a, b in zip(ours, plain, strict=True):
            torch.testing.assert_close(a.grad, b.grad, atol=1e-5, rtol=1e-4)


def test_fused_attention_computes_in_the_type_of_the_values(monkeypatch):
    """Rotary embedding gives fp32 queries and keys under autocast, and kernels in fp32 are many times slower."""
    from torch.nn.attention import flex_attention as flex

    passed, whole = [], flex.flex_attention

    def noting(q, k, v, *more, **options):
        passed.append({q.dtype, k.dtype})
        return whole(q, k, v, *more)

    monkeypatch.setattr(flex, "flex_attention", noting)
    layout = PackedLayout(((20, (30, 25)),))
    q, k, v = (torch.randn(2, 75, 16, dtype=dtype) for dtype in (torch.float32, torch.float32, torch.bfloat16))
    assert attention._flex_attention(q, k, v, PackedPlan(layout), None, 0.25, None).dtype == torch.bfloat16
    assert passed == [{torch.bfloat16}]


def test_wide_heads_get_smaller_blocks_on_cards_with_little_shared_memory():
    ampere, hopper = 99 * 1024, 227 * 1024
    options = attention.choose_flex_kernel_options(256, ampere)
    assert options is not None and {name[:4] for name in options} == {"fwd_", "bwd_"}
    assert attention.choose_flex_kernel_options(128, ampere) == {"fwd_num_stages": 2}, (
        "three stages need all that there is, to the byte"
    )
    assert (
        attention.choose_flex_kernel_options(64, ampere) is None
        and attention.choose_flex_kernel_options(256, hopper) is None
    )


def test_the_row_that_proves_a_gpu_is_long_enough_for_the_kernels_that_train():
    assert collate(make_probe_records(1000, LONG_PROBE_SHAPES)).predicting.tokens > 2 * attention.BLOCK
    with second_device() as device:
        model = tree_model("llama").to(device)
        assert choose_layout(model, backward=True) is None and model.backbone.packed


def test_a_missing_compiler_is_named_with_what_to_install(monkeypatch):
    model = tree_model("llama")

    def fail(*arguments):
        raise RuntimeError("Failed to find C compiler. Please specify via CC environment variable.")

    monkeypatch.setattr(attention, "attention", fail)
    assert "install gcc and python3-dev" in choose_layout(model) and not model.backbone.packed


@pytest.mark.parametrize("window", [None, 5, 200])
def test_block_masks_from_lengths_are_those_of_the_whole_mask(window):
    from torch.nn.attention.flex_attention import create_block_mask

    rng = np.random.default_rng(0)
    sizes = lambda most, count: tuple(int(n) for n in rng.integers(1, most, count))
    for shared in (0, 8, 300):
        layout = PackedLayout(tuple((shared + prompt, sizes(400, 3)) for prompt in sizes(600, 3)), shared)
        ours = PackedPlan(layout).block_mask(window, torch.device("cpu"))
        tokens = shared + sum(layout.own)
        theirs = create_block_mask(ours.mask_mod, None, None, tokens, tokens, device="cpu")
        for part in ("kv_num_blocks", "full_kv_num_blocks", "q_num_blocks", "full_q_num_blocks"):
            assert torch.equal(getattr(ours, part), getattr(theirs, part)), part
        assert torch.equal(ours.to_dense(), theirs.to_dense())


def test_a_layout_with_other_gradients_is_not_used(monkeypatch):
    model = tree_model("llama")
    assert choose_layout(model, backward=True) is None and model.backbone.packed
    right = attention.attention
    monkeypatch.setattr(attention, "attention", lambda q, k, v, *more: right(q, k.detach(), v, *more))
    assert choose_layout(model) is None
    assert "differ" in choose_layout(model, backward=True) and not model.backbone.packed


MOE = {
    "num_experts": 4,
    "num_local_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 16,
    "pad_token_id": 0,
}


@pytest.mark.parametrize("kind", ["qwen2_moe", "phimoe", "doge"])
def test_a_sliding_window_is_kept_where_the_architecture_tells_it_to_the_mask_alone(kind):
    tokenized = [tiny.record(50, (5, 30), seed=1), tiny.record(4, (60,), seed=2)]
    inner = tiny.model(kind, sliding_window=40, use_sliding_window=True, max_window_layers=2, **MOE)
    theirs = plain_logps(inner, tokenized)
    inner.set_attn_implementation(PACKED_ATTENTION_NAME)
    model = LanguageModel(inner)
    choose_layout(model)
    torch.testing.assert_close(model(collate(tokenized)), theirs, atol=1e-4, rtol=1e-4)


def test_attention_sinks_take_their_share():
    """With one key a sink of logit 0 halves the output of a query whose score is 0."""
    q = torch.zeros(1, 2, 1, 4)
    k, v = torch.ones(1, 2, 1, 4), torch.ones(1, 2, 1, 4)
    plan = PackedPlan(collate([tiny.record(1, (1,))]).layout)
    q2, k2, v2 = (t.expand(1, 2, 2, 4) for t in (q, k, v))
    out, _ = packed_attention(torch.nn.Identity(), q2, k2, v2, None, s_aux=torch.zeros(2), packed_plan=plan)
    torch.testing.assert_close(out[0, 0], torch.full((2, 4), 0.5))
    torch.testing.assert_close(out[0, 1], torch.full((2, 4), 2 / 3))


def test_what_cannot_be_honoured_is_refused():
    q = torch.zeros(1, 2, 2, 4)
    plan = PackedPlan(collate([tiny.record(1, (1,))]).layout)
    with pytest.raises(ValueError, match="position_bias"):
        packed_attention(torch.nn.Identity(), q, q, q, None, position_bias=torch.zeros(1), packed_plan=plan)
    with pytest.raises(ValueError, match="without its plan"):
        packed_attention(torch.nn.Identity(), q, q, q, None)


def test_a_model_without_the_interface_falls_back_with_one_notice():
    bloom = tiny.model("bloom", n_layer=2, n_head=4)
    model = LanguageModel(bloom)
    notice = choose_layout(model)
    assert not model.backbone.packed and "padded rows" in notice
    torch.testing.assert_close(model(collate(RECORDS)), plain_logps(bloom, RECORDS), atol=1e-5, rtol=1e-5)


def test_a_layout_that_gives_other_numbers_is_not_used(monkeypatch):
    model = tree_model("llama")
    assert choose_layout(model) is None and model.backbone.packed
    monkeypatch.setattr(attention, "attention", lambda q, *_: q)
    assert measure_packed_state_error(model, make_probe_records(300)) > 1e-3
    assert "differ" in choose_layout(model) and not model.backbone.packed


@pytest.mark.parametrize("kind", ["llama", "gpt2", "gemma2"])
def test_gradient_checkpointing_changes_no_number(kind):
    plain, saving = tree_model(kind), tree_model(kind)
    saving.hf.activation_checkpointing_enable(activation_checkpointing_kwargs={"use_reentrant": False})
    for model in (plain, saving):
        model.train()
        model(collate(RECORDS)).sum().backward()
    for (name, a), (_, b) in zip(plain.named_parameters(), saving.named_parameters(), strict=True):
        torch.testing.assert_close(a.grad, b.grad, msg=lambda m, n=name: f"{n}: {m}")
