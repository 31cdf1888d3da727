"""`preftune questions`: questions that a model writes about documents, kept only if their answers are grounded."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import preftune
from preftune.abstention.questions import questions_command
from preftune.data.records import Example, Response
from preftune.errors import UserError

SHOP = "# Returns\nYou can return boots within 30 days.\n\n# Islands\nParcels to islands cost 4 euros.\n"
WRITES = {
    "30 days": ['"How long can I return boots?"\nHm.', "Boots."],
    "4 euros": ["What do islands cost?", "Who sings?"],
}
SAYS = {"How long can I return boots?": "Within 30 days.", "What do islands cost?": "9 euros.", "Who sings?": "4 euros"}


def test_questions_that_the_documents_answer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def sample(model: str, prompts: Sequence[Example], *, n: int, temperature: float, **_: Any) -> list[Example]:
        if temperature == 0:
            return [replace(one, responses=(Response(SAYS[one.question]),)) for one in prompts]
        return [
            replace(one, responses=tuple(map(Response, texts[:n])))
            for one in prompts
            for key, texts in WRITES.items()
            if key in one.question
        ]

    monkeypatch.setattr("preftune.api.sampling.sample", sample)
    (tmp_path / "shop.md").write_text(SHOP)
    questions_command(str(tmp_path / "shop.md"), "smollm2", tmp_path / "questions.jsonl", 4, seed=0, precision="auto")
    found = preftune.read(tmp_path / "questions.jsonl", prompts=True)
    assert [(one.prompt, one.reference_answer, one.meta["source"]) for one in found] == [
        ("How long can I return boots?", "Within 30 days.", "shop.md"),
        ("Who sings?", "4 euros", "shop.md"),  # the question about islands is dropped: its answer is ungrounded
    ]
    monkeypatch.setitem(WRITES, "30 days", ["Boots."])
    monkeypatch.setitem(WRITES, "4 euros", [""])
    with pytest.raises(UserError, match="wrote no questions"):
        preftune.write_questions(tmp_path / "shop.md", "smollm2", n=2)
