"""Hybrid search, its caches, the fallback to BM25, and resuming with the method that a run began with."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

from preftune.data.formats.reader import read
from preftune.data.records import Message
from preftune.data.retrieval import Retriever, get_context_passages, open_retriever
from preftune.data.retrieval.embeddings import Embedder
from preftune.data.retrieval.search import BM25Index
from preftune.errors import UserError

TERMS = {
    "Weather": "Rides get cancelled by rain.",
    "Deposit": "The deposit is returned within five days.",
    "Helmets": "Helmets cost nothing.",
    "Lock": "Code ZX81 opens the shed.",
}
MEANINGS = (("rain", "pour"), ("deposit", "money"), ("helmet",), ("shed",))


def make_model_folder(folder: Path, pooling: str) -> Path:
    (folder / "1_Pooling").mkdir(parents=True)
    (folder / "1_Pooling" / "config.json").write_text(json.dumps({f"pooling_mode_{pooling}": True}))
    (folder / "model.safetensors").touch()
    return folder


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr("preftune.data.retrieval.MAX_WORDS_WITHOUT_SEARCH", 0)
    (tmp_path / "documents").mkdir()
    (tmp_path / "documents" / "terms.md").write_text("".join(f"# {name}\n{text}\n" for name, text in TERMS.items()))
    return tmp_path / "documents"


@pytest.fixture
def encoded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Configure a stand-in model that knows `MEANINGS`, and return the texts that it encodes."""
    texts: list[str] = []

    def encode(self: Embedder, batch: Sequence[str]) -> np.ndarray:
        texts.extend(batch)
        rows = [[0.1, *(any(word in text.lower() for word in words) for words in MEANINGS)] for text in batch]
        return (rows / np.linalg.norm(rows, axis=1, keepdims=True)).astype(np.float32)

    monkeypatch.setattr(Embedder, "_encode", encode)
    monkeypatch.setenv("PREFTUNE_EMBEDDING_MODEL", str(make_model_folder(tmp_path / "model", "cls_token")))
    return texts


def retrieve(retriever: Retriever, *questions: str) -> list[str]:
    turns = retriever.add_context([Message("user", question) for question in questions])
    return [passage.partition(":")[0] for passage in get_context_passages(turns[0])]


def test_paraphrases_and_follow_ups(folder: Path, encoded: list[str]) -> None:
    retriever = Retriever(folder)
    assert retrieve(retriever, "If it pours?") == ["Weather"]
    assert retrieve(Retriever(folder, embedding_model=None), "If it pours?") == []
    assert "Deposit" in retrieve(retriever, "Do I get my money back?", "And when?")


def test_bm25_alone_handles_typos_and_follow_ups(folder: Path) -> None:
    assert retrieve(Retriever(folder), "helmts?") == ["Helmets"]
    assert "Deposit" in retrieve(Retriever(folder), "Is there a deposit?", "What does that cost?")


