"""The groundedness judge, with stand-ins for the entailment model: claims, table cells, resampling and fallbacks."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from preftune.data.records import Message
from preftune.data.retrieval import Retriever
from preftune.errors import UserError
from preftune.judges.groundedness import GroundednessJudge, entailment, ground_answer, replace_if_ungrounded
from preftune.judges.groundedness import judge as judge_module
from preftune.judges.groundedness.claims import extract_claims
from preftune.judges.groundedness.entailment import ENGLISH_MODEL, MULTILINGUAL_MODEL, Entailment, TextPair

RETURNS = "Returns:\nYou can return boots within 30 days. The cocoa contains milk."
PRICES = (
    "Prices:\nBike: Tandem; Full day: £45; Week: £150; Deposit: £100\n"
    "Bike: Mountain bike; Full day: £30; Week: £110; Deposit: £80\n"
    "Bike: Mountain bike Pro; Full day: £39; Week: £140; Deposit: £90"
)
FALLBACK = "Let me ask Ann."


class StandIn:
    """Entails the listed hypotheses (all, without a list) and contradicts the others."""

    reads_all_passages = False

    def __init__(self, *entailed: str) -> None:
        self.entailed = entailed
        self.seen: list[TextPair] = []

    def predict(self, pairs: Sequence[TextPair]) -> list[Entailment]:
        self.seen += pairs
        is_entailed = [not self.entailed or hypothesis in self.entailed for _, hypothesis in pairs]
        return [Entailment(0.9, 0.0) if entailed else Entailment(0.0, 0.9) for entailed in is_entailed]


@pytest.fixture
def facts(tmp_path: Path) -> Retriever:
    (tmp_path / "shop.md").write_text("You can return boots within 30 days.", encoding="utf-8")
    (tmp_path / "not-known.txt").write_text(FALLBACK)
    return Retriever(tmp_path)


@pytest.mark.parametrize(
    ("question", "answer", "hypotheses"),
    [
        ("Hi", "Hello! How can I help you?", []),
        ("Thanks", "You're welcome!", []),
        ("Thanks", "No problem! Feel free to ask.", []),
        ("Can I bring a dog?", "Of course!", ["You can bring a dog."]),
        ("When?", "Any day is fine.", ["When? Any day is fine."]),
        ("Parking?", f"I don't know. {FALLBACK}", []),
        ("Parking?", "I don't know, but parking is free.", ["I don't know, but parking is free."]),
        ("parking", "Free.", ["parking Free."]),
        ("How much is it?", "<think>£9?</think>£45.", ["How much is it? £45."]),
        ("Can I pay in cash?", "Yes.", ["You can pay in cash."]),
        ("Can I pay in cash?", "Yes, we take all major cards.", ["We take all major cards.", "You can pay in cash."]),
        ("What is there?", "We have:\n1. **Tents** at $4.50\n- Stoves", ["Tents at $4.50", "Stoves"]),
        ("几天？", "靴子可以退货。帐篷不能退货。", ["靴子可以退货。", "帐篷不能退货。"]),
    ],
)
def test_claims(question: str, answer: str, hypotheses: list[str]) -> None:
    assert [claim.hypothesis for claim in extract_claims(answer, question, FALLBACK)] == hypotheses


def test_a_contradicted_sentence_fails_the_answer_and_is_named() -> None:
    model = StandIn("Boots can be returned.")
    verdict = GroundednessJudge(model).check("", "Boots can be returned. The cocoa is free of milk.", [PRICES, RETURNS])
    assert not verdict.is_grounded
    assert verdict.unsupported == ("The cocoa is free of milk.",)
    assert verdict.passages == (RETURNS,)
    assert ("Returns: The cocoa contains milk.", "The cocoa is free of milk.") in model.seen


@pytest.mark.parametrize(
    ("true_sentences", "last", "contradicted", "is_grounded"),
    [
        (3, "Boots are popular.", 0.0, True),
        (2, "Boots are popular.", 0.0, False),
        (3, "The cocoa is free of milk.", 0.95, False),
        (3, "Return boots within 90 days.", 0.0, False),
    ],
)
def test_a_long_answer_may_have_an_unverified_sentence_but_no_refuted_one(
    true_sentences: int, last: str, contradicted: float, is_grounded: bool
) -> None:
    class Model(StandIn):
        def predict(self, pairs: Sequence[TextPair]) -> list[Entailment]:
            return [Entailment(0.0, contradicted) if claim == last else Entailment(0.9, 0.0) for _, claim in pairs]

    sentences = ["Boots can be returned.", "The cocoa has milk.", "We take boots back."][:true_sentences]
    verdict = GroundednessJudge(Model()).check("", " ".join([*sentences, last]), [RETURNS])
    assert (verdict.is_grounded, verdict.unsupported) == (is_grounded, (last,))


def test_a_bare_no_needs_a_contradiction() -> None:
    judge = GroundednessJudge(StandIn("You can return boots."))
    assert judge.check("Can I return boots?", "Yes.", [RETURNS]).is_grounded
    assert not judge.check("Can I return boots?", "No.", [RETURNS]).is_grounded
    assert judge.check("Is the cocoa free of milk?", "No.", [RETURNS]).is_grounded


@pytest.mark.parametrize(
    ("question", "answer", "is_grounded"),
    [
        ("How much is a tandem for a week?", "A tandem for a week is £150.", True),
        ("How much is a tandem for a week?", "A tandem for a week is £100.", False),
        ("How much is a tandem for a week?", "£45", False),
        ("How much is a tandem for a week?", "£110", False),
        ("How much is a tandem for a week?", "£151", False),
        ("How much is a tandem for a week?", "It is £150 for a week, with a deposit of £100.", True),
        ("What does a tandem cost?", "The deposit for the tandem is £100.", True),
        ("How much is a mountain bike for a full day?", "£39", False),
        ("How much is a mountain bike Pro for a full day?", "£39", True),
        ("Can I return boots after 12 days?", "After 12 days you can return boots.", True),
    ],
)
def test_numbers_are_checked_against_their_cell(question: str, answer: str, is_grounded: bool) -> None:
    """The stand-in entails everything, so only the numbers decide."""
    assert GroundednessJudge(StandIn()).check(question, answer, [PRICES, RETURNS]).is_grounded == is_grounded


def test_a_pair_is_scored_once() -> None:
    model = StandIn()
    judge = GroundednessJudge(model)
    for _ in range(2):
        judge.check("", "The cocoa contains milk.", [RETURNS])
    assert len(model.seen) == 1


@pytest.mark.parametrize(
    ("answers", "text", "outcome"),
    [
        (["Within 30 days."], "Within 30 days.", "kept"),
        (["Within 90 days.", "Within 60 days.", "Within 30 days."], "Within 30 days.", "resampled"),
        (["Within 90 days.", "Within 60 days.", "Within 50 days."], FALLBACK, "fallback"),
        (["I don't know."], FALLBACK, "fallback"),
        ([""], FALLBACK, "fallback"),
    ],
)
def test_resample_then_fall_back(facts: Retriever, answers: list[str], text: str, outcome: str) -> None:
    turns = facts.add_context([Message("user", "When can I return boots?")])
    sent = ground_answer(facts, turns, answers[0], resample=answers.__getitem__, judge=GroundednessJudge(StandIn()))
    assert (sent.text, sent.outcome) == (text, outcome)
    assert bool(sent.passages) == (outcome != "fallback")


@pytest.mark.parametrize(
    ("question", "answer", "sent"),
    [
        ("parking", "You can park here for two hours.", FALLBACK),
        ("Can I return skis?", "Yes, you can return skis within 30 days.", FALLBACK),
        ("Can I return boots?", "Yes, within 30 days.", "Yes, within 30 days."),
        ("Hello!", "Hi! Parking is free today. How can I help?", "Hi! How can I help?"),
    ],
)
def test_overlap_checks_short_questions_too(facts: Retriever, question: str, answer: str, sent: str) -> None:
    turns = facts.add_context([Message("user", question)])
    assert ground_answer(facts, turns, answer, judge=GroundednessJudge("overlap")).text == sent


def test_the_function_of_earlier_releases_returns_the_text(facts: Retriever) -> None:
    turns = facts.add_context([Message("user", "When can I return boots?")])
    assert replace_if_ungrounded(facts, turns, "Within 90 days.") == FALLBACK


@pytest.mark.long
def test_the_default_model_follows_the_language(monkeypatch: pytest.MonkeyPatch) -> None:
    loaded = []

    def load(name: str) -> StandIn:
        loaded.append(name)
        return StandIn()

    monkeypatch.setattr(judge_module, "NliModel", load)
    judge = GroundednessJudge()
    for text in ("You can return boots within 30 days.", "Sie können die Stiefel innerhalb von 30 Tagen zurückgeben."):
        assert not judge.check("", text, [text]).notice
    assert loaded == [ENGLISH_MODEL, MULTILINGUAL_MODEL]
    finnish = "Kengät voi palauttaa 30 päivän kuluessa."
    verdict = judge.check("", finnish, [finnish])
    assert verdict.is_grounded and "weaker" in verdict.notice and verdict.notice.endswith("language fi")


def test_offline_the_default_falls_back_and_a_chosen_model_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(name: str) -> None:
        raise UserError("not on this machine")

    monkeypatch.setattr(judge_module, "NliModel", fail)
    monkeypatch.setattr(judge_module, "detect_languages", lambda *texts: {"en"})
    judge = GroundednessJudge()
    (notice,) = judge.prepare([RETURNS])
    assert "weaker" in notice and "not on this machine" in notice
    assert judge.check("", "The cocoa contains milk.", [RETURNS]).is_grounded
    with pytest.raises(UserError):
        GroundednessJudge("owner/model")


def test_a_chat_model_reads_all_passages(monkeypatch: pytest.MonkeyPatch) -> None:
    replies = {"Cocoa has milk.": "<think>Hm.</think>**Supported**", "Cocoa is hot.": "Not SUPPORTED"}

    def answer(self: Any, conversations: Sequence[Any]) -> Any:
        for index, (turn,) in enumerate(conversations):
            assert PRICES in turn["content"] and RETURNS in turn["content"]
            yield index, SimpleNamespace(text=next(replies[claim] for claim in replies if claim in turn["content"]))

    monkeypatch.setattr(entailment.ChatClient, "replies", answer)
    verdict = GroundednessJudge("https://judge.invalid/v1#judge").check("", " ".join(replies), [PRICES, RETURNS])
    assert verdict.unsupported == ("Cocoa is hot.",)


@pytest.mark.long
def test_a_classifier_s_labels_are_read_from_its_config(tmp_path: Path) -> None:
    import torch
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import BertConfig, BertForSequenceClassification, PreTrainedTokenizerFast

    words = Tokenizer(models.WordLevel({"[PAD]": 0, "[UNK]": 1, "milk": 2}, "[UNK]"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="[PAD]")
    labels = {0: "CONTRADICTION", 1: "NEUTRAL", 2: "ENTAILMENT"}
    sizes: dict[str, Any] = {"hidden_size": 8, "num_attention_heads": 1, "intermediate_size": 8}
    config = BertConfig(vocab_size=3, num_hidden_layers=1, id2label=labels, initializer_range=1.0, **sizes)
    torch.manual_seed(0)
    model = BertForSequenceClassification(config).eval()
    model.save_pretrained(tmp_path)
    tokenizer.save_pretrained(tmp_path)
    pairs = [("milk", "milk"), ("no milk in the cocoa", "milk milk")]
    for pair, scores in zip(pairs, entailment.NliModel(str(tmp_path)).predict(pairs), strict=True):
        expected = model(**tokenizer(*pair, return_tensors="pt")).logits.softmax(-1)[0].tolist()
        assert scores == pytest.approx((expected[2], expected[0]), abs=1e-5)


@pytest.mark.long
def test_short_english_is_not_mistaken_for_an_uncovered_creole() -> None:
    assert judge_module.detect_languages("We open from April to October.") == {"en"}
