"""The app over HTTP: judging without JavaScript, blindness, roles, forms from elsewhere, and text that tries to run."""

from __future__ import annotations

import re
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from sqlalchemy import Engine, func, select, update
from starlette.testclient import TestClient

from preftune.app.accounts import SESSION_COOKIE
from preftune.app.app import create_app
from preftune.cli.main import run
from preftune.errors import UserError
from preftune.feedback import people
from preftune.feedback.database import get_project_id, open_database
from preftune.feedback.export import build_training_records
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.schema import assignments, events, items, judgements, persons, sessions, tasks
from preftune.judges.completion import CUT, Reply
from preftune.runs.manifest import RunManifest, RunSession
from preftune.serving.backends import Turns, get_backend
from tests.judges.test_endpoint import Server
from tests.servers import free_port

PASSWORD = "long enough for a test"
SECRET_MODELS = ("secret-model-one", "secret-model-two")
XSS = [
    "<script>document.title='hacked'</script>",
    "<img src=x onerror=\"document.title='hacked'\">",
    "<svg onload=alert(1)>",
    "<svg><script>alert(1)</script></svg>",
    "[a](javascript:alert(1))",
    "[a](JaVaScRiPt:alert(1))",
    "[a](data:text/html,<script>alert(1)</script>)",
    "![a](http://example.com/x.png)",
    '<a href="javascript:alert(1)">x</a>',
    "<iframe src=javascript:alert(1)>",
    "<body onload=alert(1)>",
    "<input autofocus onfocus=alert(1)>",
    "<details open ontoggle=alert(1)>",
    "<math><mi xlink:href='javascript:alert(1)'>x</mi></math>",
    "<style>*{background:url(http://example.com)}</style>",
    "<link rel=stylesheet href=http://example.com/x.css>",
    "<meta http-equiv=refresh content='0;url=http://example.com'>",
    "<base href=http://example.com>",
    "<form action=http://example.com><button>go</button></form>",
    "<object data=javascript:alert(1)>",
    "<embed src=javascript:alert(1)>",
    "<video><source onerror=alert(1)></video>",
    "<audio src=x onerror=alert(1)>",
    '"><script>alert(1)</script>',
    "'><img src=x onerror=alert(1)>",
    "</textarea><script>alert(1)</script>",
    "</title><script>alert(1)</script>",
    "{{ 7 * 7 }}<script>",
    "<scr<script>ipt>alert(1)</scr</script>ipt>",
    "&lt;script&gt;alert(1)&lt;/script&gt;",
    '<a href="java\nscript:alert(1)">x</a>',
    "`<script>alert(1)</script>`",
    "```html\n<script>alert(1)</script>\n```",
    "<template><script>alert(1)</script></template>",
    '<noscript><p title="</noscript><img src=x onerror=alert(1)>">',
    "[x]: javascript:alert(1)\n\n[x]",
    "<javascript:alert(1)>",
    '<http://example.com/"onmouseover=alert(1)>',
    "<marquee onstart=alert(1)>",
    "<x onclick=alert(1)>click",
]


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    found = open_database(str(tmp_path / "project"))
    yield found
    found.dispose()


@pytest.fixture
def runs(tmp_path: Path) -> Path:
    return tmp_path / "runs"


class Echo:
    """A model that says how long the conversation is; its first answer is cut."""

    def __init__(self, name: str) -> None:
        self.name = name

    def replies(self, turns: Turns, temperature: float = 0.7) -> Iterator[Reply]:
        yield Reply("answer")
        yield Reply(f"answer {len(turns)} of {self.name[-3:]}", CUT if len(turns) == 1 else "")


@pytest.fixture
def client(engine: Engine, runs: Path) -> Callable[..., TestClient]:
    """A browser without JavaScript, signed in with a role."""
    app = create_app(engine, speakers={name: Echo(name) for name in SECRET_MODELS}, runs=runs)

    def open_as(role: people.Role | None = None, name: str = "") -> TestClient:
        browser = TestClient(app, headers={"Origin": "http://testserver"})
        if role is not None:
            token = people.invite_person(engine, name or role, role)
            assert browser.post(f"/join/{token}", data={"name": name or role, "password": PASSWORD}).status_code == 200
        return browser

    return open_as


