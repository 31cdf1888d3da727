"""A server that is started here: it dies and nothing is lost, it hangs, it never comes up, and it never outlives who started it."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from preftune.config.rollout import VllmConfig
from preftune.errors import UserError
from preftune.models.policy import LanguageModel
from preftune.sampling.samples import Sample
from preftune.sampling.sampling import SamplingParams
from preftune.sampling.vllm import launch
from preftune.sampling.vllm.engine import VllmSampler
from preftune.sampling.vllm.server import VllmProcess
from tests import tiny
from tests.sampling import fake_vllm
from tests.waiting import NEVER, wait

ENDS = frozenset({0, 1, 2})
PROMPTS = [[3, 4, 5], [6], [7, 8, 9, 10, 11], [3, 4]]


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A "Python" that runs the stand-in in place of vLLM."""
    path = tmp_path_factory.mktemp("bin") / "python"
    path.write_text(f'#!/bin/sh\nexec "{sys.executable}" "{fake_vllm.__file__}" "$@"\n')
    path.chmod(0o755)
    return str(path)


@pytest.fixture
def model(tmp_path: Path) -> Path:
    folder = tmp_path / "model"
    folder.mkdir()
    return folder


def server(python: str, model: Path, said: list[str] | None = None, plan: Any = None, **changes: Any) -> VllmSampler:
    (model / "fake.json").write_text(json.dumps(plan or {}))
    config = VllmConfig(python=python, **changes)
    say = [].append if said is None else said.append
    return VllmSampler(config, str(model), ENDS, fake_vllm.text, compute=torch.float32, cache_bytes=3 * 2**30, say=say)


def drawn(one: VllmSampler) -> dict[tuple[int, int], Sample]:
    found = list(one.generate(PROMPTS, 4, SamplingParams(12), 5))
    assert len(found) == len({(s.prompt, s.number) for s in found})
    return {(s.prompt, s.number): s for s in found}


def gone(pid: int) -> bool:
    try:
        return "State:\tZ" in Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return True


def wait_gone(pid: int) -> bool:
    wait(lambda: gone(pid))
    return True


@pytest.fixture(scope="module")
def whole(python: str, tmp_path_factory: pytest.TempPathFactory) -> dict[tuple[int, int], tuple[int, ...]]:
    """What a server that lives draws."""
    with server(python, tmp_path_factory.mktemp("whole")) as one:
        return {key: s.ids for key, s in drawn(one).items()}


