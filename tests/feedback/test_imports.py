"""Judgements made elsewhere: real multi-annotator files, a plain table, and exports of other tools."""

from __future__ import annotations

import gzip
import json
from collections.abc import Callable
from itertools import permutations
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from preftune.cli.main import run
from preftune.data.annotators import alpha_from_moments, compute_item_moments
from preftune.feedback.annotation_rows import Annotation, load_valid_annotations
from preftune.feedback.database import open_existing_database
from preftune.feedback.importers.published import MQM_POINTS
from preftune.feedback.importers.read import read_annotation_files
from studies.published import judges
from tests.feedback.test_agreement import FOUR, krippendorff_alpha


def imported(project: Path, *files: Path | str) -> list[Annotation]:
    assert run(["feedback", "import", *map(str, files), "--project", str(project)]) == 0
    found, unused = load_valid_annotations(open_existing_database(str(project)))
    assert not unused.keys() - {"replaced by a newer one"}
    return found


def reported(project: Path, capsys: pytest.CaptureFixture[str]) -> Any:
    capsys.readouterr()
    assert run(["feedback", "report", str(project), "--json"]) == 0
    return json.loads(capsys.readouterr().out)


def alpha_by_definition(units: list[list[float]], distance: Callable[[float, float], float]) -> float:
    """1 - D_o / D_e, both as plain sums over pairs of values."""
    count = sum(map(len, units))
    observed = sum(distance(a, b) / (len(unit) - 1) for unit in units for a, b in permutations(unit, 2)) / count
    values, times = np.unique([value for unit in units for value in unit], return_counts=True)
    pairs = [
        (n * m, distance(a, b)) for a, n in zip(values, times, strict=True) for b, m in zip(values, times, strict=True)
    ]
    return float(1 - observed * count * (count - 1) / sum(weight * apart for weight, apart in pairs))


