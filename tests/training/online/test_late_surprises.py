"""What a run meets late does not end it, and changes no reward."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.judges.classifier import DecoderRewardJudge
from preftune.models.load import load_tokenizer, locate_model
from preftune.models.policy import RewardModel
from preftune.models.save import save_model
from preftune.models.scoring import Scoring
from preftune.runs.metrics import read_metrics
from preftune.sampling.samples import Sample
from preftune.training.online.judge import decode_with_offsets
from preftune.training.online.prepare import drop_overlong_prompts
from preftune.training.online.sampler import RolloutRequest, RolloutSampler
from tests import tiny
from tests.training import prompted, runs
from tests.training.online import small


def reward_model(place: Path, folder: Path, kind: str = "llama", **scoring: str) -> Path:
    """A random reward model that reads the policy's tokens."""
    torch.manual_seed(0)
    model = RewardModel(tiny.model(kind), scoring=Scoring(**scoring))
    save_model(model, load_tokenizer(locate_model(str(place / "model"))), folder)
    return folder


def test_a_run_whose_prompts_were_replaced_counts_on_when_it_is_trained_for_longer(place: Path, tmp_path: Path) -> None:
    (tmp_path / "same.py").write_text("def rule(example, response):\n    return 1.0\n")
    more = (f"judge={tmp_path}/same.py:rule", "method.redraw=1", "eval_fraction=0")
    for epochs in (1, 2):
        assert runs.train(small.words(place, tmp_path / "run", "grpo", *more, f"epochs={epochs}")) == 0
    steps = [row["step"] for row in small.steps(tmp_path / "run")]
    assert steps[:3] == [1, 2, 5] and steps == sorted(set(steps)) and steps[-1] == 9


def test_the_best_gold_score_is_looked_for_where_one_evaluation_has_none(place: Path, tmp_path: Path) -> None:
    (tmp_path / "gold.py").write_text(
        "asked = []\n\n\ndef rule(example, response):\n    asked.append(1)\n    return 1 if len(asked) < 4 else None\n"
    )
    more = (f"gold={tmp_path}/gold.py:rule", "eval_every=1", "best_metric=gold", "best_mode=max", "max_steps=2")
    assert runs.train(small.words(place, tmp_path / "run", "grpo", *more)) == 0
    rows = [row for row in read_metrics(tmp_path / "run" / "metrics.jsonl") if row["kind"] == "eval"]
    assert ["gold" in row for row in rows] == [True, False, False]


