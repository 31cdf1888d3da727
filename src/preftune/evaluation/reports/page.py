"""`report.html`: a self-contained page about a run or a quickstart, with a link to the file behind every number.

Text from models and data is untrusted: jinja2 and the charts escape it, links point only to files next to the report,
and the page's Content-Security-Policy forbids scripts and requests.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path, PurePosixPath
from typing import Any
from urllib.parse import quote

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup, escape

from preftune.data.images import address, read_image
from preftune.errors import UserError
from preftune.evaluation.ability import ABILITY_FILE, ability, cost, hollow, remedy
from preftune.evaluation.reports import words
from preftune.evaluation.reports.charts import Interval, interval_chart
from preftune.evaluation.reports.contents import (
    EVALUATION_FILE,
    Quickstart,
    ReportAnswers,
    ReportSection,
    Shown,
    read_json,
    turns,
)
from preftune.evaluation.reports.curves import Row, figures, is_online, numeric, smoothed
from preftune.evaluation.reports.drawings import images, inline, verdicts
from preftune.evaluation.reports.weak import RESULT_FILE, gap
from preftune.language import from_json, language, plural, speaking, t
from preftune.runs.card import ways_of
from preftune.runs.directory import ALARM_FILE, CHANGE_FILE, FINAL, RESPONSES_FILE
from preftune.runs.durable import explained, replace_file
from preftune.runs.manifest import RUN_FILE, RunManifest, read_manifest
from preftune.runs.metrics import METRICS_FILE, read_metrics
from preftune.runs.other_programs import name_of
from preftune.text import any_of
from preftune.training.figures import describe_second_half_with_advice, hint_warning

REPORT_FILE = "report.html"
FILES = (RUN_FILE, METRICS_FILE, CHANGE_FILE, ALARM_FILE, RESPONSES_FILE, ABILITY_FILE, RESULT_FILE)
"""The files that a run's report is built from."""
SHOWN_GENERATIONS = 6
HELD_OUT = (
    ("score", "Held-out score", ""),
    ("teacher_gap", "Held-out distance from the teacher", "nats"),
    ("accuracy", "Held-out accuracy", "accuracy"),
    ("loss", "Held-out loss", ""),
)
"""The held-out metrics that summarize a run, most important first: key, name and unit."""


@dataclass(frozen=True, slots=True)
class ShownRollout:
    """The sample responses that a rollout saved for inspection."""

    number: int
    file: str
    shown: tuple[Shown, ...]


def write(run_dir: Path) -> Path:
    """Write `report.html` for a run or a quickstart, in the terminal's language, and return its path.

    Raises UserError if there is no run, or if one of its files cannot be read.
    """
    with speaking():
        if read_manifest(run_dir) is None and (run_dir / EVALUATION_FILE).exists():
            return write_quickstart(run_dir)
        return save(run_dir / REPORT_FILE, render(run_dir))


def render(run_dir: Path, *, home: str = "") -> str:
    """Render a run's report as HTML. In the web app, `home` is the URL of the page to link back to."""
    manifest = read_manifest(run_dir)
    if manifest is None:
        raise UserError(
            "there is no run here",
            where=str(run_dir),
            fix=t("Give the output folder of a training run, with its {file}.", RUN_FILE),
        )
    rows = read_rows(run_dir)
    image_pairs = images(run_dir)
    weak_to_strong = gap(run_dir)
    if weak_to_strong:
        summary = weak_to_strong.facts
    else:
        summary = held_out_result(manifest.until_final(rows)) | _facts(rows, bool(image_pairs))
    sentence = f"{run_sentence(manifest, rows)} {_change(run_dir)}".strip()
    last_evaluation = next((row for row in reversed(rows) if row["kind"] == "eval"), {})
    warnings = [line for line in (_alarm(run_dir, rows), hint_warning(rows), hollow(run_dir)) if line]
    forgetting = ability(run_dir)
    answers = _answers(run_dir)
    rollouts = _responses(run_dir)
    final = run_dir / FINAL
    usage = ways_of(final, str(final), name_of(run_dir)) if final.is_dir() and not home else ()
    template = environment().get_template("run.html")
    return template.render(
        title=run_dir.resolve().name,
        run=manifest,
        sentence=sentence,
        second_half=describe_second_half_with_advice(last_evaluation),
        facts=summary,
        bad_rows=sum("nonfinite" in row for row in rows),
        warnings=warnings,
        ability=forgetting,
        cost=forgetting and cost(forgetting),
        remedy=forgetting and remedy(forgetting),
        models=weak_to_strong,
        answers=answers,
        responses=rollouts,
        images=image_pairs,
        verdicts=verdicts(image_pairs),
        inline=partial(inline, run_dir),
        figures=figures(rows, run_dir.resolve().name),
        smoothed=smoothed(rows),
        details=_details(manifest),
        files=_present(run_dir, [*FILES, *(rollout.file for rollout in rollouts)]),
        root=run_dir,
        home=home,
        ways=usage,
    )


