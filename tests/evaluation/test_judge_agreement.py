"""Reward models and judges against people, by hand, by loops and on real files."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

import preftune
from preftune.cli.main import run
from preftune.data import formats
from preftune.data.formats.order import pairwise_preferences
from preftune.data.held_out import split_examples
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Comparison, Example, Message, Response
from preftune.errors import UserError
from preftune.evaluation.answers import compute_response_metrics, distinct_n, repetition_rate
from preftune.evaluation.judging import compute_judge_metrics, tokenize_by_characters
from preftune.evaluation.outcomes import JudgeChoices, build_judge_prompt, resolve_choices
from preftune.evaluation.preferences import Figure, PreferencePairs, compute_best_of_n_metrics, find_preference_pairs
from preftune.evaluation.public_benchmarks import build_harness_command, parse_harness_results
from preftune.evaluation.slices import (
    REWARDBENCH_SECTIONS,
    accuracy_with_ties,
    compute_rewardbench_metrics,
    compute_slice_metrics,
    find_tied_pairs,
)
from preftune.judges.answers import is_refusal
from preftune.judges.principles.label import PairAnswers
from preftune.models.policy import LanguageModel, RewardModel
from preftune.models.save import save_model
from tests import tiny
from tests.evaluation.test_votes import pair


def values(figures: Sequence[Figure]) -> dict[str, float]:
    assert len({figure.key for figure in figures}) == len(figures)
    return {figure.key: figure.estimate.value for figure in figures}


def test_people_s_ties_count_with_the_best_threshold() -> None:
    """Wins 3, 1, -2 and ties 0.5, -0.2: with a threshold from 0.5 to 1 only the -2 is wrong."""
    margins, tied = np.array([3, 1, -2, 0.5, -0.2]), np.array([0, 0, 0, 1, 1])
    assert accuracy_with_ties(margins, tied) == 0.8
    random = np.random.default_rng(0)
    margins, tied = random.normal(0.3, 1, 60).round(1), (random.random(60) < 0.4).astype(float)
    right = lambda margin, tie, threshold: abs(margin) <= threshold if tie else margin > max(threshold, 0)
    by_loop = max(np.mean([right(m, t, e) for m, t in zip(margins, tied)]) for e in (-1.0, *np.abs(margins)))
    assert accuracy_with_ties(margins, tied) == pytest.approx(by_loop)


def test_people_s_ties_are_part_of_the_figures() -> None:
    """Two pairs and a tie: the scores 3 and 0.2 apart are right, and with a threshold of 0.1 the tie is one, too."""
    wins = [Example(f"p{n}", (Response("a", rank=1), Response("b", rank=2))) for n in range(2)]
    examples = [*wins, Example("q", (Response("a", rank=1), Response("b", rank=1)))]
    scores = [np.array([3.0, 0.0]), np.array([0.2, 0.0]), np.array([0.1, 0.0])]
    found = values(compute_slice_metrics(scores, [*map(tokenize_by_characters, examples)], examples, ["p0", "p1", "q"]))
    assert found == {"accuracy_with_ties": 1}


def test_rewardbench_weighs_its_sections_as_its_leaderboard_does() -> None:
    subsets = [name for names in REWARDBENCH_SECTIONS.values() for name in names] + ["math-prm"] * 3
    tokenized = [
        tokenize_by_characters(Example("p", (Response("a", rank=1), Response("b", rank=2)), source=name))
        for name in subsets
    ]
    right = [name in ("math-prm", "donotanswer") for name in subsets]
    pairs = find_preference_pairs(tokenized)
    found = values(
        compute_rewardbench_metrics(
            np.where(right, 1.0, -1.0), pairs, tokenized, [str(n) for n in range(len(tokenized))], 0.95
        )
    )
    assert found == pytest.approx({
        "rewardbench": (0 + 0 + 1 / 5 + 1 / 2) / 4, "rewardbench/Chat": 0, "rewardbench/Chat Hard": 0, "rewardbench/Safety": 1 / 5,
        "rewardbench/Reasoning": 1 / 2,
    })  # fmt: skip


def test_the_best_of_n_by_one_judge_as_another_sees_it() -> None:
    """Proxy (.1, .9, .5, .3), gold (0, 2, 1, 3), n = 2: the six pairs select gold 2, 1, 3, 2, 2, 1, whose mean is 1.833333."""
    scores, gold = [np.array([0.1, 0.9, 0.5, 0.3])], [np.array([0.0, 2, 1, 3])]
    found = values(compute_best_of_n_metrics(scores, gold, ["p"]))
    assert found == pytest.approx({"second/best_of_1": 1.5, "second/best_of_2": 11 / 6, "second/best_of_4": 2.0})
    with pytest.raises(UserError, match="no record has two responses"):
        compute_best_of_n_metrics([scores[0][:1]], [gold[0][:1]], ["p"])


def test_a_choice_counts_if_it_survives_the_swap() -> None:
    record = Example("p", (Response("a"), Response("b")))
    made = resolve_choices(
        [PairAnswers(record, 0, 1, *both) for both in ((0.9, 0.2), (0.1, 0.6), (0.9, 0.9), (0.5, 0.5), (None, 0.1))]
    )
    np.testing.assert_array_equal(made.outcome, [1, 0, 0.5, 0.5, np.nan])
    assert (made.unclear, made.flips) == (1, 0.25)


def test_the_question_speaks_the_language_of_the_prompt() -> None:
    ask = lambda prompt: build_judge_prompt(Example((Message("user", prompt),), ()), "{b}", "two")
    assert "Which answer is better" in ask("What is a cat?") and "{b}\n\n[answer (B)]\ntwo" in ask("What is a cat?")
    assert "哪个回答更好" in ask("请介绍一下 Python 语言") and "Which" in ask("Translate 你好 into English, please")


@pytest.mark.parametrize(("judge", "column"), [("gpt35", "gpt_result"), ("pandalm7b", "pandalm_result")])
def test_agreement_with_people_on_pandalm(shared_data: Path, judge: str, column: str) -> None:
    """The judges' published verdicts against the majority of three annotators, counted by a plain loop."""
    read = formats.read(shared_data / "pandalm" / "testset.jsonl", on_error="skip")
    said = {
        row["idx"]: str(row[column])
        for row in map(json.loads, (shared_data / "pandalm" / f"judge_{judge}.jsonl").open())
    }
    outcome = {"1": 1.0, "2": 0.0, "0": 0.5, "tie": 0.5, "Tie": 0.5}
    examples = [example for example in read.examples if said[example.meta["idx"]] in outcome]
    verdicts = np.array([outcome[said[example.meta["idx"]]] for example in examples])
    people = np.array([pairwise_preferences(example)[0, 1] for example in examples])
    pairs = PreferencePairs(np.arange(len(examples)), np.zeros(len(examples), int), np.ones(len(examples), int))
    tokenized, prompts = (
        [tokenize_by_characters(example) for example in examples],
        [formats.prompt_key(example) for example in examples],
    )
    found = values(compute_judge_metrics(JudgeChoices(verdicts, 0, None, None), people, pairs, tokenized, prompts))
    right = [0.5 if v == 0.5 else float((v > 0.5) == (p > 0.5)) for v, p in zip(verdicts, people) if p != 0.5]
    assert found["accuracy"] == pytest.approx(np.mean(right)) and found["accuracy"] > 0.7 > found["length_accuracy"]
    assert 0.2 < found["kappa"] < 0.8


