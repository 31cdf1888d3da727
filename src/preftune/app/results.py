"""Annotation results and their export, and a one-page summary that can be printed, downloaded or shared by link."""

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

from preftune.app import model_choices
from preftune.app.accounts import Admin, FormText, Reader, get_engine, record_event, redirect, render_response
from preftune.app.compare import AnswerRow, RunComparison, answer_texts, compute_answer_statistics, load_comparison
from preftune.app.people import external_url, get_network_state
from preftune.app.privacy import may_read_chats, may_read_run
from preftune.app.security import SECURITY_HEADERS
from preftune.evaluation.reports.side_by_side import highlight_differences
from preftune.feedback import links
from preftune.feedback.database import is_small_project, run_in_worker, start_in_worker
from preftune.feedback.deployments import count_thumbs_by_model
from preftune.feedback.export import escape_csv_cell, write_annotation_table, write_records, write_table_without_chats
from preftune.feedback.guidelines import has_any_guideline_changed
from preftune.feedback.models import ModelMean, find_tasks_without_model_names, set_model_names
from preftune.feedback.people import Person
from preftune.feedback.progress import get_task_progress
from preftune.feedback.report import (
    UNNAMED_MODELS_NOTE,
    ProjectReport,
    ProjectResults,
    compute_and_cache_results,
    fingerprint_project,
    load_cached_results,
)
from preftune.feedback.tasks import list_batches

router = APIRouter()
public_router = APIRouter(prefix="/shared")
"""Routes for shared links, which need no account."""

EXAMPLE_COUNT = 5
MAX_ANSWER_LENGTH = 700
"""Maximum length of an example answer in the summary, in characters."""
LINK_LIFETIME_DAYS = (1, 7, 30)
# The page's script renders the chart to an image blob.
SUMMARY_CONTENT_POLICY = SECURITY_HEADERS["Content-Security-Policy"].replace("img-src 'self'", "img-src 'self' blob:")

MEDIA_TYPES = {
    "csv": "text/csv; charset=utf-8",
    "xlsx": "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet",
}
"""Media types of the vote exports, by file extension."""

OptionalTaskId = Annotated[int | None, Query(ge=1, lt=2**31)]


@router.get("/admin")
def show_results(request: Request, person: Reader, task: OptionalTaskId = None) -> HTMLResponse:
    """Show the results of the project or of one task."""
    results, is_old = get_latest_results(request)
    if results is None:
        return _render_wait_page(request, person)
    report = _select_report(request, results, task)
    tasks = {progress.id: progress for progress in get_task_progress(get_engine(request))}
    without_names = (
        find_tasks_without_model_names(get_engine(request), task) if UNNAMED_MODELS_NOTE in report.notes else []
    )
    headings = {entry.task: _response_column_names(request, entry.task) for entry in without_names}
    return render_response(
        request,
        "results.html",
        person,
        report=report,
        task=task,
        is_old=is_old,
        computed=results.computed,
        judged=[tasks[task_id] for task_id in results.tasks if task_id in tasks],
        tables=_tabulate_means(report.means),
        user_thumbs={} if task else _count_user_thumbs(request),
        unnamed=without_names,
        headings=headings,
        addresses=request.app.state.addresses,
        changed_guideline=has_any_guideline_changed(get_engine(request)),
        excel=find_spec("xlsxwriter") is not None,
    )


def _count_user_thumbs(request: Request) -> dict[str, tuple[int, int, int]]:
    """Return the answers, thumbs up and thumbs down of each model that end users have rated."""
    counts = count_thumbs_by_model(get_engine(request))
    return {model: (answers, up, down) for model, (answers, up, down) in counts.items() if up or down}


def _render_wait_page(request: Request, person: Person | None) -> HTMLResponse:
    """Render the self-refreshing page that is shown while the results are first computed."""
    page = render_response(request, "wait.html", person)
    page.headers["Refresh"] = "2"
    return page


def _select_report(request: Request, results: ProjectResults, task: int | None) -> ProjectReport:
    """Return the report of a task, or of the project if `task` is None, with the models' display names."""
    if task is not None and task in results.tasks:
        report = results.tasks[task]
    elif task is None or len(results.tasks) < 2:
        report = results.report
    else:
        raise HTTPException(404, "There are no votes of this task yet.")
    return report.called(partial(model_choices.model_title, request.app.state.runs))


def _response_column_names(request: Request, task: int) -> list[str]:
    """Return the names of the response columns in the file that a task was imported from."""
    reading = next((addition.reading for addition in list_batches(get_engine(request), task) if addition.reading), {})
    return [column for field, column in reading.get("columns", {}).items() if field.startswith("response_")]


def get_latest_results(request: Request) -> tuple[ProjectResults | None, bool]:
    """Return the latest stored results, and whether newer ones are being computed."""
    engine = get_engine(request)
    state = request.app.state
    process = getattr(state, "computing", None)
    exit_code = process and process.poll()  # poll first: the process stores its results before it exits
    results = load_cached_results(engine)
    current_state = fingerprint_project(engine)
    if results is not None and results.state == current_state:
        return results, False
    if is_small_project(engine):
        return compute_and_cache_results(engine), False
    if exit_code:
        state.computing = None
        raise HTTPException(500, "This did not work. The terminal of the app says why.")
    if process is None or exit_code is not None:
        state.computing = start_in_worker(compute_and_cache_results, engine)
    return results, True


