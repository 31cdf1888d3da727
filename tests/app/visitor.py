"""`preftune app` as a process of its own, and somebody who uses it in a browser."""

from __future__ import annotations

import base64
import os
import re
import socket
import subprocess
import sys
from itertools import count
from pathlib import Path
from typing import Any

from preftune.app.accounts import SESSION_COOKIE
from preftune.language import current_language, t
from tests.browser import wait
from tests.servers import free_port

SCREENSHOTS = os.environ.get("SCREENSHOTS", "")
"""A folder for pictures of the pages; there are none without it."""
CLICK = """
const all = document.readyState === "complete" ? [...document.querySelectorAll("main a, main button, main summary")] : [];
const wanted = all.find((one) => one.innerText.trim() === arguments[0]);
if (!wanted) return "";
const leaves = !wanted.matches("summary, [type=button]");
if (leaves) document.body.dataset.left = "yes";
wanted.click();
return leaves ? "leaves" : "stays";
"""

NAMES = ("Hugging Face Hub", "prices in April")
"""Words that are English in every language."""
OUR_WORDS = """
const words = [], walk = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
while (walk.nextNode()) {
  const place = walk.currentNode.parentElement;
  if (place.checkVisibility() && !place.closest(".text, .plain-text, pre, code, script")) words.push(walk.currentNode.data);
}
return words.join("\\n");
"""
"""What the app says, without the texts of people and models."""


class App:
    """`preftune app` as a process that can be killed and started again."""

    def __init__(self, folder: Path) -> None:
        self.port = free_port()
        self.address = f"http://127.0.0.1:{self.port}"
        places = [str(folder / "project"), f"--port={self.port}", f"--runs={folder / 'runs'}", "--no-browser"]
        self._command = [sys.executable, "-m", "preftune", "app", *places]
        self.start()

    def start(self) -> None:
        """Start it and wait until it answers; `link` is what it prints."""
        self._process = subprocess.Popen(self._command, stdout=subprocess.PIPE, text=True)
        assert self._process.stdout is not None
        self.link = next(line for line in self._process.stdout if "http" in line).split()[-1]
        wait(self._listens)

    def _listens(self) -> bool:
        with socket.socket() as one:
            return one.connect_ex(("127.0.0.1", self.port)) == 0

    def kill(self) -> None:
        """End it without a chance to say goodbye."""
        self._process.kill()
        self._process.wait()


class Visitor:
    """Somebody who reads, writes and clicks in a browser. Messages of the app are given in English, and read in the present language."""

    def __init__(self, browser: Any, app: App) -> None:
        self.browser, self.app, self._pictures = browser, app, count(1)
        self.faults = list[str]()
        """What `look` found: pages that are wider than the window, or half translated."""

    def text(self) -> str:
        """What the page says."""
        return str(self.browser.execute_script("return document.body?.innerText ?? ''"))

    def see(self, words: str) -> None:
        """Wait until the page says this."""
        wait(lambda: t(words) in self.text())

    def write(self, field: str, text: str) -> None:
        """Fill in a field."""
        found = self.browser.find_element("name", field)
        self.browser.execute_script("arguments[0].value = ''", found)
        found.send_keys(text)

    def click(self, words: str) -> None:
        """Click on a link or a button, and wait for the page to which it leads."""
        done = list[str]()
        wait(lambda: done.append(self.browser.execute_script(CLICK, t(words))) or done[-1])
        if done[-1] == "leaves":
            wait(
                lambda: self.browser.execute_script(
                    "return document.readyState === 'complete' && !document.body.dataset.left"
                )
            )

    def press(self, place: str) -> None:
        """Scroll to what a CSS selector finds, and click on it with the mouse or a finger."""
        found = self.browser.find_element("css selector", place)
        self.browser.execute_script("arguments[0].scrollIntoView({block: 'center'})", found)
        found.click()

    def join(self, link: str, name: str) -> str:
        """Follow an invitation; returns the session of who has joined."""
        self.browser.delete_all_cookies()
        self.browser.get(link)
        self.write("name", name)
        self.write("password", "long enough for a test")
        self.look("join")
        self.click("Start")
        wait(lambda: self.browser.get_cookie(SESSION_COOKIE))
        return str(self.browser.get_cookie(SESSION_COOKIE)["value"])

    def come_back(self, session: str, path: str) -> None:
        """Open a page as somebody who has joined before."""
        self.browser.delete_all_cookies()
        self.browser.add_cookie({"name": SESSION_COOKIE, "value": session})
        self.browser.get(self.app.address + path)

    def look(self, name: str) -> None:
        """Look for faults. With `SCREENSHOTS` there is a picture of the whole page."""
        wait(lambda: self.browser.execute_script("return document.readyState") == "complete")
        width, window = self.browser.execute_script("return [document.documentElement.scrollWidth, innerWidth]")
        if SCREENSHOTS:
            picture = self.browser.execute_cdp_cmd("Page.captureScreenshot", {"captureBeyondViewport": True})
            folder = Path(SCREENSHOTS, f"{current_language()}-{window}")
            folder.mkdir(parents=True, exist_ok=True)
            (folder / f"{next(self._pictures):02}-{name}.png").write_bytes(base64.b64decode(picture["data"]))
        self.faults += [f"{name} is {width} pixels wide"] if width > window else []
        english = re.findall(r"(?:[A-Za-z']+ ){2,}[A-Za-z']+", self.browser.execute_script(OUR_WORDS))
        english = [words for words in english if words not in NAMES]
        self.faults += [f"{name} says {english}"] if english and current_language() != "en" else []