def add_pairs(
    engine: Engine, count: int = 1, texts: tuple[str, str] = ("first answer", "second answer"), prompt: str = "question"
) -> None:
    rows = [Item(f"{prompt} {n}", list(zip(texts, SECRET_MODELS, strict=True))) for n in range(count)]
    add_items(engine, add_task(engine, "pairs", "pair", overlap=2, guideline="Be *fair*."), rows)


def fields(page: str) -> tuple[str, dict[str, str]]:
    """Address and hidden fields of the form, as a browser would send them."""
    action = re.search(r'action="(/judge/\d+)"', page)
    assert action is not None
    return action[1], dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', page))


def test_a_judgement_is_recorded_without_javascript(engine: Engine, client: Callable[..., TestClient]) -> None:
    add_pairs(engine, 2)
    browser = client("annotator")
    for _ in range(2):
        address, hidden = fields(browser.get("/").text)
        for _ in range(2):  # a double click sends the same form twice
            assert browser.post(address, data={**hidden, "choice": "a", "strength": "2"}).status_code == 200
    assert "All done" in browser.get("/").text
    with engine.connect() as connection:
        assert connection.scalar(select(func.count()).select_from(judgements)) == 2
        assert list(connection.scalars(select(items.c.done))) == [1, 1]


def test_nothing_sent_before_the_vote_names_a_model(engine: Engine, client: Callable[..., TestClient]) -> None:
    add_pairs(engine)
    browser = client("annotator")
    for address in ("/", "/mine", "/static/judge.js"):
        answer = browser.get(address)
        assert not any(name in answer.text + str(answer.headers) for name in SECRET_MODELS), address


@pytest.mark.parametrize("texts", [XSS[at : at + 3] for at in range(0, len(XSS), 3)])
def test_text_of_models_and_people_cannot_run(
    engine: Engine, client: Callable[..., TestClient], texts: list[str]
) -> None:
    together = "\n\n".join(texts)
    add_pairs(engine, texts=(together, "fine"), prompt=together)
    name = "Eve " + texts[0][:40]
    page = client("annotator", name).get("/").text
    assert not [one for one in (name, *texts) if "<" in one and one in page]
    body = page.partition("<main")[2]
    tags = set(re.findall(r"<\s*/?\s*([a-zA-Z]+)", body))
    assert not tags & {
        "script",
        "img",
        "svg",
        "iframe",
        "object",
        "embed",
        "style",
        "link",
        "meta",
        "base",
        "video",
        "audio",
        "math",
        "template",
    }
    assert not re.search(r"<[^>]*\son\w+\s*=", body) and not re.search(
        r'<[^>]*href="\s*(javascript|data):', body, re.IGNORECASE
    )


def test_pages_allow_nothing_from_elsewhere(client: Callable[..., TestClient]) -> None:
    headers = client().get("/sign-in").headers
    assert (
        "default-src 'none'" in headers["content-security-policy"]
        and "unsafe" not in headers["content-security-policy"]
    )
    assert headers["x-content-type-options"] == "nosniff" and headers["cache-control"] == "no-store"


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "http://evil.example"},
        {"Origin": "null"},
        {"Origin": ""},
        {"Origin": "http://testserver", "Sec-Fetch-Site": "cross-site"},
    ],
)
def test_forms_from_elsewhere_are_refused(
    engine: Engine, client: Callable[..., TestClient], headers: dict[str, str]
) -> None:
    browser = client("admin")
    assert browser.post("/admin/people", data={"name": "mallory", "role": "admin"}, headers=headers).status_code == 403
    with engine.connect() as connection:
        assert connection.scalar(select(func.count()).select_from(persons)) == 1


def test_each_role_reaches_its_own_pages_only(engine: Engine, client: Callable[..., TestClient]) -> None:
    add_pairs(engine)
    allowed = {
        "/judge": {"admin", "annotator", "adjudicator"}, "/mine": {"admin", "annotator", "adjudicator"},
        "/disputes": {"admin", "adjudicator"},
        "/admin": {"admin", "viewer"}, "/admin/people": {"admin", "viewer"},
        "/admin/export.jsonl": {"admin", "viewer"},
    }  # fmt: skip
    for role in people.ROLES:
        browser = client(role)
        for address, roles in allowed.items():
            status = browser.get(address, follow_redirects=False).status_code
            assert (status not in (303, 403)) == (role in roles), (role, address, status)
        assert (browser.post("/admin/people", data={"name": "new", "role": "annotator"}).status_code == 200) == (
            role == "admin"
        )
    stranger = client()
    for address in allowed:
        assert urlsplit(stranger.get(address, follow_redirects=False).headers["location"]).path == "/sign-in"


