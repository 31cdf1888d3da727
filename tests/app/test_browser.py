"""The app in a real browser: by keyboard alone, and with a connection that breaks."""

from __future__ import annotations

import io
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, delete, func, select, update

from preftune.app.accounts import SESSION_COOKIE
from preftune.data.records import Example, Response
from preftune.feedback import people, uploads
from preftune.feedback.demo import fill_demo_project
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.schema import assignments, items, judgements, persons, sessions, tasks
from preftune.feedback.work import assign_next_item, skip_item, submit_annotation
from tests.app.test_app import XSS
from tests.app.test_runs import HOLDS, make_run
from tests.browser import Keys, WebDriverException, as_on_a_phone, barriers, needs_axe, press, wait


def count(engine: Engine, state: str = "done") -> int:
    with engine.connect() as connection:
        return connection.scalar(select(func.count()).where(assignments.c.state == state)) or 0


TASKS = {
    "pair": (["one", "two"], ["1"], lambda value, shown: value["winner"] == shown[0]),
    "rank": (
        ["one", "two", "three"],
        ["2", "1", "3", Keys.ENTER],
        lambda value, shown: [value["ranks"][n] for n in shown] == [2, 1, 3],
    ),
    "rate": (
        ["one"],
        ["4", "5", "5", Keys.ENTER],
        lambda value, _: value == {"scores": [{"helpful": 4, "honest": 5, "harmless": 5}]},
    ),
    "steps": (["1 + 1 = 2\nso 2 + 2 = 5"], ["1", "3", Keys.ENTER], lambda value, _: value == {"labels": [1, -1]}),
    "spans": (
        ["It lies on the coast."],
        [Keys.ARROW_RIGHT, Keys.ARROW_RIGHT, Keys.SHIFT + Keys.ARROW_RIGHT, "2", Keys.ENTER],
        lambda value, _: value == {"spans": [{"start": 3, "end": 10, "category": "wrong"}]},
    ),
    "write": ([], ["A good answer.", Keys.CONTROL + Keys.ENTER], lambda value, _: value == {"text": "A good answer."}),
    "edit": (
        ["An anser."],
        [Keys.CONTROL + "a", "An answer.", Keys.CONTROL + Keys.ENTER],
        lambda value, _: value == {"text": "An answer."},
    ),
}
"""Responses of an item, the keys that judge it, and whether a judgement is what they say."""
LEADS = (
    "/project", "/begin", "/upload", "/generate", "/items", "/items/1", "/tasks/1", "/judge", "/disputes",
    "/runs", "/runs/view?run=one", "/runs/report?run=one", "/train", "/compare", "/try",
)  # fmt: skip
PEOPLE = ("/admin/people", "/admin/people/1", "/links", "/api", "/admin/log", "/account")


def page_key(browser: Any) -> str:
    """What tells a page from the one before; empty while it loads."""
    script = (
        "return document.readyState === 'complete' ? document.querySelector('[name=key]')?.value ?? document.title : ''"
    )
    try:
        return str(browser.execute_script(script))
    except WebDriverException:  # the page is being left
        return ""


def press_and_wait(browser: Any, *keys: str) -> None:
    """Press keys that lead to another page."""
    time.sleep(0.35)  # somebody reads: a key that comes sooner was meant for the item before
    wait(lambda: page_key(browser))
    before = page_key(browser)
    press(browser, *keys)
    wait(lambda: page_key(browser) not in ("", before))


def add_task_of(engine: Engine, kind: str, count: int, overlap: int = 1) -> None:
    texts = [(text, None) for text in TASKS[kind][0]]
    add_items(
        engine, add_task(engine, kind, kind, overlap=overlap), [Item(f"question {n}", texts) for n in range(count)]
    )


def judged(engine: Engine) -> list[Any]:
    """The newest judgement of each finished item, in their order: kind, value and what was shown."""
    newest = select(func.max(judgements.c.id)).group_by(judgements.c.assignment)
    query = (
        select(tasks.c.kind, judgements.c.value, assignments.c.shown, assignments.c.person)
        .join(assignments, assignments.c.id == judgements.c.assignment)
        .join(items, items.c.id == assignments.c.item)
        .join(tasks, tasks.c.id == items.c.task)
    )
    with engine.connect() as connection:
        wanted = query.where(judgements.c.id.in_(newest), assignments.c.state == "done")
        return list(connection.execute(wanted.order_by(judgements.c.id)))


