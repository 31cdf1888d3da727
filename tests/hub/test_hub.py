"""Errors of the Hugging Face Hub end in one line with the way on. Its own libraries raise them, for a Hub on this machine."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from huggingface_hub.errors import EntryNotFoundError

from preftune.data.formats.files import load_split
from preftune.errors import UserError
from preftune.hub import huggingface
from preftune.hub.huggingface import _RepositoryFiles
from tests import tiny
from tests.servers import nobody, running


class Hub(BaseHTTPRequestHandler):
    """`gated` wants its terms accepted; nothing else exists."""

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length") or 0)).decode()
        gated = "gated" in self.path + body
        self.send_response(403 if gated else 401)
        self.send_header("X-Error-Code", "GatedRepo" if gated else "RepoNotFound")
        self.send_header("content-length", "0")
        self.end_headers()

    do_GET = do_HEAD = do_POST

    def log_message(self, *words: Any) -> None:
        pass


def test_push_and_data_of_the_hub_say_the_way_on(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / "README.md").write_text("a card")
    commands = [
        *(["push", str(tmp_path), name] for name in ("me/gated", "me/gone")),
        *(["data", "show", name] for name in ("me/gated", "me/gone")),
    ]
    code = f"from preftune.cli.main import run\nfor words in {commands!r}: run(words)\nimport sys\n"
    with running(ThreadingHTTPServer(("127.0.0.1", 0), Hub)) as server, nobody() as port:
        away = f"import huggingface_hub.constants as c; c.ENDPOINT = 'http://127.0.0.1:{port}'\nrun({commands[0]!r})"
        own = {
            "HF_ENDPOINT": f"http://127.0.0.1:{server.server_port}",
            "HF_HOME": str(tmp_path / "hub"),
            "HF_TOKEN": "hf_secretsecretsecret",
        }
        environment = {
            **os.environ,
            **own,
            "HF_HUB_OFFLINE": "0",
            "HF_HUB_DISABLE_TELEMETRY": "1",
            "PYTHONPATH": os.pathsep.join(sys.path),
        }
        shown = subprocess.run(
            [sys.executable, "-c", code + away], capture_output=True, text=True, env=environment
        ).stderr
    push_gated, push_gone, data_gated, data_gone, push_away = [
        line for line in shown.splitlines() if line.startswith("preftune: ")
    ]
    assert "Accept its terms on https://huggingface.co/me/gated, and use a token" in push_gated
    assert "Check the name. If it is private, use a token with the right to it (`hf auth login`)" in push_gone
    assert (
        "Accept its terms on https://huggingface.co/datasets/me/gated" in data_gated and "Check the name" in data_gone
    )
    assert f"http://127.0.0.1:{port} cannot be reached: check the network, or set HF_ENDPOINT" in push_away
    assert "secret" not in shown and "Traceback" not in shown


def test_a_data_set_with_several_configs_names_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A folder with the same card gives the error that a data set of the Hub gives."""
    folder = tmp_path / "me" / "several"
    folder.mkdir(parents=True)
    (folder / "README.md").write_text(
        "---\nconfigs:\n- {config_name: main, data_files: a.jsonl}\n- {config_name: socratic, data_files: a.jsonl}\n---\n"
    )
    (folder / "a.jsonl").write_text('{"prompt": "a"}\n')
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_DATASETS_CACHE", str(tmp_path / "cache"))
    for name, split, says in (
        (
            "me/several",
            "train",
            "this data set has several configs; choose one of main, socratic. Write me/several/main.",
        ),
        (
            "me/several/other",
            "train",
            "there is no config 'other'; choose one of main, socratic. Write me/several/main.",
        ),
        ("me/several/main", "test", "there is no split 'test', only train. Write me/several/main:train."),
    ):
        with pytest.raises(UserError) as error:
            load_split(name, split, name)
        assert str(error.value) == f"{name}: {says}"
    assert list(load_split("me/several/socratic", "train", "")) == [{"prompt": "a"}]


def test_where_the_list_is_of_another_commit_than_the_files_those_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """Some mirrors know the newest commit alone, and list the files of an older one."""
    listed = SimpleNamespace(sha="listed", siblings=[SimpleNamespace(rfilename="config.json")])
    monkeypatch.setattr("huggingface_hub.HfApi.model_info", lambda *_, **__: listed)
    monkeypatch.setattr("huggingface_hub.get_hf_file_metadata", lambda _: SimpleNamespace(commit_hash="served"))
    newest, older = _RepositoryFiles("a/b", None, "served"), _RepositoryFiles("a/b", None, "older")
    assert (newest.revision, newest.commit, newest.names) == (None, "served", {"config.json"})
    assert (older.revision, older.names) == ("older", None)


class BranchedHub:
    """Stands in for the Hub: one tiny model whose branches point to commits with different weights."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self.branches = {"main": "old", "next": "new"}
        for seed, commit in enumerate(("old", "new")):
            tiny.save(root / commit, seed=seed)
        monkeypatch.setattr(huggingface, "require_model", lambda name: None)
        monkeypatch.setattr(huggingface, "_commits", {})
        monkeypatch.setattr("huggingface_hub.HfApi.model_info", self.model_info)
        monkeypatch.setattr("huggingface_hub.hf_hub_download", self.download)
        monkeypatch.setattr("huggingface_hub.try_to_load_from_cache", lambda *_, **__: None)
        monkeypatch.setattr(
            "huggingface_hub.get_hf_file_metadata", lambda _: SimpleNamespace(commit_hash=self.branches["main"])
        )

    def folder(self, revision: str | None) -> Path:
        return self.root / self.branches.get(revision or "main", revision)

    def model_info(self, repository: str, revision: str | None) -> SimpleNamespace:
        folder = self.folder(revision)
        return SimpleNamespace(
            sha=folder.name, siblings=[SimpleNamespace(rfilename=file.name) for file in folder.iterdir()]
        )

    def download(self, repository: str, name: str, revision: str | None) -> str:
        file = self.folder(revision) / name
        if not file.exists():
            raise EntryNotFoundError(name)
        return str(file)


@pytest.fixture
def branched_hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[BranchedHub]:
    yield BranchedHub(tmp_path / "hub", monkeypatch)
    huggingface.download_model.cache_clear()


def test_a_revision_selects_the_files_of_that_branch(branched_hub: BranchedHub) -> None:
    assert huggingface.download_model("acme/chat", weights=True).name == "old"
    assert huggingface.download_model("acme/chat@next", weights=True).name == "new"


def test_a_resumed_run_keeps_its_commit_after_the_branch_has_moved(branched_hub: BranchedHub) -> None:
    branched_hub.branches["main"] = "new"
    huggingface.pin_commit("acme/chat", "old")
    assert huggingface.download_model("acme/chat", weights=True).name == "old"
    assert huggingface.get_pinned_commit("acme/chat") == "old"
