"""The run comparison page: held-out results, the settings that differ, and overlaid training curves."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from preftune.data.held_out import fingerprint_split
from preftune.errors import UserError
from preftune.evaluation.reports import formatting
from preftune.evaluation.reports.charts import Series, render_line_chart, render_sweep_chart
from preftune.evaluation.reports.curves import (
    COMMON_CURVES,
    ONLINE_CURVES,
    CurveChart,
    CurveSpec,
    MetricsRow,
    is_smoothed,
    metric_points,
)
from preftune.evaluation.reports.page import (
    REPORT_FILE,
    flatten_settings,
    format_held_out_result,
    format_setting,
    read_run_metrics,
    save_page,
    template_environment,
)
from preftune.evaluation.verdict import LossByPrompt, RunRanking, RunResult, rank_settings_over_seeds
from preftune.language import t, use_language
from preftune.runs.directory import HELD_OUT_FILE
from preftune.runs.manifest import RunManifest, read_manifest

COMPARISON_FILE = "comparison.html"
MAX_CHART_SETTINGS = 3
MAX_CHART_LINES = 8
"""With more differing settings or lines than these, the results chart is omitted."""
_ALWAYS_DIFFER = {"output", "run_name"}
_HASH_PREFIX = "SHA-256 of "
SEED_KEY = "seed"
_RANKING_METRICS = (
    ("score", "Highest held-out score", "", 1),
    ("accuracy", "Highest held-out accuracy", "accuracy", 1),
    ("loss", "Lowest held-out loss", "", -1),
)
"""The metrics to rank by, most informative first: key, title, unit, and 1 if higher is better, otherwise -1."""
_DEFINING_SETTINGS = {"score": ("judge",), "accuracy": (), "loss": ("method", "loss", "reference", "chat_template")}
"""The settings that define each metric. Runs that differ in them cannot be compared on it."""
_DEFAULT_DEFINING_SETTINGS = ("judge", "reference", "chat_template")


@dataclass(frozen=True)
class ComparedRun:
    """One run of a comparison."""

    name: str
    folder: Path
    manifest: RunManifest
    rows: Sequence[MetricsRow]

    @property
    def loss_shares(self) -> dict[str, float]:
        """Each held-out prompt's contribution to the loss of the latest evaluation; empty if unknown."""
        file = self.folder / HELD_OUT_FILE
        steps = [row["step"] for row in self.manifest.rows_until_final(self.rows) if row["kind"] == "eval"]
        if not file.is_file():
            return {}
        stored = json.loads(file.read_text())
        if not stored or stored["step"] != max(steps, default=None):
            return {}
        return dict(stored["loss_shares"])

    @property
    def settings(self) -> dict[str, str]:
        """Method, config and hashes of the data, each as text."""
        config = {
            key: format_setting(value)
            for key, value in flatten_settings(self.manifest.config).items()
            if key not in _ALWAYS_DIFFER
        }
        return {
            "method": self.manifest.method,
            **config,
            **{_HASH_PREFIX + name: digest for name, digest in self.manifest.data.items()},
        }


def write_comparison(folders: Sequence[Path], output: Path | None = None) -> Path:
    """Write the page and return its path, by default in the folder that contains all runs.

    Raises UserError if a folder has no run.
    """
    path = output or Path(os.path.commonpath([folder.resolve().parent for folder in folders])) / COMPARISON_FILE
    with use_language():
        return save_page(path, render_comparison(folders, path.parent))


