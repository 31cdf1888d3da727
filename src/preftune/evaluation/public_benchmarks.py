"""Public benchmarks (MMLU, GSM8K, ...), run with lm-evaluation-harness so that results match published numbers."""

from __future__ import annotations

import importlib.util
import json
import math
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
from preftune.evaluation.held_out import metrics_to_json
from preftune.evaluation.preferences import Figure
from preftune.language import t
from preftune.models import load
from preftune.runs.manifest import package_versions
from preftune.statistics import Estimate, proportion_ci
from preftune.utils.device import find_device

CPU_BATCH_SIZE = 8
"""Batch size on a CPU, where searching for the largest batch that fits, as on a GPU, would take an hour."""
PROPORTION_METRIC_PREFIXES = ("acc", "exact_match", "pass@", "f1", "em", "mcc")
"""Name prefixes of the metrics that are proportions."""


@dataclass(frozen=True)
class BenchmarkReport:
    """The results of lm-evaluation-harness."""

    model: str
    fingerprint: str
    tasks: Mapping[str, Any]
    """Version, number of questions and hash of each task."""
    settings: Mapping[str, Any]
    figures: list[Figure]

    def plain(self) -> dict[str, Any]:
        """Return the report as JSON data, in the layout that all evaluations share."""
        return {
            "format": 1,
            "kind": "public",
            "request": dict(self.settings),
            "models": {self.model: self.fingerprint},
            "data": dict(self.tasks),
            "figures": metrics_to_json(self.figures),
            "versions": package_versions("lm_eval", "datasets"),
        }


def build_harness_command(
    model: str, tasks: Sequence[str], output: Path, limit: int | None = None, *, run_code: bool = False
) -> list[str]:
    """Build the lm-evaluation-harness command. `run_code` allows tasks that execute model-written code."""
    source = load.locate_model(model).plain
    if source.gguf:
        raise UserError(
            "lm-evaluation-harness cannot read this file", where=model, fix="Give the model as a Hugging Face folder."
        )
    if source.base:
        arguments = [f"pretrained={source.base.plain.whole}", f"peft={source.path}"]
    else:
        arguments = [f"pretrained={source.whole}"]
    batch = str(CPU_BATCH_SIZE) if find_device().type == "cpu" else "auto"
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
    if limit:
        command += ["--limit", str(limit)]
    if run_code:
        command.append("--confirm_run_unsafe_code")
    return [*command, "--log_samples", "--output_path", str(output)]


def run_public_benchmarks(
    model: str, tasks: Sequence[str], limit: int | None = None, level: float = 0.95, *, run_code: bool = False
) -> BenchmarkReport:
    """Run lm-evaluation-harness and parse its results. Raises UserError if it is not installed or fails."""
    source = load.locate_model(model)
    if load.is_reward_model(source):
        raise UserError("public benchmarks are for language models, and this is a reward model", where=model)
    with TemporaryDirectory(prefix="preftune-") as folder:
        command = build_harness_command(model, tasks, Path(folder), limit, run_code=run_code)
        if importlib.util.find_spec("lm_eval") is None:
            by_hand = shlex.join([*command[:-1], "results"])
            fix = t("Run `pip install 'preftune[bench]'`, or this where it is installed: {command}", by_hand)
            raise UserError(
                "public benchmarks need lm-evaluation-harness, which is not installed", where="--suite public", fix=fix
            )
        environment = dict(os.environ)
        if run_code:
            environment["HF_ALLOW_CODE_EVAL"] = "1"
        harness = [sys.executable, "-m", "lm_eval", *command[1:]]
        code = subprocess.run(harness, stdout=subprocess.DEVNULL, env=environment, check=False).returncode
        files = sorted(Path(folder).rglob("results_*.json"))
        if code or not files:
            what = t("lm-evaluation-harness has failed with exit code {code}; its message is above", code)
            fix = (
                "`lm-eval ls tasks` lists the names of all tasks. "
                "One that runs the model's code, such as humaneval, needs --run-code."
            )
            raise UserError(what, where="--suite public", fix=fix)
        results = json.loads(files[-1].read_text())
    return parse_harness_results(
        source.name, load.hash_model_files(source), results, {"tasks": list(tasks), "limit": limit, "level": level}
    )


def parse_harness_results(
    model: str, fingerprint: str, found: Mapping[str, Any], settings: Mapping[str, Any]
) -> BenchmarkReport:
    """Convert the harness's results file to metrics, with intervals from its standard errors."""
    counts = found.get("n-samples", {})
    hashes = found.get("task_hashes", {})
    tasks = {
        name: {"version": version, "questions": counts.get(name, {}).get("effective"), "sha256": hashes.get(name)}
        for name, version in found.get("versions", {}).items()
    }
    figures = []
    z = float(norm.ppf(0.5 + settings["level"] / 2))
    for task, metrics in found["results"].items():
        for key, value in metrics.items():
            metric, _, filter_name = key.partition(",")
            if not isinstance(value, int | float) or metric.endswith("_stderr") or metric in ("alias", "sample_len"):
                continue
            error = metrics.get(f"{metric}_stderr,{filter_name}")
            margin = z * error if isinstance(error, int | float) else float("nan")
            n = counts.get(task, {}).get("effective") or 0
            method = "no interval" if math.isnan(margin) else "standard error by lm-evaluation-harness"
            estimate = Estimate(float(value), value - margin, value + margin, n, n, settings["level"], method)
            unit = ""
            if metric.startswith(PROPORTION_METRIC_PREFIXES) and 0 <= value <= 1:
                unit = "proportion"
                if n and value in (0, 1):  # the standard error is 0 here, but the estimate is not certain
                    estimate = proportion_ci(value * n, n, settings["level"])
            about = t("{n} examples in the prompt", found.get("n-shot", {}).get(task, 0))
            if filter_name not in ("", "none"):
                about += f"; {filter_name}"
            figures.append(Figure(f"{task}/{key.removesuffix(',none')}", f"{task}, {metric}", estimate, about, unit))
    return BenchmarkReport(model, fingerprint, tasks, settings, figures)
