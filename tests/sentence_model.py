"""A stand-in for NLTK's sentence model, so that IFEval's checkers run without a download."""

from __future__ import annotations

import pytest


@pytest.fixture(scope="session")
def sentence_model(tmp_path_factory):
    """An untrained Punkt model: it splits at every full stop that a space follows."""
    nltk = pytest.importorskip("nltk")
    pytest.importorskip("lm_eval")
    root = tmp_path_factory.mktemp("nltk_data")
    folder = root / "tokenizers" / "punkt_tab" / "english"
    folder.mkdir(parents=True)
    for name in ("abbrev_types.txt", "collocations.tab", "ortho_context.tab", "sent_starters.txt"):
        (folder / name).touch()
    nltk.data.path.insert(0, str(root))
    return root
