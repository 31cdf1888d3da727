"""The command `preftune sweep`: a hyperparameter grid search, with runs in sequence or one on each GPU."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console

from preftune.api.sweep import make_trial_folder_name, require_held_out_data
from preftune.cli.common.arguments import is_setting, join_flag_values, resolve_arguments
from preftune.errors import EXIT_NONFINITE, EXIT_SIGINT, EXIT_SIGTERM, EXIT_USER, UserError
from preftune.language import t, use_language
from preftune.utils.signals import block_sigint

if TYPE_CHECKING:
    from preftune.config.run import RunConfig

POLL_SECONDS = 0.05
"""Seconds between two polls of the processes."""
_STOP_SIGNALS = {EXIT_SIGINT: signal.SIGINT, EXIT_SIGTERM: signal.SIGTERM}
"""The signal that stopped a run, by its exit code."""


@dataclass(frozen=True)
class Trial:
    """One run of a sweep: the values of the varied settings, and its command."""

    settings: Mapping[str, str]
    folder: Path
    words: tuple[str, ...]
    """The command-line arguments after `preftune`."""
    config: RunConfig

    @property
    def title(self) -> str:
        """The settings as on the command line."""
        return " ".join(f"{key}={value}" for key, value in self.settings.items())


def plan_trials(words: Sequence[str]) -> tuple[Path, list[Trial]]:
    """Return the sweep's folder and a trial for each combination of the settings that have several values.

    Validates all trials before any of them runs, and raises UserError.
    """
    varied: dict[str, list[str]] = {}
    fixed: list[str] = []
    output = ""
    for word in join_flag_values(words):
        key, _, value = word.partition("=")
        values = split_values(value) if is_setting(word) else [value]
        if key.lstrip("-") == "output" and is_setting(word):
            output = value
        elif len(values) > 1:
            if "" in values or len(set(values)) < len(values):
                raise UserError("a value is empty or given twice", where=word, fix="Write each once: lr=1e-6,5e-6.")
            varied[key.lstrip("-")] = values
        else:
            fixed.append(word)
    if not varied:
        raise UserError(
            "no setting has several values", fix="Write them with commas: preftune sweep dpo.yaml lr=1e-6,5e-6,1e-5"
        )
    combinations = [dict(zip(varied, values, strict=True)) for values in product(*varied.values())]
    if not output:
        _, first_config = resolve_arguments([*fixed, *_format_overrides(combinations[0])])
        output = f"{first_config.output}-sweep"
    folder = Path(output)
    planned = []
    for settings in combinations:
        trial_folder = folder / make_trial_folder_name(settings)
        command = [*fixed, *_format_overrides(settings), f"output={json.dumps(str(trial_folder))}"]
        _, config = resolve_arguments(command, start=True)
        require_held_out_data(config.eval_data, config.eval_fraction)
        planned.append(Trial(settings, trial_folder, ("train", *command), config))
    return folder, planned


def split_values(value: str) -> list[str]:
    """Split at the commas outside of brackets: `[a,b],[c]` has two parts."""
    parts = [""]
    depth = 0
    for character in value:
        if character in "[{":
            depth += 1
        elif character in "]}":
            depth -= 1
        if character == "," and depth == 0:
            parts.append("")
        else:
            parts[-1] += character
    return [part.strip() for part in parts]


def _format_overrides(settings: Mapping[str, str]) -> list[str]:
    return [f"{key}={value}" for key, value in settings.items()]


def is_finished(trial: Trial) -> bool:
    """Return whether the run has finished with these settings and none of its data files is newer.

    If in doubt, returns False and leaves the decision to `preftune train`.
    """
    from preftune.runs.directory import FINAL
    from preftune.runs.manifest import RUN_FILE, find_resume_conflicts, read_manifest
    from preftune.runs.resume import MUTABLE_ON_RESUME, migrate_manifest

    run = read_manifest(trial.folder)
    if run is None or run.status != "finished" or not (trial.folder / FINAL).is_dir():
        return False
    planned = run.model_copy(update={"config": trial.config.model_dump(mode="json")})
    files = [Path(name) for names in run.data for name in names.split(", ")]
    newest = max((file.stat().st_mtime for file in files if file.exists()), default=0.0)
    if any(find_resume_conflicts(migrate_manifest(type(trial.config), run), planned, MUTABLE_ON_RESUME)):
        return False
    return newest < (trial.folder / RUN_FILE).stat().st_mtime


def find_trial_gpus(configs: Sequence[RunConfig]) -> list[str]:
    """Return the GPUs that take one run each, as CUDA_VISIBLE_DEVICES names them; empty if runs share one device."""
    if any(config.device == "cpu" for config in configs):
        return []
    import torch

    count = torch.cuda.device_count()
    if count < 2:
        return []
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "")
    if visible:
        return visible.split(",")[:count]
    return [str(index) for index in range(count)]


def start_trial(trial: Trial, gpu: str | None) -> subprocess.Popen[bytes]:
    """Start the run's process. With a `gpu` it logs to `output.txt` in its folder, otherwise to the terminal."""
    command = [sys.executable, "-P", "-m", "preftune", *trial.words]
    if gpu is None:
        with block_sigint():
            return subprocess.Popen(command, start_new_session=True)
    trial.folder.mkdir(parents=True, exist_ok=True)
    with block_sigint(), open(trial.folder / "output.txt", "ab") as output:
        environment = {**os.environ, "CUDA_VISIBLE_DEVICES": gpu}
        return subprocess.Popen(command, start_new_session=True, env=environment, stdout=output, stderr=output)


