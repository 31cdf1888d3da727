"""The Live page: connecting a model, who may send a key where, the verdict with its next step, and the chart."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from sqlalchemy import Engine
from starlette.testclient import TestClient

from preftune.app.app import create_app
from preftune.app.thumbs_chart import lay_out_chart
from preftune.data.records import Example, Message, Response
from preftune.evaluation.reports.side_by_side import write_side_by_side
from preftune.feedback import deployments, thumb_trends
from preftune.feedback.thumb_trends import Thumb
from preftune.launch import background
from tests.app.test_app import client, engine, runs
from tests.app.test_compare import finished_job
from tests.app.test_inbox import record
from tests.feedback.test_production_store import log
from tests.servers import serving
from tests.serving.upstream import Upstream

__all__ = ["client", "engine", "runs"]
KEY = "hunter2-hunter2"


@pytest.fixture
def admin(client: Callable[..., TestClient], monkeypatch: pytest.MonkeyPatch) -> TestClient:
    monkeypatch.setattr(background, "start", finished_job)
    return client("admin")


@pytest.fixture
def service(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Upstream, dict[str, str]]]:
    """An endpoint whose key the operator has offered, and the form that connects it."""
    upstream = Upstream()
    with serving(upstream.app) as address:
        monkeypatch.setenv("SHOP_API_KEY", KEY)
        monkeypatch.setenv("SHOP_BASE_URL", f"{address}/v1/")
        monkeypatch.setenv("OPENAI_API_KEY", "another-secret")
        monkeypatch.delenv("OPENAI_BASE_URL", raising=False)
        yield upstream, {"kind": "endpoint", "address": f"{address}/v1", "endpoint_model": "shop"}


def read_decision(admin: TestClient) -> tuple[str, str]:
    """Return the page's headline and its next step."""
    page = admin.get("/live").text
    (headline,) = re.findall(r"<h1.*?>(.*?)</h1>", page)
    (step,) = re.findall(r'id="next-step".*?<p>(.*?)</p>', page)
    return headline, step


def rate(engine: Engine, model: str, rating: int, users: range) -> None:
    for user in users:
        log(engine, f"{model}-{user}", f"Question {user}?", model=model, rating=rating, end_user=f"u{user}")


def test_an_empty_project_connects_an_endpoint_and_stores_only_the_variable(
    admin: TestClient, engine: Engine, service: tuple[Upstream, dict[str, str]]
) -> None:
    upstream, form = service
    empty = admin.get("/live").text
    page = admin.post("/live/model", data={**form, "key_variable": "SHOP_API_KEY"}).text
    assert "SHOP_API_KEY" in empty and "shop is live." in page and "preftune serve --record" in page
    assert [key for _, key in upstream.requests] == [f"Bearer {KEY}"]
    assert deployments.list_models(engine)[0].location == f"{form['address']}#shop,SHOP_API_KEY"
    assert KEY not in empty + page + admin.get("/admin/log").text


def test_a_key_goes_only_to_the_address_that_the_operator_gave_it(
    admin: TestClient, engine: Engine, service: tuple[Upstream, dict[str, str]]
) -> None:
    upstream, form = service
    for change in (
        {"key_variable": "OPENAI_API_KEY"},
        {"key_variable": "PATH"},
        {"key_variable": "SHOP_API_KEY", "address": f"{form['address']}/other"},
        {"endpoint_model": "shop,OPENAI_API_KEY"},
        {"address": f"{form['address']}#shop,OPENAI_API_KEY"},
        {"address": f"{form['address']}?key={KEY}"},
        {"kind": "local", "local": f"{form['address']}#shop"},
    ):
        refusal = admin.post("/live/model", data={**form, "system_prompt": "Hours of work.", **change})
        assert refusal.status_code == 400 and "Hours of work." in refusal.text and KEY not in refusal.text
    assert not upstream.requests and not deployments.list_models(engine)
    admin.post("/live/model", data=form)
    assert [key for _, key in upstream.requests] == [None], "not even the default key is sent"


def test_only_those_who_may_start_jobs_choose_an_address(
    admin: TestClient,
    client: Callable[..., TestClient],
    engine: Engine,
    runs: Path,
    service: tuple[Upstream, dict[str, str]],
) -> None:
    upstream, form = service
    limited = TestClient(create_app(engine, runs=runs, may_train=False), headers=admin.headers, cookies=admin.cookies)
    assert limited.post("/live/model", data=form).status_code == 400
    viewer = client("viewer")
    refusals = [viewer.post("/live/model", data=form), viewer.post("/live/new", data=form), viewer.get("/live/answers")]
    assert [refusal.status_code for refusal in refusals] == [403] * 3 and not upstream.requests


def test_a_model_that_cannot_answer_does_not_go_live(
    admin: TestClient, engine: Engine, tmp_path: Path, service: tuple[Upstream, dict[str, str]]
) -> None:
    _, form = service
    assert "status 404" in admin.post("/live/model", data={**form, "address": f"{form['address']}2"}).text
    (tmp_path / "config.json").write_text('{"architectures": ["LlamaForSequenceClassification"]}')
    assert "writes no answers" in admin.post("/live/model", data={"kind": "local", "local": str(tmp_path)}).text
    assert "no such model" in admin.post("/live/model", data={"kind": "local", "local": ""}).text
    assert not deployments.list_models(engine)