@pytest.mark.parametrize("method", ["grpo", "raft"])
def test_a_prompt_that_fills_the_models_window_is_noticed_before_the_first_step(
    method: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    place = small.place(tmp_path / "place", max_position_embeddings=32)
    rows = [{"messages": [{"role": "user", "content": "Say" + "!" * length}]} for length in (1, 2, 40, 3)]
    (place / "prompts.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    words = small.words(place, tmp_path / "run", method, "max_length=80", "eval_fraction=0", "max_steps=1")
    assert runs.train(words) == 0
    shown = " ".join(capfd.readouterr().err.split())
    assert "1 of 4 prompts are left out: they fill the 32 tokens that the model can read" in shown


@pytest.mark.parametrize(
    ("max_length", "why"), [(39, "longer than max_length"), (40, "fill the 32 tokens"), (90, "fill the 32 tokens")]
)
def test_a_prompt_leaves_room_for_at_least_one_token(max_length: int, why: str) -> None:
    """Eight new tokens are wanted, and the model reads 32."""
    prompts: Any = [SimpleNamespace(prompt=range(length), tools=(), where=f"prompt {length}") for length in (31, 32)]
    tokenizer: Any = SimpleNamespace(encode_record_prompt=lambda example: [*example.prompt])
    config: Any = SimpleNamespace(max_length=max_length, rollout=SimpleNamespace(max_new_tokens=8))
    kept, notice = drop_overlong_prompts(prompts, tokenizer, config, 32)
    assert kept == prompts[:1] and why in notice[0]


@pytest.mark.parametrize("method", ["grpo", "raft"])
def test_a_reward_model_reads_responses_that_fill_the_context(method: str, place: Path, tmp_path: Path) -> None:
    """Half a letter at the end is three tokens for it: more than the policy wrote."""
    judge = reward_model(place, tmp_path / "judge")
    more = () if method == "grpo" else ("rounds=1", "method.only_finished=false")
    words = small.words(place, tmp_path / "run", method, f"judge={judge}", "max_length=26", "eval_fraction=0", *more)
    assert runs.train(words) == 0


def test_a_response_for_which_a_judge_has_no_positions_has_no_score(place: Path, tmp_path: Path) -> None:
    judge = DecoderRewardJudge(
        str(reward_model(place, tmp_path / "judge", "gpt2")),
        compute=torch.float32,
        device=torch.device("cpu"),
        max_length=8,
        any_length=True,
    )
    responses = (Response("Yes."), Response("x" * 300), Response("No."))
    (scores,) = judge([Example("Hi", responses)])
    ((first, last),) = judge([Example("Hi", responses[::2])])
    assert scores.tolist() == [pytest.approx(first), None, pytest.approx(last)]


def test_the_stop_text_of_a_response_is_no_step_of_it(place: Path, tmp_path: Path) -> None:
    """Neither does it move the rewards of the next response."""
    judge = reward_model(place, tmp_path / "steps", steps="min", per="line")
    with small.opened(
        place, tmp_path / "run", "reinforce", f"dense={{steps: {{use: '{judge}'}}}}", "rollout.stop=['Human:']"
    ) as run:
        encode = lambda text: tuple(run.tokenizer.encode_text(text))
        said = [encode("One\nTwo\nHuman:"), encode("Three\nFour\nFive")]
        nothing = [np.zeros(len(ids)) for ids in said]
        samples = [Sample(0, n, ids, "stop", nothing[n], nothing[n], (8, None)[n]) for n, ids in enumerate(said)]
        (judged,) = run.scorer.judged(tmp_path / "scores", run.prompts[:1], [samples])
        (expected,) = run.judges.dense["steps"].judge.steps([judged.example])
    for ids, rewards, steps in zip(said, judged.record.token_values["segment_rewards"], expected, strict=True):
        assert rewards[~np.isnan(rewards)] == pytest.approx(steps), decode_with_offsets(ids, run.tokenizer.decode)


def test_what_fails_in_the_background_costs_no_step(
    place: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The checkpoint that is due meanwhile is written."""
    own = RolloutSampler._sample_quietly

    def fails_at_the_third(sampler: RolloutSampler, request: RolloutRequest, open_engine: Any) -> Any:
        if request.rollout == 3:
            raise UserError("the server is gone")
        return own(sampler, request, open_engine)

    monkeypatch.setattr(RolloutSampler, "_sample_quietly", fails_at_the_third)
    more = (
        "rollout.asynchronous=true",
        "method.importance_cap=2",
        "eval_fraction=0",
        "save_every=3",
        "rollout.prompts=4",
    )
    with pytest.raises(UserError, match="the server is gone"):
        runs.train(small.words(place, tmp_path / "run", "grpo", *more))
    assert [row["step"] for row in small.steps(tmp_path / "run")] == [1, 2, 3, 4]
    assert (tmp_path / "run" / "checkpoints" / "step-00000003").is_dir() and (
        tmp_path / "run" / "checkpoints" / "step-00000004"
    ).is_dir()


def test_the_length_penalty_is_for_a_long_turn_not_for_a_long_conversation(place: Path, tmp_path: Path) -> None:
    """`max_new_tokens` holds for each turn, so a conversation of three short turns is not too long."""
    talks = (
        f"environment={Path(__file__).with_name('talk.py')}:Echo",
        "judge=environment",
        "method.overlong=4",
        "method.missing_eos=keep",
    )
    more = ("max_length=200", "tokens_per_microbatch=200", "rollout.prompts=4", "eval_fraction=0")
    with small.opened(place, tmp_path / "run", "grpo", *talks, *more) as run:
        records = small.rollout(run).records
    given = {tuple(line["ids"]): line["dialogue"] for line in small.lines(tmp_path / "run")}
    penalties = []
    for record in records:
        for ids, score in zip(record.responses, record.scores, strict=True):
            dialogue = given[tuple(ids.tolist())]
            longest = max(end - start for start, end in dialogue["turns"])
            penalties.append(min(1.0, max(0.0, (longest - 4) / 4)))
            assert dialogue["reward"] - score == pytest.approx(penalties[-1])
    assert min(penalties) < max(penalties)


def test_a_judge_with_several_heads_is_no_critic(place: Path, tmp_path: Path) -> None:
    """By default the critic then starts from the policy."""
    scored = [
        {"text": "a", "score": {"helpful": 1.0, "safe": 0.0}},
        {"text": "b", "score": {"helpful": 0.0, "safe": 1.0}},
    ]
    (tmp_path / "scored.jsonl").write_text(
        "".join(json.dumps({"prompt": f"Say {n}", "responses": scored}) + "\n" for n in range(3))
    )
    data = (f"data.path={tmp_path}/scored.jsonl", "eval_fraction=0", "eval_every=null", "max_steps=1")
    runs.train(
        runs.command(
            "reward_pointwise", place / "model", tmp_path / "judge", *data, "method.attributes=[helpful, safe]"
        )
    )
    with small.opened(place, tmp_path / "run", "ppo", f"judge={tmp_path}/judge/final", "eval_fraction=0") as run:
        assert run.learner.actor.critic is not None and not run.learner.actor.critic.head.weight.any()


def test_text_beside_the_reward_that_is_too_long_for_the_model_is_noticed_before_the_first_step(tmp_path: Path) -> None:
    model = tmp_path / "place" / "model"
    tiny.save(model, "gpt2", n_positions=64, max_position_embeddings=64)
    prompted.with_prompts(tmp_path / "place", ("Say it!",))
    (tmp_path / "text.jsonl").write_text(
        "".join(json.dumps({"prompt": "Hi", "response": "x" * n}) + "\n" for n in (5, 90))
    )
    more = (
        f"pretraining={{data: '{tmp_path}/text.jsonl'}}",
        "max_length=200",
        "tokens_per_microbatch=200",
        "eval_fraction=0",
    )
    with pytest.raises(UserError, match=r"text.jsonl:2: a record has \d+ tokens, and GPT2LMHeadModel can read 64"):
        runs.train(small.words(tmp_path / "place", tmp_path / "run", "grpo", *more))
    assert not (tmp_path / "run" / "metrics.jsonl").exists()


def test_an_empty_response_that_was_cut_off_is_not_finished(place: Path, tmp_path: Path) -> None:
    """Or a policy would learn to write spaces to the limit, where the rule `finished` judges."""
    with small.opened(place, tmp_path / "run", "grpo", "judge=finished") as run:
        ids = tuple(run.tokenizer.encode_text("   "))
        nothing = np.zeros(len(ids))
        samples = [Sample(0, n, ids, finish, nothing, nothing) for n, finish in enumerate(("length", "stop"))]
        (judged,) = run.scorer.judged(tmp_path / "scores", run.prompts[:1], [samples])
    assert judged.record.scores.tolist() == [0.0, 1.0]


@pytest.mark.parametrize("method", ["grpo", "raft"])
def test_a_prompt_without_an_answer_is_noticed_before_the_first_step(method: str, place: Path, tmp_path: Path) -> None:
    rows = [
        {"messages": [{"role": "user", "content": f"Say {n}"}], "answer": None if n == 4 else str(n)} for n in range(6)
    ]
    (tmp_path / "asked.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    more = (f"data.path={tmp_path}/asked.jsonl", "judge=final_answer", "eval_fraction=0", "max_steps=1")
    words = lambda *last: [
        w for w in small.words(place, tmp_path / "run", method, *more, *last) if not w.startswith("data=")
    ]
    with pytest.raises(UserError, match=r"asked.jsonl:5: 1 of 6 prompts have no answer"):
        runs.train(words())
    if method == "grpo":
        assert runs.train(words("data.on_error=skip")) == 0
