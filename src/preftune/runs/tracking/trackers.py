"""The trackers of a run, each in a process beside it that copies `metrics.jsonl`. No torch.

`python -m preftune.runs.tracking.trackers OUTPUT TRACKER` ends when the run closes its standard input, when the run's process is gone, or
when the tracker fails. What it sent is in `OUTPUT/trackers/TRACKER.json`, so that a resumed run continues from there.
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

from preftune.config.foreign import METRICS, METRICS_OF_PREFERENCES
from preftune.language import t
from preftune.runs.directory import RESPONSES_FILE
from preftune.runs.durable import replace_file
from preftune.runs.manifest import read_manifest, without_secrets
from preftune.runs.metrics import METRICS_FILE, MetricsReader
from preftune.runs.tracking.targets import TARGETS, TrackedRun, TrackerTarget

PATIENCE = 30.0
"""Seconds that a finished run waits for its trackers. After that they go on alone."""
COMMAND = (sys.executable, "-m", "preftune.runs.tracking.trackers")
QUIET = {"MLFLOW_DISABLE_TELEMETRY": "true", "WANDB_ERROR_REPORTING": "false", "WANDB_SILENT": "true"}


class Trackers:
    """`with Trackers(names, output, say) as trackers:` mirrors the run in `output`; `say` prints a line for the user.

    Nothing here waits for a tracker or raises because of one, except that the end of the block waits up to PATIENCE seconds.
    """

    def __init__(self, names: Sequence[str], output: Path, say: Callable[[str], None]) -> None:
        self._output, self._say = output, say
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
        """Start the trackers at the first call; later report news of them. Call it after a row was added to the metrics."""
        if not self._started:
            self._started = True
            for name in self._names:
                self._start(name)
        for name in list(self._running):
            self._news(name)

    def _start(self, name: str) -> None:
        folder = self._output / FOLDER
        try:
            folder.mkdir(exist_ok=True)
            with (folder / f"{name}.log").open("ab") as log:
                self._running[name] = subprocess.Popen(
                    [*COMMAND, str(self._output), name],
                    stdin=subprocess.PIPE,
                    stdout=log,
                    stderr=log,
                    env={**QUIET, **os.environ},
                    start_new_session=True,  # Ctrl-C is for the run: the tracker still sends its last rows
                )
            self._unseen.add(name)
        except OSError as error:
            self._say(t("{name} could not start ({error}). The run continues without it.", name, error.strerror))

    def _news(self, name: str) -> None:
        """Say where to see the run, once, or why the tracker ended."""
        code = self._running[name].poll()
        if code is None and name not in self._unseen:
            return
        memory = read_memory(self._output, name)
        if code:
            del self._running[name]
            why = memory.error if memory and memory.error else t("exit code {code}", code)
            log = self._output / FOLDER / f"{name}.log"
            self._say(
                t(
                    "{name} stopped ({why}). The run continues without it, and metrics.jsonl has everything. Details: {log}",
                    name,
                    why,
                    log,
                )
            )
        elif memory and memory.place and name in self._unseen:
            self._unseen.remove(name)
            self._say(f"{name}: {memory.place}")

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
        deadline = time.monotonic() + PATIENCE
        for name, process in list(self._running.items()):
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
                self._news(name)
            except subprocess.TimeoutExpired:
                process.returncode = 0  # it ends by itself: no warning about a child that still runs
                self._say(
                    t(
                        "{name} is not done after {patience:.0f} seconds: it continues in the background.",
                        name,
                        PATIENCE,
                    )
                )


FOLDER = "trackers"
EVERY = 1.0
"""Seconds between two looks at the file."""
LAST_CALL = 900.0
"""Seconds that a tracker has to send what is left after the run ended."""
_NOT_METRICS = {"step", "kind"}


@dataclass
class Memory:
    """What was sent: the run's id in the tracker, the last step of each kind of row, where to see the run, and why sending ended."""

    id: str
    train: int = -1
    eval: int = -1
    place: str = ""
    error: str = ""
    answers: int = -1
    """The step whose responses were sent last."""


def memory_file(output: Path, tracker: str) -> Path:
    """Where the state of a tracker is kept."""
    return output / FOLDER / f"{tracker}.json"