def test_the_verdict_and_the_next_step_follow_the_thumbs_and_a_rollback(
    admin: TestClient, engine: Engine, runs: Path
) -> None:
    deployments.set_live_model(engine, "owner/old", "old")
    assert read_decision(admin)[1].startswith("Connect your users")
    rate(engine, "old", 1, range(100, 140))  # before the test, so they are not beside the candidate's
    admin.post("/live/new", data={"kind": "prompt", "system_prompt": "Be <b>kind</b>.", "name": "new"})
    assert background.load_job(runs / "next-round").commands[0][:2] == ("feedback", "next-round")
    assert read_decision(admin)[0] == "There is no verdict on new yet."
    admin.post("/live/share", data={"percent": "50"})
    rate(engine, "old", -1, range(3))
    rate(engine, "new", 1, range(3, 5))
    page = admin.get("/live").text
    assert "Users who rated</th><td>3</td><td>2</td>" in page and "Be &lt;b&gt;kind&lt;/b&gt;." in page
    assert read_decision(admin)[0].startswith("It is too early to tell")
    rate(engine, "old", -1, range(5, 20))
    rate(engine, "new", 1, range(20, 35))
    headline, step = read_decision(admin)
    assert headline == "new is better than old." and step.startswith("It goes live after a last check")
    new = deployments.promote_candidate(engine)
    page = admin.post("/live/rollback", data={"model": new.id}).text
    assert read_decision(admin)[0] == "old is live." and "new was rolled back." in page


def test_the_form_for_a_candidate_starts_from_the_live_system_prompt(admin: TestClient, engine: Engine) -> None:
    deployments.set_live_model(engine, "owner/old", "old", system_prompt="Be <b>kind</b>.")
    page = admin.get("/live/new").text
    assert re.findall(r'name="kind" value="(\w+)" (checked)?', page) == [
        ("prompt", "checked"),
        ("endpoint", ""),
        ("local", ""),
    ]
    assert "Be &lt;b&gt;kind&lt;/b&gt;.</textarea>" in page
    refusal = admin.post("/live/new", data={"kind": "prompt", "system_prompt": "Be <b>kind</b>."})
    assert refusal.status_code == 400 and "same as the live model" in refusal.text


def test_each_answer_is_shown_under_the_model_that_wrote_it(admin: TestClient, engine: Engine, runs: Path) -> None:
    deployments.set_live_model(engine, "owner/old", "old")
    candidate = deployments.add_model_as_candidate(engine, "owner/new", "new", system_prompt="Be glad.")
    folder = deployments.update_details(engine, candidate.id, folder=str(runs / "candidate")).comparison_folder
    assert folder is not None and admin.get("/live/answers").status_code == 404
    answers = (Response("**Gladly** <script>"), Response("Go aw", finished=False))
    records = [Example((Message("user", f"Question {number}?"),), answers, str(number)) for number in range(11)]
    write_side_by_side(folder, ["new", "old"], records, finished=True)
    assert 'href="/live/answers"' in admin.get("/live").text
    first, last = (admin.get("/live/answers", params={"page": page}).text for page in (1, 99))
    assert re.findall(r"Question (\d+)", first) == list(map(str, range(10)))
    assert re.findall(r"Question (\d+)", last) == ["10"]
    assert re.findall(r"(\w+) answered under its own system prompt", last) == ["new"] and "Be glad." in last
    of_live, of_candidate = last.split('<div class="live">')[1].split('<div class="candidate">')
    assert "old</h2>" in of_live and "Go aw" in of_live and "Cut here" in of_live
    assert "<strong>Gladly</strong> &lt;script&gt;" in of_candidate and "Cut here" not in of_candidate


def test_checking_a_candidate_that_is_gone_trains_nothing(admin: TestClient, engine: Engine, runs: Path) -> None:
    deployments.set_live_model(engine, "/old", "old")
    candidate = deployments.add_model_as_candidate(engine, "/new", "new")
    deployments.reject_candidate(engine)
    assert "new is rejected." in admin.post("/live/round", data={"model": candidate.id}).text
    assert not (runs / "next-round").exists()


def test_progress_towards_a_round_shows_what_the_cap_removed(admin: TestClient, engine: Engine) -> None:
    deployments.set_live_model(engine, "/mine", "mine")
    for user, thumbs in enumerate((70, 45, 5, 3, 2)):  # the cap is 10, so 10 + 10 + 5 + 3 + 2 count
        for number in range(thumbs):
            record(engine, f"Question {user} {number}?", rating=(1, -1)[number % 2], end_user=f"u{user}")
    page = admin.get("/live").text
    assert "Questions with new feedback: 30 (50 needed)" in page and "95 more ratings do not count" in page
    assert "Start the next round" not in page


def test_the_chart_counts_each_user_once_in_a_period() -> None:
    noon = time.mktime((2026, 3, 2, 12, 0, 0, 0, 0, -1))
    thumbs = [Thumb("a", "fan", noon, True)] * 50 + [Thumb("a", user, noon, False) for user in range(9)]
    thumbs.append(Thumb("b", "fan", noon + 9 * 86_400, True))
    chart = lay_out_chart(thumb_trends.compute_trend(thumbs, noon + 9 * 86_400), {"b": "live"})
    (newest,), (oldest,) = (series.points for series in chart.series)
    assert (chart.period_hours, oldest.label, newest.label) == (24, "03-02", "03-11")
    # Wilson's interval for 1 of 10: (0.1 + 0.1921 ± 1.96 * sqrt(0.009 + 0.0096)) / 1.3841
    assert (oldest.rate.value, oldest.rate.low, oldest.rate.high) == pytest.approx((0.1, 0.0179, 0.4042), abs=1e-4)
