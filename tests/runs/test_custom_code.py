"""Files of the user's own that import the modules beside them."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from preftune.runs import custom_code
from preftune.runs.manifest import RunManifest, RunSession, find_resume_conflicts

REWARDS = (
    "import helpers\n\ndef reward():\n    return helpers.VALUE\n\ndef late():\n    import more\n    return more.VALUE\n"
)


@pytest.fixture(autouse=True)
def imports() -> Iterator[None]:
    """What a test imports is forgotten after it."""
    path, modules = [*sys.path], {**sys.modules}
    yield
    sys.path[:] = path
    for name in {*sys.modules} - {*modules}:
        del sys.modules[name]
    custom_code._sibling_modules.clear()


def folder(place: Path, value: int) -> str:
    place.mkdir()
    (place / "rewards.py").write_text(REWARDS)
    (place / "helpers.py").write_text("from parts.inner import VALUE\n")
    (place / "parts").mkdir()
    (place / "parts" / "inner.py").write_text(f"VALUE = {value}\n")
    (place / "more.py").write_text(f"VALUE = {10 * value}\n")
    return f"{place}/rewards.py"


def test_each_file_imports_what_is_beside_it(tmp_path: Path) -> None:
    one, two = folder(tmp_path / "one", 1), folder(tmp_path / "two", 2)
    assert [custom_code.load_custom_object(f"{file}:reward", "function")() for file in (one, two, one)] == [1, 2, 1]


def test_also_inside_a_function_that_runs_later(tmp_path: Path) -> None:
    assert custom_code.load_custom_object(f"{folder(tmp_path / 'one', 1)}:late", "function")() == 10


def test_two_files_of_a_folder_share_their_module(tmp_path: Path) -> None:
    file = folder(tmp_path / "one", 1)
    Path(file).with_name("watch.py").write_text("import helpers\n")
    custom_code.load_custom_object(f"{file}:reward", "function")
    assert custom_code.load_custom_object(f"{tmp_path}/one/watch.py:helpers", "module") is sys.modules["helpers"]


def test_a_module_of_the_folder_does_not_replace_an_installed_one(tmp_path: Path) -> None:
    file = folder(tmp_path / "one", 1)
    Path(file).with_name("colorsys.py").write_text("mine = True\n")
    custom_code.load_custom_object(f"{file}:reward", "function")
    sys.modules.pop("colorsys", None)
    import colorsys

    assert not hasattr(colorsys, "mine")


def manifest(code: str) -> RunManifest:
    return RunManifest.begin("dpo", {}, data={"my.py:reward": code}, session=RunSession.begin([], 1))


def test_a_run_remembers_the_imported_modules_too(tmp_path: Path) -> None:
    word = f"{folder(tmp_path / 'one', 1)}:reward"
    custom_code.load_custom_object(word, "function")
    before = custom_code.hash_source_file(word)
    assert custom_code.hash_custom_code(custom_code.load_custom_object(word, "function"), word) == before
    (tmp_path / "one" / "parts" / "inner.py").write_text("VALUE = 3\n")
    after = custom_code.hash_source_file(word)
    assert list(find_resume_conflicts(manifest(before), manifest(after), ()))
    alone = before.partition("+")[0]
    assert not list(find_resume_conflicts(manifest(alone), manifest(after), ())), (
        "an earlier release did not record them"
    )
    assert list(find_resume_conflicts(manifest("0" * 16), manifest(after), ()))
