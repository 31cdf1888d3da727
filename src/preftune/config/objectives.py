"""Several objectives in one online run: further kinds of prompts, each with its own judge and share of the batch."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from pydantic import Field

from preftune.config.file import Section, refuse
from preftune.config.judge import JudgeConfig
from preftune.config.run import DataConfig
from preftune.language import t

MAIN_OBJECTIVE = "main"
"""The name of the objective that the run's own `data` and `judge` make."""
_METRIC_PREFIX = "objective/"


class ObjectiveConfig(Section):
    """A further kind of prompts, with its own judge."""

    data: DataConfig = Field(description="Its prompts. They are repeated or left over as its share requires.")
    judge: JudgeConfig = Field(description="What scores the responses to them.")
    share: float = Field(gt=0, lt=1, description="Its share of each rollout's prompts. `data` gets what is left.")
    eval_data: DataConfig | None = Field(
        None, description="Its held-out prompts; null = `eval_fraction` of its `data`."
    )
    expects_refusals: bool = Field(
        False,
        description="Refusing these prompts is right: the judge audit and the alarms then do not warn of refusals.",
    )


def check_objectives(config: Any) -> None:
    """In a validator of an online config, reject objectives that cannot work."""
    objectives: Mapping[str, ObjectiveConfig] = config.objectives
    if not objectives:
        return
    why = t("`{name}` names the run's own `data` and `judge`: choose another name", MAIN_OBJECTIVE)
    refuse(MAIN_OBJECTIVE in objectives, "objectives", why)
    total = sum(objective.share for objective in objectives.values())
    why = t("the shares add up to {total:g}, and must leave some of the batch to `data`", total)
    refuse(total > 1 - 1e-6, "objectives", why)
    for name in ("environment", "dense", "constraint", "normalise_parts"):
        refuse(getattr(config, name), name, t("`{name}` cannot be combined with `objectives`", name))
    for name, objective in objectives.items():
        for data in filter(None, (objective.data, objective.eval_data)):
            for key in ("template", "system"):
                differs = data.changed(key) and getattr(data, key) != getattr(config.data, key)
                refuse(differs, f"objectives.{name}", t("all prompts are rendered alike: set `data.{key}`", key))


def format_objective_metric(objective: str, metric: str) -> str:
    """Return the name under which an objective's metric is logged."""
    return f"{_METRIC_PREFIX}{objective}/{metric}"


def list_logged_objectives(rows: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the objectives that have metrics in these rows, the main one first."""
    keys = (key for row in rows for key in row if key.startswith(_METRIC_PREFIX) and key.count("/") == 2)
    return sorted({key.split("/")[1] for key in keys}, key=lambda name: (name != MAIN_OBJECTIVE, name))


def extract_objective_metrics(row: Mapping[str, Any], objective: str) -> dict[str, Any]:
    """Return one objective's metrics under the names that they have in a run without objectives."""
    prefix = format_objective_metric(objective, "")
    return {key.removeprefix(prefix): value for key, value in row.items() if key.startswith(prefix)}
