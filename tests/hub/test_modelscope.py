"""Models and data from ModelScope, served on this machine as its HTTP interface does; and a Hub that does not answer."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from socketserver import TCPServer
from typing import Any, ClassVar
from urllib.parse import parse_qs, urlsplit

import pytest

from preftune.data.formats import read
from preftune.errors import UserError
from preftune.hub import huggingface, modelscope
from preftune.models.load import load_tokenizer, locate_model
from tests.servers import running

WEIGHTS = bytes(range(256)) * 20
MODEL = {
    "config.json": b"{}",
    "model.safetensors": WEIGHTS,
    "pytorch_model.bin": b"old",
    "README.md": b"# Tiny",
    "sub/extra.json": b"{}",
}
PAIR = {"prompt": "Open?", "chosen": "Until six.", "rejected": "No."}
DATA = {"data/train.jsonl": json.dumps(PAIR).encode() + b"\n", "data/test.jsonl": b"{}\n", "logo.png": b"png"}


class Scope(BaseHTTPRequestHandler):
    """Two repositories. The first answer for the weights breaks off in the middle."""

    asked: ClassVar[list[str]] = []
    cookies: ClassVar[set[str]] = set()
    damaged: ClassVar[str] = ""
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        place, query = urlsplit(self.path).path, parse_qs(urlsplit(self.path).query)
        self.asked.append(self.path)
        self.cookies.add(self.headers.get("cookie") or "")
        repositories = {"/api/v1/models/acme/tiny/repo": MODEL, "/api/v1/datasets/acme/pairs/repo": DATA}
        if place in repositories:
            return self._file(repositories[place][query["FilePath"][0]], query["FilePath"][0])
        answers: dict[str, Any] = {
            "/api/v1/models/acme/tiny/repo/files": {"Files": [*self._list(MODEL), {"Path": "sub", "Type": "tree"}]},
            "/api/v1/models/acme/bad/repo/files": {"Files": [{"Path": "../../out.json", "Type": "blob", "Size": 2}]},
            "/api/v1/datasets/acme/pairs": {"Id": 7},
            "/api/v1/datasets/7/repo/tree": {"Files": self._list(DATA)},
        }
        self._send(200 if place in answers else 404, json.dumps({"Code": 200, "Data": answers.get(place)}).encode())

    def _list(self, files: dict[str, bytes]) -> list[dict[str, Any]]:
        digest = lambda name, content: "0" * 64 if name == self.damaged else hashlib.sha256(content).hexdigest()
        return [
            {"Path": name, "Type": "blob", "Size": len(content), "Sha256": digest(name, content)}
            for name, content in files.items()
        ]

    def _file(self, content: bytes, name: str) -> None:
        start = int((self.headers.get("range") or "bytes=0-")[6:-1])
        if name == "model.safetensors" and not start and not self.damaged:
            self.send_response(200)
            self.send_header("content-length", str(len(content)))
            self.end_headers()
            self.wfile.write(content[:1000])
            self.close_connection = True
            return
        self._send(206 if start else 200, content[start:])

    def _send(self, status: int, content: bytes) -> None:
        self.send_response(status)
        self.send_header("content-length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *words: Any) -> None:
        pass


@pytest.fixture
def scope(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[type[Scope]]:
    monkeypatch.setattr(Scope, "asked", [])
    monkeypatch.setattr(Scope, "cookies", set())
    monkeypatch.setattr(modelscope.time, "sleep", lambda seconds: None)  # type: ignore[attr-defined]
    with running(ThreadingHTTPServer(("127.0.0.1", 0), Scope)) as server:
        monkeypatch.setenv("MODELSCOPE_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("PREFTUNE_CACHE", str(tmp_path / "cache"))
        monkeypatch.setenv("HF_HUB_OFFLINE", "0")
        yield Scope


def test_a_model_is_downloaded_once_and_a_broken_download_goes_on(
    scope: type[Scope], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MODELSCOPE_API_TOKEN", "ms-token")
    source = locate_model("modelscope:acme/tiny")
    folder = Path(source.path)
    assert source.name == "modelscope:acme/tiny" and (folder / "model.safetensors").read_bytes() == WEIGHTS
    assert not (folder / "pytorch_model.bin").exists(), "the weights are taken once"
    assert (folder / "sub" / "extra.json").exists() and scope.cookies == {"m_session_id=ms-token"}
    count = len(scope.asked)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    assert locate_model("modelscope:acme/tiny") == source and len(scope.asked) == count, "without the network too"


def test_a_data_set_is_read_with_its_splits(scope: type[Scope]) -> None:
    (record,) = read("modelscope:acme/pairs").examples
    assert [response.text for response in record.responses] == ["Until six.", "No."]
    with pytest.raises(UserError, match="no file is of the split"):
        read("modelscope:acme/pairs:validation")


def test_what_goes_wrong_is_one_line(scope: type[Scope], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, words in (
        ("acme/gone", "no such name"),
        ("acme/bad", "outside of the folder"),
        ("acme", "no name on ModelScope"),
    ):
        with pytest.raises(UserError, match=words):
            locate_model(f"modelscope:{name}")
    assert not list(tmp_path.rglob("out.json"))
    monkeypatch.setattr(scope, "damaged", "config.json")
    with pytest.raises(UserError, match="arrived damaged"):
        locate_model("modelscope:acme/tiny")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    with pytest.raises(UserError, match="Unset HF_HUB_OFFLINE"):
        locate_model("modelscope:acme/other")


def test_a_hub_that_does_not_answer_costs_no_minutes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from huggingface_hub import constants

    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setenv("HF_HUB_OFFLINE", "0")
    huggingface.is_reachable.cache_clear()
    asked: list[Any] = []
    with running(TCPServer(("127.0.0.1", 0), lambda *connection: asked.append(connection))) as silent:  # type: ignore[arg-type]
        monkeypatch.setattr(constants, "ENDPOINT", f"http://127.0.0.1:{silent.server_address[1]}")
        with pytest.raises(
            UserError, match=r"acme/tiny: this model is not on this machine.*HF_ENDPOINT.*modelscope:acme/tiny"
        ):
            load_tokenizer(locate_model("acme/tiny"))
    huggingface.is_reachable.cache_clear()
    assert len(asked) == 1, "its libraries alone ask again and again, for 45 seconds"
