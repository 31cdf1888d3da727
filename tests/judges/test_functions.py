"""Reward functions that were written for TRL score as they do there: the examples of its documentation, its own, and TRL's own code."""

from __future__ import annotations

import asyncio
import json
import math
import re
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from preftune.config.judge import JudgeConfig
from preftune.data import formats
from preftune.data.records import Example, Message, Response
from preftune.errors import UserError
from preftune.judges import functions, rules
from preftune.judges.judge import call_judge, open_judge, score_records
from preftune.runs import custom_code
from preftune.sampling.journal import Journal

pytest.importorskip("trl", reason="needs TRL, a development dependency")
from trl import GRPOTrainer
from trl.rewards import get_repetition_penalty_reward, get_soft_overlong_punishment, think_format_reward

CPU: dict[str, Any] = {"compute": torch.float32, "device": torch.device("cpu")}
ROWS = [
    {"prompt": "What is 2+2?", "task": "math", "ground_truth": "4"},
    {"prompt": "Write a sum.", "task": "code", "ground_truth": None},
    {"prompt": "What is 3*4?", "task": "math", "ground_truth": "12"},
]
TEXTS = [("\\boxed{4}", "It is 5"), ("def f(a, b): ...", "no"), ("<think>\na\n</think>\n\\boxed{12}", "\\boxed{11}")]
IDS = {text: tuple(range(len(text.split()) + 2)) for pair in TEXTS for text in pair}


# The examples of TRL's documentation of GRPO ("Using a custom reward function"), with a test where it only names one.


def longer_in_tokens(completion_ids, **kwargs):
    return [float(len(ids)) for ids in completion_ids]


def longer(completions, **kwargs):
    return [float(len(completion)) for completion in completions]


def correct(completions, ground_truth, **kwargs):
    matches = [re.search(r"\\boxed\{(.*?)\}", completion) for completion in completions]
    contents = [match.group(1) if match else "" for match in matches]
    return [1.0 if c == gt else 0.0 for c, gt in zip(contents, ground_truth)]


def math_only(prompts, completions, task, **kwargs):
    return [(1.0 if "4" in c else -1.0) if t == "math" else None for p, c, t in zip(prompts, completions, task)]


def code_only(prompts, completions, task, **kwargs):
    return [(1.0 if "def" in c else -1.0) if t == "code" else None for p, c, t in zip(prompts, completions, task)]


async def slow(prompts, completions, **kwargs):
    await asyncio.sleep(0.001)
    return [1.0 if completion else 0.0 for completion in completions]


def in_turns(completions, **kwargs):
    return [len(completion[0]["content"]) for completion in completions]


@pytest.fixture(scope="module")
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    """The event loop that TRL's trainer has in a thread."""
    running = asyncio.new_event_loop()
    threading.Thread(target=running.run_forever, daemon=True).start()
    yield running
    running.call_soon_threadsafe(running.stop)


def by_trl(
    rows: list[dict[str, Any]], wanted: list[Callable[..., Any]], weights: list[float], loop: asyncio.AbstractEventLoop
) -> list[float]:
    """What TRL's own trainer makes of the same responses: the weighted sum, NaN where no function gave a number."""
    texts = [text for pair in TEXTS for text in pair]
    inputs = [row for row in rows for _ in range(2)]
    chat = not isinstance(rows[0]["prompt"], str)
    trainer = SimpleNamespace(
        accelerator=SimpleNamespace(device="cpu", is_main_process=True), args=SimpleNamespace(report_to=[]), async_loop=loop,
        reward_funcs=wanted, reward_processing_classes=[None] * len(wanted), reward_func_names=["f"] * len(wanted), environments=None,
        state=SimpleNamespace(global_step=0), _log_completion_extra=lambda *a: None, _log_metric=lambda *a: None,
    )  # fmt: skip
    completions = [[{"role": "assistant", "content": text}] if chat else text for text in texts]
    rewards = GRPOTrainer._calculate_rewards(
        trainer, inputs, [row["prompt"] for row in inputs], completions, [IDS[t] for t in texts]
    )
    summed = (rewards * torch.tensor(weights)).nansum(dim=1)
    summed[rewards.isnan().all(dim=1)] = math.nan
    return summed.tolist()


