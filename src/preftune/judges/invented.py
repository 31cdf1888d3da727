"""What an answer states that stands nowhere: numbers, names and promises that neither the question nor the known texts have.

It says nothing of what is true: a text that has the same words can say something else. Names are found by their capital letters, so not in
Chinese, and not in German, where all nouns have them.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from pathlib import Path

from preftune.data.facts import open_facts
from preftune.data.formats.order import strict_pairs
from preftune.data.records import Example
from preftune.judges.answers.quantities import quantities_in
from preftune.judges.answers.words import plain_word
from preftune.judges.completion import without_thoughts
from preftune.language import t

SHOWN = 5
"""Inventions that are named in a line."""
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


def statements(text: str) -> Iterator[tuple[str, str]]:
    """Every number, name and promise in a text: as it stands there, and in the form in which two texts are compared."""
    text = _LISTED.sub("\n", text)
    for quantity in quantities_in(text):
        if quantity.in_digits or quantity.unit:
            yield text[quantity.start : quantity.end], str(quantity)
    names = [name for name in _NAME.findall(text) if name not in _NO_NAMES]
    is_title = len(names) > 3 and 2 * len(names) > len(text.split())
    if not is_title and len(_GERMAN.findall(text)) < 2:
        yield from ((name, plain_word(name)) for name in names)
    yield from ((found[0], str(found.lastgroup)) for found in _PROMISE.finditer(text))


class KnownTexts:
    """What texts say, as far as it can be looked up: their numbers, their promises and all their words."""

    def __init__(self, texts: Iterable[str]) -> None:
        self.said: set[str] = set()
        for text in texts:
            self.said |= _said(text)

    def invented(self, question: str, answer: str) -> list[str]:
        """The statements of an answer that stand neither here nor in the question, each once. Thoughts before an answer state nothing."""
        own = _said(question)
        return list(
            dict.fromkeys(
                words
                for words, plain in statements(without_thoughts(answer))
                if plain not in self.said and plain not in own
            )
        )


def _said(text: str) -> set[str]:
    return {plain_word(word) for word in re.findall(r"[\w'-]+", text)} | {plain for _, plain in statements(text)}


def texts_of(example: Example) -> list[str]:
    """What a record says: its prompt, the responses that are not the worse ones, and what else its row holds."""
    worse = {pair[1] for pair in strict_pairs(example)} | {
        n for n, one in enumerate(example.responses) if one.label is False
    }
    said = [response.text for n, response in enumerate(example.responses) if n not in worse]
    return [
        question_of(example),
        *said,
        *(text for text in (example.reference_answer, *example.meta.values()) if isinstance(text, str)),
    ]


def question_of(example: Example) -> str:
    """All turns of a prompt as one text."""
    return example.prompt if isinstance(example.prompt, str) else "\n".join(turn.content for turn in example.prompt)


@cache
def known_documents(folder: Path) -> KnownTexts:
    """What the documents in a folder say."""
    return KnownTexts(map(str, open_facts(folder).passages()))


def summary(found: Iterable[Sequence[Sequence[str]]], models: Sequence[str]) -> str:
    """How many answers of each model state what stands nowhere, with what the last model invents most often. `found`: for each question."""
    found = list(found)
    count = lambda side: sum(bool(answers[side]) for answers in found)
    each = t(", ").join(
        t("{model} in {n} of {all}", model=model, n=count(side), all=len(found)) for side, model in enumerate(models)
    )
    most = Counter(words.casefold() for answers in found for words in answers[-1]).most_common(SHOWN)
    named = t(" (most often: {words})", words=t(", ").join(words for words, _ in most)) if most else ""
    return t(
        "Answers with numbers, names or promises that stand nowhere in your data: {each}{named}.",
        each=each,
        named=named,
    )
