"""Names that users of other tools type: each is the same key here, is answered with the right key, or is said not to exist."""

from __future__ import annotations

import ast
import json
from collections.abc import Iterable
from functools import cache, reduce
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from preftune.api.settings import resolve_config as in_python
from preftune.cli.common.arguments import resolve_arguments
from preftune.cli.main import run
from preftune.config.foreign import FOREIGN_SETTING_NAMES, lookup_foreign_setting, translate_setting
from preftune.config.schema import iter_settings, suggest_setting
from preftune.convert import convert_config
from preftune.methods import METHODS, find_method


def picked(values: dict[str, Any], wanted: Iterable[str]) -> dict[str, object]:
    """Those values that `wanted` names with dots."""
    return {
        key: reduce(lambda inner, part: inner[part] if isinstance(inner, dict) else None, key.split("."), values)
        for key in wanted
    }


TRL = {
    "sft": ("sft_config.SFTConfig", "base_config._BaseConfig", "model_config.ModelConfig"),
    "dpo": ("dpo_config.DPOConfig", "base_config._BaseConfig", "model_config.ModelConfig"),
    "reward": ("reward_config.RewardConfig", "base_config._BaseConfig", "model_config.ModelConfig"),
    "grpo": ("grpo_config.GRPOConfig", "base_config._BaseConfig", "model_config.ModelConfig"),
    "rloo": ("rloo_config.RLOOConfig", "base_config._BaseConfig"),
    "kto": ("kto_config.KTOConfig", "base_config._BaseConfig"),
}


@cache
def fields(package: str, place: str) -> tuple[str, ...]:
    """The fields of a config class, read from its source: importing it takes seconds."""
    spec = find_spec(package)
    if spec is None or not spec.submodule_search_locations:
        pytest.skip(f"{package} is not installed")
    *folders, name = place.split(".")
    path = Path(spec.submodule_search_locations[0]).joinpath(*folders).with_suffix(".py")
    classes = [
        node for node in ast.parse(path.read_text()).body if isinstance(node, ast.ClassDef) and node.name == name
    ]
    return tuple(
        node.target.id
        for node in classes[0].body
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name)
    )


def names(method: str) -> set[str]:
    """The settings of TRL's trainer for this method, with those of `transformers`."""
    own = [name for place in TRL[method] for name in fields("trl", f"trainer.{place}")]
    return {
        *own,
        *fields("transformers", "training_args.TrainingArguments"),
        *fields("trl", "scripts.utils.ScriptArguments"),
    }


def answer(method: str, name: str) -> str:
    """The key that `name` is answered with, "" if it is said not to be a setting."""
    config = find_method(method).config
    found = suggest_setting(config, [name])
    return name if name in config.model_fields else found.key if found else ""


@pytest.mark.parametrize("method", TRL)
def test_no_name_of_trl_is_answered_by_a_guess(method: str) -> None:
    known = [row.key for row in iter_settings(find_method(method).config)]
    leaves = {key.rpartition(".")[2] for key in known}
    fields = names(method)
    assert len(fields) > 120
    assert {name for name in fields if name not in leaves and translate_setting(name, known) is None} == set()


RIGHT = {
    "dpo": "learning_rate=lr per_device_train_batch_size=prompts_per_step beta=method.beta precompute_ref_log_probs=cache_reference "
    "ref_model_sync_steps=reference_sync.every ref_model_update_steps=reference_sync.every rpo_alpha=method.sft_weight logging_steps= "
    "label_smoothing= epsilon= max_prompt_length= packing= loss_type=use pref_beta=method.beta pref_loss=use cutoff_len=max_length "
    "finetuning_type=lora lora_target=lora.targets template=chat_template val_size=eval_fraction adam_epsilon=eps",
    "cdpo": "label_smoothing=method.epsilon dpo_label_smoothing=method.epsilon epsilon=method.epsilon",
    "grpo": "epsilon=method.clip epsilon_high=method.clip_high delta=method.dual_clip beta=method.kl num_generations=rollout.n "
    "max_completion_length=rollout.max_new_tokens num_iterations=method.passes loss_type=method.loss_average reward_funcs=judge "
    "temperature=rollout.temperature n_samples_per_prompt=rollout.n init_kl_coef=method.kl eps_clip=method.clip logging_steps=",
    "ppo": "lambd=method.lam gamma=method.gamma critic_learning_rate=method.critic_lr value_clip=method.value_clip "
    "ppo_epochs=method.passes reward_model=judge clip_range_ratio=method.clip ptx_coeff=pretraining.weight kl_coeff=method.kl "
    "freezing_actor_steps="
    "method.critic_warmup reward_critic_model_name_or_path=method.critic",
    "simpo": "simpo_gamma=method.gamma_ratio gamma=method.gamma_ratio beta=method.beta ref_model=reference",
    "orpo": "beta=method.weight pref_beta=method.weight",
    "reward": "center_rewards_coefficient=method.centering label_smoothing=method.label_smoothing",
    "sft": "mask_history=method.turns max_seq_length=max_length max_samples=data.limit train_dataset_path=data assistant_only_loss=",
}


@pytest.mark.parametrize("method", RIGHT)
def test_the_right_key(method: str) -> None:
    expected = dict(pair.split("=") for pair in RIGHT[method].split())
    assert {name: answer(method, name) for name in expected} == expected


