"""Several runs on one page: their results, the settings in which they differ, and their curves over each other."""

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
MOST_SETTINGS, MOST_LINES = 3, 8
"""More are not drawn in one picture."""
_ALWAYS_DIFFER = {"output", "run_name"}
_HASH = "SHA-256 of "
SEED = "seed"
_METRICS = (
    ("score", "Highest held-out score", "", 1),
    ("accuracy", "Highest held-out accuracy", "accuracy", 1),
    ("loss", "Lowest held-out loss", "", -1),
)
"""What says most about a run: metric, how the best one is called, unit, and 1 if more is better, else -1."""
_MEANING = {"score": ("judge",), "accuracy": (), "loss": ("method", "loss", "reference", "chat_template")}
"""Settings that decide what a result means: those of runs that differ in them cannot be compared."""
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
        """What each held-out prompt adds to the loss of the newest evaluation; empty if that is not known."""
        file = self.folder / HELD_OUT_FILE
        newest = max((row["step"] for row in self.manifest.until_final(self.rows) if row["kind"] == "eval"), default=None)
        found: dict[str, Any] = json.loads(file.read_text()) if file.is_file() else {}
        return dict(found["loss_shares"]) if found and found["step"] == newest else {}

    @property
    def settings(self) -> dict[str, str]:
        """Method, config and hashes of the data, each as text."""
        config = {key: shown(value) for key, value in flat(self.manifest.config).items() if key not in _ALWAYS_DIFFER}
        return {"method": self.manifest.method, **config, **{_HASH + name: digest for name, digest in self.manifest.data.items()}}


def write_comparison(folders: Sequence[Path], output: Path | None = None) -> Path:
    """Write the page and return its path; without `output` it lies in the folder that holds all runs.

    Raises UserError where a folder has no run.
    """
    path = output or Path(os.path.commonpath([folder.resolve().parent for folder in folders])) / COMPARISON_FILE
    with speaking():
        return save(path, render_comparison(folders, path.parent))


def render_comparison(folders: Sequence[Path], start: Path | None = None, home: str = "") -> str:
    """The page as HTML, with links to the runs' reports from the folder `start`, or to `home`, the page of the web app that leads here."""
    runs = read_runs(folders)
    table = _settings(runs)
    differing = {key: values for key, values in table.items() if len(set(values)) > 1}
    changed = (
        t("They differ in {n} of {all} settings.", n=len(differing), all=len(table)) if differing else t("All their settings are the same.")
    )
    ranked, _ = rank_settings(runs)
    return environment().get_template("compare.html").render(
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
    )  # fmt: skip


def chart_of(runs: Sequence[Compared]) -> str:
    """The held-out results of runs over the settings in which they differ, as SVG; empty where that makes no picture."""
    ranked, of = rank_settings(runs)
    places = {run.name: n for n, run in enumerate(runs)}
    differing = {key: values for key, values in _settings(runs).items() if len(set(values)) > 1}
    return _over_settings(ranked, differing, {name: places[run.name] for name, run in of.items()})


def _settings(runs: Sequence[Compared]) -> dict[str, list[str]]:
    """Every setting, with the value of each run."""
    each = [run.settings for run in runs]
    return {key: [one.get(key, words.DASH) for one in each] for key in dict.fromkeys(key for one in each for key in one)}


def read_runs(folders: Sequence[Path]) -> list[Compared]:
    """The runs in these folders, with names as short as tells them apart. Raises UserError where a folder has no run."""
    return [_read(folder, name) for folder, name in zip(folders, _names(folders), strict=True)]


def rank(runs: Sequence[Compared]) -> RunRanking | None:
    """The runs by their held-out results, the best first."""
    shares = {run.name: run.loss_shares for run in runs if run.loss_shares}
    return ranking({run.name: (run.manifest, run.rows) for run in runs}, shares)


def rank_settings(runs: Sequence[Compared]) -> tuple[RunRanking | None, dict[str, Compared]]:
    """The runs by their held-out results, with the run of each name. Runs that differ in their seeds alone are one result, their mean."""
    ranked, by_name = rank(runs), {run.name: run for run in runs}
    varying = {key for key in runs[0].settings if len({run.settings.get(key) for run in runs}) > 1} - {SEED}
    settings = lambda run: ", ".join(f"{key}={run.settings.get(key, words.DASH)}" for key in sorted(varying)) or t("all runs")
    called = {run.name: (settings(run), run.settings.get(SEED, "")) for run in runs}
    names = {name for name, _ in called.values()}
    only_seeds = len(names) < len(runs) == len({*called.values()}) and not any(key.startswith(_HASH) for key in varying)
    if ranked is None or not only_seeds:
        return ranked, by_name
    return over_seeds(ranked, called), {called[name][0]: run for name, run in by_name.items()}


