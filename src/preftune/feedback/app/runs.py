"""Trainings and other long jobs: which there are, one as it goes on, several over each other; stop, continue and delete them.

Everything is read from their folders, so a page is right after a reload, a crash of the run or of the app.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal
from urllib.parse import quote

from fastapi import APIRouter, HTTPException, Query, Request
from fastapi.responses import HTMLResponse, Response

from preftune.data.formats.file_rows import SourceRow
from preftune.data.lineage import from_ranges
from preftune.errors import UserError
from preftune.evaluation.reports.drawings import images, to_look_at
from preftune.feedback import pictures
from preftune.feedback.app import choices
from preftune.feedback.app.accounts import Admin, FormText, Reader, engine_of, go, note, show
from preftune.feedback.app.speakers import LocalModel
from preftune.feedback.database import project_id
from preftune.feedback.jobs import listing
from preftune.feedback.jobs.background import JOB_FILE, is_busy
from preftune.feedback.jobs.listing import Entry, entries
from preftune.feedback.judgements import learned_from, outdated
from preftune.feedback.new_items import DRAWN, Item
from preftune.feedback.tasks import extend
from preftune.language import speaking, t
from preftune.runs.manifest import RUN_FILE
from preftune.training.figures import describe_second_half, hint_warning

router = APIRouter(prefix="/runs")
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; img-src data:; "
    "form-action 'self'"
}
"""A report has its styles in the page. It loads nothing."""
ACTIONS = {
    "stop": (listing.stop, "stopped a run"),
    "continue": (listing.go_on, "continued a run"),
    "delete": (listing.delete, "deleted a run"),
}
"""What can be done with a run, and the words for it in the log."""
WIDTH, HEIGHT = 320, 120


@dataclass(frozen=True)
class RunCurve:
    """A line through the values of a metric, as the points of an SVG of WIDTH x HEIGHT."""

    name: str
    points: str
    first: float
    last: float
    is_share: bool
    """Of pairs, whose half is right by chance. Else less is better."""


@router.get("")
def runs(request: Request, person: Reader) -> Response:
    """All runs and jobs, the newest first."""
    found = [one for one in entries(request.app.state.runs) if one.run or one.state != "finished"]  # other jobs are shown while they last
    return show(request, "runs.html", person, runs=found, root=str(request.app.state.runs), may_train=request.app.state.training)


@router.get("/view")
def view(request: Request, person: Reader, run: Annotated[list[str], Query(default_factory=list)]) -> Response:
    """One run as it is now, or several over each other."""
    if not run:
        raise HTTPException(400, "Mark the runs to be compared first.")
    if len(run) > 1:
        return _compared(request, person, run)
    one, engine, state = _entry(request, run[0]), engine_of(request), request.app.state
    if one.state == "finished" and one.model and person.role == "admin" and "/try" in state.addresses and not is_busy():
        LocalModel.start()  # who tries it next waits less
    judged = from_ranges(one.run.judgements.get(project_id(engine), "")) if one.run else set()
    learned = learned_from(engine, judged) if judged else []
    return show(
        request, "run.html", person, run=one, curves=_curves(one.metrics), result=_result(one), learned=learned,
        people=len({name for task in learned for name in task.people}), outdated=outdated(engine, judged) if judged else 0,
        warning=hint_warning(one.metrics), may_train=state.training, addresses=state.addresses, pictures=images(one.folder),
        kind=choices.kind_of(one.folder),
        settings=one.job.details.get("form") if one.job else None, second_half=describe_second_half(one.held_out),
    )  # fmt: skip


@router.get("/picture")
def picture(request: Request, person: Reader, run: str, name: str) -> Response:
    """A picture that a model drew before or after its training."""
    one = _entry(request, run)
    if name not in {file for drawn in images(one.folder) for file in (drawn.before, drawn.after)}:
        raise HTTPException(404)
    return Response(to_look_at(one.folder, name), media_type="image/png")


@router.post("/ask")
def ask(request: Request, person: Admin, run: FormText) -> Response:
    """Let people say which of the pictures from before and after a training are better."""
    one, engine = _entry(request, run), engine_of(request)
    drawn = images(one.folder)
    rows = [SourceRow(run, {"before": each.before, "after": each.after}) for each in drawn]
    with tempfile.TemporaryDirectory() as folder:
        shown, _ = pictures.read(rows, lambda name: (one.folder / name).read_bytes(), Path(folder))
        pictures.store(engine, Path(folder))
    both = [[(row["before"], "before"), (row["after"], run)] for _, row in shown]
    items = [Item(each.prompt, responses) for each, responses in zip(drawn, both, strict=True)]
    added = extend(engine, f"{DRAWN}{run})", "pair", items, source=one.title, by=person.id)
    return go(f"/tasks/{added.task}?ready=1")


@router.get("/report")
def report(request: Request, person: Reader, run: str) -> Response:
    """Everything that is known about a run: all curves, settings, and responses before and after."""
    from preftune.evaluation.reports.page import render

    one = _entry(request, run)
    return _report(person.language, lambda: render(one.folder, home=f"{router.prefix}/view?run={quote(run)}"))


def _compared(request: Request, person: Any, names: Sequence[str]) -> Response:
    from preftune.evaluation.reports.compare import render_comparison

    folders = [one.folder for name in names if (one := _entry(request, name)).run]
    return _report(person.language, lambda: render_comparison(folders, home=router.prefix))


def _report(language: str, make: Callable[[], str]) -> Response:
    try:
        with speaking(language):
            return HTMLResponse(make(), headers=HEADERS)
    except UserError as error:
        raise HTTPException(400, error.what) from None


@router.post("/stop")
def stop(request: Request, person: Admin, run: FormText) -> Response:
    """Let a run save and end."""
    return change(request, person, run, "stop")


@router.post("/{action}")
def change(request: Request, person: Admin, run: FormText, action: Literal["stop", "continue", "delete"]) -> Response:
    """Stop, continue or delete a run."""
    act, done = ACTIONS[action]
    if action == "continue" and not request.app.state.training:
        raise HTTPException(403, "This server starts no trainings.")
    one = _entry(request, run)
    for work in ("compared", "exported") if action == "delete" else ():
        beside = choices.folder_beside(request.app.state.runs, run, work)
        if (beside / JOB_FILE).exists() and not (beside / RUN_FILE).exists():
            listing.delete(_entry(request, beside.name))
    act(one)
    note(request, person, done, {"run": run})
    return go("/runs" if action == "delete" else f"/runs/view?run={quote(run)}")


def _entry(request: Request, name: str) -> Entry:
    try:
        return listing.entry(request.app.state.runs, name)
    except UserError:
        raise HTTPException(404, "There is no such run.") from None


def _result(one: Entry) -> dict[str, Any]:
    """The newest evaluation on records that the model did not learn from, and the first one as `before`."""
    first = next((row for row in one.metrics if row["kind"] == "eval"), None)
    return one.held_out | {"before": first} if first else {}


def _curves(rows: Sequence[Mapping[str, Any]]) -> list[RunCurve]:
    """What the model learns from, and what tells whether it learned more than these answers."""
    numbers = lambda kind, key: [(row["step"], row[key]) for row in rows if row["kind"] == kind and isinstance(row.get(key), int | float)]
    learned, agrees, error = numbers("train", "loss"), numbers("eval", "accuracy"), numbers("eval", "loss")
    # It is compared with how this training began: that is 50% for a good model, too.
    held_out = _curve(t("Learned what people prefer"), agrees, is_share=True) if agrees else _curve(t("Error on new questions"), error)
    return [one for one in (_curve(t("Error"), learned), held_out) if one is not None]


def _curve(name: str, points: Sequence[tuple[int, float]], *, is_share: bool = False) -> RunCurve | None:
    """None for fewer than two points. The values fill the height; those of a share begin at 0 and end at 1."""
    if len(points) < 2:
        return None
    steps, values = zip(*points, strict=True)
    low, high = (0.0, 1.0) if is_share else (min(values), max(values))
    x = lambda step: WIDTH * (step - steps[0]) / max(1, steps[-1] - steps[0])
    y = lambda value: HEIGHT - 4 - (HEIGHT - 8) * (value - low) / ((high - low) or 1)
    drawn = [*points[:: -(-len(points) // WIDTH)], points[-1]]  # a long run has more points than the picture
    return RunCurve(name, " ".join(f"{x(step):.1f},{y(value):.1f}" for step, value in drawn), values[0], values[-1], is_share)
