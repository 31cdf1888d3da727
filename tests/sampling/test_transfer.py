"""Weights sent to a server from process to process: over gloo and in a file, for NCCL and shared memory of a GPU need one."""

from __future__ import annotations

import itertools
import subprocess
import sys
import time
import weakref
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from preftune.errors import UserError
from preftune.models import load
from preftune.models.policy import LanguageModel
from preftune.models.save import iter_merged_layer_weights, save_model
from preftune.sampling.vllm import transfer, worker
from preftune.training.online import policy_server
from preftune.training.online.policy_server import ScratchFolder
from preftune.utils.http import HttpClient
from tests import tiny
from tests.sampling.fake_vllm import Fake
from tests.sampling.gloo_group import GlooGroup, Receiver
from tests.sampling.shared_file import Reader, shared_memory
from tests.servers import running
from tests.waiting import NEVER, wait

ROUTES = (
    "shutdown_weight_transfer_engine", "get_world_size", "init_weight_transfer_engine", "start_weight_update", "update_weights",
    "finish_weight_update", "collective_rpc",
)  # fmt: skip


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> Iterator[Fake]:
    monkeypatch.setattr(transfer, "NcclGroup", GlooGroup)
    with running(Fake()) as server:
        yield server


@pytest.mark.parametrize("kind", [transfer.NcclWeightSender, transfer.IpcWeightSender])
def test_what_arrives_is_what_a_folder_would_hold(
    kind: Any, fake: Fake, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transfer, "allocate_ipc_buffer", shared_memory)
    tiny.save(tmp_path / "model", tie_word_embeddings=True)
    model = LanguageModel(load.load_causal_lm(load.locate_model(str(tmp_path / "model"))))
    save_model(
        model, load.load_tokenizer(load.locate_model(str(tmp_path / "model"))), tmp_path / "saved", served=torch.float32
    )
    nccl = kind is transfer.NcclWeightSender
    expected, receiver = load_file(tmp_path / "saved" / "model.safetensors"), Receiver() if nccl else Reader()
    fake.routes = {f"/{path}": receiver.route(path) for path in ROUTES}
    one = kind(HttpClient(fake.url), "here", 30)
    for _ in range(2):
        one.send(iter_merged_layer_weights(model.hf), torch.bfloat16)
        assert receiver.got.keys() == expected.keys()
        for name, tensor in expected.items():
            assert torch.equal(receiver.got[name], tensor.bfloat16() if tensor.dim() > 1 else tensor), name
        with torch.no_grad():
            for parameter in model.hf.parameters():
                parameter.mul_(2)
        expected = {name: tensor * 2 for name, tensor in expected.items()}
    once = [path for path, _ in itertools.groupby(receiver.calls)]
    assert once == (
        [*ROUTES[:6], *ROUTES[3:6]]
        if nccl
        else [ROUTES[2], *(ROUTES[3], "collective_rpc", ROUTES[5], "collective_rpc") * 2]
    )
    assert nccl or receiver.calls.count("collective_rpc") > 2, "the piece of memory is smaller than the model"


@pytest.mark.parametrize("path", ["init_weight_transfer_engine", "update_weights"])
def test_a_server_that_refuses_is_named_at_once(path: str, fake: Fake) -> None:
    receiver = Receiver()
    fake.routes = {f"/{other}": receiver.route(other) for other in ROUTES}
    fake.routes[f"/{path}"] = lambda body: (500, {"error": {"message": "no weight transfer here"}})
    start = time.monotonic()
    with pytest.raises(UserError, match=f"status 500 to /{path}: no weight transfer here.*--weight-transfer-config"):
        transfer.NcclWeightSender(HttpClient(fake.url), "here", NEVER).send(
            [{"weight": torch.ones(2, 2)}], torch.float32
        )
    assert time.monotonic() - start < NEVER / 2


