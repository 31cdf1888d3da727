"""Losses and gradients of SFT, reward model and DPO beside TRL's own trainers, on the same real text and the same tokens."""

from __future__ import annotations

import copy
import dataclasses
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from preftune.data.formats import read
from preftune.data.packing.batch import collate
from preftune.data.packing.reduction import StepTotals
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.losses.kl import divergence
from preftune.methods import Outputs, find_method
from preftune.models import comparison
from preftune.models.attention import PACKED_ATTENTION_NAME
from preftune.models.comparison import Predictions, compare_with_teacher
from preftune.models.policy import LanguageModel, RewardModel
from preftune.training.reference import LiveReference
from tests import tiny

trl = pytest.importorskip("trl", reason="needs TRL, a development dependency")
datasets = pytest.importorskip("datasets")

PAIRS = 6


@pytest.fixture(scope="module")
def rows():
    """Real pairs of the bundled sample, as TRL wants them."""
    turns = lambda messages: [{"role": m.role, "content": m.content} for m in messages]
    say = lambda response: [{"role": "assistant", "content": response.text}]
    found = [e for e in read("sample:hh_pairs").examples if sum(len(r.text) for r in e.responses) < 500][:PAIRS]
    return [{"prompt": turns(e.prompt), "chosen": say(e.responses[0]), "rejected": say(e.responses[1])} for e in found]


def arguments(kind, tmp_path, **changes):
    return kind(
        output_dir=str(tmp_path),
        per_device_train_batch_size=PAIRS,
        bf16=False,
        gradient_checkpointing=False,
        use_cpu=True,
        report_to=[],
        max_length=None,
        **changes,
    )


def gradients(model):
    return {name: p.grad.clone() for name, p in model.named_parameters() if p.grad is not None}


def assert_same_gradients(ours, theirs):
    """Relative to each tensor's own size. TRL's sums in fp32 round otherwise on each processor."""
    assert ours.keys() == theirs.keys() and len(ours) > 10
    for name, expected in theirs.items():
        size = expected.abs().max().clamp(min=1e-6)
        torch.testing.assert_close(
            ours[name] / size, expected / size, atol=5e-4, rtol=0, msg=lambda m, n=name: f"{n}: {m}"
        )