def render_comparison(folders: Sequence[Path], start: Path | None = None, home: str = "") -> str:
    """Render the page as HTML.

    Links to the runs' reports are relative to the folder `start`. In the web app, `home` is the page to link back to.
    """
    runs = read_runs(folders)
    table = _settings_table(runs)
    differing = {key: values for key, values in table.items() if len(set(values)) > 1}
    if differing:
        changed = t("They differ in {n} of {all} settings.", n=len(differing), all=len(table))
    else:
        changed = t("All their settings are the same.")
    ranked, _ = rank_settings(runs)
    template = template_environment().get_template("compare.html")
    return template.render(
        title=t("{n} runs compared", n=len(runs)),
        sentence=f"{ranked.sentence() if ranked else ''} {changed}".strip(),
        runs=[
            {**_summarize_run(run), "report": _relative_link(run.folder / REPORT_FILE, start) if start else ""}
            for run in runs
        ],
        names=[run.name for run in runs],
        home=home,
        differing=differing,
        results=render_results_chart(runs),
        table=table,
        figures=list(_metric_charts(runs)),
        smoothed=any(is_smoothed(run.rows) for run in runs),
    )


def render_results_chart(runs: Sequence[ComparedRun]) -> str:
    """Render the runs' held-out results over the settings that differ as SVG, or "" if they do not fit one chart."""
    ranked, run_by_result = rank_settings(runs)
    columns = {run.name: index for index, run in enumerate(runs)}
    differing = {key: values for key, values in _settings_table(runs).items() if len(set(values)) > 1}
    return _render_over_settings(ranked, differing, {name: columns[run.name] for name, run in run_by_result.items()})


def _settings_table(runs: Sequence[ComparedRun]) -> dict[str, list[str]]:
    """Return every setting with its value in each run."""
    per_run = [run.settings for run in runs]
    keys = dict.fromkeys(key for settings in per_run for key in settings)
    return {key: [settings.get(key, formatting.DASH) for settings in per_run] for key in keys}


def read_runs(folders: Sequence[Path]) -> list[ComparedRun]:
    """Read the runs in `folders`, giving them the shortest distinct names. Raises UserError if a folder has no run."""
    return [_read_run(folder, name) for folder, name in zip(folders, _short_names(folders), strict=True)]


def rank_runs(runs: Sequence[ComparedRun]) -> RunRanking | None:
    """Rank the runs by their held-out results, best first."""
    shares = {run.name: run.loss_shares for run in runs if run.loss_shares}
    return rank_by_held_out_results({run.name: (run.manifest, run.rows) for run in runs}, shares)


def rank_settings(runs: Sequence[ComparedRun]) -> tuple[RunRanking | None, dict[str, ComparedRun]]:
    """Rank the runs, averaging those that differ only in their seed. Also returns a run for each result's name."""
    ranked = rank_runs(runs)
    by_name = {run.name: run for run in runs}
    varying = set()
    for key in runs[0].settings:
        values = {run.settings.get(key) for run in runs}
        if key != SEED_KEY and len(values) > 1:
            varying.add(key)

    def settings_label(run: ComparedRun) -> str:
        return ", ".join(f"{key}={run.settings.get(key, formatting.DASH)}" for key in sorted(varying)) or t("all runs")

    label_and_seed = {run.name: (settings_label(run), run.settings.get(SEED_KEY, "")) for run in runs}
    labels = {label for label, _ in label_and_seed.values()}
    repeats_with_other_seeds = len(labels) < len(runs) == len(set(label_and_seed.values()))
    data_differs = any(key.startswith(_HASH_PREFIX) for key in varying)
    if ranked is None or not repeats_with_other_seeds or data_differs:
        return ranked, by_name
    return rank_settings_over_seeds(ranked, label_and_seed), {
        label_and_seed[name][0]: run for name, run in by_name.items()
    }


