"""Group records by their normalised first user turn, so that variants of one question stay on one side of a split.

The keys decide what stored runs and projects hold out. A change to them needs a new `SplitRule` in `runs/manifest.py`.
"""

from __future__ import annotations

import hashlib
import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from preftune.data.formats.identity import record_id, without_retrieved_context
from preftune.data.formats.turns import list_prompt_images
from preftune.data.records import Example, Message
from preftune.text import count_words

COMMON_SHARE = 0.05
COMMON_VARIANTS = 10
"""An opening is common if more than `COMMON_SHARE` of the records have it and they continue in this many ways."""
DOMINANT_SHARE = 0.5
DOMINANT_VARIANTS = 3
"""Above `DOMINANT_SHARE` of the records, this many different continuations are enough."""
GREETING_WORDS = 2
GREETING_LETTERS = 12

# An explicit list, because Unicode categories change between Python versions and count * / % # as punctuation.
_PUNCTUATION = ".,!?;:'\"`_~‘’‚“”„«»‹›¿¡·・。、「」『』《》〈〉【】،؛؟۔।॥"
_INVISIBLE = "\u00ad\u200b\u200c\u200d\u200e\u200f\u2060\ufe0f\ufeff"
_IGNORED = dict.fromkeys(map(ord, _PUNCTUATION + _INVISIBLE))
_DIGIT_SEPARATOR = re.compile(r"(\d)[\s.,:;]+(?=\d)")
_DASH = re.compile(r"[-\u2010-\u2015](?!\d)")
_BRACKET_AT_LETTER = re.compile(r"[()\[\]](?:(?=[^\W\d])|(?<=[^\W\d].))")


def fold_text(text: str) -> str:
    """Return the text in lower case and in Unicode's compatibility form (NFKC)."""
    return unicodedata.normalize("NFKC", text).casefold()


def normalize_text(text: str) -> str:
    """Remove differences in case, Unicode form, white space and sentence punctuation. Symbols and numbers are kept.

    >>> [normalize_text(text) for text in ("What's an E-mail?", "ＡＩ 是什么？", "(1 + 2) * 3.5 > -4?", "?!")]
    ['whatsanemail', 'ai是什么', '(1+2)*3|5>-4', '?!']
    """
    folded = fold_text(text)
    normalized = _DIGIT_SEPARATOR.sub(r"\1|", folded)  # 3.5 is not 35
    normalized = "".join(normalized.translate(_IGNORED).split())
    if normalized.isalnum():  # most prose; there is no dash or bracket to search for
        return normalized
    normalized = _DASH.sub("", normalized)
    normalized = _BRACKET_AT_LETTER.sub("", normalized)
    return normalized or folded.strip()


@dataclass(frozen=True, slots=True)
class Question:
    """The part of a prompt that decides its group. Records with the same `key` (16 hex digits) are one group."""

    key: str
    text: str
    images: tuple[str, ...] = ()
    after_common_opening: bool = False


def first_question(example: Example) -> Question:
    """Return the first user turn that is more than a greeting. It depends on this record alone."""
    return next(_candidate_questions(example))


def find_questions(examples: Sequence[Example]) -> list[Question]:
    """Return the question of each record: its `first_question`, unless that is a common opening.

    Records with a common opening, such as one instruction before every conversation, are grouped by their next user
    turn instead, or by the whole prompt if there is none. The result does not depend on the order of the records.
    """
    questions = [first_question(example) for example in examples]
    for index, question in _skip_common_openings(examples, dict(enumerate(questions)), depth=1).items():
        questions[index] = question
    return questions


def _skip_common_openings(
    examples: Sequence[Example], questions: dict[int, Question], depth: int
) -> dict[int, Question]:
    """Return later questions, by record index, for those `questions` that are common openings."""
    groups = defaultdict[str, list[int]](list)
    for index, question in questions.items():
        groups[question.key].append(index)

    replaced: dict[int, Question] = {}
    for group in groups.values():
        share = len(group) / len(examples)
        if share <= COMMON_SHARE:
            continue
        later: dict[int, Question] = {}
        for index in group:
            following = next(_candidate_questions(examples[index], depth), None)
            if following is not None:
                later[index] = following
        later |= _skip_common_openings(examples, later, depth + 1)
        variants = {later.get(index, questions[index]).key for index in group}
        required = DOMINANT_VARIANTS if share > DOMINANT_SHARE else COMMON_VARIANTS
        if len(variants) >= required:
            replaced |= later
    return replaced


def _candidate_questions(example: Example, skip: int = 0) -> Iterator[Question]:
    """Yield the user turns after any greetings and then the whole prompt, without the first `skip` of these."""
    if not example.prompt:
        if not skip:
            yield Question(record_id(example), "")
        return
    if isinstance(example.prompt, str):
        turns: tuple[Message, ...] = (Message("user", example.prompt),)
    else:
        turns = without_retrieved_context(example.prompt)
    user_turns = [turn for turn in turns if turn.role == "user"]
    start = 0
    while start < len(user_turns) - 1 and _is_greeting(user_turns[start]):
        start += 1
    candidates: list[Sequence[Message]] = [(turn,) for turn in user_turns[start:]]
    for candidate in [*candidates, turns][skip:]:
        images = list_prompt_images(candidate)
        texts = [turn.content for turn in candidate]
        normalized = "\n".join([*map(normalize_text, texts), *images])
        key = hashlib.sha256(normalized.encode(errors="surrogatepass")).hexdigest()[:16]
        yield Question(key, "\n".join(texts), images, after_common_opening=skip > 0)


def _is_greeting(turn: Message) -> bool:
    """Return whether a turn is too short to be a question, like "Hi there!" or "你好". Needs no word list."""
    if count_words(fold_text(turn.content).translate(_IGNORED)) > GREETING_WORDS or list_prompt_images([turn]):
        return False
    letters = normalize_text(turn.content)
    return letters.isalpha() and len(letters) <= GREETING_LETTERS
