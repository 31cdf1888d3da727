"""The training form: suggest a method and a model for the annotations, estimate the time, and start the run."""

from __future__ import annotations

import json
import shutil
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import quote

from fastapi import APIRouter, Query, Request
from fastapi.responses import Response
from sqlalchemy import Engine
from starlette.concurrency import run_in_threadpool

from preftune.config.choices import is_code
from preftune.config.file import load
from preftune.config.schema import SettingRow, keys
from preftune.data import formats
from preftune.data.held_out import FIFTH
from preftune.data.lineage import from_ranges
from preftune.errors import UserError
from preftune.evaluation.verdict import detectable_percent
from preftune.feedback import pictures
from preftune.feedback.app import choices
from preftune.feedback.app.accounts import Admin, go, note, show
from preftune.feedback.app.compare import broken, comparison
from preftune.feedback.app.estimate import Estimates, RunEstimate, ordinary, refused
from preftune.feedback.app.facts import facts_of
from preftune.feedback.database import changes, project_id
from preftune.feedback.export import records_of, votes_on_own_answers
from preftune.feedback.jobs import background
from preftune.feedback.jobs.listing import Entry, entries, entry
from preftune.feedback.judgements import counted, judged_since, learned_from
from preftune.feedback.methods import (
    ABOUT,
    BY_METHOD,
    Suggestion,
    project_split_rule,
    select_training_prompts,
    split,
    suggestions,
    usable,
)
from preftune.feedback.models import key_of
from preftune.feedback.report import AnnotatorAgreement, report
from preftune.feedback.tasks import all_tasks
from preftune.judges.endpoint import as_text
from preftune.language import t
from preftune.methods import find
from preftune.runs.directory import FINAL
from preftune.runs.hub import is_here
from preftune.text import is_chinese, length
from preftune.training.suggested import COMPARISONS, WORDS, Model, speaking, suggest

router = APIRouter(prefix="/train")

TEMPLATE = 25
"""The approximate number of words that a chat template adds to a record."""
MINUTES = 30
"""The default time budget of a run."""
ENOUGH = 20
"""Training on fewer records is not reliable."""
SHOWN = ("epochs", "lr", "max_length", "prompts_per_step")
"""Training settings that have a dedicated form field."""
NAMES = ("title", "method", "model", "other", "lines", "language", "minutes", "own_answers")
"""The remaining form fields."""
OURS = ("data", "eval_data", "eval_fraction", "output", "resume", "restart")
"""Settings that this page controls and the user cannot override."""
# A run's records and documents are copied into its folder, so that later annotations and edits do not affect it.
TRAINING = "training.jsonl"
HELD_OUT = "held-out.jsonl"
FACTS = "facts"


@dataclass(frozen=True)
class Wish:
    """The submitted values of the training form."""

    title: str = ""
    method: str = ""
    model: str = ""
    other: str = ""
    """A model that is not in the list."""
    values: Mapping[str, str] = field(default_factory=dict)
    """The non-empty values of `FORM_SETTINGS`."""
    lines: str = ""
    """Further settings, one `key=value` per line."""
    language: str = ""
    """The language that the model should speak: en, zh or other."""
    minutes: str = ""
    """The time budget."""
    own_answers: str = ""
    """Whether to also train on votes on the responses of models that were trained here."""

    @property
    def chosen(self) -> str:
        """The model to start from."""
        return self.other.strip() if self.model == "other" else self.model

    def as_json(self) -> dict[str, Any]:
        """Return the form as plain data, which `parse_training_form` can read back."""
        return {**{name: getattr(self, name) for name in NAMES}, **self.values}


def wish(form: Mapping[str, Any]) -> Wish:
    """Parse a submitted form, or the form that an earlier run stored."""
    text = {name: str(value)[:5000] for name, value in form.items()}
    stripped = {name: text.get(name, "").strip() for name in SHOWN}
    values = {name: value for name, value in stripped.items() if value}
    return Wish(**{name: text.get(name, "") for name in NAMES}, values=values)


@router.get("")
def form(request: Request, person: Admin, again: Annotated[str, Query(alias="from")] = "") -> Response:
    """Show the available training data and the form. `from` names a run whose settings are filled in."""
    earlier = entry(request.app.state.runs, again).job if again else None
    fields = earlier.details.get("form", {}) if earlier else request.query_params
    return _page(request, person, wish(fields))


@router.get("/estimate")
def estimate(request: Request, person: Admin) -> Response:
    """Show the time and memory estimate for the form's settings."""
    asked = wish(request.query_params)
    return show(
        request,
        "estimate.html",
        person,
        estimate=_estimate(request, _suggested(request.app.state.engine, asked), asked),
    )


