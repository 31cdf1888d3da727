"""The context of a training job: output directory, signals, process group, threads, and the decision to resume."""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import torch
from rich.console import Console

from preftune.config.run import RunConfig
from preftune.distributed.world import Processes
from preftune.errors import UserError
from preftune.hub.huggingface import get_pinned_commit
from preftune.language import t
from preftune.runs.callbacks import Callbacks, Moment
from preftune.runs.checkpoint import saved_steps
from preftune.runs.directory import CHECKPOINTS, FINAL, RunDirectory
from preftune.runs.manifest import RUN_FILE, RunManifest, RunSession, SplitRule
from preftune.runs.metrics import RowKind
from preftune.runs.resume import (
    COLUMN_SETTINGS,
    MUTABLE_ON_RESUME,
    ResumeState,
    find_extending_settings,
    list_explicit_settings,
    migrate_manifest,
)
from preftune.runs.tracking.trackers import Trackers
from preftune.utils.durable import failpoint
from preftune.utils.signals import NOTHING_SAVED, STOPPING_NOTICE, GracefulStop, Stopped


class Job:
    """Context manager that locks the output directory for this process and turns signals into a graceful stop.

    While `stop.patient` is False, a signal raises Stopped immediately: set it to True before work that must be saved.
    In a distributed run, only rank 0 has a `directory` and prints. `resume_state` describes the run that it holds.
    """

    def __init__(self, config: RunConfig, console: Console) -> None:
        self.config = config
        self.console = console
        self.output = Path(config.output)

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            is_rank_zero = os.environ.get("RANK", "0") == "0"
            self.stop = stack.enter_context(GracefulStop(STOPPING_NOTICE if is_rank_zero else ""))
            self.stop.patient = False
            if is_run_directory(self.output):
                steps = saved_steps(self.output / CHECKPOINTS)
                at_step = t(", at step {step}", steps[-1]) if steps else ""
                self.stop.kept = t("Stopped while loading. The run in {output} is as it was{at}", self.output, at_step)
            self.world = Processes.join(self.config.device, self.config.sequence_parallel)
            stack.push(lambda kind, error, trace: self.world.leave(error))
            if self.config.threads:
                torch.set_num_threads(self.config.threads)
            if not self.world.first:
                self.console = Console(quiet=True)
            report_to = self.config.report_to if self.world.first else ()
            self.trackers = stack.enter_context(Trackers(report_to, self.output, self._warn))
            self.callbacks = Callbacks(self.config.callbacks)
            self.directory = stack.enter_context(RunDirectory(self.output)) if self.world.first else None
            # Only under the lock can no other process change the manifest, so all ranks use what rank 0 reads now.
            self.resume_state = self.world.broadcast_result(lambda: ResumeState.read(self.config))
            self._stack = stack.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stack.__exit__(kind, error, trace)
        if isinstance(error, Stopped) and self.config.restart:
            self.console.print(
                "To continue this run, leave out restart=true: it begins anew each time.", soft_wrap=True
            )

    def _warn(self, line: str) -> None:
        self.console.print(line, style="yellow", soft_wrap=True, markup=False, highlight=False)

    def begin(
        self,
        method: str,
        hashes: Mapping[str, str],
        model_hash: str,
        judgements: Mapping[str, str] | None = None,
        *,
        read_as: Mapping[str, Any] | None = None,
        counts_tokens: bool = False,
        can_grow: bool = False,
        split: SplitRule | None = None,
    ) -> bool:
        """Write `run.json` and return True, or return False if this run is already finished.

        `hashes` maps every input except the model to train (data files, other models, judges) to its SHA-256.
        `judgements` identifies the human annotations in the data, by feedback project. `read_as` records how files were
        read; a run that `counts_tokens` detects changed records itself. With `can_grow`, a run may be extended by more
        steps, even a finished one. `split` is the rule of its held-out split.

        Raises UserError if the directory holds a run with other settings or inputs.
        """
        finished = False
        if self.directory is not None:
            if self.config.restart:
                self._set_old_run_aside(self.directory, hashes)
            config = self.config.model_dump(mode="json")
            session = RunSession.begin([sys.executable, *sys.argv], torch.get_num_threads())
            parents = self._find_parent_runs()
            current = RunManifest.begin(
                method,
                config,
                session=session,
                given=list_explicit_settings(self.config),
                data=hashes,
                judgements=judgements or {},
                read_as=read_as or {},
                model_hash=model_hash,
                model_commit=get_pinned_commit(self.config.model),
                parents=parents,
                split=split,
            )
            migrate = partial(migrate_manifest, type(self.config))
            previous = self.resume_state.manifest
            extending: set[str] = set()
            if can_grow and previous:
                extending = find_extending_settings(self.config, migrate(previous).config)
            may_change = MUTABLE_ON_RESUME | extending
            if previous and (previous.read_as or counts_tokens):  # the records themselves are compared
                may_change |= COLUMN_SETTINGS
            decision = self.directory.decide_resume(
                current, self.config.resume, may_change=may_change, as_today=migrate, previous=previous
            )
            finished = decision == "finished" and self.directory.final.is_dir() and not extending
            if extending:
                self._announce_extension(extending)
            if not finished:
                self.directory.write_manifest(previous.resumed(current) if previous else current)
        if self.world.share(finished):
            self.console.print(
                t("This run is finished: its model is in {folder}.", self.output / FINAL), soft_wrap=True
            )
            return False
        return True

    def _set_old_run_aside(self, directory: RunDirectory, hashes: Mapping[str, str]) -> None:
        """Move an existing run out of the output directory, keeping the input files that `hashes` names."""
        inputs = [name for names in hashes for name in names.split(", ")]
        if aside := directory.set_aside(inputs):
            self.stop.kept = NOTHING_SAVED
            self.console.print(t("The old run is now in {folder}. This one begins anew.", aside), soft_wrap=True)

    def _find_parent_runs(self) -> list[str]:
        """Return the directories of the runs that produced the starting model and the reference model."""
        folders = [Path(name).parent for name in (self.config.model, self.config.reference) if name]
        return [str(folder) for folder in folders if is_run_directory(folder)]

    def _announce_extension(self, changed: Collection[str]) -> None:
        """Print how the `changed` settings extend the run. Raises UserError if it cannot be extended."""
        if not saved_steps(self.output / CHECKPOINTS):
            if not (self.output / FINAL).is_dir():
                return  # it stopped before its first checkpoint, so it starts from step 0
            fix = t("Start a new run from its model: model={model}", self.output / FINAL)
            raise UserError(
                "this run has no checkpoint, so it cannot be trained for longer", where=str(self.output), fix=fix
            )
        line = "This run is trained for longer and goes on from its last checkpoint."
        if "alarms" in changed:
            line += " An alarm ended it there; no alarm ends it now."
        if "epochs" in changed and (self.config.schedule != "constant" or self.config.warmup):
            line += (
                " From here its learning rate follows the schedule of the longer run; "
                "the steps before had that of the shorter one."
            )
        self.console.print(line, soft_wrap=True)

    def should_stop(self, during: str) -> bool:
        """Return whether a signal asks to abort the phase `during`. Distributed runs stop only between steps."""
        failpoint(f"{during}.microbatch")
        return self.world.size == 1 and self.stop.requested is not None

    def tell(self, name: str, moment: Moment) -> dict[str, float]:
        """Call the callback hook `name` in every process and return the metrics added on rank 0.

        Any process may stop the run.
        """
        if not self.callbacks.has_hook(name):
            return {}
        added = self.world.gather((self.callbacks.tell(name, moment), self.callbacks.stopped))
        self.callbacks.stopped = next((reason for _, reason in added if reason), "")
        return added[0][0]

    def log(self, step: int, kind: RowKind, row: Mapping[str, Any]) -> None:
        """Append a row to `metrics.jsonl` and forward it to the experiment trackers."""
        if self.directory is not None:
            self.directory.metrics.append(step, kind, row)
            self.trackers.update()


def is_run_directory(path: Path) -> bool:
    """Return whether the folder is a run's output directory."""
    return (path / RUN_FILE).is_file()
