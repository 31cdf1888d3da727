"""Inviting people and joining, in a real browser: links are copied with a button, and a crowd worker needs the keyboard alone."""

from __future__ import annotations

from typing import Any

import pytest
from sqlalchemy import Engine

from preftune.feedback import links, people
from preftune.feedback.new_items import Item, add_items, add_task
from tests.app.test_browser import make_admin, press_and_wait
from tests.browser import Keys, press, wait


def pasted(browser: Any) -> str:
    """What is on the clipboard, as a reader would paste it."""
    field = browser.find_element("css selector", "textarea[name=name]")
    field.clear()
    field.send_keys(Keys.CONTROL + "v")
    return str(field.get_property("value"))


@pytest.mark.long
def test_links_are_copied_one_by_one_or_together(site: tuple[str, Engine], browser: Any) -> None:
    """Also in a local network without HTTPS, where pages have no clipboard of their own."""
    address, engine = site
    make_admin(engine)
    cookies = browser.get_cookies()
    for host in ("127.0.0.1", "lan.test"):
        browser.get(address.replace("127.0.0.1", host) + "/sign-in")
        for cookie in cookies:
            browser.add_cookie({"name": cookie["name"], "value": cookie["value"]})
        browser.get(address.replace("127.0.0.1", host) + "/admin/people")
        names = browser.find_element("css selector", "textarea[name=name]")
        names.send_keys(f"Ann {host}\nBo {host}")
        names.submit()
        wait(lambda: len(browser.find_elements("css selector", ".copies button")) == 3)
        browser.execute_script("window.setTimeout = () => 0")  # "Copied" stays
        one, _, every = browser.find_elements("css selector", ".copies button")
        fields = [field.get_property("value") for field in browser.find_elements("css selector", ".copies input")]
        for button, expected in ((one, fields[0]), (every, f"Ann {host}\t{fields[0]}\nBo {host}\t{fields[1]}")):
            button.click()
            wait(lambda button=button: button.text == "Copied")
            assert pasted(browser) == expected


def test_a_crowd_worker_joins_judges_and_returns_by_keyboard(site: tuple[str, Engine], browser: Any) -> None:
    address, engine = site
    add_items(
        engine,
        add_task(engine, "pairs", "pair"),
        [Item(f"question {n}", [("one", None), ("two", None)]) for n in range(3)],
    )
    token = links.create_join_link(
        engine, "crowd", None, places=1, wanted=2, code="https://platform.example/done?cc=C0DE"
    )
    browser.delete_all_cookies()
    browser.get(f"{address}/join/{token}?PROLIFIC_PID=5f00aa")
    press(browser, Keys.TAB)
    browser.find_element("css selector", "main button").send_keys(Keys.ENTER)
    wait(lambda: browser.find_elements("id", "judgement"))
    press_and_wait(browser, "1")
    press_and_wait(browser, "1")
    wait(lambda: "C0DE" in browser.page_source)
    link = browser.find_element("css selector", "a.main")
    assert link.text == "Finish" and link.get_attribute("href") == "https://platform.example/done?cc=C0DE"


def test_who_chooses_a_password_can_look_at_it(site: tuple[str, Engine], browser: Any) -> None:
    """It is typed once, on a phone. What browsers remember of a form is never the password."""
    address, engine = site
    browser.delete_all_cookies()
    browser.get(f"{address}/join/{people.invite_person(engine, 'Lee', 'annotator')}")
    field = browser.find_element("name", "password")
    field.send_keys("long enough for a test")
    kinds = []
    for text in ("Show the password", "Hide the password", "Show the password"):
        button = browser.find_element("css selector", "label + button")
        wait(lambda button=button, text=text: button.text == text)
        button.click()
        kinds.append(field.get_attribute("type"))
    browser.execute_script("document.forms[0].addEventListener('submit', (event) => { event.preventDefault(); })")
    browser.find_element("css selector", "button.main").click()
    assert [*kinds, field.get_attribute("type")] == ["text", "password", "text", "password"]
    assert field.get_property("value") == "long enough for a test"
