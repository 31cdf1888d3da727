"""What a sentence answers in words: those that it adds to its question, without a remark behind them and without what it denies."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache

from preftune.judges.answers.quantities import quantities_in
from preftune.text import FUNCTION_WORDS

_ARTICLES = frozenset(("a", "an", "the", "der", "die", "das", "den", "le", "la", "les", "el", "los", "las"))
_IS = frozenset(("is", "are", "was", "were", "ist", "sind", "war", "est", "es", "是"))
_LINKS = {"und": "and", "et": "and", "y": "and", "和": "and", "oder": "or", "ou": "or", "或": "or"}
_RELATIONS = frozenset(
    re.findall(
        r"\w+",
        "under over above below before after behind near without unter über vor nach hinter neben ohne sous sur bajo sobre",
    )
)
"""The words behind these are no answer without them."""
_NOT = re.compile(
    r"\b(?:not|never|neither|cannot|nicht|kein\w*|nie|pas|jamais)\b|n't\b|^\W*(?:no|nein|non)\b|\bno (?=\w)|[不没非]|ない|ません"
)
_DENIES = re.compile(r"\b(?:no|not|never|without|nicht|kein\w*|ohne|pas|sans|sin)\W+\w+|[不没非]\w")
"""What a question denies itself: "Which coffee has no caffeine?"."""
_BESIDES = re.compile(
    r"\A[^:]*:(?=\W*\w)|\b(?:than|als)\b.*|比.*|(?<=\w) \([^()]*\)|\b(?:is|are|was|were) \w+ by\b", re.DOTALL
)
"""A title before an answer, what something is compared with, a remark in parentheses, and the verb of "it was written by Goethe"."""
_SENTENCE = re.compile(r"(?<!\b[^\W\d])(?<!\b[dmsj][rst])[.!?]+(?=\s|\Z)|\n+")
_PART = re.compile(r"[,;:()\[\]–—]|\bbut\b|\bsondern\b|而")
_TOKEN = re.compile(r"\d[\d.]*[a-z]*|[\u3040-\u30ff\u3400-\u9fff]|[^\W\u3040-\u9fff]+")
_CHOICE = re.compile(r"(\w+),? (?:or|oder|ou|o) (?:the |die |der |das )?(\w+)|(\w)还是(\w)")
_WHO = re.compile(r"\b(?:who|wer|qui|quién)\b|谁|誰")
_WHICH = re.compile(
    rf"{_WHO.pattern}|\b(?:what|which|was|welche[rsnm]?|quel(?:le)?s?|cuál|qué|quale?)\b|什么|哪|何|どこ"
)
_OPEN = re.compile(
    rf"{_WHICH.pattern}|\b(?:how|when|where|why|wie|wann|wo|woher|warum|comment|combien|quand|où|pourquoi|cómo|cuánto|cuándo|dónde)\b"
    r"|怎|为什么|多少|几|多[久长大高远重]"
)


@dataclass(frozen=True)
class Statement:
    """The words of an answer, in order."""

    words: tuple[str, ...]
    starts: frozenset[int] = frozenset()
    """Where an answer may begin that the sentence ends with: behind a word that says nothing."""

    def agrees(self, other: Statement) -> bool:
        """Whether both say the same, or one only ends with what the other says: "It was a certain Smith" and "Smith"."""
        listed = "and" in self.words and sorted(self.words) == sorted(other.words)
        return self.words == other.words or listed or self._ends_with(other) or other._ends_with(self)

    def _ends_with(self, other: Statement) -> bool:
        start = len(self.words) - len(other.words)
        return bool(other.words) and start in self.starts and self.words[start:] == other.words


def statement(text: str, question: str = "") -> Statement:
    """What a text answers: its sentence with all words of the question, else the first or last one, whichever adds less to it."""
    sentences = [sentence for sentence in _SENTENCE.split(_alike(text)) if _TOKEN.search(sentence)]
    topic = {*added(question)}
    shared = lambda sentence: len(topic & set(map(plain_word, _tokens(sentence))))
    whole = [sentence for sentence in sentences if topic and shared(sentence) == len(topic)]
    for asked in (
        _asked(question),
        frozenset[str](),
    ):  # an answer with nothing but words of the question chooses one of them
        for chosen in (whole, [*sentences[:1], *sentences[-1:]]):
            said = [
                (len(one.words), -shared(sentence), one)
                for sentence in chosen
                if (one := _said(sentence, asked, question)).words
            ]
            if said:
                return min(said, key=lambda each: each[:2])[2]
    return Statement(())


def added(text: str, question: str = "") -> list[str]:
    """The words of a text that say something, and do not stand in its question."""
    asked = _asked(question)
    return [plain_word(word) for word in _tokens(_alike(text)) if not _is_known(word, asked)]


def affirms(text: str, question: str) -> bool | None:
    """Whether a text repeats what its question asks, or denies it; None if it does neither."""
    rest = [word for word in added(text, question) if not _NOT.search(word)]
    asked = {*added(question)}
    return None if rest or not asked or text.endswith("?") or not asked <= {*added(text)} else not _NOT.search(text)


def asks_whether(question: str) -> bool:
    """Whether a question can be answered by yes or no."""
    return question.rstrip().endswith(("?", "？")) and not _OPEN.search(question.casefold())


def plain_word(word: str) -> str:
    """`Monday's` and `Mondays` as `monday`."""
    word = word.casefold().removesuffix("'s")
    return word.rstrip("s") or word


def _said(sentence: str, asked: frozenset[str], question: str) -> Statement:
    words, starts, denied = list[str](), set[int](), list[str]()
    who, which = _WHO.search(question), _WHICH.search(question)
    for denies in _DENIES.findall(question) if which else ():
        sentence = sentence.replace(denies, " ")
    for part in _PART.split(_BESIDES.sub(" ", sentence)):
        tokens = _tokens(part)
        if _NOT.search(part):
            denied = denied or [
                "not",
                *(plain_word(word) for word in tokens if not (_is_known(word, asked) or _NOT.search(word))),
            ]
            continue
        if words and tokens and tokens[0] in _IS:
            words, starts = [], set()  # "The capital, a city of ten million, is Lima"
        elif (
            words
            and tokens
            and tokens[0] != "or"
            and (tokens[0] in FUNCTION_WORDS or not FUNCTION_WORDS.isdisjoint({*tokens} - _ARTICLES))
        ):
            break  # a remark; in "Lima, Ohio" and in a list all words count
        for n, (before, word) in enumerate(zip(["", *tokens], tokens, strict=False)):
            if (
                which
                and words
                and word in _IS
                and any(plain_word(later) in asked - FUNCTION_WORDS for later in tokens[n:])
            ):
                return Statement(tuple(words))  # "Lima is the capital and largest city"
            if not _is_known(word, asked):
                begins = _is_known(before, asked) or (who and before not in ("and", "or"))
                if before and begins and not (words and words[-1] in _RELATIONS):
                    starts.add(len(words))
                words.append(plain_word(word))
    return Statement(tuple(words), frozenset(starts)) if words else Statement(tuple(denied))


def _alike(text: str) -> str:
    """A text in small letters, with each quantity as one word."""
    parts, at = list[str](), 0
    for quantity in quantities_in(text):
        parts += [text[at : quantity.start], f" {quantity} "]
        at = quantity.end
    return "".join([*parts, text[at:]]).lower()


def _tokens(text: str) -> list[str]:
    return [_LINKS.get(word, word) for word in _TOKEN.findall(text)]


def _is_known(word: str, asked: frozenset[str]) -> bool:
    plain = plain_word(word)
    return (
        word in FUNCTION_WORDS
        or plain in asked
        or (len(word) > 3 and any(_have_one_stem(plain, other) for other in asked))
    )


def _have_one_stem(word: str, other: str) -> bool:
    """Whether they differ only in their endings: `return` and `returned`."""
    return len(other) > 3 and abs(len(word) - len(other)) < 4 and (word.startswith(other) or other.startswith(word))


@lru_cache(maxsize=1024)
def _asked(question: str) -> frozenset[str]:
    """The words of a question but those that it offers as answers. A text before the question is none of it."""
    sentences = [sentence for sentence in re.split(r"(?<=\?)|\n+", question) if _TOKEN.search(sentence)]
    last = next((sentence for sentence in reversed(sentences) if "?" in sentence), sentences[-1] if sentences else "")
    offered = {plain_word(word) for found in _CHOICE.findall(last.casefold()) for word in found if word}
    return frozenset(map(plain_word, _tokens(_alike(re.split(r"[.!]\s", last)[-1])))) - offered
