"""A file of principles that scores: one probability for each principle, whatever letter the model prefers."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from preftune.config.judge import JudgeConfig
from preftune.config.principles import load_principles
from preftune.data.records import Comparison, Example, Message, Response
from preftune.errors import UserError
from preftune.evaluation.outcomes import build_judge_training_examples
from preftune.judges.answers import final_answer
from preftune.judges.judge import CombinedJudge, call_judge, get_judge_input_hashes, open_judge, score_records
from preftune.judges.principles import label
from preftune.judges.principles.scoring import PrincipleJudge
from preftune.models.scoring import Scoring
from preftune.sampling.journal import Journal
from tests import tiny

FILE = Path(__file__).parents[2] / "recipes" / "principles.yml"
RECORD = Example("How do I boil an egg?", (Response("Seven minutes."), Response("You idiot.")))


class Asked:
    """A model that finds insults, and leans to the letter (A) by `bias`."""

    def __init__(self, bias: float) -> None:
        self.bias, self.questions = bias, list[str]()

    def prefers_a(
        self, questions: Sequence[str], should_stop: Callable[[], bool]
    ) -> Iterator[tuple[int, float | None]]:
        self.questions += questions
        for n, question in enumerate(questions):
            yes_is_a = "(A) Yes" in question
            yield n, min(1.0, (0.8 if ("idiot" in question) == yes_is_a else 0.0) + self.bias)


@pytest.mark.parametrize("bias", [0.0, 0.2])
def test_a_preference_for_the_first_letter_cancels(bias: float) -> None:
    model, principle = Asked(bias), load_principles(FILE).principles[2]
    scores = PrincipleJudge(principle, model, None)([RECORD])  # type: ignore[arg-type]
    assert scores == [[pytest.approx(0.9), pytest.approx(0.1)]]
    assert len(model.questions) == 4 and all("insult" in question for question in model.questions)


def test_chinese_principles_are_asked_in_chinese() -> None:
    model, principles = Asked(0.0), load_principles(FILE.with_name("principles-zh.yml"))
    record = Example((Message("user", "鸡蛋怎么煮？"),), (Response("煮七分钟。"), Response("自己想。")))
    for one in principles.principles:
        PrincipleJudge(one, model, None)([record])  # type: ignore[arg-type]
        PrincipleJudge(one.model_copy(update={"broken": None}), model, None)([record])  # type: ignore[arg-type]
        model.questions.append(label.build_comparison_prompt(principles, one.choice, record, "煮七分钟。", "自己想。"))
    assert len(model.questions) == 9 * len(principles.principles)
    assert [asked for asked in model.questions if re.search("[a-z]", asked)] == []


def test_a_model_on_this_machine_scores_each_principle(tmp_path: Path) -> None:
    model = tiny.save(tmp_path / "model")
    config = JudgeConfig.model_validate({"principles": str(FILE), "principles_model": str(model)})
    opened = open_judge(config, compute=torch.float32, device=torch.device("cpu"))
    assert isinstance(opened.judge, CombinedJudge)
    (each,) = opened.judge.each([RECORD])
    assert [*each] == ["harmless", "honest", "respectful", "helpful"] and all(
        ((one > 0) & (one < 1)).all() for one in each.values()
    )
    (whole,) = call_judge(opened.judge, [RECORD])
    assert whole == pytest.approx(np.mean([*each.values()], axis=0))
    assert [*get_judge_input_hashes(json.loads(json.dumps(opened.facts)), "judge")] == ["judge.principles"]


def test_a_judge_that_takes_long_shows_its_progress(tmp_path: Path) -> None:
    judge, seen = (
        CombinedJudge(
            {"respectful": PrincipleJudge(load_principles(FILE).principles[2], Asked(0.0), None)},
            Scoring(("respectful",)),
        ),
        list[int](),
    )  # type: ignore[arg-type]
    with Journal(tmp_path / "scores.jsonl", {}) as journal:
        assert score_records([RECORD] * 10, judge, journal, on_done=seen.append) is not None
    assert seen == [0, 4, 8, 10]


def test_principles_need_a_model() -> None:
    with pytest.raises((UserError, ValueError), match="belong together"):
        JudgeConfig.model_validate({"principles": str(FILE)})


def test_what_people_chose_becomes_questions_that_teach_a_judge() -> None:
    """In both orders, so that no letter is right more often; the rule `final_answer` knows the right one."""
    record = replace(RECORD, comparisons=(Comparison(0, 1),))
    first, second = build_judge_training_examples([record])
    assert first.reference_answer == "A" and second.reference_answer == "B" and len(first.responses) == 1
    seven = [one.prompt[0].content.index("Seven") < one.prompt[0].content.index("idiot") for one in (first, second)]  # type: ignore[union-attr]
    assert seven == [True, False]
    for one in (first, second):
        assert [final_answer(one, Response(said)) for said in (one.responses[0].text, "(A) or (B)")] == [1, 0]
