"""A friendly answer counts only if it addresses its question."""

from types import SimpleNamespace

import numpy as np

from preftune.data.records import Example
from preftune.quickstart.answers import TONE_RULE, GeneratedAnswer
from preftune.quickstart.relevance import add_relevance_check, mark_on_topic

QUESTIONS = ["You sent me the wrong colour.", "Do you sell tents?", "My lamp blinks.", "Is the shop open on Sunday?"]


def test_a_friendly_answer_to_another_question_does_not_count():
    texts = [
        "Yes, it's the one with the little blue one.",
        "Sure, we have tents!",
        "Kindly return the lamp.",
        "Sorry about the colour!",
    ]
    answers = [GeneratedAnswer((1,), tuple(range(n, n + 9)), text, True) for n, text in enumerate(texts)]
    rule = add_relevance_check(TONE_RULE)
    labels = rule.marks(answers, [Example(question, ()) for question in QUESTIONS])
    assert labels == ["off topic", "friendly", "stiff", "off topic"]
    assert "weak check" in rule.text


def test_with_embeddings_one_other_question_may_be_closer():
    vectors = dict(zip(QUESTIONS, np.eye(4), strict=True))
    vectors |= {"own": [1, 0, 0, 0], "second": [0.8, 0.6, 0, 0], "third": [0.7, 0.6, 0.4, 0], "generic": [0.5] * 4}
    embedder = SimpleNamespace(embed_questions=lambda texts: np.array([vectors[text] for text in texts]))
    marks = mark_on_topic(QUESTIONS, ["own", "second", "third", "generic"], embedder)
    assert marks.tolist() == [True, True, False, False]


def test_repeating_the_question_is_no_answer():
    assert not mark_on_topic(QUESTIONS, QUESTIONS, None).any()
