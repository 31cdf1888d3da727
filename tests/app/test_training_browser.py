"""The pages about training in a real browser: they follow what happens, without a reload."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine

from preftune.app import training
from preftune.app.estimate import EstimateCache, RunEstimate
from preftune.launch import background
from tests.app.test_browser import make_admin
from tests.app.test_compare import made
from tests.app.test_training import judged
from tests.browser import quick_timers, wait
from tests.launch.test_background import let_it_read, pipe, until_it_reads


@pytest.mark.long
def test_the_estimate_follows_the_form(site: tuple[str, Engine], browser: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []  # in any order: the page asks again before it is answered

    def estimate(_: EstimateCache, words: list[str], records: object) -> RunEstimate:
        asked.append(line := " ".join(words))
        return (
            RunEstimate(minutes=(7, 9))
            if "epochs=5" in line
            else RunEstimate(pending=asked.count(line) < 3, minutes=(3, 6))
        )

    monkeypatch.setattr(EstimateCache, "of", estimate)
    monkeypatch.setattr(training, "is_cached", lambda name: True)
    address, engine = site
    make_admin(engine)
    judged(engine)
    with quick_timers(browser):
        browser.get(f"{address}/train")
    shown = lambda: browser.find_element("id", "estimate").text
    wait(lambda: "about 3 to 6 minutes" in shown())
    browser.find_element("tag name", "summary").click()
    browser.find_element("name", "epochs").send_keys("5")
    browser.find_element("name", "other").send_keys("owner/name")
    browser.find_element("name", "title").click()
    wait(lambda: any('model="owner/name"' in line for line in asked))  # who writes a model's name has chosen it
    wait(lambda: "about 7 to 9 minutes" in shown())


def test_the_page_of_a_job_shows_its_end_by_itself(site: tuple[str, Engine], browser: Any, tmp_path: Path) -> None:
    address, engine = site
    make_admin(engine)
    file = pipe(tmp_path)
    background.start(tmp_path / "runs" / "job", "A job", [("config", "sft", str(file))])
    end = until_it_reads(file)
    with quick_timers(browser):
        browser.get(f"{address}/runs/view?run=job")
    browser.find_element("css selector", "#output summary").click()
    browser.execute_script("window.same = document.querySelector('#output')")
    state = "return document.querySelector('.state')?.innerText"  # the page replaces its parts while it is looked at
    wait(lambda: browser.execute_script(state) == "running")
    looked = "return performance.getEntriesByType('resource').filter((one) => one.name === location.href).length"
    wait(lambda: browser.execute_script(looked) > 2)
    assert browser.execute_script("return same.isConnected"), "what somebody reads stays where it is"
    let_it_read(file, end)
    wait(lambda: browser.execute_script(state) == "finished")
    assert browser.execute_script("return Boolean(window.same)"), "the page was not loaded again"
    assert "prompts_per_step: 16" in browser.find_element("css selector", "#output pre").text


def test_the_page_of_a_comparison_shows_the_answers_when_they_are_there(
    site: tuple[str, Engine], browser: Any, tmp_path: Path
) -> None:
    address, engine = site
    make_admin(engine)
    made(tmp_path / "runs", lambda n: f"new answer {n}", 3)
    file = pipe(tmp_path)
    background.start(tmp_path / "runs" / "compared-mine", "mine", [("config", "sft", str(file))], {"judge": ""})
    end = until_it_reads(file)
    with quick_timers(browser):
        browser.get(f"{address}/compare?run=mine")
    says = lambda words: words in browser.execute_script("return document.body?.innerText ?? ''")
    assert not says("The answers side by side")
    let_it_read(file, end)
    wait(lambda: says("The answers side by side"))
