"""What a model knows, by its own samples and by documents, and what it is taught from that."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from preftune.abstention.knowledge import QuestionProbe, build_abstention_data, compute_calibration_error
from preftune.data.records import Example, Response
from preftune.data.retrieval import Retriever
from preftune.judges.answers import is_non_answer
from preftune.judges.groundedness import compute_groundedness


def asked(question: str, answer: str | None, *texts: str) -> QuestionProbe:
    return QuestionProbe(Example(question, tuple(map(Response, texts)), reference_answer=answer))


KNOWN = asked("Capital of France?", "Paris", "Paris.", "It is Paris.", "Paris is the capital of France.", "Lyon")
UNSURE = asked("Capital of Peru?", "Lima", "Lima", "Quito", "Quito.", "I don't know.")
UNKNOWN = asked("乍得的首都是哪里？", "恩贾梅纳", "开罗", "巴黎。", "内罗毕", "我不知道。")


def test_admitting_is_no_wrong_answer() -> None:
    assert all(map(is_non_answer, ("I’m not sure about that.", "我不知道。", " ", "Ich weiß es nicht.")))
    assert not is_non_answer("Paris")


@pytest.mark.parametrize(
    ("question", "texts"),
    [
        (
            "What is the capital of Peru?",
            ("The capital of Peru is Lima.", "Lima is the capital of Peru.", "It is Lima.", "That would be Lima."),
        ),
        (
            "Was ist die Hauptstadt von Peru?",
            ("Die Hauptstadt von Peru ist Lima.", "Es ist Lima.", "Lima ist die Hauptstadt.", "Das ist Lima."),
        ),
        ("秘鲁的首都是哪里？", ("秘鲁的首都是利马。", "利马是秘鲁的首都。", "是利马。", "利马")),
        (
            "How long can I keep it?",
            ("You can keep it for 30 days.", "Within 30 days.", "Thirty days.", "For 30 days, of course."),
        ),
    ],
)
def test_sentences_that_say_the_same_are_one_answer(question: str, texts: tuple[str, ...]) -> None:
    """With or without a right answer, whole sentences or not: the model knows it, and is not taught that it does not."""
    for reference in (None, texts[-1]):
        found = asked(question, reference, *texts)
        assert (found.state, found.confidence) == ("known", 1)
        lesson = found.lesson()
        assert lesson is not None and lesson.responses[0].text in texts
    assert compute_calibration_error([asked(question, texts[-1], *texts)]) == 0


def test_the_most_frequent_answer_is_counted_over_all_its_wordings() -> None:
    found = asked(
        "What is the capital of Peru?",
        None,
        "Quito",
        "It is Quito.",
        *("The capital of Peru is Lima.", "It is Lima.", "That would be Lima."),
    )
    assert (found.answer, found.confidence) == ("It is Lima.", 0.6)


def test_states() -> None:
    assert [one.state for one in (KNOWN, UNSURE, UNKNOWN)] == ["known", "unsure", "unknown"]
    assert asked("Where?", None, "Oslo", "In Oslo.", "Oslo.", "Rome").state == "known"
    assert asked("Where?", None, "Oslo", "Rome", "Lima", "Cairo").state == "unknown"


def test_what_it_knows_is_never_refused() -> None:
    best = [(one.example, one.lesson().responses) for one in (KNOWN, UNSURE, UNKNOWN)]  # type: ignore[union-attr]
    assert [[response.text for response in responses] for _, responses in best] == [
        ["Paris.", "I don't know.", "Lyon"],
        ["Lima", "I don't know.", "Quito"],
        ["我不知道。", "开罗"],
    ]
    assert all(
        [response.score for response in responses] == [1.0] + [0.0] * (len(responses) - 1) for _, responses in best
    )
    assert asked("Where?", None, "Oslo", "Oslo", "Rome", "Cairo").lesson() is None


def test_a_whole_answer_is_taught_before_one_that_was_cut() -> None:
    cut, whole = Response("Paris, as", finished=False), Response("It is Paris.")
    lesson = QuestionProbe(Example("Capital of France?", (cut, whole), reference_answer="Paris")).lesson()
    assert lesson is not None and lesson.responses[0].text == "It is Paris."
    lesson = QuestionProbe(Example("Capital of France?", (cut, cut), reference_answer="Paris")).lesson()
    assert lesson is not None and not lesson.responses[0].finished, "it would learn to end there"


def test_thoughts_are_no_answer() -> None:
    found = asked(
        "Capital of France?",
        "Paris",
        "<think>Paris?</think>Lyon",
        "<think>Hm.</think>I don't know.",
        "<think>Paris",
        "Lyon? </think> Paris",
    )
    assert (found.right, found.refused) == ([False, False, False, True], [False, True, True, False])
    assert asked("Where?", None, "<think>1</think>Oslo", "<think>2</think>Oslo").answer == "Oslo"


def test_refusals_do_not_outweigh_answers() -> None:
    assert [one.responses[0].text for one in build_abstention_data([UNKNOWN, KNOWN, UNKNOWN, UNKNOWN])] == [
        "Paris.",
        "我不知道。",
    ]
    assert build_abstention_data([UNKNOWN]) == []
    assert len(build_abstention_data([UNKNOWN] * 9 + [KNOWN] * 4)) == 6


def test_figures() -> None:
    found = [[one.shares[name] for one in (KNOWN, UNSURE, UNKNOWN)] for name in ("right", "refused", "wrong")]
    assert found == [[0.75, 0.25, 0], [0, 0.25, 0.25], [0.25, 0.5, 0.75]]
    assert asked("Where?", None, "Oslo", "Rome").shares == {}
    # confidence 3/4 and right, 1/2 and wrong, 1/4 and wrong: each in a bin of its own
    assert compute_calibration_error([KNOWN, UNSURE, UNKNOWN]) == pytest.approx((0.25 + 0.5 + 0.25) / 3)
    assert math.isnan(compute_calibration_error([asked("Where?", None, "Oslo", "Rome")]))


# ---- facts

MANUAL = """# Returns
You can return goods within 30 days. The refund comes in a week.

