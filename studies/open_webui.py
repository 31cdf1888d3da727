"""A real Open WebUI chats through `preftune serve`, and its exported feedback is imported.

`python -m studies.open_webui start PROGRAM FOLDER` runs Open WebUI (PROGRAM is `open-webui` in its own environment)
offline and on loopback, against a `preftune serve MODEL --record PROJECT` at port 8001.
`python -m studies.open_webui chat FOLDER` then asks, rates and regenerates in Chromium, and imports the exports.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import httpx

SERVE = "http://127.0.0.1:8001"
PORT = 8090
WEBUI = f"http://127.0.0.1:{PORT}"
ACCOUNT = {"name": "Test account", "email": "test@example.org", "password": "made-up password 1A!"}
SETTINGS = {
    "OFFLINE_MODE": "true",
    "WEBUI_SECRET_KEY": "made-up secret for a throwaway instance",
    "CORS_ALLOW_ORIGIN": WEBUI,
    "OPENAI_API_BASE_URL": f"{SERVE}/v1",
    "OPENAI_API_KEY": "any",
    "ENABLE_FORWARD_USER_INFO_HEADERS": "true",
    "DEFAULT_MODELS": "live",
    # Its built-in tools need a chat template with tool calls.
    "DEFAULT_MODEL_METADATA": json.dumps({"capabilities": {"builtin_tools": False}}),
    "DEFAULT_MODEL_PARAMS": json.dumps({"max_tokens": 24}),
    "DEFAULT_INTERFACE_SETTINGS": json.dumps({"showChangelog": False}),
    # Without an address, it probes Ollama's ports even if Ollama is off.
    "OLLAMA_BASE_URLS": SERVE,
    # It would otherwise load an embedding model.
    "RAG_EMBEDDING_ENGINE": "openai",
    "RAG_OPENAI_API_BASE_URL": f"{SERVE}/v1",
} | dict.fromkeys(
    [
        "ENABLE_OLLAMA_API",
        "ENABLE_COMMUNITY_SHARING",
        "ENABLE_MEMORIES",
        "ENABLE_TITLE_GENERATION",
        "ENABLE_TAGS_GENERATION",
        "ENABLE_FOLLOW_UP_GENERATION",
    ],
    "false",
)


def start(program: Path, folder: Path) -> None:
    (folder / "data").mkdir(parents=True, exist_ok=True)
    environment = {"HOME": str(folder), "PATH": os.defpath, "DATA_DIR": str(folder / "data"), **SETTINGS}
    os.chdir(folder)
    os.execve(program, [str(program), "serve", "--host", "127.0.0.1", "--port", str(PORT)], environment)


def sign_in(client: httpx.Client) -> str:
    response = client.post("/api/v1/auths/signin", json=ACCOUNT)
    if response.is_error:
        response = client.post("/api/v1/auths/signup", json=ACCOUNT)
    token: str = response.raise_for_status().json()["token"]
    client.headers["authorization"] = f"Bearer {token}"
    return token


def chat_in_browser(browser: Any, client: httpx.Client, token: str) -> None:
    """Rate an answer down, regenerate it, rate the new one up, and rate the answer to a second question up."""
    from selenium.webdriver.support.wait import WebDriverWait

    wait = WebDriverWait(browser, 600, poll_frequency=2).until

    def click_last(selector: str) -> None:
        browser.execute_script(
            "arguments[0].click()", wait(lambda _: browser.find_elements("css selector", selector))[-1]
        )

    def count_answers() -> int:
        return int(httpx.get(f"{SERVE}/health", timeout=60).json()["recording"]["recorded"])

    def rate_next_answer(label: str, answers: int, visible: int) -> None:
        buttons = f"button[aria-label='{label}']"
        wait(lambda _: count_answers() > answers and len(browser.find_elements("css selector", buttons)) == visible)
        before = len(client.get("/api/v1/evaluations/feedbacks/all/ids").json())
        click_last(buttons)
        wait(lambda _: len(client.get("/api/v1/evaluations/feedbacks/all/ids").json()) > before)
        wait(lambda _: browser.find_elements("css selector", "[id^=message-feedback]"))

    def ask(question: str) -> None:
        wait(lambda _: browser.find_elements("id", "chat-input"))[0].send_keys(question)
        click_last("#send-message-button")

    browser.get(f"{WEBUI}/health")
    browser.execute_script("localStorage.token = arguments[0]", token)
    browser.get(WEBUI)
    answers = count_answers()
    ask("How do I fix a flat tyre?")
    rate_next_answer("Bad Response", answers, 1)
    click_last(".regenerate-response-button")
    rate_next_answer("Good Response", answers + 1, 1)
    ask("Which tools do I need?")
    rate_next_answer("Good Response", answers + 2, 2)


def chat(folder: Path) -> None:
    from tests.browser import open_browser

    with httpx.Client(base_url=WEBUI, timeout=300) as client:
        token = sign_in(client)
        with open_browser() as browser:
            browser.implicitly_wait(0)
            try:
                chat_in_browser(browser, client, token)
            finally:
                browser.save_screenshot(str(folder / "chat.png"))
        exports = {"feedback": "/api/v1/evaluations/feedbacks/all/export", "chats": "/api/v1/chats/all/db"}
        for name, path in exports.items():
            (folder / f"{name}.json").write_bytes(client.get(path).raise_for_status().content)
    print(httpx.get(f"{SERVE}/health").json(), flush=True)
    for name in ("feedback", "feedback", "chats"):
        command = ["feedback", "import", str(folder / f"{name}.json"), "--project", str(folder / "imported")]
        subprocess.run([sys.executable, "-m", "preftune", *command], check=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    steps = parser.add_subparsers(dest="step", required=True)
    starting = steps.add_parser("start")
    starting.add_argument("program", type=Path)
    for step in (starting, steps.add_parser("chat")):
        step.add_argument("folder", type=Path)
    options = parser.parse_args()
    if options.step == "start":
        start(options.program.absolute(), options.folder.absolute())
    else:
        chat(options.folder)


if __name__ == "__main__":
    main()
