"""What a run trains on and evaluates on: several data sets with weights, and held-out records, which every command knows again."""

from __future__ import annotations

import base64
import json
import random
import shutil
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

import preftune
from preftune.cli.main import run
from preftune.config.run import RunConfig
from preftune.data import formats
from preftune.data.formats.identity import prompt_key
from preftune.data.held_out import (
    TrainingPrompts,
    compute_mixture_counts,
    describe_contamination,
    describe_leaks,
    find_unseen_records,
    fingerprint_split,
    is_held_out,
    read_splits,
    read_trained_on,
    select_evaluation_records,
    split_examples,
)
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.feedback.methods import split_held_out as split_of_app
from preftune.methods import find_method
from preftune.runs.manifest import read_manifest
from tests import tiny


def write(path: Path, count: int) -> str:
    rows = [{"prompt": f"{path.stem} {n}", "completion": "yes"} for n in range(count)]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    return str(path)


def config(**settings: object) -> RunConfig:
    return find_method("sft").config.model_validate({"model": "m", "output": "o", **settings})


@pytest.mark.parametrize(
    ("sizes", "weights", "limit", "counts"),
    [
        ((1000, 100), (0.8, 0.2), None, [400, 100]),  # the shorter file is used up: 100 / 0.2 = 500 records
        ((1000, 100), (4, 1), None, [400, 100]),
        ((1000, 100), (0.8, 0.2), 50, [40, 10]),
        ((30, 30, 30), (1, 1, 1), None, [30, 30, 30]),
        ((7, 100), (0.7, 0.3), None, [7, 3]),
    ],
)
def test_shares_by_hand(
    sizes: tuple[int, ...], weights: tuple[float, ...], limit: int | None, counts: list[int]
) -> None:
    assert compute_mixture_counts(sizes, weights, limit) == counts


def test_weights_mix_files_and_one_line_says_how_many_records_of_each(tmp_path: Path) -> None:
    a, b = write(tmp_path / "a.jsonl", 100), write(tmp_path / "b.jsonl", 10)
    mixed = config(data={"path": [a, b], "weights": [0.8, 0.2]})
    splits = read_splits(mixed)
    used = [example.where for example in splits.train.examples]
    assert Counter(where.rpartition(":")[0] for where in used) == {a: 40, b: 10} and len(set(used)) == 50
    assert used[39] == f"{a}:98", "the records are spread over the file"
    assert splits.notices == [
        "Columns: prompt, completion",
        f"Records by data.weights: 40 of 100 from {a}, 10 of 10 from {b}.",
    ]
    assert read_splits(mixed) == splits and set(splits.hashes) == {a, b}
    with pytest.raises(UserError, match="too few records for its weight"):
        read_splits(config(data={"path": [a, b], "weights": [0.99, 0.01], "limit": 5}))


def test_prompts_are_held_out_before_files_are_mixed(tmp_path: Path) -> None:
    a, b = write(tmp_path / "a.jsonl", 100), write(tmp_path / "b.jsonl", 20)
    data = [a, b]
    whole, mixed = (
        read_splits(config(data={"path": data, **more}, eval_fraction=0.25), prompts=True)
        for more in ({}, {"weights": [0.5, 0.5]})
    )
    held = {example.where for example in whole.held_out.examples}
    assert held == {example.where for example in mixed.held_out.examples} and 20 < len(held) < 40
    assert not held & {example.where for example in mixed.train.examples}
    assert len({where for where in held if where.startswith(b)}) + len(mixed.train.examples) // 2 == 20


def test_an_evaluation_uses_at_most_eval_limit_records(tmp_path: Path) -> None:
    a, b = write(tmp_path / "a.jsonl", 4), write(tmp_path / "b.jsonl", 600)
    splits = read_splits(config(data=a, eval_data=b))
    assert len(splits.held_out.examples) == 500
    assert splits.notices == [
        "Columns: prompt, completion",
        "Evaluations use 500 of 600 held-out records; eval_limit=null uses all.",
    ]
    assert len(read_splits(config(data=a, eval_data=b, eval_limit=None)).held_out.examples) == 600


