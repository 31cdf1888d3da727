"""Schemas of the JSON files that reports are built from, validated on reading."""

from __future__ import annotations

from pathlib import Path
from typing import TypeVar

from pydantic import BaseModel, ConfigDict, TypeAdapter, ValidationError

from preftune.errors import UserError
from preftune.language import t
from preftune.utils.durable import explain_io_errors
from preftune.utils.progress import TranslatableText

EVALUATION_FILE = "evaluation.json"

T = TypeVar("T")


class _FrozenModel(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")


class Metric(_FrozenModel):
    """One metric of a quickstart, with its interval.

    `unit` is a word ("nats", "tokens"), "accuracy" or "proportion" (shown in percent), "seconds" or "bytes". `source`
    points to the value, as a file relative to the report and a location in it: `measurements.json#/kl/value`.
    """

    name: TranslatableText
    value: float | None
    low: float | None = None
    high: float | None = None
    n: int | None = None
    unit: str = ""
    explain: TranslatableText = ""
    source: str = ""


class ReportSection(_FrozenModel):
    """Metrics under one heading. `chance` is the accuracy of random guessing, if applicable."""

    title: TranslatableText
    text: TranslatableText = ""
    chance: float | None = 0.5
    metrics: tuple[Metric, ...] = ()


class ReportTurn(_FrozenModel):
    """One turn of a prompt."""

    role: str
    content: str


Prompt = str | tuple[ReportTurn, ...]


class GenerationScores(_FrozenModel):
    """Scores of the responses: the reward model's, or 1 for a good and 0 for a bad response."""

    before: float | None = None
    sft: float | None = None
    after: float | None = None


class Generation(_FrozenModel):
    """A held-out prompt with the model's responses before training, after SFT (if kept), and after all stages."""

    prompt: Prompt
    before: str
    sft: str | None = None
    after: str
    scores: GenerationScores = GenerationScores()
    marks: tuple[str, ...] = ()
    """A rule's one-word label for each response."""
    fault: str = ""
    """A defect of the last response, regardless of the rule's label."""


class ReportAnswer(_FrozenModel):
    """A prompt with the model's responses before, during (by step) and after training, where available."""

    prompt: Prompt
    before: str | None = None
    during: dict[int, str] = {}
    after: str | None = None


class ReportAnswers(_FrozenModel):
    """The content of a run's `responses.json`. `held_out` is true if the prompts were not trained on."""

    held_out: bool
    responses: tuple[ReportAnswer, ...]


class ReportStage(_FrozenModel):
    """One training run of a quickstart; `run` is its directory, relative to the report."""

    name: TranslatableText
    run: str
    what: TranslatableText
    why: TranslatableText
    seconds: float
    peak_memory: float


class QuickstartMeta(_FrozenModel):
    """Metadata of the whole quickstart."""

    model: str
    data: TranslatableText
    seconds: float
    peak_memory: float
    versions: dict[str, str]


class QuickstartResults(_FrozenModel):
    """The content of a quickstart's `evaluation.json`.

    `headline` is the result in one sentence, and `detail` how it was measured. `checked` is true if a rule scored the
    `generations` (1 for good, 0 for bad), and `phrases` are what the rule looks for. The first generation opens the
    report, and `example` explains why it was chosen.
    """

    headline: TranslatableText
    detail: TranslatableText = ""
    checked: bool = False
    phrases: tuple[str, ...] = ()
    sections: tuple[ReportSection, ...]
    generations: tuple[Generation, ...] = ()
    example: str = ""
    stages: tuple[ReportStage, ...] = ()
    next: tuple[TranslatableText, ...] = ()
    meta: QuickstartMeta


class RolloutSample(BaseModel):
    """A sampled response of a rollout. `which` is why it was selected: best, worst or random."""

    model_config = ConfigDict(frozen=True, extra="ignore")

    which: str
    prompt: Prompt
    response: str
    score: float | None
    tokens: int
    finish: str


def prompt_as_turns(prompt: Prompt) -> tuple[ReportTurn, ...]:
    """Return the prompt as turns. Plain text becomes a single user turn."""
    if isinstance(prompt, str):
        return (ReportTurn(role="user", content=prompt),)
    return prompt


def read_validated_json(file: Path, kind: type[T], what: str, fix: str) -> T:
    """Parse `file` as a `kind`. Raises UserError that names the file and the first invalid key."""
    with explain_io_errors(t("reading {what}", t(what)), file):
        content = file.read_bytes()
    try:
        return TypeAdapter(kind).validate_json(content)
    except ValidationError as error:
        first = error.errors()[0]
        reason = ": ".join(filter(None, (".".join(map(str, first["loc"])), first["msg"])))
        raise UserError(t("cannot read {what} ({why})", t(what), reason), where=str(file), fix=fix) from None
