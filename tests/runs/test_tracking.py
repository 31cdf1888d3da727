"""Trackers get every row once under TRL's names, and cannot hurt a run. What they wrote is read with their own tools."""

import json
import re
import struct
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from preftune.errors import UserError
from preftune.runs.metrics import METRICS_FILE, MetricsLog
from preftune.runs.tracking import trackers
from preftune.runs.tracking.targets import responses_to_markdown, sanitize_mlflow_name
from tests.evaluation.reports import fake
from tests.waiting import NEVER, wait

ENDED = threading.Event()
ENDED.set()
RESPONSE = {"prompt": [{"role": "user", "content": "Hi"}], "before": "# a", "during": {"20": "b\n\nc"}, "after": "d"}
RESPONSES = json.dumps({"held_out": True, "responses": [RESPONSE]})


@pytest.fixture
def run(tmp_path: Path) -> Path:
    """A finished DPO run of 30 steps, with an evaluation after step 25."""
    folder = fake.run(tmp_path / "dpo", "dpo", steps=30)
    (folder / "trackers").mkdir()
    return folder


def scalars(run: Path) -> dict[str, list[tuple[int, float]]]:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(run / "tensorboard"))
    events.Reload()
    settings, *_ = events.Tensors("args")
    assert (
        "```" in settings.tensor_proto.string_val[0].decode()
        and '"prompts_per_step"' in settings.tensor_proto.string_val[0].decode()
    )
    return {tag: [(event.step, event.value) for event in events.Scalars(tag)] for tag in events.Tags()["scalars"]}


def test_tensorboard_reads_what_was_written_and_a_resumed_run_goes_on(run: Path) -> None:
    log = MetricsLog(run / METRICS_FILE)
    trackers.mirror_metrics(run, "tensorboard", ENDED)
    first = trackers.read_tracker_state(run, "tensorboard")
    log.truncate(20)  # the run was killed after step 30, and its newest checkpoint is of step 20
    for step in range(21, 41):
        log.append(step, "train", {"loss": 0.5, "accuracy": 0.75, "logp_chosen": -3.0})
    log.close()
    trackers.mirror_metrics(run, "tensorboard", ENDED)
    written = scalars(run)
    assert [step for step, _ in written["train/loss"]] == list(range(1, 41))
    assert written["train/rewards/accuracies"][-1] == (40, 0.75) and written["train/logps/chosen"][-1] == (40, -3.0)
    assert [step for step, _ in written["eval/rewards/accuracies"]] == [25]
    assert first and first.id == trackers.read_tracker_state(run, "tensorboard").id  # type: ignore[union-attr]


def test_trackio_reads_what_was_written(run: Path, tmp_path: Path) -> None:
    code = (
        "import sys, threading, json; from pathlib import Path; from preftune.runs.tracking import trackers\n"
        f"ended = threading.Event(); ended.set(); trackers.follow(Path({str(run)!r}), 'trackio', ended)\n"
        "import trackio; [one] = trackio.Api().runs('preftune');\n"
        "print(json.dumps([one.name, trackio.SQLiteStorage.get_logs('preftune', one.name)], default=str))"
    )
    environment = {
        "TRACKIO_DIR": str(tmp_path / "trackio"),
        "PATH": "",
        "HOME": str(tmp_path),
        "PYTHONPATH": ":".join(sys.path),
    }
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, env=environment)
    assert done.returncode == 0, done.stderr
    name, rows = json.loads(done.stdout.splitlines()[-1])
    assert re.fullmatch("dpo-[0-9a-f]{6}", name)
    assert [row["step"] for row in rows if "train/rewards/margins" in row] == list(range(1, 31))


