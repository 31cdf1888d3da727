"""Training from the browser: what there is to learn from, a model, how long it takes, and one button."""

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
from preftune.feedback.methods import ABOUT, BY_METHOD, Suggestion, project_split_rule, select_training_prompts, split, suggestions, usable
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
"""As many words as a chat template adds to a question and its answers."""
MINUTES = 30
"""That a training may take, where nobody said it."""
ENOUGH = 20
"""With fewer records nothing reliable is learned."""
SHOWN = ("epochs", "lr", "max_length", "prompts_per_step")
"""Settings with a field of their own."""
NAMES = ("title", "method", "model", "other", "lines", "language", "minutes", "own_answers")
"""The other fields."""
OURS = ("data", "eval_data", "eval_fraction", "output", "resume", "restart")
"""Settings that this page makes."""
TRAINING, HELD_OUT, FACTS = "training.jsonl", "held-out.jsonl", "facts"
"""The records of a run and the documents that it reads, in its folder: what people judge or correct later changes nothing of it."""


@dataclass(frozen=True)
class Wish:
    """The form as it was filled in."""

    title: str = ""
    method: str = ""
    model: str = ""
    other: str = ""
    """A model that is not in the list."""
    values: Mapping[str, str] = field(default_factory=dict)
    """The settings with fields of their own, where they have a value."""
    lines: str = ""
    """Other settings, one key=value a line."""
    language: str = ""
    """That the model shall speak: en, zh or other."""
    minutes: str = ""
    """How long the training may take."""
    own_answers: str = ""
    """Whether votes on the answers of models that were trained here teach it, too."""

    @property
    def chosen(self) -> str:
        """The model to start from."""
        return self.other.strip() if self.model == "other" else self.model

    def as_json(self) -> dict[str, Any]:
        """As plain data, from which `wish` makes it again."""
        return {**{name: getattr(self, name) for name in NAMES}, **self.values}


def wish(form: Mapping[str, Any]) -> Wish:
    """What a form or an earlier run says."""
    text = {name: str(value)[:5000] for name, value in form.items()}
    values = {name: value for name in SHOWN if (value := text.get(name, "").strip())}
    return Wish(**{name: text.get(name, "") for name in NAMES}, values=values)


@router.get("")
def form(request: Request, person: Admin, again: Annotated[str, Query(alias="from")] = "") -> Response:
    """What there is to learn from, and the form. `from` is a run whose settings it begins with."""
    earlier = entry(request.app.state.runs, again).job if again else None
    asked = earlier.details.get("form", {}) if earlier else request.query_params
    return _page(request, person, wish(asked))


@router.get("/estimate")
def estimate(request: Request, person: Admin) -> Response:
    """How long it takes and whether it fits, for the settings in the form."""
    asked = wish(request.query_params)
    return show(request, "estimate.html", person, estimate=_estimate(request, _suggested(request.app.state.engine, asked), asked))


@router.get("/models")
def models(request: Request, person: Admin) -> Response:
    """Three models, for the language and the time in the form."""
    asked = wish(request.query_params)
    chosen = _chosen(_suggested(request.app.state.engine, asked), asked)
    return show(request, "suggested.html", person, offers=_offers(request, chosen, asked), form=asked)


@router.post("")
async def begin(request: Request, person: Admin) -> Response:
    """Start a training as a process of its own."""
    asked = wish(await request.form())
    try:
        name = await run_in_threadpool(_start, request, asked)
    except UserError as error:
        return await run_in_threadpool(_page, request, person, asked, str(error))
    request.app.state.estimates.stop()
    note(request, person, "started a training", {"run": name})
    return go(f"/runs/view?run={quote(name)}")


def measure_ahead(request: Request) -> None:
    """Begin to measure what a training takes, so that its page can say it at once."""
    found = _suggested(request.app.state.engine, Wish())
    if found and not found[0].draws and len(found[0].records) >= ENOUGH:
        last = last_training(request.app.state.engine, entries(request.app.state.runs))
        if model := _beforehand(request, last, _offers(request, found[0], Wish())):
            _estimate(request, found, Wish(method=found[0].name, model=model))


