"""What the model answers to a few prompts before, during and after training, in `responses.json` for the report."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Literal

from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Example
from preftune.models.policy import LanguageModel, RewardModel
from preftune.runs.directory import RESPONSES_FILE
from preftune.runs.durable import replace_file
from preftune.runs.job import Job
from preftune.sampling.draw import Sampler
from preftune.sampling.engine import Engine
from preftune.sampling.samples import Sample
from preftune.sampling.sampling import Sampling
from preftune.training.environments.conversations import Conversations, transcript
from preftune.training.environments.environment import Environment
from preftune.training.sharding import in_one_piece

NEW_TOKENS = 96
"""Longest response. It is for reading, not for measuring."""


class ShownResponses:
    """Greedy responses of the model that trains to the first different prompts of `held_out`, or of `records` where nothing is held out.

    With an `environment` they are conversations.
    """

    def __init__(
        self,
        job: Job,
        model: LanguageModel | RewardModel,
        tokenizer: ChatTokenizer,
        held_out: Sequence[Example],
        records: Sequence[Example],
        environment: Environment | None = None,
    ) -> None:
        self.job, self.model, self.tokenizer, self.held_out, self.environment = (
            job,
            model,
            tokenizer,
            bool(held_out),
            environment,
        )
        room = job.config.max_length
        if isinstance(model, LanguageModel):  # training may read more than the model was made to write
            room = min(room, Engine(model, tokenizer.turn_ends).window or room)
        prompts: dict[str, Example] = {}
        for example in held_out or records:
            if len(prompts) == job.config.show_responses or isinstance(model, RewardModel):
                break
            if (
                example.prompt
                and tokenizer.takes(example)
                and len(tokenizer.encode_prompt(example.prompt, example.tools)) < room
            ):
                prompts.setdefault(str(example.prompt), example)
        self.examples = list(prompts.values())

    def write(self, when: Literal["before", "after"] | int) -> None:
        """Add the responses of the model as it is now to the file; during training `when` is the number of steps.

        A signal ends this early, and then the file stays as it was.
        """
        if not self.examples or not isinstance(self.model, LanguageModel):
            return
        model = in_one_piece(self.model, everywhere=True, to_sample=True)
        if self.job.directory is None or model is None:
            return
        model.eval()
        prompts = [self.tokenizer.encode_prompt(example.prompt, example.tools) for example in self.examples]
        stop = lambda: self.job.stop.requested is not None
        sampler: Sampler = Engine(model, self.tokenizer.turn_ends)
        if self.environment is not None:
            sampler = Conversations(
                sampler, self.tokenizer, self.environment, self.examples, self.job.config.max_length
            )
        samples = {
            one.prompt: one
            for one in sampler.generate(prompts, 1, Sampling(NEW_TOKENS, temperature=0.0), should_stop=stop)
        }
        if len(samples) < len(prompts):
            return
        texts = [self._text(example, samples[i]) for i, example in enumerate(self.examples)]
        write_responses(self.job.output, self.examples, {str(when): texts}, held_out=self.held_out)

    def _text(self, example: Example, sample: Sample) -> str:
        text = (
            transcript(sample.dialogue.messages)
            if sample.dialogue
            else self.tokenizer.sampled_text(example.prompt, sample.ids)
        )
        return text + ("" if sample.finish == "stop" else " …")


def write_responses(
    output: Path, examples: Sequence[Example], texts: Mapping[str, Sequence[str]], *, held_out: bool
) -> None:
    """Write `responses.json`: for "before", "after" and numbers of steps a text for each example. The rest stays as it is in the file."""
    file = output / RESPONSES_FILE
    earlier = json.loads(file.read_text())["responses"] if file.exists() and "before" not in texts else []
    known = {json.dumps(one["prompt"]): one for one in earlier}
    responses = []
    for number, example in enumerate(examples):
        prompt = example.plain_prompt
        response = {**known.get(json.dumps(prompt), {}), "prompt": prompt}
        for when, each in texts.items():
            if when.isdigit():
                response["during"] = {**response.get("during", {}), when: each[number]}
            else:
                response[when] = each[number]
        responses.append(response)
    replace_file(
        file, json.dumps({"held_out": held_out, "responses": responses}, ensure_ascii=False, indent=1).encode()
    )