@pytest.mark.long
@pytest.mark.parametrize("kind", TASKS)
def test_judging_by_keyboard_alone(site: tuple[str, Engine], browser: Any, kind: str) -> None:
    """Three judgements, one of them taken back in between, and a skip."""
    address, engine = site
    _, keys, right = TASKS[kind]
    add_task_of(engine, kind, 4)
    browser.get(address)
    press_and_wait(browser, *keys)
    press_and_wait(browser, Keys.ESCAPE, "u")
    assert count(engine) == 0
    press_and_wait(browser, keys[-1])  # the answer is still there
    press(browser, Keys.ESCAPE, "s")
    wait(lambda: browser.switch_to.active_element.get_attribute("name") == "reason")
    press_and_wait(browser, "Not my field." + Keys.ENTER)
    for _ in range(2):
        press_and_wait(browser, *keys)
    assert "All done" in browser.page_source
    found = judged(engine)
    assert len(found) == 3 and count(engine, "skipped") == 1 and all(right(row.value, row.shown) for row in found)


def test_what_is_missing_is_said_beside_the_form(site: tuple[str, Engine], browser: Any) -> None:
    address, engine = site
    add_task_of(engine, "steps", 1)
    browser.get(address)
    press(browser, "1", Keys.ENTER)
    wait(lambda: browser.find_element("css selector", ".actions .error").text == "a step has no label yet.")
    assert browser.execute_script("return document.querySelector('[name=step_0]:checked').value") == "1"
    browser.find_element("css selector", "[name=step_1]").send_keys("1")
    press_and_wait(browser, Keys.ENTER)
    assert count(engine) == 1


MARKED = "**Café** 👩‍🚀 𝒳 costs \\(x_1\\)\r\nthe the\tend 🥚 of the"
"""Characters of one and two units, of several characters, Markdown, a formula, and line ends of Windows."""


def select_text(browser: Any, start: int, end: int) -> None:
    """Select these characters of the response, counted as Python counts them."""
    browser.execute_script(
        """const text = document.getElementById("marked").firstChild, range = document.createRange();
        const units = (end) => [...text.data].slice(0, end).join("").length;
        range.setStart(text, units(arguments[0]));
        range.setEnd(text, units(arguments[1]));
        getSelection().removeAllRanges();
        getSelection().addRange(range);""",
        start,
        end,
    )


def test_the_marked_place_is_stored_and_not_the_first_with_the_same_text(
    site: tuple[str, Engine], browser: Any
) -> None:
    address, engine = site
    add_items(engine, add_task(engine, "spans", "spans"), [Item("question", [(MARKED, None)])])
    browser.get(address)
    assert browser.execute_script("return document.getElementById('marked').textContent") == MARKED
    second, last = MARKED.index("the\t"), MARKED.rindex("the")
    places = [
        (last, last + 3, "1"),
        (second - 1, second + 4, "2"),
        (MARKED.index("𝒳"), MARKED.index("𝒳") + 1, "3"),
        (second, second + 3, "2"),
    ]
    for start, end, key in places:
        select_text(browser, start, end)
        press(browser, key)
    assert [one.text for one in browser.find_elements("css selector", ".mark li")] == ["×the", "×the", "×𝒳"]
    browser.find_elements("css selector", ".mark li button")[2].click()
    browser.refresh()
    wait(lambda: len(browser.find_elements("css selector", ".mark li")) == 2)
    press_and_wait(browser, Keys.ENTER)
    want = [
        {"start": second, "end": second + 3, "category": "wrong"},
        {"start": last, "end": last + 3, "category": "irrelevant"},
    ]
    assert [row.value["spans"] for row in judged(engine)] == [want]
    browser.get(f"{address}/mine/1")
    press_and_wait(browser, Keys.ENTER)
    assert [row.value["spans"] for row in judged(engine)] == [want], "opened and saved as it was"