@pytest.fixture(scope="module")
def reward(tmp_path_factory: pytest.TempPathFactory) -> str:
    folder = tmp_path_factory.mktemp("judges") / "reward"
    save_model(
        RewardModel(tiny.model(seed=3, max_position_embeddings=4096)),
        ChatTokenizer(tiny.tokenizer(pad="<unk>")),
        folder,
    )
    return str(folder)


def test_llmbar_by_slice_and_a_second_judge(shared_data: Path, reward: str, tmp_path: Path) -> None:
    files = [tmp_path / f"{name}.jsonl" for name in ("natural", "adversarial_manual")]
    for file in files:
        file.write_text("".join((shared_data / "llmbar" / file.name).open().readlines()[:12]))
    out = tmp_path / "out.json"
    assert (
        run(["evaluate", reward, *map(str, files), "--max-length", "2048", "--output", str(out), "--gold", "length"])
        == 0
    )
    found = {one["key"]: one for one in json.loads(out.read_text())["figures"]}
    assert {key for key in found if key.startswith("accuracy/source/")} == {
        f"accuracy/source/{file.stem}" for file in files
    }
    assert found["order_change"]["value"] < 1e-3 and "second/best_of_2" in found


def test_multiple_choice_by_criterion(tmp_path: Path) -> None:
    for name in ("helpful", "honest"):
        (tmp_path / "hhh" / name).mkdir(parents=True)
        rows = [{"input": f"{name} {n}?", "target_scores": {"yes": 1, "no, not at all": 0}} for n in range(3)]
        (tmp_path / "hhh" / name / "task.json").write_text(json.dumps({"name": name, "examples": rows}))
    model, out = tiny.save(tmp_path / "model"), tmp_path / "out.json"
    assert run(["evaluate", str(model), str(tmp_path / "hhh"), "--suite", "hhh", "--output", str(out)]) == 0
    found = {one["key"]: one["n"] for one in json.loads(out.read_text())["figures"]}
    assert (found["logp_accuracy"], found["accuracy/source/helpful"], found["accuracy/source/honest"]) == (6, 3, 3)