def read_memory(output: Path, tracker: str) -> Memory | None:
    """What the process of this tracker wrote last; None if it has not started yet, or if the file is damaged."""
    try:
        return Memory(**json.loads(memory_file(output, tracker).read_bytes()))
    except (OSError, ValueError, TypeError):
        return None


def follow(
    output: Path, tracker: str, ended: threading.Event, opener: Callable[[TrackedRun], TrackerTarget] | None = None
) -> None:
    """Copy all rows of the run in `output` to the tracker until `ended` is set, and those that are there then."""
    file = memory_file(output, tracker)
    memory = read_memory(output, tracker) or Memory(uuid.uuid4().hex[:12])
    save = lambda: replace_file(file, json.dumps(asdict(memory)).encode())
    memory.error = ""
    try:
        manifest = read_manifest(output)
        assert manifest is not None
        config = manifest.config
        name = config.get("run_name") or output.resolve().name
        target = (opener or TARGETS[tracker])(
            TrackedRun(memory.id, name, config.get("project"), output, {"method": manifest.method, **config})
        )
        memory.place = target.place
        save()
        metrics, count, last = MetricsReader(output / METRICS_FILE), 0, False
        while not last:
            last = ended.wait(EVERY)
            new, sent = metrics.rows()[count:], False
            count += len(new)
            for row in new:
                if row["step"] > getattr(memory, row["kind"]):  # a resumed run repeats some steps
                    target.log(row["step"], tracked(row))
                    setattr(memory, row["kind"], row["step"])
                    sent = True
            ending = read_manifest(output)
            finished = last and ending is not None and ending.status == "finished"
            for step, answers in _answers(output, memory.train if finished else None):
                if step > memory.answers:
                    target.show(step, answers)
                    memory.answers, sent = step, True
            if sent:
                save()
        target.finish("failed" if ending is None or ending.status == "running" else ending.status)
    except BaseException as error:
        memory.error = without_secrets(" ".join(f"{type(error).__name__}: {error}".split())[:300])
        save()
        raise


def _answers(output: Path, newest: int | None) -> list[tuple[int, list[tuple[str, str]]]]:
    """The model's responses to the prompts that the report shows, by step: 0 is before training. `newest` is the last step of a run that
    is finished."""
    file = output / RESPONSES_FILE
    responses = json.loads(file.read_bytes())["responses"] if file.exists() else []
    found: dict[int, list[tuple[str, str]]] = {}
    for one in responses:
        turns = one["prompt"]
        prompt = (
            turns if isinstance(turns, str) else "\n\n".join(f"{turn['role']}: {turn['content']}" for turn in turns)
        )
        texts = {0: one.get("before"), **{int(step): text for step, text in one.get("during", {}).items()}}
        texts |= {} if newest is None else {newest: one.get("after")}
        for step, text in texts.items():
            if text is not None:
                found.setdefault(step, []).append((prompt, text))
    return sorted(found.items())


def tracked(row: Mapping[str, Any]) -> dict[str, float]:
    """The numbers of a row of `metrics.jsonl` under their names in a tracker: `train/loss`, `eval/rewards/accuracies`."""
    names = METRICS | METRICS_OF_PREFERENCES if "logp_chosen" in row or "kl" in row else METRICS
    numbers = {
        key: float(value) for key, value in row.items() if key not in _NOT_METRICS and isinstance(value, int | float)
    }
    if "finished" in numbers:
        numbers["completions/clipped_ratio"] = 1 - numbers["finished"]
    return {f"{row['kind']}/{names.get(key, key)}": value for key, value in numbers.items()}


def main() -> None:
    """Follow until the run ends. Leaves without waiting for the tracker's own threads."""
    output, tracker, run = Path(sys.argv[1]), sys.argv[2], os.getppid()
    ended = threading.Event()

    def watch() -> None:
        """The run closes our standard input. If it was killed, one of its workers may hold that open."""
        while not select([sys.stdin], [], [], EVERY)[0] and os.getppid() == run:
            pass
        ended.set()
        time.sleep(LAST_CALL)
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()
    code = 1
    try:
        follow(output, tracker, ended)
        code = 0
    except BaseException:
        traceback.print_exc()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


if __name__ == "__main__":
    main()
