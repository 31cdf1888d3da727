"""What a person sees of a run: on the console, in a tracker and in the run's folder. One tiny DPO run serves all tests."""

from __future__ import annotations

import json
import math
import re
from pathlib import Path
from typing import Any

import pytest

from preftune.cli.common.arguments import resolve_arguments
from preftune.cli.common.console import progress_console
from preftune.cli.main import run
from preftune.config.rollout import EngineName
from preftune.data.records import Message
from preftune.errors import UserError
from preftune.evaluation.reports.page import write_run_report
from preftune.models import load
from preftune.models.load import locate_model
from preftune.models.open import open_policy
from preftune.quickstart.answers import generate_answers
from preftune.runs.manifest import RunManifest, RunSession, read_manifest
from preftune.runs.metrics import read_metrics
from preftune.runs.model_card import render_model_card
from preftune.training import prepared
from preftune.training.metrics import format_evaluation, format_progress
from preftune.training.setup import get_context_window
from tests import tiny
from tests.data.packing.test_templates import STRICT
from tests.training import runs
from tests.training.test_check import setup_of


@pytest.fixture(scope="module")
def watched(tiny_llama: Path, tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, str]:
    """The folder of a finished run, and what it printed."""
    from rich.console import Console

    from preftune.cli.common.arguments import resolve_arguments
    from preftune.training import prepared

    output = tmp_path_factory.mktemp("watched") / "dpo"
    name, config = resolve_arguments(
        runs.command("dpo", tiny_llama, output, "report_to=tensorboard", "epochs=1", "show_responses=2")
    )
    with (output.parent / "console.txt").open("w+") as file:
        prepared.train_run(name, config, Console(file=file, width=200))
        file.seek(0)
        return output, file.read()


def test_each_evaluation_is_one_line_with_its_interval(watched: tuple[Path, str]) -> None:
    output, printed = watched
    evaluated = [row for row in read_metrics(output / "metrics.jsonl") if row["kind"] == "eval"]
    lines = [line for line in printed.splitlines() if line.startswith("Held out, after")]
    assert len(lines) == len(evaluated) > 1
    last = evaluated[-1]
    low, value, high = (f"{last[key]:.1%}" for key in ("accuracy_low", "accuracy", "accuracy_high"))
    assert lines[-1].startswith(f"Held out, after step {last['step']}: accuracy {value} ({low} to {high}), margin ")
    assert (
        last["accuracy_low"] <= last["accuracy"] <= last["accuracy_high"]
        and last["accuracy_low"] < last["accuracy_high"]
    )


def test_progress_shows_what_matters_for_the_method(watched: tuple[Path, str]) -> None:
    [last] = re.findall(r"^steps: .*", watched[1], re.MULTILINE)[-1:]
    assert re.search(r"held-out accuracy [\d.]+%, margin -?[\d.]+, loss [\d.]+, \d+ tokens/s", last)


def test_the_tracker_has_every_step(watched: tuple[Path, str]) -> None:
    from tests.runs.test_tracking import scalars

    output, printed = watched
    steps = [row["step"] for row in read_metrics(output / "metrics.jsonl") if row["kind"] == "train"]
    assert [step for step, _ in scalars(output)["train/rewards/margins"]] == steps
    assert f"tensorboard: tensorboard --logdir {output}\n" in printed


def test_reinforcement_learning_shows_score_and_kl() -> None:
    step = {"prompts_drawn": 8.0, "score": 0.5, "kl_response": 1.25, "loss": 0.0}
    assert format_progress(step, {"score": 0.4}) == "score 0.500, KL 1.250"
    held_out = {
        "score": 0.4,
        "score_low": 0.3,
        "score_high": 0.52,
        "kl_response": 2.0,
        "response_tokens": 31.0,
        "records": 8,
    }
    assert (
        format_evaluation(7, held_out)
        == "Held out, after step 7: score 0.400 (0.300 to 0.520), KL 2.000, response tokens 31 (8 records)"
    )
    assert (
        format_evaluation(7, {"score": None, "records": 8})
        == "Held out, after step 7: no response could be scored (8 records)"
    )


def test_sft_shows_the_loss() -> None:
    assert format_progress({"loss": 2.0, "nll": 2.0}, {"loss": 2.5}) == "loss 2.0000"


# --- the report -------------------------------------------------------------------------------------------------------------


