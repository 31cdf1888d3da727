"""Settings of ours that come from several old ones, or are counted in another way.

All others are found in the table of names, `config/foreign.py`.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from typing import Any

from preftune.convert.draft import Draft, Rule, named
from preftune.convert.old import OWN_FILE, Computed
from preftune.language import t

SFT_LOSS = "sft"
"""TRL's name for the SFT loss in a list of losses."""
_MANY = 1000
"""Epochs where the old tool counts steps alone."""
_KINDS = ("adapter", "tuner_type", "finetuning_type")
_TEMPLATES = ("chat_template", "template", "chat_template_path")
_MEMORY = "needs pip install 'preftune[memory]'"


def leave_unused(d: Draft) -> None:
    """Name what had no effect in the old tool either, and what is never needed here."""
    kind = (
        "full"
        if d.has("model_class", "dist_config.name") and not d.has("finetuning_type")
        else str(d.peek(*_KINDS) or "full")
    )
    by_rank = d.old.tool.startswith(("OpenRLHF", "verl")) and d.peek("lora.rank")
    if not (by_rank or d.peek("use_peft", "use_lora") or kind in ("lora", "qlora")):
        if kind != "full":
            d.leave(t("there is only LoRA or all weights, not {kind}: this config trains all weights", kind), *_KINDS)
        d.same.update(d.written(*_KINDS))
        d.leave("4-bit weights need LoRA", "load_in_4bit", "quantization_bit", "quant_bits")
        d.leave(
            "it has no effect without LoRA", *(key for key in d.rows if key.startswith("lora.")), "lora_target_linear"
        )
    if not d.peek("sync_ref_model"):
        d.leave("it has no effect without sync_ref_model", "reference_sync.every", "reference_sync.mix")
    if not d.peek("dynamic_sample"):
        d.leave("it has no effect without dynamic sampling", "max_resample_times")
    if d.peek("enable_overlong_reward_buffer") is False:
        d.leave("the length penalty was off", "method.overlong", "overlong_penalty_factor")
    if d.method == "cispo" and d.old.tool != "verl":
        d.leave("it has no effect with CISPO", "method.clip")
    if d.peek("lr_scheduler_type") == "constant":
        d.leave("the learning rate is constant", "cosine_min_lr_ratio", "min_lr_ratio", "min_lr")
    if d.peek("max_length", "max_completion_length") is None and d.written("max_length"):
        d.leave(
            t("there is always a limit: {default} tokens, unless you set `max_length`", d.rows["max_length"].default),
            "max_length",
        )
    if not str(d.peek(*_TEMPLATES)).endswith((".jinja", ".jinja2", ".j2")):
        d.leave("the model's own chat template is used", *_TEMPLATES)
    if system := d.peek("system"):
        d.leave(t("write it into the data, as a turn with the role system: {text}", system), "system")
    d.leave("`precision: auto` uses bf16 where the hardware has it", "fp16", "bf16", "tf32", "dtype", "torch_dtype")


# ---------------------------------------------------------------- lengths and steps


def _new_tokens(d: Draft) -> Any:
    if d.old.tool == "OpenRLHF online" and not d.has("rollout.max_new_tokens") and (whole := d.number("max_length")):
        return whole, "up to max_length, less the prompt"
    return d.number("rollout.max_new_tokens") or 512


def _max_length(d: Draft) -> Any:
    whole, length = d.number("max_length"), d.values.get("rollout.max_new_tokens")
    if not length:
        return whole
    d.claim("max_prompt_length")
    return whole if length == whole else max(
        whole or 0, (d.number("max_prompt_length") or 512) + length
    ), "prompt and response together"


def _tokens(d: Draft) -> Any:
    length = d.values.get("max_length", 0)
    is_longer = length > int(d.rows["tokens_per_microbatch"].default)
    return (length, "at least max_length; only memory and speed depend on it") if is_longer else None