def test_agreement_of_three_annotators_of_real_pairs(
    shared_data: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = shared_data / "pandalm" / "testset.jsonl"
    found = imported(tmp_path, file)
    assert {one.annotator for one in found} == {"annotator1", "annotator2", "annotator3"}
    texts = lambda row: [row[name] for name in ("response1", "response2")]
    read = [
        row
        for row in map(json.loads, file.read_text().splitlines())
        if all(isinstance(t, str) and t.strip() for t in texts(row))
    ]
    units = [[{0: 0.5, 1: 1.0, 2: 0.0}[row[f"annotator{n}"]] for n in (1, 2, 3)] for row in read]
    assert len(found) == 3 * len(units) > 2000
    units += [[1 - value for value in unit] for unit in units]  # which response is the first means nothing
    flat = np.concatenate(units)
    up_to = lambda value: (flat < value).sum() + (flat == value).sum() / 2  # ranks: the distance of the ordinal level
    report = reported(tmp_path, capsys)
    (agreed,) = report["agreements"]
    assert agreed["alpha"] == pytest.approx(
        alpha_by_definition(units, lambda a, b: (up_to(a) - up_to(b)) ** 2), abs=1e-9
    )
    assert agreed["raw"] == pytest.approx(np.mean([a == b for unit in units for a, b in permutations(unit, 2)]))
    assert agreed["low"] < agreed["alpha"] < agreed["high"]
    assert {row["model"] for row in report["ladder"]["ratings"]} == {
        "llama-7b",
        "bloom-7b",
        "cerebras-gpt-6.7B",
        "opt-7b",
        "pythia-6.9b",
    }


@pytest.mark.long
def test_a_judge_of_the_same_answers_is_one_more_annotator(
    shared_data: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """PandaLM's people and models on the same items, though one file has conversations and the other plain text."""
    table = judges(shared_data / "pandalm", tmp_path / "judges.csv")
    for file in (shared_data / "pandalm" / "testset.jsonl", table):
        assert run(["feedback", "import", str(file), "--project", str(tmp_path / "p"), "--name", "all"]) == 0
    report = reported(tmp_path / "p", capsys)
    assert report["agreements"][0]["items"] == 714
    trust = {one["name"]: one["reliability"] for one in report["annotators"]}
    assert max(trust["GPT-3.5"], trust["PandaLM-7B"]) < 0.7 < 0.85 < min(trust[f"annotator{n}"] for n in (1, 2, 3))


@pytest.mark.long
def test_agreement_of_raters_who_mark_errors(
    shared_data: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """MQM: three of eight raters mark each translation; an error counts by its severity."""
    file = shared_data / "mqm" / "zhen_3raters.jsonl.gz"
    found = imported(tmp_path, file)
    points: dict[tuple[str, str], dict[str, float]] = {}
    for row in map(json.loads, gzip.decompress(file.read_bytes()).splitlines()):
        if row["severity"] != "HOTW-test":
            weight = 25 if row["category"] == "Non-translation!" else MQM_POINTS.get(row["severity"].lower(), 0.0)
            weight = 0.1 if weight == 1 and row["category"] == "Fluency/Punctuation" else weight
            raters = points.setdefault((row["system"], row["globalSegId"]), {})
            raters[row["rater"]] = raters.get(row["rater"], 0.0) + weight
    assert len(found) == sum(map(len, points.values())) == 8310
    (agreed,) = reported(tmp_path, capsys)["agreements"]
    units = [list(raters.values()) for raters in points.values()]
    assert agreed["about"] == "marked errors" and agreed["items"] == 2770
    assert agreed["alpha"] == pytest.approx(alpha_by_definition(units, lambda a, b: (a - b) ** 2), abs=1e-9)


def test_errors_are_marked_where_the_raters_marked_them(shared_data: Path, tmp_path: Path) -> None:
    found = imported(tmp_path, shared_data / "finegrained_rlhf" / "dev_feedback.jsonl.gz")
    spans = [(one.texts[0], span) for one in found if one.kind == "spans" for span in one.value["spans"]]
    assert len(spans) > 900 and all(0 <= span["start"] < span["end"] <= len(text) for text, span in spans)
    assert sum(one.kind == "pair" for one in found) > 2000


def test_a_judge_keeps_its_name_and_the_models_theirs(shared_data: Path, tmp_path: Path) -> None:
    file = shared_data / "alpaca_eval" / "annotations_weighted_gpt4_turbo.jsonl.gz"
    assert run(["feedback", "import", str(file), "--limit", "40", "--project", str(tmp_path)]) == 0
    found, _ = load_valid_annotations(open_existing_database(str(tmp_path)))
    assert len(found) == 40 and len({one.annotator for one in found}) == 1 and "gpt4" in found[0].annotator
    assert all(None not in one.models for one in found)


def test_alpha_from_moments_is_that_of_the_coincidence_matrix() -> None:
    assert alpha_from_moments(compute_item_moments(FOUR).sum(0)) == pytest.approx(
        krippendorff_alpha(FOUR, "interval"), abs=1e-12
    )
    assert np.isnan(alpha_from_moments(compute_item_moments([[1, 1], [1, 1]]).sum(0)))


def test_columns_of_a_known_data_set_that_say_nothing_are_named(shared_data: Path, tmp_path: Path) -> None:
    first = gzip.decompress((shared_data / "mqm" / "zhen_3raters.jsonl.gz").read_bytes()).partition(b"\n")[0]
    found = read_annotation_files([str(rows(tmp_path / "errors.jsonl", {**json.loads(first), "mood": "good"}))]).account
    assert (
        "mood" in found.unused
        and {"source", "target", "severity"} <= found.used.keys()
        and not {*found.unused} & {*found.used}
    )


PAIR = {"prompt": "Why?", "response1": "First.", "response2": "Second."}


def rows(path: Path, *values: Any) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(value) + "\n" for value in values))
    return path


def pairwise(selected: str) -> dict[str, Any]:
    return {"type": "pairwise", "from_name": "pw", "to_name": "response1", "value": {"selected": selected}}


def test_a_table_and_the_exports_of_other_tools(tmp_path: Path) -> None:
    """Ann prefers the first response and Bo the second, whatever the tool. In the table Ann changed her mind."""
    table = tmp_path / "table.csv"
    table.write_text(
        "prompt,response_a,response_b,annotator,choice,model_a,seconds\n"
        "Why?,First.,Second.,Ann,b,one,4.5\nWhy?,First.,Second.,Bo,b,one,\nWhy?,First.,Second.,Ann,a,one,\n"
    )
    done = lambda who, selected: {
        "completed_by": who,
        "lead_time": 3.5,
        "was_cancelled": False,
        "result": [pairwise(selected)],
    }
    cancelled = {**done({"id": 3, "email": "Cy"}, "left"), "was_cancelled": True}
    label_studio = {
        "id": 1,
        "data": PAIR,
        "annotations": [done({"id": 1, "email": "Ann"}, "left"), done("Bo", "right"), cancelled],
    }
    ranking = [
        {"value": ["response1", "response2"], "user_id": "Ann"},
        {"value": ["response2", "response1"], "user_id": "Bo"},
    ]
    argilla = {"id": "1", "fields": PAIR, "metadata": {}, "suggestions": {}, "_server_id": "s", "vectors": {}}
    why = [{"value": "Because it is short.", "user_id": "Ann"}]
    flat = {
        "preference.responses": ["response1", "response2", "response1"],
        "preference.responses.users": ["Ann", "Bo", "Cy"],
    }
    flat["preference.responses.status"] = ["submitted", "submitted", "discarded"]
    answer = lambda who, value: {
        "user_id": who,
        "instance_id_to_label_to_value": {"7": [[{"schema": "p", "name": "selection"}, value]]},
    }
    files = {
        "table": [table],
        "label-studio": [rows(tmp_path / "label-studio.json", [label_studio])],
        "argilla": [rows(tmp_path / "argilla.json", [{**argilla, "responses": {"why": why, "ranking": ranking}}])],
        "argilla-flat": [rows(tmp_path / "flat.jsonl", {"id": "1", "_server_id": "s", **PAIR, **flat})],
        "potato": [
            rows(tmp_path / "Ann" / "user_state.json", answer("Ann", "A")),
            rows(tmp_path / "Bo" / "user_state.json", answer("Bo", "B")),
            rows(tmp_path / "data.jsonl", {"id": "7", "prompt": "Why?", "responses": ["First.", "Second."]}),
        ],
    }
    for name, paths in files.items():
        found = imported(tmp_path / name, *paths)
        assert {(one.item_id, one.item.prompt, *one.texts) for one in found} == {(1, "Why?", "First.", "Second.")}, name
        assert {one.annotator: one.value["winner"] for one in found} == {"Ann": 0, "Bo": 1}, name
    assert len(imported(tmp_path / "table", table)) == 2, "nothing is added twice"


def test_mistakes_in_a_table_are_named_with_their_line(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    table = tmp_path / "table.csv"
    for row, message in (("Why?,x,y,Ann,left", "the choice is 'left'"), ("Why?,x,y,,a", "the annotator has no name")):
        table.write_text(f"prompt,response_a,response_b,annotator,choice\n{row}\n")
        assert run(["feedback", "import", str(table), "--project", str(tmp_path / "p")]) == 2
        error = capfd.readouterr().err
        assert "table.csv:2" in error and message in error