def test_every_answer_is_a_key_of_some_method() -> None:
    known = {row.key for method in METHODS.values() for row in iter_settings(method.config)}
    answers = {answer.key for name in FOREIGN_SETTING_NAMES for answer in lookup_foreign_setting(name) if answer.key}
    assert {key for key in answers if key not in known and not any(row.endswith(f".{key}") for row in known)} == set()


@pytest.mark.parametrize("name", ["run_steps", "model_parallel", "num_gpus", "temperature", "foo_steps"])
def test_no_answer_is_better_than_a_wrong_one(name: str) -> None:
    assert answer("dpo", name) == ""


@pytest.mark.parametrize(
    ("method", "name", "value", "wanted"),
    [
        ("dpo", "learning_rate", 3e-6, {"lr": 3e-6}),
        ("dpo", "num_train_epochs", 2, {"epochs": 2}),
        ("dpo", "beta", 0.3, {"method.beta": 0.3}),
        ("dpo", "max_seq_length", 700, {"max_length": 700}),
        ("dpo", "optim", "adamw_bnb_8bit", {"optimizer": "adamw_8bit"}),
        ("dpo", "lr_scheduler_type", "constant_with_warmup", {"schedule": "constant"}),
        ("dpo", "metric_for_best_model", "eval_rewards/accuracies", {"best_metric": "accuracy", "best_mode": "max"}),
        ("dpo", "metric_for_best_model", "eval_loss", {"best_metric": "loss", "best_mode": "min"}),
        ("dpo", "f_divergence_type", "js_divergence", {"method.f_divergence": "js"}),
        ("orpo", "beta", 0.2, {"method.weight": 0.2}),
        ("kto", "desirable_weight", 1.5, {"method.desirable_weight": 1.5}),
        ("grpo", "beta", 0.01, {"method.kl": 0.01}),
        ("grpo", "num_generations", 6, {"rollout.n": 6}),
        ("grpo", "loss_type", "dr_grpo", {"method.loss_average": "budget"}),
        ("grpo", "scale_rewards", False, {"method.scale": "none"}),
        ("grpo", "use_vllm", True, {"rollout.engine": "vllm"}),
        ("grpo", "mask_truncated_completions", True, {"method.missing_eos": "mask"}),
    ],
)
def test_a_setting_means_the_same_wherever_it_is_written(
    method: str, name: str, value: object, wanted: dict[str, object], tmp_path: Path
) -> None:
    needed = {"model": "acme/small", "data": "acme/rows", "output": "out"}
    needed |= {"judge": "length"} if method == "grpo" else {"eval_every": 5, "eval_fraction": 0.1}
    ours = [f"{key}={one}" for key, one in needed.items()]
    (tmp_path / "own.yaml").write_text(
        "".join(f"{key}: {json.dumps(one)}\n" for key, one in {"use": method, **needed, name: value}.items())
    )
    theirs = f"trl {method} --model_name_or_path acme/small --dataset_name acme/rows --eval_strategy steps --eval_steps 5 --{name} {value}"
    (tmp_path / "converted.yaml").write_text(convert_config(theirs).yaml)
    ways = {
        "flag": resolve_arguments([method, *ours, f"--{name}", json.dumps(value)])[1],
        "word": resolve_arguments([method, *ours, f"{name}={json.dumps(value)}"])[1],
        "file": resolve_arguments([str(tmp_path / "own.yaml")])[1],
        "Python": in_python(method, None, {**needed, name: value})[1],
        "convert": resolve_arguments([str(tmp_path / "converted.yaml")])[1],
    }
    assert {way: picked(config.model_dump(mode="json"), wanted) for way, config in ways.items()} == dict.fromkeys(
        ways, wanted
    )


def said(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    """What a command that is refused prints."""
    assert run(list(words)) == 2
    return " ".join(capsys.readouterr().err.split())


def test_the_first_commands_of_other_tools_work_or_are_answered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    typed = (
        "dpo --model_name_or_path smollm2 --dataset_name sample:hh_pairs --learning_rate 5e-7 --num_train_epochs 2 --output_dir out "
        "--use_peft --lora_r 32 --lora_alpha 16 --bf16 --gradient_checkpointing --beta 0.2"
    )
    _, config = resolve_arguments(typed.split())
    assert config.lora is not None and (config.lora.rank, config.lora.alpha, config.precision) == (32, 16, "bf16")
    assert (config.lr, config.epochs, config.gradient_checkpointing, config.method.beta) == (5e-7, 2, True, 0.2)
    words = "grpo --model_name_or_path smollm2 --dataset_name sample:hh_pairs --reward_funcs my.py:f --use_vllm --output_dir out"
    assert resolve_arguments(words.split())[1].rollout.engine == "vllm"  # type: ignore[attr-defined]
    (tmp_path / "ours.yaml").write_text("model: smollm2\ndata: sample:hh_pairs\noutput: out\n")
    assert resolve_arguments(["sft", "--config", "ours.yaml"])[1].output == "out"
    (tmp_path / "theirs.yaml").write_text("base_model: smollm2\nrl: dpo\nsequence_len: 512\nnum_epochs: 1\n")
    assert "preftune convert theirs.yaml" in said(capsys, "train", "theirs.yaml")
    assert "preftune convert theirs.yaml" in said(capsys, "train", "dpo", "theirs.yaml")
    assert "preftune train dpo" in said(capsys, "dpo", "--model_name_or_path", "smollm2")
    assert "preftune chat" in said(capsys, "inference", "theirs.yaml")
    assert "whole model" in said(capsys, "merge-lora", "theirs.yaml")
    assert "prompts per optimizer step" in said(capsys, "train", "dpo", "--per_device_train_batch_size", "2")
