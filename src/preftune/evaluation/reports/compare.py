"""The run comparison page: held-out results, the settings that differ, and overlaid training curves."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from preftune.data.held_out import divided_by
from preftune.errors import UserError
from preftune.evaluation.reports import words
from preftune.evaluation.reports.charts import Series, choices_chart, line_chart
from preftune.evaluation.reports.curves import KNOWN, ONLINE, Curve, CurveFigure, Row, numeric, smoothed
from preftune.evaluation.reports.page import REPORT_FILE, environment, flat, held_out_result, read_rows, save, shown
from preftune.evaluation.verdict import Result, RunRanking, Shares, over_seeds
from preftune.language import speaking, t
from preftune.runs.directory import HELD_OUT_FILE
from preftune.runs.manifest import RunManifest, read_manifest

COMPARISON_FILE = "comparison.html"
MOST_SETTINGS = 3
MOST_LINES = 8
"""With more differing settings or lines than these, the results chart is omitted."""
_ALWAYS_DIFFER = {"output", "run_name"}
_HASH = "SHA-256 of "
SEED = "seed"
_METRICS = (
    ("score", "Highest held-out score", "", 1),
    ("accuracy", "Highest held-out accuracy", "accuracy", 1),
    ("loss", "Lowest held-out loss", "", -1),
)
"""The metrics to rank by, most informative first: key, title, unit, and 1 if higher is better, otherwise -1."""
_MEANING = {"score": ("judge",), "accuracy": (), "loss": ("method", "loss", "reference", "chat_template")}
"""The settings that define each metric. Runs that differ in them cannot be compared on it."""
_OTHERS_MEANING = ("judge", "reference", "chat_template")


@dataclass(frozen=True)
class Compared:
    """One run of a comparison."""

    name: str
    folder: Path
    manifest: RunManifest
    rows: Sequence[Row]

    @property
    def loss_shares(self) -> dict[str, float]:
        """Each held-out prompt's contribution to the loss of the latest evaluation; empty if unknown."""
        file = self.folder / HELD_OUT_FILE
        steps = [row["step"] for row in self.manifest.until_final(self.rows) if row["kind"] == "eval"]
        if not file.is_file():
            return {}
        stored = json.loads(file.read_text())
        if not stored or stored["step"] != max(steps, default=None):
            return {}
        return dict(stored["loss_shares"])

    @property
    def settings(self) -> dict[str, str]:
        """Method, config and hashes of the data, each as text."""
        config = {key: shown(value) for key, value in flat(self.manifest.config).items() if key not in _ALWAYS_DIFFER}
        return {
            "method": self.manifest.method,
            **config,
            **{_HASH + name: digest for name, digest in self.manifest.data.items()},
        }


def write_comparison(folders: Sequence[Path], output: Path | None = None) -> Path:
    """Write the page and return its path, by default in the folder that contains all runs.

    Raises UserError if a folder has no run.
    """
    path = output or Path(os.path.commonpath([folder.resolve().parent for folder in folders])) / COMPARISON_FILE
    with speaking():
        return save(path, render_comparison(folders, path.parent))


def render_comparison(folders: Sequence[Path], start: Path | None = None, home: str = "") -> str:
    """Render the page as HTML.

    Links to the runs' reports are relative to the folder `start`. In the web app, `home` is the page to link back to.
    """
    runs = read_runs(folders)
    table = _settings(runs)
    differing = {key: values for key, values in table.items() if len(set(values)) > 1}
    if differing:
        changed = t("They differ in {n} of {all} settings.", n=len(differing), all=len(table))
    else:
        changed = t("All their settings are the same.")
    ranked, _ = rank_settings(runs)
    template = environment().get_template("compare.html")
    return template.render(
        title=t("{n} runs compared", n=len(runs)),
        sentence=f"{ranked.sentence() if ranked else ''} {changed}".strip(),
        runs=[{**_facts(run), "report": _link(run.folder / REPORT_FILE, start) if start else ""} for run in runs],
        names=[run.name for run in runs],
        home=home,
        differing=differing,
        results=chart_of(runs),
        table=table,
        figures=list(_figures(runs)),
        smoothed=any(smoothed(run.rows) for run in runs),
    )


def chart_of(runs: Sequence[Compared]) -> str:
    """Render the runs' held-out results over the settings that differ as SVG, or "" if they do not fit one chart."""
    ranked, run_by_result = rank_settings(runs)
    columns = {run.name: index for index, run in enumerate(runs)}
    differing = {key: values for key, values in _settings(runs).items() if len(set(values)) > 1}
    return _over_settings(ranked, differing, {name: columns[run.name] for name, run in run_by_result.items()})


