"""The figures of the quickstart's report, each with its interval and the values it was computed from."""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from difflib import SequenceMatcher
from itertools import starmap
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example
from preftune.evaluation.preferences import lengths_of, pairs_of
from preftune.evaluation.reports.contents import (
    Generation,
    Meta,
    Metric,
    Quickstart,
    ReportSection,
    ReportStage,
    ReportTurn,
    Scores,
)
from preftune.experiments.quickstart import BUNDLED, QuickstartConfig, plan
from preftune.experiments.quickstart.answers import Generated, Rule
from preftune.language import t
from preftune.models.values import Values
from preftune.runs.durable import replace_file
from preftune.runs.manifest import RUN_FILE, versions
from preftune.runs.metrics import read_metrics
from preftune.runs.progress import peak_memory
from preftune.statistics import Estimate, accuracy_ci, as_json, paired_difference_ci, proportion_ci

TITLES = {"base": "before training", "sft": "after SFT", "dpo": "after preferences (DPO)"}
"""The language models that are compared, by the folder of their run."""
EXAMPLE = "Of the answers that got better, this one is closest to the preferred answer in the data."
Floats = NDArray[np.float64]
ANSWER_TOKENS = (64, 256)
"""Least and greatest value of `HeldOut.longest_answer`."""


@dataclass(frozen=True)
class HeldOut:
    """The records that no stage was trained on."""

    tokenized: list[TokenizedRecord]
    examples: list[Example]
    prompts: list[str]
    """Key of each record's prompt: records of one prompt are one cluster."""
    answered: list[int]
    """Indices of records, each with another prompt: the models write a response to these."""

    @property
    def longest_answer(self) -> int:
        """Tokens after which an answer is cut off: twice as many as the longest response in the data has, within limits."""
        longest = max(len(response) for record in self.tokenized for response in record.responses)
        return int(np.clip(2 * longest, *ANSWER_TOKENS))

    def pair(self, record: int) -> tuple[int, int]:
        """The numbers of the most and the least preferred response of a record."""
        preference = self.tokenized[record].preference
        wins = preference.sum(1) - preference.sum(0)
        return int(wins.argmax()), int(wins.argmin())

    def preferred_answers(self) -> list[Generated]:
        """The most preferred response in the data to each answered prompt."""
        texts = list[Generated]()
        for record, best in ((self.tokenized[i], self.pair(i)[0]) for i in self.answered):
            texts.append(
                Generated(
                    tuple(record.prompt.tolist()), tuple(record.responses[best].tolist()), "", record.finished[best]
                )
            )
        return texts


@dataclass(frozen=True)
class Measured:
    """The evaluation of all models; the dictionaries have the keys of `TITLES`."""

    held: HeldOut
    rewards: Values
    """The reward model's scores of the responses of each record."""
    written: Mapping[str, list[Generated]]
    """Each model's own responses (greedy decoding)."""
    rule: Rule
    """What counts as a good response."""
    marks: Mapping[str, list[str]]
    """What the rule says of each response."""
    faults: Sequence[str]
    """What is wrong with each of the last model's responses; "" if nothing is."""
    faults_in_data: Sequence[str] = ()
    """The same for the preferred responses in the data, if a reward model judges: it does not see such faults."""

    @property
    def scores(self) -> Mapping[str, Floats]:
        """1 for each good response, else 0."""
        return {
            name: np.array([mark == self.rule.good for mark in marks], dtype=float)
            for name, marks in self.marks.items()
        }

    @property
    def places(self) -> list[str]:
        """Where the answered prompts are in the data."""
        return [self.held.examples[i].where for i in self.held.answered]

    def better(self, first: str) -> NDArray[np.bool_]:
        """Where the last model's response is good and has no fault, and that of the `first` is not good."""
        return (self.scores["dpo"] > self.scores[first]) & (np.array(self.faults) == "")


