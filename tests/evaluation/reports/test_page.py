"""The page is parsed as a browser would: what it shows, that it loads nothing, and that text from models stays text."""

import json
import subprocess
import sys
from html.parser import HTMLParser
from itertools import pairwise
from pathlib import Path

import pytest

from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.evaluation.reports.compare import rank_runs, read_runs
from preftune.evaluation.reports.page import (
    _accuracy_chart,
    link_to_source,
    read_run_metrics,
    render_run_report,
    summarize_run,
    write_quickstart_report,
    write_run_report,
)
from preftune.evaluation.reports.schemas import Metric, ReportSection
from preftune.evaluation.reports.versus import write_unjudged_comparison
from preftune.runs.manifest import read_manifest
from preftune.runs.metrics import METRICS_FILE, MetricsLog, read_metrics
from tests import tiny
from tests.evaluation.reports import fake
from tests.training.runs import command, train

VOID = {"meta", "link", "br", "wbr", "img", "input", "hr"}
LOADING = {
    "script",
    "img",
    "iframe",
    "object",
    "embed",
    "audio",
    "video",
    "source",
    "base",
    "form",
    "input",
    "image",
    "foreignobject",
}
PAYLOADS = [
    "<script>alert(1)</script>",
    "\"><img src=x onerror=alert(1)>",
    "'><svg onload=alert(1)>",
    "</td></table></details><iframe src=//evil.example>",
    "javascript:alert(1)",
    "{{ 7 * 7 }}{% include 'x' %}",
    "</style><style>@import url(https://evil.example/x.css)</style>",
    "<!--", "]]>", "\u202e\u2028\x00&lt;b&gt;", "https://evil.example/x.png",
]  # fmt: skip


class Parsed(HTMLParser):
    """Every element with its attributes, the text of the page, and whether tags nest."""

    def __init__(self, html: str) -> None:
        super().__init__(convert_charrefs=True)
        self.elements: list[tuple[str, dict[str, str]]] = []
        self.open: list[str] = []
        self.text = ""
        self.wrong: list[str] = []
        self.feed(html)
        self.close()

    def handle_starttag(self, tag, attrs):
        self.elements.append((tag, {key: value or "" for key, value in attrs}))
        if tag not in VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag, attrs):
        self.elements.append((tag, {key: value or "" for key, value in attrs}))

    def handle_endtag(self, tag):
        if not self.open or self.open.pop() != tag:
            self.wrong.append(tag)

    def handle_data(self, data):
        if self.open and self.open[-1] != "style":
            self.text += data

    def all(self, tag: str) -> list[dict[str, str]]:
        return [attributes for name, attributes in self.elements if name == tag]


def parsed(path: Path) -> Parsed:
    return Parsed(path.read_text())


@pytest.fixture(scope="module")
def root(tmp_path_factory) -> Path:
    return fake.quickstart(tmp_path_factory.mktemp("runs") / "quickstart")


@pytest.fixture(scope="module")
def page(root) -> Parsed:
    return parsed(write_quickstart_report(root))


def assert_safe(page: Parsed) -> None:
    assert not page.wrong and not page.open, "tags nest"
    names = {name for name, _ in page.elements}
    assert not names & LOADING
    for name, attributes in page.elements:
        assert not [key for key in attributes if key.startswith("on")], "no handlers"
        for key in ("src", "srcset", "data", "action", "poster", "background", "xlink:href"):
            assert key not in attributes
        href = attributes.get("href", "#")
        assert href.startswith(("#", "./", "data:,")), f"{name} {href}"
        style = attributes.get("style", "").replace("url(#", "")
        assert "url(" not in style and "import" not in style
    ids = [attributes["id"] for _, attributes in page.elements if "id" in attributes]
    assert len(ids) == len(set(ids))


def test_the_page_loads_nothing_and_runs_nothing(root, page):
    assert_safe(page)
    html = (root / "report.html").read_text()
    assert html.replace("http://www.w3.org/2000/svg", "").count("://") == 0
    style = html[html.index("<style>") : html.index("</style>")]
    assert "url(" not in style and "@import" not in style and "@font-face" not in style
    [policy] = [meta["content"] for meta in page.all("meta") if meta.get("http-equiv") == "Content-Security-Policy"]
    assert policy.split("; ")[:3] == ["default-src 'none'", "style-src 'unsafe-inline'", "img-src data:"]
    assert "script-src" not in policy


