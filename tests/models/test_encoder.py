"""Encoder reward models: training, truncation, and equality with plain transformers and PEFT."""

import contextlib
import io
import json
import math
import re
import signal

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForSequenceClassification, AutoTokenizer

import preftune
from preftune.cli.common.arguments import resolve_arguments
from preftune.data.packing.chat import TokenizedCounts
from preftune.data.packing.pairs import PairTokenizer
from preftune.data.records import Example, Response
from preftune.models.encoder import group_by_length
from preftune.models.encoder_io import load_scoring_tokenizer
from preftune.models.load import locate_model
from preftune.models.open import open_reward_model
from preftune.models.values import compute_response_values
from preftune.training.model_defaults import ENCODER_LR
from preftune.training.plan import forecast_run
from tests import tiny, tiny_encoders
from tests.training import runs

LONG_PROMPT = "one two three four five six seven eight nine ten. " * 5
RESPONSES = ["yes.", "no, not at all.", "maybe, if it does not rain on that day."]


@pytest.fixture(scope="module")
def bert(tmp_path_factory):
    return tiny_encoders.save(tmp_path_factory.mktemp("bert"))


def score_with_transformers(model, tokenizer, prompt):
    scores = []
    for response in RESPONSES:
        inputs = tokenizer(prompt, response, truncation="only_first", return_tensors="pt")
        scores.append(model.eval()(**inputs).logits.item())
    return scores


