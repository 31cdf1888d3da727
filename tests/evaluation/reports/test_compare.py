"""Several runs on one page: parsed as a browser would."""

from pathlib import Path

import numpy as np
import pytest

from preftune.errors import UserError
from preftune.evaluation.reports.compare import rank_by_held_out_results, write_comparison
from preftune.evaluation.reports.curves import MetricsRow
from preftune.evaluation.reports.page import write_run_report
from preftune.evaluation.verdict import RunRanking, RunResult, rank_settings_over_seeds
from preftune.runs.manifest import RUN_FILE, read_manifest
from preftune.utils.durable import write_atomically
from tests.evaluation.reports import fake
from tests.evaluation.reports.test_charts import lines
from tests.evaluation.reports.test_page import assert_safe, parsed


@pytest.fixture
def runs(tmp_path: Path) -> list[Path]:
    """Two DPO runs with another learning rate and beta, and a reward model."""
    first, second, third = (fake.run(tmp_path / name, kind, steps=30, seed=n) for n, (name, kind) in enumerate(
        (("a/dpo", "dpo"), ("b/dpo", "dpo"), ("reward", "reward"))))  # fmt: skip
    manifest = read_manifest(second)
    config = {**manifest.config, "lr": 1e-6, "method": {"beta": 0.5}}
    write_atomically(second / RUN_FILE, manifest.model_copy(update={"config": config}).model_dump_json().encode())
    return [first, second, third]


def test_runs_lie_over_each_other_with_their_differing_settings(runs: list[Path], tmp_path: Path) -> None:
    write_run_report(runs[0])
    path = write_comparison(runs[:2])
    assert path == tmp_path / "comparison.html"
    page, html = parsed(path), path.read_text()
    assert_safe(page)
    differing = html[html.index('id="differing"') : html.index('id="curves"')]
    assert "method.beta" in differing and "lr" in differing and "prompts_per_step" not in differing
    assert "a/dpo" in page.text and "b/dpo" in page.text and "They differ in 2 of" in page.text
    assert 'href="./a/dpo/report.html"' in html and 'href="./b/dpo' not in html, "a report that is there has a link"
    assert "Accuracy, held out" in page.text and html.count("var(--series-2") > 3


def test_a_run_without_a_metric_keeps_the_others_colours(runs: list[Path], tmp_path: Path) -> None:
    from preftune.evaluation.reports import compare

    compared = [compare._read_run(folder, folder.name) for folder in (runs[2], runs[0])]
    chart = next(
        figure.svg for figure in compare._metric_charts(compared) if figure.title == "KTO's reference point, training"
    )
    assert lines(chart, 2) and not lines(chart, 1), "the reward model has no KL"


def test_a_folder_without_a_run_and_a_run_given_twice_are_refused(runs: list[Path], tmp_path: Path) -> None:
    with pytest.raises(UserError, match="there is no run here"):
        write_comparison([runs[0], tmp_path])
    with pytest.raises(UserError, match="given twice"):
        write_comparison([runs[0], runs[0]])


def result(value: float, half: float | None = None) -> list[MetricsRow]:
    """The metrics of a run with one evaluation."""
    ends = {} if half is None else {"accuracy_low": value - half, "accuracy_high": value + half}
    return [{"kind": "eval", "step": 1, "loss": 1 - value, "accuracy": value, **ends}]


def test_the_best_run_is_named_with_those_that_may_be_as_good(runs: list[Path]) -> None:
    manifest = read_manifest(runs[0])
    assert manifest is not None
    rank = lambda **rows: rank_by_held_out_results({name: (manifest, each) for name, each in rows.items()})
    ranked = rank(a=result(0.6, 0.05), b=result(0.7, 0.05), c=result(0.64, 0.05), failed=[])
    assert ranked is not None and [one.name for one in ranked.results] == ["b", "c", "a"]
    assert ranked.tied_with_best == ["c"], "0.06 < hypot(0.05, 0.05) < 0.1"
    assert "Highest held-out accuracy: b, 70.0% (65.0% to 75.0%). It cannot be told apart from c" in ranked.sentence()
    unclear = rank(a=result(0.6), b=result(0.7))
    assert unclear is not None and "no interval" in unclear.sentence()


