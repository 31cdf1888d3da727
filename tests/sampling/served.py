"""A small model behind the stand-in for vLLM."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from tests.sampling.fake_vllm import Fake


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