class _MeansTable(NamedTuple):
    about: str
    attributes: list[str]
    rows: list[tuple[str, dict[str, ModelMean]]]


def _tabulate_means(means: Sequence[ModelMean]) -> list[_MeansTable]:
    """Group mean ratings into tables with a row per model and a column per attribute."""
    rows_by_subject: dict[str, dict[str, dict[str, ModelMean]]] = {}
    for mean in means:
        rows_by_subject.setdefault(mean.about, {}).setdefault(mean.model, {})[mean.attribute] = mean
    tables = []
    for about, rows in rows_by_subject.items():
        attributes = list(dict.fromkeys(mean.attribute for mean in means if mean.about == about))
        tables.append(_MeansTable(about, attributes, list(rows.items())))
    return tables


@router.post("/admin/models")
def name_models(
    request: Request,
    person: Admin,
    task: Annotated[int, Form(ge=1, lt=2**31)],
    model: Annotated[list[str], Form(default_factory=list)],
) -> Response:
    """Record which models produced a task's responses."""
    set_model_names(get_engine(request), task, model, person.id)
    return redirect("/admin")


@router.get("/admin/export.jsonl")
def download_records(
    request: Request, person: Reader, own_answers: bool = False, newest_guideline: bool = False
) -> Response:
    """Download all annotated items as training records. Only administrators also get end users' feedback."""
    options = {"own_answers": own_answers, "newest_guideline": newest_guideline}
    options["without_chats"] = not may_read_chats(person)
    flags = [name for name, enabled in options.items() if enabled]
    return _download_response(request, "feedback.jsonl", "application/jsonl", write_records, *flags)


@router.get("/admin/votes.csv")
@router.get("/admin/votes.xlsx")
def download_votes(request: Request, person: Reader, task: OptionalTaskId = None) -> Response:
    """Download all valid annotations as a table, one per row."""
    extension = request.url.path.rpartition(".")[2]
    names = {progress.id: progress.name for progress in get_task_progress(get_engine(request))}
    if task is not None and task not in names:
        raise HTTPException(404, "There are no votes of this task yet.")
    only_task = [names[task]] if task else []
    write = write_annotation_table if may_read_chats(person) else write_table_without_chats
    return _download_response(request, f"votes.{extension}", MEDIA_TYPES[extension], write, *only_task)


def _download_response(
    request: Request, name: str, media_type: str, write: Callable[..., int], *arguments: str
) -> Response:
    """Return the file that `write(engine, file, *arguments)` creates as a download, zipped with its images if any."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / name
        if not run_in_worker(write, get_engine(request), str(file), *arguments):
            raise HTTPException(500, "This did not work. The terminal of the app says why.")
        if not file.exists():
            raise HTTPException(404, "There is nothing to download yet.")
        content = file.read_bytes()
        images = list(Path(folder).glob("pictures/*"))
        if images:
            packed = io.BytesIO()
            with ZipFile(packed, "w") as archive:
                for member in (file, *images):
                    archive.write(member, member.relative_to(folder))
            content = packed.getvalue()
            media_type = "application/zip"
            name = f"{file.stem}.zip"
    return Response(content, media_type=media_type, headers={"Content-Disposition": f'attachment; filename="{name}"'})


# --- The one-page summary ---


@router.get("/summary")
def show_summary(request: Request, person: Reader, run: str = "", task: OptionalTaskId = None) -> Response:
    """Show the summary of a run's comparison or, without a run, of the annotation results."""
    return _render_summary(request, person, _summary_subject(run, task))


@router.get("/summary/chart.csv")
def download_chart_data(request: Request, person: Reader, run: str = "", task: OptionalTaskId = None) -> Response:
    """Download the data of the summary's chart."""
    return _chart_csv_response(request, _summary_subject(run, task))


@router.post("/summary/share")
def share_summary(
    request: Request,
    person: Admin,
    run: FormText = "",
    task: Annotated[int | None, Form(ge=1, lt=2**31)] = None,
    days: Annotated[int, Form(ge=1, le=366)] = LINK_LIFETIME_DAYS[1],
) -> Response:
    """Create a link to the summary and show it."""
    about = _summary_subject(run, task)
    token = links.create_page_token(get_engine(request), about, days)
    record_event(request, person, "shared a page", {"days": days, **about})
    address, is_reachable = external_url(request, f"/shared/{token}", get_network_state(request))
    return _render_summary(request, person, about, address=address, here_only=not is_reachable)


@router.post("/summary/unshare")
def revoke_shared_links(request: Request, person: Admin, back: FormText = "") -> Response:
    """Revoke all links to summaries."""
    links.revoke_page_tokens(get_engine(request))
    record_event(request, person, "ended all links to pages", {})
    return redirect(f"/summary?{back}")