def test_who_runs_the_project_begins_with_its_overview_and_reserves_nothing(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    add_pairs(engine)
    for role in ("admin", "viewer"):
        assert client(role).get("/").url.path in ("/project", "/admin"), role
    with engine.connect() as connection:
        assert connection.scalar(select(func.count()).select_from(assignments)) == 0
    page = client("annotator").get("/").text
    assert fields(page) and '<a href="/judge" aria-current="page">' in page


def test_styles_and_scripts_are_loaded_once(client: Callable[..., TestClient]) -> None:
    browser = client()
    addresses = re.findall(r'(?:href|src)="(/static/[^"]+)"', browser.get("/sign-in").text)
    assert {urlsplit(one).path for one in addresses} == {
        "/static/icon.svg",
        "/static/style.css",
        "/static/judge.js",
        "/static/connection.js",
    }
    for address in addresses:
        assert "immutable" in browser.get(address).headers["cache-control"], address
        plain = browser.get(urlsplit(address).path)
        assert plain.headers["cache-control"] == "no-cache", "the next version may lie there"
        assert browser.get(urlsplit(address).path, headers={"If-None-Match": plain.headers["etag"]}).status_code == 304


def test_nobody_opens_or_judges_what_another_was_given(engine: Engine, client: Callable[..., TestClient]) -> None:
    add_pairs(engine)
    address, hidden = fields(client("annotator", "one").get("/").text)
    other = client("annotator", "two")
    assert other.post(address, data={**hidden, "choice": "a"}).status_code == 400
    assert other.get(address.replace("/judge/", "/mine/")).status_code == 400


def test_invitations_work_once_and_sessions_can_be_ended(engine: Engine, client: Callable[..., TestClient]) -> None:
    browser = client("annotator", "Kim")
    token = people.invite_person(engine, "Lee", "annotator")
    assert client().post(f"/join/{token}", data={"name": "Lee", "password": "short"}).status_code == 400
    assert client().post(f"/join/{token}", data={"name": "Lee", "password": PASSWORD}).status_code == 200
    assert client().get(f"/join/{token}").status_code == 404
    stolen = browser.cookies[SESSION_COOKIE]
    assert browser.post("/sign-out").status_code == 200
    again = client()
    again.cookies.set(SESSION_COOKIE, stolen)
    assert "Sign in" in again.get("/").text
    with engine.connect() as connection:
        assert stolen not in list(connection.scalars(select(sessions.c.token)))
        assert PASSWORD not in str(connection.execute(select(persons)).all())


def test_sign_in_says_no_more_than_it_must_and_not_for_ever(client: Callable[..., TestClient]) -> None:
    client("annotator", "Kim")
    browser = client()
    wrong = [browser.post("/sign-in", data={"name": name, "password": "wrong password"}) for name in ("Kim", "Nobody")]
    assert [answer.status_code for answer in wrong] == [403, 403]
    assert wrong[0].text.replace("Kim", "") == wrong[1].text.replace("Nobody", "")
    assert browser.post("/sign-in", data={"name": "Kim", "password": PASSWORD}).url.path == "/"
    tries = [client().post("/sign-in", data={"name": "Kim", "password": "guess"}).status_code for _ in range(12)]
    assert tries[-1] == 429


def test_a_withdrawn_annotator_is_signed_out_and_does_not_count(
    engine: Engine, client: Callable[..., TestClient], runs: Path
) -> None:
    add_pairs(engine)
    annotator, admin = client("annotator", "Kim"), client("admin")
    address, hidden = fields(annotator.get("/").text)
    annotator.post(address, data={**hidden, "choice": "a"})
    assert len(admin.get("/admin/export.jsonl").text.splitlines()) == 1
    with engine.connect() as connection:
        kim = connection.scalar(select(persons.c.id).where(persons.c.name == "Kim"))
    admin.post(f"/admin/people/{kim}/withdraw")
    assert "Sign in" in annotator.get("/").text
    assert admin.get("/admin/export.jsonl").status_code == 404
    assert "the person was withdrawn" in admin.get("/admin").text
    assert "Models to retrain" not in admin.get("/admin/people").text
    run = RunManifest.begin(
        "reward", {}, data={}, judgements={get_project_id(engine): "1"}, session=RunSession.begin([], 1)
    )
    (runs / "reward").mkdir(parents=True)
    (runs / "reward" / "run.json").write_text(run.model_dump_json())
    assert "/reward</code>: 1 such vote" in admin.get("/admin/people").text


def test_a_wrong_form_is_explained_and_nothing_is_recorded(engine: Engine, client: Callable[..., TestClient]) -> None:
    add_pairs(engine)
    browser = client("annotator")
    address, hidden = fields(browser.get("/").text)
    answer = browser.post(address, data=hidden)
    assert answer.status_code == 400 and "nothing is chosen yet" in answer.text
    assert browser.post(address, content=b"x" * 3_000_000).status_code == 413
    with engine.connect() as connection:
        assert connection.scalar(select(func.count()).select_from(judgements)) == 0


def test_pages_speak_chinese(engine: Engine, client: Callable[..., TestClient]) -> None:
    add_pairs(engine)
    browser = client("annotator")
    browser.post("/language", data={"language": "zh"})
    page = browser.get("/").text
    assert 'lang="zh"' in page and "都不好" in page and "Both bad" not in page


@pytest.mark.parametrize("kind", ["pair", "rate"])
def test_a_figure_that_is_not_defined_is_a_dash(
    engine: Engine, client: Callable[..., TestClient], tmp_path: Path, capsys: pytest.CaptureFixture[str], kind: str
) -> None:
    """Krippendorff's alpha is, where everybody says the same of everything."""
    task = add_task(engine, kind, kind, overlap=2)
    add_items(engine, task, [Item("question", list(zip(("one", "two"), SECRET_MODELS, strict=True)))])
    for n in range(2):
        browser = client("annotator", f"person {n}")
        address, hidden = fields(browser.get("/").text)
        form = {f"{name}_{place}": "5" for name in ("helpful", "honest", "harmless") for place in range(2)} | {
            "choice": "tie"
        }
        assert browser.post(address, data={**hidden, **form}).status_code == 200
    assert run(["feedback", "report", str(tmp_path / "project")]) == 0
    printed, page = capsys.readouterr().out, client("admin").get("/admin").text
    assert "100%" in printed and "100%" in page
    assert not [text for text in (printed, page) if re.search(r"\bnan\b", text)]


def test_a_response_that_was_saved_as_it_was_is_not_better_than_itself(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    add_items(engine, add_task(engine, "edit", "edit"), [Item("question", [("An answer.\r\nThe end.\n", None)])])
    browser = client("annotator")
    address, hidden = fields(browser.get("/").text)
    browser.post(address, data={**hidden, "text": "An answer.\r\nThe end.\r\n"})
    ((record,), _) = build_training_records(engine)
    assert [one.text for one in record.responses] == ["An answer.\nThe end."]


def test_an_expired_reservation_is_offered_again(engine: Engine, client: Callable[..., TestClient]) -> None:
    add_pairs(engine)
    browser = client("annotator")
    address, _ = fields(browser.get("/").text)
    with engine.begin() as connection:
        connection.execute(update(assignments).values(expires=0.0))
    assert fields(browser.get("/").text)[0] == address


def test_chat_turns_become_pairs_and_go_on_with_the_better_answer(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    browser, after, chosen = client("annotator"), "", []
    for turn in (1, 3):
        page = browser.post("/chat", data={"message": f"message {turn}", "after": after}).text
        assert page.count(f"answer {turn} of") == 2 and not any(name in page for name in SECRET_MODELS)
        address, hidden = fields(page)
        answer = browser.post(address, data={**hidden, "choice": "b"})
        chosen.append(re.findall(rf"answer {turn} of \w+", page)[1])
        assert [one for one in chosen if one in answer.text] == chosen
        after = address.rpartition("/")[2]
    records, _ = build_training_records(engine)
    assert [len(record.prompt) for record in records] == [1, 3]
    assert [
        r.text
        for record in records
        for n, r in enumerate(record.responses)
        if (record.comparisons[0].outcome == 1) == (n == 0)
    ] == chosen


def test_a_chat_that_was_left_is_judged_like_any_other_item(engine: Engine, client: Callable[..., TestClient]) -> None:
    """By another annotator, who does not go on with the conversation; and after the app was started without models."""
    writer, other = client("annotator", "writer"), client("annotator", "other")
    for message in ("one", "two", "three"):
        writer.post("/chat", data={"message": message})
    with engine.begin() as connection:
        connection.execute(update(assignments).values(expires=0.0))
    address, hidden = fields(other.get("/").text)
    assert other.post(address, data={**hidden, "choice": "a"}).url.path == "/judge"
    without = TestClient(create_app(engine), headers={"Origin": "http://testserver"}, cookies=writer.cookies)
    address, hidden = fields(without.get("/").text)
    answer = without.post(address, data={**hidden, "choice": "a"})
    assert answer.status_code == 200 and "Others are judging the last questions" in answer.text


def test_chat_with_models_behind_an_api(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keys come from the environment; where a model is down the annotator reads one sentence that does not name it."""
    server = Server()
    threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
    server.reply = lambda body, count: (200, f"<think>hm</think> I am {body['messages'][-1]['content']}")
    monkeypatch.setenv("OPENAI_API_KEY", "sk-secret-one")
    monkeypatch.setenv("OTHER_KEY", "sk-secret-two")
    address = f"http://127.0.0.1:{server.server_port}/v1"
    browser = TestClient(
        create_app(engine, speakers=dict(map(get_backend, (f"{address}#model-a", f"{address}#model-b,OTHER_KEY")))),
        headers={"Origin": "http://testserver"},
    )
    browser.post(
        f"/join/{people.invite_person(engine, 'Kim', 'annotator')}", data={"name": "Kim", "password": PASSWORD}
    )
    page = browser.post("/chat", data={"message": "here"}).text
    assert page.count("I am here") == 2 and not re.search("model-[ab]|sk-secret|127.0.0.1|hm<", page)
    assert {
        body["model"]: headers["authorization"] for body, (_, headers) in zip(server.seen, server.headers, strict=True)
    } == {
        "model-a": "Bearer sk-secret-one",
        "model-b": "Bearer sk-secret-two",
    }
    server.reply = lambda body, count: (400, "no") if body["model"] == "model-b" else (200, "yes")
    answer = browser.post("/chat", data={"message": "here"})
    assert answer.status_code == 503 and "A model does not answer" in answer.text and "model-b" not in answer.text
    with engine.connect() as connection:
        (details,) = connection.scalars(select(events.c.details).where(events.c.what == "chat failed"))
    assert list(details) == ["model-b"] and "status 400" in details["model-b"]
    server.shutdown()
    server.server_close()


@pytest.mark.parametrize("word", ["https://host/v1", "https://me:key@host/v1#m", "ftp://host#m"])
def test_an_address_without_a_model_or_with_a_password_is_refused(word: str) -> None:
    with pytest.raises(UserError, match="--chat"):
        get_backend(word)


@pytest.mark.parametrize("command", [["app"], ["feedback", "demo"]])
def test_a_port_in_use_is_said_before_any_work(
    command: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        assert run([*command, "--port", str(port)]) == 2
    assert f"cannot listen on port {port}: address already in use" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_the_command_that_pages_show_hides_the_password_of_the_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    served = []
    monkeypatch.setattr("uvicorn.run", lambda site, **_: served.append(site))
    monkeypatch.setattr("sys.argv", ["preftune", "app", "postgresql://me:pass-word@host/project", "--no-browser"])
    assert run(["app", str(tmp_path / "project"), "--port", str(free_port()), "--no-browser"]) == 0
    (site,) = served
    assert site.app("").state.command.startswith("preftune app") and "@host/project" in site.app("").state.command
    assert "pass-word" not in site.app("").state.command


def test_a_task_of_an_earlier_release_can_be_judged(engine: Engine, client: Callable[..., TestClient]) -> None:
    """It was drawn by doubt, and has no option `comments`: that came later."""
    task = add_task(engine, "pairs", "pair")
    add_items(engine, task, [Item("question", [("one answer", "x"), ("another answer", "y")])])
    with engine.begin() as connection:
        connection.execute(
            update(tasks).where(tasks.c.id == task).values(options={"strength": True, "informative": True})
        )
    page = client("admin").get("/judge")
    assert page.status_code == 200 and "one answer" in page.text


def test_another_language_leads_back_to_the_same_page(client: Callable[..., TestClient]) -> None:
    browser = client("admin")
    assert 'name="to" value="/items?state=skipped"' in browser.get("/items?state=skipped").text
    refused = browser.post(
        "/account", data={"old": "", "new": "x"}, headers={"Referer": "http://testserver/account?a=1"}
    )
    assert 'name="to" value="/account?a=1"' in refused.text
