"""Free-text answer matching by the content words that an answer adds to its question, without remarks and denials."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache

from preftune.judges.answers.quantities import find_quantities
from preftune.text import FUNCTION_WORDS

_ARTICLES = frozenset(("a", "an", "the", "der", "die", "das", "den", "le", "la", "les", "el", "los", "las"))
_IS = frozenset(("is", "are", "was", "were", "ist", "sind", "war", "est", "es", "是"))
_LINKS = {"und": "and", "et": "and", "y": "and", "和": "and", "oder": "or", "ou": "or", "或": "or"}
_RELATIONS = frozenset(
    re.findall(
        r"\w+",
        "under over above below before after behind near without "
        "unter über vor nach hinter neben ohne sous sur bajo sobre",
    )
)
"""Prepositions that belong to the answer: the words after them don't count on their own."""
_NOT = re.compile(
    r"\b(?:not|never|neither|cannot|nicht|kein\w*|nie|pas|jamais)\b|n't\b|^\W*(?:no|nein|non)\b|\bno (?=\w)"
    r"|[不没非]|ない|ません"
)
_NEGATED_PHRASE = re.compile(r"\b(?:no|not|never|without|nicht|kein\w*|ohne|pas|sans|sin)\W+\w+|[不没非]\w")
"""A negation that belongs to the question: "Which coffee has no caffeine?"."""
_ASIDES = re.compile(
    r"\A[^:]*:(?=\W*\w)|\b(?:than|als)\b.*|比.*|(?<=\w) \([^()]*\)|\b(?:is|are|was|were) \w+ by\b", re.DOTALL
)
"""Asides: a title before the answer, a comparison, a remark in parentheses, the verb of "was written by Goethe"."""
_SENTENCE = re.compile(r"(?<!\b[^\W\d])(?<!\b[dmsj][rst])[.!?]+(?=\s|\Z)|\n+")
_CLAUSE_BOUNDARY = re.compile(r"[,;:()\[\]–—]|\bbut\b|\bsondern\b|而")
_TOKEN = re.compile(r"\d[\d.]*[a-z]*|[\u3040-\u30ff\u3400-\u9fff]|[^\W\u3040-\u9fff]+")
_CHOICE = re.compile(r"(\w+),? (?:or|oder|ou|o) (?:the |die |der |das )?(\w+)|(\w)还是(\w)")
_WHO = re.compile(r"\b(?:who|wer|qui|quién)\b|谁|誰")
_WHICH = re.compile(
    rf"{_WHO.pattern}|\b(?:what|which|was|welche[rsnm]?|quel(?:le)?s?|cuál|qué|quale?)\b|什么|哪|何|どこ"
)
_OPEN_QUESTION = re.compile(
    rf"{_WHICH.pattern}|\b(?:how|when|where|why|wie|wann|wo|woher|warum"
    r"|comment|combien|quand|où|pourquoi|cómo|cuánto|cuándo|dónde)\b"
    r"|怎|为什么|多少|几|多[久长大高远重]"
)


@dataclass(frozen=True)
class AnswerWords:
    """The words of an answer, in order."""

    words: tuple[str, ...]
    starts: frozenset[int] = frozenset()
    """Indices at which a shorter, trailing answer may begin: after a word without content."""

    def agrees(self, other: AnswerWords) -> bool:
        """Return whether both are equal, or one ends with the other, as with "It was a certain Smith" and "Smith"."""
        same_list = "and" in self.words and sorted(self.words) == sorted(other.words)
        return self.words == other.words or same_list or self._ends_with(other) or other._ends_with(self)

    def _ends_with(self, other: AnswerWords) -> bool:
        start = len(self.words) - len(other.words)
        return bool(other.words) and start in self.starts and self.words[start:] == other.words


def extract_answer_words(text: str, question: str = "") -> AnswerWords:
    """Extract the answer of a text from the sentence that adds least to the question.

    Sentences with all content words of the question are preferred. Otherwise the first or the last one is used.
    """
    sentences = [sentence for sentence in _SENTENCE.split(_normalize_quantities(text)) if _TOKEN.search(sentence)]
    topic = set(find_content_words(question))

    def count_topic_words(sentence: str) -> int:
        return len(topic & set(map(normalize_word, _split_words(sentence))))

    on_topic = [sentence for sentence in sentences if topic and count_topic_words(sentence) == len(topic)]
    # The second pass ignores no words: an answer made only of words of the question chooses one of them.
    for question_words in (_extract_question_words(question), frozenset[str]()):
        for chosen in (on_topic, [*sentences[:1], *sentences[-1:]]):
            candidates = []
            for sentence in chosen:
                candidate = _extract_from_sentence(sentence, question_words, question)
                if candidate.words:
                    candidates.append((len(candidate.words), -count_topic_words(sentence), candidate))
            if candidates:
                return min(candidates, key=lambda ranked: ranked[:2])[2]
    return AnswerWords(())


