"""What judgements become: numbers worked by hand, from votes and ratings that need no database."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import pytest

from preftune.data.formats import strict_pairs
from preftune.data.packing.tokenized_record import build_annotation_fields
from preftune.evaluation.ratings import fit_bradley_terry
from preftune.feedback.annotation_rows import Annotation
from preftune.feedback.export import aggregate_annotations, compute_majority_agreement, compute_reliability_weights
from preftune.feedback.models import extract_model_comparisons
from preftune.feedback.new_items import Item


def said(item: int, annotator: str, kind: str, value: dict[str, Any], shown: tuple[int, ...] = (0, 1)) -> Annotation:
    return Annotation(kind, Item("", []), annotator, value, item_id=item, shown=shown)


def vote(item: int, annotator: str, winner: int | None, shown: tuple[int, ...] = (0, 1)) -> Annotation:
    return said(item, annotator, "pair", {"winner": winner}, shown)


def items(count: int, *models: str) -> dict[int, Item]:
    return {n: Item("p", [(f"by {model}", model) for model in models]) for n in range(count)}


def on(found: Iterable[Annotation], judged: Mapping[int, Item]) -> list[Annotation]:
    """The judgements with the items that they are of, by their ids."""
    return [one._replace(item=judged[one.item_id]) for one in found]


def test_a_lenient_annotator_s_ratings_are_lowered() -> None:
    """Both rate the first response, B two points higher: a third of it is taken for leniency, as it is one response. The others are rated
    by one of them each.
    """
    rate = lambda item, annotator, score: said(item, annotator, "rate", {"scores": [{"quality": score}]})
    found = [rate(0, "A", 3.0), rate(0, "B", 5.0), rate(1, "A", 4.0), rate(2, "B", 6.0)]
    records, _ = aggregate_annotations(on(found, items(3, "m")))
    assert [record.responses[0].score for record in records] == pytest.approx([4, 4 + 1 / 3, 6 - 1 / 3])


def test_an_annotator_is_compared_with_the_others_alone() -> None:
    """Of A's votes one of three goes with B's and C's majority; where the others disagree, or there are none, nothing is counted."""
    cast = {0: (0, 0, 0), 1: (0, 1, 1), 2: (1, 0, 0), 3: (0, 0, 1)}
    found = [
        vote(item, name, winner) for item, winners in cast.items() for name, winner in zip("ABC", winners, strict=True)
    ]
    found.append(vote(4, "A", 0))
    weigh = lambda agreed, of: 2 * (agreed + 0.75 * 5) / (of + 5) - 1
    assert compute_reliability_weights(compute_majority_agreement(found)) == pytest.approx(
        {"A": weigh(1, 3), "B": weigh(1, 1), "C": weigh(1, 2)}
    )


def rated(item: int, who: str, score: float, task: str = "") -> Annotation:
    return said(item, who, "rate", {"scores": [{"helpful": score}]})._replace(task=task)


def test_one_answer_that_both_rated_moves_all_other_ratings_little() -> None:
    """They differ by two points there, which may be chance: it is no reason to move 20 ratings by a whole point."""
    found = [
        rated(0, "A", 5),
        rated(0, "B", 3),
        *(rated(n, "A", 3) for n in range(1, 11)),
        *(rated(n, "B", 3) for n in range(11, 21)),
    ]
    records, _ = aggregate_annotations(on(found, items(21, "x")))
    assert all(abs(one.responses[0].score - 3) <= 0.5 for one in records[1:])  # type: ignore[operator]


def test_who_is_lenient_on_a_scale_of_100_is_not_on_another_of_5() -> None:
    found = [rated(n, who, 50 + more, "of 100") for n in range(10) for who, more in (("A", 20), ("B", -20))]
    found += [rated(n, who, 3, "of 5") for n in range(10, 20) for who in "AB"] + [rated(20, "A", 3, "of 5")]
    records, _ = aggregate_annotations(on(found, items(21, "x")))
    assert records[20].responses[0].score == pytest.approx(3)


def test_who_prefers_the_left_response_has_a_positive_effect_of_the_side() -> None:
    """Equal models; what is shown first wins three of four times: ln 3 for two units of the effect."""
    found = []
    for n in range(80):
        shown = (0, 1) if n % 2 else (1, 0)
        found.append(vote(n, f"{n}", shown[0] if n % 8 < 6 else shown[1], shown))
    effects = {
        one.name: one.value
        for one in fit_bradley_terry(extract_model_comparisons(on(found, items(80, "x", "y")))).effects
    }
    assert effects["first on screen"] == pytest.approx(1.0986, abs=1e-3)


