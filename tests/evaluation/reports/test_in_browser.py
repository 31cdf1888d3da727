"""Reports in a real browser: nothing is loaded, nothing is wider than a phone, and axe finds no barrier, by day and by night."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from preftune.evaluation.reports.compare import write_comparison
from preftune.evaluation.reports.page import write_run_report
from preftune.language import use_language
from tests.evaluation.reports import fake


@pytest.fixture(scope="module")
def pages(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """A quickstart and a comparison in English, an online run in Chinese."""
    root = tmp_path_factory.mktemp("pages")
    runs = [fake.run(root / f"a-run-with-a-long-name-{n}", "dpo", steps=40, seed=n) for n in range(3)]
    english = [write_run_report(fake.quickstart(root / "quickstart")), write_comparison(runs)]
    with use_language("zh"):
        return [*english, write_run_report(fake.online(root / "ppo", rollouts=12, alarm=True))]


@pytest.mark.long
def test_pages_load_nothing_and_fit_a_phone(browser: Any, pages: list[Path]) -> None:
    from tests.browser import as_on_a_phone

    with as_on_a_phone(browser):
        for page in pages:
            browser.get(page.as_uri())
            browser.execute_script("document.querySelectorAll('details').forEach((one) => { one.open = true; })")
            assert (
                browser.execute_script("return performance.getEntriesByType('resource').map((one) => one.name)") == []
            ), page
            assert browser.execute_script("return document.documentElement.scrollWidth") <= 360, page


@pytest.mark.long
def test_axe_finds_no_barrier(browser: Any, pages: list[Path]) -> None:
    from tests.browser import AXE, barriers

    if not AXE.exists():
        pytest.skip("needs axe-core (npm install --no-save axe-core)")
    found = {}
    for page in pages:
        browser.get(page.as_uri())
        found[page.parent.name] = barriers(browser)
    assert {page: problems for page, problems in found.items() if problems} == {}


# ---- reports in the reader's language


@pytest.mark.long
def test_reports_in_chinese(tmp_path: Path) -> None:
    with use_language("zh"):
        runs = [fake.run(tmp_path / name, "dpo", steps=30, seed=n) for n, name in enumerate(("a", "b"))]
        online = fake.online(tmp_path / "ppo", rollouts=12, alarm=True)
        pages = [write_run_report(runs[0]), write_comparison(runs), write_run_report(online)]
    for page in pages:
        html = page.read_text(encoding="utf-8")
        text = re.sub(r"<style>.*?</style>|<details>.*?</details>|<code>.*?</code>|<[^>]+>", " ", html, flags=re.DOTALL)
        assert '<html lang="zh">' in html and "曲线" in text
        english = re.findall(r"[A-Za-z]{3,} [a-z]{2,} [a-z]{2,}", text)
        assert english == [], page.name
