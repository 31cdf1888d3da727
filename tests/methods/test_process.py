"""Process and outcome reward models: steps from several formats, the loss, and scores of steps and solutions."""

from __future__ import annotations

import gzip
import json
from pathlib import Path

import numpy as np
import pytest
import torch

from preftune.cli.main import run
from preftune.data import formats
from preftune.data.packing.batch import collate
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.steps import map_offsets_to_tokens, spans_to_step_labels
from preftune.data.records import Example, Response, SpanLabel, StepLabel
from preftune.evaluation.steps import compute_step_metrics
from preftune.judges.classifier import DecoderRewardJudge
from preftune.losses.process import over_steps, step_loss
from preftune.methods import find_method
from preftune.methods.advantages import RolloutTensors, compute_ppo_advantages, token_rewards
from preftune.methods.process import TARGET_KEY
from preftune.models.open import open_reward_model
from preftune.models.policy import RewardModel
from preftune.models.scoring import Scoring
from tests import tiny

STEPS = (StepLabel("2 + 3 = 5", 1.0), StepLabel("5 * 2 = 11", -1.0), StepLabel("The answer is 11.", None))


def record(*steps: StepLabel) -> Example:
    return Example(
        "Add and double.", (Response("\n".join(step.text for step in steps), steps=steps),), id="1", where="a:1"
    )


def trees_of(example: Example, method: str = "reward_process", **settings: object) -> list:
    row = find_method(method)
    options = row.options(**settings)
    return (
        ChatTokenizer(tiny.tokenizer())
        .tokenize([example], 200, keep=lambda tokenized_record: row.loss.select_responses(tokenized_record, options))
        .tokenized
    )


def test_worked_numbers() -> None:
    """Steps .9, .8, .95 give the product .684 and the minimum .8."""
    right, own = torch.tensor([0.9, 0.8, 0.95, 1.0, 1.0]), torch.tensor([0, 0, 0, 1, 1])
    assert over_steps(right, own, 2, "product").tolist() == pytest.approx([0.684, 1.0])
    assert over_steps(right, own, 2, "min").tolist() == pytest.approx([0.8, 1.0])


def test_the_loss_is_at_the_last_token_of_each_labelled_step() -> None:
    (tokenized_record,) = trees_of(record(*STEPS))
    tokenizer = ChatTokenizer(tiny.tokenizer())
    at = np.flatnonzero(tokenized_record.loss_mask[0])
    read = [tokenizer.decode(tokenized_record.responses[0][: place + 1]).strip() for place in at]
    assert read == ["2 + 3 = 5", "2 + 3 = 5\n5 * 2 = 11"]
    assert tokenized_record.token_values[TARGET_KEY][0].tolist() == [1, 0]
    later = (*STEPS[:2], StepLabel("The answer is 11.", 1.0))
    assert len(trees_of(record(*later))[0].token_values[TARGET_KEY][0]) == 2, (
        "nothing is learned after the first mistake"
    )
    assert trees_of(record(*later), until_mistake=False)[0].token_values[TARGET_KEY][0].tolist() == [1, 0, 1]
    assert trees_of(record(*later), spans=["wrong"])[0].token_values[TARGET_KEY][0].tolist() == [1, 0, 1], (
        "marked errors are independent"
    )
    neutral = record(StepLabel("Let me see.", 0.0), StepLabel("It is 4.", 0.25))
    for setting, targets in (("right", [1, 0.25]), ("wrong", [0]), ("ignore", [0.25])):
        assert trees_of(neutral, neutral=setting)[0].token_values[TARGET_KEY][0].tolist() == targets
    assert trees_of(Example("p", (Response("x"),))) == []


