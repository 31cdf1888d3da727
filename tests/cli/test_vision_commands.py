"""Commands that answer questions about images: `chat`, `serve`, `sample` and `compare`."""

from __future__ import annotations

import io
import json
from pathlib import Path
from typing import Any

import pytest
from starlette.testclient import TestClient

import preftune
from preftune.cli import conversation as chat
from preftune.data.images import to_data_url
from preftune.data.records import Message
from preftune.errors import UserError
from preftune.models.load import load_tokenizer, locate_model
from preftune.models.open import open_policy
from preftune.sampling.chat import stream_reply
from preftune.sampling.sampling import SamplingParams
from preftune.serving.backends import LocalModel
from preftune.serving.server import create_api
from preftune.utils.device import CPU, compute_dtype
from tests import tiny_images

pytestmark = pytest.mark.precision_sensitive

ASK = "What is it?"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("seen")
    tiny_images.save(folder / "model")
    for colour in ("red", "blue"):
        tiny_images.picture(folder / f"{colour}.png", colour)
    return folder


@pytest.fixture
def said(folder: Path) -> dict[str, str]:
    """The model's answer for each image."""
    source = locate_model(str(folder / "model"))
    policy, tokenizer = open_policy(source, compute=compute_dtype("auto", CPU)), load_tokenizer(source)
    asked = lambda colour: [Message("user", f"<image>{ASK}", {"images": [str(folder / f"{colour}.png")]})]
    said = {
        colour: stream_reply(policy, tokenizer, asked(colour), SamplingParams(8, 0), 0, lambda piece: None).text
        for colour in ("red", "blue")
    }
    assert said["red"] != said["blue"]
    return said


def test_chat(
    folder: Path, said: dict[str, str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{ASK}\n"))
    assert chat.chat([str(folder / "model")], SamplingParams(8, 0), images=[str(folder / "blue.png")]) == 0
    assert capsys.readouterr().out.strip() == said["blue"].strip()
    with pytest.raises(UserError, match=r"gone\.png cannot be read"):
        chat.chat([str(folder / "model")], SamplingParams(8, 0), images=["gone.png"])


@pytest.mark.long
def test_serve(folder: Path, said: dict[str, str]) -> None:
    api = TestClient(create_api({"tiny": LocalModel(str(folder / "model"))}), base_url="http://127.0.0.1")

    def ask(url: str) -> Any:
        content = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": ASK}]
        asked = {"model": "tiny", "messages": [{"role": "user", "content": content}], "temperature": 0, "max_tokens": 8}
        return api.post("/v1/chat/completions", json=asked).json()

    sent = ask(to_data_url((folder / "red.png").read_bytes()))
    assert sent["choices"][0]["message"]["content"] == said["red"]
    assert "no `data:` address" in ask(str(folder / "red.png"))["error"]["message"], (
        "a client reads no file of the server"
    )
    assert "on the network" in ask("https://example.org/a.png")["error"]["message"]
    assert "it is no image" in ask(to_data_url(b"text"))["error"]["message"]


@pytest.mark.usefixtures("auto_means_fp32")
def test_sample_and_compare(folder: Path, said: dict[str, str]) -> None:
    rows = [{"prompt": ASK, "images": [f"{colour}.png"]} for colour in said]
    (folder / "asked.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    answers = folder / "answers.jsonl"
    records = preftune.sample(
        str(folder / "model"), folder / "asked.jsonl", n=1, temperature=0, max_new_tokens=8, output=answers
    )
    assert [record.responses[0].text for record in records] == [text.strip() for text in said.values()]
    result = preftune.compare(
        [str(answers), str(folder / "model")], folder / "asked.jsonl", "length", output=folder / "out", max_new_tokens=4
    )
    assert to_data_url((folder / "red.png").read_bytes()) in result.page.read_text()