def rank_by_held_out_results(
    runs: Mapping[str, tuple[RunManifest, Sequence[MetricsRow]]], loss_shares: Mapping[str, LossByPrompt] | None = None
) -> RunRanking | None:
    """Rank runs by their final models' held-out results, or return None if no metric is comparable across them.

    Runs without any result, such as failed ones, are skipped. `loss_shares` has the per-prompt losses of the runs whose
    latest evaluation recorded them.
    """
    evaluated = {}
    for name, (run, rows) in runs.items():
        evaluations = [row for row in run.rows_until_final(rows) if row["kind"] == "eval"]
        if evaluations:
            evaluated[name] = (run, evaluations)
    manifests = [run for run, _ in evaluated.values()]
    if not evaluated or len(set(map(fingerprint_split, manifests))) > 1:
        return None
    for metric, title, unit, sign in _ranking_metrics(manifests):
        newest = {
            name: [row for row in rows if _finite_value(row, metric) is not None][-1:]
            for name, (_, rows) in evaluated.items()
        }
        if not all(newest.values()) or len({_comparability_key(run, metric) for run in manifests}) > 1:
            continue
        shares: Mapping[str, LossByPrompt] = {}
        if metric == "loss" and loss_shares:
            shares = loss_shares
        results = [
            RunResult(
                name,
                row[metric],
                _finite_value(row, f"{metric}_low"),
                _finite_value(row, f"{metric}_high"),
                shares.get(name),
            )
            for name, (row,) in newest.items()
        ]
        results.sort(key=lambda result: -sign * result.value)
        compared = min(_finite_value(row, "compared") or 0 for (row,) in newest.values())
        resolution = 1 / compared if metric == "accuracy" and compared else 0.0
        return RunRanking(metric, title, unit, results, resolution=resolution)
    return None


def _ranking_metrics(runs: Sequence[RunManifest]) -> Sequence[tuple[str, str, str, int]]:
    """Return the metrics to rank by, like `_RANKING_METRICS`, starting with the runs' shared `best_metric` if any."""
    requested = {(run.config.get("best_metric"), run.config.get("best_mode")) for run in runs}
    metric, mode = requested.pop() if len(requested) == 1 else (None, None)
    if metric is None or metric in _DEFINING_SETTINGS:
        return sorted(_RANKING_METRICS, key=lambda row: row[0] != metric)
    return ((metric, "Best held-out result", "", 1 if mode == "max" else -1), *_RANKING_METRICS)


def _finite_value(row: MetricsRow, metric: str) -> float | None:
    value = row.get(metric)
    if isinstance(value, int | float) and math.isfinite(value):
        return value
    return None


def _comparability_key(run: RunManifest, metric: str) -> str:
    """Return a key of the settings that define `metric`, including the hashes of the files and models they name."""
    settings = {key: run.config.get(key) for key in _DEFINING_SETTINGS.get(metric, _DEFAULT_DEFINING_SETTINGS)}
    if "judge" in settings and run.config.get("objectives"):
        settings["objectives"] = run.config["objectives"]
    files = [
        sha for name, sha in sorted(run.data.items()) if name.partition(".")[0] in settings or name in settings.values()
    ]
    return repr((run.method if metric == "loss" else "", _sort_mappings(settings), files))


def _sort_mappings(value: Any) -> Any:
    if isinstance(value, Mapping):
        return sorted((key, _sort_mappings(inner)) for key, inner in value.items())
    return value


def _render_over_settings(
    ranked: RunRanking | None, differing: Mapping[str, Sequence[str]], places: Mapping[str, int]
) -> str:
    """Chart the held-out results over the settings that differ, or return "" if there are too many for one chart.

    The setting with the most values is on the x axis, and the others define the lines. `places` has the column of each
    result in `differing`.
    """
    averaged = {SEED_KEY} if ranked and ranked.seeds else set()
    # Hashes are dropped, because data files are identified by their names.
    differing = {
        key: values for key, values in differing.items() if not key.startswith(_HASH_PREFIX) and key not in averaged
    }
    if ranked is None or not 1 <= len(differing) <= MAX_CHART_SETTINGS or len(ranked.results) < 2:
        return ""
    key = max(differing, key=lambda key: len(set(differing[key])))
    choices = sorted(dict.fromkeys(differing[key]), key=_numeric_sort_key)
    lines: dict[str, dict[int, RunResult]] = {}
    for result in ranked.results:
        run = places[result.name]
        others = ", ".join(f"{other} {values[run]}" for other, values in differing.items() if other != key)
        lines.setdefault(others, {})[choices.index(differing[key][run])] = result
    if len(lines) > MAX_CHART_LINES:
        return ""
    scale = 100 if ranked.unit == "accuracy" else 1

    def scaled(values: Sequence[float | None]) -> list[float | None]:
        return [None if value is None else scale * value for value in values]

    series = []
    for name, points in sorted(lines.items()):
        positions = sorted(points)
        low, high = zip(*(ranked.ends(points[x]) for x in positions), strict=True)
        means = [points[x].value for x in positions]
        series.append(Series(name, positions, scaled(means), scaled(low), scaled(high)))
    title = formatting.format_metric_title(ranked.metric)
    return render_sweep_chart(
        series, choices, title=title, x_label=key, y_label=f"{title}, %" if scale == 100 else title
    )