@pytest.mark.parametrize(
    "variables", [{"SWANLAB_PROJECT": "mine"}, pytest.param({"SWANLAB_MODE": "offline"}, marks=pytest.mark.long)]
)
def test_swanlab_without_a_key_keeps_a_run_offline_until_it_is_sent(run: Path, variables: dict[str, str]) -> None:
    code = (
        "import threading; from pathlib import Path; from preftune.runs.tracking import trackers\n"
        f"ended = threading.Event(); ended.set(); trackers.follow(Path({str(run)!r}), 'swanlab', ended)"
    )
    environment = {**variables, "PATH": "", "HOME": str(run), "PYTHONPATH": ":".join(sys.path)}
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, env=environment, cwd=run)
    assert done.returncode == 0, done.stderr
    memory, [written] = trackers.read_tracker_state(run, "swanlab"), (run / "swanlog").glob("run-*/*.swanlab")
    assert memory is not None and memory.train == 30 and memory.place == f"swanlab sync {written.parent}"
    assert written.read_bytes().count(b"train/rewards/margins") >= 30


def test_mlflow_takes_judges_and_columns_of_any_name() -> None:
    """MLflow's own checks, without a store, which takes 20 s to make."""
    from mlflow.utils.validation import _validate_metric, _validate_param

    names = [
        "helpful+short",
        "helpful_short",
        "评分",
        "a..b",
        "50% (a/b)?",
        "../up",
        "/x/",
        "a//b",
        "x" * 300,
        "y" * 300,
    ]
    taken = [sanitize_mlflow_name(f"train/score_{name}") for name in names] + [
        sanitize_mlflow_name(name) for name in names
    ]
    for name in taken:
        _validate_metric(name, 1.0, 0, 0)
        _validate_param(name, "value")
    assert len(set(taken)) == 20 and max(map(len, taken)) <= 250, "two names stay two, and none is cut by MLflow"
    assert taken[1:3] == ["train/score_helpful_short", "train/score_评分"]


