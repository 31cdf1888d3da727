"""What the judgements say, and their export; and one page of it for who decides, to print, to download, or as a link without an account."""

from __future__ import annotations

import csv
import io
import random
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, NamedTuple
from urllib.parse import urlencode
from zipfile import ZipFile

from fastapi import APIRouter, Form, HTTPException, Query, Request
from fastapi.responses import HTMLResponse, Response

from preftune.evaluation.reports.side_by_side import marked
from preftune.feedback import links
from preftune.feedback.app import choices
from preftune.feedback.app.accounts import Admin, FormText, Reader, engine_of, go, note, show
from preftune.feedback.app.compare import AnswerRow, Comparison, comparison, texts_of, warnings
from preftune.feedback.app.people import network_state, outside
from preftune.feedback.app.security import HEADERS
from preftune.feedback.database import call_beside, is_small, start_beside
from preftune.feedback.export import cell, write_judgements, write_records
from preftune.feedback.guidelines import has_changed
from preftune.feedback.models import Mean, set_models, unnamed
from preftune.feedback.people import Person
from preftune.feedback.progress import task_progress
from preftune.feedback.report import UNNAMED, ProjectReport, Results, compute, state_of, stored
from preftune.feedback.tasks import additions

router = APIRouter()
open_router = APIRouter(prefix="/shared")
"""What somebody with a link sees, without an account."""

EXAMPLES = 5
LONGEST = 700
"""Characters of an answer on the page."""
DAYS = (1, 7, 30)
POLICY = HEADERS["Content-Security-Policy"].replace(
    "img-src 'self'", "img-src 'self' blob:"
)  # the script draws the chart as a picture

TABLES = {"csv": "text/csv; charset=utf-8", "xlsx": "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet"}
"""The kinds of files with votes, by their endings."""

Task = Annotated[int | None, Query(ge=1, lt=2**31)]


@router.get("/admin")
def overview(request: Request, person: Reader, task: Task = None) -> HTMLResponse:
    """The results of the project, or of one of its tasks."""
    results, is_old = newest_results(request)
    if results is None:
        return _wait(request, person)
    report, tasks = _report_of(request, results, task), {one.id: one for one in task_progress(engine_of(request))}
    without_names = unnamed(engine_of(request), task) if UNNAMED in report.notes else []
    headings = {one.task: _headings(request, one.task) for one in without_names}
    return show(
        request,
        "results.html",
        person,
        report=report,
        task=task,
        is_old=is_old,
        computed=results.computed,
        judged=[tasks[n] for n in results.tasks if n in tasks],
        tables=_tables(report.means),
        unnamed=without_names,
        headings=headings,
        addresses=request.app.state.addresses,
        changed_guideline=has_changed(engine_of(request)),
        excel=find_spec("xlsxwriter") is not None,
    )


def _wait(request: Request, person: Person | None) -> HTMLResponse:
    """The page while the results are computed for the first time."""
    page = show(request, "wait.html", person)
    page.headers["Refresh"] = "2"
    return page


def _report_of(request: Request, results: Results, task: int | None) -> ProjectReport:
    """The report of a task, or without one that of the project, with the names of models that people read."""
    report = (
        results.report if task is None else results.tasks.get(task, results.report if len(results.tasks) < 2 else None)
    )
    if report is None:
        raise HTTPException(404, "There are no votes of this task yet.")
    return report.called(partial(choices.title, request.app.state.runs))


def _headings(request: Request, task: int) -> list[str]:
    """What the columns with the answers of a task were called in its file."""
    reading = next((one.reading for one in additions(engine_of(request), task) if one.reading), {})
    return [column for field, column in reading.get("columns", {}).items() if field.startswith("response_")]


def newest_results(request: Request) -> tuple[Results | None, bool]:
    """The newest results that there are, and whether newer ones are being computed."""
    engine, state = engine_of(request), request.app.state
    process = getattr(state, "computing", None)
    ended = process and process.poll()  # first: what it made is there before it ends
    results, now = stored(engine), state_of(engine)
    if results is not None and results.state == now:
        return results, False
    if is_small(engine):
        return compute(engine), False
    if ended:
        state.computing = None
        raise HTTPException(500, "This did not work. The terminal of the app says why.")
    if process is None or ended is not None:
        state.computing = start_beside(compute, engine)
    return results, True


