"""Parse preference verdicts: which response wins, from letters, numbers, sides, model names, whole texts or words."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Any

from preftune.data.reasons import RowError
from preftune.data.tables.names import LETTERS, SIDE_WORDS, cell_words, normalise_name, word_meanings
from preftune.data.tables.values import is_missing, number_or_none

_STRONGEST = 3.0
"""The largest preference strength: that of a seven-point scale."""
_NUMBERS = tuple("123456789")
_PAIRS = (("left", "right"), ("l", "r"), ("first", "second"), ("one", "two"))
_RESPONSE_MEANINGS = frozenset({"response", "text", "model", "assistant"})
_SURROUNDING_MEANINGS = _RESPONSE_MEANINGS | {"much", "filler"}
"""The meanings of words around the name of a response, as in `Response A is much better`."""
_TIES, _BOTH_BAD, _BETTER, _WORSE = (cell_words(meaning) for meaning in ("tie", "both_bad", "better", "worse"))
_LEGEND_ENTRY = re.compile(r"([+-]?\d+)\s*(?:[=:(–-]|means|is)\s*(.+?)\s*(?=[,;)/]|[+-]?\d+\s*[=:]|$)")
"""`1 = A much better`, in the name of a column."""
_ARTICLE = re.compile(r"(?:(?<=_)|^)a_(?=bit|little|lot)|(?<=_is_)a_")
_LLM_JUDGE_VERDICT = re.compile(r".*\[\[(\w+)\]\]\s*", re.DOTALL)
_LONGEST_VERDICT = 8
_SWAPPED_VALUES = {
    "order": {"ba", "b_a", "21", "2_1"},
    "first_shown": {"b", "2", "response_b", "model_b"},
    "swapped": {"yes", "true", "1", "x"},
}
_ON_SCREEN = {"first", "second", "left", "right", "l", "r", "1", "2", "one", "two"}


def parse_winner(verdict: Any, names: tuple[str, ...], texts: tuple[str, ...], models: tuple[Any, ...]) -> int | None:
    """Return the index of the response that a verdict names by letter, number, side, model or text; None for a tie.

    Raises RowError if it is unknown or ambiguous: for responses `a` and `b`, 0 can be the first one or a tie.
    """
    text = _verdict_text(verdict, len(names))
    word = normalise_name(text.removesuffix(".0"))
    if word in _TIES or word in _BOTH_BAD or (text == "-1" and names[0] == "0"):
        return None
    index = _match_model(word, models)
    if index is not None:
        return index
    stripped_texts = [response.strip() for response in texts]
    if text.strip() in stripped_texts:
        return stripped_texts.index(text.strip())
    if len(names) == 2 and not _WORSE.isdisjoint(word.split("_")):
        loser = parse_loser(text, names, texts, models)
        return None if loser is None else 1 - loser
    if not text.strip().startswith("-"):  # -2 is not the second response
        index = _match_side(_extract_response_name(word), names)
        if index is not None:
            return index
    if _is_tie(normalise_name(text)):
        return None
    is_number = re.fullmatch(r"\s*[+-]?\d+(?:[.,]\d+)?\s*", text) is not None  # other numbers show that it is a scale
    raise RowError(
        "unclear_verdict" if is_number else "bad_verdict", f"{verdict!r}; the responses are {', '.join(names)}"
    )


def _verdict_text(verdict: Any, count: int) -> str:
    """Return a verdict on `count` responses as text. Of an LLM judge's answer, only the final `[[A]]` is kept."""
    if isinstance(verdict, float) and verdict.is_integer():
        return str(int(verdict))
    text = str(verdict)
    match = _LLM_JUDGE_VERDICT.fullmatch(text)
    if not match:
        return text
    if match[1] == "C" and count == 2:
        return "tie"
    return match[1]


def _match_model(word: str, models: tuple[Any, ...]) -> int | None:
    """Return the index of the only model that a normalised verdict names."""
    full_names = [None if is_missing(model) else normalise_name(str(model)) for model in models]
    short_names = [name and _extract_response_name(name) for name in full_names]  # `llama` for a column `llama answer`
    for candidates, name in ((full_names, word), (short_names, word), (short_names, _extract_response_name(word))):
        if candidates.count(name) == 1:
            return candidates.index(name)
    return None


def _match_side(word: str, names: tuple[str, ...]) -> int | None:
    """Return the index of the response with this name, letter, position or number."""
    spellings = [names, LETTERS[: len(names)]]
    if len(names) == 2:
        spellings += _PAIRS
    if names[0] != "0":
        spellings.append(_NUMBERS[: len(names)])
    for spelling in spellings:
        if word in spelling:
            return spelling.index(word)
    return None


def parse_loser(verdict: Any, names: tuple[str, ...], texts: tuple[str, ...], models: tuple[Any, ...]) -> int | None:
    """Return the index of the worst response, from a verdict such as `A` or `A is worse`; None for a tie."""
    words = normalise_name(str(verdict)).split("_")
    if not _WORSE.isdisjoint(words):
        verdict = "_".join("better" if word in _WORSE else word for word in words)
    return parse_winner(verdict, names, texts, models)


def parse_scale_legend(column: str, names: tuple[str, ...], models: tuple[Any, ...]) -> dict[float, int | None]:
    """Parse a two-response legend in a column name: {1: 0, 5: 1} for `Preference (1 = A, 5 = B)`; None is a tie."""
    if len(names) != 2:
        return {}
    winners: dict[float, int | None] = {}
    for number, meaning in _LEGEND_ENTRY.findall(column):
        with suppress(RowError):
            winners[float(number)] = parse_winner(meaning, names, (), models)
    return winners if {0, 1} <= {*winners.values()} else {}