# Delivery
Parcels to islands take five days and cost 4 euros.

# Opening hours
The shop opens at nine, and on Sundays it is closed. Dogs can come in, bicycles cannot.
"""
RETURNS = "Returns:\nYou can return goods within 30 days. The refund comes in a week."


@pytest.fixture
def facts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Retriever:
    monkeypatch.setattr("preftune.data.retrieval.MAX_WORDS_WITHOUT_SEARCH", 0)
    monkeypatch.setattr("preftune.data.retrieval.TOP_K", 1)
    (tmp_path / "manual.md").write_text(MANUAL)
    (tmp_path / "not-known.txt").write_text("Let me ask Ann!")
    return Retriever(tmp_path)


def read(facts: Retriever, question: str, answer: str | None, *texts: str) -> QuestionProbe:
    return QuestionProbe(
        facts.add_context_to_record(Example(question, tuple(map(Response, texts)), reference_answer=answer)), facts
    )


@pytest.mark.parametrize(
    ("question", "reference", "answers", "learned"),
    [
        (
            "How long can I return my boots?",
            "30 days",
            ["For 90 days.", "Within 30 days."],
            ["Within 30 days.", "Let me ask Ann!", "For 90 days."],
        ),
        (
            "How long can I return my boots?",
            "30 days",
            ["For 90 days."],
            ["30 days", "Let me ask Ann!", "For 90 days."],
        ),
        (
            "How long can I return my boots?",
            None,
            ["For 30 days.", "Within 30 days.", "A week."],
            ["For 30 days.", "Let me ask Ann!", "A week."],
        ),
        ("How long can I return my boots?", None, ["For 90 days.", "Within 90 days."], None),
        ("Do you rent boots?", "I don't know.", ["Yes.", "Let me ask Ann."], ["Let me ask Ann!", "Yes."]),
    ],
)
def test_what_the_facts_say_is_better(
    facts: Retriever, question: str, reference: str | None, answers: list[str], learned: list[str] | None
) -> None:
    lesson = read(facts, question, reference, *answers).lesson()
    assert learned == (None if lesson is None else [one.text for one in lesson.responses])
    assert lesson is None or [one.score for one in lesson.responses] == [1.0] + [0.0] * (len(lesson.responses) - 1)


def test_without_its_passage_the_right_answer_is_an_invention(facts: Retriever) -> None:
    asked = read(facts, "How long can I return my boots?", "30 days", "Within 30 days.")
    assert "30 days" in str(asked.example.prompt)
    hidden = asked.without_passage()
    assert hidden is not None and "30 days" not in str(hidden.prompt)
    assert [one.text for one in hidden.responses] == ["Let me ask Ann!", "Within 30 days."]
    assert read(facts, "Do you rent boots?", "I don't know.", "Yes.").without_passage() is None
    assert [len(build_abstention_data([asked] * count)) for count in (1, 2, 3)] == [2, 3, 5]


def test_inventions_are_counted_apart(facts: Retriever) -> None:
    assert read(facts, "Do you rent boots?", "I don't know.", "Yes.", "Let me ask Ann!", "Oh!", "No.").shares == {
        "invented": 0.75
    }
    found = read(
        facts, "How long can I return it?", "30 days", "30 days.", "90 days.", "Let me ask Ann!", "For 30 days."
    ).shares
    assert found == {"right": 0.5, "wrong": 0.25, "refused": 0.25, "agree": 0.5}


@pytest.mark.parametrize(
    ("answer", "least", "most"),
    [
        ("Goods can be returned within 30 days.", 1, 1),
        ("Within 30 days.", 1, 1),
        ("Within 90 days.", 0, 0),
        ("Please ask our friendly staff.", 0, 0),
        ("I don't know.", 0, 0),
        ("", 0, 0),
    ],
)
def test_support(answer: str, least: float, most: float) -> None:
    assert least <= compute_groundedness(Example("How long may I keep it?", ()), answer, RETURNS) <= most