def test_each_step_has_the_score_that_its_prefix_has_alone() -> None:
    """One pass over the whole solution, against one pass for each prefix."""
    torch.manual_seed(3)
    model = RewardModel(tiny.model("llama"), scoring=Scoring(steps="product"))
    (tokenized_record,) = trees_of(record(*STEPS), until_mistake=False)
    batch = collate([tokenized_record])
    together = model.token_scores(batch)
    for n, place in enumerate(np.flatnonzero(tokenized_record.loss_mask[0])):
        ids = torch.tensor([[*tokenized_record.prompt, *tokenized_record.responses[0][: place + 1]]])
        state = model.hf.model(ids).last_hidden_state[0, -1]
        torch.testing.assert_close(model.head(state)[0], together[n], rtol=1e-4, atol=1e-5)
    loss, metrics = step_loss(together, batch.token_values[TARGET_KEY], batch.token_weight)
    right = together.sigmoid()
    torch.testing.assert_close(loss, -(right[0].log() + (1 - right[1]).log()) / 2)
    assert metrics["accuracy"][1] == 2 and metrics["mistakes_found"][1] == 1


@pytest.mark.parametrize("solution", ["product", "min"])
def test_trained_saved_and_asked_for_steps(tmp_path: Path, solution: str) -> None:
    """From a file in TRL's format through `preftune train` to the scores of new solutions."""
    tiny.save(tmp_path / "model")
    rows = [
        {
            "prompt": f"Add {a} and {b}.",
            "completions": [f"{a} + {b}", f"= {a + b + a % 2}"],
            "labels": [True, a % 2 == 0],
        }
        for a in range(8)
        for b in range(3)
    ]
    (tmp_path / "steps.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    words = [
        f"model={tmp_path / 'model'}",
        f"data={tmp_path / 'steps.jsonl'}",
        f"output={tmp_path / 'run'}",
        f"method.solution={solution}",
    ]
    assert run(["train", "reward_process", *words, "epochs=1", "prompts_per_step=8", "eval_fraction=0"]) == 0
    judge = DecoderRewardJudge(str(tmp_path / "run" / "final"), compute=torch.float32, device=torch.device("cpu"))
    assert judge.per == "line"
    asked = [
        Example("Add 1 and 2.", (Response("1 + 2\n= 3"), Response("It is 3."))),
        Example("Hi", (Response("a\n\nb\nc"),)),
    ]
    steps = judge.steps(asked)
    assert [[len(one) for one in each] for each in steps] == [[2, 1], [3]]
    whole = [[getattr(np, "prod" if solution == "product" else "min")(one) for one in each] for each in steps]
    for ours, expected in zip(judge(asked), whole, strict=True):
        np.testing.assert_allclose(ours, expected, rtol=1e-5)


def test_marked_errors_become_steps() -> None:
    text = "The sky is blue. It is green, too. Buy my book!"
    response = Response(text, spans=(SpanLabel(17, 33, "wrong", 1.0), SpanLabel(35, 47, "irrelevant", 1.0)))
    labels = lambda *kinds: [step.label for step in spans_to_step_labels(response, kinds, "sentence").steps]
    assert (
        labels("wrong") == [1, -1, 1]
        and labels("irrelevant") == [1, 1, -1]
        and labels("wrong", "irrelevant") == [1, -1, -1]
    )


def test_the_tokens_that_complete_a_text() -> None:
    pieces = [" a", "b", ".", "\n", "c"]
    decode = lambda ids: "".join(pieces[i] for i in ids)
    assert map_offsets_to_tokens(range(5), decode, "ab.\nc", [1, 3, 4, 5]) == [0, 2, 2, 4]
    assert map_offsets_to_tokens(range(2), decode, "ab.\nc", [3]) == [-1], "cut off"


@pytest.mark.parametrize(
    "name",
    ["prm800k_samples.jsonl", "math_shepherd_samples.jsonl", "mr_gsm8k.jsonl", "prmbench.jsonl.gz", "stepverify.jsonl"],
)
def test_public_step_labels(shared_data: Path, name: str) -> None:
    """Every row is read, and every labelled step is found in its response."""
    from preftune.data.packing.steps import find_step_ends

    read = formats.read(str(shared_data / "prm" / name))
    assert read.examples and not read.dropped
    for example in read.examples[:100]:
        for response in example.responses:
            ends = find_step_ends(response)
            assert ends == sorted(ends) and len(ends) == len(response.steps)
            assert (response.label is False) == any(step.label == -1 for step in response.steps)


