"""`preftune.sweep`: a run for each combination of settings, and which of them is best, over several seeds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

from preftune.cli.api.errors import explained
from preftune.cli.api.training import Run, train
from preftune.errors import UserError
from preftune.evaluation.reports.compare import (
    COMPARISON_FILE,
    SEED,
    chart_of,
    rank_settings,
    read_runs,
    write_comparison,
)
from preftune.evaluation.verdict import RunRanking
from preftune.runs.manifest import flat


@dataclass(frozen=True)
class Sweep:
    """Runs that differ in some settings. In a notebook it shows itself as a chart."""

    runs: Sequence[Run]
    page: Path
    """The page that compares them."""
    ranking: RunRanking | None
    """The settings by their held-out results, the best first; None where these cannot be compared."""
    values: Mapping[str, Mapping[str, Any]]
    """What varies, with its value, for each result of the ranking."""

    def rows(self) -> list[dict[str, Any]]:
        """One dict for each setting, for `pandas.DataFrame`: the result with its interval, and its difference from the best one."""
        if self.ranking is None:
            return []
        gaps = [self.ranking.gap(one) for one in self.ranking.results]
        return [
            {
                "settings": one.name,
                **self.values[one.name],
                self.ranking.metric: one.value,
                "low": one.low,
                "high": one.high,
            }
            | ({"above_best": gap.value, "above_best_low": gap.low, "above_best_high": gap.high} if gap and n else {})
            for n, (one, gap) in enumerate(zip(self.ranking.results, gaps, strict=True))
        ]

    def __repr__(self) -> str:
        return self.ranking.sentence() if self.ranking else f"<{len(self.runs)} runs that cannot be compared>"

    def _repr_html_(self) -> str:
        return f"<p>{self!r}</p>{chart_of(read_runs([run.folder for run in self.runs]))}"


def sweep(method: str, /, *, vary: Mapping[str, Sequence[Any]], output: str | Path, **settings: Any) -> Sweep:
    """Train once for each combination of the values in `vary`, such as `{"seed": [1, 2, 3], "method.beta": [0.1, 0.5]}`.

    Runs that differ in their seeds alone become one result, with the interval over the seeds. `settings` are those of `preftune.train`,
    with held-out records. The same call goes on after a stop.
    """
    if not vary or not all(vary.values()):
        raise UserError(
            "no setting has values to try", where="vary", fix='Give some: vary={"method.beta": [0.1, 0.5]}.'
        )
    from preftune.cli.sweep import folder_name, must_hold_out

    must_hold_out(settings.get("eval_data"), settings.get("eval_fraction"))
    runs = []
    for values in product(*vary.values()):
        chosen = dict(zip(vary, values, strict=True))
        named = folder_name({name: str(value) for name, value in chosen.items()})
        runs.append(train(method, output=Path(output) / named, **_with(settings, chosen)))
    folders = [run.folder for run in runs]
    with explained():
        page = write_comparison(folders, Path(output) / COMPARISON_FILE)
        ranked, of = rank_settings(read_runs(folders))
        varied = [name for name in vary if not (ranked and ranked.seeds and name == SEED)]
        settings_of = {name: dict(flat(run.manifest.config)) for name, run in of.items()}
        return Sweep(
            runs, page, ranked, {name: {key: known.get(key) for key in varied} for name, known in settings_of.items()}
        )


def _with(settings: Mapping[str, Any], chosen: Mapping[str, Any]) -> dict[str, Any]:
    """The settings with these beside them; `method.beta` stands inside of `method`."""
    made = dict(settings)
    for name, value in chosen.items():
        section, _, inner = name.partition(".")
        made[section] = _with(made.get(section) or {}, {inner: value}) if inner else value
    return made
