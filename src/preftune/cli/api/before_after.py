"""Did a run make its model better? The model before and after answer questions that it was not trained on."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from preftune.cli.api.compare import Answers, Comparison, answers, judged, require_judge
from preftune.cli.api.data import Data, Records, dataset
from preftune.cli.api.errors import explained
from preftune.data import formats
from preftune.data.formats.order import preferences
from preftune.data.held_out import Unseen, unseen
from preftune.errors import UserError
from preftune.evaluation.held_out import EvaluationRequest, evaluate
from preftune.judges.invented import texts_of
from preftune.runs.console import progress_console
from preftune.statistics import Estimate


@dataclass(frozen=True)
class Leaning:
    """How often the new model leans more to the response that people preferred than the old one does, on judgements it never saw."""

    agrees: Estimate
    longer: float
    """What always choosing the longer response would give."""
    more_than_length: Estimate
    """How much more often it agrees than a rule about length would."""


@dataclass(frozen=True)
class BeforeAfter:
    """A run's model before and after."""

    answers: Answers
    comparison: Comparison | None
    """None without a judge."""
    leaning: Leaning | None
    """None where no judgement of people was held out."""
    left_out: int
    """Questions that the model was trained on."""


def before_and_after(
    run: str | Path, prompts: Data | None = None, judge: Any = None, *, output: str | Path, limit: int | None = None, **options: Any
) -> BeforeAfter:
    """Let the model from which a run started and the one that it made answer the prompts that were held out, or those that are given.

    Prompts that the model was trained on are left out. `options` are those of `compare`.
    """
    reading = {name: options.pop(name) for name in ("format", "columns", "on_error") if name in options}
    with explained():
        known = unseen(Path(run))
        given = None if prompts is None else dataset(prompts, prompts=True, **reading).examples
        unknown = known.questions(given)
        if not unknown:
            what = "the run held out no prompts" if given is None else "the model was trained on all of these prompts"
            raise UserError(what, where=str(run), fix="Give --prompts with questions that it was not trained on.")
        leaning = _leaning(known)
        left_out = 0 if given is None else len(given) - len(unknown)
        count = min(limit or len(unknown), len(unknown))
        questions = [unknown[n * len(unknown) // count] for n in range(count)]  # evenly spread: files are often sorted
        notes: dict[str, Any] = {"run": str(run), "held_out": given is None, "left_out": left_out}
        if leaning is not None:
            rate = leaning.agrees
            notes["leaning"] = {"value": rate.value, "low": rate.low, "high": rate.high, "n": rate.n, "longer": leaning.longer}
            notes["leaning"]["more_than_length"] = leaning.more_than_length.low
        judging: dict[str, Any] = {"question": None, "max_length": 4096, "level": 0.95}
        judging |= {name: options.pop(name) for name in judging if name in options}
        if judge is not None:
            require_judge(judge, judging["question"])
        learned = [text for example in known.learned for text in texts_of(example)]
        models, asked = [known.before, known.after], Records(tuple(questions))
        found = answers(models, asked, output=output, notes=notes, known=learned, level=judging["level"], **options)
        if judge is None:
            return BeforeAfter(found, None, leaning, left_out)
        compared = judged(found, judge, Path(output), precision=options.get("precision", "auto"), **judging)
        return BeforeAfter(found, compared, leaning, left_out)


def _leaning(known: Unseen) -> Leaning | None:
    judged = tuple(example for example in known.held_out if any(share != 0.5 for share in preferences(example).values()))
    if not judged:
        return None
    request = EvaluationRequest(model=known.after, data=("held-out judgements",), reference=known.before)
    report = evaluate(request, progress_console(), formats.Dataset(judged, "preftune"))
    figures = {figure.key: figure.estimate for figure in report.figures}
    if "accuracy" not in figures:
        return None
    return Leaning(figures["accuracy"], figures["length_accuracy"].value, figures["more_than_length"])


def is_run(models: Sequence[str]) -> bool:
    """Whether this is one run, and not models to be compared with each other."""
    return len(models) == 1 and (Path(models[0]) / "run.json").is_file()
