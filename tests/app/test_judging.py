"""Judging in a real browser: quick over a slow line, and nothing lost where somebody stops, goes back or changes their mind."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from sqlalchemy import Engine, select, update

from preftune.app.accounts import SESSION_COOKIE
from preftune.app.app import create_app
from preftune.feedback import people
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.schema import assignments, judgements
from preftune.feedback.work import assign_next_item
from tests.app.test_browser import Keys, add_task_of, count, judged, page_key, press, press_and_wait, wait
from tests.browser import quick_timers
from tests.servers import serving


class SlowLine:
    """The app behind a line on which requests wait while `open` is not set; notes the requests."""

    def __init__(self, app: Any) -> None:
        self.app, self.asked, self.open = app, list[str](), threading.Event()
        self.open.set()

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "http":
            if not scope["path"].startswith("/static/"):  # the browser loads an icon when it likes
                self.asked.append(f"{scope['method']} {scope['path']}")
            while not self.open.is_set():
                await asyncio.sleep(0.01)
        await self.app(scope, receive, send)


@pytest.fixture
def slow(site: tuple[str, Engine], browser: Any) -> Iterator[tuple[str, SlowLine]]:
    line = SlowLine(create_app(site[1]))
    with serving(line) as address:
        yield address, line
        line.open.set()


def until_the_next_item_is_loaded(browser: Any) -> None:
    """The page does so in advance, while somebody reads."""
    loaded = "return performance.getEntriesByType('resource').some((one) => one.name.includes('/judge/after/'))"
    wait(lambda: browser.execute_script(loaded))
    browser.execute_async_script(
        "fetch(location).then((answer) => answer.text()).then(arguments[0])"
    )  # the page has read the one before


def status(browser: Any) -> str:
    return str(browser.execute_script("return document.querySelector('.saved')?.textContent.trim() ?? ''"))


def test_the_next_item_is_there_before_the_judgement_arrives_and_each_is_one_request(
    site: tuple[str, Engine], slow: tuple[str, SlowLine], browser: Any
) -> None:
    address, line = slow
    add_task_of(site[1], "pair", 6)
    browser.get(address)
    until_the_next_item_is_loaded(browser)
    line.asked.clear()
    for done in range(1, 5):
        line.open.clear()
        press_and_wait(browser, "1")
        assert count(site[1]) == done - 1 and "Saved" not in status(browser)
        line.open.set()
        wait(lambda: "Saved" in status(browser))
        assert count(site[1]) == done, "on the disk before the page says so"
    assert [one.split()[0] for one in line.asked] == ["POST"] * 4, line.asked


def test_a_refused_judgement_comes_back_with_the_reason(
    site: tuple[str, Engine], slow: tuple[str, SlowLine], browser: Any
) -> None:
    """The next item is on the screen already, and so is what somebody chose there."""
    address, line = slow
    add_task_of(site[1], "steps", 2)
    browser.get(address)
    first = page_key(browser)
    until_the_next_item_is_loaded(browser)
    line.open.clear()
    press_and_wait(browser, "1", Keys.ENTER)
    press(browser, "3")
    line.open.set()
    wait(lambda: page_key(browser) == first)
    wait(lambda: browser.find_element("css selector", ".actions .error").text == "a step has no label yet.")
    browser.find_element("css selector", "[name=step_1]").send_keys("1")
    press_and_wait(browser, Keys.ENTER)
    assert browser.execute_script("return document.querySelector('[name=step_0]:checked').value") == "-1"
    press_and_wait(browser, Keys.ENTER)
    wait(lambda: count(site[1]) == 2)
    assert [row.value["labels"] for row in judged(site[1])] == [[1, 1], [-1, None]]


@pytest.mark.long
def test_keys_say_how_much_better_and_a_correction_begins_with_the_answer(
    site: tuple[str, Engine], browser: Any
) -> None:
    address, engine = site
    task = add_task(engine, "pair", "pair", options={"comments": True})
    add_items(engine, task, [Item(f"question {n}", [("one", None), ("two", None)]) for n in range(2)])
    browser.get(address)
    press(browser, "6", "7", "c")
    wait(lambda: browser.switch_to.active_element.get_attribute("name") == "comment")
    press(browser, "Longer, not better.", Keys.ESCAPE)
    answer = browser.find_element("css selector", "[data-answer]")  # which one stands first is drawn by chance
    text = answer.get_attribute("data-answer")
    answer.click()
    assert browser.switch_to.active_element.get_attribute("name") == "correction"
    press(browser, " more", Keys.ESCAPE)
    press_and_wait(browser, "1")
    press(browser, "5", "5")  # taken back
    press_and_wait(browser, "2")
    assert [row.value["strength"] for row in judged(engine)] == [3, None]
    assert [row.value.get("correction") for row in judged(engine)] == [f"{text} more", None]
    with engine.connect() as connection:
        assert list(connection.scalars(select(judgements.c.comment).order_by(judgements.c.id))) == [
            "Longer, not better.",
            None,
        ]
    browser.get(f"{address}/mine?search=longer")
    rows = browser.find_elements("css selector", ".rows li")
    assert len(rows) == 1 and "A is better · Far · “Longer, not better.”" in rows[0].text


@pytest.mark.long
def test_an_item_for_later_comes_at_the_end_and_undo_works_on_the_last_page(
    site: tuple[str, Engine], browser: Any
) -> None:
    address, engine = site
    add_task_of(engine, "pair", 2)
    browser.get(address)
    asked = lambda: browser.find_element("css selector", ".prompt").text
    assert asked() == "question 0"
    press_and_wait(browser, "l")
    assert asked() == "question 1"
    press_and_wait(browser, "1")
    assert asked() == "question 0"
    press_and_wait(browser, "1")
    assert "All done" in browser.title
    press_and_wait(browser, "u")
    assert asked() == "question 0" and count(engine) == 1


def test_a_draft_outlives_its_tab(site: tuple[str, Engine], browser: Any) -> None:
    address, engine = site
    add_task_of(engine, "write", 1)
    first = browser.current_window_handle
    browser.switch_to.new_window("tab")
    browser.get(address)
    press(browser, "An hour of work.")
    browser.close()
    browser.switch_to.window(first)
    wait(
        lambda: "work." in browser.execute_script("return JSON.stringify(localStorage)")
    )  # tabs hear of each other's changes later
    browser.get(address)
    assert browser.find_element("name", "text").get_property("value") == "An hour of work."
    press_and_wait(browser, Keys.CONTROL + Keys.ENTER)
    assert browser.execute_script("return Object.keys(localStorage).filter((name) => name.startsWith('draft-'))") == []


@pytest.mark.long
def test_who_waits_for_the_last_items_is_given_one_that_becomes_free(site: tuple[str, Engine], browser: Any) -> None:
    address, engine = site
    add_task_of(engine, "pair", 1)
    people.accept_invitation(engine, people.invite_person(engine, "Lee", "annotator"), "Lee", "long enough for a test")
    assert assign_next_item(engine, 2, b"any") is not None
    with quick_timers(browser):
        browser.get(address)
    assert browser.title.startswith("Others are judging the last questions")
    with engine.begin() as connection:
        connection.execute(update(assignments).values(expires=0.0))
    wait(lambda: browser.find_elements("id", "judgement"))
    press_and_wait(browser, "1")
    assert "All done" in browser.title and browser.get_cookie(SESSION_COOKIE)


@pytest.mark.long
def test_an_open_page_notices_that_the_app_is_back(site: tuple[str, Engine], browser: Any) -> None:
    """Somebody clicked on a link in the meantime, and gets there."""
    address, _ = site
    network = {"latency": 0, "downloadThroughput": -1, "uploadThroughput": -1}
    with quick_timers(browser):
        browser.get(f"{address}/mine")
    browser.execute_cdp_cmd("Network.enable", {})
    browser.execute_cdp_cmd("Network.emulateNetworkConditions", {"offline": True, **network})
    wait(lambda: browser.find_element("id", "away").is_displayed())
    browser.find_element("link text", "Judge").click()
    assert browser.current_url.endswith("/mine")
    browser.execute_cdp_cmd("Network.emulateNetworkConditions", {"offline": False, **network})
    wait(lambda: browser.current_url.endswith("/judge"))
