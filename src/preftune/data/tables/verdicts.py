"""What a verdict says: the number of the better response, from letters, numbers, sides, names of models, whole texts and words."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Any

from preftune.data.reasons import RowError
from preftune.data.tables.names import LETTERS, SIDE_WORDS, cell_words, meanings, plain_name
from preftune.data.tables.values import is_missing, number_or_none

_STRONGEST = 3.0
"""How much better a response can be: that of a scale with seven steps."""
_NUMBERS = tuple("123456789")
_PAIRS = (("left", "right"), ("l", "r"), ("first", "second"), ("one", "two"))
_CALLED = frozenset({"response", "text", "model", "assistant"})
_BESIDE = _CALLED | {"much", "filler"}
"""What words around the name of a response mean, as in `Response A is much better`."""
_TIES, _BOTH_BAD, _BETTER, _WORSE = (cell_words(meaning) for meaning in ("tie", "both_bad", "better", "worse"))
_EXPLAINED = re.compile(r"([+-]?\d+)\s*(?:[=:(–-]|means|is)\s*(.+?)\s*(?=[,;)/]|[+-]?\d+\s*[=:]|$)")
"""`1 = A much better`, in the name of a column."""
_ARTICLE = re.compile(r"(?:(?<=_)|^)a_(?=bit|little|lot)|(?<=_is_)a_")
_OF_JUDGES = re.compile(r".*\[\[(\w+)\]\]\s*", re.DOTALL)
_LONGEST_VERDICT = 8
_EXCHANGED = {
    "order": {"ba", "b_a", "21", "2_1"},
    "first_shown": {"b", "2", "response_b", "model_b"},
    "swapped": {"yes", "true", "1", "x"},
}
_ON_SCREEN = {"first", "second", "left", "right", "l", "r", "1", "2", "one", "two"}


def best(verdict: Any, names: tuple[str, ...], texts: tuple[str, ...], models: tuple[Any, ...]) -> int | None:
    """Which response a verdict names: by its letter, number or side, its model, or its whole text; None for a tie.

    Raises RowError for a verdict with another or more than one meaning: 0 beside responses `a` and `b` can be the first one or a tie.
    """
    said = str(int(verdict)) if isinstance(verdict, float) and verdict.is_integer() else str(verdict)
    if judged := _OF_JUDGES.fullmatch(said):
        said = "tie" if judged[1] == "C" and len(names) == 2 else judged[1]
    word = plain_name(said.removesuffix(".0"))
    if word in _TIES or word in _BOTH_BAD or (said == "-1" and names[0] == "0"):
        return None
    by_model = [None if is_missing(model) else plain_name(str(model)) for model in models]
    called = [name and _named(name) for name in by_model]  # `llama` for a column `llama answer`
    for known, name in ((by_model, word), (called, word), (called, _named(word))):
        if known.count(name) == 1:
            return known.index(name)
    if said.strip() in (whole := [text.strip() for text in texts]):
        return whole.index(said.strip())
    if len(names) == 2 and not _WORSE.isdisjoint(word.split("_")):
        return None if (worse := worst(said, names, texts, models)) is None else 1 - worse
    word = _named(word)
    spellings = [names, LETTERS[: len(names)]]
    if len(names) == 2:
        spellings += _PAIRS
    if names[0] != "0":
        spellings.append(_NUMBERS[: len(names)])
    for spelling in () if said.strip().startswith("-") else spellings:  # -2 is not the second response
        if word in spelling:
            return spelling.index(word)
    if _is_tie(plain_name(said)):
        return None
    is_number = re.fullmatch(r"\s*[+-]?\d+(?:[.,]\d+)?\s*", said) is not None  # other numbers show that it is a scale
    raise RowError(
        "unclear_verdict" if is_number else "bad_verdict", f"{verdict!r}; the responses are {', '.join(names)}"
    )


def worst(verdict: Any, names: tuple[str, ...], texts: tuple[str, ...], models: tuple[Any, ...]) -> int | None:
    """Which response is the worst, as `A` or `A is worse` says it."""
    words = plain_name(str(verdict)).split("_")
    turned = "_".join("better" if word in _WORSE else word for word in words)
    return best(verdict if _WORSE.isdisjoint(words) else turned, names, texts, models)


def legend(column: str, names: tuple[str, ...], models: tuple[Any, ...]) -> dict[float, int | None]:
    """What numbers say of two responses, as a column explains them: {1: 0, 5: 1} for `Preference (1 = A, 5 = B)`, and None for ties."""
    said = dict[float, int | None]()
    for number, meaning in _EXPLAINED.findall(column) if len(names) == 2 else ():
        with suppress(RowError):
            said[float(number)] = best(meaning, names, (), models)
    return said if {0, 1} <= {*said.values()} else {}


def towards_first(verdict: Any, legend: Mapping[float, int | None]) -> float | None:
    """How far a number is from the middle of a scale, at most 3, where the first response is better; None for other verdicts."""
    said, named = number_or_none(verdict), [number for number, which in legend.items() if which is not None]
    if said is None or (said not in legend and not min(named) <= said <= max(named)):
        return None
    far = (min(named) + max(named)) / 2 - said
    far *= min(
        1.0, 2 * _STRONGEST / (max(named) - min(named) or 1)
    )  # a slider from 0 to 100 says no more than seven steps
    return 0.0 if legend.get(said, 0) is None else far if legend[min(named)] == 0 else -far


def is_skip(said: Any) -> bool:
    """Whether an answer says that there is none."""
    return is_missing(said) or plain_name(str(said)) in cell_words("skipped")


def _named(verdict: str) -> str:
    """The name of a response in a verdict: `a` of `better_reply_a` and `a_is_much_better`."""
    verdict = _ARTICLE.sub("", verdict)
    said = list(takewhile(lambda word: word not in cell_words("than"), verdict.split("_")))
    if len(sides := _sides(said)) == 1 and not _BETTER.isdisjoint(said) and cell_words("not").isdisjoint(said):
        return next(iter(sides))  # whatever else it says: `B es un poco mejor`
    is_name = lambda word: word in SIDE_WORDS or (meanings(word).isdisjoint(_BESIDE) and word not in cell_words("wins"))
    said = verdict.split("_")
    words = (
        [*filter(is_name, said)] or [word for word in said if "response" not in meanings(word)] or said
    )  # `ours`, `AI answer`
    return "_".join([word for word in words if word != "one"] or words)  # `the first one`


def _sides(words: Sequence[str]) -> set[str]:
    """The names of responses in a sentence. An `a` in the middle is an article, unless it stands as in `Answer A is better`."""
    is_name = lambda at: (
        words[at] != "a" or at in (0, len(words) - 1) or not meanings(words[at - 1]).isdisjoint(_CALLED)
    )
    return {word for at, word in enumerate(words) if word in SIDE_WORDS and is_name(at)}


def _is_tie(verdict: str) -> bool:
    """Whether a verdict in words, such as `They are about the same`, prefers no response."""
    words = verdict.split("_")
    return len(words) <= _LONGEST_VERDICT and not _TIES.isdisjoint(words) and _BETTER.isdisjoint(words)


def ranks(ranking: str, names: tuple[str, ...]) -> list[int | None] | None:
    """The rank of each response in a text such as `B > A = C`; None if it is no ranking."""
    if len(names) > 2 and sorted(listed := plain_name(ranking).split("_")) == sorted(names) and not names[0].isdigit():
        return [listed.index(name) + 1 for name in names]  # `B, A, C`; numbers may be the ranks of A, B and C
    if not re.fullmatch(r"[^<>=]+(?:(?:>+|=+)[^<>=]+)+", ranking):
        return None
    places: dict[int | None, int] = {}
    try:
        for place, tied in enumerate(re.split(">+", ranking), 1):
            places |= {best(name, names, (), ()): place for name in re.split("=+|,", tied)}
    except RowError:  # other text, such as `x = 5`
        return None
    return [places.get(number) for number in range(len(names))]


def on_screen(verdict: Any, names: tuple[str, ...], row: Mapping[str, Any]) -> bool:
    """Whether a verdict names a place on the screen where the row says that the second response was shown first."""
    word = _named(plain_name(str(verdict)))
    if word not in _ON_SCREEN or word in names:
        return False
    return any(plain_name(str(row[field])) in exchanged for field, exchanged in _EXCHANGED.items() if field in row)


def compares(verdict: Any) -> bool:
    """Whether a verdict says that a response is better, or that none is: `A is better`, `A > B`, `same`. `A` only names one."""
    return re.search("[<>]", str(verdict)) is not None or not (_TIES | _BETTER | _WORSE).isdisjoint(
        plain_name(str(verdict)).split("_")
    )


def is_both_bad(verdict: Any) -> bool:
    """Whether a verdict says that no response is good."""
    word = plain_name(str(verdict))
    return word in _BOTH_BAD or (_is_tie(word) and not cell_words("no_good").isdisjoint(word.split("_")))


def names_a_response(
    values: Sequence[Any], names: tuple[str, ...], models: tuple[str, ...] = (), *, digits: bool = False
) -> bool:
    """Whether most values say which of these responses is better, as `A`, `A > B`, `tie`: the others may say a tie in words of their own.

    Numbers alone may be ratings: they count with `digits`.
    """
    if not digits and all(str(value).strip().isdigit() for value in values):
        return False
    known = list[bool]()
    for value in values:
        with suppress(RowError):
            known.append(ranks(str(value), names) is not None or best(value, names, (), models) is not None)
    return any(known) and 2 * len(known) > len(values)
