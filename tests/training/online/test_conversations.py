"""Several turns in one response: tokens of others are never learned, ratios start at 1, and a killed run ends with the same bytes."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import numpy as np
import pytest
from transformers import AutoTokenizer

from preftune.errors import UserError
from preftune.sampling.samples import MultiTurnTrajectory, Sample
from preftune.text import strip_partial_character
from preftune.training.online.judge import compute_turn_rewards
from tests import tiny
from tests.training import runs
from tests.training.online import small

ECHO = (
    f"environment={Path(__file__).with_name('talk.py')}:Echo",
    "judge=environment",
    "max_length=200",
    "tokens_per_microbatch=400",
)
TWO_STEPS = (*ECHO, "max_steps=2", "eval_every=1")
REWRITES = (
    "{% for m in messages %}{% set text = m['content'].split('o')[-1] if not loop.last and m['role'] == 'assistant' else m['content'] %}"
    "{{ '<|' + m['role'] + '|>' + text | trim + '<|end|>\n' }}{% endfor %}{% if add_generation_prompt %}{{ '<|assistant|>' }}{% endif %}"
)
"""A chat template that trims texts and drops the beginning of earlier answers, as others drop thoughts."""


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model that ends its turns soon, with a template that rewrites them."""
    folder = small.place(tmp_path_factory.mktemp("talk"), ends=2.2)
    tiny.tokenizer(template=REWRITES).save_pretrained(folder / "model")
    return folder


@pytest.mark.few(1)
@pytest.mark.parametrize("method", ["grpo", "rloo", "ppo"])
def test_the_first_ratio_is_1_over_several_turns_with_a_template_that_rewrites_them(
    method: str, place: Path, tmp_path: Path
) -> None:
    passes = ("method.passes=2",) if method != "grpo" else ()
    row = small.trained(place, tmp_path / "run", method, *ECHO, *passes, "max_steps=1", "eval_fraction=0")[0]
    assert 1 < row["turns"] <= 3 and row["tool_calls"] == 0
    assert row["ratio"] == 1.0 and row["step_kl"] == 0.0 and row["kl"] == 0.0 and row["grad_norm"] > 0
    if passes:
        assert row["sampler_gap"] < 2e-6, "the sampler read the same tokens in the same places as the trainer"


def test_only_what_the_model_wrote_is_learned(place: Path, tmp_path: Path) -> None:
    small.trained(place, tmp_path / "run", "grpo", *ECHO, "max_steps=1", "eval_fraction=0")
    tokenizer, several = AutoTokenizer.from_pretrained(place / "model"), 0
    samples = {(line["prompt"], line["number"]): line for line in small.lines(tmp_path / "run")}
    for g, record in enumerate(small.kept(tmp_path / "run").records):
        assert record.loss_mask is not None
        for n, (ids, mask) in enumerate(zip(record.responses, record.loss_mask, strict=True)):
            sample = samples[str(g), n]
            turns, messages = sample["dialogue"]["turns"], sample["dialogue"]["messages"]
            assert mask.tolist() == [any(a <= at < b for a, b in turns) for at in range(len(ids))]
            decoded = [tokenizer.decode(ids[a:b], skip_special_tokens=True) for a, b in turns]
            said = [strip_partial_character(text).strip() for text in decoded]
            assert said == [turn["content"] for turn in messages if turn["role"] == "assistant"]
            for (_, end), (start, _), heard in zip(turns, turns[1:], messages[1::2], strict=False):
                assert tokenizer.decode(ids[end:start]) == f"\n<|user|>{heard['content'].strip()}<|end|>\n<|assistant|>"
            several += len(turns) > 1
            assert len(record.token_values["advantages"][n]) == mask.sum()
    assert several >= 3


