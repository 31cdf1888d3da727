"""What earlier releases left is continued, scored and exported as they did it themselves: see `releases/make.py`, which makes the files."""

from __future__ import annotations

import json
import os
import tarfile
from pathlib import Path
from typing import Any

import pytest

from preftune.runs.metrics import read_metrics
from tests.training import processes

FILES = sorted((Path(__file__).parent / "releases").glob("*.tar.gz"))
RELEASES = [file.name.removesuffix(".tar.gz") for file in FILES]
RUNS = ("sft", "dpo", "grpo")
COMPARED = ("step", "lr", "loss", "grad_norm", "score", "margin", "tokens", "kl", "records")


@pytest.fixture(scope="module")
def left(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """The folder of each release, unpacked."""
    place = tmp_path_factory.mktemp("releases")
    for file in FILES:
        with tarfile.open(file) as archive:
            archive.extractall(place, filter="data")
    return {name: place / name for name in RELEASES}


def _there(folder: str, words: list[str], log: str) -> None:
    from preftune.cli.main import run

    os.chdir(folder)
    descriptor = os.open(log, os.O_WRONLY | os.O_CREAT)
    os.dup2(descriptor, 1)
    os.dup2(descriptor, 2)
    os._exit(run(words))


def command(folder: Path, *words: str) -> str:
    """What a command says that is run in the release's folder, where it must succeed."""
    log = folder / f"{words[0]}-{words[1]}.log"
    code = processes.run(_there, str(folder), list(words), str(log))
    assert code == 0, log.read_text()
    return log.read_text()


def figures(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """The rows of metrics with what both releases write."""
    return [{key: row[key] for key in COMPARED if key in row} for row in rows]


@pytest.mark.long
@pytest.mark.parametrize("name", RUNS)
@pytest.mark.parametrize("release", RELEASES)
def test_a_killed_run_ends_with_the_numbers_of_the_release_that_began_it(
    release: str, name: str, left: dict[str, Path]
) -> None:
    expected = json.loads((left[release] / "expected.json").read_text())
    said = command(left[release], *expected["commands"][name].split())
    assert "Resuming after step" in said
    ours, theirs = figures(read_metrics(left[release] / name / "metrics.jsonl")), figures(expected[name])
    assert len(ours) == len(theirs) >= 4
    for mine, other in zip(ours, theirs, strict=True):
        assert {"loss", "step"} <= other.keys() <= mine.keys()
        assert {key: mine[key] for key in other} == pytest.approx(other, rel=1e-3, abs=1e-5)


@pytest.mark.parametrize("release", RELEASES)
def test_a_reward_model_scores_plain_prompts_as_it_learned_them(release: str, left: dict[str, Path]) -> None:
    """Release a55290e read them without the chat template, later ones as a user's turn."""
    expected = json.loads((left[release] / "expected.json").read_text())
    command(left[release], *expected["commands"]["scores"].split())
    rows = [json.loads(line) for line in (left[release] / "scored.jsonl").read_text().splitlines()]
    scores = [[response["score"] for response in row["responses"]] for row in rows]
    assert scores == [pytest.approx(each, abs=1e-4) for each in expected["scores"]]


def known(ours: Any, theirs: Any) -> Any:
    """`ours` without the fields that the earlier release did not write."""
    if isinstance(theirs, dict):
        return {key: known(ours.get(key), value) for key, value in theirs.items()}
    return [known(*pair) for pair in zip(ours, theirs, strict=True)] if isinstance(theirs, list) else ours


@pytest.mark.parametrize("release", [name for name in RELEASES if name != "a55290e"])
def test_a_feedback_project_gives_the_same_records(release: str, left: dict[str, Path]) -> None:
    command(left[release], "feedback", "export", "again.jsonl", "--project", "feedback")
    read = lambda name: [json.loads(line) for line in (left[release] / name).read_text().splitlines()]
    assert len(read("exported.jsonl")) > 10
    for ours, theirs in zip(read("again.jsonl"), read("exported.jsonl"), strict=True):
        assert known(ours, theirs) == theirs
