"""Map another tool's training stage and loss type to one of our methods, using the tables in `methods.toml`."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping
from pathlib import Path

from preftune.convert.draft import ConfigDraft
from preftune.convert.old import RuntimeValue
from preftune.convert.rules import SFT_LOSS
from preftune.errors import UserError
from preftune.language import t

_TABLES = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))


def _index_by_alias(table: Mapping[str, str]) -> Mapping[str, str]:
    """Invert a table of method -> space-separated aliases."""
    return {alias: method for method, aliases in table.items() for alias in aliases.split()}


_METHOD_BY_ALIAS = _index_by_alias(_TABLES["trainings"])
_STAGE_SETTINGS = ("stage", "rlhf_type", "rl", "advantage_estimator")
_ALIAS_PATTERN = re.compile(rf"(?<![a-z])({'|'.join(sorted(_METHOD_BY_ALIAS, key=len, reverse=True))})(?![a-z])")
_OTHER_JOB_PATTERN = re.compile(
    r"(?<![a-z])(online|nash|xpo|emb|embedding|reranker|distill|predict|infer|eval|export|merge)(?![a-z])"
)
"""Words in a file name that indicate a different kind of job: online_dpo is not dpo."""
_METHODS_BY_LOSS = {job: _index_by_alias(losses) for job, losses in _TABLES["losses"].items()}
_DISTILLATION_JOBS = ("gkd", "kd", "distillation.enabled")
"""Jobs that correspond to `distill`, but whose settings are not converted."""


def _refusal(tool: str, word: str, what: str) -> UserError:
    if word in _DISTILLATION_JOBS:
        what = t("{tool}'s `{word}` is `distill` here, but its settings are not translated", tool, word)
        return UserError(what, fix="`preftune config distill` lists ours.")
    return UserError(what, fix="`preftune methods` lists what there is.")


def choose_method(d: ConfigDraft, chosen: str | None) -> None:
    """Select the draft's method. `chosen` is the name given by the user, if any.

    Raises UserError if the method is not supported, or if the settings do not identify it.
    """
    _reject_unsupported_job(d)
    reward_stage = _find_reward_stage(d)
    method = _refine_method(d, _find_base_method(d, chosen or reward_stage), chosen)
    deciding = [*_STAGE_SETTINGS, "process_reward_model", "importance_sampling_level", "ipo"]
    if reward_stage:
        deciding.append("reward_model")
    d.choose(method)
    # In the other tools, the loss type also determines `method.loss_average`.
    if "method.loss_average" not in d.rows or d.old.tool in ("verl", "OpenRLHF online"):
        deciding += ["loss_type", "dpo_loss_type"]
    d.claim(*deciding)
    d.set("use", method)


def _reject_unsupported_job(draft: ConfigDraft) -> None:
    """Raise UserError if the source trains nothing, or has a setting that selects an unsupported kind of training."""
    tool = draft.old.name
    for name, values in _TABLES["elsewhere"].items():
        value = draft.peek(name)
        if value in values:
            word = name if value is True else f"{name}: {value}"
            raise _refusal(tool, word, t("{name}'s training with `{word}` has no counterpart", tool, word))
    if draft.peek("do_predict") == 1 and not draft.peek("do_train"):
        what = "this config predicts and trains nothing"
        raise UserError(what, fix="`preftune sample` answers prompts, and `preftune evaluate` measures.")
    if draft.has("export_dir", "peft_config.export_dir"):
        raise UserError("this config writes a model and trains nothing", fix="`preftune export` does that.")


def _find_reward_stage(draft: ConfigDraft) -> str:
    """Return "prm" or "rm" if a flag selects reward model training, otherwise ""."""
    if draft.peek("process_reward_model") is True:
        return "prm"
    if draft.peek("reward_model") is True:
        return "rm"
    return ""


def _find_base_method(draft: ConfigDraft, preferred: str) -> str:
    """Return the method named by `preferred`, the command, a stage setting or the file name, in that order."""
    old = draft.old
    stages = [str(value) for value in map(draft.peek, _STAGE_SETTINGS) if value is not None]
    word = str(preferred or old.job or next(iter(stages), ""))
    if word:
        if word not in _METHOD_BY_ALIAS:
            raise _refusal(old.name, word, t("{name}'s training `{word}` has no counterpart", old.name, word))
        return _METHOD_BY_ALIAS[word]
    method = _infer_method_from_file(draft)
    if method is None:
        what = "the settings do not say which kind of training it is"
        if old.file:
            what = t("the name `{file}` does not say which kind of training it is", old.file)
        raise UserError(what, fix="Say it, for instance --method dpo.")
    return method


def _refine_method(draft: ConfigDraft, method: str, chosen: str | None) -> str:
    """Return the variant of `method` that the advantage estimator and the loss settings select."""
    estimator = draft.peek("advantage_estimator")
    if method == "grpo" and not chosen and estimator:  # ms-swift calls all of these GRPO
        method = _METHOD_BY_ALIAS.get(str(estimator), method)
    method = _select_by_loss(draft, method)
    if method == "grpo" and str(draft.peek("importance_sampling_level") or "token").startswith("sequence"):
        return "gspo"
    if method == "dpo" and (draft.peek("label_smoothing", "dpo_label_smoothing") or 0) > 0:
        return "cdpo"
    if method == "dpo" and draft.peek("ipo"):
        return "ipo"
    return method


def _infer_method_from_file(draft: ConfigDraft) -> str | None:
    """Infer the method from the name of the script or config, or else from what is usual for such settings."""
    old = draft.old
    name = old.file.lower()
    is_other_job = _OTHER_JOB_PATTERN.search(name)
    aliases = _ALIAS_PATTERN.findall(name)
    if aliases and not is_other_job:
        return _METHOD_BY_ALIAS[max(aliases, key=lambda alias: (_METHOD_BY_ALIAS[alias] != "sft", len(alias)))]
    if old.tool == "axolotl" or (old.tool == "LLaMA-Factory" and not draft.has("peft_config.name", "model_class")):
        return "sft"
    if draft.has("num_generations") and not is_other_job and old.tool == "TRL":
        return "grpo"
    return None


def _select_by_loss(draft: ConfigDraft, method: str) -> str:
    """Return the variant of `method` that the source's loss type selects."""
    old = draft.old
    names = ("loss_type", "dpo_loss_type") if method == "dpo" else ("loss_type",)
    loss_types = draft.peek(*names)
    if not isinstance(loss_types, list):
        loss_types = [loss_types]
    losses = [loss for loss in loss_types if isinstance(loss, str)]
    known = _METHODS_BY_LOSS.get(method, {})
    if method == "kto" and old.tool == "LLaMA-Factory":  # its loss setting applies only to pairwise methods
        return method
    if any(isinstance(old.settings[setting], RuntimeValue) for setting in draft.source_names(*names)):
        raise UserError(
            t("only a run of the script knows its loss ({names})", names[0]), fix="Write the loss into the old file."
        )
    if method not in _METHODS_BY_LOSS or not losses:
        return method
    unknown = [loss for loss in losses if loss not in known]
    if unknown:
        what = t("the loss `{unknown}` of {name} does not exist here", unknown[0], old.name)
        raise UserError(what, fix=t("There are {known}.", ", ".join(known)))
    max_losses = 2 if SFT_LOSS in losses else 1
    if len(losses) > max_losses:
        what = t("the losses {losses} cannot be added up here", ", ".join(losses))
        raise UserError(what, fix=t("One of them can stand beside {name}.", SFT_LOSS))
    return known[losses[0]]
