"""An online run whose responses a vLLM server draws: it always has the policy's weights, and what it says is what the trainer would."""

from __future__ import annotations

import io
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from rich.console import Console
from safetensors.torch import load_file

from preftune.cli.main import resolve_arguments
from preftune.data.packing.chat import ChatTokenizer
from preftune.distributed.world import Processes
from preftune.errors import UserError
from preftune.experiments.overoptimisation.checkpoints import CheckpointEvaluator
from preftune.models import save
from preftune.models.policy import LanguageModel
from preftune.sampling.vllm import engine
from preftune.training.memory import MemoryEstimate
from preftune.training.online import policy_server
from preftune.training.online.learner import OnlineLearner
from preftune.training.online.policy_server import PolicyServer, build_server_arguments
from preftune.utils.device import CPU
from tests import tiny
from tests.sampling.fake_vllm import Fake
from tests.sampling.served import Served
from tests.servers import running
from tests.training import prompted, runs
from tests.training.online.test_asynchronous import words
from tests.waiting import NEVER

ROOT = Path(__file__).parents[3]


@pytest.fixture
def fake() -> Iterator[Fake]:
    with running(Fake()) as server:
        yield server


@pytest.fixture
def place(tmp_path: Path) -> Path:
    return prompted.place(tmp_path, 6)


def served(place: Path, fake: Fake, *more: str) -> list[str]:
    plain = (
        "rollout.asynchronous=false",
        "method.importance_cap=null",
        "rollout.prompts=2",
        "rollout.engine=vllm",
        f"rollout.vllm.urls={fake.url}",
    )
    return words(place, place / "run", *plain, *more)


@pytest.mark.long
def test_every_rollout_is_drawn_by_the_policy_as_it_stands(place: Path, fake: Fake) -> None:
    side = Served(fake, place / "model")
    assert runs.train(served(place, fake, "lr=3e-2")) == 0
    rows = [row for row in runs.rows(place / "run") if row["kind"] == "train"]
    assert len(side.folders) == len(rows) == 3
    assert all(row["sampler_gap"] < 1e-4 for row in rows)  # the server's own log-probabilities against the trainer's
    assert rows[-1]["kl_response_k3"] > 1e-3  # and the policy did move
    assert not Path(side.folders[-1]).exists()  # what was written for the server is gone


