"""The version of a commit, from a clone, a clone of one commit, an archive and a folder without git."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from packaging.version import Version

import preftune
from preftune import version as module
from preftune.runs.manifest import package_versions

FILE = "src/preftune/version.py"
FIRST, SECOND = "2026-01-02T03:04:05Z", "2026-01-02T04:04:05Z"


def git(folder: Path, *words: str, time: str = FIRST) -> str:
    person = {
        f"GIT_{who}_{what}": f"{what.lower()}@example.org"
        for who in ("AUTHOR", "COMMITTER")
        for what in ("NAME", "EMAIL")
    }
    environment = {
        "PATH": "/usr/bin:/bin",
        "HOME": str(folder),
        "GIT_COMMITTER_DATE": time,
        "GIT_AUTHOR_DATE": time,
        **person,
    }
    return subprocess.run(
        ["git", *words], cwd=folder, env=environment, capture_output=True, text=True, check=True
    ).stdout.strip()


def built(folder: Path) -> str:
    """What the build of a package in this folder is told."""
    code = "import runpy, sys; print(runpy.run_path(sys.argv[1])['of_source']())"
    return subprocess.run(
        [sys.executable, "-S", "-c", code, folder / FILE], capture_output=True, text=True, check=True
    ).stdout.strip()


@pytest.fixture
def source(tmp_path: Path) -> Path:
    """A repository with this one file and a commit."""
    folder = tmp_path / "source"
    (folder / FILE).parent.mkdir(parents=True)
    (folder / FILE).write_bytes(Path(module.__file__).read_bytes())
    (folder / ".gitattributes").write_bytes((Path(__file__).parents[1] / ".gitattributes").read_bytes())
    git(folder, "init", "-q")
    git(folder, "add", ".")
    git(folder, "commit", "-qm", "one")
    return folder


def test_each_commit_is_newer_than_the_one_before_and_than_the_release(source: Path) -> None:
    found = [Version(module.RELEASE), Version(built(source))]
    git(source, "commit", "-q", "--allow-empty", "-m", "two", time=SECOND)
    found.append(Version(built(source)))
    assert found == sorted(found) and len(set(found)) == 3
    assert str(found[1]).startswith(f"{module.RELEASE}.post20260102030405+")
    assert str(found[2].local) == git(source, "rev-parse", "HEAD")[:8]


def test_a_clone_of_one_commit_and_an_archive_have_the_version_of_the_whole(source: Path, tmp_path: Path) -> None:
    git(source, "commit", "-q", "--allow-empty", "-m", "two", time=SECOND)
    git(tmp_path, "clone", "-q", "--depth=1", f"file://{source}", "shallow")
    git(source, "archive", "--prefix=archive/", "-o", str(tmp_path / "archive.tar"), "HEAD")
    subprocess.run(["tar", "xf", "archive.tar"], cwd=tmp_path, check=True)
    assert built(tmp_path / "shallow") == built(tmp_path / "archive") == built(source)


def test_changed_files_and_files_without_git_have_versions_of_their_own(source: Path, tmp_path: Path) -> None:
    found = [built(source)]
    for text in ("a = 1\n", "a = 2\n"):
        (source / "src/preftune/new.py").write_text(text)
        found.append(built(source))
    (source / ".git").rename(tmp_path / "elsewhere")
    found.append(built(source))
    (source / "src/preftune/new.py").write_text("a = 3\n")
    found.append(built(source))
    assert len(set(map(Version, found))) == 5
    assert all(version.startswith(found[0]) for version in found[1:3])


def test_a_run_records_the_version_that_the_command_prints() -> None:
    assert package_versions()["preftune"] == preftune.__version__ == module.version()
    assert re.match(re.escape(module.RELEASE), preftune.__version__)


def test_an_installed_copy_without_its_commit_has_the_version_of_its_package(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "version_from_commit", lambda: "")
    monkeypatch.setattr(module.metadata, "version", lambda name: {"preftune": "1.2"}[name])
    assert module.version.__wrapped__() == "1.2"
    monkeypatch.setattr(module, "version_from_commit", lambda: "1.3.post4")
    assert module.version.__wrapped__() == "1.3.post4"
