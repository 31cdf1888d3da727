"""Accounts: nobody is given somebody else's, and there is always an administrator."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest
from sqlalchemy import Engine, select, update
from starlette.testclient import TestClient

from preftune.app.accounts import SESSION_COOKIE
from preftune.app.app import create_app
from preftune.errors import UserError
from preftune.feedback import people, person_tasks
from preftune.feedback.annotation_rows import Annotation
from preftune.feedback.database import open_database
from preftune.feedback.imports import import_annotations
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.schema import persons
from tests.app.test_app import PASSWORD, add_pairs, client, engine, fields, runs

__all__ = ["client", "engine", "runs"]


def of_name(engine: Engine, name: str) -> people.Person | None:
    with engine.connect() as connection:
        row = connection.execute(select(persons).where(persons.c.name == name)).first()
    return row and people.Person(row.id, row.name, row.role, row.language)


@pytest.mark.parametrize("name", ["Kim", " Kim ", "admin"])
def test_a_name_that_exists_is_not_invited(engine: Engine, client: Callable[..., TestClient], name: str) -> None:
    kim, admin = client("annotator", "Kim"), client("admin")
    answer = admin.post("/admin/people", data={"name": name, "role": "viewer"})
    assert answer.status_code == 400 and "somebody has this name already" in answer.text and "/join/" not in answer.text
    assert kim.get("/").status_code == 200 and admin.get("/admin/people").status_code == 200
    assert [of_name(engine, one).role for one in ("Kim", "admin")] == ["annotator", "admin"]  # type: ignore[union-attr]


def test_a_button_makes_a_new_link_for_somebody_with_an_account(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    """Who lost the password, or judged elsewhere: the judgements stay theirs."""
    kim, admin = client("annotator", "Kim"), client("admin")
    before = of_name(engine, "Kim")
    page = admin.get(f"/admin/people/{before.id}").text  # type: ignore[union-attr]
    (address,) = re.findall(rf'action="(/admin/people/{before.id}/invite)"', page)  # type: ignore[union-attr]
    page = admin.post(address).text
    (link,) = re.findall(r'value="http://testserver(/join/[^"]+)"', page)
    assert "Send each person their link" in page and kim.get("/").url.path == "/", "still signed in"
    assert client().post(link, data={"name": "", "password": "another long password"}).status_code == 200
    assert kim.get("/").url.path == "/sign-in" and of_name(engine, "Kim") == before
    assert people.sign_in(engine, "Kim", PASSWORD) is None and people.sign_in(engine, "Kim", "another long password")
    assert client("viewer").post(address).status_code == 403
    admin.post(f"/admin/people/{before.id}/withdraw")  # type: ignore[union-attr]
    assert admin.post(address).status_code == 400 and address not in admin.get(address.removesuffix("/invite")).text


def test_the_only_administrator_keeps_the_rights(engine: Engine, client: Callable[..., TestClient]) -> None:
    client("admin")
    people.invite_person(engine, "second", "admin")  # who has not joined yet
    one = of_name(engine, "admin")
    assert one is not None
    with pytest.raises(UserError, match="the only administrator"):
        people.set_account_disabled(engine, one.id, True, None)
    client("admin", "third")
    people.set_account_disabled(engine, one.id, True, None)
    assert people.find_first_admin(engine)
    with pytest.raises(UserError, match="the only administrator"):
        people.set_account_disabled(engine, of_name(engine, "third").id, True, None)  # type: ignore[union-attr]


def test_the_first_administrator_takes_nobody_s_account(engine: Engine) -> None:
    """Tables of judgements from elsewhere do have an annotator called admin."""
    item = Item("question", [("one", None), ("two", None)])
    import_annotations(
        engine, "table", [Annotation("pair", item, "admin", {"winner": 0, "both_bad": False, "strength": None})]
    )
    people.invite_first_admin(engine)
    token = people.invite_first_admin(engine)  # the app is started again, and the first link was not used
    assert getattr(people.find_invitation(engine, token), "name", "") == "admin 2" and not people.find_first_admin(
        engine
    )
    people.accept_invitation(engine, token, "Ada", PASSWORD)
    assert people.find_first_admin(engine) and of_name(engine, "Ada").role == "admin"  # type: ignore[union-attr]
    assert of_name(engine, "admin").role == "annotator"  # type: ignore[union-attr]


def test_a_list_of_names_gives_each_a_link_of_their_own(engine: Engine, client: Callable[..., TestClient]) -> None:
    admin, task = client("admin"), add_task(engine, "second", "pair")
    names = "Ann, Bo\n\nChen Li\uff0cDee\r\nAnn"
    page = admin.post("/admin/people", data={"name": names, "role": "annotator", "days": "3", "task": str(task)}).text
    links = re.findall(r'value="http://testserver(/join/[^"]+)"', page)
    assert len(set(links)) == 4 and not set(links) & set(
        re.findall(r"/join/[^\"]+", admin.get("/admin/people").text)
    ), "shown once"
    for name, link in zip(("Ann", "Bo", "Chen Li", "Dee"), links, strict=True):
        assert f'value="{name}"' in client().get(link).text
        assert person_tasks.get_task_restrictions(engine)[of_name(engine, name).id] == {task}  # type: ignore[union-attr]


def test_where_one_name_is_taken_nobody_is_invited_and_the_list_stays(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    client("annotator", "Kim")
    answer = client("admin").post("/admin/people", data={"name": "Ann\nKim", "role": "viewer"})
    assert answer.status_code == 400 and "somebody has this name already: Kim" in answer.text
    assert "Ann\nKim</textarea>" in answer.text and of_name(engine, "Ann") is None


def test_an_invitation_ends_and_a_new_link_works(engine: Engine, client: Callable[..., TestClient]) -> None:
    token = people.invite_person(engine, "Kim", "annotator")
    with engine.begin() as connection:
        until = connection.scalar(select(persons.c.invited_until))
        assert until == pytest.approx(people.time.time() + 14 * 86400, abs=60)
        connection.execute(update(persons).values(invited_until=1.0))
    for answer in (client().get(f"/join/{token}"), client().post(f"/join/{token}", data={"password": PASSWORD})):
        assert answer.status_code == 400 and "this link has expired. Ask whoever sent it to you" in answer.text
    new = people.renew_invitation(engine, of_name(engine, "Kim").id).token  # type: ignore[union-attr]
    assert client().post(f"/join/{new}", data={"password": PASSWORD}).status_code == 200


def test_roles_change_at_once_but_the_last_administrator_stays(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    admin, kim = client("admin"), client("annotator", "Kim")
    first, second = of_name(engine, "admin"), of_name(engine, "Kim")
    assert first and second and kim.get("/admin/people").status_code == 403
    assert admin.post(f"/admin/people/{first.id}", data={"role": "viewer"}).status_code == 400
    assert admin.post(f"/admin/people/{second.id}", data={"role": "king"}).status_code == 422
    assert admin.post(f"/admin/people/{second.id}", data={"role": "admin"}).status_code == 200
    assert kim.get("/admin/people").status_code == 200
    assert kim.post(f"/admin/people/{first.id}", data={"role": "viewer"}).status_code == 200
    assert admin.post("/admin/people", data={"name": "new"}).status_code == 403


def test_the_tasks_of_a_person_are_chosen_and_none_is_all(engine: Engine, client: Callable[..., TestClient]) -> None:
    admin, kim = client("admin"), people.invite_person(engine, "Kim", "annotator") and of_name(engine, "Kim")
    one, two = add_task(engine, "easy ones", "pair"), add_task(engine, "hard ones", "pair")
    assert kim
    page = admin.post(f"/admin/people/{kim.id}", data={"role": "annotator", "task": [two]}).text
    assert re.findall(r'value="(\d+)" checked', page) == [str(two)] and person_tasks.get_task_restrictions(engine) == {
        kim.id: {two}
    }
    assert "(hard ones)" in admin.get("/admin/people").text
    assert admin.post(f"/admin/people/{kim.id}", data={"role": "annotator", "task": [one, 99]}).status_code == 400
    assert person_tasks.get_task_restrictions(engine) == {kim.id: {two}}
    admin.post(f"/admin/people/{kim.id}", data={"role": "annotator"})
    assert person_tasks.get_task_restrictions(engine) == {}


def test_a_password_is_changed_by_who_knows_it_and_ends_the_other_sessions(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    kim, elsewhere = client("annotator", "Kim"), client()
    elsewhere.post("/sign-in", data={"name": "Kim", "password": PASSWORD})
    change = lambda old, new: kim.post("/account/password", data={"old": old, "new": new})
    assert (
        change("a wrong password", "another long password").status_code == 400
        and change(PASSWORD, "short").status_code == 400
    )
    assert people.sign_in(engine, "Kim", PASSWORD)
    assert "Your password is changed" in change(PASSWORD, "another long password").text
    assert elsewhere.get("/account").url.path == "/sign-in" and kim.get("/account").url.path == "/account"
    assert people.sign_in(engine, "Kim", PASSWORD) is None and people.sign_in(engine, "Kim", "another long password")


def test_who_joins_reads_the_language_of_the_browser(engine: Engine, client: Callable[..., TestClient]) -> None:
    browser = client()
    browser.headers["Accept-Language"] = "fr, zh-CN;q=0.9, en;q=0.8"
    token = people.invite_person(engine, "Kim", "annotator")
    assert "欢迎" in browser.get(f"/join/{token}").text
    assert 'lang="zh"' in browser.post(f"/join/{token}", data={"password": PASSWORD}).text
    assert "你已退出" in browser.post("/sign-out").text and SESSION_COOKIE not in browser.cookies


def test_the_log_says_who_did_what_to_whom(engine: Engine, client: Callable[..., TestClient]) -> None:
    admin, _ = client("admin", "Ada"), client("annotator", "Kim")
    kim = of_name(engine, "Kim")
    assert kim
    admin.post(f"/admin/people/{kim.id}", data={"role": "viewer"})
    admin.post(f"/admin/people/{kim.id}/withdraw")
    rows = re.findall(r"<tr><td[^>]*>[\d: -]+</td>(.*?)</tr>", admin.get("/admin/log").text, re.DOTALL)
    said = [" ".join(re.sub("<[^>]+>", " ", row).split()) for row in rows]
    assert said[:3] == ["Ada withdrew person: Kim", "Ada changed a role person: Kim; role: viewer", "Kim joined"]
    assert client("viewer").get("/admin/log").status_code == 403


def test_somebody_who_failed_the_test_items_can_be_let_go_on(engine: Engine, client: Callable[..., TestClient]) -> None:
    add_pairs(engine, 3)
    gold = {"winner": 0, "both_bad": False, "strength": None}
    add_items(engine, 1, [Item(f"test {n}", [("good", None), ("bad", None)], {}, gold) for n in range(2)])
    kim, admin = client("annotator", "Kim"), client("admin")
    for n in range(2):
        address, hidden = fields(page := kim.get("/").text)
        assert f"test {n}" in page
        kim.post(address, data={**hidden, "choice": "b" if page.index("good</p>") < page.index("bad</p>") else "a"})
    assert "/judge/" not in kim.get("/").text
    page = admin.get("/admin/people").text
    ((action, task),) = re.findall(r'action="([^"]+/admit)"><button class="plain" name="task" value="(\d+)"', page)
    admin.post(action, data={"task": task})
    assert "/judge/" in kim.get("/").text and "/admit" not in admin.get("/admin/people").text
    assert "let somebody go on" in admin.get("/admin/log").text


def test_a_phone_may_write_the_name_with_a_capital_letter(engine: Engine) -> None:
    for name in ("kim", "Lee", "lee"):
        people.accept_invitation(engine, people.invite_person(engine, name, "annotator"), name, f"password of {name}")
    assert people.sign_in(engine, "Kim ", "password of kim") and people.sign_in(engine, "lee", "password of lee")
    assert people.sign_in(engine, "LEE", "password of lee") is None, "it may be either"


def test_who_opens_their_old_invitation_again_goes_on(engine: Engine, client: Callable[..., TestClient]) -> None:
    """The link stays in their messages, and is the way back that they know."""
    token = people.invite_person(engine, "Ann", "annotator")
    browser = client()
    assert "will be signed out" in client("admin").get(f"/join/{token}").text, (
        "who tries the link first would use it up"
    )
    browser.post(f"/join/{token}", data={"name": "Ann", "password": PASSWORD})
    page = browser.get(f"/join/{token}").text
    assert "signed in as Ann" in page and 'href="/"' in page and "/sign-in" not in page
    assert "/sign-in" in client().get(f"/join/{token}").text


def test_signing_in_to_a_second_project_signs_nobody_out_of_the_first(tmp_path: Path) -> None:
    """Browsers send cookies to every port of a machine."""
    projects = [open_database(str(tmp_path / name)) for name in ("first", "second")]
    first, second = (TestClient(create_app(one), headers={"Origin": "http://testserver"}) for one in projects)
    second.cookies = first.cookies
    for browser, project in zip((first, second), projects, strict=True):
        browser.post(
            f"/join/{people.invite_person(project, 'Ada', 'admin')}", data={"name": "Ada", "password": PASSWORD}
        )
    assert first.get("/project").url.path == second.get("/project").url.path == "/begin"
    second.post("/sign-out")
    assert first.get("/project").url.path == "/begin" and second.get("/project").url.path == "/sign-in"
