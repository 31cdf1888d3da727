"""TensorBoard, Weights & Biases, Trackio, MLflow and SwanLab behind one interface. Does not import torch.

Each tracker imports its package when it starts, and resumes an earlier session of the run.
"""

from __future__ import annotations

import hashlib
import json
import os
import posixpath
import re
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Protocol

from preftune.runs.manifest import RunStatus, flatten_redacted


@dataclass(frozen=True)
class TrackedRun:
    """The description of a run for a tracker. `id` stays the same when the run is resumed."""

    id: str
    name: str
    project: str | None
    output: Path
    config: Mapping[str, Any]


PromptResponsePairs = Sequence[tuple[str, str]]
"""Prompts, each with the model's response."""


class TrackerTarget(Protocol):
    """One tracker, open for one run."""

    place: str
    """Where to view the run: a URL or a command."""

    def log(self, step: int, values: Mapping[str, float]) -> None:
        """Log the metrics of one step."""

    def show(self, step: int, answers: PromptResponsePairs) -> None:
        """Log the model's sample responses after this step."""

    def finish(self, status: RunStatus) -> None:
        """Flush and close the run."""


def _indent_as_code(text: str) -> str:
    return "\n".join(f"    {line}" for line in text.splitlines() or [""])


def responses_to_markdown(answers: PromptResponsePairs) -> str:
    """Render prompts and responses as Markdown, in code blocks so that their content is not interpreted."""
    return "\n\n".join(
        f"**Prompt**\n\n{_indent_as_code(prompt)}\n\n**Response**\n\n{_indent_as_code(response)}"
        for prompt, response in answers
    )


class TensorBoard:
    """Event files in `tensorboard/` of the run's folder."""

    def __init__(self, run: TrackedRun) -> None:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.compat.proto.summary_pb2 import Summary
        from tensorboard.plugins.text.summary_v2 import text_pb
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        self._event, self._summary, self._text = Event, Summary, text_pb
        self._file = EventFileWriter(str(run.output / "tensorboard"))
        self.place = f"tensorboard --logdir {run.output}"
        settings = f"```\n{json.dumps(run.config, indent=2, ensure_ascii=False)}\n```"
        self._file.add_event(Event(wall_time=time.time(), step=0, summary=text_pb("args", settings)))

    def log(self, step: int, values: Mapping[str, float]) -> None:
        summary = self._summary(
            value=[self._summary.Value(tag=name, simple_value=value) for name, value in values.items()]
        )
        self._file.add_event(self._event(wall_time=time.time(), step=step, summary=summary))
        self._file.flush()

    def show(self, step: int, answers: PromptResponsePairs) -> None:
        self._file.add_event(
            self._event(
                wall_time=time.time(), step=step, summary=self._text("responses", responses_to_markdown(answers))
            )
        )
        self._file.flush()

    def finish(self, status: RunStatus) -> None:
        """Close the file."""
        self._file.close()


class Wandb:
    """Weights & Biases; without an API key the run is written to `wandb/` of the run's folder, for `wandb sync`."""

    def __init__(self, run: TrackedRun) -> None:
        import wandb

        offline = "WANDB_MODE" not in os.environ and not wandb.login(prompt=False)
        folder = Path(os.environ.get("WANDB_DIR", run.output))
        self._run = wandb.init(
            project=run.project or os.environ.get("WANDB_PROJECT", "preftune"),
            name=run.name,
            id=run.id,
            resume="allow",
            dir=str(folder),
            config=dict(run.config),
            mode="offline" if offline else None,
            settings=wandb.Settings(console="off", x_disable_meta=True),
        )
        self._run.define_metric("train/global_step")
        self._run.define_metric("*", step_metric="train/global_step", step_sync=True)
        self.place = self._run.url or f"wandb sync {Path(self._run.dir).parent}"

    def log(self, step: int, values: Mapping[str, float]) -> None:
        self._run.log({**values, "train/global_step": step})

    def show(self, step: int, answers: PromptResponsePairs) -> None:
        import wandb

        table = wandb.Table(columns=["prompt", "response"], data=[list(answer) for answer in answers])
        self._run.log({"responses": table, "train/global_step": step})

    def finish(self, status: RunStatus) -> None:
        """Flush and close the run."""
        self._run.finish(exit_code=0 if status in ("finished", "interrupted") else 1)


class Trackio:
    """Trackio, which logs to its local folder unless its environment variables say otherwise."""

    def __init__(self, run: TrackedRun) -> None:
        import trackio

        project = run.project or os.environ.get("TRACKIO_PROJECT", "preftune")
        name = f"{run.name}-{run.id[:6]}"  # Trackio knows a run by its name alone
        self._run = trackio.init(
            project=project, name=name, config=dict(run.config), resume="allow", embed=False, capture_console=False
        )
        self.place = f"trackio show --project {project}"

    def log(self, step: int, values: Mapping[str, float]) -> None:
        self._run.log({**values, "train/global_step": step}, step=step)

    def show(self, step: int, answers: PromptResponsePairs) -> None:
        import trackio

        table = trackio.Table(columns=["prompt", "response"], data=[list(answer) for answer in answers])
        self._run.log({"responses": table, "train/global_step": step}, step=step)

    def finish(self, status: RunStatus) -> None:
        """Flush and close the run."""
        self._run.finish()


