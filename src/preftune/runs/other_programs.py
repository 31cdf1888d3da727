"""How to use a trained model in other programs: the commands for one model, for its card, its report, the web app and the manual."""

from __future__ import annotations

import json
import re
import shlex
from dataclasses import dataclass
from pathlib import Path

from preftune.runs.directory import FINAL

TEXT, SCORES, IMAGES, TEXT_OF_IMAGES = "text-generation", "text-classification", "text-to-image", "image-text-to-text"
"""What a model makes, as the Hugging Face Hub calls it."""

HUB = "Hugging Face Hub"


@dataclass(frozen=True)
class Way:
    """A program that uses the model: its name, how to install it if it is not Preftune, and what to type."""

    name: str
    install: str
    commands: str
    language: str = ""
    """Of the commands, as Markdown names it; empty for a terminal's."""


def name_of(model: str | Path, letters: str = "A-Za-z0-9_") -> str:
    """What other programs call a model: the name of its run, folder or file, in letters that every command line takes."""
    path = Path(model).expanduser()
    parts = [part for part in (path.resolve() if path.exists() else path).parts if part != FINAL]
    return re.sub(rf"[^{letters}.-]+", "-", parts[-1].removesuffix(".gguf") if parts else "").strip("-.") or "model"


def score_formula(model: Path) -> str:
    """How the reward model in this folder makes its score of its `logits`, in Python; empty where that takes more than a line."""
    config = model / "config.json"
    scoring = json.loads(config.read_text(encoding="utf-8")).get("preftune_scoring", {}) if config.is_file() else {}
    if scoring.get("safety") or scoring.get("steps") or scoring.get("label"):
        return ""
    weights = scoring.get("weights") or [1.0] * max(1, len(scoring.get("attributes", ())))
    formula = " + ".join(
        f"logits[{n}]" if weight == 1 else f"{weight} * logits[{n}]" for n, weight in enumerate(weights)
    )
    mean, deviation = scoring.get("mean", 0.0), scoring.get("std", 1.0)
    if (mean, deviation) != (0.0, 1.0):
        formula = f"({formula} - {mean}) / {deviation}"
    return f"({formula}).sigmoid()" if scoring.get("probability") else formula


def ways(model: str, name: str, kind: str = TEXT, formula: str = "logits[0]") -> tuple[Way, ...]:
    """Every way to use `model`, a folder or a name on the Hub. `name` is what other programs call it; `kind` is what it makes.

    `formula` is the `score_formula` of a reward model.
    """
    word, text = shlex.quote(model), json.dumps(model, ensure_ascii=False)
    hub = Way(HUB, "hf auth login", f"preftune push {word} YOUR-NAME/{name}")
    if kind == SCORES:
        preftune = Way("Preftune", "", f"preftune score answers.jsonl --judge {word} --output scored.jsonl")
        if not formula:
            return preftune, hub
        return (
            preftune,
            Way(
                "Transformers",
                "pip install transformers torch",
                "from transformers import AutoModelForSequenceClassification, AutoTokenizer\n\n"
                f"tokenizer = AutoTokenizer.from_pretrained({text})\n"
                f"model = AutoModelForSequenceClassification.from_pretrained({text})\n"
                'turns = [{"role": "user", "content": "Hello!"}, {"role": "assistant", "content": "Hi, how can I help?"}]\n'
                'logits = model(**tokenizer.apply_chat_template(turns, return_tensors="pt", return_dict=True)).logits[0]\n'
                f"print(({formula}).item())",
                "python",
            ),
            hub,
        )
    if kind == IMAGES:
        return (hub,)
    served = Way(
        "vLLM",
        "pip install vllm",
        f"vllm serve {word} --served-model-name {name}\n"
        "curl http://127.0.0.1:8000/v1/chat/completions -H 'Content-Type: application/json' \\\n"
        f"""  -d '{{"model": "{name}", "messages": [{{"role": "user", "content": "Hello!"}}]}}'""",
    )
    if kind == TEXT_OF_IMAGES:
        seen = (
            "from transformers import pipeline\n\n"
            f'chat = pipeline("image-text-to-text", model={text})\n'
            'question = [{"type": "image", "url": "photo.jpg"}, {"type": "text", "text": "What is it?"}]\n'
            'answer = chat(text=[{"role": "user", "content": question}], max_new_tokens=256)\n'
            'print(answer[0]["generated_text"][-1]["content"])'
        )
        preftune = Way("Preftune", "", f"preftune chat {word} --image photo.jpg")
        return preftune, Way("Transformers", "pip install transformers torch pillow", seen, "python"), served, hub
    return (
        Way("Preftune", "", f"preftune chat {word}"),
        Way(
            "Transformers",
            "pip install transformers torch",
            "from transformers import pipeline\n\n"
            f'chat = pipeline("text-generation", model={text})\n'
            'answer = chat([{"role": "user", "content": "Hello!"}], max_new_tokens=256)\n'
            'print(answer[0]["generated_text"][-1]["content"])',
            "python",
        ),
        Way(
            "Ollama",
            "",
            f"preftune export {word} --output {name}-gguf\nollama create {name} -f {name}-gguf/Modelfile\nollama run {name}",
        ),
        Way(
            "LM Studio",
            "",
            f"preftune export {word} --quantize q8_0 --output {name}-gguf\nlms import --copy {name}-gguf/*.gguf",
        ),
        served,
        hub,
    )


def as_markdown(found: tuple[Way, ...], heading: str = "###") -> str:
    """The ways as sections of a page."""
    code = lambda text, language="": f"```{language}\n{text}\n```\n"
    parts = [
        f"{heading} {way.name}\n\n{code(way.install) + chr(10) if way.install else ''}{code(way.commands, way.language)}"
        for way in found
    ]
    return "\n".join(parts)
