"""`report.html`: one self-contained page about a run or a quickstart, with a link to the file behind every number.

Text from models and data is not trusted: jinja2 and the charts escape it, links go only to files next to the report, and the page's
Content-Security-Policy forbids scripts and requests.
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
from preftune.evaluation.reports.contents import EVALUATION_FILE, Quickstart, ReportAnswers, ReportSection, Shown, read_json, turns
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
"""What the report of a run is made from."""
SHOWN_GENERATIONS = 6
HELD_OUT = (
    ("score", "Held-out score", ""),
    ("teacher_gap", "Held-out distance from the teacher", "nats"),
    ("accuracy", "Held-out accuracy", "accuracy"),
    ("loss", "Held-out loss", ""),
)
"""What says most about a run: metric, name and unit, the most important first."""


@dataclass(frozen=True, slots=True)
class ShownRollout:
    """The responses that a rollout saved for people to read."""

    number: int
    file: str
    shown: tuple[Shown, ...]


def write(run_dir: Path) -> Path:
    """Write `report.html` into the directory of a run or a quickstart and return its path. Its language is that of the terminal.

    Raises UserError when there is no run, or when one of its files cannot be read.
    """
    with speaking():
        if read_manifest(run_dir) is None and (run_dir / EVALUATION_FILE).exists():
            return write_quickstart(run_dir)
        return save(run_dir / REPORT_FILE, render(run_dir))


def render(run_dir: Path, *, home: str = "") -> str:
    """The report of a run as HTML. For the web app, `home` is the address of the page that leads here."""
    manifest = read_manifest(run_dir)
    if manifest is None:
        raise UserError(
            "there is no run here", where=str(run_dir), fix=t("Give the output folder of a training run, with its {file}.", RUN_FILE)
        )
    rows, pictures = read_rows(run_dir), images(run_dir)
    seconds, tokens, memory = (
        [value for _, value in numeric(rows, name) if value is not None] for name in ("seconds", "tokens", "peak_memory")
    )
    models = gap(run_dir)
    facts = models.facts if models else held_out_result(manifest.until_final(rows)) | _facts(rows, seconds, tokens, memory, bool(pictures))
    return environment().get_template("run.html").render(
        title=run_dir.resolve().name,
        run=manifest,
        sentence=f"{run_sentence(manifest, rows)} {_change(run_dir)}".strip(),
        second_half=describe_second_half_with_advice(next((row for row in reversed(rows) if row["kind"] == "eval"), {})),
        facts=facts,
        bad_rows=sum("nonfinite" in row for row in rows),
        warnings=[line for line in (_alarm(run_dir, rows), hint_warning(rows), hollow(run_dir)) if line],
        ability=(tested := ability(run_dir)),
        cost=tested and cost(tested),
        remedy=tested and remedy(tested),
        models=models,
        answers=_answers(run_dir),
        responses=(shown := _responses(run_dir)),
        images=pictures,
        verdicts=verdicts(pictures),
        inline=partial(inline, run_dir),
        figures=figures(rows, run_dir.resolve().name),
        smoothed=smoothed(rows),
        details=_details(manifest),
        files=_present(run_dir, [*FILES, *(rollout.file for rollout in shown)]),
        root=run_dir,
        home=home,
        ways=ways_of(final, str(final), name_of(run_dir)) if (final := run_dir / FINAL).is_dir() and not home else (),
    )  # fmt: skip


def _facts(rows: Sequence[Row], seconds: list[float], tokens: list[float], memory: list[float], pictures: bool) -> dict[str, str]:
    """What a run took."""
    steps = words.number(max((row["step"] for row in rows), default=None))
    return {
        t("Rounds") if any("score_selected" in row for row in rows) else t("Steps"): steps,
        t("Training time"): words.duration(sum(seconds) if seconds else None),
        t("Images") if pictures else t("Tokens"): words.number(sum(tokens) if tokens else None),
        t("Peak memory"): words.size(max(memory, default=None)),
    }


def write_quickstart(root: Path) -> Path:
    """Write `root/report.html` from `root/evaluation.json` and the runs of its stages; return its path.

    Raises UserError when a file is missing or malformed.
    """
    with speaking():
        return save(root / REPORT_FILE, _quickstart(root))


def _quickstart(root: Path) -> str:
    results = read_json(root / EVALUATION_FILE, Quickstart, "the results of a quickstart", "Run `preftune quickstart` again.")
    files = [EVALUATION_FILE, *(f"{stage.run}/{name}" for stage in results.stages for name in (RUN_FILE, METRICS_FILE, REPORT_FILE))]
    scores = [(one.scores.before, one.scores.after) for one in results.generations]
    changes = [after - before for before, after in scores if before is not None and after is not None]
    return environment().get_template("quickstart.html").render(
        title=t(results.headline),
        sentence=t(results.detail),
        results=results,
        shares=[share for share in results.sections[0].metrics if share.unit == "accuracy" and share.n] if results.checked else [],
        section_charts=[None if results.checked and not n else _accuracy_chart(section) for n, section in enumerate(results.sections)],
        curves=[(stage, drawn) for stage in results.stages if (drawn := figures(read_rows(root / stage.run), t(stage.name)))],
        better=sum(change > 0 for change in changes),
        worse=sum(change < 0 for change in changes),
        compared=len(changes),
        more=results.generations[1:],
        shown=SHOWN_GENERATIONS,
        files=_present(root, files),
        root=root,
    )  # fmt: skip


def run_sentence(manifest: RunManifest, rows: list[Row]) -> str:
    """How a run ended and what changed from its first to its last measurement."""
    ends = {
        "running": "This {method} run is still running.", "interrupted": "This {method} run was interrupted.",
        "stopped": "This {method} run was stopped.", "finished": "This {method} run finished.", "failed": "This {method} run failed.",
    }  # fmt: skip
    told = (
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
    judged = ("score", "gold", "teacher_gap")
    held_out = {metric for metric in judged if numeric(rows, metric, "eval")}  # these say more than scores on training prompts
    changes = []
    for metric, kind, name in told[: 2 * len(judged)] if is_online(rows) else told:
        values = [value for _, value in numeric(rows, metric, kind) if value is not None]
        if len(values) < (1 if kind == "eval" and metric in held_out else 2) or (kind == "train" and metric in held_out):
            continue
        unit = "accuracy" if metric == "accuracy" else ""
        measured = [words.quantity(value, unit) for value in (values[:1] if len(values) > 1 else []) + values[-1:]]
        changes.append(f"{t(name)} {' → '.join(measured)}")
    change = t(" From the first to the last measurement: {changes}.", changes=t(", ").join(changes)) if changes else ""
    final = "" if manifest.final_step is None else t(" The final model is that of step {step}.", step=words.number(manifest.final_step))
    return t(ends[manifest.status], method=manifest.method) + change + final


def held_out_result(rows: Sequence[Row]) -> dict[str, str]:
    """The newest evaluation by the metric that matters most, with its 95% interval; empty without one."""
    for metric, name, unit in HELD_OUT:
        last = next((row for row in reversed(rows) if row["kind"] == "eval" and row.get(metric) is not None), None)
        if last is not None:
            between = words.interval(last.get(f"{metric}_low"), last.get(f"{metric}_high"), unit)
            return {t(name): words.quantity(last[metric], unit) + (f" ({between})" if between != words.DASH else "")}
    return {}


def _responses(run_dir: Path) -> list[ShownRollout]:
    """Responses of the newest and of the first rollout that saved some; empty for other runs. Raises UserError for a damaged file."""
    numbers = sorted(int(file.parent.name) for file in run_dir.glob("rollouts/*/shown.json") if file.parent.name.isdigit())
    files = {number: f"rollouts/{number}/shown.json" for number in [*numbers[-1:], *numbers[:1]]}
    read = lambda name: read_json(run_dir / name, tuple[Shown, ...], "the responses of a rollout", "Remove the file.")
    return [ShownRollout(number, name, read(name)) for number, name in files.items()]


def _alarm(run_dir: Path, rows: Sequence[Row]) -> str:
    """The alarm as a sentence; empty without one in the log (a run may have resumed from before it)."""
    if not any(row.get("alarm") for row in rows) or not (run_dir / ALARM_FILE).exists():
        return ""
    with explained("reading the alarm", run_dir / ALARM_FILE):
        said = json.loads((run_dir / ALARM_FILE).read_text())
    text = "Warning after rollout {rollout} (step {step}): {said}. The score may mislead: read the responses below."
    return t(text, said["rollout"], said["step"], from_json(said["said"]))


def _answers(run_dir: Path) -> ReportAnswers | None:
    """What the model answered before and after training, if the run has it."""
    file = run_dir / RESPONSES_FILE
    return read_json(file, ReportAnswers, "the responses of a run", "Remove the file.") if file.exists() else None


def _change(run_dir: Path) -> str:
    """How a run in rounds changed the held-out score, from its `change.json`; empty for other runs."""
    file = run_dir / CHANGE_FILE
    if not file.exists():
        return ""
    change = json.loads(file.read_text())
    text = "The held-out score changed by {change} (95% interval {low} to {high}, {prompts} prompts)."
    signed = {name: f"{change[name]:+.3f}" for name in ("change", "low", "high")}
    return t(text, prompts=change["prompts"], **signed)


def link(root: Path, source: str) -> str | None:
    """The link to a `file#place` next to the report; None unless the file is inside `root`."""
    name, _, place = source.partition("#")
    path = PurePosixPath(name)
    if not name or path.is_absolute() or ".." in path.parts or "\\" in name or not (root / path).is_file():
        return None
    return f"./{quote(name)}" + (f"#{quote(place, safe='/~')}" if place else "")


@cache
def environment() -> Environment:
    """The page templates with their filters."""
    environment = Environment(
        loader=PackageLoader("preftune.evaluation.reports"),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters |= {
        "number": words.number, "duration": words.duration, "size": words.size, "quantity": words.quantity, "fixed": words.fixed,
        "interval": words.interval, "breakable": _breakable, "turns": turns,
        "ticks": _ticks, "underlined": _underlined,
        "svg": Markup,  # only for the output of charts.py, which escapes its text
    }  # fmt: skip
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
    """The run's metrics; empty before its first step."""
    return [*read_metrics(run_dir / METRICS_FILE)] if (run_dir / METRICS_FILE).exists() else []