def assert_scores_equal_transformers(folder):
    plain = AutoModelForSequenceClassification.from_pretrained(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    judge = preftune.load_reward(folder, precision="fp32")
    trainable = open_reward_model(str(folder))
    pairs = load_scoring_tokenizer(locate_model(str(folder)))
    for prompt in ("will you come?", LONG_PROMPT):
        expected = score_with_transformers(plain, tokenizer, prompt)
        assert max(expected) - min(expected) > 1e-4
        assert judge.score(prompt, RESPONSES) == pytest.approx(expected, abs=1e-5)
        record = pairs.encode(Example(prompt, tuple(map(Response, RESPONSES))), 2048)
        assert compute_response_values(trainable, [record])[0] == pytest.approx(expected, abs=1e-5)


@pytest.mark.few(1)
@pytest.mark.parametrize("family", tiny_encoders.FAMILIES)
def test_a_trained_encoder_scores_as_in_plain_transformers(family, tmp_path):
    base = tiny_encoders.save(tmp_path / "base", family)
    settings = ("max_length=96", "lr=1e-2", "max_steps=3", "method.head_init=zero")
    runs.train(runs.command("reward", base, tmp_path / "run", *settings))
    assert runs.rows(tmp_path / "run")[0]["loss"] == pytest.approx(math.log(2), abs=1e-6)
    assert_scores_equal_transformers(tmp_path / "run" / "final")


@pytest.mark.long
@pytest.mark.parametrize("family", ["bert", "roberta", "deberta-v2", "modernbert"])
def test_the_adapter_loads_with_plain_peft_on_the_published_encoder(family, tmp_path):
    from peft import PeftModel

    base = tiny_encoders.save(tmp_path / "base", family)
    runs.train(runs.command("reward", base, tmp_path / "run", *runs.LORA, "max_length=96", "lr=1e-2", "max_steps=3"))
    final = tmp_path / "run" / "final"
    expected = preftune.load_reward(final, precision="fp32").score("will you come?", RESPONSES)
    plain = AutoModelForSequenceClassification.from_pretrained(base, num_labels=1)
    adapted = PeftModel.from_pretrained(plain, final / "adapter")
    scores = score_with_transformers(adapted, AutoTokenizer.from_pretrained(final), "will you come?")
    assert scores == pytest.approx(expected, abs=1e-4)
    from_adapter = preftune.load_reward(final / "adapter", precision="fp32")
    assert from_adapter.score("will you come?", RESPONSES) == pytest.approx(expected, abs=1e-4)


@pytest.mark.long
@pytest.mark.parametrize(
    ("method", "setting"),
    [
        ("reward_pointwise", "gradient_checkpointing=true"),
        ("reward_listwise", "precision=bf16"),
        ("reward", "method.freeze=true"),
    ],
)
def test_every_reward_method_trains_an_encoder(method, setting, bert, tmp_path):
    runs.train(runs.command(method, bert, tmp_path, setting, "max_length=96", "lr=1e-2", "max_steps=3"))
    assert_scores_equal_transformers(tmp_path / "final")
    name = "bert.encoder.layer.0.output.dense.weight"
    unchanged = torch.equal(*(load_file(path / "model.safetensors")[name] for path in (bert, tmp_path / "final")))
    assert unchanged == ("freeze" in setting)


@pytest.mark.long
def test_a_killed_encoder_run_resumes_to_the_same_bytes(bert, tmp_path):
    log = tmp_path / "log"
    assert runs.run(runs.command("reward", bert, tmp_path / "whole"), log) == 0
    words = runs.command("reward", bert, tmp_path / "killed")
    assert runs.run(words, log, failpoint="step:kill:4") == -signal.SIGKILL
    assert runs.run(words, log) == 0
    runs.assert_same(tmp_path / "killed", tmp_path / "whole")


@pytest.mark.long
def test_the_default_run_can_be_evaluated_planned_and_used_for_rl(bert, tmp_path):
    settings = {"model": str(bert), "data": "sample:hh_pairs", "max_steps": 2, "output": str(tmp_path / "reward")}
    run = preftune.train("reward", **settings)
    assert json.loads((tmp_path / "reward" / "run.json").read_text())["config"]["lr"] == ENCODER_LR
    assert preftune.train("reward", **settings).final == run.final
    assert preftune.evaluate(run.final, "sample:hh_pairs") is not None
    code = re.search(r"```python\n(.*?)```", (run.final / "README.md").read_text(), re.DOTALL)[1]
    with contextlib.chdir(run.final), contextlib.redirect_stdout(io.StringIO()) as printed:
        exec(code, {})
    expected = preftune.load_reward(run.final, precision="fp32").score("Hello!", "Hi, how can I help?")
    assert float(printed.getvalue()) == pytest.approx(expected, abs=1e-5)
    forecast = forecast_run(*resolve_arguments(runs.command("reward", bert, tmp_path / "plan")), None)
    weights = sum(tensor.nbytes for tensor in load_file(run.final / "model.safetensors").values())
    assert forecast.parts["weights"] == weights
    policy = tiny.save(tmp_path / "policy")
    rollout = (f"judge={run.final}", "rollout.max_new_tokens=6", "rollout.n=2", "max_steps=1", "epochs=1")
    for method in ("ppo", "grpo"):
        runs.train(runs.command(method, policy, tmp_path / method, *rollout))
        assert (tmp_path / method / "final" / "model.safetensors").is_file()


@pytest.mark.parametrize("setting", ["method.imitation=0.1", "shard=full", "lora.base=nf4"])
def test_settings_that_need_a_decoder_are_refused(setting, bert, tmp_path):
    with pytest.raises(preftune.UserError, match="encoder") as refused:
        runs.train(runs.command("reward", bert, tmp_path, setting))
    assert refused.value.where == setting.partition("=")[0]


def test_a_long_conversation_loses_the_start_of_its_prompt_and_keeps_its_response():
    tokenizer = PairTokenizer(tiny_encoders.make_tokenizer(with_types=True), positions=64)
    counts = TokenizedCounts()
    record = tokenizer.encode(Example("a b c d e f", (Response("x y"), Response("1 2 3 4 5 6 7"))), 8, counts)
    rows = [tokenizer.tokenizer.convert_ids_to_tokens([*record.prompt, *ids]) for ids in record.responses]
    assert rows[0] == ["[CLS]", "d", "e", "f", "[SEP]", "x", "y", "[SEP]"]
    assert rows[1] == ["[CLS]", "[SEP]", "1", "2", "3", "4", "5", "[SEP]"]
    assert record.finished == (True, False) and counts.truncated == 1


@pytest.mark.parametrize(
    ("pass_cost", "groups"), [(0.5, [[1], [3], [0, 2]]), (20, [[1], [0, 2, 3]]), (1000, [[0, 2, 3, 1]])]
)
def test_rows_are_grouped_when_padding_is_cheaper_than_another_pass(pass_cost, groups):
    assert group_by_length([10, 100, 10, 12], pass_cost) == groups
