"""The documents of a project in a real browser, where files are sent as soon as they are chosen."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from sqlalchemy import Engine, update

from preftune.feedback.schema import persons
from tests.browser import AXE, as_on_a_phone, barriers, wait


def test_a_price_list_is_replaced_with_one_choice(site: tuple[str, Engine], browser: Any, tmp_path: Path) -> None:
    address, engine = site
    with engine.begin() as connection:
        connection.execute(update(persons).values(role="admin"))
    files = [tmp_path / "prices.csv", tmp_path / "prices in May.csv"]
    for price, file in enumerate(files, 3):
        file.write_text(f"Product,Price\nTea,{price} euros\n")
    shown = lambda: browser.execute_script("return document.querySelector('main')?.innerText ?? ''")
    browser.get(f"{address}/begin")
    browser.find_element("link text", "Add documents").click()
    browser.find_element("css selector", "#send [type=file]").send_keys(str(files[0]))
    wait(lambda: "1 passage was read" in shown())
    browser.find_element("css selector", "[data-now]").send_keys(str(files[1]))
    wait(lambda: "prices in May.csv" in shown() and "prices.csv" not in shown())
    browser.find_element("name", "q").send_keys("What does tea cost?\n")
    wait(lambda: "Price: 4 euros" in shown() and "3 euros" not in shown())
    assert not AXE.exists() or barriers(browser) == {}
    with as_on_a_phone(browser):
        assert browser.execute_script("return document.documentElement.scrollWidth") == 360
