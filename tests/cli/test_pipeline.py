"""`preftune run`: stages are wired, skipped when finished, resumed when interrupted, and rerun when an input changed."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

import pytest
from rich.console import Console
from typer.main import get_command

from preftune.cli.common.arguments import resolve_arguments
from preftune.cli.main import app
from preftune.cli.main import run as preftune
from preftune.cli.pipeline import PipelineConfig, load_pipeline, plan_stages, run_stages
from preftune.errors import UserError
from tests import tiny, tiny_encoders

ROOT = Path(__file__).parents[2]


class Commands:
    """A fake runner that records the commands, creates their outputs, and fails on request."""

    def __init__(self, fails: str = "") -> None:
        self.ran: list[str] = []
        self.fails = fails

    def __call__(self, words: Sequence[str]) -> int:
        self.ran.append(words[1])
        return 130 if words[1] == self.fails else 0


def pipeline(tmp_path: Path, **lr: float) -> PipelineConfig:
    stages = {
        "sft": {"model": "m", "lr": lr.get("sft", 1)},
        "dpo": {"model": "stage:sft", "lr": lr.get("dpo", 1), "data": f"{tmp_path}/d"},
    }
    return PipelineConfig.model_validate(
        {"output": f"{tmp_path}/out", "stages": {**stages, "score": "preftune score stage:dpo stage:score/x"}}
    )


def test_each_stage_reads_what_earlier_ones_made(tmp_path: Path) -> None:
    sft, dpo, score = plan_stages(pipeline(tmp_path))
    assert sft.words[:2] == ("train", "sft") and f'output="{tmp_path}/out/sft"' in sft.words
    assert f'model="{tmp_path}/out/sft/final"' in dpo.words and dpo.reads == ("sft",)
    assert score.words == ("score", f"{tmp_path}/out/dpo/final", f"{tmp_path}/out/score/x") and score.reads == ("dpo",)
    with pytest.raises(UserError, match="`stage:later` is no earlier stage"):
        plan_stages(
            PipelineConfig.model_validate({"output": "o", "stages": {"sft": {"model": "stage:later"}, "later": {}}})
        )


def test_finished_stages_are_skipped_and_changed_ones_run_anew(tmp_path: Path) -> None:
    (tmp_path / "d").write_text("one")
    quiet = Console(quiet=True)
    again = lambda commands, **lr: (run_stages(pipeline(tmp_path, **lr), commands, quiet), commands.ran)
    assert again(Commands(fails="dpo")) == (130, ["sft", "dpo"])
    assert again(Commands()) == (0, ["dpo", f"{tmp_path}/out/dpo/final"]), "the interrupted stage goes on"
    assert again(Commands()) == (0, [])
    (tmp_path / "d").write_text("two")
    assert again(Commands())[1] == ["dpo", f"{tmp_path}/out/dpo/final"], "other data"
    assert (tmp_path / "out/dpo.old-1").is_dir()
    assert len(again(Commands(), dpo=2)[1]) == 2 and len(again(Commands(), dpo=2, sft=2)[1]) == 3


def test_a_stage_is_not_changed_by_the_file_that_it_wrote(tmp_path: Path) -> None:
    run_stages(pipeline(tmp_path), Commands(), Console(quiet=True))
    (tmp_path / "out/score/x").write_text("scores")
    repeated = Commands()
    run_stages(pipeline(tmp_path), repeated, Console(quiet=True))
    assert repeated.ran == []


@pytest.mark.long
def test_a_pipeline_with_a_small_model(tmp_path: Path) -> None:
    tiny.save(tmp_path / "model")
    rows = [{"prompt": f"Say {n}", "chosen": "yes", "rejected": "no"} for n in range(8)]
    (tmp_path / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (tmp_path / "p.yml").write_text(f"""
output: {tmp_path}/out
shared: {{data: {tmp_path}/pairs.jsonl, max_steps: 1, prompts_per_step: 4, eval_fraction: 0}}
stages:
  sft: {{model: {tmp_path}/model}}
  dpo: {{model: stage:sft}}
  evaluate: preftune evaluate stage:dpo {tmp_path}/pairs.jsonl --output stage:evaluate/dpo.json
""")
    assert preftune(["run", str(tmp_path / "p.yml")]) == 0
    assert json.loads((tmp_path / "out/evaluate/dpo.json").read_text())["kind"] == "policy"
    assert preftune(["run", str(tmp_path / "p.yml")]) == 0


@pytest.mark.parametrize("recipe", ["pipeline", "rlhf", "documents", "judge", "know", "overoptimisation"])
def test_every_stage_of_a_recipe_has_valid_settings(recipe: str) -> None:
    for stage in plan_stages(load_pipeline(ROOT / f"recipes/{recipe}.yml")):
        if stage.words[0] == "train":
            resolve_arguments(stage.words[1:])
        else:
            get_command(app).resolve_command(None, [*stage.words])[1].make_context("", [*stage.words[1:]])  # type: ignore[attr-defined]


def test_the_recipe_is_valid_and_mistakes_are_one_line(tmp_path: Path) -> None:
    assert [stage.name for stage in plan_stages(load_pipeline(ROOT / "recipes/pipeline.yml"))] == [
        "sft",
        "reward",
        "dpo",
        "evaluate",
        "report",
    ]
    (tmp_path / "p.yml").write_text("output: o\nstages: {a: ls}\n")
    with pytest.raises(UserError, match="a command that begins with `preftune`"):
        load_pipeline(tmp_path / "p.yml")


def test_inputs_reach_settings_and_commands_and_can_be_overridden():
    stages = {stage.name: stage.words for stage in plan_stages(load_pipeline(ROOT / "recipes/hh.yml"))}
    assert resolve_arguments(stages["sft"][1:])[1].data.path == ("Anthropic/hh-rlhf:train[:860]",)
    local = load_pipeline(ROOT / "recipes/hh.yml", ["inputs.pairs=sample:hh_pairs", "inputs.test_pairs=sample:kwise"])
    stages = {stage.name: stage.words for stage in plan_stages(local)}
    assert resolve_arguments(stages["sft"][1:])[1].data.path == ("sample:hh_pairs",)
    assert stages["judge_accuracy"][2] == "sample:kwise"


@pytest.mark.slow
def test_the_hh_recipe_runs_to_its_end_on_tiny_models(tmp_path):
    overrides = [
        f"output={tmp_path / 'out'}",
        f"inputs.model={tiny.save(tmp_path / 'policy')}",
        f"inputs.reward_model={tiny_encoders.save(tmp_path / 'encoder', 'modernbert')}",
        f"inputs.judge_model={tmp_path / 'policy'}",
        "inputs.test_pairs=sample:helpdesk",
        "stages.sft.max_steps=2",
        "inputs.pairs=sample:support",
        "inputs.judge_pairs=sample:hh_pairs",
        "shared.max_steps=2",
        "stages.ppo.max_steps=2",
        "stages.ppo.rollout.max_new_tokens=8",
        "stages.bon.rollout.max_new_tokens=8",
        "stages.bon.rollout.prompts=8",
        *(f"stages.{name}.ability_test=false" for name in ("sft", "dpo", "ppo", "bon")),
    ]
    assert preftune(["run", str(ROOT / "recipes/hh.yml"), *(f"--set={override}" for override in overrides)]) == 0
    assert (tmp_path / "out" / "curve" / "index.html").is_file()
