"""Split an answer into the claims that need support, and word each as a hypothesis for an entailment model."""

from __future__ import annotations

import re
from dataclasses import dataclass

from preftune.judges.answers import is_non_answer
from preftune.judges.answers.words import find_content_words, is_yes_no_question
from preftune.judges.completion import strip_reasoning
from preftune.text import count_words

MAX_FRAGMENT_WORDS = 4
"""An answer of at most this many words, such as "Within 30 days.", says something only together with its question."""
_SENTENCE_BOUNDARY = re.compile(
    r"(?<!\b[A-Z]\.)(?<!\b[DMS][rst]\.)(?<!\bMrs\.)(?<!\b[ei]\.[ge]\.)(?<=[.!?])\s+(?![a-z])|(?<=[。！？])|\n"
)
_MARKUP = re.compile(r"^\s*(?:[-*•#]+|\d+[.)])\s+|\*\*|`", re.MULTILINE)
_POLARITY = re.compile(
    r"(?:(?P<yes>yes|sure|of course|certainly|absolutely|no problem|ja|oui|sí|是的|可以)"
    r"|no|unfortunately not|nein|non|不是|不行|不可以)\s*(?:[,.!，。！]\s*|$)",
    re.IGNORECASE,
)
_INVERTED_QUESTION = re.compile(r"(can|could|may|must|do|does|is|are|will) (I|we|you|it|there) (.+)\?", re.IGNORECASE)
_OTHER_SPEAKER = {"i": "you", "we": "you", "you": "we"}
_COURTESIES = frozenset(
    find_content_words(
        "hello hi hey good bye goodbye thank welcome glad happy sorry help assist question ask enjoy pleasure "
        "hallo guten danke dank gern gerne bonjour merci hola gracias 好 谢 客气 再见"
    )
)
_COURTESY_WORDS = _COURTESIES.union(
    find_content_words(
        "dear morning afternoon evening day today great nice fine very much helpful asking any anything else more "
        "other further if need I'm I'll I'd and or doing tag morgen vielen bitte 不"
    )
)
"""A courtesy has one of `_COURTESIES`, and no other words than these."""


@dataclass(frozen=True)
class Claim:
    """A sentence of an answer, and the statement that the passages must entail."""

    sentence: str
    hypothesis: str
    is_denial: bool = False
    """The sentence says "no": the passages must contradict the hypothesis, which restates the question."""
    includes_question: bool = False


def split_sentences(text: str) -> list[str]:
    """Split a text into sentences and list items, without Markdown markers."""
    parts = _SENTENCE_BOUNDARY.split(_MARKUP.sub("", text))
    return [part.strip() for part in parts if any(character.isalnum() for character in part)]


def is_courtesy(text: str) -> bool:
    """Return whether a text is only a greeting, thanks or an offer of help."""
    words = set(find_content_words(text.casefold().replace("feel free", "")))
    return words <= _COURTESY_WORDS and not words.isdisjoint(_COURTESIES)


def is_abstention(sentence: str, fallback: str = "") -> bool:
    """Return whether a sentence belongs to the fallback reply, or says "I don't know" and nothing else."""
    if _normalize(sentence) in map(_normalize, split_sentences(fallback)):
        return True
    clauses = re.split(r"[,;，；]|\bbut\b", sentence)
    return is_non_answer(sentence) and is_non_answer(clauses[-1]) and not re.search(r"\d", sentence)


def _normalize(sentence: str) -> str:
    return re.sub(r"\W+", "", sentence).casefold()


def extract_claims(answer: str, question: str = "", fallback: str = "") -> list[Claim]:
    """Return the claims of an answer. Reasoning, questions, courtesies, abstentions and list titles are none."""
    sentences = split_sentences(strip_reasoning(answer))
    statements = []
    for sentence in sentences:
        introduces_list = sentence.endswith((":", "：")) and sentence != sentences[-1]
        is_list_number = re.fullmatch(r"\d\d?[.)]", sentence) and sentence != sentences[-1]
        if introduces_list or is_list_number or sentence.endswith(("?", "？")):
            continue
        if not is_abstention(sentence, fallback) and not is_courtesy(sentence):
            statements.append(sentence)
    if is_courtesy(question):  # "No problem!" then answers nothing
        question = ""
    claims = []
    for sentence in dict.fromkeys(statements):
        claims += _build_claims(sentence, question, statements)
    return claims


def _build_claims(sentence: str, question: str, statements: list[str]) -> list[Claim]:
    polarity = _POLARITY.match(sentence)
    body = sentence[polarity.end() :] if polarity else sentence
    has_body = not polarity or bool(find_content_words(body))
    is_fragment = has_body and count_words(body) <= MAX_FRAGMENT_WORDS
    if question and is_fragment and (polarity or len(statements) == 1):
        return [Claim(sentence, f"{question} {sentence}", includes_question=True)]
    claims = [Claim(sentence, body[:1].upper() + body[1:])] if has_body else []
    if polarity and question and not _restates_question(" ".join(statements), question):
        # "Can I pay in cash?" - "Yes, we take cards." has a true sentence and an unsupported "yes".
        is_only_statement = not has_body and len(statements) == 1
        if is_only_statement or is_yes_no_question(question):
            claims.append(Claim(sentence, _to_statement(question), not polarity["yes"], includes_question=True))
    return claims


def _restates_question(answer: str, question: str) -> bool:
    asked = set(find_content_words(question))
    missing = set(find_content_words(question, answer.replace(". ", " ").replace("! ", " ")))
    return bool(asked) and 2 * len(missing) <= len(asked)


def _to_statement(question: str) -> str:
    """Turn "Can I pay by card?" into "You can pay by card.", which NLI models understand better."""
    inverted = _INVERTED_QUESTION.fullmatch(question.strip())
    if not inverted:
        return question
    verb, subject, rest = inverted.groups()
    subject = _OTHER_SPEAKER.get(subject.lower(), subject)
    return f"{subject.capitalize()} {verb.lower()} {rest}."
