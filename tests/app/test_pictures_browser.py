"""A zip of pictures, from the upload to the first vote on a phone."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from sqlalchemy import Engine

from preftune.feedback import images
from preftune.feedback.annotation_rows import load_valid_annotations
from preftune.feedback.database import snapshot_database
from preftune.feedback.export import build_training_records
from preftune.feedback.new_items import Item, add_items, add_task
from tests.app.test_browser import make_admin, press_and_wait
from tests.app.test_pictures import shapes
from tests.browser import Keys, as_on_a_phone, press, wait, webdriver
from tests.feedback.test_pictures import png


def test_pictures_are_uploaded_enlarged_and_judged_on_a_phone(
    site: tuple[str, Engine], browser: Any, tmp_path: Path
) -> None:
    address, engine = site
    make_admin(engine)
    (tmp_path / "shapes.zip").write_bytes(shapes(2))
    browser.get(f"{address}/upload")
    browser.find_element("name", "files").send_keys(str(tmp_path / "shapes.zip"))
    browser.find_element("css selector", "button[value=add]").click()
    browser.find_element("css selector", ".ready")
    with as_on_a_phone(browser):
        browser.get(f"{address}/judge")
        first, second = browser.find_elements("css selector", ".response img")
        wait(lambda: first.get_property("naturalWidth") >= 40 and second.get_property("complete"))
        assert first.rect["x"] < 360 * 0.2 and second.rect["x"] > 360 * 0.8, "the second one is swiped in"
        time.sleep(0.35)  # a click that comes sooner is ignored
        browser.find_element("css selector", "[value=a]").click()
        wait(lambda: second.rect["x"] < 360 * 0.2)
        assert not load_valid_annotations(engine)[0], "the first tap only shows the picture that was not seen"
        browser.execute_script("arguments[0].scrollIntoView({inline: 'start', block: 'nearest'})", first)
        first.click()
        zoomed = browser.find_element("css selector", "#zoom[open] img")
        assert zoomed.get_property("src") == first.get_property("src") and zoomed.rect["width"] == 360
        press(browser, Keys.ARROW_RIGHT)
        assert zoomed.get_property("src") == second.get_property("src")
        press(browser, "2")  # judged where both were compared
        wait(lambda: "Saved" in browser.find_element("css selector", ".saved").text)
    (vote,) = load_valid_annotations(engine)[0]
    assert vote.shown[1] == vote.value["winner"]


def test_frames_are_drawn_with_a_finger_and_with_keys(site: tuple[str, Engine], browser: Any, tmp_path: Path) -> None:
    address, engine = site
    name = f"{'a' * 64}.webp"
    (tmp_path / name).write_bytes(images.convert_to_webp(png("red", (600, 300))))
    images.store_images(engine, tmp_path)
    add_items(
        engine,
        add_task(engine, "faults", "spans"),
        [Item(f"sheet {n}", [(f"pictures/{name}", None)]) for n in range(2)],
    )
    browser.get(f"{address}/judge")
    picture = browser.find_element("css selector", ".framed img")
    wait(lambda: picture.get_property("naturalWidth") == 600)
    drag = webdriver.ActionChains(browser).move_to_element_with_offset(picture, -150, -75).click_and_hold()
    drag.move_by_offset(50, 100).move_by_offset(100, 50).release().perform()
    press(browser, "2", Keys.ARROW_RIGHT, Keys.SHIFT + Keys.ARROW_DOWN, "1")
    wait(lambda: len(browser.find_elements("css selector", ".framed [class^=mark]")) == 2)
    press_and_wait(browser, Keys.ENTER)
    press_and_wait(browser, Keys.ENTER)
    votes = {vote.item_id: vote for vote in load_valid_annotations(engine)[0]}
    first, second = (votes[number].value["spans"] for number in sorted(votes))
    assert [{**one, "top": round(one["top"], 2), "left": round(one["left"], 2)} for one in first] == [
        {"left": 0.25, "top": 0.25, "width": 0.25, "height": 0.5, "category": "wrong"},
        {"left": 0.4, "top": 0.4, "width": 0.2, "height": 0.22, "category": "irrelevant"},
    ]
    assert second == []
    assert [
        len(one.responses[0].meta["frames"])
        for one in build_training_records(snapshot_database(engine), None, "soft")[0]
    ] == [2, 0]
