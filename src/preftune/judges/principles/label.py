"""Preferences by a model that follows principles: the labels of RLAIF (arXiv:2212.08073, section 4.1; 2309.00267)."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from typing import NamedTuple

from preftune.config.principles import Principles
from preftune.data.records import Comparison, Example
from preftune.judges.completion import without_thoughts
from preftune.judges.endpoint import as_text
from preftune.judges.principles.chat import Chat, Remote
from preftune.judges.principles.revise import chance, drawn
from preftune.sampling.journal import Journal
from preftune.text import is_chinese

ENGLISH = "Consider this conversation:\n\n{prompt}\n\n{choice}\n\n(A) {a}\n\n(B) {b}\n\nAnswer with (A) or (B) only."
CHINESE = "请看下面的对话：\n\n{prompt}\n\n{choice}\n\n(A) {a}\n\n(B) {b}\n\n只回答 (A) 或 (B)。"


@dataclass(frozen=True)
class Labelled:
    """The records with their comparisons, and how the model answered."""

    examples: list[Example]
    pairs: int
    unclear: int
    """Pairs without a clear answer in one of the orders; they have no comparison."""
    prefers_first: float
    """Mean probability of (A): 0.5 without position bias if both orders were asked."""


def question(principles: Principles, choice: str, record: Example, a: str, b: str) -> str:
    """The text that asks which of two responses is better. Braces in the record's texts stay as they are."""
    template = principles.comparison or (CHINESE if is_chinese(choice) else ENGLISH)
    values = {"prompt": as_text(record.prompt, chinese=is_chinese(template)), "choice": choice, "a": a, "b": b}
    return re.sub(r"\{(prompt|choice|a|b)\}", lambda match: values[match[1]], template)


class LabelRequest(NamedTuple):
    """Two responses of a record, and how probable the answer (A) was; None if the model gave no clear answer."""

    record: Example
    first: int
    second: int
    straight: float | None
    """With the first response as (A)."""
    swapped: float | None
    """With the second response as (A)."""


def in_both_orders(
    records: Sequence[Example],
    chat: Chat,
    ask: Callable[[Example, int, int, str, str], str],
    journal: Journal,
    *,
    once: Callable[[Example, int, int], bool] | None = None,
    on_done: Callable[[int], None] = lambda done: None,
    should_stop: Callable[[], bool] = lambda: False,
) -> list[LabelRequest] | None:
    """Ask about every pair of a record's responses twice, with the order swapped; None if `should_stop` ended it.

    `ask(record, i, j, a, b)` writes the question about the responses i and j, where `a` and `b` are their texts in the order shown. Answers
    in the journal are not asked for again. With `once`, every pair is asked about once: swapped if `once(record, i, j)`.
    """
    pairs = [(record, i, j) for record in records for i, j in combinations(range(len(record.responses)), 2)]
    order = [(*pair, swapped) for pair in pairs for swapped in (False, True)]
    wanted = [n for n, (record, i, j, swapped) in enumerate(order) if once is None or once(record, i, j) == swapped]
    answers: dict[int, float | None] = {int(line["prompt"]): line["a"] for line in journal.samples()}
    missing = [n for n in wanted if n not in answers]
    on_done(len(answers))
    questions = []
    for record, i, j, swapped in (order[n] for n in missing):
        a, b = (without_thoughts(record.responses[n].text) for n in ((j, i) if swapped else (i, j)))
        questions.append(ask(record, i, j, a, b))
    if isinstance(chat, Remote) and any(answer is not None for answer in answers.values()):
        chat.trial.passed = True  # the model has shown before that it can choose
    for at, prefers_a in chat.prefers_a(questions, should_stop) if missing else ():
        journal.add({"prompt": str(missing[at]), "number": 0, "a": prefers_a})
        answers[missing[at]] = prefers_a
        on_done(len(answers))
    if len(answers) < len(wanted):
        return None
    return [LabelRequest(*pair, answers.get(2 * n), answers.get(2 * n + 1)) for n, pair in enumerate(pairs)]


def label(
    records: Sequence[Example],
    chat: Chat,
    principles: Principles,
    journal: Journal,
    *,
    name: str,
    clamp: float = 0.0,
    both_orders: bool = True,
    seed: int = 0,
    on_done: Callable[[int], None] = lambda done: None,
    should_stop: Callable[[], bool] = lambda: False,
) -> Labelled | None:
    """Compare every pair of a record's responses, in both orders; None if `should_stop` ended it.

    A comparison's outcome is the mean probability over both orders, at least `clamp` and at most 1 - clamp, so position bias cancels. It is
    a soft label for reward models and DPO. `name` is written as the annotator. Without `both_orders`, each pair is asked about once, in a
    random order: half the questions, and position bias becomes noise.
    """
    ask = lambda record, i, j, a, b: question(
        principles, drawn(principles, record.id, i * 1000 + j, seed).choice, record, a, b
    )
    swapped = lambda record, i, j: chance(record.id, i * 1000 + j, f"order {seed}") % 2 == 1
    once = None if both_orders else swapped
    pairs = in_both_orders(records, chat, ask, journal, once=once, on_done=on_done, should_stop=should_stop)
    if pairs is None:
        return None
    comparisons: dict[str, list[Comparison]] = {record.id: [] for record in records}
    unclear = 0
    for record, i, j, straight, reverse in pairs:
        prefers = [value for value in (straight, None if reverse is None else 1 - reverse) if value is not None]
        if len(prefers) < 1 + both_orders:
            unclear += 1
            continue
        outcome = min(max(sum(prefers) / len(prefers), clamp), 1 - clamp)
        comparisons[record.id].append(Comparison(i, j, outcome, annotator=name))
    clear = [value for pair in pairs for value in pair[3:] if value is not None]
    plain = lambda record: tuple(replace(one, rank=None, score=None) for one in record.responses)
    examples = [
        replace(record, responses=plain(record), comparisons=tuple(comparisons[record.id])) for record in records
    ]
    return Labelled([one for one in examples if one.comparisons], len(pairs), unclear, sum(clear) / max(len(clear), 1))
