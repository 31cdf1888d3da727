"""`preftune.sweep`: a hyperparameter grid search, with results averaged over seeds."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any

from preftune.api.errors import translate_errors
from preftune.api.training import Run, train
from preftune.errors import UserError
from preftune.runs.manifest import flatten_redacted

if TYPE_CHECKING:
    from preftune.evaluation.verdict import RunRanking


@dataclass(frozen=True)
class Sweep:
    """The runs of a sweep and their ranking. A notebook displays it as a chart."""

    runs: Sequence[Run]
    page: Path
    """The HTML page that compares the runs."""
    ranking: RunRanking | None
    """The configurations ordered by their held-out results, best first; None if these are not comparable."""
    values: Mapping[str, Mapping[str, Any]]
    """The values of the varied settings, for each result of the ranking."""

    def rows(self) -> list[dict[str, Any]]:
        """Return one dict per configuration, for `pandas.DataFrame`: its result, interval and gap to the best one."""
        if self.ranking is None:
            return []
        rows = []
        for position, result in enumerate(self.ranking.results):
            row = {
                "settings": result.name,
                **self.values[result.name],
                self.ranking.metric: result.value,
                "low": result.low,
                "high": result.high,
            }
            gap = self.ranking.gap(result)
            if gap and position > 0:
                row |= {"above_best": gap.value, "above_best_low": gap.low, "above_best_high": gap.high}
            rows.append(row)
        return rows

    def __repr__(self) -> str:
        if self.ranking:
            return self.ranking.sentence()
        return f"<{len(self.runs)} runs that cannot be compared>"

    def _repr_html_(self) -> str:
        from preftune.evaluation.reports.compare import read_runs, render_results_chart

        return f"<p>{self!r}</p>{render_results_chart(read_runs([run.folder for run in self.runs]))}"


def sweep(method: str, /, *, vary: Mapping[str, Sequence[Any]], output: str | Path, **settings: Any) -> Sweep:
    """Train once for each combination of the values in `vary`: `{"seed": [1, 2, 3], "method.beta": [0.1, 0.5]}`.

    Runs that differ only in their seed are combined into one result, with a confidence interval over the seeds.
    `settings` are those of `preftune.train`, and must include held-out data. The same call resumes after an
    interruption.
    """
    from preftune.evaluation.reports.compare import (
        COMPARISON_FILE,
        SEED_KEY,
        rank_settings,
        read_runs,
        write_comparison,
    )

    if not vary or not all(vary.values()):
        raise UserError(
            "no setting has values to try", where="vary", fix='Give some: vary={"method.beta": [0.1, 0.5]}.'
        )
    require_held_out_data(settings.get("eval_data"), settings.get("eval_fraction"))
    runs = []
    for values in product(*vary.values()):
        overrides = dict(zip(vary, values, strict=True))
        folder = Path(output) / make_trial_folder_name({name: str(value) for name, value in overrides.items()})
        runs.append(train(method, output=folder, **_apply_overrides(settings, overrides)))
    folders = [run.folder for run in runs]
    with translate_errors():
        page = write_comparison(folders, Path(output) / COMPARISON_FILE)
        ranking, run_by_result = rank_settings(read_runs(folders))
        varied = list(vary)
        if ranking and ranking.seeds and SEED_KEY in varied:
            varied.remove(SEED_KEY)
        values_by_result = {}
        for name, run in run_by_result.items():
            config = dict(flatten_redacted(run.manifest.config))
            values_by_result[name] = {key: config.get(key) for key in varied}
        return Sweep(runs, page, ranking, values_by_result)


def require_held_out_data(data: Any, fraction: float | None) -> None:
    """Raise UserError if the runs of a sweep would have no held-out records."""
    if not data and not fraction:
        raise UserError(
            "a sweep compares its runs on held-out records, and there are none",
            fix="Add eval_fraction=0.1 or eval_data=FILE.",
        )


def make_trial_folder_name(settings: Mapping[str, str]) -> str:
    """Return the name of a trial's folder. It depends only on that trial, so a sweep can be extended later."""
    name = "_".join(f"{key}-{value}" for key, value in settings.items())
    sanitized = re.sub(r"[^\w.+-]+", "-", name).strip("-")
    if sanitized == name and len(name) <= 100:
        return name
    return f"{sanitized[:80]}-{sha256(name.encode()).hexdigest()[:6]}"


def _apply_overrides(settings: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return `settings` with the overrides applied. A dotted key such as `method.beta` goes into its section."""
    merged = dict(settings)
    for name, value in overrides.items():
        section, _, key = name.partition(".")
        if key:
            merged[section] = _apply_overrides(merged.get(section) or {}, {key: value})
        else:
            merged[name] = value
    return merged
