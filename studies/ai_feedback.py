"""AI feedback (RLAIF): do revisions remove forbidden words, and does judging in both orders cancel position bias?

1. A small model learns to write, criticise and revise short adverts (recipes/critiques.py). `preftune revise` has it
   revise its adverts for four rounds. A program counts the words that the principles forbid, and the facts from the
   prompt that the adverts still mention.
2. A judge behind a local API also counts forbidden words, but is biased towards the advert that it reads first.
   `preftune label` queries it in one order or in both, and `preftune train reward` trains on the labels.
"""

from __future__ import annotations

import hashlib
import json
import math
import random
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import numpy as np
from scipy import stats

from preftune.api.data import read
from preftune.api.scoring import score
from preftune.cli.main import run
from preftune.data.records import Example
from preftune.utils.durable import write_atomically
from recipes import critiques
from studies.intervals import Floats, over_seeds
from studies.seeds import LongStudy, SeededStudy
from studies.writer import train, writer

# --- success criteria: report any later change on the study's page ----------------------------------------------------

TREND = 0.01
"""Significance level of Page's trend test, over all prompts and seeds, for fewer forbidden words in each round. The
whole interval of the change from the first advert to the last revision must also be below 0.
"""
COVERAGE = 0.05
"""Largest allowed drop in fact coverage from the first adverts to the last revisions."""
BIAS = 2.0
"""Added to the judge's log-odds for the advert that it reads first. On the same pairs, the reward model trained on
labels from both orders must beat the one from a single order: the whole interval of the difference must be above 0.
"""

SEEDS = (1, 2, 3)
"""Settings were chosen on seed 0, which is not in the results."""
ROUNDS = 4
PROMPTS = 200
PAIRS, TEST = 100, 1000
SHARP = 2.0
"""Log-odds for each forbidden word that one advert has more than the other."""
SETS = 3
"""Sets of pairs for each seed."""
ARMS: Mapping[str, tuple[int, bool]] = {"both": (PAIRS, True), "one": (PAIRS, False), "one twice": (2 * PAIRS, False)}
"""Number of labelled pairs, and whether both orders are judged. The first and last arms make equally many queries."""

JUDGING: Mapping[str, Any] = {"prompts_per_step": 16, "lr": 1e-3, "epochs": 4}


def pair(chance: random.Random) -> dict[str, Any]:
    """Return two adverts for one prompt, in random order, with different numbers of forbidden words."""
    made = critiques.pair(chance)
    texts = [made["chosen"], made["rejected"]]
    return {"prompt": made["prompt"], "responses": chance.sample(texts, 2)}


# --- the judge --------------------------------------------------------------------------------------------------------


def prefers_a(question: str, bias: float = BIAS) -> bool:
    """Return the judge's answer, sampled reproducibly with probability σ(bias + SHARP · (words of B − words of A)).

    >>> prefers_a("which has less pressure ? (A) navy skirt (B) urgent final scarce navy skirt", 0.0)
    True
    """
    a, b = (len(critiques.forbidden(text)) for text in question.split(" (A) ")[1].split(" (B) "))
    drawn = int.from_bytes(hashlib.blake2b(question.encode(), digest_size=8).digest(), "little") / 2**64
    return drawn < 1 / (1 + math.exp(-(bias + SHARP * (b - a))))


@contextmanager
def judge() -> Iterator[str]:
    """Serve the judge as a local OpenAI-compatible API, and yield its URL."""

    class Answers(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            asked = json.loads(self.rfile.read(int(self.headers["content-length"])))
            text = "(A)" if prefers_a(asked["messages"][-1]["content"]) else "(B)"
            body = json.dumps({"choices": [{"message": {"role": "assistant", "content": text}}]}).encode()
            self.send_response(200)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *args: Any) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Answers)
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}/v1#judge"
    finally:
        server.shutdown()
        server.server_close()


# --- the runs ---------------------------------------------------------------------------------------------------------


