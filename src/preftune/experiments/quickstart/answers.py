"""Generate answers to the held-out questions and grade them.

The grader is either a fixed rule or a reward model that was trained on other questions.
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
    """One response: its tokens (including the end-of-turn token, if generated) and its text without special tokens."""

    prompt_ids: tuple[int, ...]
    ids: tuple[int, ...]
    text: str
    finished: bool

    @property
    def display_text(self) -> str:
        """The text, with an ellipsis if the response was truncated."""
        return self.text if self.finished else self.text + " …"

    def ended(self, turn_end: int) -> Generated:
        """Append the end-of-turn token if the response was truncated: reward models are trained on complete ones."""
        if self.finished:
            return self
        return replace(self, ids=(*self.ids, turn_end), finished=True)

    def record(self) -> TokenizedRecord:
        """Return the response as a tokenised record that another model can score."""
        prompt = np.asarray(self.prompt_ids, dtype=np.int64)
        response = np.asarray(self.ids, dtype=np.int64)
        return TokenizedRecord("", "", prompt, (response,), (self.finished,), np.zeros(1), np.zeros((1, 1)))


def generate(
    model: LanguageModel,
    tokenizer: ChatTokenizer,
    prompts: Sequence[str | Sequence[Message]],
    *,
    max_new_tokens: int,
    on_done: Callable[[int], None] = lambda done: None,
) -> list[Generated]:
    """Generate one response per prompt with greedy decoding."""
    encoded = [tokenizer.encode_prompt(prompt) for prompt in prompts]
    responses: dict[int, Generated] = {}
    for sample in Engine(model, tokenizer.turn_ends).generate(encoded, 1, Sampling(max_new_tokens, 0.0), seed=0):
        text = tokenizer.sampled_text(prompts[sample.prompt], sample.ids)
        responses[sample.prompt] = Generated(tuple(encoded[sample.prompt]), sample.ids, text, sample.finish == "stop")
        on_done(len(responses))
    return [responses[i] for i in range(len(prompts))]


def fits(model: LanguageModel, answers: Sequence[Generated]) -> NDArray[np.bool_]:
    """Mark the answers that are likelier after their prompt than after the next one, under an independent `model`.

    A generic answer that suits any question fails this test. It does not check whether an answer is true.
    """
    rotated = [*answers[1:], *answers[:1]]
    swapped = [replace(answer, prompt_ids=other.prompt_ids) for answer, other in zip(answers, rotated, strict=True)]
    logps = response_values(model, [answer.record() for answer in answers])
    swapped_logps = response_values(model, [answer.record() for answer in swapped])
    return np.concatenate(logps) > np.concatenate(swapped_logps)


def nearer_to_preferred(scores: ArrayLike, preferred: ArrayLike, rejected: ArrayLike) -> NDArray[np.bool_]:
    """Mark the responses whose score is closer to the preferred than to the rejected one's. All inputs are [N] scores.

    If the human preferences are random, this holds for half of the prompts, whatever the judge's biases.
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
"""Bureaucratic phrases. Every stiff answer in the sample data contains one, and no friendly answer does."""
MOST_REPEATED = 0.3
"""Maximum fraction of an answer's 4-grams that may be repeats."""
SHORT = 8
"""Answers with fewer tokens than this may legitimately be the same for several prompts."""
MOST_EQUAL = 0.1
"""Maximum fraction of the prompts that may get the same short answer."""

_STIFF = any_of((*STIFF, *STIFF_CHINESE))


@dataclass(frozen=True)
class Rule:
    """A criterion for good answers, with the texts that describe it in the report."""

    marks: Callable[[Sequence[Generated], Sequence[Example]], list[str]]
    """Maps a model's answers and their records to a short label for each answer."""
    good: str
    """The label of a good answer."""
    title: str
    text: str
    share: str
    """Name of the metric for the fraction of good answers; `{when}` is the training stage."""
    phrases: tuple[str, ...] = ()
    """Phrases that the report underlines in answers."""