class _Table(NamedTuple):
    about: str
    attributes: list[str]
    rows: list[tuple[str, dict[str, Mean]]]


def _tables(means: Sequence[Mean]) -> list[_Table]:
    """Means as tables of models and attributes."""
    tables: dict[str, dict[str, dict[str, Mean]]] = {}
    for one in means:
        tables.setdefault(one.about, {}).setdefault(one.model, {})[one.attribute] = one
    named = lambda about: list(dict.fromkeys(one.attribute for one in means if one.about == about))
    return [_Table(about, named(about), list(rows.items())) for about, rows in tables.items()]


@router.post("/admin/models")
def name_models(
    request: Request,
    person: Admin,
    task: Annotated[int, Form(ge=1, lt=2**31)],
    model: Annotated[list[str], Form(default_factory=list)],
) -> Response:
    """Say which models the responses of a task are from."""
    set_models(engine_of(request), task, model, person.id)
    return go("/admin")


@router.get("/admin/export.jsonl")
def export(request: Request, person: Reader, own_answers: bool = False, newest_guideline: bool = False) -> Response:
    """Every judged item as a training record."""
    more = [name for name, asked in (("own_answers", own_answers), ("newest_guideline", newest_guideline)) if asked]
    return _file(request, "feedback.jsonl", "application/jsonl", write_records, *more)


@router.get("/admin/votes.csv")
@router.get("/admin/votes.xlsx")
def votes(request: Request, person: Reader, task: Task = None) -> Response:
    """Every judgement that counts as a row of a table."""
    ending = request.url.path.rpartition(".")[2]
    names = {one.id: one.name for one in task_progress(engine_of(request))}
    if task is not None and task not in names:
        raise HTTPException(404, "There are no votes of this task yet.")
    return _file(request, f"votes.{ending}", TABLES[ending], write_judgements, *([names[task]] if task else []))