class _Figures:
    """Makes the report's figures and keeps the values behind each, for `measurements.json`."""

    def __init__(self) -> None:
        self.values: dict[str, object] = {}

    def add(
        self, key: str, name: str, estimate: Estimate, values: Floats, places: Sequence[str], explain: str, unit: str
    ) -> Metric:
        by_place = {
            f"{place} ({i})": round(float(value), 6)
            for i, (place, value) in enumerate(zip(places, values, strict=True), 1)
        }
        self.values[key] = {"name": name, "value": estimate.value, "values": by_place}
        low, high = as_json([estimate.low, estimate.high])
        source = f"measurements.json#/{key}/value"
        return Metric(
            name=name, value=estimate.value, low=low, high=high, n=estimate.n, unit=unit, explain=explain, source=source
        )

    def share(self, key: str, name: str, good: Floats, places: Sequence[str], explain: str = "") -> Metric:
        """The share of ones among the values."""
        return self.add(key, name, proportion_ci(good.sum(), good.size), good, places, explain, "accuracy")


def summarise(config: QuickstartConfig, measured: Measured, seconds: float) -> Quickstart:
    """The report's content. Also writes `measurements.json` with the values behind each figure."""
    output, figures, rule = Path(config.output), _Figures(), measured.rule
    answers = _good_answers(figures, measured)
    before, sft, after, by_preferences, by_all = answers.metrics
    agreement = ReportSection(
        title="Does the reward model know good from bad answers?",
        text="Each held-out record has a preferred answer. How often does the reward model prefer the same one?",
        metrics=_agreement(figures, measured),
    )
    sense = (_sense(figures, measured),) if measured.faults_in_data else ()
    if sense:
        headline = about_likeness(before, after, by_all, *agreement.metrics, *sense[0].metrics)
    else:
        headline = (
            about_tone(sft, after, by_preferences) if config.about_tone else about_right_answers(before, after, by_all)
        )
    replace_file(output / "measurements.json", json.dumps(figures.values, indent=1, ensure_ascii=False).encode())
    return Quickstart(
        headline=headline.sentence,
        detail=headline.detail,
        checked=True,
        phrases=rule.phrases,
        sections=(answers, *sense, agreement),
        generations=_generations(measured),
        example=EXAMPLE if measured.better("base").any() else "",
        stages=tuple(_stage(output, stage) for stage in plan.STAGES),
        next=_next(config),
        meta=Meta(
            model="SmolLM2-135M-Instruct" if config.model == BUNDLED else config.model,
            data=t("{data}, {n} prompts held out", ", ".join(config.data.path), len(measured.held.answered)),
            seconds=round(seconds, 1),
            peak_memory=peak_memory(),
            versions=versions(),
        ),
    )


def _next(config: QuickstartConfig) -> tuple[str, ...]:
    """Commands to go on with: after the bundled data with one's own, and after one's own with people's judgement."""
    output, trained = config.output, f"{config.output}/dpo/final"
    if config.about_tone:
        model = "" if config.model == BUNDLED else f" {shlex.quote(f'model={config.model}')}"
        own = t("preftune quickstart data=YOUR_PAIRS.xlsx{model} output=runs/mine", model)
    else:
        own = shlex.join(("preftune", "compare", config.model, trained, "--prompts", f"{output}/data/held-out.jsonl"))
    return (
        shlex.join(("preftune", "chat", trained)),
        own,
        t("preftune train dpo model=YOUR_MODEL data=YOUR_PAIRS.jsonl eval_fraction=0.1 output=runs/dpo"),
    )


def _good_answers(figures: _Figures, measured: Measured) -> ReportSection:
    """Share of good answers of each model, then what changed by the preferences alone and by all stages."""
    good, places, rule = measured.scores, measured.places, measured.rule

    def share(name: str, title: str) -> Metric:
        cut = sum(not answer.finished for answer in measured.written[name])
        explain = (
            t("{n} answers were not finished after {tokens} tokens", cut, measured.held.longest_answer) if cut else ""
        )
        return figures.share(f"share_{name}", t(rule.share, t(title)), good[name], places, explain)

    def change(key: str, name: str, first: str) -> Metric:
        explain = t("share {after} minus share {before}, on the same questions", t(TITLES["dpo"]), t(TITLES[first]))
        estimate = paired_difference_ci(good["dpo"], good[first])
        return figures.add(key, name, estimate, good["dpo"] - good[first], places, explain, "proportion")

    changes = (
        change("by_preferences", "Change by preferences alone", "sft"),
        change("by_all", "Change by all stages", "base"),
    )
    return ReportSection(
        title=rule.title, text=rule.text, chance=None, metrics=(*starmap(share, TITLES.items()), *changes)
    )


