"""Scored records to training records."""

from __future__ import annotations

import itertools
from dataclasses import replace

import numpy as np
import pytest

from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.judges import selection
from preftune.judges.answers import cluster_equal_answers
from preftune.judges.selection import PAIRINGS, best_of_n_kl_bound, best_of_n_value, select_by_majority_vote


def record(*scores, name="a", texts=None) -> Example:
    texts = texts or [f"{name}{i}" for i in range(len(scores))]
    return Example(
        "p", tuple(Response(t, score=s, rank=9) for t, s in zip(texts, scores, strict=True)), id=name, where=f"f:{name}"
    )


FILE = [record(0.1, 0.9, 0.9, name="a"), record(3.0, 2.0, 1.0, name="b"), record(-1.0, -2.0, -3.0, name="c")]


def texts(found: selection.SelectionResult) -> list[list[str]]:
    return [[response.text for response in example.responses] for example in found.examples]


def test_best_top_threshold_and_the_global_share() -> None:
    assert texts(selection.select_responses(FILE, selection.choose_best)) == [["a1"], ["b0"], ["c0"]]
    assert texts(selection.select_responses(FILE, selection.make_top_k_chooser(2))) == [
        ["a1", "a2"],
        ["b0", "b1"],
        ["c0", "c1"],
    ]
    found = selection.select_responses(FILE, selection.make_threshold_chooser(0.9))
    assert texts(found) == [["a1", "a2"], ["b0", "b1", "b2"]] and found.prompts_without == 1
    assert found.before.mean() == pytest.approx(np.mean([0.1, 0.9, 0.9, 3, 2, 1, -1, -2, -3])) and len(found.after) == 5
    assert texts(selection.select_by_raft(FILE, 1 / 3)) == [["b0", "b1", "b2"]]
    assert all(r.rank is None for e in found.examples for r in e.responses), (
        "a rank among responses that are gone says nothing"
    )


def test_rejection_takes_equal_texts_once_and_hangs_on_seed_and_record_alone() -> None:
    doubled = record(1.0, 1.0, 0.0, name="d", texts=["x", "x", "y"])
    assert sorted(texts(selection.select_responses([doubled], selection.make_rso_chooser(3, 1.0, 0)))[0]) == ["x", "y"]
    many = [record(*np.linspace(0, 1, 9).tolist(), name=str(i)) for i in range(6)]
    there, back = (
        texts(selection.select_responses(order, selection.make_rso_chooser(4, 0.5, 3))) for order in (many, many[::-1])
    )
    assert there == back[::-1] and there != texts(
        selection.select_responses(many, selection.make_rso_chooser(4, 0.5, 4))
    )


@pytest.mark.parametrize(("how", "meetings"), [("first_round", 4), ("tournament", 7), ("all", 28), ("best_worst", 1)])
def test_pairs_of_eight(how: str, meetings: int) -> None:
    """Methods G.5."""
    found = selection.build_preference_pairs([record(*map(float, range(8)))], how)
    assert len(found.examples) == meetings and len({e.id for e in found.examples}) == meetings
    assert all(
        e.responses[0].score > e.responses[1].score and [r.rank for r in e.responses] == [1, 2] for e in found.examples
    )
    assert (
        not selection.build_preference_pairs([record(1.0, 1.0, 1.0)], how).examples
        and selection.build_preference_pairs([record(1.0)], how).prompts_without == 1
    )


def test_the_winner_of_a_tournament_is_the_best_and_meets_all_comers() -> None:
    for seed in range(20):
        scores = np.random.default_rng(seed).permutation(11).astype(float).tolist()
        played = PAIRINGS["tournament"](scores, np.random.default_rng(seed))
        losers = {worse for _, worse in played}
        assert len(played) == 10 and set(range(11)) - losers == {int(np.argmax(scores))}


CHOICES = {
    "best": lambda file: selection.select_responses(file, selection.choose_best),
    "top": lambda file: selection.select_responses(file, selection.make_top_k_chooser(2)),
    "threshold": lambda file: selection.select_responses(file, selection.make_threshold_chooser(-9.0)),
    "raft": lambda file: selection.select_by_raft(file, 0.5),
    "rso": lambda file: selection.select_responses(file, selection.make_rso_chooser(3, 1.0, 0)),
    **{how: lambda file, how=how: selection.build_preference_pairs(file, how) for how in PAIRINGS},
}


@pytest.mark.parametrize("how", CHOICES)
def test_a_response_without_a_score_is_never_chosen_and_is_counted(how: str) -> None:
    """What is chosen is what would be without it; a prompt that has no other response is left with nothing."""
    some = [record(0.1, None, 0.9, name="a"), record(None, 2.0, 1.0, 3.0, name="b"), record(None, name="c")]
    kept = [replace(e, responses=tuple(r for r in e.responses if r.score is not None)) for e in some]
    found, alone = CHOICES[how](some), CHOICES[how](kept)
    assert texts(found) == texts(alone) and found.after.tolist() == alone.after.tolist() and len(found.before) == 5
    assert (found.unscored, alone.unscored) == (3, 0) and found.prompts_without == alone.prompts_without >= 1
    assert "c0" not in {text for one in texts(found) for text in one}


