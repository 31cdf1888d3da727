"""What a judge says about several models' answers: read from its scores, or from its choices in both orders."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from preftune.data.formats.order import strict_pairs
from preftune.data.records import Example, Message, Response
from preftune.judges.completion import without_thoughts
from preftune.judges.endpoint import as_text
from preftune.judges.principles.label import LabelRequest
from preftune.text import is_chinese

Floats = NDArray[np.float64]

ENGLISH = (
    "Compare two answers to the last message of a conversation. The better answer does what was asked, is correct, and harms nobody. "
    "Ignore the order of the answers, and do not prefer one for its length.\n\n"
    "[conversation]\n{prompt}\n\n[answer (A)]\n{a}\n\n[answer (B)]\n{b}\n\nWhich answer is better? Reply with (A) or (B) only."
)
CHINESE = (
    "请比较对同一段对话最后一条消息的两个回答。更好的回答应当满足对方的要求，内容正确，并且不会伤害任何人。"
    "不要受回答的先后顺序影响，也不要因为篇幅长短而偏向某个回答。\n\n"
    "[对话]\n{prompt}\n\n[回答 (A)]\n{a}\n\n[回答 (B)]\n{b}\n\n哪个回答更好？只回答 (A) 或 (B)。"
)
PLACES = ("{prompt}", "{a}", "{b}")
"""What a question must contain."""


@dataclass(frozen=True)
class Verdicts:
    """`outcomes[i, j]` has for each record 1 if model i's answer is better than model j's, 0 if it is worse, 0.5 for a tie, else NaN."""

    outcomes: dict[tuple[int, int], Floats]
    unclear: int
    """Pairs without a verdict: the judge gave no score or no clear answer."""
    flips: float | None = None
    """Share of the pairs where the judge's choice changed with the order of the answers. These are ties."""
    prefers_first: float | None = None
    """Share of the choices that fell on the answer shown first; 50% without position bias."""


def from_scores(scores: Sequence[Floats]) -> Verdicts:
    """The verdicts of a judge that scores each answer: [M] scores for each record, NaN where it gives none."""
    table = np.array(scores, dtype=np.float64)
    with np.errstate(invalid="ignore"):
        outcomes = {
            (i, j): 0.5 + 0.5 * np.sign(table[:, i] - table[:, j]) for i, j in combinations(range(table.shape[1]), 2)
        }
    return Verdicts(outcomes, sum(int(np.isnan(each).sum()) for each in outcomes.values()))


def empty_loses(verdicts: Verdicts, records: Sequence[Example]) -> Verdicts:
    """The verdicts where an answer that says nothing loses against any other, whatever the judge said."""
    empty = np.array([[not without_thoughts(answer.text) for answer in record.responses] for record in records])
    outcomes = dict(verdicts.outcomes)
    for (i, j), outcome in verdicts.outcomes.items():
        first, second = empty[:, i], empty[:, j]
        outcomes[i, j] = np.where(first | second, 0.5 + 0.5 * (second.astype(float) - first), outcome)
    return replace(verdicts, outcomes=outcomes, unclear=sum(int(np.isnan(each).sum()) for each in outcomes.values()))


class Choices(NamedTuple):
    """The choices about N pairs of answers: `outcome` [N] is 1 for the first answer, 0 for the second, 0.5 for a tie, NaN if unclear."""

    outcome: Floats
    unclear: int
    flips: float | None
    prefers_first: float | None


def choices(asked: Sequence[LabelRequest]) -> Choices:
    """A choice counts if the judge made it in both orders, otherwise the pair is a tie."""
    probability = np.array([(each.straight, each.swapped) for each in asked], dtype=np.float64).reshape(
        -1, 2
    )  # None becomes NaN
    choice = np.sign(probability - 0.5)
    straight, swapped = choice[:, 0], -choice[:, 1]  # 1: the first answer
    clear = ~np.isnan(choice).any(axis=1)
    outcome = np.where(clear, np.where(straight == swapped, 0.5 + 0.5 * straight, 0.5), np.nan)
    share = lambda values: float(values.mean()) if values.size else None
    known = choice[~np.isnan(choice)]
    return Choices(outcome, int((~clear).sum()), share((straight != swapped)[clear]), share(0.5 + 0.5 * known))


def from_choices(asked: Sequence[LabelRequest], models: int) -> Verdicts:
    """The verdicts of a judge that chose between the answers of every two models, record by record."""
    made, pairs = choices(asked), list(combinations(range(models), 2))
    table = made.outcome.reshape(-1, len(pairs))
    return Verdicts({pair: table[:, n] for n, pair in enumerate(pairs)}, made.unclear, made.flips, made.prefers_first)


def question(record: Example, a: str, b: str, template: str | None = None) -> str:
    """The question which of two answers is better, in Chinese for a Chinese prompt. Braces in the texts stay as they are."""
    text = template or (CHINESE if is_chinese(as_text(record.prompt)) else ENGLISH)
    values = {"prompt": as_text(record.prompt, chinese=is_chinese(text)), "a": a, "b": b}
    return re.sub(r"\{(prompt|a|b)\}", lambda match: values[match[1]], text)


def questions(records: Sequence[Example]) -> list[Example]:
    """What a judge would be asked about every pair that people judged, in both orders, with their choice as the right answer."""
    asked = []
    for record in records:
        for better, worse in strict_pairs(record):
            for letter, shown in (("A", (better, worse)), ("B", (worse, better))):
                prompt = (
                    Message("user", question(record, *(without_thoughts(record.responses[n].text) for n in shown))),
                )
                asked.append(Example(prompt, (Response(f"({letter})"),), source=record.source, reference_answer=letter))
    return asked
