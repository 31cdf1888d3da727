"""`preftune evaluate`: figures for a model on held-out data."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal

import numpy as np
from rich.console import Console

from preftune.config.choices import SystemTurns
from preftune.config.judge import parse
from preftune.data import formats
from preftune.data.formats.identity import digest
from preftune.data.packing.steps import at_ends
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.reasons import in_words
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.evaluation.preferences import Figure, best_of_n_figures, policy_figures, reward_figures
from preftune.evaluation.slices import named, reward_slices, ties_of
from preftune.evaluation.steps import outcome_figures, step_figures
from preftune.home import cache_home
from preftune.judges.judge import Opened, endpoints, header, open_judge, score
from preftune.language import t
from preftune.methods.process import at_steps, labelled
from preftune.models import load
from preftune.models.open import open_policy, open_reward_model
from preftune.models.policy import RewardModel
from preftune.models.scoring import Scoring
from preftune.models.values import Values, response_values, token_values
from preftune.runs.device import compute_dtype, find_device
from preftune.runs.manifest import versions
from preftune.runs.progress import meter
from preftune.runs.signals import Stopped
from preftune.sampling.journal import Journal
from preftune.statistics import Estimate, as_json

CHECKED = 16
"""Records whose scores are computed a second time in another order."""


@dataclass(frozen=True)
class EvaluationRequest:
    """The options of an evaluation."""

    model: str
    data: tuple[str, ...]
    reference: str | None = None
    format: str = "auto"
    on_error: formats.OnError = "auto"
    columns: formats.Columns | None = None
    limit: int | None = None
    eval_fraction: float | None = None
    """Use only the prompts that are held out with this `eval_fraction`, and that the model was not trained on."""
    seed: int = 0
    """That of a run of a release until 82972ff whose folder is gone: it decided which prompts were held out."""
    max_length: int = 1024
    tokens_per_microbatch: int = 4096
    precision: str = "fp32"
    """Rounding in bf16 hides small differences between a model and its reference."""
    level: float = 0.95
    gold: str | None = None
    """A second judge, for the curve of Best-of-n."""
    system: SystemTurns = "keep"
    """As `data.system` of a training run."""
    facts: str | None = None
    """As `facts` of a training run."""


@dataclass
class EvaluationReport:
    """The figures, with the data and models that they belong to."""

    kind: Literal["reward", "policy", "judge", "answers"]
    request: EvaluationRequest
    records: formats.Dataset
    """The tokenised records, and those that were left out."""
    fingerprints: dict[str, str]
    figures: list[Figure]
    without_pair: int
    notices: list[str] = field(default_factory=list)
    about_training: list[str] = field(default_factory=list)
    """A line where the model was trained on some of these prompts, or where nobody knows."""

    def plain(self) -> dict[str, Any]:
        """The report as JSON data, with null for NaN and infinity."""
        data = self.records
        return {
            "format": 1,
            "kind": self.kind,
            "request": asdict(self.request),
            "models": self.fingerprints,
            "data": {
                "format": data.format,
                "sha256": data.sha256,
                "rows": data.rows,
                "kept": len(data.tokenized),
                "without_pair": self.without_pair,
                "dropped": data.dropped_by_reason(),
                "dropped_where": {reason: data.places(reason)[:5] for reason in data.dropped_by_reason()},
                "responses_cut": data.truncated,
                "trained_on": self.about_training,
            },
            "figures": plain_figures(self.figures),
            "versions": versions(),
        }


def plain_figures(figures: Sequence[Figure]) -> list[dict[str, Any]]:
    """Figures as JSON data, with null for NaN and infinity."""
    return [
        {"key": one.key, "name": one.name, **as_json(asdict(one.estimate)), "unit": one.unit, "about": one.about}
        for one in figures
    ]


def evaluate(request: EvaluationRequest, console: Console, read: formats.Dataset) -> EvaluationReport:
    """Evaluate the model on the records. Raises UserError for wrong options, models or data."""
    source = load.locate(request.model)
    reference = load.locate(request.reference) if request.reference else None
    read = replace(read, examples=tuple(named(read.examples)))
    tokenizer = load.load_tokenizer(source, system=request.system)
    if reference is not None:
        load.require_same_tokens(reference, tokenizer, "reference model")
    scoring = load.scoring_by_config(source) or Scoring()
    if scoring.steps:
        read = replace(read, examples=tuple(labelled(read.examples, scoring)))
    responses = [response for example in read.examples for response in example.responses]
    by_step = bool(scoring.steps) and any(response.steps for response in responses)
    by_outcome = scoring.probability and any(response.label is not None for response in responses)
    keep: Callable[[TokenizedRecord], TokenizedRecord | str] = at_steps if by_step else lambda record: record
    data = _usable(tokenizer.tokenize(read, request.max_length, keep=keep, on_error=request.on_error))
    if scoring.steps and not by_step:
        both = zip(data.tokenized, data.examples, strict=True)
        data = replace(
            data, tokenized=[at_ends(record, example, tokenizer.decode, scoring.per) for record, example in both]
        )
    device = find_device()
    compute = compute_dtype(request.precision, device)
    rewards = load.is_reward_model(source)
    if rewards and reference is not None:
        raise UserError("a reward model has no reference model", where="--reference", fix="Leave this option out.")
    if request.gold is not None and (not rewards or by_step):
        raise UserError("a second judge is for reward models", where="--gold", fix="Leave this option out.")
    if rewards and not (by_step or by_outcome) and request.gold is None:
        data = _only_compared(data)
    notices = tokenizer.about_prompts(read.examples)
    values, fingerprints, change = [], {}, list[Figure]()
    for one in (source, *([reference] if reference else [])):
        model = (
            open_reward_model(one, compute=compute, device=device)
            if rewards
            else open_policy(one, compute=compute, device=device)
        )
        notices += model.backbone.notices
        with meter(console, one.name, len(data.tokenized)) as shown:
            if by_step:
                values.append(token_values(model, data.tokenized, request.tokens_per_microbatch))
            else:
                values.append(response_values(model, data.tokenized, request.tokens_per_microbatch, shown.at))
        if isinstance(model, RewardModel) and not by_step:
            change = [_change_with_order(model, data.tokenized, values[0], request)]
        fingerprints[one.name] = load.fingerprint(one)
        del model  # before the next one is loaded
    values, data = _finite(values, data)
    records, prompts = data.tokenized, [formats.prompt_key(example) for example in data.examples]
    second = None if request.gold is None else scores(judged(request.gold, data.examples, request, console)[1])
    with console.status("intervals"):
        if by_step:
            figures = step_figures(values[0], records, prompts, request.level)
        elif rewards:
            figures = outcome_figures(values[0], records, prompts, request.level) if by_outcome else []
            if any(map(_has_pair, records)):
                figures += reward_figures(values[0], records, prompts, request.level)
                figures += reward_slices(values[0], records, data.examples, prompts, request.level)
            if second is not None:
                figures += best_of_n_figures(values[0], second, prompts, request.level)
            figures += change
        else:
            figures = policy_figures(
                values[0], values[1] if reference is not None else None, records, prompts, request.level
            )
    without = sum(not _has_pair(record) for record in records)
    return EvaluationReport("reward" if rewards else "policy", request, data, fingerprints, figures, without, notices)


def _usable(data: formats.Dataset) -> formats.Dataset:
    """The data. Raises UserError if no record is left."""
    if not data.tokenized:
        reasons = "; ".join(f"{count} {in_words(reason)}" for reason, count in data.dropped_by_reason().items())
        raise UserError(
            t("there is no usable record: {reasons}", reasons),
            where="data",
            fix="Give other data, or increase --max-length.",
        )
    return data


def _has_pair(record: TokenizedRecord) -> bool:
    return bool((record.preference > record.preference.T).any())


def _only_compared(data: formats.Dataset) -> formats.Dataset:
    """The records with a preferred response, and those where people found two responses equally good."""
    some = any(map(_has_pair, data.tokenized))
    compared = [
        some and (_has_pair(r) or ties_of([e]).record.size > 0)
        for r, e in zip(data.tokenized, data.examples, strict=True)
    ]
    return _usable(data.without([None if one else "no_preference" for one in compared]))


def _change_with_order(
    model: RewardModel, tokenized: Sequence[TokenizedRecord], scores: Values, request: EvaluationRequest
) -> Figure:
    """The largest change of a score when the same responses are in reverse order, one prompt at a time."""
    some = range(min(CHECKED, len(tokenized)))
    back = [
        response_values(
            model, [tokenized[n].keep(range(len(tokenized[n].responses))[::-1])], request.tokens_per_microbatch
        )[0][::-1]
        for n in some
    ]
    change = max(float(np.abs(one - scores[n]).max()) for n, one in zip(some, back, strict=True))
    nan, about = (
        float("nan"),
        "the same responses in reverse order, one prompt at a time; more than rounding: scores depend on the batch",
    )
    estimate = Estimate(change, nan, nan, sum(map(len, back)), len(some), request.level, "no interval: a maximum")
    return Figure("order_change", "Largest change with order and batch", estimate, about)


def judged(
    judge: str, examples: Sequence[Example], request: EvaluationRequest, console: Console
) -> tuple[Opened, list[Example]]:
    """The judge that this word names, and the records with its scores."""
    device = find_device()
    opened = open_judge(parse(judge), compute=compute_dtype(request.precision, device), device=device)
    paid = bool(endpoints(opened.judge))
    with (
        replies(header(examples, opened), paid=paid) as journal,
        meter(console, "records", len(examples), len(journal.done)) as shown,
    ):
        scored = score(examples, opened.judge, journal, on_done=shown.at)
    assert scored is not None
    return opened, scored


def scores(examples: Sequence[Example]) -> Values:
    """The scores of each record's responses, NaN where there is none."""
    return [np.array([one.score for one in example.responses], dtype=np.float64) for example in examples]


@contextmanager
def replies(facts: dict[str, Any], *, paid: bool) -> Iterator[Journal]:
    """What a judge says during an evaluation with these `facts`. If it is paid for, a repeated command goes on after a stop."""
    with TemporaryDirectory(prefix="preftune-") as scratch:
        folder = cache_home() / "judging" if paid else Path(scratch)
        with Journal(folder / f"{digest(facts)[:16]}.jsonl", facts) as journal:
            try:
                yield journal
            except Stopped as stopped:
                raise stopped if paid else KeyboardInterrupt from None  # the others are gone with their folder
            journal.path.unlink()


def _finite(values: Sequence[Values], data: formats.Dataset) -> tuple[list[Values], formats.Dataset]:
    """Without the records where a model gave a value that is not finite."""
    sound = [all(np.isfinite(one).all() for one in each) for each in zip(*values, strict=True)]
    kept = [[one for one, ok in zip(side, sound, strict=True) if ok] for side in values]
    return kept, _usable(data.without([None if ok else "not_finite" for ok in sound]))
