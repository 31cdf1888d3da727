"""A debiased reward model is a plain classifier, and every place that scores with it subtracts its length bias."""

from __future__ import annotations

import json

import numpy as np
import pytest
import torch
from transformers import AutoModelForSequenceClassification, BertConfig, BertForSequenceClassification

import preftune
from preftune.cli.main import run
from preftune.data.packing.chat import ChatTokenizer
from preftune.errors import UserError
from preftune.models.policy import RewardModel
from preftune.models.save import save_model
from preftune.serving.requests import RewardRequest
from tests import tiny

PAIRS = [{"prompt": f"q {n}", "chosen": "a cat " * (2 + n % 7), "rejected": "no " * (1 + n % 3)} for n in range(24)]
PAIRS = [{name: text.strip() for name, text in row.items()} for row in PAIRS]


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    folder = tmp_path_factory.mktemp("debias")
    tokenizer = tiny.tokenizer(pad="<unk>")
    torch.manual_seed(0)
    save_model(RewardModel(tiny.model(seed=3)), ChatTokenizer(tokenizer), folder / "decoder")
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
    config = BertConfig(vocab_size=len(tokenizer), num_labels=1, initializer_range=0.5, **sizes)
    BertForSequenceClassification(config).save_pretrained(folder / "encoder")
    tiny.tokenizer(template=None, pad="<unk>").save_pretrained(folder / "encoder")
    (folder / "pairs.jsonl").write_text("\n".join(map(json.dumps, PAIRS)))
    return folder


def score_pairs(model):
    scored = preftune.score(PAIRS, str(model), precision="fp32")
    return np.array([[response.score for response in example.responses] for example in scored.examples])


def saved_bias(model):
    """Compute the bias of each response from config.json alone, as the documentation says."""
    scoring = json.loads((model / "config.json").read_text())["preftune_scoring"]
    lengths = [[len(row["chosen"]), len(row["rejected"])] for row in PAIRS]
    return np.interp(np.log1p(lengths), np.log1p(scoring["length_knots"]), scoring["length_bias"])


@pytest.mark.long
@pytest.mark.parametrize("kind", ["decoder", "encoder"])
def test_the_copy_has_the_same_weights_and_scores_without_the_length_bias(place, tmp_path, kind):
    original, copy = place / kind, tmp_path / "copy"
    preftune.debias(original, PAIRS, output=copy, precision="fp32")
    assert (copy / "model.safetensors").read_bytes() == (original / "model.safetensors").read_bytes()
    assert AutoModelForSequenceClassification.from_pretrained(copy).config.num_labels == 1
    raw, debiased = score_pairs(original), score_pairs(copy)
    assert np.ptp(saved_bias(copy)) > 0.01 and debiased == pytest.approx(raw - saved_bias(copy), abs=1e-5)
    preftune.debias(copy, PAIRS, output=tmp_path / "twice", precision="fp32")
    assert saved_bias(tmp_path / "twice") == pytest.approx(saved_bias(copy)), "the correction is replaced"


@pytest.mark.long
def test_the_command_and_evaluate_and_the_reward_server(place, tmp_path, capsys):
    copy = tmp_path / "copy"
    assert run(["debias", str(place / "decoder"), str(place / "pairs.jsonl"), "--output", str(copy)]) == 0
    assert "fitted on 48 responses to 24 prompts" in capsys.readouterr().out
    scores = score_pairs(copy)
    margin = preftune.evaluate(copy, PAIRS)["margin_mean"].value
    assert margin == pytest.approx((scores[:, 0] - scores[:, 1]).mean(), abs=1e-5)
    with pytest.raises(UserError, match="where the response starts"):
        RewardRequest(query=["text"]).rewards(preftune.load_reward(str(copy)).opened.judge)


@pytest.mark.long
def test_training_fits_the_correction_that_debias_would(place, tmp_path):
    settings = {"model": place / "decoder", "max_steps": 1, "precision": "fp32", "method": {"debias_length": True}}
    with pytest.raises(UserError, match="there are 5"):
        preftune.train("reward", data=PAIRS[:5], output=tmp_path / "few", **settings)
    preftune.train("reward", data=PAIRS, output=tmp_path / "run", **settings)
    preftune.debias(tmp_path / "run", PAIRS, output=tmp_path / "copy", precision="fp32")
    assert saved_bias(tmp_path / "run" / "final") == pytest.approx(saved_bias(tmp_path / "copy"), abs=1e-4)
    assert "trained on 24 of these 24" in repr(preftune.evaluate(tmp_path / "copy", PAIRS))


def test_mistakes_are_reported_before_anything_is_written(place, tmp_path):
    for model, data, output, message in [
        ("length", PAIRS, tmp_path / "new", "only a reward model"),
        (place / "decoder", PAIRS, place / "decoder", "exists already"),
        (place / "decoder", PAIRS[:3], tmp_path / "new", "there are 3"),
    ]:
        with pytest.raises(UserError, match=message):
            preftune.debias(model, data, output=output)
    assert not list(tmp_path.iterdir())
