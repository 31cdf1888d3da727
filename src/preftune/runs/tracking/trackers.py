"""Run each experiment tracker in a separate process that mirrors `metrics.jsonl`. Does not import torch.

`python -m preftune.runs.tracking.trackers OUTPUT TRACKER` ends when the run closes its standard input, when the run's
process is gone, or when the tracker fails. Its progress is saved in `OUTPUT/trackers/TRACKER.json`, so that a resumed
run continues from there.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
import traceback
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from importlib.util import find_spec
from pathlib import Path
from select import select
from types import TracebackType
from typing import Any, Self

from preftune.config.foreign import TRL_METRIC_NAMES, TRL_PREFERENCE_METRIC_NAMES
from preftune.language import t
from preftune.runs.directory import RESPONSES_FILE
from preftune.runs.manifest import read_manifest
from preftune.runs.metrics import METRICS_FILE, MetricsReader
from preftune.runs.tracking.targets import TRACKER_CLASSES, TrackedRun, TrackerTarget
from preftune.utils.durable import write_atomically
from preftune.utils.redaction import without_secrets

SHUTDOWN_WAIT_SECONDS = 30.0
"""Seconds that a finished run waits for its trackers. After that they continue in the background."""
TRACKER_COMMAND = (sys.executable, "-m", "preftune.runs.tracking.trackers")
QUIET_ENVIRONMENT = {"MLFLOW_DISABLE_TELEMETRY": "true", "WANDB_ERROR_REPORTING": "false", "WANDB_SILENT": "true"}


class Trackers:
    """`with Trackers(names, output, say) as trackers:` mirrors the run in `output`; `say` prints a line for the user.

    Nothing here waits for a tracker or raises because of one, except that the end of the block waits up to
    `SHUTDOWN_WAIT_SECONDS`.
    """

    def __init__(self, names: Sequence[str], output: Path, say: Callable[[str], None]) -> None:
        self._output = output
        self._say = say
        self._names = [name for name in dict.fromkeys(names) if self._installed(name)]
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._started = False
        self._unseen: set[str] = set()

    def _installed(self, name: str) -> bool:
        if find_spec(name) is not None:
            return True
        self._say(
            t("{name} is not installed, so the run is not reported to it. Install it with `pip install {name}`.", name)
        )
        return False

    def __enter__(self) -> Self:
        return self

    def update(self) -> None:
        """Start the trackers on the first call, and report their status. Call it after appending a metrics row."""
        if not self._started:
            self._started = True
            for name in self._names:
                self._start(name)
        for name in list(self._running):
            self._report_status(name)

    def _start(self, name: str) -> None:
        folder = self._output / TRACKERS_FOLDER
        try:
            folder.mkdir(exist_ok=True)
            with (folder / f"{name}.log").open("ab") as log:
                self._running[name] = subprocess.Popen(
                    [*TRACKER_COMMAND, str(self._output), name],
                    stdin=subprocess.PIPE,
                    stdout=log,
                    stderr=log,
                    env={**QUIET_ENVIRONMENT, **os.environ},
                    start_new_session=True,  # Ctrl-C is for the run: the tracker still sends its last rows
                )
            self._unseen.add(name)
        except OSError as error:
            self._say(t("{name} could not start ({error}). The run continues without it.", name, error.strerror))

    def _report_status(self, name: str) -> None:
        """Print where to view the run (once), or why the tracker ended."""
        code = self._running[name].poll()
        if code is None and name not in self._unseen:
            return
        state = read_tracker_state(self._output, name)
        if code:
            del self._running[name]
            reason = state.error if state and state.error else t("exit code {code}", code)
            log = self._output / TRACKERS_FOLDER / f"{name}.log"
            self._say(
                t(
                    "{name} stopped ({why}). The run continues without it, and metrics.jsonl has everything. "
                    "Details: {log}",
                    name,
                    reason,
                    log,
                )
            )
        elif state and state.place and name in self._unseen:
            self._unseen.remove(name)
            self._say(f"{name}: {state.place}")

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for process in self._running.values():
            assert process.stdin is not None
            try:
                process.stdin.write(b"\n")
                process.stdin.close()
            except OSError:  # it has ended already
                pass
        deadline = time.monotonic() + SHUTDOWN_WAIT_SECONDS
        for name, process in list(self._running.items()):
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
                self._report_status(name)
            except subprocess.TimeoutExpired:
                process.returncode = 0  # it exits by itself; this avoids a warning about a running child
                self._say(
                    t(
                        "{name} is not done after {patience:.0f} seconds: it continues in the background.",
                        name,
                        SHUTDOWN_WAIT_SECONDS,
                    )
                )


TRACKERS_FOLDER = "trackers"
POLL_INTERVAL = 1.0
"""Seconds between polls of the metrics file."""
FLUSH_TIMEOUT = 900.0
"""Seconds that a tracker has to send what is left after the run ended."""
_NOT_METRICS = {"step", "kind"}


@dataclass
class TrackerState:
    """A tracker's progress: its run id, the last step sent for each kind of row, its URL, and why sending failed."""

    id: str
    train: int = -1
    eval: int = -1
    place: str = ""
    error: str = ""
    answers: int = -1
    """The step whose responses were sent last."""


