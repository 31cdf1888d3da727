"""Commands that sample several times, such as `compare --facts`, hold one model at a time."""

from __future__ import annotations

import gc
import weakref
from pathlib import Path

import pytest

import preftune
from preftune.sampling import responder
from tests import tiny


def test_a_model_is_freed_before_the_next_one_loads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = str(tiny.save(tmp_path / "model"))
    weights = []
    alive_at_load = []
    open_policy = responder.open_policy

    def record(*arguments, **options):
        alive_at_load.append(sum(weight() is not None for weight in weights))
        policy = open_policy(*arguments, **options)
        weights.append(weakref.ref(policy.hf.model.layers[0].mlp.up_proj.weight))
        return policy

    monkeypatch.setattr(responder, "open_policy", record)
    gc.disable()  # large tensors don't make the collector run any sooner
    try:
        for _ in range(2):
            preftune.sample(folder, [{"prompt": "Hi"}], n=1, max_new_tokens=2)
    finally:
        gc.enable()
    assert alive_at_load == [0, 0]
