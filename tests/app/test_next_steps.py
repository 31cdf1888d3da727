"""What the page Project proposes, from the first question to the second round."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from preftune.app.compare import comparison_task_name
from preftune.app.project import ProjectState, _completed_steps, next_steps
from preftune.evaluation.verdict import Verdict
from preftune.feedback.progress import TaskProgress
from preftune.launch.listing import RunEntry
from preftune.statistics import Estimate

PAGES = frozenset(("/train", "/compare", "/begin"))
MODEL = RunEntry("m", Path("m"), None, None)


def task(done: int, name: str = "questions", items: int = 60) -> TaskProgress:
    return TaskProgress(1, name, "pair", items, 1, done)


def compared(state: Any = "", needed: int | None = None, new: int = 0, warning: str = "") -> Any:
    """A comparison in which people said this; nothing by default."""
    share = Estimate(0.5, 0.0, 1.0, 1, 1, 0.95, "")
    return SimpleNamespace(
        new=new, warning=warning, verdict=SimpleNamespace(verdict=Verdict(state, share, needed)) if state else None
    )


JUDGED = ProjectState([task(60)], 2, pages=PAGES)
LEARNED = replace(JUDGED, model=MODEL)
VOTED = replace(LEARNED, tasks=[task(60), task(11, comparison_task_name("m"), 11)])
STILL_IMPROVING = {"data_gain_low": 0.01, "data_gain_high": 0.05}


def test_a_step_has_its_tick_when_it_is_behind_the_project() -> None:
    ticks = [
        _completed_steps(state, joined=2)
        for state in (ProjectState([]), ProjectState([task(30)]), JUDGED, replace(VOTED, compared=compared("better")))
    ]
    assert ticks == [
        {"people"},
        {"people", "data"},
        {"people", "data", "judge"},
        {"people", "data", "judge", "train", "results", "compare"},
    ]


@pytest.mark.parametrize(
    ("state", "first", "others"),
    [
        (ProjectState([]), "data", ()),
        (ProjectState([task(0)]), "people", ()),
        (ProjectState([task(0)], 2), "judge", ()),
        (ProjectState([task(30)], 2, pages=PAGES), "judge", ()),
        (ProjectState([task(55)], 2, pages=PAGES), "judge", ("train",)),
        (ProjectState([replace(task(60), overlap=2)], 2, pages=PAGES), "judge", ()),
        (JUDGED, "train", ("results",)),
        (replace(JUDGED, pages=frozenset()), "results", ()),
        (replace(JUDGED, running=MODEL), None, ()),
        (replace(JUDGED, tasks=[task(50)], running=MODEL), "judge", ()),
        (replace(JUDGED, broken=MODEL), "broken", ("train", "results")),
        (LEARNED, "compare", ("results",)),
        (replace(LEARNED, compared=compared(new=11)), "decide", ("results",)),
        (replace(VOTED, tasks=[task(60), task(4, comparison_task_name("m"), 11)], compared=compared()), "vote", ()),
        (replace(VOTED, compared=compared("better")), "use", ("results",)),
        (replace(VOTED, compared=compared("worse"), held_out=STILL_IMPROVING), "lost", ("results",)),
        (replace(VOTED, compared=compared("open", 30)), "ask", ("results",)),
        (replace(VOTED, compared=compared("open", 464)), "lost", ("results",)),
        (replace(VOTED, compared=compared("better", warning="6 of 6 are empty")), "bad", ("results",)),
        (replace(VOTED, compared=compared("open", 30, new=9)), "decide", ("results",)),
        (replace(VOTED, compared=compared("better"), new=15, growth=1), "use", ("results",)),
        (replace(VOTED, compared=compared("better"), new=90, growth=0.2), "use", ("results",)),
        (replace(VOTED, compared=compared("better"), new=16, growth=0.25), "again", ("use", "results")),
    ],
)
def test_the_next_step_is_what_the_project_lacks(
    state: ProjectState, first: str | None, others: tuple[str, ...]
) -> None:
    assert [step.name for step in next_steps(state)] == [*([first] if first else []), *others]
