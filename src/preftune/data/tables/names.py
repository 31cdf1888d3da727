"""Names of columns: their words by meaning, from `vocabulary.toml`. Names are built as `[person] [quality] ROLE [side]`."""

from __future__ import annotations

import re
import tomllib
import unicodedata
from collections.abc import Mapping
from functools import cache, lru_cache
from pathlib import Path
from typing import Any, NamedTuple

_CROWD = re.compile(r"\A(?:Input|Answer|INPUT|OUTPUT|ASSIGNMENT)[.:](?=[A-Za-z_])")
"""What Mechanical Turk and Toloka write before the names of columns."""
OF_MODEL = re.compile(r"\A\[([^]]+)\] .*\{\{.*", re.DOTALL)
"""What promptfoo calls the responses of a model: `[openai:gpt-4o] Answer the customer: {{question}}`."""
_AGAIN = re.compile(r"(.+) \((\d+)\)", re.DOTALL)
_NUMBERING = re.compile(r"\A\s*\d+\s*[.)]\s*(?=\w)")
"""As in `2. Question`."""
LETTERS, _DIGITS = tuple("abcdefgh"), tuple("123456789")
SIDES = (("left", "right"), ("first", "second"), ("one", "two"), ("x", "y", "z"), LETTERS, _DIGITS, ("0", *_DIGITS))
"""What tells several responses apart, in its order."""
SIDE_WORDS = frozenset(word for words in SIDES for word in words)
_NUMBERED = re.compile(r"([a-z]*?\D)(\d)|(.+)", re.DOTALL)
"""`answer1` is `answer 1`."""
_QUALITIES = ("good", "bad", "improved", "newer", "earlier", "other")
_ROLES = frozenset(
    {
        "prompt",
        "response",
        "text",
        "reference",
        "background",
        "system",
        "winner",
        "loser",
        "score",
        "rank",
        "label",
        "votes",
        "annotator",
        "model",
        "time",
        "seconds",
        "conversation",
        "speaker",
        "fact",
        "attribute",
        "against",
    }
)


def _without_accents(text: str) -> str:
    return unicodedata.normalize("NFC", re.sub("[\u0300-\u036f]", "", unicodedata.normalize("NFD", text)))


@cache
def _sections() -> Mapping[str, Mapping[str, Any]]:
    return tomllib.loads(Path(__file__).with_name("vocabulary.toml").read_text(encoding="utf-8"))


@cache
def column_names(role: str) -> tuple[str, ...]:
    """Whole names of columns for what one word alone does not say, the most telling ones first."""
    return tuple(_sections()["columns"][role].split())


def of_models(kind: str) -> re.Pattern[str]:
    """What the names of known models begin with (`families`), or what teams call theirs (`teams`)."""
    return re.compile("|".join(_sections()["names"][kind].split()))


@cache
def cell_words(meaning: str) -> frozenset[str]:
    """What people write into cells to say this."""
    return frozenset(_sections()["cells"][meaning].split())


@cache
def words_in_dates() -> Mapping[str, Any]:
    """What people write into dates beside numbers and English words, by what it means; `months` has twelve entries."""
    words = lambda value: value.split() if isinstance(value, str) else [one.split() for one in value]
    return {name: words(value) for name, value in _sections()["dates"].items()}


class _Vocabulary(NamedTuple):
    meanings: Mapping[str, frozenset[str]]
    """What each English word means."""
    english: Mapping[str, str]
    """The English word for each word of another language."""
    joined: re.Pattern[str]
    """Chinese, Japanese and Korean words, which stand in a name without spaces."""
    endings: tuple[str, ...]
    """German words that other words end with: `Kundenfrage` is a `Frage`."""