@pytest.mark.parametrize(
    ("metric", "mode", "best"),
    [("margin", "max", "b"), ("margin", "min", "a"), ("loss", "min", "a"), (None, "min", "b")],
)
def test_runs_that_have_one_best_metric_are_ranked_by_it(
    metric: str | None, mode: str, best: str, runs: list[Path]
) -> None:
    manifest = read_manifest(runs[0])
    assert manifest is not None
    manifest = manifest.model_copy(update={"config": manifest.config | {"best_metric": metric, "best_mode": mode}})
    rows = {
        name: [{"kind": "eval", "step": 1, "loss": n, "accuracy": n / 2, "margin": 0.5 + n}]
        for n, name in enumerate("ab")
    }
    ranked = rank_by_held_out_results({name: (manifest, each) for name, each in rows.items()})
    assert ranked is not None and ranked.metric == (metric or "accuracy") and ranked.results[0].name == best


@pytest.mark.parametrize(
    ("metric", "best", "next_one", "said"), [("margin", 0.5, 0.2, "lower"), ("loss", 0.2, 0.5, "higher")]
)
def test_the_next_setting_is_lower_where_more_is_better(metric: str, best: float, next_one: float, said: str) -> None:
    values = {(name, seed): value + seed / 100 for name, value in (("a", best), ("b", next_one)) for seed in (1, 2)}
    results = [RunResult(f"{name}{seed}", value, None, None) for (name, seed), value in values.items()]
    ranked = rank_settings_over_seeds(
        RunRanking(metric, "Best", "", results), {f"{name}{seed}": (name, str(seed)) for name, seed in values}
    )
    assert f"The next one is b, {said} by 0.3 (0.3 to 0.3)." in ranked.sentence()


def test_losses_are_compared_prompt_by_prompt(runs: list[Path]) -> None:
    """0.01 is a clear difference where every prompt agrees, however much the prompts differ; noise of that size is none."""
    manifest, prompts = read_manifest(runs[0]), 40
    assert manifest is not None
    shares = lambda gap: {str(n): (n % 7 + gap(n)) / prompts for n in range(prompts)}
    losses = {
        "a": shares(lambda n: 0.0),
        "b": shares(lambda n: 0.01),
        "c": shares(lambda n: 0.01 if n % 2 else -0.0099),
    }
    rows = {
        name: (manifest, [{"kind": "eval", "step": 1, "loss": sum(each.values())}]) for name, each in losses.items()
    }
    ranked = rank_by_held_out_results(rows, losses)
    assert (
        ranked is not None
        and [one.name for one in ranked.results] == ["a", "c", "b"]
        and ranked.tied_with_best == ["c"]
    )
    assert ranked.behind(ranked.results[2]) == "0.01 (0.01 to 0.01)"
    without = rank_by_held_out_results(rows)
    assert without is not None and "no interval" in without.sentence()


@pytest.mark.parametrize("metric", ["loss", "accuracy"])
def test_twelve_equally_good_runs_are_not_told_apart(metric: str, runs: list[Path]) -> None:
    """The best of them lies far from the worst by chance alone: by pairs, seven of ten such sweeps would show a difference."""
    manifest, rng, claimed = read_manifest(runs[0]), np.random.default_rng(0), 0
    assert manifest is not None
    for _ in range(60):
        shares = {str(n): {str(k): share for k, share in enumerate(rng.normal(1, 1, 50) / 50)} for n in range(12)}
        rows: dict[str, list[MetricsRow]] = {
            name: [{"kind": "eval", "step": 1, "loss": sum(each.values())}]
            if metric == "loss"
            else result(0.6 + rng.normal(0, 0.05), 0.098)
            for name, each in shares.items()
        }
        ranked = rank_by_held_out_results({name: (manifest, each) for name, each in rows.items()}, shares)
        assert ranked is not None and ranked.metric == metric
        claimed += len(ranked.tied_with_best) < 11
    assert claimed <= 6


