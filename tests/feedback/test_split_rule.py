"""A feedback project keeps the split rule of the release that created it."""

from __future__ import annotations

import tarfile
from pathlib import Path

from preftune.data.records import Example
from preftune.feedback.database import open_database
from preftune.feedback.methods import project_split_rule, select_training_prompts, split_held_out


def test_a_new_project_splits_by_the_first_turn(tmp_path: Path) -> None:
    for _ in ("created", "opened again"):
        assert project_split_rule(open_database(str(tmp_path))) == "first_turn"


def test_a_project_of_an_earlier_release_splits_by_the_exact_prompt(tmp_path: Path) -> None:
    with tarfile.open(Path(__file__).parents[1] / "releases" / "81b9547.tar.gz") as archive:
        archive.extractall(tmp_path, filter="data")
    for _ in ("migrated", "opened again"):
        assert project_split_rule(open_database(str(tmp_path / "81b9547" / "feedback"))) == "prompt"


def test_stored_prompts_are_on_the_same_side_as_their_records() -> None:
    texts = [f"Question {n}?" for n in range(50)]
    stored = [[{"role": "user", "content": text}] for text in texts]
    for rule in ("first_turn", "prompt"):
        expected = [record.prompt for record in split_held_out([Example(text, ()) for text in texts], rule)[0]]
        assert select_training_prompts(texts, rule) == expected
        assert [turns[0]["content"] for turns in select_training_prompts(stored, rule)] == expected
