"""Pictures in the app: a zip becomes a task, people see and compare its pictures, and the page Train offers an image model."""

from __future__ import annotations

import html
import io
import json
import re
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest
from sqlalchemy import Engine
from starlette.testclient import TestClient

from preftune.app.app import create_app
from preftune.app.markdown import render_markdown
from tests.app.forms import form_of
from tests.app.test_app import client, engine, fields, runs
from tests.app.test_runs import make_run
from tests.feedback.test_pictures import packed, png

__all__ = ["client", "engine", "runs"]
SHOWN = re.compile(r'src="(/pictures/\w{64}\.webp)"')


def shapes(count: int) -> bytes:
    """A zip with so many pairs of pictures, each red and blue."""
    rows = ["prompt,image 1,image 2", *(f"sheet {n},{n}/red.png,{n}/blue.png" for n in range(count))]
    drawn = {f"all/{n}/{colour}.png": png(colour, (40 + n, 40)) for n in range(count) for colour in ("red", "blue")}
    return packed(**{"all/pairs.csv": "\n".join(rows).encode()}, **drawn)


def add(browser: TestClient, content: bytes) -> str:
    """Upload a zip and make a task of it; returns the page on which it was checked."""
    page = browser.post("/upload", files={"files": ("shapes.zip", io.BytesIO(content))})
    address = page.url.path
    assert browser.post(address, data={**form_of(page.text, address), "action": "add"}).url.path.startswith("/tasks/")
    return page.text


@pytest.mark.long
def test_a_zip_of_pictures_is_judged_and_trains_an_image_model(
    client: Callable[..., TestClient], engine: Engine, runs: Path
) -> None:
    lead = client("admin")
    checked = add(lead, shapes(24))
    assert len(SHOWN.findall(checked)) > 2 and "Add 24 questions" in checked and "Correct this answer" not in checked
    judge = client("annotator")
    for _ in range(24):
        page = judge.get("/judge").text
        action, form = fields(page)
        both = SHOWN.findall(page)
        answers = [judge.get(address) for address in both]
        assert len(both) == 2 and all(
            one.headers["content-type"] == "image/webp" and "immutable" in one.headers["cache-control"]
            for one in answers
        )
        assert judge.post(action, data={**form, "choice": "a"}).status_code == 200
    assert TestClient(create_app(engine, runs=runs)).get(both[0], follow_redirects=False).status_code == 303, (
        "only for who takes part"
    )
    with zipfile.ZipFile(io.BytesIO(lead.get("/admin/export.jsonl").content)) as downloaded:
        assert "feedback.jsonl" in downloaded.namelist() and len(downloaded.namelist()) == 1 + 2 * 24
    train = lead.get("/train").text
    assert "24 compared questions can be used" in train and 'value="diffusion_dpo"' in train and "smollm2" not in train
    mistake = lead.post("/train", data={**form_of(train, "/train"), "model": "other", "other": ""})
    assert mistake.status_code == 400 and "no model is chosen" in mistake.text


@pytest.mark.parametrize(
    "text",
    ["pictures/../secret.webp", f"x/pictures/{'0' * 64}.webp", "![a](pictures/x.webp)", "![a](https://x.org/a.png)"],
)
def test_only_pictures_of_the_project_are_loaded(text: str) -> None:
    assert "<img" not in render_markdown(text) and "<img" in render_markdown(f"pictures/{'0' * 64}.webp")


def test_people_say_whether_an_image_model_got_better(client: Callable[..., TestClient], runs: Path) -> None:
    make_run(runs / "warmer", steps=2)
    files = {when: f"images/{when}-0.png" for when in ("before", "after")}
    (runs / "warmer" / "images").mkdir()
    for file, colour in zip(files.values(), ("blue", "red"), strict=True):
        (runs / "warmer" / file).write_bytes(png(colour))
    (runs / "warmer" / "images.json").write_text(json.dumps([{"prompt": "a sheet", **files}]))
    lead = client("admin")
    page = lead.get("/runs/view", params={"run": "warmer"}).text
    addresses = [html.unescape(one) for one in re.findall(r'src="(/runs/picture[^"]+)"', page)]
    assert [lead.get(one).headers["content-type"] for one in addresses] == ["image/png"] * 2
    assert lead.get("/runs/picture", params={"run": "warmer", "name": "run.json"}).status_code == 404
    assert "1 question is ready" in lead.post("/runs/ask", data={"run": "warmer"}).text
    judged = client("annotator").get("/judge").text
    assert len(SHOWN.findall(judged)) == 2 and "warmer" not in judged, "nobody sees which is which"
