"""A demo project: bundled prompts and responses, labeled by eight simulated annotators, one of whom is careless."""

from __future__ import annotations

import numpy as np
from scipy.special import expit
from sqlalchemy import Engine, select

from preftune.data import formats
from preftune.data.records import Example
from preftune.feedback.database import get_secret_key
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.people import create_account
from preftune.feedback.schema import responses
from preftune.feedback.tasks import examples_to_items, extend_task
from preftune.feedback.work import assign_next_item, submit_annotation

MODEL_STRENGTHS = {"model one": 0.0, "model two": 1.6, "model three": 3.2}
"""Fictional models and their strengths in log-odds."""
ANNOTATORS = tuple(f"Simulated {number}" for number in range(1, 9))
EXAMPLE_TASK = "Example"
"""Name of the task with bundled pairs."""
EXAMPLE_COUNT = 20
"""Number of pairs in that task."""
GUIDELINE = """Choose the response that **helps** more.

- Wrong or harmful advice is never the better one.
- Longer is not better by itself.
- If you cannot tell, choose *Equally good*.
"""


def add_example_task(engine: Engine, by: int | None = None) -> int:
    """Add a task with a few bundled, unannotated pairs, and return its id."""
    pairs = examples_to_items(formats.read("sample:hh_pairs", limit=EXAMPLE_COUNT).examples, "pair")
    return extend_task(engine, EXAMPLE_TASK, "pair", pairs, guideline=GUIDELINE, source=EXAMPLE_TASK, by=by).task


def fill_demo_project(engine: Engine, examples: list[Example], seed: int = 0) -> None:
    """Fill an empty project with pairs, most of them already annotated, and with one item of every other task kind."""
    rng = np.random.default_rng(seed)
    secret = get_secret_key(engine)
    rows = []
    for example in examples:
        prompt = example.plain_prompt
        names = rng.choice(list(MODEL_STRENGTHS), 2, replace=False)
        named = [(response.text, str(name)) for response, name in zip(example.responses, names, strict=False)]
        rows.append(Item(prompt, named))
    task = add_task(engine, "Which answer is better?", "pair", overlap=3, guideline=GUIDELINE)
    add_items(engine, task, rows)
    with engine.begin() as connection:
        model = {row.text: row.model for row in connection.execute(select(responses))}
        people = [create_account(connection, name=name, role="annotator") for name in ANNOTATORS]
    for person, name in zip(people, ANNOTATORS, strict=True):
        careless = name == ANNOTATORS[-1]
        for _ in range(int(0.35 * len(rows))):
            item = assign_next_item(engine, person, secret, task)
            if item is None:
                break
            strength_a, strength_b = (MODEL_STRENGTHS[model[text]] for text in item.texts)
            chance = 0.5 if careless else float(expit(strength_a - strength_b))
            choice = str(rng.choice(["a", "b", "tie"], p=[0.9 * chance, 0.9 * (1 - chance), 0.1]))
            seconds = float(rng.gamma(4, 0.6 if careless else 5))
            submit_annotation(
                engine, person, item.assignment, {"choice": choice}, f"demo-{person}-{item.assignment}", seconds
            )
    _add_other_kinds(engine)


def _add_other_kinds(engine: Engine) -> None:
    question = "How can I fall asleep faster?"
    answers = [
        "Go to bed at the same time every day, and leave the phone in another room.",
        "Sleep is important.",
        "Drink a strong coffee first.",
    ]
    eggs = "Tom has 3 boxes of 12 eggs and breaks 5. How many whole eggs are left?"
    solution = "3 boxes of 12 eggs are 3 * 12 = 36 eggs.\nHe breaks 5, so 36 - 5 = 32 are left.\nThe answer is 32."
    facts = "Canberra is the capital of Australia. It lies on the coast. Kangaroos can jump three metres high."
    for name, kind, prompt, texts in (
        ("Rank all answers", "rank", question, answers),
        ("Rate an answer", "rate", question, answers[:1]),
        ("Check each step", "steps", eggs, [solution]),
        ("Mark what is wrong", "spans", "What is the capital of Australia?", [facts]),
        ("Write an answer", "write", "Explain to a child why the sky is blue.", []),
        ("Improve an answer", "edit", question, answers[1:2]),
    ):
        add_items(engine, add_task(engine, name, kind), [Item(prompt, [(text, None) for text in texts])])