def test_how_it_is_started_and_that_nothing_is_left_of_it(
    python: str, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", "/elsewhere")
    with server(python, model, plan={"child": True}, arguments=("--max-model-len", "99")) as one:
        assert len(drawn(one)) == 16
        folder = one.services[0].child.folder
        assert folder.stat().st_mode & 0o777 == 0o700, "nobody else opens its socket"
        pids = [int((model / name).read_text()) for name in ("pid", "child")]
        assert not any(map(gone, pids))
    assert all(map(wait_gone, pids)) and not folder.exists()
    words, environment = (json.loads((model / name).read_text()) for name in ("words", "environment"))
    assert words[-2:] == ["--max-model-len", "99"] and "--host" not in words and "--trust-remote-code" not in words
    assert (
        words[words.index("--dtype") + 1] == "float32"
        and words[words.index("--logprobs-mode") + 1] == "processed_logprobs"
    )
    assert words[words.index("--load-format") + 1] == "safetensors"
    assert torch.cuda.is_available() or "--no-enable-chunked-prefill" in words, "vLLM 0.32 dies with it on a CPU"
    assert (
        environment["VLLM_NO_USAGE_STATS"] == environment["DO_NOT_TRACK"] == "1"
        and environment["VLLM_CPU_KVCACHE_SPACE"] == "3"
    )
    assert environment["PYTHONPATH"] == str(folder / "python")


SETTINGS = "pydantic_core._pydantic_core.ValidationError: 1 validation error for ModelConfig\n  Value error, "
LOGS = {
    "RuntimeError: no generator":
        "(Worker pid=9) ERROR 12-18 17:59:01 [executor.py:1063] RuntimeError: no generator\n"
        "(EngineCore pid=8) ERROR 12-18 17:59:01 [core.py:1512] RuntimeError: Worker failed, see above for the root cause\n"
        "(APIServer pid=7) ERROR 12-18 17:59:02 [error.py:54] vllm.EngineDeadError: See stack trace (above) for the root cause.\n",
    "ModuleNotFoundError: No module named 'torchvision'":
        "(APIServer pid=7) ERROR 12-21 21:10:42 [registry.py:1120] ModuleNotFoundError: No module named 'torchvision'\n"
        f"{SETTINGS}Model architectures ['Llava'] failed to be inspected. Please check the logs for more details. [type=value_error]\n",
    "Value error, max_model_len (9999) is greater than 512": f"{SETTINGS}max_model_len (9999) is greater than 512 [type=value_error]\n",
}  # fmt: skip
"""Reasons, and the ends of logs in which vLLM 0.32 tells them."""


@pytest.mark.parametrize("reason", LOGS)
def test_its_last_words_are_the_reason_not_what_followed(reason: str, python: str) -> None:
    child = VllmProcess(VllmConfig(python=python), "float32", 1)
    child.log.write_text(LOGS[reason])
    assert child.read_exit_reason().startswith(reason)
    child.close()


@pytest.mark.long
def test_it_dies_and_nothing_is_lost_or_doubled(python: str, model: Path, whole: Any) -> None:
    said: list[str] = []
    with server(python, model, said, {"dies": 2, "after": 5}) as one:
        assert {key: s.ids for key, s in drawn(one).items()} == whole
    assert (model / "starts").read_text() == "3" and len(said) == 2
    assert said[0] == "the vLLM server ended (ValueError: out of the world); it is started again"


def test_one_that_dies_with_weights_of_no_file_does_not_go_on_with_older_ones(
    python: str, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "preftune.sampling.vllm.service.IpcWeightSender", lambda *_: SimpleNamespace(send=lambda *_: None)
    )
    with server(python, model, weights="ipc") as one:
        one.services[0].receive({}, torch.float32)
        assert len(drawn(one)) == 16
        one.services[0].child.kill()  # type: ignore[union-attr]
        with pytest.raises(UserError, match="lost the policy's weights"):
            drawn(one)


@pytest.mark.long
def test_one_that_dies_with_weights_of_no_file_gets_them_in_files(
    python: str, model: Path, whole: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "preftune.sampling.vllm.service.IpcWeightSender", lambda *_: SimpleNamespace(send=lambda *_: None)
    )
    written = model / "written"
    written.mkdir()
    (written / "fake.json").write_text("{}")
    with server(python, model, weights="ipc") as one:
        monkeypatch.setattr(one, "verify_weights", lambda *_: None)
        monkeypatch.setattr(one, "write", lambda policy, tokenizer, scratch: scratch / "written")
        one.push(LanguageModel(tiny.model()), None, model)  # type: ignore[arg-type]
        one.services[0].child.kill()  # type: ignore[union-attr]
        assert {key: s.ids for key, s in drawn(one).items()} == whole
        assert one.services[0].model == str(written)


@pytest.mark.long
def test_it_hangs_and_is_started_again(python: str, model: Path, whole: Any) -> None:
    said: list[str] = []
    with server(python, model, plan={"hangs": 1, "after": 5}) as one:
        (service,) = one.services
        service.ready()
        patient = service.config

        def say(line: str) -> None:
            said.append(line)
            service.config = patient

        service.say, service.config = say, patient.model_copy(update={"timeout": 1.0})
        assert {key: s.ids for key, s in drawn(one).items()} == whole
    assert (model / "starts").read_text() == "2" and len(said) == 1


@pytest.mark.long
def test_one_that_dies_again_and_again_is_given_up(python: str, model: Path) -> None:
    with server(python, model, plan={"dies": 99, "after": 1, "later": 0}) as one, pytest.raises(UserError) as caught:
        drawn(one)
    assert "the vLLM server ended: ValueError: out of the world. The responses so far are kept" in str(caught.value)
    assert int((model / "starts").read_text()) >= 4 and wait_gone(int((model / "pid").read_text()))


def test_one_that_never_comes_up_says_why(python: str, model: Path) -> None:
    with (
        server(python, model, plan={"never": True}) as one,
        pytest.raises(UserError, match="RuntimeError: the engine has no room"),
    ):
        drawn(one)
    assert (model / "starts").read_text() == "1"


def test_a_python_without_vllm_is_said_at_once(model: Path) -> None:
    with pytest.raises(UserError, match="this Python does not start"), server("/no/such/python", model):
        pass
    bare = model / "bare"
    bare.write_text(f'#!/bin/sh\nexec "{sys.executable}" -I -S "$@"\n')
    bare.chmod(0o755)
    with pytest.raises(UserError, match=r"has no vLLM. Run `pip install 'preftune\[vllm\]'`"), server(str(bare), model):
        pass


def test_leaving_while_it_starts(python: str, model: Path) -> None:
    with server(python, model) as one:
        assert list(one.generate(PROMPTS, 4, SamplingParams(12), 5, should_stop=lambda: True)) == []


@pytest.mark.parametrize("said", [b"", launch.KEEP_FOLDER])
def test_the_folder_goes_with_an_owner_that_left_without_a_word(tmp_path: Path, said: bytes) -> None:
    """However soon after the pipe closes the command ends: of a killed owner the pipe closes before the system calls it dead."""
    folder = tmp_path / "folder"
    folder.mkdir()
    one = subprocess.Popen(
        [sys.executable, launch.__file__, str(folder), "sleep", "60"], stdin=subprocess.PIPE, start_new_session=True
    )
    time.sleep(0.5)
    one.stdin.write(said)
    one.stdin.close()
    one.wait(NEVER)
    assert folder.exists() == bool(said)


@pytest.mark.parametrize(("command", "code"), [("exit 3", 3), ("kill -TERM $$", 143)])
def test_a_command_s_end_is_told_as_a_shell_tells_it(command: str, code: int, tmp_path: Path) -> None:
    words = [sys.executable, launch.__file__, str(tmp_path / "folder"), "sh", "-c", command]
    with subprocess.Popen(words, stdin=subprocess.PIPE, start_new_session=True) as one:  # the pipe stays open
        assert one.wait(NEVER) == code


@pytest.mark.long
def test_it_does_not_outlive_a_preftune_that_is_killed(python: str, model: Path) -> None:
    (model / "fake.json").write_text(json.dumps({"child": True, "delay": 5.0}))
    code = (
        "import torch\nfrom preftune.config.rollout import VllmConfig\n"
        "from preftune.sampling.sampling import SamplingParams\nfrom preftune.sampling.vllm.engine import VllmSampler\n"
        f"one = VllmSampler(VllmConfig(python={python!r}), {str(model)!r}, frozenset(), compute=torch.float32)\n"
        "one.start()\nprint(one.services[0].child.folder, flush=True)\nlist(one.generate([[3]], 1, SamplingParams(5)))\n"
    )
    parent = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
    try:
        folder = Path(parent.stdout.readline().strip())
        wait(lambda: (model / "child").exists() and (model / "child").read_text())
        pids = [int((model / name).read_text()) for name in ("pid", "child")]
    finally:
        parent.send_signal(signal.SIGKILL)
        parent.wait()
    assert all(map(wait_gone, pids))
    assert folder.name.startswith("preftune-vllm-")
    wait(lambda: not folder.exists())
