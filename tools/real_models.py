"""Checks that Hugging Face Hub models can be trained, sampled, exported and used as judges, and match transformers.

    python -m tools.real_models distilgpt2 google/flan-t5-small

Prints a Markdown table, followed by Preftune's error messages for unsupported cases. Numbers are compared in fp32 on a
few pairs.
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Callable, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer

import preftune
from preftune.config.model_name import resolve_hub_id
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example

DATA, PAIRS = "sample:support", 4
QUICK = {"data.limit": 40, "max_steps": 1, "prompts_per_step": 2, "max_length": 256, "lora": {}, "eval_fraction": 0}


def told(work: Callable[[], Any], refusals: list[str]) -> str:
    """Run `work` and return a table cell: a number, "yes", or a reference to the error message."""
    try:
        found = work()
    except preftune.UserError as refused:
        if (line := f"{refused.what}. {refused.fix}") not in refusals:
            refusals.append(line)
        return f"no ({refusals.index(line) + 1})"
    return f"{found:.0e}" if isinstance(found, float) else "yes"


def row(name: str, place: Path, refusals: list[str]) -> list[str]:
    """Return a model's row of the compatibility table."""

    def train(method: str) -> Callable[[], Any]:
        return lambda: preftune.train(method, model=name, data=DATA, output=place / method, **QUICK)

    def chat() -> Any:
        return preftune.load_policy(name).reply("What do you sell?", max_new_tokens=8)

    def export() -> Any:
        return preftune.export(name, place / "exported")

    work = (train("sft"), train("dpo"), train("reward"), chat, export, lambda: log_probs(name), lambda: scores(name))
    return [told(one, refusals) for one in work]


def log_probs(name: str) -> float:
    """Return the largest difference to transformers in a response's log-probability."""
    policy = preftune.load_policy(name, precision="fp32")
    plain = AutoModelForCausalLM.from_pretrained(resolve_hub_id(name) or name, dtype=torch.float32).eval()
    differences = []
    for example in pairs():
        record = policy.responder.tokenizer.encode(example, None)
        assert isinstance(record, TokenizedRecord)
        ours = policy.logprob(as_given(example), [response.text for response in example.responses])
        differences += [abs(one - plain_log_prob(plain, record, n)) for n, one in enumerate(ours)]
    return max(differences)


def plain_log_prob(model: Any, record: TokenizedRecord, number: int) -> float:
    """Compute one response's log-probability, alone in its row."""
    prompt, response = torch.from_numpy(record.prompt).long(), torch.from_numpy(record.responses[number]).long()
    with torch.no_grad():
        logits = model(torch.cat([prompt, response])[None]).logits[0, len(prompt) - 1 : -1]
    return float(logits.log_softmax(-1).gather(1, response[:, None]).sum())


def scores(name: str) -> float:
    """Return the largest difference from transformers in the score of a text.

    With several labels, the last is scored against the rest.
    """
    config = AutoConfig.from_pretrained(resolve_hub_id(name) or name)
    judge = name
    if config.num_labels > 1:
        judge = {"use": name, "label": config.id2label[config.num_labels - 1]}
    reward = preftune.load_reward(judge, precision="fp32")
    tokenizer = AutoTokenizer.from_pretrained(resolve_hub_id(name) or name)
    plain = AutoModelForSequenceClassification.from_pretrained(resolve_hub_id(name) or name, dtype=torch.float32).eval()
    differences = []
    for example in pairs():
        question, answer = str(example.prompt), example.responses[0].text
        # A text classifier reads only the answer, while a reward model also reads the question.
        texts = (answer,) if config.num_labels > 1 else (question, answer)
        with torch.no_grad():
            logits = plain(**tokenizer(*texts, return_tensors="pt", truncation=True)).logits[0]
        theirs = logits[-1] - (logits[:-1].logsumexp(0) if len(logits) > 1 else 0)
        differences.append(abs((reward.score([{"role": "user", "content": question}], answer) or 0.0) - float(theirs)))
    return max(differences)


def pairs() -> Sequence[Example]:
    """Return pairs from real data."""
    return [*islice(preftune.read(DATA), PAIRS)]


def as_given(example: Example) -> Any:
    """Return the prompt as `logprob` takes it."""
    if isinstance(example.prompt, str):
        return example.prompt
    return [{"role": message.role, "content": message.content} for message in example.prompt]


if __name__ == "__main__":
    print(
        "| model | SFT | DPO | reward | chat | export | log-probabilities differ by | scores differ by |\n|"
        + " --- |" * 8
    )
    refused: list[str] = []
    for model in sys.argv[1:]:
        with tempfile.TemporaryDirectory() as folder:
            print("|", " | ".join([model, *row(model, Path(folder), refused)]), "|", flush=True)
    print("", *(f"{n}. {line}" for n, line in enumerate(refused, 1)), sep="\n")
