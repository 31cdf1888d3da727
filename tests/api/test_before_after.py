"""`preftune compare RUN`: the model before and after, on questions that the run never saw."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from preftune.api import before_after
from preftune.cli.main import run
from preftune.data import formats
from preftune.data.held_out import split_examples
from preftune.data.lineage import parse_id_ranges
from preftune.evaluation.reports import side_by_side
from preftune.feedback.annotation_rows import load_valid_annotations
from preftune.feedback.database import open_database
from preftune.feedback.new_items import add_items, add_task
from preftune.feedback.tasks import examples_to_items
from preftune.runs.manifest import read_manifest
from tests import tiny
from tests.feedback.test_training import judged_project


def train(folder: Path, data: str) -> Path:
    words = [
        f"model={tiny.save(folder / 'model', max_position_embeddings=1024)}",
        f"data={data}",
        f"output={folder / 'run'}",
        "eval_fraction=0.2",
    ]
    assert run(["train", "dpo", *words, "max_steps=1", "max_length=1024", "eval_every=1000"]) == 0
    return folder / "run"


def compare(folder: Path, *words: str, prompts: str = "held-out") -> side_by_side.SideBySide:
    assert (
        run(
            [
                "compare",
                str(folder / "run"),
                "--prompts",
                prompts,
                "--output",
                str(folder / "out"),
                "--max-new-tokens",
                "4",
                *words,
            ]
        )
        == 0
    )
    found = side_by_side.read_side_by_side(folder / "out")
    assert found is not None and found.finished
    return found


@pytest.mark.long
def test_a_model_is_asked_what_it_was_not_trained_on(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    data = str(tmp_path / "pairs.jsonl")
    formats.write(list(formats.read("sample:hh_pairs", limit=20).examples), data)
    train(tmp_path, data)
    measured = list[str]()
    evaluate = before_after.evaluate_model
    monkeypatch.setattr(
        before_after,
        "evaluate_model",
        lambda request, *rest: measured.append(request.precision) or evaluate(request, *rest),
    )
    found = compare(tmp_path, "--precision", "bf16")
    assert measured == ["fp32"], "rounding would hide what a short training changed"
    prompts = {formats.prompt_key(one) for one in formats.read(data).examples}
    held_out = split_examples(formats.read(data).examples, 0.2)[1]
    assert len(found.asked) == len(set(map(formats.prompt_key, held_out))) == found.written / 2 and found.models == (
        "model",
        "run",
    )
    assert "held-out human preferences" in capsys.readouterr().out and found.facts["leaning"]["n"] == len(held_out)
    assert found.facts["invented"].keys() == {one.id for one in found.asked}
    again = compare(tmp_path, "--precision", "bf16", prompts=data)
    assert again.facts["left_out"] == len(prompts) - len(found.asked) and {one.id for one in again.asked} == {
        one.id for one in found.asked
    }
    Path(data).write_text("".join(Path(data).read_text().splitlines(keepends=True)[1:]))
    (tmp_path / "run" / "trained_on.json").unlink()  # as runs of releases until 82972ff
    (tmp_path / "run" / "final" / "trained_on.json").unlink()
    assert (
        run(["compare", str(tmp_path / "run"), "--prompts", "held-out"]) == 2
        and "has changed since this run" in capsys.readouterr().err
    )


@pytest.mark.long
def test_judgements_that_were_made_since_the_training_count_as_new(tmp_path: Path) -> None:
    judged_project(tmp_path / "project", careless=0)
    train(tmp_path, f"feedback:{tmp_path / 'project'}")
    engine = open_database(str(tmp_path / "project"))
    manifest = read_manifest(tmp_path / "run")
    learned = parse_id_ranges(next(iter(manifest.judgements.values())))
    said, _ = load_valid_annotations(engine)
    seen = {json.dumps(one.item.prompt) for one in said if one.id in learned}
    add_items(
        engine,
        add_task(engine, "more", "pair"),
        examples_to_items(formats.read("sample:hh_pairs", limit=63).examples[60:], "pair"),
    )
    found = compare(tmp_path, "--judge", "length")
    asked = {json.dumps(one.prompt) for one in found.asked}
    assert asked and not asked & seen and asked | seen == {json.dumps(one.item.prompt) for one in said}
    assert json.loads((tmp_path / "out" / "comparison.json").read_text())["judge"] == "length"
