"""`preftune sample --engine vllm` and rounds with it, against a fake server that runs the real weights."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from preftune.cli.main import run
from preftune.data import formats
from tests import tiny
from tests.sampling.fake_vllm import Fake
from tests.sampling.served import Served
from tests.servers import running
from tests.training import processes, prompted, runs
from tests.training.rounds.test_rounds import words
from tests.waiting import wait


class Server(Fake):
    """Serves a small model's weights, and reloads them from another folder on request."""

    def __init__(self, model: Path) -> None:
        super().__init__()
        self.side = Served(self, model)


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = prompted.place(tmp_path_factory.mktemp("vllm"), 5)
    tiny.save(folder / "model", scale=2.0, max_position_embeddings=512)
    tiny.save(folder / "other", scale=2.0, seed=1, max_position_embeddings=512)
    return folder


@pytest.fixture
def server(place: Path) -> Iterator[Server]:
    with running(Server(place / "model")) as server:
        yield server


def sample(place: Path, output: Path, *more: str, model: str = "model") -> list[str]:
    told = ["sample", str(place / model), "--prompts", str(place / "prompts.jsonl"), "--output", str(output), "-n", "3"]
    return [*told, "--max-new-tokens", "8", "--precision", "fp32", *more]


@pytest.mark.long
def test_records_of_a_server_killed_and_gone_on_with(
    place: Path, server: Server, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    whole, out = tmp_path / "whole.jsonl", tmp_path / "out.jsonl"
    asked = ("--engine", "vllm", "--vllm-url", server.url, "--temperature", "0.8")
    assert run(sample(place, whole, *asked)) == 0
    said = capfd.readouterr().err
    assert "log-probabilities of vLLM and of this model differ by" in said and "same model" not in said
    for example in formats.read(whole).examples:
        assert len(example.responses) == 3 and all(r.meta["logp"] != r.meta["drawn_logp"] for r in example.responses)
    killed, partial, last = (
        threading.Event(),
        tmp_path / "out.jsonl.partial",
        tiny.tokenizer().convert_tokens_to_ids("4"),
    )
    server.reply = lambda body, count: (
        killed.wait() and "hang up" if last in body["prompt"] else time.sleep(0.03 * (count % 7))
    )
    process = processes.start_command(*sample(place, out, *asked))
    wait(lambda: partial.exists() and partial.read_bytes().count(b"\n") >= 4)
    process.kill()
    process.join()
    killed.set()
    server.reply = lambda body, count: None
    assert not out.exists() and run(sample(place, out)) == 2, "the local engine does not go on with what vLLM drew"
    assert run(sample(place, out, *asked)) == 0
    assert "continuing" in capfd.readouterr().err
    assert out.read_bytes() == whole.read_bytes()


@pytest.mark.parametrize(
    ("more", "says"),
    [
        (("--vllm-url", "http://127.0.0.1:1"), "--vllm-url has no effect without --engine vllm"),
        (("--vllm-argument=--port",), "--vllm-argument has no effect"),
        (("--engine", "vllm", "--vllm-url", "http://vllm.invalid:1"), "is another machine"),
        (("--engine", "vllm", "--vllm-argument=--trust-remote-code"), "cannot have --trust-remote-code"),
        (("--engine", "vllm"), "has no vLLM. Run `pip install 'preftune[vllm]'`"),
    ],
)
def test_mistakes_are_one_line(
    place: Path, tmp_path: Path, more: tuple[str, ...], says: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run(sample(place, tmp_path / "out.jsonl", *more)) == 2
    assert says in capfd.readouterr().err.strip().splitlines()[-1]


def test_a_server_of_another_model_is_refused(
    place: Path, server: Server, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run(sample(place, tmp_path / "out.jsonl", "--engine", "vllm", "--vllm-url", server.url, model="other")) == 2
    assert "does not serve the new weights" in capfd.readouterr().err


def rounds(place: Path, output: Path, server: Server, *more: str) -> list[str]:
    return words(
        place, output, "raft", "rollout.engine=vllm", f"rollout.vllm.urls={server.url}", "eval_fraction=0.2", *more
    )


@pytest.mark.long
def test_each_round_s_weights_are_served(place: Path, server: Server, tmp_path: Path) -> None:
    output = tmp_path / "run"
    assert runs.train(rounds(place, output, server, "keep_models=true")) == 0
    served = [Path(one) for one in dict.fromkeys(server.side.folders)]
    assert served == [(place / "model").resolve(), output / "rounds/1/train/final", output / "rounds/2/train/final"]
    for number in (1, 2):
        facts = json.loads((output / f"rounds/{number}/facts.json").read_text())
        assert facts["sampler_mismatch"] < 1e-4 and facts["sampler_kl"] < 1e-6


@pytest.mark.long
def test_a_round_whose_weights_do_not_arrive_ends_in_one_line(
    place: Path, server: Server, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    server.side.deaf = True
    assert run(["train", *rounds(place, tmp_path / "run", server, "lr=0.02")]) == 2
    assert "does not serve the new weights" in capfd.readouterr().err.strip().splitlines()[-1]
    assert run(["train", *rounds(place, tmp_path / "more", server, "rollout.engine=local")]) == 2
    assert "`vllm` has no effect with `engine: local`" in capfd.readouterr().err.strip().splitlines()[-1]


@pytest.mark.parametrize("command", ["sample", "score", "select best"])
def test_under_torchrun_it_is_refused(
    place: Path, tmp_path: Path, command: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("WORLD_SIZE", "2")
    files = {
        "sample": [str(place / "model"), "--prompts", str(place / "prompts.jsonl")],
        "score": [str(place / "prompts.jsonl"), "--judge", "length"],
    }
    told = files.get(command, [str(place / "prompts.jsonl")])
    assert run([*command.split(), *told, "--output", str(tmp_path / "out.jsonl")]) == 2
    name = command.split()[0]
    assert f"preftune {name} runs in one process. Start it without torchrun." in capfd.readouterr().err
    assert not list(tmp_path.iterdir())


def test_what_vllm_draws_is_marked_so_that_no_other_engine_goes_on_with_it(
    place: Path, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[str | None] = []
    monkeypatch.setattr(
        "preftune.sampling.next_token.sample_to_file", lambda *_, facts, **__: seen.append(facts.get("engine")) or ()
    )
    for more in ((), ("--engine", "vllm", "--vllm-url", server.url)):
        assert run(sample(place, tmp_path / "out.jsonl", *more)) == 0
    assert seen == [None, "vllm"]
