"""`preftune chat` through a pipe."""

from __future__ import annotations

import io
from pathlib import Path

import pytest
import torch

from preftune.cli import conversation as chat
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Message
from preftune.models.load import load_tokenizer, locate_model
from preftune.models.policy import LanguageModel
from preftune.sampling import chat as talk
from preftune.sampling.chat import ChatReply, stream_reply
from preftune.sampling.sampling import SamplingParams
from preftune.text import strip_partial_character
from tests import tiny
from tests.models.test_families import generate, save

pytestmark = pytest.mark.precision_sensitive


def test_each_line_is_answered_and_an_empty_line_forgets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    seen = []

    def fake(model, tokenizer, turns, sampling, seed, write, number=0):
        seen.append([m.content for m in turns])
        write(f"reply {len(seen)}")
        return ChatReply(f"reply {len(seen)}", cut=False, prompt_tokens=1, tokens=1)

    monkeypatch.setattr(chat, "stream_reply", fake)
    monkeypatch.setattr("sys.stdin", io.StringIO("one\ntwo\n\nthree\n"))
    assert chat.chat([str(tiny.save(tmp_path / "m"))], SamplingParams()) == 0
    assert seen == [["one"], ["one", "reply 1", "two"], ["three"]]
    assert [line for line in capsys.readouterr().out.splitlines() if line.startswith("reply")] == [
        "reply 1",
        "reply 2",
        "reply 3",
    ]
    monkeypatch.setattr("sys.stdin", io.StringIO("one\n\ntwo\n"))
    assert chat.chat([str(tmp_path / "m")], SamplingParams(), system="Be kind.") == 0
    assert seen[3:] == [["Be kind.", "one"], ["Be kind.", "two"]], "each conversation begins with the system turn"


def test_with_facts_it_says_what_they_say_and_names_the_document(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fake(model, tokenizer, turns, sampling, seed, write, number):
        write("Yes")
        assert "30 days" in turns[0].content
        assert (sampling.temperature == 0.7) == (number > 0)
        return ChatReply(
            "Yes, within 30 days." if "boots" in turns[-1].content and number == 1 else "Of course!",
            cut=False,
            prompt_tokens=1,
            tokens=1,
        )

    monkeypatch.setattr(chat, "stream_reply", fake)
    monkeypatch.setattr("sys.stdin", io.StringIO("Can I return boots?\nDo you sell red tents?\n"))
    (tmp_path / "shop.md").write_text("You can return boots within 30 days.")
    assert chat.chat([str(tiny.save(tmp_path / "m"))], SamplingParams(), facts=str(tmp_path / "shop.md")) == 0
    said = capsys.readouterr()
    assert said.out.splitlines()[-2:] == ["Yes, within 30 days.", "I don't know that. I'll ask a colleague."]
    assert "It has read: shop.md" in said.err


def test_several_models_answer_side_by_side_and_each_remembers_its_own_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    models = [str(tiny.save(tmp_path / name)) for name in ("old", "new")]
    seen = []

    def fake(model, tokenizer, turns, sampling, seed, write, number=0):
        seen.append([m.content for m in turns])
        write(said := f"answer {len(seen)}")
        return ChatReply(said, cut=False, prompt_tokens=1, tokens=1)

    monkeypatch.setattr(chat, "stream_reply", fake)
    monkeypatch.setattr("sys.stdin", io.StringIO("one\ntwo\n"))
    assert chat.chat(models, SamplingParams()) == 0
    assert seen == [["one"], ["one"], ["one", "answer 1", "two"], ["one", "answer 2", "two"]]
    lines = [line.split() for line in capsys.readouterr().out.splitlines() if line.strip()]
    assert lines == [["old", "new"], ["answer", "1", "answer", "2"], ["old", "new"], ["answer", "3", "answer", "4"]]


@pytest.mark.parametrize("temperature", [0.0, 1.0])
def test_what_is_shown_piece_by_piece_is_the_answer(temperature: float) -> None:
    """With a byte-level vocabulary, a character can span several tokens. Streaming never prints a partial one."""
    model, tokenizer = LanguageModel(tiny.model(scale=2.0)), ChatTokenizer(tiny.tokenizer())
    pieces: list[str] = []
    turns = (Message("user", "Say it."),)
    answers = [
        stream_reply(model, tokenizer, turns, SamplingParams(24, temperature), seed, pieces.append).text
        for seed in range(5)
    ]
    assert "".join(pieces) == "".join(answers) and len(pieces) > 20
    assert all(
        "\N{REPLACEMENT CHARACTER}" not in piece for piece in pieces[:-1]
    ) or "\N{REPLACEMENT CHARACTER}" in "".join(answers)


@pytest.mark.parametrize("kind", ["lfm2", "qwen3_next"])
def test_a_model_that_cannot_read_packed_rows_answers_as_transformers_does(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    plain, tokenizer = save(kind, tmp_path / "m"), load_tokenizer(locate_model(str(tmp_path / "m")))
    monkeypatch.setattr("sys.stdin", io.StringIO("Say it.\n"))
    monkeypatch.setattr(talk, "compute_dtype", lambda *_: torch.float32)  # in bf16 two tokens can be equally likely
    assert chat.chat([str(tmp_path / "m")], SamplingParams(12, temperature=0.0)) == 0
    expected = tokenizer.decode(generate(plain, tokenizer.encode_prompt((Message("user", "Say it."),)), 12)).strip()
    assert capsys.readouterr().out.removesuffix("\n") == strip_partial_character(expected)