@pytest.fixture(scope="module")
def whole(place: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run that nothing stopped."""
    folder = tmp_path_factory.mktemp("whole")
    assert runs.run(small.words(place, folder / "run", "grpo", *TWO_STEPS), folder / "log") == 0, (
        folder / "log"
    ).read_text()
    return folder / "run"


@pytest.mark.slow
@pytest.mark.parametrize(
    "place_of_death", ["rollout.turn:kill:6", "rollout.turn:kill:2", "rollout.sampled:kill", "step:kill"]
)
def test_killed_in_a_conversation_and_resumed_every_byte_is_the_same(
    place_of_death: str, place: Path, whole: Path, tmp_path: Path
) -> None:
    words, log = small.words(place, tmp_path / "run", "grpo", *TWO_STEPS), tmp_path / "log"
    assert runs.run(words, log, failpoint=place_of_death) == -signal.SIGKILL, log.read_text()
    assert runs.run(words, log) == 0, log.read_text()
    runs.assert_same(tmp_path / "run", whole, last_only=True)


def test_an_environment_can_begin_each_conversation_of_a_group_in_its_own_way(place: Path, tmp_path: Path) -> None:
    own = f"environment={Path(__file__).with_name('talk.py')}:Greets"
    row = small.trained(
        place, tmp_path / "run", "rloo", *ECHO[1:], own, "method.passes=2", "max_steps=1", "eval_fraction=0"
    )[0]
    assert row["ratio"] == 1.0 and row["sampler_gap"] < 2e-6
    tokenizer = AutoTokenizer.from_pretrained(place / "model")
    for record in small.kept(tmp_path / "run").records:
        assert record.loss_mask is not None and tokenizer.decode(record.prompt).startswith("<|user|>Say")
        begun = [
            tokenizer.decode(ids[: mask.argmax()]) for ids, mask in zip(record.responses, record.loss_mask, strict=True)
        ]
        assert len(set(begun)) == 3 and all(text.endswith(".<|end|>\n<|assistant|>") for text in begun)


def test_a_first_message_that_does_not_fit_costs_its_conversation_the_score_and_not_the_run(
    place: Path, tmp_path: Path
) -> None:
    own = f"environment={Path(__file__).with_name('talk.py')}:Talks"
    rows = small.trained(
        place, tmp_path / "run", "rloo", *ECHO[1:], own, "max_steps=2", "rollout.prompts=4", "eval_fraction=0"
    )
    record_sizes = [record.tokens for record in small.kept(tmp_path / "run").records]
    assert 0 < rows[0]["unscorable"] < 1 and max(record_sizes) <= 3 * 200
    rows_of_prompts = (place / "prompts.jsonl").read_text().splitlines()
    (tmp_path / "long.jsonl").write_text("\n".join(row for row in rows_of_prompts if "again" in row))
    with pytest.raises(UserError, match=r"with what `reset` of the environment returned, the prompt has \d+ tokens"):
        small.opened(place, tmp_path / "other", "rloo", *ECHO[1:], own, f"data={tmp_path}/long.jsonl").__enter__()


def test_every_row_is_a_game_of_its_own(place: Path, tmp_path: Path) -> None:
    (tmp_path / "games.jsonl").write_text("".join(json.dumps({"prompt": "Say", "turns": n}) + "\n" for n in (1, 2, 2)))
    words = (*ECHO, f"data={tmp_path}/games.jsonl", "eval_fraction=0")
    with small.opened(place, tmp_path / "run", "grpo", *words) as run:
        assert [example.meta["turns"] for example in run.prompts] == [1, 2, 2]
    with small.opened(place, tmp_path / "other", "grpo", *words[2:], "judge=length") as run:
        assert len(run.prompts) == 1, "nothing reads the columns"


def test_the_report_shows_whole_conversations(place: Path, tmp_path: Path) -> None:
    small.trained(place, tmp_path / "run", "grpo", *ECHO, "max_steps=1", "show_responses=2", "eval_fraction=0.5")
    shown = json.loads((tmp_path / "run" / "responses.json").read_text())["responses"]
    assert len(shown) == 2 and all("\n[user]  You said: " in one["after"] for one in shown)


def test_a_conversation_that_takes_too_long_is_cut_after_its_turn(place: Path, tmp_path: Path) -> None:
    row = small.trained(
        place, tmp_path / "run", "grpo", *ECHO, "conversation_timeout=1e-6", "max_steps=1", "eval_fraction=0"
    )[0]
    assert row["turns"] == 1 and row["finished"] == 0 and row["unscorable"] == 0


def test_with_turn_rewards_each_turn_gets_what_follows_it() -> None:
    """Three turns of two tokens with the rewards 1, none and 2, and 4 at the end: the score is 7."""
    dialogue = MultiTurnTrajectory([5], [[0, 2], [3, 5], [6, 8]], [1.0, None, 2.0], 7.0, [], {}, 0, 0)
    sample = Sample(0, 0, tuple(range(8)), "stop", np.zeros(6), np.zeros(6), None, dialogue)
    rewards = np.nan_to_num(compute_turn_rewards(sample))
    rewards[-1] += 7.0
    assert np.cumsum(rewards[::-1])[::-1].tolist() == [7, 7, 6, 6, 6, 6]


@pytest.mark.few(1)
@pytest.mark.parametrize("method", ["grpo", "ppo", "rloo"])
def test_turn_rewards_train(method: str, place: Path, tmp_path: Path) -> None:
    row = small.trained(place, tmp_path / "run", method, *ECHO, "turn_rewards=true", "max_steps=1", "eval_fraction=0")[
        0
    ]
    assert row["ratio"] == 1.0 and row["grad_norm"] > 0 and "dense_reward" in row
