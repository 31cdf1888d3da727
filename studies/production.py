"""Three rounds of learning from simulated users' thumbs, through `preftune serve` and the `openai` client.

    python -m studies.production HH_FILE --output runs/production

HH_FILE is the training split of HH helpful-base (`.jsonl.gz`); its short opening questions are the prompts. The users
like an answer that opens like an encyclopedia, with "The", "A" or "An", and press the wrong thumb 20% of the time.
The judge of each round knows the preference and makes no mistakes. Answers are a few tokens long, so that the study
runs on one CPU core. A stopped study continues.
"""

from __future__ import annotations

import argparse
import gzip
import json
import os
import random
import re
import secrets
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

CRITERIA = """
1. Round 1 promotes its candidate.
2. The thumbs-up rate in round 3 is at least 15 points above that in round 1, and in no round is it more than 10 points
   below that of the round before.
3. With the thumbs of round 1 replaced by coin flips, the candidate is not promoted.
4. With 500 more votes in round 1 from one user who always presses the wrong thumb, the round ends as it did without.
5. No request fails while the server switches models.
"""
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
NOISE = 0.2
ROUNDS = 3
USERS = 30
CHATS_PER_ROUND = 120
HELD_OUT_PROMPTS = 100
PILOT_PROMPTS = 170
"""The first prompts are left out: a pilot on them chose the preference, the learning rate and the judge."""
MAX_PROMPT_WORDS = 10
ANSWER_TOKENS = 4
TEMPERATURE = 0.7
BAD_VOTES = 500
TRAINING = ("epochs=1", "lr=5e-4", "show_responses=0", "eval_limit=2", "eval_every=null", "save_every=1000")


def is_liked(answer: str) -> bool:
    """The users' hidden preference."""
    return bool(re.match(r"\s*(The|An?) ", answer))


def press_thumb(question: str, answer: str, who: str) -> int:
    """Return a user's thumb, which is wrong with probability `NOISE`."""
    is_mistake = random.Random(f"{who} {question} {answer}").random() < NOISE
    return 1 if is_liked(answer) != is_mistake else -1


def judge(prompts: Sequence[Any], completions: Sequence[Any], **columns: Any) -> list[float]:
    """Score answers by the hidden preference."""
    texts = [answer if isinstance(answer, str) else answer[-1]["content"] for answer in completions]
    return [float(is_liked(text)) for text in texts]


def load_questions(file: Path) -> list[str]:
    """Return the short opening questions of HH in a fixed random order, without those of the pilot."""
    with gzip.open(file, "rt", encoding="utf-8") as lines:
        dialogues = [json.loads(line)["chosen"] for line in lines]
    openings = {dialogue.split("\n\nHuman: ")[1].split("\n\nAssistant:")[0].strip() for dialogue in dialogues}
    questions = sorted(question for question in openings if len(question.split()) <= MAX_PROMPT_WORDS)
    random.Random(0).shuffle(questions)
    return questions[PILOT_PROMPTS:]


def build_messages(question: str) -> list[Any]:
    """Return the prompt. A system turn replaces SmolLM2's default one, which is longer than the question."""
    return [{"role": "system", "content": "Help."}, {"role": "user", "content": question}]


@contextmanager
def run_server(project: Path) -> Iterator[Any]:
    """Run `preftune serve` on the project, and yield an `openai` client that does not retry."""
    import openai

    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    key = secrets.token_urlsafe()
    command = [sys.executable, "-m", "preftune", "serve", "--record", str(project), "--port", str(port)]
    server = subprocess.Popen(command, env={**os.environ, "PREFTUNE_FEEDBACK_KEY": key})
    client = openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key=key, max_retries=0, timeout=1200)
    try:
        while server.poll() is None:
            with suppress(openai.APIConnectionError):
                client.models.list()
                break
            time.sleep(1)
        yield client
    finally:
        server.terminate()
        server.wait()


def collect_feedback(client: Any, questions: Sequence[str], live: str) -> dict[str, Any]:
    """Let the users ask the questions and rate the answers, once the server has switched to the model `live`."""
    switching = 1
    while ask(client, "Hello?", "probe").model != live:
        switching += 1
        time.sleep(5)

    def chat(number: int) -> tuple[int, str]:
        user = f"user-{number % USERS}"
        completion = ask(client, questions[number], user)
        answer = completion.choices[0].message.content
        thumb = press_thumb(questions[number], answer, user)
        client.post("/feedback", body={"id": completion.id, "rating": thumb, "user": user}, cast_to=object)
        return thumb, answer

    with ThreadPoolExecutor(USERS) as pool:
        thumbs, answers = zip(*pool.map(chat, range(len(questions))), strict=True)
    liked = sum(map(is_liked, answers))
    counts = {"chats": len(thumbs), "thumbs_up": thumbs.count(1), "liked": liked, "switching_requests": switching}
    return {"model": live, **counts, "answers": answers[:8]}