def pair_trees(ids, mask, attention):
    """TRL's batch [chosen rows, rejected rows] as our records: the same tokens, prompts shared."""
    tokenized = []
    for chosen, rejected in zip(range(len(ids) // 2), range(len(ids) // 2, len(ids)), strict=True):
        prompt = int(mask[chosen].argmax())
        cut = lambda row, p=prompt: ids[row][attention[row] == 1].numpy()[p:]
        assert torch.equal(ids[chosen][:prompt], ids[rejected][:prompt])
        both = (cut(chosen), cut(rejected))
        preference = np.array([[0.0, 1.0], [0.0, 0.0]])
        tokenized.append(
            TokenizedRecord(
                str(chosen), "", ids[chosen][:prompt].numpy(), both, (True, True), np.array([1.0, 0.0]), preference
            )
        )
    return tokenized


def ours_with_tree_attention(model):
    model = copy.deepcopy(model)
    model.set_attn_implementation(PACKED_ATTENTION_NAME)
    return model


def test_dpo_loss_and_gradient_equal_trl(rows, tmp_path):
    policy, reference = (
        tiny.model(seed=1, max_position_embeddings=2048),
        tiny.model(seed=2, max_position_embeddings=2048),
    )
    ours = LanguageModel(ours_with_tree_attention(policy))
    frozen = LanguageModel(ours_with_tree_attention(reference))
    trainer = trl.DPOTrainer(
        model=policy,
        ref_model=reference,
        args=arguments(trl.DPOConfig, tmp_path, beta=0.1),
        train_dataset=datasets.Dataset.from_list(rows),
        processing_class=tiny.tokenizer(),
    )
    batch = next(iter(trainer.get_train_dataloader()))
    loss = trainer.compute_loss(trainer.model.train(), dict(batch))
    loss.backward()
    tokenized = pair_trees(batch["input_ids"], batch["completion_mask"], batch["attention_mask"])
    assert sum(t.tokens for t in tokenized) < batch["attention_mask"].sum()
    method = find_method("dpo")
    packed = collate(tokenized, StepTotals.of(tokenized), method.loss.reduction)
    out = Outputs(token_logprobs=ours(packed), reference_logprobs=packed.per_response(LiveReference(frozen)(packed)))
    found, _ = method.loss(out, packed, method.options(beta=0.1))
    found.backward()
    assert abs(loss.item() - np.log(2)) > 0.05, "the two models must differ for the comparison to mean anything"
    assert found.item() == pytest.approx(loss.item(), rel=2e-4), "TRL sums log-probabilities in fp32, we in float64"
    assert_same_gradients(gradients(ours.hf), gradients(trainer.model))


@pytest.mark.parametrize(
    ("centering", "margins"), [(0.0, None), (0.01, None), (0.01, [3.0, 1.0, 1 / 3, 0.0, 2.0, 2 / 3])]
)
def test_reward_loss_and_gradient_equal_trl(rows, tmp_path, centering, margins):
    from transformers import AutoModelForSequenceClassification

    config = copy.deepcopy(tiny.model(max_position_embeddings=2048).config)
    config.num_labels, config.pad_token_id = 1, 0
    torch.manual_seed(3)
    classifier = AutoModelForSequenceClassification.from_config(config).float()
    inner = ours_with_tree_attention(classifier)
    ours = RewardModel(inner, head=inner.score)
    trainer = trl.RewardTrainer(
        model=classifier,
        args=arguments(trl.RewardConfig, tmp_path, center_rewards_coefficient=centering or None),
        train_dataset=datasets.Dataset.from_list(
            [{**r, "margin": m} for r, m in zip(rows, margins, strict=True)] if margins else rows
        ),
        processing_class=tiny.tokenizer(pad="<unk>"),
    )
    batch = next(iter(trainer.get_train_dataloader()))
    loss = trainer.compute_loss(trainer.model.train(), dict(batch))
    loss.backward()
    ids, attention = batch["input_ids"], batch["attention_mask"]
    half = len(ids) // 2
    shared = [int((ids[i] == ids[i + half]).long().cumprod(0).sum()) for i in range(half)]
    mask = torch.zeros_like(ids)
    for i, length in enumerate(shared):
        mask[i, length:] = mask[i + half, length:] = 1
    method = find_method("reward")
    tokenized = pair_trees(ids, mask, attention)
    if margins:
        assert sorted(batch["margin"].tolist()) == pytest.approx(sorted(margins))
        tokenized = [
            dataclasses.replace(t, margin=m * t.preference)
            for t, m in zip(tokenized, batch["margin"].tolist(), strict=True)
        ]
    packed = collate(tokenized, StepTotals.of(tokenized), method.loss.reduction)
    options = method.options(centering=centering, margin="given" if margins else "none")
    found, metrics = method.loss(Outputs(rewards=ours(packed)), packed, options)
    found.backward()
    assert found.item() == pytest.approx(loss.item(), rel=1e-5)
    assert_same_gradients(gradients(inner), gradients(trainer.model))
    accuracy = metrics["accuracy"][0] / metrics["accuracy"][1]
    assert accuracy.item() == pytest.approx(trainer._metrics["train"]["accuracy"][-1])


def test_sft_loss_and_gradient_equal_trl(rows, tmp_path):
    policy = tiny.model(seed=1, max_position_embeddings=2048)
    ours = LanguageModel(ours_with_tree_attention(policy))
    trainer = trl.SFTTrainer(
        model=policy,
        args=arguments(trl.SFTConfig, tmp_path, completion_only_loss=True),
        train_dataset=datasets.Dataset.from_list([{"prompt": r["prompt"], "completion": r["chosen"]} for r in rows]),
        processing_class=tiny.tokenizer(),
    )
    batch = next(iter(trainer.get_train_dataloader()))
    labels = batch["labels"]
    loss = trainer.compute_loss(trainer.model.train(), dict(batch), num_items_in_batch=(labels != -100).sum())
    loss.backward()
    tokenized = []
    for row in range(len(labels)):
        real = (
            batch["attention_mask"][row] == 1
            if "attention_mask" in batch
            else torch.ones_like(labels[row], dtype=torch.bool)
        )
        ids, target = batch["input_ids"][row][real].numpy(), labels[row][real].numpy()
        start = int((target != -100).argmax())
        tokenized.append(
            TokenizedRecord(str(row), "", ids[:start], (ids[start:],), (True,), np.array([1.0]), np.zeros((1, 1)))
        )
    method = find_method("sft")
    packed = collate(tokenized, StepTotals.of(tokenized), method.loss.reduction)
    found, _ = method.loss(Outputs(token_logprobs=ours(packed)), packed, method.options())
    found.backward()
    assert found.item() == pytest.approx(loss.item(), rel=1e-5)
    assert_same_gradients(gradients(ours.hf), gradients(trainer.model))


# ---- distillation beside TRL's functions: the same hidden states and heads give the same divergences and gradients


pytest.importorskip("trl", reason="needs TRL, a development dependency")
MIXES = (0.0, 0.3, 1.0)
TOKENS, VOCABULARY = 23, 61


def predictions(width: int, seed: int, softcap: float | None = None) -> Predictions:
    """Hidden states and a head of that width, with temperature 0.8."""
    made = torch.Generator().manual_seed(seed)
    draw = lambda rows: torch.randn(rows, width, generator=made).requires_grad_()
    options: dict[str, Any] = {"bias": None, "scale": 1 / 0.8, "softcap": softcap, "compute": torch.float32}
    return Predictions(draw(TOKENS), draw(VOCABULARY), options)


@pytest.mark.parametrize("mix", MIXES)
def test_the_loss_is_that_of_gkd(mix: float) -> None:
    from trl.experimental.gkd import GKDTrainer

    student, teacher = predictions(8, 1), predictions(16, 2)
    ours = divergence(student.logprobs(slice(None), VOCABULARY), teacher.logprobs(slice(None), VOCABULARY), mix)
    logits = [(one.hidden @ one.weight.T)[None] for one in (student, teacher)]
    theirs = GKDTrainer.generalized_jsd_loss(*logits, beta=mix, temperature=0.8, reduction="none")
    torch.testing.assert_close(ours, theirs[0].sum(-1))


@pytest.mark.parametrize("pieces", [False, True])
@pytest.mark.parametrize("mix", MIXES)
def test_values_and_gradients_are_those_of_the_distillation_trainer(
    mix: float, pieces: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also where the logits are computed in pieces, with a soft cap and a teacher of another width."""
    from trl.trainer.distillation_trainer import _chunked_divergence_loss

    if pieces:
        monkeypatch.setattr(comparison, "KEPT_BYTES", 0)
        monkeypatch.setattr(comparison, "CHUNK_BYTES", 4 * VOCABULARY * 5)
    targets = torch.arange(TOKENS)
    gradients: list[list[Tensor | None]] = []
    student, teacher = predictions(8, 1, softcap=5.0), predictions(16, 2, softcap=5.0)
    ours = compare_with_teacher(student, targets, teacher, mix)
    ours.divergence.mean().backward()
    gradients.append([student.hidden.grad, student.weight.grad])
    student = predictions(8, 1, softcap=5.0)
    theirs, entropy, count = _chunked_divergence_loss(
        student.hidden[None], teacher.hidden[None].detach(), student.weight, teacher.weight.detach(), torch.ones(1, TOKENS), mix,
        temperature=0.8, student_final_logit_softcapping=5.0, teacher_final_logit_softcapping=5.0,
    )  # fmt: skip
    theirs.backward()
    gradients.append([student.hidden.grad, student.weight.grad])
    torch.testing.assert_close(ours.divergence.mean(), theirs, rtol=1e-4, atol=1e-6)
    torch.testing.assert_close(ours.entropy.sum(), entropy)
    assert int(count) == TOKENS and teacher.hidden.grad is None
    torch.testing.assert_close(*gradients, rtol=1e-3, atol=1e-6)