class SwanLab:
    """SwanLab; without an API key the run is written to `swanlog/` of the run's folder, for `swanlab sync`."""

    def __init__(self, run: TrackedRun) -> None:
        # SwanLab would parse this variable as its whole `project` section and fail. Removing it affects only this
        # tracker's process.
        project = os.environ.pop("SWANLAB_PROJECT", "preftune")
        import swanlab

        settings = swanlab.Settings(
            probe={name: False for name in ("hardware", "runtime", "requirements", "git", "swanlab", "monitor")},
            terminal={"proxy_type": "none"},
            interactive=False,
        )
        log_dir = os.environ.get("SWANLAB_LOG_DIR", str(run.output / "swanlog"))
        init = partial(
            swanlab.init,
            project=run.project or project,
            name=run.name,
            config=dict(run.config),
            log_dir=log_dir,
            settings=settings,
        )
        lacks_key = settings.mode == "online" and settings.api_key is None
        try:
            if lacks_key or settings.mode == "offline":
                self._run = init(mode="offline")
            else:
                self._run = init(id=run.id, resume="allow")
        except swanlab.exceptions.AuthenticationError:
            self._run = init(mode="offline")
        if self._run.mode == "online":
            self.place = self._run.url
        else:
            self.place = f"swanlab sync {self._run.dir}"

    def log(self, step: int, values: Mapping[str, float]) -> None:
        self._run.log(dict(values), step=step)

    def show(self, step: int, answers: PromptResponsePairs) -> None:
        import swanlab

        self._run.log({"responses": swanlab.Text(responses_to_markdown(answers))}, step=step)

    def finish(self, status: RunStatus) -> None:
        """Flush and close the run."""
        self._run.finish(state={"finished": "success", "interrupted": "aborted"}.get(status, "crashed"))


class MLflow:
    """MLflow, at `MLFLOW_TRACKING_URI` or in the working directory."""

    def __init__(self, run: TrackedRun) -> None:
        import mlflow
        from mlflow.entities import Metric, Param

        self._metric, self._client = Metric, mlflow.MlflowClient()
        mlflow.set_experiment(run.project or os.environ.get("MLFLOW_EXPERIMENT_NAME", "preftune"))
        existing = mlflow.search_runs(filter_string=f"tags.preftune = '{run.id}'", output_format="list")
        if existing:
            self._id = existing[0].info.run_id
            self._client.update_run(self._id, status="RUNNING")
        else:
            self._id = mlflow.start_run(run_name=run.name, tags={"preftune": run.id}).info.run_id
            settings = [
                Param(sanitize_mlflow_name(key), str(value)[:6000]) for key, value in flatten_redacted(run.config)
            ]
            for start in range(0, len(settings), 100):  # MLflow's batch limit
                self._client.log_batch(self._id, params=settings[start : start + 100])
        # mlflow-skinny can log without Flask, but has no UI.
        install = "" if find_spec("flask") else "pip install mlflow && "
        self.place = f"{install}mlflow ui --backend-store-uri {mlflow.get_tracking_uri()}"

    def log(self, step: int, values: Mapping[str, float]) -> None:
        now = int(time.time() * 1000)
        self._client.log_batch(
            self._id,
            metrics=[self._metric(sanitize_mlflow_name(name), value, now, step) for name, value in values.items()],
        )

    def show(self, step: int, answers: PromptResponsePairs) -> None:
        self._client.log_text(self._id, responses_to_markdown(answers), f"responses/step-{step:08}.md")

    def finish(self, status: RunStatus) -> None:
        """Record how the run ended."""
        ends = {"finished": "FINISHED", "interrupted": "KILLED"}
        self._client.set_terminated(self._id, ends.get(status, "FAILED"))


def sanitize_mlflow_name(name: str) -> str:
    """Return a name that MLflow accepts.

    Names of judges and columns may have other characters. These become `_`, and a hash suffix keeps names distinct.
    """
    plain = re.sub(r"[^\w.\- :/]", "_", name)
    if posixpath.normpath(plain) != plain or plain.startswith(("/", "..")):
        plain = re.sub(r"[/.]+", "_", plain)
    if plain == name and len(name) <= 250:
        return name
    return f"{plain[:240]} {hashlib.sha256(name.encode()).hexdigest()[:4]}"


TRACKER_CLASSES: dict[str, Callable[[TrackedRun], TrackerTarget]] = {
    "tensorboard": TensorBoard,
    "wandb": Wandb,
    "trackio": Trackio,
    "mlflow": MLflow,
    "swanlab": SwanLab,
}
"""The trackers by their name in `report_to`, which is also the name of their package."""