def _sense(figures: _Figures, measured: Measured) -> ReportSection:
    """How many answers have no fault, of the last model and in the data."""
    sound = lambda faults: np.array([not fault for fault in faults], dtype=float)
    share = lambda key, name, faults: figures.share(key, name, sound(faults), measured.places, "without a fault")
    return ReportSection(
        title="Do the answers make sense?",
        text="An answer has a fault if it does not end, repeats itself or another answer, or fits the next question as well as its own. "
        "Good answers can be short and general, so some in the data have such a fault, too. A larger model and more rows give fewer.",
        chance=None,
        metrics=(
            share("sound", "New answers", measured.faults),
            share("sound_in_data", "Preferred answers in the data", measured.faults_in_data),
        ),
    )


def _agreement(figures: _Figures, measured: Measured) -> tuple[Metric, ...]:
    """How often the reward model prefers the preferred response of a held-out pair."""
    held = measured.held
    pairs = pairs_of(held.tokenized)
    places = pairs.of([example.where for example in held.examples]).tolist()

    def figure(key: str, name: str, values: Values, explain: str) -> Metric:
        margins = pairs.gaps(values)
        return figures.add(
            key, name, accuracy_ci(margins, pairs.of(held.prompts)), margins, places, explain, "accuracy"
        )

    return (
        figure("reward_accuracy", "Reward model", measured.rewards, "the preferred answer gets the higher score"),
        figure(
            "length_accuracy",
            "Baseline: always the longer answer",
            lengths_of(held.tokenized),
            "a model should do better than this",
        ),
    )


def _generations(measured: Measured) -> tuple[Generation, ...]:
    """All held-out prompts with every model's answer. The first one opens the report; `EXAMPLE` says how it is chosen."""
    by_all, by_preferences, preferred = (
        measured.better("base"),
        measured.better("sft"),
        measured.held.preferred_answers(),
    )
    better = next(
        (chosen for chosen in map(np.flatnonzero, (by_all & by_preferences, by_all)) if chosen.size), np.arange(1)
    )
    first = max(better.tolist(), key=lambda i: _closeness(measured.written["dpo"][i], preferred[i]))
    return tuple(_generation(measured, i) for i in (first, *(i for i in range(len(by_all)) if i != first)))


def _closeness(answer: Generated, preferred: Generated) -> float:
    """How many of its tokens an answer shares, in their order, with the preferred response in the data: 1 is all, 0 none."""
    return SequenceMatcher(None, answer.ids, preferred.ids, autojunk=False).ratio()


def _generation(measured: Measured, number: int) -> Generation:
    """One prompt with the answers of all models."""
    prompt = measured.held.examples[measured.held.answered[number]].prompt
    answers = {name: own[number] for name, own in measured.written.items()}
    before, sft, after = (answers[name].text + ("" if answers[name].finished else " …") for name in TITLES)
    scored = {
        when: float(measured.scores[name][number])
        for when, name in zip(("before", "sft", "after"), TITLES, strict=True)
    }
    return Generation(
        prompt=prompt
        if isinstance(prompt, str)
        else tuple(ReportTurn(role=turn.role, content=turn.content) for turn in prompt),
        before=before,
        sft=sft,
        after=after,
        scores=Scores(**scored),
        marks=tuple(measured.marks[name][number] for name in TITLES),
        fault=measured.faults[number] if measured.faults_in_data else "",
    )


def _stage(output: Path, stage: plan.TrainingStage) -> ReportStage:
    rows = read_metrics(output / stage.method / "metrics.jsonl")
    run = json.loads((output / stage.method / RUN_FILE).read_text())
    steps = sum(row["kind"] == "train" for row in rows)
    return ReportStage(
        name=stage.title,
        run=stage.method,
        what=t(stage.what) + t(" {n} steps with {prompts} prompts each.", steps, run["config"]["prompts_per_step"]),
        why=stage.why,
        seconds=round(sum(row["seconds"] for row in rows), 1),
        peak_memory=max(row["peak_memory"] for row in rows),
    )