def preference_for_first(verdict: Any, legend: Mapping[float, int | None]) -> float | None:
    """Return how far a number is from the middle of its scale, from -3 to 3, positive if the first response is better.

    Return None if the verdict is not a number on the scale.
    """
    value = number_or_none(verdict)
    if value is None:
        return None
    decisive = [number for number, winner in legend.items() if winner is not None]
    lowest = min(decisive)
    highest = max(decisive)
    if value not in legend and not lowest <= value <= highest:
        return None
    if legend.get(value, 0) is None:
        return 0.0
    distance = (lowest + highest) / 2 - value
    distance *= min(1.0, 2 * _STRONGEST / (highest - lowest or 1))  # a 0-100 slider says no more than seven points
    return distance if legend[lowest] == 0 else -distance


def is_skip(said: Any) -> bool:
    """Return whether a verdict is missing or says that the item was skipped."""
    return is_missing(said) or normalise_name(str(said)) in cell_words("skipped")


def _extract_response_name(verdict: str) -> str:
    """Extract the name of a response from a verdict: `a` from `better_reply_a` and `a_is_much_better`."""
    words = _ARTICLE.sub("", verdict).split("_")
    subject = list(takewhile(lambda word: word not in cell_words("than"), words))
    sides = _find_side_words(subject)
    if len(sides) == 1 and not _BETTER.isdisjoint(subject) and cell_words("not").isdisjoint(subject):
        return next(iter(sides))  # whatever else it says: `B es un poco mejor`
    name = [*filter(_may_be_name, words)]
    if not name:  # `ours`, `AI answer`
        name = [word for word in words if "response" not in word_meanings(word)] or words
    return "_".join([word for word in name if word != "one"] or name)  # `the first one`


def _may_be_name(word: str) -> bool:
    return word in SIDE_WORDS or (
        word_meanings(word).isdisjoint(_SURROUNDING_MEANINGS) and word not in cell_words("wins")
    )


def _find_side_words(words: Sequence[str]) -> set[str]:
    """Return the side words in a sentence. An `a` in the middle is an article, except as in `Answer A is better`."""
    sides = set()
    for index, word in enumerate(words):
        is_inner_a = word == "a" and 0 < index < len(words) - 1
        is_article = is_inner_a and word_meanings(words[index - 1]).isdisjoint(_RESPONSE_MEANINGS)
        if word in SIDE_WORDS and not is_article:
            sides.add(word)
    return sides


def _is_tie(verdict: str) -> bool:
    """Return whether a verdict in words, such as `They are about the same`, prefers no response."""
    words = verdict.split("_")
    return len(words) <= _LONGEST_VERDICT and not _TIES.isdisjoint(words) and _BETTER.isdisjoint(words)


def parse_ranking(ranking: str, names: tuple[str, ...]) -> list[int | None] | None:
    """Return the rank of each response in a text such as `B > A = C`; None if it is not a ranking."""
    if len(names) > 2 and not names[0].isdigit():  # `B, A, C`; numbers may instead be the ranks of A, B and C
        words = normalise_name(ranking).split("_")
        if sorted(words) == sorted(names):
            return [words.index(name) + 1 for name in names]
    if not re.fullmatch(r"[^<>=]+(?:(?:>+|=+)[^<>=]+)+", ranking):
        return None
    places: dict[int | None, int] = {}
    try:
        for place, tied in enumerate(re.split(">+", ranking), 1):
            places |= {parse_winner(name, names, (), ()): place for name in re.split("=+|,", tied)}
    except RowError:  # other text, such as `x = 5`
        return None
    return [places.get(number) for number in range(len(names))]


def names_swapped_position(verdict: Any, names: tuple[str, ...], row: Mapping[str, Any]) -> bool:
    """Return whether a verdict names a screen position although the second response was shown first."""
    word = _extract_response_name(normalise_name(str(verdict)))
    if word not in _ON_SCREEN or word in names:
        return False
    return any(
        normalise_name(str(row[field])) in exchanged for field, exchanged in _SWAPPED_VALUES.items() if field in row
    )


def is_comparative(verdict: Any) -> bool:
    """Return whether a verdict compares, as `A is better`, `A > B` and `same` do. `A` only names a response."""
    if re.search("[<>]", str(verdict)):
        return True
    words = normalise_name(str(verdict)).split("_")
    return not (_TIES | _BETTER | _WORSE).isdisjoint(words)


def is_both_bad(verdict: Any) -> bool:
    """Return whether a verdict says that no response is good."""
    word = normalise_name(str(verdict))
    return word in _BOTH_BAD or (_is_tie(word) and not cell_words("no_good").isdisjoint(word.split("_")))


def names_a_response(
    values: Sequence[Any], names: tuple[str, ...], models: tuple[str, ...] = (), *, digits: bool = False
) -> bool:
    """Return whether most values are verdicts on these responses, such as `A`, `A > B` or `tie`, and not all ties.

    The rest may be ties in free text. Numbers alone may be ratings, so they count only with `digits`.
    """
    if not digits and all(str(value).strip().isdigit() for value in values):
        return False
    is_decisive = list[bool]()  # one entry per value that can be parsed
    for value in values:
        with suppress(RowError):
            is_decisive.append(
                parse_ranking(str(value), names) is not None or parse_winner(value, names, (), models) is not None
            )
    return any(is_decisive) and 2 * len(is_decisive) > len(values)