def _gpus(d: Draft) -> int:
    """GPUs with a part of the data each."""
    parts = (
        (d.peek("tensor_parallel_degree") or 1) * (d.peek("pipeline_parallel_degree") or 1)
        if d.old.tool == "PaddleNLP"
        else 1
    )
    return max(1, (d.old.gpus or 1) // max(1, parts))


def _prompts(d: Draft) -> Any:
    """The prompts of a step. Some tools count them over all GPUs, others the responses of each GPU and accumulation step."""
    responses, gpus = d.values.get("rollout.n", 1), _gpus(d)
    if counted := d.number("responses_per_step"):
        d.claim("rollout.n")
        return max(
            1, counted // responses
        ), f"{counted} responses, {responses} to a prompt" if responses > 1 else "over all GPUs"
    if (prompts := d.number("prompts_per_step") or 0) > 0 or (prompts := d.peek("prompts_per_rollout")):
        return prompts, "over all GPUs"
    each, accumulated = (
        d.number("per_device_train_batch_size", "batch_size") or 1,
        d.number("gradient_accumulation_steps"),
    )
    usual = math.ceil(16 / (each * gpus)) if d.old.tool == "ms-swift" and "rollout.n" not in d.rows else 1
    accumulated = accumulated or max(1, usual)
    words = f"{each} per GPU x {accumulated} accumulation steps" + (f" x {gpus} GPUs" if gpus > 1 else "")
    words += f" / {responses} responses to a prompt" if responses > 1 else ""
    words += "" if d.old.gpus else "; multiply it by the number of GPUs"
    if d.peek("packing") or d.peek("sample_packing") or d.peek("neat_packing"):
        words += "; each was a pack of several records, so multiply it by their number too"
    return max(1, round(each * accumulated * gpus / responses)), words


def _rollout_prompts(d: Draft) -> Any:
    prompts, responses = d.values["prompts_per_step"], d.values.get("rollout.n", 1)
    if rollout := d.number("prompts_per_rollout"):
        if d.old.tool != "PaddleNLP":  # there a step is a whole rollout
            d.steps = (d.peek("num_iterations") or 1) * max(1, round(rollout / prompts))
        return max(rollout, prompts)
    if rounds := d.number("steps_per_generation"):
        each = d.peek("per_device_train_batch_size", "batch_size") or 1
        return max(prompts, round(each * rounds * _gpus(d) / responses)), "prompts in a rollout"
    if size := d.number("generation_batch_size"):
        return max(prompts, round(size / responses)), "prompts, not responses"
    return (prompts, "those of a step") if d.method == "ppo" else None


def _epochs(d: Draft) -> Any:
    epochs = d.number("epochs") or 0
    words = "" if float(epochs).is_integer() else f"{epochs:g} there: only whole epochs are possible"
    if "max_steps" in d.values and not d.old.tool.startswith(("verl", "OpenRLHF")):
        epochs = epochs if d.has("epochs") else _MANY
        words = "there the data is repeated until max_steps; here the run ends with whichever comes first"
    return (math.ceil(epochs), words) if epochs > 0 else None


def _every(key: str, *strategies: str) -> Rule:
    """How often something happens, unless the old tool's strategy says that it never does."""

    def rule(d: Draft) -> Any:
        when, steps = d.peek(*strategies) or "steps", d.number(key) or 0
        if when != "steps" or (key == "eval_every" and d.peek("do_eval") is False):
            d.leave(t("here it is `{key}`, a number of steps", key), *strategies)
            d.leave(t("it had no effect: the strategy was `{when}`", when), key)
            return None
        d.same.update(d.written(*strategies))
        if 0 < steps < 1:
            d.leave(t("here it is `{key}`, a number of steps and no share", key), key)
            return None
        return steps * d.steps if steps >= 1 else None

    return rule


# ---------------------------------------------------------------- learning rate, optimizer and LoRA


def _least(d: Draft) -> Any:
    if d.values["schedule"] == "constant":
        return None
    more = d("lr_scheduler_kwargs") if isinstance(d.peek("lr_scheduler_kwargs"), dict) else {}
    lr, lowest = d.number("lr"), d.number("min_lr") or more.get("min_lr")
    least = (
        d.number("cosine_min_lr_ratio", "min_lr_ratio")
        or more.get("min_lr_rate")
        or (lowest / lr if lowest and lr else 0.0)
    )
    return round(least, 6), "the learning rate ends at " + (f"{least:g} of its peak" if least else "0")


def _warmup(d: Draft) -> Any:
    steps, total = d.number("warmup_steps") or 0, d.values.get("max_steps")
    if steps >= 1 and not total:
        d.leave("here it is `warmup`, a share of all steps", "warmup_steps")
        return None
    if steps > 0:
        d.leave("warmup_steps counts", "warmup")
        return round(min(1.0, steps * d.steps / total), 4) if steps >= 1 and total else steps, "share of all steps"
    return d.number("warmup") or (0.0 if d.written("warmup_steps", "warmup") or d.peek("warmup") == 0 else None)


def _betas(d: Draft) -> Any:
    first, second = d.number("adam_beta1"), d.number("adam_beta2")
    return d("betas", "adam_betas") or ([first or 0.9, second or 0.999] if first or second else None)


def _rank(d: Draft) -> Any:
    d.claim("use_peft", "use_lora", *_KINDS)
    return d.number("lora.rank") or 16


def _targets(d: Draft) -> Any:
    layers = d.texts("lora.targets")
    if d("lora_target_linear") or layers == ["all-linear"]:
        return "all-linear"
    if not layers and d.old.tool in ("TRL", "axolotl"):  # what peft adapts in Llama, Mistral, Qwen and Gemma
        return ["q_proj", "v_proj"], f"the default of {d.old.name}; all-linear learns more"
    return layers or None


def _base(d: Draft) -> Any:
    four = (
        d("lora.base") == "nf4"
        or str(d("quantization_bit", "quant_bits")) in ("4", "nf4")
        or d.peek("adapter") == "qlora"
    )
    return ("nf4", f"QLoRA; {_MEMORY}") if four else None


# ---------------------------------------------------------------- losses


def _clip(d: Draft) -> Any:
    low = (d("eps_clip_low_high") or [d.number("method.clip")])[0]
    return min(1.0, low) if d.method == "cispo" and low is not None else low


def _clip_high(d: Draft) -> Any:
    high = (d("eps_clip_low_high") or [d.number("method.clip_high")])[-1]
    if d.method != "cispo" or high is None:
        return high if high != d.values.get("method.clip") else None
    high = high if d.old.tool == "verl" else max(0.0, high - 1)
    return high, f"weights up to {1 + high:g}"


def _reward_clip(d: Draft) -> Any:
    bounds = d("method.reward_clip", "reward_clip_range")
    return bounds[1] if isinstance(bounds, list) and len(bounds) == 2 and bounds[0] == -bounds[1] else bounds


def _kl(d: Draft) -> Any:
    """Three tools have a KL coefficient in the loss and another in the reward; here there is one, in the method's own place."""
    if d.old.tool not in ("verl", "PaddleNLP", "OpenRLHF online"):
        return d.by_name("method.kl")
    verl = d.old.tool == "verl"
    in_loss = d.peek("kl_loss_coef") if not verl or d.peek("use_kl_loss") else 0.0
    in_reward = d.peek("init_kl_coef") if not verl or d.peek("use_kl_in_reward") else 0.0
    names = (
        ("kl_loss_coef", "use_kl_loss" if verl else ""),
        ("method.kl", "use_kl_in_reward" if verl else "use_kl_loss"),
    )
    used, other = names if in_loss or (verl and d.peek("use_kl_loss") and not in_reward) else reversed(names)
    d.claim(*used)
    d.leave(
        "there is one KL term, and the other one counts" if in_loss and in_reward else "this KL term was off", *other
    )
    return float(in_loss or in_reward or 0.0)


def _sft_weight(d: Draft) -> Any:
    losses, weights = d.peek("loss_type"), d("loss_weights")
    if isinstance(losses, list) and SFT_LOSS in losses and len(losses) == 2:
        weights = weights if isinstance(weights, list) and len(weights) == 2 else [1.0, 1.0]
        of_sft = losses.index(SFT_LOSS)
        return weights[of_sft] / weights[1 - of_sft], "the SFT loss"
    weight = d.number("method.sft_weight")
    return None if weight is None else (weight, "the SFT loss")


def _gamma_ratio(d: Draft) -> Any:
    margin, beta = (
        d.number("simpo_gamma", "gamma_beta_ratio"),
        d.number("method.beta") or float(d.rows["method.beta"].default),
    )
    return None if margin is None else (round(margin / beta, 4), f"gamma {margin:g} / beta {beta:g}")


def _overlong(d: Draft) -> Any:
    d.claim("enable_overlong_reward_buffer")
    return d.number("method.overlong") if d.number("overlong_penalty_factor") in (None, 1) else None


def _missing_eos(d: Draft) -> Any:
    if d.method in ("ppo", "rloo") and d.number("method.missing_eos_penalty"):
        return "subtract"
    masked = d("method.missing_eos") == "mask" or d("overlong_filter")
    return "mask" if masked else ("keep", "responses that are cut off keep their score")


# ---------------------------------------------------------------- judges and trackers

_FORMATS = {
    "think_format_reward": r"(?s)^<think>.*</think>",
    "format": r"(?s)^<think>.*</think>\s*<answer>.*</answer>\s*$",
}


def _judge(d: Draft) -> Any:
    """Rules, functions and reward models; several become the parts of one judge."""
    functions = d.peek("reward_funcs")
    models, comment = ("reward_model", "reward_model_name_or_path", "reward_model_path"), ""
    servers = [
        name for name in ("remote_rm_url", "reward_server") if "://" in str(d.peek(name))
    ]  # else it is a file with a function
    if servers:
        names = d.texts(*servers)
        d.leave("the reward server gives the scores", *models, "use_rm_server")
    elif d.old.tool == "verl" and (file := d("reward_file")):
        names = [f"{file}:{d('reward_name') or 'compute_score'}"]
    elif d.old.tool == "verl" and not d("use_reward_model"):
        names, comment = ["accuracy"], "a guess: verl has a rule of its own for each data set"
        d.leave("it was off", "reward_model")
    else:
        names = [*d.texts("reward_funcs"), *(d.texts(*models) if d("use_reward_model") is not False else [])]
    judges = {re.split("[:./]", word)[-1] or "judge": _one_judge(named(word, d.hub)) for word in names if word}
    if len(judges) < 2:
        d.leave("there is one reward", "reward_weights")
        if d.old.tool == "LLaMA-Factory":
            comment = "train it again: LLaMA-Factory's reward models have a format of their own"
        return next(iter(judges.values()), d("judge")), comment
    weights = d("reward_weights")
    if isinstance(weights, list) and isinstance(functions, list) and len(weights) == len(functions):
        weights = [
            weight for weight, function in zip(weights, functions, strict=True) if not isinstance(function, Computed)
        ]
    if isinstance(weights, list) and len(weights) == len(judges):
        return {"parts": judges, "weights": dict(zip(judges, map(float, weights), strict=True))}
    if weights:
        d.leave(t("there are {n} rewards, and other weights", len(judges)), "reward_weights")
    return {"parts": judges}


def _one_judge(word: str) -> dict[str, Any]:
    name = word.rpartition(".")[2]
    if name in ("accuracy_reward", "accuracy"):
        return {"use": "final_answer"}
    if word == "environment":
        return {"use": word}
    if name in _FORMATS:
        return {"use": "matches", "options": {"pattern": _FORMATS[name]}}
    if ":" in word or "/" in word:
        return {"use": word}
    module, _, function = word.rpartition(".")
    return {"use": f"{module}:{function}" if module else f"{OWN_FILE}:{word}"}


def _trackers(d: Draft) -> Any:
    names = d.texts("report_to")
    known = [name for name in names if name in ("tensorboard", "wandb", "trackio", "mlflow")]
    if unknown := [name for name in names if name not in (*known, "none", "all", "console")]:
        d.leave(t("{names} is not supported: tensorboard, wandb, trackio or mlflow", ", ".join(unknown)), "report_to")
    d.same.update(d.written("report_to"))
    return known or None


RULES: dict[str, Callable[[Draft], Any]] = {
    "rollout.n": lambda d: d.number("rollout.n") if "method.critic" not in d.rows or d.has("rollout.n") else None,
    "rollout.max_new_tokens": _new_tokens,
    "rollout.engine": lambda d: d("rollout.engine") or ("vllm" if d("use_vllm") else None),
    "judge": _judge,
    "prompts_per_step": _prompts,
    "rollout.prompts": _rollout_prompts,
    "max_length": _max_length,
    "tokens_per_microbatch": _tokens,
    "max_steps": lambda d: steps * d.steps if (steps := d.number("max_steps") or 0) > 0 else None,
    "epochs": _epochs,
    "schedule": lambda d: d("schedule") or "cosine",
    "min_lr_ratio": _least,
    "warmup": _warmup,
    "betas": _betas,
    "optimizer": lambda d: (d("optimizer") or "adamw", _MEMORY if d("optimizer") == "adamw_8bit" else ""),
    "lora.rank": _rank,
    "lora.alpha": lambda d: (
        d.number("lora.alpha") or (2 * d.values["lora.rank"] if d.old.tool in ("LLaMA-Factory", "PaddleNLP") else None)
    ),
    "lora.targets": _targets,
    "lora.base": _base,
    "eval_fraction": lambda d: (
        share if 0 < (share := d.number("val_size", "val_set_size", "eval_fraction") or 0) < 1 else None
    ),
    "eval_every": _every("eval_every", "eval_strategy", "evaluation_strategy"),
    "save_every": _every("save_every", "save_strategy"),
    "best_mode": lambda d: {True: "max", False: "min"}.get(d("greater_is_better"), d("best_mode")),
    "gradient_checkpointing": lambda d: bool(d("gradient_checkpointing")) or None,
    "reference_sync.every": lambda d: (d.number("reference_sync.every") or 512) if d("sync_ref_model") else None,
    "reference_sync.mix": lambda d: (d.number("reference_sync.mix") or 0.6) if d("sync_ref_model") else None,
    "report_to": _trackers,
    "chat_template": lambda d: d(*_TEMPLATES),
    "method.missing_eos": _missing_eos,
    "method.redraw": lambda d: (d.number("max_resample_times") or 3) if d("dynamic_sample") else None,
    "method.overlong": _overlong,
    "method.scale": lambda d: (
        "none" if d("no_advantage_std_norm") or d.peek("advantage_estimator") == "dr_grpo" else d("method.scale")
    ),
    "method.clip": _clip,
    "method.clip_high": _clip_high,
    "method.reward_clip": _reward_clip,
    "method.kl": _kl,
    "method.sft_weight": _sft_weight,
    "method.gamma_ratio": _gamma_ratio,
}
"""Our key: what the old settings make of it. Later rules use what earlier ones set."""