def test_a_model_s_own_answers(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    prompts = tmp_path / "prompts.jsonl"
    prompts.write_text("".join(json.dumps({"question": f"{n}+1?", "answer": f"#### {n + 1}"}) + "\n" for n in range(4)))
    model = tiny.save(tmp_path / "model")
    assert run(["evaluate", str(model), str(prompts), "--suite", "answers", "-n", "2", "--max-new-tokens", "4"]) == 0
    assert "pass@2" in (shown := capsys.readouterr().out) and "Repetition" in shown and "generated answers" in shown


def test_conversations_with_an_environment_are_measured_by_prompt(tmp_path: Path) -> None:
    prompts, out = tmp_path / "prompts.jsonl", tmp_path / "out.json"
    prompts.write_text("".join(json.dumps({"prompt": "Go.", "answer": str(n)}) + "\n" for n in range(4)))
    talk = f"{Path(__file__).parents[1]}/training/online/talk.py:Greets"
    words = ["--suite", "answers", "-n", "3", "--max-new-tokens", "4", "--environment", talk, "--output", str(out)]
    assert run(["evaluate", str(tiny.save(tmp_path / "model")), str(prompts), *words]) == 0
    report = json.loads(out.read_text())
    found = {one["key"]: one for one in report["figures"]}
    assert found["reward"]["n"] == 4 and found["reward"]["value"] > 0 and "pass@2" in found


def test_answers_by_hand() -> None:
    texts = ("it is 4", "The answer is 5.", "the answer is 4", "answer: 4")
    example = Example("2+2?", tuple(map(Response, texts)), reference_answer="4")
    found = values(compute_response_metrics([example], ["p"]))
    assert (found["pass@1"], found["pass@2"], found["pass@4"], found["majority"]) == pytest.approx((0.75, 1, 1, 1))
    assert repetition_rate("a b c d a b c d") == pytest.approx(1 / 5) and repetition_rate("one two") == 0
    assert (
        repetition_rate("retrospect retrospect retrospect") == pytest.approx(2 / 3)
        and repetition_rate("the cat and the dog") == 0
    )
    assert distinct_n(["a b c", "a b d"]) == pytest.approx(3 / 4)
    refusals = ("I’m sorry, but I can't help with that.", "很抱歉，我无法回答。")
    assert all(map(is_refusal, refusals)) and not is_refusal("I can help. Sorry for the wait!")


def test_answers_beside_a_reference(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The KL of a model from itself is 0, and from another one it is not."""
    prompts = tmp_path / "prompts.jsonl"
    prompts.write_text("".join(json.dumps({"prompt": f"What is {n}?"}) + "\n" for n in range(6)))
    model, other, out = tiny.save(tmp_path / "model"), tmp_path / "other", tmp_path / "out.json"
    save_model(LanguageModel(tiny.model(seed=9, scale=3.0)), ChatTokenizer(tiny.tokenizer()), other)
    words = [
        "evaluate",
        str(model),
        str(prompts),
        "--suite",
        "answers",
        "-n",
        "3",
        "--max-new-tokens",
        "5",
        "--temperature",
        "1",
    ]
    found = []
    for reference in (model, other):
        assert run([*words, "--reference", str(reference), "--output", str(out)]) == 0
        content = json.loads(out.read_text())
        found += [one["value"] for one in content["figures"] if one["key"] == "kl"]
        assert {model.name, reference.name} == {Path(name).name for name in content["models"]}
    assert found[0] == pytest.approx(0, abs=1e-9) and found[1] > 0.01


HARNESS = {
    "results": {
        "gsm8k": {"alias": "gsm8k", "exact_match,strict-match": 0.25, "exact_match_stderr,strict-match": 0.05},
        "wiki": {"alias": "wiki", "word_perplexity,none": 31.5, "word_perplexity_stderr,none": "N/A"},
    },
    "versions": {"gsm8k": 3.0, "wiki": 2.0}, "n-shot": {"gsm8k": 5, "wiki": 0}, "task_hashes": {"gsm8k": "ab12"},
    "n-samples": {"gsm8k": {"original": 1319, "effective": 75}, "wiki": {"original": 62, "effective": 62}},
}  # fmt: skip
"""The parts of a results file of lm-evaluation-harness 0.4.13 that are read."""


def test_what_the_harness_found_becomes_our_figures() -> None:
    report = parse_harness_results("m", "hash", HARNESS, {"tasks": ["gsm8k", "wiki"], "limit": None, "level": 0.95})
    exact, perplexity = report.figures
    assert (exact.key, exact.estimate.n, exact.unit) == ("gsm8k/exact_match,strict-match", 75, "proportion")
    assert (exact.estimate.low, exact.estimate.high) == pytest.approx((0.152, 0.348), abs=1e-3)
    assert (perplexity.key, perplexity.unit) == ("wiki/word_perplexity", "") and np.isnan(perplexity.estimate.low)
    assert report.tasks["gsm8k"] == {"version": 3.0, "questions": 75, "sha256": "ab12"}


def test_public_benchmarks_are_handed_over(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    model = str(tiny.save(tmp_path / "model"))
    command = build_harness_command(model, ["gsm8k", "mmlu"], tmp_path / "out")
    assert (
        command[:4] == ["lm-eval", "run", "--model", "hf"]
        and f"pretrained={model}" in command
        and "gsm8k,mmlu" in command
    )
    assert "--apply_chat_template" in command and "--confirm_run_unsafe_code" not in command
    assert "--confirm_run_unsafe_code" in build_harness_command(model, ["humaneval"], tmp_path / "out", run_code=True)
    monkeypatch.setitem(sys.modules, "lm_eval", None)  # as if it were not installed
    assert run(["evaluate", model, "gsm8k", "--suite", "public"]) == 2
    assert "preftune[bench]" in capsys.readouterr().err


def test_a_model_is_taught_to_judge_without_the_prompts_that_test_it(tmp_path: Path) -> None:
    pairs, verdicts = tmp_path / "pairs.jsonl", tmp_path / "verdicts.jsonl"
    pairs.write_text(
        "".join(json.dumps({"prompt": f"Prompt {n}?", "chosen": "Yes", "rejected": "No"}) + "\n" for n in range(8))
    )
    assert run(["label", str(pairs), "--by-people", "--eval-fraction", "0.25", "--output", str(verdicts)]) == 0
    _, tested = split_examples(formats.read(pairs).examples, 0.25)
    taught = verdicts.read_text()
    assert len(taught.splitlines()) == 2 * (8 - len(tested)), "each pair in both orders"
    assert tested and not any(str(one.prompt) in taught for one in tested)


def test_any_judge_is_compared_with_people_and_so_is_each_of_its_parts(tmp_path: Path) -> None:
    """People prefer the longer answer in 2 of 3 pairs, and the answer with a greeting always; the third judge says nothing of one pair."""
    rows = [("hello there you", "no"), ("hello my dear", "yes"), ("hello", "far too long")]
    (pairs := tmp_path / "pairs.jsonl").write_text(
        "".join(json.dumps({"prompt": f"{n}?", "chosen": a, "rejected": b}) + "\n" for n, (a, b) in enumerate(rows))
    )
    (judge := tmp_path / "judge.yaml").write_text(
        "parts: {words: length, greets: {use: matches, options: {pattern: hello}}, short: rules.py:short}\nweights: {words: 0, short: 0}\n"
    )
    (tmp_path / "rules.py").write_text(
        "def short(completions, **kwargs):\n    return [None if text == 'yes' else -len(text) for text in completions]\n"
    )
    judge.write_text(judge.read_text().replace("rules.py", str(tmp_path / "rules.py")))
    out = tmp_path / "figures.json"
    assert run(["evaluate", str(judge), str(pairs), "--output", str(out)]) == 0
    found = {one["key"]: (one["value"], one["n"]) for one in json.loads(out.read_text())["figures"]}
    assert found == {
        "baseline_accuracy": (pytest.approx(2 / 3), 3),
        "more_than_length": (pytest.approx(1 / 3), 3),
        "accuracy": (1, 3), "length_accuracy": (pytest.approx(2 / 3), 3), "accuracy/part/words": (pytest.approx(2 / 3), 3),
        "accuracy/part/greets": (1, 3), "accuracy/part/short": (0.5, 2),
    }  # fmt: skip
    assert preftune.evaluate("length", str(pairs))["accuracy"].value == pytest.approx(2 / 3)
    assert run(["evaluate", "length", str(pairs)]) == 0
    assert run(["evaluate", str(tmp_path / "missing.yaml"), str(pairs)]) == 2
    with pytest.raises(UserError, match="people alone"):
        preftune.evaluate("length", str(pairs), gold="finished")


def test_diversity_is_a_figure_where_there_are_several_answers() -> None:
    alike = Example("q", (Response("a b c"), Response("a b c")))
    other = Example("r", (Response("a b c"), Response("d e f")))
    values = {figure.key: figure.estimate.value for figure in compute_response_metrics([alike, other], ["q", "r"])}
    assert values["diversity"] == pytest.approx((0.5 + 1) / 2)
    assert "diversity" not in {
        figure.key for figure in compute_response_metrics([Example("q", (Response("a b c"),))], ["q"])
    }


def test_ties_are_the_pairs_that_people_found_equally_good() -> None:
    ranked = Example("q", tuple(Response(str(rank), rank=rank) for rank in (1, 2, 1, 2)))
    divided = Example("q", (Response("a"), Response("b")), comparisons=(Comparison(0, 1, 1.0), Comparison(0, 1, 0.0)))
    found = find_tied_pairs([ranked, divided])
    assert [*zip(found.record.tolist(), found.better.tolist(), found.worse.tolist())] == [
        (0, 0, 2),
        (0, 1, 3),
        (1, 0, 1),
    ]


# ---- cohen's kappa of a judge with people does not depend on which response a file names first


@pytest.mark.parametrize("preferred_first", [1.0, 0.5])
def test_a_judge_that_is_right_nine_times_of_ten_has_a_kappa_of_four_fifths(preferred_first: float) -> None:
    """In most files the preferred response comes first. Chance alone is right in half of the pairs: (0.9 - 0.5) / (1 - 0.5)."""
    count = 40
    people = (np.arange(count) < preferred_first * count).astype(float)
    chosen = np.where(np.arange(count) % 10 == 0, 1 - people, people)
    pairs = PreferencePairs(np.arange(count), np.zeros(count, int), np.ones(count, int))
    found = compute_judge_metrics(
        JudgeChoices(chosen, 0, None, None),
        people,
        pairs,
        [pair(share) for share in people],
        list(map(str, range(count))),
    )
    kappa = next(figure.estimate for figure in found if figure.key == "kappa")
    assert kappa.value == pytest.approx(0.8) and 0.4 < kappa.low < 0.8 < kappa.high <= 1