def _numeric_sort_key(text: str) -> tuple[float, str]:
    """Return a sort key that puts numbers in numeric order, followed by words."""
    try:
        return float(text), text
    except ValueError:
        return math.inf, text


def _read_run(folder: Path, name: str) -> ComparedRun:
    manifest = read_manifest(folder)
    if manifest is None:
        raise UserError("there is no run here", where=str(folder), fix="Give output folders of training runs.")
    return ComparedRun(name, folder, manifest, read_run_metrics(folder))


def _short_names(folders: Sequence[Path]) -> list[str]:
    """Return the shortest path suffixes that tell the runs apart."""
    parts = [folder.resolve().parts for folder in folders]
    if len(set(parts)) < len(parts):
        raise UserError("a run is given twice", fix="Give different runs.")
    return formatting.shortest_distinct_suffixes(parts)


def _summarize_run(run: ComparedRun) -> dict[str, str]:
    seconds = [value for _, value in metric_points(run.rows, "seconds") if value is not None]
    result = format_held_out_result(run.manifest.rows_until_final(run.rows))
    return {
        "name": run.name,
        "method": run.manifest.method,
        "status": run.manifest.status,
        "steps": formatting.format_number(max((row["step"] for row in run.rows), default=None)),
        "time": formatting.format_duration(sum(seconds) if seconds else None),
        "result": " ".join(f"{name} {value}" for name, value in result.items()) or formatting.DASH,
    }


def _relative_link(file: Path, start: Path) -> str:
    """Return the file's path relative to the page, or "" if it is missing or not below the page's folder."""
    path = os.path.relpath(file.resolve(), start.resolve())
    if path.startswith("..") or not file.is_file():
        return ""
    return path


def _metric_charts(runs: Sequence[ComparedRun]) -> Iterator[CurveChart]:
    """Yield a chart of each metric's held-out values and one of its training values, where they exist."""
    curves = {curve.metrics: curve for curve in (*ONLINE_CURVES, *COMMON_CURVES)}
    for curve in curves.values():
        for metric in curve.metrics:
            for kind, template in (("eval", "{what}, held out"), ("train", "{what}, training")):
                lines = [_run_series(run, metric, kind, curve) for run in runs]
                if any(line.x for line in lines):
                    title = t(
                        template,
                        what=t(curve.title) if len(curve.metrics) == 1 else formatting.format_metric_title(metric),
                    )
                    svg = render_line_chart(
                        lines, title=t("{what} of {n} runs", what=title, n=len(runs)), y_label=t(curve.unit)
                    )
                    evaluated = any(metric_points(run.rows, metric, "eval") for run in runs)
                    yield CurveChart(title, "", svg, curve.main and (kind == "eval" or not evaluated))


def _run_series(run: ComparedRun, metric: str, kind: str, curve: CurveSpec) -> Series:
    """Return a run's line. An empty one is kept, so that each run has the same colour in all charts."""
    points = sorted(metric_points(run.rows, metric, kind), key=lambda point: point[0])
    steps = [step for step, _ in points]
    values = [None if value is None else value / curve.scale for _, value in points]
    return Series(run.name, steps, values)