def test_every_figure_is_shown_with_its_interval_and_its_source(root, page):
    for section in fake.evaluation()["sections"]:
        assert section["title"] in page.text
        for metric in section["metrics"]:
            assert metric["name"] in page.text and metric["source"] in page.text.replace("\u200b", "")
    for text in ("66.4%", "60.1% to 72.4%", "12.43", "1.83 nats", "1.41 to 2.3", "87.2 tokens", "214"):
        assert text in page.text
    hrefs = [attributes["href"] for attributes in page.all("a")]
    assert "./dpo/evaluation.json#/accuracy" in hrefs
    for href in hrefs:
        if href.startswith("./"):
            assert (root / href[2:].partition("#")[0]).is_file(), href


def test_the_result_stands_at_the_top(page):
    assert page.text.index(fake.evaluation()["headline"]) < page.text.index("Training stages")


def test_headings_follow_each_other_in_the_asked_order(page):
    levels = [int(name[1]) for name, _ in page.elements if name in ("h1", "h2", "h3", "h4")]
    assert levels[0] == 1 and levels.count(1) == 1
    assert all(later - earlier <= 1 for earlier, later in pairwise(levels))
    order = ["stages", "results", "curves", "responses", "sources", "next"]
    assert [attributes["id"] for attributes in page.all("h2")] == order
    assert [a["href"] for a in page.all("a") if a["href"] in {f"#{name}" for name in order}] == [
        f"#{name}" for name in order
    ]


def test_tables_and_pictures_have_names(page):
    assert all("scope" in attributes for attributes in page.all("th"))
    charts = [attributes for attributes in page.all("svg") if "aria-hidden" not in attributes]
    assert all(attributes["role"] == "img" and attributes["aria-labelledby"] for attributes in charts)
    assert page.all("html") == [{"lang": "en"}]


def test_stages_show_their_time_and_memory(page):
    assert "2 min 21 s, 3.3 GB of memory" in page.text


def test_before_and_after_are_counted_from_the_scores(page):
    scores = [one["scores"] for one in fake.evaluation()["generations"]]
    better = sum(one["after"] > one["before"] for one in scores)
    assert f"{better} of {len(scores)}" in page.text
    assert page.text.count("Twenty minutes a day is plenty.") == len(scores)
    assert "9 more prompts" in page.text


def test_metrics_that_nobody_foresaw_are_charted_too(page):
    assert "Response length" in page.text
    for curve in ("Loss of SFT", "Accuracy of Reward model", "KTO's reference point of DPO", "Response length of DPO"):
        assert curve in page.text


def test_without_its_runs_a_quickstart_still_has_a_page(tmp_path):
    (tmp_path / "evaluation.json").write_text(json.dumps(fake.evaluation()))
    page = parsed(write_run_report(tmp_path))
    assert_safe(page)
    assert "66.4%" in page.text


def test_text_from_models_and_data_stays_text(tmp_path):
    payload = " ".join(PAYLOADS)
    results = fake.evaluation()
    results["generations"] = [
        {"prompt": payload, "before": payload, "after": payload, "scores": {"before": 1, "after": None}},
        {"prompt": [{"role": payload, "content": payload}] * 2, "before": payload, "after": payload},
    ]
    results["sections"][0] |= {"title": payload, "text": payload}
    results["sections"][0]["metrics"][0] |= {"name": payload, "explain": payload, "source": payload, "unit": "accuracy"}
    results["sections"][0]["metrics"][1] |= {"unit": payload}
    results["stages"][0] |= {"name": payload, "what": payload, "why": payload}
    results |= {"next": [payload], "headline": payload}
    results["meta"] |= {"model": payload, "data": payload, "versions": {payload: payload}}
    results["stages"] = results["stages"][:1]
    fake.run(tmp_path / "sft", "sft", steps=2)
    (tmp_path / "evaluation.json").write_text(json.dumps(results))
    log = MetricsLog(tmp_path / "sft" / METRICS_FILE)
    log.append(3, "train", {"loss": 1.0, payload: 1.0})
    log.close()
    page = parsed(write_quickstart_report(tmp_path))
    assert_safe(page)
    shown = payload.replace("\x00", "�")
    assert page.text.replace("\x00", "�").count(shown) > 13
    run = parsed(write_run_report(tmp_path / "sft"))
    assert_safe(run)