@router.get("/models")
def models(request: Request, person: Admin) -> Response:
    """Show three suggested models for the form's language and time budget."""
    asked = wish(request.query_params)
    chosen = _chosen(_suggested(request.app.state.engine, asked), asked)
    return show(request, "suggested.html", person, offers=_offers(request, chosen, asked), form=asked)


@router.post("")
async def begin(request: Request, person: Admin) -> Response:
    """Start a training run in a separate process."""
    asked = wish(await request.form())
    try:
        name = await run_in_threadpool(_start, request, asked)
    except UserError as error:
        return await run_in_threadpool(_page, request, person, asked, str(error))
    request.app.state.estimates.stop()
    note(request, person, "started a training", {"run": name})
    return go(f"/runs/view?run={quote(name)}")


def measure_ahead(request: Request) -> None:
    """Start estimating the default run, so that the training page can show the estimate immediately."""
    options = _suggested(request.app.state.engine, Wish())
    if not options or options[0].draws or len(options[0].records) < ENOUGH:
        return
    last = last_training(request.app.state.engine, entries(request.app.state.runs))
    model = _beforehand(request, last, _offers(request, options[0], Wish()))
    if model:
        _estimate(request, options, Wish(method=options[0].name, model=model))


def _model_kind(chosen: Suggestion) -> str:
    return "draws" if chosen.draws else "answers"


def _models(runs: Path, chosen: Suggestion) -> dict[str, str]:
    """Return the titles of this app's trained models that can be trained further on this data, by folder."""
    return {str(run.folder / FINAL): run.title for run in choices.trained(runs, _model_kind(chosen)).values()}


@dataclass(frozen=True)
class LastTraining:
    """The newest model trained on a project's annotations."""

    model: Entry
    new: int
    """The number of questions annotated since then that a new model would be trained on."""
    growth: float
    """Their annotations, as a fraction of those that the model was trained on."""

    def got_worse(self, engine: Engine, runs: Path) -> bool:
        """Return whether people prefer the previous model, or most of this one's answers are empty or repetitive."""
        compared = comparison(engine, runs, self.model.name)
        if compared is None:
            return False
        is_broken = 2 * broken(compared.found) > len(compared.found.asked)
        return is_broken or bool(compared.verdict and compared.verdict.verdict.state == "worse")


def learned(one: Entry, project: str) -> set[int]:
    """Return the ids of the project's annotations that a run was trained on."""
    if not one.run:
        return set()
    return from_ranges(one.run.judgements.get(project, ""))


def last_training(engine: Engine, found: Sequence[Entry], kind: str = "answers") -> LastTraining | None:
    """Return the newest finished run in `found` that trained a model of this kind on the project's annotations."""
    project = project_id(engine)
    for run in found:
        if run.state != "finished":
            continue
        ids = learned(run, project)
        if ids and choices.kind_of(run.folder) == kind:
            prompts = select_training_prompts(judged_since(engine, max(ids)), project_split_rule(engine))
            new = [key_of(prompt) for prompt in prompts]
            return LastTraining(run, len(set(new)), len(new) / len(ids))
    return None


def _beforehand(request: Request, last: LastTraining | None, offers: Sequence[Offer]) -> str:
    """Return the preselected model: the project's latest one unless it got worse, otherwise the first suggestion."""
    if last and not last.got_worse(request.app.state.engine, request.app.state.runs):
        return str(last.model.folder / FINAL)
    return offers[0].model.name if offers else ""


@dataclass(frozen=True)
class Offer:
    """A suggested model, with the estimate for training it. The estimate is `pending` until it is known."""

    model: Model
    takes: RunEstimate
    here: bool
    """Whether the model is already downloaded."""


def _offers(request: Request, chosen: Suggestion, asked: Wish) -> list[Offer]:
    """Suggest three models for the form's language and time budget. There are no suggestions for images."""
    if chosen.draws:
        return []
    needs = []  # the time of an online method depends on the length of its samples
    if find(chosen.method).loss:
        needs = request.app.state.estimates.models()
    share = _share(chosen)
    estimates = {need.name: ordinary(need, share) for need in needs or ()}
    language = asked.language or _language(chosen)
    minutes = int(asked.minutes) if asked.minutes.isdecimal() else MINUTES
    scaled_needs = [replace(need, seconds=60 * (estimates[need.name].minutes or (0,))[0]) for need in needs or ()]
    if scaled_needs:
        best = [model for model, _ in suggest(language, minutes, scaled_needs)]
    else:
        best = speaking(language)[:3]
    unknown = RunEstimate(pending=needs is None, later=True)
    return [Offer(model, estimates.get(model.name, unknown), is_here(model.name)) for model in best]


