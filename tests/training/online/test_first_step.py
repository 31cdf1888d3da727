"""At a run's first step nothing has moved: ratios are 1, and every distance is exactly 0."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.training.online import small

LORA = ("lora.rank=2", "lora.alpha=4")
METHODS = {
    "ppo": ("rollout.n=1", "rollout.prompts=4", "method.passes=2"),
    "ppo, one step": ("rollout.n=1", "rollout.prompts=2"),
    "ppo, shared": ("rollout.n=1", "rollout.prompts=4", "method.critic=shared"),
    "grpo": (),
    "grpo, passes": ("method.passes=2", "rollout.prompts=4", "method.kl=0.1"),
    "gspo": ("method.passes=2",),
    "rloo": ("method.passes=2",),
}


@pytest.fixture(scope="module")
def with_dropout(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A place whose model's config asks for dropout."""
    folder = small.place(tmp_path_factory.mktemp("dropout"))
    config = json.loads((folder / "model" / "config.json").read_text())
    (folder / "model" / "config.json").write_text(json.dumps(config | {"attention_dropout": 0.5}))
    return folder


def first(place: Path, output: Path, name: str, *more: str) -> dict[str, float]:
    return small.trained(place, output, name.split(",")[0], *METHODS[name], "max_steps=2", "eval_fraction=0", *more)[0]


@pytest.mark.long
@pytest.mark.parametrize(("lora", "precision"), [((), "fp32"), (LORA, "bf16")], ids=["full, fp32", "lora, bf16"])
@pytest.mark.parametrize("name", METHODS)
def test_the_first_ratio_is_1_and_the_first_kl_is_0(
    name: str, lora: tuple[str, ...], precision: str, with_dropout: Path, tmp_path: Path
) -> None:
    row = first(with_dropout, tmp_path / "run", name, *lora, f"precision={precision}")
    assert row["ratio"] == 1.0 and row["step_kl"] == 0.0 and row["clip_fraction"] == 0.0
    assert row["kl"] == 0.0 and row.get("kl_loss", 0.0) == 0.0
    if (
        name.startswith("ppo") or "passes" in name or name == "rloo"
    ):  # those that look at the policy before the first step
        assert row["kl_response"] == 0.0 and row["kl_response_k3"] == 0.0 and row["kl_token"] == 0.0
        assert row["policy_perplexity"] == row["reference_perplexity"]
    assert row["grad_norm"] > 0


@pytest.mark.few(2)
@pytest.mark.parametrize(
    ("name", "temperature", "cut"),
    [
        ("ppo", 0.7, ()),
        ("grpo", 1.5, ()),
        ("ppo", 1.5, ("rollout.top_p=0.7",)),
        ("grpo", 0.7, ("rollout.top_p=0.7",)),
        ("grpo, passes", 0.7, ("rollout.top_k=5",)),
        ("ppo", 1.5, ("rollout.min_p=0.1",)),
    ],
)
def test_the_first_ratio_is_1_at_any_temperature_and_in_any_nucleus(
    name: str, temperature: float, cut: tuple[str, ...], place: Path, tmp_path: Path
) -> None:
    row = first(place, tmp_path / "run", name, f"rollout.temperature={temperature}", *cut)
    assert row["ratio"] == 1.0 and row["step_kl"] == 0.0 and row["kl"] == 0.0
    if cut or name != "grpo":
        assert row["kl_response"] == 0.0, (
            "also where the sampler's own log-probabilities are of a part of the vocabulary"
        )
    if cut:
        assert "sampler_gap" not in row
    else:
        assert row["sampler_gap"] < 2e-6


def test_a_wrong_temperature_would_be_seen(place: Path, tmp_path: Path) -> None:
    """The sampler's log-probabilities are those of the run's temperature and no other."""
    with small.opened(place, tmp_path / "run", "ppo", "rollout.temperature=0.5", "rollout.prompts=4") as run:
        run.learner.temperature = 1.0
        run.config.rollout.__dict__["temperature"] = 1.0  # the trainer's, after the sampler was made with 0.5
        found = small.rollout(run)
    told = [record.token_values for record in found.records]
    gaps = [
        abs(a - b)
        for one in told
        for both in zip(one["old_logprobs"], one["sampler_logprobs"], strict=True)
        for a, b in zip(*both)
    ]
    assert (
        found.metrics["sampler_gap"] == pytest.approx(sum(gaps) / len(gaps), rel=1e-4) and sum(gaps) / len(gaps) > 0.05
    )


@pytest.mark.parametrize("old", ["recomputed", "rollout"])
def test_where_ratios_start_is_as_asked(old: str, place: Path, tmp_path: Path) -> None:
    """One step a rollout: the trainer's own numbers give 1 exactly, the sampler's give it up to rounding, and both are used."""
    row = small.trained(place, tmp_path / "run", "grpo", "max_steps=1", f"method.old_logprobs={old}")[0]
    assert row["ratio"] == (1.0 if old == "recomputed" else pytest.approx(1.0, abs=1e-5))
    told = small.kept(tmp_path / "run").records[0].token_values
    assert "old_logprobs" in told
    same = all((a == b).all() for a, b in zip(told["old_logprobs"], told["sampler_logprobs"], strict=True))
    assert same == (old == "rollout")
