"""Continuous rollouts: the server works ahead of a slow response, within the staleness bound, and a run resumes."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from preftune.cli.main import resolve_arguments
from preftune.errors import UserError
from preftune.training.online.learner import OnlineLearner
from tests.sampling.fake_vllm import Fake
from tests.sampling.served import Served, ServedWithAdapters
from tests.training import prompted, runs
from tests.training.online import toy
from tests.training.online.test_optimum import CLOSE, end_of, known, tilted
from tests.training.online.test_served import fake, served  # noqa: F401
from tests.waiting import NEVER

CONTINUOUS = ("rollout.asynchronous=true", "method.importance_cap=2", "rollout.max_staleness=2", "lr=3e-2")
RESPONSES = 6
"""Responses per rollout."""


@pytest.fixture
def place(tmp_path: Path) -> Path:
    return prompted.place(tmp_path, 12)


def train_rows(output: Path) -> list[dict]:
    return [row for row in runs.rows(output) if row["kind"] == "train"]


@pytest.mark.long
def test_the_server_samples_ahead_of_a_slow_response_but_not_past_the_bound(
    place: Path, fake: Fake, monkeypatch
) -> None:
    side = Served(fake, place / "model")
    versions = []
    is_ahead = threading.Event()
    trained_ids = []
    step = OnlineLearner.step

    def reply(body, count):
        if "seed" not in body:
            return
        with fake.lock:
            versions.append(len(side.folders) - 1)
            number = len(versions)
        if number == 3 * RESPONSES:
            is_ahead.set()
        if number == 1:  # the slow response ends only when two more rollouts have been requested
            assert is_ahead.wait(NEVER)

    def record_step(learner, records, *more):
        trained_ids.append([record.id for record in records])
        return step(learner, records, *more)

    fake.reply = reply
    monkeypatch.setattr(OnlineLearner, "step", record_step)
    assert runs.train(served(place, fake, *CONTINUOUS)) == 0
    assert len(versions) == 6 * RESPONSES
    for version in range(6):  # the weights after `version` rollouts may sample up to rollout `version` + 3
        assert sum(seen <= version for seen in versions) <= (version + 3) * RESPONSES
    assert fake.controls.count("/pause?mode=keep&clear_cache=false") == fake.controls.count("/resume") == 6
    assert fake.controls.count("/reset_prefix_cache?reset_running_requests=true") == 6
    rows = train_rows(place / "run")
    assert rows[0]["sampler_gap"] < 1e-4 and max(row["sampler_gap"] for row in rows) > 1e-3
    fake.reply = lambda body, count: None
    assert runs.train(served(place, fake, "restart=true")) == 0
    assert trained_ids[:6] == trained_ids[6:], "each step has the prompts of a synchronous run"


@pytest.mark.long
@pytest.mark.parametrize("failpoint", ["rollout.sample:kill:22", "rollout.left:kill:3"])
def test_a_killed_run_resumes_and_trains_on_every_prompt_once(failpoint: str, place: Path, fake: Fake) -> None:
    side = ServedWithAdapters(fake, place / "model")
    words = served(place, fake, *CONTINUOUS, "lora.rank=2", "rollout.vllm.weights=adapter")
    assert runs.run(words, place / "log", failpoint=failpoint) < 0
    assert runs.train(words) == 0
    rows = train_rows(place / "run")
    assert [row["step"] for row in rows] == [1, 2, 3, 4, 5, 6] and all(row["prompts_drawn"] == 2 for row in rows)
    seeds = [body["seed"] for body in fake.seen if "seed" in body]
    assert len(set(seeds)) == 6 * RESPONSES and len(seeds) <= 9 * RESPONSES, "only rollouts in flight are sampled again"
    assert (place / "run" / "final" / "adapter").is_dir() and not side.folders


@pytest.mark.long
def test_evaluations_and_greedy_baselines_share_the_server(place: Path, fake: Fake) -> None:
    Served(fake, place / "model")
    _, *words = served(place, fake, *CONTINUOUS, f"eval_data={place / 'held.jsonl'}", "eval_every=2", "max_steps=4")
    (place / "held.jsonl").write_text('{"messages": [{"role": "user", "content": "Something else"}]}\n')
    assert runs.train(["remax", *words]) == 0
    assert len(train_rows(place / "run")) == 4 and sum(row["kind"] == "eval" for row in runs.rows(place / "run")) >= 2


@pytest.mark.long
def test_a_server_error_in_a_later_rollout_stops_the_run(place: Path, fake: Fake) -> None:
    Served(fake, place / "model")
    fake.reply = lambda body, count: (400, {"error": {"message": "no room"}}) if count > 28 and "seed" in body else None
    with pytest.raises(UserError, match="no room"):
        runs.train(served(place, fake, *CONTINUOUS))
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("rollout")]


@pytest.mark.slow
def test_stale_samples_still_reach_the_closed_form_optimum(fake: Fake, tmp_path: Path) -> None:
    folder = toy.place(tmp_path)
    Served(fake, folder / "model")
    reference, rewards, _ = known(folder, 1)
    settings = {
        "epochs": 80, "lr": 5e-3, "m_scale": "none", "m_kl_loss": "k2", "m_importance_cap": 2, "rollout.engine": "vllm",
        "rollout.vllm.urls": fake.url, "rollout.asynchronous": "true", "rollout.max_staleness": 2, "rollout.vllm.parallel": 16,
    }  # fmt: skip
    policy = end_of(folder, tmp_path / "run", "grpo", 1, **settings)
    distance = toy.total_variation(policy, tilted(reference, rewards))
    print(
        f"total variation from the optimum: {distance:.4f}, at the start {toy.total_variation(reference, tilted(reference, rewards)):.4f}"
    )
    assert distance < CLOSE


@pytest.mark.parametrize(
    ("more", "message"),
    [
        (("rollout.asynchronous=false",), "needs `rollout.asynchronous: true`"),
        (("rollout.engine=local", "rollout.vllm.urls=[]"), "`rollout.engine: vllm`"),
        (("method.redraw=2",), "`method.redraw` changes"),
        (("rollout.vllm.weights=adapter",), "set `lora.rank`"),
    ],
)
def test_settings_that_cannot_work_are_refused(more: tuple[str, ...], message: str, tmp_path: Path, fake: Fake) -> None:
    with pytest.raises(UserError, match=message):
        resolve_arguments(served(tmp_path, fake, *CONTINUOUS, *more))
