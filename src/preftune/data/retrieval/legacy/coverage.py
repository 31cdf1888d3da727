"""A function of earlier releases that programs may still import. Preftune no longer calls it."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence

from preftune.data.retrieval.search import extract_ngrams


def compute_question_coverage(question: str, lines: Sequence[str]) -> list[float]:
    """Return the share of the question's n-grams that each line covers, weighted by inverse document frequency."""
    query = set(extract_ngrams(question))
    line_terms = [set(extract_ngrams(line)) for line in lines]
    frequency = Counter(term for terms in line_terms for term in terms & query)
    idf = {}
    for term in sorted(query):
        idf[term] = math.log(1 + (len(lines) - frequency[term] + 0.5) / (frequency[term] + 0.5))
    total = sum(idf.values()) or 1.0
    coverage = []
    for terms in line_terms:
        coverage.append(sum(weight for term, weight in idf.items() if term in terms) / total)
    return coverage