def test_a_run_page_tells_how_the_run_went(tmp_path):
    page = parsed(write_run_report(fake.run(tmp_path / "first", "dpo", status="interrupted")))
    assert_safe(page)
    losses = [row["loss"] for row in read_metrics(tmp_path / "first" / METRICS_FILE) if row["kind"] == "train"]
    assert "This dpo run was interrupted. From the first to the last measurement: " in page.text
    assert f"loss {losses[0]:.4g} → {losses[-1]:.4g}, held-out loss 0.6732 → 0.6531, held-out accuracy" in page.text
    for text in ("75", "3.7 GB", "method.beta", "prompts_per_step", "torch", "ab" * 32):
        assert text in page.text
    seconds = sum(row.get("seconds", 0) for row in read_metrics(tmp_path / "first" / METRICS_FILE))
    assert f"{int(seconds // 60)} min {round(seconds) % 60:02d} s" in page.text


def test_numbers_that_are_not_finite_are_gaps_and_said(tmp_path):
    log = MetricsLog(fake.run(tmp_path / "run", "sft") / METRICS_FILE)
    log.append(76, "train", {"loss": float("nan"), "lr": 1e-6, "never_finite": float("inf")})
    log.close()
    page = parsed(write_run_report(tmp_path / "run"))
    assert "Steps with numbers that are not finite (NaN or infinity): 1." in page.text
    assert "Never finite" not in page.text, "a metric without one finite value has no curve"
    assert "75 points" in page.text and "nan" not in page.text.lower().split()


def test_a_run_without_a_step_has_a_page(tmp_path):
    fake.run(tmp_path / "run", "sft", steps=0, status="failed")
    (tmp_path / "run" / METRICS_FILE).unlink(missing_ok=True)
    page = parsed(write_run_report(tmp_path / "run"))
    assert "There are no finished steps yet." in page.text and "This sft run failed." in page.text


def test_the_same_run_gives_the_same_page(tmp_path):
    fake.run(tmp_path / "run", "sft")
    first = write_run_report(tmp_path / "run").read_bytes()
    assert write_run_report(tmp_path / "run").read_bytes() == first


def test_a_folder_without_a_run_is_refused(tmp_path):
    with pytest.raises(UserError, match="there is no run here"):
        write_run_report(tmp_path)


@pytest.mark.parametrize(
    ("content", "named"),
    [("{", "JSON"), ('{"sectoins": []}', "headline"), ('{"headline": "", "sections": []}', "meta")],
)
def test_a_malformed_evaluation_is_named(tmp_path, content, named):
    (tmp_path / "evaluation.json").write_text(content)
    with pytest.raises(UserError, match=named) as error:
        write_quickstart_report(tmp_path)
    assert str(tmp_path / "evaluation.json") in str(error.value)


@pytest.mark.parametrize(
    ("source", "href"),
    [
        ("dpo/evaluation.json#/accuracy", "./dpo/evaluation.json#/accuracy"),
        ("a b.json#/x y", "./a%20b.json#/x%20y"),
        ("missing.json#/x", None), ("javascript:alert(1)", None), ("https://evil.example/dpo/evaluation.json", None), ("/etc/passwd", None),
        ("../outside.json", None), ("dpo/../../outside.json", None), ("#/x", None), ("", None), ("dpo", None),
    ],
)  # fmt: skip
def test_links_lead_only_to_files_beside_the_report(tmp_path, source, href):
    root = tmp_path / "root"
    (root / "dpo").mkdir(parents=True)
    for file in (root / "dpo" / "evaluation.json", root / "a b.json", tmp_path / "outside.json"):
        file.write_text("{}")
    assert link_to_source(root, source) == href


def test_a_scheme_is_no_link_even_where_a_file_has_its_name(tmp_path):
    (tmp_path / "javascript:alert(1)").write_text("")
    assert link_to_source(tmp_path, "javascript:alert(1)") == "./javascript%3Aalert%281%29"


