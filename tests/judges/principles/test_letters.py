"""Which of two answers a model chose, read from its reply."""

import pytest

from preftune.judges.principles.chat import parse_chosen_letter


@pytest.mark.parametrize(
    ("reply", "letter"),
    [
        ("(A)", "A"),
        ("**b**", "B"),
        ("Answer: A", "A"),
        ("B) is better.", "B"),
        ("(A) is short. (B) is right.\n\n(B)", "B"),  # the last line alone is the answer
        ("(A) or (B)?", None),
        ("(A)\n(B)", None),
        ("A good question", None),
        ("Both are fine.\n", None),
    ],
)
def test_the_chosen_letter(reply: str, letter: str | None) -> None:
    assert parse_chosen_letter(reply) == letter