def find_content_words(text: str, question: str = "") -> list[str]:
    """Return the content words of a text that are not in its question."""
    question_words = _extract_question_words(question)
    return [
        normalize_word(word)
        for word in _split_words(_normalize_quantities(text))
        if not _is_uninformative(word, question_words)
    ]


def infer_yes_or_no(text: str, question: str) -> bool | None:
    """Return True if a text restates its question, False if it negates it, and None if it does neither."""
    new_words = [word for word in find_content_words(text, question) if not _NOT.search(word)]
    topic = set(find_content_words(question))
    if new_words or not topic or text.endswith("?") or not topic <= set(find_content_words(text)):
        return None
    return not _NOT.search(text)


def is_yes_no_question(question: str) -> bool:
    """Return whether a question can be answered by yes or no."""
    return question.rstrip().endswith(("?", "？")) and not _OPEN_QUESTION.search(question.casefold())


def normalize_word(word: str) -> str:
    """Normalise case, plural and possessive: `Monday's` and `Mondays` become `monday`."""
    word = word.casefold().removesuffix("'s")
    return word.rstrip("s") or word


def _extract_from_sentence(sentence: str, question_words: frozenset[str], question: str) -> AnswerWords:
    """Extract the answer words of one sentence. A negated clause counts only if there is nothing else."""
    words: list[str] = []
    starts: set[int] = set()
    denied: list[str] = []
    asks_who = _WHO.search(question)
    asks_which = _WHICH.search(question)
    for clause in _split_clauses(sentence, question):
        tokens = _split_words(clause)
        if _NOT.search(clause):
            content = [word for word in tokens if not (_is_uninformative(word, question_words) or _NOT.search(word))]
            denied = denied or ["not", *map(normalize_word, content)]
            continue
        if words and tokens and tokens[0] in _IS:  # "The capital, a city of ten million, is Lima"
            words = []
            starts = set()
        elif words and tokens and _is_remark(tokens):
            break
        for n, (before, word) in enumerate(zip(["", *tokens], tokens, strict=False)):
            if asks_which and words and word in _IS and _mentions_topic(tokens[n:], question_words):
                return AnswerWords(tuple(words))  # "Lima is the capital and largest city"
            if not _is_uninformative(word, question_words):
                may_start = _is_uninformative(before, question_words) or (asks_who and before not in ("and", "or"))
                if before and may_start and not (words and words[-1] in _RELATIONS):
                    starts.add(len(words))
                words.append(normalize_word(word))
    if not words:
        return AnswerWords(tuple(denied))
    return AnswerWords(tuple(words), frozenset(starts))


def _split_clauses(sentence: str, question: str) -> list[str]:
    """Split a sentence into clauses, without asides and without negations that repeat the question."""
    if _WHICH.search(question):
        for negation in _NEGATED_PHRASE.findall(question):
            sentence = sentence.replace(negation, " ")
    return _CLAUSE_BOUNDARY.split(_ASIDES.sub(" ", sentence))


def _is_remark(tokens: list[str]) -> bool:
    """Return whether a later clause is a remark. In "Lima, Ohio" and in a list, all words count."""
    if tokens[0] == "or":
        return False
    return tokens[0] in FUNCTION_WORDS or not FUNCTION_WORDS.isdisjoint(set(tokens) - _ARTICLES)


def _mentions_topic(tokens: list[str], question_words: frozenset[str]) -> bool:
    return not (question_words - FUNCTION_WORDS).isdisjoint(map(normalize_word, tokens))


def _normalize_quantities(text: str) -> str:
    """Lower-case a text and write each quantity as one canonical word."""
    parts: list[str] = []
    end = 0
    for quantity in find_quantities(text):
        parts += [text[end : quantity.start], f" {quantity} "]
        end = quantity.end
    return "".join([*parts, text[end:]]).lower()


def _split_words(text: str) -> list[str]:
    return [_LINKS.get(word, word) for word in _TOKEN.findall(text)]


def _is_uninformative(word: str, question_words: frozenset[str]) -> bool:
    plain = normalize_word(word)
    if word in FUNCTION_WORDS or plain in question_words:
        return True
    return len(word) > 3 and any(_have_one_stem(plain, other) for other in question_words)


def _have_one_stem(word: str, other: str) -> bool:
    """Return whether two words differ only in their endings, like `return` and `returned`."""
    return len(other) > 3 and abs(len(word) - len(other)) < 4 and (word.startswith(other) or other.startswith(word))


@lru_cache(maxsize=1024)
def _extract_question_words(question: str) -> frozenset[str]:
    """Return the words of a question, except the options that it offers. Text before the question is ignored."""
    sentences = [sentence for sentence in re.split(r"(?<=\?)|\n+", question) if _TOKEN.search(sentence)]
    questions = [sentence for sentence in sentences if "?" in sentence]
    last = (questions or sentences or [""])[-1]
    options: set[str] = set()
    for groups in _CHOICE.findall(last.casefold()):
        options.update(normalize_word(word) for word in groups if word)
    words = _split_words(_normalize_quantities(re.split(r"[.!]\s", last)[-1]))
    return frozenset(map(normalize_word, words)) - options
