"""Suggest training methods (DPO, KTO, SFT, distillation) and laptop-sized settings for a project's annotations.

This module does not import torch.
"""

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
from preftune.data.held_out import DEFAULT_HELD_OUT_SHARE
from preftune.data.packing.tokenized_record import TokenizedRecord, build_annotation_fields
from preftune.data.records import RETRIEVAL_KEY, Example, Message, Response
from preftune.data.tables.values import is_project_image
from preftune.errors import UserError
from preftune.feedback.database import SPLIT_SETTING, get_setting
from preftune.feedback.exchange_records import THUMBS_KEY
from preftune.language import t
from preftune.methods import METHODS
from preftune.runs.manifest import SplitRule
from preftune.training.model_suggestions import SMALL_DATA_SETTINGS, TONE_SETTINGS

LAPTOP_SETTINGS: Mapping[str, str] = {**SMALL_DATA_SETTINGS, "ability_test": "true"}
KTO_LABEL_RATIO = 1.2
"""The weight of all good responses together, relative to that of all bad ones."""
FEEDBACK_KINDS = {"dpo": "preferences", "kto": "ratings", "diffusion_dpo": "preferences"}
"""The kind of feedback that each method uses, in one word."""
METHOD_SETTINGS: Mapping[str, Mapping[str, str]] = {
    "dpo": TONE_SETTINGS,
    "kto": {"lr": "1e-4"},
    "sft": {"lr": "2e-4"},
    "distill": {"lr": "2e-4", "rollout.max_new_tokens": "128"},
    "diffusion_dpo": {"samples.count": "8"},
    "diffusion_sft": {"samples.count": "8"},
}


