"""Did a trained model get better? Its answers beside those of the model before, and who says which are better."""

from __future__ import annotations

import json
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any, NamedTuple
from urllib.parse import quote

from fastapi import APIRouter, Form, HTTPException, Query, Request
from fastapi.responses import Response
from markupsafe import Markup
from sqlalchemy import Engine
from starlette.concurrency import run_in_threadpool

from preftune.data.held_out import HELD_OUT
from preftune.data.lineage import sources
from preftune.errors import UserError
from preftune.evaluation.reports import side_by_side
from preftune.evaluation.reports.side_by_side import Asked, SideBySide, marked
from preftune.evaluation.verdict import Verdict, detectable_percent, got_better, verdict
from preftune.feedback.app import choices
from preftune.feedback.app.accounts import Admin, FormText, Reader, Starter, engine_of, go, note, show
from preftune.feedback.app.facts import facts_of
from preftune.feedback.app.forms import save_questions, texts_in
from preftune.feedback.database import project_id
from preftune.feedback.jobs import background
from preftune.feedback.jobs.background import JOB_FILE, BackgroundJob
from preftune.feedback.jobs.listing import entry
from preftune.feedback.models import Votes, comments, key_of, votes
from preftune.feedback.new_items import NO_ANSWER, Item
from preftune.feedback.tasks import all_tasks, count_new, extend
from preftune.language import speaking, t
from preftune.runs.directory import FINAL, HELD_OUT_FILE
from preftune.runs.metrics import METRICS_FILE, read_metrics
from preftune.text import is_chinese

router = APIRouter(prefix="/compare")

QUESTIONS = (20, 50, 100, 300)
"""How many questions the models can be asked."""
SHOWN = 50
"""Questions on a page."""
EARLIER = "earlier"
"""The folder with the answers to questions that were asked before, in that of the comparison."""
BAD, FEW = 0.1, 3
"""Both answers are often bad where this share of the comparisons says so, and so many at least."""
FILTERS = ("all", "better", "worse", "tie", "bad", "invented", "changed", "longer", "shorter")


@dataclass(frozen=True)
class Opinion:
    """What people say who compared the answers, or a reward model that learned from them: how often each was said, and what follows."""

    by: str
    """people or model."""
    verdict: Verdict
    better: int
    """How often the new answer was called better."""
    tied: int
    worse: int
    both_bad: int = 0
    trusted: bool = True
    """False for a model that is not shown to know what people prefer."""

    @property
    def count(self) -> int:
        """All comparisons."""
        return self.better + self.tied + self.worse + self.both_bad

    @property
    def sentence(self) -> str:
        """What they say, for everybody."""
        return got_better(self.verdict, self.by)

    @property
    def mostly_bad(self) -> bool:
        """Whether both answers were called bad so often that it matters more than which one was preferred."""
        return self.both_bad >= max(FEW, BAD * self.count)


