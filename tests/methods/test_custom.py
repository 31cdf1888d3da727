"""The page Extend: losses, methods and callbacks in a file of one's own, as its examples have them."""

from __future__ import annotations

import json
import re
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import preftune
from examples import exponential
from preftune import methods
from preftune.cli.main import run as command
from preftune.config.file import load_config
from preftune.errors import UserError
from preftune.methods import custom_loss
from preftune.runs.custom_code import load_custom_object as load_own
from preftune.training.prepared import describe_ignored_settings
from tests import tiny
from tests.training import runs
from tests.training.processes import run_world

pytestmark = pytest.mark.precision_sensitive

ROOT = Path(__file__).parents[2]
SMALL = [
    "precision=fp32",
    "device=cpu",
    "threads=1",
    "max_steps=2",
    "prompts_per_step=2",
    "max_length=250",
    "show_responses=0",
    "lr=1e-3",
]


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A working directory with a model, and all examples of the page in `my.py`."""
    page = (ROOT / "docs" / "extend.md").read_text(encoding="utf-8")
    (tmp_path / "my.py").write_text("\n\n".join(re.findall(r"^```python\n(.*?)^```", page, re.DOTALL | re.MULTILINE)))
    shutil.copy(str(exponential.__file__), tmp_path / "method.py")
    tiny.save(tmp_path / "model")
    monkeypatch.chdir(tmp_path)
    return tmp_path


def train(*words: str) -> list[dict[str, Any]]:
    """The metrics of a small run in the folder `run`."""
    runs.train([*words, "model=model", "data=sample:hh_pairs", "data.limit=8", "output=run", *SMALL])
    return preftune.Run("run").metrics


def test_a_loss_takes_the_place_of_the_formula_with_the_method_s_settings(
    place: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    first, second = train("dpo", "loss=my.py:exponential", "method.beta=0.5")
    assert first["loss"] == pytest.approx(1.0, abs=1e-5), "exp(0), while the policy is the reference"
    assert second["loss"] != first["loss"] and "accuracy" in first
    (place / "my.py").write_text((place / "my.py").read_text() + "\n# changed\n")
    assert command(["train", "dpo", "loss=my.py:exponential", "method.beta=0.5", "model=model", "data=sample:hh_pairs", "data.limit=8",
                    "output=run", *SMALL]) == 2  # fmt: skip
    assert "data my.py:exponential: sha256" in capsys.readouterr().err


def test_a_method_with_its_own_formula_from_a_file_is_the_method(place: Path) -> None:
    (place / "copy.py").write_text("from preftune.losses.dpo import dpo\n")
    with_copy = [row["loss"] for row in train("dpo", "loss=copy.py:dpo")]
    assert with_copy == [row["loss"] for row in train("dpo", "restart=true")]


def test_a_loss_of_a_whole_batch(place: Path) -> None:
    first, second = train("sft", "loss=my.py:focal")
    assert 0 < second["loss"] < first["loss"]


def test_a_method_in_a_file_is_taken_wherever_a_name_is(place: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (place / "run.yaml").write_text("use: method.py:METHOD\nmethod: {beta: 0.5}\neval_fraction: 0.5\n")
    rows = train("run.yaml")
    assert rows[0]["loss"] == pytest.approx(1.0, abs=1e-5) and rows[-1]["kind"] == "eval"
    shared = ["model=model", "data=sample:hh_pairs", "data.limit=8", "output=other", *SMALL]
    for name in ("check", "plan"):
        assert command([name, "method.py:METHOD", *shared]) == 0, capsys.readouterr().err
    assert command(["config", "./method.py:METHOD"]) == 0 and "beta: 0.1" in capsys.readouterr().out
    assert command(["report", "run"]) == 0
    assert command(["evaluate", "run/final", "sample:hh_pairs", "--limit", "4", "--reference", "model"]) == 0


def test_methods_of_installed_packages_have_their_name(
    place: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    info = place / "mine-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: mine\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[preftune.methods]\nboosted = method:METHOD\n")
    monkeypatch.syspath_prepend(str(place))
    monkeypatch.setattr(methods, "METHODS", dict(methods.METHODS))
    assert methods.find_method("boosted").config.model_fields["use"].default == "boosted"
    monkeypatch.setenv("COLUMNS", "300")
    assert command(["methods"]) == 0 and "boosted" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("method", "loss", "said"),
    [
        ("dpo", "my.py:gone", "it has no function 'gone'"),
        ("dpo", "my.py:odd", "this function takes"),
        ("sft", "my.py:exponential", "compares no pairs"),
    ],
)
def test_a_loss_that_does_not_fit_is_refused(place: Path, method: str, loss: str, said: str) -> None:
    with (place / "my.py").open("a") as file:
        file.write("\ndef odd(x): return x\n")
    with pytest.raises(UserError, match=said):
        custom_loss.with_custom_loss(methods.find_method(method), loss)


def rows(place: Path, **columns: Any) -> None:
    """Four pairs in `rows.jsonl` with these columns."""
    pairs = [{"prompt": f"Say {n}.", "chosen": f"Yes {n}.", "rejected": f"No {n}."} for n in range(4)]
    lines = [json.dumps(pair | {name: values[n] for name, values in columns.items()}) for n, pair in enumerate(pairs)]
    (place / "rows.jsonl").write_text("\n".join(lines) + "\n")


def first_loss(loss: str, method: str = "dpo") -> float:
    """At the first step, where nothing has been learned."""
    small = [word.replace("step=2", "step=4") for word in SMALL]
    runs.train([method, f"loss=my.py:{loss}", "model=model", "data=rows.jsonl", "output=run", "restart=true", *small])
    return float(preftune.Run("run").metrics[0]["loss"])


def test_a_loss_takes_columns_of_the_data_by_name(place: Path) -> None:
    with (place / "my.py").open("a") as file:
        file.write(
            "\n\ndef by_margin(chosen, rejected, beta, margin): return beta * margin + 0 * (chosen - rejected)\n"
        )
        file.write(
            "\n\ndef by_others(chosen, rejected, weight, votes): return weight * votes + 0 * (chosen - rejected)\n"
        )
    rows(place, margin=[1, 2, 3, 6], weight=[0.5, 1, 1, 2], votes=["1", "2", "3", "4"])
    assert first_loss("by_margin") == pytest.approx(0.1 * 3)
    assert first_loss("by_others") == pytest.approx((0.5 + 2 + 3 + 8) / 4)
    assert first_loss("by_others", "reward") == pytest.approx((0.5 + 2 + 3 + 8) / 4)


def test_parameters_with_a_default_are_settings(place: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with (place / "my.py").open("a") as file:
        file.write(
            "\n\ndef sharp(chosen, rejected, beta, sharpness=2.0): return sharpness * beta + 0 * (chosen - rejected)\n"
        )
        file.write(
            "\n\ndef flat(outputs, batch, settings, height=3): return height + 0 * outputs.token_logprobs.sum()\n"
        )
    rows(place)
    assert first_loss("sharp") == pytest.approx(0.2)
    small = {"model": "model", "data": "rows.jsonl", "max_steps": 1, "device": "cpu", "restart": True}
    run = preftune.train("dpo", loss="my.py:sharp", method={"sharpness": 5}, output="run", **small)
    assert run.metrics[0]["loss"] == pytest.approx(0.5) and run.config["method"]["sharpness"] == 5
    assert preftune.train("sft", loss="my.py:flat", method={"height": 7}, output="run", **small).metrics[0][
        "loss"
    ] == pytest.approx(7)
    capsys.readouterr()
    assert command(["config", "dpo", "loss=my.py:sharp", "method.sharpness=much", "model=m", "data=d", "output=o"]) == 2
    assert "`method.sharpness` must be a number" in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize("columns", [{}, {"power": ["much", None, "", "nan"]}])
def test_a_column_that_is_not_there_is_named(
    place: Path, columns: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    with (place / "my.py").open("a") as file:
        file.write("\n\ndef unknown(chosen, rejected, power): return power * chosen\n")
    rows(place, **columns)
    assert command(["train", "dpo", "loss=my.py:unknown", "model=model", "data=rows.jsonl", "output=run", *SMALL]) == 2
    said = " ".join(capsys.readouterr().err.split())
    assert "my.py:unknown takes 'power': there is no number in a column of this name, and no such setting (" in said


@pytest.mark.parametrize(
    ("method", "given", "loss", "unread"),
    [
        ("dpo", {"beta": 0.2, "sft_weight": 1.0}, "def own(chosen, rejected): return rejected - chosen", ["beta"]),
        ("dpo", {"beta": 0.2}, "def own(chosen, rejected, beta): return beta * (rejected - chosen)", []),
        (
            "simpo",
            {"beta": 0.2, "gamma_ratio": 1.0},
            "def own(chosen, rejected, beta): return -beta * chosen",
            ["gamma_ratio"],
        ),
        ("dpo", {}, "def own(chosen, rejected): return rejected - chosen", []),
        ("sft", {"turns": "last"}, "def own(outputs, batch, settings): return -outputs.token_logprobs.sum()", []),
        (
            "kto",
            {"beta": 0.2, "threshold": 1.0},
            "def own(outputs, batch, settings): return -outputs.token_logprobs.sum()",
            ["beta"],
        ),
        (
            "kto",
            {"beta": 0.2},
            "def scaled(s): return s.beta\ndef own(outputs, batch, settings): return scaled(settings)",
            [],
        ),
    ],
)
def test_settings_that_a_loss_of_one_s_own_leaves_without_effect_are_named(
    tmp_path: Path, method: str, given: dict[str, Any], loss: str, unread: list[str]
) -> None:
    (tmp_path / "own.py").write_text(loss)
    row = methods.find_method(method)
    with_own = custom_loss.with_custom_loss(row, f"{tmp_path}/own.py:own").loss
    assert re.findall(r"`method\.(\w+)`", with_own.advise([], row.options(**given)) or "") == unread


def test_a_run_names_settings_that_nothing_reads(place: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (place / "own.py").write_text("def own(chosen, rejected): return (chosen - rejected - 1) ** 2")
    words = [
        "dpo",
        "loss=own.py:own",
        "method.beta=0.5",
        "run_name=mine",
        "model=model",
        "data=sample:hh_pairs",
        "data.limit=8",
        "output=run",
    ]
    assert command(["check", *words, *SMALL]) == 0
    said = capsys.readouterr().err
    assert "`run_name` has no effect without `report_to`" in said and "`method.beta`: no effect on the loss" in said


@pytest.mark.parametrize(
    ("method", "words", "named"),
    [
        ("sft", ["eval_data=e", "eval_fraction=0.1"], ["eval_fraction"]),
        ("sft", ["eval_limit=3"], ["eval_limit"]),
        ("reward", ["show_responses=8", "eval_fraction=0.1", "eval_limit=3"], ["show_responses"]),
        ("reward", ["show_responses=0"], []),
        ("grpo", ["judge=length", "method.clip=0.1", "rollout.eval_n=2"], ["rollout.eval_n", "method.clip"]),
        ("grpo", ["judge=length", "method.clip=0.1", "rollout.prompts=32"], []),
        (
            "raft",
            ["judge=length", "judge.safety_threshold=0.3", "report_to=wandb", "run_name=a"],
            ["judge.safety_threshold"],
        ),
    ],
)
def test_settings_without_effect(method: str, words: list[str], named: list[str]) -> None:
    config = load_config(methods.find_method(method).config, None, ["model=m", "data=d", "output=o", *words])
    assert [
        re.findall("`(.*?)`", line)[0] for line in describe_ignored_settings(methods.find_method(method), config)
    ] == named


def test_the_name_of_a_paper_s_loss_is_answered_with_the_methods(
    place: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert command(["train", "dpo", "loss=ipo", "model=model", "data=sample:hh_pairs", "output=run"]) == 2
    assert "preftune methods" in capsys.readouterr().err


def test_several_judges_are_a_list_with_weights(place: Path) -> None:
    kind, words = methods.find_method("grpo").config, ["model=m", "data=d", "output=o"]
    judge: Any = load_config(kind, None, [*words, "judge=[a.py:f,b.py:f,length]", "judge.weights=[1,2,0.5]"]).judge  # type: ignore[attr-defined]
    assert {name: part.use for name, part in judge.parts.items()} == {
        "f1": "a.py:f",
        "f2": "b.py:f",
        "length": "length",
    }
    assert judge.weights == {"f1": 1, "f2": 2, "length": 0.5}
    judge = load_config(kind, None, [*words, "judge=[{use: a.py:f, options: {most: 3}},length]"]).judge  # type: ignore[attr-defined]
    assert judge.parts.keys() == {"f", "length"} and judge.parts["f"].options == {"most": 3}
    with pytest.raises(UserError, match="2 `weights` for 1 judges"):
        load_config(kind, None, [*words, "judge=[length]", "judge.weights=[1,2]"])


# ---- advantages, and how answers are sampled


def rollout(method: str, *words: str) -> preftune.Run:
    """Two steps on responses of eight tokens, which a function in `my.py` scores."""
    small = ["data.limit=8", "rollout.max_new_tokens=8", "rollout.n=4", *SMALL]
    runs.train(
        [method, *words, "judge=length", "model=model", "data=sample:hh_pairs", "output=run", "restart=true", *small]
    )
    return preftune.Run("run")


def test_advantages_of_one_s_own_take_the_place_of_the_method_s(place: Path) -> None:
    with (place / "my.py").open("a") as file:
        file.write("\n\ndef as_grpo(scores, scale):\n    from preftune import losses\n")
        file.write("    return losses.advantages.group_relative(scores, ~scores.isnan(), scale)\n")
    same = lambda *words: [(row["loss"], row["grad_norm"]) for row in rollout("grpo", *words).metrics]
    assert same("advantages=my.py:as_grpo") == same() != same("advantages=my.py:above_mean", "method.power=2")
    assert preftune.Run("run").config["method"]["power"] == 2


@pytest.mark.usefixtures("auto_means_fp32")
def test_a_function_changes_the_logits_and_the_log_probabilities_stay_the_model_s(place: Path) -> None:
    with (place / "my.py").open("a") as file:
        file.write("\n\ndef warmer(logits, responses, by=1.0): return logits / by\n")
        file.write("\n\ndef best(logits, responses):\n    top = logits.amax(1, keepdim=True)\n")
        file.write("    return logits.masked_fill_(logits < top, float('-inf'))\n")
    drawn = lambda **how: [
        (one.text, round(one.meta["logp"], 3)) for record in preftune.sample("model", "sample:hh_pairs", limit=3, max_new_tokens=8, **how)
        for one in record.responses
    ]  # fmt: skip
    assert drawn(n=2, logits="my.py:best") == [one for one in drawn(n=1, temperature=0.0) for _ in range(2)]
    assert drawn(n=2, logits="my.py:warmer") == drawn(n=2)
    assert drawn(n=2, logits=partial(load_own("my.py:warmer", "function"), by=2.0)) == drawn(n=2, temperature=2.0)


def test_methods_that_sample_take_it_with_its_settings(place: Path) -> None:
    run = rollout("grpo", "logits=my.py:near_best", "method.deviations=0.01")
    assert [row["equal_scores"] for row in run.metrics] == [1, 1], "only the likeliest token is left"
    assert run.config["method"]["deviations"] == 0.01
    with pytest.raises(UserError, match="nothing to learn"):  # of equal responses none is better
        rollout("raft", "logits=my.py:near_best", "method.deviations=1e-6", "rounds=1")
    for record in preftune.read("run/rounds/1/samples.jsonl"):
        assert len({response.text for response in record.responses}) == 1


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["grpo", "logits=my.py:near_best", "rollout.engine=vllm"], "vLLM cannot call a function of yours"),
        (["grpo", "logits=my.py:above_mean"], "must take (logits, responses)"),
        (["ppo", "advantages=my.py:above_mean"], "takes its advantages from a critic"),
        (["dpo", "advantages=my.py:above_mean"], "unknown key `advantages`"),
        (["grpo", "advantages=my.py:needs"], "it takes (scores, gone)"),
        (["grpo", "advantages=my.py:flat"], "a number for each score"),
        (["grpo", "logits=my.py:nothing"], "with a token that can follow"),
        (["grpo", "logits=my.py:fails"], "the function fails: ZeroDivisionError"),
    ],
)
def test_functions_that_do_not_fit_are_refused_in_a_line(
    place: Path, words: list[str], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with (place / "my.py").open("a") as file:
        file.write("\n\ndef needs(scores, gone): return scores\n\n\ndef flat(scores): return scores.sum()\n")
        file.write(
            "\n\ndef nothing(logits, responses): return logits - float('inf')\n\n\ndef fails(logits, responses): return 1 / 0\n"
        )
    judge = [] if words[0] == "dpo" else ["judge=length", "rollout.n=2", "rollout.max_new_tokens=4"]
    assert (
        command(["train", *words, *judge, "model=model", "data=sample:hh_pairs", "data.limit=4", "output=run", *SMALL])
        == 2
    )
    assert said in " ".join(capsys.readouterr().err.split())


# ---- callbacks


class Told:
    """Notes what it is told."""

    def __init__(self, stop_at: int = 0) -> None:
        self.said, self.stop_at = list[str](), stop_at

    def before_step(self, run: Any) -> None:
        self.said.append(f"before {run.step}")

    def after_step(self, run: Any) -> None:
        self.said.append(f"after {run.step}")
        run.metrics["double"] = 2 * run.metrics["loss"]
        if run.step == self.stop_at:
            run.stop("enough")

    def after_evaluation(self, run: Any) -> None:
        self.said.append("evaluation")
        run.metrics["own"] = float(run.step)

    def at_end(self, run: Any) -> None:
        self.said.append(f"end {(run.output / 'final').is_dir()}")


def settings(**more: Any) -> dict[str, Any]:
    more = {"show_responses": 0, "max_steps": 3, **more}
    shared = {
        "model": "model",
        "data": {"path": "sample:hh_pairs", "limit": 8},
        "output": "run",
        "max_length": 160,
        "eval_fraction": 0.5,
    }
    return {
        **shared,
        "precision": "fp32",
        "device": "cpu",
        "threads": 1,
        "prompts_per_step": 2,
        "show_responses": 0,
        "max_steps": 3,
        **more,
    }


def test_a_callback_hears_of_every_moment_adds_metrics_and_ends_the_run(place: Path) -> None:
    told = Told(stop_at=2)
    run = preftune.train("dpo", callbacks=[told], **settings(data={"path": "sample:hh_pairs", "limit": 12}))
    assert told.said == ["before 0", "after 1", "before 1", "after 2", "evaluation", "end True"]
    assert [row["kind"] for row in run.metrics] == ["train", "train", "eval"] and run.status == "finished"
    assert run.metrics[0]["double"] == 2 * run.metrics[0]["loss"] and run.metrics[-1]["own"] == 2


@pytest.mark.long
def test_the_page_s_callback_has_its_state_again_after_a_stop(place: Path) -> None:
    class Fails(Told):
        def after_step(self, run: Any) -> None:
            if run.step == 2:
                raise ValueError("no")

    longer = settings(data={"path": "sample:hh_pairs", "limit": 20})
    with pytest.raises(UserError, match=r"after_step of the callback fails: ValueError: no"):
        preftune.train("dpo", callbacks=["my.py:Watch", Fails()], **longer)
    state = json.loads((place / "run/checkpoints/step-00000002/state.json").read_text())["callbacks"]
    run = preftune.train("dpo", callbacks="my.py:Watch", **longer)
    best = [row["best_accuracy"] for row in run.metrics if row["kind"] == "train"]
    assert len(best) == 3 and state == {"my.py:Watch": best[1]} and best[2] >= best[1]


def test_a_callback_of_transformers_is_answered_with_our_names(place: Path) -> None:
    (place / "theirs.py").write_text("class C:\n    def on_step_end(self, args, state, control): pass\n")
    with pytest.raises(UserError, match="on_step_end is after_step here"):
        preftune.train("dpo", callbacks="theirs.py:C", **settings())


@pytest.mark.long
def test_a_rollout_is_told_with_its_texts(tmp_path: Path) -> None:
    from tests.training.online import small

    class Reader:
        def __init__(self) -> None:
            self.rows = list[Any]()

        def after_rollout(self, run: Any) -> None:
            self.rows += run.rollout
            run.metrics["longest"] = max(len(text) for row in run.rollout for text in row["responses"])

    place, reader = small.place(tmp_path), Reader()
    run = preftune.train(
        "grpo", model=place / "model", data=place / "prompts.jsonl", output=tmp_path / "run", reward=f"{place}/rule.py:rule",
        callbacks=[reader], rollout={"n": 2, "max_new_tokens": 8}, max_length=48, tokens_per_microbatch=80, max_steps=1,
        prompts_per_step=2, precision="fp32", device="cpu", threads=1, show_responses=0,
    )  # fmt: skip
    assert [len(row["responses"]) for row in reader.rows] == [2, 2] and all(row["prompt"] for row in reader.rows)
    assert run.metrics[0]["longest"] > 0 and len(reader.rows[0]["scores"]) == 2


@pytest.mark.long
def test_in_several_processes_the_first_one_s_metrics_count_and_any_can_end_the_run(place: Path) -> None:
    (place / "ranks.py").write_text("""
import os

class Ranks:
    def after_step(self, run):
        run.metrics["rank"] = float(os.environ["RANK"])
        if run.step == 2 and not run.first:
            run.stop("the second process asks for it")
""")
    words = runs.command("dpo", place / "model", place / "run", f"callbacks={place}/ranks.py:Ranks", "eval_every=null")
    assert run_world(runs.train, words) == [0, 0]
    rows = preftune.Run("run").metrics
    assert [(row["kind"], row["step"], row.get("rank")) for row in rows] == [
        ("train", 1, 0),
        ("train", 2, 0),
        ("eval", 2, None),
    ]


def test_a_loss_given_in_python(place: Path) -> None:
    """2 (chosen - rejected)² + 1, which is 1 while the policy is the reference."""
    run = preftune.train("dpo", loss=lambda chosen, rejected: 2 * (chosen - rejected) ** 2 + 1, **settings(max_steps=1))
    assert run.metrics[0]["loss"] == pytest.approx(1.0, abs=1e-5)


def test_a_word_is_no_callback(place: Path) -> None:
    with pytest.raises(preftune.UserError, match="`callbacks` names code of your own"):
        preftune.train("dpo", callbacks=["watch"], **settings())