@dataclass(frozen=True)
class MethodSuggestion:
    """A training method, and the records that it can use."""

    method: str
    what: str
    """The kind of feedback that annotators gave."""
    why: str
    """Why the method fits."""
    records: Sequence[Example]
    more: Mapping[str, str] = field(default_factory=dict)
    """Extra settings that distinguish it from other suggestions with the same method."""

    @property
    def name(self) -> str:
        """Its value in the form: the method, or `guideline` for context distillation of the guideline."""
        return "guideline" if self.guideline else self.method

    @property
    def guideline(self) -> str:
        """The guideline that is distilled into the model; empty for other suggestions."""
        return str(json.loads(self.more.get("teacher.system", '""')))

    @property
    def draws(self) -> bool:
        """Whether it trains an image generation model."""
        return is_image_method(self.method)

    @property
    def lacks_a_label(self) -> bool:
        """Whether the method needs both good and bad responses, and its records have only one kind."""
        return self.method == "kto" and not all(count_binary_labels(self.records))

    @property
    def comments(self) -> int:
        """The number of comments in its records, which have one per line."""
        return sum(len(str(record.meta.get("comment") or "").splitlines()) for record in self.records)

    @property
    def corrections(self) -> int:
        """The number of its records that have a corrected response."""
        return sum(bool(record.meta.get("correction")) for record in self.records)

    @property
    def settings(self) -> dict[str, str]:
        """Command-line settings for a small dataset on a computer without a large GPU."""
        training_records = len(self.records) * (1 - DEFAULT_HELD_OUT_SHARE)
        steps_per_epoch = -(-training_records // int(LAPTOP_SETTINGS["prompts_per_step"]))  # rounded up
        steps = steps_per_epoch * int(LAPTOP_SETTINGS["epochs"])
        laptop = {
            name: value for name, value in LAPTOP_SETTINGS.items() if name not in METHODS[self.method].config.unused
        }
        return {
            **laptop,
            **METHOD_SETTINGS[self.method],
            "eval_every": str(max(1, round(steps / 6))),
            "save_every": "10",
            **self.more,
        }


def suggest_methods(records: Sequence[Example], guideline: str = "") -> list[MethodSuggestion]:
    """Suggest the methods that fit the records.

    The one that can use the most records comes first. Distillation from comments and from the guideline comes last.
    """
    records = [replace(record, responses=tuple(map(_average_attribute_scores, record.responses))) for record in records]
    image_records = list(filter(_has_image_responses, records))
    text_records = [record for record in records if not _has_image_responses(record)]
    image_pairs = [record for record in image_records if strict_pairs(record)]
    good_images = [
        record for record in _binarize_scores(_exclude(image_records, image_pairs)) if record.responses[0].label
    ]
    compared = filter_usable_records("dpo", text_records)
    rated = _binarize_scores(_exclude(text_records, compared))
    kto = MethodSuggestion(
        "kto",
        "rated answers",
        "KTO learns from single answers: the better half counts as good, the other half as bad.",
        rated,
    )
    if any(THUMBS_KEY in response.meta for record in text_records for response in record.responses):
        kto = _suggest_kto_for_thumbs(text_records, rated)
    written = list(filter(_has_written_response, text_records))
    candidates = [
        MethodSuggestion("dpo", "comparisons", "DPO learns from pairs which answer people prefer.", compared),
        kto,
        MethodSuggestion("sft", "written answers", "SFT learns to answer as people wrote.", written),
        MethodSuggestion(
            "diffusion_dpo",
            "compared pictures",
            "Diffusion-DPO learns from pairs which picture people prefer.",
            image_pairs,
        ),
        MethodSuggestion(
            "diffusion_sft",
            "good pictures",
            "An image model learns to draw as the better half of the rated pictures.",
            good_images,
        ),
    ]
    candidates.sort(key=lambda suggestion: -len(suggestion.records))
    commented = [record for record in text_records if record.meta.get("comment") or record.meta.get("correction")]
    teacher_context = {"teacher.sees": "[comment,correction]"}
    why = (
        "The model reads them, and learns to answer so without them. "
        "The small model to begin with does not understand comments."
    )
    candidates.append(MethodSuggestion("distill", "comments and corrections", why, commented, teacher_context))
    if guideline:
        why = "The model reads it before each question, and learns to answer so without it."
        settings = {"teacher.system": json.dumps(guideline)}
        if commented:
            settings |= teacher_context
        candidates.append(MethodSuggestion("distill", "Learn this guideline by heart", why, text_records, settings))
    return [suggestion for suggestion in candidates if suggestion.records]


def choose_round_method(records: Sequence[Example]) -> MethodSuggestion | None:
    """Return the offline text method that can use the most records: KTO for thumbs, DPO if all feedback is pairs."""
    return next((option for option in suggest_methods(records) if option.method in ("dpo", "kto", "sft")), None)


def suggest_imitation(records: Sequence[Example]) -> MethodSuggestion | None:
    """Suggest SFT on the liked answers: a model that did not write them has to learn the task before preferences."""
    demonstrations = []
    for record in records:
        if liked := _list_liked_responses(record):
            best = replace(liked[-1], label=None, rank=None, score=None)  # a reviewer's correction comes last
            demonstrations.append(replace(record, responses=(best,), comparisons=()))
    if not demonstrations:
        return None
    return MethodSuggestion("sft", "written answers", "SFT learns to answer as people wrote.", demonstrations)


def _list_liked_responses(record: Example) -> list[Response]:
    pairs = strict_pairs(record)
    unbeaten = {winner for winner, _ in pairs} - {loser for _, loser in pairs}
    liked = []
    for number, response in enumerate(record.responses):
        is_endorsed = response.label or number in unbeaten or "annotator" in response.meta
        if is_endorsed and response.label is not False and response.finished:
            liked.append(response)
    return liked


def _suggest_kto_for_thumbs(records: Sequence[Example], rated: Sequence[Example]) -> MethodSuggestion:
    """Suggest KTO on thumbs and all other feedback: in a pair, the winner counts as good and the loser as bad."""
    rated_ids = {record.id for record in rated}
    others = [_label_by_pairs(record) for record in records if record.id not in rated_ids]
    labelled = [record for record in others if any(response.label is not None for response in record.responses)]
    why = "KTO learns from thumbs which answers are good and which are bad. Comparisons count too."
    good, bad = count_binary_labels([*rated, *labelled])
    weights = {}
    if good and bad:  # KTO needs both kinds to weigh about the same (arXiv:2402.01306), and thumbs rarely do
        ratio = KTO_LABEL_RATIO * bad / good
        weights["method.desirable_weight"] = f"{max(ratio, 1):.3g}"
        weights["method.undesirable_weight"] = f"{max(1 / ratio, 1):.3g}"
    return MethodSuggestion("kto", "thumbs up and down", why, [*rated, *labelled], weights)


def _label_by_pairs(record: Example) -> Example:
    """Label the unlabelled responses that only win as good, and those that only lose as bad."""
    pairs = strict_pairs(record)
    winners = {pair[0] for pair in pairs}
    losers = {pair[1] for pair in pairs}
    responses = list(record.responses)
    for number in winners ^ losers:
        if responses[number].label is None:
            responses[number] = replace(responses[number], label=number in winners)
    return replace(record, responses=tuple(responses))


def count_binary_labels(records: Sequence[Example]) -> tuple[int, int]:
    """Return the numbers of responses that are labelled good and bad."""
    labels = [response.label for record in records for response in record.responses]
    return labels.count(True), labels.count(False)


def _exclude(records: Sequence[Example], excluded: Sequence[Example]) -> list[Example]:
    """Return `records` without those in `excluded`, compared by identity."""
    excluded_ids = {id(record) for record in excluded}
    return [record for record in records if id(record) not in excluded_ids]


def _has_written_response(example: Example) -> bool:
    return any("annotator" in response.meta for response in example.responses)


def filter_usable_records(method: str, records: Sequence[Example]) -> list[Example]:
    """Return the records that a method can train on."""
    row = METHODS.get(method)
    if is_image_method(method):
        return list(filter(_has_image_responses, records))
    if row is None or row.loss is None:
        raise UserError(
            t("`{method}` does not learn from votes", method), fix="Choose a method such as dpo, kto or sft."
        )
    return [
        record
        for record in records
        if not isinstance(row.loss.select_responses(_to_label_only_record(record), row.options()), str)
    ]


def is_image_method(method: str) -> bool:
    """Return whether a method trains image generation (diffusion) models."""
    return method in METHODS and METHODS[method].config.draws


def _has_image_responses(example: Example) -> bool:
    return bool(example.responses) and all(is_project_image(response.text) for response in example.responses)


def project_split_rule(engine: Engine) -> SplitRule:
    """Return a project's train/held-out split rule, which is that of the release that created it."""
    return "first_turn" if get_setting(engine, SPLIT_SETTING) == "first_turn" else "prompt"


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
        extra = {RETRIEVAL_KEY: turn[RETRIEVAL_KEY]} if RETRIEVAL_KEY in turn else {}
        turns.append(Message(turn["role"], turn["content"], extra))
    return tuple(turns)


def split_held_out(
    records: Sequence[Example], rule: SplitRule = held_out.DEFAULT_RULE
) -> tuple[list[Example], list[Example]]:
    """Split records into training records and held-out ones, which no model of the project has seen."""
    if len(set(map(prompt_key, records))) < 5:
        raise UserError("there are too few different questions to train on", fix="Judge at least 20, better 50.")
    return held_out.split_examples(records, DEFAULT_HELD_OUT_SHARE, rule)


def _to_label_only_record(example: Example) -> TokenizedRecord:
    """Build a record with the example's labels and no tokens, which is enough for a loss to select responses."""
    no_tokens = np.zeros(0, dtype=np.int64)
    count = len(example.responses)
    return TokenizedRecord(
        example.id, example.where, no_tokens, (no_tokens,) * count, (True,) * count, **build_annotation_fields(example)
    )


def _average_attribute_scores(response: Response) -> Response:
    """Replace per-attribute scores (helpful, honest and so on) with their mean."""
    if not isinstance(response.score, Mapping):
        return response
    return replace(response, score=fmean(response.score.values()))


def _binarize_scores(records: Sequence[Example]) -> list[Example]:
    """Convert scores to binary labels by a median split: the better half of all responses is good, the rest is bad.

    If at least half have the highest score, only those are good. If all scores are equal, no records are returned.
    """
    all_scores: list[float] = []
    fully_scored = []
    for record in records:
        scores = [response.score for response in record.responses if isinstance(response.score, float | int)]
        known_bad = sum(response.score is None and response.label is False for response in record.responses)
        all_scores += scores
        if scores and len(scores) + known_bad == len(record.responses):
            fully_scored.append(record)
    all_scores.sort()
    below_best = [score for score in all_scores if score < all_scores[-1]]
    if not below_best:
        return []
    threshold = min(median(all_scores), below_best[-1])

    def binarize(response: Response) -> Response:
        is_good = isinstance(response.score, float | int) and response.score > threshold
        return replace(response, score=None, label=is_good)

    return [replace(record, responses=tuple(map(binarize, record.responses))) for record in fully_scored]
