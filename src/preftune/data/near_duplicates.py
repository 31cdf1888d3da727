"""Contamination check: find held-out records whose question duplicates, or nearly duplicates, a training record's."""

from __future__ import annotations

import re
from array import array
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count

import numpy as np

from preftune.data.formats.identity import hash_json
from preftune.data.prompt_groups import Question, find_questions, fold_text
from preftune.data.records import Example

MIN_SIMILARITY = 0.8
"""Cosine similarity of TF-IDF vectors from which two questions are near-duplicates."""
MAX_CHECKED = 500
"""Number of held-out records compared with all training records. The cap keeps the cost linear in the data size."""
_BATCH_SIZE = 25
_CORPUS_CHUNK_SIZE = 20_000

_UNSPACED = r"\u0e00-\u0eff\u3040-\u30ff\u3400-\u9fff"
_WORD_OR_OPERATOR = re.compile(rf"[^\W{_UNSPACED}]+|[-+*/=<>^%#]")
_CHARACTER_PAIR = re.compile(rf"(?=([{_UNSPACED}]{{2}}))")


@dataclass(frozen=True)
class NearDuplicates:
    """(held-out record, closest training record) pairs among `checked` held-out records, closest pair first."""

    pairs: list[tuple[Example, Example]]
    checked: int
    with_common_opening: int = 0
    """Checked records that were compared by what follows their first user turn."""


def find_near_duplicates(train: Sequence[Example], held_out: Sequence[Example]) -> NearDuplicates:
    """Compare the questions of up to `MAX_CHECKED` evenly spread held-out records with those of all training records.

    Terms are weighted by inverse document frequency, so an instruction or template shared by all prompts is ignored.
    """
    checked = min(len(held_out), MAX_CHECKED)
    if not train or not held_out:
        return NearDuplicates([], checked)
    sample = [held_out[n * len(held_out) // checked] for n in range(checked)]
    examples = [*train, *sample]
    questions = find_questions(examples)
    train_by_key = {question.key: index for index, question in enumerate(questions[: len(train)])}
    train_indices = list(train_by_key.values())
    queries = questions[len(train) :]
    closest, similarities = _find_closest([questions[index] for index in train_indices], queries)

    matches = []
    for example, question, position, similarity in zip(sample, queries, closest, similarities, strict=True):
        if question.key in train_by_key:
            matches.append((1.0, example, train[train_by_key[question.key]]))
        elif similarity >= MIN_SIMILARITY:
            matches.append((similarity, example, train[train_indices[position]]))
    matches.sort(key=lambda match: -match[0])
    pairs = [(example, twin) for _, example, twin in matches]
    return NearDuplicates(pairs, checked, sum(question.after_common_opening for question in queries))


def _find_closest(corpus: Sequence[Question], queries: Sequence[Question]) -> tuple[list[int], list[float]]:
    """Return, for each query, the index of the closest question in `corpus` and its cosine similarity."""
    from scipy import sparse  # slow to import, and only runs with held-out data need it

    vocabulary = defaultdict[str, int](count().__next__)
    term_ids, row_starts = array("i"), array("q", [0])
    for question in (*corpus, *queries):
        term_ids.extend(map(vocabulary.__getitem__, _extract_terms(question)))
        row_starts.append(len(term_ids))
    columns = np.asarray(term_ids)
    rows = len(row_starts) - 1
    frequencies = np.zeros(len(vocabulary), dtype=np.int64)
    np.add.at(frequencies, columns, 1)  # `bincount` would make an int64 copy of all terms
    idf = np.log((rows + 1) / frequencies).astype(np.float32)

    def build_vectors(start: int, end: int) -> sparse.csr_array:
        starts = np.array(row_starts[start : end + 1])
        terms = columns[starts[0] : starts[-1]]
        vectors = sparse.csr_array((idf[terms], terms, starts - starts[0]), (end - start, max(len(vocabulary), 1)))
        norms = np.sqrt(vectors.power(2).sum(axis=1))
        vectors.data /= np.repeat(norms, np.diff(starts))
        return vectors

    query_vectors = build_vectors(len(corpus), rows)
    closest = np.zeros(len(queries), dtype=int)
    similarities = np.zeros(len(queries))
    for first in range(0, len(corpus), _CORPUS_CHUNK_SIZE):
        by_term = build_vectors(first, min(first + _CORPUS_CHUNK_SIZE, len(corpus))).T.tocsr()
        for start in range(0, len(queries), _BATCH_SIZE):
            batch = slice(start, start + _BATCH_SIZE)
            scores = (query_vectors[batch] @ by_term).toarray()
            best = scores.max(axis=1)
            closest[batch] = np.where(best > similarities[batch], first + scores.argmax(axis=1), closest[batch])
            similarities[batch] = np.maximum(best, similarities[batch])
    return closest.tolist(), similarities.tolist()


def _extract_terms(question: Question) -> list[str]:
    """Return the distinct words and operators of a question, and character pairs for scripts without spaces."""
    text = fold_text(question.text)
    terms = _WORD_OR_OPERATOR.findall(text)
    if not text.isascii():
        terms += _CHARACTER_PAIR.findall(text)
    if question.images:  # the same words about another image are another question
        images = hash_json(question.images)
        terms = [f"{images} {term}" for term in terms]
    return list(dict.fromkeys(terms))