def test_a_double_click_or_a_held_key_judges_one_item(site: tuple[str, Engine], browser: Any) -> None:
    """The page after it shows another item, with the same button in the same place."""
    address, engine = site
    add_task_of(engine, "pair", 4)
    browser.get(address)
    button = browser.find_element("css selector", "[value=a]").rect
    place = {"x": button["x"] + 20, "y": button["y"] + 10, "button": "left"}
    for clicks in (1, 2):
        before = page_key(browser)
        for kind in ("mousePressed", "mouseReleased"):
            browser.execute_cdp_cmd("Input.dispatchMouseEvent", {"type": kind, "clickCount": clicks, **place})
        wait(lambda before=before, clicks=clicks: clicks == 2 or page_key(browser) not in ("", before))
    time.sleep(0.35)  # somebody reads
    key = {"type": "rawKeyDown", "key": "1", "code": "Digit1", "windowsVirtualKeyCode": 49}
    for repeated in (False, True, True):
        before = page_key(browser)
        browser.execute_cdp_cmd("Input.dispatchKeyEvent", {**key, "autoRepeat": repeated})
        wait(lambda before=before, repeated=repeated: repeated or page_key(browser) not in ("", before))
    wait(lambda: count(engine) == 2)
    browser.get(address)
    assert count(engine) == 2


@pytest.mark.long
def test_an_answer_that_need_not_be_given_can_be_taken_back(site: tuple[str, Engine], browser: Any) -> None:
    address, engine = site
    add_task_of(engine, "pair", 1)
    browser.get(address)
    for far, clearly in ((True, False), (False, False), (True, False), (False, True)):
        browser.find_element(
            "css selector", "[name=strength][value='2']" if clearly else "[name=strength][value='3']"
        ).click()
        assert [
            browser.find_element("css selector", f"[value='{n}'][name=strength]").is_selected() for n in (3, 2)
        ] == [far, clearly]
    browser.find_element("css selector", "[name=strength][value='2']").click()
    press_and_wait(browser, "1")
    assert [row.value["strength"] for row in judged(engine)] == [None]


@pytest.mark.long
def test_a_draft_is_for_its_own_item(site: tuple[str, Engine], browser: Any) -> None:
    """Another project on the same port has an item of the same number."""
    address, engine = site
    add_items(engine, add_task(engine, "edit", "edit"), [Item("question", [("\n  An anser.", None)])])
    browser.get(address)
    text = lambda: browser.find_element("css selector", "textarea").get_property("value")
    assert text() == "\n  An anser."
    press(browser, Keys.CONTROL + Keys.END)
    press(browser, "!")
    browser.refresh()
    assert text() == "\n  An anser.!"
    with engine.begin() as connection:
        connection.execute(update(items).values(prompt="another question"))
    browser.refresh()
    assert text() == "\n  An anser."


@pytest.mark.long
def test_people_sign_in_over_http_in_a_local_network(site: tuple[str, Engine], browser: Any) -> None:
    """Browsers send Sec-Fetch-Site only to sites that they trust; then the app needs the Origin."""
    address, engine = site
    lan = address.replace("127.0.0.1", "lan.test")
    browser.get(f"{lan}/join/{people.invite_person(engine, 'Lee', 'annotator')}")
    browser.find_element("name", "password").send_keys("long enough for a test" + Keys.ENTER)
    wait(lambda: "Nothing to judge yet" in browser.page_source)
    browser.find_element("css selector", "[action='/sign-out'] button").click()
    wait(lambda: "/sign-in" in browser.current_url)
    browser.find_element("name", "name").send_keys("Lee")
    browser.find_element("name", "password").send_keys("long enough for a test" + Keys.ENTER)
    wait(lambda: "Nothing to judge yet" in browser.page_source)


