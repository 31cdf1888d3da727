"""An annotator's answers as the page sends them."""

from __future__ import annotations

import json
from typing import Any

import pytest

from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.feedback.kinds import KINDS, ShownItem, format_marked_passages
from preftune.feedback.methods import suggest_methods

TEXT = "the cat and the 🥚 of\nthe cat [2] #2"


PICTURE = f"pictures/{'0' * 64}.webp"


def read(kind: str, response: str = TEXT, **form: str) -> Any:
    return KINDS[kind].read(form, ShownItem(KINDS[kind].options, [response], [0]))


def places(**form: str) -> list[tuple[int, int]]:
    return [(one["start"], one["end"]) for one in read("spans", **form)["spans"]]


@pytest.mark.parametrize(
    ("line", "place"),
    [
        ("🥚 of the", (16, 24)),
        ("the #2", (12, 15)),
        ("the cat #2", (21, 28)),
        ("cat [2] #2", (25, 35)),
        ("and", (8, 11)),
    ],
)
def test_passages_of_a_form_without_script(line: str, place: tuple[int, int]) -> None:
    assert places(passages_wrong=line) == [place]


@pytest.mark.parametrize(
    ("line", "why"),
    [("the", "more than once"), ("the #4", "is not in"), ("dog", "is not in"), ("the #0", "is not in")],
)
def test_a_passage_that_can_be_several_places_is_not_guessed(line: str, why: str) -> None:
    with pytest.raises(UserError, match=why):
        places(passages_wrong=line)


def test_stored_marks_come_back_as_the_same_places() -> None:
    for start in range(len(TEXT)):
        for end in range(start + 1, len(TEXT) + 1):
            if TEXT[start:end].strip() == TEXT[start:end]:
                spans = [{"start": start, "end": end, "category": "wrong"}]
                assert places(passages_wrong=format_marked_passages(spans, TEXT, "wrong")) == [(start, end)]


@pytest.mark.parametrize(
    "sent",
    ["x", "{}", "[1]", '[{"start": 0}]', *(
        json.dumps([{"start": 12, "end": 15, "category": "wrong", "text": "the"} | change])
        for change in ({"start": 11}, {"end": 99}, {"end": 12}, {"start": -28}, {"category": "odd"}, {"text": "cat"}, {"start": "12"})
    )],
)  # fmt: skip
def test_marked_places_are_checked(sent: str) -> None:
    assert places(spans=json.dumps([{"start": 12, "end": 15, "category": "wrong", "text": "the"}] * 2)) == [(12, 15)]
    with pytest.raises(UserError, match="Reload the page"):
        places(spans=sent)


def test_a_written_text_keeps_its_indentation() -> None:
    assert read("write", text="\r\n    x = 1\r\n    y = 2\r\n") == {"text": "    x = 1\n    y = 2"}


def test_frames_in_a_picture_are_shares_of_its_size() -> None:
    frame = {"left": 0.25, "top": 0.1, "width": 0.5, "height": 0.3333, "category": "wrong"}
    assert read("spans", PICTURE, spans=json.dumps([frame, frame])) == {"spans": [frame]}
    assert read("spans", PICTURE, passages_wrong=format_marked_passages([frame], PICTURE, "wrong")) == {
        "spans": [frame]
    }, "as a form without script"
    for odd in ({"width": 0.8}, {"left": -0.1}, {"height": 0}, {"category": "odd"}, {"top": "0"}):
        with pytest.raises(UserError, match="outside the image"):
            read("spans", PICTURE, spans=json.dumps([frame | odd]))


# ---- what people's ratings of single answers teach, where many of them are equal


@pytest.mark.parametrize(
    ("scores", "good"),
    [([5, 5, 5, 4, 3], 3), ([1, 1, 1, 0], 3), ([1, 0, 0, 0], 1), ([1, 2, 3, 4], 2), ([3, 3, 3], None)],
    ids=str,
)
def test_the_best_answers_are_never_called_bad(scores: list[int], good: int | None) -> None:
    records = [Example(f"question {n}", (Response("a", score=float(score)),)) for n, score in enumerate(scores)]
    labels = [[one.responses[0].label for one in suggestion.records] for suggestion in suggest_methods(records)]
    assert labels == ([] if good is None else [[score in sorted(scores)[-good:] for score in scores]])
