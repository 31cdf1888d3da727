"""CPU time and peak memory of document parsing and retrieval. Each measurement runs in its own process.

`python -m benchmarks.retrieval pdf` parses a generated PDF of 200 pages, also with the parser of earlier releases.
`python -m benchmarks.retrieval index --passages 2000` indexes generated text, then opens it again from the cache.
With `--embed N`, only N passages go through the model and the others get random vectors, which cost the same to search.
"""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
import os
import random
import re
import resource
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

QUESTIONS = 30
LINES_PER_PAGE = 45


def iter_sentences(words_per_sentence: int) -> Iterator[str]:
    """Yield random sentences with the word frequencies of the manual."""
    pages = sorted((Path(__file__).parents[1] / "docs").glob("*.md"))
    words = re.findall(r"[a-z]{2,12}", " ".join(page.read_text() for page in pages))
    rng = random.Random(0)
    while True:
        yield " ".join(rng.choices(words, k=words_per_sentence)).capitalize() + "."


def write_pdf(path: Path, pages: int) -> None:
    import matplotlib as mpl
    from matplotlib.backends.backend_pdf import PdfPages
    from matplotlib.figure import Figure

    sentences = iter_sentences(14)
    with mpl.rc_context({"pdf.use14corefonts": True, "font.weight": "medium"}), PdfPages(path) as document:
        for _ in range(pages):
            figure = Figure(figsize=(8.3, 11.7))
            figure.text(0.1, 0.9, "\n".join(itertools.islice(sentences, LINES_PER_PAGE)), va="top")
            document.savefig(figure)


def report(label: str, seconds: float) -> None:
    """Print a time with the peak memory of this process or of its parser process, whichever is larger."""
    peak = max(resource.getrusage(who).ru_maxrss for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    megabytes = peak / (1e6 if sys.platform == "darwin" else 1e6 / 1024)
    print(f"{label}: {seconds:.3f} s, peak {megabytes:.0f} MB", flush=True)


def measure(label: str, work: Callable[[], Any], repeats: int = 1) -> Any:
    start = sum(os.times()[:4])
    for _ in range(repeats):
        result = work()
    report(label, (sum(os.times()[:4]) - start) / repeats)
    return result


def parse_pdf(path: Path, earlier: bool) -> None:
    from preftune.data.retrieval import legacy
    from preftune.data.retrieval.documents import read_passages

    read = legacy.read_passages if earlier else read_passages
    passages = measure("earlier parser" if earlier else "LiteParse", lambda: read(path))
    print(f"  {sum(len(passage.text.split()) for passage in passages):,} words")


def index_and_search(folder: Path, label: str, model: str | None, embed: int | None) -> None:
    from preftune.data.retrieval import Retriever
    from preftune.data.retrieval.embeddings import Embedder

    retriever = measure(f"{label}, reading", lambda: Retriever(folder, embedding_model=model))
    print(f"  {len(retriever.passages()):,} passages", *retriever.notices)
    encode = Embedder._encode
    counter = itertools.count()

    def encode_some(embedder: Embedder, texts: Sequence[str]) -> np.ndarray:
        if next(counter) * len(texts) < (embed or 0):
            return encode(embedder, texts)
        return np.random.default_rng().normal(0, 384**-0.5, (len(texts), 384)).astype(np.float32)

    if model:
        measure(f"{label}, loading the model", lambda: retriever._embedder.embed_questions(["warm-up"]))
    if embed is not None:
        Embedder._encode = encode_some
    measure(f"{label}, indexing", retriever.build_index)
    Embedder._encode = encode
    questions = iter_sentences(11)
    measure(f"{label}, per question", lambda: retriever.about(next(questions)), QUESTIONS)


def run_in_new_process(function: Callable[..., None], *arguments: Any) -> None:
    process = multiprocessing.get_context("spawn").Process(target=function, args=arguments)
    process.start()
    process.join()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=["pdf", "index"])
    parser.add_argument("--pages", type=int, default=200)
    parser.add_argument("--passages", type=int, default=2000)
    parser.add_argument("--embed", type=int)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name, "documents")
        folder.mkdir()
        if arguments.what == "pdf":
            run_in_new_process(write_pdf, folder / "long.pdf", arguments.pages)
            for earlier in (False, True):
                run_in_new_process(parse_pdf, folder / "long.pdf", earlier)
            return
        sentences = iter_sentences(68)
        for start in range(0, arguments.passages, 100):
            sections = [f"# Section {start + number}\n{next(sentences)}\n" for number in range(100)]
            (folder / f"{start}.md").write_text("\n".join(sections))
        for method, model in (("BM25", None), ("hybrid", "auto")):
            os.environ["PREFTUNE_CACHE"] = str(Path(name, method))
            for state in ("first time", "cached"):
                run_in_new_process(index_and_search, folder, f"{method}, {state}", model, arguments.embed)


if __name__ == "__main__":
    main()