def test_a_draft_outlives_the_session(site: tuple[str, Engine], browser: Any) -> None:
    address, engine = site
    add_task_of(engine, "write", 1)
    browser.get(address)
    press(browser, "An hour of work.")
    with engine.begin() as connection:
        connection.execute(delete(sessions))
    press(browser, Keys.CONTROL + Keys.ENTER)
    wait(lambda: "/sign-in" in browser.current_url)
    browser.find_element("name", "name").send_keys("Kim")
    browser.find_element("name", "password").send_keys("long enough for a test" + Keys.ENTER)
    wait(lambda: browser.find_element("name", "text").get_attribute("value") == "An hour of work.")


def test_a_broken_connection_loses_and_doubles_nothing(site: tuple[str, Engine], browser: Any) -> None:
    address, engine = site
    add_items(engine, add_task(engine, "pairs", "pair"), [Item("question", [("one", None), ("two", None)])])
    browser.get(address)
    network = {"latency": 0, "downloadThroughput": -1, "uploadThroughput": -1}
    browser.execute_cdp_cmd("Network.enable", {})
    browser.execute_cdp_cmd("Network.emulateNetworkConditions", {"offline": True, **network})
    press(browser, "1")
    wait(lambda: "Trying again" in browser.find_element("css selector", ".actions .error").text)
    assert count(engine) == 0
    browser.execute_cdp_cmd("Network.emulateNetworkConditions", {"offline": False, **network})
    wait(lambda: "All done" in browser.page_source)
    with engine.connect() as connection:
        assert connection.scalar(select(func.count()).select_from(judgements)) == 1


@pytest.mark.long
def test_every_kind_is_judged_without_javascript(site: tuple[str, Engine], browser: Any) -> None:
    address, engine = site
    for kind in TASKS:
        add_task_of(engine, kind, 1)
    clicks = {
        "pair": ["[value=a]"],
        "rank": ["[name=rank_0]", "[name=rank_1]", "[name=rank_2]"],
        "steps": ["[name=step_0]", "[name=step_1]"],
    }
    clicks["rate"] = [f"[name={name}_0]" for name in ("helpful", "honest", "harmless")]
    browser.execute_cdp_cmd("Emulation.setScriptExecutionDisabled", {"value": True})
    try:
        for done in range(len(TASKS)):
            browser.get(address)
            kind = browser.find_element("id", "judgement").get_attribute("data-kind")
            for place in clicks.get(kind, []):
                browser.find_element("css selector", place).click()
            if kind in ("spans", "write"):
                browser.find_element("css selector", "textarea").send_keys(
                    "coast" if kind == "spans" else "A good answer."
                )
            if kind != "pair":
                browser.find_element("css selector", "#judgement button.main").click()
            wait(lambda done=done: count(engine) == done + 1)
    finally:
        browser.execute_cdp_cmd("Emulation.setScriptExecutionDisabled", {"value": False})
    assert {row.kind for row in judged(engine)} == set(TASKS)


@pytest.mark.long
def test_no_page_is_wider_than_a_phone(site: tuple[str, Engine], browser: Any) -> None:
    """Long lines of code, addresses and tables scroll within themselves."""
    address, engine = site
    make_admin(engine)
    text = f"```\n{'x = 1; ' * 40}\n```\n\n`{'y' * 200}` https://example.com/{'z' * 200}\n\n|{'a |' * 30}\n|{'- |' * 30}\n|{'word |' * 30}"
    pages = ["/admin", *PEOPLE, "/runs", "/mine"]
    for kind in TASKS:
        texts = [(f"{text}{n}", f"{kind} {n}") for n in range(len(TASKS[kind][0]))]
        task = add_task(engine, kind, kind)
        add_items(engine, task, [Item([{"role": "user", "content": text}], texts)])
        item = assign_next_item(engine, 1, b"any", task)
        assert item is not None
        pages.append(f"/mine/{item.assignment}")
    wide = {}
    with as_on_a_phone(browser):
        for path in pages:
            browser.get(address + path)
            wide[path] = browser.execute_script("return document.documentElement.scrollWidth")
    assert {path: width for path, width in wide.items() if width > 360} == {}