@dataclass
class TrialScheduler:
    """A scheduler that runs one trial at a time on each GPU."""

    console: Console
    start: Callable[[Trial, str | None], Any] = start_trial
    running: dict[str | None, tuple[Trial, Any]] = field(default_factory=dict)
    stopped: int = 0
    """The signal that stopped the sweep, or 0."""

    def run(self, every: Sequence[Trial], places: Sequence[str | None]) -> dict[str, int]:
        """Run the unfinished trials on the GPUs in `places`. Return the exit codes of the failed ones, by title."""
        waiting = list(enumerate(every, start=1))
        failed: dict[str, int] = {}
        with self._forward_signals():
            while (waiting and not self.stopped) or self.running:
                free = [place for place in places if place not in self.running]
                if waiting and free and not self.stopped:
                    number, trial = waiting.pop(0)
                    self._launch(trial, t("{number} of {all}: {name}", number, len(every), trial.title), free[0])
                else:
                    failed |= self._collect_exited()
                    time.sleep(POLL_SECONDS)
        return failed

    def _launch(self, trial: Trial, title: str, gpu: str | None) -> None:
        """Start a trial, unless it is already finished."""
        if is_finished(trial):
            self.console.print(t("{title} is finished", title), soft_wrap=True, highlight=False, markup=False)
            return
        location = ""
        if gpu is not None:
            location = t(" on GPU {gpu}; it prints to {folder}/output.txt", gpu, trial.folder)
        self.console.print("\n" + title + location, soft_wrap=True, highlight=False, markup=False, style="bold")
        process = self.start(trial, gpu)
        if self.stopped:  # the signal arrived while the process was starting
            process.send_signal(self.stopped)
        self.running[gpu] = (trial, process)

    def _collect_exited(self) -> dict[str, int]:
        """Free the GPUs of processes that have exited. Return the exit codes of the failed ones, by title."""
        failed = {}
        for gpu, (trial, process) in list(self.running.items()):
            code = process.poll()
            if code is None:
                continue
            del self.running[gpu]
            if code:
                failed[trial.title] = code
            self.stopped = self.stopped or _STOP_SIGNALS.get(code, 0)
        return failed

    @contextmanager
    def _forward_signals(self) -> Iterator[None]:
        """Forward SIGINT and SIGTERM to the runs, which save a checkpoint and exit."""

        def forward(number: int, _: object) -> None:
            self.stopped = number
            for _trial, process in self.running.values():
                process.send_signal(number)

        before = {number: signal.signal(number, forward) for number in (signal.SIGINT, signal.SIGTERM)}
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)


def run_sweep(words: Sequence[str], console: Console, begin: Callable[[Trial, str | None], Any] = start_trial) -> int:
    """Run or resume a sweep, and print which run is best. Return the exit code."""
    folder, planned = plan_trials(words)
    devices = find_trial_gpus([trial.config for trial in planned])
    gpus_used = ""
    if devices:
        gpus_used = t(", on {n} GPUs", len(devices))
    console.print(t("{n} runs in {folder}", len(planned), folder) + gpus_used, soft_wrap=True, highlight=False)
    scheduler = TrialScheduler(console, begin)
    failed = scheduler.run(planned, devices or [None])
    templates = {
        EXIT_NONFINITE: "{run} became unstable",
        EXIT_SIGINT: "{run} was stopped",
        EXIT_SIGTERM: "{run} was stopped",
    }
    for title, code in failed.items():
        message = t(templates.get(code, "{run} failed"), title)
        console.print(message, soft_wrap=True, highlight=False, markup=False, style="yellow")
    if scheduler.stopped:
        console.print("Repeat the same command to go on from there.", soft_wrap=True)
        return EXIT_SIGINT if scheduler.stopped == signal.SIGINT else EXIT_SIGTERM
    report_ranking(folder, planned)
    return EXIT_USER if len(failed) == len(planned) else 0


def report_ranking(folder: Path, every: Sequence[Trial]) -> None:
    """Print the settings with their held-out results, the best first, and write the page that compares the runs."""
    from rich.table import Table

    from preftune.cli.common.console import print_result, results_console
    from preftune.evaluation.reports.compare import (
        COMPARISON_FILE,
        SEED_KEY,
        rank_settings,
        read_runs,
        write_comparison,
    )
    from preftune.runs.manifest import RUN_FILE

    by_folder = {trial.folder: trial for trial in every if (trial.folder / RUN_FILE).exists()}
    if not by_folder:
        return
    ranked, runs = rank_settings(read_runs(list(by_folder)))
    page = write_comparison(list(by_folder), folder / COMPARISON_FILE)
    if ranked is None:
        print_result(t("The runs cannot be ranked: they have no result of one kind on the same held-out records."))
    else:
        with use_language():
            varied = [name for name in every[0].settings if not (ranked.seeds and name == SEED_KEY)]
            table = Table(*varied, t("held-out {metric}", t(ranked.metric)), box=None, pad_edge=False)
            has_gaps = any(map(ranked.behind, ranked.results))
            if has_gaps:
                table.add_column(t("above the best"))
            for result in ranked.results:
                settings = by_folder[runs[result.name].folder].settings
                cells = [settings[name] for name in varied]
                cells.append(ranked.shown(result))
                if has_gaps:
                    cells.append(ranked.behind(result))
                table.add_row(*cells)
            results_console(highlight=False, markup=False).print(table)
            print_result(ranked.sentence())
        if not ranked.seeds:
            print_result(t("Its model: {folder}/final", runs[ranked.results[0].name].folder))
    print_result(t("All runs on one page: {page}", page))
