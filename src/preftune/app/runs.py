"""Pages to list, monitor, compare, stop, resume and delete training runs and other background jobs.

All state is read from the jobs' folders, so the pages are correct after a reload or a crash of the run or the app.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal
from urllib.parse import quote

from fastapi import APIRouter, HTTPException, Query, Request
from fastapi.responses import HTMLResponse, Response

from preftune.app import model_choices
from preftune.app.accounts import Admin, FormText, Reader, get_engine, record_event, redirect, render_response
from preftune.app.compare import load_comparison
from preftune.app.curves import build_curves
from preftune.app.privacy import may_read_run, refuse_unless
from preftune.data.formats.file_rows import SourceRow
from preftune.data.lineage import parse_id_ranges
from preftune.errors import UserError
from preftune.evaluation.reports.images import read_compared_images, read_thumbnail
from preftune.feedback import images
from preftune.feedback.annotation_rows import count_invalidated_annotations, summarize_annotations_by_task
from preftune.feedback.database import get_project_id
from preftune.feedback.deployments import get_deployment
from preftune.feedback.new_items import IMAGE_COMPARISON_PREFIX, Item
from preftune.feedback.tasks import extend_task
from preftune.language import use_language
from preftune.launch import listing
from preftune.launch.background import JOB_FILE, is_machine_busy
from preftune.launch.listing import RunEntry, list_run_entries
from preftune.runs.manifest import RUN_FILE
from preftune.serving.backends import LocalModel
from preftune.training.diagnosis import Diagnosis, diagnose_run
from preftune.training.metrics import describe_second_half, warn_if_hint_useless

router = APIRouter(prefix="/runs")
REPORT_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; img-src data:; form-action 'self'"
    )
}
"""A report has inline styles and scripts, and loads nothing."""
ACTIONS = {
    "stop": (listing.stop_entry, "stopped a run"),
    "continue": (listing.resume_entry, "continued a run"),
    "delete": (listing.delete_entry, "deleted a run"),
}
"""The actions on a run, each with its wording in the audit log."""
CURVE_WIDTH = 320
CURVE_HEIGHT = 120
"""Public names of earlier releases. Curves now fit the page."""


@router.get("")
def list_runs(request: Request, person: Reader) -> Response:
    """List all runs, newest first. Other jobs are listed only until they finish."""
    state = request.app.state
    jobs = [job for job in list_run_entries(state.runs) if job.run or job.state != "finished"]
    diagnoses = {job.name: _diagnose(job) for job in jobs}
    return render_response(
        request,
        "runs.html",
        person,
        runs=jobs,
        outcomes=_describe_comparisons(request, jobs),
        problems={name: diagnosis for name, diagnosis in diagnoses.items() if diagnosis and diagnosis.is_problem},
        root=str(state.runs),
        may_train=state.training,
    )


def _describe_comparisons(request: Request, runs: Sequence[RunEntry]) -> dict[str, str]:
    """Return what the comparison of each run's answers found. It says more than a training metric does."""
    outcomes = {}
    for run in runs:
        if run.state != "finished" or run.run is None or run.model is None:
            continue
        compared = load_comparison(get_engine(request), request.app.state.runs, run.name)
        if compared and (compared.warning or compared.verdict):
            outcomes[run.name] = compared.warning or compared.sentence
    return outcomes


@router.get("/view")
def show_run(request: Request, person: Reader, run: Annotated[list[str], Query(default_factory=list)]) -> Response:
    """Show the current state of one run, or overlay several runs."""
    if not run:
        raise HTTPException(400, "Mark the runs to be compared first.")
    if len(run) > 1:
        return _render_run_comparison(request, person, run)
    entry = _require_run(request, run[0])
    engine = get_engine(request)
    state = request.app.state
    kind = model_choices.detect_model_kind(entry.folder)
    may_try = entry.state == "finished" and kind == "answers" and person.role == "admin" and "/try" in state.addresses
    if may_try and not is_machine_busy():
        LocalModel.start()  # warm up the inference process, since the user will probably try the model next
    judged: set[int] = set()
    if entry.run:
        judged = parse_id_ranges(entry.run.judgements.get(get_project_id(engine), ""))
    learned = summarize_annotations_by_task(engine, judged) if judged else []
    return render_response(
        request,
        "run.html",
        person,
        run=entry,
        may_read=may_read_run(request, person, entry.name),
        curves=build_curves(entry.metrics),
        result=_evaluation_summary(entry),
        diagnosis=_diagnose(entry),
        learned=learned,
        people=len({name for task in learned for name in task.people}),
        outdated=count_invalidated_annotations(engine, judged) if judged else 0,
        warning=warn_if_hint_useless(entry.metrics),
        may_train=state.training,
        addresses=state.addresses,
        pictures=read_compared_images(entry.folder),
        kind=kind,
        settings=entry.job.details.get("form") if entry.job else None,
        second_half=describe_second_half(entry.held_out),
    )


