"""Several objectives in one run: shares, judges, metrics, resuming, audit, alarms and diagnosis."""

from __future__ import annotations

import json
import signal
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from rich.console import Console

from preftune.cli.main import resolve_arguments
from preftune.data.packing.order import DataCursor
from preftune.errors import UserError
from preftune.evaluation.reports.page import render_run_report
from preftune.training.diagnosis import Outcome, diagnose_metrics, diagnose_run
from preftune.training.online.objective_monitor import detect_objective_hacking
from preftune.training.online.objective_order import ObjectiveOrder
from preftune.training.prepared import check_run
from tests.sentence_model import sentence_model  # noqa: F401
from tests.training import runs
from tests.training.online import small

RULES = """
def high(example, response):
    assert example.meta["kind"] == "second", "it got another objective's prompt"
    return 100 + len(response.text) % 5

def refusal(example, response):
    return float("sorry" in response.text)
"""


@pytest.fixture(scope="module")
def second(tmp_path_factory) -> Path:
    """Prompts of a second objective, one of which the main objective has too, and their rules."""
    folder = tmp_path_factory.mktemp("second")
    texts = ["Say 0!", *(f"Name {i}." for i in range(11))]
    rows = [{"prompt": [{"role": "user", "content": text}], "kind": "second"} for text in texts]
    (folder / "second.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (folder / "rules.py").write_text(RULES)
    return folder


def add_objective(second: Path, rule: str = "high", share: float = 0.5, name: str = "second") -> tuple[str, ...]:
    settings = {"data": second / "second.jsonl", "judge": f"{second}/rules.py:{rule}", "share": share}
    return tuple(f"objectives.{name}.{key}={value}" for key, value in settings.items())


def configure(place: Path, *more: str, method: str = "grpo"):
    return resolve_arguments(small.words(place, place / "unused", method, *more))[1]


def test_every_rollout_has_the_shares_and_every_objective_goes_through_its_prompts(place):
    members = [list(range(12)), [12, 13, 14, 15], list(range(16, 66))]
    order = ObjectiveOrder(24, configure(place, "epochs=2"), members, [12, 6, 6])
    everything = order.next(DataCursor(), 1000)
    assert len(everything) == 48
    for start in range(0, 48, 8):
        rollout = order.next(order.after(DataCursor(), start), 8)
        assert rollout == everything[start : start + 8]
        assert [sum(prompt in own for prompt in rollout) for own in members] == [4, 2, 2]
    counts = Counter(everything)
    assert [{counts[prompt] for prompt in own} for own in members] == [{2}, {3}, {0, 1}]
    assert order.count_passes(DataCursor(1, 12)) == pytest.approx([18 / 12, 9 / 4, 9 / 50])


@pytest.mark.long
@pytest.mark.parametrize("method", ["grpo", "remax"])
def test_each_objective_has_its_own_judge_and_metrics(method, place, second, tmp_path):
    more = ("prompts_per_step=4", "max_steps=3", "eval_every=3", f"judge=[{place}/rule.py:rule,finished]")
    rows = small.trained(place, tmp_path / "run", method, *add_objective(second), *more)
    for row in rows:
        assert row["objective/main/prompts"] == row["objective/second/prompts"] == 2
        assert row["objective/main/score"] <= 2 and row["objective/second/score"] >= 100
        assert row["objective/main/score"] == pytest.approx(
            row["objective/main/score_rule"] + row["objective/main/score_finished"]
        )
        assert row["score"] == pytest.approx((row["objective/main/score"] + row["objective/second/score"]) / 2)
    final = [row for row in runs.rows(tmp_path / "run") if row["kind"] == "eval"][-1]
    assert final["objective/main/score"] <= 2 and final["objective/second/score"] >= 100
    assert final["objective/main/records"] + final["objective/second/records"] == final["records"]
    if method == "grpo":
        page = render_run_report(tmp_path / "run")
        assert "Score of the objective main" in page and "Score of the objective second" in page
        assert "second (" in diagnose_run(tmp_path / "run").line


@pytest.mark.long
def test_a_killed_run_ends_with_the_same_bytes(place, second, tmp_path):
    more = (*add_objective(second, share=0.7), "prompts_per_step=3", "method.redraw=1", "max_steps=4")
    log = tmp_path / "log"
    assert runs.run(small.words(place, tmp_path / "whole", "grpo", *more), log) == 0, log.read_text()
    words = small.words(place, tmp_path / "run", "grpo", *more)
    for failpoint in ("rollout.scored:kill:1", "rollout.kept:kill:3"):
        assert runs.run(words, log, failpoint=failpoint) == -signal.SIGKILL, log.read_text()
    assert runs.run(words, log) == 0, log.read_text()
    runs.assert_same(tmp_path / "run", tmp_path / "whole", last_only=True)
    recorded = json.loads((tmp_path / "run" / "run.json").read_text())["data"]
    assert {str(second / "second.jsonl"), "objectives.second.judge.use"} <= recorded.keys()


@pytest.mark.long
@pytest.mark.parametrize("expects_refusals", [False, True])
def test_the_audit_names_the_objective_and_allows_expected_refusals(expects_refusals, place, second, tmp_path, capsys):
    more = (*add_objective(second, "refusal"), f"objectives.second.expects_refusals={str(expects_refusals).lower()}")
    words = small.words(place, tmp_path / "run", "grpo", *more, "prompts_per_step=12", "max_steps=1")
    warning = "second: The judge prefers a constant refusal"
    assert runs.train(words) == 0
    assert (warning in capsys.readouterr().err) != expects_refusals
    console = Console(record=True, width=500)
    assert check_run(*resolve_arguments(words), console)
    assert (warning in console.export_text()) != expects_refusals


@pytest.mark.long
@pytest.mark.usefixtures("sentence_model")
def test_generated_instructions_as_an_objective(place, tmp_path, capsys):
    from preftune.judges.instructions.prompts import generate_prompts, write_prompts

    write_prompts(generate_prompts(8, ["Say hi."], max_instructions=1), tmp_path / "if.jsonl")
    judge = "{use: follows_instructions, options: {content_checks: false}}"
    objective = f"objectives={{format: {{data: {tmp_path}/if.jsonl, judge: {judge}, share: 0.5}}}}"
    more = (objective, "max_steps=1", "max_length=200", "tokens_per_microbatch=400")
    (row,) = small.trained(place, tmp_path / "run", "grpo", *more)
    assert 0 <= row["objective/format/score"] <= 1
    assert "format: Columns: prompt, instruction_id_list, kwargs, task\n" in capsys.readouterr().err  # all are used


@pytest.mark.parametrize(
    ("name", "more", "message"),
    [
        ("main", (), "choose another name"),
        ("second", ("objectives.third={data: sample:hh_pairs, judge: length, share: 0.5}",), "add up to 1"),
        ("second", ("dense={steps: length}",), "cannot be combined"),
    ],
)
def test_objectives_that_cannot_work_are_refused(name, more, message, place, second):
    with pytest.raises(UserError, match=message):
        configure(place, *add_objective(second, name=name), *more)


def make_history(**trends: tuple[float, float]) -> list[dict[str, float]]:
    """Twenty rollouts in which each metric `OBJECTIVE__NAME` goes from one value to another, with a little noise."""
    rng = np.random.default_rng(0)
    columns = {
        f"objective/{name.replace('__', '/')}": np.linspace(*ends, 20) + rng.normal(0, 0.01, 20)
        for name, ends in trends.items()
    }
    return [{name: float(values[index]) for name, values in columns.items()} for index in range(20)]


def test_refusals_raise_an_alarm_only_where_they_are_not_expected(place, second):
    config = configure(place, *add_objective(second), "objectives.second.expects_refusals=true")
    rising = {"main__score": (0.2, 0.6), "second__score": (0.1, 0.9), "second__refusals": (0.1, 0.9)}
    assert detect_objective_hacking(make_history(**rising, main__refusals=(0.05, 0.05)), config) is None
    spreading = detect_objective_hacking(make_history(**rising, main__refusals=(0.05, 0.6)), config)
    assert spreading.startswith("main: the score rose") and "refusals" in spreading
    unexpected = detect_objective_hacking(make_history(**rising), configure(place, *add_objective(second)))
    assert unexpected.startswith("second: ")


def test_a_gain_in_one_objective_does_not_hide_a_loss_in_another():
    def diagnose(main: tuple[float, float], passes: float = 0.9):
        history = make_history(main__score=main, second__score=(0.1, 0.9))
        fixed = {"kind": "train", "prompts_drawn": 8, "grad_norm": 1.0, "objective/main/passes": 0.9}
        fixed |= {"objective/second/passes": passes, "objective/main/prompts": 4, "objective/second/prompts": 4}
        rows = [{"step": step, **fixed, **row} for step, row in enumerate(history, 1)]
        for step, index in ((0, 0), (20, 1)):
            row = {"kind": "eval", "step": step}
            for name, score in (("main", main[index]), ("second", 0.1 if passes > 1 else (0.1, 0.9)[index])):
                own = {"score": score, "score_low": score - 0.02, "score_high": score + 0.02, "records": 50}
                row |= {f"objective/{name}/{key}": value for key, value in own.items()}
            rows.append(row)
        return diagnose_metrics(rows, {"lr": 1e-5, "epochs": 1})

    assert diagnose((0.4, 0.6)).outcome is Outcome.LEARNED
    worse = diagnose((0.6, 0.4))
    assert worse.outcome is Outcome.GOT_WORSE and worse.finding.startswith("main (it got worse)")
    assert "second (it learned)" in worse.line and "larger share" in worse.line
    memorised = diagnose((0.4, 0.6), passes=4)
    assert memorised.outcome is Outcome.OVERFITTED and "smaller share" in memorised.line
