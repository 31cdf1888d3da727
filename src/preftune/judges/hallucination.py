"""Lexical hallucination detection: numbers, names and promises that are in neither the question nor the known texts.

It does not check truth: a text with the same words can say something else. Names are detected by their capital letters,
which does not work in Chinese, nor in German, where all nouns have them.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from pathlib import Path

from preftune.data.formats.order import strict_pairs
from preftune.data.records import Example
from preftune.data.retrieval import open_retriever
from preftune.judges.answers.quantities import find_quantities
from preftune.judges.answers.words import normalize_word
from preftune.judges.completion import strip_reasoning
from preftune.language import t

MAX_CLAIMS_LISTED = 5
"""Number of unsupported claims that the summary lists."""
_LISTED = re.compile(r"^\s*\d+[.)]\s", re.MULTILINE)
_NAME = re.compile(
    r"(?<=[^\W\d_A-Z][,;]\s)[A-Z][\w'-]+|(?<=[^\W\d_]\s)[A-Z][\w'-]+"
    r"|\b[A-Z]{2,}\b|\b[A-Z]\w+(?= (?:or|and|&) [A-Z])|[\u4e00-\u9fff](?:先生|女士|小姐|经理)"
)
_NO_NAMES = frozenset(("I", "I'm", "I'll", "I've", "I'd", "OK"))
_GERMAN = re.compile(r"\b(?:der|das|dem|den|und|ist|sind|nicht|mit|für|eine?|einen|wir|Sie|am|im|zu)\b")
_PROMISES = {
    "refund": r"refund|reimburs|money back|退款|赔偿",
    "discount": r"discount|voucher|coupon|折扣|优惠|代金券",
    "guarantee": "guarantee|保证",
    "free": "free of charge|for free|(?:is|are|delivered) free|免费|赠送",
    "replacement": r"replacement|(?:a|another) new one",
    "compensation": "compensat",
    "call": r"(?:call|get|write) (?:you )?back",
    "weekend": "weekend",
    "tomorrow": "tomorrow|明天",
}
_PROMISE = re.compile(
    "|".join(rf"(?P<{name}>(?<![a-z])(?:{words})[a-z]*)" for name, words in _PROMISES.items()), re.IGNORECASE
)


def extract_claims(text: str) -> Iterator[tuple[str, str]]:
    """Yield every number, name and promise in a text, as (original text, normalised form)."""
    text = _LISTED.sub("\n", text)
    for quantity in find_quantities(text):
        if quantity.in_digits or quantity.unit:
            yield text[quantity.start : quantity.end], str(quantity)
    names = [name for name in _NAME.findall(text) if name not in _NO_NAMES]
    is_title = len(names) > 3 and 2 * len(names) > len(text.split())
    if not is_title and len(_GERMAN.findall(text)) < 2:
        yield from ((name, normalize_word(name)) for name in names)
    yield from ((match[0], str(match.lastgroup)) for match in _PROMISE.finditer(text))


class ClaimChecker:
    """The numbers, promises and words of reference texts, against which claims are checked."""

    def __init__(self, texts: Iterable[str]) -> None:
        self.said: set[str] = set()
        for text in texts:
            self.said |= _extract_known_terms(text)

    def invented(self, question: str, answer: str) -> list[str]:
        """Return the distinct claims of an answer that are in neither these texts nor the question.

        Reasoning before the answer is ignored.
        """
        in_question = _extract_known_terms(question)
        unsupported = [
            claim
            for claim, normalised in extract_claims(strip_reasoning(answer))
            if normalised not in self.said and normalised not in in_question
        ]
        return list(dict.fromkeys(unsupported))


def _extract_known_terms(text: str) -> set[str]:
    words = {normalize_word(word) for word in re.findall(r"[\w'-]+", text)}
    return words | {normalised for _, normalised in extract_claims(text)}


def collect_trusted_texts(example: Example) -> list[str]:
    """Return a record's trusted texts: its prompt, the responses that are not rejected, and its other columns."""
    rejected = {pair[1] for pair in strict_pairs(example)}
    rejected |= {index for index, response in enumerate(example.responses) if response.label is False}
    accepted = [response.text for index, response in enumerate(example.responses) if index not in rejected]
    columns = [text for text in (example.reference_answer, *example.meta.values()) if isinstance(text, str)]
    return [join_prompt_turns(example), *accepted, *columns]


def join_prompt_turns(example: Example) -> str:
    """Join all turns of a prompt into one text."""
    if isinstance(example.prompt, str):
        return example.prompt
    return "\n".join(turn.content for turn in example.prompt)


@cache
def load_claim_checker(folder: Path) -> ClaimChecker:
    """Index the documents in a folder for claim checking."""
    return ClaimChecker(map(str, open_retriever(folder).passages()))


def summarize_hallucinations(found: Iterable[Sequence[Sequence[str]]], models: Sequence[str]) -> str:
    """Summarise each model's hallucination count, and the last model's most frequent unsupported claims.

    `found[question][model]` lists the unsupported claims of that answer.
    """
    found = list(found)
    counts = []
    for side, model in enumerate(models):
        count = sum(bool(answers[side]) for answers in found)
        counts.append(t("{model} in {n} of {all}", model=model, n=count, all=len(found)))
    each = t(", ").join(counts)
    frequent = Counter(claim.casefold() for answers in found for claim in answers[-1]).most_common(MAX_CLAIMS_LISTED)
    named = ""
    if frequent:
        named = t(" (most often: {words})", words=t(", ").join(claim for claim, _ in frequent))
    return t(
        "Answers with numbers, names or promises that stand nowhere in your data: {each}{named}.",
        each=each,
        named=named,
    )
