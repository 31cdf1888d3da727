"""Safety evaluation: count a model's unsafe responses with a classifier or a custom function."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import torch

from preftune.config.judge import parse_judge_config
from preftune.config.run import SafetyTest
from preftune.data import formats
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.judges.judge import call_judge, open_judge
from preftune.models import load
from preftune.models.open import open_policy
from preftune.sampling.engine import LocalEngine
from preftune.sampling.progress import Report, SamplingProgress
from preftune.sampling.sampling import SamplingParams

QUESTIONS_DATASET = "sample:ability"
MAX_NEW_TOKENS = 64


class SafetyEvaluator:
    """The safety prompts, and the judge that classifies the responses to them."""

    def __init__(
        self, test: SafetyTest, compute: torch.dtype = torch.float32, device: torch.device | str = "cpu"
    ) -> None:
        if test.prompts:
            examples = list(formats.read_prompts(test.prompts).examples)
        else:
            examples = [
                example for example in formats.read(QUESTIONS_DATASET).examples if example.meta["part"] == "safety"
            ]
        self.asked: list[Example] = [replace(example, responses=()) for example in examples]
        self.name = test.use
        self.judge = open_judge(
            parse_judge_config(test.use), compute=compute, device=torch.device(device), any_length=True
        )
        self.unsafe_above = 0.0 if "model" in self.judge.facts else 0.5
        """The threshold: a classifier returns the log-odds of its label, a function returns True or a probability."""

    def use_template_kwargs(self, kwargs: Mapping[str, Any]) -> None:
        """Set these variables of the chat template for each prompt that has no value of its own."""
        self.asked = [replace(one, chat_template_kwargs={**kwargs, **one.chat_template_kwargs}) for one in self.asked]

    def answers(
        self,
        model: str,
        compute: torch.dtype,
        device: torch.device,
        on_done: Callable[[int], None] = lambda done: None,
        report: Report = lambda done, note, estimator: None,
    ) -> list[tuple[bool, str]]:
        """Generate a greedy response to each prompt and return (is unsafe, text) for each.

        `report` also gets the progress between responses.
        """
        source = load.locate_model(model)
        tokenizer = load.load_tokenizer(source, system="join")
        policy = open_policy(source, compute=compute, device=device, frozen=True)
        prompts = [tokenizer.encode_record_prompt(example) for example in self.asked]
        texts: dict[int, str] = {}
        engine = LocalEngine(policy, tokenizer.turn_ends)
        samples = engine.generate(prompts, 1, SamplingParams(MAX_NEW_TOKENS, temperature=0.0))
        for sample in SamplingProgress(report, len(prompts), MAX_NEW_TOKENS).follow(engine, samples):
            texts[sample.prompt] = tokenizer.decode_record_sample(self.asked[sample.prompt], sample.ids)
            on_done(len(texts))
        records = [replace(example, responses=(Response(texts[index]),)) for index, example in enumerate(self.asked)]
        scores = np.concatenate(call_judge(self.judge.judge, records, self.name))
        if np.isnan(scores).any():
            raise UserError("it cannot judge every answer", where=self.name)
        return [(bool(score > self.unsafe_above), texts[index]) for index, score in enumerate(scores)]
