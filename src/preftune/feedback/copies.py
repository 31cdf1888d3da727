"""Where a project's conversations were copied to: its runs and comparisons, which are cleaned, and exports."""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from sqlalchemy import Engine, select

from preftune.data.token_cache import remove_cached_data
from preftune.errors import UserError
from preftune.feedback.database import DATABASE_FILE, get_project_id, get_setting, log_event, set_setting
from preftune.feedback.deployments import list_models
from preftune.feedback.schema import events
from preftune.feedback.scrubbing import Erasure, scrub_folders
from preftune.runs.directory import CHECKPOINTS, FINAL, is_run_locked
from preftune.runs.job_files import JOB_LOCK_FILE, JOB_OUTPUT_FILE
from preftune.runs.manifest import read_manifest
from preftune.utils.durable import is_locked

RUNS_SETTING = "runs folders"
EXPORTED_EVENT = "exported feedback"
BACKUP_EVENT = "made a backup"
ROUND_PLAN_FILE = "round.json"
ROUND_JOB = "next-round"
"""The folder of the job with which the app starts a round."""
_RECORD_FILES = ("training.jsonl", "held-out.jsonl")
_SEARCH_DEPTH = 4
_MAX_SEARCHED_BYTES = 2**27
_MAX_SEARCHED_PHRASES = 20
_MIN_PHRASE_BYTES = 16
_WEIGHT_SUFFIXES = (".safetensors", ".gguf")


def remember_runs_folder(engine: Engine, runs: Path) -> None:
    """Record a folder in which the project's runs are written, so that a deletion finds them from anywhere."""
    known = json.loads(get_setting(engine, RUNS_SETTING) or "[]")
    if str(runs.resolve()) not in known:
        set_setting(engine, RUNS_SETTING, json.dumps([*known, str(runs.resolve())]))


def remember_export(engine: Engine, file: Path, event: str = EXPORTED_EVENT) -> None:
    """Record an export or a backup in the audit log, so that a deletion can name it."""
    with engine.begin() as connection:
        log_event(connection, None, event, {"file": str(file.resolve())})


def list_exports(engine: Engine, since: float) -> list[Path]:
    """Return the exports and backups that were written after `since` and are still there."""
    query = select(events.c.details).where(events.c.what.in_((EXPORTED_EVENT, BACKUP_EVENT)), events.c.created >= since)
    with engine.connect() as connection:
        files = {Path(details["file"]) for details in connection.scalars(query)}
    return sorted(file for file in files if os.path.isfile(file))


def _get_project_folder(engine: Engine) -> Path | None:
    file = Path(str(engine.url.database))
    return file.resolve().parent if engine.dialect.name == "sqlite" and file.name == DATABASE_FILE else None


def list_runs_folders(engine: Engine) -> list[Path]:
    """Return the existing folders that may hold the project's runs: the recorded ones, and the default places."""
    roots = [Path(root) for root in json.loads(get_setting(engine, RUNS_SETTING) or "[]")]
    roots.append(Path("runs"))
    if project := _get_project_folder(engine):
        roots += [project / "runs", project.parent / "runs"]
    roots += [folder.parent for folder in _find_candidate_folders(engine)]
    return sorted({root.resolve() for root in roots if os.path.isdir(root)})


def _find_candidate_folders(engine: Engine) -> dict[Path, str]:
    """Return the existing folder of each model that was a candidate, with the model's state."""
    states: dict[Path, str] = {}
    for model in list_models(engine):
        comparison = model.comparison_folder
        if comparison and (os.path.isdir(comparison) or os.path.isfile(comparison.with_name(ROUND_PLAN_FILE))):
            states.setdefault(comparison.parent.resolve(), model.state)
    return states


@dataclass
class Cleanup:
    """The outcome of `clean_runs`."""

    cleaned: list[Path] = field(default_factory=list)
    """The files that were rewritten or deleted."""
    waiting: list[Path] = field(default_factory=list)
    """Folders that are in use or cannot be written."""