def test_prm800k_keeps_the_right_answers(shared_data: Path) -> None:
    file = shared_data / "prm/prm800k_samples.jsonl"
    answers = [json.loads(line)["question"]["ground_truth_answer"] for line in file.open()]
    assert [example.reference_answer for example in formats.read(str(file)).examples] == answers and any(answers)


def test_math_shepherd_equals_its_marks(shared_data: Path) -> None:
    rows = [json.loads(line) for line in (shared_data / "prm/math_shepherd_samples.jsonl").open()]
    for row, example in zip(
        rows, formats.read(str(shared_data / "prm/math_shepherd_samples.jsonl")).examples, strict=True
    ):
        marks = [line.rstrip()[-1] for line in row["label"].split("\n") if line.rstrip()[-1:] in ("+", "-")]
        assert [{1: "+", -1: "-"}[step.label] for step in example.responses[0].steps] == marks


def test_an_outcome_model_learns_the_outcome_at_every_token() -> None:
    example = Example("p", (Response("yes", label=True), Response("no no", label=False), Response("?")))
    (tokenized_record,) = trees_of(example, "reward_outcome")
    assert len(tokenized_record.responses) == 2 and [
        set(values) for values in tokenized_record.token_values[TARGET_KEY]
    ] == [{1.0}, {0.0}]
    assert len(tokenized_record.token_values[TARGET_KEY][1]) == len(tokenized_record.responses[1])


def test_figures_of_steps() -> None:
    """Against counting by hand: two solutions, the second with a mistake in its second step."""
    keep = lambda example: trees_of(example)[0]
    tokenized = [
        keep(record(StepLabel("a", 1.0), StepLabel("b", 1.0))),
        keep(record(StepLabel("a", 1.0), StepLabel("b", -1.0))),
    ]
    figures = {
        one.key: one.estimate.value
        for one in compute_step_metrics([np.array([2.0, -1.0]), np.array([1.0, -2.0])], tokenized, ["p", "q"])
    }
    assert figures == {
        "step_accuracy": 0.75,
        "majority_accuracy": 0.75,
        "more_than_majority": 0.0,
        "step_auc": 1.0,
        "mistakes_found": 1.0,
        "right_passed": pytest.approx(2 / 3),
        "first_mistake": 1.0,
    }