def _finite_values(rows: Sequence[Row], metric: str, kind: str = "train") -> list[float]:
    return [value for _, value in numeric(rows, metric, kind) if value is not None]


def _facts(rows: Sequence[Row], has_images: bool) -> dict[str, str]:
    """Return the steps, time, tokens (or images) and memory that a run used."""
    seconds = _finite_values(rows, "seconds")
    tokens = _finite_values(rows, "tokens")
    steps_label = t("Rounds") if any("score_selected" in row for row in rows) else t("Steps")
    tokens_label = t("Images") if has_images else t("Tokens")
    return {
        steps_label: words.number(max((row["step"] for row in rows), default=None)),
        t("Training time"): words.duration(sum(seconds) if seconds else None),
        tokens_label: words.number(sum(tokens) if tokens else None),
        t("Peak memory"): words.size(max(_finite_values(rows, "peak_memory"), default=None)),
    }


def write_quickstart(root: Path) -> Path:
    """Write `root/report.html` from `root/evaluation.json` and the runs of its stages; return its path.

    Raises UserError when a file is missing or malformed.
    """
    with speaking():
        return save(root / REPORT_FILE, _quickstart(root))


def _quickstart(root: Path) -> str:
    results = read_json(
        root / EVALUATION_FILE, Quickstart, "the results of a quickstart", "Run `preftune quickstart` again."
    )
    files = [
        EVALUATION_FILE,
        *(f"{stage.run}/{name}" for stage in results.stages for name in (RUN_FILE, METRICS_FILE, REPORT_FILE)),
    ]
    scores = [(generation.scores.before, generation.scores.after) for generation in results.generations]
    changes = [after - before for before, after in scores if before is not None and after is not None]
    shares = []
    if results.checked:
        shares = [metric for metric in results.sections[0].metrics if metric.unit == "accuracy" and metric.n]
    # With a rule's scores, the first section is shown as `shares` instead of a chart.
    section_charts = [
        None if results.checked and index == 0 else _accuracy_chart(section)
        for index, section in enumerate(results.sections)
    ]
    curves = []
    for stage in results.stages:
        if charts := figures(read_rows(root / stage.run), t(stage.name)):
            curves.append((stage, charts))
    template = environment().get_template("quickstart.html")
    return template.render(
        title=t(results.headline),
        sentence=t(results.detail),
        results=results,
        shares=shares,
        section_charts=section_charts,
        curves=curves,
        better=sum(change > 0 for change in changes),
        worse=sum(change < 0 for change in changes),
        compared=len(changes),
        more=results.generations[1:],
        shown=SHOWN_GENERATIONS,
        files=_present(root, files),
        root=root,
    )


