"""Tool use with GRPO on a small model, in minutes on two cores: `python -m studies.tool_use`.

The task is to name the code of a door. The codes are in a table that only the tool `look_up` can read, and a guess is
right once in 900 times. A model with 0.1M parameters first learns the conversation format from demonstrations whose
doors and codes do not match. Three in ten of them call the tool, and the others answer "?". GRPO then rewards only
correct answers. Success is measured on held-out doors at temperature 1.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import random
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

import preftune

DOORS = range(100, 1000)
HELD_OUT = 150
"""Held-out doors."""
USE_TOOL = 0.3
"""Share of the demonstrations that call the tool."""
TEMPLATE = (
    "{% for t in tools or [] %}{{ '<|tool|>' ~ t.function.name ~ '<|end|>' }}{% endfor %}{% for m in messages %}{{ "
    "'<|' ~ m.role ~ '|>' ~ m.content }}{% for c in m.tool_calls or [] %}{{ {'name': c.function.name, 'arguments': "
    "c.function.arguments} | tojson }}{% endfor %}{{ '<|end|>' }}{% endfor %}{% if add_generation_prompt %}{{ "
    "'<|assistant|>' }}{% endif %}"
)


def look_up(door: int) -> str:
    """
    Read the code of a door.

    Args:
        door: Number of the door.
    """
    return str(100 + int(hashlib.sha256(f"door {door}".encode()).hexdigest(), 16) % 900)


def question(door: int) -> list[dict[str, Any]]:
    """Return the prompt for a door."""
    return [{"role": "user", "content": f"{door}?"}]


def demonstration(door: int, use_tool: bool, generator: random.Random) -> dict[str, Any]:
    """Return a conversation that demonstrates the format, either with the tool or without an answer."""
    described = [
        {
            "type": "function",
            "function": {"name": "look_up", "description": "", "parameters": {"type": "object", "properties": {}}},
        }
    ]
    if not use_tool:
        return {"messages": [*question(door), {"role": "assistant", "content": "?"}], "tools": described}
    code = str(generator.randrange(100, 1000))  # not the real code: this only teaches the format
    call = {"id": "call00000", "type": "function", "function": {"name": "look_up", "arguments": {"door": door}}}
    turns = [
        {"role": "assistant", "content": "", "tool_calls": [call]},
        {"role": "tool", "name": "look_up", "tool_call_id": "call00000", "content": code},
        {"role": "assistant", "content": code},
    ]
    return {"messages": [*question(door), *turns], "tools": described}


def new_model(folder: Path, seed: int) -> None:
    """Save an untrained model whose tokenizer covers the text of tool calls."""
    inner = Tokenizer(models.BPE())
    inner.pre_tokenizer = pre_tokenizers.Sequence(
        [
            pre_tokenizers.Digits(individual_digits=True),
            pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False),
        ]
    )
    inner.decoder = decoders.ByteLevel()
    special = ["<|end|>", "<|user|>", "<|assistant|>", "<|tool|>"]
    texts = ['{"name": "look_up", "arguments": {"door": 1}}', "look_up", "1?"] * 9
    inner.train_from_iterator(
        texts,
        trainers.BpeTrainer(
            vocab_size=400,
            special_tokens=special,
            initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
            show_progress=False,
        ),
    )
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=inner, eos_token="<|end|>", pad_token="<|end|>", additional_special_tokens=special[1:]
    )
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder)
    torch.manual_seed(seed)
    shape = {
        "hidden_size": 64,
        "intermediate_size": 128,
        "num_hidden_layers": 2,
        "num_attention_heads": 4,
        "num_key_value_heads": 4,
    }
    config = LlamaConfig(
        vocab_size=len(tokenizer), max_position_embeddings=128, tie_word_embeddings=True, initializer_range=0.1, **shape
    )
    LlamaForCausalLM(config).save_pretrained(folder)


def same(seed: int) -> dict[str, Any]:
    """Return the settings that all runs share."""
    return {
        "seed": seed,
        "precision": "fp32",
        "device": "cpu",
        "max_length": 120,
        "tokens_per_microbatch": 8192,
        "show_responses": 0,
        "save_every": None,
    }


def taught(folder: Path, doors: list[int], demonstrations: int) -> preftune.Run:
    """Train the model on the conversation format."""
    new_model(folder / "new", 0)
    generator = random.Random(0)
    shown = [
        demonstration(generator.choice(doors), generator.random() < USE_TOOL, generator) for _ in range(demonstrations)
    ]
    return preftune.train(
        "sft", model=folder / "new", data=shown, output=folder / "taught", lr=1e-2, prompts_per_step=32, **same(0)
    )


def learned(
    start: preftune.Run, folder: Path, doors: list[int], held_out: list[int], seed: int, rollouts: int
) -> dict[str, float]:
    """Measure success on held-out doors before and after RL."""

    def rows(doors: list[int]) -> list[dict[str, Any]]:
        return [{"prompt": question(door), "answer": look_up(door)} for door in doors]

    run = preftune.train(
        "grpo",
        model=start,
        data=rows(doors),
        eval_data=rows(held_out),
        output=folder,
        tools=[look_up],
        reward="final_answer",
        lr=1e-3,
        prompts_per_step=16,
        max_steps=rollouts,
        eval_every=rollouts,
        max_turns=3,
        watch_reference=False,
        alarms=None,
        rollout={"n": 8, "max_new_tokens": 24, "eval_temperature": 1.0},
        **same(seed),
    )
    before, *_, after = [row["score"] for row in run.metrics if row["kind"] == "eval"]
    return {"seed": seed, "before": before, "after": after}


def main() -> None:
    """Print success before and after, for each seed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--demonstrations", type=int, default=4_000)
    parser.add_argument("--rollouts", type=int, default=12)
    parser.add_argument("--output", type=Path, help="where the runs are kept")
    options = parser.parse_args()
    doors = random.Random(0).sample(DOORS, len(DOORS))
    held_out, known = doors[:HELD_OUT], doors[HELD_OUT:]
    with tempfile.TemporaryDirectory() as scratch:
        folder, started = options.output or Path(scratch), time.monotonic()
        start = taught(folder, known, options.demonstrations)
        for seed in range(options.seeds):
            result = learned(start, folder / str(seed), known, held_out, seed, options.rollouts)
            print(json.dumps({**result, "minutes": round((time.monotonic() - started) / 60, 1)}), flush=True)


if __name__ == "__main__":
    main()
