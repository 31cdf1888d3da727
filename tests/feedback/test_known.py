"""Where the documents of a project lie."""

from __future__ import annotations

from io import BytesIO
from pathlib import Path

import pytest
from sqlalchemy import Engine

from preftune.errors import UserError
from preftune.feedback.database import get_project_id
from preftune.feedback.documents import (
    back_up_project,
    get_project_folder,
    list_documents,
    open_project_retriever,
    save_document,
)


def test_the_documents_lie_in_the_folder_of_the_project_or_beside_its_runs(engine: Engine, tmp_path: Path) -> None:
    folder = get_project_folder(engine, tmp_path / "runs")
    in_postgres = engine.dialect.name == "postgresql"
    assert folder == (
        tmp_path / f"project-{get_project_id(engine)}" if in_postgres else Path(str(engine.url.database)).parent
    )
    assert open_project_retriever(folder) is None and list_documents(folder) == []
    save_document(folder, "tea.txt", BytesIO(b"Tea costs 3 euros."))
    facts = open_project_retriever(folder)
    assert (
        facts is not None
        and "3 euros" in facts.add_context_to_json([{"role": "user", "content": "How much is tea?"}])[0][0]["content"]
    )


def test_a_backup_has_the_documents_or_says_where_they_are(
    engine: Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    folder = get_project_folder(engine, Path())
    save_document(folder, "tea.txt", BytesIO(b"Tea costs 3 euros."))
    if engine.dialect.name == "postgresql":  # pg_dump makes its backup
        with pytest.raises(
            UserError, match=rf"pg_dump.*monday\. Copy this folder as well, it has the documents: {folder}"
        ):
            back_up_project(engine, tmp_path / "monday")
    else:
        copy = back_up_project(engine, tmp_path / "monday")
        assert copy is not None and [one.name for one in list_documents(copy)] == ["tea.txt"]