def test_a_run_is_stopped_with_the_button_on_its_page(site: tuple[str, Engine], browser: Any, tmp_path: Path) -> None:
    """Also without HTTPS in a local network."""
    address, engine = site
    make_admin(engine)
    session = browser.get_cookie(SESSION_COOKIE)["value"]
    address = address.replace("127.0.0.1", "lan.test")
    browser.get(f"{address}/sign-in")
    browser.add_cookie({"name": SESSION_COOKIE, "value": session})
    with subprocess.Popen(
        [sys.executable, "-c", HOLDS, str(tmp_path / "runs/now")], stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None and process.stdout.readline() == "held\n"
        make_run(tmp_path / "runs/now", steps=2, status="running", pid=process.pid)
        browser.get(f"{address}/runs")
        browser.find_element("link text", "now").click()
        browser.find_element("css selector", "#live form button").click()
        assert process.wait() == 7


WATCH = """
window.hits = [];
for (const name of ["alert", "confirm", "prompt", "open"]) window[name] = () => hits.push(name);
addEventListener("securitypolicyviolation", (event) => hits.push(`${event.violatedDirective} ${event.blockedURI}`));
"""
"""Run before a page's own scripts: notes what it tries to do."""


def test_forty_attacks_are_inert_wherever_text_is_shown(site: tuple[str, Engine], browser: Any) -> None:
    """In turns of a conversation and their roles, responses, guidelines, comments, and names of people, models and tasks."""
    address, engine = site
    everything = "\n\n".join(XSS)
    add_items(
        engine,
        add_task(engine, everything, "pair", guideline=everything),
        [
            Item([{"role": text, "content": f"{n} {text}"} for text in XSS], [(everything, XSS[n]), (f"{n}", XSS[-n])])
            for n in range(1, 9)
        ],
    )
    make_admin(engine)
    for text in XSS:
        people.invite_person(engine, text[:80], "annotator")
    for n in range(6):
        item = assign_next_item(engine, 1, b"any")
        assert item is not None
        skip_item(engine, 1, item.assignment, everything) if n == 0 else submit_annotation(
            engine, 1, item.assignment, {"choice": "a"}, f"{n}"
        )
    script = browser.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": WATCH})
    for path in ("/", "/mine", "/admin", "/admin/people"):
        browser.get(address + path)
        assert browser.execute_script("return hits") == [], path
        loaded = browser.execute_script("return performance.getEntriesByType('resource').map((one) => one.name)")
        assert loaded and all(one.startswith(address) for one in loaded), path
        assert browser.title.endswith("Preftune") and "alert(1)" in browser.page_source, path
    browser.execute_cdp_cmd("Page.removeScriptToEvaluateOnNewDocument", script)


@needs_axe
def test_axe_finds_no_barrier_on_any_page(site: tuple[str, Engine], browser: Any, tmp_path: Path) -> None:
    address, engine = site
    examples = [Example(f"question {n}", (Response(f"first {n}"), Response(f"second {n}"))) for n in range(12)]
    fill_demo_project(engine, examples)
    make_admin(engine)
    make_run(tmp_path / "runs/one", steps=3)
    upload = uploads.save_upload(
        engine, [("q.csv", io.BytesIO(b"question,one,two,note\nHow?,So.,Or so.,-\nWhy?,Hm.,Ah.,-\n"))], {}
    )
    pages = [
        *LEADS,
        f"/upload/{upload.token}",
        "/mine",
        "/admin",
        *PEOPLE,
        "/nowhere",
        f"/join/{people.invite_person(engine, 'Lee', 'annotator')}",
    ]
    with engine.connect() as connection:
        kinds = dict(connection.execute(select(tasks.c.id, tasks.c.kind)).all())
    for task in kinds:
        item = assign_next_item(engine, 1, b"any", task)
        assert item is not None
        pages.append(f"/mine/{item.assignment}")
    found = {}
    for path in (*pages, "/sign-in"):
        browser.get(address + path)
        found[path] = barriers(browser)
    assert {page: problems for page, problems in found.items() if problems} == {}


def make_admin(engine: Engine) -> None:
    """Kim may see every page."""
    with engine.begin() as connection:
        connection.execute(update(persons).where(persons.c.id == 1).values(role="admin"))
