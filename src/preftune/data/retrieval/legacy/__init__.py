"""Retrieval as in releases until c55b97f5, so that their runs resume with the prompts that they began with.

Nothing else uses this package. Do not fix its parsers: any change alters those prompts.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from preftune.data.retrieval import Retriever
from preftune.data.retrieval.chunking import Passage
from preftune.data.retrieval.legacy.documents import read_passages
from preftune.data.retrieval.loading import LoadedDocument
from preftune.data.retrieval.search import BM25Index
from preftune.errors import UserError

_TOP_K = 4
_MIN_RELATIVE_SCORE = 0.4


class LegacyRetriever(Retriever):
    """BM25 over passages of 30 words."""

    _bm25: BM25Index | None = None

    def __init__(self, path: Path) -> None:
        super().__init__(path, embedding_model=None)

    def _load(self, files: Sequence[Path]) -> list[LoadedDocument]:
        self._bm25 = None
        loaded = []
        for file in files:
            try:
                loaded.append(LoadedDocument(read_passages(file)))
            except UserError as error:
                if isinstance(error.__cause__, ModuleNotFoundError):
                    raise
                loaded.append(LoadedDocument(error=error))
        return loaded

    def about(self, question: str, without: Sequence[Passage] = (), previous: str = "") -> list[Passage]:
        passages = self.passages()
        if self.are_few:
            return list(passages)
        if self._bm25 is None:
            self._bm25 = BM25Index(list(map(str, passages)))
        scores = self._bm25.scores(" ".join([question, previous, question]))
        top = sorted(np.argsort(-scores, kind="stable")[:_TOP_K])
        return [passages[index] for index in top if scores[index] > _MIN_RELATIVE_SCORE * scores.max()]

    def fingerprint(self, name: str) -> dict[str, str]:
        return {name: self.sha256}
