"""Where the lead of a project lands: what brings it on, how far the work is, and when it may end."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, NamedTuple
from urllib.parse import quote

from fastapi import APIRouter, Request
from fastapi.responses import Response

from preftune.feedback import stored_items
from preftune.feedback.app.accounts import Reader, engine_of, go, show
from preftune.feedback.app.compare import QUESTIONS, Comparison, comparison, task_name
from preftune.feedback.app.training import last_training, learned, measure_ahead
from preftune.feedback.database import project_id
from preftune.feedback.days import written
from preftune.feedback.jobs.listing import Entry, entries
from preftune.feedback.people import Person, team
from preftune.feedback.progress import TaskProgress, expected_end, pace, seconds_left, task_progress
from preftune.training.figures import describe_second_half

router = APIRouter(prefix="/project")

WAY = {
    "data": "/begin", "people": "/admin/people", "judge": "/judge", "results": "/admin", "train": "/train", "compare": "/compare",
}  # fmt: skip
"""The steps of a project in their order, and the page of each."""


@router.get("")
def project(request: Request, person: Reader) -> Response:
    """What to do next, and all progress."""
    engine = engine_of(request)
    addresses: set[str] = request.app.state.addresses
    tasks = task_progress(engine)
    if not tasks and "/begin" in addresses and person.role == "admin":
        return go("/begin")
    joined, invited = team(engine)
    state = state_of(request.app.state, tasks, joined + invited)
    steps = {name: address for name, address in WAY.items() if address in addresses}
    now, found = datetime.now(), pace(engine)
    joined = max(joined, len(found.people))
    missing = {task.id: task.needed - task.done for task in tasks}
    left, judging = sum(missing.values()), seconds_left(found, missing)
    end = expected_end(found.recent, left) if left else None
    todo = _open_to(person, state)
    if todo and todo[0].page == "/train":
        measure_ahead(request)
    doubts = {"reported": len(stored_items.reported(engine)), "skipped": stored_items.find(engine, state="skipped")[0]}
    return show(
        request, "project.html", person, tasks=tasks, joined=joined, invited=invited, state=state, steps=steps, left=left, pace=found,
        done=_done(state, joined), todo=todo,
        minutes=judging / 60, seconds=judging / (left or 1), most=max(count for _, count in found.days), written=written, doubts=doubts,
        second_half=describe_second_half(state.held_out), projects=request.app.state.projects,
        soonest=now + timedelta(days=end.soonest) if end else None,
        latest=now + timedelta(days=end.latest) if end and end.latest is not None and end.latest < 1000 else None,
    )  # fmt: skip


def _open_to(person: Person, state: ProjectState) -> list[Step]:
    """The next steps, the most important first. Who only looks at the project is led to what there is to see."""
    if person.role == "admin":
        return [*next_steps(state)]
    name, page = ("compare", "/compare") if state.model and "/compare" in state.pages else ("results", "/admin")
    return [Step(name, page, {"n": state.judged, "model": state.model.title if state.model else ""})]


def _done(state: ProjectState, joined: int) -> set[str]:
    """The steps that are behind the project."""
    trained = state.model is not None or state.drawn is not None
    begun, said = any(task.items for task in state.tasks), state.compared.verdict if state.compared else None
    states = {
        "data": begun,
        "people": joined > 0,
        "judge": begun and not state.left,
        "results": trained,
        "train": trained,
        "compare": said is not None and said.verdict.state != "open",
    }
    return {name for name, done in states.items() if done}


FIRST = 50
"""So many judged questions are enough for a first model; several votes on one are no more questions."""
NEW, GROWTH = 16, 0.25
"""A second round needs so many new questions to learn from (of 20 that are judged, four test the model), and so many judgements of them for
each one that the model has learned from."""


class Step(NamedTuple):
    """Something to do. Its `name` says which sentence of `next_step.html` it is, and `values` are in that."""

    name: str
    page: str
    values: Mapping[str, Any] = {}


@dataclass(frozen=True)
class ProjectState:
    """Everything on which the next step depends."""

    tasks: Sequence[TaskProgress]
    people: int = 0
    """Who takes part or is invited."""
    running: Entry | None = None
    """The training or other job that the computer works on."""
    broken: Entry | None = None
    """What ran last, if it did not come to its end."""
    model: Entry | None = None
    """The newest model that learned from these judgements."""
    drawn: Entry | None = None
    """The newest image model that learned from these judgements."""
    new: int = 0
    """Questions that were judged since, and that a next model would learn from."""
    growth: float = 0
    """Their judgements, for each one that it learned from."""
    compared: Comparison | None = None
    """Its answers beside those from before the training."""
    held_out: Mapping[str, Any] = field(default_factory=dict)
    """What the newest training on these judgements, also of a reward model, measured on others."""
    pages: frozenset[str] = field(default_factory=frozenset)
    """Addresses that are there."""

    @property
    def left(self) -> int:
        """Judgements that are still to be made."""
        return sum(task.needed - task.done for task in self.tasks)

    @property
    def judged(self) -> int:
        """Judgements that are there."""
        return sum(task.done for task in self.tasks)

    @property
    def votes(self) -> TaskProgress | None:
        """How many of the votes on the model's answers are there."""
        name = task_name(self.model.name) if self.model else None
        return next((task for task in self.tasks if task.name == name), None)