def test_a_new_topic_ranks_above_the_previous_one(
    folder: Path, encoded: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("preftune.data.retrieval.TOP_K", 1)
    assert retrieve(Retriever(folder), "Is the deposit returned within five days?", "Helmets?") == ["Helmets"]


def test_only_edited_passages_are_embedded_again(folder: Path, encoded: list[str]) -> None:
    Retriever(folder).build_index()
    encoded.clear()
    file = folder / "terms.md"
    file.write_text(file.read_text().replace("five", "eleven"))
    Retriever(folder).build_index()
    assert encoded == ["Deposit:\nThe deposit is returned within eleven days."]


def test_a_cached_bm25_index_gives_the_same_scores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("preftune.data.retrieval.search._MIN_TEXTS_TO_CACHE", 1)
    built = BM25Index(list(TERMS.values())).scores("deposit for helmets")
    monkeypatch.setattr("bm25s.BM25.index", None)
    assert BM25Index(list(TERMS.values())).scores("deposit for helmets").tolist() == built.tolist()


def test_the_context_stays_within_its_budget_and_has_no_duplicates(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / "copy.md").write_text((folder / "terms.md").read_text())
    assert retrieve(Retriever(folder), "helmets deposit") == ["Deposit", "Helmets"]
    monkeypatch.setattr("preftune.data.retrieval.MAX_CONTEXT_TOKENS", 15)
    assert len(retrieve(Retriever(folder), "helmets deposit")) == 1


def test_without_its_model_it_uses_bm25_and_says_so(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    retriever = Retriever(folder, embedding_model="nobody/no-such-model")
    (notice,) = retriever.notices
    assert "keywords only (BM25)" in notice and "nobody/no-such-model" in notice
    assert retrieve(retriever, "helmets?") == ["Helmets"]


@pytest.mark.long
@pytest.mark.parametrize("pooling", ["cls_token", "mean_tokens"])
def test_embeddings_equal_plain_transformers_without_padding(pooling: str, tmp_path: Path) -> None:
    import torch
    from transformers import BertConfig, BertModel, BertTokenizer

    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "query", "rain", "sun"]
    tokenizer = BertTokenizer(vocab={word: number for number, word in enumerate(words)})
    config = BertConfig(vocab_size=8, hidden_size=8, num_hidden_layers=1, num_attention_heads=2, intermediate_size=8)
    model = BertModel(config).eval()
    model.save_pretrained(make_model_folder(tmp_path, pooling))
    tokenizer.save_pretrained(tmp_path)
    (tmp_path / "config_sentence_transformers.json").write_text('{"prompts": {"query": "query "}}')
    states = model(**tokenizer("query rain", return_tensors="pt")).last_hidden_state[0].detach()
    expected = states[0] if pooling == "cls_token" else states.mean(dim=0)
    random_state = torch.get_rng_state()
    vectors = Embedder(tmp_path).embed_questions(["rain", "sun sun sun sun"])
    assert vectors[0] == pytest.approx((expected / expected.norm()).numpy(), abs=1e-5)
    assert torch.equal(torch.get_rng_state(), random_state)


def test_a_run_resumes_with_the_method_that_it_began_with(
    folder: Path, tmp_path: Path, encoded: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    data = tmp_path / "data.jsonl"
    data.write_text('{"prompt": "If it pours?"}\n')
    hybrid = read(data, prompts=True, facts=folder)
    began_offline = Retriever(folder, embedding_model=None).fingerprint(str(folder))
    resumed = read(data, prompts=True, facts=folder, recorded_hashes=began_offline)
    assert "rain" in str(hybrid.examples[0].prompt) and "rain" not in str(resumed.examples[0].prompt)
    assert began_offline.items() <= resumed.hashes.items()

    monkeypatch.setenv("PREFTUNE_EMBEDDING_MODEL", str(folder))
    open_retriever.cache_clear()
    with pytest.raises(UserError, match="not a sentence-transformers model"):
        read(data, prompts=True, facts=folder, recorded_hashes=hybrid.hashes)


@pytest.mark.parametrize(
    ("sample", "documents", "prompts"),
    [
        ("sample:coffee", "1df0e7a8f97207044952ed0c34e267aa84e80b92f8ef2b0068fb445ac293c4e2", "e71e971eebbb94ff"),
        ("sample:bikes", "2ad13157327e88569ea50c039a18168383224037ba7ff8a8b0282da20c42b0a5", "7f0cb66cae4fb569"),
    ],
)
def test_a_run_of_an_earlier_release_gets_its_original_prompts(sample: str, documents: str, prompts: str) -> None:
    """The hashes were computed with the retriever of release c55b97f5."""
    dataset = read(sample, prompts=True, facts=sample, recorded_hashes={sample: documents})
    assert dataset.hashes == {sample: documents}
    contexts = "".join(example.prompt[0].content for example in dataset.examples)
    assert hashlib.sha256(contexts.encode()).hexdigest().startswith(prompts)
