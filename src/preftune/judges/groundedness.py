"""Groundedness check for RAG: whether the retrieved passages support an answer, and what to reply if they do not."""

from __future__ import annotations

import re
from collections.abc import Sequence

from preftune.data.formats.turns import as_turns
from preftune.data.records import Example, Message
from preftune.data.retrieval import Retriever, get_context_passages
from preftune.data.retrieval.search import compute_question_coverage
from preftune.judges.answers import is_non_answer
from preftune.judges.answers.words import find_content_words, is_yes_no_question
from preftune.judges.completion import strip_reasoning
from preftune.judges.hallucination import ClaimChecker

MIN_GROUNDEDNESS = 0.5
"""An answer is grounded if the context has this share of its words, and all its numbers, names and promises."""
MAX_GREETING_WORDS = 2
"""A message with at most this many content words and no question mark is a greeting or thanks."""
_MIN_RELATIVE_COVERAGE = 0.5
"""A line is relevant if its coverage of the question is at least this share of the best line's."""
_MIN_REPLACEMENT_COVERAGE = 0.3
"""A line that covers this share of the question replaces an ungrounded answer."""
_SENTENCE_BOUNDARY = re.compile(r"(?<=\w\w[.!])\s+|(?<=[。！])")
"""A sentence boundary. Question marks are none, so that a question stays with its answer."""


def compute_groundedness(example: Example, answer: str, told: str) -> float:
    """Return the share of the answer's new words (those not in the question) that the context `told` contains.

    Returns 0 if the answer has an unsupported number, name or promise, says yes or no to something that the context
    does not mention, or is about something else.
    """
    answer = strip_reasoning(answer)
    words = set(find_content_words(answer, example.question))
    context_words = set(find_content_words(told))
    if not words or is_non_answer(answer) or ClaimChecker([told]).invented(example.question, answer):
        return 0.0
    repeated = set(find_content_words(answer)) - words
    if is_yes_no_question(example.question) and not repeated <= context_words:
        return 0.0
    if not _is_on_topic(example, words, told):
        return 0.0
    return len(words & context_words) / len(words)


def _is_on_topic(example: Example, words: set[str], context: str) -> bool:
    """Return whether the answer's `words` come from lines about the question.

    This must hold for the words together and for each number. A single amount must be in the most relevant lines.
    """
    lines = [set(find_content_words(f"{heading} {line}")) for heading, line in _split_context_lines(context)]
    question_words = {word for question in _user_texts(example) for word in find_content_words(question)}
    relevant_words = {word for line, _ in _rank_relevant_lines(example, context) for word in find_content_words(line)}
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


def replace_if_ungrounded(facts: Retriever, turns: Sequence[Message], answer: str) -> str:
    """Return `answer` if the passages in the first turn support it, or if it replies to a greeting.

    Otherwise return the line of the passages that answers the question, or the fallback reply if there is none.
    """
    example = Example(tuple(turns), ())
    question = example.question
    words = find_content_words(question)
    context = get_context_text(example)
    is_question = words and ("?" in question or "？" in question or len(words) > MAX_GREETING_WORDS)
    if not is_question or compute_groundedness(example, answer, context) >= MIN_GROUNDEDNESS:
        return answer
    relevant = _rank_relevant_lines(example, context)
    if relevant:
        line, coverage = relevant[0]
        if coverage >= _MIN_REPLACEMENT_COVERAGE:
            return line
    return facts.not_known(question)


def quotes_context(example: Example, answer: str) -> bool:
    """Return whether an answer, possibly truncated, quotes a line, a sentence or table cells of its context."""
    context = get_context_text(example)
    answer = answer.strip()
    if not answer or "\n" in answer:
        return False
    return all(
        re.search(rf"(?:^|[.!?。！？;]\s*){re.escape(part)}", context, re.MULTILINE) for part in answer.split("; ")
    )


def get_context_text(example: Example) -> str:
    """Return the retrieved passages of a record as one text."""
    return "\n\n".join(get_context_passages(as_turns(example.prompt)[0]))


def _rank_relevant_lines(example: Example, context: str) -> list[tuple[str, float]]:
    """Return the context's lines that are relevant to the question, best first, each with its coverage of it.

    The previous question takes part in the ranking, for follow-ups such as "And how long does it take?".
    """
    sentences = []
    texts = []
    for heading, line in _split_context_lines(context):
        for sentence in filter(None, _SENTENCE_BOUNDARY.split(line)):
            sentences.append(sentence)
            texts.append(f"{heading} {sentence}")
    coverage = compute_question_coverage(example.question, texts)
    joint_coverage = compute_question_coverage(" ".join(_user_texts(example)[-2:]), texts)
    relevance = [joint if last > 0 else 0.0 for joint, last in zip(joint_coverage, coverage, strict=True)]
    ranking = sorted(range(len(relevance)), key=lambda index: -relevance[index])
    relevant = [index for index in ranking if relevance[index] >= _MIN_RELATIVE_COVERAGE * max(relevance)]
    return [(_select_relevant_cells(example.question, sentences[index]), coverage[index]) for index in relevant]


def _split_context_lines(context: str) -> list[tuple[str, str]]:
    """Return (heading, line) for each line of the context."""
    lines = list[tuple[str, str]]()
    for passage in filter(None, context.split("\n\n")):
        body = passage.splitlines()
        heading = ""
        if len(body) > 1 and body[0].endswith(":"):
            heading = body.pop(0)
        lines += [(heading, line) for line in body]
    return lines


def _select_relevant_cells(question: str, line: str) -> str:
    """Return the cells of a table row that the question names by column or value, or the row if they add nothing."""
    question_words = set(find_content_words(question))
    cells = [cell.partition(": ") for cell in line.split("; ")]
    column_matches = []
    for name, _, value in cells:
        name_words = set(find_content_words(name))
        if value and name_words:
            column_matches.append(len(question_words & name_words) / len(name_words))
        else:
            column_matches.append(0.0)
    best_match = max(column_matches)
    if len(cells) < 2 or best_match < MIN_GROUNDEDNESS:
        return line
    chosen = []
    for cell, match in zip(cells, column_matches, strict=True):
        if match == best_match or question_words & set(find_content_words(cell[2])):
            chosen.append("".join(cell))
    if set(find_content_words(" ".join(chosen))) - question_words:
        return "; ".join(chosen)
    return line
