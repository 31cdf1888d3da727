"""Whole runs on a small model and image files: learning, resuming, LoRA, reports, and one clear line for every mistake."""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

pytest.importorskip("diffusers")

from PIL import Image

from preftune.cli.main import resolve_arguments, run
from preftune.diffusion.learner import NoiseSample
from preftune.diffusion.pairs import ImagePair
from preftune.diffusion.pipeline import load_pipeline
from preftune.distributed.world import Processes
from preftune.evaluation.reports.page import write_run_report
from preftune.runs.metrics import read_metrics
from preftune.training import loop, prepared
from preftune.training.prepared import prepare_run
from preftune.utils.console import progress_console
from recipes import shapes
from tests.diffusion import small

SETTINGS = (
    "prompts_per_step=4",
    "pairs_per_microbatch=3",
    "lr=1e-3",
    "precision=fp32",
    "device=cpu",
    "threads=1",
    "samples.steps=2",
)
TIMINGS = ("seconds", "peak_memory")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model and 10 pairs."""
    path: Path = tmp_path_factory.mktemp("shapes")
    (path / "pictures").mkdir()
    small.stable_diffusion().save_pretrained(path / "model")
    shapes.write_pairs(path, 10, 0)
    return path


def words(method: str, folder: Path, output: Path, *more: str) -> list[str]:
    """A command; later settings win over earlier ones."""
    given = (f"model={folder}/model", f"data={folder}/pairs.jsonl", f"output={output}", *SETTINGS, *more)
    return [method, *("=".join(one) for one in dict(word.split("=", 1) for word in given).items())]


def train(method: str, folder: Path, output: Path, *more: str) -> list[dict[str, Any]]:
    """Train in this process; the metrics without what differs from run to run."""
    name, config = resolve_arguments(words(method, folder, output, *more))
    prepared.train_run(name, config, progress_console())
    return [
        {key: value for key, value in row.items() if key not in TIMINGS}
        for row in read_metrics(output / "metrics.jsonl")
    ]


def weights(output: Path) -> dict[str, torch.Tensor]:
    found: dict[str, torch.Tensor] = load_pipeline(output / "final").unet.state_dict()
    return found


class Killed(BaseException):
    """Ends a run as a kill would: nothing is saved on the way."""


@pytest.mark.long
def test_a_killed_run_continues_to_the_same_bytes(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    more = (
        "method.beta=100",
        "epochs=4",
        "save_every=2",
        "eval_fraction=0.5",
        "eval_every=2",
        "samples.scorer=recipes/shapes.py:warmth",
    )
    whole = train("diffusion_dpo", folder, tmp_path / "whole", *more)
    first = next(row for row in whole if row["kind"] == "train")
    assert first["loss"] == pytest.approx(0.693147, abs=1e-6) and first["accuracy"] == 0.5
    passed = iter(range(100))

    def die(name: str) -> None:
        if name == "step" and next(passed) == 2:
            raise Killed

    with monkeypatch.context() as patched, pytest.raises(Killed):
        patched.setattr(loop, "failpoint", die)
        train("diffusion_dpo", folder, tmp_path / "killed", *more)
    assert train("diffusion_dpo", folder, tmp_path / "killed", *more) == whole
    for file in (
        "final/unet/diffusion_pytorch_model.safetensors",
        "images/before-0.png",
        "images/after-0.png",
        "images.json",
    ):
        assert (tmp_path / "whole" / file).read_bytes() == (tmp_path / "killed" / file).read_bytes(), file
    page = write_run_report(tmp_path / "whole").read_text()
    assert page.count("data:image/png;base64,") == 4 and "The scorer counts" in page


def test_the_size_of_micro_batches_changes_nothing(folder: Path, tmp_path: Path) -> None:
    rows = [
        train(
            "diffusion_dpo", folder, tmp_path / size, "samples.count=0", "max_steps=2", f"pairs_per_microbatch={size}"
        )
        for size in "14"
    ]
    for one, other in zip(*rows, strict=True):
        assert one["grad_norm"] == pytest.approx(other["grad_norm"], rel=1e-3)


def test_lora_is_merged_and_saved_for_diffusers(folder: Path, tmp_path: Path) -> None:
    rows = train("diffusion_dpo", folder, tmp_path / "run", "lora.rank=2", "samples.count=0", "max_steps=2")
    assert rows[0]["loss"] == pytest.approx(0.693147, abs=1e-6)
    merged, pipeline = weights(tmp_path / "run"), load_pipeline(folder / "model")
    before = {name: value.clone() for name, value in pipeline.unet.state_dict().items()}
    assert merged.keys() == before.keys() and any(not torch.equal(merged[name], before[name]) for name in merged)
    pipeline.load_lora_weights(tmp_path / "run" / "final" / "adapter")
    pipeline.fuse_lora()
    pipeline.unload_lora_weights()
    for name, value in pipeline.unet.state_dict().items():
        assert torch.allclose(value, merged[name], atol=1e-6), name


def test_fine_tuning_learns(folder: Path, tmp_path: Path) -> None:
    more = ("epochs=20", "lr=1e-2", "prompts_per_step=10", "pairs_per_microbatch=10", "samples.count=0")
    losses = [row["loss"] for row in train("diffusion_sft", folder, tmp_path / "run", *more)]
    assert sum(losses[-5:]) < 0.8 * sum(losses[:5])


def test_bf16_and_a_check(folder: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert run(["check", *words("diffusion_dpo", folder, tmp_path / "run", "precision=bf16")]) == 0
    assert "first loss" in capfd.readouterr().err


def row(folder: Path, **changes: Any) -> str:
    """The table's first row with changes, after a good one."""
    good = json.loads((folder / "pairs.jsonl").read_text().splitlines()[0])
    return "".join(
        json.dumps(one) + "\n"
        for one in (good, {key: value for key, value in (good | changes).items() if value is not None})
    )


