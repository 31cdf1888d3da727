"""One model that answers prompts: with the engine of this process, or behind a vLLM server."""

from __future__ import annotations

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
from preftune.runs.device import CPU
from preftune.sampling.agreement import agreement, summary
from preftune.sampling.draw import Sampler
from preftune.sampling.engine import Engine, cache_size
from preftune.sampling.vllm import VllmServer


class Responder:
    """`with Responder(model, ...) as responder:` ends the server, if one was started, with the block.

    With `vllm`, a server that runs already must serve this model; with `reload` it is given the model's weights first.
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
        self.model, self.compute, self.device, self.console = model, compute, device, console
        self.system = system
        self.cache_gb, self.vllm, self.reload = cache_gb, vllm, reload
        self.source = load.locate(model)
        self.tokenizer = load.load_tokenizer(
            self.source, chat_template=chat_template, plain_prompts=plain_prompts, system=system
        )
        self._server: VllmServer | None = None

    def __enter__(self) -> Responder:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """End a server that was started here."""
        if self._server is not None:
            self._server.close()
            self._scratch.cleanup()

    @cached_property
    def policy(self) -> LanguageModel:
        """The model in this process, loaded at first use."""
        with self.console.status(t("loading {name}", self.source.name)):
            policy = open_policy(self.source, compute=self.compute, device=self.device)
        for notice in policy.backbone.notices:
            self._warn(notice)
        return policy

    def open(self) -> tuple[Sampler, ChatTokenizer]:
        """What samples from the model, and its tokenizer."""
        if self.vllm is None:
            policy = self.policy
            size = cache_size(self.cache_gb, self.device)
            return Engine(policy, self.tokenizer.turn_ends, self.tokenizer.decode, size), self.tokenizer
        if self._server is None:
            self._start(self.vllm)
        assert self._server is not None
        return self._server, self.tokenizer

    def _start(self, config: VllmConfig) -> None:
        self._scratch = tempfile.TemporaryDirectory(prefix="preftune-")
        folder = plain_folder(self.source, self.tokenizer, Path(self._scratch.name))
        self._server = VllmServer(
            config,
            folder,
            self.tokenizer.turn_ends,
            self.tokenizer.decode,
            compute=self.compute,
            cache_bytes=cache_size(self.cache_gb, CPU),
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
            self._server.prove(self.policy, self.tokenizer)

    @property
    def serves(self) -> bool:
        """Whether there is a server now."""
        return self._server is not None

    def compare(self) -> dict[str, float]:
        """End the server, which frees its memory, and compare its log-probabilities with the model's own; empty if it sampled nothing."""
        self.close()
        server, self._server = self._server, None
        if server is None or not server.seen:
            return {}
        result = agreement(self.policy, server.seen)
        self.console.print(summary(result, self.compute), soft_wrap=True)
        return {"sampler_mismatch": result.mean, "sampler_kl": result.k3}

    def _warn(self, line: str) -> None:
        self.console.print(line, soft_wrap=True, style="yellow", markup=False)


def plain_folder(source: load.ModelSource, tokenizer: ChatTokenizer, scratch: Path) -> str:
    """The model's own folder if other programs can read it; an adapter or other formats are first saved to `scratch`."""
    source = source.plain
    root = Path(source.whole)
    if source.gguf is None and source.base is None and any(root.glob("*.safetensors")):
        return str(root.resolve())
    save_model(open_policy(source), tokenizer, scratch / "model")
    return str((scratch / "model").resolve())
