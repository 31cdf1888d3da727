"""Parse column names with the multilingual `vocabulary.toml`. Names have the form `[person] [quality] ROLE [side]`."""

from __future__ import annotations

import re
import tomllib
import unicodedata
from collections.abc import Mapping
from functools import cache, lru_cache
from pathlib import Path
from typing import Any, NamedTuple

_CROWDSOURCING_PREFIX = re.compile(r"\A(?:Input|Answer|INPUT|OUTPUT|ASSIGNMENT)[.:](?=[A-Za-z_])")
"""The prefix of column names in Mechanical Turk and Toloka exports."""
PROMPTFOO_COLUMN = re.compile(r"\A\[([^]]+)\] .*\{\{.*", re.DOTALL)
"""promptfoo's name for a model's responses: `[openai:gpt-4o] Answer the customer: {{question}}`."""
_DUPLICATE_SUFFIX = re.compile(r"(.+) \((\d+)\)", re.DOTALL)
_NUMBERING = re.compile(r"\A\s*\d+\s*[.)]\s*(?=\w)")
"""As in `2. Question`."""
LETTERS = tuple("abcdefgh")
_DIGITS = tuple("123456789")
SIDES = (("left", "right"), ("first", "second"), ("one", "two"), ("x", "y", "z"), LETTERS, _DIGITS, ("0", *_DIGITS))
"""The sequences of words that distinguish side-by-side responses."""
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
def _load_sections() -> Mapping[str, Mapping[str, Any]]:
    return tomllib.loads(Path(__file__).with_name("vocabulary.toml").read_text(encoding="utf-8"))


@cache
def column_names(role: str) -> tuple[str, ...]:
    """Return the whole column names listed for a role, the most specific ones first."""
    return tuple(_load_sections()["columns"][role].split())


def model_name_pattern(kind: str) -> re.Pattern[str]:
    """Return a pattern for the prefixes of known model `families`, or for what `teams` call their models."""
    return re.compile("|".join(_load_sections()["names"][kind].split()))


@cache
def cell_words(meaning: str) -> frozenset[str]:
    """Return the words that express this meaning in a cell."""
    return frozenset(_load_sections()["cells"][meaning].split())


@cache
def date_words() -> Mapping[str, Any]:
    """Return the non-English words in dates by meaning. `months` has twelve entries."""
    words: dict[str, Any] = {}
    for name, value in _load_sections()["dates"].items():
        if isinstance(value, str):
            words[name] = value.split()
        else:
            words[name] = [entry.split() for entry in value]
    return words


class _Vocabulary(NamedTuple):
    meanings: Mapping[str, frozenset[str]]
    """What each English word means."""
    english: Mapping[str, str]
    """The English word for each word of another language."""
    joined: re.Pattern[str]
    """Chinese, Japanese and Korean words, which are written without spaces."""
    endings: tuple[str, ...]
    """German words that end compounds: `Kundenfrage` is a `Frage`."""

    def translate(self, word: str) -> str:
        """Return the English for a word or for the ending of a compound; else the word itself."""
        return self.english.get(word) or next((self.english[end] for end in self.endings if word.endswith(end)), word)


@cache
def _load_vocabulary() -> _Vocabulary:
    meanings: dict[str, set[str]] = {}
    for meaning, words in _load_sections()["meanings"].items():
        for word in words.split():
            meanings.setdefault(word, set()).add(meaning)
    languages = {name: section for name, section in _load_sections().items() if len(name) == 2}
    translated = ((known, words) for section in languages.values() for known, words in section.items())
    english = {_without_accents(word): known for known, words in translated for word in words.split()}
    joined = sorted((word for word in english if word > "\u3000" and len(word) > 1), key=len, reverse=True)
    endings = [
        _without_accents(word) for name in ("prompt", "response", "rating") for word in languages["de"][name].split()
    ]
    known = {word: frozenset(meaning) for word, meaning in meanings.items()}
    return _Vocabulary(known, english, re.compile("|".join(joined)), tuple(sorted(endings, key=len, reverse=True)))