def test_eval_data_wins_over_a_recipes_eval_fraction(tmp_path: Path) -> None:
    a, b = write(tmp_path / "a.jsonl", 8), write(tmp_path / "b.jsonl", 3)
    splits = read_splits(config(data=a, eval_data=b, eval_fraction=0.5))
    assert len(splits.train.examples) == 8 and [e.prompt for e in splits.held_out.examples] == ["b 0", "b 1", "b 2"]


def test_a_prompt_is_on_the_same_side_whatever_the_order_the_other_rows_and_the_share() -> None:
    examples = list(formats.read("sample:hh_pairs").examples)
    side = lambda examples, share: {prompt_key(one) for one in split_examples(examples, share)[1]}
    held = side(examples, 0.2)
    random.Random(7).shuffle(examples)
    assert side(examples, 0.2) == held and side(examples[:90], 0.2) == held & set(map(prompt_key, examples[:90]))
    assert side(examples, 0.1) < held < side(examples, 0.5), "a larger share holds out the same prompts and more"
    assert held == {prompt_key(one) for one in split_of_app(examples)[1]}


def test_the_rule_of_earlier_projects_holds_out_every_prompt_key_that_five_divides() -> None:
    examples = formats.read("sample:hh_pairs").examples
    held_out = split_of_app(examples, "prompt")[1]
    assert (
        held_out
        == [example for example in examples if int(prompt_key(example), 16) % 5 == 0]
        != split_of_app(examples)[1]
    )


def test_the_share_of_prompts_that_is_held_out_is_as_wanted() -> None:
    """Of 20,000 keys: the standard deviation of a share is at most 0.0036."""
    keys = [f"{random.Random(n).getrandbits(64):016x}" for n in range(20_000)]
    for share in (0.01, 0.1, 0.2, 0.34, 0.5, 0.9):
        assert sum(is_held_out(key, share) for key in keys) / len(keys) == pytest.approx(share, abs=0.015)


def test_each_side_has_a_prompt() -> None:
    few = [formats.read("sample:hh_pairs").examples[n] for n in (0, 50, 100)]
    assert all(split_examples(few, 0.001)) and all(split_examples(few, 0.999))


def write_pairs(path: Path, numbers: range) -> None:
    rows = [{"prompt": f"What is {n} + 1?", "chosen": f"{n + 1}", "rejected": "No idea."} for n in numbers]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Two runs on the same pairs that differ in their seed."""
    folder = tmp_path_factory.mktemp("seeds")
    write_pairs(folder / "pairs.jsonl", range(60))
    words = [f"model={tiny.save(folder / 'model')}", f"data={folder / 'pairs.jsonl'}"]
    for seed in (1, 2):
        more = [f"output={folder / str(seed)}", f"seed={seed}", "eval_fraction=0.3", "max_steps=1", "show_responses=0"]
        assert run(["train", "dpo", *words, *more]) == 0
    return folder


def evaluated(capsys: pytest.CaptureFixture[str], output: Path, *words: object) -> tuple[set[str], str]:
    """How many records `preftune evaluate` uses, and what it says first."""
    capsys.readouterr()
    assert run(["evaluate", *map(str, words), "--output", str(output)]) == 0
    return json.loads(output.read_text())["data"]["kept"], capsys.readouterr().out.splitlines()[0]


def test_a_model_that_was_moved_still_knows_what_it_learned(trained: Path, tmp_path: Path) -> None:
    moved = shutil.copytree(trained / "1" / "final", tmp_path / "moved")
    assert read_trained_on(moved) == read_trained_on(trained / "1") is not None


def test_every_caller_knows_what_a_run_held_out(
    trained: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A run with seed 2 once had 20 of its 27 "held-out" prompts from the training data."""
    data = trained / "pairs.jsonl"
    every = formats.read(data).examples
    learned, held = split_examples(every, 0.3)
    runs = [find_unseen_records(trained / seed) for seed in "12"]
    for known in runs:
        assert {one.id for one in known.held_out} == {one.id for one in held} and {one.id for one in known.learned} == {
            one.id for one in learned
        }
    for model in (trained / "2", trained / "2" / "final", trained / "1" / "final", trained / "model"):
        kept, said = evaluated(capsys, tmp_path / "figures.json", model, data, "--eval-fraction", "0.3")
        assert kept == len(held) and "was trained on" not in said
    result = preftune.evaluate(trained / "2" / "final", data, eval_fraction=0.3)
    assert len(result.records.examples) == len(held) and not result.about_training
    about = f"The model was trained on {len(learned)} of these 60 prompts"
    kept, said = evaluated(capsys, tmp_path / "figures.json", trained / "2", data)
    assert kept == len(every) and said.startswith(about)
    assert repr(preftune.evaluate(trained / "2", formats.read(data).examples)).startswith(about)


