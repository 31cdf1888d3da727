"""Public benchmarks (MMLU, GSM8K, ...) are measured by lm-evaluation-harness, so that the figures are those that others quote."""

from __future__ import annotations

import importlib.util
import json
import os
import shlex
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from scipy.stats import norm

from preftune.errors import UserError
from preftune.evaluation.held_out import plain_figures
from preftune.evaluation.preferences import Figure
from preftune.language import t
from preftune.models import load
from preftune.runs.device import find_device
from preftune.runs.manifest import versions
from preftune.statistics import Estimate, proportion_ci

CPU_BATCH = 8
"""Questions at once on a CPU. To find the largest number that fits, as on a GPU, would take an hour there."""
SHARES = ("acc", "exact_match", "pass@", "f1", "em", "mcc")
"""Beginnings of the names of metrics that are shares."""


@dataclass(frozen=True)
class PublicReport:
    """What the harness measured."""

    model: str
    fingerprint: str
    tasks: Mapping[str, Any]
    """Version, number of questions and hash of each task."""
    settings: Mapping[str, Any]
    figures: list[Figure]

    def plain(self) -> dict[str, Any]:
        """The report as JSON data, in the layout of every evaluation."""
        return {
            "format": 1,
            "kind": "public",
            "request": dict(self.settings),
            "models": {self.model: self.fingerprint},
            "data": dict(self.tasks),
            "figures": plain_figures(self.figures),
            "versions": versions("lm_eval", "datasets"),
        }


def command_of(
    model: str, tasks: Sequence[str], output: Path, limit: int | None = None, *, run_code: bool = False
) -> list[str]:
    """The command of lm-evaluation-harness for this model and these tasks. `run_code`: also for tasks that run what the model writes."""
    source = load.locate(model).plain
    if source.gguf:
        raise UserError(
            "lm-evaluation-harness cannot read this file", where=model, fix="Give the model as a Hugging Face folder."
        )
    base = source.base.plain if source.base else source
    arguments = [f"pretrained={base.whole}", *([f"peft={source.path}"] if source.base else [])]
    batch = str(CPU_BATCH) if find_device().type == "cpu" else "auto"
    command = [
        "lm-eval",
        "run",
        "--model",
        "hf",
        "--model_args",
        ",".join(arguments),
        "--tasks",
        ",".join(tasks),
        "--batch_size",
        batch,
    ]
    if load.load_tokenizer(source).has_template:
        command.append("--apply_chat_template")
    command += ["--limit", str(limit)] if limit else []
    return [
        *command,
        *(["--confirm_run_unsafe_code"] if run_code else []),
        "--log_samples",
        "--output_path",
        str(output),
    ]


def measure(
    model: str, tasks: Sequence[str], limit: int | None = None, level: float = 0.95, *, run_code: bool = False
) -> PublicReport:
    """Run the harness, and read what it found. Raises UserError if it is not installed, or fails."""
    source = load.locate(model)
    if load.is_reward_model(source):
        raise UserError("public benchmarks are for language models, and this is a reward model", where=model)
    with TemporaryDirectory(prefix="preftune-") as folder:
        command = command_of(model, tasks, Path(folder), limit, run_code=run_code)
        if importlib.util.find_spec("lm_eval") is None:
            by_hand = shlex.join([*command[:-1], "results"])
            fix = t("Run `pip install 'preftune[bench]'`, or this where it is installed: {command}", by_hand)
            raise UserError(
                "public benchmarks need lm-evaluation-harness, which is not installed", where="--suite public", fix=fix
            )
        allowed = os.environ | ({"HF_ALLOW_CODE_EVAL": "1"} if run_code else {})
        harness = [sys.executable, "-m", "lm_eval", *command[1:]]
        code = subprocess.run(harness, stdout=subprocess.DEVNULL, env=allowed, check=False).returncode
        files = sorted(Path(folder).rglob("results_*.json"))
        if code or not files:
            what = t("lm-evaluation-harness has failed with exit code {code}; its message is above", code)
            fix = "`lm-eval ls tasks` lists the names of all tasks. One that runs the model's code, such as humaneval, needs --run-code."
            raise UserError(what, where="--suite public", fix=fix)
        found = json.loads(files[-1].read_text())
    return report_of(
        source.name, load.fingerprint(source), found, {"tasks": list(tasks), "limit": limit, "level": level}
    )


def report_of(model: str, fingerprint: str, found: Mapping[str, Any], settings: Mapping[str, Any]) -> PublicReport:
    """The harness's results file as figures, with intervals from its standard errors."""
    counts, hashes = found.get("n-samples", {}), found.get("task_hashes", {})
    tasks = {
        name: {"version": version, "questions": counts.get(name, {}).get("effective"), "sha256": hashes.get(name)}
        for name, version in found.get("versions", {}).items()
    }
    figures, z = [], float(norm.ppf(0.5 + settings["level"] / 2))
    for task, metrics in found["results"].items():
        for key, value in metrics.items():
            metric, _, which = key.partition(",")
            if not isinstance(value, int | float) or metric.endswith("_stderr") or metric in ("alias", "sample_len"):
                continue
            error = metrics.get(f"{metric}_stderr,{which}")
            half = z * error if isinstance(error, int | float) else float("nan")
            n = counts.get(task, {}).get("effective") or 0
            how = "standard error by lm-evaluation-harness" if half == half else "no interval"
            estimate = Estimate(float(value), value - half, value + half, n, n, settings["level"], how)
            unit = "proportion" if metric.startswith(SHARES) and 0 <= value <= 1 else ""
            if unit and n and value in (0, 1):  # the standard error is 0 then, and another question may still differ
                estimate = proportion_ci(value * n, n, settings["level"])
            about = t("{n} examples in the prompt", found.get("n-shot", {}).get(task, 0))
            about += f"; {which}" if which not in ("", "none") else ""
            figures.append(Figure(f"{task}/{key.removesuffix(',none')}", f"{task}, {metric}", estimate, about, unit))
    return PublicReport(model, fingerprint, tasks, settings, figures)
