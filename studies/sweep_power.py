"""Power and false-alarm rate of `preftune sweep`, by simulation: `python -m studies.sweep_power [SWEEPS]`.

Each simulated sweep goes through `over_seeds`, as the results of real runs do. To measure another release, put its
`src` on PYTHONPATH.
"""

from __future__ import annotations

import argparse
from dataclasses import dataclass
from itertools import product

import numpy as np
from numpy.typing import ArrayLike

from preftune.evaluation.verdict import RunRanking, RunResult, rank_settings_over_seeds

SETTINGS = (2, 4, 6)
SEEDS = (2, 3)


@dataclass(frozen=True)
class Scenario:
    """True scores, in standard deviations of a run. The first setting leads; the last may be noisier or worse."""

    lead: float = 0.0
    last_std: float = 1.0
    last_mean: float = 0.0
    seed_std: float = 0.0
    """Standard deviation of what a seed adds to all settings alike."""


SCENARIOS = {
    "equal": Scenario(),
    "shared seed effect": Scenario(seed_std=3),
    "one 3x as noisy": Scenario(last_std=3),
    "one 10x as noisy": Scenario(last_std=10),
    "lead 2": Scenario(lead=2),
    "lead 4": Scenario(lead=4),
    "lead 8": Scenario(lead=8),
    "lead 8, one diverges": Scenario(lead=8, last_std=100, last_mean=-300),
}


def rank_scores(scores: ArrayLike) -> RunRanking:
    """Rank settings, named by their row, from [settings, seeds] scores."""
    runs, results = {}, []
    for (setting, seed), score in np.ndenumerate(np.asarray(scores)):
        name = f"{setting}-{seed}"
        runs[name] = (str(setting), str(seed))
        results.append(RunResult(name, float(score), None, None))
    results.sort(key=lambda result: result.value, reverse=True)
    return rank_settings_over_seeds(RunRanking("score", "", "", results), runs)


def simulate_rate(scenario: Scenario, settings: int, seeds: int, sweeps: int) -> float:
    """Return the power if a setting has a lead, otherwise the false-alarm rate.

    A false alarm is any setting separated from the best one. A lead is found if its setting is ranked first and
    separated from all others, except one that diverges.
    """
    rng = np.random.default_rng([settings, seeds])
    claims = 0
    for _ in range(sweeps):
        scores = rng.normal(size=(settings, seeds))
        scores[-1] = scenario.last_mean + scenario.last_std * scores[-1]
        scores[0] += scenario.lead
        scores += scenario.seed_std * rng.normal(size=seeds)
        ranking = rank_scores(scores)
        undecided = set(ranking.tied_with_best)
        if not scenario.lead:
            claims += len(undecided) < settings - 1
            continue
        if scenario.last_mean:
            undecided.discard(str(settings - 1))
        claims += ranking.results[0].name == "0" and not undecided
    return claims / sweeps


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sweeps", nargs="?", type=int, default=4000, help="simulated sweeps per cell")
    sweeps = parser.parse_args().sweeps
    print("| settings x seeds |", " | ".join(SCENARIOS), "|")
    print("| --- " * (len(SCENARIOS) + 1) + "|")
    for settings, seeds in product(SETTINGS, SEEDS):
        cells = []
        for scenario in SCENARIOS.values():
            if scenario.last_mean and settings == 2:  # nothing would be left to compare with
                cells.append("-")
            else:
                cells.append(f"{simulate_rate(scenario, settings, seeds, sweeps):.1%}")
        print(f"| {settings} x {seeds} |", " | ".join(cells), "|", flush=True)


if __name__ == "__main__":
    main()