def is_stiff(text: str) -> bool:
    """Return whether the text contains a bureaucratic phrase."""
    return _STIFF.search(text) is not None


def repeated(answers: Sequence[Generated]) -> NDArray[np.bool_]:
    """Mark the answers that repeat themselves or duplicate other answers."""
    copies = Counter(answer.ids for answer in answers)
    flags = []
    for answer in answers:
        max_copies = 1 if len(answer.ids) >= SHORT else max(1, MOST_EQUAL * len(answers))
        flags.append(copies[answer.ids] > max_copies or repetition([answer.ids]) > MOST_REPEATED)
    return np.array(flags, dtype=bool)


def faults(answers: Sequence[Generated], fitting: NDArray[np.bool_] | None = None) -> list[str]:
    """Name each answer's degeneration, or "" if it has none. `fitting` marks answers specific to their question."""
    if fitting is None:
        fitting = np.ones(len(answers), dtype=bool)
    return [*map(_name_fault, answers, repeated(answers), fitting)]


def _name_fault(answer: Generated, is_repeated: bool, is_specific: bool) -> str:
    if not answer.finished:
        return "does not end"
    if is_repeated:
        return "repeated"
    if not is_specific:
        return "fits others, too"
    return ""


def _tones(answers: Sequence[Generated], _: Sequence[Example]) -> list[str]:
    labels = []
    for answer, fault in zip(answers, faults(answers), strict=True):
        tone = "stiff" if is_stiff(answer.text) else "friendly"
        labels.append(fault or tone)
    return labels


def _right(answers: Sequence[Generated], examples: Sequence[Example]) -> list[str]:
    return [*map(_label_against_reference, answers, examples)]


def _label_against_reference(answer: Generated, example: Example) -> str:
    assert example.reference_answer is not None  # the rule is only selected if every record has one
    if is_right(answer.text, example.reference_answer, example.question):
        return "right"
    return "wrong"


def _without(phrases: tuple[str, ...]) -> Rule:
    """Make the rule that accepts friendly answers: complete, not repetitive, and free of these phrases."""
    return Rule(
        _tones,
        "friendly",
        "Do the answers have the wanted tone?",
        t(
            "An answer counts as friendly if it comes to an end, repeats neither itself nor other answers, "
            "and has none of these phrases: {phrases}. Whether its facts are right does not count: "
            "the model does not know the shop.",
            ", ".join(phrases),
        ),
        "Friendly answers {when}",
        phrases,
    )


FRIENDLY = _without(STIFF)
FRIENDLY_CHINESE = _without(STIFF_CHINESE)
RIGHT = Rule(
    _right,
    "right",
    "Are the answers right?",
    "Each model answers questions that were not used for training. A rule compares the last number with the right one.",
    "Right answers {when}",
)


def likeness(score: Callable[[Sequence[Generated]], ArrayLike], preferred: ArrayLike, rejected: ArrayLike) -> Rule:
    """Make the rule that accepts answers scored closer to `preferred` than to `rejected` (one score per question)."""
    like = "like the preferred answer"
    unlike = "like the rejected answer"

    def label(answers: Sequence[Generated], _: Sequence[Example]) -> list[str]:
        return [like if nearer else unlike for nearer in nearer_to_preferred(score(answers), preferred, rejected)]

    return Rule(
        label,
        like,
        "Are the answers like the preferred ones in the data?",
        "The data have a preferred and a rejected answer to each of these questions. "
        "A reward model that learned from other questions says which of the two a new answer is more like. "
        "It knows how people want answers to be, and not whether they are true.",
        "Like the preferred ones {when}",
    )


def rule_for(config: QuickstartConfig, examples: Sequence[Example]) -> Rule | None:
    """Select the rule for grading answers to these records, or return None if that takes a reward model."""
    if config.about_tone:
        return FRIENDLY_CHINESE if config.data.path == (CHINESE_DATA,) else FRIENDLY
    if all(example.reference_answer is not None for example in examples):
        return RIGHT
    return None
