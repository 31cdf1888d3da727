"""The loop closed: simulated annotators judge real pairs, and a reward model is trained on what they said."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from sqlalchemy import insert

from preftune.app.compare import comparison_task_name
from preftune.cli.main import run as main
from preftune.data import formats
from preftune.data.formats.order import pairwise_preferences
from preftune.data.lineage import find_affected_runs, format_id_ranges, parse_id_ranges
from preftune.errors import UserError
from preftune.feedback.annotation_rows import load_valid_annotations
from preftune.feedback.database import get_project_id, get_secret_key, open_database
from preftune.feedback.export import OWN_ANSWERS_REASON, build_training_records, count_model_comparison_votes
from preftune.feedback.new_items import add_items, add_task
from preftune.feedback.people import get_annotation_ids_by
from preftune.feedback.schema import persons
from preftune.feedback.tasks import examples_to_items
from preftune.feedback.work import assign_next_item, submit_annotation
from preftune.runs.manifest import RunManifest, RunSession, read_manifest
from tests.feedback.projects import pairs, people


def judged_project(folder: Path, careless: int, count: int = 60, seed: int = 0) -> dict[str, str]:
    """Real pairs, each judged by 3 of 9 annotators: the careless ones toss a coin, the others are right in 9 of 10 cases."""
    engine, rng = open_database(str(folder)), np.random.default_rng(seed)
    records = formats.read("sample:hh_pairs", limit=count).examples
    better = {record.responses[0].text: record.responses[1].text for record in records}  # chosen: rejected
    add_items(engine, add_task(engine, "pairs", "pair", overlap=3), examples_to_items(records, "pair"))
    with engine.begin() as connection:
        new = [
            {"name": f"p{n}", "role": "annotator", "created": 0.0, "language": "en", "disabled": False}
            for n in range(9)
        ]
        people = [connection.execute(insert(persons).values(row).returning(persons.c.id)).scalar_one() for row in new]
    for _ in range(20):
        for n, person in enumerate(people):
            item = assign_next_item(engine, person, get_secret_key(engine))
            if item is not None:
                right = rng.random() < (0.5 if n < careless else 0.9)
                submit_annotation(
                    engine,
                    person,
                    item.assignment,
                    {"choice": "a" if (item.texts[0] in better) == right else "b"},
                    f"{person}-{item.assignment}",
                )
    engine.dispose()
    return better


def share_right(project: str, better: dict[str, str]) -> float:
    """Share of the records whose preferred response is the one that people really chose, a tie counting one half."""
    found = formats.read(project).examples
    outcomes = [pairwise_preferences(one)[0, 1] for one in found]
    return float(
        np.mean(
            [
                0.5 + 0.5 * np.sign(p - 0.5) * (1 if one.responses[0].text in better else -1)
                for p, one in zip(outcomes, found)
            ]
        )
    )


@pytest.mark.long
def test_unreliable_annotators_count_less(tmp_path: Path) -> None:
    better = judged_project(tmp_path, careless=5)
    assert (
        share_right(f"feedback:{tmp_path}#weighted", better)
        > share_right(f"feedback:{tmp_path}#majority", better)
        > 0.6
    )


@pytest.mark.long
def test_a_reward_model_learns_from_a_project(tmp_path: Path) -> None:
    from tests import tiny

    judged_project(tmp_path / "project", careless=0)
    model = tiny.save(tmp_path / "model")
    words = [
        f"model={model}",
        f"data=feedback:{tmp_path / 'project'}",
        f"output={tmp_path / 'run'}",
        "max_steps=2",
        "max_length=512",
    ]
    assert main(["train", "reward", *words]) == 0
    assert (tmp_path / "run" / "final" / "config.json").is_file()
    engine = open_database(str(tmp_path / "project"))
    manifest = read_manifest(tmp_path / "run")
    used = parse_id_ranges(manifest.judgements[get_project_id(engine)])
    assert (
        used < {one.id for one in load_valid_annotations(engine)[0]} and len(used) == 177
    )  # one prompt of 60 is too long to be learned


def run_of(folder: Path, judgements: dict[str, str], config: dict[str, Any]) -> None:
    session = RunSession.begin(["preftune"], 1)
    folder.mkdir(parents=True)
    manifest = RunManifest.begin("reward", config, data={}, judgements=judgements, session=session)
    (folder / "run.json").write_text(manifest.model_dump_json())


def test_withdrawing_an_annotator_names_the_models_that_learned_from_them(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    judged_project(tmp_path / "project", careless=0, count=9)
    engine = open_database(str(tmp_path / "project"))
    name = get_project_id(engine)
    theirs = get_annotation_ids_by(engine, 1)
    others = {one.id for one in load_valid_annotations(engine)[0]} - theirs
    runs = tmp_path / "runs"
    run_of(runs / "reward", {name: format_id_ranges(theirs | others)}, {"data": "feedback:project"})
    run_of(runs / "without", {name: format_id_ranges(others)}, {})
    run_of(runs / "other-project", {"another": format_id_ranges(theirs)}, {})
    run_of(runs / "ppo", {}, {"rollout": {"judge": {"use": str(runs / "reward" / "final")}}})
    run_of(runs / "dpo", {}, {"model": str(runs / "ppo" / "final")})
    assert main(["feedback", "withdraw", "p0", "--project", str(tmp_path / "project"), "--runs", str(runs)]) == 0
    said = capsys.readouterr().out.splitlines()
    assert [line.split(":")[0].rpartition("/")[2] for line in said[1:]] == ["reward", "dpo", "ppo"]
    assert f"learned from {len(theirs)} of them" in said[1]
    assert not theirs & {one.id for one in load_valid_annotations(engine)[0]}


def test_models_are_found_from_any_folder(tmp_path: Path) -> None:
    """The paths in a run's settings are relative to the folder in which it was started."""
    run_of(tmp_path / "runs" / "reward", {"project": "1-3"}, {"output": "runs/reward"})
    run_of(tmp_path / "runs" / "ppo", {}, {"output": "runs/ppo", "rollout": {"judge": "runs/reward/final"}})
    found = find_affected_runs(tmp_path / "runs", "project", {3, 4})
    assert [(Path(one.run).name, one.judgements, Path(one.through).name) for one in found] == [
        ("reward", 1, ""),
        ("ppo", 0, "reward"),
    ]


def test_a_folder_without_a_project_is_named(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="no feedback project"):
        formats.read(f"feedback:{tmp_path}")


def test_a_model_s_own_answers_are_learned_only_if_somebody_asks_for_them(tmp_path: Path) -> None:
    """The app lets people compare them with those of the model before. That is no data for the next one."""
    engine = open_database(str(tmp_path))
    (person,) = people(engine, 1)
    for name, count in (("data", 3), (comparison_task_name("week one"), 2)):
        add_items(engine, add_task(engine, name, "pair"), pairs(count))
    while item := assign_next_item(engine, person, b"any"):
        submit_annotation(engine, person, item.assignment, {"choice": "a"}, str(item.assignment))
    assert count_model_comparison_votes(engine) == build_training_records(engine)[1][OWN_ANSWERS_REASON] == 2
    assert (
        len(build_training_records(engine, own_answers=True)[0]) == 5
        and len(build_training_records(engine, comparison_task_name("week one"))[0]) == 2
    )
    assert [
        len(formats.read(f"feedback:{tmp_path}{more}").examples)
        for more in ("", "#own_answers", "#majority,own_answers")
    ] == [3, 5, 5]