def run_sentence(manifest: RunManifest, rows: list[Row]) -> str:
    """Describe how a run ended and what changed between its first and last measurement."""
    ends = {
        "running": "This {method} run is still running.",
        "interrupted": "This {method} run was interrupted.",
        "stopped": "This {method} run was stopped.",
        "finished": "This {method} run finished.",
        "failed": "This {method} run failed.",
    }
    candidates = (
        ("score", "eval", "score on held-out prompts"),
        ("score", "train", "score on training prompts"),
        ("gold", "eval", "score of the second judge on held-out prompts"),
        ("gold", "train", "score of the second judge on training prompts"),
        ("teacher_gap", "eval", "distance from the teacher on held-out prompts"),
        ("teacher_gap", "train", "distance from the teacher on training prompts"),
        ("loss", "train", "loss"),
        ("loss", "eval", "held-out loss"),
        ("accuracy", "eval", "held-out accuracy"),
    )
    judge_metrics = ("score", "gold", "teacher_gap")
    with_held_out = {metric for metric in judge_metrics if numeric(rows, metric, "eval")}
    online = is_online(rows)
    changes = []
    for metric, kind, name in candidates:
        if online and metric not in judge_metrics:
            continue
        if kind == "train" and metric in with_held_out:  # held-out scores say more than those on training prompts
            continue
        values = _finite_values(rows, metric, kind)
        min_values = 1 if metric in with_held_out else 2
        if len(values) < min_values:
            continue
        unit = "accuracy" if metric == "accuracy" else ""
        if len(values) > 1:
            values = [values[0], values[-1]]
        measured = [words.quantity(value, unit) for value in values]
        changes.append(f"{t(name)} {' → '.join(measured)}")
    change = final = ""
    if changes:
        change = t(" From the first to the last measurement: {changes}.", changes=t(", ").join(changes))
    if manifest.final_step is not None:
        final = t(" The final model is that of step {step}.", step=words.number(manifest.final_step))
    return t(ends[manifest.status], method=manifest.method) + change + final


def held_out_result(rows: Sequence[Row]) -> dict[str, str]:
    """Format the latest value of the most important held-out metric with its 95% interval. Empty if there is none."""
    for metric, name, unit in HELD_OUT:
        last = next((row for row in reversed(rows) if row["kind"] == "eval" and row.get(metric) is not None), None)
        if last is not None:
            between = words.interval(last.get(f"{metric}_low"), last.get(f"{metric}_high"), unit)
            return {t(name): words.quantity(last[metric], unit) + (f" ({between})" if between != words.DASH else "")}
    return {}


def _responses(run_dir: Path) -> list[ShownRollout]:
    """Read the samples of the latest and the first rollout that saved any. Raises UserError for a corrupt file."""
    numbers = sorted(
        int(file.parent.name) for file in run_dir.glob("rollouts/*/shown.json") if file.parent.name.isdigit()
    )
    files = {number: f"rollouts/{number}/shown.json" for number in [*numbers[-1:], *numbers[:1]]}
    rollouts = []
    for number, name in files.items():
        samples = read_json(run_dir / name, tuple[Shown, ...], "the responses of a rollout", "Remove the file.")
        rollouts.append(ShownRollout(number, name, samples))
    return rollouts


def _alarm(run_dir: Path, rows: Sequence[Row]) -> str:
    """Describe the alarm, or return "" if the metrics log has none (the run may have resumed from before it)."""
    if not any(row.get("alarm") for row in rows) or not (run_dir / ALARM_FILE).exists():
        return ""
    with explained("reading the alarm", run_dir / ALARM_FILE):
        alarm = json.loads((run_dir / ALARM_FILE).read_text())
    text = "Warning after rollout {rollout} (step {step}): {said}. The score may mislead: read the responses below."
    return t(text, alarm["rollout"], alarm["step"], from_json(alarm["said"]))


def _answers(run_dir: Path) -> ReportAnswers | None:
    """Read the model's responses before and after training, if the run saved them."""
    file = run_dir / RESPONSES_FILE
    if not file.exists():
        return None
    return read_json(file, ReportAnswers, "the responses of a run", "Remove the file.")


def _change(run_dir: Path) -> str:
    """Describe how a run in rounds changed the held-out score, from its `change.json`. Empty for other runs."""
    file = run_dir / CHANGE_FILE
    if not file.exists():
        return ""
    change = json.loads(file.read_text())
    text = "The held-out score changed by {change} (95% interval {low} to {high}, {prompts} prompts)."
    signed = {name: f"{change[name]:+.3f}" for name in ("change", "low", "high")}
    return t(text, prompts=change["prompts"], **signed)


