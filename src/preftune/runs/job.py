"""What surrounds every long job: output directory, signals, device, threads, and whether it starts, continues or is finished already."""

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
from preftune.errors import UserError
from preftune.language import t
from preftune.runs.begun import COLUMNS, MAY_CHANGE, as_today, changed_to_go_on, given
from preftune.runs.callbacks import Callbacks, Moment
from preftune.runs.checkpoint import saved_steps
from preftune.runs.directory import CHECKPOINTS, FINAL, RunDirectory
from preftune.runs.distributed import Processes
from preftune.runs.durable import failpoint
from preftune.runs.hub import commit_of
from preftune.runs.manifest import RUN_FILE, RunManifest, RunSession, SplitRule
from preftune.runs.metrics import Kind
from preftune.runs.signals import NOTHING, NOTICE, GracefulStop, Stopped
from preftune.runs.tracking.trackers import Trackers


class Job:
    """`with Job(config, console) as job:` holds the output directory for this process and turns signals into a clean end.

    Until `stop.patient` is set to True, a signal ends the work at once by raising Stopped: set it before work that must be saved.
    Of several processes only the first has a `directory`, and prints.
    """

    def __init__(self, config: RunConfig, console: Console) -> None:
        self.config, self.console = config, console
        self.output = Path(config.output)

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self.stop = stack.enter_context(GracefulStop(NOTICE if os.environ.get("RANK", "0") == "0" else ""))
            self.stop.patient = False
            if is_run(self.output):
                steps = saved_steps(self.output / CHECKPOINTS)
                at = t(", at step {step}", steps[-1]) if steps else ""
                self.stop.kept = t("Stopped while loading. The run in {output} is as it was{at}", self.output, at)
            self.world = Processes.join(self.config.device, self.config.sequence_parallel)
            stack.push(lambda kind, error, trace: self.world.leave(error))
            if self.config.threads:
                torch.set_num_threads(self.config.threads)
            if not self.world.first:
                self.console = Console(quiet=True)
            say = lambda line: self.console.print(line, style="yellow", soft_wrap=True, markup=False, highlight=False)
            self.trackers = stack.enter_context(Trackers(self.config.report_to if self.world.first else (), self.output, say))
            self.callbacks = Callbacks(self.config.callbacks)
            self.directory = stack.enter_context(RunDirectory(self.output)) if self.world.first else None
            self._stack = stack.pop_all()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._stack.__exit__(kind, error, trace)
        if isinstance(error, Stopped) and self.config.restart:
            self.console.print("To continue this run, leave out restart=true: it begins anew each time.", soft_wrap=True)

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
        """Write `run.json` and return True, or return False if this run is finished already.

        `hashes` maps every other input (data files, further models, judges) to its SHA-256, `judgements` are those of people in
        the data, by feedback project. `read_as` says how files were read; a run that `counts_tokens` finds out
        itself if its records changed. With `can_grow` a run may take more steps than it did, also one that is finished.
        `split` is the rule by which it holds records out.
        Raises UserError if the directory holds a run with other settings or inputs.
        """
        finished = False
        if self.directory is not None:
            if self.config.restart and (aside := self.directory.set_aside([name for names in hashes for name in names.split(", ")])):
                self.stop.kept = NOTHING
                self.console.print(t("The old run is now in {folder}. This one begins anew.", aside), soft_wrap=True)
            config = self.config.model_dump(mode="json")
            session = RunSession.begin([sys.executable, *sys.argv], torch.get_num_threads())
            parents = [str(path) for name in (self.config.model, self.config.reference) if name and is_run(path := Path(name).parent)]
            current = RunManifest.begin(
                method, config, session=session, given=given(self.config), data=hashes, judgements=judgements or {}, read_as=read_as or {},
                model_hash=model_hash, model_commit=commit_of(self.config.model), parents=parents, split=split,
            )  # fmt: skip
            read = partial(as_today, type(self.config))
            previous = self.directory.manifest()
            more = changed_to_go_on(self.config, read(previous).config) if can_grow and previous else set[str]()
            may_read = COLUMNS if previous and (previous.read_as or counts_tokens) else frozenset[str]()  # the records are compared
            decision = self.directory.decide_resume(current, self.config.resume, may_change=MAY_CHANGE | more | may_read, as_today=read)
            finished = decision == "finished" and self.directory.final.is_dir() and not more
            if more:
                self._go_further(more)
            if not finished:
                self.directory.write_manifest(previous.resumed(current) if previous else current)
        if self.world.share(finished):
            self.console.print(t("This run is finished: its model is in {folder}.", self.output / FINAL), soft_wrap=True)
            return False
        return True

    def _go_further(self, changed: Collection[str]) -> None:
        """Say how a run goes on that takes more steps than it did, by these settings. Raises UserError if it cannot."""
        if not saved_steps(self.output / CHECKPOINTS):
            if not (self.output / FINAL).is_dir():
                return  # it was stopped before its first checkpoint, and begins
            fix = t("Start a new run from its model: model={model}", self.output / FINAL)
            raise UserError("this run has no checkpoint, so it cannot be trained for longer", where=str(self.output), fix=fix)
        line = "This run is trained for longer and goes on from its last checkpoint."
        line += " An alarm ended it there; no alarm ends it now." if "alarms" in changed else ""
        if "epochs" in changed and (self.config.schedule != "constant" or self.config.warmup):
            line += " From here its learning rate follows the schedule of the longer run; the steps before had that of the shorter one."
        self.console.print(line, soft_wrap=True)

    def should_stop(self, during: str) -> bool:
        """Whether to give up what is `during` between two micro-batches, after a signal. Several processes stop after a step only."""
        failpoint(f"{during}.microbatch")
        return self.world.size == 1 and self.stop.requested is not None

    def tell(self, name: str, moment: Moment) -> dict[str, float]:
        """Call a method of the callbacks in every process. Returns the metrics added in the first; any process may end the run."""
        if not self.callbacks.wants(name):
            return {}
        added = self.world.gather((self.callbacks.tell(name, moment), self.callbacks.stopped))
        self.callbacks.stopped = next((reason for _, reason in added if reason), "")
        return added[0][0]

    def log(self, step: int, kind: Kind, row: Mapping[str, Any]) -> None:
        """Add a row to `metrics.jsonl`, from where the trackers get it."""
        if self.directory is not None:
            self.directory.metrics.append(step, kind, row)
            self.trackers.update()


def is_run(path: Path) -> bool:
    """Whether the folder is a run's output directory."""
    return (path / RUN_FILE).is_file()
