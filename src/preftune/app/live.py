"""The Live page: the decision between the live model and a candidate, the next round, and how users are connected."""

from __future__ import annotations

import math
import shlex
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

from fastapi import APIRouter, Form, HTTPException, Query, Request
from fastapi.responses import Response
from sqlalchemy import Engine

from preftune.app.accounts import Admin, FormText, JobStarter, get_engine, record_event, redirect, render_response
from preftune.app.live_decision import assess_candidate
from preftune.app.live_models import ModelForm, build_form_context, locate_form_model, locate_local_model
from preftune.app.people import external_url, get_network_state, render_qr_code
from preftune.app.team import RECORDING_SETTING, expire_old_chats, get_team_page, is_recording
from preftune.app.team_answers import groundedness_notices
from preftune.app.thumbs_chart import lay_out_chart
from preftune.config.model_name import SMALL_MODEL
from preftune.errors import UserError
from preftune.evaluation.reports.side_by_side import SIDE_BY_SIDE_FILE, read_side_by_side
from preftune.feedback import deployments, thumb_trends
from preftune.feedback.ab_test import describe_anonymous_ratings
from preftune.feedback.database import get_project_address, set_setting, snapshot_database
from preftune.feedback.deployments import DeployedModel
from preftune.feedback.endpoints import describe_location
from preftune.feedback.inbox import count_inbox
from preftune.feedback.next_round import describe_cap, measure_round_progress
from preftune.feedback.people import Person
from preftune.feedback.retention import SECONDS_PER_DAY, get_retention_days, set_retention_days
from preftune.feedback.round_status import get_current_round_status
from preftune.language import t, use_language
from preftune.launch import background
from preftune.launch.listing import RunEntry, find_run_entry
from preftune.utils.redaction import without_secrets

router = APIRouter(prefix="/live")

ROUND_JOB = "next-round"
"""The folder of the next round's background job, in the runs folder."""
SHARES = (0, 5, 10, 25, 50)
"""The candidate's shares of the users that the page offers, in percent."""
MAX_RETENTION_DAYS = 3650
ANSWERS_PER_PAGE = 10

ModelId = Annotated[int, Form(ge=1, lt=2**31)]
"""The model that the page showed, so that a stale page or a double click changes no other."""
SubmittedModel = Annotated[ModelForm, Form()]


@router.get("")
def show_live_model(request: Request, person: Admin) -> Response:
    """Show the decision, the thumbs over time, the next round and the ways to connect users."""
    engine = get_engine(request)
    expire_old_chats(request)
    deployment = deployments.get_deployment(engine)
    live, candidate = deployment.live, deployment.candidate
    if live is None:
        return show_model_form(request, person)
    models = deployments.list_models(engine)
    job = _find_round_job(request.app.state.runs)
    is_running = job is not None and job.active
    status = get_current_round_status(engine)
    change = deployments.find_last_change(engine)
    settled = max(status.time if status else 0.0, change.created if change else 0.0)
    return render_response(
        request,
        "live.html",
        person,
        live=live,
        candidate=candidate,
        decision=assess_candidate(engine, live, candidate) if candidate else None,
        has_answers=candidate is not None and _has_answers(candidate),
        previous=next((model for model in models if model.id == live.previous), None),
        models=models,
        describe=describe_location,
        status=status,
        change=change,
        running=job if is_running else None,
        interrupted=job if job and not is_running and job.state != "finished" and job.changed > settled else None,
        round=None if is_running else _describe_round(engine, live, models),
        waiting_for_review=count_inbox(engine)["open"],
        shares=SHARES,
        notices=sorted(groundedness_notices),
        **build_form_context(request, ModelForm()),
        **_describe_thumbs(engine, live, candidate),
        **_describe_connections(request),
    )


def _has_answers(candidate: DeployedModel) -> bool:
    folder = candidate.comparison_folder
    return folder is not None and (folder / SIDE_BY_SIDE_FILE).is_file()