def _share(chosen: Suggestion) -> float:
    """Return the number of training words, relative to that of a typical run."""
    words = 0
    for record in chosen.records:
        words += length(as_text(record.prompt))
        words += sum(length(response.text) for response in record.responses)
    return (1 - FIFTH) * (words + TEMPLATE * len(chosen.records)) / (COMPARISONS * WORDS)


def _language(chosen: Suggestion) -> str:
    """Guess the questions' language from their letters: en, zh or other."""
    text = " ".join(as_text(record.prompt) for record in chosen.records)
    if is_chinese(text):
        return "zh"
    non_ascii_letters = sum(letter.isalpha() and not letter.isascii() for letter in text)
    if 200 * non_ascii_letters > len(text):
        return "other"
    return "en"


def _page(request: Request, person: Any, asked: Wish, mistake: str = "") -> Response:
    engine = request.app.state.engine
    runs = request.app.state.runs
    options = _suggested(engine, asked)
    jobs = entries(runs)
    if not options:
        return show(request, "train.html", person, chosen=None, judged=bool(counted(engine)[0]))
    chosen = next((option for option in options if option.name == asked.method), options[0])
    models = _models(runs, chosen)
    asked = replace(asked, language=asked.language or _language(chosen), minutes=asked.minutes or str(MINUTES))
    offers = _offers(request, chosen, asked)
    last = last_training(engine, jobs, _model_kind(chosen))
    offered = [*(offer.model.name for offer in offers), *models, "other"]
    if asked.model and asked.model not in offered:
        asked = replace(asked, model="other", other=asked.model)
    asked = replace(asked, title=asked.title or _free_title(jobs), method=chosen.name)
    asked = replace(asked, model=asked.model or _beforehand(request, last, offers) or offered[0])
    annotators = {vote.annotator for record in chosen.records for vote in record.comparisons if vote.annotator}
    return show(
        request,
        "train.html",
        person,
        400 if mistake else 200,
        found=options,
        chosen=chosen,
        models=models,
        offers=offers,
        last=last,
        form=asked,
        fields=_fields(chosen),
        agreement=_agreement(engine, chosen),
        people=len(annotators),
        mistake=mistake,
        estimate=_estimate(request, options, asked),
        waiting=any(run.job and run.job.active for run in jobs),
        reads=not chosen.draws and facts_of(request) is not None,
        own_votes=votes_on_own_answers(engine),
        kept_aside=_count_held_out_prompts(engine, chosen),
        detectable_percent=detectable_percent,
    )


def _count_held_out_prompts(engine: Engine, chosen: Suggestion) -> int:
    """Return the number of questions in the comparison after this run, or 0 if there will be no comparison."""
    if chosen.draws:
        return 0
    try:
        _, held_out = split(chosen.records, project_split_rule(engine))
    except UserError:  # too few to train on, which the page says already
        return 0
    return len({formats.prompt_key(record) for record in held_out})


def _suggested(engine: Engine, asked: Wish) -> list[Suggestion]:
    """Return the methods that fit the annotations, best first. The result is cached until the project changes."""
    return _suggestions(engine, bool(asked.own_answers), changes(engine))


@lru_cache(maxsize=4)
def _suggestions(engine: Engine, own_answers: bool, changes: Hashable) -> list[Suggestion]:
    guided = [task for task in all_tasks(engine) if task.removed is None and task.judgements and task.guideline.strip()]
    guideline = ""
    if guided:
        guideline = max(guided, key=lambda task: task.judgements).guideline.strip()
    return suggestions(records_of(engine, own_answers=own_answers)[0], guideline)


def _agreement(engine: Engine, chosen: Suggestion) -> AnnotatorAgreement | None:
    """Return the inter-annotator agreement on the training signal, or None if no item was annotated twice."""
    return next((row for row in report(engine).agreements if row.about == ABOUT.get(chosen.method)), None)


def _fields(chosen: Suggestion) -> list[tuple[SettingRow, str]]:
    """Return the settings that have a form field, each with its default value."""
    rows = {row.key: row for row in keys(find(chosen.method).config)}
    return [(rows[name], chosen.settings.get(name, rows[name].default)) for name in SHOWN if name in rows]