@dataclass(frozen=True)
class Comparison:
    """The answers of both models, and what was said of them."""

    found: SideBySide
    voted: Votes | None
    told: Mapping[str, float]
    """What a reward model said."""
    opinions: Sequence[Opinion]
    new: int = 0
    """Questions with different answers that nobody is asked about yet."""

    @property
    def verdict(self) -> Opinion | None:
        """The opinion that counts."""
        return next((one for one in self.opinions if one.trusted), None)

    @property
    def sentence(self) -> str:
        """Whether the model got better."""
        return self.verdict.sentence if self.verdict else t("Nobody has compared the answers yet.")

    @property
    def warning(self) -> str:
        """What matters more than which answers are preferred; empty where nothing does."""
        said = self.verdict
        if count := broken(self.found):
            return t("{n} of {all} new answers are empty or repeat themselves.", n=count, all=len(self.found.asked))
        if said and said.mostly_bad and said.verdict.state != "worse":
            return t("In {n} of {all} comparisons, people called both answers bad.", n=said.both_bad, all=said.count)
        return ""

    def said(self, one: Asked) -> str:
        """better, worse, tie or bad (both of them) by the votes of people, or where nobody voted by the reward model; empty where neither
        said anything.
        """
        votes_on_it = self.voted.by_question.get(one.id) if self.voted else None
        if self.voted and votes_on_it and 2 * self.voted.both_bad[one.id] > len(votes_on_it):
            return "bad"
        outcome = sum(votes_on_it) / len(votes_on_it) if votes_on_it else self.told.get(one.id)
        if outcome is None or _is_same(one):
            return ""
        return "better" if outcome > 0.5 else "worse" if outcome < 0.5 else "tie"

    @property
    def about_facts(self) -> str:
        """How often people found an invention; empty where nobody judged answers to questions with facts."""
        known = {one.id for one in self.found.asked}
        checked = [models for record, models in self.voted.invented.items() if record in known] if self.voted else []
        if not checked:
            return ""
        old, new = (sum(model in models for models in checked) for model in self.found.models)
        text = "People found something that is not there in {new} of {n} new answers. Before the training it was {old} of {n}."
        return t(text, new=new, old=old, n=len(checked))

    def invented(self, one: Asked) -> tuple[bool, bool]:
        """Whether somebody marked that the old answer says something that is not there, and the new one."""
        marked = self.voted.invented.get(one.id, ()) if self.voted else ()
        old, new = (model in marked for model in self.found.models)
        return old, new

    def those(self, only: str) -> list[Asked]:
        """The questions of one of `FILTERS`."""
        return [one for one in self.found.asked if only in self._filters(one) or only not in FILTERS]

    def _filters(self, one: Asked) -> set[str]:
        old, new = texts_of(one)
        bad = self.voted is not None and self.voted.both_bad[one.id] > 0
        fits = {
            "bad": bad,
            "invented": any(self.invented(one)),
            "changed": not _is_same(one),
            "longer": len(new) > len(old),
            "shorter": len(new) < len(old),
        }
        return {"all", self.said(one), *(name for name, is_so in fits.items() if is_so)}


class ComparedRun(NamedTuple):
    """A run whose model answers the same questions as the one before it."""

    source: Path
    config: Mapping[str, Any]
    folder: Path
    """Where the comparison lies."""
    job: BackgroundJob | None
    found: SideBySide | None
    """The answers so far."""


@dataclass(frozen=True)
class AnswerRow:
    """One question with both answers, their differences marked."""

    asked: Asked
    old: Markup
    new: Markup
    said: str
    comments: Sequence[str] = ()
    """What people said of answers to this question, before the training too."""
    invented: tuple[bool, bool] = (False, False)
    """Whether people marked that the old answer and the new one say something that is not there."""


