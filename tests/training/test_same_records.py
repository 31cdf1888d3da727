"""A run goes on with the records that it began with, whatever a later release makes of the same table."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from preftune.data.formats import reader
from preftune.errors import UserError
from tests.training import runs

KILLED = -9
TALKS = "conversation_id,user,assistant\n1,Hi?,Hello!\n1,Who are you?,A model.\n2,Bye.,See you soon!\n3,When?,At nine o'clock.\n"
EACH_ALONE = "{prompt: user, completion: assistant}"


def begin(model: Path, folder: Path, *words: str) -> list[str]:
    """The words of a run on this table that was killed after its first checkpoint."""
    data = folder / "talks.csv"
    data.write_text(TALKS)
    settings = (
        f"data.path={data}",
        "data.limit=null",
        "eval_fraction=0",
        "eval_every=null",
        "prompts_per_step=1",
        *words,
    )
    command = runs.command("sft", model, folder / "run", *settings)
    assert runs.run(command, folder / "log", failpoint="checkpoint.after_rename:kill") == KILLED, (
        folder / "log"
    ).read_text()
    return command


def forget(run: Path, **config: Any) -> None:
    """Write `run.json` as releases did that recorded the files alone."""
    manifest = json.loads((run / "run.json").read_text())
    del manifest["read_as"]
    manifest["config"]["data"] |= config
    (run / "run.json").write_text(json.dumps(manifest))


def test_a_run_of_an_earlier_release_is_refused_with_the_option_that_brings_its_records_back(
    tiny_llama: Path, tmp_path: Path
) -> None:
    command = begin(tiny_llama, tmp_path, f"data.columns={EACH_ALONE}")
    forget(tmp_path / "run", columns=None)
    today = [word for word in command if not word.startswith("data.columns=")]
    before = runs.digests_of_tree(tmp_path / "run")
    with pytest.raises(
        UserError, match=r"did not begin with these records.*--columns '\{prompt: user, completion: assistant\}'"
    ):
        runs.train(today)
    assert runs.digests_of_tree(tmp_path / "run") == before
    assert runs.train(command) == 0


def test_a_run_reads_its_table_as_it_did_though_the_reading_changed(
    tiny_llama: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = begin(tiny_llama, tmp_path)
    monkeypatch.setattr(reader, "detect_reading", None)  # what a later release would read
    assert runs.train(command) == 0


def test_other_columns_are_refused_where_they_change_the_records(tiny_llama: Path, tmp_path: Path) -> None:
    command = begin(tiny_llama, tmp_path)
    with pytest.raises(UserError, match=r"talks\.csv is read as other records"):
        runs.train([*command, f"data.columns={EACH_ALONE}"])
