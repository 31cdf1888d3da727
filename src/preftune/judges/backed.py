"""Groundedness check for RAG: whether the retrieved passages support an answer, and what to reply if they do not."""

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
"""An answer is grounded if the context has this share of its words, and all its numbers, names and promises."""
GREETING = 2
"""A message with at most this many content words and no question mark is a greeting or thanks."""
_NEAR = 0.5
"""A line is relevant if its coverage of the question is at least this share of the best line's."""
_ANSWERS = 0.3
"""A line that covers this share of the question replaces an ungrounded answer."""
_SENTENCE = re.compile(r"(?<=\w\w[.!])\s+|(?<=[。！])")
"""A sentence boundary. Question marks are none, so that a question stays with its answer."""


def support(example: Example, answer: str, told: str) -> float:
    """Return the share of the answer's new words (those not in the question) that the context `told` contains.

    Returns 0 if the answer has an unsupported number, name or promise, says yes or no to something that the context
    does not mention, or is about something else.
    """
    answer = without_thoughts(answer)
    words = set(added(answer, example.question))
    context_words = set(added(told))
    if not words or is_none(answer) or KnownTexts([told]).invented(example.question, answer):
        return 0.0
    repeated = set(added(answer)) - words
    if asks_whether(example.question) and not repeated <= context_words:
        return 0.0
    if not _is_about(example, words, told):
        return 0.0
    return len(words & context_words) / len(words)


def _is_about(example: Example, words: set[str], context: str) -> bool:
    """Return whether the answer's `words` come from lines about the question.

    This must hold for the words together and for each number. A single amount must be in the most relevant lines.
    """
    lines = [set(added(f"{heading} {line}")) for heading, line in _lines(context)]
    question_words = {word for question in _user_texts(example) for word in added(question)}
    relevant_words = {word for line, _ in _lines_about(example, context) for word in added(line)}
    amounts = {word for word in words if re.fullmatch(r"[\d.]+[a-z]+", word)}
    if len(amounts) == 1 and not amounts <= relevant_words:
        return False
    on_topic = [line for line in lines if question_words & line]
    if not on_topic:
        return True
    numbers = [{word} for word in words if word[0].isdigit()]
    return all(_max_overlap(group, on_topic) == _max_overlap(group, lines) for group in (words, *numbers))


def _max_overlap(words: set[str], lines: Sequence[set[str]]) -> int:
    return max(len(words & line) for line in lines)


def _user_texts(example: Example) -> list[str]:
    return [turn.content for turn in as_turns(example.prompt) if turn.role == "user"]


def backed(facts: Facts, turns: Sequence[Message], answer: str) -> str:
    """Return `answer` if the passages in the first turn support it, or if it replies to a greeting.

    Otherwise return the line of the passages that answers the question, or the fallback reply if there is none.
    """
    example = Example(tuple(turns), ())
    question = example.question
    words = added(question)
    context = told_to(example)
    is_question = words and ("?" in question or "？" in question or len(words) > GREETING)
    if not is_question or support(example, answer, context) >= AGREES:
        return answer
    relevant = _lines_about(example, context)
    if relevant:
        line, coverage = relevant[0]
        if coverage >= _ANSWERS:
            return line
    return facts.not_known(question)


def repeats(example: Example, answer: str) -> bool:
    """Return whether an answer, possibly truncated, quotes a line, a sentence or table cells of its context."""
    context = told_to(example)
    answer = answer.strip()
    if not answer or "\n" in answer:
        return False
    return all(
        re.search(rf"(?:^|[.!?。！？;]\s*){re.escape(part)}", context, re.MULTILINE) for part in answer.split("; ")
    )


def told_to(example: Example) -> str:
    """Return the retrieved passages of a record as one text."""
    return "\n\n".join(passages_in(as_turns(example.prompt)[0]))


def _lines_about(example: Example, context: str) -> list[tuple[str, float]]:
    """Return the context's lines that are relevant to the question, best first, each with its coverage of it.

    The previous question takes part in the ranking, for follow-ups such as "And how long does it take?".
    """
    sentences = []
    texts = []
    for heading, line in _lines(context):
        for sentence in filter(None, _SENTENCE.split(line)):
            sentences.append(sentence)
            texts.append(f"{heading} {sentence}")
    coverage = shares(example.question, texts)
    joint_coverage = shares(" ".join(_user_texts(example)[-2:]), texts)
    relevance = [joint if last > 0 else 0.0 for joint, last in zip(joint_coverage, coverage, strict=True)]
    ranking = sorted(range(len(relevance)), key=lambda index: -relevance[index])
    relevant = [index for index in ranking if relevance[index] >= _NEAR * max(relevance)]
    return [(_cells_about(example.question, sentences[index]), coverage[index]) for index in relevant]


def _lines(context: str) -> list[tuple[str, str]]:
    """Return (heading, line) for each line of the context."""
    lines = list[tuple[str, str]]()
    for passage in filter(None, context.split("\n\n")):
        body = passage.splitlines()
        heading = ""
        if len(body) > 1 and body[0].endswith(":"):
            heading = body.pop(0)
        lines += [(heading, line) for line in body]
    return lines


def _cells_about(question: str, line: str) -> str:
    """Return the cells of a table row that the question names by column or value, or the row if they add nothing."""
    question_words = set(added(question))
    cells = [cell.partition(": ") for cell in line.split("; ")]
    column_matches = []
    for name, _, value in cells:
        name_words = set(added(name))
        if value and name_words:
            column_matches.append(len(question_words & name_words) / len(name_words))
        else:
            column_matches.append(0.0)
    best_match = max(column_matches)
    if len(cells) < 2 or best_match < AGREES:
        return line
    chosen = []
    for cell, match in zip(cells, column_matches, strict=True):
        if match == best_match or question_words & set(added(cell[2])):
            chosen.append("".join(cell))
    if set(added(" ".join(chosen))) - question_words:
        return "; ".join(chosen)
    return line
