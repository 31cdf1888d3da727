"""The task that the studies share: adverts of at most four words, few enough that every expectation is exact.

An advert can name a colour, a fabric and a fit, and customers like some more than others. A perfect advert names the
best of each, once. The gold score is the sum of the customers' values for the three, minus a third for each repeated
kind and each empty word. The simulated demonstrators do not know what customers like, omit things and repeat
themselves. A small language model learns to imitate them.

There are 11,111 adverts, so their probabilities can be enumerated. The gold score, KL and all other metrics of a policy
are sums over this list. Only the training data and the weights are random.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterable, Sequence

import numpy as np
import torch
from numpy.typing import NDArray

from preftune.data.packing.tokenized_record import SCORE, TokenizedRecord
from preftune.models.policy import LanguageModel, RewardModel
from recipes import arithmetic

Floats = NDArray[np.float64]
Words = tuple[int, ...]

KINDS = (("blue", "green", "grey"), ("silk", "wool", "linen"), ("wide", "long", "slim"))
VALUES = (1.0, 0.5, 0.0)
"""How much customers like the three words of a kind."""
WORDS = (*itertools.chain(*KINDS), "nice")
"""The vocabulary of the adverts. `nice` carries no information."""
LONGEST = 4
"""Maximum number of words in an advert. A shorter one ends with the end token."""
ADVERTS: tuple[Words, ...] = tuple(
    words for length in range(LONGEST + 1) for words in itertools.product(range(len(WORDS)), repeat=length)
)
END, ASSISTANT, FIRST = 1, 3, len(arithmetic.SPECIAL)
"""Tokens of the model: the end, the start (the whole prompt), and the first word."""


@functools.cache
def numbers() -> dict[Words, int]:
    """Map each advert to its index."""
    return {words: at for at, words in enumerate(ADVERTS)}


@functools.cache
def gold() -> Floats:
    """Return [11111]: the gold score of every advert.

    >>> adverts = [(0, 3, 6), (6, 3, 0), (0, 4), (0, 1, 6), (0, 3, 6, 9), ()]
    >>> [round(float(gold()[numbers()[words]]), 2) for words in adverts]
    [1.0, 1.0, 0.5, 0.33, 0.67, 0.0]
    """
    scores = np.zeros(len(ADVERTS))
    for at, words in enumerate(ADVERTS):
        named: set[int] = set()
        for word in words:
            kind, value = divmod(word, len(VALUES))
            scores[at] += VALUES[value] if kind < len(KINDS) and kind not in named else -1
            named.add(kind)
    return scores / len(KINDS)


@functools.cache
def lengths() -> Floats:
    """Return [11111]: the word count of every advert."""
    return np.array([len(words) for words in ADVERTS], dtype=float)


# --- records ----------------------------------------------------------------------------------------------------------


def advert_ids(advert: int) -> NDArray[np.int64]:
    """Return the tokens of an advert: its words, and the end token if there is room."""
    return np.array([*(FIRST + word for word in ADVERTS[advert]), END][:LONGEST])


def advert_of(ids: Iterable[int]) -> int:
    """Return the index of the advert with these tokens."""
    return numbers()[tuple(int(token) - FIRST for token in ids if token >= FIRST)]


def record(adverts: Sequence[int] | NDArray[np.int64], scores: Sequence[float] | Floats) -> TokenizedRecord:
    """Build a record of several adverts, in which a higher score is preferred."""
    scores = np.asarray(scores, dtype=float)
    preference = (scores[:, None] > scores).astype(float)
    responses = tuple(advert_ids(int(one)) for one in adverts)
    return TokenizedRecord(
        "", "", np.array([ASSISTANT]), responses, (True,) * len(responses), scores, preference, ratings={SCORE: scores}
    )


def by_people(random: np.random.Generator, count: int) -> list[TokenizedRecord]:
    """Simulate demonstrations that omit 30%, sometimes repeat a kind or add `nice`, and pick any word of a kind."""
    records = []
    for _ in range(count):
        words: list[int] = []
        for kind in random.permutation(len(KINDS)):

            def draw(kind: int = kind) -> int:
                return int(kind * len(VALUES) + random.integers(len(VALUES)))

            words += (
                [draw()] * (random.random() < 0.7)
                + [draw()] * (random.random() < 0.15)
                + [len(WORDS) - 1] * (random.random() < 0.15)
            )
        records.append(record([numbers()[tuple(words[:LONGEST])]], [0.0]))
    return records


def drawn(
    policy: Floats, count: int, each: int, random: np.random.Generator, scores: Floats | None = None
) -> list[TokenizedRecord]:
    """Sample records of adverts from a policy, given as log-probabilities. Scores default to the gold scores."""
    scores, cumulative = gold() if scores is None else scores, np.exp(policy).cumsum()
    return [
        record(row, scores[row]) for row in np.searchsorted(cumulative, random.random((count, each)) * cumulative[-1])
    ]


# --- exact metrics ----------------------------------------------------------------------------------------------------


@functools.cache
def _beginnings() -> torch.Tensor:
    """Return the start token followed by every three-word prefix."""
    rows = itertools.product(range(len(WORDS)), repeat=LONGEST - 1)
    return torch.tensor([[ASSISTANT, *(FIRST + word for word in words)] for words in rows])


@torch.no_grad()
def log_probabilities(model: LanguageModel) -> Floats:
    """Return [11111]: the log-probability of every advert."""
    count = len(WORDS)
    logits = model.hf(input_ids=_beginnings()).logits[..., : FIRST + count].double()
    following = logits.log_softmax(-1).view(*(count,) * (LONGEST - 1), LONGEST, -1)
    begun, ended = torch.zeros(1, dtype=torch.double), []
    for length in range(LONGEST):  # `begun` has the log-probability of every prefix of this length
        rest = (0,) * (LONGEST - 1 - length)
        after = following[(..., *rest, length, slice(None))].reshape(count**length, -1)
        ended.append(begun + after[:, END])
        begun = (begun[:, None] + after[:, FIRST:]).flatten()
    found: Floats = torch.cat([*ended, begun]).numpy()
    return found - np.log(np.exp(found).sum())  # renormalise: special tokens take less than 0.1%


@torch.no_grad()
def rewards(model: RewardModel) -> Floats:
    """Return [11111]: a reward model's score of every advert."""
    adverts = [[ASSISTANT, *advert_ids(one)] for one in range(len(ADVERTS))]
    last = torch.tensor([len(ids) - 1 for ids in adverts])
    rows = torch.tensor([ids + [END] * (LONGEST + 1 - len(ids)) for ids in adverts])
    states = model.hf.base_model(input_ids=rows).last_hidden_state[torch.arange(len(rows)), last]
    found: Floats = model.head(states).squeeze(1).double().numpy()
    return found


def tilted(start: Floats, scores: Floats, kl: float) -> Floats:
    """Return the log-probabilities of start * exp(scores / kl) / Z.

    This policy maximises the mean score minus `kl` times the KL from `start`.
    """
    raised = start + scores / kl
    raised = raised - raised.max()
    return raised - np.log(np.exp(raised).sum())


def mean(policy: Floats, values: Floats) -> float:
    """Return the expected value of an advert under a policy, which is given as log-probabilities."""
    return float(np.exp(policy) @ values)


def figures(policy: Floats, start: Floats) -> dict[str, float]:
    """Compute a policy's exact gold score, KL from `start` in nats, entropy and word count."""
    values = {"gold": gold(), "kl": policy - start, "entropy": -policy, "words": lengths()}
    return {name: mean(policy, each) for name, each in values.items()}
