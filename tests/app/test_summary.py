"""The page for who decides: one sentence, questions of both kinds, a chart to download; and a link that needs no account, and ends."""

from __future__ import annotations

import re
import time
from pathlib import Path

import pytest
from sqlalchemy import Engine

from preftune.errors import UserError
from preftune.feedback import links
from preftune.feedback.new_items import Item, add_items, add_task
from tests.app.test_app import client, engine, runs  # noqa: F401 - fixtures
from tests.app.test_compare import Client, made, vote


def test_a_comparison_on_one_page_for_who_has_no_account(client: Client, engine: Engine, runs: Path) -> None:
    made(runs, lambda n: f"new answer {n}", 20)
    admin = client("admin")
    admin.post("/compare/people", data={"run": "mine"})
    vote(engine, 1, lambda text: text.startswith("new") == (int(text.rpartition(" ")[2]) < 15))
    page = admin.get("/summary?run=mine").text
    assert "It is too early to tell." in page and page.count('<section class="asked">') == 5
    assert ">75%</tspan>" in page and ">25%</tspan>" in page
    chosen = re.findall(r"<h3>question (\d+)\?</h3>", page)
    assert sorted(int(n) < 15 for n in chosen) == [False, True, True, True, True], (
        "as many of both kinds as people found"
    )
    table = admin.get("/summary/chart.csv?run=mine").content.decode("utf-8-sig").splitlines()
    assert table == [
        "said,count,share",
        "new answer better,15,0.75",
        "equally good,0,0.0",
        "both bad,0,0.0",
        "old answer better,5,0.25",
    ]
    page = admin.post("/summary/share", data={"run": "mine", "days": 7}).text
    (link,) = re.findall(r'value="http://testserver(/shared/[^"]+)"', page)
    boss = client()
    page = boss.get(link).text
    assert "It is too early to tell." in page and "/summary/share" not in page and "/compare" not in page
    assert boss.get(f"{link}/chart.csv").status_code == 200 and boss.get("/summary?run=mine").url.path == "/sign-in"
    assert boss.get(f"{link[:-1]}{'0' if link[-1] != '0' else '1'}").status_code == 400
    assert client("viewer").post("/summary/share", data={"run": "mine"}).status_code == 403
    admin.post("/summary/unshare", data={"back": "run=mine"})
    assert boss.get(link).status_code == 400


def test_where_nobody_prefers_any_answer_it_says_so_and_shows_some(client: Client, engine: Engine, runs: Path) -> None:
    made(runs, lambda n: f"new answer {n}", 8)
    admin = client("admin")
    admin.post("/compare/people", data={"run": "mine"})
    vote(engine, 1, lambda text: "tie")
    page = admin.get("/summary?run=mine").text
    assert "People find neither answer better." in page and page.count('<section class="asked">') == 5
    assert "more question" not in page and "liked less" not in admin.get("/project").text


def test_what_never_met_is_ranked_apart_and_bad_answers_are_shown(client: Client, engine: Engine, runs: Path) -> None:
    """A column of a table, called after a colleague, and two models."""
    texts = [(f"good {n}", "Reply from Jonas") for n in range(30)]
    add_items(
        engine,
        add_task(engine, "table", "pair"),
        [Item(f"ask {n}", [one, (f"late {n}", "Template")]) for n, one in enumerate(texts)],
    )
    made(runs, lambda n: f"new answer {n}", 20)
    admin = client("admin")
    admin.post("/compare/people", data={"run": "mine"})
    vote(engine, 1, lambda text: "both_bad" if text.endswith("answer 7") else text.startswith(("good", "new")))
    for page in (admin.get("/admin").text, admin.get("/summary").text):
        assert "They prefer Reply from Jonas." in page and "They prefer mine." in page and "best model" not in page
    assert admin.get("/summary?run=mine").text.count("People called both answers bad.") == 1


def test_a_link_ends(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    token = links.create_page_token(engine, {"run": "模型"}, days=2)
    assert links.verify_page_token(engine, token)[0] == {"run": "模型"}
    later = time.time() + 2.1 * 86400
    monkeypatch.setattr(time, "time", lambda: later)
    with pytest.raises(UserError, match="expired"):
        links.verify_page_token(engine, token)


def test_one_click_leads_from_a_share_to_its_questions(client: Client, engine: Engine, runs: Path) -> None:
    made(runs, lambda n: f"new answer {n}", 8)
    admin = client("admin")
    admin.post("/compare/people", data={"run": "mine"})
    vote(engine, 1, lambda text: text.startswith("new") == (int(text.rpartition(" ")[2]) < 6))
    page = admin.get("/compare?run=mine").text
    for kind, expected in (("better", "012345"), ("worse", "67")):
        (link,) = re.findall(rf'href="(/compare\?run=mine&amp;only={kind}#questions)"', page)
        assert re.findall(r"<h3>question (\d)\?</h3>", admin.get(link.replace("&amp;", "&")).text) == list(expected)
    page = admin.get("/admin").text
    found = {}
    for better, worse in re.findall(r'href="/items\?better=(\w+)&amp;worse=(\w+)"', page):
        found[better] = sorted(
            re.findall(r"<span>question (\d)\?</span>", admin.get(f"/items?better={better}&worse={worse}").text)
        )
    assert found == {"mine": list("012345"), "smollm2": list("67")}


def test_the_ranking_is_downloaded_and_no_name_is_a_formula(client: Client, engine: Engine) -> None:
    task = add_task(engine, "pairs", "pair")
    add_items(engine, task, [Item(f"question {n}", [(f"good {n}", "=1+1"), (f"bad {n}", "plain")]) for n in range(12)])
    vote(engine, 1, lambda text: text.startswith("good"))
    admin = client("admin")
    assert 'href="/summary"' in admin.get("/admin").text
    assert "They prefer =1+1" in admin.get("/summary").text
    rows = admin.get("/summary/chart.csv").content.decode("utf-8-sig").splitlines()
    assert rows[0].startswith("model,rating") and rows[1].startswith("'=1+1,") and rows[2].startswith("plain,")
