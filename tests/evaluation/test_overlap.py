"""BLEU and ROUGE are those of the packages that papers use, also for Chinese, and only for texts."""

from __future__ import annotations

import pytest
from rouge_score.rouge_scorer import RougeScorer
from sacrebleu import corpus_bleu

from preftune.evaluation.overlap import compute_overlap_metrics

RIGHT = ["The cat sat on the mat.", "We reply within two working days."]
SAID = [["The cat sat on a mat.", "A dog."], ["We will reply within two days.", "We reply within two working days."]]


def values(answers: list[list[str]], references: list[str | None]) -> dict[str, float]:
    found = compute_overlap_metrics(answers, references, [str(n) for n in range(len(answers))], 0.95)
    return {figure.key: figure.estimate.value for figure in found}


def test_the_figures_are_those_of_the_packages() -> None:
    found = values(SAID, [*RIGHT])
    answers, references = [text for each in SAID for text in each], [text for text in RIGHT for _ in range(2)]
    assert found["bleu"] == pytest.approx(corpus_bleu(answers, [references]).score)
    rouge = RougeScorer(["rougeL"])
    scores = [
        rouge.score(reference, answer)["rougeL"].fmeasure for answer, reference in zip(answers, references, strict=True)
    ]
    assert found["rougeL"] == pytest.approx(sum(scores) / 4)


def test_chinese_characters_are_words() -> None:
    found = values([["我们两天内回复您"]], ["我们两天内回复"])
    assert found["rouge1"] == pytest.approx(2 * 7 / (7 + 8))
    assert found["bleu"] == pytest.approx(corpus_bleu(["我们两天内回复您"], [["我们两天内回复"]], tokenize="zh").score)


def test_a_number_is_no_text() -> None:
    assert values([["23"]], ["23"]) == values([["Hello"]], [None]) == {}