MISTAKES: dict[str, tuple[dict[str, Any], list[str], str]] = {
    "missing file": ({"rejected": "pictures/gone.png"}, [], "bad.jsonl:2: there is no image file"),
    "no column": ({"rejected": None}, [], "bad.jsonl:2: the row has no `rejected`"),
    "broken": ({"chosen": "broken.png"}, [], "bad.jsonl:2: "),
    "no image": ({"chosen": "pairs.jsonl"}, [], "is no image"),
    "too small": ({}, ["resolution=16"], "has 8x8 pixels, fewer than the resolution of 16"),
    "no scorer": ({}, ["samples.scorer=recipes/shapes.py:gone"], "it has no function 'gone'"),
    "text setting": ({}, ["max_length=5"], "`max_length` has no effect"),
    "no pipeline": ({}, ["model=recipes"], "this folder has no model_index.json"),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_one_line_says_what_is_wrong(
    mistake: str, folder: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    changes, more, expected = MISTAKES[mistake]
    shutil.copytree(folder / "pictures", tmp_path / "pictures")
    Image.new("RGB", (64, 64)).save(tmp_path / "whole.png")
    (tmp_path / "broken.png").write_bytes((tmp_path / "whole.png").read_bytes()[:-40])
    (tmp_path / "pairs.jsonl").write_text("{}")
    (tmp_path / "bad.jsonl").write_text(row(folder, **changes))
    assert run(["train", *words("diffusion_dpo", folder, tmp_path / "run", f"data={tmp_path}/bad.jsonl", *more)]) == 2
    lines = capfd.readouterr().err.strip().splitlines()
    assert expected in lines[-1] and "Traceback" not in "".join(lines), lines


def test_without_diffusers_one_line_says_what_to_install(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    monkeypatch.setitem(sys.modules, "diffusers", None)
    assert run(["train", *words("diffusion_dpo", folder, tmp_path / "run")]) == 2
    assert "pip install 'preftune[images]'" in capfd.readouterr().err


def test_both_images_of_a_pair_get_the_same_noise_at_the_same_level(folder: Path, tmp_path: Path) -> None:
    """A pair of an image with itself has equal errors, which differ from pair to pair."""
    name, config = resolve_arguments(words("diffusion_dpo", folder, tmp_path / "run"))
    learner = prepare_run(name, config, Processes(torch.device("cpu"))).learner
    picture = next((folder / "pictures").iterdir())
    pairs = [ImagePair("", "", "a shape", (picture, picture))] * 3
    found = learner.errors(
        pairs, [NoiseSample.of(0, 0, n, len(learner.images.levels.time), 0.0) for n in range(3)]
    ).policy
    assert (
        found[:, 0].tolist() == pytest.approx(found[:, 1].tolist(), rel=1e-5)
        and len({round(e, 4) for e in found[:, 0].tolist()}) == 3
    )
