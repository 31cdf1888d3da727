"""A corrected file replaces the rows that changed; what was deleted stays so; and who finds a mistake can report it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
from sqlalchemy import Engine

from preftune.data.retrieval import open_retriever
from preftune.feedback import stored_items
from preftune.feedback.annotation_rows import load_valid_annotations
from preftune.feedback.database import open_database
from preftune.feedback.documents import add_context_to_item
from preftune.feedback.new_items import Item
from preftune.feedback.tasks import (
    count_new_items,
    delete_batch,
    delete_corrected_items,
    extend_task,
    find_corrected_items,
    list_batches,
)
from preftune.feedback.work import assign_next_item, skip_item, submit_annotation, undo_last_action
from tests.feedback.projects import people


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    found = open_database(str(tmp_path))
    yield found
    found.dispose()


def rows(answers: Iterable[tuple[str, str]]) -> list[Item]:
    return [Item(question, [(text, "one"), ("other", "two")]) for question, text in answers]


def add(engine: Engine, answers: dict[str, str]) -> int:
    """Add a file with an answer of each of two models to each question."""
    return extend_task(engine, "table", "pair", rows(answers.items())).task


def prompts(engine: Engine) -> list[str]:
    return [one.prompt for one in stored_items.search_items(engine)[1]]


def test_a_corrected_file_replaces_what_changed_and_nothing_else(engine: Engine) -> None:
    first = {"q1": "a", "q2": "b", "q3": "c", "q4": "d"}
    task = add(engine, first)
    (person,) = people(engine, 1)
    while item := assign_next_item(engine, person, b"secret"):
        submit_annotation(engine, person, item.assignment, {"choice": "a"}, str(item.assignment))
    stored_items.set_item_removed(engine, 4, True, None)
    corrected = {"q1": "a", "q2": "better", "question three": "c", "q4": "d", "q5": "e"}
    assert count_new_items(engine, rows(corrected.items()), task) == 3, "as the page says before they are added"
    add(engine, corrected)
    assert prompts(engine) == ["q1", "q2", "q3", "q2", "question three", "q5"], "q4 was deleted, and stays so"
    key = list_batches(engine, task)[0].key
    assert (
        find_corrected_items(engine, task, key) == {2: 5, 3: 6} and delete_corrected_items(engine, task, key, None) == 2
    )
    assert prompts(engine) == ["q1", "q2", "question three", "q5"] and find_corrected_items(engine, task, key) == {}
    assert [one.item.prompt for one in load_valid_annotations(engine)[0]] == ["q1"], "its judgement stays"


def test_a_wrong_file_that_was_taken_back_can_come_again(engine: Engine) -> None:
    answers = {"q1": "a", "q2": "b"}
    task = add(engine, answers)
    stored_items.set_item_removed(engine, 1, True, None)
    stored_items.set_item_removed(engine, 1, False, None)
    add(engine, {"q3": "c"})
    delete_batch(engine, task, list_batches(engine, task)[1].key, None)
    assert prompts(engine) == ["q3"]
    add(engine, answers)
    assert sorted(prompts(engine)) == ["q1", "q2", "q3"]


def test_further_answers_to_a_question_are_no_correction(engine: Engine) -> None:
    """Several new ones fit one old one: nobody can say which replaces it."""
    task = add(engine, {"q1": "a"})
    extend_task(engine, "table", "pair", rows([("q1", "b"), ("q1", "c")]))
    assert find_corrected_items(engine, task, list_batches(engine, task)[0].key) == {}


def test_a_corrected_price_is_found_where_the_documents_have_it_too(engine: Engine, tmp_path: Path) -> None:
    """What stands before a question has changed with its answer."""
    prices = tmp_path / "prices.csv"
    for price in (9, 10):
        prices.write_text(f"Coffee,Price\nHuila,{price} euros\n")
        table = [("What is Huila?", f"{price} euros"), ("Have you got Huila?", "yes")]
        task = extend_task(
            engine, "table", "pair", [add_context_to_item(item, open_retriever(prices)) for item in rows(table)]
        ).task
    assert find_corrected_items(engine, task, list_batches(engine, task)[0].key) == {1: 3}


def test_a_report_is_there_until_it_is_undone(engine: Engine) -> None:
    add(engine, {"q1": "a", "q2": "b"})
    first, second = people(engine, 2)
    for person, report in ((first, True), (second, False)):
        item = assign_next_item(engine, person, b"secret")
        skip_item(engine, person, item.assignment, "the question is cut", report)
    assert (
        len(stored_items.find_reported_items(engine)) == 1
        and stored_items.search_items(engine, state="skipped")[0] >= 1
    )
    undo_last_action(engine, first)
    assert stored_items.find_reported_items(engine) == set()
