"""Judging by people who do not wait for a slow line, or press a key twice."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Engine

from preftune.app.app import create_app
from tests.app.test_browser import Keys, add_task_of, count, judged, page_key, press, press_and_wait, wait
from tests.app.test_judging import SlowLine, slow, status, until_the_next_item_is_loaded
from tests.servers import serving

__all__ = ["slow"]

TWICE = """
const done = arguments[0], own = Date.now, first = own();
const press = () => document.body.dispatchEvent(new KeyboardEvent("keydown", { key: "1", bubbles: true }));
Date.now = () => first;
press();
setTimeout(() => {
  Date.now = () => first + 50;
  press();
  Date.now = own;
  done();
});
"""
"""Presses a key twice within 50 milliseconds by the page's clock: on a busy machine the second one may come any time later."""


def test_a_key_that_is_pressed_twice_judges_one_item(site: tuple[str, Engine], browser: Any) -> None:
    address, engine = site
    add_task_of(engine, "pair", 3)
    browser.get(address)
    until_the_next_item_is_loaded(browser)
    first = page_key(browser)
    browser.execute_async_script(TWICE)
    wait(lambda: page_key(browser) not in ("", first) and "Saved" in status(browser))
    second = page_key(browser)
    press_and_wait(browser, "2")
    wait(lambda: count(engine) == 2)
    assert second != first and [row.value["winner"] == row.shown[0] for row in judged(engine)] == [True, False]


def test_undo_behind_a_refused_judgement_leaves_the_one_before(
    site: tuple[str, Engine], slow: tuple[str, SlowLine], browser: Any
) -> None:
    address, line = slow
    add_task_of(site[1], "steps", 3)
    browser.get(address)
    until_the_next_item_is_loaded(browser)
    press_and_wait(browser, "1", "1", Keys.ENTER)
    wait(lambda: "Saved" in status(browser))
    line.open.clear()
    second = page_key(browser)
    press_and_wait(browser, "1", Keys.ENTER)  # the other step has no label
    press(browser, "u")
    line.open.set()
    wait(lambda: page_key(browser) == second and browser.find_element("css selector", ".actions .error").text)
    browser.execute_async_script(
        "fetch(location).then(arguments[0])"
    )  # whatever else the page had to send has been sent
    assert count(site[1]) == 1 and "POST /undo" not in line.asked


def test_nothing_is_written_into_an_answer_that_is_on_its_way(
    site: tuple[str, Engine], slow: tuple[str, SlowLine], browser: Any
) -> None:
    address, line = slow
    add_task_of(site[1], "write", 1)
    browser.get(address)
    field = browser.find_element("name", "text")
    line.open.clear()
    press(browser, "Whole.", Keys.CONTROL + Keys.ENTER)
    wait(lambda: not field.is_enabled())
    line.open.set()
    wait(lambda: "All done" in browser.title)
    assert [row.value for row in judged(site[1])] == [{"text": "Whole."}]


class BreakingLine:
    """The app behind a line that breaks once, in the middle of the answer to a judgement."""

    def __init__(self, app: Any) -> None:
        self.app, self.broken = app, False

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        async def send_half(message: Any) -> None:
            if message["type"] == "http.response.body":
                await send({**message, "body": message["body"][:100], "more_body": True})
                raise ConnectionResetError
            await send(message)

        breaks = scope["type"] == "http" and scope["method"] == "POST" and not self.broken
        self.broken |= breaks
        await self.app(scope, receive, send_half if breaks else send)


def test_a_line_that_breaks_in_the_middle_of_an_answer_stops_nobody(site: tuple[str, Engine], browser: Any) -> None:
    _, engine = site
    add_task_of(engine, "pair", 2)
    with serving(BreakingLine(create_app(engine))) as address:
        browser.get(address)
        press_and_wait(browser, "1")
        press_and_wait(browser, "2")
        wait(lambda: "All done" in browser.title)
        assert [row.value["winner"] == row.shown[0] for row in judged(engine)] == [True, False]


def test_phones_without_a_limit_for_requests_can_judge(site: tuple[str, Engine], browser: Any) -> None:
    """iPhones that are some years old."""
    address, engine = site
    add_task_of(engine, "pair", 1)
    old = browser.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": "delete AbortSignal.timeout"})
    browser.get(address)
    press_and_wait(browser, "1")
    browser.execute_cdp_cmd("Page.removeScriptToEvaluateOnNewDocument", old)
    wait(lambda: count(engine) == 1)


def test_after_a_correction_the_next_question_has_its_own_address(site: tuple[str, Engine], browser: Any) -> None:
    """A reload would else show the old one."""
    address, engine = site
    add_task_of(engine, "pair", 2)
    browser.get(address)
    press_and_wait(browser, "1")
    wait(lambda: "Saved" in status(browser))
    browser.get(f"{address}/mine/1")
    press(browser, "2")
    wait(lambda: browser.current_url == f"{address}/judge?saved=1")
    assert "1 judged, 1 left." in browser.page_source and "Saved" in browser.page_source


def test_an_answer_that_was_taken_back_is_not_there_again_after_a_reload(
    site: tuple[str, Engine], browser: Any
) -> None:
    address, engine = site
    add_task_of(engine, "pair", 1)
    browser.get(address)
    press(browser, "7")
    press_and_wait(browser, "1")
    browser.get(f"{address}/mine/1")
    chosen = "return document.querySelector('[name=strength]:checked')?.value"
    assert browser.execute_script(chosen) == "3"
    press(browser, "7")
    browser.refresh()
    wait(lambda: page_key(browser))
    assert browser.execute_script(chosen) is None
