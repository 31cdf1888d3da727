"""Sentences on the page Results say what the figures say."""

from __future__ import annotations

from collections.abc import Callable

from sqlalchemy import Engine
from starlette.testclient import TestClient

from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.work import assign_next_item, submit_annotation
from tests.app.test_app import client, engine, runs  # noqa: F401 - fixtures
from tests.feedback.projects import people


def test_who_prefers_short_answers_is_not_said_to_prefer_long_ones(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    """Both models write short and long answers. A second person judges a test item alone, and has no part in the results."""
    task = add_task(engine, "pairs", "pair")
    texts = [("brief " * (1 + n % 3), "long " * (9 + n)) for n in range(40)]
    answers = [
        [(short, "one"), (long, "two")] if n % 2 else [(long, "one"), (short, "two")]
        for n, (short, long) in enumerate(texts)
    ]
    add_items(engine, task, [Item(f"question {n}", both) for n, both in enumerate(answers)])
    first, second = people(engine, 2)
    while work := assign_next_item(engine, first, b"secret"):
        submit_annotation(
            engine,
            first,
            work.assignment,
            {"choice": "ab"[len(work.texts[0]) > len(work.texts[1])]},
            str(work.assignment),
        )
    add_items(engine, task, [Item("test", [("a", "one"), ("b", "two")], gold={"winner": 0, "both_bad": False})])
    work = assign_next_item(engine, second, b"secret")
    assert work is not None and work.prompt == "test"
    submit_annotation(engine, second, work.assignment, {"choice": "a"}, "test")
    page = client("admin").get("/admin").text
    assert "40 votes by 1 person" in page and "prefer longer answers" not in page
