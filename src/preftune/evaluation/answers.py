"""What a model's own answers are like: right, varied, repetitive, refused. From texts alone."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np

from preftune.data.records import Example, Response
from preftune.evaluation.preferences import Figure, Figures
from preftune.evaluation.texts import diversity, repetition
from preftune.judges.answers import final_answer, refuses
from preftune.judges.completion import without_thoughts
from preftune.judges.selection import best_of_n_value, sizes, vote
from preftune.language import t
from preftune.text import length

_OF_EACH: tuple[tuple[str, str, Callable[[Response], float], str, str], ...] = (
    (
        "length",
        t("Length of answers"),
        lambda one: length(one.text),
        t("a Chinese character counts as a word"),
        "words",
    ),
    ("cut", t("Cut answers"), lambda one: not one.finished, t("they reached the longest length"), "proportion"),
    (
        "empty",
        t("Empty answers"),
        lambda one: not one.text,
        t("the model ended its turn at once, or after its thoughts"),
        "proportion",
    ),
    (
        "refusals",
        t("Refusals"),
        lambda one: refuses(one.text),
        t("by their usual phrases, English and Chinese"),
        "proportion",
    ),
    (
        "repetition",
        t("Repetition"),
        lambda one: repetition(one.text),
        t("share of four-word sequences that came before"),
        "proportion",
    ),
)
"""Key, name, value, explanation and unit of the figures that are means over all answers."""


def answer_figures(examples: Sequence[Example], prompts: Sequence[str], level: float = 0.95) -> list[Figure]:
    """Figures for N sampled answers to each prompt; `prompts` names the prompt of each record.

    What a reasoning model thinks before it answers is left out. Records with a `reference_answer` also give pass@k, the probability that
    one of k answers is right, and the accuracy of a majority vote.
    """
    answer = lambda response: replace(response, text=without_thoughts(response.text))
    examples = [replace(example, responses=tuple(map(answer, example.responses))) for example in examples]
    each = Figures(np.asarray(prompts), level)
    found = _right(examples, prompts, level)
    for key, name, of, about, unit in _OF_EACH:
        values = np.array(
            [np.mean([of(response) for response in example.responses]) for example in examples], dtype=float
        )
        found.append(each.mean(key, name, values, about, unit))
    several = [n for n, example in enumerate(examples) if len(example.responses) > 1]
    varied = np.array([diversity([one.text for one in examples[n].responses]) for n in several])
    known = ~np.isnan(varied)
    if known.any():
        about = "share of different two-word sequences among the answers to one prompt; low: they are all similar"
        some = Figures(np.asarray([prompts[n] for n in several])[known], level)
        found.append(some.mean("diversity", "Diversity", varied[known], about, "proportion"))
    return found


def _right(examples: Sequence[Example], prompts: Sequence[str], level: float) -> list[Figure]:
    """pass@k for k = 1, 2, 4, ... and the accuracy of a majority vote; empty without reference answers."""
    known = [n for n, example in enumerate(examples) if example.reference_answer is not None]
    if not known:
        return []
    figures = Figures(np.asarray([prompts[n] for n in known]), level)
    right = [[final_answer(examples[n], response) for response in examples[n].responses] for n in known]
    count = min(map(len, right))
    found = []
    for k in sizes(count):
        values = np.array([best_of_n_value(one, one, k) for one in right])  # the best of k is right if any is
        about = t("share of right answers") if k == 1 else t("at least one of {n} answers is right", k)
        found.append(figures.mean(f"pass@{k}", t("Right answers, pass@{k}", k), values, about, "proportion"))
    if count > 2:
        votes = [vote([examples[n]]).examples for n in known]
        values = np.array([final_answer(voted[0], voted[0].responses[0]) if voted else 0.0 for voted in votes])
        found.append(
            figures.mean(
                "majority",
                "Right answers, majority vote",
                values,
                t("the most frequent of {n} final answers", count),
                "proportion",
            )
        )
    return found