NO_CHANGE = t("No clear change: ")


@dataclass(frozen=True)
class Headline:
    """One sentence for everybody, and what it rests on."""

    sentence: str
    detail: str


def about_right_answers(before: Metric, after: Metric, gain: Metric) -> Headline:
    """What the shares of right answers to the same questions say; `gain` is their difference."""
    shares = t("it answers {after:.0%} of new questions right, before {before:.0%}.", after.value, before.value)
    return Headline(claim + shares if (claim := _claim(gain)) else t("{sentence:A}", shares), _compared(gain))


def about_tone(before: Metric, after: Metric, gain: Metric) -> Headline:
    """What the shares of friendly answers say, after SFT and after the preferences; `gain` is their difference."""
    shares = t("{after:.0%} of its answers are friendly, before {before:.0%}.", after.value, before.value)
    change = (
        ""
        if gain.value is None
        else t(" The preferences changed the share by {n} percentage points.", _points(gain.value))
    )
    measured = t(
        "A small model answered the same {n} new questions before and after it learned from preferences.", gain.n
    )
    return Headline(
        (_claim(gain) or t("It learned the tone from preferences: ")) + shares, measured + change + _interval(gain)
    )


def about_likeness(
    before: Metric, after: Metric, gain: Metric, judge: Metric, longer: Metric, sound: Metric, sound_in_data: Metric
) -> Headline:
    """What the shares of answers like the preferred ones say, and whether the new answers make as much sense as those in the data.

    `judge` is how often the judge finds the preferred answer in the data: where it cannot, there was nothing to learn.
    `longer` is how often that is the longer one: a judge that is no better than this may only look at length.
    """
    if (judge.low or 0) <= 0.5:
        unclear = "The data do not show clearly which answers are better: a reward model finds the preferred one in {share:.0%} of new pairs."
        advice = t("Guessing finds 50%. Check which column was taken for the better answers. More rows help, too.")
        return Headline(t(unclear, judge.value), advice)
    like, claim = t("{share:.0%} of its answers are like the preferred ones", after.value), _claim(gain)
    if claim is NO_CHANGE and (after.low or 0) > 0.5:
        shares = like + t(", and {share:.0%} were so before", before.value)
    else:
        shares = claim + like + t(", before {share:.0%}", before.value)
    count = sound.n or 0
    faulty = count - round((sound.value or 0) * count)
    wrong = t("{n} of {all} make little sense", faulty, count)
    why = t(
        " Answers make little sense if they do not end, repeat others or fit any question. A larger model and more rows help."
    )
    mostly, clearly_more = 2 * faulty > count, (sound.high or 0) < (sound_in_data.low or 0)
    if mostly and clearly_more:
        return Headline(t("Most of its answers are no use: {wrong}.", wrong), _compared(gain) + why)
    if max(longer.value or 0, 1 - (longer.value or 0)) >= (judge.low or 0):
        return Headline(t("{like}, but this may be about length alone.", like), _compared(gain))
    if mostly or (sound.high or 0) < (sound_in_data.value or 0):
        return Headline(
            t("{shares}, but {wrong}{rest}.", shares, wrong, t(", as in the data") if mostly else ""),
            _compared(gain) + why,
        )
    return Headline(shares + t("."), _compared(gain))


def _claim(gain: Metric) -> str:
    """What comes before the shares: nothing where they clearly rose."""
    return "" if (gain.low or 0) > 0 else t("It got worse: ") if gain.high is not None and gain.high < 0 else NO_CHANGE


def _compared(gain: Metric) -> str:
    change = "" if gain.value is None else t(" The change is {n} percentage points.", _points(gain.value))
    return (
        t("It got the same {n} questions before and after training. None was in the training data.", gain.n)
        + change
        + _interval(gain)
    )


def _interval(gain: Metric) -> str:
    known = gain.low is not None and gain.high is not None
    return t(" The 95% interval is {low} to {high}.", _points(gain.low or 0), _points(gain.high or 0)) if known else ""


def _points(share: float) -> str:
    return f"{100 * share:+.0f}".replace("-", "−")
