"""Documents are parsed in a worker process and cached by content. One bad file never stops the others."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from preftune.data.retrieval import Retriever, loading
from preftune.data.retrieval.loading import evict_document, load_documents
from tests.data.retrieval.test_documents import SAMPLES, pdf


@pytest.fixture(autouse=True)
def empty_cache(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PREFTUNE_CACHE", str(tmp_path_factory.mktemp("cache")))


@pytest.mark.long
def test_bad_files_and_guesses_are_named_and_a_copy_is_not_parsed_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a.docx").write_bytes(b"PK broken")
    (tmp_path / "b.csv").write_bytes("Größe,Preis\ngroß,3\n".encode("cp1252"))
    pdf(tmp_path / "c.pdf", [(50, 700, 10, "Open daily.")], [])
    broken, guessed, partial = Retriever(tmp_path).notices
    assert "a.docx: not a readable document" in broken
    assert "b.csv: it is read as Western European" in guessed
    assert "c.pdf: 1 page has no text (2)" in partial

    monkeypatch.setattr(loading._Worker, "parse", lambda self, file: {"error": "parsed again", "fix": ""})
    copy = Path(shutil.copy(tmp_path / "b.csv", tmp_path / "sizes.csv"))
    (loaded,) = load_documents([copy])
    assert list(map(str, loaded.passages)) == ["sizes:\nGröße: groß; Preis: 3"] and loaded.notices
    evict_document(copy)
    assert "parsed again" in str(load_documents([copy])[0].error)


@pytest.mark.long
def test_a_crash_of_the_parser_costs_only_its_file(monkeypatch: pytest.MonkeyPatch) -> None:
    parse = loading._Worker.parse

    def crash_at_pdf(worker: loading._Worker, file: Path) -> object:
        if file.suffix == ".pdf" and worker._process:
            worker._process.kill()
        return parse(worker, file)

    monkeypatch.setattr(loading._Worker, "parse", crash_at_pdf)
    before, crashed, after = load_documents(
        [SAMPLES / "coffee" / name for name in ("orders.docx", "machines.pdf", "prices.xlsx")]
    )
    assert before.passages and after.passages
    assert "machines.pdf: the parser crashed" in str(crashed.error)


def test_an_unusable_cache_is_no_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "a.md").write_text("Open daily.")
    monkeypatch.setenv("PREFTUNE_CACHE", str(tmp_path / "a.md"))
    assert load_documents([tmp_path / "a.md"])[0].passages[0].text == "Open daily."
