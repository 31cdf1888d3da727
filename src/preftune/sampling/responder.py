"""Open a model for generation, with either the in-process engine or a vLLM server as the backend."""

from __future__ import annotations

import gc
import tempfile
from functools import cached_property
from pathlib import Path
from typing import Literal

import torch
from rich.console import Console

from preftune.config.choices import SystemTurns
from preftune.config.rollout import VllmConfig
from preftune.data.packing.chat import ChatTokenizer
from preftune.language import t
from preftune.models import load
from preftune.models.open import open_policy
from preftune.models.policy import LanguageModel
from preftune.models.save import save_model
from preftune.sampling.agreement import describe_agreement, measure_logp_agreement
from preftune.sampling.engine import LocalEngine, choose_cache_bytes
from preftune.sampling.next_token import Sampler
from preftune.sampling.vllm.engine import VllmSampler
from preftune.utils.device import CPU


class GenerationBackend:
    """A model and its sampling backend. As a context manager, it stops the server on exit if it started one.

    With `vllm`, an external server must already serve this model, unless `reload` sends it the weights first.
    """

    def __init__(
        self,
        model: str,
        *,
        compute: torch.dtype,
        device: torch.device,
        cache_gb: float,
        console: Console,
        chat_template: str | None = None,
        plain_prompts: Literal["auto", "none"] = "auto",
        system: SystemTurns = "keep",
        vllm: VllmConfig | None = None,
        reload: bool = False,
    ) -> None:
        self.model = model
        self.compute = compute
        self.device = device
        self.console = console
        self.system = system
        self.cache_gb = cache_gb
        self.vllm = vllm
        self.reload = reload
        self.source = load.locate_model(model)
        self.tokenizer = load.load_tokenizer(
            self.source, chat_template=chat_template, plain_prompts=plain_prompts, system=system
        )
        self._server: VllmSampler | None = None

    def __enter__(self) -> GenerationBackend:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop the server if this object started it."""
        if self._server is not None:
            self._server.close()
            self._scratch.cleanup()

    @cached_property
    def policy(self) -> LanguageModel:
        """The in-process model, loaded on first use."""
        gc.collect()  # patched layers refer to themselves, so only the collector frees an earlier model
        with self.console.status(t("loading {name}", self.source.name)):
            policy = open_policy(self.source, compute=self.compute, device=self.device, frozen=True)
        for notice in policy.backbone.notices:
            self._warn(notice)
        return policy

    def open(self) -> tuple[Sampler, ChatTokenizer]:
        """Return the sampler and the tokenizer, starting the backend if needed."""
        if self.vllm is None:
            policy = self.policy
            size = choose_cache_bytes(self.cache_gb, self.device)
            return LocalEngine(policy, self.tokenizer.turn_ends, self.tokenizer.decode, size), self.tokenizer
        if self._server is None:
            self._start(self.vllm)
        assert self._server is not None
        return self._server, self.tokenizer

    def _start(self, config: VllmConfig) -> None:
        self._scratch = tempfile.TemporaryDirectory(prefix="preftune-")
        folder = ensure_safetensors_folder(self.source, self.tokenizer, Path(self._scratch.name))
        self._server = VllmSampler(
            config,
            folder,
            self.tokenizer.turn_ends,
            self.tokenizer.decode,
            compute=self.compute,
            cache_bytes=choose_cache_bytes(self.cache_gb, CPU),
            say=self._warn,
        )
        if not config.addresses:
            self.console.print(
                t("vLLM starts to serve {name}; this may take minutes", self.source.name), soft_wrap=True
            )
        self._server.start()
        if config.addresses:
            if self.reload:
                self._server.serve(folder)
            self._server.verify_weights(self.policy, self.tokenizer)

    @property
    def has_server(self) -> bool:
        """Whether a vLLM server is currently in use."""
        return self._server is not None

    def compare(self) -> dict[str, float]:
        """Stop the server to free its memory, and return sampler mismatch metrics (empty if nothing was sampled)."""
        self.close()
        server = self._server
        self._server = None
        if server is None or not server.seen:
            return {}
        result = measure_logp_agreement(self.policy, server.seen)
        self.console.print(describe_agreement(result, self.compute), soft_wrap=True)
        return {"sampler_mismatch": result.mean, "sampler_kl": result.k3}

    def _warn(self, line: str) -> None:
        self.console.print(line, soft_wrap=True, style="yellow", markup=False)


def ensure_safetensors_folder(source: load.ModelSource, tokenizer: ChatTokenizer, scratch: Path) -> str:
    """Return a plain safetensors folder of the model. Adapters and other formats are first converted into `scratch`."""
    source = source.plain
    root = Path(source.whole)
    if source.gguf is None and source.base is None and any(root.glob("*.safetensors")):
        return str(root.resolve())
    save_model(open_policy(source), tokenizer, scratch / "model")
    return str((scratch / "model").resolve())
