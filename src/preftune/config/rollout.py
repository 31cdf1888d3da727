"""Sampling settings, the choice of inference engine (built-in or vLLM), and the base config of on-policy runs."""

from __future__ import annotations

import os
from enum import StrEnum
from typing import Annotated, ClassVar, Literal
from urllib.parse import urlsplit

from pydantic import Field, model_validator

from preftune.config.choices import is_code_reference
from preftune.config.file import Section, refuse
from preftune.config.judge import JudgeConfig
from preftune.config.run import DataConfig, Positive, RunConfig, Share, Text, Texts
from preftune.language import t

LOOPBACK_HOSTS = ("127.0.0.1", "localhost", "::1")
RESERVED_VLLM_ARGUMENTS = (
    "--api-key",
    "--dtype",
    "--generation-config",
    "--host",
    "--load-format",
    "--logprobs-mode",
    "--model",
    "--port",
    "--served-model-name",
    "--trust-remote-code",
    "--uds",
    "--worker-extension-cls",
)
"""Arguments of `vllm serve` that Preftune sets itself or doesn't allow."""


CUSTOM_LOGITS_UNSUPPORTED = "vLLM cannot call a function of yours for the `logits`: take the built-in engine"
SAMPLER_URLS_VARIABLE = "PREFTUNE_SAMPLERS"
"""The environment variable with the addresses of the vLLM servers that the cluster launcher started for this run."""


class EngineName(StrEnum):
    """The inference engine that samples responses."""

    local = "local"
    vllm = "vllm"
    auto = "auto"


def check_vllm_temperature(temperature: float) -> str:
    """Return why vLLM cannot sample at this temperature, or an empty string if it can.

    vLLM silently raises temperatures below 0.01 and rejects those above 2.
    """
    if temperature == 0 or 0.01 <= temperature <= 2:
        return ""
    return t("vLLM takes temperatures of 0 and from 0.01 to 2, not {temperature:g}", temperature)


class VllmConfig(Section):
    """vLLM servers: one that is started and stopped here, or some that run already."""

    python: Text | None = Field(
        None, description="Python interpreter that has vLLM installed; null = the one that runs Preftune."
    )
    urls: Texts = Field(
        (),
        description=(
            "Addresses of running vLLM servers, one or a list, such as http://127.0.0.1:8000 or "
            "unix:/run/vllm.sock; [] = start one."
        ),
    )
    remote: bool = Field(
        False,
        description=(
            "Allow `urls` on other machines. Prompts, responses and weights then cross the network without encryption."
        ),
    )
    weights: Literal["auto", "folder", "nccl", "ipc", "adapter"] = Field(
        "auto",
        description=(
            "Weight sync to the servers: folder = as files that both sides can read; nccl = from GPU to GPU, for "
            "servers on separate GPUs; ipc = within the GPU, for a server colocated with the trainer; adapter = "
            "only the LoRA adapter, as files; auto = the first of adapter, ipc and folder that works for a server "
            "that Preftune starts, and folder for others."
        ),
    )
    arguments: tuple[Text, ...] = Field((), description="More arguments for `vllm serve`, when it is started here.")
    parallel: int = Field(256, ge=1, le=1024, description="Number of concurrent requests per server.")
    timeout: float = Field(600.0, gt=0, description="Seconds to wait for one response.")
    patience: float = Field(600.0, gt=0, description="Seconds to wait for the server to start, or to answer again.")

    @model_validator(mode="after")
    def _check_servers(self) -> VllmConfig:
        for url in self.urls:
            parts = urlsplit(url)
            if parts.scheme == "unix" and parts.path.startswith("/") and not parts.netloc:
                continue
            why = t("`urls` must be like http://127.0.0.1:8000 or unix:/run/vllm.sock, not {url!r}", url)
            refuse(parts.scheme != "http" or not parts.hostname, "urls", why)
            why = t(
                "{url} is another machine: set `remote: true` to send prompts and weights there without encryption", url
            )
            refuse(parts.hostname not in LOOPBACK_HOSTS and not self.remote, "urls", why)
        for name in ("python", "arguments"):
            refuse(
                self.urls and getattr(self, name),
                name,
                t("`{name}` has no effect with `urls`: those servers run already", name),
            )
        for word in self.arguments:
            name = word.partition("=")[0].replace("_", "-")
            refuse(
                name in RESERVED_VLLM_ARGUMENTS,
                "arguments",
                t("`arguments` cannot have {name}: it is set by Preftune", name),
            )
        return self

    @property
    def addresses(self) -> tuple[str, ...]:
        """The servers that are already running: `urls`, or those that the cluster launcher started."""
        return self.urls or tuple(os.environ.get(SAMPLER_URLS_VARIABLE, "").split())