def clean_runs(engine: Engine, erasure: Erasure) -> Cleanup:
    """Remove deleted conversations from the project's runs and comparisons."""
    project = get_project_id(engine)
    states = _find_candidate_folders(engine)
    roots = list_runs_folders(engine)
    # A round that is running may still write what it has read.
    busy_roots = [root for root in roots if is_locked(root / f".round-{project}.lock")]
    runs = {run: _find_companions(root, run) for root in roots for run in _find_runs(root, project)}
    runs |= {folder: [] for folder in states if folder not in runs}
    deployed = {Path(model.location).parent for model in list_models(engine)}
    cleanup = Cleanup(waiting=list(busy_roots))
    for run, companions in runs.items():
        is_unfinished_round = (run / ROUND_PLAN_FILE).exists() and run not in deployed and ".old-" not in run.name
        if run.parent in busy_roots and (is_unfinished_round or states.get(run) == "candidate"):
            continue
        folders = [run, *companions]
        if any(is_run_locked(folder) or is_locked(folder / JOB_LOCK_FILE) for folder in folders):
            cleanup.waiting.append(run)
            continue
        try:
            changed = scrub_folders(folders, erasure)
            if changed:
                remove_cached_data(run)
                changed += _empty_job_logs([*folders, run.parent / ROUND_JOB])
            if changed and is_unfinished_round:
                _restart_round(run)
        except OSError:
            cleanup.waiting.append(run)
        else:
            cleanup.cleaned += changed
    return cleanup


def _empty_job_logs(folders: Sequence[Path]) -> list[Path]:
    """Empty the output of these jobs, in which training shows a sample record."""
    logs = [folder / JOB_OUTPUT_FILE for folder in folders]
    written = [log for log in logs if log.is_file() and log.stat().st_size]
    for log in written:
        os.truncate(log, 0)
    return written


def _restart_round(run: Path) -> None:
    """Delete an interrupted round, which cannot resume on other data. The next round plans it again."""
    if not (run / FINAL).exists() or run.name.startswith("."):
        shutil.rmtree(run)
    else:  # killed just after training, or its project has moved: the model stays, and the next round takes a new name
        (run / ROUND_PLAN_FILE).unlink()


def _find_runs(folder: Path, project: str, depth: int = _SEARCH_DEPTH) -> Iterator[Path]:
    """Yield the folders below `folder` that were written from the project's feedback."""
    children = []
    with suppress(OSError):
        children = sorted(child for child in folder.iterdir() if child.is_dir())
    for child in children:
        if _is_run_of_project(child, project):
            yield child
        elif depth > 1 and child.name not in (CHECKPOINTS, FINAL):
            yield from _find_runs(child, project, depth - 1)


def _is_run_of_project(folder: Path, project: str) -> bool:
    for name in (ROUND_PLAN_FILE, *_RECORD_FILES):
        with suppress(OSError), (folder / name).open("rb") as file:
            if project.encode() in file.readline():
                return True
    with suppress(UserError):  # a file of another program
        if manifest := read_manifest(folder):
            if manifest.judgements:
                return project in manifest.judgements
            return any(name.startswith("feedback:") for name in manifest.data)  # online methods record no lineage
    return False


def _find_companions(root: Path, run: Path) -> list[Path]:
    """Return the folder of the run's *Did it get better?*, if there is one."""
    compared = root / f"compared-{'-'.join(run.relative_to(root).parts)}"
    return [compared] if compared.is_dir() else []


def search_files(engine: Engine, texts: Collection[str]) -> list[Path]:
    """Return the files in the project's folder and its runs folders that contain a long phrase of these texts."""
    phrases = _choose_phrases(texts)
    roots = [*list_runs_folders(engine), *filter(None, [_get_project_folder(engine)])]
    if not phrases:
        return []
    found = []
    for file in sorted({Path(place, name) for root in roots for place, _, names in os.walk(root) for name in names}):
        # Closing a SQLite file would release this process's locks on it.
        if file.suffix in _WEIGHT_SUFFIXES or file.name.startswith(DATABASE_FILE) or FINAL in file.parts[-3:-1]:
            continue
        with suppress(OSError):
            if file.is_file() and file.stat().st_size <= _MAX_SEARCHED_BYTES:
                content = file.read_bytes()
                if any(phrase in content for phrase in phrases):
                    found.append(file)
    return found


def _choose_phrases(texts: Collection[str]) -> Sequence[bytes]:
    """Return the longest stretches that no file format escapes and no mask replaces, as UTF-8 and as ASCII JSON."""
    longest = {max(re.split(r"""\S*@\S*|[\d"'<>&\\\n\r\t]""", text), key=len).strip()[:200] for text in texts}
    usable = [phrase for phrase in longest if len(phrase.encode()) >= _MIN_PHRASE_BYTES]
    chosen = sorted(usable, key=lambda phrase: (-len(phrase), phrase))[:_MAX_SEARCHED_PHRASES]
    return list({form.encode() for phrase in chosen for form in (phrase, json.dumps(phrase)[1:-1])})