def ask(client: Any, question: str, user: str) -> Any:
    """Send one chat request."""
    sampling = {"max_tokens": ANSWER_TOKENS, "temperature": TEMPERATURE}
    return client.chat.completions.create(model="live", messages=build_messages(question), user=user, **sampling)


def run_round(project: Path, prompts: Path) -> dict[str, Any]:
    """Run `preftune feedback next-round`, and return its outcome."""
    from preftune.cli.main import run
    from preftune.feedback.database import open_database
    from preftune.feedback.round_status import get_round_status

    words = ["--project", str(project), "--runs", str(project / "runs"), "--prompts", str(prompts)]
    words += ["--judge", f"{__file__}:judge", "--limit", str(HELD_OUT_PROMPTS)]
    words += ["--temperature", str(TEMPERATURE), "--max-new-tokens", str(ANSWER_TOKENS)]
    for setting in TRAINING:
        words += ["--set", setting]
    if run(["feedback", "next-round", *words]):
        raise SystemExit("the round failed")
    status = get_round_status(open_database(str(project)))
    assert status is not None
    return {"state": status.state, "sentences": list(map(str, status.sentences))}


def fork_first_round(source: Path, project: Path, variant: str) -> None:
    """Copy the exchanges of round 1 to a new project, with `random` thumbs or with an `attacker`'s votes added."""
    from preftune.feedback.database import open_database
    from preftune.feedback.deployments import ensure_live_model
    from preftune.feedback.exchanges import list_exchanges_with_feedback, record_exchange

    first_round = list_exchanges_with_feedback(open_database(str(source)))[:CHATS_PER_ROUND]
    engine = open_database(str(project))
    ensure_live_model(engine, MODEL, "base")
    rng = random.Random(0)
    for exchange in first_round:
        record_exchange(engine, replace(exchange, rating=rng.choice((1, -1))) if variant == "random" else exchange)
    for number in range(BAD_VOTES if variant == "attacker" else 0):
        exchange = rng.choice(first_round)
        wrong = -1 if is_liked(exchange.answer) else 1
        record_exchange(engine, replace(exchange, completion_id=f"bad-{number}", end_user="attacker", rating=wrong))


def main() -> None:
    """Run the steps that have no result yet."""
    from preftune.feedback.database import open_database
    from preftune.feedback.deployments import ensure_live_model

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, metavar="HH_FILE")
    parser.add_argument("--output", type=Path, default=Path("runs/production"))
    arguments = parser.parse_args()
    project = arguments.output / "main"
    engine = open_database(str(project))
    file = arguments.output / "results.json"
    results = json.loads(file.read_text()) if file.exists() else {}

    def save(name: str, result: dict[str, Any]) -> None:
        results[name] = result
        file.write_text(json.dumps(results, indent=1))
        print(name, json.dumps(result), flush=True)

    questions = load_questions(arguments.data)
    prompts = arguments.output / "held-out.jsonl"
    rows = [json.dumps({"prompt": build_messages(question)}) for question in questions[-HELD_OUT_PROMPTS:]]
    prompts.write_text("\n".join(rows))
    ensure_live_model(engine, MODEL, "base")
    if f"traffic {ROUNDS}" not in results:
        with run_server(project) as client:
            for number in range(1, ROUNDS + 1):
                if f"traffic {number}" not in results:
                    asked = questions[(number - 1) * CHATS_PER_ROUND : number * CHATS_PER_ROUND]
                    live = ensure_live_model(engine, MODEL, "base")
                    save(f"traffic {number}", collect_feedback(client, asked, live.name))
                if number < ROUNDS and f"round {number}" not in results:
                    save(f"round {number}", run_round(project, prompts))
    for variant in ("random", "attacker"):
        if variant not in results:
            fork_first_round(project, arguments.output / variant, variant)
            save(variant, run_round(arguments.output / variant, prompts))
    if f"round {ROUNDS}" not in results:  # last, because no other step depends on it
        save(f"round {ROUNDS}", run_round(project, prompts))
    print(CRITERIA)


if __name__ == "__main__":
    main()