def _models(runs: Path, chosen: Suggestion) -> dict[str, str]:
    """The titles of models that were trained here and can learn from this, by their folders."""
    return {str(one.folder / FINAL): one.title for one in choices.trained(runs, "draws" if chosen.draws else "answers").values()}


@dataclass(frozen=True)
class LastTraining:
    """The newest model that learned from a project's judgements."""

    model: Entry
    new: int
    """Questions that were judged since, and that a next model would learn from."""
    growth: float
    """Their judgements, for each one that it learned from."""

    def got_worse(self, engine: Engine, runs: Path) -> bool:
        """Whether people prefer the answers from before it, or most of its own are empty or repeat themselves."""
        compared = comparison(engine, runs, self.model.name)
        if compared is None:
            return False
        is_broken = 2 * broken(compared.found) > len(compared.found.asked)
        return is_broken or bool(compared.verdict and compared.verdict.verdict.state == "worse")


def learned(one: Entry, project: str) -> set[int]:
    """The judgements of the project that a run learned from."""
    return from_ranges(one.run.judgements.get(project, "")) if one.run else set()


def last_training(engine: Engine, found: Sequence[Entry], kind: str = "answers") -> LastTraining | None:
    """The last one among these runs that made a model of this kind, as `choices.kind_of` says it."""
    project = project_id(engine)
    for one in found:
        if one.state == "finished" and (ids := learned(one, project)) and choices.kind_of(one.folder) == kind:
            prompts = select_training_prompts(judged_since(engine, max(ids)), project_split_rule(engine))
            new = [key_of(prompt) for prompt in prompts]
            return LastTraining(one, len(set(new)), len(new) / len(ids))
    return None


def _beforehand(request: Request, found: LastTraining | None, offers: Sequence[Offer]) -> str:
    """The model that is chosen at first: the project goes on with its own one, unless it got worse."""
    if found and not found.got_worse(request.app.state.engine, request.app.state.runs):
        return str(found.model.folder / FINAL)
    return offers[0].model.name if offers else ""


@dataclass(frozen=True)
class Offer:
    """A model that is suggested, and what its training takes; `pending` until that is known."""

    model: Model
    takes: RunEstimate
    here: bool
    """Whether it is on this computer already."""


def _offers(request: Request, chosen: Suggestion, asked: Wish) -> list[Offer]:
    """Three models for the language and the time that were asked for. None for pictures."""
    if chosen.draws:
        return []
    needs = request.app.state.estimates.models() if find(chosen.method).loss else []  # who samples takes as long as its answers are
    share = _share(chosen)
    takes = {one.name: ordinary(one, share) for one in needs or ()}
    language, minutes = asked.language or _language(chosen), int(asked.minutes) if asked.minutes.isdecimal() else MINUTES
    own = [replace(one, seconds=60 * (takes[one.name].minutes or (0,))[0]) for one in needs or ()]
    best = [model for model, _ in suggest(language, minutes, own)] if own else speaking(language)[:3]
    return [Offer(one, takes.get(one.name, RunEstimate(pending=needs is None, later=True)), is_here(one.name)) for one in best]


def _share(chosen: Suggestion) -> float:
    """How many words it has to learn from, compared with an ordinary training."""
    texts = (text for one in chosen.records for text in (as_text(one.prompt), *(response.text for response in one.responses)))
    return (1 - FIFTH) * (sum(map(length, texts)) + TEMPLATE * len(chosen.records)) / (COMPARISONS * WORDS)


def _language(chosen: Suggestion) -> str:
    """The language of the questions, as far as letters show it: en, zh or other."""
    text = " ".join(as_text(one.prompt) for one in chosen.records)
    accents = sum(letter.isalpha() and not letter.isascii() for letter in text)
    return "zh" if is_chinese(text) else "other" if 200 * accents > len(text) else "en"


