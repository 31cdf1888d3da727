"""Which method here is a training of another tool. Their words and our methods stand side by side in `methods.toml`."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping
from pathlib import Path

from preftune.convert.draft import Draft
from preftune.convert.old import Computed
from preftune.convert.rules import SFT_LOSS
from preftune.errors import UserError
from preftune.language import t

_READ = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))


def _by_word(table: Mapping[str, str]) -> Mapping[str, str]:
    return {word: method for method, words in table.items() for word in words.split()}


_JOBS = _by_word(_READ["trainings"])
_WORDS = ("stage", "rlhf_type", "rl", "advantage_estimator")
_IN_A_NAME = re.compile(rf"(?<![a-z])({'|'.join(sorted(_JOBS, key=len, reverse=True))})(?![a-z])")
_SOMETHING_ELSE = re.compile(
    r"(?<![a-z])(online|nash|xpo|emb|embedding|reranker|distill|predict|infer|eval|export|merge)(?![a-z])"
)
"""What makes the name of a script or config another one: online_dpo is not dpo."""
_LOSSES = {job: _by_word(losses) for job, losses in _READ["losses"].items()}
_DISTILLATION = ("gkd", "kd", "distillation.enabled")
"""What `distill` does here; its settings are not translated."""


def _refusal(tool: str, word: str, what: str) -> UserError:
    if word in _DISTILLATION:
        what = t("{tool}'s `{word}` is `distill` here, but its settings are not translated", tool, word)
        return UserError(what, fix="`preftune config distill` lists ours.")
    return UserError(what, fix="`preftune methods` lists what there is.")


def choose_method(d: Draft, chosen: str | None) -> None:
    """Choose the method for a training; `chosen` is the user's word for it.

    Raises UserError if the training does not exist here, or if the settings do not say what it is.
    """
    old = d.old
    for name, values in _READ["elsewhere"].items():
        if (value := d.peek(name)) in values:
            word = name if value is True else f"{name}: {value}"
            raise _refusal(old.name, word, t("{name}'s training with `{word}` has no counterpart", old.name, word))
    if d.peek("do_predict") == 1 and not d.peek("do_train"):
        what = "this config predicts and trains nothing"
        raise UserError(what, fix="`preftune sample` answers prompts, and `preftune evaluate` measures.")
    if d.has("export_dir", "peft_config.export_dir"):
        raise UserError("this config writes a model and trains nothing", fix="`preftune export` does that.")
    kind = next(
        (word for name, word in (("process_reward_model", "prm"), ("reward_model", "rm")) if d.peek(name) is True), ""
    )
    said = [str(value) for name in _WORDS if (value := d.peek(name)) is not None]
    word = str(chosen or kind or old.job or next(iter(said), ""))
    job = _JOBS.get(word) if word else _of_file(d)
    if word and job is None:
        raise _refusal(old.name, word, t("{name}'s training `{word}` has no counterpart", old.name, word))
    if job is None:
        what = "the settings do not say which kind of training it is"
        what = t("the name `{file}` does not say which kind of training it is", old.file) if old.file else what
        raise UserError(what, fix="Say it, for instance --method dpo.")
    if job == "grpo" and not chosen and (estimator := d.peek("advantage_estimator")):  # ms-swift calls them all GRPO
        job = _JOBS.get(str(estimator), job)
    job = _by_loss(d, job)
    if job == "grpo" and str(d.peek("importance_sampling_level") or "token").startswith("sequence"):
        job = "gspo"
    if job == "dpo" and (d.peek("label_smoothing", "dpo_label_smoothing") or 0) > 0:
        job = "cdpo"
    if job == "dpo" and d.peek("ipo"):
        job = "ipo"
    deciding = (
        *_WORDS,
        "process_reward_model",
        "importance_sampling_level",
        "ipo",
        *(["reward_model"] if kind else []),
    )
    d.choose(job)
    if "method.loss_average" not in d.rows or old.tool in ("verl", "OpenRLHF online"):  # elsewhere it is that too
        deciding = (*deciding, "loss_type", "dpo_loss_type")
    d.claim(*deciding)
    d.set("use", job)


def _of_file(d: Draft) -> str | None:
    """What the name of the script or config says, or what is usual for such settings."""
    old, name = d.old, d.old.file.lower()
    if not _SOMETHING_ELSE.search(name) and (found := _IN_A_NAME.findall(name)):
        return _JOBS[max(found, key=lambda word: (_JOBS[word] != "sft", len(word)))]
    if old.tool == "axolotl" or (old.tool == "LLaMA-Factory" and not d.has("peft_config.name", "model_class")):
        return "sft"
    return "grpo" if d.has("num_generations") and not _SOMETHING_ELSE.search(name) and old.tool == "TRL" else None


def _by_loss(d: Draft, job: str) -> str:
    old, names = d.old, ("loss_type", "dpo_loss_type") if job == "dpo" else ("loss_type",)
    loss = d.peek(*names)
    losses = [one for one in (loss if isinstance(loss, list) else [loss]) if isinstance(one, str)]
    known = _LOSSES.get(job, {})
    if job == "kto" and old.tool == "LLaMA-Factory":  # there the setting is for pairs alone
        return job
    if any(isinstance(old.settings[own], Computed) for own in d.written(*names)):
        raise UserError(
            t("only a run of the script knows its loss ({names})", names[0]), fix="Write the loss into the old file."
        )
    if job not in _LOSSES or not losses:
        return job
    if unknown := [one for one in losses if one not in known]:
        what = t("the loss `{unknown}` of {name} does not exist here", unknown[0], old.name)
        raise UserError(what, fix=t("There are {known}.", ", ".join(known)))
    if len(losses) > 1 + (SFT_LOSS in losses):
        what = t("the losses {losses} cannot be added up here", ", ".join(losses))
        raise UserError(what, fix=t("One of them can stand beside {name}.", SFT_LOSS))
    return known[losses[0]]