def tracker_state_file(output: Path, tracker: str) -> Path:
    """Return the path of a tracker's state file."""
    return output / TRACKERS_FOLDER / f"{tracker}.json"


def read_tracker_state(output: Path, tracker: str) -> TrackerState | None:
    """Read a tracker's saved state, or return None if it has not started or the file is corrupt."""
    try:
        return TrackerState(**json.loads(tracker_state_file(output, tracker).read_bytes()))
    except (OSError, ValueError, TypeError):
        return None


def mirror_metrics(
    output: Path, tracker: str, ended: threading.Event, opener: Callable[[TrackedRun], TrackerTarget] | None = None
) -> None:
    """Copy the metrics of the run in `output` to the tracker until `ended` is set, then copy the remaining ones."""
    file = tracker_state_file(output, tracker)
    state = read_tracker_state(output, tracker) or TrackerState(uuid.uuid4().hex[:12])

    def save() -> None:
        write_atomically(file, json.dumps(asdict(state)).encode())

    state.error = ""
    try:
        manifest = read_manifest(output)
        assert manifest is not None
        config = manifest.config
        name = config.get("run_name") or output.resolve().name
        open_target = opener or TRACKER_CLASSES[tracker]
        run = TrackedRun(state.id, name, config.get("project"), output, {"method": manifest.method, **config})
        target = open_target(run)
        state.place = target.place
        save()
        metrics = MetricsReader(output / METRICS_FILE)
        count = 0
        last = False
        while not last:
            last = ended.wait(POLL_INTERVAL)
            new_rows = metrics.rows()[count:]
            count += len(new_rows)
            sent = False
            for row in new_rows:
                if row["step"] > getattr(state, row["kind"]):  # a resumed run repeats some steps
                    target.log(row["step"], to_tracker_metrics(row))
                    setattr(state, row["kind"], row["step"])
                    sent = True
            ending = read_manifest(output)
            finished = last and ending is not None and ending.status == "finished"
            for step, answers in _responses_by_step(output, state.train if finished else None):
                if step > state.answers:
                    target.show(step, answers)
                    state.answers = step
                    sent = True
            if sent:
                save()
        if ending is None or ending.status == "running":
            target.finish("failed")
        else:
            target.finish(ending.status)
    except BaseException as error:
        state.error = without_secrets(" ".join(f"{type(error).__name__}: {error}".split())[:300])
        save()
        raise


def _responses_by_step(output: Path, newest: int | None) -> list[tuple[int, list[tuple[str, str]]]]:
    """Return the model's sample responses by step, where 0 is before training.

    `newest` is the last step of a finished run, and None otherwise.
    """
    file = output / RESPONSES_FILE
    if not file.exists():
        return []
    by_step: dict[int, list[tuple[str, str]]] = {}
    for entry in json.loads(file.read_bytes())["responses"]:
        prompt = entry["prompt"]
        if not isinstance(prompt, str):
            prompt = "\n\n".join(f"{turn['role']}: {turn['content']}" for turn in prompt)
        texts = {0: entry.get("before"), **{int(step): text for step, text in entry.get("during", {}).items()}}
        if newest is not None:
            texts[newest] = entry.get("after")
        for step, text in texts.items():
            if text is not None:
                by_step.setdefault(step, []).append((prompt, text))
    return sorted(by_step.items())


def to_tracker_metrics(row: Mapping[str, Any]) -> dict[str, float]:
    """Return a metrics row's numbers under their tracker names, such as `train/loss` and `eval/rewards/accuracies`."""
    names = TRL_METRIC_NAMES
    if "logp_chosen" in row or "kl" in row:
        names = TRL_METRIC_NAMES | TRL_PREFERENCE_METRIC_NAMES
    numbers = {
        key: float(value) for key, value in row.items() if key not in _NOT_METRICS and isinstance(value, int | float)
    }
    if "finished" in numbers:
        numbers["completions/clipped_ratio"] = 1 - numbers["finished"]
    return {f"{row['kind']}/{names.get(key, key)}": value for key, value in numbers.items()}


def main() -> None:
    """Mirror the metrics until the run ends, then exit without waiting for the tracker's threads."""
    output = Path(sys.argv[1])
    tracker = sys.argv[2]
    parent_pid = os.getppid()
    ended = threading.Event()

    def watch() -> None:
        """Wait until the run closes standard input or dies: if it was killed, a worker may keep the pipe open."""
        while not select([sys.stdin], [], [], POLL_INTERVAL)[0] and os.getppid() == parent_pid:
            pass
        ended.set()
        time.sleep(FLUSH_TIMEOUT)
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()
    code = 1
    try:
        mirror_metrics(output, tracker, ended)
        code = 0
    except BaseException:
        traceback.print_exc()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


if __name__ == "__main__":
    main()