def _page(request: Request, person: Any, asked: Wish, mistake: str = "") -> Response:
    engine, runs = request.app.state.engine, request.app.state.runs
    found, known = _suggested(engine, asked), entries(runs)
    chosen = next((one for one in found if one.name == asked.method), found[0] if found else None)
    if chosen is None:
        return show(request, "train.html", person, chosen=None, judged=bool(counted(engine)[0]))
    models = _models(runs, chosen)
    asked = replace(asked, language=asked.language or _language(chosen), minutes=asked.minutes or str(MINUTES))
    offers = _offers(request, chosen, asked)
    last = last_training(engine, known, "draws" if chosen.draws else "answers")
    offered = [*(offer.model.name for offer in offers), *models, "other"]
    if asked.model and asked.model not in offered:
        asked = replace(asked, model="other", other=asked.model)
    asked = replace(asked, title=asked.title or _free_title(known), method=chosen.name)
    asked = replace(asked, model=asked.model or _beforehand(request, last, offers) or offered[0])
    people = {comparison.annotator for one in chosen.records for comparison in one.comparisons if comparison.annotator}
    return show(
        request, "train.html", person, 400 if mistake else 200, found=found, chosen=chosen, models=models, offers=offers, last=last,
        form=asked, fields=_fields(chosen), agreement=_agreement(engine, chosen), people=len(people), mistake=mistake,
        estimate=_estimate(request, found, asked), waiting=any(one.job and one.job.active for one in known),
        reads=not chosen.draws and facts_of(request) is not None, own_votes=votes_on_own_answers(engine),
        kept_aside=_count_held_out_prompts(engine, chosen), detectable_percent=detectable_percent,
    )  # fmt: skip


def _count_held_out_prompts(engine: Engine, chosen: Suggestion) -> int:
    """Return how many questions the comparison after this training would have; 0 if there will be no such comparison."""
    if chosen.draws:
        return 0
    try:
        _, held_out = split(chosen.records, project_split_rule(engine))
    except UserError:  # too few to train on, which the page says already
        return 0
    return len({formats.prompt_key(record) for record in held_out})


def _suggested(engine: Engine, asked: Wish) -> list[Suggestion]:
    """What there is to learn from, best first. It is worked out anew when the project has changed."""
    return _suggestions(engine, bool(asked.own_answers), changes(engine))


@lru_cache(maxsize=4)
def _suggestions(engine: Engine, own_answers: bool, changes: Hashable) -> list[Suggestion]:
    there = [task for task in all_tasks(engine) if task.removed is None and task.judgements and task.guideline.strip()]
    guideline = max(there, key=lambda task: task.judgements).guideline.strip() if there else ""
    return suggestions(records_of(engine, own_answers=own_answers)[0], guideline)


def _agreement(engine: Engine, chosen: Suggestion) -> AnnotatorAgreement | None:
    """How far people agree on what the model learns from; None if nothing was judged twice."""
    return next((one for one in report(engine).agreements if one.about == ABOUT.get(chosen.method)), None)


def _fields(chosen: Suggestion) -> list[tuple[SettingRow, str]]:
    """The settings with a field of their own, and the value that each has if it is left empty."""
    rows = {row.key: row for row in keys(find(chosen.method).config)}
    return [(rows[name], chosen.settings.get(name, rows[name].default)) for name in SHOWN if name in rows]


