"""The load-balancing loss of mixture-of-experts models is that of transformers, and expert load is in the metrics."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest
import torch

from preftune.data.packing.batch import collate
from preftune.distributed.world import Processes
from preftune.errors import UserError
from preftune.methods import METHODS
from preftune.models.attention import PACKED_ATTENTION_NAME
from preftune.models.policy import LanguageModel
from preftune.models.router import summarize_expert_load
from preftune.training.learner import Learner, LearningRateSchedule
from preftune.training.optimizer import make_optimizer
from tests import tiny
from tests.models.families import small
from tests.models.test_families import save
from tests.training import runs

RECORDS = [tiny.record(14, (5, 150), seed=1), tiny.record(12, (7,), seed=2), tiny.record(20, (4, 3), seed=3)]
for other in RECORDS[1:]:
    other.prompt[:9] = RECORDS[0].prompt[:9]


def make_model(kind: str = "qwen3_moe", **config: Any) -> Any:
    return tiny.model(kind, **small(kind) | config)


def make_learner(model: Any, coefficient: float | None, *, packed: bool = True, budget: int = 4096) -> Learner:
    model.set_attn_implementation(PACKED_ATTENTION_NAME)
    method = METHODS["sft"]
    policy = LanguageModel(model, packed=packed)
    learner = Learner(method.loss, method.options(), policy, Processes(torch.device("cpu")), budget)
    learner.balance_experts(coefficient)
    return learner


def compute_plain_loss(model: Any) -> torch.Tensor:
    """The mean over the records of transformers' `aux_loss` on their padded rows. A row's last token is no input."""
    losses = []
    for record in RECORDS:
        rows = [torch.tensor([*record.prompt, *response[:-1]]) for response in record.responses]
        ids = torch.nn.utils.rnn.pad_sequence(rows, batch_first=True)
        losses.append(model(input_ids=ids, attention_mask=(ids > 0).long(), output_router_logits=True).aux_loss)
    return torch.stack(losses).mean()


def compute_gradient(learner: Learner) -> torch.Tensor:
    learner.model.train()
    for loss, _ in learner.losses(RECORDS, 0, lambda: False):
        loss.backward()
    return torch.cat([parameter.grad.flatten() for parameter in learner.model.hf.parameters()])


@pytest.mark.parametrize(
    ("kind", "options", "checkpointing"),
    [
        ("qwen3_moe", {}, True),
        ("qwen3_moe", {"packed": False}, False),
        ("qwen3_moe", {"budget": 40}, False),
        ("gpt_oss", {}, False),
    ],
)
def test_the_gradient_gains_that_of_transformers_aux_loss(kind: str, options: dict, checkpointing: bool) -> None:
    plain = make_model(kind)
    compute_plain_loss(plain).backward()
    grads = [torch.zeros_like(p) if p.grad is None else p.grad for p in plain.parameters()]
    expected = torch.cat([grad.flatten() for grad in grads])
    model = make_model(kind, output_router_logits=True, router_aux_loss_coef=3.0)
    if checkpointing:
        model.activation_checkpointing_enable(activation_checkpointing_kwargs={"use_reentrant": False})
    gained = compute_gradient(make_learner(model, None, **options))
    gained -= compute_gradient(make_learner(make_model(kind), 0.0, **options))
    assert expected.abs().max() > 1e-3
    torch.testing.assert_close(gained, 3 * expected, atol=2e-5, rtol=1e-3)


def test_a_step_logs_the_method_s_loss_the_auxiliary_loss_and_the_load() -> None:
    learner = make_learner(make_model(), 0.5, budget=40)
    learner.optimizer = make_optimizer(learner.parameters, weight_decay=0.0, betas=(0.9, 0.999), eps=1e-8)
    learner.schedule = LearningRateSchedule(1e-3, 10)
    before = learner.evaluate(RECORDS)["loss"]
    result = learner.step(RECORDS, 0)
    assert result.loss == pytest.approx(before)
    assert result.metrics["router_aux_loss"] == pytest.approx(compute_plain_loss(make_model()).item(), rel=1e-5)
    assert 1 < result.metrics["expert_load_max"] <= 2  # 2 of 4 experts for each token


def test_the_load_counts_each_token_of_the_row() -> None:
    learner = make_learner(make_model(), None)
    batch = collate(RECORDS)
    learner.loss(batch)
    assert learner.balancer.routers.load.sum(1).tolist() == [2 * batch.predicting.tokens] * 2
    load = torch.tensor([[6.0, 2, 0, 0], [2, 2, 2, 2]])
    assert summarize_expert_load(load) == {"expert_load_max": 2.0, "experts_unused": 0.25}


def test_a_config_that_does_not_ask_for_the_loss_gets_a_notice_and_a_dense_model_is_refused() -> None:
    learner = make_learner(make_model(router_aux_loss_coef=0.02), None)
    assert learner.balancer.coefficient == 0 and "router_aux_loss_coef=0.02" in learner.model.backbone.notices[0]
    assert make_learner(tiny.model(), None).balancer is None
    with pytest.raises(UserError, match="router_aux_loss_coef: LlamaForCausalLM has no mixture-of-experts"):
        make_learner(tiny.model(), 0.1)


@pytest.mark.long
@pytest.mark.parametrize(
    ("method", "words"),
    [
        ("dpo", ("precision=bf16",)),
        ("grpo", ("precision=fp32", "judge=length", "rollout.max_new_tokens=6", "rollout.n=2")),
    ],
)
def test_a_run_of_a_hybrid_mixture_of_experts_logs_its_router(
    method: str, words: tuple[str, ...], tmp_path: Path
) -> None:
    save("qwen3_next", tmp_path / "start")
    settings = ("max_steps=1", "router_aux_loss_coef=0.01", "gradient_checkpointing=true", *words)
    runs.train(runs.command(method, tmp_path / "start", tmp_path / "run", *settings))
    (row,) = [row for row in runs.rows(tmp_path / "run") if "router_aux_loss" in row]
    assert 1.9 < row["router_aux_loss"] <= 4 and row["expert_load_max"] >= 1 and row["grad_norm"] >= 0
    if method == "dpo":
        assert row["loss"] == pytest.approx(math.log(2))