@router.get("/picture")
def get_sample_image(request: Request, person: Reader, run: str, name: str) -> Response:
    """Serve an image that a diffusion model generated before or after training."""
    entry = _require_run(request, run)
    if not any(name in (sample.before, sample.after) for sample in read_compared_images(entry.folder)):
        raise HTTPException(404)
    return Response(read_thumbnail(entry.folder, name), media_type="image/png")


@router.post("/ask")
def create_image_comparison_task(request: Request, person: Admin, run: FormText) -> Response:
    """Create a pairwise annotation task from the images generated before and after training."""
    entry = _require_run(request, run)
    engine = get_engine(request)
    samples = read_compared_images(entry.folder)
    rows = [SourceRow(run, {"before": sample.before, "after": sample.after}) for sample in samples]
    with tempfile.TemporaryDirectory() as folder:
        stored_rows, _ = images.resolve_row_images(rows, lambda name: (entry.folder / name).read_bytes(), Path(folder))
        images.store_images(engine, Path(folder))
    pairs = [[(row["before"], "before"), (row["after"], run)] for _, row in stored_rows]
    items = [Item(sample.prompt, responses) for sample, responses in zip(samples, pairs, strict=True)]
    added = extend_task(engine, f"{IMAGE_COMPARISON_PREFIX}{run})", "pair", items, source=entry.title, by=person.id)
    return redirect(f"/tasks/{added.task}?ready=1")


@router.get("/report")
def show_report(request: Request, person: Reader, run: str) -> Response:
    """Show a run's full report: all curves, the settings, and responses before and after training."""
    from preftune.evaluation.reports.page import render_run_report

    entry = _require_run(request, run)
    refuse_unless(may_read_run(request, person, run))
    return _report_response(
        person.language, lambda: render_run_report(entry.folder, home=f"{router.prefix}/view?run={quote(run)}")
    )


def _render_run_comparison(request: Request, person: Any, names: Sequence[str]) -> Response:
    from preftune.evaluation.reports.compare import render_comparison

    selected = [_require_run(request, name) for name in names]
    refuse_unless(all(may_read_run(request, person, name) for name in names))
    folders = [entry.folder for entry in selected if entry.run]
    return _report_response(person.language, lambda: render_comparison(folders, home=router.prefix))


def _report_response(language: str, render_html: Callable[[], str]) -> Response:
    try:
        with use_language(language):
            return HTMLResponse(render_html(), headers=REPORT_HEADERS)
    except UserError as error:
        raise HTTPException(400, error.what) from None


@router.post("/stop")
def stop_run(request: Request, person: Admin, run: FormText) -> Response:
    """Ask a run to save a checkpoint and stop."""
    return apply_run_action(request, person, run, "stop")


@router.post("/{action}")
def apply_run_action(
    request: Request, person: Admin, run: FormText, action: Literal["stop", "continue", "delete"]
) -> Response:
    """Stop, resume or delete a run."""
    perform, event = ACTIONS[action]
    if action == "continue" and not request.app.state.training:
        raise HTTPException(403, "Training is turned off on this server.")
    entry = _require_run(request, run)
    if action == "delete":
        _require_not_serving(request, entry)
        _delete_companion_jobs(request, run)
    perform(entry)
    record_event(request, person, event, {"run": run})
    if action == "delete":
        return redirect("/runs")
    return redirect(f"/runs/view?run={quote(run)}")


def _require_not_serving(request: Request, entry: RunEntry) -> None:
    deployment = get_deployment(get_engine(request))
    for model in filter(None, (deployment.live, deployment.candidate)):
        if Path(model.location).is_relative_to(entry.folder.resolve()):
            raise UserError("this model is live or a candidate", fix="Replace or reject it on the Live page first.")


def _delete_companion_jobs(request: Request, run: str) -> None:
    """Delete the comparison and export jobs of a run."""
    for work in ("compared", "exported"):
        folder = model_choices.companion_job_folder(request.app.state.runs, run, work)
        if (folder / JOB_FILE).exists() and not (folder / RUN_FILE).exists():
            listing.delete_entry(_require_run(request, folder.name))


def _require_run(request: Request, name: str) -> RunEntry:
    try:
        return listing.find_run_entry(request.app.state.runs, name)
    except UserError:
        raise HTTPException(404, "There is no such run.") from None


def _diagnose(entry: RunEntry) -> Diagnosis | None:
    if entry.state != "finished" or entry.run is None:
        return None
    try:
        return diagnose_run(entry.folder, entry.metrics)
    except UserError:  # one run's damaged metrics must not hide the list of runs
        return None


def _evaluation_summary(entry: RunEntry) -> dict[str, Any]:
    """Return the final model's held-out metrics, with those of the starting model under `before`, if measured."""
    rows = entry.run.rows_until_final(entry.metrics) if entry.run else entry.metrics
    evaluations = [row for row in rows if row["kind"] == "eval"]
    if not evaluations:
        return {}
    before = evaluations[0] if evaluations[0]["step"] == 0 else {}
    return {**evaluations[-1], "before": before}