def ours(
    folder: Path, rows: list[dict[str, Any]], wanted: list[Callable[..., Any]], weights: list[float]
) -> list[float]:
    """The judge's scores for the same prompts, read from a file as a run reads them."""
    (folder / "prompts.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    prompts = formats.read_prompts(folder / "prompts.jsonl").examples
    responses = [tuple(Response(text, meta={functions.TOKEN_IDS: IDS[text]}) for text in pair) for pair in TEXTS]
    records = [replace(prompt, responses=own) for prompt, own in zip(prompts, responses, strict=True)]
    words: list[str] = []
    for function in wanted:
        words.append(custom_code.register_object(function, words))
    parts = {
        "parts": {f"p{n}": word for n, word in enumerate(words)},
        "weights": {f"p{n}": weight for n, weight in enumerate(weights)},
    }
    judge = open_judge(JudgeConfig.model_validate(parts if len(words) > 1 else {"use": words[0]}), **CPU).judge
    return [score for scores in call_judge(judge, records) for score in scores.tolist()]


CHAT = [{**row, "prompt": [{"role": "user", "content": row["prompt"]}]} for row in ROWS]
CASES: dict[str, tuple[list[Any], list[Callable[..., Any]], list[float]]] = {
    "token ids": (ROWS, [longer_in_tokens], [1.0]),
    "texts": (ROWS, [longer], [1.0]),
    "a column": (ROWS, [correct], [1.0]),
    "tasks": (ROWS, [math_only, code_only], [1.0, 1.0]),
    "none for some": (ROWS, [math_only], [1.0]),
    "weights": (ROWS, [longer, slow, correct], [0.5, 2.0, -3.0]),
    "async": (ROWS, [slow], [1.0]),
    "chats": (CHAT, [in_turns, think_format_reward], [0.1, 1.0]),
    "TRL's own": (ROWS, [get_soft_overlong_punishment(6, 4), get_repetition_penalty_reward(2)], [1.0, 1.0]),
}


@pytest.mark.parametrize("case", CASES)
def test_scores_are_those_of_trl(case: str, tmp_path: Path, loop: asyncio.AbstractEventLoop) -> None:
    rows, wanted, weights = CASES[case]
    expected = by_trl(rows, wanted, weights, loop)
    assert ours(tmp_path, rows, wanted, weights) == pytest.approx(expected, nan_ok=True)
    assert len(set(map(str, expected))) > 1 or case == "async"


def test_a_worked_answer_beside_a_plain_prompt_is_a_column(tmp_path: Path) -> None:
    """`prompt` and `answer` are what most TRL data for GRPO has: the prompt stays text, and the function gets the whole answer."""
    answers = {"2+2?": "two and two\n#### 4", "3?": "#### 3", "5?": "5"}
    rows = [{"prompt": prompt, "answer": answer} for prompt, answer in answers.items()]
    seen: dict[str, Any] = {}

    def look(prompts, completions, answer, **kwargs):
        seen.update(prompts=prompts, answer=answer, reference_answer=kwargs["reference_answer"])
        return [0.0] * len(prompts)

    ours(tmp_path, rows, [look], [1.0])
    assert dict(zip(seen["prompts"], seen["answer"], strict=True)) == answers
    assert seen["reference_answer"][::2] == ["4", "3", "5"]


def test_a_function_in_a_file_is_named_on_the_command_line(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(
        "def f(completions, least=0, **kwargs):\n    return [float(len(c) > least) for c in completions]\n"
    )
    (tmp_path / "old.py").write_text("def f(example, response):\n    return len(response.text)\n")
    one = [Example("q", (Response("abc"), Response("a")))]
    assert rules.bind_rule(f"{tmp_path}/own.py:f", {"least": 2}).judge(one) == [[1, 0]]
    assert rules.bind_rule(f"{tmp_path}/old.py:f", {}).judge(one) == [[3, 1]]


def needs(completions, gold, **kwargs):
    return [0.0]


@pytest.mark.parametrize(
    ("function", "options", "says"),
    [
        (needs, {}, "asks for 'gold', and the data has no such column. There are prompts, completions, .*task"),
        (lambda prompts: [1.0], {}, "returned 1 rewards for 2 completions"),
        (lambda prompts: 1.0, {}, "f:1: the reward function .* fails: TypeError"),
        (lambda prompts: ["good", None], {}, "fails: ValueError"),
        (lambda completion_ids: [0, 0], {}, "known only in reinforcement learning"),
        (lambda prompts: [0, 0], {"odd": 1}, "no parameter 'odd'"),
    ],
)
def test_what_is_wrong_is_one_line(function: Callable[..., Any], options: dict[str, Any], says: str) -> None:
    record = Example("q", (Response("a"), Response("b")), where="f:1", meta={"task": "x"})
    with pytest.raises(UserError, match=says) as error:
        rules.bind_rule(custom_code.register_object(function), options).judge([record])
    assert "\n" not in str(error.value)


def typed(source: str) -> Any:
    """What the source gives in a plain interpreter, which keeps no text of it."""
    return eval(source)


def test_the_same_function_typed_again_has_the_same_hash_and_another_one_has_not() -> None:
    def made(bonus: float) -> Callable[..., Any]:
        return lambda completions: [bonus] * len(completions)

    code = lambda function: custom_code.hash_custom_code(function, custom_code.register_object(function))
    assert code(made(1)) == code(made(1)) != code(made(2))
    assert code(partial(longer, extra=1)) == code(partial(longer, extra=1)) != code(partial(longer, extra=2))
    assert (
        code(get_repetition_penalty_reward(2))
        == code(get_repetition_penalty_reward(2))
        != code(get_repetition_penalty_reward(3))
    )
    assert (
        code(typed("lambda completions: [1]"))
        == code(typed("lambda completions: [1]"))
        != code(typed("lambda completions: [2]"))
    )
    assert custom_code.register_object(longer, ["python:longer"]) == "python:longer1"
    with pytest.raises(UserError, match="only that program has it"):
        rules.bind_rule("python:gone", {})


def of_a_release(
    completions: list[str], note: str = "a text that is longer than eighty columns, where pprint breaks lines, for it"
) -> None:
    """A function as people give it."""


def test_given_code_has_the_hash_that_earlier_releases_recorded() -> None:
    class Scored:
        def __call__(self, completions: list[str]) -> None: ...

    code = lambda function: custom_code.hash_custom_code(function, custom_code.register_object(function))
    recorded = ["eba3c441f5b8752b", "1749a2018755beb5", "2106a841e11e92c0"]
    assert [code(of_a_release), code(partial(of_a_release, note="b")), code(Scored())] == recorded


def test_a_set_has_one_hash_in_whatever_order_it_is() -> None:
    one, other = {0, 8}, {8, 0}
    assert repr(one) != repr(other)
    code = lambda words: custom_code.hash_custom_code(
        partial(longer, extra=[words]), custom_code.register_object(longer)
    )
    assert code(one) == code(other) != code({0, 9})


def test_other_methods_of_a_callable_object_are_other_code() -> None:
    class Scored:
        def __call__(self, completions: list[str]) -> list[float]:
            return self.score(completions)

        def score(self, completions: list[str]) -> list[float]:
            return [1.0] * len(completions)

    class Other(Scored):
        def score(self, completions: list[str]) -> list[float]:
            return [2.0] * len(completions)

    assert (
        len(
            {
                custom_code.hash_custom_code(one, custom_code.register_object(one))
                for one in (Scored(), Other(), Other())
            }
        )
        == 2
    )


def test_a_column_may_be_empty_in_all_records_of_a_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The judge gets some records at a time, and a function needs the column's name each time."""
    monkeypatch.setattr("preftune.judges.judge.SCORING_CHUNK_SIZE", 1)
    records = [
        Example(text, (Response("\\boxed{4}"),), meta=meta)
        for text, meta in (("Why?", {}), ("2+2?", {"ground_truth": "4"}))
    ]
    judge = open_judge(JudgeConfig(use=custom_code.register_object(correct, [])), **CPU).judge
    with Journal(tmp_path / "journal", {}) as journal:
        scored = score_records(records, judge, journal)
    assert scored is not None and [example.responses[0].score for example in scored] == [0.0, 1.0]


def test_a_function_for_texts_that_gets_a_conversation_is_told_so() -> None:
    judge = functions.TrlRewardFunction(lambda completions: [len(one.split()) for one in completions], "short", {})
    talk = Example((Message("user", "Hi"),), (Response("Hello there"),))
    with pytest.raises(UserError) as error:
        judge([talk])
    assert "list of messages" in str(error.value.fix)
    assert judge([Example("Hi", (Response("Hello there"),))]) == [[2.0]]
