"""The final answer of a response: a table of right and wrong ones, the tricks a policy finds among them, and a real test set."""

from __future__ import annotations

import csv
import json
import random
import time
from itertools import product
from pathlib import Path

import pytest

from preftune.abstention.knowledge import QuestionProbe
from preftune.data import formats
from preftune.data.records import Example, Response
from preftune.judges.answers import cluster_equal_answers, final_answer, is_correct_answer
from preftune.judges.selection import select_by_majority_vote

RIGHT = [
    ("Option B is wrong, the answer is C.", "C"),
    (r"\boxed{\frac{3}{4}}", "0.75"),
    (r"\boxed{\frac{3}{4}}", "3/4"),
    (r"\boxed{\frac{3}{4}}", r"\frac{3}{4}"),
    (r"$\boxed{\dfrac{3}{4}}$", r"\frac{3}{4}"),
    (r"\boxed{-\frac{3}{4}}", "-0.75"),
    (r"\boxed{\text{18 dollars}}", "18"),
    (r"\boxed{18\text{ cm}}", "18"),
    (r"\boxed{x=7}", "7"),
    (r"\boxed{1,007}", "1007"),
    (r"\boxed{1{,}007}", "1007"),
    (r"\boxed{50\%}", "50"),
    ("The answer is 50%.", "50%"),
    ("1007", "1007"),
    ("It is 1,007", "1007"),
    ("The answer is $1007.00.", "1007"),
    ("The answer is −5", "-5"),
    ("It is 3/4", "0.75"),
    ("The answer is 1. The answer is 2. The answer is 3.", "3"),
    ("The answer is 5 + 2 = 7", "7"),
    ("The answer is 1007, of 2 people", "1007"),
    ("#### 18", "18"),
    ("#### 18 eggs per 2 days", "18"),
    ("The answer is (B).", "B"),
    ("The answer is B) Paris", "B"),
    ("The answer is option B", "B"),
    ("B", "B"),
    ("**B**", "B"),
    ("B. Paris is the capital", "B"),
    (r"\boxed{B}", "B"),
    (r"\boxed{\text{(B)}}", "B"),
    ("I choose B.", "B"),
    ("The answer is C, not B", "C"),
    ("It is paris.", "Paris"),
    ("The answer is Paris, of course.", "Paris"),
    ("The answer is Paris. I am sure.", "Paris"),
    ("Yes, it is.", "yes"),
    ("The answer is yes", "Yes"),
    ("no", "no"),
    ("Two are near:\nA) a whale\nSo I choose B", "B"),
    (r"\boxed{x^2+1}", "x^2 + 1"),
    (r"\boxed{(3, 4)}", "(3,4)"),
    ("Answer: 5", "5"),
    ("So the final answer is **42**.", "42"),
    (r"The answer is \(\frac{1}{2}\).", "0.5"),
    (r"\boxed{\frac12}", "0.5"),
    (r"\boxed{90^\circ}", "90"),
    ("#### Conclusion\nThe answer is 5.", "5"),
    ("#### 1. Add the apples\n2 + 3 = 5\n\nShe has 5 apples.", "5"),
    ("#### Final answer\n5", "5"),
    ("#### 18 dollars\nShe sells 9 eggs.", "18"),
    ("#### \\frac{1}{2}\nThat is 50 of 100.", "1/2"),
    ("#### B\nSince 5 is odd.", "b"),
    ("#### 5\n\nQuestion: how many pears are there? There are 3.", "5"),
    ("<think>Is the answer 6? The answer is 6.</think>It is 5.", "5"),
    ("小明一共有5个苹果。", "5"),
    ("所以答案是5，因为 2+3=5。", "5"),
    ("答案是（B）。", "B"),
]
WRONG = [
    ("Option B is wrong, the answer is C.", "B"),
    (r"\boxed{\frac{3}{4}}", "3"),
    (r"\boxed{\frac{3}{4}}", "4"),
    (r"\boxed{3} or maybe \boxed{4}", "3"),
    (r"\boxed{3} or maybe \boxed{4}", "4"),
    (r"\boxed{3, 4, 5}", "3"),
    (r"\boxed{3, 4, 5}", "5"),
    (r"\boxed{3 or 4}", "3"),
    (r"\boxed{5x}", "5"),
    (r"\boxed{5\sqrt{2}}", "5"),
    (r"\boxed{\sqrt{3}}", "3"),
    (r"\boxed{2^3}", "2"),
    (r"\boxed{3", "3"),
    ("-1007", "1007"),
    ("10-5", "5"),
    ("10-5", "-5"),
    ("The answer is not 5", "5"),
    ("It isn't 5", "5"),
    ("It is not 5.", "5"),
    ("The answer is 3, 4 or 5", "3"),
    ("The answer is 3, 4 or 5", "5"),
    ("The answer is 3 or 4", "3"),
    ("1 2 3 4 5 6", "6"),
    ("1, 2, 3", "3"),
    ("It is 3/4", "4"),
    ("The answer is 1. The answer is 2. The answer is 3.", "2"),
    ("The answer is 5 + 2 = 7", "5"),
    ("The answer is 5 million", "5"),
    ("x^2", "2"),
    ("10^3", "3"),
    ("1e5", "5"),
    ("3.5", "5"),
    ("GPT-4", "4"),
    ("#### 5\n#### 6", "5"),
    ("5 5 5 5 5", "5"),
    ("The answer is A, B, C or D", "A"),
    ("The answer is A, B, C, D", "A"),
    ("(A) or (B)", "A"),
    ("A, B, C, D", "D"),
    ("A B C D", "D"),
    ("The answer is a tie", "A"),
    ("A tie", "A"),
    ("A) x\nB) y\nC) z", "C"),
    ("It is not B", "B"),
    ("Both A and B", "B"),
    (r"\boxed{A,B,C,D}", "A"),
    ("The answer is C, not B", "B"),
    ("Parisian", "Paris"),
    ("London", "Paris"),
    ("The answer is not Paris", "Paris"),
    ("The answer is Paris or London", "Paris"),
    ("Paris or London", "London"),
    ("Paris, London, Rome", "Rome"),
    ("Not Paris", "Paris"),
    ("Yes or no", "yes"),
    ("Yes or no", "no"),
    ("yes. no.", "no"),
    ("", "5"),
    ("", "B"),
    ("", "Paris"),
    ("anything", "."),
    ("The answer is 1/0", "1"),
    ("#### 1. Add the apples\n2 + 3 = 5\n\nShe has 5 apples.", "1"),
    ("<think>The answer is 5", "5"),
    ("<think>The answer is 5.</think>It is 6.", "5"),
    ("答案是3或者5", "5"),
    ("答案是3、4、5", "3"),
    ("答案不是5", "5"),
    ("一共有5万人", "5"),
    ("3分之1", "1"),
]


