"""The way of an annotator by clicks alone: several questions of each kind, one after the other."""

from __future__ import annotations

import time
from typing import Any

import pytest
from sqlalchemy import Engine, select

from preftune.data.formats import strict_pairs
from preftune.data.records import Example
from preftune.data.retrieval import open_retriever
from preftune.feedback.export import build_training_records
from preftune.feedback.images import to_stored_prompt
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.schema import judgements
from tests.app.test_browser import TASKS, judged, page_key
from tests.browser import Keys, as_on_a_phone, press, wait

COUNT = 3
"""The third page was loaded while the second one was on the screen."""


def click(browser: Any, place: str) -> None:
    browser.find_element("css selector", place).click()


def write(browser: Any, place: str, text: str) -> None:
    browser.find_element("css selector", place).send_keys(text)


def until_another_page(browser: Any, before: str) -> None:
    wait(lambda: page_key(browser) not in ("", before))


@pytest.mark.long
@pytest.mark.parametrize("kind", TASKS)
def test_several_questions_by_clicks(site: tuple[str, Engine], browser: Any, kind: str) -> None:
    """Each is judged, commented and corrected with the mouse."""
    address, engine = site
    texts = [f"{text} {kind}" for text in TASKS[kind][0]]
    add_items(
        engine,
        add_task(engine, kind, kind, options={"comments": True}),
        [Item(f"question {n}", [(f"{text} {n}", None) for text in texts]) for n in range(COUNT)],
    )
    browser.get(address)
    for n in range(COUNT):
        assert browser.find_element("css selector", ".prompt").text == f"question {n}"
        time.sleep(0.35)  # somebody reads
        before, saves = page_key(browser), "#judgement button.main"
        if kind in ("pair", "rank"):
            click(browser, "[data-answer]")
            write(browser, "[name=correction]", f" corrected {n}")
        else:
            click(browser, ".comment summary")
        write(browser, "[name=comment]", f"comment {n}")
        if kind == "rank":
            for place in range(3):
                click(browser, f"label:has([name=rank_{place}][value='{place + 1}'])")
        elif kind == "rate":
            for name in ("helpful", "honest", "harmless"):
                click(browser, f"label:has([name={name}_0][value='{n % 5 + 1}'])")
        elif kind == "steps":
            for step in range(2):
                click(browser, f"label:has([name=step_{step}][value='1'])")
        elif kind == "spans":
            browser.execute_script("getSelection().selectAllChildren(document.getElementById('marked'))")
            click(browser, "[data-category=wrong]")
        elif kind in ("write", "edit"):
            write(browser, "[name=text]", f" written {n}")
        click(browser, "[value=b]" if kind == "pair" else saves)
        until_another_page(browser, before)
    wait(lambda: "All done" in browser.page_source)
    found = judged(engine)
    with engine.connect() as connection:
        assert list(connection.scalars(select(judgements.c.comment).order_by(judgements.c.id))) == [
            f"comment {n}" for n in range(COUNT)
        ]
    if kind in ("pair", "rank"):
        assert [row.value["correction"].partition(" corrected ")[2] for row in found] == [str(n) for n in range(COUNT)]
    elif kind in ("write", "edit"):
        assert [row.value["text"].partition("written ")[2] for row in found] == [str(n) for n in range(COUNT)]
    else:
        assert len(found) == COUNT and all(any(row.value.values()) for row in found)


@pytest.mark.long
def test_an_answer_is_compared_with_what_the_team_knows(site: tuple[str, Engine], browser: Any) -> None:
    """The words that it took are marked in it and there; what it invented is stored by its own number. A phone folds what is long."""
    address, engine = site
    question = open_retriever("sample:coffee").add_context_to_record(Example("How long does delivery take?", ()))
    answers = [("A parcel takes two working days.", None), ("I will bring it on Sunday.", None)]
    add_items(engine, add_task(engine, "pair", "pair"), [Item(to_stored_prompt(question), answers)])
    with as_on_a_phone(browser):
        browser.get(address)
        wait(lambda: not browser.execute_script("return document.querySelector('.known').open"))
    browser.get(address)
    known = browser.find_element("css selector", ".known").text
    assert "orders.docx" in known and "These are the facts" not in browser.find_element("id", "main").text
    for answer in browser.find_elements("css selector", ".response"):
        answer.find_element("css selector", ".invented").click()
        marked = browser.execute_script("return [...CSS.highlights.get('taken')].map(String)")
        if "Sunday" in answer.text:
            assert marked == []
        else:
            assert marked == ["parcel takes two working days"] * 2
            answer.find_element("css selector", ".invented").click()
    click(browser, "[value=a]")
    wait(lambda: judged(engine))
    assert judged(engine)[0].value["invented"] == [1]


@pytest.mark.long
def test_several_questions_about_a_pair_are_one_page_and_one_send(site: tuple[str, Engine], browser: Any) -> None:
    """By keys: digits rate each answer, a letter chooses, and Enter sends. Before that, Enter in a field sends nothing."""
    address, engine = site
    task = add_task(engine, "pair", "pair", options={"attributes": ["kind", "right"], "comments": True})
    add_items(engine, task, [Item("question", [("one", None), ("two", None)])])
    browser.get(address)
    press(browser, "4", "3", "5", Keys.ENTER, "2", "b", Keys.ENTER)
    wait(lambda: judged(engine))
    (row,) = judged(engine)
    scores = [{"kind": 4, "right": 3}, {"kind": 5, "right": 2}]
    assert row.value["winner"] == row.shown[1] and [row.value["scores"][n] for n in row.shown] == scores
    (record,), _ = build_training_records(engine)
    assert strict_pairs(record) == [(row.shown[1], row.shown[0])] and record.responses[row.shown[0]].score == scores[0]
    browser.get(f"{address}/mine")
    assert "B is better · A: kind 4, right 3; B: kind 5, right 2" in browser.find_element("css selector", ".said").text
