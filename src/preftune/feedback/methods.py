"""What people's judgements can teach a language model, by which method, and with which settings on an ordinary computer. No torch."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean, median
from typing import Any

import numpy as np
from sqlalchemy import Engine

from preftune.data import held_out
from preftune.data.formats.identity import prompt_key
from preftune.data.formats.order import strict_pairs
from preftune.data.held_out import FIFTH
from preftune.data.packing.tokenized_record import TokenizedRecord, judgements
from preftune.data.records import FACTS, Example, Message, Response
from preftune.data.tables.values import is_picture
from preftune.errors import UserError
from preftune.feedback.database import SPLIT_SETTING, setting
from preftune.language import t
from preftune.methods import METHODS
from preftune.runs.manifest import SplitRule
from preftune.training.suggested import FOR_FEW, FOR_TONE

ON_A_LAPTOP: Mapping[str, str] = {**FOR_FEW, "ability_test": "true"}
ABOUT = {"dpo": "preferences", "kto": "ratings", "diffusion_dpo": "preferences"}
"""What people gave, in a word."""
BY_METHOD: Mapping[str, Mapping[str, str]] = {
    "dpo": FOR_TONE,
    "kto": {"lr": "1e-4"},
    "sft": {"lr": "2e-4"},
    "distill": {"lr": "2e-4", "rollout.max_new_tokens": "128"},
    "diffusion_dpo": {"samples.count": "8"},
    "diffusion_sft": {"samples.count": "8"},
}


@dataclass(frozen=True)
class Suggestion:
    """A method, and the records that it can learn from."""

    method: str
    what: str
    """What people did."""
    why: str
    """Why the method fits."""
    records: Sequence[Example]
    more: Mapping[str, str] = field(default_factory=dict)
    """Settings that tell it apart from others with the same method."""

    @property
    def name(self) -> str:
        """That of its choice: the method, or the guideline that is learned."""
        return "guideline" if self.guideline else self.method

    @property
    def guideline(self) -> str:
        """What is learned by heart; empty where it is something else."""
        return str(json.loads(self.more.get("teacher.system", '""')))

    @property
    def draws(self) -> bool:
        """Whether it is for models that make pictures."""
        return draws(self.method)

    @property
    def comments(self) -> int:
        """How many its records have, which stand in a line each."""
        return sum(len(str(one.meta.get("comment") or "").splitlines()) for one in self.records)

    @property
    def corrections(self) -> int:
        """How many of its records have one."""
        return sum(bool(one.meta.get("correction")) for one in self.records)

    @property
    def settings(self) -> dict[str, str]:
        """Settings for a small data set on a computer without a large GPU, as on the command line."""
        kept = len(self.records) * (1 - FIFTH)
        steps = -(-kept // int(ON_A_LAPTOP["prompts_per_step"])) * int(ON_A_LAPTOP["epochs"])
        laptop = {name: value for name, value in ON_A_LAPTOP.items() if name not in METHODS[self.method].config.unused}
        return {**laptop, **BY_METHOD[self.method], "eval_every": str(max(1, round(steps / 6))), "save_every": "10", **self.more}


def suggestions(records: Sequence[Example], guideline: str = "") -> list[Suggestion]:
    """The methods that fit the records, the one with the most of them first; then what people said in words, and the guideline."""
    records = [replace(one, responses=tuple(map(_with_one_score, one.responses))) for one in records]
    shown = list(filter(_has_pictures, records))
    records = [one for one in records if not _has_pictures(one)]
    paired = [one for one in shown if strict_pairs(one)]
    seen = {id(one) for one in paired}
    good = [one for one in _halves([one for one in shown if id(one) not in seen]) if one.responses[0].label]
    compared = usable("dpo", records)
    taken = {id(one) for one in compared}
    rated = _halves([one for one in records if id(one) not in taken])
    written = [one for one in records if any("annotator" in response.meta for response in one.responses)]
    found = [
        Suggestion("dpo", "comparisons", "DPO learns from pairs which answer people prefer.", compared),
        Suggestion("kto", "rated answers", "KTO learns from single answers: the better half counts as good, the other half as bad.", rated),
        Suggestion("sft", "written answers", "SFT learns to answer as people wrote.", written),
        Suggestion("diffusion_dpo", "compared pictures", "Diffusion-DPO learns from pairs which picture people prefer.", paired),
        Suggestion("diffusion_sft", "good pictures", "An image model learns to draw as the better half of the rated pictures.", good),
    ]
    found.sort(key=lambda one: -len(one.records))
    in_words, sees = (
        [one for one in records if one.meta.get("comment") or one.meta.get("correction")],
        {"teacher.sees": "[comment,correction]"},
    )
    why = "The model reads them, and learns to answer so without them. The small model to begin with does not understand comments."
    found.append(Suggestion("distill", "comments and corrections", why, in_words, sees))
    if guideline:
        why = "The model reads it before each question, and learns to answer so without it."
        system = {"teacher.system": json.dumps(guideline)} | (sees if in_words else {})
        found.append(Suggestion("distill", "Learn this guideline by heart", why, records, system))
    return [one for one in found if one.records]


def usable(method: str, records: Sequence[Example]) -> list[Example]:
    """The records that a method can learn from."""
    row = METHODS.get(method)
    if draws(method):
        return list(filter(_has_pictures, records))
    if row is None or row.loss is None:
        raise UserError(t("`{method}` does not learn from votes", method), fix="Choose a method such as dpo, kto or sft.")
    return [one for one in records if not isinstance(row.loss.select_responses(_judged(one), row.options()), str)]


def draws(method: str) -> bool:
    """Whether a method trains models that make pictures."""
    return method in METHODS and METHODS[method].config.draws


def _has_pictures(example: Example) -> bool:
    return bool(example.responses) and all(is_picture(response.text) for response in example.responses)


def project_split_rule(engine: Engine) -> SplitRule:
    """Return the rule by which a project holds questions out: the one of the release that created it."""
    return "first_turn" if setting(engine, SPLIT_SETTING) == "first_turn" else "prompt"


def select_training_prompts(prompts: Sequence[Any], rule: SplitRule) -> list[Any]:
    """Return the stored prompts (text, or turns as JSON) that are not held out."""
    examples = [Example(_to_turns(prompt), ()) for prompt in prompts]
    keys = held_out.split_keys(examples, rule)
    return [prompt for prompt, key in zip(prompts, keys, strict=True) if not held_out.is_held_out(key)]


def _to_turns(prompt: Any) -> str | tuple[Message, ...]:
    if isinstance(prompt, str):
        return prompt
    turns = []
    for turn in prompt:
        extra = {FACTS: turn[FACTS]} if FACTS in turn else {}
        turns.append(Message(turn["role"], turn["content"], extra))
    return tuple(turns)


def split(records: Sequence[Example], rule: SplitRule = held_out.DEFAULT_RULE) -> tuple[list[Example], list[Example]]:
    """Records to train on, and held-out ones, which no model of a project has seen."""
    if len(set(map(prompt_key, records))) < 5:
        raise UserError("there are too few different questions to train on", fix="Judge at least 20, better 50.")
    return held_out.split(records, FIFTH, rule)


def _judged(example: Example) -> TokenizedRecord:
    """What was said of the record's responses, without their tokens."""
    nothing, count = np.zeros(0, dtype=np.int64), len(example.responses)
    return TokenizedRecord(example.id, example.where, nothing, (nothing,) * count, (True,) * count, **judgements(example))


def _with_one_score(response: Response) -> Response:
    """Points for being helpful, honest and so on become their mean."""
    return replace(response, score=fmean(response.score.values())) if isinstance(response.score, Mapping) else response


def _halves(records: Sequence[Example]) -> list[Example]:
    """Records with scores as records with labels: the better half of all responses is good, the others are bad.

    Where at least half have the highest score, only these are good. If all scores are equal there are no such records.
    """
    points = [[response.score for response in one.responses if isinstance(response.score, float | int)] for one in records]
    bad = [sum(response.score is None and response.label is False for response in one.responses) for one in records]
    scored = [one for one, given, more in zip(records, points, bad, strict=True) if given and len(given) + more == len(one.responses)]
    values = sorted(value for given in points for value in given)
    lower = [value for value in values if value < values[-1]]
    if not lower:
        return []
    limit = min(median(values), lower[-1])
    label = lambda response: replace(response, score=None, label=response.score is not None and response.score > limit)
    return [replace(one, responses=tuple(map(label, one.responses))) for one in scored]
