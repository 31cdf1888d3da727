"""Google Forms with a question in each column, and a person in each row."""

from __future__ import annotations

from pathlib import Path

import pytest

from preftune.data.formats import read
from preftune.errors import UserError
from preftune.feedback.importers.read import read_annotation_files

FORM = """"Timestamp","Email Address","Question 1: Hi?
A: Hello!
B: Go.","2. Who are you?  A) You.  B) A model."
"2024/05/01 9:12:33 AM GMT+2","ann@example.org","A","A model."
"2024/05/01 9:13:33 AM GMT+2","ben@example.org","Answer B",""
"""


def test_each_question_is_a_comparison_by_each_person(tmp_path: Path) -> None:
    (path := tmp_path / "form.csv").write_text(FORM)
    found = read_annotation_files([str(path)])
    chosen = [(one.annotator, one.item.prompt, one.item.responses[one.value["winner"]][0]) for one in found.judged]
    expected = [
        ("ann@example.org", "Hi?", "Hello!"),
        ("ann@example.org", "Who are you?", "A model."),
        ("ben@example.org", "Hi?", "Go."),
    ]
    assert chosen == expected and found.left_out == {"skipped": 1}
    assert "'Hi?' with 'Hello!', 'Go.'" in found.notes[0]
    with pytest.raises(UserError, match="preftune feedback import FILE"):
        read(path)


def test_a_form_without_the_responses_is_refused(tmp_path: Path) -> None:
    (path := tmp_path / "form.csv").write_text(
        "Timestamp,Email Address,Question 1,Question 2\n2024/05/01,ann@example.org,A,B\n"
    )
    for reader in (lambda name: read_annotation_files([name]), read):
        with pytest.raises(UserError, match=r"answers to a form.*prompt, response_a, response_b, annotator and winner"):
            reader(str(path))
