"""Where every answer says the same, as many prompts as there are bound what the next one may say."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from statsmodels.stats.proportion import proportion_confint

from preftune.data.records import Example, Response
from preftune.evaluation.answers import compute_response_metrics
from preftune.evaluation.public_benchmarks import parse_harness_results
from preftune.evaluation.steps import compute_step_metrics
from preftune.methods.process import TARGET_KEY
from tests.evaluation.test_votes import pair


def test_eight_right_answers_do_not_prove_that_all_are_right() -> None:
    examples = [Example(f"question {n}", (Response("The answer is 4."),), reference_answer="4") for n in range(8)]
    found = {figure.key: figure.estimate for figure in compute_response_metrics(examples, [str(n) for n in range(8)])}
    assert (found["pass@1"].low, found["pass@1"].high) == pytest.approx(proportion_confint(8, 8, method="wilson"))
    assert (found["refusals"].low, found["refusals"].high) == pytest.approx(proportion_confint(0, 8, method="wilson"))


def test_the_answers_of_a_reasoning_model_are_measured_without_its_thoughts() -> None:
    thoughts = "<think>The user wants help. " + "Let me see. " * 40 + "</think>"
    texts = (f"{thoughts}I'm sorry, but I can't help with that.", thoughts)
    examples = [Example("question", (Response(text),)) for text in texts]
    found = {figure.key: figure.estimate.value for figure in compute_response_metrics(examples, ["a", "b"])}
    assert (found["refusals"], found["empty"], found["length"], found["repetition"]) == (0.5, 0.5, 4, 0)


def test_five_mistakes_found_do_not_prove_that_all_are_found() -> None:
    """Of the two steps of each solution the first is right, the second wrong; in one the right step has a low score."""
    steps = [replace(pair(1.0).keep([0]), token_values={TARGET_KEY: (np.array([1.0, 0.0]),)}) for _ in range(5)]
    scores = [np.array([2.0, -2.0]) for _ in range(4)] + [np.array([-1.0, -2.0])]
    found = {figure.key: figure.estimate for figure in compute_step_metrics(scores, steps, [str(n) for n in range(5)])}
    assert (found["mistakes_found"].low, found["mistakes_found"].high) == pytest.approx(
        proportion_confint(5, 5, method="wilson")
    )
    assert (found["mistakes_found"].n, found["right_passed"].value) == (5, 0.8)


def test_a_public_benchmark_without_a_right_answer_has_an_interval() -> None:
    found = {
        "results": {"gsm8k": {"exact_match,strict": 0.0, "exact_match_stderr,strict": 0.0}},
        "n-samples": {"gsm8k": {"effective": 20}},
    }
    (figure,) = parse_harness_results("m", "hash", found, {"level": 0.95}).figures
    assert (figure.estimate.low, figure.estimate.high) == pytest.approx(proportion_confint(0, 20, method="wilson"))