def command(chosen: Suggestion, asked: Wish, facts: Path | None = None) -> tuple[str, list[str]]:
    """Return a run's method and `key=value` settings, without data and output. `facts` turns on retrieval.

    Raises UserError if the user overrides one of `RESERVED_SETTINGS`.
    """
    lines = [line.strip() for line in asked.lines.splitlines() if line.strip()]
    given = dict(line.removeprefix("--").split("=", 1) for line in lines if "=" in line)
    malformed = next((line for line in lines if "=" not in line), None)
    if malformed:
        raise UserError(
            t("{word!r} is no setting", malformed), fix="Write key=value, for instance lr=1e-5 or method.beta=0.2."
        )
    given = {name.strip(): value.strip() for name, value in given.items()}
    reserved = next((name for name in given if name.partition(".")[0] in OURS), None)
    if reserved:
        raise UserError(t("`{key}` is set by this page", reserved), fix="Remove the line.")
    if not asked.chosen:
        raise UserError(
            "no model is chosen", fix="Choose one, or write a folder or the id of a model on the Hugging Face Hub."
        )
    method = given.pop("use", chosen.method)
    if is_code(method):
        raise UserError("a method in a file works with the command `preftune train` alone", where="use")
    defaults = dict(chosen.settings)
    if method != chosen.method:  # drop the settings that are specific to the suggested method
        for name in (*BY_METHOD[chosen.method], *chosen.more):
            defaults.pop(name, None)
    if given.get("lora") in ("null", "none"):  # full fine-tuning needs the method's lower default learning rate
        defaults.pop("lr", None)
    retrieval = {}
    if facts and not chosen.draws:
        retrieval = {"facts": json.dumps(str(facts)), "data.system": "join"}
    settings = {"model": json.dumps(asked.chosen), **retrieval, **defaults, **asked.values, **given}
    return method, [f"{name}={value}" for name, value in settings.items()]


def _chosen(options: Sequence[Suggestion], asked: Wish) -> Suggestion:
    chosen = next((option for option in options if option.name == asked.method), None)
    if chosen is None:
        raise UserError("there is nothing to learn from yet", fix="Let people judge first.")
    return chosen


def _estimate(request: Request, options: Sequence[Suggestion], asked: Wish) -> RunEstimate:
    estimates: Estimates = request.app.state.estimates
    try:
        chosen = _chosen(options, asked)
        facts = facts_of(request)
        method, settings = command(chosen, asked, facts.path if facts else None)
        load(find(method).config, None, [*settings, "data=records", "eval_data=records", "output=run"])
        if chosen.draws:
            return RunEstimate(later=True)
        for offer in _offers(request, chosen, asked):
            if offer.model.name == asked.model and not offer.here:  # measuring would download the model
                return RunEstimate(later=True) if asked.values or asked.lines else offer.takes
        training, _ = split(chosen.records, project_split_rule(request.app.state.engine))
        return estimates.of([method, *settings], training)
    except UserError as error:
        return refused(error)


def _start(request: Request, asked: Wish) -> str:
    """Write the records to a new run folder, start training there, and return the folder's name."""
    engine = request.app.state.engine
    runs = request.app.state.runs
    options = _suggested(engine, asked)
    chosen = _chosen(options, asked)
    facts = facts_of(request)
    folder = choices.new_folder(runs, asked.title)
    try:
        method, settings = command(chosen, asked, folder / FACTS if facts else None)
        records = chosen.records if method == chosen.method else usable(method, chosen.records)
        training, held_out = split(records, project_split_rule(engine))
        files = {"data": folder / TRAINING, "eval_data": folder / HELD_OUT}
        words = [
            *settings,
            *(f"{name}={json.dumps(str(file))}" for name, file in files.items()),
            f"output={json.dumps(str(folder))}",
        ]
        if facts:
            shutil.copytree(facts.path, folder / FACTS, ignore=shutil.ignore_patterns(".*"))
        formats.write(training, files["data"])
        formats.write(held_out, files["eval_data"])
        pictures.write(engine, records, folder)
        load(find(method).config, None, words, files=True)
    except BaseException:
        shutil.rmtree(folder)
        raise
    judged = {number for record in training for number in record.meta["judgements"]}
    details = {
        "minutes": _estimate(request, options, asked).minutes,
        "form": asked.as_json(),
        "learned": len(training),
        "held_out": len(held_out),
        "tasks": [source.task for source in learned_from(engine, judged)],
    }
    background.start(folder, asked.title.strip() or folder.name, [["train", method, *words]], details)
    return folder.name


def _free_title(jobs: Sequence[Entry]) -> str:
    titles = {job.title for job in jobs}
    number = 1
    while f"Model {number}" in titles:
        number += 1
    return f"Model {number}"
