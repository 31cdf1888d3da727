"""Is the section that answers a crowd worker's question retrieved?

`python -m studies.retrieval FEEDBACKQA --splits test` reads FeedbackQA's `sections.jsonl.gz` and
`questions_SPLIT.jsonl.gz`. The sections become one Markdown file each, and go through the whole retriever.

Criterion, committed before the first run on the test questions: the default retriever finds the section for at least
93% of them. The embedding model and the weights are chosen on `--splits train valid`.
"""

from __future__ import annotations

import argparse
import gzip
import json
import random
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from preftune.data.retrieval import Retriever
from preftune.data.retrieval.chunking import estimate_tokens
from preftune.data.retrieval.embeddings import DEFAULT_EMBEDDING_MODEL
from preftune.data.retrieval.legacy import LegacyRetriever

FOLLOW_UPS = ("Can you tell me more?", "Why is that?", "Are you sure about that?", "And what should I do then?")


def read_rows(path: Path) -> list[dict[str, Any]]:
    with gzip.open(path, "rt") as file:
        return [json.loads(line) for line in file]


def write_sections(sections: Sequence[dict[str, Any]], folder: Path) -> None:
    for section in sections:
        titles = [section["title"], *section["headings"]]
        headings = [f"{'#' * level} {' '.join(title.split())}" for level, title in enumerate(titles, 1)]
        (folder / f"{section['id']}.md").write_text("\n\n".join([*headings, " ".join(section["text"].split())]))


def add_typos(text: str, rng: random.Random) -> str:
    """Drop a letter, or swap two, in half of the words of five or more letters."""
    words = []
    for word in text.split():
        if len(word) > 4 and rng.random() < 0.5:
            at = rng.randrange(1, len(word) - 1)
            word = rng.choice([word[:at] + word[at + 1 :], word[:at] + word[at + 1] + word[at] + word[at + 2 :]])
        words.append(word)
    return " ".join(words)


def build_conditions(questions: Sequence[str]) -> dict[str, list[tuple[str, str]]]:
    """Return (question, previous question) pairs. All but the first condition are made by this program."""
    rng = random.Random(0)
    return {
        "as written": [(question, "") for question in questions],
        "typos": [(add_typos(question, rng), "") for question in questions],
        "follow-up": [(rng.choice(FOLLOW_UPS), question) for question in questions],
        "new topic": [(question, rng.choice(questions)) for question in questions],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--splits", nargs="+", default=["train", "valid"])
    parser.add_argument("--models", nargs="*", default=[DEFAULT_EMBEDDING_MODEL])
    arguments = parser.parse_args()
    rows = [row for split in arguments.splits for row in read_rows(arguments.data / f"questions_{split}.jsonl.gz")]
    conditions = build_conditions([row["question"] for row in rows])
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_sections(read_rows(arguments.data / "sections.jsonl.gz"), folder)
        retrievers = {
            "30-word passages, BM25": LegacyRetriever(folder),
            "BM25": Retriever(folder, embedding_model=None),
        }
        retrievers |= {f"BM25 + {model}": Retriever(folder, embedding_model=model) for model in arguments.models}
        for method, retriever in retrievers.items():
            print(method, *retriever.notices)
            for condition, pairs in conditions.items():
                found = [retriever.about(question, previous=previous) for question, previous in pairs]
                sources = [{passage.source for passage in passages} for passages in found]
                hits = sum(f"{row['section']}.md" in names for row, names in zip(rows, sources, strict=True))
                tokens = sum(estimate_tokens(str(passage)) for passages in found for passage in passages) / len(rows)
                print(f"  {condition}: {hits} of {len(rows)} ({hits / len(rows):.1%}), {tokens:.0f} tokens", flush=True)


if __name__ == "__main__":
    main()
