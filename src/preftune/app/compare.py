"""Side-by-side evaluation of a model before and after training, with win rates from people or a reward model."""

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

from preftune.app import model_choices
from preftune.app.accounts import (
    Admin,
    FormText,
    JobStarter,
    Reader,
    get_engine,
    record_event,
    redirect,
    render_response,
)
from preftune.app.documents import get_project_documents
from preftune.app.forms import save_questions, text_fields
from preftune.app.privacy import may_read_run
from preftune.data.held_out import HELD_OUT
from preftune.data.lineage import find_source_runs
from preftune.errors import UserError
from preftune.evaluation.reports import side_by_side
from preftune.evaluation.reports.side_by_side import QuestionRow, SideBySide, highlight_differences
from preftune.evaluation.verdict import Verdict, decide_verdict, describe_training_outcome, detectable_percent
from preftune.feedback.database import get_project_id
from preftune.feedback.deployments import DeployedModel, list_models
from preftune.feedback.models import PairwiseVotes, load_comments_by_prompt, load_pairwise_votes, stored_prompt_key
from preftune.feedback.new_items import NO_ANSWER, Item
from preftune.feedback.tasks import count_new_items, extend_task, list_tasks
from preftune.judges.audit import NullReplyResult
from preftune.judges.behavior import compare_profiles
from preftune.language import t, use_language
from preftune.launch import background
from preftune.launch.background import JOB_FILE, BackgroundJob
from preftune.launch.listing import find_run_entry
from preftune.runs.directory import FINAL, HELD_OUT_FILE
from preftune.runs.metrics import METRICS_FILE, read_metrics
from preftune.text import is_chinese

router = APIRouter(prefix="/compare")

QUESTION_COUNTS = (20, 50, 100, 300)
"""The numbers of questions that the form offers."""
QUESTIONS_PER_PAGE = 50
EARLIER_ANSWERS_FOLDER = "earlier"
"""The subfolder of a comparison that keeps the answers from previous rounds."""
MIN_BOTH_BAD_SHARE = 0.1
MIN_BOTH_BAD_COUNT = 3
"""The page warns if "both are bad" votes reach both the share above and this count."""
FILTERS = ("all", "better", "worse", "tie", "bad", "invented", "changed", "longer", "shorter")


@dataclass(frozen=True)
class Opinion:
    """The wins, ties and losses according to annotators or to a reward model, and the resulting verdict."""

    by: str
    """`people` or `model`."""
    verdict: Verdict
    better: int
    """How often the new answer was preferred."""
    tied: int
    worse: int
    both_bad: int = 0
    trusted: bool = True
    """False for a reward model whose held-out accuracy is not significantly above chance."""

    @property
    def count(self) -> int:
        """The total number of comparisons."""
        return self.better + self.tied + self.worse + self.both_bad

    @property
    def sentence(self) -> str:
        """The verdict in plain words."""
        return describe_training_outcome(self.verdict, self.by)

    @property
    def mostly_bad(self) -> bool:
        """Whether "both are bad" is so frequent that it matters more than the win rate."""
        return self.both_bad >= max(MIN_BOTH_BAD_COUNT, MIN_BOTH_BAD_SHARE * self.count)


