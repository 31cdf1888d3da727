"""Which responses SFT learns, and how much each counts."""

from __future__ import annotations

import dataclasses

import numpy as np
import pytest

from preftune.data.packing.batch import collate
from preftune.data.packing.reduction import StepTotals
from preftune.data.packing.tokenized_record import SCORE, TokenizedRecord
from preftune.data.reasons import describe_reason
from preftune.errors import UserError
from preftune.methods import find_method
from tests import tiny

METHOD = find_method("sft")


def rated(*scores: float, name: str = "ratings.jsonl:7") -> TokenizedRecord:
    """Responses of 2, 3, ... tokens with these scores."""
    values = np.array(scores)
    record = tiny.record(3, tuple(range(2, 2 + len(scores))))
    return dataclasses.replace(record, where=name, scores=values, ratings={SCORE: values}, labels=None)


def kept(*scores: float, **options: object) -> TokenizedRecord:
    told = METHOD.loss.select_responses(rated(*scores), METHOD.options(**options))
    assert isinstance(told, TokenizedRecord)
    return told


def test_best_or_all_responses_with_the_weights_of_their_scores() -> None:
    assert [len(r) for r in kept(0.5, 2.0).responses] == [3] and kept(0.5, 2.0).weights is None
    assert [len(r) for r in kept(0.5, 2.0, responses="all").responses] == [2, 3]
    np.testing.assert_array_equal(kept(0.5, 2.0, weights="score").weights, [2.0])
    np.testing.assert_array_equal(kept(0.5, 2.0, weights="score", responses="all").weights, [0.5, 2.0])
    np.testing.assert_allclose(kept(-1, 2, weights="exp_score", responses="all").weights, np.exp([-1, 2]))
    np.testing.assert_allclose(
        kept(-1, 2, weights="exp_score", responses="all", temperature=0.5).weights, np.exp([-2, 4])
    )


def labelled(labels: list[float], *scores: float) -> TokenizedRecord:
    return dataclasses.replace(rated(*scores), labels=np.array(labels))


@pytest.mark.parametrize("responses", ["best", "all"])
def test_responses_labelled_undesirable_are_never_taught(responses: str) -> None:
    """The best of the others is; a record without any other is dropped by name."""
    nan, options = float("nan"), METHOD.options(responses=responses)
    assert METHOD.loss.select_responses(
        labelled([0], 1.0), options
    ) == "undesirable" and "`label: false`" in describe_reason("undesirable")
    assert METHOD.loss.select_responses(labelled([0, 0], nan, nan), options) == "undesirable"
    record = METHOD.loss.select_responses(labelled([0, 1, nan], 3.0, 1.0, 2.0), options)
    assert isinstance(record, TokenizedRecord) and [len(r) for r in record.responses] == (
        [4] if responses == "best" else [3, 4]
    )


def test_all_turns_are_learned_unless_only_the_last_one_has_a_weight() -> None:
    assert METHOD.loss.every_turn(METHOD.options())
    assert not METHOD.loss.every_turn(METHOD.options(turns="last")) and not METHOD.loss.every_turn(
        METHOD.options(weights="score")
    )


def test_a_weight_counts_tokens_as_if_the_response_stood_there_as_often() -> None:
    twice = kept(1.0, 2.0, responses="all", weights="score")
    written = twice.keep([0, 1, 1])
    written = dataclasses.replace(written, weights=None)
    assert StepTotals.of([twice]).tokens == StepTotals.of([written]).tokens == 2 + 2 * 3
    by_hand = [1 / 8] * 2 + [2 / 8] * 3
    assert collate([twice], reduction=METHOD.loss.reduction).token_weight.tolist() == by_hand


def test_a_score_of_0_counts_for_nothing_and_is_left_out_by_name() -> None:
    assert [len(r) for r in kept(0.0, 1.0, 0.0, responses="all", weights="score").responses] == [3]
    assert METHOD.loss.select_responses(rated(0.0, 0.0), METHOD.options(weights="score")) == "no_weight"


@pytest.mark.parametrize(
    ("scores", "options", "what"),
    [
        (
            (1.0, -0.5),
            {"weights": "score"},
            "a response's score is -0.5, and a weight cannot be negative. Set method.weights to exp_score",
        ),
        ((1.0, np.nan), {"weights": "score"}, "a response has no score to weigh it by"),
        ((np.inf, 1.0), {"weights": "exp_score"}, "a response has no score to weigh it by"),
        ((1.0, 30.0), {"weights": "exp_score"}, "score / temperature is 30; beyond 20"),
        ((1.0, -3.0), {"weights": "exp_score", "temperature": 0.1}, "score / temperature is -30; beyond 20"),
    ],
)
def test_a_score_that_can_be_no_weight_is_refused_with_its_place(
    scores: tuple[float, ...], options: dict[str, object], what: str
) -> None:
    with pytest.raises(UserError) as caught:
        METHOD.loss.select_responses(rated(*scores), METHOD.options(responses="all", **options))
    assert str(caught.value).startswith(f"ratings.jsonl:7: {what}") and "\n" not in str(caught.value)
    unscored = dataclasses.replace(rated(1.0, 2.0), ratings={})
    with pytest.raises(UserError, match=r"ratings\.jsonl:7: a response has no score"):
        METHOD.loss.select_responses(unscored, METHOD.options(**options))


@pytest.mark.parametrize(
    ("options", "what"),
    [
        ({"temperature": 2.0}, "`temperature` has no effect without `weights: exp_score`"),
        ({"temperature": 2.0, "weights": "score"}, "`temperature` has no effect without `weights: exp_score`"),
    ],
)
def test_options_that_contradict_each_other_are_refused(options: dict[str, object], what: str) -> None:
    with pytest.raises(ValueError, match=what):
        METHOD.options(**options)
