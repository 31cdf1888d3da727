"""A tiny random model of each text family of transformers goes through everything that commands do with a model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM, GenerationConfig

from preftune.data.packing.batch import collate
from preftune.data.packing.chat import ChatTokenizer
from preftune.errors import UserError
from preftune.models.attention import PACKED_ATTENTION_NAME
from preftune.models.load import disable_dropout
from preftune.models.open import open_policy, open_reward_model
from preftune.models.policy import LanguageModel
from preftune.models.save import save_model
from preftune.sampling.engine import LocalEngine
from preftune.sampling.sampling import SamplingParams
from tests import tiny
from tests.models.families import FAMILIES, small
from tests.models.test_attention import plain_logps
from tests.training import runs

RECORDS = [tiny.record(9, (5, 8), seed=1), tiny.record(4, (7,), seed=2)]


def save(kind: str, folder: Path) -> Any:
    """The plain transformers model, saved with a tokenizer."""
    torch.manual_seed(0)
    config = AutoConfig.for_model(kind, **small(kind))
    disable_dropout(config)
    model = AutoModelForCausalLM.from_config(config).float().eval()
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if parameter.ndim >= 2 and "embed" not in name:
                parameter.mul_(3)
    model.save_pretrained(folder)
    tiny.tokenizer().save_pretrained(folder)
    return model


def logps(model: Any, prompt: Any, response: Any) -> torch.Tensor:
    """[R] log-probabilities by the model's own logits, one row without padding."""
    logits = model(input_ids=torch.tensor([[*prompt, *response]]), use_cache=False).logits[0, len(prompt) - 1 : -1]
    return torch.log_softmax(logits.float(), -1).gather(1, torch.tensor(response)[:, None])[:, 0]


def generate(model: Any, prompt: Any, tokens: int) -> list[int]:
    """Greedy decoding by transformers, one row without padding."""
    model.generation_config = GenerationConfig()
    greedy = GenerationConfig(max_new_tokens=tokens, do_sample=False, eos_token_id=2, pad_token_id=0)
    ids = torch.tensor([list(prompt)])
    found = model.generate(ids, attention_mask=torch.ones_like(ids), generation_config=greedy)[0, ids.shape[1] :]
    return [int(token) for token in found]


RARE = {"zamba2", "bamba", "granitemoehybrid", "olmo_hybrid", "jamba", "nemotron_h", "mamba", "falcon_mamba", "bloom"}
"""Families that few people train, or that take long; `make soak` runs them."""


@pytest.mark.few(5)
@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=pytest.mark.slow if kind in RARE else ()) for kind in FAMILIES]
)
def test_log_probabilities_sampling_training_and_reward_model(kind: str, tmp_path: Path) -> None:
    plain, policy = save(kind, tmp_path / "start"), open_policy(str(tmp_path / "start"))
    with torch.no_grad():
        expected = torch.cat(
            [logps(plain, record.prompt, response) for record in RECORDS for response in record.responses]
        )
    ours = policy(collate(RECORDS))
    torch.testing.assert_close(ours, expected, atol=2e-4, rtol=1e-4)

    ours.mean().backward()
    gradients = [p.grad for p in policy.parameters() if p.grad is not None]
    assert len(gradients) > 3 and all(torch.isfinite(g).all() for g in gradients)

    prompts = [record.prompt.tolist() for record in RECORDS]
    for sample in LocalEngine(policy, frozenset({2})).generate(prompts, 1, SamplingParams(8, temperature=0)):
        assert list(sample.ids) == generate(plain, prompts[sample.prompt], 8)

    reward = open_reward_model(str(tmp_path / "start"), new_head="random")
    save_model(reward, ChatTokenizer(tiny.tokenizer()), tmp_path / "reward")
    again = open_reward_model(str(tmp_path / "reward"))
    with torch.no_grad():
        torch.testing.assert_close(again(collate(RECORDS)), reward(collate(RECORDS)), atol=1e-5, rtol=1e-4)


@pytest.mark.parametrize("kind", ["bert", "bart"])
def test_encoders_are_refused_in_one_line(kind: str, tmp_path: Path) -> None:
    save(kind, tmp_path / "start")
    AutoConfig.for_model(kind).save_pretrained(tmp_path / "start")
    with pytest.raises(UserError, match="Use a decoder-only language model") as caught:
        open_policy(str(tmp_path / "start"))
    assert "\n" not in str(caught.value)