@dataclass(frozen=True)
class RunComparison:
    """The answers of both models and the preferences between them."""

    found: SideBySide
    voted: PairwiseVotes | None
    told: Mapping[str, float]
    """The reward model's outcome for each question."""
    opinions: Sequence[Opinion]
    new: int = 0
    """The number of questions with differing answers that are not in the annotation task yet."""
    is_of_round: bool = False
    """Whether a round made it, with its own judge."""

    @property
    def verdict(self) -> Opinion | None:
        """The first trusted opinion, which decides the comparison."""
        return next((opinion for opinion in self.opinions if opinion.trusted), None)

    @property
    def sentence(self) -> str:
        """A sentence that says whether the model improved."""
        if self.verdict:
            return self.verdict.sentence
        return t("Nobody has compared the answers yet.")

    @property
    def warning(self) -> str:
        """A problem that matters more than the win rate, or an empty string."""
        opinion = self.verdict
        count = count_degenerate_answers(self.found)
        if count:
            return t("{n} of {all} new answers are empty or repeat themselves.", n=count, all=len(self.found.asked))
        if opinion and opinion.mostly_bad and opinion.verdict.state != "worse":
            return t(
                "In {n} of {all} comparisons, people called both answers bad.", n=opinion.both_bad, all=opinion.count
            )
        return ""

    def said(self, one: QuestionRow) -> str:
        """Return `better`, `worse`, `tie` or `bad` (both answers) for a question, or an empty string if it is unjudged.

        Human votes decide. The reward model is used only for questions without votes.
        """
        question_votes = self.voted.by_question.get(one.id) if self.voted else None
        if self.voted and question_votes and 2 * self.voted.both_bad[one.id] > len(question_votes):
            return "bad"
        outcome = self.told.get(one.id)
        if question_votes:
            outcome = sum(question_votes) / len(question_votes)
        if outcome is None or _answers_are_equal(one):
            return ""
        if outcome > 0.5:
            return "better"
        if outcome < 0.5:
            return "worse"
        return "tie"

    @property
    def hallucination_summary(self) -> str:
        """A sentence on how often annotators flagged hallucinations. Empty if no RAG answer was annotated."""
        if not self.voted:
            return ""
        question_ids = {question.id for question in self.found.asked}
        checked = [models for record, models in self.voted.invented.items() if record in question_ids]
        if not checked:
            return ""
        old, new = (sum(model in models for models in checked) for model in self.found.models)
        text = (
            "People found something that is not there in {new} of {n} new answers. "
            "Before the training it was {old} of {n}."
        )
        return t(text, new=new, old=old, n=len(checked))

    def invented(self, one: QuestionRow) -> tuple[bool, bool]:
        """Return whether the old answer and the new answer were flagged as hallucinated."""
        flagged = self.voted.invented.get(one.id, ()) if self.voted else ()
        old, new = (model in flagged for model in self.found.models)
        return old, new

    def filter_questions(self, only: str) -> list[QuestionRow]:
        """Return the questions that match the filter `only`, or all of them if it is not in `FILTERS`."""
        return [
            question for question in self.found.asked if only in self._matching_filters(question) or only not in FILTERS
        ]

    def _matching_filters(self, question: QuestionRow) -> set[str]:
        old, new = answer_texts(question)
        conditions = {
            "bad": self.voted is not None and self.voted.both_bad[question.id] > 0,
            "invented": any(self.invented(question)),
            "changed": not _answers_are_equal(question),
            "longer": len(new) > len(old),
            "shorter": len(new) < len(old),
        }
        return {"all", self.said(question), *(name for name, holds in conditions.items() if holds)}


class ComparedRun(NamedTuple):
    """A run, and the job that compares its model with the model it started from."""

    source: Path
    config: Mapping[str, Any]
    folder: Path
    """The folder of the comparison job."""
    job: BackgroundJob | None
    found: SideBySide | None
    """The answers so far."""
    candidate: DeployedModel | None = None
    """The run's model, if the answers are those of its comparison with the live model."""


@dataclass(frozen=True)
class AnswerRow:
    """One question with both answers, their differences marked."""

    asked: QuestionRow
    old: Markup
    new: Markup
    said: str
    comments: Sequence[str] = ()
    """Annotators' comments on answers to this question, including those from before training."""
    invented: tuple[bool, bool] = (False, False)
    """Whether the old answer and the new answer were flagged as hallucinated."""


