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
from preftune.judges.answers import is_correct_answer
from preftune.language import t
from preftune.models.policy import LanguageModel
from preftune.models.values import compute_response_values
from preftune.quickstart import QuickstartConfig
from preftune.sampling.engine import LocalEngine
from preftune.sampling.progress import Report, SamplingProgress
from preftune.sampling.sampling import SamplingParams
from preftune.text import compile_phrase_pattern
from preftune.training.online.monitor import compute_repetition_rate


@dataclass(frozen=True)
class GeneratedAnswer:
    """One response: its tokens (including the end-of-turn token, if generated) and its text without special tokens."""

    prompt_ids: tuple[int, ...]
    ids: tuple[int, ...]
    text: str
    finished: bool

    @property
    def display_text(self) -> str:
        """The text, with an ellipsis if the response was truncated."""
        return self.text if self.finished else self.text + " …"

    def ended(self, turn_end: int) -> GeneratedAnswer:
        """Append the end-of-turn token if the response was truncated: reward models are trained on complete ones."""
        if self.finished:
            return self
        return replace(self, ids=(*self.ids, turn_end), finished=True)

    def record(self) -> TokenizedRecord:
        """Return the response as a tokenised record that another model can score."""
        prompt = np.asarray(self.prompt_ids, dtype=np.int64)
        response = np.asarray(self.ids, dtype=np.int64)
        return TokenizedRecord("", "", prompt, (response,), (self.finished,), np.zeros(1), np.zeros((1, 1)))


def generate_answers(
    model: LanguageModel,
    tokenizer: ChatTokenizer,
    prompts: Sequence[str | Sequence[Message]],
    *,
    max_new_tokens: int,
    on_done: Callable[[int], None] = lambda done: None,
    report: Report = lambda done, note, estimator: None,
) -> list[GeneratedAnswer]:
    """Generate one response per prompt with greedy decoding. `report` also gets the progress between responses."""
    encoded = [tokenizer.encode_prompt(prompt) for prompt in prompts]
    responses: dict[int, GeneratedAnswer] = {}
    engine = LocalEngine(model, tokenizer.turn_ends)
    samples = engine.generate(encoded, 1, SamplingParams(max_new_tokens, 0.0), seed=0)
    for sample in SamplingProgress(report, len(prompts), max_new_tokens).follow(engine, samples):
        text = tokenizer.decode_sample(prompts[sample.prompt], sample.ids)
        responses[sample.prompt] = GeneratedAnswer(
            tuple(encoded[sample.prompt]), sample.ids, text, sample.finish == "stop"
        )
        on_done(len(responses))
    return [responses[i] for i in range(len(prompts))]


def mark_prompt_specific(model: LanguageModel, answers: Sequence[GeneratedAnswer]) -> NDArray[np.bool_]:
    """Mark the answers that are likelier after their prompt than after the next one, under an independent `model`.

    A generic answer that suits any question fails this test. It does not check whether an answer is true.
    """
    rotated = [*answers[1:], *answers[:1]]
    swapped = [replace(answer, prompt_ids=other.prompt_ids) for answer, other in zip(answers, rotated, strict=True)]
    logps = compute_response_values(model, [answer.record() for answer in answers])
    swapped_logps = compute_response_values(model, [answer.record() for answer in swapped])
    return np.concatenate(logps) > np.concatenate(swapped_logps)


def mark_nearer_to_preferred(scores: ArrayLike, preferred: ArrayLike, rejected: ArrayLike) -> NDArray[np.bool_]:
    """Mark the responses whose score is closer to the preferred than to the rejected one's. All inputs are [N] scores.

    If the human preferences are random, this holds for half of the prompts, whatever the judge's biases.
    """
    score, better, worse = (np.asarray(values, dtype=np.float64) for values in (scores, preferred, rejected))
    return np.abs(score - better) < np.abs(score - worse)