def _file(request: Request, name: str, kind: str, write: Callable[..., int], *words: str) -> Response:
    """What `write(engine, file, *words)` puts into a file, as a download; in a zip where pictures lie beside it."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / name
        if not call_beside(write, engine_of(request), str(file), *words):
            raise HTTPException(500, "This did not work. The terminal of the app says why.")
        if not file.exists():
            raise HTTPException(404, "There is nothing to download yet.")
        content = file.read_bytes()
        if shown := [*Path(folder).glob("pictures/*")]:
            packed = io.BytesIO()
            with ZipFile(packed, "w") as archive:
                for one in (file, *shown):
                    archive.write(one, one.relative_to(folder))
            content, kind, name = packed.getvalue(), "application/zip", f"{file.stem}.zip"
    return Response(content, media_type=kind, headers={"Content-Disposition": f'attachment; filename="{name}"'})


# --- one page for who decides -------------------------------------------------------------------------------------------------------------


@router.get("/summary")
def summary(request: Request, person: Reader, run: str = "", task: Task = None) -> Response:
    """The page of a comparison, or without a run that of the judgements."""
    return _page(request, person, _about(run, task))


@router.get("/summary/chart.csv")
def chart(request: Request, person: Reader, run: str = "", task: Task = None) -> Response:
    """The figures of the chart."""
    return _table(request, _about(run, task))


@router.post("/summary/share")
def share(
    request: Request,
    person: Admin,
    run: FormText = "",
    task: Annotated[int | None, Form(ge=1, lt=2**31)] = None,
    days: Annotated[int, Form(ge=1, le=366)] = DAYS[1],
) -> Response:
    """Make a link to the page, and show it."""
    about = _about(run, task)
    token = links.share_page(engine_of(request), about, days)
    note(request, person, "shared a page", {"days": days, **about})
    address, opens = outside(request, f"/shared/{token}", network_state(request))
    return _page(request, person, about, address=address, here_only=not opens)


@router.post("/summary/unshare")
def end(request: Request, person: Admin, back: FormText = "") -> Response:
    """End every link to such a page."""
    links.end_shared_pages(engine_of(request))
    note(request, person, "ended all links to pages", {})
    return go(f"/summary?{back}")


@open_router.get("/{token}")
def show_shared(request: Request, token: str) -> Response:
    """The page behind a link."""
    about, until = links.shared_page(engine_of(request), token)
    return _page(request, None, about, until=until, table=f"/shared/{token}/chart.csv")


@open_router.get("/{token}/chart.csv")
def shared_chart(request: Request, token: str) -> Response:
    """The figures of its chart."""
    return _table(request, links.shared_page(engine_of(request), token)[0])


def _about(run: str, task: int | None) -> dict[str, Any]:
    return {"run": run} if run else {"task": task} if task else {}


def _page(request: Request, person: Person | None, about: Mapping[str, Any], **values: Any) -> HTMLResponse:
    query = urlencode(about)
    common = {"about": about, "query": query, "table": f"/summary/chart.csv?{query}", "days": DAYS, "now": time.time()}
    common |= {"until": None, "address": "", "here_only": False, **values}
    if "run" in about:
        compared, run = _compared(request, about["run"]), about["run"]
        runs, found = request.app.state.runs, compared.found
        page = show(
            request,
            "summary_of_comparison.html",
            person,
            compared=compared,
            found=found,
            verdict=compared.verdict,
            title=choices.title(runs, run),
            examples=_examples(compared, run),
            warnings=warnings(found),
            **common,
        )
    else:
        results, _ = newest_results(request)
        if results is None:
            return _wait(request, person)
        page = show(
            request, "summary_of_results.html", person, report=_report_of(request, results, about.get("task")), **common
        )
    page.headers["Content-Security-Policy"] = POLICY
    return page


def _compared(request: Request, run: str) -> Comparison:
    found = comparison(engine_of(request), request.app.state.runs, run)
    if found is None:
        raise HTTPException(404, "The models have not answered yet.")
    return found


def _examples(compared: Comparison, run: str) -> list[AnswerRow]:
    """A few of all questions, of each kind as many as there are of it; good and bad ones are never missing. Nobody chooses them."""
    drawn = random.Random(run)  # the same ones each time
    order = ("bad", "worse", "tie", "", "better")
    asked = sorted(
        drawn.sample(compared.found.asked, len(compared.found.asked)), key=lambda one: order.index(compared.said(one))
    )
    places = dict.fromkeys(round(n * (len(asked) - 1) / (EXAMPLES - 1)) for n in range(EXAMPLES if asked else 0))
    return [AnswerRow(asked[n], *marked(*map(_short, texts_of(asked[n]))), compared.said(asked[n])) for n in places]


def _short(text: str) -> str:
    return text if len(text) <= LONGEST else text[:LONGEST].rstrip() + " …"


def _table(request: Request, about: Mapping[str, Any]) -> Response:
    """The figures of a chart as a file for spreadsheets."""
    if "run" in about:
        one = _compared(request, about["run"]).verdict
        counts = (
            {} if one is None else {"new answer better": one.better, "equally good": one.tied, "both bad": one.both_bad}
        )
        counts |= {} if one is None else {"old answer better": one.worse}
        rows: list[Sequence[Any]] = [("said", "count", "share")]
        rows += [(name, count, round(count / sum(counts.values()), 4)) for name, count in counts.items()]
    else:
        results, _ = newest_results(request)
        rankings = _report_of(request, results, about.get("task")).rankings if results else ()
        rows = [("model", "rating", "low", "high", "best_rank", "worst_rank", "judgements", "group")]
        for group, ladder in enumerate((one.ladder for one in rankings if one.ladder), 1):
            for row in ladder.ratings:
                rating = (round(value, 1) for value in (row.points, row.low, row.high))
                rows.append((row.model, *rating, row.best_rank, row.worst_rank, row.judgements, group))
    if len(rows) == 1:
        raise HTTPException(404, "There is nothing to download yet.")
    text = io.StringIO()
    csv.writer(text).writerows([cell(value) for value in row] for row in rows)
    headers = {"Content-Disposition": 'attachment; filename="chart.csv"'}
    return Response(text.getvalue().encode("utf-8-sig"), media_type="text/csv; charset=utf-8", headers=headers)
