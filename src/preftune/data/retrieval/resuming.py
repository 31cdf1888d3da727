"""A resumed run retrieves as it did when it began, so that its prompts stay the same."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from preftune.data.retrieval import METHOD_HASH_KEY, Retriever, hash_method, locate_documents, open_retriever
from preftune.data.retrieval.embeddings import open_embedder
from preftune.data.retrieval.legacy import LegacyRetriever
from preftune.errors import UserError


def open_run_retriever(path: str | Path, recorded: Mapping[str, str]) -> Retriever:
    """Open the retriever with which a run began. `recorded` has its inputs' hashes, and is empty for a new run."""
    if str(path) not in recorded:
        return open_retriever(path)
    if METHOD_HASH_KEY not in recorded:
        return LegacyRetriever(locate_documents(path))
    if recorded[METHOD_HASH_KEY] == hash_method(None):
        return Retriever(locate_documents(path), embedding_model=None)
    retriever = open_retriever(path)
    embedder = open_embedder(retriever.embedding_model) if retriever.embedding_model else None
    if isinstance(embedder, UserError):  # falling back to BM25 would change the prompts
        raise embedder
    return retriever
