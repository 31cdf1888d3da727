"""Generate training prompts: everyday tasks with verifiable instructions in varied wordings, in IFEval's columns."""

from __future__ import annotations

import json
import random
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from preftune.config.schema import find_closest
from preftune.data import formats
from preftune.errors import UserError
from preftune.judges.instructions.material import load_material
from preftune.language import t
from preftune.utils.durable import explain_io_errors, write_atomically

LANGUAGE_NAMES = {"de": "German", "es": "Spanish", "fr": "French", "it": "Italian", "pt": "Portuguese"}
MAX_ATTEMPTS_PER_PROMPT = 20
Template = Mapping[str, Any]
"""An entry of `instructions` in `wordings.toml`."""


def list_instruction_types() -> list[str]:
    """Return the types that prompts are generated for."""
    return list(dict.fromkeys(template["type"] for template in load_material()["instructions"]))


def read_tasks(source: str | None) -> list[str]:
    """Return the prompts of a file, or the bundled tasks. Raises UserError for a conversation of several turns."""
    if source is None:
        material = load_material()
        return [task.format(topic=topic) for task in material["tasks"] for topic in material["topics"]]
    examples = formats.read_prompts(source).examples
    for example in examples:
        if not isinstance(example.prompt, str) and len(example.prompt) > 1:
            raise UserError("a task must be a single user turn", where=example.where)
    return [example.question.strip() for example in examples]


def generate_prompts(
    count: int, tasks: Sequence[str], *, max_instructions: int = 2, exclude: Sequence[str] = (), seed: int = 0
) -> list[dict[str, Any]]:
    """Return `count` different prompts, each with 1 to `max_instructions` instructions that do not conflict.

    `exclude` names instruction types, or groups of them such as `keywords`.
    """
    templates = _select_templates(exclude)
    rng = random.Random(seed)
    rows: dict[str, dict[str, Any]] = {}
    for _ in range(MAX_ATTEMPTS_PER_PROMPT * count):
        chosen = _draw_templates(templates, rng.randint(1, max_instructions), rng)
        row = _build_row(rng.choice(tasks), chosen, rng)
        rows.setdefault(row["prompt"], row)
        if len(rows) == count:
            return list(rows.values())
    what = t("these tasks and instruction types give only about {n:,} different prompts", len(rows))
    raise UserError(what, where="-n", fix="Ask for fewer, or give more tasks.")


def write_prompts(rows: Sequence[Mapping[str, Any]], path: Path) -> None:
    """Write the prompts as JSON lines."""
    if path.suffix != ".jsonl":
        raise UserError("the name must end in .jsonl", where=str(path))
    with explain_io_errors("writing the prompts", path):
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, "".join(json.dumps(row) + "\n" for row in rows).encode())


def _select_templates(exclude: Sequence[str]) -> list[Template]:
    types = list_instruction_types()
    known = [*types, *dict.fromkeys(name.partition(":")[0] for name in types)]
    for name in exclude:
        if name not in known:
            near = find_closest(name, known)
            fix = t("Did you mean {near}?", near) if near else t("Choose one of {names}", ", ".join(known))
            raise UserError(t("unknown instruction type {name!r}", name), where="--exclude", fix=fix)
    templates = [
        template
        for template in load_material()["instructions"]
        if template["type"] not in exclude and template["type"].partition(":")[0] not in exclude
    ]
    if not templates:
        raise UserError("no instruction type is left", where="--exclude")
    return templates


def _draw_templates(templates: Sequence[Template], count: int, rng: random.Random) -> list[Template]:
    """Draw up to `count` templates that constrain different things."""
    chosen: list[Template] = []
    used: set[str] = set()
    for template in rng.sample(templates, len(templates)):
        if len(chosen) < count and used.isdisjoint(template["uses"]):
            chosen.append(template)
            used.update(template["uses"])
    return chosen


def _build_row(task: str, templates: Sequence[Template], rng: random.Random) -> dict[str, Any]:
    arguments = [_draw_arguments(template, task, rng) for template in templates]
    sentences = []
    for template, values in zip(templates, arguments, strict=True):
        shown = {name: _format_argument(name, value) for name, value in values.items()}
        sentences.append(rng.choice(template["wordings"]).format(**shown))
    rules = " ".join(sentences)
    layouts = [f"{task} {rules}", f"{task}\n\n{rules}", f"{rules}\n\n{task}", "\n- ".join([f"{task}\n", *sentences])]
    quotes_task = any(task in values.values() for values in arguments)  # its wordings say "the request above"
    return {
        "prompt": layouts[1] if quotes_task else rng.choice(layouts),
        "instruction_id_list": [template["type"] for template in templates],
        "kwargs": arguments,
        "task": task,
    }


def _draw_arguments(template: Template, task: str, rng: random.Random) -> dict[str, Any]:
    words = rng.sample(load_material()["words"], 2)

    def fill(value: Any) -> Any:
        if isinstance(value, list):
            return [fill(item) for item in value]
        if value == "$word":
            return words.pop()
        return task if value == "$task" else value

    return {name: fill(rng.choice(choices)) for name, choices in template.get("arguments", {}).items()}


def _format_argument(name: str, value: Any) -> str:
    if isinstance(value, list):
        return " and ".join(f'"{word}"' for word in value)
    return LANGUAGE_NAMES[value] if name == "language" else str(value)
