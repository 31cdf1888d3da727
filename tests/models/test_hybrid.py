"""Hybrid models read packed rows with shared prompts, with the numbers and gradients of plain transformers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from preftune.data.packing.batch import collate, group_by_length
from preftune.models.open import open_policy
from tests import tiny
from tests.models.test_families import logps, save


def make_records() -> list[Any]:
    """A shared prefix, a prompt that is one token longer, segments of several scan chunks, and one-token responses."""
    records = [tiny.record(80, (3, 140), seed=1), tiny.record(11, (1, 9, 2), seed=2), tiny.record(30, (70,), seed=3)]
    for record in records[1:]:
        record.prompt[:10] = records[0].prompt[:10]
    return records


def open_with_long_memory(kind: str, folder: Path, **options: Any) -> tuple[Any, Any]:
    """The plain model and ours. A fresh recurrent layer forgets within a few tokens, which would hide a wrong state."""
    plain = save(kind, folder)
    with torch.no_grad():
        for name, parameter in plain.named_parameters():
            if name.endswith("A_log"):
                parameter.fill_(-4.0)
            elif "conv" in name and parameter.ndim == 3:
                parameter.normal_(std=0.5)
    plain.save_pretrained(folder)
    return plain, open_policy(str(folder), **options)


def assert_equal_to_plain(plain: Any, policy: Any) -> None:
    records = make_records()
    batch = collate(records)
    assert batch.layout.shared == 10
    expected = torch.cat([logps(plain, record.prompt, response) for record in records for response in record.responses])
    actual = policy.train()(batch)
    torch.testing.assert_close(actual, expected, atol=1e-4, rtol=1e-5)
    weights = torch.linspace(-1, 2, len(actual))
    (expected @ weights).backward()
    (actual @ weights).backward()
    for name, parameter in plain.named_parameters():
        if parameter.grad is not None:
            gap = (policy.hf.get_parameter(name).grad - parameter.grad).abs().max()
            assert gap <= 1e-3 * parameter.grad.abs().max() + 1e-6, name


RARE = ("qwen3_next", "olmo_hybrid", "granitemoehybrid", "nemotron_h")


@pytest.mark.parametrize("kind", ["qwen3_5_text", "lfm2", *(pytest.param(k, marks=pytest.mark.long) for k in RARE)])
def test_packed_equals_plain_forward_and_gradient(kind: str, tmp_path: Path) -> None:
    plain, policy = open_with_long_memory(kind, tmp_path, recompute_activations=kind == "qwen3_5_text")
    assert policy.backbone.packed, policy.backbone.notices
    assert not policy.backbone.decodes_packed
    assert_equal_to_plain(plain, policy)


@pytest.mark.long
def test_a_scan_that_cannot_restart_gets_padded_rows(tmp_path: Path) -> None:
    save("jamba", tmp_path)
    backbone = open_policy(str(tmp_path)).backbone
    assert not backbone.packed and "cannot restart" in backbone.notices[0]


def test_padded_rows_are_batched_by_length(tmp_path: Path) -> None:
    plain, policy = open_with_long_memory("lfm2", tmp_path)
    policy.backbone.use_packed(False)
    shapes = []
    policy.hf.get_input_embeddings().register_forward_hook(lambda _, args, output: shapes.append(tuple(args[0].shape)))
    assert_equal_to_plain(plain, policy)
    assert shapes == [(1, 219), (2, 99), (3, 19)]


def test_small_savings_make_no_new_group() -> None:
    assert group_by_length([5, 40, 20]) == [[1, 2, 0]]
    assert group_by_length([900, 1000, 100, 90]) == [[1, 0], [2, 3]]
