"""Seconds per GRPO rollout with and without `rollout.asynchronous`, when sampling runs on separate hardware.

    python -m benchmarks.asynchronous

A mock vLLM server samples with the policy's weights, and waits as long as a server on a separate GPU would take.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

from preftune.runs.metrics import read_metrics
from tests import tiny
from tests.sampling.fake_vllm import Fake
from tests.sampling.served import Served
from tests.servers import running
from tests.training import prompted, runs

ROLLOUTS, STEPS = 6, 8
WAIT = 1.0
"""Seconds that the mock server waits before it responds, on top of its sampling time."""


def seconds(place: Path, *more: str) -> tuple[float, float]:
    """Return the mean seconds per rollout including its steps, and the part spent waiting for responses.

    The first rollout is not counted.
    """
    with running(Fake()) as fake:
        Served(fake, place / "model")
        fake.delay = WAIT
        settings = {
            "rollout.engine": "vllm",
            "rollout.vllm.urls": fake.url,
            "rollout.prompts": 4,
            "prompts_per_step": 4,
            "rollout.n": 4,
            "rollout.max_new_tokens": 3,
            "max_length": 64,
            "method.passes": STEPS,
            "save_every": "null",
            "show_responses": 0,
            "threads": 1,
        }
        output = Path(tempfile.mkdtemp(dir=place))
        assert runs.train(prompted.words(place, output, "grpo", settings, more)) == 0
    rows = [row for row in read_metrics(output / "metrics.jsonl") if row["kind"] == "train"][STEPS:]
    return sum(row["seconds"] for row in rows) / (ROLLOUTS - 1), sum(row.get("seconds_sampling", 0) for row in rows) / (
        ROLLOUTS - 1
    )


def main() -> None:
    """Print the table."""
    with tempfile.TemporaryDirectory() as folder:
        tiny.save(Path(folder) / "model", scale=2.0, hidden_size=256, intermediate_size=768)
        place = prompted.with_prompts(Path(folder), (f"Say {i}!" for i in range(4 * ROLLOUTS)))
        print("| the server waits | in turns | asynchronous |\n| --- | --- | --- |", flush=True)
        both = seconds(place), seconds(place, "rollout.asynchronous=true", "method.importance_cap=2")
        cells = [f"{whole:.1f} s, of them {waited:.1f} s waiting" for whole, waited in both]
        print(f"| {WAIT:g} s | {cells[0]} | {cells[1]} |")


if __name__ == "__main__":
    main()