STIFF_PHRASES = (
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
STIFF_PHRASES_CHINESE = ("敬请", "烦请", "深表", "予以", "特此", "知悉", "依据", "为准", "本公司", "该商品")
"""Bureaucratic phrases. Every stiff answer in the sample data contains one, and no friendly answer does."""
MAX_REPETITION = 0.3
"""Maximum fraction of an answer's 4-grams that may be repeats."""
SHORT_ANSWER_TOKENS = 8
"""Answers with fewer tokens than this may legitimately be the same for several prompts."""
MAX_DUPLICATE_FRACTION = 0.1
"""Maximum fraction of the prompts that may get the same short answer."""

_STIFF_PATTERN = compile_phrase_pattern((*STIFF_PHRASES, *STIFF_PHRASES_CHINESE))


@dataclass(frozen=True)
class GradingRule:
    """A criterion for good answers, with the texts that describe it in the report."""

    marks: Callable[[Sequence[GeneratedAnswer], Sequence[Example]], list[str]]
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
    return _STIFF_PATTERN.search(text) is not None


def mark_repeated(answers: Sequence[GeneratedAnswer]) -> NDArray[np.bool_]:
    """Mark the answers that repeat themselves or duplicate other answers."""
    copies = Counter(answer.ids for answer in answers)
    flags = []
    for answer in answers:
        max_copies = 1 if len(answer.ids) >= SHORT_ANSWER_TOKENS else max(1, MAX_DUPLICATE_FRACTION * len(answers))
        flags.append(copies[answer.ids] > max_copies or compute_repetition_rate([answer.ids]) > MAX_REPETITION)
    return np.array(flags, dtype=bool)


def find_faults(answers: Sequence[GeneratedAnswer], fitting: NDArray[np.bool_] | None = None) -> list[str]:
    """Name each answer's degeneration, or "" if it has none. `fitting` marks answers specific to their question."""
    if fitting is None:
        fitting = np.ones(len(answers), dtype=bool)
    return [*map(_name_fault, answers, mark_repeated(answers), fitting)]


def _name_fault(answer: GeneratedAnswer, is_repeated: bool, is_specific: bool) -> str:
    if not answer.finished:
        return "does not end"
    if is_repeated:
        return "repeated"
    if not is_specific:
        return "fits others, too"
    return ""


def _label_tones(answers: Sequence[GeneratedAnswer], _: Sequence[Example]) -> list[str]:
    labels = []
    for answer, fault in zip(answers, find_faults(answers), strict=True):
        tone = "stiff" if is_stiff(answer.text) else "friendly"
        labels.append(fault or tone)
    return labels


def _label_correctness(answers: Sequence[GeneratedAnswer], examples: Sequence[Example]) -> list[str]:
    return [*map(_label_against_reference, answers, examples)]


def _label_against_reference(answer: GeneratedAnswer, example: Example) -> str:
    assert example.reference_answer is not None  # the rule is only selected if every record has one
    if is_correct_answer(answer.text, example.reference_answer, example.question):
        return "right"
    return "wrong"


def _make_tone_rule(phrases: tuple[str, ...]) -> GradingRule:
    """Make the rule that accepts friendly answers: complete, not repetitive, and free of these phrases."""
    return GradingRule(
        _label_tones,
        "friendly",
        "Are the answers friendly and on topic?",
        t(
            "An answer counts as friendly if it comes to an end, repeats neither itself nor other answers, "
            "and has none of these phrases: {phrases}. Whether its facts are right does not count: "
            "the model does not know the shop.",
            ", ".join(phrases),
        ),
        "Friendly answers {when}",
        phrases,
    )


TONE_RULE = _make_tone_rule(STIFF_PHRASES)
TONE_RULE_CHINESE = _make_tone_rule(STIFF_PHRASES_CHINESE)
CORRECTNESS_RULE = GradingRule(
    _label_correctness,
    "right",
    "Are the answers right?",
    "Each model answers questions that were not used for training. A rule compares the last number with the right one.",
    "Right answers {when}",
)


def make_likeness_rule(
    score: Callable[[Sequence[GeneratedAnswer]], ArrayLike], preferred: ArrayLike, rejected: ArrayLike
) -> GradingRule:
    """Make the rule that accepts answers scored closer to `preferred` than to `rejected` (one score per question)."""
    like = "like the preferred answer"
    unlike = "like the rejected answer"

    def label(answers: Sequence[GeneratedAnswer], _: Sequence[Example]) -> list[str]:
        return [like if nearer else unlike for nearer in mark_nearer_to_preferred(score(answers), preferred, rejected)]

    return GradingRule(
        label,
        like,
        "Are the answers like the preferred ones in the data?",
        "The data have a preferred and a rejected answer to each of these questions. "
        "A reward model that learned from other questions says which of the two a new answer is more like. "
        "It knows how people want answers to be, and not whether they are true.",
        "Like the preferred ones {when}",
    )


def select_grading_rule(config: QuickstartConfig, examples: Sequence[Example]) -> GradingRule | None:
    """Select the rule for grading answers to these records, or return None if that takes a reward model."""
    if config.about_tone:
        return TONE_RULE_CHINESE if config.uses_chinese_sample else TONE_RULE
    if all(example.reference_answer is not None for example in examples):
        return CORRECTNESS_RULE
    return None