def _settings(runs: Sequence[Compared]) -> dict[str, list[str]]:
    """Return every setting with its value in each run."""
    per_run = [run.settings for run in runs]
    keys = dict.fromkeys(key for settings in per_run for key in settings)
    return {key: [settings.get(key, words.DASH) for settings in per_run] for key in keys}


def read_runs(folders: Sequence[Path]) -> list[Compared]:
    """Read the runs in `folders`, giving them the shortest distinct names. Raises UserError if a folder has no run."""
    return [_read(folder, name) for folder, name in zip(folders, _names(folders), strict=True)]


def rank(runs: Sequence[Compared]) -> RunRanking | None:
    """Rank the runs by their held-out results, best first."""
    shares = {run.name: run.loss_shares for run in runs if run.loss_shares}
    return ranking({run.name: (run.manifest, run.rows) for run in runs}, shares)


def rank_settings(runs: Sequence[Compared]) -> tuple[RunRanking | None, dict[str, Compared]]:
    """Rank the runs, averaging those that differ only in their seed. Also returns a run for each result's name."""
    ranked = rank(runs)
    by_name = {run.name: run for run in runs}
    varying = set()
    for key in runs[0].settings:
        values = {run.settings.get(key) for run in runs}
        if key != SEED and len(values) > 1:
            varying.add(key)

    def settings_label(run: Compared) -> str:
        return ", ".join(f"{key}={run.settings.get(key, words.DASH)}" for key in sorted(varying)) or t("all runs")

    label_and_seed = {run.name: (settings_label(run), run.settings.get(SEED, "")) for run in runs}
    labels = {label for label, _ in label_and_seed.values()}
    repeats_with_other_seeds = len(labels) < len(runs) == len(set(label_and_seed.values()))
    data_differs = any(key.startswith(_HASH) for key in varying)
    if ranked is None or not repeats_with_other_seeds or data_differs:
        return ranked, by_name
    return over_seeds(ranked, label_and_seed), {label_and_seed[name][0]: run for name, run in by_name.items()}


def ranking(
    runs: Mapping[str, tuple[RunManifest, Sequence[Row]]], loss_shares: Mapping[str, Shares] | None = None
) -> RunRanking | None:
    """Rank runs by their final models' held-out results, or return None if no metric is comparable across them.

    Runs without any result, such as failed ones, are skipped. `loss_shares` has the per-prompt losses of the runs whose
    latest evaluation recorded them.
    """
    evaluated = {}
    for name, (run, rows) in runs.items():
        evaluations = [row for row in run.until_final(rows) if row["kind"] == "eval"]
        if evaluations:
            evaluated[name] = (run, evaluations)
    manifests = [run for run, _ in evaluated.values()]
    if not evaluated or len(set(map(divided_by, manifests))) > 1:
        return None
    for metric, title, unit, sign in _metrics(manifests):
        newest = {
            name: [row for row in rows if _known(row, metric) is not None][-1:] for name, (_, rows) in evaluated.items()
        }
        if not all(newest.values()) or len({_meaning(run, metric) for run in manifests}) > 1:
            continue
        shares: Mapping[str, Shares] = {}
        if metric == "loss" and loss_shares:
            shares = loss_shares
        results = [
            Result(name, row[metric], _known(row, f"{metric}_low"), _known(row, f"{metric}_high"), shares.get(name))
            for name, (row,) in newest.items()
        ]
        results.sort(key=lambda result: -sign * result.value)
        compared = min(_known(row, "compared") or 0 for (row,) in newest.values())
        resolution = 1 / compared if metric == "accuracy" and compared else 0.0
        return RunRanking(metric, title, unit, results, resolution=resolution)
    return None


def _metrics(runs: Sequence[RunManifest]) -> Sequence[tuple[str, str, str, int]]:
    """Return the metrics to rank by, like `_RANKING_METRICS`, starting with the runs' shared `best_metric` if any."""
    requested = {(run.config.get("best_metric"), run.config.get("best_mode")) for run in runs}
    metric, mode = requested.pop() if len(requested) == 1 else (None, None)
    if metric is None or metric in _MEANING:
        return sorted(_METRICS, key=lambda row: row[0] != metric)
    return ((metric, "Best held-out result", "", 1 if mode == "max" else -1), *_METRICS)


def _known(row: Row, metric: str) -> float | None:
    value = row.get(metric)
    if isinstance(value, int | float) and math.isfinite(value):
        return value
    return None


