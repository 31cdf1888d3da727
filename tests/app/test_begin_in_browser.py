"""From a file to the first item in a real browser, where the page follows each choice."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, select, update

from preftune.feedback.schema import items, persons, tasks
from tests.app.test_upload import CHINESE, OWN_NAMES, table, workbook
from tests.browser import wait


def text_of(browser: Any) -> str:
    return str(browser.execute_script("return document.body?.innerText ?? ''"))


@pytest.mark.long
def test_a_file_is_judged_after_two_clicks_and_the_preview_follows_each_choice(
    site: tuple[str, Engine], browser: Any, tmp_path: Path
) -> None:
    address, engine = site
    with engine.begin() as connection:
        connection.execute(update(persons).values(role="admin"))
    file = tmp_path / "My questions.csv"
    file.write_bytes(table(OWN_NAMES))
    browser.get(f"{address}/begin")
    browser.find_element("name", "files").send_keys(str(file))
    wait(lambda: "Add 60 questions" in text_of(browser))

    browser.find_element("name", "name").clear()
    browser.find_element("name", "name").send_keys("Sizes")
    choose = "const field = document.getElementsByName(arguments[0])[0]; field.value = arguments[1];"
    choose += "field.dispatchEvent(new Event('change', {bubbles: true}))"
    browser.execute_script(choose, "role-2", "")
    wait(lambda: "There is one answer to each question." in text_of(browser))
    browser.execute_script(choose, "role-2", "response")
    wait(lambda: "There are two answers to each question." in text_of(browser))
    assert browser.find_element("name", "name").get_property("value") == "Sizes", "what is typed stays"

    browser.find_element("css selector", "[value=add]").click()
    wait(lambda: "60 questions are ready" in text_of(browser))
    browser.find_element("link text", "Judge").click()
    wait(lambda: "A is better" in text_of(browser))
    with engine.connect() as connection:
        assert (
            connection.scalars(select(tasks.c.name)).one() == "Sizes"
            and len(connection.scalars(select(items.c.id)).all()) == 60
        )


@pytest.mark.long
def test_a_workbook_with_a_title_is_corrected_by_clicking_alone(
    site: tuple[str, Engine], browser: Any, tmp_path: Path
) -> None:
    """Another row has the names, the question about the better answers has a button, and what was chosen stays."""
    address, engine = site
    with engine.begin() as connection:
        connection.execute(update(persons).values(role="admin", language="zh"))
    file = tmp_path / "客服.xlsx"
    title = [("五月客服回答", None, None), ("制表", "小王", "五月")]
    file.write_bytes(workbook([*title, ("问题", "旧回答", "新回答"), *CHINESE[1:]]))
    browser.get(f"{address}/begin")
    browser.find_element("name", "files").send_keys(str(file))
    click = lambda *found: wait(lambda: [browser.find_element(*found).click()])
    for line in (2, 3):
        click("xpath", f"//tbody/tr[{line}]/td[1]")
        wait(
            lambda line=line: browser.find_element("css selector", f"tr.heading [value='{line}']").get_property(
                "checked"
            )
        )
    click("xpath", "//button[@name='use'][.='新回答']")
    wait(lambda: browser.find_element("name", "role-2").get_property("value") == "chosen")
    browser.find_element("css selector", "[name=kind] [value=pair]").click()
    wait(lambda: "添加 60 个问题" in text_of(browser))
    assert browser.find_element("name", "role-2").get_property("value") == "chosen"
    browser.find_element("css selector", "[value=add]").click()
    wait(lambda: "/tasks/" in browser.current_url)
    with engine.connect() as connection:
        assert len(connection.scalars(select(items.c.id)).all()) == 60