def test_the_report_needs_neither_torch_nor_transformers():
    code = "import sys, preftune.evaluation.reports.page, preftune.statistics; sys.exit(bool({'torch', 'transformers'} & set(sys.modules)))"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


# --- online reinforcement learning ------------------------------------------------------------------------------------------------

ONLINE_ORDER = [
    "Score", "Score of the second judge", "KL to the reference, per response", "Perplexity under the reference model", "Response length",
    "Entropy per token", "Clip fraction", "Explained variance", "Finished responses", "Repetition",
]  # fmt: skip


@pytest.fixture(scope="module")
def online(tmp_path_factory) -> Parsed:
    return parsed(write_run_report(fake.online(tmp_path_factory.mktemp("online") / "run")))


def test_an_online_run_shows_first_what_tells_how_it_goes(online):
    page = online
    assert_safe(page)
    titles = [page.text.index(f"{title} of run") for title in ONLINE_ORDER]
    assert titles == sorted(titles) and max(titles) < page.text.index("Loss of run")
    main = page.text[: page.text.index("More curves")]
    assert "Loss of run" not in main and "Repetition of run" in main
    assert "Warning" not in page.text and "score on held-out prompts" in page.text and ", loss" not in page.text
    rest = page.text[page.text.index("More curves") :]
    for name in (
        "Score std",
        "Step kl",
        "Sampler gap",
        "Prompts drawn",
        "Value loss",
        "Time per rollout",
        "Lowest and highest score",
    ):
        assert name in rest
    for band in ("Score low", "Gold high", "Response tokens p10"):
        assert band not in page.text, "what a band shows has no chart of its own"


@pytest.mark.parametrize(
    ("held_out", "said"),
    [
        ([0.5, 0.4], "From the first to the last measurement: score on held-out prompts 0.5 → 0.4."),
        ([0.4], "From the first to the last measurement: score on held-out prompts 0.4."),
        ([], "From the first to the last measurement: score on training prompts 0.5 → 0.9."),
    ],
)
def test_the_headline_speaks_of_held_out_prompts_where_there_are_some(tmp_path, held_out, said):
    """The score on training prompts rises while that on others falls."""
    manifest = read_manifest(fake.run(tmp_path, "sft", steps=1))
    rows = [{"step": step, "kind": "train", "score": score, "prompts_drawn": 4} for step, score in ((1, 0.5), (9, 0.9))]
    rows += [{"step": 9 * n, "kind": "eval", "score": score} for n, score in enumerate(held_out)]
    assert summarize_run(manifest, rows).endswith(said)


@pytest.mark.long
def test_without_a_second_judge_it_has_no_chart(tmp_path):
    page = parsed(write_run_report(fake.online(tmp_path / "run", gold=False)))
    assert "Score of the second judge" not in page.text and "Score of run" in page.text


def test_held_out_scores_and_lengths_have_their_bands(tmp_path):
    from preftune.evaluation.reports.curves import ONLINE_CURVES, _curve_series

    rows = read_metrics(fake.online(tmp_path / "run") / METRICS_FILE)
    lines = {curve.title: {line.name: line for line in _curve_series(curve, rows)} for curve in ONLINE_CURVES}
    held, drawn = lines["Score"]["held out"], lines["Score"]["sampled"]
    assert drawn.low is None and [high - low for high, low in zip(held.high, held.low)] == pytest.approx([0.6] * 4)
    assert lines["Score of the second judge"]["held out"].high is not None
    assert set(lines["Response length"]["sampled"].low) == {20.0} and lines["Response length"]["held out"].low is None


def test_a_student_s_report_says_how_far_it_is_from_its_teacher(tmp_path):
    folder, log = fake.run(tmp_path / "run", "sft", steps=0), MetricsLog(tmp_path / "run" / METRICS_FILE)
    for step, gap in enumerate((0.8, 0.5, 0.25), 1):
        log.append(step, "train", {"loss": gap, "teacher_gap": gap, "prompts_drawn": 8.0, "seconds": 1.0})
        log.append(step, "eval", {"teacher_gap": gap, "records": 4.0})
    log.close()
    page = parsed(write_run_report(folder))
    assert "distance from the teacher on held-out prompts 0.8 → 0.25" in page.text
    assert "Held-out distance from the teacher" in page.text and "0.25 nats" in page.text