def test_a_model_that_was_moved_or_exported_and_data_that_grew(
    trained: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    moved = shutil.copytree(trained / "2" / "final", tmp_path / "moved")
    preftune.export(trained / "2", tmp_path / "merged", to="merged")
    known, places = read_trained_on(trained / "2"), [moved, tmp_path / "merged", tmp_path / "merged" / "model.gguf"]
    assert known is not None and known.keys and all(read_trained_on(place) == known for place in places)
    grown = tmp_path / "grown.jsonl"
    write_pairs(grown, range(90))
    assert sum(one not in known for one in formats.read(grown).examples) > 30
    kept, _ = evaluated(capsys, tmp_path / "figures.json", moved, grown, "--eval-fraction", "0.3")
    assert kept == len(split_examples(formats.read(grown).examples, 0.3)[1]), (
        "none of the held-out prompts was trained on"
    )


def test_a_model_of_ours_without_its_data_says_that_nobody_knows(
    trained: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    moved = shutil.copytree(trained / "1" / "final", tmp_path / "moved")
    (moved / "trained_on.json").unlink()  # as models of releases until 82972ff
    _, said = evaluated(capsys, tmp_path / "figures.json", moved, trained / "pairs.jsonl")
    assert said.startswith("It is not known on which of these prompts the model was trained")
    _, said = evaluated(capsys, tmp_path / "figures.json", trained / "model", trained / "pairs.jsonl")
    assert "trained" not in said, "a model that Preftune did not train"


def test_what_a_model_was_trained_on_before_counts_too(trained: Path, tmp_path: Path) -> None:
    other = tmp_path / "other.jsonl"
    write_pairs(other, range(100, 110))
    words = [
        f"model={trained / '1' / 'final'}",
        f"data={other}",
        f"output={tmp_path / 'run'}",
        "max_steps=1",
        "show_responses=0",
    ]
    assert run(["train", "sft", *words]) == 0
    before, after = read_trained_on(trained / "1"), read_trained_on(tmp_path / "run" / "final")
    assert before is not None and after is not None and before.keys < after.keys
    assert all(one in after for one in formats.read(other).examples)


def test_evaluating_a_larger_fraction_leaves_out_the_prompts_that_were_trained_on(
    trained: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    data = trained / "pairs.jsonl"
    examples = formats.read(data).examples
    held_out = split_examples(examples, 0.3)[1]
    assert len(split_examples(examples, 0.7)[1]) > len(held_out)
    kept, _ = evaluated(capsys, tmp_path / "figures.json", trained / "1", data, "--eval-fraction", "0.7")
    assert kept == len(held_out)
    TrainingPrompts.of(examples).write(tmp_path)
    with pytest.raises(UserError, match="trained on all of these prompts"):
        select_evaluation_records(examples, str(tmp_path), 0.3, 0)


def test_evaluate_reports_variants_of_training_prompts(trained: Path) -> None:
    learned, held_out = split_examples(formats.read(trained / "pairs.jsonl").examples, 0.3)
    variants = [
        replace(example, prompt=example.question.lower().rstrip("?")) for example in (*learned[:4], *held_out[:3])
    ]
    assert describe_contamination(variants, str(trained / "1")) == [
        "4 of these 7 prompts start with the same question as a prompt that the model was trained on."
    ]


def test_evaluate_reports_near_duplicates_across_the_split(tmp_path: Path) -> None:
    examples = [
        Example(f"{start} is the river r{n} near town t{n}?", ())
        for n in range(60)
        for start in ("How long", "How wide")
    ]
    train, held_out = split_examples(examples, 0.3)
    TrainingPrompts.of(train).write(tmp_path)
    rivers = {example.question[9:] for example in train}
    leaked = sum(example.question[9:] in rivers for example in held_out)
    (line,) = select_evaluation_records(examples, str(tmp_path), 0.3, 0)[1]
    assert line.startswith(f"Near-duplicates: {leaked} of {len(held_out)} held-out prompts")


def copy_as_earlier_release(source: Path, target: Path, rule: str | int) -> list[Example]:
    """Copy a run and rewrite its files as the release with this split rule wrote them. Return its held-out records."""
    shutil.copytree(source, target)
    manifest = json.loads((target / "run.json").read_text())
    del manifest["split"]
    manifest["rules"] = 2 if rule == "prompt" else 1
    (target / "run.json").write_text(json.dumps(manifest))
    examples = formats.read(manifest["config"]["data"]["path"]).examples
    if rule == "prompt":
        held_out = [example for example in examples if is_held_out(prompt_key(example), 0.3)]
    else:
        held_out = formats.split_by_prompt(examples, 0.3, int(rule))[1]
    keys = bytes.fromhex("".join(prompt_key(example)[:12] for example in examples if example not in held_out))
    for folder in (target, target / "final"):
        (folder / "trained_on.json").unlink()
        if rule == "prompt":
            content = {"format": 1, "known": True, "prompts": base64.b64encode(keys).decode()}
            (folder / "trained_on.json").write_text(json.dumps(content))
    return held_out


@pytest.mark.parametrize("rule", ["prompt", 1])
def test_runs_and_models_of_earlier_releases_keep_their_split(rule: str | int, trained: Path, tmp_path: Path) -> None:
    old, data = tmp_path / "seed-1", str(trained / "pairs.jsonl")
    expected = copy_as_earlier_release(trained / "1", old, rule)
    examples = formats.read(data).examples

    def held_out_by(**settings: object) -> list[Example]:
        return list(read_splits(config(data=data, eval_fraction=0.3, seed=1, **settings)).held_out.examples)

    assert held_out_by(output=str(old)) == expected, "resumed"
    assert held_out_by(output=str(tmp_path / "seed-2")) == expected, "added to the sweep"
    assert held_out_by(model=str(old / "final")) == expected, "continued from the model"
    assert (
        select_evaluation_records(examples, str(old / "final"), 0.3, 0)[0]
        == list(find_unseen_records(old).held_out)
        == expected
    )
    assert (
        held_out_by(output=str(tmp_path / "other"))
        == held_out_by(output=str(old), restart=True)
        == split_examples(examples, 0.3)[1]
        != expected
    )
    assert fingerprint_split(read_manifest(old)) != fingerprint_split(read_manifest(trained / "1")), (
        "reports do not rank them together"
    )


@pytest.mark.long
def test_a_run_from_an_earlier_model_passes_its_split_on(
    trained: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    expected = copy_as_earlier_release(trained / "1", tmp_path / "old", "prompt")
    data, output = trained / "pairs.jsonl", tmp_path / "new"
    words = [
        f"model={tmp_path / 'old' / 'final'}",
        f"data={data}",
        f"output={output}",
        "eval_fraction=0.3",
        "show_responses=0",
    ]
    for steps in (1, 2):  # the second call resumes
        assert run(["train", "sft", *words, f"max_steps={steps}"]) == 0
        assert read_manifest(output).split == "prompt"
    assert "held out by their exact text" in "".join(capsys.readouterr())
    assert select_evaluation_records(formats.read(data).examples, str(output / "final"), 0.3, 0)[0] == expected


def test_training_warns_of_near_duplicates_and_of_what_the_starting_model_has_seen(
    trained: Path, tmp_path: Path
) -> None:
    data = write(tmp_path / "a.jsonl", 30)
    learned = find_unseen_records(trained / "1").learned
    other = tmp_path / "other.jsonl"
    rows = [{"prompt": prompt, "completion": "yes"} for prompt in ("A 7!", "a 8", learned[0].question, "Something new")]
    other.write_text("".join(json.dumps(row) + "\n" for row in rows))
    repeated, similar, seen = describe_leaks(
        read_splits(config(data=data, eval_data=str(other))), str(trained / "1" / "final")
    )
    assert repeated.startswith("1 of 4 held-out prompts are also in the training data")
    assert similar.startswith("Near-duplicates: 1 of 3") and f"{other}:1 and {data}:8" in similar
    assert seen == "The starting model was trained on 1 of 4 held-out prompts."