def link(root: Path, source: str) -> str | None:
    """Return the URL of a `file#fragment` next to the report, or None unless the file is inside `root`."""
    name, _, place = source.partition("#")
    path = PurePosixPath(name)
    if not name or path.is_absolute() or ".." in path.parts or "\\" in name or not (root / path).is_file():
        return None
    if place:
        return f"./{quote(name)}#{quote(place, safe='/~')}"
    return f"./{quote(name)}"


@cache
def environment() -> Environment:
    """Return the jinja2 environment of the report templates, with their filters."""
    environment = Environment(
        loader=PackageLoader("preftune.evaluation.reports"),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters |= {
        "number": words.number,
        "duration": words.duration,
        "size": words.size,
        "quantity": words.quantity,
        "fixed": words.fixed,
        "interval": words.interval,
        "breakable": _breakable,
        "turns": turns,
        "ticks": _ticks,
        "underlined": _underlined,
        "svg": Markup,  # only for the output of charts.py, which escapes its text
    }
    environment.globals |= {
        "link": link,
        "home": "",
        "embedded": lambda image: address(read_image(image)),
        "t": t,
        "plural": plural,
        "language": language,
    }
    return environment


def save(path: Path, page: str) -> Path:
    """Write the page and return its path."""
    with explained("writing the report", path):
        replace_file(path, page.encode("utf-8", "replace"))
    return path


def read_rows(run_dir: Path) -> list[Row]:
    """Return the rows of the run's `metrics.jsonl`, or none before its first step."""
    if not (run_dir / METRICS_FILE).exists():
        return []
    return [*read_metrics(run_dir / METRICS_FILE)]


def _present(root: Path, files: list[str]) -> list[str]:
    return [name for name in dict.fromkeys(files) if link(root, name)]


def _breakable(place: str) -> Markup:
    """Mark up a path so that a browser may break it only after / and #."""
    return Markup("<wbr>").join(re.findall(r"[^/#]*[/#]+|[^/#]+", place))


def _wrap_odd_parts(parts: Sequence[str], template: Markup) -> Markup:
    """Join the escaped parts, with every second one placed in `template`."""
    return Markup("").join(template.format(part) if index % 2 else escape(part) for index, part in enumerate(parts))


def _ticks(text: str) -> Markup:
    """Mark up text between backticks as code."""
    return _wrap_odd_parts(text.split("`"), Markup("<code>{}</code>"))


def _underlined(text: str, phrases: Sequence[str]) -> Markup:
    """Underline each occurrence of `phrases` in the text."""
    if not phrases:
        return escape(text)
    return _wrap_odd_parts(any_of(phrases).split(text), Markup("<u>{}</u>"))


def _accuracy_chart(section: ReportSection) -> str | None:
    metrics = [metric for metric in section.metrics if metric.unit == "accuracy" and metric.value is not None]
    rows = [Interval(t(metric.name), metric.value or 0.0, metric.low, metric.high) for metric in metrics]
    if not rows:
        return None
    return interval_chart(rows, title=t(section.title), chance=section.chance)


def _details(manifest: RunManifest) -> dict[str, dict[str, str]]:
    """Return the manifest as key-value tables."""
    tables: dict[str, Mapping[str, Any]] = {
        "Config": flat(manifest.config),
        "Data (SHA-256)": manifest.data,
        "Versions": manifest.sessions[-1].versions if manifest.sessions else {},
        "Sessions": {
            session.started: t("{status}, {n} threads", status=t(session.status), n=session.threads)
            for session in manifest.sessions
        },
    }
    formatted = {}
    for name, table in tables.items():
        if table:
            formatted[name] = {key: shown(value) for key, value in table.items()}
    return formatted


def flat(value: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten nested settings to dotted keys."""
    settings: dict[str, Any] = {}
    for key, inner in value.items():
        if isinstance(inner, Mapping) and inner:
            settings |= flat(inner, f"{prefix}{key}.")
        else:
            settings[f"{prefix}{key}"] = inner
    return settings


def shown(value: object) -> str:
    """Format a setting's value as text."""
    if isinstance(value, str):
        return value
    return json.dumps(value, ensure_ascii=False)
