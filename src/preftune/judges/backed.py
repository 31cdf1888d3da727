"""Whether the facts before a question say what a model answers, and what is said instead where they do not."""

from __future__ import annotations

import re
from collections.abc import Sequence

from preftune.data.facts import Facts, passages_in
from preftune.data.facts.search import shares
from preftune.data.formats.turns import as_turns
from preftune.data.records import Example, Message
from preftune.judges.answers import is_none
from preftune.judges.answers.words import added, asks_whether
from preftune.judges.completion import without_thoughts
from preftune.judges.invented import KnownTexts

AGREES = 0.5
"""An answer agrees with a text if this share of what it says is there, and no number, name or promise that is not."""
GREETING = 2
"""What has no more words and is no question is a greeting, or thanks."""
_NEAR = 0.5
"""A line is about the question if it has this share of what the best one has of it."""
_ANSWERS = 0.3
"""A line with this share of the question answers it, where the model does not."""
_SENTENCE = re.compile(r"(?<=\w\w[.!])\s+|(?<=[。！])")
"""Where a sentence ends. A question stays with the answer behind it."""


def support(example: Example, answer: str, told: str) -> float:
    """The share of what an answer adds to its question that a text says.

    0 if it states a number, a name or a promise of its own, says yes or no to what is not there, or speaks of something else.
    """
    answer = without_thoughts(answer)
    words, known = {*added(answer, example.question)}, {*added(told)}
    if not words or is_none(answer) or KnownTexts([told]).invented(example.question, answer):
        return 0.0
    repeated = {*added(answer)} - words
    if asks_whether(example.question) and not repeated <= known:
        return 0.0
    return len(words & known) / len(words) if _is_about(example, words, told) else 0.0


def _is_about(example: Example, words: set[str], told: str) -> bool:
    """Whether these words stand in lines about the question: each number, and most of them. An only amount stands where it fits best."""
    lines = [{*added(f"{heading} {line}")} for heading, line in _lines(told)]
    asked = {word for turn in as_turns(example.prompt) if turn.role == "user" for word in added(turn.content)}
    near = {word for line, _ in _lines_about(example, told) for word in added(line)}
    amounts = {word for word in words if re.fullmatch(r"[\d.]+[a-z]+", word)}
    if len(amounts) == 1 and not amounts <= near:
        return False
    fitting = [line for line in lines if asked & line]
    parts = (words, *({word} for word in words if word[0].isdigit()))
    most = lambda part, among: max(len(part & line) for line in among)
    return not fitting or all(most(part, fitting) == most(part, lines) for part in parts)


def backed(facts: Facts, turns: Sequence[Message], answer: str) -> str:
    """The answer to a conversation, if the facts in its first turn say so. Greetings need no facts.

    Else the line there that is about the question, and where there is none the team's own sentence.
    """
    example = Example(tuple(turns), ())
    words, question, told = added(example.question), example.question, told_to(example)
    asks = words and ("?" in question or "？" in question or len(words) > GREETING)
    if not asks or support(example, answer, told) >= AGREES:
        return answer
    (line, share), *_ = _lines_about(example, told) or [("", 0.0)]
    return line if share >= _ANSWERS else facts.not_known(question)


def repeats(example: Example, answer: str) -> bool:
    """Whether an answer is a line or a sentence of the facts before its question, or cells of a row. It may have been cut."""
    told, answer = told_to(example), answer.strip()
    begins = lambda part: re.search(rf"(?:^|[.!?。！？;]\s*){re.escape(part)}", told, re.MULTILINE) is not None
    return bool(answer) and "\n" not in answer and all(map(begins, answer.split("; ")))


def told_to(example: Example) -> str:
    """The facts that stand before a question."""
    return "\n\n".join(passages_in(as_turns(example.prompt)[0]))


def _lines_about(example: Example, told: str) -> list[tuple[str, float]]:
    """The lines of the facts that are about a question, the best one first, each with the share of the question that it has.

    The question before it says which line is better: "And how long does it take?".
    """
    lines = [(heading, sentence) for heading, line in _lines(told) for sentence in _SENTENCE.split(line) if sentence]
    texts = [f"{heading} {line}" for heading, line in lines]
    both = " ".join([turn.content for turn in as_turns(example.prompt) if turn.role == "user"][-2:])
    found = shares(example.question, texts)
    fits = [share * (last > 0) for share, last in zip(shares(both, texts), found, strict=True)]
    near = [at for at in sorted(range(len(fits)), key=lambda at: -fits[at]) if fits[at] >= _NEAR * max(fits)]
    return [(_cells_about(example.question, lines[at][1]), found[at]) for at in near]


def _lines(told: str) -> list[tuple[str, str]]:
    """Each line of the facts, behind the heading above it."""
    lines = list[tuple[str, str]]()
    for passage in filter(None, told.split("\n\n")):
        first, *rest = passage.splitlines()
        heading, rest = (first, rest) if rest and first.endswith(":") else ("", [first, *rest])
        lines += [(heading, line) for line in rest]
    return lines


def _cells_about(question: str, line: str) -> str:
    """Of a row of a table the cells that the question names, by their column or by what they say. The whole row if they add nothing."""
    asked, cells = {*added(question)}, [cell.partition(": ") for cell in line.split("; ")]
    named = [
        len(asked & words) / len(words) if value and (words := {*added(name)}) else 0.0 for name, _, value in cells
    ]
    chosen = [
        "".join(cell)
        for cell, share in zip(cells, named, strict=True)
        if share == max(named) >= AGREES or asked & {*added(cell[2])}
    ]
    return "; ".join(chosen) if len(cells) > 1 and max(named) >= AGREES and {*added(" ".join(chosen))} - asked else line