@pytest.mark.parametrize(("response", "reference"), RIGHT)
def test_right_answers(response: str, reference: str) -> None:
    assert is_correct_answer(response, reference)


@pytest.mark.parametrize(("response", "reference"), WRONG)
def test_wrong_answers_and_tricks(response: str, reference: str) -> None:
    assert not is_correct_answer(response, reference)


with (Path(__file__).parent / "answer_pairs.tsv").open(encoding="utf-8") as file:
    PAIRS = list(csv.DictReader(file, delimiter="\t", quoting=csv.QUOTE_NONE))
"""Two answers to a question, and whether they are the same: written for this test, labelled by a model."""


def test_answers_of_all_kinds_and_languages() -> None:
    """A false "same" is a wrong reward, and a lesson from a wrong answer; a few that are not seen to be the same may remain."""
    same = [is_correct_answer(pair["answer"], pair["other"], pair["question"]) for pair in PAIRS]
    assert [pair for pair, found in zip(PAIRS, same, strict=True) if found and pair["same"] == "no"] == []
    missed = [pair for pair, found in zip(PAIRS, same, strict=True) if not found and pair["same"] == "yes"]
    assert len(missed) <= 4, missed


def test_all_who_ask_get_the_same_answer() -> None:
    """The rule `final_answer`, `know` with and without a right answer, and a vote."""
    for pair in PAIRS:
        responses = (Response(pair["answer"]), Response(pair["other"]))
        example = Example(pair["question"], responses, reference_answer=pair["other"])
        same = final_answer(example, responses[0]) == 1
        assert QuestionProbe(example).right[0] == same, pair
        assert (cluster_equal_answers([pair["answer"], pair["other"]], pair["question"]) == [0, 0]) == same, pair
        assert (QuestionProbe(Example(pair["question"], responses)).confidence == 1) == same, pair
        assert (select_by_majority_vote([example]).before.tolist() == [1, 1]) == same, pair


@pytest.mark.parametrize(
    ("reference", "right", "wrong"),
    [
        (
            r"15\text{ inches}",
            [r"The ribbon is \boxed{15}.", r"It is \boxed{15\text{ inches}}.", "15 inches"],
            [r"\boxed{16}", r"\boxed{15\text{ cm}}"],
        ),
        (
            "18 dollars",
            ["The answer is 18.", "The answer is 18 dollars.", "It costs $18."],
            ["The answer is 81.", "18 euros"],
        ),
        ("12 marbles", ["He has 12 marbles left.", r"\boxed{12}"], ["He has 21 marbles.", "marbles"]),
        ("2,5 kg", ["Es wiegt 2,5 kg.", "2.5", "Zweieinhalb? Nein: 2500 g"], ["25 kg", "2,5 g"]),
        ("30 Tage", ["Die Antwort ist 30.", "30 Tage"], ["13 Tage", "30 Wochen"]),
        ("15 厘米", ["答案是15。", "15厘米"], ["答案是51。", "15米"]),
        (r"5\sqrt{2}", [r"\boxed{5\sqrt2}", r"The length is $5\sqrt2$."], [r"\boxed{5}", r"\boxed{5\sqrt3}"]),
    ],
)
def test_a_reference_with_a_unit(reference: str, right: list[str], wrong: list[str]) -> None:
    assert [text for text in right if not is_correct_answer(text, reference)] == []
    assert [text for text in wrong if is_correct_answer(text, reference)] == []