def _describe_thumbs(engine: Engine, live: DeployedModel, candidate: DeployedModel | None) -> dict[str, Any]:
    now = time.time()
    since = now - thumb_trends.TREND_DAYS * SECONDS_PER_DAY
    recent = thumb_trends.load_thumbs(engine, since)
    roles = {model.name: model.state for model in (live, candidate) if model is not None}
    return {
        "chart": lay_out_chart(thumb_trends.compute_trend(recent, now), roles) if recent else None,
        "trend_days": thumb_trends.TREND_DAYS,
        "recent_answers": thumb_trends.count_answers(engine, [(since, now)])[live.name],
        "recent_liking": thumb_trends.estimate_liking(thumb for thumb in recent if thumb.model == live.name),
        "thumbs": deployments.count_thumbs_by_model(engine),
        "anonymous": describe_anonymous_ratings(engine, since),
    }


def _describe_round(engine: Engine, live: DeployedModel, models: Sequence[DeployedModel]) -> dict[str, Any]:
    base = ""
    if live.is_endpoint:
        base = next((model.details["base"] for model in models if model.details.get("base")), SMALL_MODEL)
    progress = measure_round_progress(snapshot_database(engine), live, base)
    return {"base": base, "progress": progress, "cap": describe_cap(progress.feedback.capped)}


def _describe_connections(request: Request) -> dict[str, Any]:
    engine = get_engine(request)
    page = get_team_page(engine)
    team = None
    if page:
        address, is_reachable = external_url(request, f"/team/{page.token}", get_network_state(request))
        team = {"address": address, "code": render_qr_code(address) if is_reachable else None}
    return {
        "team": team,
        "recording": is_recording(engine),
        "days": get_retention_days(engine),
        "most_days": MAX_RETENTION_DAYS,
        "project": shlex.quote(get_project_address(engine)),
    }


@router.get("/new")
def show_model_form(request: Request, person: Admin) -> Response:
    """Show the form for the first live model, or for a candidate."""
    live = deployments.get_deployment(get_engine(request)).live
    if live is not None:
        return _render_model_form(request, person, ModelForm(kind="prompt", system_prompt=live.system_prompt))
    return _render_model_form(request, person, ModelForm(kind="endpoint" if request.app.state.training else "run"))


def _render_model_form(request: Request, person: Person, form: ModelForm, error: UserError | None = None) -> Response:
    """Render the form. After an error it keeps the input, of which a system prompt may be hours of work."""
    live = deployments.get_deployment(get_engine(request)).live
    context = build_form_context(request, form.model_copy(update={"address": without_secrets(form.address)}))
    status = 400 if error else 200
    return render_response(request, "live_new.html", person, status, live=live, error=error, **context)


@router.post("/new")
def add_candidate(request: Request, person: Admin, form: SubmittedModel) -> Response:
    """Make any model the candidate, and start its comparison."""
    try:
        if _is_round_running(request):
            raise UserError("a round of this project is already running", fix="Wait for it, or stop it.")
        location, name = locate_form_model(request, form)
        deployments.add_model_as_candidate(
            get_engine(request), location, name, system_prompt=form.system_prompt, by=person.id
        )
    except UserError as error:
        return _render_model_form(request, person, form, error)
    if request.app.state.training:
        _start_round_job(request, person, [])
    return redirect("/live")


@router.get("/answers")
def show_answers(request: Request, person: Admin, page: Annotated[int, Query(ge=1)] = 1) -> Response:
    """Show the live model's and the candidate's answers to the held-out prompts."""
    deployment = deployments.get_deployment(get_engine(request))
    folder = deployment.candidate.comparison_folder if deployment.candidate else None
    found = read_side_by_side(folder) if folder else None
    if found is None or not found.finished:
        raise HTTPException(404, "There are no answers to compare yet.")
    pages = max(1, math.ceil(len(found.asked) / ANSWERS_PER_PAGE))
    page = min(page, pages)
    rows = found.asked[(page - 1) * ANSWERS_PER_PAGE : page * ANSWERS_PER_PAGE]
    models = {"live": deployment.live, "candidate": deployment.candidate}
    return render_response(request, "live_answers.html", person, rows=rows, page=page, last_page=pages, **models)


def _find_round_job(runs: Path) -> RunEntry | None:
    if not (runs / ROUND_JOB / background.JOB_FILE).exists():
        return None
    return find_run_entry(runs, ROUND_JOB)


def _is_round_running(request: Request) -> bool:
    job = _find_round_job(request.app.state.runs)
    return job is not None and job.active


