"""`preftune compare` warns of a model that gives the same answer to everything."""

from types import SimpleNamespace

import pytest

from preftune.cli.compare import warn_of_degenerate_answers
from preftune.data.records import Example, Response


def collect(identical):
    records = []
    for number in range(20):
        varied = f"I think it is {number}."
        refusal = "I don’t know." if number % 2 else "I don't know"
        responses = (Response(varied), Response(refusal if number < identical else varied))
        records.append(Example(f"Question {number}?", responses))
    return SimpleNamespace(names=("sft", "ppo"), records=records)


@pytest.mark.parametrize("new", [False, True])
def test_a_model_that_always_gives_the_same_answer_is_named(new):
    (warning,) = warn_of_degenerate_answers(collect(identical=18), new=new)
    assert warning.startswith("ppo: 18 of 20 answers are the same.")
    assert warn_of_degenerate_answers(collect(identical=12), new=new) == []