def ranking(runs: Mapping[str, tuple[RunManifest, Sequence[Row]]], loss_shares: Mapping[str, Shares] | None = None) -> RunRanking | None:
    """The runs by the held-out results of their final models; None if they have no common kind of result on the same held-out records.

    Runs without any result, such as one that failed, are left out. `loss_shares` are those of the runs whose newest evaluation has them.
    """
    evaluated = {name: (run, [row for row in run.until_final(rows) if row["kind"] == "eval"]) for name, (run, rows) in runs.items()}
    evaluated = {name: (run, rows) for name, (run, rows) in evaluated.items() if rows}
    manifests = [run for run, _ in evaluated.values()]
    if not evaluated or len(set(map(divided_by, manifests))) > 1:
        return None
    for metric, title, unit, sign in _metrics(manifests):
        newest = {name: [row for row in rows if _known(row, metric) is not None][-1:] for name, (_, rows) in evaluated.items()}
        if not all(newest.values()) or len({_meaning(run, metric) for run in manifests}) > 1:
            continue
        shares = (loss_shares or {}) if metric == "loss" else {}
        results = [
            Result(name, row[metric], _known(row, f"{metric}_low"), _known(row, f"{metric}_high"), shares.get(name))
            for name, (row,) in newest.items()
        ]
        results.sort(key=lambda one: -sign * one.value)
        compared = min(_known(row, "compared") or 0 for (row,) in newest.values())
        resolution = 1 / compared if metric == "accuracy" and compared else 0.0
        return RunRanking(metric, title, unit, results, resolution=resolution)
    return None


def _metrics(runs: Sequence[RunManifest]) -> Sequence[tuple[str, str, str, int]]:
    """The metrics to rank by, as in `_METRICS`: first the `best_metric` of all runs, if they have one."""
    asked = {(run.config.get("best_metric"), run.config.get("best_mode")) for run in runs}
    metric, mode = asked.pop() if len(asked) == 1 else (None, None)
    if metric is None or metric in _MEANING:
        return sorted(_METRICS, key=lambda row: row[0] != metric)
    return ((metric, "Best held-out result", "", 1 if mode == "max" else -1), *_METRICS)


def _known(row: Row, metric: str) -> float | None:
    value = row.get(metric)
    return value if isinstance(value, int | float) and math.isfinite(value) else None


def _meaning(run: RunManifest, metric: str) -> str:
    """What decides what a result means, with the content of the files and models that the settings name."""
    settings = {key: run.config.get(key) for key in _MEANING.get(metric, _OTHERS_MEANING)}
    files = [sha for name, sha in sorted(run.data.items()) if name.partition(".")[0] in settings or name in settings.values()]
    return repr((run.method if metric == "loss" else "", _plain(settings), files))


def _plain(value: Any) -> Any:
    return sorted((key, _plain(inner)) for key, inner in value.items()) if isinstance(value, Mapping) else value


def _over_settings(ranked: RunRanking | None, differing: Mapping[str, Sequence[str]], places: Mapping[str, int]) -> str:
    """A chart of the held-out results over the settings in which the runs differ; empty if these are too many for one picture.

    The setting with the most values is on the x axis, the others make the lines. `places` has the column of each result in `differing`.
    """
    joined = {SEED} if ranked and ranked.seeds else set()
    differing = {key: values for key, values in differing.items() if not key.startswith(_HASH) and key not in joined}  # files have names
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
    scaled = lambda value: None if value is None else scale * value
    series = []
    for name, points in sorted(lines.items()):
        at = sorted(points)
        low, high = zip(*(ranked.ends(points[x]) for x in at), strict=True)
        series.append(Series(name, at, *([scaled(value) for value in values] for values in ([points[x].value for x in at], low, high))))
    title = words.title_of(ranked.metric)
    return choices_chart(series, choices, title=title, x_label=key, y_label=f"{title}, %" if scale == 100 else title)


def _as_number(text: str) -> tuple[float, str]:
    """Numbers in their order, then words."""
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
    """The last parts of each path, as many as it takes to tell the runs apart."""
    parts = [folder.resolve().parts for folder in folders]
    if len(set(parts)) < len(parts):
        raise UserError("a run is given twice", fix="Give different runs.")
    return words.shortest(parts)


def _facts(run: Compared) -> dict[str, str]:
    seconds = [value for _, value in numeric(run.rows, "seconds") if value is not None]
    return {
        "name": run.name,
        "method": run.manifest.method,
        "status": run.manifest.status,
        "steps": words.number(max((row["step"] for row in run.rows), default=None)),
        "time": words.duration(sum(seconds) if seconds else None),
        "result": " ".join(f"{name} {value}" for name, value in held_out_result(run.manifest.until_final(run.rows)).items()) or words.DASH,
    }


def _link(file: Path, start: Path) -> str:
    """The file relative to the page, or nothing if it is not in a folder below the page."""
    path = os.path.relpath(file.resolve(), start.resolve())
    return "" if path.startswith("..") or not file.is_file() else path


def _figures(runs: Sequence[Compared]) -> Iterator[CurveFigure]:
    """A chart for each metric, of the held-out values where there are some and of the training steps."""
    curves = {curve.metrics: curve for curve in (*ONLINE, *KNOWN)}
    for curve in curves.values():
        for metric in curve.metrics:
            for kind, words_for in (("eval", "{what}, held out"), ("train", "{what}, training")):
                lines = [_line(run, metric, kind, curve) for run in runs]
                if any(line.x for line in lines):
                    title = t(words_for, what=t(curve.title) if len(curve.metrics) == 1 else words.title_of(metric))
                    svg = line_chart(lines, title=t("{what} of {n} runs", what=title, n=len(runs)), y_label=t(curve.unit))
                    evaluated = any(numeric(run.rows, metric, "eval") for run in runs)
                    yield CurveFigure(title, "", svg, curve.main and (kind == "eval" or not evaluated))


def _line(run: Compared, metric: str, kind: str, curve: Curve) -> Series:
    """A run's line; one without values keeps its place, so that a run has the same colour in all charts."""
    points = sorted(numeric(run.rows, metric, kind), key=lambda point: point[0])
    return Series(run.name, [step for step, _ in points], [None if value is None else value / curve.scale for _, value in points])