@public_router.get("/{token}")
def show_shared(request: Request, token: str) -> Response:
    """Show a shared summary."""
    about, until = links.verify_page_token(get_engine(request), token)
    return _render_summary(request, None, about, until=until, table=f"/shared/{token}/chart.csv")


@public_router.get("/{token}/chart.csv")
def download_shared_chart_data(request: Request, token: str) -> Response:
    """Download the chart data of a shared summary."""
    return _chart_csv_response(request, links.verify_page_token(get_engine(request), token)[0])


def _summary_subject(run: str, task: int | None) -> dict[str, Any]:
    if run:
        return {"run": run}
    if task:
        return {"task": task}
    return {}


def _render_summary(request: Request, person: Person | None, about: Mapping[str, Any], **values: Any) -> HTMLResponse:
    query = urlencode(about)
    common = {
        "about": about,
        "query": query,
        "table": f"/summary/chart.csv?{query}",
        "days": LINK_LIFETIME_DAYS,
        "now": time.time(),
    }
    common |= {"until": None, "address": "", "here_only": False, **values}
    if "run" in about:
        run = about["run"]
        compared = _require_comparison(request, run)
        page = render_response(
            request,
            "summary_of_comparison.html",
            person,
            compared=compared,
            found=compared.found,
            verdict=compared.verdict,
            title=model_choices.model_title(request.app.state.runs, run),
            examples=_sample_examples(compared, run) if may_read_run(request, person, run) else [],
            warnings=compute_answer_statistics(compared.found),
            **common,
        )
    else:
        results, _ = get_latest_results(request)
        if results is None:
            return _render_wait_page(request, person)
        page = render_response(
            request,
            "summary_of_results.html",
            person,
            report=_select_report(request, results, about.get("task")),
            **common,
        )
    page.headers["Content-Security-Policy"] = SUMMARY_CONTENT_POLICY
    return page


def _require_comparison(request: Request, run: str) -> RunComparison:
    compared = load_comparison(get_engine(request), request.app.state.runs, run)
    if compared is None:
        raise HTTPException(404, "The models have not answered yet.")
    return compared


def _sample_examples(compared: RunComparison, run: str) -> list[AnswerRow]:
    """Return a random sample of questions, stratified by outcome, that always includes the best and the worst."""
    questions = compared.found.asked
    if not questions:
        return []
    generator = random.Random(run)  # seeded, so that the page always shows the same examples
    order = ("bad", "worse", "tie", "", "better")
    shuffled = generator.sample(questions, len(questions))
    ranked = sorted(shuffled, key=lambda question: order.index(compared.said(question)))
    positions = dict.fromkeys(round(n * (len(ranked) - 1) / (EXAMPLE_COUNT - 1)) for n in range(EXAMPLE_COUNT))
    rows = []
    for position in positions:
        question = ranked[position]
        old, new = highlight_differences(*map(_truncate, answer_texts(question)))
        rows.append(AnswerRow(question, old, new, compared.said(question)))
    return rows


def _truncate(text: str) -> str:
    if len(text) <= MAX_ANSWER_LENGTH:
        return text
    return text[:MAX_ANSWER_LENGTH].rstrip() + " …"


def _comparison_rows(request: Request, run: str) -> list[Sequence[Any]]:
    rows: list[Sequence[Any]] = [("said", "count", "share")]
    opinion = _require_comparison(request, run).verdict
    if opinion is None:
        return rows
    counts = {
        "new answer better": opinion.better,
        "equally good": opinion.tied,
        "both bad": opinion.both_bad,
        "old answer better": opinion.worse,
    }
    return rows + [(name, count, round(count / sum(counts.values()), 4)) for name, count in counts.items()]


def _ranking_rows(request: Request, task: int | None) -> list[Sequence[Any]]:
    results, _ = get_latest_results(request)
    rankings = _select_report(request, results, task).rankings if results else ()
    rows: list[Sequence[Any]] = [("model", "rating", "low", "high", "best_rank", "worst_rank", "judgements", "group")]
    for group, ladder in enumerate((ranking.ladder for ranking in rankings if ranking.ladder), 1):
        for row in ladder.ratings:
            rating = (round(value, 1) for value in (row.points, row.low, row.high))
            rows.append((row.model, *rating, row.best_rank, row.worst_rank, row.judgements, group))
    return rows


def _chart_csv_response(request: Request, about: Mapping[str, Any]) -> Response:
    """Return a chart's data as a CSV download."""
    if "run" in about:
        rows = _comparison_rows(request, about["run"])
    else:
        rows = _ranking_rows(request, about.get("task"))
    if len(rows) == 1:
        raise HTTPException(404, "There is nothing to download yet.")
    text = io.StringIO()
    csv.writer(text).writerows([escape_csv_cell(value) for value in row] for row in rows)
    headers = {"Content-Disposition": 'attachment; filename="chart.csv"'}
    return Response(text.getvalue().encode("utf-8-sig"), media_type="text/csv; charset=utf-8", headers=headers)