def state_of(app: Any, tasks: Sequence[TaskProgress], people: int) -> ProjectState:
    """The project as it is now; `app` is the app's state."""
    engine, runs, project = app.engine, app.runs, project_id(app.engine)
    found = entries(runs)
    models = [one for one in found if one.state == "finished" and learned(one, project)]
    last, drawn = (last_training(engine, models, kind) for kind in ("answers", "draws"))
    return ProjectState(
        tasks,
        people,
        running=next((one for one in found if one.state == "running"), next((one for one in found if one.active), None)),
        broken=found[0] if found and found[0].job and found[0].state in ("failed", "crashed", "stopped") else None,
        model=last.model if last else None,
        drawn=drawn.model if drawn else None,
        new=last.new if last else 0,
        growth=last.growth if last else 0,
        compared=comparison(engine, runs, last.model.name) if last else None,
        held_out=models[0].held_out if models else {},
        pages=frozenset(app.addresses),
    )


def next_steps(now: ProjectState) -> Iterator[Step]:
    """What the lead can do, the most important first. Nothing is named that would only wait for the job that runs."""
    judged, enough = now.judged, sum(task.done / task.overlap for task in now.tasks) >= FIRST
    if not any(task.items for task in now.tasks):
        yield Step("data", "/begin")
        return
    if now.left:
        if not now.people and not judged:
            yield Step("people", "/admin/people", {"n": now.left})
        elif now.model and now.votes and now.votes.needed - now.votes.done == now.left:
            yield Step("vote", "/judge", {"n": now.left, "model": now.model.title})
        else:
            yield Step("judge", "/judge", {"n": now.left})
    if now.running:
        return
    if now.broken:
        page = now.broken.job.details.get("page") if now.broken.job else None
        yield Step("broken", page or f"/runs/view?run={quote(now.broken.name)}", {"name": now.broken.title})
    may_train = "/train" in now.pages
    if now.drawn:
        yield Step("compare", f"/runs/view?run={quote(now.drawn.name)}", {"model": now.drawn.title})
    elif now.model is None and may_train and (enough or not now.left):
        yield Step("train", "/train", {"n": judged, "enough": enough})
    if now.model:
        yield from _after_training(now, now.model, may_train)
    if not now.left:
        yield Step("results", "/admin", {"n": judged})


def _after_training(now: ProjectState, model: Entry, may_train: bool) -> Iterator[Step]:
    """Find out whether the model got better, then use it or train another one."""
    run, said = quote(model.name), now.compared.verdict if now.compared else None
    if now.compared is None:
        yield Step("compare", f"/compare?run={run}", {"model": model.title})
    elif now.compared.new:
        yield Step("decide", f"/compare?run={run}", {"model": model.title})
    if may_train and now.new >= NEW and now.growth >= GROWTH:
        yield Step("again", "/train", {"n": now.new, "model": model.title})
    if now.compared is None or now.compared.new or now.left or said is None:
        return
    if now.compared.warning:
        yield Step("bad", f"/compare?run={run}#questions", {"model": model.title})
    elif said.verdict.state == "better":
        yield Step("use", f"/take?run={run}", {"model": model.title})
    elif said.verdict.state == "open" and 0 < (said.verdict.needed or 0) <= QUESTIONS[-1]:
        yield Step("ask", f"/compare?run={run}&again=1", {"n": said.verdict.needed, "model": model.title})
    elif said.verdict.state != "equal":
        yield Step("lost", f"/compare?run={run}&only=worse#questions", {"model": model.title})
