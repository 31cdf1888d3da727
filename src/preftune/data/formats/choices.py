"""Questions with answers to choose from, of which some are right: BIG-bench, MMLU, ARC, and tables with a column for each choice."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from string import ascii_uppercase

from preftune.data.formats.fields import Row, example, judged, need, need_list
from preftune.data.formats.turns import prompt_of, response_of
from preftune.data.reasons import RowError
from preftune.data.records import Example
from preftune.data.tables.names import LETTERS, column_names, plain_name

_LETTERS = tuple(ascii_uppercase)


def multiple_choice(row: Row) -> Example:
    """BIG-bench: `input` and `target_scores`, a score for each answer; or `targets` with `choices` and `labels`, as on the Hub."""
    if column := _listed_choices(row):
        return _answer_key(row, column)
    if columns := _choices(row):
        return _choice_columns(row, columns)
    (prompt,) = need(row, "input")
    scores = row.get("target_scores")
    if scores is None:
        choices, labels = need(row["targets"], "choices", "labels")
        scores = dict(zip(need_list(choices, "choices"), need_list(labels, "labels")))
    if not isinstance(scores, Mapping):
        raise RowError("wrong_type", f"target_scores is a {type(scores).__name__}, not an object")
    responses = judged(list(map(response_of, scores)), scores=list(scores.values()))
    return example(row, prompt_of(prompt), responses, ("input", "target_scores", "targets"))


def _listed_choices(row: Row) -> str | None:
    """The column with all choices."""
    choices, options = row.get("choices"), row.get("options")
    if isinstance(choices, list) or (isinstance(choices, Mapping) and {"text", "label"} <= choices.keys()):
        return "choices"
    if (
        isinstance(options, list)
        and all(isinstance(text, str) for text in options)
        and _right_choice(row, options) is not None
    ):
        return "options"
    return None


def _right_choice(row: Row, texts: Sequence[str], names: Sequence[str] = _LETTERS) -> int | None:
    """Which choice is right: the answer is its letter, its text or its number, from 0. None for another answer."""
    key = row["answer"] if "answer" in row else row.get("answerKey")
    right = next((known.index(key) for known in (names[: len(texts)], texts) if key in known), key)
    return right if right in range(len(texts)) else None


def _answer_key(row: Row, column: str) -> Example:
    """MMLU: `answer` says which of `choices` is right; MMLU-Pro calls them `options`. ARC: `choices` has `text` and `label`."""
    choices = row[column]
    texts, names = (choices["text"], choices["label"]) if isinstance(choices, Mapping) else (choices, _LETTERS)
    if (right := _right_choice(row, texts, names)) is None:
        raise RowError("no_winner", f"the right answer is {row.get('answer', row.get('answerKey'))!r}")
    return _quiz(row, "question", texts, right, (column, "answer", "answerKey"))


def _quiz(row: Row, asked: str, texts: Sequence[str], right: int, used: Sequence[str]) -> Example:
    """A question with its choices, of which one is right."""
    responses = judged(list(map(response_of, texts)), scores=[float(number == right) for number in range(len(texts))])
    return example(row, prompt_of(*need(row, asked)), responses, (asked, *used), reference_answer=texts[right])


_CHOICE = re.compile(r"(?:(?:answer_)?(?:choice|option)_?)?([a-h]|(?<=\D)\d)")
_KEY = re.compile(r"(?:(?:answer_)?(?:choice|option)_?)?([a-h]|\d)(?:_0)?")
"""The right answer by its letter, its number (1.0 in some spreadsheets) or its column."""


def _choices(row: Row) -> dict[str, str]:
    """The columns `choice_1`, `option b` or `C` by their numbers or letters."""
    return {match[1]: name for name in sorted(row) if (match := _CHOICE.fullmatch(plain_name(name)))}


def _key_column(row: Row) -> str | None:
    return next((name for name in row if plain_name(name) in column_names("right_choice")), None)


def names_choice(row: Row) -> bool:
    """Whether the row has columns with choices, and another that names or repeats the right one. Another text is an answer like any."""
    column, choices = _key_column(row), _choices(row)
    if column is None or len(choices) < 2:
        return False
    said = str(row[column]).strip()
    key = _KEY.fullmatch(plain_name(said))
    if all(
        len(name) == 1 for name in choices.values()
    ):  # `a` and `b` may be numbers in the question, and 4 is an answer
        return key is not None and key[1] in choices
    return key is not None or said in (str(row[choice]).strip() for choice in choices.values())


def _choice_columns(row: Row, columns: Mapping[str, str]) -> Example:
    """`question, choice_1, choice_2, answer`: the answer is the number, the letter or the text of a choice."""
    asked, column = "question" if "question" in row else "prompt", _key_column(row) or "answer"
    (answer,) = need(row, column)
    texts = {name: str(row[of]).strip() for name, of in columns.items() if row[of] not in (None, "")}
    key = str(answer).strip()
    said = "" if key.startswith("-") else _KEY.sub(r"\1", plain_name(key))
    if said not in columns:
        said = dict(zip(LETTERS, columns, strict=False)).get(said, said)  # B is choice 2
    right = {name for name, text in texts.items() if name == said or text == key}
    if len(right) != 1:  # 0 beside the choices 1 and 2, or the number of one that is the text of another
        raise RowError("unclear_verdict", f"{column} is {key!r}; the choices are {', '.join(columns)}")
    return _quiz(row, asked, [*texts.values()], [*texts].index(right.pop()), (column, *columns.values()))


def is_multiple_choice(row: Row) -> bool:
    """Whether the row has answers of which some are right, in one of these forms."""
    targets = row.get("targets")
    if "question" in row and _listed_choices(row) and ("answer" in row or "answerKey" in row):
        return True
    if ("question" in row or "prompt" in row) and names_choice(row):
        return {"response", "completion", "output"}.isdisjoint(row) or not {*map(plain_name, row)}.issuperset("ab")
    return "input" in row and (
        "target_scores" in row or (isinstance(targets, Mapping) and {"choices", "labels"} <= targets.keys())
    )
