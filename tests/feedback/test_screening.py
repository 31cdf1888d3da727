"""Screening pays: with equally many labels, a reward model learns more from annotators who agree with the researcher."""

from __future__ import annotations

import gzip
import json
import re
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from preftune.data.formats.order import pairwise_preferences
from preftune.evaluation.ratings import fit_logistic_regression
from preftune.feedback.database import open_database
from preftune.feedback.export import build_training_records
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.work import assign_next_item, submit_annotation
from tests.feedback.projects import people

LABELS, ANNOTATORS, CARELESS, GOLD, WORDS = 200, 12, 8, 20, 64


def real_pairs(folder: Path) -> tuple[list[Item], list[tuple[str, str]]]:
    """Pairs with a clear winner, as gold items with the better response first; and held-out (better, worse) of other prompts."""
    items, held_out = [], []
    file = folder / "alpaca_eval" / "annotations_gpt4_vs_davinci003.jsonl.gz"
    for row in map(json.loads, gzip.decompress(file.read_bytes()).splitlines()):
        texts = [row["output_1"], row["output_2"]]
        if row["preference"] not in (1, 2) or not all(map(str.strip, texts)):
            continue
        better, worse = texts if row["preference"] == 1 else texts[::-1]
        if zlib.crc32(row["instruction"].encode()) % 4:
            items.append(
                Item(row["instruction"], [(better, None), (worse, None)], gold={"winner": 0, "both_bad": False})
            )
        elif len(held_out) < 800:
            held_out.append((better, worse))
    return [items[n] for n in np.random.default_rng(0).permutation(len(items))[:400]], held_out


def judged(folder: Path, items: list[Item], screened: bool) -> list[tuple[str, str]]:
    """(better, worse) of the first LABELS judgements. Careless annotators toss a coin, the others are right in 9 of 10 cases."""
    engine, rng = open_database(str(folder)), np.random.default_rng(1)
    task = add_task(engine, "pairs", "pair")
    add_items(engine, task, items[:GOLD] if screened else [])
    add_items(engine, task, [one._replace(gold=None) for one in items[GOLD:]])
    team, count, quiz = (
        people(engine, ANNOTATORS),
        0,
        {frozenset(text for text, _ in one.responses) for one in items[:GOLD]},
    )
    while count < LABELS:
        for person in list(team):
            if count == LABELS:
                break
            item = assign_next_item(engine, person, b"any")
            if item is None:  # they did not pass
                team.remove(person)
                continue
            right = rng.random() < (0.5 if person <= CARELESS else 0.9)
            submit_annotation(
                engine,
                person,
                item.assignment,
                {"choice": "ab"[item.shown.index(0 if right else 1)]},
                str(item.assignment),
            )
            count += not screened or frozenset(item.texts) not in quiz
    records, _ = build_training_records(engine)
    engine.dispose()
    ordered = [(one.responses[0].text, one.responses[1].text, pairwise_preferences(one)[0, 1]) for one in records]
    return [(a, b) if won > 0.5 else (b, a) for a, b, won in ordered]


def features(text: str) -> NDArray[Any]:
    """Which words a response has, its length, lines and digits."""
    words = re.findall(r"\w+", text.lower())
    counts = np.bincount([zlib.crc32(word.encode()) % WORDS for word in words], minlength=WORDS)
    return np.array(
        [
            *counts / max(np.linalg.norm(counts), 1),
            *np.log1p([len(text), text.count("\n"), len(re.findall(r"\d", text))]),
        ]
    )


def accuracy(labels: list[tuple[str, str]], held_out: list[tuple[str, str]]) -> float:
    """Held-out accuracy of a linear Bradley-Terry reward model."""
    differences = lambda pairs: np.array([features(better) - features(worse) for better, worse in pairs])
    weights, _ = fit_logistic_regression(differences(labels), np.ones(len(labels)), 2 * np.eye(WORDS + 3))
    return float(np.mean(differences(held_out) @ weights > 0))


@pytest.mark.slow
def test_a_reward_model_learns_more_from_screened_annotators(shared_data: Path, tmp_path: Path) -> None:
    """8 of 12 annotators do not care. Both reward models learn from 200 labels of real pairs."""
    items, held_out = real_pairs(shared_data)
    everybody, screened = judged(tmp_path / "all", items, False), judged(tmp_path / "screened", items, True)
    assert len(everybody) == len(screened) == LABELS
    before, after = accuracy(everybody, held_out), accuracy(screened, held_out)
    print(f"held-out accuracy: {before:.3f} from everybody, {after:.3f} after screening")
    assert after > before + 0.03
