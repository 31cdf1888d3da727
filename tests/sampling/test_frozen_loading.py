"""Models that only generate keep one copy of their weights."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from rich.console import Console

from preftune.sampling.chat import load_chat_model
from preftune.sampling.responder import GenerationBackend
from preftune.utils.device import CPU
from tests import tiny


def test_linear_weights_are_stored_in_the_compute_dtype(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("preftune.sampling.chat.compute_dtype", lambda *_: torch.bfloat16)
    folder = str(tiny.save(tmp_path / "tiny"))
    backend = GenerationBackend(folder, compute=torch.bfloat16, device=CPU, cache_gb=1, console=Console(quiet=True))
    for policy in (load_chat_model(folder)[0], backend.policy):
        layers = [layer for layer in policy.backbone.decoder.modules() if isinstance(layer, torch.nn.Linear)]
        assert {layer.weight.dtype for layer in layers} == {torch.bfloat16}
