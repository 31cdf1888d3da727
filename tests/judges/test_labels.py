"""Classifiers with several labels judge answers: the score is the log-odds of the wanted one."""

from __future__ import annotations

import math
from pathlib import Path

import pytest
import torch
from transformers import (
    AutoConfig,
    AutoModelForSequenceClassification,
    AutoTokenizer,
    BertConfig,
    BertForSequenceClassification,
)

import preftune
from preftune.errors import UserError
from preftune.models import load
from preftune.training.online.prepare import find_critic
from preftune.utils.device import CPU, compute_dtype
from tests import tiny

pytestmark = pytest.mark.precision_sensitive

ROWS = [{"prompt": "The film was", "responses": [" good", " bad, and far too long"]}]


def classifier(folder: Path, labels: list[str], **options: object) -> str:
    torch.manual_seed(0)
    tokenizer = tiny.tokenizer(template=None)
    names = {"id2label": dict(enumerate(labels)), "label2id": {label: n for n, label in enumerate(labels)}}
    small = {
        "hidden_size": 32,
        "intermediate_size": 64,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "initializer_range": 0.5,
    }
    config = BertConfig(vocab_size=len(tokenizer), **small, **names, **options)  # type: ignore[arg-type]
    BertForSequenceClassification(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)


@pytest.mark.parametrize("labels", [["NEGATIVE", "POSITIVE"], ["negative", "neutral", "positive"]])
@pytest.mark.parametrize("kind", ["single_label_classification", "multi_label_classification"])
def test_a_score_is_the_log_odds_that_transformers_gives(labels: list[str], kind: str, tmp_path: Path) -> None:
    model = classifier(tmp_path / "judge", labels, problem_type=kind)
    scored = preftune.score(ROWS, judge={"use": model, "label": "Positive"}).examples[0]
    tokenizer, peer = (
        AutoTokenizer.from_pretrained(model),
        AutoModelForSequenceClassification.from_pretrained(model).eval(),
    )
    tolerance = {torch.float32: 1e-4, torch.bfloat16: 0.15}[compute_dtype("auto", CPU)]  # the peer computes in fp32
    for text, response in zip(ROWS[0]["responses"], scored.responses, strict=True):
        logits = peer(**tokenizer("The film was" + text, return_tensors="pt")).logits[0]
        chance = (logits.sigmoid() if kind.startswith("multi") else logits.softmax(-1))[-1].item()
        assert response.score == pytest.approx(math.log(chance / (1 - chance)), abs=tolerance)


def test_without_a_label_the_message_names_them_and_the_way_on(tmp_path: Path) -> None:
    model = classifier(tmp_path / "judge", ["toxic", "fine"])
    with pytest.raises(UserError) as error:
        preftune.score(ROWS, judge=model)
    assert "toxic, fine" in str(error.value) and f"{model}#fine" in str(error.value)
    assert preftune.score(ROWS, judge=f"{model}#fine").examples[0].responses[0].score is not None
    with pytest.raises(UserError, match=r"no label 'kind'\. Choose one of toxic, fine"):
        preftune.score(ROWS, judge=f"{model}#kind")


def test_a_critic_starts_from_the_policy_where_the_judge_is_an_encoder(tmp_path: Path) -> None:
    from preftune.methods import find_method

    policy = load.locate_model(str(tiny.save(tmp_path / "policy")))
    judge = classifier(tmp_path / "judge", ["score"])
    config = find_method("ppo").config(model=policy.path, data="x.txt", output=str(tmp_path / "o"), judge=judge)
    critic, notices = find_critic(config, policy, load.load_tokenizer(policy))  # type: ignore[arg-type]
    assert critic == policy and "reads texts in both directions" in notices[0]


@pytest.mark.parametrize("kind", ["bert", "roberta", "electra", "distilbert"])
def test_encoder_scores_are_not_rounded_to_bf16(kind: str, tmp_path: Path) -> None:
    """Around 8, bf16 has steps of 1/16, so all of these scores would tie."""
    tokenizer = tiny.tokenizer(template=None)
    sizes = {
        "hidden_size": 32,
        "intermediate_size": 64,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "initializer_range": 0.1,
    }
    config = AutoConfig.for_model(
        kind, vocab_size=len(tokenizer), num_labels=1, pad_token_id=tokenizer.pad_token_id, **sizes
    )
    model = AutoModelForSequenceClassification.from_config(config)
    torch.nn.init.constant_(load.find_score_head(model)[1].bias, 8.0)
    model.save_pretrained(tmp_path)
    tokenizer.save_pretrained(tmp_path)
    rows = [{"prompt": "Count.", "responses": [f"one, two, {n}" + "!" * n for n in range(8)]}]

    def score(precision: str) -> list[float]:
        return [
            response.score
            for response in preftune.score(rows, judge=str(tmp_path), precision=precision).examples[0].responses
        ]

    assert len(set(score("bf16"))) == 8
    assert score("bf16") == pytest.approx(score("fp32"), abs=5e-3)