def _meaning(run: RunManifest, metric: str) -> str:
    """Return a key of the settings that define `metric`, including the hashes of the files and models they name."""
    settings = {key: run.config.get(key) for key in _MEANING.get(metric, _OTHERS_MEANING)}
    files = [
        sha for name, sha in sorted(run.data.items()) if name.partition(".")[0] in settings or name in settings.values()
    ]
    return repr((run.method if metric == "loss" else "", _plain(settings), files))


def _plain(value: Any) -> Any:
    if isinstance(value, Mapping):
        return sorted((key, _plain(inner)) for key, inner in value.items())
    return value


def _over_settings(ranked: RunRanking | None, differing: Mapping[str, Sequence[str]], places: Mapping[str, int]) -> str:
    """Chart the held-out results over the settings that differ, or return "" if there are too many for one chart.

    The setting with the most values is on the x axis, and the others define the lines. `places` has the column of each
    result in `differing`.
    """
    averaged = {SEED} if ranked and ranked.seeds else set()
    # Hashes are dropped, because data files are identified by their names.
    differing = {key: values for key, values in differing.items() if not key.startswith(_HASH) and key not in averaged}
    if ranked is None or not 1 <= len(differing) <= MOST_SETTINGS or len(ranked.results) < 2:
        return ""
    key = max(differing, key=lambda key: len(set(differing[key])))
    choices = sorted(dict.fromkeys(differing[key]), key=_as_number)
    lines: dict[str, dict[int, Result]] = {}
    for result in ranked.results:
        run = places[result.name]
        others = ", ".join(f"{other} {values[run]}" for other, values in differing.items() if other != key)
        lines.setdefault(others, {})[choices.index(differing[key][run])] = result
    if len(lines) > MOST_LINES:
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
    title = words.title_of(ranked.metric)
    return choices_chart(series, choices, title=title, x_label=key, y_label=f"{title}, %" if scale == 100 else title)


def _as_number(text: str) -> tuple[float, str]:
    """Return a sort key that puts numbers in numeric order, followed by words."""
    try:
        return float(text), text
    except ValueError:
        return math.inf, text


def _read(folder: Path, name: str) -> Compared:
    manifest = read_manifest(folder)
    if manifest is None:
        raise UserError("there is no run here", where=str(folder), fix="Give output folders of training runs.")
    return Compared(name, folder, manifest, read_rows(folder))


def _names(folders: Sequence[Path]) -> list[str]:
    """Return the shortest path suffixes that tell the runs apart."""
    parts = [folder.resolve().parts for folder in folders]
    if len(set(parts)) < len(parts):
        raise UserError("a run is given twice", fix="Give different runs.")
    return words.shortest(parts)


def _facts(run: Compared) -> dict[str, str]:
    seconds = [value for _, value in numeric(run.rows, "seconds") if value is not None]
    result = held_out_result(run.manifest.until_final(run.rows))
    return {
        "name": run.name,
        "method": run.manifest.method,
        "status": run.manifest.status,
        "steps": words.number(max((row["step"] for row in run.rows), default=None)),
        "time": words.duration(sum(seconds) if seconds else None),
        "result": " ".join(f"{name} {value}" for name, value in result.items()) or words.DASH,
    }


def _link(file: Path, start: Path) -> str:
    """Return the file's path relative to the page, or "" if it is missing or not below the page's folder."""
    path = os.path.relpath(file.resolve(), start.resolve())
    if path.startswith("..") or not file.is_file():
        return ""
    return path


def _figures(runs: Sequence[Compared]) -> Iterator[CurveFigure]:
    """Yield a chart of each metric's held-out values and one of its training values, where they exist."""
    curves = {curve.metrics: curve for curve in (*ONLINE, *KNOWN)}
    for curve in curves.values():
        for metric in curve.metrics:
            for kind, template in (("eval", "{what}, held out"), ("train", "{what}, training")):
                lines = [_line(run, metric, kind, curve) for run in runs]
                if any(line.x for line in lines):
                    title = t(template, what=t(curve.title) if len(curve.metrics) == 1 else words.title_of(metric))
                    svg = line_chart(
                        lines, title=t("{what} of {n} runs", what=title, n=len(runs)), y_label=t(curve.unit)
                    )
                    evaluated = any(numeric(run.rows, metric, "eval") for run in runs)
                    yield CurveFigure(title, "", svg, curve.main and (kind == "eval" or not evaluated))


def _line(run: Compared, metric: str, kind: str, curve: Curve) -> Series:
    """Return a run's line. An empty one is kept, so that each run has the same colour in all charts."""
    points = sorted(numeric(run.rows, metric, kind), key=lambda point: point[0])
    steps = [step for step, _ in points]
    values = [None if value is None else value / curve.scale for _, value in points]
    return Series(run.name, steps, values)
