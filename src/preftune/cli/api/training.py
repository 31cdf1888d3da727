"""Training runs: start one, and look at one."""

from __future__ import annotations

import html
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from preftune.cli.api.errors import explained
from preftune.config.explain import MissingSetting
from preftune.errors import UserError
from preftune.runs.console import progress_console
from preftune.runs.directory import FINAL
from preftune.runs.manifest import RunManifest, read_manifest
from preftune.runs.metrics import METRICS_FILE, read_metrics

if TYPE_CHECKING:
    from preftune.cli.api.data import Data
    from preftune.cli.api.models import Policy, Reward
    from preftune.config.run import RunConfig


def write_report(folder: Path) -> Path | None:
    """Write the run's `report.html`; None in all processes but the first."""
    if os.environ.get("RANK", "0") != "0":
        return None
    from preftune.evaluation.reports.page import write

    return write(folder)


def compare_ability(config: RunConfig) -> None:
    """Test the model before and after a finished training, if its config says so."""
    if (config.ability_test or config.safety_test) and os.environ.get("RANK", "0") == "0":
        from preftune.evaluation.ability_questions import measure

        measure(config, progress_console())


def require_safety_test(config: RunConfig) -> None:
    """Raise UserError before the training for a `safety_test` that cannot be made after it."""
    if config.safety_test and os.environ.get("RANK", "0") == "0":
        from preftune.evaluation.safety import Safety

        Safety(config.safety_test)


def train(
    method: str | None = None,
    /,
    *,
    model: str | Path | Run | None = None,
    data: Data | Mapping[str, Any] | None = None,
    output: str | Path | None = None,
    reward: Any = None,
    config: str | Path | None = None,
    **settings: Any,
) -> Run:
    """Train a model and return its run, as `preftune train` does. The same call continues a run that was stopped.

    `method`: "dpo", "sft", "grpo", ...: `preftune methods` lists them.
    `model`: a folder, a Hub id, a .gguf file, "smollm2", or another run, which continues with its final model.
    `data`: a file, a folder or a Hub id; or rows: a list of dicts, a pandas frame, a `datasets.Dataset`, `Records`. Rows are written to
    `data.jsonl` in the output folder. `{"path": rows, "columns": {"prompt": "question"}}` names their columns.
    `output`: the folder of the run.
    `reward`: for methods that sample, what scores the responses (`judge` in a config): a function as for TRL,
    `f(prompts, completions, **columns)`; a list of them, whose rewards are added up; a reward model; or `{"parts": ..., "weights": ...}`.
    `config`: a config file; the other arguments override it.
    `settings`: every other key of the config: `lr=1e-6`, `method={"beta": 0.05}`. `preftune config dpo` prints them. `callbacks` takes
    objects too, and `loss` a function.

    Raises UserError for a mistake, with the same line that the command prints, and KeyboardInterrupt after it has saved a stopped run.
    """
    from preftune.cli.api.settings import resolve, with_reward

    if reward is not None:
        settings["judge"] = with_reward(reward, settings.get("judge"))
    named = {"model": model, "data": data, "output": output}
    with explained():
        try:
            name, resolved = resolve(
                method, config, {**{key: value for key, value in named.items() if value is not None}, **settings}
            )
        except MissingSetting as missing:
            if missing.name != "judge":
                raise
            raise UserError("`reward` is missing", fix="Give a function, a reward model, or a list of them.") from None
        if resolved.cluster is not None and "RANK" not in os.environ:
            raise UserError("this works with the command `preftune train` alone", where="cluster")
        from preftune.training import prepared  # slow: it loads torch

        require_safety_test(resolved)
        prepared.train(name, resolved, progress_console())
        compare_ability(resolved)
        write_report(Path(resolved.output))
    return Run(resolved.output)


class Run:
    """A training run. Functions that take a model take a run too, and use its final model."""

    def __init__(self, folder: str | Path) -> None:
        """Open the run in this folder. Raises UserError if there is none."""
        self.folder = Path(folder)
        self._manifest()

    def _manifest(self) -> RunManifest:
        manifest = read_manifest(self.folder)
        if manifest is None:
            raise UserError(
                "there is no run here", where=str(self.folder), fix="Give the output folder of a training run."
            )
        return manifest

    @property
    def method(self) -> str:
        """Name of the method."""
        return self._manifest().method

    @property
    def status(self) -> str:
        """running, finished, interrupted, stopped or failed."""
        return self._manifest().status

    @property
    def config(self) -> dict[str, Any]:
        """All settings of the run."""
        return self._manifest().config

    @property
    def final(self) -> Path:
        """Folder of the final model, which also loads in `transformers`."""
        return self.folder / FINAL

    @property
    def metrics(self) -> list[dict[str, Any]]:
        """One dict for every step (`kind` is "train") and every evaluation ("eval"), for `pandas.DataFrame`."""
        path = self.folder / METRICS_FILE
        return read_metrics(path) if path.exists() else []

    def model(self) -> Policy | Reward:
        """The final model, loaded: a reward model if the method trains one, else a policy."""
        from preftune.cli.api.models import load_policy, load_reward
        from preftune.models.load import is_reward_model, locate

        return (load_reward if is_reward_model(locate(str(self.final))) else load_policy)(self)

    def report(self) -> Path:
        """Write `report.html` again and return its path."""
        from preftune.evaluation.reports.page import write

        return write(self.folder)

    def __fspath__(self) -> str:
        return str(self.final)

    def __repr__(self) -> str:
        return f"<{self.method} run in {self.folder}, {self.status}>"

    def _repr_html_(self) -> str:
        """The summary and the two most important charts of the report."""
        from preftune.evaluation.reports.curves import figures
        from preftune.evaluation.reports.page import run_sentence

        rows: list[Mapping[str, Any]] = [*self.metrics]
        charts = "".join(f"<td>{figure.svg}</td>" for figure in figures(rows, self.folder.name) if figure.main)
        return f"<p>{html.escape(run_sentence(self._manifest(), rows))} <code>{html.escape(str(self.folder))}</code></p>{charts}"