def test_the_report_shows_responses_before_and_after_and_the_held_out_result(watched: tuple[Path, str]) -> None:
    output = watched[0]
    answers = json.loads((output / "responses.json").read_text())
    assert answers["held_out"] and len(answers["responses"]) == 2
    for when, folder in (("before", read_manifest(output).config["model"]), ("after", output / "final")):  # type: ignore[union-attr]
        model, tokenizer = open_policy(str(folder)), load.load_tokenizer(load.locate_model(str(folder)))
        prompts = [[Message(**turn) for turn in one["prompt"]] for one in answers["responses"]]
        for one, written in zip(
            answers["responses"], generate_answers(model, tokenizer, prompts, max_new_tokens=96), strict=True
        ):
            assert one[when].removesuffix(" …").strip() == written.text, "what the model's folder answers"
    page = write_run_report(output).read_text()
    assert "Responses before and after training" in page and "held out from training" in page
    last = [row for row in read_metrics(output / "metrics.jsonl") if row["kind"] == "eval"][-1]
    low, value, high = (f"{last[key]:.1%}" for key in ("accuracy_low", "accuracy", "accuracy_high"))
    assert f"<dt>Held-out accuracy</dt><dd>{value} ({low} to {high})</dd>" in page
    assert f"preftune chat {output}/final" in page and f"ollama run {output.name}" in page
    assert "<details open" not in page[page.index('id="details"') :], "settings are folded away"


# --- the model card ---------------------------------------------------------------------------------------------------------


def test_the_final_model_has_a_card(watched: tuple[Path, str]) -> None:
    from huggingface_hub import ModelCard

    output = watched[0]
    card = ModelCard.load(output / "final" / "README.md")
    facts = card.data.to_dict()
    assert facts == {"library_name": "transformers", "pipeline_tag": "text-generation", "tags": ["preftune", "dpo"]}
    last = [row for row in read_metrics(output / "metrics.jsonl") if row["kind"] == "eval"][-1]
    assert (
        f"| accuracy | {last['accuracy']:.4g} | {last['accuracy_low']:.4g} to {last['accuracy_high']:.4g} |"
        in card.text
    )
    [(name, digest)] = read_manifest(output).data.items()  # type: ignore[union-attr]
    assert f"| `{name}` | `{digest}` |" in card.text and '"beta": 0.1' in card.text
    assert str(output.parent) not in card.text, "folders tell about a machine"
    assert 'pipeline("text-generation", model=".")' in card.text and f"ollama run {output.name}" in card.text


def test_the_card_names_base_model_and_data_on_the_hub(tmp_path: Path) -> None:
    from huggingface_hub import ModelCard

    session = RunSession.begin([], 1)
    config = {"model": "org/base-1B", "data": {"path": ["org/pairs:train", "mine.jsonl"]}, "eval_data": None}
    first = render_model_card("sft", RunManifest.begin("sft", config, data={}, session=session), [])
    facts = ModelCard(first).data
    assert facts.base_model == "org/base-1B" and facts.datasets == ["org/pairs"]
    (tmp_path / "README.md").write_text(first)
    second = render_model_card(
        "reward",
        RunManifest.begin("reward", {"model": str(tmp_path)}, data={}, session=session),
        [],
        "text-classification",
    )
    facts = ModelCard(second).data
    assert facts.base_model == "org/base-1B" and facts.pipeline_tag == "text-classification", (
        "the base of the stage before"
    )


class Hub:
    """Stands where huggingface_hub sends its requests."""

    def __init__(self, error: Exception | None = None) -> None:
        self.error, self.uploaded = error, {}

    def create_repo(self, repo: str, **options: object) -> object:
        from huggingface_hub import RepoUrl

        if self.error:
            raise self.error
        return RepoUrl(f"https://huggingface.co/{repo}")

    def upload_folder(self, **options: object) -> None:
        self.uploaded = options

    def upload_file(self, *, path_or_fileobj: bytes, **options: object) -> None:
        self.card = path_or_fileobj.decode()


def test_push_uploads_the_final_model_of_a_run(
    watched: tuple[Path, str], monkeypatch: pytest.MonkeyPatch, capfd
) -> None:
    hub = Hub()
    monkeypatch.setattr("huggingface_hub.HfApi", lambda: hub)
    monkeypatch.setenv("HF_TOKEN", "hf_secretsecretsecret")
    assert run(["push", str(watched[0]), "me/mine"]) == 0
    assert hub.uploaded["repo_id"] == "me/mine" and hub.uploaded["folder_path"] == watched[0] / "final"
    assert {".*", "trained_on.json"} <= {*hub.uploaded["ignore_patterns"]}
    assert (
        'model="me/mine"' in hub.card
        and 'model="."' not in hub.card
        and "preftune push" not in hub.card
        and "## Data" in hub.card
    )
    hub.error = OSError("no route to host")
    assert run(["push", str(watched[0]), "me/mine"]) == 2
    monkeypatch.delenv("HF_TOKEN")
    monkeypatch.setattr("huggingface_hub.get_token", lambda: None)
    assert run(["push", str(watched[0]), "me/mine"]) == 2
    assert run(["push", str(watched[0] / "checkpoints"), "me/mine"]) == 2
    out, errors = capfd.readouterr()
    assert out == "https://huggingface.co/me/mine\n" and "secret" not in errors
    lines = errors.splitlines()
    assert (
        [line.partition(": ")[0] for line in lines] == ["preftune"] * 3
        and "not logged in" in lines[1]
        and "no model here" in lines[2]
    )


