"""A trained model leaves as a zip file that anybody can unpack, and its commands are real ones."""

from __future__ import annotations

import io
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import pytest
from starlette.testclient import TestClient
from transformers import AutoModelForCausalLM

from preftune.app.download import format_size
from preftune.cli.main import run as main
from preftune.launch import background
from preftune.runs.usage_examples import build_usage_examples
from tests import tiny
from tests.app.test_app import client, engine, runs  # noqa: F401  (fixtures)
from tests.app.test_compare import finished_job
from tests.app.test_runs import make_run
from tests.exporting.test_to_gguf import save as save_for_gguf


@pytest.fixture
def run(runs: Path) -> Path:
    make_run(runs / "family" / "mine", steps=1)
    final = tiny.save(runs / "family" / "mine" / "final")
    (final / "adapter").mkdir()
    (final / "adapter" / "adapter_config.json").write_text("{}")
    return final


def test_the_zip_file_holds_the_whole_model(client: Callable[..., TestClient], run: Path, tmp_path: Path) -> None:
    viewer = client("viewer")
    page = viewer.get("/take", params={"run": "family/mine"}).text
    size = sum(file.stat().st_size for file in run.iterdir() if file.is_file())
    assert format_size(size) in page and "preftune chat ./family-mine" in page and "vllm serve ./family-mine" in page
    answer = viewer.get("/take/model.zip", params={"run": "family/mine"})
    assert 'filename="family-mine.zip"' in answer.headers["content-disposition"]
    with ZipFile(io.BytesIO(answer.content)) as archive:
        assert archive.testzip() is None
        archive.extractall(tmp_path / "elsewhere")
    unpacked = tmp_path / "elsewhere" / "family-mine"
    assert {file.name: file.read_bytes() for file in unpacked.iterdir()} == {
        f.name: f.read_bytes() for f in run.iterdir() if f.is_file()
    }
    same = zip(
        AutoModelForCausalLM.from_pretrained(unpacked).parameters(),
        AutoModelForCausalLM.from_pretrained(run).parameters(),
    )
    assert all(bool((one == other).all()) for one, other in same)


def test_the_adapter_leaves_alone_and_annotators_get_neither(client: Callable[..., TestClient], run: Path) -> None:
    wanted = {"run": "family/mine", "part": "adapter"}
    with ZipFile(io.BytesIO(client("viewer").get("/take/model.zip", params=wanted).content)) as archive:
        assert archive.namelist() == ["family-mine-adapter/adapter_config.json"]
    assert client("annotator").get("/take/model.zip", params=wanted).status_code == 403
    assert client("admin").get("/take/model.zip", params={"run": "../project"}).status_code == 404


def test_a_gguf_file_is_made_in_the_background_and_deleted_with_the_run(
    client: Callable[..., TestClient], run: Path, runs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:  # fmt: skip
    save_for_gguf(run)

    def at_once(folder: Path, title: str, commands: Sequence[Sequence[str]], details: dict[str, Any]) -> None:
        assert [main(list(command)) for command in commands] == [0]
        finished_job(folder, title, commands, details)

    monkeypatch.setattr(background, "start", at_once)
    admin, wanted = client("admin"), {"run": "family/mine"}
    assert "Create the file" in admin.get("/take", params=wanted).text
    page = admin.post("/take/gguf", data={**wanted, "weights": "q8_0"}).text
    assert "Download mine-q8_0.gguf" in page and "ollama create family-mine -f Modelfile" in page
    viewer = client("viewer")
    answer = viewer.get("/take/file", params={**wanted, "name": "mine-q8_0.gguf"})
    assert answer.content[:4] == b"GGUF" and 'filename="mine-q8_0.gguf"' in answer.headers["content-disposition"]
    assert viewer.get("/take/file", params={**wanted, "name": "Modelfile"}).text.startswith("FROM ./mine-q8_0.gguf\n")
    assert viewer.get("/take/file", params={**wanted, "name": "job.json"}).status_code == 404
    assert viewer.post("/take/gguf", data={**wanted, "weights": "f16"}).status_code == 403
    admin.post("/runs/delete", data=wanted)
    assert not list(runs.rglob("*.gguf"))


def test_the_code_for_transformers_runs(
    run: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    code = next(way for way in build_usage_examples("./final", "final") if way.name == "Transformers").commands
    monkeypatch.chdir(run.parent)
    exec(code.replace("256", "3"), {})
    assert capsys.readouterr().out
