"""The facts that fit a question stand in its system turn, as the documents are now."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import preftune
from preftune.data.formats import prompt_key, write
from preftune.data.formats.identity import context_free_id, record_id
from preftune.data.records import Example, Message
from preftune.data.retrieval import TOP_K, Retriever, get_context_sources, open_retriever
from preftune.errors import UserError
from preftune.judges.answers import is_non_answer
from preftune.judges.answers.words import find_content_words

SHOP = "# Returns\nYou can return boots within 30 days.\n\n# Islands\nParcels to islands cost 4 euros.\n"


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr("preftune.data.retrieval.MAX_WORDS_WITHOUT_SEARCH", 0)
    place = tmp_path / "documents"
    place.mkdir()
    (place / "shop.md").write_text(SHOP)
    return place


@pytest.mark.parametrize("sample", ["sample:coffee", "sample:bikes"])
def test_the_passage_with_the_answer_is_found(sample: str) -> None:
    """45 questions to each of two companies, one of them German."""
    facts = open_retriever(sample)
    asked = [one for one in preftune.read(sample, prompts=True) if not is_non_answer(one.reference_answer or "")]
    said = [{*find_content_words(one.reference_answer or "")} for one in asked]
    assert len(asked) == 45 and all(said)
    assert all(
        any(words <= {*find_content_words(str(passage))} for passage in facts.about(one.question))
        for one, words in zip(asked, said, strict=True)
    )


def test_the_same_facts_for_all_who_read_data(folder: Path, tmp_path: Path) -> None:
    """They are in the record, so they are also in what is written and read again. The question stays the same one."""
    (told,) = preftune.read([{"prompt": "Can I return boots?", "chosen": "Yes.", "rejected": "No."}], facts=folder)
    system, user = told.prompt
    assert "30 days" in system.content and "4 euros" not in system.content and user.content == "Can I return boots?"
    assert get_context_sources(system) == ["shop.md"]
    assert prompt_key(told) == prompt_key(Example("Can I return boots?", ()))
    asked = Example("Can I return boots?", told.responses)
    assert context_free_id(told) == record_id(asked) != record_id(told), (
        "votes on its answers still count when the documents change"
    )
    write([told], tmp_path / "a.jsonl")
    (again,) = preftune.read(tmp_path / "a.jsonl")
    assert again.prompt == told.prompt
    write([told], tmp_path / "b.jsonl", "trl-messages")
    turn = json.loads((tmp_path / "b.jsonl").read_text())["prompt"][0]
    assert turn == {"role": "system", "content": system.content}, "other tools get a plain turn"


def test_a_changed_price_is_read_at_the_next_question(folder: Path) -> None:
    facts = Retriever(folder)
    asked = [Message("system", "Be brief."), Message("user", "What do islands cost?")]
    before = facts.add_context(asked)
    assert before[0].content.startswith("Be brief.\n\n") and "4 euros" in before[0].content
    (folder / "shop.md").write_text(SHOP.replace("4 euros", "11 euros"))
    after = facts.add_context(before)
    assert "11 euros" in after[0].content and "4 euros" not in after[0].content and after[1:] == before[1:]


def test_a_question_after_another_is_about_the_same(folder: Path) -> None:
    turns = [
        Message("user", "Can I return boots?"),
        Message("assistant", "Yes."),
        Message("user", "And how long do I have?"),
    ]
    assert "30 days" in Retriever(folder).add_context(turns)[0].content


def test_where_nothing_fits_the_team_s_own_sentence_is_told(folder: Path) -> None:
    (folder / "not-known.txt").write_text("I'll ask Ann.\n")
    told = Retriever(folder).add_context([Message("user", "Who sings?")])
    assert told[0].content == 'You know nothing about this. Say: "I\'ll ask Ann."'
    assert get_context_sources(told[0]) == []


def test_few_facts_stand_there_all(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("preftune.data.retrieval.MAX_WORDS_WITHOUT_SEARCH", 90)
    assert len(Retriever(folder).about("Who sings?")) == 2
    (folder / "long.txt").write_text("Songs. " * 90)
    assert 0 < len(Retriever(folder).about("Who sings songs?")) <= TOP_K


def test_what_is_not_read_is_named(folder: Path) -> None:
    (folder / "logo.png").write_bytes(b"x")
    (folder / "~$shop.docx").write_bytes(b"x")
    (notice,) = Retriever(folder).notices
    assert notice.startswith("Not read: ") and "logo.png" in notice
    (folder / "shop.md").unlink()
    for wrong in (folder, folder / "nowhere"):
        with pytest.raises(UserError, match=r"no facts here.*logo\.png|no such file"):
            Retriever(wrong)
    with pytest.raises(UserError, match="unknown kind"):
        Retriever(folder / "logo.png")


def test_a_run_learns_with_the_facts_and_knows_them(folder: Path, tmp_path: Path) -> None:
    from preftune.config import file
    from preftune.data.held_out import read_splits
    from preftune.methods import find_method

    data = tmp_path / "data.jsonl"
    data.write_text(
        "".join(json.dumps({"prompt": f"Can I return boots {n}?", "response": "Yes."}) + "\n" for n in range(4))
    )
    settings = {
        "model": "m",
        "data": str(data),
        "output": str(tmp_path / "run"),
        "facts": str(folder),
        "eval_fraction": 0.25,
    }
    config = file.load_config(find_method("sft").config, None, base=settings)
    splits = read_splits(config)
    assert all("30 days" in str(one.prompt) for one in (*splits.train.examples, *splits.held_out.examples))
    assert str(folder) in splits.train.hashes
    config = file.load_config(
        find_method("sft").config, None, base={**settings, "data": {"path": str(data), "template": "none"}}
    )
    with pytest.raises(UserError, match="facts"):
        read_splits(config)