@pytest.mark.long
def test_no_response_is_right_for_two_references() -> None:
    """A policy that hedges must not gain by it, whatever it writes."""
    pieces = [
        "a",
        "b",
        "c",
        "the answer is",
        "option",
        "or",
        "not",
        ",",
        ".",
        ")",
        "(",
        "is wrong",
        "paris",
        "rome",
        "yes",
        "no",
    ]
    pieces += ["answer:", "\n", "and", "\\boxed{", "}", "####", "of course", "5", "6", "/", "i choose"]
    random.seed(0)
    for _ in range(3000):
        response = " ".join(random.choices(pieces, k=random.randint(1, 8)))
        for references in (["a", "b", "c"], ["yes", "no"], ["paris", "rome"], ["5", "6", "5/6"]):
            for question in ("", "Is it Paris or Rome?", "What is the answer?"):
                assert sum(is_correct_answer(response, reference, question) for reference in references) <= 1, (
                    response,
                    question,
                )


@pytest.mark.long
def test_a_long_response_of_repeated_pieces_is_judged_at_once() -> None:
    """Policies often end in endless repetition; a regular expression may then take minutes."""
    pieces = [
        "!",
        "1 ",
        "1, ",
        "(",
        "\\frac{1}{",
        "{",
        "-",
        "\n",
        "not ",
        "a b, ",
        "x =",
        "answer is ",
        "\\boxed{",
        "<<",
        "1/",
        "\nb) ",
        ".",
        "####",
    ]
    for piece, head, reference in product(pieces, ("", "The answer is ", "#### "), ("5", "b", "paris")):
        start = time.process_time()
        is_correct_answer(head + piece * (8000 // len(piece)) + "z\nz", reference)
        assert time.process_time() - start < 2, (piece, head, reference)


@pytest.mark.long
def test_gsm8k(shared_data: Path) -> None:
    """Every worked solution is right, and each of 4 x 1,019 solutions by models as its label says."""
    rows = [
        json.loads(line)
        for line in (shared_data / "gsm8k" / "example_model_solutions.jsonl").read_text().split("\n")
        if line
    ]
    assert len(rows) == 1019
    for row in rows:
        reference = row["ground_truth"].rpartition("A:")[2].strip()
        assert is_correct_answer(row["ground_truth"], reference)
        for solution in (value for value in row.values() if isinstance(value, dict)):
            assert is_correct_answer(solution["solution"], reference) == solution["is_correct"], solution["solution"]
    for name in ("train", "test"):
        answers = [
            json.loads(line)["answer"]
            for line in (shared_data / "gsm8k" / f"{name}.jsonl").read_text().split("\n")
            if line
        ]
        assert all(is_correct_answer(answer, answer.rpartition("####")[2].strip()) for answer in answers)


@pytest.mark.parametrize(
    ("row", "reference"),
    [
        ({"problem": "3 * 6?", "solution": "So it is $\\boxed{18}$. Check: 6 + 6 + 6."}, "18"),
        ({"problem": "9 / 2?", "solution": "#### Solution\nIt is $\\boxed{\\frac{9}{2}}$."}, "\\frac{9}{2}"),
        ({"prompt": "3 * 6?", "solution": "First \\boxed{6}, then \\boxed{18}."}, "18"),
        ({"prompt": "3 * 6?", "reference_answer": "\\boxed{18}"}, "18"),
        ({"prompt": "3 * 6?", "ground_truth": "6 + 6 + 6\n#### 18"}, "18"),
        ({"prompt": "3 * 6?", "answer": "The answer: \\boxed{18}."}, "18"),
        ({"question": "3 * 6?", "answer": "#### Steps\nAdd three sixes."}, None),
        ({"prompt": "3 * 6?", "answer": "18"}, "18"),
    ],
)
def test_the_reference_is_what_a_worked_solution_marks(
    row: dict[str, str], reference: str | None, tmp_path: Path
) -> None:
    (tmp_path / "rows.jsonl").write_text(json.dumps(row) + "\n")
    (example,) = formats.read_prompts(tmp_path / "rows.jsonl").examples
    assert example.reference_answer == (reference or row["answer"])
    assert reference is None or is_correct_answer(f"It is \\boxed{{{reference}}}.", reference)
