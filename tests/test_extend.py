"""Code of users that was written for earlier releases: what it imports is still there, and does the same."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path

import pytest

import preftune
from preftune import extend
from preftune._compat import read_table
from preftune.runs.custom_code import load_custom_object
from tests import tiny
from tests.methods.test_added import SHARED
from tests.training.online import small

MOVED = read_table()["modules"]
EXAMPLES = Path(__file__).parent / "releases" / "82972ff"
"""The examples of the page Extend in 1c2835c3 and 82972ff."""


def test_a_method_on_records_of_an_earlier_release_trains(tmp_path: Path) -> None:
    run = preftune.train(
        f"{EXAMPLES}/exponential.py:METHOD", model=tiny.save(tmp_path / "model"), data={"path": "sample:hh_pairs", "limit": 8},
        output=tmp_path / "run", max_length=160, tokens_per_microbatch=320, **SHARED,
    )  # fmt: skip
    assert run.metrics[0]["loss"] == pytest.approx(1.0, abs=1e-5), "exp(0), while the policy is the reference"


@pytest.mark.long
def test_an_online_method_of_an_earlier_release_trains(tmp_path: Path) -> None:
    place = small.place(tmp_path)
    run = preftune.train(
        f"{EXAMPLES}/median.py:METHOD", model=place / "model", data=place / "prompts.jsonl", output=tmp_path / "run",
        reward=f"{place}/rule.py:rule", rollout={"max_new_tokens": 8}, max_length=48, tokens_per_microbatch=80, **SHARED,
    )  # fmt: skip
    assert run.status == "finished" and any(row["grad_norm"] > 0 for row in run.metrics)


@pytest.mark.parametrize("old", MOVED)
def test_a_moved_module_is_found_under_its_old_name(old: str) -> None:
    assert import_module(old) is import_module(MOVED[old])


def test_every_old_name_warns_and_gives_the_renamed_object() -> None:
    for module, names in read_table()["names"].items():
        for old_name, target in names.items():
            new_module, _, new_name = target.rpartition(":")
            with pytest.warns(DeprecationWarning, match=f"is now .*{new_name}"):
                found = getattr(import_module(module), old_name)
            assert found is vars(import_module(new_module or module))[new_name]


def test_a_module_that_left_its_package_is_still_imported_from_it() -> None:
    assert import_module("preftune.runs").device is import_module("preftune.utils.device")
    assert import_module("preftune.feedback.app").serve is import_module("preftune.serving.server")
    assert not hasattr(import_module("preftune.runs"), "nothing")


def test_what_is_in_a_moved_package_is_found_too() -> None:
    assert import_module("preftune.formats.table") is import_module("preftune.data.formats.table")
    with pytest.raises(ModuleNotFoundError, match="nothing"):
        import_module("preftune.formats.nothing")


def test_formats_as_a55290e_and_81b9547_documented_them(tmp_path: Path) -> None:
    rows = preftune.formats.read("sample:hh_pairs", limit=2)  # type: ignore[attr-defined]
    assert preftune.formats.write(rows.examples, tmp_path / "rows.jsonl", "trl").path  # type: ignore[attr-defined]


def test_the_reward_function_of_the_recipes_of_82972ff() -> None:
    friendly = load_custom_object(
        str(Path(__file__).parents[1] / "recipes" / "tone.py") + ":friendly", "reward function"
    )
    example = extend.Example("Where is it?", ())
    assert friendly(example, extend.Response("On its way!", finished=True)) == 1
