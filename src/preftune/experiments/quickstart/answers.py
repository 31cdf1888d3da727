"""A model's own answers to the held-out questions, and which of them are good.

A rule that nobody trained decides, or a reward model that learned from other questions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import ArrayLike, NDArray

from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example, Message
from preftune.experiments.quickstart import CHINESE_DATA, QuickstartConfig
from preftune.judges.answers import is_right
from preftune.language import t
from preftune.models.policy import LanguageModel
from preftune.models.values import response_values
from preftune.sampling.engine import Engine
from preftune.sampling.sampling import Sampling
from preftune.text import any_of
from preftune.training.online.monitor import repetition


@dataclass(frozen=True)
class Generated:
    """One response: its tokens (with the end-of-turn token if it was reached), and its text without special tokens."""

    prompt_ids: tuple[int, ...]
    ids: tuple[int, ...]
    text: str
    finished: bool

    def ended(self, turn_end: int) -> Generated:
        """The response with an end, also where it was cut off: a reward model learned from whole ones."""
        return self if self.finished else replace(self, ids=(*self.ids, turn_end), finished=True)

    def record(self) -> TokenizedRecord:
        """The response as a tokenised record, for another model to score."""
        prompt, response = np.asarray(self.prompt_ids, dtype=np.int64), np.asarray(self.ids, dtype=np.int64)
        return TokenizedRecord("", "", prompt, (response,), (self.finished,), np.zeros(1), np.zeros((1, 1)))


def generate(
    model: LanguageModel,
    tokenizer: ChatTokenizer,
    prompts: Sequence[str | Sequence[Message]],
    *,
    max_new_tokens: int,
    on_done: Callable[[int], None] = lambda done: None,
) -> list[Generated]:
    """One response to each prompt, by greedy decoding."""
    encoded = [tokenizer.encode_prompt(prompt) for prompt in prompts]
    responses: dict[int, Generated] = {}
    for sample in Engine(model, tokenizer.turn_ends).generate(encoded, 1, Sampling(max_new_tokens, 0.0), seed=0):
        text = tokenizer.sampled_text(prompts[sample.prompt], sample.ids)
        responses[sample.prompt] = Generated(tuple(encoded[sample.prompt]), sample.ids, text, sample.finish == "stop")
        on_done(len(responses))
    return [responses[i] for i in range(len(prompts))]


def fits(model: LanguageModel, answers: Sequence[Generated]) -> NDArray[np.bool_]:
    """Which answers are likelier after their own prompt than after the next one, for a model that did not write them.

    One that would suit any question is not. Nothing is said about whether an answer is true.
    """
    others = [*answers[1:], *answers[:1]]
    own = response_values(model, [answer.record() for answer in answers])
    moved = response_values(
        model,
        [replace(answer, prompt_ids=other.prompt_ids).record() for answer, other in zip(answers, others, strict=True)],
    )
    return np.concatenate(own) > np.concatenate(moved)


def nearer_to_preferred(scores: ArrayLike, preferred: ArrayLike, rejected: ArrayLike) -> NDArray[np.bool_]:
    """Which responses a judge scores nearer to the preferred than to the rejected response of the same prompt; all are [N] scores.

    Where people's choices follow no pattern, this holds for half of the prompts, whatever the judge likes.
    """
    score, better, worse = (np.asarray(values, dtype=np.float64) for values in (scores, preferred, rejected))
    return np.abs(score - better) < np.abs(score - worse)


STIFF = (
    "be advised",
    "please note",
    "kindly",
    "we regret",
    "we apologise",
    "in accordance with",
    "requested to",
    "subject to",
    "upon",
    "prior to",
    "the article",
    "the responsible department",
)
STIFF_CHINESE = ("敬请", "烦请", "深表", "予以", "特此", "知悉", "依据", "为准", "本公司", "该商品")
"""Phrases of office language. Every stiff answer of the samples has one of them, and no friendly answer has any."""
MOST_REPEATED = 0.3
"""Share of an answer's four-token phrases that may have occurred in it before."""
SHORT = 8
"""Answers with fewer tokens may well be the same for several prompts."""
MOST_EQUAL = 0.1
"""Share of the prompts that may have the same short answer."""