@router.get("")
def compare(
    request: Request,
    person: Reader,
    run: str = "",
    q: str = "",
    only: str = "all",
    page: Annotated[int, Query(ge=1, le=10**6)] = 1,
    again: bool = False,
) -> Response:
    """Choose a run; ask both of its models; read what they said, and who is better."""
    state = request.app.state
    if not run:
        runs = choices.trained(state.runs)
        return go(f"/compare?run={quote(next(iter(runs)))}") if len(runs) == 1 else show(request, "choose_run.html", person, runs=runs)
    source, config, _, job, found = opened = _open(state.runs, run)
    compared = _compared(state.engine, run, opened)
    common = {"run": run, "title": choices.title(state.runs, run), "addresses": state.addresses, "may_start": state.training}
    if again or job is None or job.state != "finished" or found is None or compared is None:
        judges, needed = _reward_models(request, source, config), _needed(compared)
        kept_aside = _count_held_out_prompts(state.runs, run)
        return show(
            request, "compare_start.html", person, job=job, found=found, counts=QUESTIONS, judges=judges, again=again, needed=needed,
            all_asked=_all_asked(found), kept_aside=kept_aside, detectable_percent=detectable_percent, **common,
        )  # fmt: skip
    voted, opinions = compared.voted, compared.opinions
    words = q.casefold().split()
    wanted = [one for one in compared.those(only) if all(word in "\n".join((one.question, *texts_of(one))).casefold() for word in words)]
    of_page, in_words = wanted[(page - 1) * SHOWN : page * SHOWN], comments(state.engine)
    words_on = lambda one: [*dict.fromkeys(in_words.get(key_of(one.prompt), ()))]
    rows = [AnswerRow(one, *marked(*texts_of(one)), compared.said(one), words_on(one), compared.invented(one)) for one in of_page]
    return show(
        request, "compare.html", person, found=found, voted=voted, opinions=opinions, verdict=compared.verdict, sentence=compared.sentence,
        rows=rows, matching=len(wanted), page=page, last=-(-len(wanted) // SHOWN) or 1, q=q, only=only,
        filters=FILTERS, new=compared.new, warnings=warnings(found), warning=compared.warning, learned=_learned(found.facts.get("leaning")),
        same=sum(_is_same(one) for one in found.asked), cost=_cost(source, found, person.language), about_facts=compared.about_facts,
        **common,
    )  # fmt: skip


def comparison(engine: Engine, runs: Path, run: str) -> Comparison | None:
    """What there is to say of a run; None before both of its models have answered."""
    return _compared(engine, run, _open(runs, run))


def _open(runs: Path, run: str) -> ComparedRun:
    source, manifest = choices.run_folder(runs, run)
    folder = choices.folder_beside(runs, run, "compared")
    job = background.job(folder) if (folder / JOB_FILE).exists() else None
    return ComparedRun(source, manifest.config, folder, job, _answers(folder, source))


def _compared(engine: Engine, run: str, one: ComparedRun) -> Comparison | None:
    if one.job is None or one.found is None or not one.found.finished:
        return None
    voted, told = votes(engine, task_name(run), one.found.models[1]), _model_said(one.folder)
    new = count_new(engine, _items(one.found), voted.task.id if voted else None)
    return Comparison(one.found, voted, told, _opinions(one.found, voted, told, one.job), new)


@router.post("")
async def start(request: Request, person: Starter) -> Response:
    """Let both models answer, in the background."""
    form = await request.form(max_files=1, max_fields=10)
    given = texts_in(form)
    run = given.get("run", "")
    source, config, folder, job, found = await run_in_threadpool(_open, request.app.state.runs, run)
    if job is not None and job.active:
        raise UserError("the models are answering already")
    questions = await save_questions(folder, form)
    if questions is None and _all_asked(found):
        raise UserError("there is no question yet", fix="Write one on each line, or give a table with a column of questions.")
    judges = await run_in_threadpool(_reward_models, request, source, config)
    judge, count = given.get("judge", ""), given.get("count", "")
    command = ["compare", str(source), "--output", str(folder), "--limit", count if count in map(str, QUESTIONS) else str(QUESTIONS[1])]
    command += ["--prompts", str(questions or HELD_OUT)]
    command += ["--judge", str(judges[judge] / FINAL)] if judge in judges else []
    facts = await run_in_threadpool(facts_of, request)
    command += ["--facts", str(facts.path)] if facts else []
    if found is not None and found.finished:  # the answers and the votes on them are kept
        await run_in_threadpool(side_by_side.write_again, folder / EARLIER, found)
    for old in (side_by_side.FILE, "comparison.json"):
        (folder / old).unlink(missing_ok=True)
    details = {"compares": run, "judge": judge if judge in judges else "", "page": f"/compare?run={run}"}
    background.start(folder, f"{choices.title(request.app.state.runs, run)}: before and after", [command], details)
    note(request, person, "compared a run", {"run": run})
    return go(f"/compare?run={run}")


@router.post("/stop")
def stop(request: Request, person: Admin, run: FormText) -> Response:
    """Stop asking the models. The answers so far are kept."""
    background.stop(choices.folder_beside(request.app.state.runs, run, "compared"))
    return go(f"/compare?run={run}")


@router.post("/people")
def let_people_decide(request: Request, person: Admin, run: FormText, overlap: Annotated[int, Form(ge=1, le=20)] = 1) -> Response:
    """Make the answers that differ a blind task of this project."""
    found = _open(request.app.state.runs, run).found
    if found is None or not found.finished:
        raise HTTPException(400, "The models have not answered yet.")
    items = _items(found)
    if not items:
        raise UserError("both models give the same answers, so there is nothing to judge")
    random.shuffle(items)
    is_new = all(task.name != task_name(run) for task in all_tasks(engine_of(request)))
    extend(engine_of(request), task_name(run), "pair", items, overlap=overlap, options={"comments": True} if is_new else None)
    return go(f"/compare?run={run}")


def _cost(source: Path, asked: SideBySide, language: str) -> str:
    """What the training did to general ability, as far as it concerns who asks such questions; empty where nothing is known."""
    from preftune.evaluation.ability import ability, concerning, cost, remedy

    with speaking(language):
        found = ability(source)
        known = found and concerning(found, is_chinese(" ".join(one.question for one in asked.asked)))
        return f"{cost(known)} {remedy(known)}".strip() if known else ""


def _answers(folder: Path, source: Path) -> SideBySide | None:
    """The answers, the newest questions first. What was asked before is among them, as long as the model is the same."""
    found, earlier = side_by_side.read(folder), folder / EARLIER / side_by_side.FILE
    if (
        found is None
        or not found.finished
        or not earlier.is_file()
        or earlier.stat().st_mtime < (source / FINAL / "config.json").stat().st_mtime
    ):
        return found
    before = side_by_side.read(folder / EARLIER)
    if before is None or before.models != found.models:
        return found
    new = {one.id for one in found.asked}
    invented = {**before.facts.get("invented", {}), **found.facts.get("invented", {})}
    held_out = before.facts.get("held_out") and found.facts.get("held_out")
    facts = {**before.facts, **found.facts, "held_out": held_out, "invented": invented}
    return replace(found, asked=(*found.asked, *(one for one in before.asked if one.id not in new)), facts=facts)


def _count_held_out_prompts(runs: Path, run: str) -> int:
    """Return the number of questions in a run's last evaluation; 0 if it had none."""
    found = entry(runs, run)
    by_prompt = found.folder / HELD_OUT_FILE
    if by_prompt.is_file():  # several records can share a prompt
        return len(json.loads(by_prompt.read_bytes())["loss_shares"])
    return int(found.held_out.get("records") or 0)


def _all_asked(found: SideBySide | None) -> bool:
    """Whether the models have answered every question that was kept aside."""
    return found is not None and found.finished and bool(found.facts.get("held_out")) and len(found.asked) not in QUESTIONS


def _needed(compared: Comparison | None) -> int:
    """How many more questions would probably show which model is better; 0 where nobody can say."""
    said = compared.verdict if compared else None
    return said.verdict.needed or 0 if said else 0


def _items(found: SideBySide) -> list[Item]:
    """The questions to which the models give different answers, with both; who judges them learns nothing of the models."""
    items = []
    for one in found.asked:
        if not _is_same(one):
            given = [answer for answer in one.answers if answer is not None]
            cut = [number for number, answer in enumerate(given) if answer.cut]
            texts = [answer.text or NO_ANSWER for answer in given]
            items.append(Item(one.prompt, list(zip(texts, found.models, strict=True)), {"record": one.id, **({"cut": cut} if cut else {})}))
    return items


def task_name(run: str) -> str:
    """The task in which people judge the answers of a run."""
    return f"Which answer is better? ({run})"


def _is_same(one: Asked) -> bool:
    old, new = texts_of(one)
    return old.strip() == new.strip()


def _reward_models(request: Request, source: Path, config: Mapping[str, Any]) -> dict[str, Path]:
    """Reward models that learned from this project's judgements. One that trained the run is left out: the run learned its mistakes."""
    runs, project, used = request.app.state.runs, project_id(engine_of(request)), set(sources(config))
    found = choices.trained(runs, "scores").values()
    return {one.name: one.folder for one in found if one.folder.resolve() not in used and one.run and project in one.run.judgements}


def _model_said(folder: Path) -> dict[str, float]:
    """What the reward model said of each question: 1 where the new answer is better."""
    file = folder / "comparison.json"
    if not file.exists():
        return {}
    content = json.loads(file.read_bytes())
    (outcomes,) = content["outcomes"].values()
    return {record: 1 - outcome for record, outcome in zip(content["records"], outcomes, strict=True) if outcome is not None}


def _opinions(found: SideBySide, voted: Votes | None, told: Mapping[str, float], job: BackgroundJob) -> list[Opinion]:
    """Everybody who compared the answers, the most trusted first."""
    gaps = {one.id: len(new) - len(old) for one in found.asked for old, new in [texts_of(one)]}
    differ = {one.id for one in found.asked if not _is_same(one)}
    votes_on = {record: cast for record, cast in (voted.by_question if voted else {}).items() if record in gaps}
    both_bad = sum(count for record, count in voted.both_bad.items() if record in gaps) if voted else 0
    by_people = [(outcome, record) for record, cast in votes_on.items() for outcome in cast]
    by_model = [(outcome, record) for record, outcome in told.items() if record in differ]
    opinions = []
    for by, said, bad, trusted in (("people", by_people, both_bad, True), ("model", by_model, 0, _knows_people(job))):
        if said:
            outcomes, records = zip(*said, strict=True)
            better, tied, worse = (outcomes.count(value) for value in (1, 0.5, 0))
            result = verdict(outcomes, [gaps[record] for record in records], records)
            opinions.append(Opinion(by, result, better, tied - bad, worse, bad, trusted))
    return opinions


def _learned(leaning: Mapping[str, Any] | None) -> str:
    """What judgements say that were held out of the training: that the model learned from the others (`more`), perhaps only length
    (`length`), or nothing that shows (`nothing`). Empty where there are none. They say nothing of its answers.
    """
    if not leaning:
        return ""
    if (leaning["low"] or 0) <= 0.5:
        return "nothing"
    return "more" if (leaning.get("more_than_length") or 0) > 0 else "length"


def _knows_people(job: BackgroundJob) -> bool:
    """Whether the reward model is shown to choose what people prefer, on judgements that it did not learn from."""
    file = job.folder.parent / str(job.details.get("judge")) / METRICS_FILE
    rows = [row for row in read_metrics(file) if row["kind"] == "eval" and "accuracy_low" in row] if file.exists() else []
    return bool(rows) and float(rows[-1]["accuracy_low"] or 0) > 0.5


def texts_of(one: Asked) -> tuple[str, str]:
    """The answer from before and the new one."""
    old, new = (given.answer if given else "" for given in one.answers)
    return old, new


def warnings(found: SideBySide) -> list[tuple[str, float, float]]:
    """What can mislead who judges: the name of each figure, and its mean before and after."""
    from preftune.evaluation.texts import opening, repetition
    from preftune.text import length

    both = [[answer for one in found.asked if (answer := one.answers[side])] for side in (0, 1)]
    mean = lambda values: sum(values) / max(1, len(values))
    of: Sequence[tuple[str, Any]] = (
        ("Words in an answer", lambda one: length(one.answer)),
        ("Repeated text", lambda one: repetition(one.answer)),
        ("Cut answers", lambda one: one.cut),
        ("Empty answers", lambda one: not one.answer),
    )
    rows = [(name, mean([float(figure(one)) for one in both[0]]), mean([float(figure(one)) for one in both[1]])) for name, figure in of]
    if both[1]:
        old, new = (opening([one.text for one in each])[1] / max(1, len(each)) for each in both)
        rows.append(("Answers with the same first word", old, new))
    if invented := [*found.facts.get("invented", {}).values()]:
        old, new = (mean([bool(one[side]) for one in invented]) for side in (0, 1))
        rows.append(("Numbers, names or promises that stand nowhere in your data", old, new))
    return rows


def broken(found: SideBySide) -> int:
    """How many answers of the new model say nothing."""
    from preftune.evaluation import texts

    return texts.broken([answer.text for one in found.asked if (answer := one.answers[1])])