@lru_cache(1 << 12)
def normalise_name(name: str) -> str:
    """Normalise a name: translate it to English and remove case, accents, spaces and punctuation.

    `Response A`, `responseA`, ` response-a`, `Antwort A` and `回答A` are `response_a`.
    """
    vocabulary = _load_vocabulary()
    text = _CROWDSOURCING_PREFIX.sub("", unicodedata.normalize("NFKC", name.strip()))
    text = _without_accents(re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", text)).casefold()
    words = re.split(r"[\W_]+", vocabulary.joined.sub(r"_\g<0>_", text))
    return "_".join(vocabulary.translate(word) for word in words if word)


def without_notes(column: str) -> str:
    """Remove bracketed notes, as in `Good answer (max. 50 words)`. The side in `Answer (A)` is kept."""
    return re.sub(r"\((?!\w\)).*?\)|（(?!\w）).*?）|\[(?!\w\]).*?\]", " ", column, flags=re.DOTALL)


def split_duplicate_suffix(column: str) -> tuple[str, int]:
    """Return a column's name in the file and its occurrence number: `Rating (2)` is the second `Rating`."""
    match = _DUPLICATE_SUFFIX.fullmatch(column)
    if match is None:
        return column, 1
    return match[1], int(match[2])


def word_meanings(word: str) -> frozenset[str]:
    """Return the meanings of an English word in a column name; none for unknown words."""
    return _load_vocabulary().meanings.get(word, frozenset())


class ColumnName(NamedTuple):
    """A parsed column name."""

    words: tuple[str, ...]
    """Its words in English."""
    role: str
    """The meaning of its last noun: `score` for `Response A rating`."""
    side: str
    """Which of several responses it is about: `a`, `2`, `left`."""
    qualities: frozenset[str]
    """Its adjectives for the responses: `good`, `earlier`."""
    denied: bool
    """Whether a word such as `not` negates it."""
    unknown: tuple[str, ...]
    """Words outside the vocabulary, such as the name of a person or a model."""

    @property
    def base(self) -> tuple[str, ...]:
        """The words that `Answer A` and `Answer B` have in common."""
        return tuple(word for word in self.words if word != self.side)

    def has_meaning(self, *meaning: str) -> bool:
        """Return whether one of its words has one of these meanings."""
        return any(not word_meanings(word).isdisjoint(meaning) for word in self.words)


@lru_cache(1 << 12)
def parse_column_name(column: str) -> ColumnName:
    """Parse a column name into its words, role, side and qualities."""
    text = without_notes(_NUMBERING.sub("", PROMPTFOO_COLUMN.sub(r"\1", column)))
    words = _split_words(text) or tuple(text.split())  # a name such as 👍 has no word characters
    side = _find_side(words)
    content_words = [word for word in words if word != side and "filler" not in word_meanings(word)]
    roles = [role for word in content_words for role in sorted(_ROLES & word_meanings(word))]
    qualities = frozenset(_QUALITIES) & {meaning for word in content_words for meaning in word_meanings(word)}
    denied = any("not" in word_meanings(word) for word in content_words)
    unknown = tuple(word for word in content_words if not word_meanings(word))
    return ColumnName(words, roles[-1] if roles else "", side, qualities, denied, unknown)


def _split_words(text: str) -> tuple[str, ...]:
    """Return the normalised words of a name, with a trailing digit as a separate word."""
    words: list[str] = []
    for word in normalise_name(text).split("_"):
        match = _NUMBERED.fullmatch(word)
        if match:
            words += filter(None, match.groups())
    return tuple(words)


def _find_side(words: tuple[str, ...]) -> str:
    """Return the only side word, if it is the first or last word or the name has three words; else ""."""
    sides = SIDE_WORDS.intersection(words)
    if len(sides) != 1:
        return ""
    (side,) = sides
    if side in (words[0], words[-1]) or len(words) == 3:
        return side
    return ""


ATTRIBUTES = tuple(sorted(word for word, known in _load_vocabulary().meanings.items() if "attribute" in known))
"""The attributes by which a response can be rated, such as accuracy."""
