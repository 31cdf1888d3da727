"""A small model behind the stand-in for vLLM."""

from __future__ import annotations

import copy
import json
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from tests.sampling.fake_vllm import Fake, complete


class Served:
    """Answers with `model`, or with that in a folder, which reads its weights from a folder when it is told to, or does as if (`deaf`)."""

    def __init__(self, fake: Fake, model: Any) -> None:
        self.inner = (
            AutoModelForCausalLM.from_pretrained(model).float().eval() if isinstance(model, str | Path) else model
        )
        self.deaf = False
        self.folders: list[str] = []
        """Where it was told to read."""
        fake.window, fake.rows, fake.logits, fake.reload = 512, self.rows, lambda ids: self.rows(ids)[-1], self.reload

    @torch.no_grad()
    def rows(self, ids: Any) -> np.ndarray:
        """[T, V] logits after each token."""
        logits: np.ndarray = self.inner(torch.tensor([list(ids)])).logits[0].double().numpy()
        return logits

    def read(self, folder: Path) -> None:
        """Take the weights in this folder."""
        self.inner.load_state_dict(load_file(folder / "model.safetensors"), strict=False)

    def reload(self, body: dict[str, Any]) -> tuple[int, Any]:
        """What vLLM does when it is given new weights."""
        self.folders += body["kwargs"].values()
        if not self.deaf:
            self.read(Path(self.folders[-1]))
        return 200, {"results": [None]}


class ServedWithAdapters(Served):
    """Also loads LoRA adapters by name, as vLLM does with --enable-lora. A `deaf` one ignores their matrices."""

    def __init__(self, fake: Fake, model: Any) -> None:
        super().__init__(fake, model)
        self.adapters: dict[str, Any] = {}
        self.bytes_received: list[int] = []
        fake.routes["/v1/load_lora_adapter"] = self.load
        fake.routes["/v1/unload_lora_adapter"] = lambda body: (200, bool(self.adapters.pop(body["lora_name"], None)))
        fake.reply = self.reply

    @torch.no_grad()
    def load(self, body: dict[str, Any]) -> tuple[int, Any]:
        folder = Path(body["lora_path"])
        config = json.loads((folder / "adapter_config.json").read_text())
        tensors = load_file(folder / "adapter_model.safetensors")
        self.bytes_received.append(sum(file.stat().st_size for file in folder.iterdir()))
        merged = copy.deepcopy(self.inner)
        for name, layer in merged.named_modules():
            prefix = f"base_model.model.{name}.lora_"
            if f"{prefix}A.weight" in tensors and not self.deaf:
                update = tensors[f"{prefix}B.weight"].float() @ tensors[f"{prefix}A.weight"].float()
                layer.weight += config["lora_alpha"] / config["r"] * update
        self.adapters[body["lora_name"]] = merged
        return 200, "loaded"

    def reply(self, body: dict[str, Any], count: int) -> Any:
        if body["model"] == "policy":
            return None
        if body["model"] not in self.adapters:
            return 404, {"error": {"message": "The model does not exist."}}
        model = self.adapters[body["model"]]

        @torch.no_grad()
        def rows(ids: Any) -> np.ndarray:
            return model(torch.tensor([list(ids)])).logits[0].double().numpy()

        return 200, {"choices": [complete(body, lambda ids: rows(ids)[-1], rows=rows)]}