def test_results_on_other_held_out_records_and_losses_of_other_settings_are_not_compared(runs: list[Path]) -> None:
    manifest = read_manifest(runs[0])
    with_config = lambda **changed: manifest.model_copy(update={"config": {**manifest.config, **changed}})
    other_seed, other_beta = with_config(eval_fraction=0.1, seed=1), with_config(method={"beta": 1.0})
    assert rank_by_held_out_results({"a": (manifest, result(0.6)), "b": (other_seed, result(0.7))}) is None
    both = {"a": (manifest, result(0.6)), "b": (other_beta, result(0.7))}
    assert rank_by_held_out_results(both) is not None
    without_accuracy = {name: (run, [{"kind": "eval", "step": 1, "loss": 0.5}]) for name, (run, _) in both.items()}
    assert rank_by_held_out_results(without_accuracy) is None


def test_scores_of_other_judges_are_not_compared_and_other_inputs_do_not_matter(runs: list[Path]) -> None:
    manifest = read_manifest(runs[0])
    row: list[MetricsRow] = [{"kind": "eval", "step": 1, "score": 1.0}]

    def ranked(judge: str, sha: str, **inputs: str) -> object:
        """Two runs, the second one with this judge and further inputs."""
        first, second = (
            manifest.model_copy(
                update={"config": {**manifest.config, "judge": {"use": use}}, "data": {**manifest.data, **more}}
            )
            for use, more in (("runs/reward", {"judge.use": "ab"}), (judge, {"judge.use": sha, **inputs}))
        )
        return rank_by_held_out_results({"a": (first, row), "b": (second, row)})

    assert ranked("runs/reward", "ab") and ranked("runs/reward", "ab", critic="cd")
    assert ranked("length", "ab") is None and ranked("runs/reward", "trained again") is None


def test_a_held_out_file_that_changed_between_two_runs_is_another_one(runs: list[Path]) -> None:
    manifest = read_manifest(runs[0])
    config = {**manifest.config, "eval_data": {"path": ["test.jsonl"]}}
    first, same, changed = (
        manifest.model_copy(update={"config": config, "data": {"hh_pairs.jsonl": train, "test.jsonl": test}})
        for train, test in (("ab", "ab"), ("cd", "ab"), ("ab", "cd"))
    )
    assert rank_by_held_out_results({"a": (first, result(0.6)), "b": (same, result(0.7))}) is not None
    assert rank_by_held_out_results({"a": (first, result(0.6)), "b": (changed, result(0.7))}) is None


def test_runs_on_other_data_are_drawn_over_the_names_of_their_files_and_not_over_hashes(runs: list[Path]) -> None:
    for name, folder in zip("ab", runs[:2]):
        manifest = read_manifest(folder)
        config = {
            **manifest.config,
            "lr": 1e-6,
            "method": {},
            "data": {"path": [f"{name}.jsonl"]},
            "eval_data": {"path": ["test.jsonl"]},
        }
        changed = manifest.model_copy(update={"config": config, "data": {f"{name}.jsonl": name, "test.jsonl": "c"}})
        write_atomically(folder / RUN_FILE, changed.model_dump_json().encode())
    html = write_comparison(runs[:2]).read_text()
    results = html[html.index("Held-out results over") : html.index('id="curves"')].partition("</figure>")[0]
    assert "a.jsonl" in results and "SHA-256" not in results


def test_results_are_drawn_over_the_setting_with_most_values_with_a_line_for_each_other(runs: list[Path]) -> None:
    from preftune.evaluation.reports.compare import _render_over_settings

    names, manifest = ["a", "b", "c", "d"], read_manifest(runs[0])
    assert manifest is not None
    ranked = rank_by_held_out_results({name: (manifest, result(0.1 * n)) for n, name in enumerate(names, 1)})
    chart = _render_over_settings(
        ranked,
        {"lr": ["1e-5", "2e-5", "3e-5", "3e-5"], "method.beta": ["0.1", "0.1", "0.1", "0.5"]},
        {name: n for n, name in enumerate(names)},
    )
    assert "method.beta 0.1" in chart and "method.beta 0.5" in chart and "lr 1e-5" not in chart


def test_the_resolution_of_an_accuracy_is_one_pair(runs: list[Path]) -> None:
    manifest = read_manifest(runs[0])
    assert manifest is not None
    rows = [{"kind": "eval", "step": 1, "accuracy": 0.5, "compared": 16}]
    ranked = rank_by_held_out_results({"a": (manifest, rows), "b": (manifest, rows)})
    assert ranked is not None and ranked.resolution == 1 / 16