@pytest.mark.long
def test_a_server_of_its_own_gets_each_policy_once_and_in_its_type(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each time in files that are alone in memory, for nothing waits for a disk, and at the end nothing is left."""
    python, written = place / "python", list[Path]()
    python.write_text(
        f'#!/bin/sh\nPYTHONPATH="{ROOT}/src:{ROOT}" exec "{sys.executable}" -m tests.sampling.fake_policy "$@"\n'
    )
    python.chmod(0o755)

    def write(model: Any, tokenizer: Any, folder: Path, **options: Any) -> None:
        assert not list(folder.parent.iterdir())
        with monkeypatch.context() as patch:
            patch.setattr(save, "sync_file", None)
            save.save_model(model, tokenizer, folder, **options)
        assert {x.dtype for x in load_file(folder / "model.safetensors").values() if x.dim() > 1} == {torch.bfloat16}
        written.append(folder)

    monkeypatch.setattr(engine, "save_model", write)
    words = served(place, Fake(), "lr=3e-2", "precision=bf16", "rollout.vllm.urls=[]", f"rollout.vllm.python={python}")
    assert runs.train(words) == 0
    rows = [row for row in runs.rows(place / "run") if row["kind"] == "train"]
    assert len(written) == len(rows) == 3 and not written[0].parent.exists()
    assert all(row["sampler_gap"] < 0.1 for row in rows)


@pytest.mark.long
def test_training_asks_for_each_response_once_at_any_temperature(place: Path, fake: Fake) -> None:
    """Scoring a response again would bypass vLLM's prefix cache. Only the check of new weights scores a text."""
    side = Served(fake, place / "model")
    assert runs.train(served(place, fake, "rollout.temperature=0.8")) == 0
    assert sum("prompt_logprobs" in request for request in fake.seen) == len(side.folders) == 3
    assert all(row["sampler_gap"] < 1e-4 for row in runs.rows(place / "run") if row["kind"] == "train")


def test_vllm_gets_the_length_of_the_run_if_the_model_reads_more() -> None:
    policy = LanguageModel(tiny.model(max_position_embeddings=256))
    assert policy_server.build_window_arguments(128, policy) == ("--max-model-len", "129")
    assert policy_server.build_window_arguments(256, policy) == ()


def test_several_processes_that_wait_for_one_server_are_told_of_others(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, config = resolve_arguments(served(place, Fake(), "rollout.vllm.urls=[]"))
    monkeypatch.setattr(policy_server, "VllmSampler", lambda *_, **__: Mock())
    for processes in (1, 2):
        console = Console(file=io.StringIO(), width=300)
        server = PolicyServer(config, ChatTokenizer(tiny.tokenizer()), console, Processes(CPU, size=processes))  # type: ignore[arg-type]
        server.engine(LanguageModel(tiny.model()), 0)
        server.close()
        assert ("cluster.samplers" in console.file.getvalue()) == (processes > 1)  # type: ignore[attr-defined]


def test_on_a_shared_gpu_weights_go_through_files_only_where_the_gpu_refuses(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A server that sleeps has dropped its weights, and gets them again."""
    _, config = resolve_arguments(served(place, Fake(), "rollout.vllm.urls=[]"))
    pushed: list[str] = []

    class Server:
        def __init__(self, vllm: Any, *_: object, **__: object) -> None:
            self.config = vllm
            self.start_with = self.wake = self.sleep = self.close = lambda *_: None

        def push(self, *_: object) -> None:
            pushed.append(self.config.weights)
            if self.config.weights == "ipc" and len(pushed) == 2:
                raise UserError("no room")

        def use_files(self) -> None:
            self.config = self.config.model_copy(update={"weights": "folder"})

    monkeypatch.setattr(policy_server, "VllmSampler", Server)
    monkeypatch.setattr(policy_server, "build_server_arguments", lambda *_: ("--enable-sleep-mode",))
    console, policy = Console(file=io.StringIO(), width=300), LanguageModel(tiny.model())
    server = PolicyServer(config, ChatTokenizer(tiny.tokenizer()), console, Processes(torch.device("cuda", 0)))  # type: ignore[arg-type]
    for step in (0, 0, 1, 2):
        server.engine(policy, step)
        server.rest()
    server.close()
    assert pushed == ["ipc", "ipc", "folder", "folder"]
    assert console.file.getvalue().count("no room; from now on they are sent as files") == 1  # type: ignore[attr-defined]


@pytest.mark.long
def test_a_gold_judge_afterwards_hears_each_checkpoint_itself(place: Path, fake: Fake) -> None:
    side = Served(fake, place / "model")
    assert runs.train(served(place, fake, "lr=3e-2")) == 0
    side.folders.clear()
    rows = CheckpointEvaluator(place / "run", "length").evaluate(Console(quiet=True), 2)
    assert [row["step"] for row in rows] == [0, 1, 2, 3] and len(side.folders) == 4


@pytest.mark.long
def test_asynchronous_rollouts_have_weights_that_are_one_rollout_old(place: Path, fake: Fake) -> None:
    side = Served(fake, place / "model")
    assert runs.train(served(place, fake, "rollout.asynchronous=true", "method.importance_cap=2", "lr=3e-2")) == 0
    gaps = [row["sampler_gap"] for row in runs.rows(place / "run") if row["kind"] == "train"]
    assert gaps[0] < 1e-4 and all(gap > 1e-3 for gap in gaps[1:]) and side.folders


@pytest.mark.long
def test_the_next_rollout_is_sampled_while_this_one_trains(
    place: Path, fake: Fake, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first step ends only when the server was asked for the next rollout, and that gets no answer before the step has ended."""
    Served(fake, place / "model")
    asked, stepped, first = threading.Event(), threading.Event(), OnlineLearner.step

    def step(self: OnlineLearner, *arguments: Any) -> Any:
        assert asked.wait(NEVER)
        made = first(self, *arguments)
        stepped.set()
        return made

    def reply(body: dict[str, Any], count: int) -> None:
        if sum("seed" in each for each in fake.seen) > 6:  # two prompts with three responses
            asked.set()
            assert stepped.wait(NEVER)

    monkeypatch.setattr(OnlineLearner, "step", step)
    fake.reply = reply
    assert runs.train(served(place, fake, "rollout.asynchronous=true", "method.importance_cap=2")) == 0


@pytest.mark.long
def test_conversations_are_drawn_by_the_server_with_its_log_probabilities(place: Path, fake: Fake) -> None:
    Served(fake, place / "model")
    echo = (
        f"environment={Path(__file__).with_name('talk.py')}:Echo",
        "judge=environment",
        "max_length=200",
        "tokens_per_microbatch=400",
    )
    assert runs.train(served(place, fake, *echo, "max_steps=2")) == 0
    assert all(row["sampler_gap"] < 1e-4 for row in runs.rows(place / "run") if row["kind"] == "train")


@pytest.mark.long
def test_a_server_that_keeps_its_old_weights_is_noticed(place: Path, fake: Fake) -> None:
    side = Served(fake, place / "model")
    side.deaf = True
    with pytest.raises(UserError, match="does not serve the new weights"):
        runs.train(served(place, fake, "lr=3e-2"))
    side.deaf = False
    assert runs.train(served(place, fake, "lr=3e-2")) == 0  # nothing was lost


@pytest.mark.long
def test_on_the_gpu_that_trains_the_server_sleeps_between_rollouts(
    place: Path, fake: Fake, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With LoRA in bf16, as most such runs are: new weights are checked in fp32 against frozen ones in bf16."""
    side, calls = Served(fake, place / "model"), list[str]()
    reload, begin = fake.reload, PolicyServer.__init__

    def beside(self: PolicyServer, *arguments: Any) -> None:
        begin(self, *arguments)
        self._sleeps = True

    monkeypatch.setattr(PolicyServer, "__init__", beside)
    fake.routes |= {
        path: lambda body, path=path: (calls.append(path), (200, {}))[1] for path in ("/sleep?level=2", "/wake_up")
    }
    fake.reload = lambda body: (calls.append("weights"), reload(body))[1]
    fake.reply = lambda body, count: calls.append("sample") if body["max_tokens"] > 1 else None
    assert runs.train(served(place, fake, "lora.rank=2", "precision=bf16")) == 0
    order = [call for call, before in zip(calls, ["", *calls], strict=False) if call != before]
    assert (
        order == ["weights", "sample", "/sleep?level=2", *["/wake_up", "weights", "sample", "/sleep?level=2"] * 2]
        and side.folders
    )


def test_a_server_beside_the_training_takes_what_that_leaves(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "empty_cache", lambda: None)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (60 * 2**30, 80 * 2**30))
    policy: Any = LanguageModel(tiny.model("llama"), compute=torch.bfloat16)
    device = torch.device("cpu")
    arguments = lambda *more: build_server_arguments(resolve_arguments(served(place, Fake(), *more))[1], policy, device)  # type: ignore[arg-type]
    assert arguments() == ()  # on a CPU there is nothing to share
    device = torch.device("cuda", 0)  # of the training: a policy that is divided comes as a copy on the CPU
    assert arguments() == ("--gpu-memory-utilization", "0.72", "--enable-sleep-mode")  # (60 - 2) / 80
    monkeypatch.setattr(
        policy_server,
        "estimate_memory",
        lambda *a, **k: MemoryEstimate({"weights": 9e9, "gradients": 8 * 2**30, "activations": 16 * 2**30}, 0.0),
    )
    assert arguments("rollout.asynchronous=true", "method.importance_cap=2") == ("--gpu-memory-utilization", "0.42")


@pytest.mark.long
@pytest.mark.parametrize("asynchronous", [False, True], ids=["synchronous", "asynchronous"])
def test_an_adapter_is_served_in_the_weights(asynchronous: bool, place: Path, fake: Fake) -> None:
    """What is served is the policy with its adapter, what is trained stays frozen below it, and the run is that of the engine here."""
    side = Served(fake, place / "model")
    seen: list[dict[str, torch.Tensor]] = []
    own = side.read
    side.read = lambda folder: (seen.append(load_file(folder / "model.safetensors")), own(folder))[1]  # type: ignore[method-assign]
    more = (
        "lora.rank=2",
        "lora.alpha=8",
        "lr=5e-2",
        *(("rollout.asynchronous=true", "method.importance_cap=2") if asynchronous else ()),
    )
    assert runs.train(served(place, fake, *more)) == 0
    rows = [row for row in runs.rows(place / "run") if row["kind"] == "train"]
    assert rows[0]["sampler_gap"] < 1e-4 and all(
        (row["sampler_gap"] > 1e-3) if asynchronous else (row["sampler_gap"] < 1e-4) for row in rows[1:]
    )
    assert rows[-1]["kl_response_k3"] > 1e-3 and all(row["kl_response_k3"] >= 0 for row in rows)
    plain, last = (
        load_file(place / "model" / "model.safetensors"),
        load_file(place / "run" / "final" / "model.safetensors"),
    )
    for pushed in seen:
        assert pushed.keys() == plain.keys()
        assert torch.equal(pushed["model.embed_tokens.weight"], plain["model.embed_tokens.weight"])
    changed = "model.layers.0.mlp.up_proj.weight"
    assert torch.equal(seen[0][changed], plain[changed]) and not torch.equal(seen[-1][changed], plain[changed])
    assert not torch.equal(last[changed], seen[-1][changed])  # it learned on
    state = load_file(sorted((place / "run" / "checkpoints").glob("step-*"))[-1] / "model.safetensors")
    assert all("lora_" in name for name in state) and last.keys() == plain.keys()


def test_a_server_that_drops_the_adapter_is_noticed(place: Path, fake: Fake) -> None:
    side = Served(fake, place / "model")
    side.deaf = True
    with pytest.raises(UserError, match="does not serve the new weights"):
        runs.train(served(place, fake, "lora.rank=2", "lora.alpha=8", "lr=5e-2"))