def command(chosen: Suggestion, asked: Wish, facts: Path | None = None) -> tuple[str, list[str]]:
    """The method and the settings of a training, all but its data and output. Before each question stands what the `facts` say.

    Raises UserError for what this page sets itself.
    """
    lines = [line.strip() for line in asked.lines.splitlines() if line.strip()]
    given = dict(line.removeprefix("--").split("=", 1) for line in lines if "=" in line)
    if wrong := next((line for line in lines if "=" not in line), None):
        raise UserError(t("{word!r} is no setting", wrong), fix="Write key=value, for instance lr=1e-5 or method.beta=0.2.")
    given = {name.strip(): value.strip() for name, value in given.items()}
    if ours := next((name for name in given if name.partition(".")[0] in OURS), None):
        raise UserError(t("`{key}` is set by this page", ours), fix="Remove the line.")
    if not asked.chosen:
        raise UserError("no model is chosen", fix="Choose one, or write a folder or the id of a model on the Hugging Face Hub.")
    method = given.pop("use", chosen.method)
    if is_code(method):
        raise UserError("a method in a file works with the command `preftune train` alone", where="use")
    own = {} if method == chosen.method else {**BY_METHOD[chosen.method], **chosen.more}
    defaults = {name: value for name, value in chosen.settings.items() if name not in own}
    if given.get("lora") in ("null", "none"):  # all weights need a lower rate: that of the method
        defaults.pop("lr", None)
    reads = {"facts": json.dumps(str(facts)), "data.system": "join"} if facts and not chosen.draws else {}
    settings = {"model": json.dumps(asked.chosen), **reads, **defaults, **asked.values, **given}
    return method, [f"{name}={value}" for name, value in settings.items()]


def _chosen(found: Sequence[Suggestion], asked: Wish) -> Suggestion:
    chosen = next((one for one in found if one.name == asked.method), None)
    if chosen is None:
        raise UserError("there is nothing to learn from yet", fix="Let people judge first.")
    return chosen


def _estimate(request: Request, found: Sequence[Suggestion], asked: Wish) -> RunEstimate:
    estimates: Estimates = request.app.state.estimates
    try:
        chosen, facts = _chosen(found, asked), facts_of(request)
        method, settings = command(chosen, asked, facts.path if facts else None)
        load(find(method).config, None, [*settings, "data=records", "eval_data=records", "output=run"])
        if chosen.draws:
            return RunEstimate(later=True)
        if offer := next((one for one in _offers(request, chosen, asked) if one.model.name == asked.model and not one.here), None):
            return RunEstimate(later=True) if asked.values or asked.lines else offer.takes
        return estimates.of([method, *settings], split(chosen.records, project_split_rule(request.app.state.engine))[0])
    except UserError as error:
        return refused(error)


def _start(request: Request, asked: Wish) -> str:
    """Write the records into a new folder and start the training there. Returns the folder's name."""
    engine, runs = request.app.state.engine, request.app.state.runs
    found = _suggested(engine, asked)
    chosen, facts = _chosen(found, asked), facts_of(request)
    folder = choices.new_folder(runs, asked.title)
    try:
        method, settings = command(chosen, asked, folder / FACTS if facts else None)
        records = chosen.records if method == chosen.method else usable(method, chosen.records)
        training, held_out = split(records, project_split_rule(engine))
        files = {"data": folder / TRAINING, "eval_data": folder / HELD_OUT}
        words = [*settings, *(f"{name}={json.dumps(str(file))}" for name, file in files.items()), f"output={json.dumps(str(folder))}"]
        if facts:
            shutil.copytree(facts.path, folder / FACTS, ignore=shutil.ignore_patterns(".*"))
        formats.write(training, files["data"])
        formats.write(held_out, files["eval_data"])
        pictures.write(engine, records, folder)
        load(find(method).config, None, words, files=True)
    except BaseException:
        shutil.rmtree(folder)
        raise
    judged = {number for one in training for number in one.meta["judgements"]}
    details = {
        "minutes": _estimate(request, found, asked).minutes,
        "form": asked.as_json(),
        "learned": len(training),
        "held_out": len(held_out),
        "tasks": [one.task for one in learned_from(engine, judged)],
    }
    background.start(folder, asked.title.strip() or folder.name, [["train", method, *words]], details)
    return folder.name


def _free_title(known: Sequence[Entry]) -> str:
    titles = {one.title for one in known}
    return next(title for number in range(1, len(titles) + 2) if (title := f"Model {number}") not in titles)
