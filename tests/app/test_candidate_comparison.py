"""A candidate's *Did it get better?* shows its round's answers and blind votes."""

from __future__ import annotations

from pathlib import Path

from sqlalchemy import Engine

from preftune.data.records import Example, Response
from preftune.evaluation.reports.side_by_side import write_side_by_side
from preftune.feedback import deployments
from preftune.feedback.new_items import Item, add_items, add_task
from tests.app.test_app import client, engine, runs
from tests.app.test_compare import Client, vote
from tests.app.test_runs import make_run

__all__ = ["client", "engine", "runs"]


def test_the_rounds_blind_votes_decide(client: Client, engine: Engine, runs: Path) -> None:
    folder = runs.resolve() / "round-1"
    make_run(folder, steps=2)
    (folder / "final").mkdir()
    (folder / "final" / "config.json").write_text('{"architectures": ["LlamaForCausalLM"]}')
    live = deployments.ensure_live_model(engine, "/models/base", "base")
    deployments.add_candidate(engine, str(folder / "final"), "round-1", parent=live.id)
    records = [Example(f"q{n}?", (Response(f"new {n}"), Response(f"old {n}")), id=f"r{n}") for n in range(30)]
    write_side_by_side(folder / "comparison", ["a", "b"], records, finished=True)
    items = [Item(f"q{n}?", [(f"new {n}", "round-1"), (f"old {n}", "base")], {"record": f"r{n}"}) for n in range(30)]
    add_items(engine, add_task(engine, "Which answer is better? (round-1)", "pair"), items)
    vote(engine, 1, lambda text: text.startswith("new"))
    page = client("admin").get("/compare?run=round-1").text
    assert "People prefer the new answers." in page and "Let both models answer" not in page
    assert "old" in page.partition("Before: base")[2].partition("After: round-1")[0]