def _present(root: Path, files: list[str]) -> list[str]:
    return [name for name in dict.fromkeys(files) if link(root, name)]


def _breakable(place: str) -> Markup:
    """A path that a browser may break only after / and #."""
    return Markup("<wbr>").join(re.findall(r"[^/#]*[/#]+|[^/#]+", place))


def _ticks(text: str) -> Markup:
    """Text in which `names` between backticks are code."""
    return Markup("").join(Markup("<code>{}</code>").format(part) if n % 2 else escape(part) for n, part in enumerate(text.split("`")))


def _underlined(text: str, phrases: Sequence[str]) -> Markup:
    """The text with each of the phrases underlined."""
    if not phrases:
        return escape(text)
    parts = any_of(phrases).split(text)
    return Markup("").join(Markup("<u>{}</u>").format(part) if n % 2 else escape(part) for n, part in enumerate(parts))


def _accuracy_chart(section: ReportSection) -> str | None:
    shares = [one for one in section.metrics if one.unit == "accuracy" and one.value is not None]
    rows = [Interval(t(one.name), one.value or 0.0, one.low, one.high) for one in shares]
    return interval_chart(rows, title=t(section.title), chance=section.chance) if rows else None


def _details(manifest: RunManifest) -> dict[str, dict[str, str]]:
    """The manifest as tables of key and value."""
    last = manifest.sessions[-1] if manifest.sessions else None
    tables: dict[str, Mapping[str, Any]] = {
        "Config": flat(manifest.config),
        "Data (SHA-256)": manifest.data,
        "Versions": last.versions if last else {},
        "Sessions": {one.started: t("{status}, {n} threads", status=t(one.status), n=one.threads) for one in manifest.sessions},
    }
    return {name: {key: shown(value) for key, value in table.items()} for name, table in tables.items() if table}


def flat(value: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """All settings under their dotted keys."""
    settings: dict[str, Any] = {}
    for key, inner in value.items():
        settings |= flat(inner, f"{prefix}{key}.") if isinstance(inner, Mapping) and inner else {f"{prefix}{key}": inner}
    return settings


def shown(value: object) -> str:
    """A setting as text."""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
