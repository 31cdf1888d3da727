"""Retrieval benchmark: which method finds the passage that answers a question?

`python -m studies.passages` compares the methods on the companies of `studies.facts`.

A passage answers a question if it contains all words of the correct answer. Each method's top four passages count, as
in `preftune.data.retrieval`.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence

import bm25s
import numpy as np
import torch
from transformers import AutoModel, AutoTokenizer

import preftune
from preftune.data.retrieval import TOP_K, open_retriever
from preftune.data.retrieval.search import BM25Index
from preftune.judges.answers import is_non_answer
from preftune.judges.answers.words import find_content_words
from studies.facts import COMPANIES, OTHERS, short
from studies.study import table

Scores = Callable[[str], np.ndarray]
"""A function that scores each passage's relevance to a question."""
MODELS = ("sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2", "intfloat/e5-small-v2")
SAID = {MODELS[1]: ("query: ", "passage: ")}
"""The prefixes that an embedding model expects for a question and for a passage."""


def by_words(passages: Sequence[str]) -> Scores:
    """Build a BM25 scorer over whole words."""

    def words(text: str) -> list[str]:
        return re.findall(r"\w+", text.casefold())

    index = bm25s.BM25()
    index.index(list(map(words, passages)), show_progress=False)

    def scores(question: str) -> np.ndarray:
        asked = [word for word in words(question) if word in index.vocab_dict]
        if not asked:
            return np.zeros(len(passages))
        return np.asarray(index.get_scores(asked))

    return scores


def by_meaning(name: str) -> Callable[[Sequence[str]], Scores]:
    """Build a scorer that uses the cosine similarity of embeddings."""
    tokenizer, model = AutoTokenizer.from_pretrained(name), AutoModel.from_pretrained(name).eval()
    ask, told = SAID.get(name, ("", ""))

    @torch.no_grad()
    def embedded(texts: Sequence[str]) -> np.ndarray:
        parts = []
        for start in range(0, len(texts), 64):
            batch = tokenizer(texts[start : start + 64], return_tensors="pt", padding=True, truncation=True)
            mask = batch["attention_mask"][..., None]
            mean = (model(**batch).last_hidden_state * mask).sum(1) / mask.sum(1)
            parts.append(torch.nn.functional.normalize(mean, dim=-1).numpy())
        return np.concatenate(parts)

    def scores(passages: Sequence[str]) -> Scores:
        known = embedded([told + passage for passage in passages])
        return lambda question: known @ embedded([ask + question])[0]

    return scores


def joined(*ways: Callable[[Sequence[str]], Scores]) -> Callable[[Sequence[str]], Scores]:
    """Combine scorers with reciprocal rank fusion."""

    def scores(passages: Sequence[str]) -> Scores:
        each = [way(passages) for way in ways]

        def rank(values: np.ndarray) -> np.ndarray:
            return np.argsort(np.argsort(-values, kind="stable"), kind="stable")

        return lambda question: sum(1 / (60 + rank(one(question))) for one in each)

    return scores


def main() -> None:
    """Write the table."""

    def parts(passages: Sequence[str]) -> Scores:
        return BM25Index(passages).scores

    ways = {"BM25, whole words": by_words, "BM25, parts of words (Preftune)": parts}
    for name in MODELS:
        meaning = by_meaning(name)
        ways |= {
            name.rpartition("/")[2]: meaning,
            f"{name.rpartition('/')[2]}, and parts of words": joined(parts, meaning),
        }
    rows = []
    for way, scores_of in ways.items():
        found = dict[str, list[bool]]()
        for company in (*COMPANIES, *OTHERS):
            passages = list(map(str, open_retriever(company).passages()))
            scores, said = scores_of(passages), [{*find_content_words(passage)} for passage in passages]
            for one in preftune.read(company if company in COMPANIES else f"{company}.jsonl", prompts=True):
                words = {*find_content_words(one.reference_answer or "")}
                if is_non_answer(one.reference_answer or "") or not any(words <= passage for passage in said):
                    continue
                best = np.argsort(-scores(one.question), kind="stable")[:TOP_K]
                found.setdefault(short(company) if company in COMPANIES else "four others", []).append(
                    any(words <= said[at] for at in best)
                )
        copies = [f"{passage} {number}" for number in range(20_000 // len(passages) + 1) for passage in passages]
        many = copies[:2_000]  # the time for the rest is proportional
        begun = time.perf_counter()
        scores_of(many)
        rows.append(
            [
                way,
                *(f"{sum(each)} of {len(each)}" for each in found.values()),
                f"{10 * (time.perf_counter() - begun):.0f} s",
            ]
        )
    print(table(("way", *found, "to index 20,000 passages"), rows))


if __name__ == "__main__":
    main()