@cache
def _vocabulary() -> _Vocabulary:
    meanings: dict[str, set[str]] = {}
    for meaning, words in _sections()["meanings"].items():
        for word in words.split():
            meanings.setdefault(word, set()).add(meaning)
    languages = {name: section for name, section in _sections().items() if len(name) == 2}
    translated = ((known, words) for section in languages.values() for known, words in section.items())
    english = {_without_accents(word): known for known, words in translated for word in words.split()}
    joined = sorted((word for word in english if word > "\u3000" and len(word) > 1), key=len, reverse=True)
    endings = [
        _without_accents(word) for name in ("prompt", "response", "rating") for word in languages["de"][name].split()
    ]
    known = {word: frozenset(meaning) for word, meaning in meanings.items()}
    return _Vocabulary(known, english, re.compile("|".join(joined)), tuple(sorted(endings, key=len, reverse=True)))


@lru_cache(1 << 12)
def plain_name(name: str) -> str:
    """A name in English, without case, accents, spaces and punctuation.

    `Response A`, `responseA`, ` response-a`, `Antwort A` and `回答A` are `response_a`.
    """
    known = _vocabulary()
    text = _CROWD.sub("", unicodedata.normalize("NFKC", name.strip()))
    text = _without_accents(re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", text)).casefold()
    words = re.split(r"[\W_]+", known.joined.sub(r"_\g<0>_", text))
    of_ending = lambda word: next((known.english[end] for end in known.endings if word.endswith(end)), word)
    return "_".join(known.english.get(word) or of_ending(word) for word in words if word)


def without_notes(column: str) -> str:
    """The name without what people write behind it in brackets: `Good answer (max. 50 words)`. `Answer (A)` is one of several."""
    return re.sub(r"\((?!\w\)).*?\)|（(?!\w）).*?）|\[(?!\w\]).*?\]", " ", column, flags=re.DOTALL)


def counted(column: str) -> tuple[str, int]:
    """The name that a file has, and which of the columns that are called so it is: `Rating (2)` is the second `Rating`."""
    again = _AGAIN.fullmatch(column)
    return (again[1], int(again[2])) if again else (column, 1)


def meanings(word: str) -> frozenset[str]:
    """What an English word in the name of a column means; nothing for other words."""
    return _vocabulary().meanings.get(word, frozenset())


class ColumnName(NamedTuple):
    """What the name of a column says."""

    words: tuple[str, ...]
    """Its words in English."""
    role: str
    """What its last noun is: `score` for `Response A rating`."""
    side: str
    """Which of several responses it is about: `a`, `2`, `left`."""
    qualities: frozenset[str]
    """What it says of the responses: `good`, `earlier`."""
    denied: bool
    """Whether a word such as `not` turns this round."""
    unknown: tuple[str, ...]
    """Words that say something else, such as the name of a person or a model."""

    @property
    def base(self) -> tuple[str, ...]:
        """The words that `Answer A` and `Answer B` have in common."""
        return tuple(word for word in self.words if word != self.side)

    def says(self, *meaning: str) -> bool:
        """Whether one of its words means this."""
        return any(not meanings(word).isdisjoint(meaning) for word in self.words)


@lru_cache(1 << 12)
def read_name(column: str) -> ColumnName:
    """What the name of a column says."""
    text = without_notes(_NUMBERING.sub("", OF_MODEL.sub(r"\1", column)))
    parts = (_NUMBERED.fullmatch(word) for word in plain_name(text).split("_") if word)
    words = tuple(word for part in parts if part for word in part.groups() if word) or tuple(text.split())  # 👍
    sides = [word for word in words if word in SIDE_WORDS]
    side = (
        sides[-1] if len(set(sides)) == 1 and (words[-1] == sides[0] or words[0] == sides[0] or len(words) == 3) else ""
    )
    said = [word for word in words if word != side and "filler" not in meanings(word)]
    roles = [role for word in said for role in sorted(_ROLES & meanings(word))]
    qualities = frozenset(quality for word in said for quality in _QUALITIES if quality in meanings(word))
    denied = any("not" in meanings(word) for word in said)
    return ColumnName(
        words, roles[-1] if roles else "", side, qualities, denied, tuple(word for word in said if not meanings(word))
    )


ATTRIBUTES = tuple(sorted(word for word, known in _vocabulary().meanings.items() if "attribute" in known))
"""What people rate a response by, if they give it several ratings."""