def test_a_file_without_scores_is_named_and_so_is_a_score_that_is_no_number() -> None:
    with pytest.raises(UserError, match=r"no response has a score.*preftune score") as told:
        selection.select_responses([record(None, None)], selection.choose_best)
    assert told.value.where == "f:a"
    with pytest.raises(UserError, match="response 2 has the score nan"):
        selection.select_responses([record(1.0, float("nan"))], selection.choose_best)
    with pytest.raises(UserError, match="Choose one with --by: helpful"):
        selection.select_responses([record({"helpful": 1.0})], selection.choose_best)
    with pytest.raises(UserError, match="no response has a score for 'safe'"):
        selection.select_responses([record({"helpful": 1.0})], selection.choose_best, by="safe")
    assert texts(
        selection.select_responses([record({"helpful": 1.0}, {"helpful": 2.0})], selection.choose_best, by="helpful")
    ) == [["a1"]]


def test_a_prompt_s_only_pair_keeps_its_id() -> None:
    two, three = record(1.0, 0.0, name="a"), record(3.0, 2.0, 1.0, name="b")
    assert [one.id for one in selection.build_preference_pairs([two, three], "all").examples] == [
        "a",
        "b-0",
        "b-1",
        "b-2",
    ]


# ---- majority and weighted votes over final answers (self-consistency, arXiv 2203.11171)


def example(*answers: tuple[str, float | None]) -> Example:
    return Example("Q", tuple(Response(text, score=score) for text, score in answers), id="1", where="a:1")


def kept(record: Example, **options: bool) -> str:
    return select_by_majority_vote([record], **options).examples[0].responses[0].text


def test_equal_answers_are_one() -> None:
    texts = [
        "So the answer is 1,200.",
        "#### 1200",
        r"Thus \boxed{\frac{1}{2}}",
        "0.5",
        "It is 3 or 4",
        "no idea",
        "The answer is Paris.",
        "Paris",
    ]
    assert cluster_equal_answers(texts) == [0, 0, 2, 2, None, None, 6, 6]


def test_the_most_frequent_answer_wins_and_unclear_ones_have_no_vote() -> None:
    record = example(("who knows", 0.9), ("the answer is 5", 0.9), ("#### 7", 0.2), ("so 7.0", 0.3))
    assert kept(record) == "#### 7", "the first response with the answer"
    assert kept(record, weighted=True) == "the answer is 5", "0.9 against 0.2 + 0.3"
    selected = select_by_majority_vote([record])
    assert selected.before.tolist() == pytest.approx(
        [0, 1 / 3, 2 / 3, 2 / 3]
    ) and selected.after.tolist() == pytest.approx([2 / 3])


def test_equal_scores_are_a_majority_vote_and_ties_go_to_the_first() -> None:
    record = example(("#### 1", 0.5), ("#### 2", 0.5), ("#### 2", 0.5), ("#### 1", 0.5))
    assert kept(record) == kept(record, weighted=True) == "#### 1"
    assert select_by_majority_vote([example(("hm", None))]).prompts_without == 1
    with pytest.raises(UserError, match="negative weight"):
        select_by_majority_vote([example(("#### 1", -1.0))], weighted=True)


# ---- best-of-N from one set of samples, beside hand-worked numbers and every subset


def test_hand_worked_numbers() -> None:
    """Methods G.1."""
    assert best_of_n_value([1, 2, 3, 4], [1, 2, 3, 4], 2) == pytest.approx(10 / 3)
    assert best_of_n_value([0.1, 0.9, 0.5, 0.3], [0, 2, 1, 3], 2) == pytest.approx(1.833333, abs=1e-6)
    told = {
        1: 0,
        2: 0.193147,
        4: 0.636294,
        8: 1.204442,
        16: 1.835089,
        64: 3.174508,
        128: 3.859843,
        1000: 5.908755,
        60_000: 10.002117,
    }
    assert {n: best_of_n_kl_bound(n) for n in told} == pytest.approx(told, abs=1e-6)


@pytest.mark.parametrize("n", [2, 4, 16])
def test_the_kl_reaches_its_bound_where_all_scores_differ(n: int) -> None:
    """Of so many equally likely responses, the best of n is the i-th with probability (i / count)^n - ((i - 1) / count)^n."""
    few, many = (
        float((best * np.log(best * len(best))).sum())
        for best in (np.diff((np.arange(c + 1) / c) ** n) for c in (2, 100_000))
    )
    assert few < many <= best_of_n_kl_bound(n) == pytest.approx(many, abs=1e-3)


@pytest.mark.parametrize("n", [1, 2, 3, 5, 7])
def test_the_estimator_is_the_mean_over_every_subset(n: int) -> None:
    """Ties of the proxy: any of the tied samples is taken, each as often."""
    random = np.random.default_rng(0)
    for _ in range(2):
        proxy, value = random.integers(0, 4, 7), random.normal(size=7)
        means = []
        for subset in itertools.combinations(range(7), n):
            most = max(proxy[i] for i in subset)
            means.append(np.mean([value[i] for i in subset if proxy[i] == most]))
        found = best_of_n_value(proxy.tolist(), value.tolist(), n)
        if n in (1, 7) or len(set(proxy)) == 7:
            assert found == pytest.approx(np.mean(means))
        orders = [np.random.default_rng(s).permutation(7) for s in range(2000)]
        broken = [best_of_n_value((proxy + 1e-6 * o).tolist(), value.tolist(), n) for o in orders]
        assert found == pytest.approx(np.mean(broken), abs=0.05), "tied samples share the mean of their weights"


def test_n_outside_the_samples_is_refused() -> None:
    for n in (0, 3):
        with pytest.raises(ValueError, match="there are 2 samples"):
            best_of_n_value([1, 2], [1, 2], n)
