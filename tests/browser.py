"""A headless Chromium. A test file that imports this is skipped where there is none."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests import waiting

if not (shutil.which("chromium") and shutil.which("chromedriver")):
    pytest.skip("needs Chromium and its driver (Debian: apt install chromium chromium-driver)", allow_module_level=True)
webdriver = pytest.importorskip("selenium.webdriver")
from selenium.common.exceptions import WebDriverException  # noqa: E402
from selenium.webdriver.common.keys import Keys  # noqa: E402, F401 - for the tests

FLAGS = (
    "--headless=new",
    "--window-size=1200,1400",
    "--hide-scrollbars",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    "--host-resolver-rules=MAP lan.test 127.0.0.1",  # a name that a browser trusts no more than one of the local network
)


def open_browser() -> Any:
    """A browser of its own, without a window."""
    options = webdriver.ChromeOptions()
    options.binary_location = shutil.which("chromium")
    for flag in FLAGS:
        options.add_argument(flag)
    if os.geteuid() == 0:  # Chromium does not start as root with its sandbox
        options.add_argument("--no-sandbox")
    browser = webdriver.Chrome(options=options, service=webdriver.ChromeService(shutil.which("chromedriver")))
    browser.implicitly_wait(60)  # for an element that is not there yet
    return browser


def wait(until: Callable[[], Any]) -> None:
    """Wait until the function returns something true. The page may be replaced while it looks."""
    waiting.wait(until, despite=(WebDriverException,))


def press(browser: Any, *keys: str) -> None:
    """Press keys, wherever the focus is, once the scripts of the page listen."""

    def pressed(key: str) -> bool:
        if browser.execute_script("return document.readyState") != "complete":
            return False
        browser.switch_to.active_element.send_keys(key)
        return True

    for key in keys:
        wait(lambda key=key: pressed(key))


AXE = Path(__file__).parents[1] / "node_modules/axe-core/axe.min.js"
needs_axe = pytest.mark.skipif(not AXE.exists(), reason="needs axe-core (npm install --no-save axe-core)")


def barriers(browser: Any) -> dict[str, list[str]]:
    """What axe finds on the present page, by day and by night."""
    found = {}
    browser.execute_script(AXE.read_text(encoding="utf-8"))
    for scheme in ("light", "dark"):
        browser.execute_cdp_cmd(
            "Emulation.setEmulatedMedia", {"features": [{"name": "prefers-color-scheme", "value": scheme}]}
        )
        found[scheme] = browser.execute_async_script(
            "const done = arguments[0]; axe.run().then((result) => done(result.violations.map("
            "(one) => `${one.id}: ${one.nodes.map((node) => node.html.slice(0, 200)).slice(0, 3).join(' | ')}`)))"
        )
    browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": []})
    return {scheme: problems for scheme, problems in found.items() if problems}


QUICK = """{
  const later = setTimeout;
  window.setTimeout = (call, milliseconds = 0, ...values) => later(call, milliseconds / 10, ...values);
}"""


@contextmanager
def quick_timers(browser: Any) -> Iterator[None]:
    """Pages that are opened meanwhile wait a tenth of the time before they look again."""
    script = browser.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": QUICK})
    yield
    browser.execute_cdp_cmd("Page.removeScriptToEvaluateOnNewDocument", script)


@contextmanager
def as_on_a_phone(browser: Any) -> Iterator[None]:
    """The screen of a small phone, 360 pixels wide."""
    browser.execute_cdp_cmd(
        "Emulation.setDeviceMetricsOverride", {"width": 360, "height": 640, "deviceScaleFactor": 1, "mobile": True}
    )
    yield
    browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
