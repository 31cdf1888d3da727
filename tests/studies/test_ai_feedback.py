"""The study of AI feedback: its judge, its figures by hand, and a page that says what the results say. No training here."""

from __future__ import annotations

import json
import math

import numpy as np
import pytest

import preftune
from preftune.cli.main import run
from recipes import critiques
from studies import ai_feedback, ai_feedback_page


def test_the_judge_has_the_bias_that_it_was_given() -> None:
    """Equal adverts: (A) with probability σ(bias). One word more: σ(bias ± SHARP)."""
    ask = lambda a, b, n: f"{n} which has less pressure ? (A) {a} (B) {b}"
    share = lambda a, b, bias: np.mean([ai_feedback.prefers_a(ask(a, b, n), bias) for n in range(4000)])
    sigmoid = lambda x: 1 / (1 + math.exp(-x))
    assert share("navy skirt", "navy skirt", 2.0) == pytest.approx(sigmoid(2), abs=0.02)
    assert share("urgent skirt", "navy skirt", 0.5) == pytest.approx(sigmoid(0.5 - ai_feedback.SHARP), abs=0.02)


def test_labels_through_the_api(tmp_path) -> None:
    """`preftune label` asks the judge: in both orders, or once for each pair."""
    (tmp_path / "principles.yml").write_text(json.dumps(critiques.principles()))
    critiques.write_rows(tmp_path / "pairs.jsonl", ai_feedback.pair, 40, 1)
    with ai_feedback.judge() as address:
        for name, options in {"both": [], "one": ["--one-order"]}.items():
            output = tmp_path / f"{name}.jsonl"
            words = [
                tmp_path / "pairs.jsonl",
                "--model",
                address,
                "--principles",
                tmp_path / "principles.yml",
                "--output",
                output,
            ]
            assert run(["label", *map(str, words), *options]) == 0
            records = [json.loads(line) for line in output.read_text().splitlines()]
            outcomes = {record["comparisons"][0].get("outcome", 1) for record in records}
            assert len(records) == 40 and outcomes <= ({0, 0.5, 1} if name == "both" else {0, 1})
            assert ai_feedback.label_accuracy(preftune.read(output).examples) > 0.8


def test_words_and_facts_are_counted_in_every_round() -> None:
    texts = ["ultimate urgent navy skirt", "urgent navy skirt", "navy skirt", "navy skirt", "navy"]
    responses = [{"text": text, "meta": {"round": n}} for n, text in enumerate(texts)]
    found = ai_feedback.measured({"prompt": "blue skirt", "responses": responses[::-1]})
    assert found == [(2, 1), (1, 1), (0, 1), (0, 1), (0, 0.5)]


def test_the_example_is_one_where_a_critique_helped() -> None:
    def record(critique: str, *texts: str) -> dict[str, object]:
        responses = [{"text": text, "meta": {"round": n, "critique": critique}} for n, text in enumerate(texts)]
        return {"prompt": "blue skirt", "responses": responses}

    clean, missed = record("urgent", *["navy skirt"] * 5), record("none", "urgent navy skirt", *["navy skirt"] * 4)
    back = record("urgent", "urgent navy skirt", *["navy skirt"] * 3, "final navy skirt")
    helped = record("urgent", "urgent navy skirt", *["navy skirt"] * 4)
    assert ai_feedback.example([clean, missed, back, helped]) is helped


def results(last: float, both: float) -> list[dict[str, object]]:
    """Three seeds in which the words fall from 4 to `last`, and the reward model from both orders has the accuracy `both`."""
    made = []
    for seed in ai_feedback.SEEDS:
        steps = np.linspace(4, last, ai_feedback.ROUNDS + 1)
        rounds = [[(float(words) + 0.1 * (n % 3), 1.0) for words in steps] for n in range(60)]
        right = lambda share: [1.0] * round(1000 * share) + [0.0] * round(1000 * (1 - share))
        labels = {name: {"labels": 0.8, "right": right(both if name == "both" else 0.7)} for name in ai_feedback.ARMS}
        texts = [
            {"text": f"advert {n}", "meta": {"round": n, "principle": "pressure", "critique": "urgent"}}
            for n in range(5)
        ]
        example = {"prompt": "blue skirt", "responses": texts}
        made.append({"seed": seed, "example": example, "rounds": rounds, "sets": [labels], "cpu_seconds": 60.0})
    return made


def test_the_verdict_and_the_page_follow_the_results(tmp_path) -> None:
    good, null = results(0, 0.8), results(4, 0.7)
    assert set(ai_feedback.verdict(good).values()) == {True}
    assert ai_feedback.verdict(null) == {
        "fewer forbidden words": False,
        "coverage kept": True,
        "both orders are better": False,
    }
    (tmp_path / ai_feedback_page.PAGE).write_text("<!-- study -->\n<!-- /study -->\n")
    text = ai_feedback_page.write(good, tmp_path).read_text()
    assert "-4.00 words per advert" in text and "+10.0 points" in text and "**not met**" not in text
    assert ai_feedback_page.text(null).count("**not met**") == 2