# ---- models with a window: what is shown of them never ends a run, and whom the window binds


def test_a_prompt_that_the_model_can_learn_but_not_answer_is_not_shown(tmp_path: Path) -> None:
    """Rotary positions have no end in training; a response would begin behind the model's window."""
    model = tiny.save(tmp_path / "model", max_position_embeddings=64)
    rows = [{"prompt": "Say " + "x" * length, "response": "ok"} for length in (90, 5)]
    (tmp_path / "data.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    words = (
        f"data.path={tmp_path}/data.jsonl",
        "eval_fraction=0",
        "eval_every=null",
        "max_steps=1",
        "show_responses=2",
    )
    assert runs.train(runs.command("sft", model, tmp_path / "run", *words)) == 0
    [shown] = json.loads((tmp_path / "run" / "responses.json").read_text())["responses"]
    assert shown["prompt"] == rows[1]["prompt"]


def test_the_window_in_a_models_config_binds_the_engine_of_this_process_alone(tmp_path: Path) -> None:
    source = locate_model(str(tiny.save(tmp_path / "model", max_position_embeddings=64)))
    assert [get_context_window(source, engine) for engine in (EngineName.local, EngineName.vllm)] == [64, math.inf]


# ---- what a run says before it starts: held-out prompts that it trains on, refused rows, the learning rate for LoRA


PLAIN = ("eval_fraction=0", "eval_every=null")


def rows(path: Path, count: int, first: int = 0, roles: tuple[str, ...] = ("user", "assistant")) -> Path:
    talks = [[{"role": role, "content": f"{role} {n}"} for role in roles] for n in range(first, first + count)]
    path.write_text("".join(json.dumps({"messages": talk}) + "\n" for talk in talks))
    return path


def test_held_out_prompts_that_are_trained_on_are_counted(tiny_llama: Path, tmp_path: Path) -> None:
    data = (f"data.path={rows(tmp_path / 'a.jsonl', 8)}", f"eval_data={rows(tmp_path / 'b.jsonl', 6, first=5)}")
    setup = setup_of("sft", tiny_llama, *data, "eval_fraction=0")
    assert any(line.startswith("3 of 6 held-out prompts are also in the training data") for line in setup.notices)
    data = (data[0], f"eval_data={rows(tmp_path / 'b.jsonl', 6, first=8)}")
    assert not any("training data" in line for line in setup_of("sft", tiny_llama, *data, "eval_fraction=0").notices)


def test_a_refused_row_obeys_on_error(tmp_path: Path) -> None:
    model = tiny.save(tmp_path / "model")
    (tmp_path / "strict.jinja").write_text(STRICT)
    data = rows(tmp_path / "rows.jsonl", 5)
    with data.open("a") as file:
        file.write(rows(tmp_path / "more.jsonl", 1, roles=("system", "user", "assistant")).read_text())
    words = (f"data.path={data}", f"chat_template={tmp_path / 'strict.jinja'}", *PLAIN)
    with pytest.raises(
        UserError, match=r"rows.jsonl:6: 1 of 6 records: .*turn 1 \(system\).*--system join.*--on-error skip"
    ):
        setup_of("sft", model, *words)
    skipped = setup_of("sft", model, *words, "data.on_error=skip").train
    assert len(skipped.examples) == 5 and re.search(
        r"1 dropped, template_refused: .*rows.jsonl:6 turn 1 \(system\)", skipped.sentence()
    )
    assert len(setup_of("sft", model, *words, "data.system=join").train.examples) == 6


def test_a_run_that_began_before_lora_had_its_own_lr_keeps_the_old_one(
    tiny_llama: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data, output = rows(tmp_path / "rows.jsonl", 8), tmp_path / "run"
    words = [
        word
        for word in runs.command("sft", tiny_llama, output, f"data.path={data}", "lora=true", *PLAIN)
        if not word.startswith("lr=")
    ]

    def train(*more: str) -> Any:
        name, config = resolve_arguments([*words, *more])
        prepared.train_run(name, config, progress_console())
        return read_manifest(output)

    assert train("max_steps=1").config["lr"] == 2e-4  # the default of today
    assert train("max_steps=1", "restart=true", "lr=2e-5").config["lr"] == 2e-5
    written = json.loads((output / "run.json").read_text())
    (output / "run.json").write_text(
        json.dumps({key: value for key, value in written.items() if key != "given"})
    )  # as earlier releases
    manifest = train("max_steps=1")  # the same run, finished: nothing differs
    assert manifest.config["lr"] == 2e-5 and len(manifest.sessions) == 1
    with pytest.raises(UserError, match=r"lr: 2e-05 -> 0\.0002"):
        train("max_steps=1", "lr=2e-4")