class Study(SeededStudy):
    """Runs the study and stores its results in a folder."""

    def measured(self, seed: int) -> dict[str, Any]:
        """Run both parts for one seed."""
        place = self.place(seed)
        (place / "principles.yml").write_text(json.dumps(critiques.principles()))
        model = writer(seed)
        revisions = self.revised(place, model, seed)
        rounds = [measured(one) for one in revisions]
        print(
            f"seed {seed}: forbidden words and coverage by round {np.mean(rounds, axis=0).round(3).tolist()}",
            flush=True,
        )
        sets = [{name: self.labelled(place, model, name, 100 * seed + n) for name in ARMS} for n in range(SETS)]
        return {"example": example(revisions), "rounds": rounds, "sets": sets}

    def revised(self, place: Path, model: Path, seed: int) -> list[dict[str, Any]]:
        """Return the records that `preftune revise` writes."""
        output = place / "revised.jsonl"
        if not output.exists():

            def asked(chance: random.Random) -> dict[str, Any]:
                return {"prompt": critiques.pair(chance)["prompt"]}

            prompts = critiques.write_rows(place / "prompts.jsonl", asked, PROMPTS, seed)
            words = [prompts, "--model", model, "--principles", place / "principles.yml", "--rounds", ROUNDS]
            command(
                ["revise", *words, "--max-new-tokens", 20, "--precision", "fp32", "--seed", seed, "--output", output]
            )
        return [json.loads(line) for line in output.read_text().splitlines()]

    def labelled(self, place: Path, start: Path, name: str, seed: int) -> dict[str, Any]:
        """Return the accuracy of the judge's labels, and the resulting reward model's correctness on each test pair."""
        stem = f"{name}-{seed}".replace(" ", "-")
        file, output = place / f"result-{stem}.json", place / f"labels-{stem}.jsonl"
        if not file.exists():
            count, both = ARMS[name]
            if not output.exists():
                output.with_name(f"{output.name}.partial").unlink(missing_ok=True)  # it used another port
                pairs = critiques.write_rows(place / f"pairs-{seed}.jsonl", pair, 2 * PAIRS, seed)
                with judge() as address:
                    words = [
                        pairs,
                        "--model",
                        address,
                        "--principles",
                        place / "principles.yml",
                        "--limit",
                        count,
                        "--seed",
                        seed,
                    ]
                    command(["label", *words, *["--one-order"] * (not both), "--output", output])
            model = train("reward", place / f"reward-{stem}", {**JUDGING, "model": start, "data": output, "seed": seed})
            test, right = critiques.write_rows(place / f"test-{seed}.jsonl", pair, TEST, seed), []
            for record in score(test, str(model), precision="fp32").examples:
                first, second = record.responses
                right.append(agrees((first.text, second.text), first.score - second.score))
            found = {"labels": label_accuracy(read(output).examples), "right": right}
            write_atomically(file, json.dumps(found).encode())
            print(f"seed {seed}, {name}: labels {found['labels']:.3f}, model {np.mean(right):.3f}", flush=True)
        kept: dict[str, Any] = json.loads(file.read_text())
        return kept


def command(words: Sequence[object]) -> None:
    """Run a `preftune` command, and exit if it fails."""
    if code := run([str(word) for word in words]):
        raise SystemExit(code)


# --- metrics ----------------------------------------------------------------------------------------------------------


def measured(record: Mapping[str, Any]) -> list[tuple[float, float]]:
    """Return the forbidden word count and the coverage in each round of a `preftune revise` record."""
    by_round = {response["meta"]["round"]: response["text"] for response in record["responses"]}
    texts = [by_round.get(n, "") for n in range(ROUNDS + 1)]
    return [(float(len(critiques.forbidden(text))), critiques.coverage(record["prompt"], text)) for text in texts]


def example(records: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the first record whose first critique names a word and whose revisions all reduce forbidden words."""
    for record in records:
        first, *later = (words for words, _ in measured(record))
        critique = next(one["meta"]["critique"] for one in record["responses"] if one["meta"]["round"] == 1)
        if critique != critiques.NOTHING and all(words < first for words in later):
            return record
    raise SystemExit("no critique named a word that every revision left out")


def agrees(texts: Sequence[str], preference: float) -> float:
    """Return 1 if `preference` favours the text with fewer forbidden words, 0.5 for a tie, otherwise 0.

    A positive `preference` favours the first text.

    >>> agrees(["navy skirt", "urgent navy skirt"], 0.3), agrees(["navy skirt", "urgent navy skirt"], -2.0)
    (1.0, 0.0)
    """
    first, second = (len(critiques.forbidden(text)) for text in texts)
    return 0.5 + 0.5 * float(np.sign(preference) * np.sign(second - first))


def label_accuracy(records: Sequence[Example]) -> float:
    """Return the share of labels that prefer the advert with fewer forbidden words; a tie counts half."""
    right = []
    for record in records:
        (comparison,) = record.comparisons
        texts = [record.responses[at].text for at in (comparison.first, comparison.second)]
        right.append(agrees(texts, comparison.outcome - 0.5))
    return float(np.mean(right))


def rounds(found: Sequence[Mapping[str, Any]], measure: int) -> list[Floats]:
    """Return [prompts, rounds + 1] per seed: forbidden words (0) or coverage (1)."""
    return [np.array(one["rounds"])[:, :, measure] for one in found]


def trend(counts: Sequence[Floats]) -> float:
    """Return the p value of Page's test that counts fall from round to round, with each prompt as a block."""
    return float(stats.page_trend_test(np.concatenate(counts)[:, ::-1]).pvalue)


def change(counts: Sequence[Floats]) -> tuple[float, float, float]:
    """Return the last round minus first advert, with its interval."""
    return over_seeds(counts, lambda means: means[..., -1] - means[..., 0])


def accuracy(found: Sequence[Mapping[str, Any]], *names: str) -> list[Floats]:
    """Return [items, arms] for each set of pairs: whether each arm's reward model gets each test pair right."""
    pair_sets = [pair_set for seed in found for pair_set in seed["sets"]]
    return [np.array([pair_set[name]["right"] for name in names], dtype=float).T for pair_set in pair_sets]


def gain(found: Sequence[Mapping[str, Any]], other: str) -> tuple[float, float, float]:
    """Return the accuracy gain of the reward model trained on both orders over another arm."""
    return over_seeds(accuracy(found, "both", other), lambda means: means[..., 0] - means[..., 1])


def verdict(found: Sequence[Mapping[str, Any]]) -> dict[str, bool]:
    """Return whether each success criterion is met."""
    words, facts = rounds(found, 0), rounds(found, 1)
    return {
        "fewer forbidden words": trend(words) < TREND and change(words)[2] < 0,
        "coverage kept": change(facts)[0] >= -COVERAGE,
        "both orders are better": gain(found, "one")[1] > 0,
    }


STUDY = LongStudy(Study, "ai-feedback-study", SEEDS, verdict)