@pytest.mark.long
def test_an_alarm_is_said_at_the_top_in_a_sentence(tmp_path):
    folder = fake.online(tmp_path / "run", alarm=True)
    page = parsed(write_run_report(folder))
    said = "Warning after rollout 20 (step 40): the gold score fell from 0.7 to 0.1."
    assert said in page.text and page.text.index(said) < page.text.index("Curves")
    assert "./alarm.json" in [a["href"] for a in page.all("a")]
    kept = [line for line in (folder / METRICS_FILE).read_text().splitlines(keepends=True) if "alarm" not in line]
    (folder / METRICS_FILE).write_text("".join(kept))
    assert "Warning" not in parsed(write_run_report(folder)).text, "a run that went back to before its alarm has none"


def test_responses_of_the_newest_and_the_first_rollout_are_shown(online):
    page = online
    assert page.text.index("Because 11.") < page.text.index("Because 1.")
    for text in ("best, score 2, 5 tokens", "worst, score −1, 5 tokens", "random, score –, 5 tokens", "Rollout 11"):
        assert text in page.text
    assert "./rollouts/11/shown.json" in [a["href"] for a in page.all("a")]


@pytest.mark.long
def test_responses_and_alarms_stay_text(tmp_path):
    folder = fake.online(tmp_path / "run", rollouts=2, alarm=True)
    shown = []
    for payload in PAYLOADS:
        one = {"which": payload, "prompt": payload, "response": payload, "score": 1.0, "tokens": 3, "finish": payload}
        shown += [one, one | {"prompt": [{"role": payload, "content": payload}] * 2}]
    (folder / "rollouts" / "1" / "shown.json").write_text(json.dumps(shown))
    (folder / "alarm.json").write_text(json.dumps(dict.fromkeys(["rollout", "step", "said"], " ".join(PAYLOADS))))
    page = parsed(write_run_report(folder))
    assert_safe(page)
    text = page.text.replace("\x00", "�")
    assert min(text.count(payload.replace("\x00", "�")) for payload in PAYLOADS) >= 11


@pytest.mark.parametrize("content", ["{", "{}", '[{"which": "best"}]'])
def test_a_malformed_file_of_responses_is_named(tmp_path, content):
    folder = fake.online(tmp_path / "run", rollouts=2)
    (folder / "rollouts" / "11" / "shown.json").write_text(content)
    with pytest.raises(UserError, match="cannot read the responses of a rollout") as error:
        write_run_report(folder)
    assert "rollouts/11/shown.json" in str(error.value)


def test_an_accuracy_is_drawn_at_its_value() -> None:
    charts = [
        _accuracy_chart(ReportSection(title="T", metrics=(Metric(name="m", value=v, unit="accuracy"),)))
        for v in (0.2, 0.9, 0.9)
    ]
    assert charts[0] != charts[1] == charts[2]


# ---- the page with answers side by side


def test_an_answer_that_was_cut_off_ends_with_three_dots(tmp_path: Path) -> None:
    record = Example("Why?", (Response("Because it", finished=False), Response("Because <so>.")))
    page = write_unjudged_comparison(
        tmp_path, [record], {"models": ["a", "b"], "files": [], "n": 1, "temperature": 0.0, "max_new_tokens": 2}, 0
    )
    html = page.read_text(encoding="utf-8")
    assert "it</mark> …</span>" in html and "…" not in html.partition("&lt;")[2]


# ---- where early stopping keeps an older model, reports show that model's result


def test_the_result_is_that_of_the_model_that_was_kept(tmp_path: Path) -> None:
    output = tmp_path / "run"
    words = command("sft", tiny.save(tmp_path / "model"), output, "lr=0.3", "max_steps=9", "eval_every=1")
    words += ["early_stopping.metric=loss", "early_stopping.patience=2"]
    for _ in ("trained", "asked again"):
        train(words)
        losses = {row["step"]: row["loss"] for row in read_run_metrics(output) if row["kind"] == "eval"}
        best = min(losses, key=lambda step: losses[step])
        manifest = read_manifest(output)
        assert manifest is not None and manifest.final_step == best < max(losses)
    ranking = rank_runs(read_runs([output]))
    assert ranking is not None and ranking.results[0].value == losses[best]
    assert f"The final model is that of step {best}." in render_run_report(output)