@pytest.mark.parametrize(("aggregate", "share"), [("soft", 0.5), ("weighted", None), ("majority", None)])
def test_a_split_vote_reaches_training_but_a_tie_does_not(aggregate: Any, share: float | None) -> None:
    """One verdict for a pair is left out where there is none: votes are even, or reliable people contradict each other."""
    found = [vote(0, "A", 0), vote(0, "B", 1), vote(1, "A", None), vote(1, "B", None)]
    records, unused = aggregate_annotations(on(found, items(2, "x", "y")), aggregate)
    assert [build_annotation_fields(record)["preference"][0, 1] for record in records] == (
        [] if share is None else [share]
    )
    assert sum(unused.values()) == (4 if share is None else 2)


def test_steps_get_the_majority_s_label_and_marked_errors_their_share_of_the_annotators() -> None:
    """Of three annotators two call the second line wrong; one of two marks a word of weight 3."""
    found = [
        said(0, name, "steps", {"labels": labels})
        for name, labels in (("A", [1, 1]), ("B", [1, -1]), ("C", [None, -1]))
    ]
    marks = [{"start": 0, "end": 2, "category": "wrong", "weight": 3}]
    found += [said(1, name, "spans", {"spans": spans}) for name, spans in (("A", marks), ("B", []))]
    given = {n: Item("p", [("by\nus", None)]) for n in range(2)}
    (steps, spans), _ = aggregate_annotations(on(found, given))
    assert [one.label for one in steps.responses[0].steps] == [1, -1]
    assert [one.value for one in spans.responses[0].spans] == [1.5]


def test_comments_and_corrections_stand_beside_a_record_for_methods_that_learn_from_words() -> None:
    stiff = [
        vote(0, name, 0)._replace(comment=text)
        for name, text in (("A", "Too stiff."), ("B", None), ("C", "Too stiff."), ("D", "Greet."))
    ]
    corrected = said(1, "A", "improve", {"text": "We ship on Mondays."})
    first, second = aggregate_annotations(on([*stiff, corrected], items(2, "m", "n")))[0]
    assert first.meta["comment"] == "Too stiff.\nGreet." and "correction" not in first.meta
    assert second.meta["correction"] == "We ship on Mondays."


def test_a_comment_counts_also_where_no_answer_was_preferred() -> None:
    """Both answers were bad: no method may learn them. Without a word there is nothing to learn."""
    bad = said(0, "A", "pair", {"winner": None, "both_bad": True})._replace(comment="Too stiff.")
    found, unused = aggregate_annotations(
        on([bad, vote(1, "A", None), vote(2, "A", None)._replace(comment="Greet.")], items(3, "m", "n"))
    )
    assert [one.meta["comment"] for one in found] == ["Too stiff.", "Greet."] and sum(unused.values()) == 1
    assert [[response.label for response in one.responses] for one in found] == [[False, False], [None, None]]
    assert not any(map(strict_pairs, found))


def test_a_corrected_answer_is_better_than_those_that_its_writer_saw() -> None:
    (record,), _ = aggregate_annotations(
        on([said(0, "A", "pair", {"winner": 1, "correction": "Hi! On Mondays."})], items(1, "m", "n"))
    )
    assert record.responses[2].text == record.meta["correction"] == "Hi! On Mondays."
    assert strict_pairs(record) == [(1, 0), (2, 0), (2, 1)]


def test_what_one_of_two_called_bad_is_no_good_example() -> None:
    """The correction of it is. Where an adjudicator decided, they may think otherwise."""
    bad = said(0, "B", "pair", {"winner": None, "both_bad": True})
    assert aggregate_annotations(on([vote(0, "A", 0), bad], items(1, "m", "n"))) == (
        [],
        {"somebody called both answers bad": 2},
    )
    corrected = said(0, "A", "pair", {"winner": 0, "correction": "Hi!"})
    (record,), _ = aggregate_annotations(on([corrected, bad], items(1, "m", "n")))
    assert strict_pairs(record) == [(2, 0), (2, 1)] and [one.label for one in record.responses] == [False, False, None]
    (decided,), _ = aggregate_annotations(
        on([vote(0, "A", 0), bad, vote(0, "C", 1)._replace(is_verdict=True)], items(1, "m", "n")), "adjudicated"
    )
    assert strict_pairs(decided) == [(1, 0)]


def test_what_most_people_call_invented_is_never_the_better_one() -> None:
    """Two of three mark the answer that all prefer; where one of two does, the votes count."""
    marked = lambda item, name, numbers: said(
        item, name, "pair", {"winner": 0, "invented": numbers} if numbers else {"winner": 0}
    )
    found = [marked(0, "A", [0]), marked(0, "B", [0]), marked(0, "C", []), marked(1, "A", [0]), marked(1, "B", [])]
    found += [said(2, "A", "rate", {"scores": [{"quality": 5}, {"quality": 2}], "invented": [0]})]
    (half, rated), unused = aggregate_annotations(on(found, items(3, "m", "n")))
    assert unused == {"no response was preferred over another": 3}
    assert strict_pairs(half) == [(0, 1)] and [one.meta.get("invented") for one in half.responses] == [0.5, None]
    assert strict_pairs(rated) == [] and [(one.score, one.label) for one in rated.responses] == [
        (None, False),
        (2, None),
    ]