# ---- long sequences: a record's numbers do not depend on other records, and one that is too long for the model is refused before the run


LONGROPE = {
    "kind": "phi3",
    "rope_parameters": {
        "rope_type": "longrope",
        "rope_theta": 10000.0,
        "short_factor": [1.0] * 4,
        "long_factor": [1.0, 2.0, 4.0, 8.0],
        "original_max_position_embeddings": 16,
    },
    "original_max_position_embeddings": 16,
}
DYNAMIC = {
    "kind": "llama",
    "rope_parameters": {"rope_type": "dynamic", "rope_theta": 10000.0, "factor": 4.0},
    "max_position_embeddings": 16,
}
ROPES = {"longrope": LONGROPE, "dynamic": DYNAMIC}
SHORT, LONG, LONGER = tiny.record(6, (6,), seed=1), tiny.record(12, (18,), seed=2), tiny.record(9, (31,), seed=3)


def model(rope: str, attention: str = PACKED_ATTENTION_NAME) -> LanguageModel:
    inner = tiny.model(**ROPES[rope])
    inner.set_attn_implementation(attention)
    return LanguageModel(inner)


@torch.no_grad()
@pytest.mark.parametrize("attention", [PACKED_ATTENTION_NAME, "sdpa"])
@pytest.mark.parametrize("rope", ROPES)
def test_a_record_has_the_numbers_that_transformers_gives_it_alone(rope: str, attention: str) -> None:
    ours = model(rope, attention)
    for tokenized in ([SHORT], [LONG, SHORT], [SHORT, LONGER, LONG, SHORT], [SHORT, SHORT]):
        alone = torch.cat([plain_logps(tiny.model(**ROPES[rope]), [record]) for record in tokenized])
        torch.testing.assert_close(ours(collate(tokenized)), alone, atol=1e-5, rtol=1e-5)


@torch.no_grad()
def test_records_that_begin_alike_do_not_share_what_depends_on_their_length() -> None:
    tokenized = [tiny.record(10, (3,), seed=1), tiny.record(13, (20,), seed=2)]
    tokenized[1].prompt[:10] = tokenized[0].prompt
    batch = collate(tokenized)
    assert batch.layout.shared
    expected = torch.cat([plain_logps(tiny.model(**LONGROPE), [record]) for record in tokenized])
    torch.testing.assert_close(model("longrope")(batch), expected, atol=1e-5, rtol=1e-5)


@pytest.mark.parametrize("attention", [PACKED_ATTENTION_NAME, "sdpa"])
def test_a_response_is_the_same_whatever_else_is_sampled(attention: str) -> None:
    engine = LocalEngine(model("longrope", attention), frozenset())
    sampling = SamplingParams(max_new_tokens=8)
    prompts = [SHORT.prompt.tolist(), LONG.prompt.tolist(), LONGER.prompt.tolist(), [*LONG.prompt, *LONG.responses[0]]]
    drawn = lambda some: {(tuple(some[one.prompt]), one.number): one for one in engine.generate(some, 2, sampling)}
    together = drawn(prompts)
    assert len(together) == 8
    for prompt in prompts:
        for key, alone in drawn([prompt]).items():
            assert together[key].ids == alone.ids
            torch.testing.assert_close(torch.tensor(together[key].logp), torch.tensor(alone.logp), atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("kind", ["gpt2", "opt"])
def test_a_record_that_is_longer_than_the_models_positions_is_refused_before_the_run(kind: str, tmp_path: Path) -> None:
    start = tiny.save(tmp_path / "start", kind, max_position_embeddings=128)
    with pytest.raises(
        UserError, match=r":\d+: a record has \d+ tokens, and \w+ can read 128\. Set max_length to 128 or less"
    ):
        runs.train(runs.command("sft", start, tmp_path / "run"))
    assert not list((tmp_path / "run").glob("checkpoints/*"))
    assert runs.train(runs.command("sft", start, tmp_path / "run", "max_length=128")) == 0


def test_rotary_embeddings_have_no_last_position() -> None:
    assert model("longrope").backbone.max_positions is None
