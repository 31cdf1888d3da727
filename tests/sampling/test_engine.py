"""The local engine beside a fresh forward pass, transformers' own generation and the enumerated law of a small model."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from scipy.stats import chisquare
from tokenizers import decoders

from preftune.data.packing.batch import collate
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Message
from preftune.errors import UserError
from preftune.models.attention import PACKED_ATTENTION_NAME
from preftune.models.lora import LoraAdapter
from preftune.models.policy import LanguageModel
from preftune.sampling import inference_weights
from preftune.sampling.chat import UNLIMITED_TOKENS, ChatReply, stream_reply
from preftune.sampling.engine import LocalEngine, _BatchScheduler, choose_cache_bytes, precast_linear_weights
from preftune.sampling.journal import Journal, open_partial_journal
from preftune.sampling.kv_cache import LayerKVStore
from preftune.sampling.samples import Sample, samples_to_record
from preftune.sampling.sampling import SamplingParams
from tests import tiny

ENDS = frozenset({2, 5, 9, 11, *range(40, 47)})
"""So many tokens end a turn that responses differ in length."""
PROMPTS = [np.random.default_rng(i).integers(7, 320, size).tolist() for i, size in enumerate((5, 19, 3, 12, 7, 5))]

ALIKE = [[*range(20, 32), *prompt] for prompt in PROMPTS]
"""The same behind what a template might put before all of them."""


def policy(
    kind: str = "llama", *, packed: bool = True, compute: torch.dtype = torch.float32, **changes: Any
) -> LanguageModel:
    inner = tiny.model(kind, scale=2.0, **changes)
    inner.set_attn_implementation(PACKED_ATTENTION_NAME)
    return LanguageModel(inner, packed=packed, compute=compute)


def drawn(
    model: LanguageModel,
    sampling: SamplingParams,
    *,
    prompts: Sequence[Sequence[int]] = PROMPTS,
    n: int = 4,
    seed: int = 0,
    **options: Any,
):
    """All samples by (prompt, number)."""
    engine = LocalEngine(model, ENDS, **options)
    found = list(engine.generate(prompts, n, sampling, seed))
    assert len({(s.prompt, s.number) for s in found}) == len(found) == n * len(prompts)
    return {(s.prompt, s.number): s for s in found}


def fresh_logp(model: LanguageModel, prompts: Sequence[Sequence[int]], samples: dict[tuple[int, int], Sample]) -> float:
    """Largest difference between reported log-probabilities and those of a forward pass over the whole text."""
    worst = 0.0
    for i, prompt in enumerate(prompts):
        mine = [samples[key] for key in sorted(samples) if key[0] == i]
        with torch.no_grad():
            fresh = model(collate([samples_to_record(prompt, mine)])).numpy()
        worst = max(worst, float(np.abs(fresh - np.concatenate([s.logp for s in mine])).max()))
    return worst


def test_on_a_gpu_the_cache_takes_a_third_of_the_free_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("preftune.sampling.cache_budget.get_memory_info", lambda device: (60 * 10**9, 80 * 10**9))
    cpu, gpu = torch.device("cpu"), torch.device("cuda", 0)
    assert [choose_cache_bytes(2.0, cpu), choose_cache_bytes(2.0, gpu), choose_cache_bytes(0.5, gpu)] == [
        2 * 10**9,
        20 * 10**9,
        5 * 10**8,
    ]


@pytest.mark.few(4)
@pytest.mark.parametrize(
    ("kind", "prompts"), [(kind, PROMPTS) for kind in tiny.ARCHITECTURES] + [("llama", ALIKE), ("gemma2", ALIKE)]
)
def test_reported_log_probabilities_are_those_of_a_fresh_forward_pass(kind: str, prompts: list[list[int]]) -> None:
    """Every family: sliding windows shorter than the text, soft caps, learned positions; groups that end at different times."""
    model = policy(kind)
    found = drawn(model, SamplingParams(max_new_tokens=40), prompts=prompts)
    assert len({len(s.ids) for s in found.values()}) > 4
    assert fresh_logp(model, prompts, found) < 1e-5
    assert all(np.allclose(s.logp, s.drawn_logp, atol=1e-5) for s in found.values())


def test_logits_are_divided_as_the_model_says() -> None:
    model = policy("granite", logits_scaling=4.0)
    assert fresh_logp(model, PROMPTS, drawn(model, SamplingParams(max_new_tokens=10))) < 1e-5


@pytest.mark.few(2)
@pytest.mark.parametrize(
    ("changes", "sampling"),
    [
        ({"cache_bytes": 1}, SamplingParams(20, top_k=20, repetition_penalty=1.3)),
        ({"cache_bytes": 110_000}, SamplingParams(max_new_tokens=30)),
        ({"cache_bytes": 110_000}, SamplingParams(20, top_k=20, repetition_penalty=1.3)),
        ({"order": [3, 1, 5, 0, 4, 2]}, SamplingParams(30, 0.7, 0.9)),
        ({"packed": False}, SamplingParams(20, top_k=20, repetition_penalty=1.3)),
        ({"packed": False}, SamplingParams(30, 0.0)),
    ],
    ids=str,
)
def test_a_response_is_the_same_whatever_its_batch_mates(sampling: SamplingParams, changes: dict) -> None:
    """Room for one prompt at a time, for three (shorter ones come while longer ones stay), other orders, and padded rows."""
    expected = drawn(policy(), sampling)
    order = changes.get("order", range(len(PROMPTS)))
    model = policy(packed=changes.get("packed", True))
    found = drawn(model, sampling, prompts=[PROMPTS[i] for i in order], cache_bytes=changes.get("cache_bytes", 2**30))
    for at, i in enumerate(order):
        for number in range(4):
            one, other = found[at, number], expected[i, number]
            assert (one.ids, one.finish) == (other.ids, other.finish)
            np.testing.assert_allclose(one.logp, other.logp, atol=1e-5)
            np.testing.assert_allclose(one.drawn_logp, other.drawn_logp, atol=1e-5)


def test_many_short_prompts_after_a_few_long_ones() -> None:
    """Where the cache holds four long prompts or twenty short ones, responses begin while others end."""
    random = np.random.default_rng(0)
    prompts = [random.integers(7, 320, size).tolist() for size in [100] * 4 + [3] * 40]
    model, sampling = policy(), SamplingParams(max_new_tokens=20)
    drawn_with = lambda size: {
        key: one.ids for key, one in drawn(model, sampling, prompts=prompts, n=1, cache_bytes=size).items()
    }
    assert drawn_with(250_000) == drawn_with(10**9)


def test_what_all_prompts_begin_with_is_read_once(monkeypatch: pytest.MonkeyPatch) -> None:
    read: list[int] = []
    forward = _BatchScheduler._run_decoder
    monkeypatch.setattr(
        _BatchScheduler, "_run_decoder", lambda self, ids, *more: read.append(len(ids)) or forward(self, ids, *more)
    )
    together = drawn(policy(), SamplingParams(max_new_tokens=30), prompts=ALIKE)
    assert read[0] == 12 + sum(map(len, PROMPTS))
    alone = drawn(policy(), SamplingParams(max_new_tokens=30), prompts=ALIKE, cache_bytes=1)
    for key, one in together.items():
        assert (one.ids, one.finish) == (alone[key].ids, alone[key].finish)
        np.testing.assert_allclose(one.logp, alone[key].logp, atol=1e-5)


def test_in_bf16_too() -> None:
    model = policy(compute=torch.bfloat16, hidden_size=64, head_dim=16)
    found = drawn(model, SamplingParams(max_new_tokens=30), prompts=ALIKE)
    assert fresh_logp(model, ALIKE, found) < 0.2
    assert np.mean([np.abs(s.logp - t.logp).mean() for s, t in _same_texts(model, found)]) < 0.02


def _same_texts(model: LanguageModel, found: dict[tuple[int, int], Sample]) -> list[tuple[Sample, Sample]]:
    """Each response drawn together with all, beside itself drawn with one prompt at a time, where the texts are the same."""
    alone = drawn(model, SamplingParams(max_new_tokens=30), prompts=ALIKE, cache_bytes=1)
    pairs = [(found[key], alone[key]) for key in found if found[key].ids == alone[key].ids]
    assert len(pairs) > len(found) // 2
    return pairs


def test_seeds_and_numbers_give_other_responses_and_asked_numbers_the_same_ones() -> None:
    model = policy()
    all_of = drawn(model, SamplingParams(max_new_tokens=12))
    assert len({s.ids for key, s in all_of.items() if key[0] == 0}) > 1
    assert any(s.ids != all_of[key].ids for key, s in drawn(model, SamplingParams(max_new_tokens=12), seed=1).items())
    some = list(
        LocalEngine(model, ENDS).generate(PROMPTS, [[3, 1], [], [0], [], [], [2]], SamplingParams(max_new_tokens=12))
    )
    assert {(s.prompt, s.number) for s in some} == {(0, 3), (0, 1), (2, 0), (5, 2)}
    assert all(s.ids == all_of[s.prompt, s.number].ids for s in some)


def enumerated(
    model: LanguageModel, prompt: list[int], depth: int, ends: frozenset[int], temperature: float
) -> dict[tuple[int, ...], float]:
    """The probability of every response of at most `depth` tokens, by plain forward passes of the whole text."""
    model.backbone.use_packed(False)
    law: dict[tuple[int, ...], float] = {}
    open_: dict[tuple[int, ...], float] = {(): 1.0}
    for length in range(1, depth + 1):
        grown: dict[tuple[int, ...], float] = {}
        for ids, mass in open_.items():
            with torch.no_grad():
                share = (model.hf(torch.tensor([prompt + list(ids)])).logits[0, -1].double() / temperature).softmax(-1)
            for token, p in enumerate(share.tolist()):
                target = law if token in ends or length == depth else grown
                target[(*ids, token)] = mass * p
        open_ = grown
    model.backbone.use_packed(True)
    return law


@pytest.mark.parametrize("temperature", [1.0, 0.7])
def test_responses_follow_the_enumerated_law_of_the_model(temperature: float) -> None:
    """All responses of up to three tokens over six tokens: chi-square of 12,000 draws."""
    model = policy(vocab_size=6)
    ends = frozenset({2})
    law = enumerated(model, [3, 4, 5], 3, ends, temperature)
    assert sum(law.values()) == pytest.approx(1)
    engine = LocalEngine(model, ends)
    samples = engine.generate([[3, 4, 5]], 12_000, SamplingParams(max_new_tokens=3, temperature=temperature))
    counts = Counter(s.ids for s in samples)
    assert set(counts) <= set(law)
    common = [ids for ids in law if law[ids] * 12_000 >= 5]
    found = np.array(
        [counts[ids] for ids in common] + [sum(counts.values()) - sum(counts[ids] for ids in common)], dtype=float
    )
    wanted = np.array([law[ids] for ids in common] + [1 - sum(law[ids] for ids in common)]) * 12_000
    keep = wanted > 0.5
    assert (
        len(common) > 20 and chisquare(found[keep], wanted[keep] * found[keep].sum() / wanted[keep].sum()).pvalue > 1e-3
    )


def test_greedy_is_transformers_greedy() -> None:
    model = policy()
    found = drawn(model, SamplingParams(40, 0.0), n=1)
    model.backbone.use_packed(False)
    for i, prompt in enumerate(PROMPTS):
        ids = torch.tensor([prompt])
        told = model.hf.generate(
            ids,
            attention_mask=torch.ones_like(ids),
            do_sample=False,
            max_new_tokens=40,
            eos_token_id=sorted(ENDS),
            pad_token_id=0,
        )
        assert found[i, 0].ids == tuple(told[0, len(prompt) :].tolist())


def test_a_response_ends_at_any_of_the_end_tokens_at_the_limit_or_at_a_stop_text() -> None:
    model = policy()
    found = drawn(model, SamplingParams(max_new_tokens=15))
    for sample in found.values():
        assert not ENDS & set(sample.ids[:-1])
        assert (sample.finish == "stop") == (sample.ids[-1] in ENDS)
        assert sample.finish == "stop" or len(sample.ids) == 15
    decode = lambda ids: "".join(chr(65 + t % 26) for t in ids)
    stops = SamplingParams(max_new_tokens=15, stop=("Q", "AB"))
    cut = drawn(model, stops, decode=decode)
    assert any(s.text_end is not None for s in cut.values())
    for key, sample in cut.items():
        text, whole = decode(sample.ids), decode(found[key].ids)
        at = [whole.find(stop) for stop in stops.stop if stop in whole]
        if sample.text_end is None:
            assert sample.ids == found[key].ids and not any(stop in text[:-1] for stop in stops.stop)
        else:
            assert sample.finish == "stop" and sample.text_end == min(at) and whole.startswith(text)


def test_the_window_cuts_and_a_prompt_that_fills_it_is_refused_before_anything_is_drawn() -> None:
    model = policy(max_position_embeddings=16)
    found = list(
        LocalEngine(model, frozenset()).generate([[7, 8, 9], list(range(20, 34))], 2, SamplingParams(max_new_tokens=40))
    )
    assert sorted(len(s.ids) for s in found) == [2, 2, 13, 13] and {s.finish for s in found} == {"length"}
    for prompts, words in (
        ([[7], list(range(20, 36))], "prompt 2: .*can read 16"),
        ([[]], "prompt 1: the prompt is empty"),
    ):
        with pytest.raises(UserError, match=words):
            list(LocalEngine(model, ENDS).generate(prompts, 1, SamplingParams()))


def test_tokens_are_told_as_they_come_and_giving_up_keeps_what_has_ended() -> None:
    told: dict[tuple[int, int], list[int]] = {}
    model = policy()
    found = drawn(
        model, SamplingParams(max_new_tokens=20), on_token=lambda i, n, token: told.setdefault((i, n), []).append(token)
    )
    assert {key: tuple(ids) for key, ids in told.items()} == {key: s.ids for key, s in found.items()}
    steps = itertools.count()
    some = list(
        LocalEngine(model, ENDS).generate(
            PROMPTS, 4, SamplingParams(max_new_tokens=20), should_stop=lambda: next(steps) == 6
        )
    )
    assert 0 < len(some) < len(found) and all(s.ids == found[s.prompt, s.number].ids for s in some)


def test_an_adapter_speaks_in_the_rollout() -> None:
    """After a large change of the adapter sampler and trainer agree, and both say something else than before."""
    model = policy()
    adapter = LoraAdapter(model.hf, rank=4, alpha=8.0, dropout=0.0, targets="all-linear")
    before = drawn(model, SamplingParams(max_new_tokens=10))
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if "lora_" in name:
                parameter.add_(0.3 * torch.randn(parameter.shape, generator=torch.Generator().manual_seed(1)))
    after = drawn(model, SamplingParams(max_new_tokens=10))
    assert fresh_logp(model, PROMPTS, after) < 1e-5 and any(after[key].ids != before[key].ids for key in after)
    with adapter.off():
        assert all(s.ids == before[key].ids for key, s in drawn(model, SamplingParams(max_new_tokens=10)).items())


@pytest.mark.parametrize("temperature", [0.6, 1.4])
def test_the_drawing_distribution_is_reported_beside_temperature_1(temperature: float) -> None:
    model = policy()
    found = drawn(model, SamplingParams(max_new_tokens=12, temperature=temperature, top_p=0.9), n=2)
    model.backbone.use_packed(False)
    for (i, _), sample in found.items():
        with torch.no_grad():
            z = model.hf(torch.tensor([PROMPTS[i] + list(sample.ids)])).logits[0, len(PROMPTS[i]) - 1 : -1]
        at = torch.tensor(sample.ids).unsqueeze(1)
        np.testing.assert_allclose(sample.logp, z.log_softmax(-1).gather(1, at).squeeze(1), atol=1e-5)
        share, order = (z / temperature).softmax(-1).sort(descending=True)
        kept = torch.zeros_like(share).scatter(1, order, share * (share.cumsum(1) - share < 0.9))
        np.testing.assert_allclose(
            sample.drawn_logp, (kept / kept.sum(1, keepdim=True)).gather(1, at).squeeze(1).log(), atol=1e-4
        )


@pytest.mark.parametrize("bias", [True, False])
def test_weights_that_are_cast_once_give_the_products_of_autocast(bias: bool) -> None:
    torch.manual_seed(0)
    layer = torch.nn.Linear(48, 40, bias=bias)
    x = torch.randn(3, 48)
    with torch.no_grad(), torch.autocast("cpu", torch.bfloat16):
        plain = layer(x)
        with pytest.raises(RuntimeError), precast_linear_weights(torch.nn.Sequential(layer), torch.bfloat16):
            fast = layer(x)
            raise RuntimeError
        assert torch.equal(layer(x), plain)
    assert fast.dtype == plain.dtype == torch.bfloat16 and (fast.float() - plain.float()).abs().max() < 0.02
    assert layer(x).dtype == layer.weight.dtype == torch.float32


def test_a_store_keeps_what_is_in_use_when_it_grows() -> None:
    like, store = torch.zeros(1, 2, 4), LayerKVStore()
    for part in store.reserve(2, 20, like):
        part[:] = torch.arange(part.numel()).view(part.shape)
    keys, values = store.reserve(1, 3, like)
    assert keys.shape == (2, 2, 4, 32) and values.shape == (2, 2, 32, 4)
    more_keys, more_values = store.reserve(5, 33, like)
    assert (
        more_keys.shape == (5, 2, 4, 64)
        and torch.equal(more_keys[:2, :, :, :32], keys)
        and torch.equal(more_values[:2, :, :32], values)
    )
    assert not more_keys[2:].any() and not more_values[:, :, 32:].any()


def test_bf16_uses_the_trainer_s_numbers_and_leaves_the_weights_as_they_were() -> None:
    model = policy(compute=torch.bfloat16)
    before = {name: p.detach().clone() for name, p in model.named_parameters()}
    found = drawn(model, SamplingParams(max_new_tokens=20))
    assert fresh_logp(model, PROMPTS, found) < 0.15
    after = dict(model.named_parameters())
    assert all(torch.equal(after[name], value) and after[name].requires_grad for name, value in before.items())


# ---- samples on disk: none lost, none doubled, whatever moment the writer died at


HEADER = {"model": "m", "seed": 0}


def write(path: Path, count: int) -> None:
    with Journal(path, HEADER) as journal:
        for number in range(count):
            if number not in journal.done.get("p", set()):
                journal.add({"prompt": "p", "number": number, "text": f"é\u2028{number}"})


def test_any_torn_end_costs_at_most_the_line_that_was_torn(tmp_path: Path) -> None:
    write(tmp_path / "whole", 4)
    whole = (tmp_path / "whole").read_bytes()
    for cut in range(len(whole) + 1):
        path = tmp_path / "torn"
        path.write_bytes(whole[:cut])
        write(path, 4)
        assert path.read_bytes() == whole


def test_what_is_read_back_is_what_was_in_memory(tmp_path: Path) -> None:
    write(tmp_path / "j", 2)
    with Journal(tmp_path / "j", HEADER) as journal:
        journal.add({"prompt": "q", "number": 0, "scores": [0.1, None]})
        journal.add({"prompt": "p", "number": 1, "text": "anew"})
        journal.note({"question": "?", "reply": "é"})
        done, notes = journal.done, journal.notes
    assert [one.get("text") for one in journal.samples()] == ["é\u20280", "anew", None]
    with Journal(tmp_path / "j", HEADER) as journal:
        assert journal.done == done and journal.notes == notes == [{"question": "?", "reply": "é"}]


def test_samples_of_another_setting_are_refused_and_left_alone(tmp_path: Path) -> None:
    write(tmp_path / "j", 3)
    before = (tmp_path / "j").read_bytes()
    with pytest.raises(UserError, match="seed was 0 and is now 1"), Journal(tmp_path / "j", HEADER | {"seed": 1}):
        pass
    (tmp_path / "other").write_text("hello\n")
    with pytest.raises(UserError, match="no unfinished samples"), Journal(tmp_path / "other", HEADER):
        pass
    assert (tmp_path / "j").read_bytes() == before and (tmp_path / "other").read_text() == "hello\n"


@pytest.mark.parametrize("damage", [b"\0" * 9, b"\xff", b'"prompt"', b'{"prompt":"p"}'])
def test_a_damaged_line_is_drawn_again_and_the_others_are_kept(damage: bytes, tmp_path: Path) -> None:
    write(tmp_path / "j", 4)
    lines = (tmp_path / "j").read_bytes().splitlines()
    (tmp_path / "j").write_bytes(b"\n".join([*lines[:2], damage, *lines[3:], b""]))
    write(tmp_path / "j", 4)
    with Journal(tmp_path / "j", HEADER) as journal:
        assert [one["number"] for one in journal.samples()] == [0, 2, 3, 1]


@pytest.mark.parametrize("damage", [b"\0" * 9, b"12"])
def test_a_damaged_first_line_is_one_line_that_says_what_to_remove(damage: bytes, tmp_path: Path) -> None:
    (tmp_path / "j.partial").write_bytes(damage + b"\n")
    with pytest.raises(UserError, match=r"damaged. Remove j\.partial"), Journal(tmp_path / "j.partial", HEADER):
        pass


def test_an_output_that_was_made_in_the_meantime_is_left_alone(tmp_path: Path) -> None:
    (tmp_path / "out.jsonl").write_text("mine")
    with pytest.raises(UserError, match="this file exists already"), open_partial_journal(tmp_path / "out.jsonl", {}):
        pass


# ---- one answer at a time: where it begins, and where it ends


QUESTION = (Message("user", "Say it."),)


@pytest.fixture(scope="module")
def model() -> LanguageModel:
    return LanguageModel(tiny.model(scale=2.0))


def test_a_thought_that_the_template_opens_is_in_the_answer_with_its_first_tag(model: LanguageModel) -> None:
    tokenizer = ChatTokenizer(
        tiny.tokenizer(template=tiny.TEMPLATE.replace("<|assistant|>' }}", "<|assistant|><think>\n' }}"))
    )
    pieces: list[str] = []
    text = stream_reply(model, tokenizer, QUESTION, SamplingParams(12, 0.0), 0, pieces.append).text
    assert text.startswith("<think>\n") and "".join(pieces) == text


def test_a_continued_text_keeps_the_space_before_its_first_word(model: LanguageModel) -> None:
    tokenizer = ChatTokenizer(tiny.tokenizer())
    whole = stream_reply(model, tokenizer, "Hello", SamplingParams(8, 0.0), 0, lambda piece: None)
    drops_first = tiny.tokenizer()  # as the tokenizers of Llama 2 and Mistral do
    drops_first.backend_tokenizer.decoder = decoders.Sequence(
        [decoders.ByteLevel(), decoders.Fuse(), decoders.Strip(whole.text[0], 1, 0)]
    )
    assert drops_first.decode(tokenizer.tokenizer.encode(whole.text, add_special_tokens=False)) == whole.text[1:]
    assert (
        stream_reply(model, ChatTokenizer(drops_first), "Hello", SamplingParams(8, 0.0), 0, lambda piece: None) == whole
    )


def test_an_answer_ends_when_nobody_waits_for_it(model: LanguageModel) -> None:
    pieces: list[str] = []
    said = stream_reply(
        model,
        ChatTokenizer(tiny.tokenizer()),
        QUESTION,
        SamplingParams(200, 0.0),
        0,
        pieces.append,
        should_stop=lambda: len(pieces) > 3,
    )
    assert isinstance(said, ChatReply) and said.cut and said.tokens < 50 and said.text == "".join(pieces)


def test_a_prompt_is_read_to_the_end_of_the_answer_as_at_its_beginning(
    model: LanguageModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some models read long texts with other angles. An answer without a limit ends before that."""
    tokenizer = ChatTokenizer(tiny.tokenizer())
    begins = len(tokenizer.encode_prompt(QUESTION))
    monkeypatch.setattr(model.backbone, "same_rope_up_to", begins + 5)
    assert (
        stream_reply(model, tokenizer, QUESTION, SamplingParams(UNLIMITED_TOKENS, 0.0), 0, lambda piece: None).tokens
        <= 5
    )
    assert stream_reply(model, tokenizer, QUESTION, SamplingParams(9, 0.0), 0, lambda piece: None).tokens == 9


def test_prepacked_fp32_weights_give_the_same_responses(monkeypatch: pytest.MonkeyPatch) -> None:

    model = LanguageModel(tiny.model("qwen2"))
    model.backbone.use_packed(True)

    def sample():
        samples = LocalEngine(model, frozenset()).generate([[5, 6, 7], [8]], 2, SamplingParams(16))
        return sorted(samples, key=lambda one: (one.prompt, one.number))

    plain = sample()
    packed = []
    make = inference_weights.make_linear_fn
    monkeypatch.setattr(inference_weights, "PACKED_FP32_BYTES", range(2**31))
    monkeypatch.setattr(
        inference_weights, "make_linear_fn", lambda *words, **more: (packed.append(more), make(*words, **more))[1]
    )
    for actual, expected in zip(sample(), plain, strict=True):
        assert actual.ids == expected.ids and actual.logp == pytest.approx(expected.logp, abs=1e-4)
    assert packed == [{"pack_fp32": True}] * (2 * 7 + 1)
    assert not any("forward" in vars(layer) for layer in model.modules() if type(layer) is torch.nn.Linear)
