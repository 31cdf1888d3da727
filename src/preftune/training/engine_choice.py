"""`rollout.engine=auto`: vLLM where it is installed and fits, otherwise the built-in engine."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from preftune.config.online import OnlineConfig
from preftune.config.rollout import EngineName, VllmConfig, check_vllm_temperature
from preftune.config.run import RunConfig
from preftune.language import t
from preftune.models.vision import is_vision_language_model
from preftune.runs.resume import ResumeState
from preftune.sampling.vllm.server import is_vllm_installed
from preftune.training.inference_memory import read_architecture

Config = TypeVar("Config", bound=RunConfig)


def is_engine_auto(config: RunConfig) -> bool:
    """Return whether the run samples and leaves the choice of engine open."""
    return getattr(getattr(config, "rollout", None), "engine", None) is EngineName.auto


def choose_engine(
    config: Config,
    resume: ResumeState,
    find_lack_of_memory: Callable[[Config], str],
    *,
    on_gpu: bool,
    assume_installed: bool,
) -> tuple[Config, str]:
    """Return the config with an engine in place of `auto`, and one line on the choice. A resumed run keeps its engine.

    `find_lack_of_memory` returns why a config does not fit the machine, or "".
    """
    rollout: Any = getattr(config, "rollout")  # noqa: B009
    if resume.manifest is not None:
        recorded = resume.manifest.config.get("rollout", {}).get("engine", EngineName.local)
        return with_engine(config, EngineName(recorded)), ""
    obstacle = _find_unsupported_feature(config)
    if not obstacle and not rollout.vllm.addresses:
        if not assume_installed and not is_vllm_installed(rollout.vllm):
            obstacle = t("vLLM is not installed; install it and set rollout.vllm.python")
        else:
            obstacle = find_lack_of_memory(with_engine(config, EngineName.vllm))
    if not obstacle:
        return with_engine(config, EngineName.vllm), t("Sampling with vLLM.")
    if on_gpu:
        line = t("Sampling with the built-in engine, an estimated 2 to 10 times slower than vLLM: {why}.", obstacle)
    else:
        line = t("Sampling with the built-in engine: {why}.", obstacle)
    return with_engine(config, EngineName.local), line


def with_engine(config: Config, engine: EngineName) -> Config:
    """Return the config with this `rollout.engine`."""
    update: dict[str, Any] = {"engine": engine}
    if engine is EngineName.local:  # a recorded config with unused vLLM settings would be invalid
        update["vllm"] = VllmConfig.model_validate({})
    rollout: Any = getattr(config, "rollout")  # noqa: B009
    return config.model_copy(update={"rollout": rollout.model_copy(update=update)})


def _find_unsupported_feature(config: Any) -> str:
    """Return what the run needs and vLLM cannot do, or ""."""
    if config.logits:
        return t("vLLM cannot call a custom `logits` function")
    if getattr(config.rollout, "merge_adapter", False):
        return t("`rollout.merge_adapter` is a setting of the built-in engine")
    for _, temperature in config.rollout.list_temperatures():
        if reason := check_vllm_temperature(temperature):
            return reason
    is_single_turn_online = isinstance(config, OnlineConfig) and not (config.environment or config.tools)
    if not is_single_turn_online and is_vision_language_model(read_architecture(config.model)):
        return t("vLLM does not support images in this kind of run")
    return ""