@router.get("")
def show_comparison(
    request: Request,
    person: Reader,
    run: str = "",
    q: str = "",
    only: str = "all",
    page: Annotated[int, Query(ge=1, le=10**6)] = 1,
    again: bool = False,
) -> Response:
    """Show the choice of a run, the form that starts its comparison, or the finished comparison."""
    state = request.app.state
    if not run:
        runs = model_choices.list_trained_models(state.runs)
        if len(runs) == 1:
            return redirect(f"/compare?run={quote(next(iter(runs)))}")
        return render_response(request, "choose_run.html", person, runs=runs)
    opened = _open_comparison(state.engine, state.runs, run)
    source, config, _, job, answers, candidate = opened
    compared = _build_comparison(state.engine, run, opened)
    common = {
        "run": run,
        "title": model_choices.model_title(state.runs, run),
        "addresses": state.addresses,
        "may_start": state.training,
        "may_read": may_read_run(request, person, run),
    }
    is_finished = candidate is not None or (job is not None and job.state == "finished")
    if again or not is_finished or answers is None or compared is None:
        judges = _list_reward_models(request, source, config)
        needed = _count_questions_needed(compared)
        kept_aside = _count_held_out_prompts(state.runs, run)
        return render_response(
            request,
            "compare_start.html",
            person,
            job=job,
            found=answers,
            counts=QUESTION_COUNTS,
            judges=judges,
            again=again,
            needed=needed,
            all_asked=_all_asked(answers),
            kept_aside=kept_aside,
            detectable_percent=detectable_percent,
            **common,
        )
    words = q.casefold().split()
    matching = [question for question in compared.filter_questions(only) if _contains_words(question, words)]
    if not common["may_read"]:
        matching = []
    comments_by_prompt = load_comments_by_prompt(state.engine)
    rows = []
    for question in matching[(page - 1) * QUESTIONS_PER_PAGE : page * QUESTIONS_PER_PAGE]:
        old, new = highlight_differences(*answer_texts(question))
        unique_comments = list(dict.fromkeys(comments_by_prompt.get(stored_prompt_key(question.prompt), ())))
        rows.append(
            AnswerRow(question, old, new, compared.said(question), unique_comments, compared.invented(question))
        )
    return render_response(
        request,
        "compare.html",
        person,
        found=answers,
        voted=compared.voted,
        opinions=compared.opinions,
        verdict=compared.verdict,
        sentence=compared.sentence,
        rows=rows,
        matching=len(matching),
        page=page,
        last=-(-len(matching) // QUESTIONS_PER_PAGE) or 1,
        q=q,
        only=only,
        filters=FILTERS,
        candidate=candidate,
        new=compared.new,
        warnings=compute_answer_statistics(answers),
        warning=compared.warning,
        learned=_classify_learning(answers.facts.get("leaning")),
        same=sum(_answers_are_equal(question) for question in answers.asked),
        cost=_describe_forgetting(source, answers, person.language),
        about_facts=compared.hallucination_summary,
        **common,
    )


def _contains_words(question: QuestionRow, words: Sequence[str]) -> bool:
    """Return whether every case-folded word occurs in the question or in one of its answers."""
    return all(word in "\n".join((question.question, *answer_texts(question))).casefold() for word in words)


def load_comparison(engine: Engine, runs: Path, run: str) -> RunComparison | None:
    """Load the comparison of a run, or return None if its two models have not finished answering."""
    return _build_comparison(engine, run, _open_comparison(engine, runs, run))


def _open_comparison(engine: Engine, runs: Path, run: str) -> ComparedRun:
    """Open the comparison that was started on this page, or else the one that a round made of this run's model."""
    opened = _open_run(runs, run)
    if opened.job is not None:
        return opened
    models = {model.id: model for model in list_models(engine)}
    location = str((opened.source / FINAL).resolve())
    for model in models.values():
        folder = model.comparison_folder
        if model.location != location or folder is None or model.baseline not in models:
            continue
        stored = side_by_side.read_side_by_side(folder)
        if stored is not None and stored.finished:
            answers = _put_baseline_first(stored, models[model.baseline].name, model.name)
            return opened._replace(folder=folder, found=answers, candidate=model)
    return opened


def _put_baseline_first(stored: SideBySide, baseline: str, candidate: str) -> SideBySide:
    """Swap the two models of a round's comparison, and give them the names that its votes use."""
    facts = {"left_out": 0, **stored.facts, "held_out": False}
    for name in ("invented", "refusals"):
        facts[name] = {record: pair[::-1] for record, pair in stored.facts.get(name, {}).items()}
    asked = tuple(replace(row, answers=row.answers[::-1]) for row in stored.asked)
    return replace(stored, models=(baseline, candidate), asked=asked, facts=facts)


def _open_run(runs: Path, run: str) -> ComparedRun:
    source, manifest = model_choices.require_run_with_model(runs, run)
    folder = model_choices.companion_job_folder(runs, run, "compared")
    job = background.load_job(folder) if (folder / JOB_FILE).exists() else None
    return ComparedRun(source, manifest.config, folder, job, _load_answers(folder, source))


def _build_comparison(engine: Engine, run: str, opened: ComparedRun) -> RunComparison | None:
    answers = opened.found
    if answers is None or not answers.finished:
        return None
    if opened.candidate is not None:
        return _build_candidate_comparison(engine, opened, answers, opened.candidate)
    if opened.job is None:
        return None
    voted = load_pairwise_votes(engine, comparison_task_name(run), answers.models[1])
    model_outcomes = _read_model_outcomes(opened.folder)
    new = count_new_items(engine, _build_blind_items(answers), voted.task.id if voted else None)
    opinions = _collect_opinions(answers, voted, model_outcomes, opened.folder, _beats_chance(opened.job))
    return RunComparison(answers, voted, model_outcomes, opinions, new)


def _build_candidate_comparison(
    engine: Engine, opened: ComparedRun, answers: SideBySide, candidate: DeployedModel
) -> RunComparison:
    voted = load_pairwise_votes(engine, comparison_task_name(candidate.name), candidate.name)
    outcomes = {record: 1 - outcome for record, outcome in _read_model_outcomes(opened.folder).items()}
    tests = 2 if any(share for _, share in candidate.share_history) else 1  # as in the round's own verdict
    opinions = _collect_opinions(answers, voted, outcomes, opened.folder, trusts_model=True, tests=tests)
    return RunComparison(answers, voted, outcomes, opinions, is_of_round=True)


@router.post("")
async def start_comparison(request: Request, person: JobStarter) -> Response:
    """Start a background job in which both models answer the questions."""
    form = await request.form(max_files=1, max_fields=10)
    fields = text_fields(form)
    run = fields.get("run", "")
    source, config, folder, job, answers, _ = await run_in_threadpool(_open_run, request.app.state.runs, run)
    if job is not None and job.active:
        raise UserError("the models are answering already")
    questions = await save_questions(folder, form)
    if questions is None and _all_asked(answers):
        raise UserError(
            "there is no question yet", fix="Write one on each line, or give a table with a column of questions."
        )
    judges = await run_in_threadpool(_list_reward_models, request, source, config)
    count = fields.get("count", "")
    if count not in map(str, QUESTION_COUNTS):
        count = str(QUESTION_COUNTS[1])
    command = ["compare", str(source), "--output", str(folder), "--limit", count]
    command += ["--prompts", str(questions or HELD_OUT)]
    judge = fields.get("judge", "")
    if judge in judges:
        command += ["--judge", str(judges[judge] / FINAL)]
    else:
        judge = ""
    facts = await run_in_threadpool(get_project_documents, request)
    if facts:
        command += ["--facts", str(facts.path)]
    if answers is not None and answers.finished:  # keep the previous answers and the votes on them
        await run_in_threadpool(side_by_side.copy_side_by_side, folder / EARLIER_ANSWERS_FOLDER, answers)
    for old in (side_by_side.SIDE_BY_SIDE_FILE, "comparison.json"):
        (folder / old).unlink(missing_ok=True)
    details = {"compares": run, "judge": judge, "page": f"/compare?run={run}"}
    background.start(
        folder, f"{model_choices.model_title(request.app.state.runs, run)}: before and after", [command], details
    )
    record_event(request, person, "compared a run", {"run": run})
    return redirect(f"/compare?run={run}")


@router.post("/stop")
def stop_comparison(request: Request, person: Admin, run: FormText) -> Response:
    """Stop the comparison job. The answers so far are kept."""
    background.stop_job(model_choices.companion_job_folder(request.app.state.runs, run, "compared"))
    return redirect(f"/compare?run={run}")


@router.post("/people")
def create_comparison_task(
    request: Request, person: Admin, run: FormText, overlap: Annotated[int, Form(ge=1, le=20)] = 1
) -> Response:
    """Add the questions with differing answers to a blind pairwise annotation task."""
    answers = _open_run(request.app.state.runs, run).found
    if answers is None or not answers.finished:
        raise HTTPException(400, "The models have not answered yet.")
    items = _build_blind_items(answers)
    if not items:
        raise UserError("both models give the same answers, so there is nothing to judge")
    random.shuffle(items)
    is_new = all(task.name != comparison_task_name(run) for task in list_tasks(get_engine(request)))
    extend_task(
        get_engine(request),
        comparison_task_name(run),
        "pair",
        items,
        overlap=overlap,
        options={"comments": True} if is_new else None,
    )
    return redirect(f"/compare?run={run}")


def _describe_forgetting(source: Path, answers: SideBySide, language: str) -> str:
    """Describe the run's forgetting of general ability for the questions' language. Empty if it was not measured."""
    from preftune.evaluation.forgetting import (
        describe_forgetting,
        read_forgetting_result,
        select_notable_parts,
        suggest_forgetting_remedies,
    )

    with use_language(language):
        measured = read_forgetting_result(source)
        if not measured:
            return ""
        relevant = select_notable_parts(measured, is_chinese(" ".join(asked.question for asked in answers.asked)))
        if not relevant:
            return ""
        return f"{describe_forgetting(relevant)} {suggest_forgetting_remedies(relevant)}".strip()


def _load_answers(folder: Path, source: Path) -> SideBySide | None:
    """Load the answers, newest questions first. Previous rounds are included if the model has not changed since."""
    latest = side_by_side.read_side_by_side(folder)
    earlier_file = folder / EARLIER_ANSWERS_FOLDER / side_by_side.SIDE_BY_SIDE_FILE
    if latest is None or not latest.finished or not earlier_file.is_file():
        return latest
    if earlier_file.stat().st_mtime < (source / FINAL / "config.json").stat().st_mtime:
        return latest
    before = side_by_side.read_side_by_side(folder / EARLIER_ANSWERS_FOLDER)
    if before is None or before.models != latest.models:
        return latest
    invented = {**before.facts.get("invented", {}), **latest.facts.get("invented", {})}
    held_out = before.facts.get("held_out") and latest.facts.get("held_out")
    facts = {**before.facts, **latest.facts, "held_out": held_out, "invented": invented}
    facts["refusals"] = {**before.facts.get("refusals", {}), **latest.facts.get("refusals", {})}
    facts["checkable"] = [*before.facts.get("checkable", ()), *latest.facts.get("checkable", ())]
    latest_ids = {question.id for question in latest.asked}
    older = [question for question in before.asked if question.id not in latest_ids]
    return replace(latest, asked=(*latest.asked, *older), facts=facts)


def _count_held_out_prompts(runs: Path, run: str) -> int:
    """Return the number of questions in a run's last evaluation; 0 if it had none."""
    run_entry = find_run_entry(runs, run)
    by_prompt = run_entry.folder / HELD_OUT_FILE
    if by_prompt.is_file():  # several records can share a prompt
        return len(json.loads(by_prompt.read_bytes())["loss_shares"])
    return int(run_entry.held_out.get("records") or 0)


def _all_asked(answers: SideBySide | None) -> bool:
    """Return whether the models have answered every held-out question."""
    if answers is None or not answers.finished:
        return False
    return bool(answers.facts.get("held_out")) and len(answers.asked) not in QUESTION_COUNTS


def _count_questions_needed(compared: RunComparison | None) -> int:
    """Estimate how many more questions would show which model is better. Returns 0 if that is unknown."""
    if compared is None or compared.verdict is None:
        return 0
    return compared.verdict.verdict.needed or 0


def _build_blind_items(answers: SideBySide) -> list[Item]:
    """Build a blind pairwise item for each question that the models answer differently."""
    items = []
    for question in answers.asked:
        if _answers_are_equal(question):
            continue
        responses = [answer for answer in question.answers if answer is not None]
        texts = [answer.text or NO_ANSWER for answer in responses]
        meta: dict[str, Any] = {"record": question.id}
        cut = [index for index, answer in enumerate(responses) if answer.cut]
        if cut:
            meta["cut"] = cut
        items.append(Item(question.prompt, list(zip(texts, answers.models, strict=True)), meta))
    return items


def comparison_task_name(run: str) -> str:
    """Return the name of the annotation task that compares a run's answers."""
    return f"Which answer is better? ({run})"


def _answers_are_equal(question: QuestionRow) -> bool:
    old, new = answer_texts(question)
    return old.strip() == new.strip()


def _list_reward_models(request: Request, source: Path, config: Mapping[str, Any]) -> dict[str, Path]:
    """Return the reward models trained on this project's annotations.

    A reward model that was used to train the run is excluded, because the run has learned its errors.
    """
    project = get_project_id(get_engine(request))
    used_in_training = set(find_source_runs(config))
    folders = {}
    for model in model_choices.list_trained_models(request.app.state.runs, "scores").values():
        if model.folder.resolve() not in used_in_training and model.run and project in model.run.judgements:
            folders[model.name] = model.folder
    return folders


def _read_model_outcomes(folder: Path) -> dict[str, float]:
    """Read the reward model's outcome for each question, where 1 means that the new answer is better."""
    file = folder / "comparison.json"
    if not file.exists():
        return {}
    content = json.loads(file.read_bytes())
    (outcomes,) = content["outcomes"].values()
    return {
        record: 1 - outcome for record, outcome in zip(content["records"], outcomes, strict=True) if outcome is not None
    }


def _collect_opinions(
    answers: SideBySide,
    voted: PairwiseVotes | None,
    model_outcomes: Mapping[str, float],
    folder: Path,
    trusts_model: bool,
    tests: int = 1,
) -> list[Opinion]:
    """Return the opinions of the annotators and of the reward model, most trusted first."""
    length_gaps = {}
    for question in answers.asked:
        old, new = answer_texts(question)
        length_gaps[question.id] = len(new) - len(old)
    differing = {question.id for question in answers.asked if not _answers_are_equal(question)}
    by_people: list[tuple[float, str]] = []
    both_bad = 0
    if voted:
        for record, question_votes in voted.by_question.items():
            if record in length_gaps:
                by_people += [(outcome, record) for outcome in question_votes]
        both_bad = sum(count for record, count in voted.both_bad.items() if record in length_gaps)
    by_model = [(outcome, record) for record, outcome in model_outcomes.items() if record in differing]
    raters = (("people", by_people, both_bad, True), ("model", by_model, 0, trusts_model))
    changes = compare_profiles(answers.profile_model(1), answers.profile_model(0))
    opinions = []
    for rater, preferences, bad, trusted in raters:
        if preferences:
            outcomes, records = zip(*preferences, strict=True)
            better, tied, worse = (outcomes.count(value) for value in (1, 0.5, 0))
            result = decide_verdict(outcomes, [length_gaps[record] for record in records], records, pairs=tests)
            result = result.with_caveats(changes)
            if rater == "model":
                result = _add_judge_probes(result, folder)
            opinions.append(Opinion(rater, result, better, tied - bad, worse, bad, trusted))
    return opinions


def _add_judge_probes(verdict: Verdict, folder: Path) -> Verdict:
    """Add what the comparison job found when it showed the reward model null replies and length-matched answers."""
    duels = json.loads((folder / "comparison.json").read_bytes()).get("duels", [{}])
    stored = duels[0].get("verdict", {})
    if stored.get("null_reply"):
        verdict = verdict.with_caveats(verdict.changes, NullReplyResult(**stored["null_reply"]))
    return verdict.without_length_bias() if stored.get("length_ruled_out") else verdict


def _classify_learning(leaning: Mapping[str, Any] | None) -> str:
    """Classify what the held-out annotations show. They say nothing about the model's generated answers.

    Returns `more` if the model learned the preferences, `length` if it may have learned only length, `nothing` if no
    effect is visible, and an empty string if no annotations were held out.
    """
    if not leaning:
        return ""
    if (leaning["low"] or 0) <= 0.5:
        return "nothing"
    if (leaning.get("more_than_length") or 0) > 0:
        return "more"
    return "length"


def _beats_chance(job: BackgroundJob) -> bool:
    """Return whether the lower confidence bound of the reward model's held-out accuracy is above chance."""
    file = job.folder.parent / str(job.details.get("judge")) / METRICS_FILE
    if not file.exists():
        return False
    rows = [row for row in read_metrics(file) if row["kind"] == "eval" and "accuracy_low" in row]
    return bool(rows) and float(rows[-1]["accuracy_low"] or 0) > 0.5


def answer_texts(one: QuestionRow) -> tuple[str, str]:
    """Return the answers to a question from before and after training."""
    old, new = (response.answer if response else "" for response in one.answers)
    return old, new


def _responses_of_model(answers: SideBySide, side: int) -> list[Any]:
    """Return the responses of the old model (side 0) or of the new one (side 1)."""
    return [question.answers[side] for question in answers.asked if question.answers[side]]


def _mean(values: Sequence[float]) -> float:
    return sum(values) / max(1, len(values))


def compute_answer_statistics(found: SideBySide) -> list[tuple[str, float, float]]:
    """Compute statistics that can bias a judge, such as length, as (name, mean before, mean after)."""
    from preftune.judges.behavior.degeneration import most_common_first_word, repetition_rate
    from preftune.text import count_words

    before = _responses_of_model(found, 0)
    after = _responses_of_model(found, 1)
    metrics: Sequence[tuple[str, Any]] = (
        ("Words in an answer", lambda response: count_words(response.answer)),
        ("Repeated text", lambda response: repetition_rate(response.answer)),
        ("Cut answers", lambda response: response.cut),
        ("Empty answers", lambda response: not response.answer),
    )
    rows = []
    for name, metric in metrics:
        old = _mean([float(metric(response)) for response in before])
        new = _mean([float(metric(response)) for response in after])
        rows.append((name, old, new))
    old_rates, new_rates = (found.profile_model(model).rates for model in (0, 1))
    rows.append(("Answers that refuse or avoid the question", old_rates["refusals"], new_rates["refusals"]))
    if after:
        old = most_common_first_word([response.text for response in before])[1] / max(1, len(before))
        new = most_common_first_word([response.text for response in after])[1] / max(1, len(after))
        rows.append(("Answers with the same first word", old, new))
    hallucinations = list(found.facts.get("invented", {}).values())
    if hallucinations:
        old = _mean([bool(claims[0]) for claims in hallucinations])
        new = _mean([bool(claims[1]) for claims in hallucinations])
        rows.append(("Answers with claims not found in your data", old, new))
    return rows


def count_degenerate_answers(found: SideBySide) -> int:
    """Count the new model's answers that are empty or repeat themselves."""
    from preftune.judges.behavior import degeneration

    return degeneration.count_degenerate([response.text for response in _responses_of_model(found, 1)])