@pytest.mark.parametrize("refuses", [False, True], ids=["complete", "refused halfway"])
def test_each_exported_buffer_is_released_exactly_once(
    refuses: bool, fake: Fake, monkeypatch: pytest.MonkeyPatch
) -> None:
    """CUDA IPC counts releases in an unsigned counter: after a second release, the memory is never freed."""
    exports, releases, loaded = [], [], []

    def allocate(size):
        exports.append(len(exports))
        return torch.zeros(size, dtype=torch.uint8), {"size": size, "export": exports[-1]}

    def open_buffer(key, device):
        buffer = torch.zeros(key["size"], dtype=torch.uint8)
        weakref.finalize(buffer, releases.append, key["export"])
        return buffer

    monkeypatch.setattr(transfer, "allocate_ipc_buffer", allocate)
    monkeypatch.setattr(worker, "shared_tensor", open_buffer)
    extension = worker.Reload()
    extension.device = torch.device("cpu")
    extension.model_runner = SimpleNamespace(get_model=lambda: SimpleNamespace(load_weights=loaded.extend))

    def call_worker(body):
        getattr(extension, body["method"])(**body.get("kwargs", {}))
        return 200, {}

    fake.routes = {f"/{path}": lambda body: (200, {}) for path in ROUTES} | {"/collective_rpc": call_worker}
    if refuses:
        fake.routes["/finish_weight_update"] = lambda body: (500, {})
    sender = transfer.IpcWeightSender(HttpClient(fake.url), "here", 30)
    parts = [{f"layer.{index}": torch.ones(size, size)} for index, size in enumerate((4, 4, 8, 8, 8))]
    for _ in range(3):
        with pytest.raises(UserError) if refuses else nullcontext():
            sender.send(parts, torch.float32)
        assert releases == exports
    assert len(loaded) == 15 and len(exports) == 6


@pytest.mark.parametrize(
    ("packages", "connects"),
    [
        ("numpy==2.3.0\nnvidia-nccl-cu13==2.30.7\ntorch==2.14.1", False),
        ("numpy==2.3.0\nnvidia-nccl-cu13==2.29.7\ntorch==2.13.0", True),
        (None, True),
    ],
)
def test_nccl_versions_are_compared_before_connecting(
    packages: str | None, connects: bool, fake: Fake, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transfer, "get_nccl_version", lambda: "2.29.7")
    receiver = Receiver()
    fake.routes = {f"/{path}": receiver.route(path) for path in ROUTES}
    fake.routes["/server_info"] = lambda body: (
        (200, {"system_env": {"pip_packages": packages}}) if packages else (404, {})
    )
    with nullcontext() if connects else pytest.raises(UserError, match=r"NCCL 2\.30\.7 .* NCCL 2\.29\.7.*same PyTorch"):
        transfer.NcclWeightSender(HttpClient(fake.url), "here", 30)
    assert ("init_weight_transfer_engine" in receiver.calls) == connects


def test_without_a_gpu_nccl_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(UserError, match=r"NCCL needs a GPU. Set it to folder"):
        transfer.NcclGroup(2)


# ---- the folder for weights on their way to a server: in memory if they fit, and gone with its owner


def test_it_is_in_memory_where_there_is_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy_server, "SHARED_MEMORY_DIR", tmp_path)
    for size, near, inside in ((0, None, tmp_path), (2**60, None, None), (0, tmp_path / "run", tmp_path / "run")):
        (tmp_path / "run").mkdir(exist_ok=True)
        one = ScratchFolder(size, near)
        assert (one.path.parent == inside) if inside else not one.path.is_relative_to(tmp_path)
        (one.path / "weights").touch()
        one.close()
        assert not one.path.exists()


@pytest.mark.long
def test_it_goes_with_an_owner_that_is_killed() -> None:
    code = "from preftune.training.online.policy_server import ScratchFolder\none = ScratchFolder(0)\nprint(one.path, flush=True)\ninput()"
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as owner:
        path = Path(owner.stdout.readline().strip())
        assert path.is_dir()
        owner.kill()
    wait(lambda: not path.exists())


def test_a_transfer_ends_when_the_trainer_has_done_its_part(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server may answer before."""
    one, done = object.__new__(transfer.NcclWeightSender), list[int]()
    monkeypatch.setattr(one, "_request", lambda path, body: None, raising=False)
    one._request_with_collective("/update_weights", dict, lambda: (time.sleep(0.1), done.append(1)))
    assert done
