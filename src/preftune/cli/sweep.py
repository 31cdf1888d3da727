"""`preftune sweep`: a run for each combination of settings, one after the other or one on each GPU, and which of them is best."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console

from preftune.cli.words import is_setting, joined, resolve
from preftune.errors import EXIT_NONFINITE, EXIT_SIGINT, EXIT_SIGTERM, EXIT_USER, UserError
from preftune.language import speaking, t
from preftune.runs.signals import interrupts_wait

if TYPE_CHECKING:
    from preftune.config.run import RunConfig

PAUSE = 0.05
"""Seconds between two looks at the processes."""


@dataclass(frozen=True)
class Trial:
    """One run of a sweep: the settings that vary, by name, and its command."""

    settings: Mapping[str, str]
    folder: Path
    words: tuple[str, ...]
    """What follows `preftune`."""
    config: RunConfig

    @property
    def title(self) -> str:
        """The settings as on the command line."""
        return " ".join(f"{key}={value}" for key, value in self.settings.items())


def trials(words: Sequence[str]) -> tuple[Path, list[Trial]]:
    """The folder of the sweep, and a trial for each combination of settings with several values.

    Raises UserError for the mistakes of all of them, before any runs.
    """
    varied, fixed, output = dict[str, list[str]](), list[str](), ""
    for word in joined(words):
        key, _, value = word.partition("=")
        values = split(value) if is_setting(word) else [value]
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
    folder = Path(output or f"{resolve([*fixed, *_words(combinations[0])])[1].output}-sweep")
    made = []
    for settings in combinations:
        own = folder / folder_name(settings)
        command = [*fixed, *_words(settings), f"output={json.dumps(str(own))}"]
        _, config = resolve(command, start=True)
        must_hold_out(config.eval_data, config.eval_fraction)
        made.append(Trial(settings, own, ("train", *command), config))
    return folder, made


def must_hold_out(data: Any, fraction: float | None) -> None:
    """Raise UserError where the runs of a sweep would have no held-out records."""
    if not data and not fraction:
        raise UserError(
            "a sweep compares its runs on held-out records, and there are none",
            fix="Add eval_fraction=0.1 or eval_data=FILE.",
        )


def split(value: str) -> list[str]:
    """The parts between the commas that are in no bracket: `[a,b],[c]` has two."""
    parts, depth = [""], 0
    for letter in value:
        depth += (letter in "[{") - (letter in "]}")
        if letter == "," and depth == 0:
            parts.append("")
        else:
            parts[-1] += letter
    return [part.strip() for part in parts]


def folder_name(settings: Mapping[str, str]) -> str:
    """The name of a trial's folder. It depends on the trial's own settings alone, so that a sweep can get more values later."""
    name = "_".join(f"{key}-{value}" for key, value in settings.items())
    plain = re.sub(r"[^\w.+-]+", "-", name).strip("-")
    return plain if plain == name and len(name) <= 100 else f"{plain[:80]}-{sha256(name.encode()).hexdigest()[:6]}"


def _words(settings: Mapping[str, str]) -> list[str]:
    return [f"{key}={value}" for key, value in settings.items()]


def is_finished(trial: Trial) -> bool:
    """Whether the run has ended with these settings, and no file of its data is newer. If in doubt, `preftune train` decides."""
    from preftune.runs.begun import MAY_CHANGE, as_today
    from preftune.runs.directory import FINAL
    from preftune.runs.manifest import RUN_FILE, changes, read_manifest

    run = read_manifest(trial.folder)
    if run is None or run.status != "finished" or not (trial.folder / FINAL).is_dir():
        return False
    now = run.model_copy(update={"config": trial.config.model_dump(mode="json")})
    files = [Path(name) for names in run.data for name in names.split(", ")]
    newest = max((file.stat().st_mtime for file in files if file.exists()), default=0.0)
    return (
        not any(changes(as_today(type(trial.config), run), now, MAY_CHANGE))
        and newest < (trial.folder / RUN_FILE).stat().st_mtime
    )


def gpus(configs: Sequence[RunConfig]) -> list[str]:
    """The GPUs that take a run each, as CUDA_VISIBLE_DEVICES names them; empty if all runs use the same device one after the other."""
    if any(config.device == "cpu" for config in configs):
        return []
    import torch

    named = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
    count = torch.cuda.device_count()
    return [] if count < 2 else named[:count] if named != [""] else [str(number) for number in range(count)]


def start(trial: Trial, gpu: str | None) -> subprocess.Popen[bytes]:
    """Start the run. On one of several GPUs it prints into `output.txt` in its folder, else to the terminal."""
    command = [sys.executable, "-P", "-m", "preftune", *trial.words]
    if gpu is None:
        with interrupts_wait():
            return subprocess.Popen(command, start_new_session=True)
    trial.folder.mkdir(parents=True, exist_ok=True)
    with interrupts_wait(), open(trial.folder / "output.txt", "ab") as output:
        environment = {**os.environ, "CUDA_VISIBLE_DEVICES": gpu}
        return subprocess.Popen(command, start_new_session=True, env=environment, stdout=output, stderr=output)


@dataclass
class Sweep:
    """Runs under way, by the GPU that they use."""

    console: Console
    start: Callable[[Trial, str | None], Any] = start
    running: dict[str | None, tuple[Trial, Any]] = field(default_factory=dict)
    stopped: int = 0
    """The signal that ended the sweep."""

    def run(self, every: Sequence[Trial], places: Sequence[str | None]) -> dict[str, int]:
        """Run the trials that are not finished; the exit code of each one that did not end well, by its title."""
        waiting, failed = list(enumerate(every, start=1)), dict[str, int]()
        with self._signals():
            while (waiting and not self.stopped) or self.running:
                free = [place for place in places if place not in self.running]
                if waiting and free and not self.stopped:
                    number, trial = waiting.pop(0)
                    title = t("{number} of {all}: {name}", number, len(every), trial.title)
                    if is_finished(trial):
                        self.console.print(
                            t("{title} is finished", title), soft_wrap=True, highlight=False, markup=False
                        )
                        continue
                    where = (
                        t(" on GPU {gpu}; it prints to {folder}/output.txt", free[0], trial.folder)
                        if free[0] is not None
                        else ""
                    )
                    self.console.print(
                        "\n" + title + where, soft_wrap=True, highlight=False, markup=False, style="bold"
                    )
                    process = self.start(trial, free[0])
                    if self.stopped:  # while it was being started
                        process.send_signal(self.stopped)
                    self.running[free[0]] = (trial, process)
                    continue
                for place, (trial, process) in list(self.running.items()):
                    if (code := process.poll()) is not None:
                        del self.running[place]
                        failed |= {trial.title: code} if code else {}
                        self.stopped = self.stopped or {EXIT_SIGINT: signal.SIGINT, EXIT_SIGTERM: signal.SIGTERM}.get(
                            code, 0
                        )
                time.sleep(PAUSE)
        return failed

    @contextmanager
    def _signals(self) -> Iterator[None]:
        """Pass signals on to the runs, which save and end."""

        def passed_on(number: int, _: object) -> None:
            self.stopped = number
            for _trial, process in self.running.values():
                process.send_signal(number)

        before = {number: signal.signal(number, passed_on) for number in (signal.SIGINT, signal.SIGTERM)}
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)


def sweep(words: Sequence[str], console: Console, begin: Callable[[Trial, str | None], Any] = start) -> int:
    """Run a sweep, or what is left of it, and say which run is best. Returns the exit code."""
    folder, every = trials(words)
    places = gpus([trial.config for trial in every])
    gpus_used = t(", on {n} GPUs", len(places)) if places else ""
    console.print(t("{n} runs in {folder}", len(every), folder) + gpus_used, soft_wrap=True, highlight=False)
    under_way = Sweep(console, begin)
    failed = under_way.run(every, places or [None])
    for title, code in failed.items():
        ended = {
            EXIT_NONFINITE: "{run} became unstable",
            EXIT_SIGINT: "{run} was stopped",
            EXIT_SIGTERM: "{run} was stopped",
        }
        console.print(
            t(ended.get(code, "{run} failed"), title), soft_wrap=True, highlight=False, markup=False, style="yellow"
        )
    if under_way.stopped:
        console.print("Repeat the same command to go on from there.", soft_wrap=True)
        return EXIT_SIGINT if under_way.stopped == signal.SIGINT else EXIT_SIGTERM
    tell(folder, every)
    return EXIT_USER if len(failed) == len(every) else 0


def tell(folder: Path, every: Sequence[Trial]) -> None:
    """Print the settings with their held-out results, the best first, and write the page that compares the runs."""
    from rich.table import Table

    from preftune.cli.console import results_console, say
    from preftune.evaluation.reports.compare import COMPARISON_FILE, SEED, rank_settings, read_runs, write_comparison
    from preftune.runs.manifest import RUN_FILE

    by_folder = {trial.folder: trial for trial in every if (trial.folder / RUN_FILE).exists()}
    if not by_folder:
        return
    ranked, runs = rank_settings(read_runs(list(by_folder)))
    page = write_comparison(list(by_folder), folder / COMPARISON_FILE)
    if ranked is None:
        say(t("The runs cannot be ranked: they have no result of one kind on the same held-out records."))
    else:
        with speaking():
            behind = [t("above the best")] if any(map(ranked.behind, ranked.results)) else []
            varied = [name for name in every[0].settings if not (ranked.seeds and name == SEED)]
            table = Table(*varied, t("held-out {metric}", t(ranked.metric)), *behind, box=None, pad_edge=False)
            for result in ranked.results:
                settings = by_folder[runs[result.name].folder].settings
                table.add_row(
                    *(settings[name] for name in varied), ranked.shown(result), *(ranked.behind(result) for _ in behind)
                )
            results_console(highlight=False, markup=False).print(table)
            say(ranked.sentence())
        if not ranked.seeds:
            say(t("Its model: {folder}/final", runs[ranked.results[0].name].folder))
    say(t("All runs on one page: {page}", page))