@pytest.mark.long
def test_wandb_writes_offline_and_nothing_reaches_the_console(
    run: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capfd
) -> None:
    """The whole way: the run's side starts the process, rows and responses arrive, the run ends."""
    (run / "responses.json").write_text(RESPONSES)
    for name in ("WANDB_API_KEY", "WANDB_MODE", "WANDB_DIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(trackers, "SHUTDOWN_WAIT_SECONDS", NEVER)
    monkeypatch.setenv("HOME", str(tmp_path))
    said: list[str] = []
    with trackers.Trackers(["wandb"], run, said.append) as mirror:
        mirror.update()
    [line] = said
    folder = Path(line.removeprefix("wandb: wandb sync "))
    assert folder.parent == run / "wandb" and capfd.readouterr() == ("", "")
    rows = wandb_rows(next(folder.glob("*.wandb")))
    assert [row["train/global_step"] for row in rows if "train/rewards/margins" in row] == list(range(1, 31))
    assert [row["train/global_step"] for row in rows if "eval/rewards/accuracies" in row] == [25]
    assert len([row for row in rows if any(key.startswith("responses") for key in row)]) == 3


def wandb_rows(file: Path) -> list[dict]:
    """The metrics in a `.wandb` file: wandb's own messages, in a LevelDB log (crc, length, and whether the message goes on)."""
    from wandb.proto import wandb_internal_pb2

    data, rows, message, at = file.read_bytes(), [], b"", 7
    while at + 7 <= len(data):
        if 32768 - at % 32768 < 7:  # no header fits into the rest of a block
            at += 32768 - at % 32768
            continue
        length, kind = struct.unpack_from("<HB", data, at + 4)
        message += data[at + 7 : at + 7 + length]
        at += 7 + length
        if kind in (1, 4):  # the whole message, or its last part
            record = wandb_internal_pb2.Record.FromString(message)
            rows.append(
                {item.key or "/".join(item.nested_key): json.loads(item.value_json) for item in record.history.item}
            )
            message = b""
    return rows


def test_a_missing_package_is_one_line_and_the_others_go_on(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trackers, "find_spec", lambda name: None)
    said: list[str] = []
    with trackers.Trackers(["wandb"], run, said.append) as mirror:
        mirror.update()
    assert said == ["wandb is not installed, so the run is not reported to it. Install it with `pip install wandb`."]


def test_a_tracker_that_fails_is_one_line(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trackers, "TRACKER_COMMAND", ("false",))
    said: list[str] = []
    with trackers.Trackers(["tensorboard"], run, said.append) as mirror:
        wait(lambda: mirror.update() or said)  # the process may end before or after the first update
        mirror.update()
    [line] = said
    assert line.startswith("tensorboard stopped (exit code 1). The run continues without it")


def test_a_tracker_that_hangs_is_left_behind(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trackers, "TRACKER_COMMAND", ("sh", "-c", "sleep 5"))
    monkeypatch.setattr(trackers, "SHUTDOWN_WAIT_SECONDS", 0.1)
    said: list[str] = []
    with trackers.Trackers(["wandb"], run, said.append) as mirror:
        mirror.update()
    assert said == ["wandb is not done after 0 seconds: it continues in the background."]


def test_an_error_is_kept_without_its_secrets(run: Path) -> None:
    def refuse(run: trackers.TrackedRun) -> trackers.TrackerTarget:
        raise ValueError("bad key hf_abcdefghijklmnop at https://me:secret@host")

    with pytest.raises(ValueError):
        trackers.mirror_metrics(run, "wandb", ENDED, refuse)
    assert trackers.read_tracker_state(run, "wandb").error == "ValueError: bad key *** at https://***@host"  # type: ignore[union-attr]


def test_names_are_those_of_trl() -> None:
    """Every name that we took from TRL is one that its trainers write."""
    import trl

    source = "".join(path.read_text() for path in (Path(trl.__file__).parent / "trainer").glob("*_trainer.py"))
    row = {
        "kind": "eval",
        "step": 3,
        "logp_chosen": 1.0,
        "logp_rejected": 1.0,
        "accuracy": 1.0,
        "margin": 1.0,
        "chosen_reward": 1.0,
    }
    row |= {
        "rejected_reward": 1.0,
        "score": 1.0,
        "score_std": 1.0,
        "equal_scores": 1.0,
        "response_tokens": 1.0,
        "clip_fraction": 1.0,
    }
    row |= {"finished": 0.75, "kl": 1.0, "entropy": 1.0, "policy_loss": 1.0, "tokens_seen": 7, "seconds": 1.0}
    names = {name.removeprefix("eval/"): value for name, value in trackers.to_tracker_metrics(row).items()}
    assert names.pop("finished") == 0.75 and names["completions/clipped_ratio"] == 0.25
    assert {name for name in names if f'"{name}"' not in source} == set()
    plain = trackers.to_tracker_metrics({"kind": "train", "step": 1, "accuracy": 0.5, "chosen_reward": 1.0})
    assert plain.keys() == {"train/accuracy", "train/rewards/chosen"}


def test_the_setting_takes_one_name_or_several() -> None:
    from preftune.config.file import load_config
    from preftune.config.run import RunConfig, make_run_config_class
    from preftune.methods import Options

    kind = make_run_config_class(Options, {})
    given = lambda word: load_config(kind, None, ["model=a", "data=b", "output=c", word]).report_to
    assert given("report_to=wandb") == ("wandb",) and given("report_to=[wandb, tensorboard]") == (
        "wandb",
        "tensorboard",
    )
    assert given("report_to=none") == () and issubclass(kind, RunConfig)
    with pytest.raises(UserError, match="report_to"):
        given("report_to=comet")


def test_trackers_take_responses_as_text(run: Path) -> None:
    """Markdown in them is not drawn."""
    (run / "responses.json").write_text(RESPONSES)
    sent: dict[int, object] = {}

    class Target:
        place = ""
        log = finish = lambda *_: None
        show = lambda self, step, answers: sent.update({step: answers})

    trackers.mirror_metrics(run, "mlflow", ENDED, lambda _: Target())
    assert sent == {0: [("user: Hi", "# a")], 20: [("user: Hi", "b\n\nc")], 30: [("user: Hi", "d")]}
    assert responses_to_markdown([("Hi", "# a\n\n```b")]).splitlines()[-3:] == ["    # a", "    ", "    ```b"]
