"""Models that people talk with: those on this machine share a process, which may crash or end."""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from preftune.errors import UserError
from preftune.judges.completion import CUT
from preftune.serving.backends import LocalModel, Waiting, get_final_reply
from tests import tiny

HELLO = [{"role": "user", "content": "Hello"}]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> LocalModel:
    return LocalModel(str(tiny.save(tmp_path_factory.mktemp("model") / "tiny", max_position_embeddings=20_000)))


@pytest.fixture
def other(tmp_path_factory: pytest.TempPathFactory) -> LocalModel:
    """It says something else."""
    return LocalModel(str(tiny.save(tmp_path_factory.mktemp("model") / "other", seed=1)))


@pytest.mark.long
def test_two_models_answer_in_one_process(
    model: LocalModel, other: LocalModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("preftune.serving.backends.MAX_NEW_TOKENS", 12)
    first, process = get_final_reply(model, HELLO, 0.0), LocalModel.start()
    other.wake()  # loads it, and disturbs nobody
    waits = [one.doing for one in other.replies(HELLO, 0.0) if isinstance(one, Waiting)]
    assert waits[-2:] == ["start", "read"], "it was loaded before it was asked"
    assert (
        get_final_reply(other, HELLO, 0.0) != first == get_final_reply(model, HELLO, 0.0)
        and LocalModel.start() is process
    )


def test_an_answer_can_be_read_while_it_is_written(model: LocalModel, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("preftune.serving.backends.MAX_NEW_TOKENS", 40)
    so_far = [one.text for one in model.replies(HELLO, 0.0) if not isinstance(one, Waiting)]
    assert len(so_far) > 3 and so_far == sorted(so_far, key=len)
    assert [one.why for one in model.replies(HELLO, 0.0)][-1] == CUT, "an answer that reached the limit says so"


def test_who_leaves_during_an_answer_blocks_nobody(model: LocalModel, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("preftune.serving.backends.MAX_NEW_TOKENS", 12)
    whole = [one.text for one in model.replies(HELLO, 0.0)][-1]
    next(iter(model.replies(HELLO, 0.0)))
    assert [one.text for one in model.replies(HELLO, 0.0)][-1] == whole


@pytest.mark.long
def test_an_endless_answer_blocks_no_other_and_each_thread_gets_its_own(model: LocalModel) -> None:
    def count_prompt_tokens(length: int) -> int:
        return [*model.answers("x" * length, seed=0, max_new_tokens=20)][-1].prompt_tokens

    endless = model.answers(HELLO, seed=0, temperature=0.0)
    next(endless)
    with ThreadPoolExecutor(6) as pool:
        assert [*pool.map(count_prompt_tokens, range(1, 7))] == [1, 2, 3, 4, 5, 6]
    [listener] = LocalModel._get_process()._listeners.values()
    assert not any("cut" in listener.get() for _ in range(listener.qsize())), "it is still being written"


@pytest.mark.long
def test_a_killed_process_is_an_error_once_and_then_there_is_a_new_one(
    model: LocalModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "preftune.serving.backends.MAX_NEW_TOKENS", 10_000
    )  # it has more to say, however late it is killed
    replies = model.replies(HELLO, 0.0)
    while isinstance(next(replies), Waiting):
        continue
    os.kill(model.start().pid, signal.SIGKILL)
    with pytest.raises(UserError, match="memory ran out"):
        list(replies)
    monkeypatch.setattr("preftune.serving.backends.MAX_NEW_TOKENS", 4)
    assert list(model.replies(HELLO, 0.0))


@pytest.mark.long
def test_a_process_that_nobody_asked_for_long_ends_in_peace(model: LocalModel, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("preftune.serving.backends.MAX_NEW_TOKENS", 4)
    before = list(model.replies(HELLO, 0.0))[-1]
    first = model.start()
    assert first.stdin is not None
    first.stdin.close()  # what the process does when its time is over
    assert first.wait() == 0
    assert list(model.replies(HELLO, 0.0))[-1] == before and model.start() is not first


def test_a_model_that_is_not_there_is_said_in_one_line(tmp_path: Path) -> None:
    process = LocalModel.start()
    with pytest.raises(UserError, match="no such model"):
        get_final_reply(LocalModel(str(tmp_path / "gone")), HELLO)
    assert process.poll() is None, "the others stay loaded"