def test_an_outcome_models_scores_are_probabilities(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """So that they can weigh votes; `preftune evaluate` compares them with the labels."""
    tiny.save(tmp_path / "model")
    rows = [{"prompt": f"Add {n} and 1.", "completion": str(n + 1 + n % 2), "label": n % 2 == 0} for n in range(12)]
    (tmp_path / "answers.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    data, final = str(tmp_path / "answers.jsonl"), str(tmp_path / "run" / "final")
    words = [f"model={tmp_path / 'model'}", f"data={data}", f"output={tmp_path / 'run'}", "epochs=1"]
    assert run(["train", "reward_outcome", *words]) == 0
    assert (
        run(["score", data, "--judge", final, "--output", str(tmp_path / "scored.jsonl"), "--precision", "fp32"]) == 0
    )
    scores = [
        response.score
        for example in formats.read(str(tmp_path / "scored.jsonl")).examples
        for response in example.responses
    ]
    model = open_reward_model(final, compute=torch.float32)
    with torch.no_grad():
        raw = [
            model(collate([tokenized_record])).item()
            for tokenized_record in ChatTokenizer(tiny.tokenizer()).tokenize(formats.read(data).examples, 200).tokenized
        ]
    np.testing.assert_allclose(scores, 1 / (1 + np.exp(-np.array(raw))), rtol=1e-3)
    assert (
        run(["select", "vote", str(tmp_path / "scored.jsonl"), "--weighted", "--output", str(tmp_path / "voted.jsonl")])
        == 0
    )
    assert run(["evaluate", final, data, "--output", str(tmp_path / "figures.json")]) == 0
    figures = {one["key"]: one["value"] for one in json.loads((tmp_path / "figures.json").read_text())["figures"]}
    assert figures["outcome_accuracy"] == pytest.approx(
        np.mean([(s > 0.5) == row["label"] for s, row in zip(scores, rows, strict=True)])
    )


def rollout(places: dict[int, float], score: float = 0.0) -> RolloutTensors:
    """One response of six tokens with rewards of segments at these places."""
    dense = torch.zeros(1, 6, dtype=torch.float64)
    for place, value in places.items():
        dense[0, place] = value
    ones, values = torch.ones(1, 6), torch.tensor([[0.3, -0.1, 0.2, 0.0, 0.5, 0.1]], dtype=torch.float64)
    scores = torch.tensor([[score]], dtype=torch.float64)
    return RolloutTensors(scores, torch.ones(1, 1), ones.bool(), dense, dense != 0, torch.zeros(1, 6), values=values)


def test_rewards_of_spans_by_hand() -> None:
    """Fine-grained rewards (arXiv 2306.01693): one span over everything is one reward for everything; a span's reward counts for the tokens up to its end."""
    settings = find_method("ppo").options.model_validate({"whiten": False, "lam": 1.0})
    advantages = lambda one: compute_ppo_advantages(one, settings, 0.0)[0][0]
    torch.testing.assert_close(advantages(rollout({5: 0.7})), advantages(rollout({}, score=0.7)))
    several = rollout({1: 0.3, 3: -0.5}, score=0.3)
    assert token_rewards(several, 0.0).sum().item() == pytest.approx(0.1)
    assert advantages(several).tolist() == pytest.approx([0.1 - 0.3, 0.1 + 0.1, -0.2 - 0.2, -0.2, 0.3 - 0.5, 0.3 - 0.1])
    moved = advantages(rollout({1: 0.3, 2: -0.5}, score=0.3)) - advantages(several)
    assert moved.tolist() == pytest.approx([0, 0, 0, 0.5, 0, 0])


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("reward_process", "data=sample:hh_pairs"), "no response has labelled steps. Give `steps` with a `label`"),
        (("reward_outcome", "data=sample:hh_pairs"), "it is not known whether a response is right. Give a `label`"),
        (
            ("reward_process", "data=sample:hh_pairs", "method.spans=[wrong]"),
            "no response has a span of the kind `wrong`",
        ),
    ],
)
def test_records_without_steps_or_spans_are_refused_in_one_line(
    words: tuple[str, ...], said: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    tiny.save(tmp_path / "model")
    assert run(["train", *words, f"model={tmp_path / 'model'}", f"output={tmp_path / 'run'}"]) == 2
    error = capsys.readouterr().err.strip().splitlines()[-1]
    assert said in error and not (tmp_path / "run" / "final").exists()


@pytest.mark.parametrize(
    "settings",
    [
        ("reward_process", "method.spans=[irrelevant,redundant]", "method.per=clause"),
        ("reward_process", "method.spans=[wrong-grounding,unverifiable]", "method.per=sentence"),
        ("reward",),
    ],
)
def test_the_published_fine_grained_feedback_trains_its_three_reward_models(
    settings: tuple[str, ...], shared_data: Path, tmp_path: Path
) -> None:
    """FineGrainedRLHF's file as it is published: relevance by clause, facts by sentence, and preferences over whole answers."""
    tiny.save(tmp_path / "model")
    with gzip.open(shared_data / "finegrained_rlhf" / "dev_feedback.jsonl.gz", "rt") as file:
        rows = file.readlines()[:24]
    short = [{**row, "passages": []} for row in map(json.loads, rows)]  # the tiny tokenizer would cut the answers off
    (tmp_path / "feedback.jsonl").write_text("".join(json.dumps(row) + "\n" for row in short))
    words = [
        f"model={tmp_path / 'model'}",
        f"data={tmp_path / 'feedback.jsonl'}",
        f"output={tmp_path / 'run'}",
        "prompts_per_step=8",
    ]
    assert (
        run(["train", *settings, *words, "max_steps=2", "max_length=2048", "lr=1e-3", "tokens_per_microbatch=16384"])
        == 0
    )
    losses = [json.loads(line)["loss"] for line in (tmp_path / "run" / "metrics.jsonl").read_text().splitlines()]
    assert all(np.isfinite(losses))