class RolloutConfig(Section):
    """How responses are sampled."""

    n: Positive = Field(8, description="Responses per prompt.")
    prompts: Positive | None = Field(
        None, description="Prompts per round, taken in shuffled order; null = all prompts in every round."
    )
    temperature: Annotated[float, Field(ge=0)] | tuple[Annotated[float, Field(ge=0)], ...] = Field(
        1.0, description="Sampling temperature, or a list with one for each round; 0 = greedy decoding."
    )
    top_p: float = Field(1.0, gt=0, le=1, description="Top-p (nucleus) sampling; 1 = off.")
    top_k: int = Field(0, ge=0, description="Top-k sampling; 0 = off.")
    min_p: Share = Field(
        0.0, description="Min-p sampling: drop tokens less likely than this times the most likely one; 0 = off."
    )
    repetition_penalty: float = Field(1.0, gt=0, description="Penalty on tokens that already occurred; 1 = off.")
    max_new_tokens: Positive = Field(256, description="Longest response, in tokens.")
    stop: tuple[Text, ...] = Field((), description="Texts that end a response; they are removed from it.")
    cache_gb: float = Field(
        2.0,
        gt=0,
        description=(
            "Size of the KV cache in GB. With the default, a GPU takes a third of its free memory if that is more."
        ),
    )
    eval_n: Positive = Field(1, description="Responses per held-out prompt in evaluations.")
    eval_temperature: float = Field(0.0, ge=0, description="Sampling temperature in evaluations; 0 = greedy decoding.")
    engine: EngineName = Field(
        EngineName.local,
        description=(
            "Inference engine for sampling: the built-in one (local) or a vLLM server; auto = vLLM where it is "
            "installed and fits. A resumed run keeps the engine that `auto` chose."
        ),
    )
    vllm: VllmConfig = Field(VllmConfig.model_validate({}), description="The vLLM servers, for `engine: vllm`.")

    def temperature_for_round(self, number: int) -> float:
        """Return the temperature of round `number`, counted from 1."""
        if isinstance(self.temperature, tuple):
            return self.temperature[number - 1]
        return self.temperature

    def list_temperatures(self) -> list[tuple[str, float]]:
        """Return every temperature that the run samples at, with the name of its setting."""
        by_round = self.temperature if isinstance(self.temperature, tuple) else (self.temperature,)
        return [*(("temperature", value) for value in by_round), ("eval_temperature", self.eval_temperature)]

    @model_validator(mode="after")
    def _check_engine(self) -> RolloutConfig:
        refuse(
            self.engine is EngineName.local and self.changed("vllm"),
            "rollout.vllm",
            "`vllm` has no effect with `engine: local`",
        )
        if self.engine is EngineName.vllm:
            for name, temperature in self.list_temperatures():
                why = check_vllm_temperature(temperature)
                refuse(why, f"rollout.{name}", why)
        return self


class SamplingRunConfig(RunConfig):
    """Config of a run that trains on its own responses: it has prompts and a judge."""

    unused: ClassVar[frozenset[str]] = frozenset({"loss"})

    data: DataConfig = Field(
        description="Prompts: rows without a response, or any records, whose responses are ignored."
    )
    eval_data: DataConfig | None = Field(None, description="Held-out prompts for evaluations.")
    judge: JudgeConfig = Field(
        description="What scores responses: a reward model, a rule, an endpoint, or several parts."
    )
    verifier_check: Literal["stop", "warn", "drop"] = Field(
        "stop",
        description=(
            "`final_answer` and `passes_tests` are tested on a sample of the records before training. stop = refuse "
            "to train if more than 10% fail; warn = only report them; drop = test every record and leave out those "
            "that fail."
        ),
    )
    logits: Text | None = Field(
        None,
        description=(
            "A custom logits processor, file.py:function, applied before each token is sampled; see the Extend page."
        ),
    )

    @property
    def every_row(self) -> bool:
        """Whether rows with the same prompt stay separate, because custom code reads their other columns."""
        return any(
            judge.use is not None and is_code_reference(judge.use) for judge in (self.judge, *self.judge.parts.values())
        )

    def reads(self, column: str) -> bool:
        """Return whether the run passes this column on unchanged. Custom code receives all columns."""
        return self.every_row

    @model_validator(mode="after")
    def _check_samplers(self) -> SamplingRunConfig:
        rollout: RolloutConfig = self.rollout  # type: ignore[attr-defined]
        samplers = self.cluster is not None and self.cluster.samplers
        refuse(self.logits and rollout.engine is EngineName.vllm, "logits", CUSTOM_LOGITS_UNSUPPORTED)
        why = "`samplers` are vLLM servers: set `rollout.engine: vllm`"
        refuse(samplers and rollout.engine is not EngineName.vllm, "cluster.samplers", why)
        refuse(
            samplers and rollout.vllm.urls,
            "rollout.vllm.urls",
            "`urls` and `cluster.samplers` exclude each other: those are started",
        )
        why = "`weights: nccl` needs servers on GPUs of their own: set `cluster.samplers`, or `rollout.vllm.urls`"
        has_separate_servers = samplers or rollout.vllm.urls
        refuse(rollout.vllm.weights == "nccl" and not has_separate_servers, "rollout.vllm.weights", why)
        why = "`weights: ipc` is for a server that shares the GPU with the training: set it to nccl or folder"
        refuse(rollout.vllm.weights == "ipc" and has_separate_servers, "rollout.vllm.weights", why)
        why = "`weights: adapter` sends a LoRA adapter: set `lora.rank`, or leave it out"
        refuse(rollout.vllm.weights == "adapter" and self.lora is None, "rollout.vllm.weights", why)
        return self

    @property
    def concurrent_policy_versions(self) -> int:
        """The number of policy versions that may be sampling at the same time."""
        return 1 + (getattr(self.rollout, "max_staleness", None) or 0)  # type: ignore[attr-defined]