def _start_round_job(request: Request, person: Person, options: Sequence[str]) -> None:
    runs = request.app.state.runs
    command = ["feedback", "next-round", "--project", get_project_address(get_engine(request)), "--runs", str(runs)]
    with use_language(person.language):
        title = str(t("Next round"))
    background.start(runs / ROUND_JOB, title, [[*command, *options]], {"page": "/live"})
    record_event(request, person, "started the next round", {})


@router.post("/round")
def start_round(
    request: Request, person: JobStarter, advised: FormText = "", base: FormText = "", model: Annotated[int, Form()] = 0
) -> Response:
    """Run `preftune feedback next-round` as a background job; if `advised`, with the options that it needs.

    `model` is the candidate that the page showed. If that one is gone, the command would train a new one instead.
    """
    engine = get_engine(request)
    deployment = deployments.get_deployment(engine)
    live, candidate = deployment.live, deployment.candidate
    if live is None:
        raise UserError("no model is live yet", fix="Choose one first.")
    is_stale = model and (candidate is None or candidate.id != model)
    if is_stale or _is_round_running(request):
        return redirect("/live")
    options = [f"--base={locate_local_model(base)}"] if base.strip() else []
    if advised and candidate is not None:
        options += _list_advised_options(engine, live, candidate)
    _start_round_job(request, person, options)
    return redirect("/live")


def _list_advised_options(engine: Engine, live: DeployedModel, candidate: DeployedModel) -> list[str]:
    """Return the last round's advice, followed by that for the A/B test as it is now, which overrides it."""
    status = get_current_round_status(engine)
    return [*(status.options if status else ()), *assess_candidate(engine, live, candidate).advice.options]


@router.post("/round/stop")
def stop_round(request: Request, person: Admin) -> Response:
    """Stop the round. The live model stays, and starting again resumes."""
    job = _find_round_job(request.app.state.runs)
    if job is not None and job.active:
        background.stop_job(job.folder)
    return redirect("/live")


@router.post("/model")
def set_live_model(request: Request, person: Admin, form: SubmittedModel) -> Response:
    """Make a model live, without a comparison."""
    try:
        location, name = locate_form_model(request, form)
        deployments.set_live_model(get_engine(request), location, name, person.id, system_prompt=form.system_prompt)
    except UserError as error:
        return _render_model_form(request, person, form, error)
    return redirect("/live")


@router.post("/share")
def set_share(request: Request, person: Admin, percent: Annotated[float, Form(ge=0, lt=100)]) -> Response:
    """Send a share of the users to the candidate."""
    deployments.set_candidate_share(get_engine(request), percent / 100, person.id)
    return redirect("/live")


@router.post("/candidate")
def decide_candidate(
    request: Request, person: Admin, model: ModelId, decision: Annotated[Literal["promote", "reject"], Form()]
) -> Response:
    """Promote or reject the candidate without waiting for a verdict."""
    decide = deployments.promote_candidate if decision == "promote" else deployments.reject_candidate
    decide(get_engine(request), model, person.id)
    return redirect("/live")


@router.post("/rollback")
def roll_back(request: Request, person: Admin, model: ModelId) -> Response:
    """Make the previous model live again."""
    engine = get_engine(request)
    models = {deployed.id: deployed for deployed in deployments.list_models(engine)}
    previous = models.get(models[model].previous or 0) if model in models else None
    if previous and Path(previous.location).is_absolute() and not Path(previous.location).exists():
        raise UserError(t("the files of {name} were deleted", previous.name), fix="Choose another model.")
    deployments.roll_back(engine, model, person.id)
    return redirect("/live")


@router.post("/recording")
def set_recording(
    request: Request, person: Admin, days: Annotated[int, Form(ge=1, le=MAX_RETENTION_DAYS)], record: FormText = ""
) -> Response:
    """Turn the recording of the team chat on or off, and set how long conversations are kept."""
    engine = get_engine(request)
    set_retention_days(engine, days)
    set_setting(engine, RECORDING_SETTING, "yes" if record else "no")
    request.app.state.last_expiry = 0.0  # a shorter period applies at once
    if record:
        record_event(request, person, "turned on the saving of chats", {"days": days})
    else:
        record_event(request, person, "turned off the saving of chats", {})
    return redirect("/live#team")
