"""`preftune serve` under load: concurrent chats beside one at a time, and the latency that the recording proxy adds.

`python -m benchmarks.serving chats` and `python -m benchmarks.serving proxy`. Times are given on two clocks: wall time,
and the CPU time of the server's processes. With one thread, the second is what an otherwise idle core would take.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import numpy as np
import psutil

from tests.servers import free_port

CHAT = "/v1/chat/completions"
QUESTIONS = Path(__file__).parents[1] / "src/preftune/data/sample/hh_pairs.jsonl"
LONG_MESSAGE_CHARACTERS = 4400
UPSTREAM = """
import sys, uvicorn
from tests.serving.upstream import Upstream
uvicorn.run(Upstream().app, port=int(sys.argv[-1]), log_level="error")
"""


class Server:
    """A server process, and its clocks."""

    def __init__(self, pid: int, port: int) -> None:
        self.client = httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=None)
        self.processes = [psutil.Process(pid)]

    def find_children(self) -> None:
        self.processes[1:] = self.processes[0].children()

    def read_clocks(self) -> np.ndarray:
        """Return wall time and CPU time, in seconds."""
        return np.array([time.perf_counter(), sum(sum(process.cpu_times()[:2]) for process in self.processes)])


@contextmanager
def start_server(*arguments: str) -> Iterator[Server]:
    port = free_port()
    with subprocess.Popen([sys.executable, *arguments, "--port", str(port)], stdout=subprocess.DEVNULL) as process:
        server = Server(process.pid, port)
        try:
            while process.poll() is None:
                with suppress(httpx.ConnectError):
                    server.client.get("/health")
                    break
                time.sleep(0.2)
            yield server
        finally:
            server.client.close()
            process.terminate()


class Answer(NamedTuple):
    first_token: np.ndarray
    """The clocks' advance from the request to its first token."""
    tokens: int
    text: str


def stream_chat(server: Server, model: str, question: str, tokens: int) -> Answer:
    body = {"model": model, "messages": [{"role": "user", "content": question}], "max_tokens": tokens, "seed": 0}
    body |= {"temperature": 0.7, "stream": True, "stream_options": {"include_usage": True}}
    start = server.read_clocks()
    first_token = start
    text = ""
    with server.client.stream("POST", CHAT, json=body) as response:
        for line in response.raise_for_status().iter_lines():
            if not line.startswith("data: {"):
                continue
            event = json.loads(line.removeprefix("data: "))
            if not text:
                first_token = server.read_clocks()
            text += "".join(choice["delta"].get("content", "") for choice in event["choices"])
    return Answer(first_token - start, event["usage"]["completion_tokens"], text)


def name_clocks(values: np.ndarray) -> dict[str, float]:
    return {"wall": round(float(values[0]), 2), "cpu": round(float(values[1]), 2)}


def measure_chats(server: Server, questions: Sequence[str], long_message: str, tokens: int) -> dict[str, Any]:
    model = server.client.get("/v1/models").json()["data"][0]["id"]
    stream_chat(server, model, "Hello", 3)  # loads the model
    server.find_children()
    with ThreadPoolExecutor(len(questions)) as pool:
        start = server.read_clocks()
        answers = [*pool.map(lambda question: stream_chat(server, model, question, tokens), questions)]
        elapsed = server.read_clocks() - start
        long_answer = pool.submit(stream_chat, server, model, long_message, 1)
        start = server.read_clocks()
        while server.read_clocks()[1] < start[1] + 0.3 and not long_answer.done():
            time.sleep(0.05)
        short_answer = stream_chat(server, model, questions[0], 1)
    waits = np.array([answer.first_token for answer in answers])
    return {
        "tokens": sum(answer.tokens for answer in answers),
        "tokens_per_second": name_clocks(sum(answer.tokens for answer in answers) / elapsed),
        "first_token_median": name_clocks(np.median(waits, 0)),
        "first_token_slowest": name_clocks(waits.max(0)),
        "first_token_behind_long_message": name_clocks(short_answer.first_token),
        "first_token_of_long_message": name_clocks(long_answer.result().first_token),
        "texts": [answer.text for answer in answers],
    }


def compare_batch_sizes(model: str, chats: int, tokens: int, sizes: Sequence[int]) -> None:
    dialogues = [json.loads(line)["chosen"] for line in QUESTIONS.read_text(encoding="utf-8").splitlines()]
    questions = [dialogue.split("\n\nAssistant:")[0].removeprefix("\n\nHuman: ") for dialogue in dialogues]
    long_message = " ".join(questions)[:LONG_MESSAGE_CHARACTERS]
    texts = []
    for size in sizes:
        with start_server("-m", "preftune", "serve", model, "--batch-size", str(size)) as server:
            result = measure_chats(server, questions[:chats], long_message, tokens)
        texts.append(result.pop("texts"))
        print(json.dumps({"batch_size": size, "load": os.getloadavg()[0], **result}), flush=True)
    if len(sizes) > 1:
        identical = sum(len(set(answers)) == 1 for answers in zip(*texts, strict=True))
        print(json.dumps({"identical_answers": identical, "of": chats}))


def time_request(server: Server, stream: bool) -> float:
    """Return the milliseconds until the whole response, or until a stream's first bytes."""
    body = {"model": "theirs", "messages": [{"role": "user", "content": "How do I fix a flat tyre? " * 20}]}
    start = time.perf_counter()
    with server.client.stream("POST", CHAT, json={**body, "stream": stream}) as response:
        arrivals = [time.perf_counter() for _ in response.raise_for_status().iter_raw()]
    return 1000 * (arrivals[0 if stream else -1] - start)


def measure_proxy(requests: int) -> None:
    with tempfile.TemporaryDirectory() as project, start_server("-c", UPSTREAM) as upstream:
        location = f"{upstream.client.base_url.join('/v1')}#theirs"
        with start_server("-m", "preftune", "serve", location, "--record", project) as proxy:
            for stream in (False, True):
                for _ in range(10):
                    time_request(proxy, stream)
                start = proxy.read_clocks()
                times = np.array([[time_request(side, stream) for side in (upstream, proxy)] for _ in range(requests)])
                cpu_ms = 1000 * (proxy.read_clocks() - start)[1] / requests
                result = {"stream": stream, "load": os.getloadavg()[0], "proxy_cpu_ms": round(cpu_ms, 1)}
                for name, percent in (("median", 50), ("p95", 95)):
                    direct, proxied = np.percentile(times, percent, 0).round(1)
                    result |= {f"direct_{name}_ms": direct, f"proxied_{name}_ms": proxied}
                print(json.dumps(result), flush=True)
            time.sleep(2)
            print(json.dumps(proxy.client.get("/health").json()["recording"]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=["chats", "proxy"])
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--chats", type=int, default=16)
    parser.add_argument("--batch-sizes", type=int, nargs="+", default=[1, 32])
    parser.add_argument("--tokens", type=int, default=32, help="Most tokens per answer.")
    parser.add_argument("--requests", type=int, default=300, help="Requests to each side, for the proxy.")
    options = parser.parse_args()
    if options.what == "chats":
        compare_batch_sizes(options.model, options.chats, options.tokens, options.batch_sizes)
    else:
        measure_proxy(options.requests)


if __name__ == "__main__":
    main()