_STIFF = any_of((*STIFF, *STIFF_CHINESE))


@dataclass(frozen=True)
class Rule:
    """What counts as a good answer, and the words for it."""

    marks: Callable[[Sequence[Generated], Sequence[Example]], list[str]]
    """Takes a model's answers and their records, and says of each answer in a word what it is."""
    good: str
    """The mark of a good answer."""
    title: str
    text: str
    share: str
    """Name of the share of good answers; `{when}` is the model."""
    phrases: tuple[str, ...] = ()
    """What the report underlines in answers."""


def is_stiff(text: str) -> bool:
    """Whether the text has a phrase of office language."""
    return _STIFF.search(text) is not None


def repeated(answers: Sequence[Generated]) -> NDArray[np.bool_]:
    """Which answers repeat themselves or each other."""
    copies = Counter(answer.ids for answer in answers)
    most = lambda answer: 1 if len(answer.ids) >= SHORT else max(1, MOST_EQUAL * len(answers))
    return np.array(
        [copies[answer.ids] > most(answer) or repetition([answer.ids]) > MOST_REPEATED for answer in answers],
        dtype=bool,
    )


def faults(answers: Sequence[Generated], fitting: NDArray[np.bool_] | None = None) -> list[str]:
    """What is wrong with each answer, whatever it says; "" if nothing is. `fitting` tells which ones fit their question."""
    fit = np.ones(len(answers), dtype=bool) if fitting is None else fitting
    own = lambda answer, copied: "does not end" if not answer.finished else "repeated" if copied else ""
    fault = lambda answer, copied, fits: own(answer, copied) or ("" if fits else "fits others, too")
    return [*map(fault, answers, repeated(answers), fit)]


def _tones(answers: Sequence[Generated], _: Sequence[Example]) -> list[str]:
    return [
        fault or ("stiff" if is_stiff(answer.text) else "friendly")
        for answer, fault in zip(answers, faults(answers), strict=True)
    ]


def _right(answers: Sequence[Generated], examples: Sequence[Example]) -> list[str]:
    check = lambda answer, example: (
        "right" if is_right(answer.text, example.reference_answer, example.question) else "wrong"
    )
    return [*map(check, answers, examples)]


def _without(phrases: tuple[str, ...]) -> Rule:
    """Good is a friendly answer: whole, and without these phrases."""
    return Rule(
        _tones,
        "friendly",
        "Do the answers have the wanted tone?",
        t(
            "An answer counts as friendly if it comes to an end, repeats neither itself nor other answers, and has none of these phrases: "
            "{phrases}. Whether its facts are right does not count: the model does not know the shop.",
            ", ".join(phrases),
        ),
        "Friendly answers {when}",
        phrases,
    )


FRIENDLY, FRIENDLY_CHINESE = _without(STIFF), _without(STIFF_CHINESE)
RIGHT = Rule(
    _right,
    "right",
    "Are the answers right?",
    "Each model answers questions that were not used for training. A rule compares the last number with the right one.",
    "Right answers {when}",
)


def likeness(score: Callable[[Sequence[Generated]], ArrayLike], preferred: ArrayLike, rejected: ArrayLike) -> Rule:
    """Good is what a judge scores nearer to the preferred than to the rejected answer; these are their scores, one for each question."""
    like, unlike = "like the preferred answer", "like the rejected answer"
    return Rule(
        lambda answers, _: [
            like if near else unlike for near in nearer_to_preferred(score(answers), preferred, rejected)
        ],
        like,
        "Are the answers like the preferred ones in the data?",
        "The data have a preferred and a rejected answer to each of these questions. A reward model that learned from other questions "
        "says which of the two a new answer is more like. It knows how people want answers to be, and not whether they are true.",
        "Like the preferred ones {when}",
    )


def rule_for(config: QuickstartConfig, examples: Sequence[Example]) -> Rule | None:
    """The rule for the answers to these records; None if only a reward model can judge them."""
    if config.about_tone:
        return FRIENDLY_CHINESE if config.data.path == (CHINESE_DATA,) else FRIENDLY
    return RIGHT if all(example.reference_answer is not None for example in examples) else None
