"""The project overview: suggested next steps, annotation progress and the expected completion date."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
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
    "data": "/begin",
    "people": "/admin/people",
    "judge": "/judge",
    "results": "/admin",
    "train": "/train",
    "compare": "/compare",
}
"""The steps of a project in their order, and the page of each."""


@router.get("")
def project(request: Request, person: Reader) -> Response:
    """Show the next steps and the project's progress."""
    engine = engine_of(request)
    addresses: set[str] = request.app.state.addresses
    tasks = task_progress(engine)
    if not tasks and "/begin" in addresses and person.role == "admin":
        return go("/begin")
    joined, invited = team(engine)
    state = state_of(request.app.state, tasks, joined + invited)
    steps = {name: address for name, address in WAY.items() if address in addresses}
    now = datetime.now()
    current_pace = pace(engine)
    joined = max(joined, len(current_pace.people))
    missing = {task.id: task.needed - task.done for task in tasks}
    left = sum(missing.values())
    remaining_seconds = seconds_left(current_pace, missing)
    end = expected_end(current_pace.recent, left) if left else None
    soonest = latest = None
    if end:
        soonest = now + timedelta(days=end.soonest)
        if end.latest is not None and end.latest < 1000:
            latest = now + timedelta(days=end.latest)
    todo = _open_to(person, state)
    if todo and todo[0].page == "/train":
        measure_ahead(request)
    doubts = {"reported": len(stored_items.reported(engine)), "skipped": stored_items.find(engine, state="skipped")[0]}
    return show(
        request,
        "project.html",
        person,
        tasks=tasks,
        joined=joined,
        invited=invited,
        state=state,
        steps=steps,
        left=left,
        pace=current_pace,
        done=_done(state, joined),
        todo=todo,
        minutes=remaining_seconds / 60,
        seconds=remaining_seconds / (left or 1),
        most=max(count for _, count in current_pace.days),
        written=written,
        doubts=doubts,
        second_half=describe_second_half(state.held_out),
        projects=request.app.state.projects,
        soonest=soonest,
        latest=latest,
    )


def _open_to(person: Person, state: ProjectState) -> list[Step]:
    """Return the next steps, most important first. Viewers get only a link to the comparison or the results."""
    if person.role == "admin":
        return [*next_steps(state)]
    values = {"n": state.judged, "model": state.model.title if state.model else ""}
    if state.model and "/compare" in state.pages:
        return [Step("compare", "/compare", values)]
    return [Step("results", "/admin", values)]


def _done(state: ProjectState, joined: int) -> set[str]:
    """Return the names of the steps that the project has completed."""
    trained = state.model is not None or state.drawn is not None
    has_items = any(task.items for task in state.tasks)
    opinion = state.compared.verdict if state.compared else None
    states = {
        "data": has_items,
        "people": joined > 0,
        "judge": has_items and not state.left,
        "results": trained,
        "train": trained,
        "compare": opinion is not None and opinion.verdict.state != "open",
    }
    return {name for name, done in states.items() if done}


FIRST = 50
"""Annotated questions that suffice for a first model. Several votes on one question count once."""
NEW = 16
"""New training questions that a second round needs. Of 20 annotated questions, four are held out."""
GROWTH = 0.25
"""New annotations that a second round needs, as a fraction of those that the model was trained on."""


class Step(NamedTuple):
    """A suggested action. `name` selects a sentence in `next_step.html`, and `values` fill its placeholders."""

    name: str
    page: str
    values: Mapping[str, Any] = {}


@dataclass(frozen=True)
class ProjectState:
    """Everything on which the next step depends."""

    tasks: Sequence[TaskProgress]
    people: int = 0
    """The number of people who have joined or are invited."""
    running: Entry | None = None
    """The training run or other job in progress."""
    broken: Entry | None = None
    """The most recent job, if it failed, crashed or was stopped."""
    model: Entry | None = None
    """The newest language model trained on this project's annotations."""
    drawn: Entry | None = None
    """The newest diffusion model trained on this project's annotations."""
    new: int = 0
    """The number of questions annotated since `model` that a new model would be trained on."""
    growth: float = 0
    """Their annotations, as a fraction of those that `model` was trained on."""
    compared: Comparison | None = None
    """The before-and-after comparison of `model`."""
    held_out: Mapping[str, Any] = field(default_factory=dict)
    """The held-out metrics of the newest run on these annotations, which may be a reward model."""
    pages: frozenset[str] = field(default_factory=frozenset)
    """The routes that this app serves."""

    @property
    def left(self) -> int:
        """The number of annotations still needed."""
        return sum(task.needed - task.done for task in self.tasks)

    @property
    def judged(self) -> int:
        """The number of annotations made."""
        return sum(task.done for task in self.tasks)

    @property
    def votes(self) -> TaskProgress | None:
        """The progress of the task that compares the model's answers."""
        name = task_name(self.model.name) if self.model else None
        return next((task for task in self.tasks if task.name == name), None)


def state_of(app: Any, tasks: Sequence[TaskProgress], people: int) -> ProjectState:
    """Load the project's current state. `app` is the FastAPI app's `state`."""
    engine = app.engine
    project_key = project_id(engine)
    jobs = entries(app.runs)
    models = [job for job in jobs if job.state == "finished" and learned(job, project_key)]
    last = last_training(engine, models, "answers")
    last_diffusion = last_training(engine, models, "draws")
    first_active = next((job for job in jobs if job.active), None)
    interrupted = None
    if jobs and jobs[0].job and jobs[0].state in ("failed", "crashed", "stopped"):
        interrupted = jobs[0]
    state = ProjectState(
        tasks,
        people,
        running=next((job for job in jobs if job.state == "running"), first_active),
        broken=interrupted,
        drawn=last_diffusion.model if last_diffusion else None,
        held_out=models[0].held_out if models else {},
        pages=frozenset(app.addresses),
    )
    if not last:
        return state
    compared = comparison(engine, app.runs, last.model.name)
    return replace(state, model=last.model, new=last.new, growth=last.growth, compared=compared)


def next_steps(now: ProjectState) -> Iterator[Step]:
    """Yield what the project lead can do, most important first. Steps that would wait for a running job are omitted."""
    judged = now.judged
    enough = sum(task.done / task.overlap for task in now.tasks) >= FIRST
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
    """Yield the steps after training: find out whether the model improved, then use it or train another one."""
    run = quote(model.name)
    opinion = now.compared.verdict if now.compared else None
    if now.compared is None:
        yield Step("compare", f"/compare?run={run}", {"model": model.title})
    elif now.compared.new:
        yield Step("decide", f"/compare?run={run}", {"model": model.title})
    if may_train and now.new >= NEW and now.growth >= GROWTH:
        yield Step("again", "/train", {"n": now.new, "model": model.title})
    if now.compared is None or now.compared.new or now.left or opinion is None:
        return
    if now.compared.warning:
        yield Step("bad", f"/compare?run={run}#questions", {"model": model.title})
    elif opinion.verdict.state == "better":
        yield Step("use", f"/take?run={run}", {"model": model.title})
    elif opinion.verdict.state == "open" and 0 < (opinion.verdict.needed or 0) <= QUESTIONS[-1]:
        yield Step("ask", f"/compare?run={run}&again=1", {"n": opinion.verdict.needed, "model": model.title})
    elif opinion.verdict.state != "equal":
        yield Step("lost", f"/compare?run={run}&only=worse#questions", {"model": model.title})
